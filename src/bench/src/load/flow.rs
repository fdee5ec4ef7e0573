//! Traffic while it runs: who may send, and what has arrived.

use super::in_flight::InFlight;
use super::latency::Latencies;
use super::ledger::Ledger;
use super::meter::Meter;
use super::schedule::Schedule;
use super::shape;
use super::stamp::{self, Stamp};
use super::traffic::{Pace, Traffic};
use crate::broker::Instance;
use crate::client::packet::Publish;
use crate::client::{Network, Packet};
use crate::fault::Fault;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A publisher with a rate does not wait for acknowledgements, but it needs a free packet identifier.
const MOST_IN_FLIGHT: u32 = u16::MAX as u32;
/// How much longer than planned it waits for a first message.
const OVERTIME: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Publisher {
    topic: String,
    sent: u32,
    in_flight: InFlight,
    /// When the messages in flight were sent, if acknowledgements are timed. These come in order [MQTT-4.6.0-2].
    sent_at: VecDeque<Duration>,
    /// Copies of its messages that have not arrived.
    undelivered: u64,
}

/// The subscribers are the first clients of the network, then come the publishers.
pub(super) struct Flow {
    traffic: Traffic,
    publishers: Vec<Publisher>,
    /// With a rate: when the next message is due.
    schedule: Option<Schedule>,
    /// Without one: the publishers that have heard something since they last sent.
    stirred: Vec<u32>,
    ledger: Ledger,
    pub(super) latencies: Latencies,
    /// Off by default, because reading the clock for each one slows the clients down at high rates.
    times_acknowledgements: bool,
    pub(super) acknowledgements: Latencies,
    /// When the measurement began.
    measured_from: Duration,
    /// How long the clients stood still just before that.
    pause: Duration,
}

impl Flow {
    pub(super) fn new(traffic: Traffic) -> Self {
        let publisher = |number| Publisher { topic: shape::topic(number), ..Publisher::default() };
        Self {
            traffic,
            publishers: (0..traffic.publishers).map(publisher).collect(),
            schedule: if let Pace::PerSecond(rate) = traffic.pace { Some(Schedule::new(rate.into())) } else { None },
            stirred: (0..traffic.publishers).collect(),
            ledger: Ledger::default(),
            latencies: Latencies::new(),
            times_acknowledgements: false,
            acknowledgements: Latencies::new(),
            measured_from: Duration::ZERO,
            pause: Duration::ZERO,
        }
    }

    pub(super) fn timing_acknowledgements(self) -> Self {
        Self { times_acknowledgements: true, ..self }
    }

    /// Ends the warm-up. Starting a meter can take long, which must cause neither a burst nor high latencies.
    pub(super) fn start_meter(&mut self, broker: &Instance) -> Meter {
        let began = Instant::now();
        let meter = Meter::start(broker);
        self.pause = began.elapsed();
        if let Some(schedule) = &mut self.schedule {
            schedule.postpone(self.pause);
        }
        (self.latencies, self.acknowledgements) = (Latencies::new(), Latencies::new());
        self.measured_from = stamp::now();
        meter
    }

    /// Runs for `duration`, and longer if no message has arrived by then.
    pub(super) fn run_for(&mut self, network: &mut Network, duration: Duration) -> Result<(), Fault> {
        let (end, before) = (Instant::now() + duration, self.ledger.arrived);
        let may_end = |ledger: &Ledger| if ledger.arrived > before { end } else { end + OVERTIME };
        while Instant::now() < may_end(&self.ledger) {
            match self.traffic.pace {
                Pace::InFlight(window) => self.fill_windows(network, window),
                Pace::PerSecond(_) => self.send_what_is_due(network)?,
            }
            network.turn(self.receiver())?;
        }
        Ok(())
    }

    /// Waits for all that is on its way, and judges what has arrived.
    pub(super) fn settle(&mut self, network: &mut Network) -> Result<(), Fault> {
        let mut waited = Ok(());
        while waited.is_ok() && self.publishers.iter().any(|one| one.in_flight.count > 0 || one.undelivered > 0) {
            waited = network.wait(self.receiver()).and_then(|()| self.ledger.check_progress());
        }
        waited = waited.and_then(|()| network.linger(self.receiver()));
        let sent: u64 = self.publishers.iter().map(|publisher| u64::from(publisher.sent)).sum();
        self.ledger.verdict(sent * self.traffic.shape.copies(), waited)
    }

    fn fill_windows(&mut self, network: &mut Network, window: u32) {
        let copies = self.traffic.shape.copies();
        let most_undelivered = u64::from(if self.traffic.qos == 0 { window } else { 2 * window }) * copies;
        let has_room = |one: &Publisher| one.in_flight.count < window && one.undelivered + copies <= most_undelivered;
        let (mut stirred, now) = (std::mem::take(&mut self.stirred), stamp::now());
        for number in stirred.drain(..) {
            while has_room(&self.publishers[number as usize]) {
                self.send(network, number, now);
            }
        }
        self.stirred = stirred;
    }

    fn send_what_is_due(&mut self, network: &mut Network) -> Result<(), Fault> {
        let (now, publishers) = (Instant::now(), self.traffic.publishers);
        self.stirred.clear();
        while let Some(number) = self.schedule.as_mut().and_then(|schedule| schedule.take(now, publishers)) {
            if self.publishers[number as usize].in_flight.count == MOST_IN_FLIGHT {
                return Err(Fault::Behind);
            }
            self.send(network, number, stamp::now());
        }
        self.schedule.as_ref().map_or(Ok(()), |schedule| network.wake_at(schedule.next()))
    }

    fn send(&mut self, network: &mut Network, source: u32, now: Duration) {
        let (Traffic { qos, size, shape, .. }, publisher) = (self.traffic, &mut self.publishers[source as usize]);
        let head = Publish { topic: &publisher.topic, qos, retain: false, number: publisher.sent };
        let stamp = Stamp { source, number: publisher.sent, sent: now };
        stamp.publish(network.output(self.traffic.subscribers() + source), head, size);
        publisher.sent += 1;
        publisher.in_flight.add(head);
        if self.times_acknowledgements {
            publisher.sent_at.push_back(now);
        }
        publisher.undelivered += shape.copies();
    }

    /// Handles the packets of one turn. Those of one client were read together, so the clock is read once for them.
    fn receiver(&mut self) -> impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault> {
        let (mut last_client, mut now) = (None, Duration::ZERO);
        move |client, received, _| {
            let Traffic { qos, size, .. } = self.traffic;
            let publisher = match (&received, client.checked_sub(self.traffic.subscribers())) {
                (_, Some(publisher)) => {
                    let Publisher { in_flight, sent_at, .. } = &mut self.publishers[publisher as usize];
                    in_flight.remove(&received, qos)?;
                    if let Some(sent) = sent_at.pop_front().filter(|sent| *sent >= self.measured_from) {
                        self.acknowledgements.add(stamp::now().saturating_sub(sent));
                    }
                    publisher
                }
                (&Packet::Publish(message), None) => {
                    if last_client.replace(client) != Some(client) {
                        now = stamp::now();
                    }
                    self.delivered(client, Stamp::read(message, qos, size)?, now)?
                }
                _ => return Err(received.unexpected()),
            };
            if self.stirred.last() != Some(&publisher) {
                self.stirred.push(publisher);
            }
            Ok(())
        }
    }

    /// Returns the publisher.
    #[inline]
    fn delivered(&mut self, subscriber: u32, stamp: Stamp, now: Duration) -> Result<u32, Fault> {
        let Traffic { shape, publishers, .. } = self.traffic;
        let publisher = self.publishers.get_mut(stamp.source as usize).filter(|one| stamp.number < one.sent);
        let publisher = publisher.ok_or(Fault::Stray)?;
        let (stream, lane) = shape.stream_and_lane(publishers, stamp.source, subscriber).ok_or(Fault::Stray)?;
        if self.ledger.record_in_order(stream, lane, stamp.number) {
            publisher.undelivered -= 1;
            let pause = if stamp.sent < self.measured_from { self.pause } else { Duration::ZERO };
            self.latencies.add(now.saturating_sub(stamp.sent + pause));
        }
        Ok(stamp.source)
    }
}
