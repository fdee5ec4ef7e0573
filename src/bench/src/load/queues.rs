//! Persistent sessions that are away while messages come for them, and return.

use super::batch::Batch;
use super::clients::AT_ONCE;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::visits::{self, Errand};
use crate::broker::Instance;
use crate::client::packet::Publish;
use crate::fault::Fault;
use crate::units::count;
use std::fmt;
use std::time::Duration;

const SIZE: usize = 256;
const PUBLISHERS: u32 = 20;
const IN_FLIGHT: u32 = 50;
/// A broker may block publishers while it writes several hundred thousand sessions.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(crate) struct Queues {
    pub(crate) sessions: u32,
    /// For each session.
    pub(crate) messages: u32,
    pub(crate) interruption: Interruption,
}

/// What happens to the broker while the sessions are away. It is started again.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Interruption {
    None,
    Stop,
    Kill,
}

impl Queues {
    pub(super) fn run(self, broker: &mut Instance, settle: Duration) -> Result<Vec<Measurement>, Fault> {
        visits::forget_sessions(broker, self.sessions)?;
        let outcome = self.leave_and_return(broker, settle);
        let forgotten = visits::forget_sessions(broker, self.sessions);
        outcome.and_then(|parts| forgotten.map(|()| parts))
    }

    fn leave_and_return(self, broker: &mut Instance, settle: Duration) -> Result<Vec<Measurement>, Fault> {
        let messages = f64::from(self.sessions) * f64::from(self.messages);
        visits::run(&mut broker.network()?, Errand::Subscribe, AT_ONCE, 0..self.sessions)?;

        let mut batch = Batch::connect(broker, PUBLISHERS, IN_FLIGHT)?.with_timeout(BACKPRESSURE_TIMEOUT);
        let meter = Meter::start(broker);
        self.publish(&mut batch)?;
        // A crash must find out whether an acknowledged message is safe at once.
        let settle = if self.interruption == Interruption::Kill { Duration::ZERO } else { settle };
        let mut parts = vec![meter.stop_stored(broker, "queued message", messages, settle)];

        match self.interruption {
            Interruption::None => {}
            Interruption::Stop => broker.stop_nodes()?,
            Interruption::Kill => broker.kill_nodes(),
        }
        if self.interruption != Interruption::None {
            let meter = Meter::start_from_nothing(broker);
            broker.start_nodes()?;
            parts.push(meter.stop_done(broker, "message at the start", messages));
        }

        let (mut network, errand) = (broker.network()?, Errand::Collect { messages: self.messages, size: SIZE });
        let meter = Meter::start(broker);
        visits::run(&mut network, errand, AT_ONCE, 0..self.sessions)?;
        parts.push(meter.stop_done(broker, "collected message", messages));
        Ok(parts)
    }

    /// The messages of a session come from one publisher, so that they have an order.
    fn publish(self, batch: &mut Batch) -> Result<(), Fault> {
        let topics: Vec<String> = (0..self.sessions).map(visits::topic).collect();
        let mut published = [0; PUBLISHERS as usize];
        for number in 0..self.messages {
            for (session, topic) in (0..).zip(&topics) {
                let publisher = session % PUBLISHERS;
                let head = Publish { topic, qos: 1, retain: false, number: published[publisher as usize] };
                Stamp::untimed(session, number).publish(batch.next(publisher, head)?, head, SIZE);
                published[publisher as usize] += 1;
            }
        }
        batch.finish()
    }
}

impl fmt::Display for Queues {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = match self.interruption {
            Interruption::None => "",
            Interruption::Stop => " after a restart",
            Interruption::Kill => " after kill -9",
        };
        let (sessions, messages) = (count(self.sessions), count(self.messages));
        let they_return = if self.sessions == 1 { "session returns" } else { "sessions return" };
        write!(formatter, "{sessions} {they_return}{after}, each for {messages} × {SIZE} B, QoS 1")
    }
}
