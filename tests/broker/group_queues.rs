//! Queues of shared subscriptions. Every accepted message (a "job") is delivered, in order, to a member that is
//! authorized and able to receive it.

use crate::queues::{publish_numbers, read_payloads};
use crate::support::burst::publish_all;
use crate::support::client::ack_bytes;
use crate::support::service::{raise_file_limit, wait_until_idle};
use crate::support::wire::{self, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet};
use crate::support::{Broker, Client, Connect, Publish, Read, V311, ms, processor_time, prop, secs, wait_until};
use std::collections::HashMap;
use std::time::Instant;

const CONFIG_WITH_RULES: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[access]\n\
                     rules = \"{folder}/rules\"\n";

/// Creates an offline member with a persistent session, and returns its CONNECT.
fn create_offline_member(broker: &Broker, id: &str) -> Connect {
    let connect = Connect::v5(id).persistent();
    let mut client = connect.open(broker);
    client.subscribe("$share/g/t/#", 1);
    client.disconnect();
    connect
}

fn sorted(mut texts: Vec<String>) -> Vec<String> {
    texts.sort_by_key(|text| text.parse::<usize>().unwrap());
    texts
}

#[test]
fn accepted_jobs_survive_when_members_leave_a_full_group() {
    for (departure, overflow) in
        [("clean start", "drop_oldest"), ("expiry", "drop_oldest"), ("clean start", "drop_newest")]
    {
        let mut broker = Broker::with(&["session.queue_messages=100", &format!("session.queue_overflow={overflow}")]);
        let [one, two, three] = ["one", "two", "three"].map(|id| {
            if departure == "expiry" && id != "one" {
                let mut client = Connect::v5(id).clean(false).expiry(2).open(&broker);
                client.subscribe("$share/g/t/#", 1);
                client.disconnect();
            }
            if departure == "expiry" && id != "one" { Connect::v5(id) } else { create_offline_member(&broker, id) }
        });
        let mut publisher = broker.v5("p");
        let accepted = publish_numbers(&mut publisher, "t/1", 0..290);
        for leaver in [&three, &two] {
            if departure == "expiry" {
                wait_until("both sessions have expired", secs(20), || {
                    broker.log().matches("session expired").count() == 2
                });
            } else {
                leaver.clone().clean(true).expiry(0).open(&broker).disconnect();
            }
            // The queue is full, so this new message is dropped, not an accepted one.
            publisher.publish("t/1", "1000", 1);
        }
        broker.crash();
        let got = read_payloads(&mut one.open(&broker));
        assert_eq!(sorted(got), accepted, "{departure}, {overflow}");
    }
}

#[test]
fn jobs_stay_on_disk_when_the_last_persistent_member_leaves() {
    let mut broker = Broker::with(&["session.transient_queue_messages=20"]);
    let last = create_offline_member(&broker, "last");
    let accepted = publish_numbers(&mut broker.v5("p"), "t/1", 0..300);
    let mut slow = Connect::v5("slow").receive_maximum(1).manual().open(&broker);
    slow.subscribe("$share/g/t/#", 1);
    let first = slow.expect_publish();
    last.clean(true).expiry(0).open(&broker).disconnect();
    let later = publish_numbers(&mut broker.v5("p"), "t/1", 300..310);
    assert_eq!(later.len(), 10);
    slow.rst();
    broker.crash();
    let mut worker = broker.v5("a new worker without a persistent session");
    worker.subscribe("$share/g/t/#", 1);
    let got = sorted(read_payloads(&mut worker));
    assert!(accepted.iter().all(|text| got.contains(text)), "{} of {}", got.len(), accepted.len());
    assert_eq!(first.text(), "0");
    // New messages are queued in memory again.
    assert_eq!(publish_numbers(&mut broker.v5("p"), "t/1", 400..410), read_payloads(&mut worker));
}

#[test]
fn one_worker_gets_the_jobs_of_a_publisher_in_their_order() {
    let broker = Broker::start();
    for (version, expiry) in [(V311, 0), (5, 0), (5, 300)] {
        let mut connect = Connect::of(version, "worker").manual();
        if version == 5 {
            connect = connect.expiry(expiry).receive_maximum(3);
        }
        let mut worker = connect.open(&broker);
        worker.subscribe("$share/g/t/#", 1);
        let mut publisher = broker.v5("p");
        let mut got: Vec<usize> = Vec::new();
        for start in (0..2_000).step_by(20) {
            for n in start..start + 20 {
                publisher.send_publish(Publish::new("t/1", n.to_string()).qos(1));
            }
            // Acknowledge in batches, so that the window reopens while other jobs are still being written to the queue.
            for _ in 0..20 {
                let job = worker.expect_publish();
                worker.ack(PUBACK, job.id);
                got.push(job.text().parse().unwrap());
                if got.len().is_multiple_of(7) {
                    let n = got.len();
                    publisher.send_publish(Publish::new("t/between", (10_000 + n).to_string()).qos(1));
                }
            }
        }
        while let Read::Packet(packet) = worker.read_packet(ms(400)) {
            let Packet::Publish(job) = packet else { continue };
            worker.ack(PUBACK, job.id);
            got.push(job.text().parse().unwrap());
        }
        for own in
            [got.iter().filter(|n| **n < 10_000).collect::<Vec<_>>(), got.iter().filter(|n| **n >= 10_000).collect()]
        {
            assert!(own.is_sorted(), "version {version}, expiry {expiry}: {own:?}");
        }
        worker.disconnect();
        Connect::v5("worker").open(&broker).disconnect();
    }
}

#[test]
fn jobs_only_an_unavailable_member_may_receive_do_not_block_others() {
    let rules = "deny client one to receive on t/b\ndeny client two to receive on t/a\nallow everyone to all on #\n";
    let broker = Broker::configured(CONFIG_WITH_RULES, &[("rules", rules)]);
    for expiry in [300, 0] {
        let connect = |id| Connect::v5(id).expiry(expiry).receive_maximum(1).manual();
        let mut one = connect("one").open(&broker);
        one.subscribe("$share/g/t/#", 1);
        let mut publisher = broker.v5("p");
        for start in (0..9_000).step_by(500) {
            publish_numbers(&mut publisher, "t/a", start..start + 500);
        }
        let held = one.expect_publish();
        if expiry > 0 {
            one.rst();
        }
        let mut two = connect("two").open(&broker);
        two.auto_ack = true;
        two.subscribe("$share/g/t/#", 1);
        let jobs = publish_numbers(&mut publisher, "t/b", 0..20);
        assert_eq!(read_payloads(&mut two), jobs, "expiry {expiry}");
        assert_eq!(held.text(), "0");
        // End both sessions before the next round.
        for id in ["one", "two"] {
            Connect::v5(id).open(&broker).disconnect();
        }
    }
}

#[test]
fn completing_a_job_and_disconnecting_in_one_write_loses_no_other_job() {
    for is_throttled in [false, true] {
        let broker = Broker::with(&["limits.publish_bytes=1000"]);
        let [mut leaver, mut other] = ["leaver", "other"].map(|id| {
            let mut member = Connect::v5(id).prop(prop::receive_maximum(1)).manual().open(&broker);
            member.subscribe("$share/g/t", 2);
            member
        });
        let mut publisher = broker.v5("p");
        (0..5).for_each(|number| assert_eq!(publisher.publish("t", number.to_string(), 2), 0));
        let take = |member: &mut Client| {
            let job = member.expect_publish();
            member.ack(PUBREC, job.id);
            member.expect_ack(PUBREL, job.id);
            job
        };
        let job = take(&mut leaver);
        if is_throttled {
            leaver.publish("elsewhere", [0; 20_000], 0);
            leaver.ping();
        }
        leaver.send(&[ack_bytes(PUBCOMP, job.id), vec![0xe0, 0]].concat());
        assert_eq!(leaver.expect_closed(), [], "held back: {is_throttled}");
        let mut done = vec![job.text()];
        for _ in 0..4 {
            let job = take(&mut other);
            other.ack(PUBCOMP, job.id);
            done.push(job.text());
        }
        assert_eq!(sorted(done), ["0", "1", "2", "3", "4"]);
    }
}

#[test]
fn a_job_too_large_for_one_member_goes_to_another() {
    let broker = Broker::start();
    for expiry in [0, 300] {
        for qos in [0, 1, 2] {
            let connect = |id| Connect::v5(id).expiry(expiry);
            let mut small = connect("small").prop(prop::maximum_packet_size(200)).open(&broker);
            let mut large = connect("large").open(&broker);
            for member in [&mut small, &mut large] {
                member.subscribe("$share/g/t/#", 2);
            }
            let mut publisher = broker.v5("p");
            (0..10).for_each(|_| assert_eq!(publisher.publish("t/1", "x".repeat(500), qos), 0));
            assert_eq!(read_payloads(&mut large).len(), 10, "expiry {expiry}, QoS {qos}");
            // If no member can receive a message, it is dropped and does not block the next one.
            large.disconnect_with(0, &[prop::session_expiry(0)]);
            publisher.publish("t/1", "x".repeat(500), qos);
            publisher.publish("t/1", "short", qos);
            assert_eq!(read_payloads(&mut small), ["short"], "expiry {expiry}, QoS {qos}");
            small.disconnect_with(0, &[prop::session_expiry(0)]);
        }
    }
}

#[test]
fn a_job_too_large_for_a_reconnected_member_goes_to_another() {
    let broker = Broker::start();
    let large = create_offline_member(&broker, "large");
    let connect = Connect::v5("small").persistent().manual();
    let mut small = connect.open(&broker);
    small.subscribe("$share/g/t/#", 1);
    broker.v5("p").publish("t/1", "x".repeat(500), 1);
    assert_eq!(small.expect_publish().payload.len(), 500);
    small.rst();
    let mut small = connect.clone().prop(prop::maximum_packet_size(200)).open(&broker);
    small.expect_nothing();
    assert_eq!(large.open(&broker).expect_publish().payload.len(), 500);
}

/// A connected member receives the queued jobs as soon as a reload authorizes it.
#[test]
fn a_reload_that_grants_access_delivers_skipped_jobs() {
    let rules = "deny client two to receive on t/a\nallow everyone to all on #\n";
    let broker = Broker::configured(CONFIG_WITH_RULES, &[("rules", rules)]);
    let _one = create_offline_member(&broker, "one");
    let jobs = publish_numbers(&mut broker.v5("p"), "t/a", 0..10);
    let mut two: Client = Connect::v5("two").persistent().open(&broker);
    two.subscribe("$share/g/t/#", 1);
    two.expect_nothing_for(secs(1));
    broker.write("rules", "allow everyone to all on #\n");
    broker.reload();
    jobs.iter().for_each(|job| drop(two.expect_payload(job)));
    two.expect_nothing();
}

/// A group's empty queue is deleted a few seconds after its last persistent member leaves. A recreated queue restarts
/// its sequence numbers at 1.
#[test]
fn a_recreated_queue_is_read_from_its_start() {
    let broker = Broker::start();
    let (mut publisher, started) = (broker.v5("p"), Instant::now());
    let mut online = Connect::v5("there").receive_maximum(1).open(&broker);
    online.subscribe("$share/g/t/#", 1);
    while started.elapsed() < secs(13) {
        let away = create_offline_member(&broker, "away");
        publish_numbers(&mut publisher, "t/1", 0..5);
        for n in 0..5 {
            online.expect_payload(n.to_string());
        }
        away.clean(true).expiry(0).open(&broker).disconnect();
        // The group has no persistent member during this wait, which takes most of the loop, so the queue is deleted
        // here.
        online.expect_nothing();
    }
}

/// Jobs that were assigned to the closing connection return to the queue while the next connection starts.
#[test]
fn a_member_that_reconnects_under_load_gets_each_job_once_and_in_order() {
    let broker = Broker::with(&["limits.takeovers_per_minute=100000"]);
    let connect = Connect::v5("worker").persistent().manual();
    let mut worker = connect.open(&broker);
    worker.subscribe("$share/g/t/#", 2);
    let mut publisher = broker.v5("p");
    let (mut in_flight, mut got, mut sent) = (HashMap::new(), Vec::new(), 0);
    for _ in 0..100 {
        for n in sent..sent + 20 {
            publisher.send_publish(Publish::new("t/1", n.to_string()).qos(2));
            if n % 20 == 10 {
                worker.rst();
                worker = Client::raw(broker.port(), 5);
                worker.auto_ack = false;
                worker.send(&connect.encode());
            }
        }
        sent += 20;
        while got.len() < sent {
            match worker.recv() {
                Packet::Publish(job) => {
                    let number: usize = job.text().parse().unwrap();
                    got.extend((in_flight.insert(job.id, number) != Some(number)).then_some(number));
                    worker.ack(PUBREC, job.id);
                }
                Packet::Ack { kind: PUBREL, id, .. } => {
                    in_flight.remove(&id);
                    worker.ack(PUBCOMP, id);
                }
                _ => {}
            }
        }
        assert_eq!(got[sent - 20..], (sent - 20..sent).collect::<Vec<_>>());
        for _ in 0..20 {
            let id = publisher.recv_where("PUBREC", |packet| match packet {
                Packet::Ack { kind: PUBREC, id, .. } => Some(*id),
                _ => None,
            });
            publisher.ack(PUBREL, id);
        }
    }
}

#[test]
fn jobs_in_memory_stay_and_come_first_when_a_persistent_member_joins() {
    let mut broker = Broker::with(&["session.queue_messages=20"]);
    let mut busy = Connect::v5("busy").receive_maximum(1).manual().open(&broker);
    busy.subscribe("$share/g/t/#", 1);
    let mut publisher = broker.v5("p");
    let mut jobs = publish_numbers(&mut publisher, "t/1", 0..100).split_off(1);
    let connect = Connect::v5("new").persistent().manual();
    let mut new = connect.open(&broker);
    new.subscribe("$share/g/t/#", 1);
    let mut got = read_payloads(&mut new);
    jobs.extend(publish_numbers(&mut publisher, "t/1", 100..101));
    got.extend(read_payloads(&mut new));
    assert_eq!(got, jobs);
    broker.crash();
    assert_eq!(read_payloads(&mut connect.open(&broker)), jobs);
}

#[test]
fn a_new_job_does_not_overtake_jobs_being_moved_to_the_store() {
    let broker = Broker::start();
    let mut busy = Connect::v5("busy").receive_maximum(1).manual().open(&broker);
    busy.subscribe("$share/g/t/#", 1);
    let mut new = Connect::v5("new").persistent().open(&broker);
    let mut jobs = publish_numbers(&mut new, "t/1", 0..10).split_off(1);
    new.send_subscribe(&[("$share/g/t/#", 1)], &[]);
    jobs.extend(publish_numbers(&mut new, "t/1", 10..15));
    assert_eq!(read_payloads(&mut new), jobs);
}

/// The publisher has a cached route to the in-memory queue for one topic, and computes a route to the store for the
/// others.
#[test]
fn jobs_keep_their_order_when_a_persistent_member_joins_in_the_middle_of_a_read() {
    let broker = Broker::start();
    for round in 0..20 {
        let group = format!("$share/g/{round}/#");
        let mut online = broker.v5("there");
        online.subscribe(&group, 1);
        let (mut publisher, mut new) = (broker.v5("p"), Connect::v5(&format!("new{round}")).persistent().open(&broker));
        let job = |number: u16| Publish::new(&format!("{round}/{}", number % 3), number.to_string()).qos(1).id(number);
        publisher.publish_as(job(1));
        online.expect_payload("1");
        let jobs = (2..=20).flat_map(|number| job(number).encode(5));
        // Filler messages make the broker's read take longer.
        let mut bytes = Publish::new("f", "").encode(5).repeat(10_000);
        bytes.extend(jobs);
        publisher.send(&bytes);
        // No response signals that the read has started, so vary the delay.
        std::thread::sleep(ms(round % 4));
        new.subscribe(&group, 1);
        let mut got = [Vec::new(), Vec::new()];
        wait_until("all jobs have come", secs(30), || {
            for (member, got) in [&mut online, &mut new].into_iter().zip(&mut got) {
                while let Read::Packet(Packet::Publish(job)) = member.read_packet(ms(1)) {
                    got.push(job.text().parse::<u16>().unwrap());
                }
            }
            got.concat().len() == 19
        });
        assert!(got.iter().all(|got| got.is_sorted()), "{got:?}");
    }
}

#[test]
fn a_queue_created_as_the_last_persistent_member_leaves_uses_the_transient_limit() {
    let broker = Broker::with(&["session.transient_queue_messages=5", "session.queue_overflow=refuse"]);
    let mut busy = Connect::v5("busy").receive_maximum(1).manual().open(&broker);
    busy.subscribe("$share/g/t/#", 1);
    let mut leaving = create_offline_member(&broker, "leaving").manual().receive_maximum(1).open(&broker);
    let job = |id: u16| Publish::new("t/1", "job").qos(1).id(id).encode(5);
    let unsubscribe = wire::packet(0xa2, &[&[0, 99, 0][..], &wire::field(b"$share/g/t/#")].concat());
    leaving.send(&[job(1), unsubscribe].into_iter().chain((2..=30).map(job)).flatten().collect::<Vec<_>>());
    let in_burst = (1..=30).filter(|id| leaving.wait_ack(PUBACK, *id) == 0).count();
    let later = (0..30).filter(|_| leaving.publish("t/1", "job", 1) == 0).count();
    // In addition to the queue's five jobs, each member may have one in flight.
    assert!((5..=7).contains(&(in_burst + later)), "{in_burst} and {later} are accepted");
}

#[test]
fn jobs_returned_to_a_full_memory_queue_are_not_dropped() {
    let broker = Broker::with(&["session.transient_queue_messages=20"]);
    let [leaver, mut stays] = [("leaver", 15), ("stays", 1)].map(|(id, window)| {
        let mut member = Connect::v5(id).receive_maximum(window).manual().open(&broker);
        member.subscribe("$share/g/t/#", 1);
        member
    });
    let mut publisher = broker.v5("p");
    let jobs = publish_numbers(&mut publisher, "t/1", 0..36);
    leaver.disconnect();
    // The queue is full, so this new message is dropped, not an accepted one.
    publisher.publish("t/1", "1000", 1);
    stays.auto_ack = true;
    assert_eq!(sorted(read_payloads(&mut stays)), jobs);
}

#[test]
fn the_one_idle_member_that_can_take_a_job_is_found_among_many() {
    let broker = Broker::start();
    let small = |n: usize| {
        let mut member = Connect::v5(&format!("small {n}")).prop(prop::maximum_packet_size(200)).open(&broker);
        member.subscribe("$share/g/t/#", 1);
        member
    };
    let _small: Vec<Client> = (0..300).map(small).collect();
    let mut large = Connect::v5("large").persistent().open(&broker);
    large.subscribe("$share/g/t/#", 1);
    let (mut publisher, job, started) = (broker.v5("p"), "x".repeat(500), Instant::now());
    for _ in 0..100 {
        publisher.publish("t/1", &job, 1);
        large.expect_payload(&job);
    }
    assert!(started.elapsed() < secs(15), "jobs wait for a timer");
}

/// The load of the machine affects CPU time, and so do the periodic checks of each connection. Both brokers therefore
/// have the same number of clients, and dispatch their jobs in turn.
#[test]
fn busy_members_do_not_increase_the_cost_of_dispatch() {
    raise_file_limit();
    for expiry in [0, 300] {
        let subscribe = |broker: &Broker, id: &str, filter: &str| {
            let mut client = Connect::v5(id).expiry(expiry).receive_maximum(1).manual().open(broker);
            client.subscribe(filter, 1);
            client
        };
        let brokers = [8, 800].map(|members: usize| {
            let broker = Broker::start();
            let filter = |n: usize| if n < members { "$share/g/t/#" } else { "other" };
            let clients: Vec<Client> =
                (0..800).map(|n| subscribe(&broker, &format!("client {n}"), filter(n))).collect();
            let mut publisher = broker.v5("p");
            for start in (0..2_000).step_by(500) {
                publish_numbers(&mut publisher, "t/1", start..start + 500);
            }
            (broker, clients)
        });
        let cpu_times = || brokers.each_ref().map(|(broker, _)| processor_time(broker.pid()));
        let before = cpu_times();
        let mut workers = brokers.each_ref().map(|(broker, _)| subscribe(broker, "worker", "$share/g/t/#"));
        for _ in 0..1_000 {
            for worker in &mut workers {
                let job = worker.expect_publish();
                worker.ack(PUBACK, job.id);
            }
        }
        let after = cpu_times();
        let (few, many) = (after[0] - before[0], after[1] - before[1]);
        assert!(many < 2 * few + ms(50), "expiry {expiry}: {few:?} beside few, {many:?} beside many");
    }
}

#[test]
fn qos_0_for_a_group_stays_in_order_while_its_only_member_reconnects() {
    let broker = Broker::with(&["session.queue_qos0=true"]);
    let (connect, mut publisher) = (create_offline_member(&broker, "worker"), broker.v5("p"));
    for _ in 0..200 {
        let mut worker = connect.send_to(&broker);
        for first in (0..100).step_by(25) {
            let message = |number: u32| Publish::new("t/job", number.to_string()).encode(5);
            publisher.send(&(first..first + 25).flat_map(message).collect::<Vec<u8>>());
            publisher.ping();
        }
        worker.recv_where("CONNACK", |packet| matches!(packet, Packet::Connack { .. }).then_some(()));
        (0..100).for_each(|number| drop(worker.expect_payload(number.to_string())));
        worker.disconnect();
    }
}

#[test]
fn qos_0_for_a_group_waits_only_behind_older_qos_0() {
    let broker = Broker::with(&["session.queue_qos0=true"]);
    let connect = create_offline_member(&broker, "worker").receive_maximum(1).manual();
    let (mut worker, mut publisher) = (connect.open(&broker), broker.v5("p"));
    publish_numbers(&mut publisher, "t/job", 0..2);
    worker.expect_payload("0");
    publisher.publish("t/stop", "stop", 0);
    worker.expect_payload("stop");
    worker.disconnect();
    publisher.publish("t/stop", "older", 0);
    publisher.retain("synced", "yes", 1);
    let mut worker = connect.open(&broker);
    let job = worker.expect_payload("0");
    worker.auto_ack = true;
    // New messages arrive before, while and after the queue drains.
    for n in 0..2_000 {
        publisher.publish("t/stop", format!("newer {n}"), 0);
        if n == 100 {
            worker.ack(PUBACK, job.id);
        }
        if n % 10 == 0 {
            publisher.ping();
        }
    }
    worker.expect_payload("1");
    worker.expect_payload("older");
    (0..2_000).for_each(|n| drop(worker.expect_payload(format!("newer {n}"))));
}

#[test]
fn large_jobs_are_paced_to_the_members_read_speed() {
    for (qos, is_queued) in [(0, true), (1, true), (2, true), (1, false)] {
        let broker = Broker::with(&["limits.outbox_max=8MiB", "store.pending_size=64MiB"]);
        create_offline_member(&broker, "away");
        let job = |number: usize| Publish::new("t/1", [number as u8].repeat(400_000));
        let publish = || assert_eq!(publish_all(&mut broker.v5("p"), (0..100).map(job)), 0);
        is_queued.then(publish);
        let mut worker = broker.v5("worker");
        worker.subscribe("$share/g/t/#", qos);
        (!is_queued).then(publish);
        (0..100).for_each(|number| assert!(worker.expect_publish().payload == job(number).payload, "QoS {qos}"));
    }
}

#[test]
fn jobs_are_dropped_when_the_only_member_that_can_receive_them_leaves() {
    let broker = Broker::with(&["session.queue_messages=10", "session.transient_queue_messages=5"]);
    let away = create_offline_member(&broker, "away");
    let mut small = Connect::v5("small").prop(prop::maximum_packet_size(200)).open(&broker);
    small.subscribe("$share/g/t/#", 1);
    let mut publisher = broker.v5("p");
    (0..8).for_each(|_| assert_eq!(publisher.publish("t/1", [7; 300], 1), 0));
    publisher.publish("t/1", "behind them", 1);
    small.expect_payload("behind them");
    away.clean(true).expiry(0).open(&broker).disconnect();
    wait_until("there is room for new jobs", secs(10), || {
        publisher.publish("t/1", "new", 1);
        !read_payloads(&mut small).is_empty()
    });
}

#[test]
fn the_groups_of_a_member_take_turns() {
    let broker = Broker::start();
    let mut worker = Connect::v5("worker").receive_maximum(1).manual().open(&broker);
    worker.subscribe_many(&[("$share/g/a", 1), ("$share/g/b", 1)], &[]);
    let mut publisher = broker.v5("p");
    publish_numbers(&mut publisher, "a", 0..20);
    publish_numbers(&mut publisher, "b", 0..20);
    let topics: Vec<String> = (0..10)
        .map(|_| {
            let job = worker.expect_publish();
            worker.ack(PUBACK, job.id);
            job.topic
        })
        .collect();
    assert!(topics.iter().filter(|topic| *topic == "b").count() >= 4, "{topics:?}");
}

#[test]
fn jobs_are_spread_evenly_over_online_members_despite_offline_ones() {
    let broker = Broker::start();
    for number in 0..20 {
        create_offline_member(&broker, &format!("away-{number}"));
    }
    let mut workers = ["a", "b", "c"].map(|id| broker.v5(id));
    workers.iter_mut().for_each(|worker| assert_eq!(worker.subscribe("$share/g/t/#", 1), 1));
    let mut publisher = broker.v5("p");
    for qos in [0, 1] {
        (0..90).for_each(|_| assert_eq!(publisher.publish("t/1", "job", qos), 0));
        let counts = workers.each_mut().map(|worker| read_payloads(worker).len());
        assert!(counts.iter().all(|count| (25..=35).contains(count)), "QoS {qos}: {counts:?}");
    }
}

/// Creates the only member that accepts jobs of 300 bytes. The member is either offline, or busy with a transient
/// session. In the second case, the group has no queue on disk.
fn create_member_for_large_jobs(broker: &Broker, is_offline: bool) -> (Connect, Option<(Client, u16)>) {
    if is_offline {
        return (create_offline_member(broker, "large"), None);
    }
    let connect = Connect::v5("large").receive_maximum(1).manual();
    let mut busy = connect.open(broker);
    busy.subscribe("$share/g/t/#", 1);
    broker.v5("p").publish("t/1", "long", 1);
    let id = busy.expect_payload("long").id;
    (connect, Some((busy, id)))
}

fn connect_member_for_small_jobs(broker: &Broker, id: &str) -> Client {
    let mut member = Connect::v5(id).prop(prop::maximum_packet_size(200)).manual().open(broker);
    member.subscribe("$share/g/t/#", 1);
    member
}

#[test]
fn jobs_waiting_for_one_member_do_not_block_idle_members() {
    let policies = [("drop_oldest", 10), ("drop_oldest", 9), ("drop_newest", 10), ("refuse", 10)];
    for ((overflow, waiting), is_offline) in policies.into_iter().flat_map(|policy| [(policy, true), (policy, false)]) {
        let overflow = format!("session.queue_overflow={overflow}");
        let broker = Broker::with(&["session.queue_messages=10", "session.transient_queue_messages=10", &overflow]);
        let (large, busy) = create_member_for_large_jobs(&broker, is_offline);
        // Connect more members than the dispatcher tries for one job.
        let mut idle: Vec<Client> =
            (0..80).map(|n| connect_member_for_small_jobs(&broker, &format!("small {n}"))).collect();
        let mut publisher = broker.v5("p");
        (0..waiting).for_each(|number| assert_eq!(publisher.publish("t/1", [number; 300], 1), 0));
        wait_until_idle(&broker);
        let jobs = publish_numbers(&mut publisher, "t/1", 0..80);
        assert_eq!(sorted(idle.iter_mut().map(|member| member.expect_publish().text()).collect()), jobs);
        let mut large = match busy {
            Some((mut busy, long)) => {
                busy.ack(PUBACK, long);
                busy
            }
            None => large.open(&broker),
        };
        large.auto_ack = true;
        (0..waiting)
            .for_each(|number| assert_eq!(large.expect_publish().payload, [number; 300], "{overflow}, {is_offline}"));
    }
}

#[test]
fn a_job_larger_than_the_queue_limit_goes_to_an_idle_member() {
    let broker = Broker::with(&["session.transient_queue_bytes=1KiB", "session.queue_overflow=refuse"]);
    let mut worker = Connect::v5("worker").receive_maximum(1).manual().open(&broker);
    worker.subscribe("$share/g/t/#", 1);
    worker.ping();
    let mut publisher = broker.v5("p");
    assert_eq!([1, 2].map(|job| publisher.publish("t/1", [job; 2_000], 1)), [0, 0x97]);
    assert_eq!(worker.expect_publish().payload, [1; 2_000]);
}

#[test]
fn returning_a_job_does_not_rescan_jobs_waiting_for_another_member() {
    let cost = |skipped: usize, is_offline: bool| {
        let broker = Broker::start();
        let _large = create_member_for_large_jobs(&broker, is_offline);
        let mut members: Vec<Client> =
            (0..20).map(|n| connect_member_for_small_jobs(&broker, &format!("small {n}"))).collect();
        let mut publisher = broker.v5("p");
        publish_numbers(&mut publisher, "t/1", 0..20);
        members.iter_mut().for_each(|member| drop(member.expect_publish()));
        assert_eq!(publish_all(&mut publisher, (0..skipped).map(|_| Publish::new("t/1", [7; 300]))), 0);
        wait_until_idle(&broker);
        let (mut last, before) = (members.remove(0), processor_time(broker.pid()));
        for member in members {
            member.disconnect();
            // Wait for a disk write, so that the broker handles the disconnects one at a time.
            publisher.retain("synced", "yes", 1);
        }
        (1..20).for_each(|_| drop(last.expect_publish()));
        processor_time(broker.pid()) - before
    };
    for is_offline in [true, false] {
        let (few, many) = (cost(100, is_offline), cost(30_000, is_offline));
        assert!(many < 2 * few + ms(150), "away {is_offline}: {few:?} beside few, {many:?} beside many");
    }
}

#[test]
fn a_job_for_an_offline_member_does_not_keep_qos_0_in_the_queue() {
    let broker = Broker::with(&["session.queue_qos0=true", "session.queue_messages=5"]);
    create_offline_member(&broker, "away");
    let mut publisher = broker.v5("p");
    publisher.publish("t/1", [7; 300], 1);
    publisher.publish("t/1", "queued", 0);
    publisher.retain("synced", "yes", 1);
    let mut small = connect_member_for_small_jobs(&broker, "small");
    small.expect_payload("queued");
    wait_until_idle(&broker);
    let burst = (0..50).flat_map(|number| Publish::new("t/1", number.to_string()).encode(5));
    publisher.send(&burst.collect::<Vec<u8>>());
    (0..50).for_each(|number| drop(small.expect_payload(number.to_string())));
}
