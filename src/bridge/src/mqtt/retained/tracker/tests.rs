//! Tests of the comparison between local and remote retained messages.

use super::*;
use nightjar_mqtt::Message;
use std::sync::Arc;

const NOW: Wall = Wall(1_800_000_000_000);
/// The node IDs of this broker and of another one.
const LOCAL_NODE: u64 = 1;
const REMOTE_NODE: u64 = 2;
/// A remote topic and its local name.
const TOPIC_NAMES: (&str, &str) = ("there/t", "t");

/// The stamp of a message that `node` has published `age` milliseconds ago.
fn stamp(node: u64, age: u64) -> Stamp {
    Stamp::of_retained(node, Wall(NOW.0 - age), "t", b"")
}

/// A tracker for a broker that retained `payload`, if any, `age` milliseconds ago.
fn tracker_with(payload: Option<&'static [u8]>, age: u64) -> RetainedTracker {
    let lookup = move |topic: &str| {
        let at = Wall(NOW.0 - age);
        let published = stamp(LOCAL_NODE, age).published(NOW);
        payload.map(|payload| RetainedValue { message: Arc::new(Message::new(topic, &[], payload)), at, published })
    };
    RetainedTracker::new(Box::new(lookup), LOCAL_NODE, RemoteRetainedHashes::default())
}

/// Compares a replay of `payload` with the local retained message. `before` is the remote's last known payload.
fn compare_replayed(
    tracker_with: &mut RetainedTracker,
    before: Option<&[u8]>,
    payload: &[u8],
    stamp: Option<Stamp>,
) -> RetainedComparison {
    tracker_with.resent_topics.clear();
    before
        .into_iter()
        .for_each(|value| tracker_with.remote_hashes.record_payload_hash(("there/t", "t"), hash_payload(value)));
    tracker_with.compare_replayed(("there/t", "t"), payload, stamp.as_ref(), (Tick(0), NOW))
}

#[test]
fn the_later_published_value_wins() {
    let mut tracker = tracker_with(Some(b"ours"), 5_000);
    assert_eq!(compare_replayed(&mut tracker, None, b"ours", None), RetainedComparison::Known);
    assert_eq!(
        compare_replayed(&mut tracker, Some(b"old"), b"old", Some(stamp(LOCAL_NODE, 9_000))),
        RetainedComparison::LocalNewer
    );
    assert!(!tracker.has_remote_reverted, "the local value has not reached the remote yet");
    assert_eq!(
        compare_replayed(&mut tracker, Some(b"ours"), b"old", Some(stamp(LOCAL_NODE, 9_000))),
        RetainedComparison::LocalNewer
    );
    assert!(tracker.has_remote_reverted);
    for node in [LOCAL_NODE, REMOTE_NODE] {
        assert_eq!(
            compare_replayed(&mut tracker, None, b"older", Some(stamp(node, 9_000))),
            RetainedComparison::LocalNewer
        );
        assert_eq!(
            compare_replayed(&mut tracker, None, b"newer", Some(stamp(node, 1_000))),
            RetainedComparison::RemoteNewer
        );
    }
}

#[test]
fn a_late_message_causes_no_resend_if_the_remote_has_kept_the_newer_value() {
    for (keeps_newest, has_replayed_ours, expected) in [
        (true, true, RetainedComparison::Superseded),
        (true, false, RetainedComparison::LocalNewer),
        (false, true, RetainedComparison::LocalNewer),
    ] {
        let mut tracker = tracker_with(Some(b"ours"), 5_000);
        tracker.remote_keeps_newest_value = keeps_newest;
        tracker.remote_hashes.record_payload_hash(TOPIC_NAMES, hash_payload(b"ours"));
        tracker.remote_hashes.start_tracking_replay();
        if has_replayed_ours {
            compare_replayed(&mut tracker, None, b"ours", Some(stamp(LOCAL_NODE, 5_000)));
        }
        assert_eq!(compare_replayed(&mut tracker, None, b"late", Some(stamp(REMOTE_NODE, 9_000))), expected);
    }
}

#[test]
fn an_untimed_value_wins_unless_the_remote_had_it_before() {
    let untimed = |node| Some(Stamp { is_timed: false, ..stamp(node, 0) });
    for (before, stamp, expected) in [
        (None, None, RetainedComparison::RemoteNewer),
        (Some(&b"other"[..]), None, RetainedComparison::RemoteNewer),
        (Some(b"theirs"), None, RetainedComparison::LocalNewer),
        (None, untimed(REMOTE_NODE), RetainedComparison::RemoteNewer),
        (None, untimed(LOCAL_NODE), RetainedComparison::LocalNewer),
    ] {
        assert_eq!(
            compare_replayed(&mut tracker_with(Some(b"ours"), 5_000), before, b"theirs", stamp),
            expected,
            "{before:?}"
        );
    }
}

#[test]
fn a_locally_deleted_value_does_not_reappear() {
    for (before, stamp, expected) in [
        (None, None, RetainedComparison::RemoteNewer),
        (Some(&b"x"[..]), None, RetainedComparison::LocalNewer),
        (Some(b"other"), None, RetainedComparison::RemoteNewer),
        (Some(b""), Some(stamp(LOCAL_NODE, 9_000)), RetainedComparison::LocalNewer),
        (None, Some(stamp(LOCAL_NODE, 9_000)), RetainedComparison::RemoteNewer),
    ] {
        assert_eq!(compare_replayed(&mut tracker_with(None, 0), before, b"x", stamp), expected, "{before:?} {stamp:?}");
    }
}

#[test]
fn a_locally_refused_value_is_not_deleted_at_the_remote() {
    let mut tracker = tracker_with(None, 0);
    for (packet_id, is_accepted, expected) in [
        (Some(1), false, RetainedComparison::RemoteNewer),
        (None, true, RetainedComparison::RemoteNewer),
        (Some(1), true, RetainedComparison::LocalNewer),
    ] {
        tracker.record_forwarded(("there/t", "t"), b"x", (packet_id, false), (Tick(0), NOW));
        tracker.record_local_ack(1, is_accepted);
        let later = (Tick(PENDING_VALUE_TIMEOUT_MS), NOW);
        assert_eq!(
            tracker.compare_replayed(("there/t", "t"), b"x", None, later),
            expected,
            "{packet_id:?} {is_accepted}"
        );
    }
}

#[test]
fn queued_or_refused_values_are_not_resent() {
    let mut tracker = tracker_with(Some(b"ours"), 5_000);
    tracker.replay_cutoff = Wall(NOW.0 - 6_000);
    assert_eq!(
        compare_replayed(&mut tracker, Some(b"x"), b"x", None),
        RetainedComparison::Known,
        "the local value is queued"
    );
    assert_eq!(compare_replayed(&mut tracker, None, b"new", None), RetainedComparison::Superseded);
    tracker.record_forwarded(("there/t", "t"), b"x", (Some(1), false), (Tick(0), NOW));
    assert_eq!(
        compare_replayed(&mut tracker, None, b"x", None),
        RetainedComparison::Known,
        "the value was just forwarded"
    );
    tracker.record_forwarded(("there/t", "t"), b"y", (Some(1), false), (Tick(0), NOW));
    tracker.record_local_ack(1, true);
    assert_eq!(
        compare_replayed(&mut tracker, Some(b"x"), b"x", None),
        RetainedComparison::Known,
        "the local value did not come from the remote"
    );
    tracker.record_forwarded(("there/t", "t"), b"ours", (Some(1), true), (Tick(0), NOW));
    tracker.record_local_ack(1, true);
    assert_eq!(
        compare_replayed(&mut tracker, Some(b"x"), b"x", None),
        RetainedComparison::LocalNewer,
        "the local value came from the remote, so it is not queued"
    );
    tracker.record_refused("t", b"ours");
    assert_eq!(compare_replayed(&mut tracker, None, b"x", None), RetainedComparison::Known);
}

#[test]
fn backlog_values_do_not_replace_newer_remote_values() {
    let mut tracker = tracker_with(None, 0);
    tracker.expect_backlog(Wall(0), HashSet::new());
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || true) && !tracker.needs_another_replay);
    tracker.record_qos0_arrival("t", true);
    assert!(!tracker.may_be_stale(("there/other", "other"), (true, true), || true) && !tracker.needs_another_replay);
    assert!(
        !tracker.may_be_stale(TOPIC_NAMES, (false, true), || true) && tracker.needs_another_replay,
        "the value is new, which the next replay confirms"
    );
    assert!(tracker.may_be_stale(TOPIC_NAMES, (true, true), || true));
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, false), || true), "a deletion");
    assert_eq!(tracker.end_backlog(), (true, false));
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || true));
    tracker.record_qos0_arrival("t", false);
    assert_eq!(
        compare_replayed(&mut tracker, None, b"older", None),
        RetainedComparison::Known,
        "a QoS 0 message has overtaken the replay"
    );
}

#[test]
fn backlog_values_do_not_replace_local_values_in_transit() {
    let mut tracker = tracker_with(Some(b"ours"), 10);
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || true), "a new session has no backlog");
    tracker.expect_backlog(NOW, HashSet::new());
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || true), "the local queue is empty");
    tracker.expect_backlog(Wall(0), HashSet::new());
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || false), "no outgoing rule matches");
    assert!(tracker.may_be_stale(TOPIC_NAMES, (true, true), || true), "the local value is in transit");
    tracker.remote_hashes.record_payload_hash(TOPIC_NAMES, hash_payload(b"ours"));
    assert!(!tracker.may_be_stale(TOPIC_NAMES, (true, true), || true), "the remote has replaced the local value");
    tracker.record_sent("t");
    assert!(
        tracker.may_be_stale(TOPIC_NAMES, (true, true), || true),
        "the local value was sent after this one was queued"
    );
}

#[test]
fn a_superseded_local_value_does_not_overwrite_the_remote_one() {
    for (is_timed, age, expected) in [(false, 10, true), (false, 0, false), (true, 10, false)] {
        let mut tracker = tracker_with(None, 0);
        tracker.record_forwarded(TOPIC_NAMES, b"theirs", (Some(1), is_timed), (Tick(0), NOW));
        assert_eq!(
            tracker.remote_has_newer_value(TOPIC_NAMES, Some(stamp(LOCAL_NODE, age)), NOW),
            expected,
            "{is_timed} {age}"
        );
    }
}

#[test]
fn an_older_value_keeps_its_retain_flag_if_the_newer_one_follows_it() {
    let mut tracker = tracker_with(Some(b"newer"), 0);
    assert!(!tracker.remote_has_newer_value(TOPIC_NAMES, Some(stamp(LOCAL_NODE, 10)), NOW));
    assert!(
        tracker.remote_has_newer_value(TOPIC_NAMES, Some(stamp(REMOTE_NODE, 10)), NOW),
        "the message may have been delayed"
    );
    for kind in [0, crate::mqtt::memory::OUTGOING_ONLY_FLAG] {
        tracker.remote_hashes.clear();
        tracker.remote_hashes.record_delivered((hash_topic(TOPIC_NAMES) | kind, hash_payload(b"newer")));
        assert!(
            tracker.remote_has_newer_value(TOPIC_NAMES, Some(stamp(LOCAL_NODE, 10)), NOW),
            "the remote has the newer one"
        );
    }
}

#[test]
fn a_qos0_value_is_confirmed_by_a_local_lookup() {
    for (ours, age, is_known) in [(&b"x"[..], 10, true), (b"later", 0, true), (b"earlier", 20, false)] {
        let mut tracker = tracker_with(Some(ours), age);
        tracker.record_forwarded(TOPIC_NAMES, b"x", (None, false), (Tick(0), Wall(NOW.0 - 10)));
        tracker.confirm_qos0_values();
        assert_eq!(tracker.remote_hashes.get(TOPIC_NAMES), is_known.then(|| hash_payload(b"x")), "{ours:?}");
    }
}

#[test]
fn a_local_value_is_resent_once_per_replay() {
    let mut tracker = tracker_with(Some(b"ours"), 5_000);
    tracker.remote_hashes.record_payload_hash(TOPIC_NAMES, hash_payload(b"x"));
    let mut replay = || tracker.compare_replayed(TOPIC_NAMES, b"x", None, (Tick(0), NOW));
    assert_eq!([replay(), replay()], [RetainedComparison::LocalNewer, RetainedComparison::Known]);
}
