//! Devices that connect, subscribe, publish and leave, one after the other.

use super::WARM_UP;
use super::meter::{Measurement, Meter};
use super::visits::{self, Errand};
use crate::broker::Instance;
use crate::fault::Fault;
use std::fmt;
use std::time::{Duration, Instant};

/// The TLS of each connection.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Handshake {
    None,
    Full,
    Resumed,
}

impl fmt::Display for Handshake {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::None => "",
            Self::Full => "; TLS, full handshakes",
            Self::Resumed => "; TLS, resumed sessions",
        })
    }
}

pub(super) fn run(
    broker: &Instance,
    at_once: u32,
    handshake: Handshake,
    duration: Duration,
) -> Result<Measurement, Fault> {
    let mut network = broker.network()?;
    if handshake == Handshake::Resumed {
        network.resume_tls();
    }
    // Each is another device, so that none takes over a connection that has not quite ended.
    let mut devices = 0..;
    // Each seat has its first visit here, and so its ticket.
    visits::run(&mut network, Errand::Echo, at_once, devices.by_ref().take(at_once as usize))?;
    visits::run(&mut network, Errand::Echo, at_once, during(WARM_UP, &mut devices))?;

    let (meter, resumed_before) = (Meter::start(broker), network.resumed);
    let latencies = visits::run(&mut network, Errand::Echo, at_once, during(duration, &mut devices))?;
    let measurement = meter.stop(broker, "visit", latencies.count() as f64).with(&latencies);
    if handshake == Handshake::Resumed && u64::from(network.resumed - resumed_before) < latencies.count() {
        return Err(Fault::NotResumed);
    }
    Ok(measurement)
}

fn during(duration: Duration, devices: impl Iterator<Item = u32>) -> impl Iterator<Item = u32> {
    let end = Instant::now() + duration;
    devices.take_while(move |_| Instant::now() < end)
}
