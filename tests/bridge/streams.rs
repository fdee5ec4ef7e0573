//! Numbered message streams through a bridge in both directions, with clients that reconnect after any failure, and the
//! checks on the result.

use crate::support::client::ack_bytes;
use crate::support::proxy::MessageKey;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Client, Connect, Packet, Publish, Read, WAIT_TIMEOUT, ms, secs, wait_until};
use std::collections::{HashMap, HashSet};
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A publisher slows down when this many of its messages have not arrived.
const MAX_UNDELIVERED_MESSAGES: u64 = 2_000;

pub(crate) fn number_from_env(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Messages with one topic and QoS, numbered from 0 without gaps in the order of their acknowledgement.
pub(crate) struct MessageStream {
    topic: String,
    qos: u8,
    /// The number of acknowledged messages.
    acknowledged_count: Mutex<u64>,
    /// The numbers that arrived at the other side, in order.
    arrived_numbers: Mutex<Vec<u64>>,
}

/// Connects to the first of these ports that accepts the client.
fn connect_to_any(connect: &Connect, ports: &[u16]) -> Option<Client> {
    ports.iter().find_map(|port| connect.try_open(*port, secs(5)))
}

/// Publishes through one of `ports` while `running` is set, and then until the last message is acknowledged. After a
/// disconnect, resends the unacknowledged message with the same session and packet identifier.
fn run_publisher(ports: &[u16], stream: &MessageStream, running: &AtomicBool, stopped: &AtomicBool) {
    let connect = Connect::v5(&format!("publishes {}", stream.topic)).persistent();
    let (mut next, is_retained) = (0, stream.topic.ends_with("kept"));
    // The packet identifier of the message in flight, and whether its PUBREC has arrived.
    let mut in_flight: Option<(u16, bool)> = None;
    while !stopped.load(Ordering::Relaxed) && (running.load(Ordering::Relaxed) || in_flight.is_some()) {
        let Some(mut client) = connect_to_any(&connect, ports) else {
            std::thread::sleep(ms(20));
            continue;
        };
        while running.load(Ordering::Relaxed) || in_flight.is_some() {
            let (id, received) = in_flight.unwrap_or_else(|| (client.fresh_id(), false));
            let is_retransmission = in_flight.is_some();
            in_flight = Some((id, received));
            if !received {
                let mut message = Publish::new(&stream.topic, next.to_string()).qos(stream.qos).id(id);
                (message.dup, message.retain) = (is_retransmission, is_retained);
                if !client.try_send(&message.encode(5)) || !wait_for_first_ack(&mut client, stream.qos, id) {
                    break;
                }
                if stream.qos == 2 {
                    in_flight = Some((id, true));
                }
            }
            if stream.qos == 2 && (!client.try_send(&ack_bytes(PUBREL, id)) || !wait_for_pubcomp(&mut client, id)) {
                break;
            }
            in_flight = None;
            next += 1;
            // Limit the backlog at mosquitto, which would use one packet identifier for two messages if it held more
            // messages than there are identifiers.
            let is_ahead =
                next > stream.arrived_numbers.lock().unwrap().last().unwrap_or(&0) + MAX_UNDELIVERED_MESSAGES;
            std::thread::sleep(ms(if is_retained || is_ahead { 50 } else { 1 }));
            *stream.acknowledged_count.lock().unwrap() = next;
        }
    }
}

fn wait_for_first_ack(client: &mut Client, qos: u8, id: u16) -> bool {
    wait_for_ack(client, if qos == 1 { PUBACK } else { PUBREC }, id)
}

fn wait_for_pubcomp(client: &mut Client, id: u16) -> bool {
    wait_for_ack(client, PUBCOMP, id)
}

/// Returns whether the acknowledgement arrives within five seconds and before the connection closes.
fn wait_for_ack(client: &mut Client, kind: u8, id: u16) -> bool {
    let begin = Instant::now();
    while begin.elapsed() < secs(5) {
        match client.read_packet(ms(500)) {
            Read::Packet(Packet::Ack { kind: k, id: i, .. }) if (k, i) == (kind, id) => return true,
            Read::Packet(_) | Read::Timeout => {}
            Read::Closed => return false,
        }
    }
    false
}

/// Receives and records messages on one of the `ports`, with a persistent session and manual acknowledgements.
fn run_subscriber(ports: &[u16], name: &str, streams: &[MessageStream], stopped: &AtomicBool) {
    let connect = Connect::v5(name).persistent().manual();
    // QoS 2 messages that await their PUBREL. Until then, a PUBLISH with the same identifier is a duplicate.
    let mut seen: HashMap<u16, u64> = HashMap::new();
    while !stopped.load(Ordering::Relaxed) {
        let Some(mut client) = connect_to_any(&connect, ports) else {
            std::thread::sleep(ms(20));
            continue;
        };
        if !client.resumed() {
            seen.clear();
            for stream in streams {
                client.send_subscribe(&[(&stream.topic, 2)], &[]);
            }
        }
        loop {
            match client.read_packet(ms(300)) {
                Read::Packet(Packet::Publish(message)) => {
                    if message.qos > 0 {
                        client.try_send(&ack_bytes(if message.qos == 1 { PUBACK } else { PUBREC }, message.id));
                    }
                    let Some(stream) = streams.iter().find(|stream| stream.topic == message.topic) else { continue };
                    let number: u64 = String::from_utf8_lossy(&message.payload).parse().unwrap();
                    if message.qos == 2 && seen.insert(message.id, number).is_some() {
                        continue;
                    }
                    stream.arrived_numbers.lock().unwrap().push(number);
                }
                Read::Packet(Packet::Ack { kind: PUBREL, id, .. }) => {
                    seen.remove(&id);
                    client.try_send(&ack_bytes(PUBCOMP, id));
                }
                Read::Packet(_) => {}
                Read::Timeout if stopped.load(Ordering::Relaxed) => return,
                Read::Timeout => {}
                Read::Closed => break,
            }
        }
    }
}

/// What a remote guarantees for its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryGuarantee {
    /// Every message arrives in order, and exactly once at QoS 2.
    InOrder,
    /// Every message arrives in any order, and exactly once at QoS 2.
    Unordered,
    /// Every message arrives at least once.
    AtLeastOnce,
    /// The remote may lose messages that it holds only in memory, even acknowledged ones.
    MayLose,
}

/// Checks that every acknowledged message that `is_due` selects has arrived.
pub(crate) fn check_acknowledged_arrived(stream: &MessageStream, is_due: impl Fn(&MessageKey) -> bool) {
    let arrived: HashSet<u64> = stream.arrived_numbers.lock().unwrap().iter().copied().collect();
    let acknowledged = *stream.acknowledged_count.lock().unwrap();
    let passed = |number: &u64| (stream.topic.clone(), number.to_string().into_bytes());
    let due: Vec<u64> = (0..acknowledged).filter(|number| is_due(&passed(number))).collect();
    let lost: Vec<&u64> = due.iter().filter(|number| !arrived.contains(number)).collect();
    println!("{}: {acknowledged} acknowledged, {} arrived, {} had to", stream.topic, arrived.len(), due.len());
    assert!(acknowledged > 0 && lost.is_empty(), "{}: the bridge has lost {lost:?}", stream.topic);
}

/// Checks that a stream meets `guarantee`. `republished` holds the messages that the proxy saw the remote send twice,
/// which may be duplicated.
pub(crate) fn check_guarantee(
    stream: &MessageStream,
    guarantee: DeliveryGuarantee,
    republished: &HashSet<(String, Vec<u8>)>,
) {
    let (acknowledged, arrived) = (*stream.acknowledged_count.lock().unwrap(), stream.arrived_numbers.lock().unwrap());
    let excused = |number: u64| republished.contains(&(stream.topic.clone(), number.to_string().into_bytes()));
    let repeated = republished.iter().filter(|(topic, _)| *topic == stream.topic).count();
    println!(
        "{}: {acknowledged} acknowledged, {} arrived, {repeated} published again by the remote after their release",
        stream.topic,
        arrived.len()
    );
    assert!(acknowledged > 0, "{}: nothing was acknowledged", stream.topic);
    let mut sorted = arrived.clone();
    if guarantee != DeliveryGuarantee::InOrder {
        sorted.sort_unstable();
    }
    let mut next = 0;
    for number in &sorted {
        // At QoS 1, duplicates are allowed but gaps are not.
        if *number < next && (stream.qos == 1 || guarantee == DeliveryGuarantee::AtLeastOnce || excused(*number)) {
            continue;
        }
        if *number != next {
            let place = arrived.iter().position(|at| at == number).unwrap_or(0);
            let later = arrived.iter().filter(|at| **at == next).count();
            panic!(
                "{}: expected {next}, which arrived {later} times, and not before {:?}",
                stream.topic,
                &arrived[place.saturating_sub(5)..arrived.len().min(place + 30)]
            );
        }
        next += 1;
    }
    assert!(next >= acknowledged, "{}: {acknowledged} were acknowledged, {next} arrived", stream.topic);
}

/// The message streams in both directions. Each direction has one at QoS 1, one at QoS 2, and one of retained values.
pub(crate) struct MessageStreams {
    pub(crate) outbound: [MessageStream; 2],
    pub(crate) inbound: [MessageStream; 2],
    retained: [MessageStream; 2],
}

impl MessageStreams {
    /// Runs the streams between the local and the remote ports, until `meanwhile` returns and all messages have
    /// arrived.
    pub(crate) fn run(local_ports: &[u16], remote_ports: &[u16], meanwhile: impl FnOnce()) -> Self {
        let stream = |topic: &str, qos| MessageStream {
            topic: topic.to_owned(),
            qos,
            acknowledged_count: Mutex::new(0),
            arrived_numbers: Mutex::default(),
        };
        let all = Self {
            outbound: [stream("out/1", 1), stream("out/2", 2)],
            inbound: [stream("in/1", 1), stream("in/2", 2)],
            retained: [stream("out/kept", 1), stream("in/kept", 1)],
        };
        let (running, stopped) = (&AtomicBool::new(true), &AtomicBool::new(false));
        std::thread::scope(|scope| {
            // Stop the clients even on a panic, because a thread scope waits for its threads.
            let _end = DropGuard::new((), |()| {
                running.store(false, Ordering::Relaxed);
                stopped.store(true, Ordering::Relaxed);
            });
            let mut publishers = Vec::new();
            for (from, to, streams, retained) in [
                (local_ports, remote_ports, &all.outbound, &all.retained[0]),
                (remote_ports, local_ports, &all.inbound, &all.retained[1]),
            ] {
                let mut client = Connect::v5("receives")
                    .persistent()
                    .try_open(to[0], WAIT_TIMEOUT)
                    .expect("the broker accepts the client");
                streams.iter().for_each(|stream| assert_eq!(client.subscribe(&stream.topic, 2), 2));
                client.disconnect();
                scope.spawn(move || run_subscriber(to, "receives", streams, stopped));
                for stream in streams.iter().chain([retained]) {
                    publishers.push(scope.spawn(move || run_publisher(from, stream, running, stopped)));
                }
            }
            meanwhile();
            running.store(false, Ordering::Relaxed);
            let has_arrived = |stream: &MessageStream| {
                let wanted = *stream.acknowledged_count.lock().unwrap();
                let arrived: HashSet<u64> = stream.arrived_numbers.lock().unwrap().iter().copied().collect();
                arrived.contains(&wanted.saturating_sub(1))
            };
            let is_over = || {
                publishers.iter().all(|thread| thread.is_finished())
                    && all.outbound.iter().chain(&all.inbound).all(has_arrived)
            };
            let count = || {
                all.outbound
                    .iter()
                    .chain(&all.inbound)
                    .map(|stream| stream.arrived_numbers.lock().unwrap().len())
                    .sum::<usize>()
            };
            // Wait until nothing arrives any more, because duplicates count too, and a loop would never stop.
            let (begin, mut last, mut last_at) = (Instant::now(), 0, Instant::now());
            while last_at.elapsed() < if is_over() { secs(1) } else { secs(30) } {
                assert!(begin.elapsed() < secs(600), "messages do not stop arriving");
                std::thread::sleep(ms(100));
                if std::mem::replace(&mut last, count()) != last {
                    last_at = Instant::now();
                }
            }
        });
        all
    }

    /// Checks that the last values become the retained ones at the brokers on these ports.
    #[track_caller]
    pub(crate) fn check_retained_values(&self, ports: &[u16]) {
        Self::check_retained(&self.retained, ports);
    }

    /// Like `check_retained_values`, but only for the values that are sent to the remote.
    #[track_caller]
    pub(crate) fn check_outbound_retained_values(&self, ports: &[u16]) {
        Self::check_retained(&self.retained[..1], ports);
    }

    #[track_caller]
    fn check_retained(retained: &[MessageStream], ports: &[u16]) {
        for (stream, port) in retained.iter().flat_map(|stream| ports.iter().map(move |port| (stream, *port))) {
            let last = (*stream.acknowledged_count.lock().unwrap() - 1).to_string();
            let mut seen = None;
            wait_until(&format!("{last} is retained on {} at {port}", stream.topic), 4 * WAIT_TIMEOUT, || {
                let mut client = Connect::v5("").try_open(port, WAIT_TIMEOUT).expect("the broker accepts the client");
                client.subscribe(&stream.topic, 0);
                let Read::Packet(Packet::Publish(message)) = client.read_packet(ms(500)) else { return false };
                let value = message.text().to_owned();
                if value != last && seen.as_ref() != Some(&value) {
                    println!("{} at {port}, of {ports:?}, has {value} in place of {last}", stream.topic);
                }
                *seen.insert(value) == last
            });
        }
    }
}
