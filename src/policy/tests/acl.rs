//! Mosquitto's ACL file, as mosquitto reads it.
#![allow(clippy::unwrap_used)]

use crate::requests::Requests as _;
use nightjar_mqtt::QoS::{AtMostOnce, ExactlyOnce};
use nightjar_policy::{Acl, Name, Policy, Request, Rights, Subject};

fn rights(text: &str, user: Option<&str>, client_id: &str) -> Rights {
    let acl = Acl::parse("acl", text).unwrap_or_else(|problems| panic!("{problems:?}"));
    Policy::Mosquitto(acl).rights_from(&Subject { user, client_id, ..Subject::default() }, None)
}

fn may_write(rights: &Rights, topic: &str) -> bool {
    rights.publish(topic, AtMostOnce, false)
}

#[test]
fn user_lines_only_apply_to_that_user() {
    let text = "topic read open/#\n\nuser al ice\ntopic write a b/c\ntopic readwrite x y\ntopic both\nuser bob\ntopic read b\nuser al ice\ntopic read more";
    let text = text.replace("topic write a b/c", "topic write ab/c");
    let alice = rights(&text, Some("al ice"), "c");
    assert!(may_write(&alice, "ab/c") && !alice.receive("ab/c"));
    assert!(may_write(&alice, "x y") && alice.receive("x y"));
    assert!(may_write(&alice, "both") && alice.receive("both"));
    assert!(alice.receive("more"), "blocks of one user are one list");
    assert!(!alice.receive("open/1"), "lines before the first user apply only to anonymous clients");
    let anonymous = rights(&text, None, "c");
    assert!(anonymous.receive("open/1") && !may_write(&anonymous, "open/1"));
    let unknown = rights(&text, Some("eve"), "c");
    assert!(!unknown.receive("open/1") && !unknown.receive("b"));
}

#[test]
fn deny_lines_come_first_in_any_position() {
    let text = "user u\ntopic readwrite a/#\ntopic deny a/b\n";
    let u = rights(text, Some("u"), "c");
    assert!(may_write(&u, "a/c") && !may_write(&u, "a/b") && !u.receive("a/b"));
    let verdict = u.verdict(Request::Receive, &Name::routed("a/b"));
    assert_eq!(verdict.rule.map(|rule| (rule.line, rule.text)), Some((3, "topic deny a/b".to_owned())));
}

#[test]
fn lines_with_other_access_are_skipped() {
    let u = rights("user u\ntopic read a\ntopic write a\n", Some("u"), "c");
    assert!(u.receive("a") && may_write(&u, "a"));
}

#[test]
fn patterns_come_last_with_names_inserted() {
    let text = "pattern read %u/%c/#\npattern deny %u/%c/no\npattern write c/%c\n";
    let u = rights(text, Some("u"), "cl");
    assert!(u.receive("u/cl/x") && !u.receive("u/cl/no") && may_write(&u, "c/cl"));
    let nameless = rights(text, None, "cl");
    assert!(may_write(&nameless, "c/cl") && !nameless.receive("/cl/x"));
    for (user, client) in [("+", "cl"), ("u", "#"), ("u", "a+b")] {
        let wild = rights(text, Some(user), client);
        assert!(!wild.receive("u/cl/x") && !may_write(&wild, "c/cl"), "{user} {client}");
    }
    assert!(rights("user +\ntopic a\n", Some("+"), "c").receive("a"), "topic lines still apply");
}

#[test]
fn placeholders_may_appear_anywhere_but_only_a_user_name_expands_to_several_levels() {
    let text = "pattern readwrite dev/%c/#\npattern readwrite mix-%c/%%u%x/#\n";
    let bob = rights(text, Some("%c"), "bob");
    assert!(may_write(&bob, "dev/bob/x") && may_write(&bob, "mix-bob/%%c%x/y") && !may_write(&bob, "mix-%c/x"));
    assert!(!may_write(&rights(text, None, "site/7"), "dev/site/7/y"));
    assert!(may_write(&rights(text, Some("site/7"), "c"), "mix-c/%site/7%x/y"));
}

#[test]
fn every_subscription_is_allowed() {
    let none = rights("", Some("u"), "c");
    assert_eq!(none.subscribe("#", false, ExactlyOnce), Some(ExactlyOnce));
    assert!(!none.receive("a") && !may_write(&none, "a"), "an empty file denies all (CVE-2018-12550)");
}

#[test]
fn only_bridge_states_can_be_published_under_sys() {
    let u = rights("user u\ntopic readwrite $SYS/#\ntopic readwrite #\n", Some("u"), "c");
    assert!(may_write(&u, "$SYS/broker/connection/x/state") && !may_write(&u, "$SYS/broker/uptime"));
    assert!(u.receive("$SYS/broker/uptime"));
    let all = rights("user u\ntopic readwrite #\n", Some("u"), "c");
    assert!(!all.receive("$SYS/broker/uptime"), "a wildcard at the beginning leaves out reserved trees");
}

#[test]
fn invalid_lines_are_errors() {
    let problems =
        Acl::parse("acl", "# fine\ntopic a b\nuser\nusr x\ntopic a/#/b\n pattern read\ntopic\n").unwrap_err();
    assert_eq!(problems.iter().map(|problem| problem.line).collect::<Vec<_>>(), [2, 3, 4, 5, 7]);
}
