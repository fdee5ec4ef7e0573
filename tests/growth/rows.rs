//! The workloads that the growth test measures.

use crate::support::burst::{offline_subscriber, offline_subscribers, publish_all};
use crate::support::{Broker, Client, Connect, Packet, Publish, wire};
use crate::{Measurement, Workload};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        description: "Messages queued for one client, then delivered",
        smaller_size: 100_000,
        run_workload: fill_and_drain_queue,
    },
    Workload { description: "Queued messages at startup", smaller_size: 100_000, run_workload: restart_with_queue },
    Workload {
        description: "Persistent sessions, each created and sent a message while offline",
        smaller_size: 10_000,
        run_workload: create_sessions_with_messages,
    },
    Workload { description: "Sessions at startup", smaller_size: 10_000, run_workload: restart_with_sessions },
    Workload {
        description: "Retained messages, stored and sent to one client",
        smaller_size: 50_000,
        run_workload: retain_and_receive_messages,
    },
    Workload {
        description: "Filters of one session, and a message for each",
        smaller_size: 10_000,
        run_workload: publish_to_many_filters,
    },
    Workload {
        description: "Filters in one packet, subscribed twice and unsubscribed",
        smaller_size: 10_000,
        run_workload: subscribe_to_filters_in_one_packet,
    },
    Workload {
        description: "Filters in one SUBSCRIBE, each with a retained message",
        smaller_size: 2_000,
        run_workload: subscribe_to_filters_with_retained,
    },
    Workload {
        description: "Clients that receive the same 100 messages",
        smaller_size: 1_000,
        run_workload: fan_out_to_online_clients,
    },
    Workload {
        description: "Offline sessions that receive the same 100 messages",
        smaller_size: 1_000,
        run_workload: broadcast_to_offline_sessions,
    },
    Workload {
        description: "Bytes of a queued and a retained message for 25 sessions",
        smaller_size: 1_000_000,
        run_workload: deliver_large_message,
    },
    Workload {
        description: "Group members that leave together, with one message each",
        smaller_size: 1_000,
        run_workload: end_member_sessions,
    },
    Workload {
        description: "Messages for one group member, with equally many busy members",
        smaller_size: 500,
        run_workload: dispatch_beside_busy_members,
    },
    Workload {
        description: "Offline group members, with ten QoS 0 messages each on distinct topics",
        smaller_size: 1_000,
        run_workload: publish_to_offline_members,
    },
];

fn receive_messages(client: &mut Client, count: usize) {
    (0..count).for_each(|_| drop(client.expect_publish()));
}

fn publish_messages(broker: &Broker, messages: impl Iterator<Item = Publish>) {
    assert_eq!(publish_all(&mut broker.v5("publisher"), messages), 0);
}

/// Connects clients that subscribe at QoS 1, with keep alive disabled so that they never time out.
fn connect_subscribers(
    broker: &Broker,
    count: usize,
    filter: &str,
    connect: impl Fn(Connect) -> Connect,
) -> Vec<Client> {
    let subscriber = |number: usize| {
        let mut client = connect(Connect::v5(&format!("client-{number}")).keep_alive(0)).open(broker);
        assert_eq!(client.subscribe(filter, 1), 1);
        client
    };
    (0..count).map(subscriber).collect()
}

fn fill_queue(run: &Measurement, size: usize) -> Connect {
    let reader = offline_subscriber(&run.broker, "reader", "jobs");
    publish_messages(&run.broker, (0..size).map(|_| Publish::new("jobs", [7; 100])));
    run.wait_until_broker_idle();
    reader
}

fn fill_and_drain_queue(run: &mut Measurement, size: usize) {
    receive_messages(&mut fill_queue(run, size).open(&run.broker), size);
}

fn restart_with_queue(run: &mut Measurement, size: usize) {
    fill_queue(run, size);
    run.measure_restart();
}

fn create_sessions_with_messages(run: &mut Measurement, size: usize) {
    offline_subscribers(&run.broker, size, |number| format!("to/{number}"));
    publish_messages(&run.broker, (0..size).map(|number| Publish::new(&format!("to/{number}"), "x")));
}

fn restart_with_sessions(run: &mut Measurement, size: usize) {
    create_sessions_with_messages(run, size);
    run.measure_restart();
}

fn retain_messages(run: &Measurement, size: usize) {
    publish_messages(
        &run.broker,
        (0..size).map(|number| Publish::new(&format!("plant/{number}/value"), "21.5").retain()),
    );
}

fn retain_and_receive_messages(run: &mut Measurement, size: usize) {
    retain_messages(run, size);
    receive_messages(&mut connect_subscribers(&run.broker, 1, "plant/#", |connect| connect)[0], size);
}

fn filter_names(size: usize) -> Vec<String> {
    (0..size).map(|number| format!("plant/{number}/+")).collect()
}

fn subscribe_to_all(client: &mut Client, names: &[String]) {
    let filters: Vec<(&str, u8)> = names.iter().map(|name| (&name[..], 1)).collect();
    assert!(client.subscribe_many(&filters, &[]).iter().all(|&code| code == 1));
}

fn publish_to_many_filters(run: &mut Measurement, size: usize) {
    let mut reader = Connect::v5("reader").persistent().open(&run.broker);
    filter_names(size).chunks(500).for_each(|names| subscribe_to_all(&mut reader, names));
    publish_messages(&run.broker, (0..size).map(|number| Publish::new(&format!("plant/{number}/value"), "x")));
    receive_messages(&mut reader, size);
}

/// Retains a message first, so that each filter needs a retained lookup.
fn subscribe_to_filters_in_one_packet(run: &mut Measurement, size: usize) {
    let (mut reader, names) = (run.broker.v5("reader"), filter_names(size));
    reader.retain("other", "x", 1);
    subscribe_to_all(&mut reader, &names);
    subscribe_to_all(&mut reader, &names);
    let body = [0, 9, 0].into_iter().chain(names.iter().flat_map(|name| wire::field(name.as_bytes())));
    reader.send(&wire::packet(0xa2, &body.collect::<Vec<u8>>()));
    assert!(matches!(reader.recv(), Packet::Unsuback { .. }));
}

/// Uses a small window, so that most retained replays have to wait.
fn subscribe_to_filters_with_retained(run: &mut Measurement, size: usize) {
    retain_messages(run, size);
    run.start_measuring();
    let mut reader = Connect::v5("reader").receive_maximum(10).open(&run.broker);
    subscribe_to_all(&mut reader, &filter_names(size));
    receive_messages(&mut reader, size);
}

fn fan_out_to_online_clients(run: &mut Measurement, size: usize) {
    let mut readers = connect_subscribers(&run.broker, size, "all", |connect| connect);
    for _ in 0..5 {
        publish_messages(&run.broker, (0..20).map(|_| Publish::new("all", "x")));
        readers.iter_mut().for_each(|reader| receive_messages(reader, 20));
    }
}

fn broadcast_to_offline_sessions(run: &mut Measurement, size: usize) {
    offline_subscribers(&run.broker, size, |_| "all".to_owned());
    publish_messages(&run.broker, (0..100).map(|_| Publish::new("all", [7; 200])));
}

/// Sends the message to all readers at once, first from their queues and then as a retained message.
fn deliver_large_message(run: &mut Measurement, size: usize) {
    let broker = &run.broker;
    let readers: Vec<Connect> =
        (0..25).map(|number| offline_subscriber(broker, &format!("reader-{number}"), "large")).collect();
    broker.v5("publisher").retain("large", vec![7; size], 1);
    run.wait_until_broker_idle();
    let mut readers: Vec<Client> = readers.iter().map(|reader| reader.open(broker)).collect();
    for reader in &mut readers {
        assert_eq!(reader.expect_publish().payload.len(), size);
    }
    readers.iter_mut().for_each(|reader| assert_eq!(reader.subscribe("large", 1), 1));
    for reader in &mut readers {
        assert_eq!(reader.expect_publish().payload.len(), size);
    }
}

/// Connects members with persistent sessions, each with one unacknowledged job.
fn connect_members_with_a_job(run: &Measurement, size: usize) -> Vec<Client> {
    let connect = |connect: Connect| connect.persistent().manual().receive_maximum(1);
    let mut members = connect_subscribers(&run.broker, size, "$share/all/jobs", connect);
    publish_messages(&run.broker, (0..size).map(|_| Publish::new("jobs", "x")));
    members.iter_mut().for_each(|member| receive_messages(member, 1));
    members
}

fn end_member_sessions(run: &mut Measurement, size: usize) {
    for member in connect_members_with_a_job(run, size) {
        member.disconnect_with(0, &[wire::prop::session_expiry(0)]);
    }
}

fn dispatch_beside_busy_members(run: &mut Measurement, size: usize) {
    let _busy = connect_members_with_a_job(run, size);
    publish_messages(&run.broker, (0..size).map(|_| Publish::new("jobs", "x")));
    run.start_measuring();
    let mut worker = Connect::v5("worker").persistent().receive_maximum(1).open(&run.broker);
    worker.subscribe("$share/all/jobs", 1);
    receive_messages(&mut worker, size);
}

/// Publishes half of the messages while no member is online, and the rest while one is.
fn publish_to_offline_members(run: &mut Measurement, size: usize) {
    offline_subscribers(&run.broker, size, |_| "$share/all/jobs/+".to_owned());
    run.start_measuring();
    let mut publisher = run.broker.v5("publisher");
    let mut publish = |numbers: std::ops::Range<usize>| {
        let message = |number| Publish::new(&format!("jobs/{number}"), "x").encode(5);
        publisher.send(&numbers.flat_map(message).collect::<Vec<u8>>());
        publisher.ping();
    };
    publish(0..5 * size);
    let mut worker = connect_subscribers(&run.broker, 1, "$share/all/jobs/+", |connect| connect).remove(0);
    for first in (0..5 * size).step_by(1_000) {
        publish(first..first + 1_000);
        receive_messages(&mut worker, 1_000);
    }
}
