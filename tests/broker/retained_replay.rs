//! Replays of retained messages that are interrupted by a disconnect, or that race with new retained messages.

use crate::support::{Broker, Connect, Packet, Publish, Read, ms};
use std::collections::BTreeMap;

#[test]
fn an_interrupted_replay_continues_without_duplicates() {
    for crash in [false, true] {
        let mut broker = Broker::start();
        let mut p = broker.v5("p");
        for n in 0..3 {
            p.retain(&format!("r/{n}"), format!("early {n}"), 2);
        }
        let connect = Connect::v5("s").persistent().receive_maximum(1);
        let mut s = connect.clone().manual().open(&broker);
        s.subscribe("r/#", 2);
        s.expect_publish();
        s.rst();
        // Timestamps have millisecond resolution, so make sure that the next message is newer than the SUBSCRIBE.
        std::thread::sleep(ms(5));
        p.retain("r/9", "late", 2);
        if crash {
            broker.crash();
        }
        let mut s = connect.open(&broker);
        let mut seen = BTreeMap::new();
        loop {
            match s.read_packet(ms(500)) {
                Read::Packet(Packet::Publish(m)) => {
                    *seen.entry(String::from_utf8_lossy(&m.payload).into_owned()).or_insert(0) += 1;
                }
                Read::Packet(_) => {}
                Read::Timeout if seen.len() == 4 => break,
                other => panic!("{other:?} after {seen:?}"),
            }
        }
        let wanted: BTreeMap<String, i32> =
            ["early 0", "early 1", "early 2", "late"].iter().map(|payload| ((*payload).to_owned(), 1)).collect();
        assert_eq!(seen, wanted, "with a crash in between: {crash}");
    }
}

/// The topic has no retained message at the time of SUBSCRIBE. A message that is retained later arrives live, and the
/// replay that starts in the meantime must not send it again.
#[test]
fn a_message_retained_right_after_a_subscribe_arrives_once() {
    let broker = Broker::start();
    let mut p = broker.v5("p");
    p.retain("other", "something is retained", 1);
    let mut s = broker.v5("s");
    for n in 0..300 {
        let topic = format!("t/{n}");
        let filter = format!("t/{n}/#");
        s.send_subscribe(&[(&filter, 2)], &[]);
        s.recv_where("SUBACK", |packet| matches!(packet, Packet::Suback { .. }).then_some(()));
        p.retain(&topic, "once", 0);
        s.expect_payload("once");
    }
    s.expect_nothing();
}

/// Some messages arrive live, and the others through the replay.
#[test]
fn messages_retained_during_a_subscribe_arrive_once() {
    const TOPICS_PER_ROUND: usize = 8;
    let broker = Broker::start();
    let (mut p, mut s) = (broker.v5("p"), broker.v5("s"));
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    let mut subacks = 0;
    for round in 1..=150 {
        for n in 0..TOPICS_PER_ROUND {
            if n == TOPICS_PER_ROUND / 2 {
                s.send_subscribe(&[(&format!("t/{round}/#"), 0)], &[]);
            }
            p.send_publish(Publish::new(&format!("t/{round}/{n}"), "once").qos(1).retain());
        }
        while seen.len() < round * TOPICS_PER_ROUND || subacks < round {
            match s.recv() {
                Packet::Publish(publish) => *seen.entry(publish.topic).or_default() += 1,
                Packet::Suback { .. } => subacks += 1,
                other => panic!("{other:?}"),
            }
        }
    }
    s.expect_nothing();
    seen.retain(|_, times| *times != 1);
    assert_eq!(seen, BTreeMap::new());
}
