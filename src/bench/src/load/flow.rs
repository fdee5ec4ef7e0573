//! The run-time state of a [`Traffic`] load: flow control for publishers, and a record of deliveries.

use super::in_flight::InFlight;
use super::latency::LatencyHistogram;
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

/// The in-flight limit of a fixed-rate publisher, which does not wait for acknowledgements but needs a free packet
/// identifier.
const MAX_IN_FLIGHT: u32 = u16::MAX as u32;
/// How far [`TrafficState::run_for`] may exceed its duration while it waits for the first delivery.
const FIRST_DELIVERY_GRACE: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Publisher {
    topic: String,
    sent_count: u32,
    in_flight: InFlight,
    /// The send times of in-flight messages, if acknowledgements are timed. Acknowledgements arrive in order
    /// [MQTT-4.6.0-2].
    in_flight_send_times: VecDeque<Duration>,
    /// The number of outstanding deliveries of this publisher's messages.
    outstanding_delivery_count: u64,
}

/// The state of running traffic. Subscribers have the lowest client numbers in the [`Network`], followed by publishers.
pub(super) struct TrafficState {
    traffic: Traffic,
    publishers: Vec<Publisher>,
    /// The send schedule of a fixed-rate load.
    schedule: Option<Schedule>,
    /// With `Pace::InFlight`, the publishers whose window may have room again after an acknowledgement or a delivery.
    ready_publishers: Vec<u32>,
    ledger: Ledger,
    pub(super) latencies: LatencyHistogram,
    /// Whether to measure acknowledgement latency. Off by default, because reading the clock for each acknowledgement
    /// slows the clients down at high rates.
    measures_acknowledgement_latency: bool,
    pub(super) acknowledgement_latencies: LatencyHistogram,
    /// When the measurement began.
    measurement_start_time: Duration,
    /// How long the clients were paused by `Meter::start`.
    meter_start_pause: Duration,
}

impl TrafficState {
    pub(super) fn new(traffic: Traffic) -> Self {
        let publisher = |number| Publisher { topic: shape::publisher_topic(number), ..Publisher::default() };
        Self {
            traffic,
            publishers: (0..traffic.publishers).map(publisher).collect(),
            schedule: if let Pace::PerSecond(rate) = traffic.pace { Some(Schedule::new(rate.into())) } else { None },
            ready_publishers: (0..traffic.publishers).collect(),
            ledger: Ledger::default(),
            latencies: LatencyHistogram::new(),
            measures_acknowledgement_latency: false,
            acknowledgement_latencies: LatencyHistogram::new(),
            measurement_start_time: Duration::ZERO,
            meter_start_pause: Duration::ZERO,
        }
    }

    pub(super) fn with_acknowledgement_timing(self) -> Self {
        Self { measures_acknowledgement_latency: true, ..self }
    }

    /// Ends the warm-up and starts measuring. Starting the meter can be slow, so the schedule and latencies are
    /// corrected for that pause.
    pub(super) fn start_meter(&mut self, broker: &Instance) -> Meter {
        let started_at = Instant::now();
        let meter = Meter::start(broker);
        self.meter_start_pause = started_at.elapsed();
        if let Some(schedule) = &mut self.schedule {
            schedule.postpone(self.meter_start_pause);
        }
        (self.latencies, self.acknowledgement_latencies) = (LatencyHistogram::new(), LatencyHistogram::new());
        self.measurement_start_time = stamp::now();
        meter
    }

    /// Runs for `duration`, and longer if no message has arrived by then.
    pub(super) fn run_for(&mut self, network: &mut Network, duration: Duration) -> Result<(), Fault> {
        let (end, before) = (Instant::now() + duration, self.ledger.distinct_message_count);
        let may_end =
            |ledger: &Ledger| if ledger.distinct_message_count > before { end } else { end + FIRST_DELIVERY_GRACE };
        while Instant::now() < may_end(&self.ledger) {
            match self.traffic.pace {
                Pace::InFlight(window) => self.publish_until_windows_full(network, window),
                Pace::PerSecond(_) => self.send_due_messages(network)?,
            }
            network.poll_once(self.packet_handler())?;
        }
        Ok(())
    }

    /// Waits for all outstanding acknowledgements and deliveries, then checks for loss, duplicates and reordering.
    pub(super) fn drain_and_verify(&mut self, network: &mut Network) -> Result<(), Fault> {
        let mut wait_result = Ok(());
        while wait_result.is_ok()
            && self.publishers.iter().any(|one| one.in_flight.count > 0 || one.outstanding_delivery_count > 0)
        {
            wait_result =
                network.poll_with_silence_timeout(self.packet_handler()).and_then(|()| self.ledger.check_progress());
        }
        wait_result = wait_result.and_then(|()| network.poll_for_late_duplicates(self.packet_handler()));
        let sent: u64 = self.publishers.iter().map(|publisher| u64::from(publisher.sent_count)).sum();
        self.ledger.check_deliveries(sent * self.traffic.shape.deliveries_per_message(), wait_result)
    }

    fn publish_until_windows_full(&mut self, network: &mut Network, window: u32) {
        let copies = self.traffic.shape.deliveries_per_message();
        let max_undelivered = u64::from(if self.traffic.qos == 0 { window } else { 2 * window }) * copies;
        let has_room = |one: &Publisher| {
            one.in_flight.count < window && one.outstanding_delivery_count + copies <= max_undelivered
        };
        let (mut ready_publishers, now) = (std::mem::take(&mut self.ready_publishers), stamp::now());
        for number in ready_publishers.drain(..) {
            while has_room(&self.publishers[number as usize]) {
                self.publish_next_message(network, number, now);
            }
        }
        self.ready_publishers = ready_publishers;
    }

    fn send_due_messages(&mut self, network: &mut Network) -> Result<(), Fault> {
        let (now, publishers) = (Instant::now(), self.traffic.publishers);
        self.ready_publishers.clear();
        while let Some(number) = self.schedule.as_mut().and_then(|schedule| schedule.take_due_client(now, publishers)) {
            if self.publishers[number as usize].in_flight.count == MAX_IN_FLIGHT {
                return Err(Fault::RateNotMet);
            }
            self.publish_next_message(network, number, stamp::now());
        }
        self.schedule.as_ref().map_or(Ok(()), |schedule| network.wake_at(schedule.next_due_at()))
    }

    fn publish_next_message(&mut self, network: &mut Network, source: u32, now: Duration) {
        let (Traffic { qos, payload_bytes: size, shape, .. }, publisher) =
            (self.traffic, &mut self.publishers[source as usize]);
        let head = Publish { topic: &publisher.topic, qos, retain: false, sequence_number: publisher.sent_count };
        let stamp = Stamp { sequence_id: source, sequence_number: publisher.sent_count, sent_at: now };
        stamp.write_publish(network.output_buffer(self.traffic.subscriber_count() + source), head, size);
        publisher.sent_count += 1;
        publisher.in_flight.add(head);
        if self.measures_acknowledgement_latency {
            publisher.in_flight_send_times.push_back(now);
        }
        publisher.outstanding_delivery_count += shape.deliveries_per_message();
    }

    /// Returns the packet handler for one event loop iteration. It reads the clock once per client, because a client's
    /// packets are read together.
    fn packet_handler(&mut self) -> impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault> {
        let (mut last_client, mut now) = (None, Duration::ZERO);
        move |client, received, _| {
            let Traffic { qos, payload_bytes: size, .. } = self.traffic;
            let publisher = match (&received, client.checked_sub(self.traffic.subscriber_count())) {
                (_, Some(publisher)) => {
                    let Publisher { in_flight, in_flight_send_times: sent_at, .. } =
                        &mut self.publishers[publisher as usize];
                    in_flight.remove(&received, qos)?;
                    if let Some(sent) = sent_at.pop_front().filter(|sent| *sent >= self.measurement_start_time) {
                        self.acknowledgement_latencies.add(stamp::now().saturating_sub(sent));
                    }
                    publisher
                }
                (&Packet::Publish(message), None) => {
                    if last_client.replace(client) != Some(client) {
                        now = stamp::now();
                    }
                    self.record_delivery(client, Stamp::parse_and_validate(message, qos, size)?, now)?
                }
                _ => return Err(received.unexpected_packet_fault()),
            };
            if self.ready_publishers.last() != Some(&publisher) {
                self.ready_publishers.push(publisher);
            }
            Ok(())
        }
    }

    /// Records a delivery, and returns the index of its publisher.
    #[inline]
    fn record_delivery(&mut self, subscriber: u32, stamp: Stamp, now: Duration) -> Result<u32, Fault> {
        let Traffic { shape, publishers, .. } = self.traffic;
        let publisher =
            self.publishers.get_mut(stamp.sequence_id as usize).filter(|one| stamp.sequence_number < one.sent_count);
        let publisher = publisher.ok_or(Fault::UnexpectedMessage)?;
        let (stream, lane) =
            shape.stream_and_lane(publishers, stamp.sequence_id, subscriber).ok_or(Fault::UnexpectedMessage)?;
        if self.ledger.record_in_order(stream, lane, stamp.sequence_number) {
            publisher.outstanding_delivery_count -= 1;
            let pause =
                if stamp.sent_at < self.measurement_start_time { self.meter_start_pause } else { Duration::ZERO };
            self.latencies.add(now.saturating_sub(stamp.sent_at + pause));
        }
        Ok(stamp.sequence_id)
    }
}
