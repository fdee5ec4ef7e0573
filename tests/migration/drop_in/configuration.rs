//! mosquitto's command line and configuration file.

use super::Program::Nightjar;
use super::{Installation, OPEN_LISTENER, PERSISTENCE};
use crate::support::broker::free_port;
use crate::support::command::{nightjar, run_ok, run_with_code, stdout_and_stderr};
use crate::support::{Connect, WAIT_TIMEOUT, wait_until};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::process::Command;

/// The TCP ports on which a process listens.
fn listening_ports(pid: u32) -> BTreeSet<u16> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let targets: Vec<_> = descriptors.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok()).collect();
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let rows = tables.iter().flat_map(|table| table.lines().skip(1));
    let sockets = rows.map(|row| row.split_whitespace().collect::<Vec<_>>());
    sockets
        .filter(|fields| fields[3] == "0A" && targets.contains(&format!("socket:[{}]", fields[9]).into()))
        .map(|fields| u16::from_str_radix(fields[1].rsplit(':').next().unwrap(), 16).unwrap())
        .collect()
}

#[test]
fn without_persistence_the_broker_writes_no_file_and_opens_no_further_port() {
    let mut installation = Installation::new(OPEN_LISTENER);
    installation.run(Nightjar, |installation| {
        installation.create_reader();
        assert_eq!(listening_ports(installation.process.as_ref().unwrap().id()), [installation.port].into());
    });
    installation.expect_log("this is Nightjar");
    installation.expect_log("a restart loses all messages and sessions");
    assert_eq!(installation.file_names("config"), ["mosquitto.conf"]);
    assert!(installation.file_names("work").is_empty() && installation.file_names("data").is_empty());
}

#[test]
fn a_restriction_that_cannot_be_enforced_stops_the_start_with_its_line() {
    for option in [
        "clientid_prefixes secure-",
        "plugin /usr/lib/custom_auth.so",
        "psk_hint plant",
        "bind_interface eth0",
        "accept_protocol_versions 5",
    ] {
        let error = Installation::new(&format!("{OPEN_LISTENER}{option}")).start_failing();
        let name = option.split(' ').next().unwrap();
        assert!(error.contains(&format!("mosquitto.conf:3: {name}: Nightjar cannot restrict access")), "{error}");
    }
}

#[test]
fn a_listener_that_would_become_more_permissive_stops_the_start() {
    let mut installation = Installation::new(&format!(
        "{OPEN_LISTENER}tls_version tlsv1.3\ncertfile tls/server.crt\nkeyfile tls/server.key"
    ));
    run_ok(nightjar().args(["cert", "dev"]).arg(installation.path("work/tls")));
    assert!(installation.start_failing().contains("mosquitto.conf:3: tls_version: Nightjar cannot restrict access"));

    // Nightjar would ignore the user name on the first listener, and with it the deny.
    let acl = "acl_file {folder}/config/acl";
    installation.write("config/acl", "topic plant/#\nuser guest\ntopic deny plant/#\n");
    installation.add_mosquitto_user("panel");
    installation.configure(&format!(
        "per_listener_settings true\n{OPEN_LISTENER}{acl}\nlistener {} 127.0.0.1\n{acl}\n\
         password_file {{folder}}/config/passwords",
        free_port()
    ));
    assert!(installation.start_failing().contains("mosquitto.conf:2: listener: Nightjar cannot restrict access"));
}

#[test]
fn test_config_warns_about_other_unsupported_options_and_writes_nothing() {
    let installation = Installation::persistent("upgrade_outgoing_qos true\nmessage_size_limit 1000");
    let output = stdout_and_stderr(&run_with_code(installation.command(Nightjar).arg("--test-config"), 0));
    assert!(output.contains("mosquitto.conf:5: upgrade_outgoing_qos: unsupported"), "{output}");
    assert!(output.contains("mosquitto.conf:6: message_size_limit: changed"), "{output}");
    assert!(installation.file_names("data").is_empty());

    installation.configure("listner 1883");
    let output = stdout_and_stderr(&run_with_code(installation.command(Nightjar).arg("--test-config"), 2));
    assert!(output.contains("mosquitto.conf:1"), "{output}");
}

#[test]
fn a_listener_without_a_login_method_rejects_everyone() {
    let mut installation = Installation::new("listener {port} 127.0.0.1");
    installation.start(Nightjar);
    assert!(!installation.accepts("anyone"));
    assert!(Connect::v5("anonymous").try_open(installation.port, WAIT_TIMEOUT).is_none());
}

#[test]
fn a_reload_translates_the_configuration_again() {
    let mut installation = Installation::persistent("");
    installation.add_mosquitto_user("panel");
    installation.start(Nightjar);
    let mut anonymous = installation.connect(&Connect::v5("anonymous"));
    let protected = format!("{PERSISTENCE}listener {{port}} 127.0.0.1\npassword_file {{folder}}/config/passwords\n");
    installation.configure(&protected);
    installation.signal(Signal::HUP);
    anonymous.expect_closed();
    assert!(installation.accepts("panel") && !installation.accepts("stranger"));

    installation.configure(&format!("{protected}clientid_prefixes secure-"));
    installation.signal(Signal::HUP);
    installation.wait_for_log("mosquitto.conf:5: clientid_prefixes");
    assert!(installation.accepts("panel"));
}

#[test]
fn dynamic_security_comes_along_and_is_reported_as_a_copy() {
    let conf = "listener {port} 127.0.0.1\nplugin /usr/lib/mosquitto_dynamic_security.so\n\
                plugin_opt_config_file {folder}/config/users.json";
    let mut installation = Installation::new(conf);
    let users = installation.path("config/users.json");
    run_ok(Command::new("mosquitto_ctrl").args(["dynsec", "init"]).arg(users).args(["admin", "admin"]));
    assert!(installation.start_failing().contains("set `persistence true`"));

    installation.configure(&format!("{PERSISTENCE}{conf}"));
    installation.run(Nightjar, |installation| assert!(installation.accepts("admin") && !installation.accepts("other")));
    installation.expect_log("ignores edits to the plugin's file");
    installation.expect_log("not exported: users, groups and roles");
}

#[test]
fn an_adjacent_nightjar_toml_adds_features() {
    let (mut installation, admin_port) = (Installation::persistent(""), free_port());
    installation.write("config/nightjar.toml", &format!("[admin]\naddress = \"127.0.0.1:{admin_port}\""));
    installation.start(Nightjar);
    wait_until("the admin API listens", WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", admin_port)).is_ok());
    run_ok(nightjar().args(["ctl", "status", "--data"]).arg(installation.path("data/nightjar")));
    assert!(installation.path("data/nightjar/admin.token").exists());
}

#[test]
fn the_log_and_process_options_apply() {
    let options = "log_dest file {folder}/data/log\nconnection_messages false\npid_file {folder}/data/pid";
    let mut installation = Installation::persistent(options);
    installation.run(Nightjar, |installation| {
        installation.connect(&Connect::v5("quiet-client")).disconnect();
        let pid = installation.process.as_ref().unwrap().id().to_string();
        assert_eq!(fs::read_to_string(installation.path("data/pid")).unwrap(), pid);
        assert_eq!(fs::read_to_string(format!("/proc/{pid}/comm")).unwrap(), "mosquitto\n");
    });
    let log = fs::read_to_string(installation.path("data/log")).unwrap();
    assert!(log.contains("this is Nightjar") && !log.contains("quiet-client"), "{log}");
    assert!(installation.log().is_empty() && !installation.path("data/pid").exists());

    installation.configure(&format!("{OPEN_LISTENER}log_dest file {{folder}}/data/log\nlog_dest stdout"));
    installation.run(Nightjar, |installation| installation.connect(&Connect::v5("logged-client")).disconnect());
    installation.expect_log("logged-client");
    assert!(fs::read_to_string(installation.path("data/log")).unwrap().contains("logged-client"));
}

#[test]
fn without_a_listener_the_broker_stays_on_loopback_and_says_what_to_add() {
    let mut installation = Installation::new("");
    let log = fs::File::create(installation.path("log")).unwrap();
    let mut command = Command::new(crate::support::broker::program());
    command.args(["mosquitto", "-p", &installation.port.to_string(), "-c"]);
    installation.process = Some(command.arg(installation.path("config/mosquitto.conf")).stderr(log).spawn().unwrap());
    installation.wait_for_log("add the lines `listener 1883` and `allow_anonymous true`");
    wait_until("a local client connects", WAIT_TIMEOUT, || {
        Connect::v5("local").try_open(installation.port, WAIT_TIMEOUT).is_some()
    });
    assert!(TcpStream::connect(("127.0.0.2", installation.port)).is_err());
}
