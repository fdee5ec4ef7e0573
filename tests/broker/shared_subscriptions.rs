//! Shared subscriptions, with clients of every MQTT version.

use crate::queues::{publish_numbers, read_payloads};
use crate::support::burst::offline_subscriber;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, VERSIONS, ms, prop, secs, wait_until};
use std::collections::BTreeMap;

/// Reads all pending messages of the members. Returns the count for each member, and how often each payload arrived.
fn count_deliveries(members: &mut [Client]) -> (Vec<usize>, BTreeMap<String, usize>) {
    let mut counts = Vec::new();
    let mut seen = BTreeMap::new();
    for member in members {
        let mut n = 0;
        loop {
            match member.read_packet(ms(200)) {
                Read::Packet(Packet::Publish(m)) => {
                    n += 1;
                    *seen.entry(m.text()).or_insert(0) += 1;
                }
                Read::Packet(Packet::Pingresp) => {}
                Read::Timeout => break,
                other => panic!("{other:?}"),
            }
        }
        counts.push(n);
    }
    (counts, seen)
}

#[test]
fn each_message_goes_to_one_member_of_each_group() {
    let broker = Broker::start();
    for qos in 0..=2 {
        let member = |id: &str, version, filter: &str| {
            let mut m = broker.client(version, id);
            assert_eq!(m.subscribe(filter, qos), qos);
            m
        };
        let mut g: Vec<Client> = VERSIONS.into_iter().map(|v| member(&format!("g{v}"), v, "$share/g/t/+")).collect();
        let mut h: Vec<Client> = (0..2).map(|n| member(&format!("h{n}"), 5, "$share/h/t/#")).collect();
        let mut plain = [member("plain", 4, "t/x")];
        let mut p = broker.v311("p");
        for n in 0..90 {
            p.publish("t/x", n.to_string(), qos);
        }
        p.ping();
        for members in [&mut g[..], &mut h[..], &mut plain[..]] {
            let (counts, seen) = count_deliveries(members);
            assert_eq!(seen.len(), 90, "QoS {qos}: {counts:?}");
            assert!(seen.values().all(|n| *n == 1), "QoS {qos}: once in each group");
            assert!(counts.iter().all(|n| *n > 0), "QoS {qos}: everyone has a share: {counts:?}");
        }
    }
}

#[test]
fn a_client_with_a_shared_and_a_plain_subscription_gets_both() {
    let broker = Broker::start();
    let mut c = broker.v5("c");
    c.subscribe_many(&[("$share/g/t", 1)], &[prop::subscription_id(7)]);
    c.subscribe_many(&[("t", 1)], &[prop::subscription_id(8)]);
    broker.v5("p").publish("t", "x", 1);
    let mut ids: Vec<Vec<u32>> = Vec::new();
    while let Read::Packet(Packet::Publish(m)) = c.read_packet(ms(300)) {
        assert_eq!(m.topic, "t");
        ids.push(m.numbers(prop::SUBSCRIPTION_ID));
    }
    let mut all: Vec<u32> = ids.concat();
    all.sort_unstable();
    assert_eq!(all, [7, 8], "as one copy or two: {ids:?}");
}

#[test]
fn a_shared_subscription_gets_no_retained_messages_at_subscribe_time() {
    let broker = Broker::start();
    broker.v311("p").retain("t", "kept", 1);
    for version in VERSIONS {
        let mut c = broker.client(version, "c");
        c.subscribe("$share/g/t", 1);
        c.expect_nothing();
    }
}

#[test]
fn connected_members_come_first_and_offline_ones_are_the_fallback() {
    let mut broker = Broker::start();
    let connect = Connect::v5("away").persistent();
    let mut offline = connect.open(&broker);
    offline.subscribe("$share/g/t", 1);
    offline.disconnect();
    let mut here = broker.v311("here");
    here.subscribe("$share/g/t", 1);
    let mut p = broker.v5("p");
    for n in 0..20 {
        assert_eq!(p.publish("t", n.to_string(), 1), 0);
        here.expect_payload(n.to_string());
    }
    here.disconnect();
    for n in 20..40 {
        assert_eq!(p.publish("t", n.to_string(), 1), 0);
    }
    broker.crash();
    let mut offline = connect.open(&broker);
    for n in 20..40 {
        offline.expect_payload(n.to_string());
    }
    offline.expect_nothing();
}

#[test]
fn unacknowledged_messages_of_a_leaving_member_go_to_another() {
    let broker = Broker::start();
    let mut gone = Connect::v311("gone").manual().open(&broker);
    gone.subscribe("$share/g/t", 1);
    let mut p = broker.v311("p");
    for n in 0..10 {
        p.publish("t", n.to_string(), 1);
        gone.expect_payload(n.to_string());
    }
    let mut stays = broker.v311("stays");
    stays.subscribe("$share/g/t", 1);
    gone.rst();
    let mut seen: Vec<usize> = (0..10).map(|_| stays.expect_publish().text().parse().unwrap()).collect();
    assert!(seen.is_sorted(), "in their order: {seen:?}");
    seen.dedup();
    assert_eq!(seen.len(), 10);
}

#[test]
fn unsubscribing_leaves_the_group() {
    let broker = Broker::start();
    let mut a = broker.v5("a");
    let mut b = broker.v5("b");
    a.subscribe("$share/g/t", 1);
    b.subscribe("$share/g/t", 1);
    assert_eq!(a.unsubscribe("$share/g/t"), 0);
    assert_eq!(b.unsubscribe("$share/other/t"), 0x11);
    let mut p = broker.v5("p");
    for n in 0..10 {
        p.publish_as(Publish::new("t", n.to_string()).qos(1));
        b.expect_payload(n.to_string());
    }
    a.expect_nothing();
    b.unsubscribe("$share/g/t");
    assert_eq!(p.publish("t", "x", 1), 0x10);
}

/// Creates an offline group member whose session expires after `expiry` seconds, and returns its CONNECT.
fn create_offline_member(broker: &Broker, id: &str, expiry: u32) -> Connect {
    let connect = Connect::v5(id).clean(false).expiry(expiry);
    let mut client = connect.open(broker);
    client.subscribe("$share/g/t", 1);
    client.disconnect();
    connect
}

#[test]
fn a_groups_backlog_goes_to_whichever_member_connects() {
    let mut broker = Broker::start();
    create_offline_member(&broker, "never back", 300);
    let back = create_offline_member(&broker, "back", 300);
    let mut publisher = broker.v5("p");
    let jobs = publish_numbers(&mut publisher, "t", 0..20);
    broker.crash();
    let mut back = back.open(&broker);
    assert_eq!(read_payloads(&mut back), jobs);
    // Until the broker notices a closed socket, it assigns messages to that member, whose session then keeps them.
    back.disconnect();
    let mut publisher = broker.v5("p");
    let jobs = publish_numbers(&mut publisher, "t", 20..40);
    let mut new = broker.v5("new, and without a persistent session");
    new.subscribe("$share/g/t", 1);
    assert_eq!(read_payloads(&mut new), jobs);
}

#[test]
fn no_message_is_lost_when_members_expire_together() {
    let broker = Broker::start();
    for n in 0..9 {
        create_offline_member(&broker, &format!("goes-{n}"), 1);
    }
    let stays = create_offline_member(&broker, "stays", 300);
    let jobs = publish_numbers(&mut broker.v5("p"), "t", 0..500);
    wait_until("nine sessions have expired", secs(20), || broker.log().matches("session expired").count() == 9);
    assert_eq!(read_payloads(&mut stays.open(&broker)), jobs);
}

#[test]
fn a_slow_member_does_not_block_the_others() {
    let broker = Broker::with(&["session.queue_messages=15"]);
    let mut slow = Connect::v5("slow").persistent().receive_maximum(1).manual().open(&broker);
    let mut quick = Connect::v5("quick").persistent().open(&broker);
    for client in [&mut slow, &mut quick] {
        client.subscribe("$share/g/t", 1);
    }
    assert_eq!(publish_numbers(&mut broker.v5("p"), "t", 0..200).len(), 200);
    assert_eq!(read_payloads(&mut quick).len(), 199);
    let in_flight = slow.expect_publish();
    slow.expect_nothing();
    slow.rst();
    let mut slow = Connect::v5("slow").persistent().manual().open(&broker);
    let again = slow.expect_publish();
    assert_eq!(
        (again.text(), again.id, again.dup),
        (in_flight.text(), in_flight.id, true),
        "it stays with its session"
    );
    slow.ack(PUBACK, again.id);
    slow.expect_nothing();
}

#[test]
fn in_flight_messages_are_reassigned_however_a_session_ends() {
    let broker = Broker::start();
    for ending in ["DISCONNECT", "cut off", "clean start"] {
        let mut stays = Connect::v5("stays").persistent().open(&broker);
        stays.subscribe("$share/g/t", 1);
        let leaver = Connect::v5("goes").clean(false).receive_maximum(2).manual();
        let expiry = if ending == "cut off" { 0 } else { 300 };
        let mut client = leaver.clone().expiry(expiry).open(&broker);
        client.subscribe("$share/g/t", 1);
        let jobs = publish_numbers(&mut broker.v5("p"), "t", 0..40);
        let mut got = read_payloads(&mut stays);
        assert_eq!(got.len(), 38, "{ending}");
        match ending {
            "DISCONNECT" => client.disconnect_with(0, &[prop::session_expiry(0)]),
            "cut off" => client.rst(),
            _ => {
                client.rst();
                leaver.clone().clean(true).open(&broker).disconnect_with(0, &[prop::session_expiry(0)]);
            }
        }
        got.extend(read_payloads(&mut stays));
        got.sort_by_key(|text| text.parse::<usize>().unwrap());
        assert_eq!(got, jobs, "{ending}");
        stays.disconnect_with(0, &[prop::session_expiry(0)]);
    }
}

#[test]
fn an_expired_message_is_not_reassigned() {
    let broker = Broker::start();
    let mut slow = Connect::v5("slow").manual().open(&broker);
    slow.subscribe("$share/g/t", 1);
    broker.v5("p").publish_as(Publish::new("t", "urgent").qos(1).prop(prop::message_expiry(1)));
    slow.expect_payload("urgent");
    let mut other = broker.v5("other");
    other.subscribe("$share/g/t", 1);
    std::thread::sleep(ms(1_500));
    slow.disconnect();
    other.expect_nothing();
}

#[test]
fn an_in_flight_qos_2_message_stays_with_its_member() {
    let mut broker = Broker::start();
    let connect = Connect::v5("half").persistent().manual();
    let mut half = connect.open(&broker);
    half.subscribe("$share/g/t", 2);
    let mut publisher = broker.v5("p");
    publisher.publish("t", "one", 2);
    let one = half.expect_payload("one");
    let mut other = Connect::v5("other").persistent().open(&broker);
    other.subscribe("$share/g/t", 2);
    half.rst();
    other.expect_nothing();
    broker.crash();
    let mut half = connect.open(&broker);
    let again = half.expect_payload("one");
    assert_eq!((again.id, again.dup), (one.id, true));
    half.ack(PUBREC, one.id);
    half.expect_ack(PUBREL, one.id);
    half.rst();
    let mut half = connect.open(&broker);
    half.expect_ack(PUBREL, one.id);
    half.ack(PUBCOMP, one.id);
    half.expect_nothing();
}

#[test]
fn in_flight_messages_survive_an_unsubscribe() {
    let mut broker = Broker::start();
    for (qos, answer) in [(1, PUBACK), (2, PUBREC)] {
        let connect = Connect::v5(&format!("leaver {qos}")).persistent().manual();
        let mut client = connect.open(&broker);
        client.subscribe("$share/g/t", qos);
        broker.v5("p").publish("t", "one", qos);
        let one = client.expect_payload("one");
        client.unsubscribe("$share/g/t");
        client.rst();
        broker.crash();
        let mut client = connect.open(&broker);
        let again = client.expect_payload("one");
        assert_eq!((again.id, again.dup), (one.id, true), "QoS {qos}");
        client.ack(answer, one.id);
        if qos == 2 {
            client.expect_ack(PUBREL, one.id);
            client.ack(PUBCOMP, one.id);
        }
        client.rst();
        connect.open(&broker).expect_nothing();
    }
}

#[test]
fn a_groups_memory_backlog_does_not_displace_a_new_members_own_messages() {
    let broker = Broker::start();
    let mut busy = Connect::v5("busy").receive_maximum(1).manual().open(&broker);
    busy.subscribe("$share/g/t", 1);
    let mut expected = publish_numbers(&mut broker.v5("p"), "t", 0..10).split_off(1);
    expected.push("own".to_owned());
    let connect = Connect::v5("new").persistent().manual();
    let mut new = connect.open(&broker);
    new.subscribe("own", 1);
    new.subscribe("$share/g/t", 1);
    broker.v5("p").publish("own", "own", 1);
    for connection in 0..2 {
        let mut got = read_payloads(&mut new);
        got.sort();
        assert_eq!(got, expected, "connection {connection}");
        new.rst();
        new = connect.open(&broker);
    }
}

#[test]
fn the_queue_of_a_group_has_limits_for_qos_0_too() {
    let broker = Broker::with(&["session.queue_messages=10", "session.queue_qos0=true"]);
    let away = create_offline_member(&broker, "away", 300);
    let mut publisher = broker.v5("p");
    (0..200).for_each(|n| assert_eq!(publisher.publish("t", n.to_string(), 0), 0));
    publisher.ping();
    let last: Vec<String> = (190..200).map(|n| n.to_string()).collect();
    assert_eq!(read_payloads(&mut away.open(&broker)), last);
}

#[test]
fn a_full_group_without_persistent_members_refuses_messages() {
    let broker = Broker::with(&["session.transient_queue_messages=5", "session.queue_overflow=refuse"]);
    let mut busy = Connect::v5("busy").receive_maximum(1).manual().open(&broker);
    busy.subscribe("$share/g/t", 1);
    let accepted = publish_numbers(&mut broker.v5("p"), "t", 0..20);
    assert_eq!(accepted.len(), 6, "one is in flight, and five wait");
    for text in accepted {
        let message = busy.expect_payload(text);
        busy.ack(PUBACK, message.id);
    }
    busy.expect_nothing();
}

#[test]
fn the_backlog_goes_to_transient_members_when_the_last_persistent_one_leaves() {
    let broker = Broker::start();
    let mut stays = Connect::v5("stays").receive_maximum(1).manual().open(&broker);
    let mut leaver = Connect::v5("goes").persistent().receive_maximum(1).manual().open(&broker);
    for client in [&mut stays, &mut leaver] {
        client.subscribe("$share/g/t", 1);
    }
    let jobs = publish_numbers(&mut broker.v5("p"), "t", 0..10);
    leaver.expect_publish();
    leaver.disconnect_with(0, &[prop::session_expiry(0)]);
    let mut got = Vec::new();
    while got.len() < jobs.len() {
        let Read::Packet(Packet::Publish(message)) = stays.read_packet(secs(30)) else { panic!("{got:?} came") };
        stays.ack(PUBACK, message.id);
        got.push(message.text());
    }
    got.sort();
    assert_eq!(got, jobs);
}

#[test]
fn qos_0_is_spread_evenly_over_few_online_members_among_many_offline_ones() {
    let broker = Broker::start();
    let member = |id: &str| {
        let mut member = Connect::v5(id).receive_maximum(1).manual().open(&broker);
        member.subscribe("$share/g/t", 1);
        member
    };
    let mut members = vec![member("first")];
    let mut publisher = broker.v5("p");
    // The first member's window is full from here on.
    publisher.publish("t", "job", 1);
    members[0].expect_payload("job");
    (0..200).for_each(|number| drop(offline_subscriber(&broker, &format!("away-{number}"), "$share/g/t")));
    members.extend([member("second"), member("third")]);
    (0..300).for_each(|number| _ = publisher.publish("t", number.to_string(), 0));
    publisher.ping();
    let (counts, seen) = count_deliveries(&mut members);
    assert!(seen.len() == 300 && seen.values().all(|times| *times == 1), "{counts:?}");
    assert!(counts.iter().all(|count| (70..=130).contains(count)), "{counts:?}");
}

#[test]
fn an_offline_bridge_among_many_offline_members_queues_retained_qos_0() {
    let broker = Broker::start();
    (0..200).for_each(|number| drop(offline_subscriber(&broker, &format!("away-{number}"), "$share/g/t")));
    let connect = Connect::v5("bridge").persistent().prop(prop::user("nightjar-bridge", "east"));
    let (mut bridge, retain_as_published) = (connect.open(&broker), 0x08);
    bridge.subscribe_many(&[("$share/g/t", retain_as_published)], &[]);
    bridge.disconnect();
    let mut publisher = broker.v5("p");
    (0..201).for_each(|number| _ = publisher.retain("t", number.to_string(), 0));
    publisher.retain("synced", "yes", 1);
    let mut bridge = connect.open(&broker);
    (0..201).for_each(|number| drop(bridge.expect_payload(number.to_string())));
}
