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

pub(super) const SIZE: usize = 64;
const IN_FLIGHT: u32 = 100;

pub(super) fn run(broker: &Instance, topics: u32) -> Result<Vec<Measurement>, Fault> {
    let mut batch = Batch::connect(broker, 1, IN_FLIGHT)?;
    let meter = Meter::start(broker);
    publish(&mut batch, topics, |out, head| Stamp::untimed(0, head.number).publish(out, head, SIZE))?;
    let storing = meter.stop_kept(broker, "stored topic", topics.into());

    let reading = read(broker, topics);
    if broker.outlives_the_run() {
        // An empty message removes the retained one [MQTT-3.3.1-10].
        publish(&mut batch, topics, |out, head| packet::publish(out, head, &[], 0))?;
    }
    Ok(vec![storing, reading?])
}

fn publish(batch: &mut Batch, topics: u32, write: impl Fn(&mut Vec<u8>, Publish<'_>)) -> Result<(), Fault> {
    for number in 0..topics {
        let topic = format!("bench/retained/{}/{}/value", number / 1000, number % 1000);
        write(batch.next(0)?, Publish { topic: &topic, qos: 1, retain: true, number });
    }
    batch.finish()
}

fn read(broker: &Instance, topics: u32) -> Result<Measurement, Fault> {
    /// Not the publisher's number, which is in its client identifier.
    const READER: u32 = 1;
    let mut network = broker.network()?;
    clients::connect(&mut network, READER..READER + 1)?;

    let meter = Meter::start(broker);
    packet::subscribe(network.output(READER), &["bench/retained/#".to_owned()], 0);
    let (mut ledger, mut waited) = (Ledger::default(), Ok(()));
    while waited.is_ok() && ledger.arrived < topics.into() {
        waited = network.wait(|_, received, _| {
            let Packet::Publish { payload } = received else { return Ok(()) };
            let number = Some(Stamp::read(payload, SIZE)?.number).filter(|number| *number < topics);
            ledger.record(0, number.ok_or(Fault::Stray)?);
            Ok(())
        });
    }
    ledger.verdict(topics.into(), waited)?;
    Ok(meter.stop_done(broker, "read topic", topics.into()))
}
