//! Remotes with quotas: a refused topic is retried on the open connection and delays no other topic.

use super::refusing::{RemoteReaction, bridge_status_field, contains_text, start_scripted_remote};
use super::support::burst::publish_all;
use super::support::{Publish, ms, wait_until};
use super::{WAIT_TIMEOUT, bridge_queue_length, hub_bridge_config, start_bridged_broker, wait_for_bridge_state};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Starts a remote that refuses the messages that `is_refused` selects by their retain flag and body. Returns its port,
/// its connection counter, and a channel with the last byte and retain flag of each accepted message.
fn start_limited_remote(
    is_refused: impl Fn(bool, &[u8]) -> bool + Send + Sync + 'static,
) -> (u16, Arc<AtomicUsize>, Receiver<(u8, bool)>) {
    let (connections, (accept, accepted)) = (Arc::<AtomicUsize>::default(), channel());
    let counted = Arc::clone(&connections);
    let (port, _) = start_scripted_remote(true, move |first, body| {
        counted.fetch_add(usize::from(first >> 4 == 1), Ordering::Relaxed);
        match (first >> 4 == 3 && first & 6 != 0, first & 1 != 0) {
            (true, retain) if is_refused(retain, body) => return RemoteReaction::Refuse(0x97),
            (true, retain) => drop(accept.send((body[body.len() - 1], retain))),
            _ => {}
        }
        RemoteReaction::Normal
    });
    (port, connections, accepted)
}

fn expect_accepted_messages(accepted: &Receiver<(u8, bool)>, count: usize) -> Vec<u8> {
    (0..count).map(|_| accepted.recv_timeout(WAIT_TIMEOUT).expect("a message").0).collect()
}

#[test]
fn a_refused_topic_waits_in_order_while_others_flow_and_survives_a_kill() {
    for (qos, is_killed) in [(1, false), (2, false), (1, true)] {
        let is_open = Arc::new(AtomicBool::new(false));
        let open = Arc::clone(&is_open);
        let (port, connections, accepted) =
            start_limited_remote(move |_, body| contains_text(body, "limited") && !open.load(Ordering::Relaxed));
        // Retry only once per second, so that the test has time to act between two retries.
        let table = hub_bridge_config(port, r##"["a/# out 2"]"##, "")
            .replace("\"100ms\"", "\"1s\"")
            .replace("\"500ms\"", "\"1s\"");
        let mut broker = start_bridged_broker(&table);
        wait_for_bridge_state(&broker, "1");
        let mut client = broker.v5("client");
        for number in 0..20 {
            client.publish("a/limited", [number], qos);
            client.publish("a/free", [100 + number], qos);
        }
        assert_eq!(expect_accepted_messages(&accepted, 20), Vec::from_iter(100..120));
        assert!(bridge_status_field(&broker, "last_error").contains("a/limited"));
        if is_killed {
            broker.kill();
        }
        is_open.store(true, Ordering::Relaxed);
        if is_killed {
            broker.start_again();
        }
        // After a kill, messages on the other topic may be repeated.
        let limited =
            std::iter::repeat_with(|| expect_accepted_messages(&accepted, 1)[0]).filter(|number| *number < 100);
        assert_eq!(Vec::from_iter(limited.take(20)), Vec::from_iter(0..20), "QoS {qos}");
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        assert_eq!(connections.load(Ordering::Relaxed), 1 + usize::from(is_killed));
    }
}

#[test]
fn a_retained_backlog_is_delivered_despite_a_quota_per_topic() {
    for (lines, is_within_quota) in [("retained_interval = \"400ms\"", true), ("", false)] {
        let (last, refusals) = (Mutex::new(None::<Instant>), Arc::<AtomicUsize>::default());
        let counted = Arc::clone(&refusals);
        let (port, connections, accepted) = start_limited_remote(move |retain, _| {
            let mut last = last.lock().unwrap();
            let is_refused = retain && last.is_some_and(|at| at.elapsed() < ms(100));
            if retain && !is_refused {
                *last = Some(Instant::now());
            }
            counted.fetch_add(is_refused.into(), Ordering::Relaxed);
            is_refused
        });
        let broker = start_bridged_broker(&hub_bridge_config(
            port,
            r##"["a/# out 1"]"##,
            &format!("max_inflight = 10\n{lines}"),
        ));
        wait_for_bridge_state(&broker, "1");
        let mut client = broker.v5("client");
        (0..=100).for_each(|number| assert!(client.retain("a/value", [number], 1) < 0x80));
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        let mut messages: Vec<_> = accepted.try_iter().collect();
        assert_eq!(messages.iter().rfind(|(_, retain)| *retain), Some(&(100, true)), "{lines}");
        if is_within_quota {
            assert_eq!(refusals.load(Ordering::Relaxed), 0);
        } else {
            // A message in flight can overtake a refused one.
            messages.sort_unstable();
        }
        assert!(messages.iter().map(|(number, _)| *number).eq(0..=100), "{messages:?}");
        assert_eq!(connections.load(Ordering::Relaxed), 1);
    }
}

#[test]
fn a_deferred_message_is_retried_after_packet_identifiers_wrap() {
    let (is_open, stall) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(())));
    let (open, stalled) = (Arc::clone(&is_open), Arc::clone(&stall));
    let (port, connections, accepted) = start_limited_remote(move |_, body| {
        if contains_text(body, "a/slow") {
            drop(stalled.lock());
        }
        contains_text(body, "a/limited") && !open.load(Ordering::Relaxed)
    });
    let broker =
        start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, "max_inflight = 2\nqueue_messages = 3"));
    wait_for_bridge_state(&broker, "1");
    let (guard, mut client) = (stall.lock().unwrap(), broker.v5("client"));
    client.publish("a/limited", [1], 1);
    client.publish("a/slow", [2], 1);
    wait_until("the window is full", WAIT_TIMEOUT, || bridge_status_field(&broker, "queue.under_way") != "0");
    publish_all(&mut client, (0..70_000).map(|_| Publish::new("a/limited", [3])));
    drop(guard);
    assert_eq!(expect_accepted_messages(&accepted, 1), [2]);
    is_open.store(true, Ordering::Relaxed);
    assert_eq!(expect_accepted_messages(&accepted, 2), [1, 3]);
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    assert_eq!(connections.load(Ordering::Relaxed), 1);
}
