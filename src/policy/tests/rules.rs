//! Nightjar's rules file: its grammar and its decisions.
#![allow(clippy::unwrap_used)]

use crate::requests::Requests as _;
use nightjar_mqtt::QoS::{self, AtLeastOnce, AtMostOnce, ExactlyOnce};
use nightjar_policy::{Grants, Name, Policy, Request, Rights, Rules, Subject};
use proptest::prelude::*;

fn rights(text: &str, user: Option<&str>, client_id: &str) -> Rights {
    let rules = Rules::parse("rules", text).unwrap_or_else(|problems| panic!("{problems:?}"));
    Policy::Rules(rules).rights_from(&Subject { user, client_id, ..Subject::default() }, None)
}

#[test]
fn the_first_rule_that_matches_decides() {
    let text = "
        # what nobody may
        deny everyone to publish on alarm/#
        allow user alice to publish, subscribe on # \"with space/+\"
        deny user alice to all on secret
    ";
    let alice = rights(text, Some("alice"), "c");
    assert!(!alice.publish("alarm/1", AtMostOnce, false));
    assert!(alice.publish("secret", ExactlyOnce, true), "the allow stands before the deny");
    assert!(alice.receive("with space/x"));
    assert!(!alice.receive("$SYS/x"), "a wildcard at the beginning leaves out reserved trees");
    let bob = rights(text, Some("bob"), "c");
    assert!(!bob.publish("a", AtMostOnce, false), "what no rule allows is denied");
}

#[test]
fn only_a_rule_that_names_the_client_withdraws_a_permission() {
    let withdraws = |text: &str, user| {
        let rules = Rules::parse("rules", text).unwrap_or_else(|problems| panic!("{problems:?}"));
        let subject = Subject { user: Some(user), client_id: "c1", ..Subject::default() };
        Policy::Rules(rules).withdraws(&subject, "will/1", AtLeastOnce, false)
    };
    for (text, expected) in [
        ("deny everyone to publish on will/#", false),
        ("allow group devices to publish on will/#", false),
        ("deny user ann to publish on will/#", true),
        ("deny client c* to publish on will/1", true),
        ("group lost = ann\ndeny group lost to publish on will/#", true),
        ("allow user ann to publish on will/1\ndeny client c1 to publish on will/#", false),
        ("deny user ann to publish on else/#", false),
    ] {
        assert_eq!(withdraws(text, "ann"), expected, "{text}");
    }
    assert!(!withdraws("deny user ann to publish on will/#", "bob"));
}

#[test]
fn conditions_select_clients() {
    let text = "
        group ops = ann, \"b c\"
        group ops = dan
        allow group ops to publish on ops
        allow user dev-* and client c1 to publish on dev
        allow user \"star*\" to publish on star
        allow anonymous to publish on open
        allow authenticated to publish on named
    ";
    let may_publish =
        |user: Option<&str>, client: &str, topic: &str| rights(text, user, client).publish(topic, AtMostOnce, false);
    for (user, client, topic, expected) in [
        (Some("ann"), "x", "ops", true),
        (Some("b c"), "x", "ops", true),
        (Some("dan"), "x", "ops", true),
        (Some("eve"), "x", "ops", false),
        (Some("dev-7"), "c1", "dev", true),
        (Some("dev-7"), "c2", "dev", false),
        (Some("star*"), "x", "star", true),
        (Some("starlight"), "x", "star", false),
        (None, "x", "open", true),
        (Some("ann"), "x", "open", false),
        (None, "x", "named", false),
        (Some("eve"), "x", "named", true),
    ] {
        assert_eq!(may_publish(user, client, topic), expected, "{user:?} {client} {topic}");
    }
    let rules = Rules::parse("rules", text).unwrap();
    let claimed = Subject { user: Some("eve"), is_claimed: true, client_id: "x", ..Subject::default() };
    let claimed = Policy::Rules(Rules::parse("rules", text).unwrap()).rights_from(&claimed, None);
    assert!(claimed.publish("open", AtMostOnce, false) && !claimed.publish("named", AtMostOnce, false));
    assert_eq!(rules.groups_of("ann").collect::<Vec<_>>(), ["ops"]);
    let with_group = Subject { user: Some("eve"), client_id: "x", groups: &["ops".into()], ..Subject::default() };
    assert!(Policy::Rules(rules).rights_from(&with_group, None).publish("ops", AtMostOnce, false));
}

#[test]
fn retain_share_receive_and_qos_are_separate_rights() {
    let text = "
        deny everyone to retain on plain/#
        deny everyone to share on plain/#
        deny everyone to receive on plain/hidden
        deny everyone to publish, subscribe at qos 2 on plain/#
        allow everyone to all on plain/#
    ";
    let all = rights(text, None, "c");
    assert!(all.publish("plain/a", AtLeastOnce, false));
    assert!(!all.publish("plain/a", AtLeastOnce, true));
    assert!(!all.publish("plain/a", ExactlyOnce, false));
    assert_eq!(all.subscribe("plain/#", false, ExactlyOnce), Some(AtLeastOnce), "the highest that is allowed");
    assert_eq!(all.subscribe("plain/#", true, AtMostOnce), None);
    assert!(!all.receive("plain/hidden") && all.receive("plain/seen"));
}

#[test]
fn a_filter_is_allowed_completely_or_denied() {
    let text = "
        allow user u to subscribe on a/public
        deny user u to subscribe on a/secret/#
        allow user u to subscribe on a/#
    ";
    let u = rights(text, Some("u"), "c");
    for (filter, expected) in [
        ("a/public", true),
        ("a/b", true),
        ("a/secret/x", false),
        ("a/+", false),
        ("a/#", false),
        ("a/b/#", true),
        ("#", false),
        ("b", false),
    ] {
        assert_eq!(u.subscribe(filter, false, AtMostOnce).is_some(), expected, "{filter}");
    }
    let verdict = u.verdict(Request::Subscribe(AtMostOnce), &Name::subscribed("a/#"));
    assert!(!verdict.allowed && verdict.why.contains("overlaps the requested filter"), "{verdict:?}");
    assert_eq!(verdict.rule.map(|rule| rule.line), Some(3));
    // With the prefix, as the client sends it: rules apply to the filter after the group name.
    for (sent, expected) in [("$share/g/a/b", (true, Some(4))), ("$share/g/a/secret/x", (false, Some(3)))] {
        let verdict = u.verdict(Request::Subscribe(AtMostOnce), &Name::subscribed(sent));
        assert_eq!((verdict.allowed, verdict.rule.map(|rule| rule.line)), expected, "{sent}");
    }
}

#[test]
fn a_filter_can_be_allowed_literally() {
    let text = "
        deny everyone to subscribe on =# =test/nosubscribe
        allow everyone to subscribe on #
    ";
    let all = rights(text, None, "c");
    for (filter, expected) in [("#", false), ("test/nosubscribe", false), ("test/#", true), ("+/#", true)] {
        assert_eq!(all.subscribe(filter, false, AtMostOnce).is_some(), expected, "{filter}");
    }
    assert!(!all.receive("test/nosubscribe") && all.receive("test/other"));
}

#[test]
fn f63_a_shared_subscription_is_checked_by_its_inner_filter() {
    let text = "allow user u to subscribe on ibm/c7/msg";
    let u = rights(text, Some("u"), "c");
    assert!(u.subscribe("ibm/c7/msg", true, AtLeastOnce).is_some());
    assert!(u.subscribe("ibm/#", true, AtLeastOnce).is_none());
    assert!(u.subscribe("c7/msg", true, AtLeastOnce).is_none());
    let problems = Rules::parse("rules", "allow user u to subscribe on $share/g1/ibm/c7/msg").unwrap_err();
    assert!(problems[0].problem.contains("$share"), "{problems:?}");
}

#[test]
fn a_verdict_names_its_rule() {
    let text = "\n\nallow user u to publish on a/%u";
    let u = rights(text, Some("u"), "c");
    let verdict = u.verdict(Request::Publish { qos: AtMostOnce, retain: false }, &Name::routed("a/u"));
    let rule = verdict.rule.unwrap();
    assert_eq!((rule.file.as_ref(), rule.line, rule.text.as_str()), ("rules", 3, "allow user u to publish on a/%u"));
    let verdict = u.verdict(Request::Receive, &Name::routed("a/u"));
    assert_eq!((verdict.allowed, verdict.rule), (false, None));
}

#[test]
fn grants_are_checked_before_the_rules() {
    let grants = Grants::new(&["up/%c".into()], &["down/%u/#".into()]).unwrap();
    let rules = Rules::parse("rules", "deny everyone to all on #").unwrap();
    let subject = Subject { user: Some("u"), client_id: "c", groups: &[], grants: Some(&grants), ..Subject::default() };
    for policy in [Policy::Rules(rules), Policy::Open] {
        let rights = policy.rights_from(&subject, None);
        assert!(rights.publish("up/c", ExactlyOnce, true) && !rights.publish("up/d", AtMostOnce, false));
        assert!(rights.receive("down/u/x") && !rights.receive("other"));
    }
    assert!(Grants::new(&["a/#/b".into()], &[]).is_err());
}

#[test]
fn all_errors_are_reported_with_their_lines() {
    let text = "allow user u to publish on a\npermit all\nallow nobody to publish on a\nallow user u to fly on a\n\
                allow user u to publish at qos 3 on a\nallow user u to publish on\nallow user u to publish on a/#/b\n\
                allow user u publish on a\ngroup g a\n// comment\nallow user u to publish on a, b";
    let problems = Rules::parse("rules", text).unwrap_err();
    assert_eq!(problems.iter().map(|problem| problem.line).collect::<Vec<_>>(), (2..=11).collect::<Vec<_>>());
    assert!(problems.iter().all(|problem| problem.problem.contains("expected") || problem.line == 7), "{problems:?}");
}

/// A rule of the reference model: `(allow, is_publish_rule, filter)`.
type ModelRule = (bool, bool, &'static str);

fn model_allows(rules: &[ModelRule], publish: bool, topic: &str) -> bool {
    for (allow, is_publish_rule, filter) in rules {
        if *is_publish_rule == publish && nightjar_mqtt::topic::matches(filter, topic) {
            return *allow;
        }
    }
    false
}

proptest! {
    #[test]
    fn the_parser_never_panics(text in "(allow|deny|group|user|to|on|at|qos|=|,|#|\"|\\\\|[ -~]|\n| ){0,60}") {
        let _ = Rules::parse("rules", &text);
        let _ = nightjar_policy::Acl::parse("acl", &text);
    }

    #[test]
    fn verdicts_agree_with_a_naive_implementation(
        rules in prop::collection::vec((any::<bool>(), any::<bool>(),
            prop::sample::select(vec!["a", "a/#", "+/b", "#", "a/b", "$SYS/#"])), 0..8),
        topic in prop::sample::select(vec!["a", "a/b", "c/b", "c", "$SYS/x"]), publish in any::<bool>(),
    ) {
        let line = |(allow, publish, filter): &ModelRule| format!("{} everyone to {} on {filter}\n",
            if *allow { "allow" } else { "deny" }, if *publish { "publish" } else { "receive" });
        let text: String = rules.iter().map(line).collect();
        let rights = rights(&text, None, "c");
        let verdict = if publish { rights.publish(topic, QoS::AtMostOnce, false) } else { rights.receive(topic) };
        prop_assert_eq!(verdict, model_allows(&rules, publish, topic));
        let action = if publish { Request::Publish { qos: QoS::AtMostOnce, retain: false } } else { Request::Receive };
        prop_assert_eq!(rights.verdict(action, &Name::routed(topic)).allowed, verdict);
    }
}

#[test]
fn an_address_condition_needs_valid_networks() {
    for (networks, problem) in [
        ("10.0.0.0/33", "such as 10.0.0.0/8"),
        ("plant.example", "such as 10.0.0.0/8"),
        ("10.0.0.1,", "found \"to\""),
        ("::ffff:10.0.0.1", "write the IPv4 address 10.0.0.1"),
    ] {
        let errors = Rules::parse("rules", &format!("allow address {networks} to all on #")).unwrap_err();
        assert!(errors[0].problem.contains(problem), "{errors:?}");
    }
    let policy = Policy::Rules(Rules::parse("rules", "allow address 10.1.2.3/8 and client c to all on #").unwrap());
    let may_receive = |client_id, address: &str| {
        policy.rights_from(&Subject { client_id, ..Subject::default() }, address.parse().ok()).receive("t")
    };
    assert!(may_receive("c", "10.200.0.1"));
    assert!(!may_receive("d", "10.200.0.1") && !may_receive("c", "11.0.0.1") && !may_receive("c", "unix"));
}
