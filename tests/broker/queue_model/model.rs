//! The reference model. It tracks accepted messages and each worker's in-flight messages, and checks deliveries against
//! the rules. It does no I/O.

use crate::support::Publish;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const WORKER_COUNT: usize = 4;
/// The worker that accepts no packets above `SMALL_PACKET_SIZE` bytes when `Behaviour::SizeLimit` is enabled.
pub(super) const SIZE_LIMITED_WORKER: usize = 2;
pub(super) const SMALL_PACKET_SIZE: usize = 300;
/// The topic that the access rules may deny to each of the first two workers.
pub(super) const DENIABLE_TOPICS: [&str; 2] = ["jobs/a", "jobs/b"];

/// A guarantee of the broker that the model checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Guarantee {
    /// Accepted messages are delivered, whichever members join or leave. Publishing to a full queue loses one job.
    NoLoss,
    /// A worker with room in its window receives its queued messages, regardless of other workers.
    Progress,
    /// A long-unacknowledged message holds one window slot and one packet identifier, and never blocks other messages.
    NoHeadOfLineBlocking,
    /// The number of messages in flight never exceeds the client's Receive Maximum.
    Window,
    /// Unreleased messages of a publisher's earlier connection do not count against the broker's Receive Maximum.
    Quota,
    /// QoS 0 messages do not wait for room in the window.
    Qos0BypassesWindow,
    /// Retained QoS 0 messages do not wait for room in the window.
    RetainedBypassesWindow,
    /// PUBREL does not wait for room in the window.
    PubrelBypassesWindow,
    /// A message keeps its packet identifier until it is complete, and no other message uses that identifier.
    Identifier,
    /// A message sent at QoS 2 is never sent again as a new message, to any worker.
    NoQos2Duplicate,
    /// A message is not redelivered after the broker has read its PUBACK.
    NoRedelivery,
    /// A QoS 2 message that reuses an unreleased packet identifier with different content is delivered.
    ReusedIdentifier,
    /// A publisher's jobs reach a member in order, unless they were first assigned to another member.
    Order,
    /// A member receives only jobs that it is authorized for and that fit its packet size. Other members get the rest.
    Eligibility,
    /// The broker keeps running, keeps connections open, and answers every request.
    StaysResponsive,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryStage {
    Delivered,
    /// The worker has sent PUBREC on this connection.
    Received,
    /// The worker has received PUBREL.
    Released,
}

#[derive(Debug)]
pub(super) struct InFlightMessage {
    pub(super) payload: String,
    qos: u8,
    pub(super) stage: DeliveryStage,
    /// Whether the message's PUBLISH or PUBREL has arrived on the current connection.
    pub(super) is_on_current_connection: bool,
    /// Whether the message's PUBLISH has arrived on the current connection.
    counts_against_window: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SessionKind {
    #[default]
    None,
    Transient,
    Persistent,
}

/// The model of one subscriber's session.
#[derive(Default)]
pub(super) struct Worker {
    pub(super) session: SessionKind,
    /// The Receive Maximum of the current connection, or 0 while offline.
    pub(super) receive_maximum: usize,
    pub(super) is_group_member: bool,
    pub(super) group_qos: u8,
    pub(super) has_retained_subscription: bool,
    pub(super) in_flight: BTreeMap<u16, InFlightMessage>,
    /// PUBACKs that the broker may not have read yet.
    unconfirmed_pubacks: BTreeMap<u16, String>,
    /// Messages accepted for the worker's own subscriptions that have not arrived yet.
    pub(super) expected_payloads: BTreeSet<String>,
    highest_job_number: usize,
    /// Jobs up to this number may arrive out of order.
    pub(super) unordered_up_to: usize,
}

impl Worker {
    fn used_window_slots(&self) -> usize {
        self.in_flight.values().filter(|entry| entry.counts_against_window).count()
    }

    pub(super) fn has_window_room(&self) -> bool {
        self.used_window_slots() < self.receive_maximum
    }

    /// Whether the worker is connected and waiting for a PUBREL.
    pub(super) fn awaits_pubrel(&self) -> bool {
        let awaits = |entry: &InFlightMessage| {
            entry.stage == DeliveryStage::Received
                || (entry.stage == DeliveryStage::Released && !entry.is_on_current_connection)
        };
        self.receive_maximum > 0 && self.in_flight.values().any(awaits)
    }

    /// Records that the worker's connection has closed.
    pub(super) fn record_disconnect(&mut self) {
        self.receive_maximum = 0;
        self.unconfirmed_pubacks.clear();
        for entry in self.in_flight.values_mut() {
            (entry.is_on_current_connection, entry.counts_against_window) = (false, false);
            entry.stage =
                if entry.stage == DeliveryStage::Released { DeliveryStage::Released } else { DeliveryStage::Delivered };
        }
    }
}

/// An accepted job that no worker has completed.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) topic: &'static str,
    pub(super) is_large: bool,
    /// Whether the group had a persistent member when the job was published.
    pub(super) is_durable: bool,
    /// Whether the broker may have dropped the job.
    pub(super) may_be_dropped: bool,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) workers: [Worker; WORKER_COUNT],
    pub(super) jobs: BTreeMap<usize, Job>,
    /// The number that identifies the most recently published message.
    pub(super) last_message_number: usize,
    /// The number of jobs published while the queue may have been full. Each permits the loss of one job.
    pub(super) allowed_job_losses: usize,
    pub(super) is_worker_denied: [bool; 2],
    /// Jobs up to this number were published before the latest change of the access rules.
    pub(super) last_job_before_access_change: usize,
    /// The payloads that any worker has received.
    received_payloads: BTreeSet<String>,
    received_at_qos2: BTreeSet<String>,
    completed_payloads: BTreeSet<String>,
    pub(super) violations: BTreeMap<Guarantee, String>,
}

fn job_number(text: &str) -> Option<usize> {
    text.strip_prefix("job ")?.parse().ok()
}

impl Model {
    pub(super) fn record_violation(&mut self, rule: Guarantee, description: String) {
        self.violations.entry(rule).or_insert(description);
    }

    pub(super) fn may_receive(&self, index: usize, job: &Job) -> bool {
        let is_denied = DENIABLE_TOPICS.get(index) == Some(&job.topic) && self.is_worker_denied[index];
        !(is_denied || job.is_large && index == SIZE_LIMITED_WORKER)
    }

    pub(super) fn persistent_member_count(&self) -> usize {
        self.workers.iter().filter(|worker| worker.is_group_member && worker.session == SessionKind::Persistent).count()
    }

    /// Returns the jobs that are not in flight to any worker.
    pub(super) fn waiting_jobs(&self) -> impl Iterator<Item = (&usize, &Job)> {
        let in_flight = self
            .workers
            .iter()
            .flat_map(|worker| worker.in_flight.values())
            .filter_map(|entry| job_number(&entry.payload));
        let in_flight: BTreeSet<usize> = in_flight.collect();
        self.jobs.iter().filter(move |(number, _)| !in_flight.contains(number))
    }

    /// Returns the messages that are undelivered although a worker has room for them.
    pub(super) fn overdue_messages(&self) -> Vec<String> {
        let free = || self.workers.iter().enumerate().filter(|(_, worker)| worker.has_window_room());
        let is_due = |job: &Job| {
            !job.may_be_dropped && free().any(|(index, worker)| worker.is_group_member && self.may_receive(index, job))
        };
        let jobs = self.waiting_jobs().filter(|(_, job)| is_due(job)).map(|(number, _)| format!("job {number}"));
        let left = free()
            .flat_map(|(_, worker)| worker.in_flight.values())
            .filter(|entry| !entry.is_on_current_connection)
            .map(|entry| entry.payload.clone());
        jobs.skip(self.allowed_job_losses)
            .chain(left)
            .chain(free().flat_map(|(_, worker)| worker.expected_payloads.iter().cloned()))
            .collect()
    }

    /// Marks the jobs that the broker may drop, after a change of members or access rules.
    pub(super) fn mark_droppable_jobs(&mut self) {
        let members: Vec<usize> = (0..WORKER_COUNT).filter(|&index| self.workers[index].is_group_member).collect();
        for job in self.jobs.values_mut() {
            job.may_be_dropped |=
                (members.is_empty() && !job.is_durable) || (job.is_large && members == [SIZE_LIMITED_WORKER]);
        }
    }

    /// Lets the other workers receive jobs up to `number` out of order, because jobs assigned to worker `index` may be
    /// reassigned to them.
    pub(super) fn allow_reordering_for_others(&mut self, index: usize, number: usize) {
        (0..WORKER_COUNT)
            .filter(|&other| other != index)
            .for_each(|other| self.workers[other].unordered_up_to = number);
    }

    pub(super) fn on_publish(&mut self, index: usize, message: &Publish) {
        let text = message.text().trim_end().to_owned();
        self.workers[index].expected_payloads.remove(&text);
        if message.qos == 0 {
            return;
        }
        if self.workers[index].unconfirmed_pubacks.get(&message.id) == Some(&text) {
            // The retransmission crossed the worker's PUBACK on the wire.
            return;
        }
        let worker = &self.workers[index];
        let known = worker.in_flight.iter().find(|(_, entry)| entry.payload == text).map(|(id, _)| *id);
        let before = worker.in_flight.get(&message.id);
        let description = format!("w{index} gets {text:?} as {}, DUP {}, with {before:?}", message.id, message.dup);
        let has_wrong_id = before.is_some_and(|entry| entry.payload != text || entry.counts_against_window)
            || known.is_some_and(|id| id != message.id || !message.dup);
        let stage = before
            .filter(|entry| entry.payload == text && entry.stage != DeliveryStage::Released)
            .map(|entry| entry.stage);
        // Each worker has its own copies of retained messages.
        let key = if message.retain { format!("{text} {index} {}", self.last_message_number) } else { text.clone() };
        let is_qos2_duplicate = stage.is_none() && self.received_at_qos2.contains(&key);
        let is_redelivery = self.completed_payloads.contains(&key);
        let is_first = self.received_payloads.insert(key.clone());
        self.received_at_qos2.extend((message.qos == 2).then_some(key));
        if let Some(number) = job_number(&text) {
            self.check_job_delivery(index, number, message, is_first);
        }
        let worker = &mut self.workers[index];
        let stage = stage.unwrap_or(DeliveryStage::Delivered);
        worker.in_flight.insert(
            message.id,
            InFlightMessage {
                payload: text,
                qos: message.qos,
                stage,
                is_on_current_connection: true,
                counts_against_window: true,
            },
        );
        let exceeds_window = worker.used_window_slots() > worker.receive_maximum;
        let rules = [
            (Guarantee::Identifier, has_wrong_id),
            (Guarantee::NoQos2Duplicate, is_qos2_duplicate),
            (Guarantee::NoRedelivery, is_redelivery),
            (Guarantee::Window, exceeds_window),
        ];
        rules
            .into_iter()
            .filter(|(_, is_broken)| *is_broken)
            .for_each(|(rule, _)| self.record_violation(rule, description.clone()));
    }

    fn check_job_delivery(&mut self, index: usize, number: usize, message: &Publish, is_first: bool) {
        let is_unfit = |job: &Job| {
            !self.may_receive(index, job)
                && (number > self.last_job_before_access_change || index == SIZE_LIMITED_WORKER)
        };
        if self.jobs.get(&number).is_some_and(is_unfit) {
            self.record_violation(Guarantee::Eligibility, format!("job {number} is not for w{index}"));
        }
        let Worker { highest_job_number, unordered_up_to, .. } = self.workers[index];
        if is_first && number < highest_job_number && number > unordered_up_to {
            self.record_violation(Guarantee::Order, format!("w{index} gets job {number} behind {highest_job_number}"));
        }
        self.workers[index].highest_job_number = highest_job_number.max(number);
        if message.qos == 2 {
            // A QoS 2 job is never reassigned to another member [MQTT-4.8.2-5].
            self.jobs.remove(&number);
        }
    }

    /// Records a PUBREL. Returns whether the worker has the message in flight, in which case it answers later.
    pub(super) fn on_pubrel(&mut self, index: usize, id: u16) -> bool {
        let Some(entry) = self.workers[index].in_flight.get_mut(&id) else { return false };
        (entry.stage, entry.is_on_current_connection) = (DeliveryStage::Released, true);
        true
    }

    /// Advances an in-flight message, and returns the type of the acknowledgement that the worker must send next.
    pub(super) fn advance_in_flight_message(&mut self, index: usize, id: u16) -> Option<u8> {
        let worker = &mut self.workers[index];
        let entry = worker.in_flight.get_mut(&id)?;
        match (entry.stage, entry.qos) {
            (DeliveryStage::Delivered, 2) => {
                entry.stage = DeliveryStage::Received;
                Some(PUBREC)
            }
            (DeliveryStage::Delivered, _) => {
                let text = worker.in_flight.remove(&id)?.payload;
                job_number(&text).map(|number| self.jobs.remove(&number));
                worker.unconfirmed_pubacks.insert(id, text);
                Some(PUBACK)
            }
            (DeliveryStage::Released, _) if entry.is_on_current_connection => {
                worker.in_flight.remove(&id).map(|_| PUBCOMP)
            }
            _ => None,
        }
    }

    /// Records that the broker has read everything that the worker has sent.
    pub(super) fn sync_with_broker(&mut self, index: usize) {
        self.completed_payloads.extend(std::mem::take(&mut self.workers[index].unconfirmed_pubacks).into_values());
    }
}
