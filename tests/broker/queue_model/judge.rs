//! What was accepted, what each worker has in its hands, and the rules for what comes. It touches no socket.

use crate::support::Publish;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const WORKERS: usize = 4;
/// With `Habit::Sizes` it takes no packets above `SMALL` bytes.
pub(super) const SMALL_WORKER: usize = 2;
pub(super) const SMALL: usize = 300;
/// What each of the first two workers may be denied.
pub(super) const DENIABLE: [&str; 2] = ["jobs/a", "jobs/b"];

/// What is promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    /// What was accepted comes, whoever joins or leaves. A new job for a full queue costs one job.
    Accepted,
    /// A worker with room gets what waits for it, whatever others do.
    Progress,
    /// What takes long takes one place and one identifier: the rest goes on without an end.
    OnePlace,
    /// No more than the receive maximum is under way.
    Window,
    /// What a publisher's earlier connection left does not count against the broker's receive maximum.
    Quota,
    /// QoS 0 waits for no window.
    NoWindow,
    /// Nor does a retained copy of QoS 0.
    Retained,
    /// Nor does PUBREL.
    Release,
    /// A message keeps its identifier until it is complete, and no other one has it.
    Identifier,
    /// What was sent at QoS 2 never comes as a new message again, to anybody.
    Twice,
    /// What the broker has read a PUBACK for does not come again.
    Again,
    /// QoS 2 under a known identifier with other content is delivered.
    NewMessage,
    /// What one publisher sends reaches a member in order, unless it was meant for another one.
    Order,
    /// A member gets what it may have and can take, and others get the rest.
    Fitting,
    /// Nothing that these clients do ends the broker or a connection, or is left without an answer.
    Running,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Got,
    /// PUBREC was sent on this connection.
    Received,
    /// PUBREL has come.
    Released,
}

#[derive(Debug)]
pub(super) struct InHand {
    pub(super) text: String,
    qos: u8,
    pub(super) stage: Stage,
    /// Its PUBLISH or PUBREL has come on this connection.
    pub(super) is_here: bool,
    /// Its PUBLISH has.
    counts: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Session {
    #[default]
    None,
    Transient,
    Persistent,
}

/// One session.
#[derive(Default)]
pub(super) struct Worker {
    pub(super) session: Session,
    /// 0 without a connection.
    pub(super) window: usize,
    pub(super) is_member: bool,
    pub(super) group_qos: u8,
    pub(super) has_retained: bool,
    pub(super) in_hand: BTreeMap<u16, InHand>,
    /// PUBACKs that the broker may not have read yet.
    acknowledged: BTreeMap<u16, String>,
    /// Own messages that were accepted for it and have not come.
    pub(super) expected: BTreeSet<String>,
    last_job: usize,
    /// Jobs up to this number may come late.
    pub(super) unordered: usize,
}

impl Worker {
    fn under_way(&self) -> usize {
        self.in_hand.values().filter(|of| of.counts).count()
    }

    pub(super) fn has_room(&self) -> bool {
        self.under_way() < self.window
    }

    /// Whether it waits for a PUBREL.
    pub(super) fn awaits_release(&self) -> bool {
        let awaits = |of: &InHand| of.stage == Stage::Received || (of.stage == Stage::Released && !of.is_here);
        self.window > 0 && self.in_hand.values().any(awaits)
    }

    /// Its connection has ended.
    pub(super) fn disconnected(&mut self) {
        self.window = 0;
        self.acknowledged.clear();
        for of in self.in_hand.values_mut() {
            (of.is_here, of.counts) = (false, false);
            of.stage = if of.stage == Stage::Released { Stage::Released } else { Stage::Got };
        }
    }
}

/// An accepted job that nobody has completed.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) topic: &'static str,
    pub(super) is_large: bool,
    /// The group had a persistent member when it was published.
    pub(super) is_durable: bool,
    /// It may have been dropped.
    pub(super) is_excused: bool,
}

#[derive(Default)]
pub(super) struct Judge {
    pub(super) workers: [Worker; WORKERS],
    pub(super) jobs: BTreeMap<usize, Job>,
    /// The number of the last message.
    pub(super) last: usize,
    /// How many jobs came for a queue that may have been full.
    pub(super) may_lose: usize,
    pub(super) is_denied: [bool; 2],
    /// Jobs up to this number were published under other rights.
    pub(super) rights_since: usize,
    /// Texts that have come, to anybody; at QoS 2; whose PUBACK the broker has read.
    seen: BTreeSet<String>,
    exactly_once: BTreeSet<String>,
    completed: BTreeSet<String>,
    pub(super) broken: BTreeMap<Rule, String>,
}

fn job_of(text: &str) -> Option<usize> {
    text.strip_prefix("job ")?.parse().ok()
}

impl Judge {
    pub(super) fn violation(&mut self, rule: Rule, what: String) {
        self.broken.entry(rule).or_insert(what);
    }

    pub(super) fn may_take(&self, at: usize, job: &Job) -> bool {
        let is_denied = DENIABLE.get(at) == Some(&job.topic) && self.is_denied[at];
        !(is_denied || job.is_large && at == SMALL_WORKER)
    }

    pub(super) fn persistent_members(&self) -> usize {
        self.workers.iter().filter(|of| of.is_member && of.session == Session::Persistent).count()
    }

    /// The jobs that are in nobody's hands.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (&usize, &Job)> {
        let in_hand = self.workers.iter().flat_map(|of| of.in_hand.values()).filter_map(|of| job_of(&of.text));
        let in_hand: BTreeSet<usize> = in_hand.collect();
        self.jobs.iter().filter(move |(number, _)| !in_hand.contains(number))
    }

    /// What waits although a worker has room for it.
    pub(super) fn overdue(&self) -> Vec<String> {
        let free = || self.workers.iter().enumerate().filter(|(_, of)| of.has_room());
        let is_due = |job: &Job| !job.is_excused && free().any(|(at, of)| of.is_member && self.may_take(at, job));
        let jobs = self.waiting().filter(|(_, job)| is_due(job)).map(|(number, _)| format!("job {number}"));
        let left = free().flat_map(|(_, of)| of.in_hand.values()).filter(|of| !of.is_here).map(|of| of.text.clone());
        jobs.skip(self.may_lose).chain(left).chain(free().flat_map(|(_, of)| of.expected.iter().cloned())).collect()
    }

    /// Members or their rights have changed: what can be dropped now need not come.
    pub(super) fn excuse(&mut self) {
        let members: Vec<usize> = (0..WORKERS).filter(|&at| self.workers[at].is_member).collect();
        for job in self.jobs.values_mut() {
            job.is_excused |= (members.is_empty() && !job.is_durable) || (job.is_large && members == [SMALL_WORKER]);
        }
    }

    /// What a worker was chosen for may go to the others, behind the jobs up to `number`.
    pub(super) fn unsettle_others(&mut self, at: usize, number: usize) {
        (0..WORKERS).filter(|&other| other != at).for_each(|other| self.workers[other].unordered = number);
    }

    pub(super) fn published(&mut self, at: usize, message: &Publish) {
        let text = message.text().trim_end().to_owned();
        self.workers[at].expected.remove(&text);
        if message.qos == 0 {
            return;
        }
        if self.workers[at].acknowledged.get(&message.id) == Some(&text) {
            // It has crossed its PUBACK.
            return;
        }
        let worker = &self.workers[at];
        let known = worker.in_hand.iter().find(|(_, of)| of.text == text).map(|(id, _)| *id);
        let before = worker.in_hand.get(&message.id);
        let what = format!("w{at} gets {text:?} as {}, DUP {}, with {before:?}", message.id, message.dup);
        let is_misnamed = before.is_some_and(|of| of.text != text || of.counts)
            || known.is_some_and(|id| id != message.id || !message.dup);
        let stage = before.filter(|of| of.text == text && of.stage != Stage::Released).map(|of| of.stage);
        // Each worker has its own copies of retained messages.
        let key = if message.retain { format!("{text} {at} {}", self.last) } else { text.clone() };
        let is_twice = stage.is_none() && self.exactly_once.contains(&key);
        let is_again = self.completed.contains(&key);
        let is_first = self.seen.insert(key.clone());
        self.exactly_once.extend((message.qos == 2).then_some(key));
        if let Some(number) = job_of(&text) {
            self.job_came(at, number, message, is_first);
        }
        let worker = &mut self.workers[at];
        let stage = stage.unwrap_or(Stage::Got);
        worker.in_hand.insert(message.id, InHand { text, qos: message.qos, stage, is_here: true, counts: true });
        let is_beyond = worker.under_way() > worker.window;
        let rules = [
            (Rule::Identifier, is_misnamed),
            (Rule::Twice, is_twice),
            (Rule::Again, is_again),
            (Rule::Window, is_beyond),
        ];
        rules.into_iter().filter(|(_, is_broken)| *is_broken).for_each(|(rule, _)| self.violation(rule, what.clone()));
    }

    fn job_came(&mut self, at: usize, number: usize, message: &Publish, is_first: bool) {
        let is_unfit = |job: &Job| !self.may_take(at, job) && (number > self.rights_since || at == SMALL_WORKER);
        if self.jobs.get(&number).is_some_and(is_unfit) {
            self.violation(Rule::Fitting, format!("job {number} is not for w{at}"));
        }
        let Worker { last_job, unordered, .. } = self.workers[at];
        if is_first && number < last_job && number > unordered {
            self.violation(Rule::Order, format!("w{at} gets job {number} behind {last_job}"));
        }
        self.workers[at].last_job = last_job.max(number);
        if message.qos == 2 {
            // It goes to nobody else [MQTT-4.8.2-5].
            self.jobs.remove(&number);
        }
    }

    /// PUBREL has come. Returns whether the worker has the message, and so answers in its own time.
    pub(super) fn released(&mut self, at: usize, id: u16) -> bool {
        let Some(of) = self.workers[at].in_hand.get_mut(&id) else { return false };
        (of.stage, of.is_here) = (Stage::Released, true);
        true
    }

    /// The next acknowledgement of a message in a worker's hands, which it sends now.
    pub(super) fn answer(&mut self, at: usize, id: u16) -> Option<u8> {
        let worker = &mut self.workers[at];
        let of = worker.in_hand.get_mut(&id)?;
        match (of.stage, of.qos) {
            (Stage::Got, 2) => {
                of.stage = Stage::Received;
                Some(PUBREC)
            }
            (Stage::Got, _) => {
                let text = worker.in_hand.remove(&id)?.text;
                job_of(&text).map(|number| self.jobs.remove(&number));
                worker.acknowledged.insert(id, text);
                Some(PUBACK)
            }
            (Stage::Released, _) if of.is_here => worker.in_hand.remove(&id).map(|_| PUBCOMP),
            _ => None,
        }
    }

    /// The broker has read all that the worker has sent.
    pub(super) fn confirm(&mut self, at: usize) {
        self.completed.extend(std::mem::take(&mut self.workers[at].acknowledged).into_values());
    }
}
