//! Subscribes to many distinct filters, most with wildcards, and publishes one message for each.

use super::clients;
use super::ledger::Ledger;
use super::meter::{Measurement, Meter};
use super::stamp::{self, Stamp};
use crate::broker::Instance;
use crate::client::Packet;
use crate::client::packet::Publish;
use crate::fault::Fault;

pub(super) const FILTERS_PER_CLIENT: u32 = 100;
/// The maximum number of messages that are published but not yet delivered.
const MAX_IN_FLIGHT: u64 = 200;

/// Returns one of a client's filters, and a topic that matches only this filter.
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
    let (mut network, publisher, all) = (broker.new_network()?, count, count * FILTERS_PER_CLIENT);
    let filters = |client| (0..FILTERS_PER_CLIENT).map(|number| filter_and_topic(client, number).0).collect();
    let meter = Meter::start(broker);
    clients::connect_and_subscribe(&mut network, count, false, 0, filters)?;
    let subscribing = meter.stop_with_memory(broker, "filter", all.into());

    clients::connect(&mut network, publisher..publisher + 1)?;
    let meter = Meter::start(broker);
    let (mut ledger, mut wait_result, mut sent) = (Ledger::default(), Ok(()), 0);
    while wait_result.is_ok() && ledger.distinct_message_count < all.into() {
        while sent < all && u64::from(sent) < ledger.distinct_message_count + MAX_IN_FLIGHT {
            let (client, number) = (sent % count, sent / count);
            let head =
                Publish { topic: &filter_and_topic(client, number).1, qos: 0, retain: false, sequence_number: sent };
            Stamp::untimed(client, number).write_publish(network.output_buffer(publisher), head, stamp::STAMP_BYTES);
            sent += 1;
        }
        wait_result =
            network.poll_with_silence_timeout(|client, received, _| record_delivery(client, received, &mut ledger));
        wait_result = wait_result.and_then(|()| ledger.check_progress());
    }
    let publishing = meter.stop_with_elapsed(broker, "message", all.into());
    wait_result = wait_result.and_then(|()| {
        network.poll_for_late_duplicates(|client, received, _| record_delivery(client, received, &mut ledger))
    });
    ledger.check_deliveries(sent.into(), wait_result)?;
    Ok(vec![subscribing, publishing])
}

fn record_delivery(client: u32, received: Packet<'_>, ledger: &mut Ledger) -> Result<(), Fault> {
    let Packet::Publish(message) = received else { return Err(received.unexpected_packet_fault()) };
    let stamp = Stamp::parse_and_validate(message, 0, stamp::STAMP_BYTES)?;
    if stamp.sequence_id != client || stamp.sequence_number >= FILTERS_PER_CLIENT {
        return Err(Fault::UnexpectedMessage);
    }
    // Each message has its own topic, so MQTT guarantees no order among them.
    ledger.record_arrival(client, stamp.sequence_number);
    Ok(())
}
