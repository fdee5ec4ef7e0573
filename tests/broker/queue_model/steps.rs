//! Random step selection, and the steps that publish and acknowledge messages.

use super::Behaviour::*;
use super::harness::{BACKLOG_JOB_COUNT, DISK_QUEUE_CAPACITY, Harness, MEMORY_QUEUE_CAPACITY};
use super::members::MQTT_3_WINDOW;
use super::model::{DENIABLE_TOPICS, Guarantee, Job, SMALL_PACKET_SIZE, SessionKind, WORKER_COUNT};
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet};
use crate::support::{Connect, Publish, Read, WAIT_TIMEOUT};

const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;
/// The maximum number of undelivered messages for a worker's own topic. Its queue has room for these and for the
/// retained messages.
const MAX_PENDING_OWN_MESSAGES: usize = 12;
/// The broker's `mqtt.receive_maximum`.
const BROKER_RECEIVE_MAXIMUM: u16 = 1_000;

impl Harness {
    pub(super) fn run_random_step(&mut self) {
        let index = self.random.below(WORKER_COUNT as u64) as usize;
        let worker = &self.model.workers[index];
        let (is_connected, is_persistent) =
            (self.worker_clients[index].is_some(), worker.session == SessionKind::Persistent);
        let (is_member, takes_own) = (
            worker.is_group_member,
            worker.session != SessionKind::None && worker.expected_payloads.len() < MAX_PENDING_OWN_MESSAGES,
        );
        // Without `Transient`, worker 0 stays, so that the group always has a persistent member.
        let may_leave = index > 0 || self.has_behaviour(Transient);
        match self.random.below(100) {
            0..15 => self.publish_jobs(1),
            15..20 => self.publish_jobs(usize::MAX),
            20..22 if self.has_behaviour(Overflow) && self.free_queue_slots() == 0 => {
                self.model.allowed_job_losses += 1;
                self.publish_job();
            }
            22..34 if takes_own => {
                let (text, qos) = (self.new_expected_payload(index, "own"), 1 + self.random.below(2) as u8);
                self.publisher.publish(&format!("own/{index}"), text, qos);
            }
            34..38 if is_connected && self.has_behaviour(Qos0) => {
                let text = self.new_expected_payload(index, "quick");
                self.publisher.publish(&format!("own/{index}"), &text, 0);
                self.expect_without_acks(index, Guarantee::Qos0BypassesWindow, &[&text]);
            }
            38..40 if takes_own && self.has_behaviour(IdentifierReuse) => self.publish_with_reused_id(index),
            40..42 if self.has_behaviour(Retained) => self.fetch_retained(index),
            42..64 => self.acknowledge_one_message(index),
            64..67 => self.sync_with_broker(index),
            67..70 => self.expect_progress(),
            70..82 if !is_connected => self.connect_worker(index),
            70..74 => self.join_group(index),
            82..89 if is_connected && is_persistent && self.has_behaviour(Reconnects) => {
                self.disconnect_or_take_over(index)
            }
            89..94 if may_leave && self.has_behaviour(SessionEnds) => self.end_session(index),
            94..96 if may_leave && is_member && self.has_behaviour(Unsubscribing) => self.leave_group(index),
            96 if self.has_behaviour(AccessChanges) => self.randomize_access_rules(),
            97 if self.has_behaviour(Crashes) && self.model.allowed_job_losses == 0 => self.crash_broker(),
            98 if self.has_behaviour(Load) => self.run_load(index),
            99 if self.has_behaviour(Unreleased) => self.publish_without_pubrel(),
            _ => {}
        }
        self.read_worker_packets();
    }

    /// Acknowledges one in-flight message. It prefers the newest, so that some messages stay unacknowledged for long.
    pub(super) fn acknowledge_one_message(&mut self, index: usize) {
        let is_early = self.has_behaviour(EarlyAcks);
        let in_flight = self.model.workers[index]
            .in_flight
            .iter()
            .rev()
            .filter(|(_, entry)| entry.is_on_current_connection || is_early);
        let ids: Vec<u16> = in_flight.map(|(id, _)| *id).collect();
        let which = if self.one_in(2) { 0 } else { self.random.below(ids.len() as u64) as usize };
        if let Some(id) = ids.get(which) {
            self.acknowledge(index, *id);
        }
    }

    /// Returns a new payload, and records that the worker must receive it.
    fn new_expected_payload(&mut self, index: usize, kind: &str) -> String {
        self.model.last_message_number += 1;
        let text = format!("{kind} {}", self.model.last_message_number);
        self.model.workers[index].expected_payloads.insert(text.clone());
        text
    }

    /// Expects these messages to arrive without any acknowledgement from the worker. Otherwise `rule` is violated.
    pub(super) fn expect_without_acks(&mut self, index: usize, rule: Guarantee, texts: &[&str]) {
        self.model.workers[index].expected_payloads.extend(texts.iter().map(|text| (*text).to_owned()));
        let is_missing = |harness: &Self, text: &str| harness.model.workers[index].expected_payloads.contains(text);
        self.expect_nothing_missing(rule, |harness| {
            texts.iter().filter(|text| is_missing(harness, text)).map(|text| (*text).to_owned()).collect()
        });
        self.model.workers[index].expected_payloads.retain(|text| !texts.contains(&text.as_str()));
    }

    /// Returns how many more jobs are certain to fit in the group's queue.
    fn free_queue_slots(&self) -> usize {
        let members = self.model.persistent_member_count();
        (if members == 0 { MEMORY_QUEUE_CAPACITY } else { members * self.disk_queue_capacity })
            .saturating_sub(self.model.waiting_jobs().count())
    }

    fn publish_jobs(&mut self, max: usize) {
        (0..self.free_queue_slots().min(max)).for_each(|_| self.publish_job());
    }

    fn new_job(&mut self, topic: &'static str, is_large: bool) -> Publish {
        self.model.last_message_number += 1;
        let is_durable = self.model.persistent_member_count() > 0;
        let mut job = Job { topic, is_large, is_durable, may_be_dropped: false };
        let is_wanted = (0..WORKER_COUNT)
            .any(|index| self.model.workers[index].is_group_member && self.model.may_receive(index, &job));
        job.may_be_dropped = is_large && !is_wanted;
        self.model.jobs.insert(self.model.last_message_number, job);
        let (padding, qos) = (
            if is_large { SMALL_PACKET_SIZE } else { 0 },
            if self.has_behaviour(ExactlyOnce) && !self.one_in(4) { 2 } else { 1 },
        );
        Publish::new(topic, format!("job {}{:padding$}", self.model.last_message_number, "")).qos(qos)
    }

    fn publish_job(&mut self) {
        let topic = ["jobs/a", "jobs/b", "jobs/c", "jobs/c"][self.random.below(4) as usize];
        let is_large = self.has_behaviour(SizeLimit) && self.one_in(6);
        let job = self.new_job(topic, is_large);
        match self.publisher.publish_as(job) {
            0 => {}
            NO_MATCHING_SUBSCRIBERS => drop(self.model.jobs.remove(&self.model.last_message_number)),
            code => panic!("job {} is refused with {code:#x}", self.model.last_message_number),
        }
    }

    /// Publishes marker jobs until one is delivered, which shows that the queue holds none of the jobs that the broker
    /// was allowed to drop.
    pub(super) fn flush_queue(&mut self) {
        let (mut flushing, mut rounds) = (Vec::new(), 0..);
        self.expect_nothing_missing(Guarantee::Progress, |harness| {
            harness.acknowledge_all();
            if flushing.iter().any(|number| !harness.model.jobs.contains_key(number)) {
                return Vec::new();
            }
            // Repeat the marker, because a full queue may drop it.
            if rounds.next().is_some_and(|round| round % 100 == 0) {
                let job = harness.new_job("jobs/c", false);
                harness.publisher.publish_as(job);
                flushing.push(harness.model.last_message_number);
            }
            vec![format!("any job of {flushing:?}")]
        });
    }

    /// Sends a QoS 2 message with packet identifier 1 on two successive connections, and never releases it.
    fn publish_with_reused_id(&mut self, index: usize) {
        let text = self.new_expected_payload(index, "reused");
        for _ in 0..2 {
            let mut sensor = Connect::v5("sensor").persistent().manual().open(&self.broker);
            let mut message = Publish::new(&format!("own/{index}"), &text).qos(2).id(1);
            message.dup = self.one_in(2);
            sensor.send_publish(message);
            sensor.expect_ack(PUBREC, 1);
            sensor.rst();
        }
    }

    /// Makes a publisher leave QoS 2 messages without PUBREL, and then use its whole send quota on its next connection.
    fn publish_without_pubrel(&mut self) {
        let left = 1 + self.random.below(BROKER_RECEIVE_MAXIMUM.into()) as u16;
        self.log_event(format_args!("a publisher leaves {left} messages unreleased"));
        for mut ids in [1..=left, left + 1..=left + BROKER_RECEIVE_MAXIMUM] {
            let mut publisher = Connect::v5("unreleased").persistent().manual().open(&self.broker);
            let message = |id| Publish::new("nowhere", "x").qos(2).id(id).encode(5);
            publisher.send(&ids.clone().flat_map(message).collect::<Vec<_>>());
            let refusal = ids.find_map(|_| match publisher.read_packet(WAIT_TIMEOUT) {
                Read::Packet(Packet::Ack { kind: PUBREC, code: ..0x80, .. }) => None,
                other => Some(other),
            });
            if let Some(response) = refusal {
                self.model.record_violation(Guarantee::Quota, format!("{response:?} after {left} messages were left"));
            }
            publisher.rst();
        }
        Connect::v5("unreleased").open(&self.broker).disconnect();
    }

    /// Publishes a job for a connected member behind a large backlog that only an offline member may receive.
    pub(super) fn publish_behind_backlog(&mut self) {
        const BATCH_SIZE: usize = 500;
        let (offline, online) = (0, 1);
        if self.model.workers[offline].session != SessionKind::Persistent {
            self.end_session(offline);
            self.connect_with_session_kind(offline, MQTT_3_WINDOW, false);
        }
        if self.worker_clients[online].is_none() {
            self.connect_worker(online);
        }
        (0..WORKER_COUNT)
            .for_each(|index| if index <= online { self.join_group(index) } else { self.leave_group(index) });
        self.set_access_rules([false, true]);
        self.close(offline, None);
        for (topic, count) in
            [(DENIABLE_TOPICS[online], BATCH_SIZE); BACKLOG_JOB_COUNT / BATCH_SIZE].into_iter().chain([("jobs/c", 1)])
        {
            let jobs: Vec<Publish> = (0..count).map(|_| self.new_job(topic, false).qos(1)).collect();
            let ids: Vec<u16> = jobs.into_iter().map(|job| self.publisher.send_publish(job)).collect();
            ids.into_iter().for_each(|id| assert_eq!(self.publisher.wait_ack(PUBACK, id), 0));
        }
        self.expect_progress();
        self.connect_with_window(offline, MQTT_3_WINDOW);
    }

    /// Publishes without waiting for acknowledgements, as fast as the workers complete jobs.
    fn run_load(&mut self, index: usize) {
        self.drain_all_queues();
        let worker = &self.model.workers[index];
        let flaps = self.has_behaviour(Flapping) && worker.is_group_member && worker.session == SessionKind::Persistent;
        self.log_event(format_args!("load"));
        if flaps {
            self.model.allow_reordering_for_others(index, usize::MAX);
        }
        let (end, mut sent) = (self.model.last_message_number + 300, Vec::new());
        self.expect_nothing_missing(Guarantee::Progress, |harness| {
            harness.acknowledge_all();
            while harness.model.last_message_number < end
                && harness.model.jobs.len() < DISK_QUEUE_CAPACITY
                && !harness.one_in(8)
            {
                let job = harness.new_job("jobs/c", false);
                sent.push((job.qos, harness.publisher.send_publish(job)));
                if flaps && harness.one_in(20) {
                    harness.reconnect_abruptly(index);
                }
            }
            (harness.model.last_message_number < end)
                .then(|| format!("{:?}", harness.model.jobs.keys()))
                .into_iter()
                .collect()
        });
        for (qos, id) in &sent {
            assert_eq!(self.publisher.wait_ack(if *qos == 2 { PUBREC } else { PUBACK }, *id), 0);
        }
        sent.retain(|(qos, _)| *qos == 2);
        sent.iter().for_each(|(_, id)| self.publisher.ack(PUBREL, *id));
        sent.iter().for_each(|(_, id)| assert_eq!(self.publisher.wait_ack(PUBCOMP, *id), 0));
        self.drain_all_queues();
        if flaps {
            self.model.allow_reordering_for_others(index, self.model.last_message_number);
        }
    }

    /// Wraps the packet identifiers around while a worker leaves one message, and possibly some jobs, unacknowledged.
    pub(super) fn wrap_packet_ids(&mut self) {
        const BATCH_SIZE: usize = 400;
        let index = WORKER_COUNT - 1;
        if self.model.workers[index].session == SessionKind::Persistent {
            self.take_over_session(index, MQTT_3_WINDOW);
        } else {
            self.end_session(index);
            self.connect_with_window(index, MQTT_3_WINDOW);
            self.join_group(index);
        }
        let (topic, long) = (format!("own/{index}"), self.new_expected_payload(index, "own"));
        self.publisher.publish(&topic, long, 1);
        if self.has_behaviour(SlowJobs) {
            self.publish_jobs(usize::MAX);
        }
        self.expect_progress();
        self.log_event(format_args!("w{index} gets very many messages"));
        let ids = 1..=BATCH_SIZE as u16;
        let messages: Vec<u8> =
            ids.clone().flat_map(|id| Publish::new(&topic, "many").qos(1).id(id).encode(5)).collect();
        for round in 0..66_000 / BATCH_SIZE {
            self.publisher.send(&messages);
            ids.clone().for_each(|id| assert_eq!(self.publisher.expect_ack(PUBACK, id), 0));
            if let Err(error) = self.receive_batch(index, BATCH_SIZE) {
                return self.model.record_violation(
                    Guarantee::NoHeadOfLineBlocking,
                    format!("after {} messages: {error}", round * BATCH_SIZE),
                );
            }
            self.sync_with_broker(index);
        }
    }

    fn receive_batch(&mut self, index: usize, mut count: usize) -> Result<(), String> {
        while let (Some(client), 1..) = (&mut self.worker_clients[index], count) {
            match client.read_packet(WAIT_TIMEOUT) {
                Read::Packet(Packet::Publish(message)) if message.payload == b"many" => {
                    if self.model.workers[index].in_flight.contains_key(&message.id) {
                        return Err(format!("identifier {} is in use", message.id));
                    }
                    client.ack(PUBACK, message.id);
                    count -= 1;
                }
                Read::Packet(packet) => self.handle_packet(index, &packet),
                other => return Err(format!("{other:?}")),
            }
        }
        Ok(())
    }
}
