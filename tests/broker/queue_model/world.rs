//! The broker, its clients, and the waiting for what must come.

use super::Habit;
use super::judge::{DENIABLE, Judge, Rule, Session, WORKERS};
use super::members::WIDE;
use crate::support::wire::{PUBCOMP, PUBREL, Packet};
use crate::support::{Broker, Client, Random, Read, WAIT_TIMEOUT, ms};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// The room of a queue on disk, for each persistent member of the group, and of one in memory.
pub(super) const ON_DISK: usize = 20;
pub(super) const IN_MEMORY: usize = 30;
/// More jobs than the broker looks at in one go.
pub(super) const BACKLOG: usize = 5_000;
pub(super) const GROUP: &str = "$share/g/jobs/#";

const CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
                      max_inflight = 1000\n[access]\nrules = \"{folder}/rules\"\n[limits]\ntakeovers_per_minute = 1000000\n";
/// A run has so many acts of so many steps. After each act, everything that was accepted must have come.
const ACTS: usize = 4;
const STEPS: usize = 120;

pub(super) struct World {
    pub(super) broker: Broker,
    pub(super) random: Random,
    habits: Vec<Habit>,
    /// The room on disk that is used, for each persistent member.
    pub(super) on_disk: usize,
    pub(super) publisher: Client,
    pub(super) clients: [Option<Client>; WORKERS],
    pub(super) judge: Judge,
    pub(super) story: String,
}

/// The access rules.
pub(super) fn rules(is_denied: [bool; 2]) -> String {
    let deny = |at: usize| format!("deny client w{at} to receive on {}\n", DENIABLE[at]);
    (0..2).filter(|&at| is_denied[at]).map(deny).collect::<String>() + "allow everyone to all on #\n"
}

/// The next packet that has come, without waiting for one.
pub(super) fn poll(client: &mut Client) -> Read {
    client.stream().socket().set_nonblocking(true).unwrap();
    let read = client.read_packet(Duration::from_micros(20));
    client.stream().socket().set_nonblocking(false).unwrap();
    read
}

impl World {
    pub(super) fn new(seed: u64, habits: &[Habit], program: Option<&str>) -> Self {
        // More than fits in memory can wait when the last persistent member goes.
        let on_disk = if habits.contains(&Habit::OnePersistent) { 3 * IN_MEMORY } else { ON_DISK };
        let settings = [
            format!("session.queue_messages={}", if habits.contains(&Habit::Backlog) { 2 * BACKLOG } else { on_disk }),
            format!("session.max_inflight={}", if habits.contains(&Habit::ListenerWindow) { 1 } else { WIDE }),
            format!("session.transient_queue_messages={IN_MEMORY}"),
            format!("session.queue_qos0={}", habits.contains(&Habit::QueuedQos0)),
        ];
        let mut broker = Broker::prepare_with_config(CONFIG, &settings.each_ref().map(String::as_str));
        let mut judge = Judge::default();
        judge.is_denied = [habits.contains(&Habit::Rights); 2];
        broker.write("rules", &rules(judge.is_denied));
        broker.set_program(program);
        broker.start_again();
        let mut publisher = broker.v5("p");
        for (name, qos) in [("a", 1), ("b", 1), ("c", 0), ("d", 1), ("e", 0)] {
            publisher.retain(&format!("kept/{name}"), format!("kept {name}"), qos);
        }
        let (random, habits, clients, story) = (Random(seed), habits.to_vec(), Default::default(), String::new());
        Self { broker, random, habits, on_disk, publisher, clients, judge, story }
    }

    pub(super) fn has(&self, habit: Habit) -> bool {
        self.habits.contains(&habit)
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    pub(super) fn tell(&mut self, what: std::fmt::Arguments<'_>) {
        writeln!(self.story, "{}: {what}", self.judge.last).unwrap();
    }

    /// Runs to the end, or until the rules that are broken are `enough`.
    pub(super) fn run(&mut self, enough: impl Fn(&BTreeMap<Rule, String>) -> bool) {
        let run = catch_unwind(AssertUnwindSafe(|| {
            self.connect(0);
            for step in 1..=ACTS * STEPS {
                self.step();
                if step % STEPS == 0 {
                    self.drain();
                }
                if enough(&self.judge.broken) {
                    return;
                }
            }
            if self.has(Habit::Many) {
                self.many();
                self.drain();
            }
            if self.has(Habit::Backlog) {
                self.backlog();
                self.drain();
            }
        }));
        if let Err(panic) = run {
            let what = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            self.judge.violation(Rule::Running, format!("{what}\n{}", self.broker.log()));
        }
    }

    pub(super) fn handle(&mut self, at: usize, packet: &Packet) {
        match packet {
            Packet::Publish(message) => self.judge.published(at, message),
            Packet::Ack { kind: PUBREL, id, .. } if !self.judge.released(at, *id) => {
                self.clients[at].iter_mut().for_each(|client| client.ack(PUBCOMP, *id));
            }
            _ => {}
        }
    }

    /// Reads what has come for the workers.
    pub(super) fn read(&mut self) {
        for at in 0..WORKERS {
            while let Some(client) = &mut self.clients[at] {
                match poll(client) {
                    Read::Packet(packet) => self.handle(at, &packet),
                    Read::Timeout => break,
                    Read::Closed => panic!("the broker has closed the connection of w{at}"),
                }
            }
        }
    }

    /// Returns when the broker has read all that a worker has sent.
    pub(super) fn confirm(&mut self, at: usize) {
        if let Some(client) = &mut self.clients[at] {
            client.ping();
            self.read();
            self.judge.confirm(at);
        }
    }

    pub(super) fn answer(&mut self, at: usize, id: u16) {
        if let Some(client) = &mut self.clients[at]
            && let Some(kind) = self.judge.answer(at, id)
        {
            client.ack(kind, id);
        }
    }

    /// Each worker answers all that this connection has brought.
    pub(super) fn answer_all(&mut self) {
        for at in 0..WORKERS {
            let in_hand = self.judge.workers[at].in_hand.iter().filter(|(_, of)| of.is_here);
            in_hand.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.answer(at, id));
        }
    }

    /// Reads until nothing is `missing`. Returns what still is, after a long time; after a short one if `rule` was broken before.
    fn wait(&mut self, rule: Rule, mut missing: impl FnMut(&mut Self) -> Vec<String>) -> Vec<String> {
        let (begun, patience) =
            (Instant::now(), if self.judge.broken.contains_key(&rule) { ms(100) } else { WAIT_TIMEOUT });
        loop {
            self.read();
            let missing = missing(self);
            if missing.is_empty() || begun.elapsed() > patience {
                return missing;
            }
            std::thread::sleep(Duration::from_micros(300));
        }
    }

    /// `rule` says that what is `missing` comes.
    pub(super) fn expect(&mut self, rule: Rule, missing: impl FnMut(&mut Self) -> Vec<String>) {
        let missing = self.wait(rule, missing);
        if !missing.is_empty() {
            self.judge.violation(rule, format!("{missing:?} does not come"));
        }
    }

    pub(super) fn expect_releases(&mut self) {
        let waiting =
            |world: &mut Self| (0..WORKERS).filter(|&at| world.judge.workers[at].awaits_release()).collect::<Vec<_>>();
        self.expect(Rule::Release, |world| waiting(world).iter().map(|at| format!("PUBREL for w{at}")).collect());
    }

    /// Each worker gets what it has room for.
    pub(super) fn expect_progress(&mut self) {
        self.expect_releases();
        self.expect(Rule::Progress, |world| world.judge.overdue());
    }

    /// All sessions come back, one that takes every job is a member, and everybody completes everything.
    pub(super) fn drain(&mut self) {
        self.tell(format_args!("everything is completed"));
        for at in 0..WORKERS {
            if self.clients[at].is_none()
                && (at == WORKERS - 1 || self.judge.workers[at].session == Session::Persistent)
            {
                self.connect(at);
            }
        }
        self.join(WORKERS - 1);
        let missing = self.wait(Rule::Accepted, |world| {
            world.answer_all();
            let Judge { jobs, workers, may_lose, .. } = &world.judge;
            let jobs = jobs.iter().filter(|(_, job)| !job.is_excused).skip(*may_lose);
            let jobs = jobs.map(|(number, job)| format!("{} {number}", if job.is_large { "large job" } else { "job" }));
            let own = workers.iter().flat_map(|of| of.in_hand.values().map(|of| &of.text).chain(&of.expected));
            jobs.chain(own.cloned()).collect()
        });
        for text in &missing {
            let rule = match text.split(' ').next() {
                Some("large") => Rule::Fitting,
                Some("anew") => Rule::NewMessage,
                _ => Rule::Accepted,
            };
            self.judge.violation(rule, format!("{text} never came, of {missing:?}"));
        }
        if !self.judge.jobs.is_empty() {
            self.flush_queue();
        }
        self.judge.may_lose = 0;
        self.judge.jobs.clear();
        for at in 0..WORKERS {
            self.judge.workers[at].expected.clear();
            self.confirm(at);
        }
    }
}
