//! Tests whether the remote accepts messages other than the *suspect*, a message on which connections keep failing.
//!
//! The suspect is held back together with the later messages of its topic, which preserves their order. One other
//! message is sent. Its topic must not have failed such a test before, because the remote may refuse several topics.
//! Held messages are neither sent nor acknowledged, so this broker delivers them again on the next connection.

use crate::mqtt::splice::{PerBrokerBuffers, Splice, SpliceError};
use nightjar_base::fnv1a;
use nightjar_mqtt::{Frame, MAX_PACKET_SIZE, QoS, Version, decode_publish_from_server, frame};
use std::collections::HashSet;

/// The state of a connection that skips a suspected message and tests the remote with another one.
#[derive(Debug, Default)]
pub(crate) struct SuspectTrial {
    suspect_packet_id: u16,
    /// The suspected message's topic, once this broker has delivered that message.
    suspect_topic: Vec<u8>,
    /// Hashes of the topics that have failed earlier tests.
    failed_topics: HashSet<u64>,
    /// The packet identifier of the test message, and the hash of its topic.
    test_message: Option<(u16, u64)>,
    /// The PUBLISH packet to use as the test message if the queue has no untried topic. It is the first held message,
    /// or a message of a failed topic that is less than half as large.
    fallback_packet: Option<Vec<u8>>,
    /// The remote has acknowledged the test message.
    pub(crate) is_accepted: bool,
    /// What the connection has yet to withstand after the test message.
    pub(crate) network_test: Option<NetworkTest>,
}

/// The load that shows that the network has not caused the suspect's failures. One short message would also pass a
/// network that interrupts every long transfer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkTest {
    pub(crate) duration_ms: u64,
    pub(crate) bytes: usize,
}

impl SuspectTrial {
    pub(crate) fn new(suspect: u16, failed_topics: HashSet<u64>) -> Self {
        Self { suspect_packet_id: suspect, failed_topics, ..Self::default() }
    }

    /// The hash of the test message's topic.
    pub(crate) fn test_topic_hash(&self) -> Option<u64> {
        self.test_message.map(|(_, topic)| topic)
    }

    /// Whether no test message is available.
    pub(crate) fn lacks_test_message(&self) -> bool {
        self.test_message.is_none() && self.fallback_packet.is_none()
    }

    pub(super) fn record_acknowledged(&mut self, packet_id: u16) {
        self.is_accepted |= self.test_message.is_some_and(|(sent_id, _)| sent_id == packet_id);
    }
}

impl Splice {
    /// Returns whether an outgoing message is held back because this connection sends only one test message. Also
    /// selects the test message.
    pub(super) fn hold_back_for_trial(&mut self, frame: &Frame<'_>, bytes: &[u8]) -> Result<bool, SpliceError> {
        let Some(trial) = &mut self.suspect_trial else { return Ok(false) };
        let publish = decode_publish_from_server(frame, Version::V5).map_err(SpliceError::Local)?;
        if publish.qos == QoS::AtMostOnce {
            return Ok(false);
        }
        let topic = fnv1a(publish.topic);
        if publish.packet_id == trial.suspect_packet_id {
            trial.suspect_topic = publish.topic.to_vec();
        } else if trial.test_message.is_none()
            && publish.topic != trial.suspect_topic
            && !trial.failed_topics.contains(&topic)
        {
            trial.test_message = Some((publish.packet_id, topic));
            return Ok(false);
        } else if trial
            .fallback_packet
            .as_ref()
            .is_none_or(|fallback| trial.failed_topics.contains(&topic) && bytes.len() < fallback.len() / 2)
        {
            trial.fallback_packet = Some(bytes.to_vec());
        }
        Ok(true)
    }

    /// If no message of an untried topic was available, sends a held message as the test message.
    pub(crate) fn send_fallback_test_message(&mut self, out: &mut PerBrokerBuffers) -> Result<(), SpliceError> {
        let Some(trial) = self.suspect_trial.as_mut().filter(|trial| trial.test_message.is_none()) else {
            return Ok(());
        };
        let Some(bytes) = trial.fallback_packet.take() else { return Ok(()) };
        let Some(frame) = frame::peek(&bytes, MAX_PACKET_SIZE, Version::V5).map_err(SpliceError::Local)? else {
            return Ok(());
        };
        let publish = decode_publish_from_server(&frame, Version::V5).map_err(SpliceError::Local)?;
        trial.test_message = Some((publish.packet_id, fnv1a(publish.topic)));
        self.handle_outgoing_publish(&frame, out)
    }
}
