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

const SIZE: usize = 1_000;
/// Concurrent connections share their syncs, which a million sessions need to finish in minutes.
const MAX_CONCURRENCY: u32 = 1_500;
/// Generous, because a long stall is what this load measures and must not invalidate the run.
const TIMEOUT: Duration = Duration::from_secs(300);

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
        broker.place_clients(None)?;
        self.visit(broker, Action::SubscribeToBroadcast)?;
        let replaced = (self.setup == Setup::Replace).then(|| broker.reserve_follower()).transpose()?;
        let mut background = BackgroundTraffic::connect(broker, self.traffic, TIMEOUT)?;
        // This result is discarded: writing the new sessions must not count as a cost of the broadcast.
        background.measure(broker, "session", self.sessions, |broker| broker.wait_for_checkpoint())?;

        let mut parts = vec![background.measure(broker, "recipient", self.sessions, |broker| {
            self.publish(broker)?;
            broker.wait_for_checkpoint()
        })?];
        if let Some(node) = replaced {
            let part =
                background.measure(broker, "copied session", self.sessions, |broker| broker.replace_node(node))?;
            parts.push(part.after_replacement());
        }
        drop(background);

        let meter = Meter::start(broker);
        self.visit(broker, Action::CollectBroadcast { messages: self.messages, size: SIZE })?;
        parts.push(meter.stop_with_elapsed(broker, "resumed session", self.sessions.into()));
        Ok(parts)
    }

    pub(super) fn concurrency(self) -> u32 {
        self.sessions.min(MAX_CONCURRENCY)
    }

    fn visit(self, broker: &Instance, action: Action) -> Result<(), Fault> {
        let mut network = broker.network()?;
        network.timeout = TIMEOUT;
        // The lower client identifiers belong to the traffic.
        let first = self.traffic.subscribers();
        visits::run(&mut network, action, self.concurrency(), first..first + self.sessions).map(drop)
    }

    fn publish(self, broker: &Instance) -> Result<(), Fault> {
        let mut batch = Batch::connect(broker, 1, 1)?.with_timeout(TIMEOUT);
        for number in 0..self.messages {
            let head = Publish { topic: BROADCAST_TOPIC, qos: 1, retain: false, number };
            Stamp::untimed(0, number).publish(batch.next(0, head)?, head, SIZE);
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
        write!(formatter, "{nodes}{traffic}; {sessions} offline sessions get {messages} × {} KB{then}", SIZE / 1_000)
    }
}
