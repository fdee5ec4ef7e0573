//! Short-lived connections, called visits: a client connects, performs one action, and disconnects.

use super::clients::{self, subscriber_client_id};
use super::latency::LatencyHistogram;
use super::ledger::Ledger;
use super::stamp::{self, Stamp};
use crate::broker::Instance;
use crate::client::packet::{self, Publish};
use crate::client::{Network, Packet};
use crate::fault::Fault;
use std::time::Instant;

/// What a short-lived client does between connecting and disconnecting.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// The client subscribes to its own topic, publishes to that topic at QoS 0, and receives the message.
    Echo,
    /// Creates a persistent session that is subscribed to the client's topic at QoS 1.
    Subscribe,
    /// Resumes the session that `Subscribe` created, and receives this many queued messages of this size.
    Collect { messages: u32, size: usize },
    /// Like `Subscribe`, but subscribes to [`BROADCAST_TOPIC`] instead of the client's own topic.
    SubscribeToBroadcast,
    /// Like `Collect`, for the broadcast messages that all sessions receive.
    CollectBroadcast { messages: u32, size: usize },
    /// Deletes the client's persistent session by connecting with Clean Session.
    DeleteSession,
}

pub(super) const BROADCAST_TOPIC: &str = "bench/broadcast";

pub(super) fn device_topic(device: u32) -> String {
    format!("bench/device/{device}")
}

/// A short-lived connection in progress.
struct Visit {
    device_number: u32,
    started_at: Instant,
    received_count: u32,
    is_done: bool,
}

/// Connects each of `devices`, performs `action` and disconnects, with `concurrency` connections at a time. Returns the
/// durations of the connections.
pub(super) fn run(
    network: &mut Network,
    action: Action,
    concurrency: u32,
    devices: impl Iterator<Item = u32>,
) -> Result<LatencyHistogram, Fault> {
    let mut devices = devices.fuse();
    let mut slots: Vec<Option<Visit>> = (0..concurrency).map(|_| None).collect();
    let (mut ledger, mut latencies, mut expected) = (Ledger::default(), LatencyHistogram::new(), 0);
    loop {
        for (client, slot) in (0..).zip(&mut slots) {
            if let Some(visit) = slot.take_if(|visit| visit.is_done) {
                network.disconnect(client)?;
                latencies.add(visit.started_at.elapsed());
            }
            if slot.is_none()
                && let Some(device) = devices.next()
            {
                *slot = Some(Visit {
                    device_number: device,
                    started_at: Instant::now(),
                    received_count: 0,
                    is_done: false,
                });
                let clean_session = matches!(action, Action::Echo | Action::DeleteSession);
                packet::write_connect(network.open(client)?, &subscriber_client_id(device), clean_session);
                expected += u64::from(action.expected_message_count());
            }
        }
        if slots.iter().all(Option::is_none) {
            return ledger.check_deliveries(expected, Ok(())).map(|()| latencies);
        }
        let wait_result = network.poll_with_silence_timeout(|client, received, reply| {
            let visit = slots[client as usize].as_mut().expect("a connected client has a slot");
            visit.handle_packet(action, received, reply, &mut ledger)
        });
        let wait_result = wait_result.and_then(|()| ledger.check_progress());
        if wait_result.is_err() {
            ledger.check_deliveries(expected, wait_result)?;
        }
    }
}

/// Deletes the sessions of the clients `0..count` if the broker is external. Calling this before a run removes the
/// sessions that an interrupted run left behind.
pub(super) fn delete_sessions(broker: &Instance, count: u32) -> Result<(), Fault> {
    if broker.is_external() {
        run(&mut broker.new_network()?, Action::DeleteSession, clients::MAX_CONCURRENT_HANDSHAKES, 0..count)?;
    }
    Ok(())
}

impl Action {
    fn expected_message_count(self) -> u32 {
        match self {
            Self::Echo => 1,
            Self::Collect { messages, .. } | Self::CollectBroadcast { messages, .. } => messages,
            Self::Subscribe | Self::SubscribeToBroadcast | Self::DeleteSession => 0,
        }
    }
}

impl Visit {
    fn handle_packet(
        &mut self,
        action: Action,
        received: Packet<'_>,
        reply: &mut Vec<u8>,
        ledger: &mut Ledger,
    ) -> Result<(), Fault> {
        match (action, received) {
            (Action::Echo, Packet::ConnAck { .. }) => {
                packet::write_subscribe(reply, &[device_topic(self.device_number)], 0)
            }
            (Action::Echo, Packet::SubAck) => {
                let head =
                    Publish { topic: &device_topic(self.device_number), qos: 0, retain: false, sequence_number: 0 };
                Stamp::untimed(self.device_number, 0).write_publish(reply, head, stamp::STAMP_BYTES);
            }
            (Action::Echo, Packet::Publish(message)) => {
                self.record_delivery(Stamp::parse_and_validate(message, 0, stamp::STAMP_BYTES)?, 1, ledger)?
            }

            (Action::Subscribe, Packet::ConnAck { .. }) => {
                packet::write_subscribe(reply, &[device_topic(self.device_number)], 1)
            }
            (Action::SubscribeToBroadcast, Packet::ConnAck { .. }) => {
                packet::write_subscribe(reply, &[BROADCAST_TOPIC.to_owned()], 1)
            }
            (Action::Subscribe | Action::SubscribeToBroadcast, Packet::SubAck)
            | (Action::DeleteSession, Packet::ConnAck { .. }) => self.is_done = true,

            (Action::Collect { .. } | Action::CollectBroadcast { .. }, Packet::ConnAck { session_present: true }) => {}
            (Action::Collect { .. } | Action::CollectBroadcast { .. }, Packet::ConnAck { session_present: false }) => {
                return Err(Fault::SessionLost);
            }
            (Action::Collect { messages, size }, Packet::Publish(message)) => {
                self.record_delivery(Stamp::parse_and_validate(message, 1, size)?, messages, ledger)?;
            }
            (Action::CollectBroadcast { messages, size }, Packet::Publish(message)) => {
                let stamp = Stamp::parse_and_validate(message, 1, size)?;
                if stamp.sequence_id != 0 {
                    return Err(Fault::UnexpectedMessage);
                }
                self.record_delivery(Stamp { sequence_id: self.device_number, ..stamp }, messages, ledger)?;
            }
            _ => return Err(Fault::UnexpectedMessage),
        }
        Ok(())
    }

    fn record_delivery(&mut self, stamp: Stamp, expected_count: u32, ledger: &mut Ledger) -> Result<(), Fault> {
        if stamp.sequence_id != self.device_number || stamp.sequence_number >= expected_count {
            return Err(Fault::UnexpectedMessage);
        }
        self.received_count +=
            u32::from(ledger.record_in_order(self.device_number, self.device_number, stamp.sequence_number));
        self.is_done = self.received_count == expected_count;
        Ok(())
    }
}
