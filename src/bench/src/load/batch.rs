//! Publishes a fixed number of QoS 1 messages, without waiting for their delivery to subscribers.

use super::clients;
use super::in_flight::InFlight;
use crate::broker::Instance;
use crate::client::Network;
use crate::client::packet::Publish;
use crate::fault::Fault;
use std::time::Duration;

/// A set of publishers, each with a window of unacknowledged messages.
pub(super) struct Batch {
    network: Network,
    /// The unacknowledged messages of each publisher.
    in_flight: Vec<InFlight>,
    max_in_flight: u32,
}

impl Batch {
    /// Connects the publishers. Each will have at most `window` messages in flight.
    pub(super) fn connect(broker: &Instance, publishers: u32, window: u32) -> Result<Self, Fault> {
        let mut network = broker.new_network()?;
        clients::connect(&mut network, 0..publishers)?;
        Ok(Self { network, in_flight: vec![InFlight::default(); publishers as usize], max_in_flight: window })
    }

    /// Sets how long the broker may withhold acknowledgements before the run fails.
    pub(super) fn with_timeout(mut self, timeout: Duration) -> Self {
        self.network.silence_timeout = timeout;
        self
    }

    /// Waits for room in the window of `publisher`, and returns the buffer to which the caller must write the message.
    pub(super) fn wait_for_slot(&mut self, publisher: u32, head: Publish<'_>) -> Result<&mut Vec<u8>, Fault> {
        while self.in_flight[publisher as usize].count == self.max_in_flight {
            self.poll_acknowledgements()?;
        }
        self.in_flight[publisher as usize].add(head);
        Ok(self.network.output_buffer(publisher))
    }

    /// Waits until all messages are acknowledged.
    pub(super) fn wait_until_all_acknowledged(&mut self) -> Result<(), Fault> {
        while self.in_flight.iter().any(|one| one.count > 0) {
            self.poll_acknowledgements()?;
        }
        Ok(())
    }

    fn poll_acknowledgements(&mut self) -> Result<(), Fault> {
        self.network
            .poll_with_silence_timeout(|publisher, received, _| self.in_flight[publisher as usize].remove(&received, 1))
    }
}
