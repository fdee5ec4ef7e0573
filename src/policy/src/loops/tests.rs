#![allow(clippy::unwrap_used)]

use super::maps::{MAX_REMEMBERED_MESSAGES, MESSAGES_KEPT_AFTER_WINDOW};
use super::*;

const WINDOW_MS: u64 = 1_000;
const AT_QOS_0: Quality = Quality::new(QoS::AtMostOnce, false);
const AT_QOS_1: Quality = Quality::new(QoS::AtLeastOnce, false);
const CONTENT_X: (&str, &[u8]) = ("a", b"x");

fn is_repetition_of_x(guard: &mut LoopGuard, by: PublisherKind, stamped: bool, now: u64) -> bool {
    guard.is_repetition(CONTENT_X, (by, stamped), AT_QOS_1, Tick(now), WINDOW_MS)
}

/// A guard that has detected a loop.
fn guard_with_loop() -> LoopGuard {
    let mut guard = LoopGuard::default();
    for payload in [b"1", b"2", b"3"] {
        for link in [1, 2] {
            guard.is_repetition(
                ("evidence", payload),
                (PublisherKind::Bridge(link), false),
                AT_QOS_1,
                Tick(0),
                WINDOW_MS,
            );
        }
    }
    guard
}

#[test]
fn messages_that_are_equal_by_chance_are_all_accepted() {
    let mut guard = LoopGuard::default();
    let (one, two) = (PublisherKind::Bridge(1), PublisherKind::Bridge(2));
    // Equal messages arrive occasionally, and never quickly enough to suggest a loop.
    for round in 0..100 {
        let at = Tick(round * 10_000);
        assert!(!guard.is_repetition(("alarm", b"1"), (one, false), AT_QOS_1, at, 10_000));
        assert!(!guard.is_repetition(("alarm", b"1"), (two, false), AT_QOS_1, at.plus_millis(5_000), 10_000));
    }
    // Equal messages arrive quickly enough to suggest a loop, but rarely.
    for round in 0..10 {
        let at = Tick(10_000_000 + round * 100_000);
        assert!(!guard.is_repetition(("alarm", b"2"), (one, false), AT_QOS_1, at, 10_000));
        assert!(!guard.is_repetition(("alarm", b"2"), (two, false), AT_QOS_1, at.plus_millis(5), 10_000));
    }
}

#[test]
fn a_loop_is_detected_quickly_and_remembered_for_a_while() {
    let mut guard = LoopGuard::default();
    let mut taken = 0;
    for lap in 0..20 {
        for link in [1, 2] {
            taken += u32::from(!guard.is_repetition(
                CONTENT_X,
                (PublisherKind::Bridge(link), false),
                AT_QOS_1,
                Tick(lap),
                10_000,
            ));
        }
    }
    // Each round delivers the message once more over the same bridge, like a loop without a guard.
    assert!(taken <= 20 + RETURNS_TO_CONFIRM_LOOP as u32, "{taken}");
    assert!(!guard.is_repetition(("b", b"y"), (PublisherKind::Bridge(1), false), AT_QOS_1, Tick(50_000), 10_000));
    assert!(guard.is_repetition(("b", b"y"), (PublisherKind::Bridge(2), false), AT_QOS_1, Tick(58_000), 10_000));
}

#[test]
fn a_local_message_must_return_twice_to_confirm_a_loop() {
    let mut guard = LoopGuard::default();
    // A local client and a client of another broker publish the same message within a second.
    for round in 0..10 {
        let at = Tick(round * 100_000);
        assert!(!guard.is_repetition(("door", b"open"), (PublisherKind::Client, false), AT_QOS_1, at, 10_000));
        assert!(!guard.is_repetition(
            ("door", b"open"),
            (PublisherKind::Bridge(1), false),
            AT_QOS_1,
            at.plus_millis(5),
            10_000
        ));
    }
    assert!(!guard.first_report());
    for (payload, by) in [(b"1", [1, 2]), (b"2", [1, 1])] {
        let mut guard = LoopGuard::default();
        assert!(!guard.is_repetition(("a", payload), (PublisherKind::Client, false), AT_QOS_1, Tick(0), 10_000));
        assert!(!guard.is_repetition(("a", payload), (PublisherKind::Bridge(by[0]), false), AT_QOS_1, Tick(5), 10_000));
        assert!(
            guard.is_repetition(("a", payload), (PublisherKind::Bridge(by[1]), false), AT_QOS_1, Tick(10), 10_000),
            "{by:?}"
        );
        assert!(guard.first_report() && !guard.first_report(), "reported once");
    }
}

#[test]
fn messages_already_in_a_loop_stop_when_it_is_detected() {
    let mut guard = LoopGuard::default();
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), false, 0));
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), false, 1));
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), false, 2));
    // This is the third piece of evidence, which confirms the loop. From here on all copies are dropped, because each
    // path has dropped fewer copies than the other delivered.
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), false, 3));
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), false, 4));
}

#[test]
fn the_limit_for_a_lap_follows_the_slowest_remote() {
    let come_back = |round_trip| {
        let mut guard = LoopGuard::default();
        guard.record_round_trip(round_trip, Tick(0));
        guard.record_round_trip(1, Tick(10));
        guard.is_repetition(CONTENT_X, (PublisherKind::Client, false), AT_QOS_1, Tick(20), 10_000);
        guard.is_repetition(CONTENT_X, (PublisherKind::Bridge(1), false), AT_QOS_1, Tick(3_020), 10_000);
        guard.is_repetition(CONTENT_X, (PublisherKind::Bridge(1), false), AT_QOS_1, Tick(3_020), 10_000)
    };
    assert!(!come_back(700) && come_back(800));
    let mut guard = LoopGuard::default();
    guard.record_round_trip(5_000, Tick(0));
    guard.record_round_trip(1, Tick(EVIDENCE_WINDOW_MS + 1));
    assert_eq!(guard.max_lap_ms(), MIN_LAP_MS, "the old measurement has expired");
}

fn way(bridge: u64) -> Way {
    Way { bridge, connection: 1 }
}

fn stamp(number: u64) -> Stamp {
    Stamp { node: 1, number, hops: 0, payload_hash: 0, is_timed: true }
}

#[test]
fn a_stamped_message_is_accepted_from_one_bridge() {
    let mut guard = LoopGuard::default();
    let mut is_duplicate = |topic, way, hops| guard.is_duplicate(&Stamp { hops, ..stamp(2) }, topic, way, AT_QOS_1);
    let next_connection = Way { connection: 2, ..way(1) };
    assert!(!is_duplicate("a", way(1), 0));
    assert!(is_duplicate("a", way(2), 0));
    assert!(is_duplicate("a", way(1), 0), "two upstream paths merged before that bridge");
    assert!(!is_duplicate("a", next_connection, 0), "a repetition");
    assert!(is_duplicate("a", next_connection, 2), "the message has looped");
    assert!(!is_duplicate("b", way(2), 0), "under another name it is another message");
}

#[test]
fn a_delayed_message_stops_circulating_in_a_slow_loop() {
    let mut guard = LoopGuard::default();
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), false, 0));
    let end = (0..100).find(|lap| is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), false, 5_000 + lap * 400));
    assert_eq!(end, Some(6));
}

#[test]
fn alternating_retained_values_are_not_dropped_without_evidence_of_a_loop() {
    let (mut guard, by) = (LoopGuard::default(), (PublisherKind::Bridge(1), false));
    for number in 0..1_000 {
        let content = ("valve", [&b"on"[..], b"off"][number as usize % 2]);
        let retained = Quality::new(QoS::ExactlyOnce, true);
        assert!(!guard.is_repetition(content, by, retained, Tick(number * 200), 10_000), "{number}");
    }
}

#[test]
fn a_better_copy_counts_even_if_it_comes_second() {
    let retained = Quality::new(QoS::AtMostOnce, true);
    for (first, second, is_known) in [
        (AT_QOS_0, AT_QOS_0, true),
        (AT_QOS_0, AT_QOS_1, false),
        (AT_QOS_1, AT_QOS_0, true),
        (AT_QOS_1, Quality::new(QoS::ExactlyOnce, false), true),
        (AT_QOS_1, retained, false),
        (retained, AT_QOS_0, true),
        (retained, AT_QOS_1, false),
        (retained, Quality::new(QoS::AtLeastOnce, true).with_stamp(Some(&stamp(2))), true),
        (retained, Quality::new(QoS::AtLeastOnce, true).with_stamp(Some(&stamp(3))), false),
        (retained, Quality::new(QoS::AtLeastOnce, true), true),
    ] {
        let mut guard = LoopGuard::default();
        assert!(!guard.is_duplicate(&stamp(2), "a", way(1), first));
        assert_eq!(guard.is_duplicate(&stamp(2), "a", way(2), second), is_known, "{first:?} {second:?}");
        assert!(guard.is_duplicate(&stamp(2), "a", way(3), second), "once is enough");
        let (mut guard, ways) = (guard_with_loop(), [PublisherKind::Bridge(1), PublisherKind::Bridge(2)]);
        assert!(!guard.is_repetition(CONTENT_X, (ways[0], false), first, Tick(0), WINDOW_MS));
        assert_eq!(
            guard.is_repetition(CONTENT_X, (ways[1], false), second, Tick(1), WINDOW_MS),
            is_known,
            "{first:?} {second:?}"
        );
    }
}

#[test]
fn an_older_value_does_not_replace_a_newer_one() {
    let now = nightjar_base::Wall(1_800_000_000_000);
    let value = |age: u64| Stamp::of_retained(1, nightjar_base::Wall(now.0 - age), "a", b"x").published(now).unwrap();
    let mut guard = LoopGuard::default();
    assert!(guard.is_outdated("a", value(2), Some(value(1))), "the store has a newer one");
    assert!(!guard.is_outdated("a", value(1), Some(value(2))));
    // The newer value may not be in the store yet.
    assert!(guard.is_outdated("a", value(2), None));
    assert!(!guard.is_outdated("a", value(1), None), "the same");
    assert!(!guard.is_outdated("b", value(2), None));
}

#[test]
fn a_message_is_accepted_as_often_as_the_busiest_bridge_delivers_it() {
    let (mut guard, one, two) = (guard_with_loop(), PublisherKind::Bridge(1), PublisherKind::Bridge(2));
    assert!(!is_repetition_of_x(&mut guard, one, false, 0));
    assert!(!is_repetition_of_x(&mut guard, one, false, 1), "published twice");
    assert!(is_repetition_of_x(&mut guard, two, false, 2));
    assert!(is_repetition_of_x(&mut guard, two, false, 3));
    assert!(!is_repetition_of_x(&mut guard, two, false, 4), "a third one");
    assert!(is_repetition_of_x(&mut guard, one, false, 5));
    assert!(!is_repetition_of_x(&mut guard, two, false, 1_001), "forgotten");
}

#[test]
fn a_message_of_a_local_client_is_recognized_when_it_returns() {
    let mut guard = guard_with_loop();
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Client, false, 0));
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), false, 1));
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), false, 2));
    assert!(
        !is_repetition_of_x(&mut guard, PublisherKind::Client, false, 3),
        "messages from clients are always accepted"
    );
}

#[test]
fn a_streak_gets_two_trials_and_only_with_evidence_of_a_loop() {
    let retained = Quality::new(QoS::AtLeastOnce, true);
    // Sends a message every 100 ms for two minutes, and returns the indexes of the dropped ones.
    let dropped = |mut guard: LoopGuard, stamped, quality| -> Vec<u64> {
        let by = (PublisherKind::Bridge(1), stamped);
        (0..1_200).filter(|number| guard.is_repetition(CONTENT_X, by, quality, Tick(number * 100), 10_000)).collect()
    };
    let trials: Vec<u64> = (32..42).chain(74..84).collect();
    assert_eq!(dropped(guard_with_loop(), false, AT_QOS_1), trials);
    assert_eq!(dropped(LoopGuard::default(), false, retained), [0; 0]);
    assert_eq!(dropped(LoopGuard::default(), false, AT_QOS_1), [0; 0], "there is no evidence of a loop");
    assert_eq!(dropped(guard_with_loop(), true, retained), [0; 0]);
}

#[test]
fn a_message_stamped_at_its_origin_is_no_copy_of_a_local_message() {
    let mut guard = guard_with_loop();
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Client, false, 0));
    assert!(!guard.is_repetition_of_original(CONTENT_X, PublisherKind::Bridge(1), AT_QOS_1, Tick(1), WINDOW_MS));
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), true, 2), "it may have been stamped on its way");
}

#[test]
fn two_stamped_messages_are_compared_by_their_stamps() {
    let mut guard = guard_with_loop();
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(1), true, 0));
    assert!(!is_repetition_of_x(&mut guard, PublisherKind::Bridge(2), true, 1));
    assert!(is_repetition_of_x(&mut guard, PublisherKind::Bridge(3), false, 2));
}

#[test]
fn the_number_of_remembered_messages_is_limited() {
    let mut guard = LoopGuard::default();
    let mut map = RecentMap::new(10);
    (0..100).for_each(|key| map.insert(key, key));
    assert!(map.newer_generation.len() <= 10 && map.older_generation.len() <= 10);
    assert!((90..100).all(|key| map.get(key) == Some(&key)) && map.get(70).is_none());
    for number in 0..MAX_REMEMBERED_MESSAGES + 10 {
        let topic = number.to_string();
        guard.is_repetition((&topic, b""), (PublisherKind::Client, false), AT_QOS_1, Tick(0), WINDOW_MS);
    }
    assert!(
        guard.content_histories.insertion_order.len() <= MAX_REMEMBERED_MESSAGES
            && guard.content_histories.values.len() <= MAX_REMEMBERED_MESSAGES
    );
    guard.is_repetition(CONTENT_X, (PublisherKind::Client, false), AT_QOS_1, Tick(WINDOW_MS), WINDOW_MS);
    assert!(
        guard.content_histories.values.len() <= MESSAGES_KEPT_AFTER_WINDOW,
        "beyond the window only the last ones are kept"
    );
}

#[test]
fn a_circulating_retained_value_ends_when_its_marked_copy_returns() {
    let mut guard = LoopGuard::default();
    let mut retain = true;
    let last_lap = (0..100).find(|lap| {
        let quality = Quality::new(QoS::AtLeastOnce, retain);
        let is_dropped =
            guard.is_repetition(CONTENT_X, (PublisherKind::Bridge(1), false), quality, Tick(lap * 100), 10_000);
        retain &= !guard.take_marking();
        is_dropped
    });
    assert_eq!(last_lap, Some(33));
}

#[test]
fn equal_messages_of_two_sites_are_accepted_by_a_hub_unless_they_multiply() {
    let first_drop = |quality, interval: u64| {
        let mut guard = LoopGuard::default();
        let site = |number: u64| (PublisherKind::Bridge(number % 2), false);
        (0..3_000)
            .find(|&number| guard.is_repetition(CONTENT_X, site(number), quality, Tick(number * interval), 10_000))
    };
    assert_eq!(first_drop(AT_QOS_1.forwarded(false), 1), None);
    assert_eq!(first_drop(AT_QOS_1.one_way(true), 50), None);
    assert!(first_drop(AT_QOS_1.one_way(true), 1).is_some());
}
