//! Seeded sequences of mistakes and crashes. After the corrections and a replay, every queued message must have arrived.

use crate::TIMEOUT;
use crate::endpoint::Endpoint;
use crate::site::{ALLOW, DENY, Site, bridge, reader};
use crate::support::{Random, seed, wait_until};
use std::collections::BTreeSet;

const MESSAGES_PER_STEP: u64 = 20;
const QUEUE: &str = "queue $bridge/out";

#[derive(Clone, Copy, Debug)]
enum Mistake {
    MissingBridge,
    RemovedBridge,
    BridgeRule,
    AccessRule,
    QueueLimit,
    DeletedSession,
    RejectingRemote,
}

const MISTAKES: [Mistake; 7] = [
    Mistake::MissingBridge,
    Mistake::RemovedBridge,
    Mistake::BridgeRule,
    Mistake::AccessRule,
    Mistake::QueueLimit,
    Mistake::DeletedSession,
    Mistake::RejectingRemote,
];

/// Makes a mistake, and waits until it has taken effect.
fn make(mistake: Mistake, site: &mut Site, endpoint: &Endpoint, correct: &str) {
    match mistake {
        Mistake::MissingBridge => {
            site.reload("", ALLOW);
            site.wait_alert("bridge_missing", true);
        }
        Mistake::RemovedBridge => {
            site.cluster.ctl(0, &["bridge", "remove", "out", "--yes"]);
            site.cluster.ctl(0, &["bridge", "reset", "out"]);
        }
        Mistake::BridgeRule => {
            site.reload(&correct.replace("t/#", "typo/#"), ALLOW);
            site.wait(QUEUE, |account| account["queued"] == 0);
        }
        Mistake::AccessRule => {
            site.reload(correct, DENY);
            let _client = site.connect(&reader());
            site.wait("queue reader", |account| account["queued"] == 0);
        }
        Mistake::QueueLimit => {
            site.reload(&format!("{correct}[session]\nqueue_messages = 2\n"), ALLOW);
            // Only this new message may be dropped.
            site.publish("t/n", 1_000_000..1_000_001);
        }
        Mistake::DeletedSession => {
            site.cluster.ctl(0, &["sessions", "delete", "reader"]);
            site.subscribe(&reader());
        }
        Mistake::RejectingRemote => {
            endpoint.respond(413);
            site.wait(QUEUE, |account| account["queued"] == 0);
            endpoint.respond(503);
        }
    }
}

fn run(nodes: usize) {
    let mut random = Random(seed() ^ nodes as u64);
    let mut mistakes = MISTAKES;
    mistakes.sort_by_cached_key(|_| random.next());
    let endpoint = Endpoint::start(503);
    let correct = format!("{}batch_messages = 50\n", bridge(&endpoint.url));
    let mut site = Site::start(&vec![correct.as_str(); nodes]);
    site.subscribe(&reader());
    let mut published = 0;
    for mistake in mistakes {
        println!("{mistake:?}");
        wait_for_correction(&site);
        site.publish("t/n", published..published + MESSAGES_PER_STEP);
        published += MESSAGES_PER_STEP;
        make(mistake, &mut site, &endpoint, &correct);
        if random.below(3) == 0 {
            site.crash();
        }
        site.reload(&correct, ALLOW);
    }
    wait_for_correction(&site);
    endpoint.respond(200);
    wait_until("the sink has every message", TIMEOUT, || {
        site.ctl("dead-letters replay --all");
        BTreeSet::from_iter(endpoint.numbers()).range(..published).count() as u64 == published
    });
    let mut missing: BTreeSet<u64> = (0..published).collect();
    let mut client = site.connect(&reader());
    while !missing.is_empty() {
        missing.remove(&client.expect_publish().text().parse().unwrap());
    }
}

/// Waits until the publisher's node has the correct subscriptions and limits.
fn wait_for_correction(site: &Site) {
    for name in ["$bridge/out", "reader"] {
        wait_until("the correction is applied", TIMEOUT, || {
            let mut command = site.cluster[site.cluster.count() - 1].ctl_command(&["--json", "sessions", "show", name]);
            let session: serde_json::Value =
                serde_json::from_slice(&command.output().unwrap().stdout).unwrap_or_default();
            session["subscriptions"][0]["filter"] == "t/#" && session["queue_messages"] != 2
        });
    }
}

#[test]
fn mistakes_on_one_node_lose_nothing() {
    run(1);
}

#[test]
fn mistakes_on_three_nodes_lose_nothing() {
    run(3);
}
