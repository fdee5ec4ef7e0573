//! No output contains a secret.

use crate::document::api_operations;
use crate::http::{AdminClient, bearer_header};
use crate::parameters::with_names;
use crate::support::broker::free_port;
use crate::support::command::{nightjar, stdout_and_stderr};
use crate::support::http_server::HttpServer;
use crate::support::{Broker, Connect, wait_until};
use crate::team::{SLOW_TIMEOUT, expect_success};
use serde_json::json;

const MARKER: &str = "hush";
const ADMIN_TOKEN: &str = "hush-token-0123456789";
const READ_TOKEN: &str = "hush-read-0123456789";
const VARIABLE: &str = "ROUTING_KEY";
const VARIABLE_VALUE: &str = "hush-variable";
const BRIDGES: [&str; 5] = ["hub", "chat", "down", "database", "events"];

/// A configuration with a marker in every secret. Nothing listens on port 1, so errors appear too.
fn config(receiver: &str, cluster_port: u16) -> String {
    format!(
        r#"
        [listeners.main]
        address = "127.0.0.1:{{port}}"
        anonymous = true
        [log]
        level = "debug"
        [cluster]
        listen = "127.0.0.1:{cluster_port}"
        nodes = ["127.0.0.1:{cluster_port}"]
        secret = "hush-a9aef4d861b6d7c24efc9eca24d92945a4cee5d6"
        [auth]
        admin_password = "hush-admin-password"
        jwt_secret = "hush-jwt-0123456789-0123456789-abcdef"
        http_url = "http://127.0.0.1:1/login?key=hush"
        http_token = "hush-http"
        chain = ["dynsec", "jwt", "sql", "ldap", "http"]
        sql_url = "postgres://reader:hush-url@127.0.0.1:1/mqtt?sslmode=disable"
        sql_password = "hush-sql"
        database_acl_for_all = false
        ldap_url = "ldap://127.0.0.1:1?sslmode=disable"
        ldap_base_dn = "dc=test"
        ldap_bind_dn = "cn=reader,dc=test"
        ldap_password = "hush-ldap"
        [admin]
        token = "{ADMIN_TOKEN}"
        read_token = "{READ_TOKEN}"
        read_token_role = "viewer"
        [bridges.hub]
        address = "ws://127.0.0.1:1/${{{VARIABLE}}}"
        topics = ["t out 1"]
        username = "${{{VARIABLE}}}"
        password = "hush-bridge"
        [bridges.chat]
        address = "{receiver}/services/hush-path?key=hush"
        topics = ["t out 1"]
        token = "hush-sink"
        signing_secret = "whsec_hushhushhushhushhushhushhushhush"
        headers = ["X-Key: hush-header"]
        body = '{{"routing_key": "${{{VARIABLE}}}", "text": text}}'
        [bridges.down]
        address = "http://127.0.0.1:1/hush-path"
        topics = ["t out 1"]
        [bridges.database]
        address = "postgres://127.0.0.1:1/plant"
        topics = ["t out 1"]
        username = "writer"
        password = "hush-postgres"
        table = "mqtt"
        [bridges.events]
        address = "kafka://127.0.0.1:1/plant"
        topics = ["t out 1"]
        username = "writer"
        password = "hush-kafka"
        sasl_mechanism = "SCRAM-SHA-256"
        "#
    )
}

#[track_caller]
fn assert_masked(source: &str, output: &str) {
    assert_eq!(output.lines().find(|line| line.contains(MARKER)), None, "{source}");
}

/// The subcommands that the help of a command lists.
fn subcommands(command: &[&str]) -> Vec<String> {
    let help = stdout_and_stderr(&nightjar().args(command).arg("--help").output().unwrap());
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // Headings are indented less than names, and continued descriptions more.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn check_commands(broker: &Broker) {
    let check = |arguments: &[&str]| assert_masked(&arguments.join(" "), &broker.ctl_text(arguments));
    let commands = subcommands(&["ctl"]);
    assert!(commands.len() > 30, "{commands:?}");
    // Without arguments, a command shows something or prints its usage.
    check(&["support-bundle", "-"]);
    for command in commands.iter().filter(|command| *command != "support-bundle") {
        check(&[command]);
        if command != "bridge" {
            check(&["--json", command]);
        }
        let reading = ["list", "status", "diff", "history", "webhook"];
        let found = subcommands(&["ctl", command]).into_iter().filter(|name| reading.contains(&name.as_str()));
        found.for_each(|name| check(&[command, &name]));
    }
    for bridge in BRIDGES {
        ["show", "settings", "test"].iter().for_each(|action| check(&["bridge", action, bridge]));
        check(&["explain", &format!("$bridge/{bridge}")]);
    }
    check(&["explain", "t"]);
    check(&["reload", "--dry-run"]);
    for options in [&[][..], &["--effective"], &["--set", "bridges.chat.address=htp://host/hush-path"]] {
        let mut command = nightjar();
        command.args(["check-config", "--config"]).arg(broker.config_path()).args(options);
        let output = command.env(VARIABLE, VARIABLE_VALUE).output().unwrap();
        assert_eq!(output.status.success(), options.len() < 2, "{output:?}");
        assert_masked("check-config", &stdout_and_stderr(&output));
    }
}

fn check_routes(admin: &AdminClient) {
    let document = nightjar_admin::document();
    for (_, route, _) in api_operations(&document).filter(|(method, ..)| *method == "get") {
        let names = if route.contains("{bridge}") { &BRIDGES[..] } else { &["t"] };
        for path in names.iter().map(|name| with_names(route, name)) {
            assert_masked(&path, &admin.request("GET", &path, &[bearer_header(READ_TOKEN)], None).text());
            let mut text = admin.request("GET", &path, &[bearer_header(ADMIN_TOKEN)], None).text();
            // Scripts of administrators have always received the paths of webhooks here, and settings that they can edit.
            if route.starts_with("/api/v1/bridges") {
                text = text.replace("/hush-path", "");
            }
            if route == "/api/v1/bridges/{bridge}/settings" {
                text = text.replace(VARIABLE_VALUE, "");
            }
            assert_masked(&path, &text);
        }
    }
}

#[test]
fn a_marker_in_every_secret_appears_in_no_output() {
    let (receiver, pager, port) = (HttpServer::start(None), HttpServer::start(None), free_port());
    let config = config(&receiver.origin, free_port());
    let mut broker = Broker::prepare_with_config(&config, &[&format!("admin.address=127.0.0.1:{port}")]);
    broker.add_variable(VARIABLE, VARIABLE_VALUE);
    broker.start_again();
    let admin = AdminClient { broker, port };
    wait_until("the node is ready", SLOW_TIMEOUT, || admin.request("GET", "/readyz", &[], None).status == 200);
    let webhook = json!({"url": format!("{}/hush-pager", pager.origin), "authorization": "Bearer hush"});
    pager.respond("/hush-pager", 200, "");
    expect_success(admin.request("PUT", "/api/v1/alert-webhooks/pager", &[bearer_header(ADMIN_TOKEN)], Some(&webhook)));
    let mut observer = Connect::v5("observer").user("admin", Some(b"hush-admin-password")).open(&admin.broker);
    observer.subscribe("$SYS/broker/alerts/#", 0);
    admin.broker.ctl(&["publish", "t", "x", "--qos", "1"]);
    Connect::v5("stranger").user("ann", Some(b"wrong")).open_any(&admin.broker);
    let notifications = || pager.requests().into_iter().map(|request| request.body + "\n").collect::<String>();
    wait_until("the failing bridges are reported", SLOW_TIMEOUT, || notifications().contains(r#""subject":"down""#));

    // A pending edit appears in previews and differences, and a reload records it in the audit log.
    admin.broker.configure(&config.replace("hush-path", "hush-path/2").replace("hush-header", "hush-other"));
    check_routes(&admin);
    assert_masked("reload --dry-run", &admin.broker.ctl_text(&["reload", "--dry-run"]));
    check_commands(&admin.broker);
    admin.broker.configure(&config.replace("\"text\": text", "\"text\": +").replace("/hush-path", "/hush path"));
    assert_masked("a failed reload", &admin.broker.ctl_text(&["reload"]));
    check_routes(&admin);
    assert_masked("the alert event", &observer.expect_publish().text());
    assert_masked("notifications", &notifications());
    assert_masked("the log", &admin.broker.log());
}

#[test]
fn the_marker_is_in_every_setting_that_is_named_like_a_secret() {
    let (config, example) = (config("", 1), include_str!("../../deploy/nightjar.toml"));
    let keys = example.lines().filter_map(|line| Some(line.trim_start_matches(['#', ' ']).split_once(" = ")?.0));
    let is_secret = |key: &&str| ["password", "secret", "token", "headers"].iter().any(|end| key.ends_with(end));
    let secrets: Vec<_> = keys.filter(|key| !key.contains(' ')).filter(is_secret).collect();
    assert!(secrets.len() > 8, "{secrets:?}");
    for key in secrets {
        let is_marked = |line: &str| line.trim().starts_with(&format!("{key} = ")) && line.contains(MARKER);
        assert!(config.lines().any(is_marked), "{key}");
    }
}
