//! Loads that record a stream and query it.

use super::background::BackgroundTraffic;
use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::visits::{self, Action};
use super::{Traffic, storage};
use crate::broker::Instance;
use crate::client::packet::Publish;
use crate::fault::Fault;
use crate::units::format_count;
use std::fmt;
use std::time::{Duration, Instant};

const PAYLOAD_BYTES: usize = 100;
const MAX_IN_FLIGHT: u32 = 1_000;
const SEEK_QUERY_COUNT: u32 = 200;
/// The number of messages to scan while other traffic runs, regardless of the stream's size.
const MESSAGES_TO_SCAN: u32 = 10_000_000;
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A query whose filter matches no message, so that the broker has to read the whole stream.
const SCAN_QUERY_PATH: &str = "/api/v1/stream-messages?filter=bench/history/none";

#[derive(Clone, Copy)]
pub(crate) enum History {
    /// A baseline without a stream: the messages are queued for an offline session.
    Queue { messages: u32 },
    /// A stream records the messages, and is then searched and scanned, also while other traffic runs.
    Stream { messages: u32, traffic: Traffic },
    /// A stream with a size limit receives four rounds of this many messages.
    Full { messages: u32 },
    /// The load of the `home-qos0` benchmark, recorded in a stream.
    Home,
}

impl History {
    pub(super) fn run(
        self,
        broker: &mut Instance,
        duration: Duration,
        settle: Duration,
    ) -> Result<Vec<Measurement>, Fault> {
        broker.measures_disk = true;
        match self {
            Self::Queue { messages } => {
                visits::run(&mut broker.new_network()?, Action::Subscribe, 1, 0..1)?;
                Ok(vec![measure_storing(broker, &visits::device_topic(0), "queued message", messages, settle)?])
            }
            Self::Stream { messages, traffic } => run_stream_load(broker, messages, traffic, settle),
            Self::Full { messages } => ["message, part 1", "message, part 2", "message, part 3", "message, part 4"]
                .into_iter()
                .map(|unit| measure_storing(broker, "bench/capped/0", unit, messages, settle))
                .collect(),
            Self::Home => storage::Storage::Home { qos: 0 }.run(broker, duration, settle),
        }
    }

    pub(super) fn scaled(self, times: impl Fn(u32) -> u32) -> Self {
        match self {
            Self::Queue { messages } => Self::Queue { messages: times(messages) },
            Self::Stream { messages, traffic } => Self::Stream { messages: times(messages), traffic },
            Self::Full { messages } => Self::Full { messages: times(messages) },
            Self::Home => self,
        }
    }
}

fn measure_storing(
    broker: &Instance,
    topic: &str,
    unit: &'static str,
    messages: u32,
    settle: Duration,
) -> Result<Measurement, Fault> {
    let (mut batch, meter) = (Batch::connect(broker, 1, MAX_IN_FLIGHT)?, Meter::start(broker));
    for number in 0..messages {
        let head = Publish { topic, qos: 1, retain: false, sequence_number: number };
        Stamp::untimed(0, number).write_publish(batch.wait_for_slot(0, head)?, head, PAYLOAD_BYTES);
    }
    batch.wait_until_all_acknowledged()?;
    Ok(meter.stop_after_settling(broker, unit, messages.into(), settle))
}

fn query_admin_api(broker: &Instance, path: &str) -> Result<String, Fault> {
    broker.query_admin_api(path).ok_or(Fault::Refused("a query"))
}

fn scan_stream(broker: &Instance) -> Result<(), Fault> {
    let mut response = query_admin_api(broker, SCAN_QUERY_PATH)?;
    while let Some((cursor, _)) = response.split_once(r#""next":""#).and_then(|(_, rest)| rest.split_once('"')) {
        response = query_admin_api(broker, &format!("{SCAN_QUERY_PATH}&cursor={cursor}"))?;
    }
    Ok(())
}

fn run_stream_load(
    broker: &mut Instance,
    messages: u32,
    traffic: Traffic,
    settle: Duration,
) -> Result<Vec<Measurement>, Fault> {
    let started_at = Instant::now();
    let recorded = measure_storing(broker, "bench/history/0", "recorded message", messages, settle)?;
    let recording = Duration::from_secs_f64(recorded.elapsed_seconds.unwrap_or_default());
    // Restart the broker, so that queries read the messages from disk, as they mostly do in production.
    broker.stop_nodes()?;
    broker.start_nodes()?;

    let meter = Meter::start(broker);
    for seek in 0..SEEK_QUERY_COUNT {
        let ago = started_at
            .elapsed()
            .saturating_sub(recording * (seek * 73 % SEEK_QUERY_COUNT) / (SEEK_QUERY_COUNT + 10))
            .as_millis();
        if !query_admin_api(broker, &format!("/api/v1/stream-messages?stream=history&from=-{ago}ms"))?
            .contains("\"offset\"")
        {
            return Err(Fault::Refused("to return recorded messages"));
        }
    }
    let seeks = meter.stop_with_elapsed(broker, "first page", SEEK_QUERY_COUNT.into());

    let meter = Meter::start(broker);
    scan_stream(broker)?;
    let scanned = meter.stop_with_elapsed(broker, "scanned message", messages.into());

    let (mut background, scans) =
        (BackgroundTraffic::connect(broker, traffic, STALL_TIMEOUT)?, MESSAGES_TO_SCAN.div_ceil(messages));
    let busy = background.measure_work(broker, "scan beside traffic", scans, |broker| {
        (0..scans).try_for_each(|_| scan_stream(broker))
    })?;
    let pause = Duration::from_secs_f64(busy.elapsed_seconds.unwrap_or_default());
    let idle = background.measure_work(broker, "pause beside traffic", 1, |_| {
        std::thread::sleep(pause);
        Ok(())
    })?;
    Ok(vec![recorded, seeks, scanned, busy, idle])
}

impl fmt::Display for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Queue { messages } => {
                write!(formatter, "an offline session gets {} × {PAYLOAD_BYTES} B", format_count(messages))
            }
            Self::Stream { messages, .. } => {
                write!(
                    formatter,
                    "a stream records {} × {PAYLOAD_BYTES} B, and is searched and scanned",
                    format_count(messages)
                )
            }
            Self::Full { messages } => {
                write!(formatter, "a stream of 64 MiB gets 4 × {} × {PAYLOAD_BYTES} B", format_count(messages))
            }
            Self::Home => write!(formatter, "{}, recorded in a stream", storage::Storage::Home { qos: 0 }),
        }
    }
}
