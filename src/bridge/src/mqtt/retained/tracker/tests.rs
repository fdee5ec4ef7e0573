//! Tests of the comparison between local and remote values.

use super::*;
use nightjar_mqtt::Message;
use std::sync::Arc;

const NOW: Wall = Wall(1_800_000_000_000);
/// The node IDs of this broker and of another one.
const OURS: u64 = 1;
const THEIRS: u64 = 2;
/// A remote topic and its local name.
const T: (&str, &str) = ("there/t", "t");

/// The stamp of a message that `node` has published `age` milliseconds ago.
fn stamp(node: u64, age: u64) -> Stamp {
    Stamp::of_retained(node, Wall(NOW.0 - age), "t", b"")
}

/// A tracker for a broker that retained `payload`, if any, `age` milliseconds ago.
fn here(payload: Option<&'static [u8]>, age: u64) -> RetainedHere {
    let lookup = move |topic: &str| {
        let at = Wall(NOW.0 - age);
        let published = stamp(OURS, age).published(NOW);
        payload.map(|payload| RetainedValue { message: Arc::new(Message::new(topic, &[], payload)), at, published })
    };
    RetainedHere::new(Box::new(lookup), OURS, RemoteValues::default())
}

/// Compares a replay of `payload` with the local value. `before` is the remote's last known value.
fn judge(here: &mut RetainedHere, before: Option<&[u8]>, payload: &[u8], stamp: Option<Stamp>) -> Replayed {
    here.sent_again.clear();
    before.into_iter().for_each(|value| here.values.record(("there/t", "t"), hash_value(value)));
    here.judge(("there/t", "t"), payload, stamp.as_ref(), (Tick(0), NOW))
}

#[test]
fn the_value_that_was_published_later_counts() {
    let mut site = here(Some(b"ours"), 5_000);
    assert_eq!(judge(&mut site, None, b"ours", None), Replayed::Known);
    assert_eq!(judge(&mut site, Some(b"old"), b"old", Some(stamp(OURS, 9_000))), Replayed::Outdated);
    assert!(!site.has_gone_back, "ours has not arrived there yet");
    assert_eq!(judge(&mut site, Some(b"ours"), b"old", Some(stamp(OURS, 9_000))), Replayed::Outdated);
    assert!(site.has_gone_back);
    for node in [OURS, THEIRS] {
        assert_eq!(judge(&mut site, None, b"older", Some(stamp(node, 9_000))), Replayed::Outdated);
        assert_eq!(judge(&mut site, None, b"newer", Some(stamp(node, 1_000))), Replayed::News);
    }
}

#[test]
fn without_a_time_a_value_is_news_if_the_remote_has_not_had_it_before() {
    let untimed = |node| Some(Stamp { is_timed: false, ..stamp(node, 0) });
    for (before, stamp, expected) in [
        (None, None, Replayed::News),
        (Some(&b"other"[..]), None, Replayed::News),
        (Some(b"theirs"), None, Replayed::Outdated),
        (None, untimed(THEIRS), Replayed::News),
        (None, untimed(OURS), Replayed::Outdated),
    ] {
        assert_eq!(judge(&mut here(Some(b"ours"), 5_000), before, b"theirs", stamp), expected, "{before:?}");
    }
}

#[test]
fn a_value_that_was_deleted_here_does_not_come_back() {
    for (before, stamp, expected) in [
        (None, None, Replayed::News),
        (Some(&b"x"[..]), None, Replayed::Outdated),
        (Some(b"other"), None, Replayed::News),
        (Some(b""), Some(stamp(OURS, 9_000)), Replayed::Outdated),
        (None, Some(stamp(OURS, 9_000)), Replayed::News),
    ] {
        assert_eq!(judge(&mut here(None, 0), before, b"x", stamp), expected, "{before:?} {stamp:?}");
    }
}

#[test]
fn a_value_that_was_refused_here_is_not_deleted_there() {
    let mut site = here(None, 0);
    for (packet_id, is_taken, expected) in
        [(Some(1), false, Replayed::News), (None, true, Replayed::News), (Some(1), true, Replayed::Outdated)]
    {
        site.record(("there/t", "t"), b"x", (packet_id, false), (Tick(0), NOW));
        site.record_answer(1, is_taken);
        let later = (Tick(PENDING_MS), NOW);
        assert_eq!(site.judge(("there/t", "t"), b"x", None, later), expected, "{packet_id:?} {is_taken}");
    }
}

#[test]
fn what_is_on_its_way_or_was_refused_is_not_sent_again() {
    let mut site = here(Some(b"ours"), 5_000);
    site.asked_at = Wall(NOW.0 - 6_000);
    assert_eq!(judge(&mut site, Some(b"x"), b"x", None), Replayed::Known, "it is in the queue");
    assert_eq!(judge(&mut site, None, b"new", None), Replayed::Overtaken);
    site.record(("there/t", "t"), b"x", (Some(1), false), (Tick(0), NOW));
    assert_eq!(judge(&mut site, None, b"x", None), Replayed::Known, "it was passed on a moment ago");
    site.record(("there/t", "t"), b"y", (Some(1), false), (Tick(0), NOW));
    site.record_answer(1, true);
    assert_eq!(judge(&mut site, Some(b"x"), b"x", None), Replayed::Known, "ours has not come from there");
    site.record(("there/t", "t"), b"ours", (Some(1), true), (Tick(0), NOW));
    site.record_answer(1, true);
    assert_eq!(judge(&mut site, Some(b"x"), b"x", None), Replayed::Outdated, "it has, so it is in no queue");
    site.record_refused("t", b"ours");
    assert_eq!(judge(&mut site, None, b"x", None), Replayed::Known);
}

#[test]
fn what_has_waited_at_the_remote_does_not_replace_what_it_has() {
    let mut site = here(None, 0);
    site.expect_backlog(Wall(0), HashSet::new());
    assert!(!site.is_doubtful(T, (true, true), || true) && !site.has_doubt);
    site.record_overtaking("t", true);
    assert!(!site.is_doubtful(("there/other", "other"), (true, true), || true) && !site.has_doubt);
    assert!(
        !site.is_doubtful(T, (false, true), || true) && site.has_doubt,
        "it is new, which the next replay confirms"
    );
    assert!(site.is_doubtful(T, (true, true), || true));
    assert!(!site.is_doubtful(T, (true, false), || true), "a deletion");
    assert_eq!(site.end_backlog(), (true, false));
    assert!(!site.is_doubtful(T, (true, true), || true));
    site.record_overtaking("t", false);
    assert_eq!(judge(&mut site, None, b"older", None), Replayed::Known, "it was overtaken");
}

#[test]
fn what_has_waited_at_the_remote_does_not_replace_what_it_gets() {
    let mut site = here(Some(b"ours"), 10);
    assert!(!site.is_doubtful(T, (true, true), || true), "a new session has no backlog");
    site.expect_backlog(NOW, HashSet::new());
    assert!(!site.is_doubtful(T, (true, true), || true), "nothing waits here");
    site.expect_backlog(Wall(0), HashSet::new());
    assert!(!site.is_doubtful(T, (true, true), || false), "no rule carries ours");
    assert!(site.is_doubtful(T, (true, true), || true), "ours is on its way");
    site.values.record(T, hash_value(b"ours"));
    assert!(!site.is_doubtful(T, (true, true), || true), "the remote has replaced it");
    site.record_sent("t");
    assert!(site.is_doubtful(T, (true, true), || true), "it has got ours after this one was queued");
}

#[test]
fn a_value_that_has_replaced_ours_here_is_not_replaced_there() {
    for (is_timed, age, expected) in [(false, 10, true), (false, 0, false), (true, 10, false)] {
        let mut site = here(None, 0);
        site.record(T, b"theirs", (Some(1), is_timed), (Tick(0), NOW));
        assert_eq!(site.has_newer(T, Some(stamp(OURS, age)), NOW), expected, "{is_timed} {age}");
    }
}

#[test]
fn an_older_value_keeps_its_retain_flag_if_the_newer_one_follows_it() {
    let mut site = here(Some(b"newer"), 0);
    assert!(!site.has_newer(T, Some(stamp(OURS, 10)), NOW));
    assert!(site.has_newer(T, Some(stamp(THEIRS, 10)), NOW), "it may have come late");
    for kind in [0, crate::mqtt::memory::OUT_ONLY] {
        site.values.clear();
        site.values.record_entry((hash_topic(T) | kind, hash_value(b"newer")));
        assert!(site.has_newer(T, Some(stamp(OURS, 10)), NOW), "the remote has the newer one");
    }
}

#[test]
fn a_value_of_qos_0_is_known_when_it_was_found_here() {
    for (ours, age, is_known) in [(&b"x"[..], 10, true), (b"later", 0, true), (b"earlier", 20, false)] {
        let mut site = here(Some(ours), age);
        site.record(T, b"x", (None, false), (Tick(0), Wall(NOW.0 - 10)));
        site.confirm_values();
        assert_eq!(site.values.get(T), is_known.then(|| hash_value(b"x")), "{ours:?}");
    }
}

#[test]
fn ours_is_sent_again_once_for_each_replay() {
    let mut site = here(Some(b"ours"), 5_000);
    site.values.record(T, hash_value(b"x"));
    let mut replay = || site.judge(T, b"x", None, (Tick(0), NOW));
    assert_eq!([replay(), replay()], [Replayed::Outdated, Replayed::Known]);
}
