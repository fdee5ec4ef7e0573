//! Connection churn: a stream of devices that each connect, subscribe, publish and disconnect.

use super::WARM_UP;
use super::meter::{Measurement, Meter};
use super::visits::{self, Action};
use crate::broker::Instance;
use crate::fault::Fault;
use std::fmt;
use std::time::{Duration, Instant};

/// The TLS handshake that each connection performs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TlsHandshake {
    None,
    Full,
    Resumed,
}

impl fmt::Display for TlsHandshake {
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
    concurrency: u32,
    handshake: TlsHandshake,
    duration: Duration,
) -> Result<Measurement, Fault> {
    let mut network = broker.new_network()?;
    if handshake == TlsHandshake::Resumed {
        network.enable_tls_resumption();
    }
    // Each connection uses a new client ID, so that it never takes over a connection that is still closing.
    let mut devices = 0..;
    // Connect once from each of the `concurrency` clients first, so that each has a TLS session ticket.
    visits::run(&mut network, Action::Echo, concurrency, devices.by_ref().take(concurrency as usize))?;
    visits::run(&mut network, Action::Echo, concurrency, take_for_duration(WARM_UP, &mut devices))?;

    let (meter, resumed_before) = (Meter::start(broker), network.resumed_tls_count);
    let latencies = visits::run(&mut network, Action::Echo, concurrency, take_for_duration(duration, &mut devices))?;
    let measurement = meter.stop(broker, "visit", latencies.count() as f64).with_latencies(&latencies);
    if handshake == TlsHandshake::Resumed && u64::from(network.resumed_tls_count - resumed_before) < latencies.count() {
        return Err(Fault::NotResumed);
    }
    Ok(measurement)
}

fn take_for_duration(duration: Duration, devices: impl Iterator<Item = u32>) -> impl Iterator<Item = u32> {
    let end = Instant::now() + duration;
    devices.take_while(move |_| Instant::now() < end)
}
