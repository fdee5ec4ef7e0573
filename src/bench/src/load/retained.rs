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

pub(super) const SIZE: usize = 64;
const IN_FLIGHT: u32 = 100;

pub(super) fn run(broker: &Instance, topics: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    let mut batch = Batch::connect(broker, 1, IN_FLIGHT)?;
    let meter = Meter::start(broker);
    publish(&mut batch, topics, |out, head| Stamp::untimed(0, head.number).publish(out, head, SIZE))?;
    let storing = meter.stop_after_settling(broker, "stored topic", topics.into(), settle);

    let reading = read(broker, topics);
    if broker.is_external() {
        // An empty message removes the retained one [MQTT-3.3.1-10].
        publish(&mut batch, topics, |out, head| packet::publish(out, head, &[], 0, 0))?;
    }
    Ok(vec![storing, reading?])
}

fn publish(batch: &mut Batch, topics: u32, write: impl Fn(&mut Vec<u8>, Publish<'_>)) -> Result<(), Fault> {
    for number in 0..topics {
        let topic = format!("bench/retained/{}/{}/value", number / 1000, number % 1000);
        let head = Publish { topic: &topic, qos: 1, retain: true, number };
        write(batch.next(0, head)?, head);
    }
    batch.finish()
}

fn read(broker: &Instance, topics: u32) -> Result<Measurement, Fault> {
    /// Differs from the publisher's client number, because the number is part of the client ID.
    const READER: u32 = 1;
    let mut network = broker.network()?;
    clients::connect(&mut network, READER..READER + 1)?;

    let meter = Meter::start(broker);
    packet::subscribe(network.output(READER), &["bench/retained/#".to_owned()], 0);
    let (mut ledger, mut wait_result) = (Ledger::default(), Ok(()));
    while wait_result.is_ok() && ledger.arrived < topics.into() {
        wait_result = network.wait(|_, received, _| receive(received, topics, &mut ledger));
        wait_result = wait_result.and_then(|()| ledger.check_progress());
    }
    let reading = meter.stop_with_elapsed(broker, "read topic", topics.into());
    wait_result = wait_result.and_then(|()| network.linger(|_, received, _| receive(received, topics, &mut ledger)));
    ledger.check_deliveries(topics.into(), wait_result)?;
    Ok(reading)
}

fn receive(received: Packet<'_>, topics: u32, ledger: &mut Ledger) -> Result<(), Fault> {
    match received {
        Packet::SubAck => {}
        Packet::Retained(message) => {
            let number = Some(Stamp::read(message, 0, SIZE)?.number).filter(|number| *number < topics);
            ledger.record(0, number.ok_or(Fault::LeftoverRetained)?);
        }
        Packet::Publish(_) => return Err(Fault::Changed("the flag RETAIN")),
        _ => return Err(Fault::UnexpectedMessage),
    }
    Ok(())
}
