//! Stores retained messages, and reads them all with one wildcard.

use super::batch::Batch;
use super::clients;
use super::ledger::Ledger;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use crate::broker::Instance;
use crate::client::Packet;
use crate::client::packet::{self, Publish};
use crate::fault::Fault;
use std::time::Duration;

pub(super) const PAYLOAD_BYTES: usize = 64;
const MAX_IN_FLIGHT: u32 = 100;

pub(super) fn run(broker: &Instance, topics: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    let mut batch = Batch::connect(broker, 1, MAX_IN_FLIGHT)?;
    let meter = Meter::start(broker);
    publish_to_each_topic(&mut batch, topics, |out, head| {
        Stamp::untimed(0, head.sequence_number).write_publish(out, head, PAYLOAD_BYTES)
    })?;
    let storing = meter.stop_after_settling(broker, "stored topic", topics.into(), settle);

    let reading = measure_retained_delivery(broker, topics);
    if broker.is_external() {
        // A message with an empty payload removes the topic's retained message [MQTT-3.3.1-10].
        publish_to_each_topic(&mut batch, topics, |out, head| packet::write_publish(out, head, &[], 0, 0))?;
    }
    Ok(vec![storing, reading?])
}

fn publish_to_each_topic(
    batch: &mut Batch,
    topics: u32,
    write: impl Fn(&mut Vec<u8>, Publish<'_>),
) -> Result<(), Fault> {
    for number in 0..topics {
        let topic = format!("bench/retained/{}/{}/value", number / 1000, number % 1000);
        let head = Publish { topic: &topic, qos: 1, retain: true, sequence_number: number };
        write(batch.wait_for_slot(0, head)?, head);
    }
    batch.wait_until_all_acknowledged()
}

fn measure_retained_delivery(broker: &Instance, topics: u32) -> Result<Measurement, Fault> {
    /// The subscriber's client number. It differs from the publisher's, because the number is part of the client ID.
    const SUBSCRIBER_CLIENT_NUMBER: u32 = 1;
    let mut network = broker.new_network()?;
    clients::connect(&mut network, SUBSCRIBER_CLIENT_NUMBER..SUBSCRIBER_CLIENT_NUMBER + 1)?;

    let meter = Meter::start(broker);
    packet::write_subscribe(network.output_buffer(SUBSCRIBER_CLIENT_NUMBER), &["bench/retained/#".to_owned()], 0);
    let (mut ledger, mut wait_result) = (Ledger::default(), Ok(()));
    while wait_result.is_ok() && ledger.distinct_message_count < topics.into() {
        wait_result =
            network.poll_with_silence_timeout(|_, received, _| record_delivery(received, topics, &mut ledger));
        wait_result = wait_result.and_then(|()| ledger.check_progress());
    }
    let reading = meter.stop_with_elapsed(broker, "read topic", topics.into());
    wait_result = wait_result.and_then(|()| {
        network.poll_for_late_duplicates(|_, received, _| record_delivery(received, topics, &mut ledger))
    });
    ledger.check_deliveries(topics.into(), wait_result)?;
    Ok(reading)
}

fn record_delivery(received: Packet<'_>, topics: u32, ledger: &mut Ledger) -> Result<(), Fault> {
    match received {
        Packet::SubAck => {}
        Packet::Retained(message) => {
            let number = Some(Stamp::parse_and_validate(message, 0, PAYLOAD_BYTES)?.sequence_number)
                .filter(|number| *number < topics);
            ledger.record_arrival(0, number.ok_or(Fault::LeftoverRetained)?);
        }
        Packet::Publish(_) => return Err(Fault::MessageAltered("the flag RETAIN")),
        _ => return Err(Fault::UnexpectedMessage),
    }
    Ok(())
}
