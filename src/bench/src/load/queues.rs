//! Queues messages for offline persistent sessions, then resumes the sessions and receives the messages.

use super::batch::Batch;
use super::clients::MAX_CONCURRENT_HANDSHAKES;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::visits::{self, Action};
use crate::broker::Instance;
use crate::client::packet::Publish;
use crate::fault::Fault;
use crate::units::format_count;
use std::fmt;
use std::time::Duration;

const PAYLOAD_BYTES: usize = 256;
const PUBLISHER_COUNT: u32 = 20;
const MAX_IN_FLIGHT: u32 = 50;
/// How long the broker may block publishers, which it may do while it writes several hundred thousand sessions to disk.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(crate) struct Queues {
    pub(crate) sessions: u32,
    /// The number of messages per session.
    pub(crate) messages_per_session: u32,
    pub(crate) interruption: Interruption,
}

/// How the broker is restarted while the sessions are offline.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Interruption {
    None,
    Stop,
    Kill,
}

impl Queues {
    pub(super) fn run(self, broker: &mut Instance, settle: Duration) -> Result<Vec<Measurement>, Fault> {
        visits::delete_sessions(broker, self.sessions)?;
        let outcome = self.queue_and_resume(broker, settle);
        let cleanup = visits::delete_sessions(broker, self.sessions);
        outcome.and_then(|parts| cleanup.map(|()| parts))
    }

    fn queue_and_resume(self, broker: &mut Instance, settle: Duration) -> Result<Vec<Measurement>, Fault> {
        let messages = f64::from(self.sessions) * f64::from(self.messages_per_session);
        visits::run(&mut broker.new_network()?, Action::Subscribe, MAX_CONCURRENT_HANDSHAKES, 0..self.sessions)?;

        let mut batch = Batch::connect(broker, PUBLISHER_COUNT, MAX_IN_FLIGHT)?.with_timeout(BACKPRESSURE_TIMEOUT);
        let meter = Meter::start(broker);
        self.publish_to_all_sessions(&mut batch)?;
        // Kill without a delay, to check that a message is durable as soon as it is acknowledged.
        let settle = if self.interruption == Interruption::Kill { Duration::ZERO } else { settle };
        let mut parts = vec![meter.stop_after_settling(broker, "queued message", messages, settle)];

        match self.interruption {
            Interruption::None => {}
            Interruption::Stop => broker.stop_nodes()?,
            Interruption::Kill => broker.kill_nodes(),
        }
        if self.interruption != Interruption::None {
            let meter = Meter::start_from_zero(broker);
            broker.start_nodes()?;
            parts.push(meter.stop_with_elapsed(broker, "message at the start", messages));
        }

        let (mut network, action) =
            (broker.new_network()?, Action::Collect { messages: self.messages_per_session, size: PAYLOAD_BYTES });
        let meter = Meter::start(broker);
        visits::run(&mut network, action, MAX_CONCURRENT_HANDSHAKES, 0..self.sessions)?;
        parts.push(meter.stop_with_elapsed(broker, "collected message", messages));
        Ok(parts)
    }

    /// Publishes all messages of a session through one publisher, so that their order is defined.
    fn publish_to_all_sessions(self, batch: &mut Batch) -> Result<(), Fault> {
        let topics: Vec<String> = (0..self.sessions).map(visits::device_topic).collect();
        let mut published = [0; PUBLISHER_COUNT as usize];
        for number in 0..self.messages_per_session {
            for (session, topic) in (0..).zip(&topics) {
                let publisher = session % PUBLISHER_COUNT;
                let head = Publish { topic, qos: 1, retain: false, sequence_number: published[publisher as usize] };
                Stamp::untimed(session, number).write_publish(
                    batch.wait_for_slot(publisher, head)?,
                    head,
                    PAYLOAD_BYTES,
                );
                published[publisher as usize] += 1;
            }
        }
        batch.wait_until_all_acknowledged()
    }
}

impl fmt::Display for Queues {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = match self.interruption {
            Interruption::None => "",
            Interruption::Stop => " after a restart",
            Interruption::Kill => " after kill -9",
        };
        let (sessions, messages) = (format_count(self.sessions), format_count(self.messages_per_session));
        let subject = if self.sessions == 1 { "session returns" } else { "sessions return" };
        write!(formatter, "{sessions} {subject}{after}, each for {messages} × {PAYLOAD_BYTES} B, QoS 1")
    }
}
