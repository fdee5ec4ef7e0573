//! Warnings about mount points, about each source of rules, and about missing authentication.

use crate::support::secrets::password_line;
use crate::support::{Broker, Connect};
use crate::{
    JWT_SECRET, LISTENER_CONFIG, RULES_FILE_CONFIG, connect_as_ann, run_nightjar, signed_token,
    start_with_login_service,
};
use serde_json::json;

const MOUNT_POINT_CONFIG: &str = "mount_point = 't/%u/'\n[mqtt]\nqueue_prefix = true\ndelayed_publish = true\n";
const DENY_RULE: &str = "deny everyone to all on t/+/secret";
/// Filters for a [`MOUNT_POINT_CONFIG`] listener, each with a substring of its expected warning, if any.
const FILTERS_WITH_WARNINGS: [(&str, Option<&str>); 6] = [
    ("t/%u/data/#", None),
    ("+/ann/state", None),
    ("data/#", Some("including the mount point")),
    ("$queue/t/ann/a", Some("never matches")),
    ("$delayed/5/t/ann/a", Some("without this prefix")),
    ("t/ann/*", Some("is not a wildcard")),
];

/// Checks that the output has exactly the expected warning, or none.
#[track_caller]
fn assert_warning(output: &str, expected: Option<&str>, case: &str) {
    let warnings: Vec<_> = output.lines().filter(|line| line.to_lowercase().contains("warn")).collect();
    let is_expected = expected.map_or(warnings.is_empty(), |part| warnings.len() == 1 && warnings[0].contains(part));
    assert!(is_expected, "{case}: expected {expected:?} in:\n{output}");
}

fn check_config(lines: &str, rules: &str) -> String {
    let broker = Broker::prepare_with_config(&format!("{LISTENER_CONFIG}{lines}"), &[]);
    broker.write("rules", rules);
    run_nightjar(&broker, &["check-config", "--config", broker.config_path().to_str().unwrap()])
}

#[test]
fn likely_mistakes_in_a_mount_point_are_reported() {
    for (mount_point, expected) in [
        ("t/", None),
        ("site-1/%u/%c/", None),
        ("t/{user}/", Some("the only placeholders are")),
        ("t/<user>/", Some("the only placeholders are")),
        ("t/:user/", Some("the only placeholders are")),
        ("'t/'", Some("quotes")),
        (" t/", Some("white space")),
        ("t", Some("no final slash")),
    ] {
        assert_warning(
            &check_config(&format!("mount_point = {mount_point:?}\n[access]\nunverified_names = true"), ""),
            expected,
            mount_point,
        );
    }
}

#[test]
fn filters_in_files_that_cannot_match_are_reported() {
    for (setting, rule) in [("rules", "allow everyone to all on"), ("mosquitto_acl", "pattern readwrite")] {
        let config = format!("{MOUNT_POINT_CONFIG}[access]\nunverified_names = true\n{setting} = '{{folder}}/rules'\n");
        for (filter, expected) in FILTERS_WITH_WARNINGS {
            let line = format!("{rule} {filter}");
            assert_warning(&check_config(&config, &line), expected, &line);
        }
        let with_plain_listener = config + "[listeners.plain]\naddress = '127.0.0.2:{port}'";
        assert_warning(&check_config(&with_plain_listener, &format!("{rule} data/#")), None, setting);
    }
}

#[test]
fn overridden_lines_in_a_mosquitto_acl_are_reported() {
    for (acl, expected) in [
        ("topic read a/b\ntopic deny a/#", Some("rules:1: this line never matches: line 2")),
        ("topic read a/#\ntopic deny a/b", None),
        ("pattern deny a/b\ntopic read a/#", Some("rules:1: line 2 overrides this deny")),
        ("pattern deny a/b\ntopic read a/#\ntopic deny a/b", None),
        ("pattern deny a/b\ntopic read c/#", None),
    ] {
        assert_warning(&check_config("[access]\nmosquitto_acl = '{folder}/rules'", acl), expected, acl);
    }
}

/// Runs a `ctl` command whose arguments have no spaces. `PASSWORD` stands for the option that sets a password.
#[track_caller]
fn ctl(broker: &Broker, line: &str) -> String {
    let password = format!("--password-file={}/password", broker.scratch().display());
    let words = line.split(' ').map(|word| if word == "PASSWORD" { &password } else { word });
    run_nightjar(broker, &["ctl"].into_iter().chain(words).collect::<Vec<_>>())
}

fn start_with_role() -> Broker {
    let broker = Broker::configured(
        &format!("{LISTENER_CONFIG}{MOUNT_POINT_CONFIG}{RULES_FILE_CONFIG}"),
        &[("rules", DENY_RULE), ("password", JWT_SECRET)],
    );
    for line in ["user init admin PASSWORD", "role add device", "user add ann --role device PASSWORD"] {
        ctl(&broker, line);
    }
    broker
}

#[test]
fn filters_in_roles_that_cannot_match_are_reported() {
    let mut broker = start_with_role();
    for (filter, expected) in FILTERS_WITH_WARNINGS {
        assert_warning(&ctl(&broker, &format!("role allow device publish {filter}")), expected, filter);
    }
    assert_warning(&ctl(&broker, "role allow device subscribe $share/g/t/%u/a"), None, "a shared subscription");
    broker.restart();
    broker.wait_log(&["WARN", "role device: ", "including the mount point"]);
}

#[test]
fn a_deny_that_a_role_overrides_is_reported_until_it_is_fixed() {
    const OVERRIDDEN_DENY_WARNING: &str = "rules:1: this deny is overridden for user ann";
    let broker = start_with_role();
    for (line, warns) in [
        ("reload", false),
        ("role allow device publish t/%u/#", true),
        ("reload", true),
        ("role deny device publish t/%u/secret --priority 10", false),
        ("reload", false),
    ] {
        let output = ctl(&broker, line);
        assert_eq!(output.contains(OVERRIDDEN_DENY_WARNING), warns, "{line}: {output}");
    }
}

/// Expects a warning about the permissions in this client's credentials. The broker logs only one such warning per
/// minute, so this also shows that earlier clients have caused none.
#[track_caller]
fn expect_credentials_warning(broker: &Broker, client_id: &str, part: &str) {
    let line = broker.wait_log(&["WARN", "credentials probably"]);
    assert!(line.contains(client_id) && line.contains(part), "expected {part:?}: {line}");
}

#[test]
fn mistakes_in_a_token_are_reported() {
    let config = format!("{LISTENER_CONFIG}{MOUNT_POINT_CONFIG}{RULES_FILE_CONFIG}[auth]\njwt_secret = '{JWT_SECRET}'");
    let correct: Vec<_> =
        FILTERS_WITH_WARNINGS.iter().filter(|(_, warning)| warning.is_none()).map(|(filter, _)| filter).collect();
    let mistakes = FILTERS_WITH_WARNINGS.into_iter().filter_map(|(filter, warning)| Some((filter, warning?)));
    for (filter, warning) in mistakes.chain([("t/ann/#", "rules:1: this deny is overridden")]) {
        let broker = Broker::configured(&config, &[("rules", DENY_RULE)]);
        connect_as_ann(&broker, "correct", &signed_token(&json!({"publish": correct})));
        connect_as_ann(&broker, "mistaken", &signed_token(&json!({"publish": [filter]})));
        expect_credentials_warning(&broker, "mistaken", warning);
    }
}

#[test]
fn mistakes_in_a_response_are_reported() {
    for (mistake, warning) in [
        (("t/", "t/data"), "without the mount point"),
        (("t/", "data/*"), "is not a wildcard"),
        (("t", "data"), "no final slash"),
        (("t/{user}/", "data"), "is used literally"),
    ] {
        let (service, broker) = start_with_login_service("emqx", "", "");
        for (client_id, (prefix, filter)) in [("correct", ("other/", "data")), ("mistaken", mistake)] {
            service.respond("/", 200, json!({"result": "allow", "mountpoint": prefix, "acl": {"pub": [filter]}}));
            connect_as_ann(&broker, client_id, "pw");
        }
        expect_credentials_warning(&broker, "mistaken", warning);
    }
}

#[test]
fn a_restart_without_the_password_file_logs_a_warning_and_keeps_the_sessions() {
    const WARNING: &str = "has sessions of password-file users";
    let protected = format!("{LISTENER_CONFIG}[auth]\npassword_file = '{{folder}}/passwords'\n");
    let mut broker = Broker::configured(&protected, &[("passwords", &password_line("ann", "secret"))]);
    let ann = Connect::v5("sensor").user("ann", Some(b"secret")).persistent();
    let mut client = ann.open(&broker);
    client.subscribe("t", 1);
    client.disconnect();
    broker.restart();
    connect_as_ann(&broker, "publisher", "secret").publish("t", "kept", 1);
    assert!(!broker.log().contains(WARNING), "{}", broker.log());

    broker.configure(LISTENER_CONFIG);
    broker.restart();
    broker.wait_log(&["WARN", WARNING, "sessions=1"]);

    broker.configure(&protected);
    broker.restart();
    ann.open(&broker).expect_payload("kept");
}
