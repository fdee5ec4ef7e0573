//! A QoS 2 publish continues at another node after its node was lost.

use crate::support::wire::{PUBCOMP, PUBREC, PUBREL};
use crate::support::{Client, Connect, Publish, Random, ms};
use crate::{
    Cluster, connect_subscriber, count_payloads, count_payloads_until_idle, create_offline_session, read_payloads,
};
use std::collections::BTreeMap;

/// The stage of an exchange when its node is lost, from the client's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExchangeStage {
    /// PUBLISH was sent.
    Sent,
    /// PUBREC was sent but not received.
    PubrecLost,
    /// PUBREC was received.
    Received,
    /// PUBREL was sent.
    Released,
}

const ALL_STAGES: [ExchangeStage; 4] =
    [ExchangeStage::Sent, ExchangeStage::PubrecLost, ExchangeStage::Received, ExchangeStage::Released];

struct Qos2Exchange {
    stage: ExchangeStage,
    connect: Connect,
    client: Client,
    payload: String,
}

impl Qos2Exchange {
    fn message(&self) -> Publish {
        Publish::new("t", &self.payload).qos(2).id(7)
    }

    fn complete(&mut self, mut client: Client, again: bool) {
        if again {
            client.send_publish(self.message().dup());
            assert_eq!(client.wait_ack(PUBREC, 7), 0, "{:?}", self.stage);
        }
        client.ack(PUBREL, 7);
        let code = client.wait_ack(PUBCOMP, 7);
        assert!(
            code == 0 || (code == 0x92 && self.stage == ExchangeStage::Released),
            "{:?}: PUBCOMP {code:#x}",
            self.stage
        );
        self.client = client;
    }
}

#[test]
fn a_qos2_publish_continues_at_another_node_and_is_delivered_once() {
    let mut cluster = Cluster::start(3);
    let mut random = Random(8);
    for lost in 0..3 {
        let (at, other_node) = ((lost + 1) % 3, (lost + 2) % 3);
        let mut kept = connect_subscriber(&cluster, at, &Connect::v5(&format!("kept {lost}")).persistent(), "t");
        let mut live = connect_subscriber(&cluster, other_node, &Connect::v5(&format!("live {lost}")), "t");
        let mut exchanges: Vec<Qos2Exchange> = Vec::new();
        for stage in ALL_STAGES {
            for version in [4, 5] {
                let name = format!("{stage:?} {version} {lost}");
                let connect = Connect::of(version, &name).persistent().manual();
                let client = connect.open(&cluster[lost]);
                exchanges.push(Qos2Exchange { stage, connect, client, payload: name });
            }
        }
        for exchange in exchanges.iter_mut().rev() {
            let message = exchange.message();
            exchange.client.send_publish(message);
            if exchange.stage != ExchangeStage::Sent {
                assert_eq!(exchange.client.wait_ack(PUBREC, 7), 0);
            }
            if exchange.stage == ExchangeStage::Released {
                exchange.client.ack(PUBREL, 7);
            }
        }
        // The last packets may or may not have been received.
        std::thread::sleep(ms(random.below(10)));
        cluster.kill(lost);
        for exchange in &mut exchanges {
            let client = cluster.connect_client(other_node, &exchange.connect);
            assert!(client.session_present, "{}", exchange.payload);
            let again = matches!(exchange.stage, ExchangeStage::Sent | ExchangeStage::PubrecLost);
            exchange.complete(client, again);
        }
        let wanted: BTreeMap<String, usize> = exchanges.iter().map(|exchange| (exchange.payload.clone(), 1)).collect();
        assert_eq!(count_payloads([&mut kept], wanted.len()), wanted, "node {lost} lost");
        let seen = count_payloads_until_idle(&mut live, ms(100));
        assert!(seen.iter().all(|(text, count)| wanted.contains_key(text) && *count == 1), "{seen:?}");
        // Now the same identifier and payload are a new message.
        for exchange in &mut exchanges {
            let message = exchange.message();
            exchange.client.send_publish(message);
            assert_eq!(exchange.client.wait_ack(PUBREC, 7), 0);
            exchange.client.ack(PUBREL, 7);
            assert_eq!(exchange.client.wait_ack(PUBCOMP, 7), 0);
        }
        assert_eq!(count_payloads([&mut kept], wanted.len()), wanted, "the same again after node {lost} was lost");
        assert_eq!(count_payloads([&mut live], wanted.len()), wanted, "and to the live one");
        kept.disconnect();
        live.disconnect();
        cluster.start_again(lost);
    }
}

#[test]
fn a_repeated_message_is_not_refused_by_the_queue_that_it_has_filled() {
    let mut cluster = Cluster::start_with_settings(3, &["session.queue_overflow=refuse", "session.queue_messages=1"]);
    let (offline, publisher) = (Connect::v5("away").persistent(), Connect::v5("publisher").persistent().manual());
    create_offline_session(&cluster, 1, &offline, "t");
    let message = Publish::new("t", "once").qos(2).id(7);
    let mut client = publisher.open(&cluster[0]);
    client.send_publish(message.clone());
    assert_eq!(client.wait_ack(PUBREC, 7), 0);
    cluster.kill(0);
    // The client retransmits twice, as if both PUBRECs were lost.
    let repeat = |node: usize| {
        let mut client = cluster.connect_client(node, &publisher);
        client.send_publish(message.clone().dup());
        assert_eq!(client.wait_ack(PUBREC, 7), 0);
    };
    repeat(1);
    let mut offline = cluster.connect_client(1, &offline);
    offline.expect_payload("once");
    repeat(2);
    offline.expect_nothing();
}

/// The client always uses the same packet identifier. Its DUP flag proves nothing, because the first attempt may never
/// have arrived.
#[test]
fn qos2_deduplication_is_the_same_for_transient_and_persistent_subscribers() {
    let cluster = Cluster::start(3);
    let mut live = connect_subscriber(&cluster, 0, &Connect::v5("live"), "t");
    let mut kept = connect_subscriber(&cluster, 1, &Connect::v5("kept").persistent(), "t");
    // Each step has the payload, the DUP flag, whether it counts as a new message, and whether PUBREL follows.
    let steps = [
        ("open", false, true, true),
        ("closed", false, true, true),
        ("open", true, true, true),
        ("open", true, true, true),
        ("open", true, true, false),
        ("open", false, false, false),
        ("open", true, false, false),
        ("closed", true, true, false),
        ("open", true, true, true),
    ];
    for (number, (text, dup, is_new, is_released)) in steps.into_iter().enumerate() {
        let mut sensor = cluster.connect_client(number % 3, &Connect::v5("sensor").persistent().manual());
        sensor.send_publish(Publish { dup, ..Publish::new("t", text).qos(2).id(1) });
        assert_eq!(sensor.wait_ack(PUBREC, 1), 0);
        if is_released {
            sensor.ack(PUBREL, 1);
            sensor.wait_ack(PUBCOMP, 1);
        }
        sensor.publish("t", "end", 1);
        sensor.disconnect();
        let wanted = if is_new { &[text, "end"][..] } else { &["end"] };
        for subscriber in [&mut live, &mut kept] {
            assert_eq!(read_payloads(subscriber, wanted.len()), wanted, "step {number}");
        }
    }
}
