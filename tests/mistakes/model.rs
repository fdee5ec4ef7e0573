//! Seeded sequences of mistakes and crashes. After the corrections and a replay, every queued message must have reached
//! a client, a sink and a remote broker, and a stream must still have every message that it has recorded.
//!
//! `NIGHTJAR_MISTAKE` selects one mistake. Unless that mistake concerns streams, the test then uses only features that
//! older releases have too, so it can show which messages those releases lose.

use crate::CONDITION_TIMEOUT;
use crate::endpoint::Endpoint;
use crate::fake_clocks::{set_clock_offset, use_fake_clocks};
use crate::site::{ALLOW_ALL_RULES, DENY_READER_RULES, Site, bridge_config, dead_letter_count, reader_connect};
use crate::support::{Random, seed, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::Range;

const MESSAGES_PER_STEP: u64 = 20;
const SINK_QUEUE: &str = "$bridge/out";
const BRIDGE_QUEUE: &str = "$bridge/hub";
const ALL_QUEUES: [&str; 3] = [SINK_QUEUE, BRIDGE_QUEUE, "reader"];
/// A stream whose filter differs from that of the bridges, so that a mistake can change either filter separately.
const STREAM_CONFIG: &str = "[streams.history]\ntopics = ['t/+']\n";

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
    /// The publisher's node has no bridges configured, and its access rules deny the client `reader`.
    NodeThatDiffers,
    Stream(StreamMistake),
}

#[derive(Clone, Copy, Debug)]
enum StreamMistake {
    Removed,
    Misspelled,
    Narrowed,
    LoweredLimits,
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
    Mistake::Stream(StreamMistake::Removed),
    Mistake::Stream(StreamMistake::Misspelled),
    Mistake::Stream(StreamMistake::Narrowed),
    Mistake::Stream(StreamMistake::LoweredLimits),
];

struct Harness {
    site: Site,
    sink_endpoint: Endpoint,
    remote_site: Site,
    /// The correct configuration. Its MQTT bridge is paused, so that a backlog forms.
    correct_config: String,
    published_count: u64,
    /// The stream's messages at the last check.
    recorded_messages: Vec<Value>,
}

impl Harness {
    fn start(nodes: usize, stream: &str) -> Self {
        let endpoint = Endpoint::start(503);
        let remote = Site::start(&[""]);
        remote.create_offline_session(&reader_connect());
        set_remote_denial(&remote, true);
        let hub = bridge_config(&format!("mqtt://127.0.0.1:{}", remote.cluster.mqtt_port(0))).replace(".out", ".hub");
        let correct = format!("{stream}{}batch_messages = 50\n{hub}mode = 'paused'\n", bridge_config(&endpoint.url));
        let site = Site::start_with(&vec![correct.as_str(); nodes], use_fake_clocks);
        site.create_offline_session(&reader_connect());
        Self {
            site,
            sink_endpoint: endpoint,
            remote_site: remote,
            correct_config: correct,
            published_count: 0,
            recorded_messages: Vec::new(),
        }
    }

    fn publish_next_batch(&mut self) {
        self.site.publish_numbers("t/n", self.published_count..self.published_count + MESSAGES_PER_STEP);
        self.published_count += MESSAGES_PER_STEP;
    }

    /// Waits for a condition on a session, as seen by the publisher's node.
    #[track_caller]
    fn wait_for_session(&self, name: &str, condition: impl Fn(&Value) -> bool) {
        self.site.wait_for_ctl_at(self.site.cluster.node_count() - 1, &format!("sessions show {name}"), condition);
    }

    #[track_caller]
    fn wait_for_empty_queue(&self, name: &str) {
        self.wait_for_session(name, |session| session["queued"] == 0);
    }

    /// Makes a mistake, and waits until it has taken effect.
    fn make_mistake(&mut self, mistake: Mistake, random: &mut Random) {
        let running = self.correct_config.replace("paused", "running");
        let site = &mut self.site;
        match mistake {
            Mistake::MissingBridge => {
                site.reload_config("", ALLOW_ALL_RULES);
                self.publish_next_batch();
            }
            Mistake::RemovedBridge => {
                let name = ["out", "hub"][random.below(2) as usize];
                site.cluster.ctl(0, &["bridge", "remove", name, "--yes"]);
                site.cluster.ctl(0, &["bridge", "reset", name]);
            }
            Mistake::BridgeRule => {
                site.reload_config(&running.replace("t/#", "typo/#"), ALLOW_ALL_RULES);
                self.wait_for_empty_queue(SINK_QUEUE);
                self.wait_for_empty_queue(BRIDGE_QUEUE);
            }
            Mistake::AccessRule => {
                site.reload_config(&self.correct_config, DENY_READER_RULES);
                let _client = site.connect(&reader_connect());
                self.wait_for_empty_queue("reader");
            }
            Mistake::QueueLimit => {
                site.reload_config(&format!("{}[session]\nqueue_messages = 2\n", self.correct_config), ALLOW_ALL_RULES);
                ALL_QUEUES
                    .iter()
                    .for_each(|name| self.wait_for_session(name, |session| session["queue_messages"] == 2));
                // Only this new message may be dropped.
                self.site.publish_numbers("t/n", 1_000_000..1_000_001);
            }
            Mistake::MountPoint => {
                let path = site.cluster[0].config_path();
                let config = std::fs::read_to_string(&path).unwrap();
                std::fs::write(path, config.replace("anonymous =", "mount_point = 'typo/'\nanonymous =")).unwrap();
                site.cluster.ctl(0, &["reload"]);
                assert!(!site.connect(&reader_connect()).resumed());
                site.reload_config(&self.correct_config, ALLOW_ALL_RULES);
                site.create_offline_session(&reader_connect());
            }
            Mistake::Clock => {
                let node = site.cluster.node_count() - 1;
                for hours in [[48, -48][random.below(2) as usize], 0] {
                    set_clock_offset(&self.site.cluster, node, hours);
                    self.site.kill_and_restart();
                    self.publish_next_batch();
                }
            }
            Mistake::DeletedSession => {
                site.cluster.ctl(0, &["sessions", "delete", "reader"]);
                site.create_offline_session(&reader_connect());
            }
            Mistake::RejectingSink => {
                self.sink_endpoint.set_response_status(413);
                self.wait_for_empty_queue(SINK_QUEUE);
                self.sink_endpoint.set_response_status(503);
            }
            Mistake::NodeThatDiffers => {
                site.reload_node(site.cluster.node_count() - 1, "", DENY_READER_RULES);
                if random.below(2) == 0 {
                    site.kill_and_restart();
                }
                self.publish_next_batch();
            }
            Mistake::RejectingBroker => {
                site.reload_config(&running, ALLOW_ALL_RULES);
                site.wait_for_ctl("bridge show hub --all", |status| {
                    !status["suspect"].is_null() || status["queue"]["messages"] == 0
                });
            }
            Mistake::Stream(mistake) => self.make_stream_mistake(mistake, random),
        }
    }

    fn make_stream_mistake(&mut self, mistake: StreamMistake, random: &mut Random) {
        let table = match mistake {
            StreamMistake::Removed => String::new(),
            StreamMistake::Misspelled => STREAM_CONFIG.replace("history", "histroy"),
            StreamMistake::Narrowed => STREAM_CONFIG.replace("t/+", "t/other"),
            StreamMistake::LoweredLimits => {
                // The stream must exceed the size limit too.
                while self.site.ctl("stream show history")["bytes"].as_u64().unwrap() <= 8 << 10 {
                    self.publish_next_batch();
                }
                let limits = "max_age = '1s'\nmax_bytes = '4KiB'\n";
                format!("{STREAM_CONFIG}{limits}{}{limits}", STREAM_CONFIG.replace("history", "control"))
            }
        };
        let tables = self.correct_config.replace(STREAM_CONFIG, &table);
        if random.below(2) == 0 {
            self.site.reload_config(&tables, ALLOW_ALL_RULES);
        } else {
            (0..self.site.cluster.node_count()).for_each(|node| self.site.write_config(node, &tables, ALLOW_ALL_RULES));
            self.site.kill_and_restart();
        }
        self.site.wait_for_ctl("stream show history", |stream| match mistake {
            StreamMistake::Removed | StreamMistake::Misspelled => stream["state"] == "unconfigured",
            StreamMistake::Narrowed => stream["topics"] == json!(["t/other"]),
            StreamMistake::LoweredLimits => stream["max_age_seconds"] == 1,
        });
        self.publish_next_batch();
        if matches!(mistake, StreamMistake::LoweredLimits) {
            // The limits of a new stream apply at once, so the stream `control` shows when they would have deleted
            // everything.
            self.site.wait_for_ctl("stream show control", |stream| {
                stream["first_offset"].as_u64() > Some(MESSAGES_PER_STEP)
            });
        }
    }

    /// Checks that the stream on every node has these numbers, and still has all messages from the last check at the
    /// same offsets.
    fn check_stream(&mut self, numbers: &Range<u64>) {
        for node in 0..self.site.cluster.node_count() {
            let mut messages = Vec::new();
            wait_until(&format!("node {node} has recorded {numbers:?}"), CONDITION_TIMEOUT, || {
                let found = self.site.ctl_at(node, "history t/n --stream history --limit 100000");
                messages = found.as_array().cloned().unwrap_or_default();
                let has = |number: u64| messages.iter().any(|message| message["payload"] == *number.to_string());
                messages.len() >= self.recorded_messages.len() && numbers.clone().all(has)
            });
            assert_eq!(
                self.recorded_messages.iter().zip(&messages).find(|(before, now)| before != now),
                None,
                "node {node}"
            );
            self.recorded_messages = messages;
        }
    }

    fn restore_correct_config(&mut self) {
        self.site.reload_config(&self.correct_config, ALLOW_ALL_RULES);
        for name in ALL_QUEUES {
            self.wait_for_session(name, |session| {
                session["subscriptions"][0]["filter"] == "t/#" && session["queue_messages"] != 2
            });
        }
    }

    fn replay_and_forward_all(&mut self) {
        self.sink_endpoint.set_response_status(200);
        set_remote_denial(&self.remote_site, false);
        self.site.reload_config(&self.correct_config.replace("paused", "running"), ALLOW_ALL_RULES);
        wait_until("everything is replayed and forwarded", CONDITION_TIMEOUT, || {
            self.site.ctl("dead-letters replay --all");
            // The acknowledgement shows that the publisher's node has applied the replay.
            self.site.publish_numbers("t/n", 1_000_000..1_000_001);
            self.wait_for_empty_queue(SINK_QUEUE);
            self.wait_for_empty_queue(BRIDGE_QUEUE);
            dead_letter_count(&self.site.ctl("dead-letters list")).unwrap_or(0) == 0
        });
    }
}

fn set_remote_denial(remote: &Site, denies: bool) {
    remote.cluster[0]
        .write("rules", &format!("{}{ALLOW_ALL_RULES}", if denies { "deny everyone to publish on t/#\n" } else { "" }));
    remote.cluster.ctl(0, &["reload"]);
}

/// Reads the backlog of the client `reader`, and returns its message numbers.
fn read_backlog(site: &Site) -> Vec<u64> {
    const END_MARKER_NUMBER: u64 = 2_000_000;
    site.publish_numbers("t/n", END_MARKER_NUMBER..END_MARKER_NUMBER + 1);
    let mut client = site.connect(&reader_connect());
    std::iter::repeat_with(|| client.expect_publish().text().parse().unwrap())
        .take_while(|number| *number != END_MARKER_NUMBER)
        .collect()
}

fn run_random_mistakes(nodes: usize) {
    let mut random = Random(seed() ^ nodes as u64);
    let mut mistakes = MISTAKES.to_vec();
    mistakes.retain(|mistake| std::env::var("NIGHTJAR_MISTAKE").ok().is_none_or(|name| name == format!("{mistake:?}")));
    assert!(!mistakes.is_empty(), "NIGHTJAR_MISTAKE must be one of {MISTAKES:?}");
    mistakes.retain(|mistake| nodes > 1 || !matches!(mistake, Mistake::NodeThatDiffers));
    mistakes.sort_by_cached_key(|_| random.next());
    let has_stream = mistakes.iter().any(|mistake| matches!(mistake, Mistake::Stream(_)));
    let mut world = Harness::start(nodes, if has_stream { STREAM_CONFIG } else { "" });
    let publish_and_check = |world: &mut Harness| {
        let first = world.published_count;
        world.publish_next_batch();
        if has_stream {
            world.check_stream(&(first..world.published_count));
        }
    };
    world.restore_correct_config();
    for mistake in mistakes {
        println!("{mistake:?}");
        publish_and_check(&mut world);
        world.make_mistake(mistake, &mut random);
        if random.below(3) == 0 {
            world.site.kill_and_restart();
        }
        world.restore_correct_config();
    }
    publish_and_check(&mut world);
    if has_stream {
        // A lowered limit that is still pending would delete messages an hour after the correction.
        world.site.wait_for_ctl("stream show history", |stream| stream["max_bytes"] == 1 << 30);
        assert_eq!(world.site.ctl("stream trim history --yes")["first_offset"], 1);
    }
    world.replay_and_forward_all();
    let received =
        [world.sink_endpoint.accepted_payload_numbers(), read_backlog(&world.remote_site), read_backlog(&world.site)];
    let counts = received.map(|numbers| BTreeSet::from_iter(numbers).range(..world.published_count).count() as u64);
    assert_eq!(counts, [world.published_count; 3], "the messages that have reached {ALL_QUEUES:?}");
}

#[test]
fn mistakes_on_one_node_lose_nothing() {
    run_random_mistakes(1);
}

#[test]
fn mistakes_on_three_nodes_lose_nothing() {
    run_random_mistakes(3);
}
