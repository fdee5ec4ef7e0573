//! Loads that measure disk space and disk writes.

use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::schedule::Schedule;
use super::stamp::Stamp;
use super::visits::{self, Action};
use super::{Traffic, clients};
use crate::broker::Instance;
use crate::client::packet::Publish;
use crate::client::{Network, Packet};
use crate::fault::Fault;
use crate::units::count;
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{fmt, thread};

const MINUTE: Duration = Duration::from_secs(60);
/// The warm-up of `Storage::Warm`: long enough for the broker's journal to reach its full size under load.
const WARM_UP: Duration = Duration::from_secs(15);
const BACKLOG_MESSAGE_SIZE: usize = 10_000;
const ABANDONED_MESSAGE_SIZE: usize = 16;
const SENSOR_MESSAGE_SIZE: usize = 300;
const MAX_IN_FLIGHT: u32 = 100;
/// The size of the largest file system that `Storage::Refill` may fill.
pub(crate) const MAX_REFILL_BYTES: u64 = 1 << 30;
const HOME_TOPICS: u32 = 2_000;
const HOME_MESSAGE_SIZE: usize = 300;
const HOME_MESSAGES_PER_SECOND: u32 = 5;

#[derive(Clone, Copy)]
pub(crate) enum Storage {
    /// A queue fills the disk and is drained, three times.
    Refill,
    /// A backlog is stored and delivered. A minute later the broker restarts.
    Backlog { messages: u32 },
    /// The broker restarts twice with a backlog.
    Restarts { messages: u32 },
    /// An empty node replaces a follower of a cluster with a backlog.
    Snapshot { messages: u32 },
    /// An offline session that never reconnects receives four rounds of this many messages.
    Abandoned { messages: u32 },
    /// Home automation: a few retained messages per second. At QoS 1 the subscriber has a persistent session.
    Home { qos: u8 },
    /// Traffic after a long warm-up.
    Warm(Traffic),
}

impl Storage {
    pub(super) fn run(
        self,
        broker: &mut Instance,
        duration: Duration,
        settle: Duration,
    ) -> Result<Vec<Measurement>, Fault> {
        broker.measures_disk = true;
        match self {
            Self::Refill => run_refill(broker),
            Self::Backlog { messages } => run_backlog(broker, messages, settle),
            Self::Restarts { messages } => run_restarts(broker, messages),
            Self::Snapshot { messages } => run_snapshot(broker, messages, settle),
            Self::Abandoned { messages } => run_abandoned(broker, messages, settle),
            Self::Home { qos } => run_home(broker, qos, duration.max(MINUTE), settle),
            Self::Warm(traffic) => {
                traffic.run(broker, WARM_UP)?;
                Ok(vec![traffic.run(broker, duration.max(WARM_UP))?])
            }
        }
    }

    pub(super) fn scaled(self, times: impl Fn(u32) -> u32) -> Self {
        match self {
            Self::Backlog { messages } => Self::Backlog { messages: times(messages) },
            Self::Restarts { messages } => Self::Restarts { messages: times(messages) },
            Self::Snapshot { messages } => Self::Snapshot { messages: times(messages) },
            Self::Abandoned { messages } => Self::Abandoned { messages: times(messages) },
            Self::Warm(traffic) => Self::Warm(traffic.scaled(times)),
            Self::Refill | Self::Home { .. } => self,
        }
    }
}

fn run_single_client(broker: &Instance, action: Action) -> Result<(), Fault> {
    visits::run(&mut broker.new_network()?, action, 1, 0..1).map(drop)
}

/// Publishes messages for the offline session, and waits for their acknowledgements.
pub(super) fn enqueue(batch: &mut Batch, numbers: Range<u32>, size: usize) -> Result<(), Fault> {
    let topic = visits::topic(0);
    for number in numbers {
        let head = Publish { topic: &topic, qos: 1, retain: false, number };
        Stamp::untimed(0, number).publish(batch.wait_for_slot(0, head)?, head, size);
    }
    batch.finish()
}

fn run_refill(broker: &mut Instance) -> Result<Vec<Measurement>, Fault> {
    let mut parts = Vec::new();
    run_single_client(broker, Action::Subscribe)?;
    for unit in ["message of the first fill", "message of the second fill", "message of a fill after a restart"] {
        if parts.len() == 2 {
            broker.stop_nodes()?;
            broker.start_nodes()?;
        }
        let (mut batch, meter, mut sent) = (Batch::connect(broker, 1, MAX_IN_FLIGHT)?, Meter::start(broker), 0);
        // Limit the total size, because a broker that keeps its queues in memory never fills the disk.
        while u64::from(sent) * (BACKLOG_MESSAGE_SIZE as u64) < MAX_REFILL_BYTES {
            sent += MAX_IN_FLIGHT;
            match enqueue(&mut batch, sent - MAX_IN_FLIGHT..sent, BACKLOG_MESSAGE_SIZE) {
                Err(Fault::ResponseTimeout) => break,
                other => other?,
            }
        }
        parts.push(meter.stop_with_elapsed(broker, unit, sent.into()));
        // The publisher is still connected, so its last messages are accepted as soon as there is space.
        run_single_client(broker, Action::Collect { messages: sent, size: BACKLOG_MESSAGE_SIZE })?;
    }
    Ok(parts)
}

fn run_backlog(broker: &mut Instance, messages: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    let meter = Meter::start(broker);
    enqueue(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, BACKLOG_MESSAGE_SIZE)?;
    let stored = meter.stop_after_settling(broker, "queued message", messages.into(), settle);

    let meter = Meter::start(broker);
    run_single_client(broker, Action::Collect { messages, size: BACKLOG_MESSAGE_SIZE })?;
    let delivered = meter.stop_after_settling(broker, "delivered message", messages.into(), MINUTE);

    broker.stop_nodes()?;
    let meter = Meter::start_from_zero(broker);
    broker.start_nodes()?;
    Ok(vec![stored, delivered, meter.stop_after_settling(broker, "start", 1.0, Duration::from_secs(2))])
}

fn run_restarts(broker: &mut Instance, messages: u32) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    enqueue(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, SENSOR_MESSAGE_SIZE)?;
    let mut parts = Vec::new();
    for unit in ["message at the first start", "message at the second start"] {
        broker.stop_nodes()?;
        let meter = Meter::start_from_zero(broker);
        broker.start_nodes()?;
        parts.push(meter.stop_with_elapsed(broker, unit, messages.into()));
    }
    run_single_client(broker, Action::Collect { messages, size: SENSOR_MESSAGE_SIZE })?;
    Ok(parts)
}

fn run_snapshot(broker: &mut Instance, messages: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    let follower = broker.reserve_follower()?;
    run_single_client(broker, Action::Subscribe)?;
    enqueue(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, SENSOR_MESSAGE_SIZE)?;
    thread::sleep(settle);
    let meter = Meter::start(broker);
    broker.replace_node(follower)?;
    let copied = meter.stop_after_settling(broker, "copied message", messages.into(), settle).without_node_totals();
    run_single_client(broker, Action::Collect { messages, size: SENSOR_MESSAGE_SIZE })?;
    Ok(vec![copied])
}

fn run_abandoned(broker: &Instance, messages: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    let quarter = |unit| {
        let meter = Meter::start(broker);
        enqueue(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, ABANDONED_MESSAGE_SIZE)?;
        Ok(meter.stop_after_settling(broker, unit, messages.into(), settle))
    };
    ["message, part 1", "message, part 2", "message, part 3", "message, part 4"].into_iter().map(quarter).collect()
}

fn run_home(broker: &mut Instance, qos: u8, duration: Duration, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    let mut home = Home { network: broker.new_network()?, qos, sent_count: 0 };
    clients::subscribe(&mut home.network, 1, qos > 0, qos, |_| vec!["bench/home/#".to_owned()])?;
    clients::connect(&mut home.network, Home::PUBLISHER..Home::PUBLISHER + 1)?;
    (0..HOME_TOPICS).try_for_each(|_| home.publish())?;
    thread::sleep(settle);

    let messages = duration.as_secs() as u32 * HOME_MESSAGES_PER_SECOND;
    let (meter, mut schedule) = (Meter::start(broker), Schedule::new(HOME_MESSAGES_PER_SECOND.into()));
    for _ in 0..messages {
        while schedule.take_due_client(Instant::now(), 1).is_none() {
            home.network.poll_once(|_, packet, _| Err(packet.unexpected_fault()))?;
        }
        home.publish()?;
    }
    let steady = meter.stop(broker, "message", messages.into());

    // Measure the shutdown too: it writes the broker's deferred data, as a periodic checkpoint does.
    let meter = Meter::start(broker);
    broker.stop_nodes()?;
    Ok(vec![
        steady,
        Measurement { cpu_seconds_each: None, memory: None, ..meter.stop_with_elapsed(broker, "stop", 1.0) },
    ])
}

/// A publisher and a subscriber of retained topics.
struct Home {
    network: Network,
    qos: u8,
    sent_count: u32,
}

impl Home {
    const PUBLISHER: u32 = 1;

    /// Publishes one message, and waits until it is delivered and acknowledged.
    fn publish(&mut self) -> Result<(), Fault> {
        // After the first pass, use a prime stride, so that topics are not updated in the order of their creation.
        let stride = if self.sent_count < HOME_TOPICS { 1 } else { 733 };
        let topic = format!("bench/home/{}", self.sent_count * stride % HOME_TOPICS);
        let (qos, stamp) = (self.qos, Stamp::untimed(0, self.sent_count));
        let head = Publish { topic: &topic, qos, retain: true, number: self.sent_count };
        stamp.publish(self.network.output(Self::PUBLISHER), head, HOME_MESSAGE_SIZE);
        self.sent_count += 1;
        let (mut is_delivered, mut is_acknowledged) = (false, qos == 0);
        while !(is_delivered && is_acknowledged) {
            self.network.wait(|_, packet, _| {
                match packet {
                    Packet::Publish(message) if Stamp::read(message, qos, HOME_MESSAGE_SIZE)? == stamp => {
                        is_delivered = true;
                    }
                    Packet::Acknowledged { .. } => is_acknowledged = true,
                    _ => return Err(Fault::UnexpectedMessage),
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Refill => write!(formatter, "a queue of 10 KB messages fills the disk and is drained, three times"),
            Self::Backlog { messages } => {
                write!(formatter, "{} × 10 KB are queued and delivered; a restart a minute later", count(messages))
            }
            Self::Restarts { messages } => {
                write!(formatter, "two restarts with {} × {SENSOR_MESSAGE_SIZE} B queued", count(messages))
            }
            Self::Snapshot { messages } => {
                write!(
                    formatter,
                    "three nodes: one is replaced with {} × {SENSOR_MESSAGE_SIZE} B queued",
                    count(messages)
                )
            }
            Self::Abandoned { messages } => {
                write!(formatter, "an offline session gets 4 × {} × {ABANDONED_MESSAGE_SIZE} B", count(messages))
            }
            Self::Home { qos } => {
                let topics = count(HOME_TOPICS);
                write!(
                    formatter,
                    "{HOME_MESSAGES_PER_SECOND} retained messages/s on {topics} topics, {HOME_MESSAGE_SIZE} B, QoS {qos}"
                )
            }
            Self::Warm(traffic) => write!(formatter, "{traffic}; after {} s of warm-up", WARM_UP.as_secs()),
        }
    }
}
