//! Publishes a number of messages at QoS 1 that nobody waits for yet.

use super::clients;
use super::in_flight::InFlight;
use crate::broker::Instance;
use crate::client::Network;
use crate::client::packet::Publish;
use crate::fault::Fault;
use std::time::Duration;

/// Publishers that take turns.
pub(super) struct Batch {
    network: Network,
    /// For each publisher.
    in_flight: Vec<InFlight>,
    window: u32,
}

impl Batch {
    /// Each publisher has at most `window` messages in flight.
    pub(super) fn connect(broker: &Instance, publishers: u32, window: u32) -> Result<Self, Fault> {
        let mut network = broker.network()?;
        clients::connect(&mut network, 0..publishers)?;
        Ok(Self { network, in_flight: vec![InFlight::default(); publishers as usize], window })
    }

    /// Tolerates backpressure for this long.
    pub(super) fn with_timeout(mut self, timeout: Duration) -> Self {
        self.network.timeout = timeout;
        self
    }

    /// Waits until `publisher` may send the message with this head, and returns where it has to write it.
    pub(super) fn next(&mut self, publisher: u32, head: Publish<'_>) -> Result<&mut Vec<u8>, Fault> {
        while self.in_flight[publisher as usize].count == self.window {
            self.wait()?;
        }
        self.in_flight[publisher as usize].add(head);
        Ok(self.network.output(publisher))
    }

    /// Waits until all is acknowledged.
    pub(super) fn finish(&mut self) -> Result<(), Fault> {
        while self.in_flight.iter().any(|one| one.count > 0) {
            self.wait()?;
        }
        Ok(())
    }

    fn wait(&mut self) -> Result<(), Fault> {
        self.network.wait(|publisher, received, _| self.in_flight[publisher as usize].remove(&received, 1))
    }
}
