//! Comments in the rules file, and warnings about its rules.

use crate::support::{Broker, Connect};
use crate::{LISTENER_CONFIG, RULES_FILE_CONFIG, run_nightjar, writable_topics};

#[test]
fn comments_grant_nothing_and_ineffective_rules_are_reported() {
    let rules = "allow anonymous to publish on public/#   # lobby display\n".to_owned()
        + &"deny anonymous to publish on public/secret\n".repeat(25);
    let broker = Broker::configured(&format!("{LISTENER_CONFIG}{RULES_FILE_CONFIG}"), &[("rules", &rules)]);
    assert_eq!(writable_topics(&mut broker.v5("guest"), &["public/a", "door", "lobby"]), ["public/a"]);
    broker.wait_log(&["WARN", "rules:2: this deny rule is shadowed"]);
    for command in [&["check-config", "--config", broker.config_path().to_str().unwrap()][..], &["ctl", "reload"]] {
        let output = run_nightjar(&broker, command);
        assert!(output.matches("is shadowed").count() == 20 && output.contains("5 more warnings"), "{output}");
    }
}

#[test]
fn a_reload_that_removes_the_rules_warns() {
    let broker = Broker::configured(
        &format!("{LISTENER_CONFIG}{RULES_FILE_CONFIG}"),
        &[("rules", "allow anonymous to publish on a\n")],
    );
    let config = std::fs::read_to_string(broker.config_path()).unwrap();
    std::fs::write(broker.config_path(), config.replace("\nrules =", "\n# rules =")).unwrap();
    assert!(run_nightjar(&broker, &["ctl", "reload"]).contains("the access rules were removed"));
    assert!(!run_nightjar(&broker, &["ctl", "reload"]).contains("removed"));
}

#[test]
fn a_deny_with_a_placeholder_applies_to_every_name() {
    let rules = "deny everyone to publish on devices/%c/config\nallow everyone to all on #\n";
    let broker = Broker::configured(&format!("{LISTENER_CONFIG}{RULES_FILE_CONFIG}"), &[("rules", rules)]);
    for (id, own) in [("a", "devices/a/config"), ("site/a", "devices/site/a/config"), ("a+", "devices/a/config")] {
        let mut client = Connect::v5(id).open(&broker);
        assert_eq!(writable_topics(&mut client, &[own, "devices/a/state"]), ["devices/a/state"], "{id}");
    }
}

#[test]
fn a_deny_that_is_written_like_the_filter_of_a_stream_reader_is_reported() {
    for filter in ["$stream/plant/secret/#", "$history/plant/#", "$stream/plant@start"] {
        let rules = format!("deny everyone to subscribe on {filter}\nallow everyone to all on # $stream/#\n");
        let broker = Broker::configured(&format!("{LISTENER_CONFIG}{RULES_FILE_CONFIG}"), &[("rules", &rules)]);
        broker.wait_log(&["WARN", "rules:1", "never matches the reader of a stream"]);
    }
}

#[test]
fn a_name_that_nothing_verifies_selects_no_rule_and_no_tenant() {
    let rules = [("rules", "allow user ann to all on #\nallow anonymous to all on open")];
    for lines in ["[access]\nrules = '{folder}/rules'\n", "mount_point = 't/%u/'\n[access]\n"] {
        let start =
            |more| crate::support::Broker::configured(&format!("{}{lines}{more}", crate::LISTENER_CONFIG), &rules);
        let broker = start("");
        assert_eq!(crate::login_reason_code(&broker, "c", "ann", "any"), 0x87);
        broker.wait_log(&["refused", "access.unverified_names = true"]);
        assert_eq!(crate::login_reason_code(&start("unverified_names = true"), "c", "ann", "any"), 0);
    }
}

#[test]
fn a_client_id_cannot_leave_its_level_of_a_mosquitto_pattern() {
    let config = format!("{}[access]\nmosquitto_acl = '{{folder}}/acl'", crate::LISTENER_CONFIG);
    let broker = crate::support::Broker::configured(&config, &[("acl", "pattern write d/%c/#\npattern write open")]);
    let topics = ["d/pump/keys/x", "open"];
    assert_eq!(crate::writable_topics(&mut broker.v5("pump"), &topics), topics);
    assert_eq!(crate::writable_topics(&mut broker.v5("pump/keys"), &topics), ["open"]);
    broker.wait_log(&["WARN", "client ID with a slash"]);
}

#[test]
fn a_listener_is_shown_as_anonymous_only_while_it_admits_anonymous_clients() {
    let broker = crate::support::Broker::configured(crate::LISTENER_CONFIG, &[("password", "secret")]);
    let is_anonymous = || broker.ctl_json(&["listeners"])[0]["anonymous"] == true;
    assert!(is_anonymous());
    let password = broker.scratch().join("password");
    broker.ctl(&["user", "init", "admin", "--yes", "--password-file", password.to_str().unwrap()]);
    assert!(!is_anonymous());
}
