//! The test harness: the broker, its clients, and helpers that wait for expected deliveries.

use super::Behaviour;
use super::members::MQTT_3_WINDOW;
use super::model::{DENIABLE_TOPICS, Guarantee, Model, SessionKind, WORKER_COUNT};
use crate::support::wire::{PUBCOMP, PUBREL, Packet};
use crate::support::{Broker, Client, Random, Read, WAIT_TIMEOUT, ms};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// The capacity of a group's queue on disk, in jobs for each persistent member.
pub(super) const DISK_QUEUE_CAPACITY: usize = 20;
pub(super) const MEMORY_QUEUE_CAPACITY: usize = 30;
/// The number of jobs in a large backlog, which is more than the broker scans in one pass.
pub(super) const BACKLOG_JOB_COUNT: usize = 5_000;
pub(super) const GROUP_FILTER: &str = "$share/g/jobs/#";

const BROKER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
                      max_inflight = 1000\n[access]\nrules = \"{folder}/rules\"\n[limits]\ntakeovers_per_minute = 1000000\n";
/// The number of phases in a run, each with `STEPS_PER_PHASE` steps. After each phase, every accepted message must have
/// arrived.
const PHASE_COUNT: usize = 4;
const STEPS_PER_PHASE: usize = 120;

pub(super) struct Harness {
    pub(super) broker: Broker,
    pub(super) random: Random,
    behaviours: Vec<Behaviour>,
    /// The disk queue capacity that this run uses for each persistent member.
    pub(super) disk_queue_capacity: usize,
    pub(super) publisher: Client,
    pub(super) worker_clients: [Option<Client>; WORKER_COUNT],
    pub(super) model: Model,
    pub(super) event_log: String,
}

/// Returns the contents of the access rules file.
pub(super) fn rules_file_text(is_denied: [bool; 2]) -> String {
    let deny = |index: usize| format!("deny client w{index} to receive on {}\n", DENIABLE_TOPICS[index]);
    (0..2).filter(|&index| is_denied[index]).map(deny).collect::<String>() + "allow everyone to all on #\n"
}

/// Reads the next packet without blocking.
pub(super) fn poll_packet(client: &mut Client) -> Read {
    client.stream().socket().set_nonblocking(true).unwrap();
    let read = client.read_packet(Duration::from_micros(20));
    client.stream().socket().set_nonblocking(false).unwrap();
    read
}

impl Harness {
    pub(super) fn new(seed: u64, behaviours: &[Behaviour], program: Option<&str>) -> Self {
        // With one persistent member, make the disk queue larger than the memory queue that replaces it when that
        // member leaves.
        let disk_capacity = if behaviours.contains(&Behaviour::OnePersistent) {
            3 * MEMORY_QUEUE_CAPACITY
        } else {
            DISK_QUEUE_CAPACITY
        };
        let settings = [
            format!(
                "session.queue_messages={}",
                if behaviours.contains(&Behaviour::Backlog) { 2 * BACKLOG_JOB_COUNT } else { disk_capacity }
            ),
            format!(
                "session.max_inflight={}",
                if behaviours.contains(&Behaviour::ListenerWindow) { 1 } else { MQTT_3_WINDOW }
            ),
            format!("session.transient_queue_messages={MEMORY_QUEUE_CAPACITY}"),
            format!("session.queue_qos0={}", behaviours.contains(&Behaviour::QueuedQos0)),
        ];
        let mut broker = Broker::prepare_with_config(BROKER_CONFIG, &settings.each_ref().map(String::as_str));
        let mut model = Model::default();
        model.is_worker_denied = [behaviours.contains(&Behaviour::AccessChanges); 2];
        broker.write("rules", &rules_file_text(model.is_worker_denied));
        broker.set_program(program);
        broker.start_again();
        let mut publisher = broker.v5("p");
        for (name, qos) in [("a", 1), ("b", 1), ("c", 0), ("d", 1), ("e", 0)] {
            publisher.retain(&format!("kept/{name}"), format!("kept {name}"), qos);
        }
        let (random, behaviours, clients, event_log) =
            (Random(seed), behaviours.to_vec(), Default::default(), String::new());
        Self {
            broker,
            random,
            behaviours,
            disk_queue_capacity: disk_capacity,
            publisher,
            worker_clients: clients,
            model,
            event_log,
        }
    }

    pub(super) fn has_behaviour(&self, behaviour: Behaviour) -> bool {
        self.behaviours.contains(&behaviour)
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    pub(super) fn log_event(&mut self, description: std::fmt::Arguments<'_>) {
        writeln!(self.event_log, "{}: {description}", self.model.last_message_number).unwrap();
    }

    /// Runs all steps, or stops early when `should_stop` returns true for the violations so far.
    pub(super) fn run(&mut self, should_stop: impl Fn(&BTreeMap<Guarantee, String>) -> bool) {
        let run = catch_unwind(AssertUnwindSafe(|| {
            self.connect_worker(0);
            for step in 1..=PHASE_COUNT * STEPS_PER_PHASE {
                self.run_random_step();
                if step % STEPS_PER_PHASE == 0 {
                    self.drain_all_queues();
                }
                if should_stop(&self.model.violations) {
                    return;
                }
            }
            if self.has_behaviour(Behaviour::IdWraparound) {
                self.wrap_packet_ids();
                self.drain_all_queues();
            }
            if self.has_behaviour(Behaviour::Backlog) {
                self.publish_behind_backlog();
                self.drain_all_queues();
            }
        }));
        if let Err(panic) = run {
            let description = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            self.model.record_violation(Guarantee::StaysResponsive, format!("{description}\n{}", self.broker.log()));
        }
    }

    pub(super) fn handle_packet(&mut self, index: usize, packet: &Packet) {
        match packet {
            Packet::Publish(message) => self.model.on_publish(index, message),
            Packet::Ack { kind: PUBREL, id, .. } if !self.model.on_pubrel(index, *id) => {
                self.worker_clients[index].iter_mut().for_each(|client| client.ack(PUBCOMP, *id));
            }
            _ => {}
        }
    }

    /// Handles all packets that have arrived for the workers.
    pub(super) fn read_worker_packets(&mut self) {
        for index in 0..WORKER_COUNT {
            while let Some(client) = &mut self.worker_clients[index] {
                match poll_packet(client) {
                    Read::Packet(packet) => self.handle_packet(index, &packet),
                    Read::Timeout => break,
                    Read::Closed => panic!("the broker has closed the connection of w{index}"),
                }
            }
        }
    }

    /// Waits until the broker has read everything that a worker has sent.
    pub(super) fn sync_with_broker(&mut self, index: usize) {
        if let Some(client) = &mut self.worker_clients[index] {
            client.ping();
            self.read_worker_packets();
            self.model.sync_with_broker(index);
        }
    }

    pub(super) fn acknowledge(&mut self, index: usize, id: u16) {
        if let Some(client) = &mut self.worker_clients[index]
            && let Some(kind) = self.model.advance_in_flight_message(index, id)
        {
            client.ack(kind, id);
        }
    }

    /// Makes each worker acknowledge every message that has arrived on its current connection.
    pub(super) fn acknowledge_all(&mut self) {
        for index in 0..WORKER_COUNT {
            let in_flight =
                self.model.workers[index].in_flight.iter().filter(|(_, entry)| entry.is_on_current_connection);
            in_flight.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.acknowledge(index, id));
        }
    }

    /// Reads packets until `missing` returns an empty list, or returns its last result after a timeout. The timeout is
    /// short if `rule` has already been violated.
    fn poll_missing_items(
        &mut self,
        rule: Guarantee,
        mut missing: impl FnMut(&mut Self) -> Vec<String>,
    ) -> Vec<String> {
        let (started, timeout) =
            (Instant::now(), if self.model.violations.contains_key(&rule) { ms(100) } else { WAIT_TIMEOUT });
        loop {
            self.read_worker_packets();
            let missing = missing(self);
            if missing.is_empty() || started.elapsed() > timeout {
                return missing;
            }
            std::thread::sleep(Duration::from_micros(300));
        }
    }

    /// Waits until `missing` returns nothing, and records a violation of `rule` on timeout.
    pub(super) fn expect_nothing_missing(&mut self, rule: Guarantee, missing: impl FnMut(&mut Self) -> Vec<String>) {
        let missing = self.poll_missing_items(rule, missing);
        if !missing.is_empty() {
            self.model.record_violation(rule, format!("{missing:?} did not arrive"));
        }
    }

    pub(super) fn expect_pubrels(&mut self) {
        let waiting = |harness: &mut Self| {
            (0..WORKER_COUNT).filter(|&index| harness.model.workers[index].awaits_pubrel()).collect::<Vec<_>>()
        };
        self.expect_nothing_missing(Guarantee::PubrelBypassesWindow, |harness| {
            waiting(harness).iter().map(|index| format!("PUBREL for w{index}")).collect()
        });
    }

    /// Expects each worker to receive the messages that fit in its window.
    pub(super) fn expect_progress(&mut self) {
        self.expect_pubrels();
        self.expect_nothing_missing(Guarantee::Progress, |harness| harness.model.overdue_messages());
    }

    /// Reconnects all persistent sessions, adds a member that accepts every job, and completes all messages.
    pub(super) fn drain_all_queues(&mut self) {
        self.log_event(format_args!("everything is completed"));
        for index in 0..WORKER_COUNT {
            if self.worker_clients[index].is_none()
                && (index == WORKER_COUNT - 1 || self.model.workers[index].session == SessionKind::Persistent)
            {
                self.connect_worker(index);
            }
        }
        self.join_group(WORKER_COUNT - 1);
        let missing = self.poll_missing_items(Guarantee::NoLoss, |harness| {
            harness.acknowledge_all();
            let Model { jobs, workers, allowed_job_losses: allowed_losses, .. } = &harness.model;
            let jobs = jobs.iter().filter(|(_, job)| !job.may_be_dropped).skip(*allowed_losses);
            let jobs = jobs.map(|(number, job)| format!("{} {number}", if job.is_large { "large job" } else { "job" }));
            let own = workers.iter().flat_map(|worker| {
                worker.in_flight.values().map(|entry| &entry.payload).chain(&worker.expected_payloads)
            });
            jobs.chain(own.cloned()).collect()
        });
        for text in &missing {
            let rule = match text.split(' ').next() {
                Some("large") => Guarantee::Eligibility,
                Some("reused") => Guarantee::ReusedIdentifier,
                _ => Guarantee::NoLoss,
            };
            self.model.record_violation(rule, format!("{text} never arrived, among {missing:?}"));
        }
        if !self.model.jobs.is_empty() {
            self.flush_queue();
        }
        self.model.allowed_job_losses = 0;
        self.model.jobs.clear();
        for index in 0..WORKER_COUNT {
            self.model.workers[index].expected_payloads.clear();
            self.sync_with_broker(index);
        }
    }
}
