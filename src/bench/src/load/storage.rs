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
use crate::units::format_count;
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{fmt, thread};

const MINUTE: Duration = Duration::from_secs(60);
/// The warm-up of `Storage::Warm`: long enough for the broker's journal to reach its full size under load.
const JOURNAL_WARM_UP: Duration = Duration::from_secs(15);
const BACKLOG_MESSAGE_SIZE: usize = 10_000;
const ABANDONED_SESSION_MESSAGE_SIZE: usize = 16;
const SENSOR_MESSAGE_SIZE: usize = 300;
const MAX_IN_FLIGHT: u32 = 100;
/// The size of the largest file system that `Storage::Refill` may fill.
pub(crate) const MAX_REFILL_BYTES: u64 = 1 << 30;
const HOME_TOPIC_COUNT: u32 = 2_000;
const HOME_MESSAGE_SIZE: usize = 300;
const HOME_MESSAGES_PER_SECOND: u32 = 5;

#[derive(Clone, Copy)]
pub(crate) enum Storage {
    /// A queue grows until the disk is full, and is then drained. This cycle runs three times.
    Refill,
    /// A backlog is stored and delivered. A minute later the broker restarts.
    Backlog { messages: u32 },
    /// The broker restarts twice while it stores a backlog of queued messages.
    Restarts { messages: u32 },
    /// In a cluster that stores a backlog, one follower is replaced by a node without data.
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
            Self::Refill => measure_disk_refills(broker),
            Self::Backlog { messages } => measure_backlog(broker, messages, settle),
            Self::Restarts { messages } => measure_restarts_with_backlog(broker, messages),
            Self::Snapshot { messages } => measure_follower_replacement(broker, messages, settle),
            Self::Abandoned { messages } => measure_abandoned_session(broker, messages, settle),
            Self::Home { qos } => measure_home_automation(broker, qos, duration.max(MINUTE), settle),
            Self::Warm(traffic) => {
                traffic.run(broker, JOURNAL_WARM_UP)?;
                Ok(vec![traffic.run(broker, duration.max(JOURNAL_WARM_UP))?])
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
pub(super) fn publish_to_offline_session(batch: &mut Batch, numbers: Range<u32>, size: usize) -> Result<(), Fault> {
    let topic = visits::device_topic(0);
    for number in numbers {
        let head = Publish { topic: &topic, qos: 1, retain: false, sequence_number: number };
        Stamp::untimed(0, number).write_publish(batch.wait_for_slot(0, head)?, head, size);
    }
    batch.wait_until_all_acknowledged()
}

fn measure_disk_refills(broker: &mut Instance) -> Result<Vec<Measurement>, Fault> {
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
            match publish_to_offline_session(&mut batch, sent - MAX_IN_FLIGHT..sent, BACKLOG_MESSAGE_SIZE) {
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

fn measure_backlog(broker: &mut Instance, messages: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    let meter = Meter::start(broker);
    publish_to_offline_session(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, BACKLOG_MESSAGE_SIZE)?;
    let stored = meter.stop_after_settling(broker, "queued message", messages.into(), settle);

    let meter = Meter::start(broker);
    run_single_client(broker, Action::Collect { messages, size: BACKLOG_MESSAGE_SIZE })?;
    let delivered = meter.stop_after_settling(broker, "delivered message", messages.into(), MINUTE);

    broker.stop_nodes()?;
    let meter = Meter::start_from_zero(broker);
    broker.start_nodes()?;
    Ok(vec![stored, delivered, meter.stop_after_settling(broker, "start", 1.0, Duration::from_secs(2))])
}

fn measure_restarts_with_backlog(broker: &mut Instance, messages: u32) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    publish_to_offline_session(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, SENSOR_MESSAGE_SIZE)?;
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

fn measure_follower_replacement(
    broker: &mut Instance,
    messages: u32,
    settle: Duration,
) -> Result<Vec<Measurement>, Fault> {
    let follower = broker.withhold_clients_from_follower()?;
    run_single_client(broker, Action::Subscribe)?;
    publish_to_offline_session(&mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?, 0..messages, SENSOR_MESSAGE_SIZE)?;
    thread::sleep(settle);
    let meter = Meter::start(broker);
    broker.replace_node(follower)?;
    let copied = meter.stop_after_settling(broker, "copied message", messages.into(), settle).without_node_totals();
    run_single_client(broker, Action::Collect { messages, size: SENSOR_MESSAGE_SIZE })?;
    Ok(vec![copied])
}

fn measure_abandoned_session(broker: &Instance, messages: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    run_single_client(broker, Action::Subscribe)?;
    let quarter = |unit| {
        let meter = Meter::start(broker);
        publish_to_offline_session(
            &mut Batch::connect(broker, 1, MAX_IN_FLIGHT)?,
            0..messages,
            ABANDONED_SESSION_MESSAGE_SIZE,
        )?;
        Ok(meter.stop_after_settling(broker, unit, messages.into(), settle))
    };
    ["message, part 1", "message, part 2", "message, part 3", "message, part 4"].into_iter().map(quarter).collect()
}

fn measure_home_automation(
    broker: &mut Instance,
    qos: u8,
    duration: Duration,
    settle: Duration,
) -> Result<Vec<Measurement>, Fault> {
    let mut home = Home { network: broker.new_network()?, qos, sent_count: 0 };
    clients::connect_and_subscribe(&mut home.network, 1, qos > 0, qos, |_| vec!["bench/home/#".to_owned()])?;
    clients::connect(&mut home.network, Home::PUBLISHER_CLIENT_NUMBER..Home::PUBLISHER_CLIENT_NUMBER + 1)?;
    (0..HOME_TOPIC_COUNT).try_for_each(|_| home.publish_and_await_delivery())?;
    thread::sleep(settle);

    let messages = duration.as_secs() as u32 * HOME_MESSAGES_PER_SECOND;
    let (meter, mut schedule) = (Meter::start(broker), Schedule::new(HOME_MESSAGES_PER_SECOND.into()));
    for _ in 0..messages {
        while schedule.take_due_client(Instant::now(), 1).is_none() {
            home.network.poll_once(|_, packet, _| Err(packet.unexpected_packet_fault()))?;
        }
        home.publish_and_await_delivery()?;
    }
    let steady = meter.stop(broker, "message", messages.into());

    // Measure the shutdown too: it writes the broker's deferred data, as a periodic checkpoint does.
    let meter = Meter::start(broker);
    broker.stop_nodes()?;
    Ok(vec![
        steady,
        Measurement {
            cpu_seconds_per_unit: None,
            resident_bytes: None,
            ..meter.stop_with_elapsed(broker, "stop", 1.0)
        },
    ])
}

/// A publisher and a subscriber of retained topics.
struct Home {
    network: Network,
    qos: u8,
    sent_count: u32,
}

impl Home {
    const PUBLISHER_CLIENT_NUMBER: u32 = 1;

    /// Publishes one message, and waits until it is delivered and acknowledged.
    fn publish_and_await_delivery(&mut self) -> Result<(), Fault> {
        // After the first pass, use a prime stride, so that topics are not updated in the order of their creation.
        let stride = if self.sent_count < HOME_TOPIC_COUNT { 1 } else { 733 };
        let topic = format!("bench/home/{}", self.sent_count * stride % HOME_TOPIC_COUNT);
        let (qos, stamp) = (self.qos, Stamp::untimed(0, self.sent_count));
        let head = Publish { topic: &topic, qos, retain: true, sequence_number: self.sent_count };
        stamp.write_publish(self.network.output_buffer(Self::PUBLISHER_CLIENT_NUMBER), head, HOME_MESSAGE_SIZE);
        self.sent_count += 1;
        let (mut is_delivered, mut is_acknowledged) = (false, qos == 0);
        while !(is_delivered && is_acknowledged) {
            self.network.poll_with_silence_timeout(|_, packet, _| {
                match packet {
                    Packet::Publish(message)
                        if Stamp::parse_and_validate(message, qos, HOME_MESSAGE_SIZE)? == stamp =>
                    {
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
                write!(
                    formatter,
                    "{} × 10 KB are queued and delivered; a restart a minute later",
                    format_count(messages)
                )
            }
            Self::Restarts { messages } => {
                write!(formatter, "two restarts with {} × {SENSOR_MESSAGE_SIZE} B queued", format_count(messages))
            }
            Self::Snapshot { messages } => {
                write!(
                    formatter,
                    "three nodes: one is replaced with {} × {SENSOR_MESSAGE_SIZE} B queued",
                    format_count(messages)
                )
            }
            Self::Abandoned { messages } => {
                write!(
                    formatter,
                    "an offline session gets 4 × {} × {ABANDONED_SESSION_MESSAGE_SIZE} B",
                    format_count(messages)
                )
            }
            Self::Home { qos } => {
                let topics = format_count(HOME_TOPIC_COUNT);
                write!(
                    formatter,
                    "{HOME_MESSAGES_PER_SECOND} retained messages/s on {topics} topics, {HOME_MESSAGE_SIZE} B, QoS {qos}"
                )
            }
            Self::Warm(traffic) => write!(formatter, "{traffic}; after {} s of warm-up", JOURNAL_WARM_UP.as_secs()),
        }
    }
}
