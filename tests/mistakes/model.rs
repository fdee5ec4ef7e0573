//! Seeded sequences of mistakes and crashes. After the corrections and a replay, every queued message must have reached a
//! client, a sink and a remote broker.
//!
//! `NIGHTJAR_MISTAKE` selects one mistake. The test waits only for conditions that older releases report too, so it can
//! show what they lose.

use crate::TIMEOUT;
use crate::endpoint::Endpoint;
use crate::fake_clocks::{set_clock, use_fake_clocks};
use crate::site::{ALLOW, DENY, Site, bridge, reader, total};
use crate::support::{Random, seed, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;

const MESSAGES_PER_STEP: u64 = 20;
const SINK: &str = "$bridge/out";
const BRIDGE: &str = "$bridge/hub";
const QUEUES: [&str; 3] = [SINK, BRIDGE, "reader"];

#[derive(Clone, Copy, Debug)]
enum Mistake {
    MissingBridge,
    RemovedBridge,
    BridgeRule,
    AccessRule,
    QueueLimit,
    MountPoint,
    Clock,
    DeletedSession,
    RejectingSink,
    RejectingBroker,
    /// The publisher's node lacks the bridges, and denies the client.
    NodeThatDiffers,
}

const MISTAKES: &[Mistake] = &[
    Mistake::MissingBridge,
    Mistake::RemovedBridge,
    Mistake::BridgeRule,
    Mistake::AccessRule,
    Mistake::QueueLimit,
    Mistake::MountPoint,
    Mistake::Clock,
    Mistake::DeletedSession,
    Mistake::RejectingSink,
    Mistake::RejectingBroker,
    Mistake::NodeThatDiffers,
];

struct World {
    site: Site,
    endpoint: Endpoint,
    remote: Site,
    /// The correct configuration. Its MQTT bridge is paused, so that a backlog forms.
    correct: String,
    published: u64,
}

impl World {
    fn start(nodes: usize) -> Self {
        let endpoint = Endpoint::start(503);
        let remote = Site::start(&[""]);
        remote.subscribe(&reader());
        remote_denies(&remote, true);
        let hub = bridge(&format!("mqtt://127.0.0.1:{}", remote.cluster.port(0))).replace(".out", ".hub");
        let correct = format!("{}batch_messages = 50\n{hub}mode = 'paused'\n", bridge(&endpoint.url));
        let site = Site::start_with(&vec![correct.as_str(); nodes], use_fake_clocks);
        site.subscribe(&reader());
        Self { site, endpoint, remote, correct, published: 0 }
    }

    fn publish(&mut self) {
        self.site.publish("t/n", self.published..self.published + MESSAGES_PER_STEP);
        self.published += MESSAGES_PER_STEP;
    }

    /// Waits for a condition on a session, as the publisher's node has it.
    #[track_caller]
    fn wait_session(&self, name: &str, condition: impl Fn(&Value) -> bool) {
        self.site.wait_at(self.site.cluster.count() - 1, &format!("sessions show {name}"), condition);
    }

    #[track_caller]
    fn wait_empty(&self, name: &str) {
        self.wait_session(name, |session| session["queued"] == 0);
    }

    /// Makes a mistake, and waits until it has taken effect.
    fn make(&mut self, mistake: Mistake, random: &mut Random) {
        let running = self.correct.replace("paused", "running");
        let site = &mut self.site;
        match mistake {
            Mistake::MissingBridge => {
                site.reload("", ALLOW);
                self.publish();
            }
            Mistake::RemovedBridge => {
                let name = ["out", "hub"][random.below(2) as usize];
                site.cluster.ctl(0, &["bridge", "remove", name, "--yes"]);
                site.cluster.ctl(0, &["bridge", "reset", name]);
            }
            Mistake::BridgeRule => {
                site.reload(&running.replace("t/#", "typo/#"), ALLOW);
                self.wait_empty(SINK);
                self.wait_empty(BRIDGE);
            }
            Mistake::AccessRule => {
                site.reload(&self.correct, DENY);
                let _client = site.connect(&reader());
                self.wait_empty("reader");
            }
            Mistake::QueueLimit => {
                site.reload(&format!("{}[session]\nqueue_messages = 2\n", self.correct), ALLOW);
                QUEUES.iter().for_each(|name| self.wait_session(name, |session| session["queue_messages"] == 2));
                // Only this new message may be dropped.
                self.site.publish("t/n", 1_000_000..1_000_001);
            }
            Mistake::MountPoint => {
                let path = site.cluster[0].config_path();
                let config = std::fs::read_to_string(&path).unwrap();
                std::fs::write(path, config.replace("anonymous =", "mount_point = 'typo/'\nanonymous =")).unwrap();
                site.cluster.ctl(0, &["reload"]);
                assert!(!site.connect(&reader()).resumed());
                site.reload(&self.correct, ALLOW);
                site.subscribe(&reader());
            }
            Mistake::Clock => {
                let node = site.cluster.count() - 1;
                for hours in [[48, -48][random.below(2) as usize], 0] {
                    set_clock(&self.site.cluster, node, hours);
                    self.site.crash();
                    self.publish();
                }
            }
            Mistake::DeletedSession => {
                site.cluster.ctl(0, &["sessions", "delete", "reader"]);
                site.subscribe(&reader());
            }
            Mistake::RejectingSink => {
                self.endpoint.respond(413);
                self.wait_empty(SINK);
                self.endpoint.respond(503);
            }
            Mistake::NodeThatDiffers => {
                site.reload_node(site.cluster.count() - 1, "", DENY);
                if random.below(2) == 0 {
                    site.crash();
                }
                self.publish();
            }
            Mistake::RejectingBroker => {
                site.reload(&running, ALLOW);
                site.wait("bridge show hub --all", |status| {
                    !status["suspect"].is_null() || status["queue"]["messages"] == 0
                });
            }
        }
    }

    fn correct(&mut self) {
        self.site.reload(&self.correct, ALLOW);
        for name in QUEUES {
            self.wait_session(name, |session| {
                session["subscriptions"][0]["filter"] == "t/#" && session["queue_messages"] != 2
            });
        }
    }

    fn recover(&mut self) {
        self.endpoint.respond(200);
        remote_denies(&self.remote, false);
        self.site.reload(&self.correct.replace("paused", "running"), ALLOW);
        wait_until("everything is replayed and forwarded", TIMEOUT, || {
            self.site.ctl("dead-letters replay --all");
            // The acknowledgement shows that the publisher's node has applied the replay.
            self.site.publish("t/n", 1_000_000..1_000_001);
            self.wait_empty(SINK);
            self.wait_empty(BRIDGE);
            total(&self.site.ctl("dead-letters list")).unwrap_or(0) == 0
        });
    }
}

fn remote_denies(remote: &Site, denies: bool) {
    remote.cluster[0]
        .write("rules", &format!("{}{ALLOW}", if denies { "deny everyone to publish on t/#\n" } else { "" }));
    remote.cluster.ctl(0, &["reload"]);
}

/// The backlog of the client `reader`.
fn backlog(site: &Site) -> Vec<u64> {
    const END: u64 = 2_000_000;
    site.publish("t/n", END..END + 1);
    let mut client = site.connect(&reader());
    std::iter::repeat_with(|| client.expect_publish().text().parse().unwrap())
        .take_while(|number| *number != END)
        .collect()
}

fn run(nodes: usize) {
    let mut random = Random(seed() ^ nodes as u64);
    let mut mistakes = MISTAKES.to_vec();
    mistakes.retain(|mistake| std::env::var("NIGHTJAR_MISTAKE").ok().is_none_or(|name| name == format!("{mistake:?}")));
    assert!(!mistakes.is_empty(), "NIGHTJAR_MISTAKE must be one of {MISTAKES:?}");
    mistakes.retain(|mistake| nodes > 1 || !matches!(mistake, Mistake::NodeThatDiffers));
    mistakes.sort_by_cached_key(|_| random.next());
    let mut world = World::start(nodes);
    world.correct();
    for mistake in mistakes {
        println!("{mistake:?}");
        world.publish();
        world.make(mistake, &mut random);
        if random.below(3) == 0 {
            world.site.crash();
        }
        world.correct();
    }
    world.recover();
    let received = [world.endpoint.numbers(), backlog(&world.remote), backlog(&world.site)];
    let counts = received.map(|numbers| BTreeSet::from_iter(numbers).range(..world.published).count() as u64);
    assert_eq!(counts, [world.published; 3], "the messages that have reached {QUEUES:?}");
}

#[test]
fn mistakes_on_one_node_lose_nothing() {
    run(1);
}

#[test]
fn mistakes_on_three_nodes_lose_nothing() {
    run(3);
}
