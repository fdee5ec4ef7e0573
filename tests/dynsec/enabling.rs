//! What enabling dynamic security does to the clients that a broker already has.

use crate::fixture::{REQUEST_TOPIC, ctl_output_with_code, http_request, password_login};
use crate::support::secrets::{in_seconds, password_line, token};
use crate::support::{Broker, Connect};
use serde_json::json;
use std::io::Write as _;
use std::process::{Command, Stdio};

const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
const PASSWORD_FILE_CONFIG: &str = "[auth]\npassword_file = \"{folder}/passwords\"\n";
const NOT_AUTHORIZED: u8 = 0x87;

fn start_with_config(config: &str) -> Broker {
    let passwords = password_line("ann", "p") + &password_line("bob", "p");
    let files = [("passwords", &*passwords), ("secret", "p\n"), ("rules", "allow everyone to all on open/#\n")];
    Broker::configured(&format!("{LISTENER_CONFIG}{config}"), &files)
}

fn run_ctl_with_password(broker: &Broker, command: &str) -> String {
    ctl_output_with_code(broker, &format!("{command} --password-file {}", broker.scratch().join("secret").display()), 0)
}

fn import_users(broker: &Broker) -> String {
    broker.write("users.json", r#"{"clients": [{"username": "admin"}]}"#);
    ctl_output_with_code(broker, &format!("user import {}", broker.scratch().join("users.json").display()), 0)
}

fn may_publish(broker: &Broker, client: &Connect) -> bool {
    client.open(broker).publish("t", "x", 1) != NOT_AUTHORIZED
}

#[test]
fn password_file_users_keep_working_however_dynamic_security_is_enabled() {
    let routes: [fn(&mut Broker) -> String; 5] = [
        |broker| run_ctl_with_password(broker, "user init admin"),
        |broker| import_users(broker),
        |broker| run_ctl_with_password(broker, "user add admin") + &ctl_output_with_code(broker, "user on", 0),
        |broker| http_request(broker, "POST", "dynsec/init", &json!({"username": "admin", "password": "p"})).1,
        |broker| {
            broker.configure(&format!("{LISTENER_CONFIG}{PASSWORD_FILE_CONFIG}admin_password = \"p\"\n"));
            broker.restart();
            broker.wait_log(&["dynamic security is on"])
        },
    ];
    for enable in routes {
        let mut broker = start_with_config(PASSWORD_FILE_CONFIG);
        let offline = password_login("ann").clean(false).expiry(600);
        let mut ann = offline.open(&broker);
        assert_eq!(ann.subscribe("plant/#", 1), 1);
        ann.disconnect();
        let report = enable(&mut broker);
        assert!(report.contains("(ann, bob) keep unrestricted access"), "{report}");
        assert_eq!(password_login("bob").open(&broker).publish("plant/a", "first", 1), 0);
        import_users(&broker);
        broker.restart();
        let mut bob = password_login("bob").open(&broker);
        assert_eq!((bob.publish("plant/a", "second", 1), bob.publish(REQUEST_TOPIC, "{}", 1)), (0, NOT_AUTHORIZED));
        let mut ann = offline.open(&broker);
        ann.expect_payload("first");
        ann.expect_payload("second");
        run_ctl_with_password(&broker, "user add new");
        assert!(!may_publish(&broker, &password_login("new")));
    }
}

#[test]
fn revoked_access_stays_revoked() {
    let broker = start_with_config(PASSWORD_FILE_CONFIG);
    let mut ann = password_login("ann").open(&broker);
    run_ctl_with_password(&broker, "user init admin");
    assert_ne!(ann.publish("t", "x", 1), NOT_AUTHORIZED);
    broker.ctl(&["group", "remove", "@unrestricted-password"]);
    assert_eq!(ann.publish("t", "x", 1), NOT_AUTHORIZED);
    let story = broker.ctl(&["explain", "ann"]);
    assert!(!story.contains("no such user"), "{story}");
    // A data directory of an earlier release is in this state too.
    broker.ctl(&["user", "off"]);
    assert!(ctl_output_with_code(&broker, "user on", 0).contains("(ann, bob) lose access"));
    import_users(&broker);
    assert_eq!(
        http_request(&broker, "POST", "dynsec/init?keep=password", &json!({"username": "x", "password": "p"})).0,
        409
    );
    assert_eq!(ann.publish("t", "x", 1), NOT_AUTHORIZED);
}

#[test]
fn anonymous_clients_keep_access_only_on_request() {
    for (option, expected) in
        [("", (true, false)), (" --keep none", (false, false)), (" --keep anonymous", (false, true))]
    {
        let broker = start_with_config(&format!("anonymous = true\n{PASSWORD_FILE_CONFIG}"));
        let _sensor = broker.v5("sensor");
        let preview = ctl_output_with_code(&broker, "user init bob --dry-run", 0);
        assert!(
            preview.contains("anonymous clients (sensor) lose") && preview.contains("takes over existing users (bob)"),
            "{preview}"
        );
        run_ctl_with_password(&broker, &format!("user init admin{option}"));
        assert_eq!((may_publish(&broker, &password_login("ann")), may_publish(&broker, &Connect::v5("c"))), expected);
    }
}

#[test]
fn token_clients_keep_access_only_if_tokens_are_in_use() {
    const JWT_SECRET: &str = "a secret that signs tokens";
    let client = |name: &str, more: &str| {
        let claims = format!(r#"{{"sub":"{name}","exp":{}{more}}}"#, in_seconds(600));
        Connect::v5(name).user(name, Some(token(JWT_SECRET, &claims).as_bytes()))
    };
    for is_in_use in [false, true] {
        let broker = start_with_config(&format!("{PASSWORD_FILE_CONFIG}jwt_secret = \"{JWT_SECRET}\"\n"));
        let mut limited = client("limited", r#","publish":["own"]"#).open(&broker);
        let _connected = is_in_use.then(|| client("lee", "").open(&broker));
        let report = run_ctl_with_password(&broker, "user init admin");
        assert_eq!(report.contains("lose access"), !is_in_use, "{report}");
        assert_eq!(may_publish(&broker, &client("later", "")), is_in_use);
        assert_eq!((limited.publish("own", "x", 1), limited.publish("t", "x", 1)), (16, NOT_AUTHORIZED));
    }
}

#[test]
fn access_rules_apply_as_before() {
    for has_rules in [true, false] {
        let broker = start_with_config(&format!(
            "access_rules = {has_rules}\n{PASSWORD_FILE_CONFIG}[access]\nrules = \"{{folder}}/rules\"\n"
        ));
        let report = run_ctl_with_password(&broker, "user init admin");
        assert_eq!(report.contains("unrestricted"), !has_rules, "{report}");
        assert_eq!(may_publish(&broker, &password_login("ann")), !has_rules);
    }
}

#[test]
fn ctl_asks_for_confirmation_before_clients_lose_access() {
    let broker = start_with_config("anonymous = true\n");
    let _sensor = broker.v5("sensor");
    broker.ctl(&["user", "add", "admin", "--no-password"]);
    let command = format!("'{}' ctl user on --data '{}'", env!("CARGO_BIN_EXE_nightjar"), broker.data().display());
    for (reply, is_enabled) in [("\n", false), ("y\n", true)] {
        let mut script = Command::new("script");
        script.args(["-qec", &command, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut terminal = script.spawn().expect("`script` of util-linux provides the terminal");
        let mut keyboard = terminal.stdin.take().unwrap();
        keyboard.write_all(reply.as_bytes()).unwrap();
        let output = terminal.wait_with_output().unwrap();
        let screen = String::from_utf8_lossy(&output.stdout);
        assert!(screen.contains("(sensor) lose access") && screen.contains("Continue?"), "{screen}");
        assert_eq!((output.status.success(), may_publish(&broker, &Connect::v5("c"))), (is_enabled, !is_enabled));
    }
    assert_eq!(broker.ctl_output(&["user", "on", "--keep", "none,jwt"]).status.code(), Some(1));
}
