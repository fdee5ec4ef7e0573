//! Publishes a number of messages at QoS 1 that nobody waits for yet.

use super::clients;
use crate::broker::Instance;
use crate::client::{Network, Packet};
use crate::fault::Fault;

/// Publishers that take turns.
pub(super) struct Batch {
    network: Network,
    /// For each publisher.
    in_flight: Vec<u32>,
    window: u32,
}

impl Batch {
    /// Each publisher has at most `window` messages in flight.
    pub(super) fn connect(broker: &Instance, publishers: u32, window: u32) -> Result<Self, Fault> {
        let mut network = broker.network()?;
        clients::connect(&mut network, 0..publishers)?;
        Ok(Self { network, in_flight: vec![0; publishers as usize], window })
    }

    /// Waits until `publisher` may send another message, and returns where it has to write it.
    pub(super) fn next(&mut self, publisher: u32) -> Result<&mut Vec<u8>, Fault> {
        while self.in_flight[publisher as usize] == self.window {
            self.wait()?;
        }
        self.in_flight[publisher as usize] += 1;
        Ok(self.network.output(publisher))
    }

    /// Waits until all is acknowledged.
    pub(super) fn finish(&mut self) -> Result<(), Fault> {
        while self.in_flight.iter().any(|&count| count > 0) {
            self.wait()?;
        }
        Ok(())
    }

    fn wait(&mut self) -> Result<(), Fault> {
        self.network.wait(|publisher, received, _| {
            let in_flight = &mut self.in_flight[publisher as usize];
            *in_flight = in_flight.checked_sub(1).filter(|_| received == Packet::Acknowledged).ok_or(Fault::Stray)?;
            Ok(())
        })
    }
}
