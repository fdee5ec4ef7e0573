//! What is published and acknowledged.

use super::Habit::*;
use super::judge::{DENIABLE, Job, Rule, SMALL, Session, WORKERS};
use super::members::WIDE;
use super::world::{BACKLOG, IN_MEMORY, ON_DISK, World};
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet};
use crate::support::{Connect, Publish, Read, WAIT_TIMEOUT};

const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;
/// The most own messages that wait for a worker: its queue has room for them, and for retained ones.
const MAX_EXPECTED: usize = 12;
/// `mqtt.receive_maximum`.
const QUOTA: u16 = 1_000;

impl World {
    pub(super) fn step(&mut self) {
        let at = self.random.below(WORKERS as u64) as usize;
        let worker = &self.judge.workers[at];
        let (is_here, is_persistent) = (self.clients[at].is_some(), worker.session == Session::Persistent);
        let (is_member, takes_own) =
            (worker.is_member, worker.session != Session::None && worker.expected.len() < MAX_EXPECTED);
        // Else there is always a persistent member.
        let may_go = at > 0 || self.has(Transient);
        match self.random.below(100) {
            0..15 => self.publish_jobs(1),
            15..20 => self.publish_jobs(usize::MAX),
            20..22 if self.has(Overflow) && self.room() == 0 => {
                self.judge.may_lose += 1;
                self.publish_job();
            }
            22..34 if takes_own => {
                let (text, qos) = (self.expected_by(at, "own"), 1 + self.random.below(2) as u8);
                self.publisher.publish(&format!("own/{at}"), text, qos);
            }
            34..38 if is_here && self.has(Unacknowledged) => {
                let text = self.expected_by(at, "quick");
                self.publisher.publish(&format!("own/{at}"), &text, 0);
                self.expect_at_once(at, Rule::NoWindow, &[&text]);
            }
            38..40 if takes_own && self.has(Forgetting) => self.publish_anew(at),
            40..42 if self.has(Retained) => self.fetch_retained(at),
            42..64 => self.answer_one(at),
            64..67 => self.confirm(at),
            67..70 => self.expect_progress(),
            70..82 if !is_here => self.connect(at),
            70..74 => self.join(at),
            82..89 if is_here && is_persistent && self.has(Absence) => self.leave(at),
            89..94 if may_go && self.has(Endings) => self.end(at),
            94..96 if may_go && is_member && self.has(Unsubscribing) => self.unsubscribe(at),
            96 if self.has(Rights) => self.change_rights(),
            97 if self.has(Crashes) && self.judge.may_lose == 0 => self.crash(),
            98 if self.has(Load) => self.load(at),
            99 if self.has(Unreleased) => self.publish_unreleased(),
            _ => {}
        }
        self.read();
    }

    /// A worker goes on with a message: mostly the newest, so that some take long.
    pub(super) fn answer_one(&mut self, at: usize) {
        let is_early = self.has(EarlyAnswers);
        let in_hand = self.judge.workers[at].in_hand.iter().rev().filter(|(_, of)| of.is_here || is_early);
        let ids: Vec<u16> = in_hand.map(|(id, _)| *id).collect();
        let which = if self.one_in(2) { 0 } else { self.random.below(ids.len() as u64) as usize };
        if let Some(id) = ids.get(which) {
            self.answer(at, *id);
        }
    }

    /// The text of a new message that a worker must get.
    fn expected_by(&mut self, at: usize, kind: &str) -> String {
        self.judge.last += 1;
        let text = format!("{kind} {}", self.judge.last);
        self.judge.workers[at].expected.insert(text.clone());
        text
    }

    /// `rule` says that these messages come although nothing is acknowledged.
    pub(super) fn expect_at_once(&mut self, at: usize, rule: Rule, texts: &[&str]) {
        self.judge.workers[at].expected.extend(texts.iter().map(|text| (*text).to_owned()));
        let is_missing = |world: &Self, text: &str| world.judge.workers[at].expected.contains(text);
        self.expect(rule, |world| {
            texts.iter().filter(|text| is_missing(world, text)).map(|text| (*text).to_owned()).collect()
        });
        self.judge.workers[at].expected.retain(|text| !texts.contains(&text.as_str()));
    }

    /// For how many more jobs the group's queue has room, for certain.
    fn room(&self) -> usize {
        let members = self.judge.persistent_members();
        (if members == 0 { IN_MEMORY } else { members * self.on_disk }).saturating_sub(self.judge.waiting().count())
    }

    fn publish_jobs(&mut self, most: usize) {
        (0..self.room().min(most)).for_each(|_| self.publish_job());
    }

    fn new_job(&mut self, topic: &'static str, is_large: bool) -> Publish {
        self.judge.last += 1;
        let is_durable = self.judge.persistent_members() > 0;
        let mut job = Job { topic, is_large, is_durable, is_excused: false };
        let is_wanted = (0..WORKERS).any(|at| self.judge.workers[at].is_member && self.judge.may_take(at, &job));
        job.is_excused = is_large && !is_wanted;
        self.judge.jobs.insert(self.judge.last, job);
        let (padding, qos) =
            (if is_large { SMALL } else { 0 }, if self.has(ExactlyOnce) && !self.one_in(4) { 2 } else { 1 });
        Publish::new(topic, format!("job {}{:padding$}", self.judge.last, "")).qos(qos)
    }

    fn publish_job(&mut self) {
        let topic = ["jobs/a", "jobs/b", "jobs/c", "jobs/c"][self.random.below(4) as usize];
        let is_large = self.has(Sizes) && self.one_in(6);
        let job = self.new_job(topic, is_large);
        match self.publisher.publish_as(job) {
            0 => {}
            NO_MATCHING_SUBSCRIBERS => drop(self.judge.jobs.remove(&self.judge.last)),
            code => panic!("job {} is refused with {code:#x}", self.judge.last),
        }
    }

    /// Jobs that need not come may still wait, and take room. When a newer one has come, they do not.
    pub(super) fn flush_queue(&mut self) {
        let (mut flushing, mut rounds) = (Vec::new(), 0..);
        self.expect(Rule::Progress, |world| {
            world.answer_all();
            if flushing.iter().any(|number| !world.judge.jobs.contains_key(number)) {
                return Vec::new();
            }
            // It may find the queue full, or take the place of one that may be dropped.
            if rounds.next().is_some_and(|round| round % 100 == 0) {
                let job = world.new_job("jobs/c", false);
                world.publisher.publish_as(job);
                flushing.push(world.judge.last);
            }
            vec![format!("any job of {flushing:?}")]
        });
    }

    /// A publisher sends a message twice under identifier 1, and never releases it.
    fn publish_anew(&mut self, at: usize) {
        let text = self.expected_by(at, "anew");
        for _ in 0..2 {
            let mut sensor = Connect::v5("sensor").persistent().manual().open(&self.broker);
            let mut message = Publish::new(&format!("own/{at}"), &text).qos(2).id(1);
            message.dup = self.one_in(2);
            sensor.send_publish(message);
            sensor.expect_ack(PUBREC, 1);
            sensor.rst();
        }
    }

    /// A publisher leaves messages unreleased, and uses all of its quota on its next connection.
    fn publish_unreleased(&mut self) {
        let left = 1 + self.random.below(QUOTA.into()) as u16;
        self.tell(format_args!("a publisher leaves {left} messages unreleased"));
        for mut ids in [1..=left, left + 1..=left + QUOTA] {
            let mut publisher = Connect::v5("unreleased").persistent().manual().open(&self.broker);
            let message = |id| Publish::new("nowhere", "x").qos(2).id(id).encode(5);
            publisher.send(&ids.clone().flat_map(message).collect::<Vec<_>>());
            let refusal = ids.find_map(|_| match publisher.read_packet(WAIT_TIMEOUT) {
                Read::Packet(Packet::Ack { kind: PUBREC, code: ..0x80, .. }) => None,
                other => Some(other),
            });
            if let Some(answer) = refusal {
                self.judge.violation(Rule::Quota, format!("{answer:?} after {left} messages were left"));
            }
            publisher.rst();
        }
        Connect::v5("unreleased").open(&self.broker).disconnect();
    }

    /// A job for a member that is here follows very many that only an absent one may have.
    pub(super) fn backlog(&mut self) {
        const AT_A_TIME: usize = 500;
        let (absent, present) = (0, 1);
        if self.judge.workers[absent].session != Session::Persistent {
            self.end(absent);
            self.connect_as(absent, WIDE, false);
        }
        if self.clients[present].is_none() {
            self.connect(present);
        }
        (0..WORKERS).for_each(|at| if at <= present { self.join(at) } else { self.unsubscribe(at) });
        self.set_rights([false, true]);
        self.close(absent, None);
        for (topic, count) in [(DENIABLE[present], AT_A_TIME); BACKLOG / AT_A_TIME].into_iter().chain([("jobs/c", 1)]) {
            let jobs: Vec<Publish> = (0..count).map(|_| self.new_job(topic, false).qos(1)).collect();
            let ids: Vec<u16> = jobs.into_iter().map(|job| self.publisher.send_publish(job)).collect();
            ids.into_iter().for_each(|id| assert_eq!(self.publisher.wait_ack(PUBACK, id), 0));
        }
        self.expect_progress();
        self.connect_with(absent, WIDE);
    }

    /// Publishes without waiting for acknowledgements, as fast as jobs are done.
    fn load(&mut self, at: usize) {
        self.drain();
        let worker = &self.judge.workers[at];
        let flaps = self.has(Flapping) && worker.is_member && worker.session == Session::Persistent;
        self.tell(format_args!("load"));
        if flaps {
            self.judge.unsettle_others(at, usize::MAX);
        }
        let (end, mut sent) = (self.judge.last + 300, Vec::new());
        self.expect(Rule::Progress, |world| {
            world.answer_all();
            while world.judge.last < end && world.judge.jobs.len() < ON_DISK && !world.one_in(8) {
                let job = world.new_job("jobs/c", false);
                sent.push((job.qos, world.publisher.send_publish(job)));
                if flaps && world.one_in(20) {
                    world.flap(at);
                }
            }
            (world.judge.last < end).then(|| format!("{:?}", world.judge.jobs.keys())).into_iter().collect()
        });
        for (qos, id) in &sent {
            assert_eq!(self.publisher.wait_ack(if *qos == 2 { PUBREC } else { PUBACK }, *id), 0);
        }
        sent.retain(|(qos, _)| *qos == 2);
        sent.iter().for_each(|(_, id)| self.publisher.ack(PUBREL, *id));
        sent.iter().for_each(|(_, id)| assert_eq!(self.publisher.wait_ack(PUBCOMP, *id), 0));
        self.drain();
        if flaps {
            self.judge.unsettle_others(at, self.judge.last);
        }
    }

    /// All packet identifiers go by while a worker has a message of its own in its hands, and perhaps jobs.
    pub(super) fn many(&mut self) {
        const AT_A_TIME: usize = 400;
        let at = WORKERS - 1;
        if self.judge.workers[at].session == Session::Persistent {
            self.take_over(at, WIDE);
        } else {
            self.end(at);
            self.connect_with(at, WIDE);
            self.join(at);
        }
        let (topic, long) = (format!("own/{at}"), self.expected_by(at, "own"));
        self.publisher.publish(&topic, long, 1);
        if self.has(LongJobs) {
            self.publish_jobs(usize::MAX);
        }
        self.expect_progress();
        self.tell(format_args!("w{at} gets very many messages"));
        let ids = 1..=AT_A_TIME as u16;
        let messages: Vec<u8> =
            ids.clone().flat_map(|id| Publish::new(&topic, "many").qos(1).id(id).encode(5)).collect();
        for round in 0..66_000 / AT_A_TIME {
            self.publisher.send(&messages);
            ids.clone().for_each(|id| assert_eq!(self.publisher.expect_ack(PUBACK, id), 0));
            if let Err(what) = self.take_many(at, AT_A_TIME) {
                return self.judge.violation(Rule::OnePlace, format!("after {} messages: {what}", round * AT_A_TIME));
            }
            self.confirm(at);
        }
    }

    fn take_many(&mut self, at: usize, mut count: usize) -> Result<(), String> {
        while let (Some(client), 1..) = (&mut self.clients[at], count) {
            match client.read_packet(WAIT_TIMEOUT) {
                Read::Packet(Packet::Publish(message)) if message.payload == b"many" => {
                    if self.judge.workers[at].in_hand.contains_key(&message.id) {
                        return Err(format!("identifier {} is in use", message.id));
                    }
                    client.ack(PUBACK, message.id);
                    count -= 1;
                }
                Read::Packet(packet) => self.handle(at, &packet),
                other => return Err(format!("{other:?}")),
            }
        }
        Ok(())
    }
}
