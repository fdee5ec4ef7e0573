//! Measures how long other publishers wait during a broadcast to offline sessions, and while a node is replaced.

use super::batch::Batch;
use super::bystanders::Bystanders;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::traffic::Traffic;
use super::visits::{self, BROADCAST_TOPIC, Errand};
use crate::broker::{Instance, Setup};
use crate::client::packet::Publish;
use crate::fault::Fault;
use crate::units::count;
use std::fmt;
use std::time::Duration;

const SIZE: usize = 1_000;
/// Concurrent connections share their syncs, which a million sessions need to finish in minutes.
const MAX_AT_ONCE: u32 = 1_500;
/// A long stall is the result of this load, and must not void it.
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
        self.visit(broker, Errand::SubscribeToBroadcast)?;
        let replaced = (self.setup == Setup::Replace).then(|| broker.reserve_follower()).transpose()?;
        let mut bystanders = Bystanders::connect(broker, self.traffic, TIMEOUT)?;
        // This result is discarded: writing the new sessions must not count as a cost of the broadcast.
        bystanders.measure(broker, "session", self.sessions, |broker| broker.wait_for_checkpoint())?;

        let mut parts = vec![bystanders.measure(broker, "recipient", self.sessions, |broker| {
            self.publish(broker)?;
            broker.wait_for_checkpoint()
        })?];
        if let Some(node) = replaced {
            let part =
                bystanders.measure(broker, "copied session", self.sessions, |broker| broker.replace_node(node))?;
            parts.push(part.after_replacement());
        }
        drop(bystanders);

        let meter = Meter::start(broker);
        self.visit(broker, Errand::CollectBroadcast { messages: self.messages, size: SIZE })?;
        parts.push(meter.stop_done(broker, "resumed session", self.sessions.into()));
        Ok(parts)
    }

    pub(super) fn at_once(self) -> u32 {
        self.sessions.min(MAX_AT_ONCE)
    }

    fn visit(self, broker: &Instance, errand: Errand) -> Result<(), Fault> {
        let mut network = broker.network()?;
        network.timeout = TIMEOUT;
        // The lower client identifiers belong to the traffic.
        let first = self.traffic.subscribers();
        visits::run(&mut network, errand, self.at_once(), first..first + self.sessions).map(drop)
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
