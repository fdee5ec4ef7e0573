//! Many connections that do nothing but ping.

use super::clients;
use super::latency::LatencyHistogram;
use super::meter::{Measurement, Meter};
use super::schedule::Schedule;
use crate::broker::Instance;
use crate::client::{Packet, packet};
use crate::fault::Fault;
use std::time::{Duration, Instant};

/// The seconds between a client's pings. The interval is below the response timeout, so that a run with one client does
/// not time out.
pub(super) const PING_INTERVAL_SECONDS: u32 = 10;

pub(super) fn run(broker: &Instance, count: u32, duration: Duration) -> Result<Vec<Measurement>, Fault> {
    let mut network = broker.new_network()?;
    let meter = Meter::start(broker);
    clients::connect(&mut network, 0..count)?;
    let connecting = meter.stop_with_memory(broker, "connect", count.into());

    let meter = Meter::start(broker);
    let (mut schedule, end) =
        (Schedule::new(f64::from(count) / f64::from(PING_INTERVAL_SECONDS)), Instant::now() + duration);
    let (mut sent_at, mut unanswered, mut latencies) = (vec![None; count as usize], 0, LatencyHistogram::new());
    while unanswered > 0 || Instant::now() < end {
        let now = Instant::now();
        while let Some(client) = schedule.take_due_client(now.min(end), count) {
            if sent_at[client as usize].replace(now).is_some() {
                return Err(Fault::RateNotMet);
            }
            network.output_buffer(client).extend(packet::PINGREQ);
            unanswered += 1;
        }
        if now < end {
            network.wake_at(schedule.next_due_at())?;
        }
        network.poll_with_silence_timeout(|client, received, _| {
            let sent = sent_at[client as usize].take().filter(|_| received == Packet::PingResp);
            latencies.add(sent.ok_or(Fault::UnexpectedMessage)?.elapsed());
            unanswered -= 1;
            Ok(())
        })?;
    }
    Ok(vec![connecting, meter.stop(broker, "ping", latencies.count() as f64).with_latencies(&latencies)])
}
