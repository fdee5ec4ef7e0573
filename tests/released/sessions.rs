//! Retained messages, queues and unfinished QoS 2 exchanges.
//!
//! The part `clean` was stopped, and `killed` and the three nodes of `cluster` were killed. `unfinalized` is `killed` of
//! the release before, upgraded but not finalized.

use crate::archive::{self, connect, numbered_text, parts, receive, reserve_stored_ports};
use crate::support::wire::{PUBCOMP, PUBREC, PUBREL, Publish, prop};
use crate::support::{Broker, Connect, Packet, Read, WAIT_TIMEOUT, wait_until};
use std::collections::BTreeMap;

/// The packet identifier of the message for which the client `half` has sent PUBREC.
const HALF_SENT_ID: u16 = 1;
/// The packet identifier of the message for which the client `publisher` has not sent PUBREL.
const HALF_RECEIVED_ID: u16 = 4711;

#[test]
fn standalone_directories_open() {
    for part in parts("clean", 1).chain(parts("killed", 1)).chain(parts("unfinalized", 6)) {
        check(&[part.open("", &[])]);
    }
}

#[test]
fn old_directories_can_be_backed_up_and_restored() {
    for part in parts("killed", 1) {
        let broker = part.open("", &[]);
        let file = broker.scratch().join("backup");
        broker.ctl(&["backup", file.to_str().unwrap()]);
        check(&[archive::restore(&file, &[])]);
    }
}

#[test]
fn clusters_open_on_the_stored_ports() {
    let ports = reserve_stored_ports();
    parts("cluster", 1).for_each(|part| check(&part.open_cluster(3, &ports)));
}

#[test]
fn clusters_with_a_lost_node_open_on_the_stored_ports() {
    let ports = reserve_stored_ports();
    parts("cluster", 1).for_each(|part| check(&part.open_cluster(2, &ports)));
}

pub(crate) fn check(nodes: &[Broker]) {
    let (first, last) = (&nodes[0], nodes.last().unwrap());
    // Clients are served only after the migration, and 0.4.0 can still be put back.
    let upgrade = first.ctl_json(&["upgrade"]);
    assert_eq!((&upgrade["active_protocol"], &upgrade["rollback_release"]), (&6.into(), &"0.4.0".into()));
    check_queues(last);
    check_exchanges(first, last);
    check_retained(first);
}

fn check_queues(broker: &Broker) {
    // The messages alternate between QoS 1 and 2, and are in order within each.
    let queued = |n: usize| (format!("queue/{}", n % 7), numbered_text(n));
    let mut old = connect(broker, Connect::v311("old"));
    let mut received: Vec<_> = (0..300).map(|_| old.expect_publish()).collect();
    received.sort_by_key(|message| message.qos);
    let expected = (0..300).step_by(2).chain((1..300).step_by(2)).map(queued);
    assert!(received.iter().map(|message| (message.topic.clone(), message.text())).eq(expected));
    old.expect_nothing();

    let mut new = connect(broker, Connect::v5("new"));
    for n in 0..300 {
        let message = new.expect_publish();
        assert_eq!(message.numbers(prop::SUBSCRIPTION_ID), [77]);
        assert!((message.topic.clone(), message.text()) == queued(n), "message {n} differs");
    }

    // A release without queues for groups has assigned each job to a worker.
    let mut workers = ["worker1", "worker2"].map(|id| connect(broker, Connect::v5(id)));
    let mut jobs = Vec::new();
    wait_until("the workers have all jobs", WAIT_TIMEOUT, || {
        for worker in &mut workers {
            while let Read::Packet(Packet::Publish(job)) = worker.read_packet(WAIT_TIMEOUT / 500) {
                jobs.push(job.text().strip_prefix("job ").unwrap().parse::<usize>().unwrap());
            }
        }
        jobs.len() >= 40
    });
    jobs.sort_unstable();
    assert_eq!(jobs, Vec::from_iter(0..40));
}

fn check_exchanges(first: &Broker, last: &Broker) {
    let mut half = connect(first, Connect::v5("half").manual());
    half.wait_ack(PUBREL, HALF_SENT_ID);
    half.ack(PUBCOMP, HALF_SENT_ID);
    assert_eq!(receive(&mut half, 2), ["half 1", "half 2"].map(|text| ("half/1".to_owned(), text.to_owned())));

    let (mut once, mut publisher) = (connect(last, Connect::v5("once")), connect(first, Connect::v5("publisher")));
    assert!(publisher.session_present);
    publisher.send(&Publish::new("once/1", "once").qos(2).id(HALF_RECEIVED_ID).dup().encode(publisher.version()));
    publisher.wait_ack(PUBREC, HALF_RECEIVED_ID);
    publisher.ack(PUBREL, HALF_RECEIVED_ID);
    publisher.wait_ack(PUBCOMP, HALF_RECEIVED_ID);
    publisher.publish("once/2", "after", 2);
    ["once", "after"].into_iter().for_each(|text| drop(once.expect_payload(text)));
}

fn check_retained(broker: &Broker) {
    let deleted = 3;
    let values =
        (0..200).filter(|n| *n != deleted).map(|n| (format!("kept/{}/{n}", n % 20), format!("value {n}").into()));
    let others = [("binary", Vec::from_iter(0..=255)), ("large", vec![b'L'; 300_000]), ("will", b"gone".into())];
    let expected: BTreeMap<_, Vec<u8>> =
        values.chain(others.map(|(name, bytes)| (format!("kept/{name}"), bytes))).collect();
    // The will is due once the cluster has noticed the crash.
    wait_until("the will is retained", 4 * WAIT_TIMEOUT, || {
        broker.ctl_text(&["retained", "list", "kept/will"]).contains("kept/will")
    });
    let mut reader = broker.v5("retained reader");
    reader.subscribe("kept/#", 1);
    let kept: BTreeMap<_, _> =
        (0..expected.len()).map(|_| reader.expect_publish()).map(|one| (one.topic.clone(), one)).collect();
    reader.expect_nothing();
    assert!(kept.iter().map(|(topic, message)| (topic, &message.payload)).eq(&expected));
    let properties = &kept["kept/binary"].props;
    assert!(
        [prop::content_type("x/y"), prop::user("k", "v"), prop::user("k", "w")]
            .iter()
            .all(|one| properties.contains(one))
    );
}
