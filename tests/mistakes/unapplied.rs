//! A configuration is applied or reported.

use crate::support::command::{nightjar, run_with_code, stdout_and_stderr};
use crate::support::secrets::password_line;
use crate::support::{Broker, Connect};

const CONFIG: &str = "[listeners.main]\naddress = '127.0.0.1:{port}'\n[auth]\npassword_file = '{folder}/passwords'\n\
                      [access]\nrules = '{folder}/rules'\n";
const RULES: &str = "allow everyone to all on #\n";

fn password_file(users: &[(&str, &str)]) -> String {
    users.iter().map(|(user, password)| password_line(user, password).trim_end().to_owned() + "\n").collect()
}

fn connect(user: &str, password: &str) -> Connect {
    Connect::v5("").user(user, Some(password.as_bytes()))
}

#[test]
fn an_unrelated_typo_does_not_block_a_revocation() {
    for (config, rules) in [(format!("{CONFIG}[limits]\nmax_conections = 5\n"), RULES), (CONFIG.to_owned(), "alow\n")] {
        let before = password_file(&[("gone", "old"), ("changed", "old"), ("kept", "old")]);
        let broker = Broker::configured(CONFIG, &[("passwords", &before), ("rules", RULES)]);
        let [mut gone, mut kept] = ["gone", "kept"].map(|user| connect(user, "old").open(&broker));
        let unchanged = before.lines().last().unwrap();
        let after = password_file(&[("changed", "new"), ("added", "new")]) + unchanged;
        broker.write("passwords", &after);
        broker.write("rules", rules);
        broker.configure(&config);
        let output = broker.ctl_output(&["reload"]);
        assert!(!output.status.success() && stdout_and_stderr(&output).contains("users took effect: 2"), "{output:?}");
        gone.expect_disconnect(&[0x87]);
        kept.ping();
        assert!(broker.ctl(&["audit"]).contains("revoke users"));
        let logins = [("gone", "old"), ("changed", "old"), ("changed", "new"), ("added", "new")];
        let accepted = || logins.map(|(user, password)| connect(user, password).open_any(&broker).1 == 0);
        assert_eq!(accepted(), [false, false, true, false]);

        // A reload that sees an incomplete file must not lock users out until the typo is found.
        for text in ["", &after] {
            broker.write("passwords", text);
            broker.ctl_output(&["reload"]);
        }
        assert_eq!(accepted(), [false, false, true, false]);

        broker.write("rules", RULES);
        broker.configure(CONFIG);
        broker.ctl(&["reload"]);
        assert_eq!(accepted(), [false, false, true, true]);
    }
}

#[test]
fn a_file_that_the_broker_does_not_use_is_reported() {
    let broker = Broker::start();
    broker.configure("[log]\nlevel = 'debug'\n");
    let output = broker.ctl_text(&["reload", "--config", broker.config_path().to_str().unwrap()]);
    assert!(output.contains("the broker does not use"), "{output}");
    let check = |options: &[&str]| {
        stdout_and_stderr(&run_with_code(nightjar().current_dir(broker.scratch()).arg("check-config").args(options), 0))
    };
    assert!(check(&[]).contains("nightjar.toml is not in use"));
    assert!(!check(&["--config", "nightjar.toml"]).contains("not in use"));
}

#[test]
fn a_stray_variable_stops_a_start_only_if_it_names_a_setting() {
    let check = |name, code| stdout_and_stderr(&run_with_code(nightjar().arg("check-config").env(name, "1"), code));
    assert!(check("NIGHTJAR_LISTENERS_COUNT", 0).contains("NIGHTJAR_LISTENERS_COUNT"));
    assert!(!check("NIGHTJAR_SERVICE_HOST", 0).contains("NIGHTJAR_SERVICE_HOST"));
    assert!(check("NIGHTJAR_LISTENERS_MAIN_ANONYMOUS", 2).contains("NIGHTJAR_LISTENERS__MAIN__ANONYMOUS"));
}

#[test]
fn a_stray_variable_raises_an_alert() {
    let mut broker = Broker::prepare(&[]);
    broker.add_variable("NIGHTJAR_TLS_KEY", "server.key");
    broker.start_again();
    broker.wait_log(&["WARN", "NIGHTJAR_TLS_KEY"]);
    let is_raised = || broker.ctl_text(&["alerts", "--json"]).contains("variable_ignored");
    crate::support::wait_until("the alert is raised", crate::CONDITION_TIMEOUT, is_raised);
}
