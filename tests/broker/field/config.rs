//! F67 and F68: error messages for invalid configuration and unreadable files.

use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::secrets::{Authority, password_line};
use crate::support::{Broker, Connect};
use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output};

fn run_with_config(subcommand: &str, config: &Path) -> Output {
    nightjar().args([subcommand, "--config"]).arg(config).output().unwrap()
}

/// Asserts that `serve` and `check-config` both exit with code 2 and print the same text, which contains all `parts`.
fn assert_config_rejected(config: &Path, parts: &[&str]) {
    let mut texts = Vec::new();
    for subcommand in ["serve", "check-config"] {
        let output = run_with_config(subcommand, config);
        let text = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(2), "{subcommand}: {text}");
        for part in parts {
            assert!(text.contains(part), "{subcommand} must name {part:?}: {text}");
        }
        assert!(!text.contains("panicked") && !text.contains("32765"), "{text}");
        texts.push(text);
    }
    assert_eq!(texts[0], texts[1], "both commands say the same");
}

#[test]
fn f68_every_mistake_in_a_config_is_reported_with_its_line() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let missing = directory.path().join("missing.toml");
    assert_config_rejected(&missing, &["missing.toml"]);
    assert_config_rejected(directory.path(), &[&directory.path().to_string_lossy()]);

    let port = free_port();
    let unknown = write(
        "unknown.toml",
        &format!(
            "[[listeners]]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\n[session]\nqueue_qos0 = false\nmax_inflihgt = 5\n"
        ),
    );
    assert_config_rejected(&unknown, &["unknown.toml", "7", "max_inflihgt", "max_inflight"]);
    assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err(), "nothing was started");

    let wrong =
        write("wrong.toml", "[mqtt]\nmax_qos = \"two\"\nreceive_maximum = 0\n\n[limits]\nconnect_timeout = 10\n");
    assert_config_rejected(&wrong, &["wrong.toml", "max_qos"]);
    let impossible = write("impossible.toml", "[mqtt]\nreceive_maximum = 0\nmax_qos = 7\n");
    assert_config_rejected(&impossible, &["impossible.toml", "receive_maximum", "max_qos"]);

    let address = format!("127.0.0.1:{port}");
    let listener = format!("[[listeners]]\naddress = \"{address}\"\nanonymous = true\n");
    let twice = write("twice.toml", &format!("{listener}\n{listener}"));
    assert_config_rejected(&twice, &["twice.toml", &address]);

    let open = write("open.toml", "[[listeners]]\naddress = \"0.0.0.0:1883\"\n");
    assert_config_rejected(&open, &["0.0.0.0:1883", "anonymous"]);

    let broken = write("broken.toml", "[mqtt]\nmax_qos = = 2\n");
    assert_config_rejected(&broken, &["broken.toml", "2"]);
}

#[test]
fn f68_an_unknown_variable_or_flag_value_is_refused_too() {
    for (name, value, parts) in [
        ("NIGHTJAR_SESSION__MAX_INFLIHGT", "5", ["MAX_INFLIHGT", "max_inflight"]),
        ("NIGHTJAR_MQTT__MAX_QOS", "many", ["max_qos", "many"]),
    ] {
        let output = nightjar().arg("check-config").env(name, value).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).to_lowercase();
        assert_eq!(output.status.code(), Some(2), "{text}");
        for part in parts {
            assert!(text.contains(&part.to_lowercase()), "{part:?} must be named: {text}");
        }
    }
    let output = nightjar().args(["serve", "--set", "mqtt.max_qoss=1", "--set", "store.shards=0"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("max_qoss") && text.contains("shards"), "all at once: {text}");
}

const UNPRIVILEGED_UID: u32 = 61_234;

/// Runs `serve` or `check-config` as an unprivileged user, and returns the exit code and the output.
fn run_unprivileged(subcommand: &str, config: &Path) -> (Option<i32>, String) {
    // Run a copy, because the binary may be in a directory that this user cannot read.
    let program = config.parent().unwrap().join("nightjar");
    if !program.exists() {
        fs::copy(env!("CARGO_BIN_EXE_nightjar"), &program).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let output = Command::new(program)
        .args([subcommand, "--config"])
        .arg(config)
        .uid(UNPRIVILEGED_UID)
        .gid(UNPRIVILEGED_UID)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    (output.status.code(), text)
}

#[test]
fn f67_an_unreadable_file_is_reported_with_owner_and_mode() {
    if !rustix::process::geteuid().is_root() {
        return println!("only root can give a file to somebody else");
    }
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let path = |name: &str| directory.path().join(name);
    let port = free_port();
    let (passwords, config, data) = (path("passwords"), path("nightjar.toml"), path("data"));
    fs::create_dir(&data).unwrap();
    chown(&data, Some(UNPRIVILEGED_UID), Some(UNPRIVILEGED_UID)).unwrap();
    let text = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[node]\ndata = \"{}\"\n[auth]\npassword_file = \"{}\"\n[admin]\naddress = \"off\"\n",
        data.display(),
        passwords.display()
    );
    fs::write(&config, text).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o644)).unwrap();
    let assert_rejected = |parts: &[&str]| {
        for subcommand in ["serve", "check-config"] {
            let (code, text) = run_unprivileged(subcommand, &config);
            assert_eq!(code, Some(2), "{subcommand}: {text}");
            for part in parts {
                assert!(text.contains(part), "{subcommand} must say {part:?}: {text}");
            }
            let reported = text.lines().filter(|line| line.contains("passwords")).count();
            assert_eq!(reported, 1, "in one line: {text}");
            assert!(!text.contains("listening"), "{text}");
        }
    };
    let name = passwords.to_string_lossy().into_owned();
    assert_rejected(&[&name, "auth.password_file"]);
    fs::create_dir(&passwords).unwrap();
    assert_rejected(&[&name, "auth.password_file", "is a directory"]);
    fs::remove_dir(&passwords).unwrap();
    fs::write(&passwords, password_line("ann", "pw")).unwrap();
    fs::set_permissions(&passwords, fs::Permissions::from_mode(0o600)).unwrap();
    assert_rejected(&[
        &name,
        "auth.password_file",
        &format!("runs as user {UNPRIVILEGED_UID}"),
        "belongs to user 0",
        "0600",
    ]);
    // With the correct owner, the check passes.
    chown(&passwords, Some(UNPRIVILEGED_UID), Some(UNPRIVILEGED_UID)).unwrap();
    let (code, text) = run_unprivileged("check-config", &config);
    assert_eq!(code, Some(0), "{text}");
    assert!(!text.contains("WARN"), "{text}");
    // The data directory belongs to another user.
    chown(&data, Some(0), Some(0)).unwrap();
    let (code, text) = run_unprivileged("serve", &config);
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains(&*data.to_string_lossy()) && !text.contains("listening"), "{text}");
}

#[test]
fn f67_a_world_readable_key_causes_a_warning() {
    let authority = Authority::new();
    let server = authority.sign("localhost", 1);
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
        [listeners.tls]\naddress = \"unix:{folder}/tls\"\nanonymous = true\ncertificate = \"{folder}/server.crt\"\n\
        key = \"{folder}/server.key\"\n";
    let mut broker = Broker::configured(config, &[("server.crt", &server.certificate), ("server.key", &server.key)]);
    assert!(!broker.log().contains(" WARN "), "{}", broker.log());
    fs::set_permissions(broker.scratch().join("server.key"), fs::Permissions::from_mode(0o644)).unwrap();
    broker.restart();
    broker.wait_log(&["WARN", "private key", "server.key"]);
    Connect::v5("c").open(&broker).ping();
}

#[test]
fn f68_duplicate_ports_and_bad_addresses_are_reported_with_their_lines() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let path = directory.path().join("two.toml");
    let text = format!(
        "[listeners.one]\naddress = \"127.0.0.1:{port}\"\n\n[listeners.two]\naddress = \"127.0.0.1:{port}\"\n\n\
         [listeners.three]\naddress = \"localhost\"\nproxy_protocol = \"yes\"\n"
    );
    fs::write(&path, text).unwrap();
    let address = format!("127.0.0.1:{port}");
    assert_config_rejected(
        &path,
        &["two.toml:8", "listeners.three.address", "two.toml:9", "proxy_protocol", "true or false"],
    );
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.split("[listeners.three]").next().unwrap()).unwrap();
    assert_config_rejected(&path, &["two.toml:5", "listeners.two.address", &address, "listeners.one"]);
}
