//! Many different filters, most with wildcards, and a message for each.

use super::clients;
use super::ledger::Ledger;
use super::meter::{Measurement, Meter};
use super::stamp::{self, Stamp};
use crate::broker::Instance;
use crate::client::Packet;
use crate::client::packet::Publish;
use crate::fault::Fault;

/// Filters of each client.
pub(super) const EACH: u32 = 100;
/// Messages that are published and not yet delivered.
const IN_FLIGHT: u64 = 200;

/// A filter of a client, and a topic that matches no other.
fn filter_and_topic(client: u32, number: u32) -> (String, String) {
    let base = format!("{client}/f{number}");
    match number % 4 {
        0 => (format!("bench/{base}/x"), format!("bench/{base}/x")),
        1 => (format!("bench/{client}/+/y{number}"), format!("bench/{client}/any/y{number}")),
        2 => (format!("+/{base}/z"), format!("bench/{base}/z")),
        _ => (format!("bench/{base}/w/#"), format!("bench/{base}/w/deep/er")),
    }
}

pub(super) fn run(broker: &Instance, count: u32) -> Result<Vec<Measurement>, Fault> {
    let (mut network, publisher, all) = (broker.network()?, count, count * EACH);
    let filters = |client| (0..EACH).map(|number| filter_and_topic(client, number).0).collect();
    let meter = Meter::start(broker);
    clients::subscribe(&mut network, count, false, 0, filters)?;
    let subscribing = meter.stop_kept(broker, "filter", all.into());

    clients::connect(&mut network, publisher..publisher + 1)?;
    let meter = Meter::start(broker);
    let (mut ledger, mut waited, mut sent) = (Ledger::default(), Ok(()), 0);
    while waited.is_ok() && ledger.arrived < all.into() {
        while sent < all && u64::from(sent) < ledger.arrived + IN_FLIGHT {
            let (client, number) = (sent % count, sent / count);
            let head = Publish { topic: &filter_and_topic(client, number).1, qos: 0, retain: false, number: sent };
            Stamp::untimed(client, number).publish(network.output(publisher), head, stamp::SIZE);
            sent += 1;
        }
        waited = network.wait(|client, received, _| receive(client, received, &mut ledger));
        waited = waited.and_then(|()| ledger.check_progress());
    }
    let publishing = meter.stop_done(broker, "message", all.into());
    waited = waited.and_then(|()| network.linger(|client, received, _| receive(client, received, &mut ledger)));
    ledger.verdict(sent.into(), waited)?;
    Ok(vec![subscribing, publishing])
}

fn receive(client: u32, received: Packet<'_>, ledger: &mut Ledger) -> Result<(), Fault> {
    let Packet::Publish(message) = received else { return Err(received.unexpected()) };
    let stamp = Stamp::read(message, 0, stamp::SIZE)?;
    if stamp.source != client || stamp.number >= EACH {
        return Err(Fault::Stray);
    }
    // Each has a topic of its own, so there is no order among them.
    ledger.record(client, stamp.number);
    Ok(())
}
