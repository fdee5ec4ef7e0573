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
use crate::units::count;
use std::fmt;
use std::time::Duration;

const PAYLOAD_BYTES: usize = 1_000;
/// The maximum number of clients that connect at once. They share the broker's disk syncs, without which a million
/// sessions would not finish in minutes.
const MAX_CONCURRENCY: u32 = 1_500;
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
        let replaced = (self.setup == Setup::Replace).then(|| broker.reserve_follower()).transpose()?;
        let mut background = BackgroundTraffic::connect(broker, self.traffic, STALL_TIMEOUT)?;
        // Wait until the new sessions are checkpointed, and discard that measurement: it is not a cost of the
        // broadcast.
        background.measure(broker, "session", self.sessions, |broker| broker.wait_for_checkpoint())?;

        let mut parts = vec![background.measure(broker, "recipient", self.sessions, |broker| {
            self.publish(broker)?;
            broker.wait_for_checkpoint()
        })?];
        if let Some(node) = replaced {
            let part =
                background.measure(broker, "copied session", self.sessions, |broker| broker.replace_node(node))?;
            parts.push(part.without_node_totals());
        }
        drop(background);

        let meter = Meter::start(broker);
        self.run_for_each_session(broker, Action::CollectBroadcast { messages: self.messages, size: PAYLOAD_BYTES })?;
        parts.push(meter.stop_with_elapsed(broker, "resumed session", self.sessions.into()));
        Ok(parts)
    }

    pub(super) fn concurrency(self) -> u32 {
        self.sessions.min(MAX_CONCURRENCY)
    }

    fn run_for_each_session(self, broker: &Instance, action: Action) -> Result<(), Fault> {
        let mut network = broker.new_network()?;
        network.timeout = STALL_TIMEOUT;
        // Start after the client IDs that the background traffic's subscribers use.
        let first = self.traffic.subscriber_count();
        visits::run(&mut network, action, self.concurrency(), first..first + self.sessions).map(drop)
    }

    fn publish(self, broker: &Instance) -> Result<(), Fault> {
        let mut batch = Batch::connect(broker, 1, 1)?.with_timeout(STALL_TIMEOUT);
        for number in 0..self.messages {
            let head = Publish { topic: BROADCAST_TOPIC, qos: 1, retain: false, number };
            Stamp::untimed(0, number).publish(batch.wait_for_slot(0, head)?, head, PAYLOAD_BYTES);
        }
        batch.finish()
    }
}

impl fmt::Display for Broadcast {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setup, messages, traffic, .. } = *self;
        let nodes = if setup.is_cluster() { "three nodes: " } else { "" };
        let then = if setup == Setup::Replace { ", then a node is replaced" } else { "" };
        let sessions = count(self.sessions);
        write!(
            formatter,
            "{nodes}{traffic}; {sessions} offline sessions get {messages} × {} KB{then}",
            PAYLOAD_BYTES / 1_000
        )
    }
}
