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
