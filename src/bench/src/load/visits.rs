//! Clients that connect, do one thing, and leave.

use super::clients::{self, subscriber_id};
use super::latency::Latencies;
use super::ledger::Ledger;
use super::stamp::{self, Stamp};
use crate::broker::Instance;
use crate::client::packet::{self, Publish};
use crate::client::{Network, Packet};
use crate::fault::Fault;
use std::time::Instant;

/// What each client does.
#[derive(Clone, Copy)]
pub(super) enum Errand {
    /// Subscribes to its topic, publishes to it at QoS 0, and gets the message.
    Echo,
    /// Leaves a persistent session that is subscribed to its topic at QoS 1.
    Subscribe,
    /// Finds that session, with so many messages of this size.
    Collect { messages: u32, size: usize },
    /// Like `Subscribe`, with [`BROADCAST_TOPIC`].
    SubscribeToBroadcast,
    /// Like `Collect`, for messages from source 0 that all sessions receive.
    CollectBroadcast { messages: u32, size: usize },
    /// Ends that session.
    Forget,
}

pub(super) const BROADCAST_TOPIC: &str = "bench/broadcast";

pub(super) fn topic(device: u32) -> String {
    format!("bench/device/{device}")
}

/// A visit that has begun.
struct Visit {
    device: u32,
    began: Instant,
    received: u32,
    is_done: bool,
}

/// Each of `devices` pays a visit, `at_once` at a time. Returns how long the visits took.
pub(super) fn run(
    network: &mut Network,
    errand: Errand,
    at_once: u32,
    devices: impl Iterator<Item = u32>,
) -> Result<Latencies, Fault> {
    let mut devices = devices.fuse();
    let mut seats: Vec<Option<Visit>> = (0..at_once).map(|_| None).collect();
    let (mut ledger, mut latencies, mut expected) = (Ledger::default(), Latencies::new(), 0);
    loop {
        for (client, seat) in (0..).zip(&mut seats) {
            if let Some(visit) = seat.take_if(|visit| visit.is_done) {
                network.disconnect(client)?;
                latencies.add(visit.began.elapsed());
            }
            if seat.is_none()
                && let Some(device) = devices.next()
            {
                *seat = Some(Visit { device, began: Instant::now(), received: 0, is_done: false });
                let clean_session = matches!(errand, Errand::Echo | Errand::Forget);
                packet::connect(network.open(client)?, &subscriber_id(device), clean_session);
                expected += u64::from(errand.messages());
            }
        }
        if seats.iter().all(Option::is_none) {
            return ledger.verdict(expected, Ok(())).map(|()| latencies);
        }
        let waited = network.wait(|client, received, reply| {
            let visit = seats[client as usize].as_mut().expect("a connected client has its seat");
            visit.go_on(errand, received, reply, &mut ledger)
        });
        let waited = waited.and_then(|()| ledger.check_progress());
        if waited.is_err() {
            ledger.verdict(expected, waited)?;
        }
    }
}

/// Ends the sessions of `0..count` at a broker that outlives the run: before it, what an interrupted run has left.
pub(super) fn forget_sessions(broker: &Instance, count: u32) -> Result<(), Fault> {
    if broker.outlives_the_run() {
        run(&mut broker.network()?, Errand::Forget, clients::AT_ONCE, 0..count)?;
    }
    Ok(())
}

impl Errand {
    fn messages(self) -> u32 {
        match self {
            Self::Echo => 1,
            Self::Collect { messages, .. } | Self::CollectBroadcast { messages, .. } => messages,
            Self::Subscribe | Self::SubscribeToBroadcast | Self::Forget => 0,
        }
    }
}

impl Visit {
    fn go_on(
        &mut self,
        errand: Errand,
        received: Packet<'_>,
        reply: &mut Vec<u8>,
        ledger: &mut Ledger,
    ) -> Result<(), Fault> {
        match (errand, received) {
            (Errand::Echo, Packet::ConnAck { .. }) => packet::subscribe(reply, &[topic(self.device)], 0),
            (Errand::Echo, Packet::SubAck) => {
                let head = Publish { topic: &topic(self.device), qos: 0, retain: false, number: 0 };
                Stamp::untimed(self.device, 0).publish(reply, head, stamp::SIZE);
            }
            (Errand::Echo, Packet::Publish(message)) => {
                self.receive(Stamp::read(message, 0, stamp::SIZE)?, 1, ledger)?
            }

            (Errand::Subscribe, Packet::ConnAck { .. }) => packet::subscribe(reply, &[topic(self.device)], 1),
            (Errand::SubscribeToBroadcast, Packet::ConnAck { .. }) => {
                packet::subscribe(reply, &[BROADCAST_TOPIC.to_owned()], 1)
            }
            (Errand::Subscribe | Errand::SubscribeToBroadcast, Packet::SubAck)
            | (Errand::Forget, Packet::ConnAck { .. }) => self.is_done = true,

            (Errand::Collect { .. } | Errand::CollectBroadcast { .. }, Packet::ConnAck { session_present: true }) => {}
            (Errand::Collect { .. } | Errand::CollectBroadcast { .. }, Packet::ConnAck { session_present: false }) => {
                return Err(Fault::SessionLost);
            }
            (Errand::Collect { messages, size }, Packet::Publish(message)) => {
                self.receive(Stamp::read(message, 1, size)?, messages, ledger)?;
            }
            (Errand::CollectBroadcast { messages, size }, Packet::Publish(message)) => {
                let stamp = Stamp::read(message, 1, size)?;
                if stamp.source != 0 {
                    return Err(Fault::Stray);
                }
                self.receive(Stamp { source: self.device, ..stamp }, messages, ledger)?;
            }
            _ => return Err(Fault::Stray),
        }
        Ok(())
    }

    fn receive(&mut self, stamp: Stamp, awaited: u32, ledger: &mut Ledger) -> Result<(), Fault> {
        if stamp.source != self.device || stamp.number >= awaited {
            return Err(Fault::Stray);
        }
        self.received += u32::from(ledger.record_in_order(self.device, self.device, stamp.number));
        self.is_done = self.received == awaited;
        Ok(())
    }
}
