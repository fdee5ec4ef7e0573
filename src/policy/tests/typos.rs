//! Comments, white space and typos in rules never widen access.
#![allow(clippy::unwrap_used)]

use crate::requests::Requests as _;
use nightjar_mqtt::QoS::AtMostOnce;
use nightjar_policy::{Acl, Policy, Rules, Subject};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

const SAMPLE_TOPICS: [&str; 8] = ["a", "a/b", "c/b", "lobby", "door/open", "$SYS/x", "$other", "x y"];

/// Every decision for a few clients and topics.
fn sample_decisions(policy: &Policy) -> Vec<bool> {
    let for_user = |user| {
        let rights = policy.rights_from(&Subject { user, client_id: "c", ..Subject::default() }, None);
        SAMPLE_TOPICS.map(|topic| {
            let may_subscribe = rights.subscribe(topic, false, AtMostOnce).is_some();
            [rights.publish(topic, AtMostOnce, false), rights.receive(topic), may_subscribe]
        })
    };
    [None, Some("ann"), Some("bob"), Some("lobby")].into_iter().flat_map(for_user).flatten().collect()
}

fn rules_policy(text: &str) -> Policy {
    Policy::Rules(Rules::parse("rules", text).unwrap_or_else(|errors| panic!("{text}: {errors:?}")))
}

fn acl_policy(text: &str) -> Policy {
    Policy::Mosquitto(Acl::parse("acl", text).unwrap())
}

#[test]
fn a_hash_is_a_comment_or_a_filter_by_its_context() {
    for (written, meant) in [
        ("a/#   # lobby display", "a/#"),
        ("a/#\t#lobby", "a/#"),
        ("a/# # the 5\" display, see door/open", "a/#"),
        ("a/# # https://example.org/7", "a/#"),
        ("a/# ## door/open", "a/#"),
        ("$SYS/# # monitoring", "$SYS/#"),
        ("# # $SYS/#", "\"#\""),
        ("# $SYS/#", "\"#\" $SYS/#"),
        ("$SYS/# #", "\"#\" $SYS/#"),
        ("# $SYS/# # operators", "\"#\" $SYS/#"),
    ] {
        let [found, expected] =
            [written, meant].map(|on| sample_decisions(&rules_policy(&format!("allow everyone to all on {on}"))));
        assert_eq!(found, expected, "{written}");
    }
}

#[test]
fn an_ambiguous_line_is_an_error() {
    let filters = [
        "a/# #",
        "a/ #",
        "$SYS/ #",
        "# lobby",
        "a # door/#",
        "$SYS/# # $other",
        "$SYS/# # # all",
        "a // b",
        "a/# except b/#",
        "a and subscribe on b",
        "a at qos 0",
        "a #/b",
    ];
    let lines = filters.map(|on| format!("deny everyone to all on {on}"));
    for line in lines.iter().map(String::as_str).chain(["group g = ann, #bob", "group g = #"]) {
        assert_eq!(Rules::parse("rules", &format!("\n{line}")).expect_err(line)[0].line, 2);
    }
}

#[test]
fn a_mosquitto_acl_file_may_have_trailing_comments() {
    let plain = "pattern read #\nuser ann\ntopic deny a/#\ntopic write x y\nuser bob\ntopic #\n";
    assert_eq!(
        sample_decisions(&acl_policy(&plain.replace('\n', " # lobby\n  # more\n"))),
        sample_decisions(&acl_policy(plain))
    );
    assert!(Acl::parse("acl", "topic read # lobby").is_err());
    let warnings =
        acl_policy("topic a/#\nuser ann #lobby\ntopic deny a/*\ntopic deny %u/x\ntopic deny \"a\"").warnings(false);
    assert_eq!(warnings.iter().map(|warning| warning.line).collect::<Vec<_>>(), [2, 3, 4, 5]);
}

#[test]
fn rules_that_cannot_match_get_a_warning() {
    for (text, expected) in [
        ("allow everyone to all on a/#\ndeny user ann to publish on b a/b", "line 1 allows"),
        ("allow authenticated to all on #\ndeny group g to retain on a", "line 1 allows"),
        ("allow group g to all on +/b\ndeny user ann to all on a/b", "line 1 allows"),
        ("allow user a* to publish on a/#\nallow everyone to subscribe on a\ndeny user ann to all on a", "line 1"),
        ("deny everyone to all on #\nallow client c to publish on a", "line 1 denies"),
        ("deny group gg to all on a", "\"gg\" is unknown"),
        ("deny everyone to all on a/*", "not a wildcard"),
        ("deny user *-test to all on a", "not a wildcard"),
        ("group g = sensor-*", "not a wildcard"),
        ("deny user 'ann' to all on a", "quotes"),
        ("deny everyone to all on “a”", "quotes"),
        ("deny everyone to all on a/${clientid}", "placeholders"),
        ("deny everyone to all on a/%U", "placeholders"),
        ("allow everyone to all on a/# !a/b", "negate"),
        ("deny everyone to all on $sys/#", "case-sensitive"),
        ("deny user %u to all on a", "only in filters"),
        ("group h = g", "cannot contain"),
        ("deny user ann and user bob to all on a", "conditions"),
        ("deny everyone to publish on =a/#", "remove the ="),
    ] {
        let warnings = rules_policy(&format!("{text}\ngroup g = ann")).warnings(false);
        let [warning] = &warnings[..] else { panic!("{text}: {warnings:?}") };
        assert!(warning.line == text.lines().count() && warning.problem.contains(expected), "{text}: {warning}");
    }
    assert_eq!(rules_policy("group guests = ann\ndeny group guest to all on a").warnings(true)[0].line, 1);
}

#[test]
fn effective_rules_get_no_warning() {
    for text in [
        "deny user ann to all on a/b\nallow everyone to all on a/#\ndeny everyone to all on #",
        "allow everyone to subscribe on #\ndeny everyone to all on #",
        "allow everyone to all on #\ndeny everyone to all on $SYS/#",
        "allow everyone to publish at qos 0 on a\ndeny everyone to publish on a",
        "allow user ann and client c to all on a\ndeny user ann to all on a",
        "deny everyone to subscribe on =#\nallow everyone to subscribe on #",
        "allow user sensor-* and group from-token to all on \"a/*\" o'clock",
    ] {
        assert_eq!(rules_policy(text).warnings(true), [], "{text}");
    }
}

/// The words of a valid line.
fn valid_line_strategy() -> impl Strategy<Value = Vec<&'static str>> {
    let who = select(vec!["everyone", "anonymous", "user ann", "group g"]);
    let filters = select(vec!["a", "a/#", "+/b a", "#", "# $SYS/#", "$SYS/# #", "$SYS/#", "\"x y\"", "=#", "%u"]);
    let rule = (select(vec!["allow", "deny"]), who, select(vec!["publish", "subscribe", "all"]), filters);
    prop_oneof![
        4 => rule.prop_map(|(verb, who, action, filters)| vec![verb, who, "to", action, "on", filters]),
        1 => Just(vec!["group", "g", "=", "ann", ",", "bob"]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// The generated comments are never empty, because `on $SYS/# #` is defined as two filters.
    #[test]
    fn comments_and_white_space_change_no_decision(lines in prop::collection::vec(
        (valid_line_strategy(), "[ \t\u{a0}]{1,3}", "(#( ?(lobby|door/open|\\$SYS/#|\\$other|#|\\+|,|\"|[!-~])){1,4})?"), 1..4,
    )) {
        let plain: String = lines.iter().map(|(words, ..)| words.join(" ") + "\n").collect();
        let edited: Vec<_> = (lines.iter())
            .map(|(words, gap, comment)| format!("{gap}{comment}\n{gap}{}{gap}{comment}{gap}", words.join(gap)))
            .collect();
        match Rules::parse("rules", &edited.join("\r\n")) {
            Ok(parsed) => prop_assert_eq!(sample_decisions(&Policy::Rules(parsed)), sample_decisions(&rules_policy(&plain))),
            Err(errors) => for error in errors {
                let (words, _, comment) = &lines[error.line / 2 - 1];
                let is_ordinary = comment.is_empty() || (comment.starts_with("# lobby ") && !words.contains(&"$SYS/# #"));
                prop_assert!(!is_ordinary, "{}", error);
            },
        }
    }
}
