//! Measures how long other publishers wait during a broadcast to offline sessions, and while a node is replaced.

use super::background::BackgroundTraffic;
use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::traffic::Traffic;
use super::visits::{self, Action, BROADCAST_TOPIC};
use crate::broker::{Instance, Setup};
use crate::client::packet::Publish;
use crate::fault::Fault;
use crate::units::format_count;
use std::fmt;
use std::time::Duration;

const PAYLOAD_BYTES: usize = 1_000;
/// The maximum number of clients that connect at once. Concurrent clients share the broker's disk syncs. Without that
/// sharing, a million sessions could not be created in minutes.
const MAX_CONCURRENT_CONNECTIONS: u32 = 1_500;
/// How long the broker may stay silent. It is generous, because this load measures stalls, which must not invalidate
/// the run.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
pub(crate) struct Broadcast {
    /// With [`Setup::Replace`], a node is replaced after the broadcast.
    pub(crate) setup: Setup,
    pub(crate) sessions: u32,
    pub(crate) messages: u32,
    pub(crate) traffic: Traffic,
}

impl Broadcast {
    pub(super) fn run(self, broker: &mut Instance) -> Result<Vec<Measurement>, Fault> {
        broker.measures_disk = true;
        broker.direct_clients_to(None)?;
        self.run_for_each_session(broker, Action::SubscribeToBroadcast)?;
        let replaced = (self.setup == Setup::Replace).then(|| broker.withhold_clients_from_follower()).transpose()?;
        let mut background = BackgroundTraffic::connect(broker, self.traffic, STALL_TIMEOUT)?;
        // Wait until the new sessions are checkpointed, and discard that measurement: it is not a cost of the
        // broadcast.
        background.measure_work(broker, "session", self.sessions, |broker| broker.wait_for_checkpoint())?;

        let mut parts = vec![background.measure_work(broker, "recipient", self.sessions, |broker| {
            self.publish_broadcasts(broker)?;
            broker.wait_for_checkpoint()
        })?];
        if let Some(node) = replaced {
            let part =
                background.measure_work(broker, "copied session", self.sessions, |broker| broker.replace_node(node))?;
            parts.push(part.without_node_totals());
        }
        drop(background);

        let meter = Meter::start(broker);
        self.run_for_each_session(broker, Action::CollectBroadcast { messages: self.messages, size: PAYLOAD_BYTES })?;
        parts.push(meter.stop_with_elapsed(broker, "resumed session", self.sessions.into()));
        Ok(parts)
    }

    pub(super) fn concurrent_connections(self) -> u32 {
        self.sessions.min(MAX_CONCURRENT_CONNECTIONS)
    }

    fn run_for_each_session(self, broker: &Instance, action: Action) -> Result<(), Fault> {
        let mut network = broker.new_network()?;
        network.silence_timeout = STALL_TIMEOUT;
        // Start after the client IDs that the background traffic's subscribers use.
        let first = self.traffic.subscriber_count();
        visits::run(&mut network, action, self.concurrent_connections(), first..first + self.sessions).map(drop)
    }

    fn publish_broadcasts(self, broker: &Instance) -> Result<(), Fault> {
        let mut batch = Batch::connect(broker, 1, 1)?.with_timeout(STALL_TIMEOUT);
        for number in 0..self.messages {
            let head = Publish { topic: BROADCAST_TOPIC, qos: 1, retain: false, sequence_number: number };
            Stamp::untimed(0, number).write_publish(batch.wait_for_slot(0, head)?, head, PAYLOAD_BYTES);
        }
        batch.wait_until_all_acknowledged()
    }
}

impl fmt::Display for Broadcast {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setup, messages, traffic, .. } = *self;
        let nodes = if setup.is_cluster() { "three nodes: " } else { "" };
        let then = if setup == Setup::Replace { ", then a node is replaced" } else { "" };
        let sessions = format_count(self.sessions);
        write!(
            formatter,
            "{nodes}{traffic}; {sessions} offline sessions get {messages} × {} KB{then}",
            PAYLOAD_BYTES / 1_000
        )
    }
}
