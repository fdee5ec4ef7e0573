//! Who votes: which nodes a cluster can lose, and what becomes of votes whose nodes die or stay away.

use crate::cluster::Cluster;
use crate::support::{Connect, ms, secs, wait_until};
use crate::{is_accepted, leave_session, payloads};
use serde_json::Value;
use std::time::Duration;

/// The time for votes to move. A node has to be away for ten seconds first.
const MOVE_TIMEOUT: Duration = secs(40);

fn number(node: &Value) -> usize {
    let name = node["name"].as_str().expect("a name");
    name.trim_start_matches('n').parse::<usize>().expect("its number") - 1
}

/// The nodes that vote for all shards, and those that do not for all, according to `asked`.
fn voters(cluster: &Cluster, asked: usize) -> (Vec<usize>, Vec<usize>) {
    let status = cluster.status(asked);
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let (voters, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node["votes"] == status["shards"]);
    (voters.into_iter().map(number).collect(), others.into_iter().map(number).collect())
}

/// The same once `count` nodes vote: a cluster begins with one.
fn formed_voters(cluster: &Cluster, count: usize) -> (Vec<usize>, Vec<usize>) {
    wait_until("the nodes vote", MOVE_TIMEOUT, || voters(cluster, 0).0.len() == count);
    voters(cluster, 0)
}

/// Kills these nodes at once. The others have to serve then: sessions, queues and new messages.
#[track_caller]
fn lose(cluster: &mut Cluster, lost: &[usize]) {
    let left: Vec<usize> =
        (0..cluster.count()).filter(|node| !lost.contains(node) && cluster.is_running(*node)).collect();
    let session = Connect::v5("kept").persistent();
    leave_session(cluster, left[0], &session, "kept");
    assert!(is_accepted(cluster.port(left[0]), "kept", secs(10)));
    lost.iter().for_each(|node| cluster.kill(*node));
    for node in &left {
        wait_until("a message is acknowledged", secs(20), || is_accepted(cluster.port(*node), "new", secs(2)));
    }
    let mut session = cluster.connect_client(left[1], &session);
    assert_eq!(payloads(&mut session, 1), ["?"]);
    session.disconnect();
}

/// The table in `docs/failover.md`.
#[test]
fn a_cluster_bears_the_losses_that_the_manual_says() {
    for (nodes, losses) in [(3, 1), (4, 1), (5, 2)] {
        let mut cluster = Cluster::with(nodes, &["store.shards=1"]);
        // Those that vote are missed most.
        let (voters, _) = formed_voters(&cluster, losses * 2 + 1);
        lose(&mut cluster, &voters[..losses]);
    }
}

#[test]
fn votes_of_nodes_that_stay_away_move_to_others() {
    let mut cluster = Cluster::with(4, &["store.shards=1"]);
    let (before, spare) = formed_voters(&cluster, 3);
    lose(&mut cluster, &before[..1]);
    wait_until("the fourth node votes", MOVE_TIMEOUT, || {
        let (now, _) = voters(&cluster, spare[0]);
        now.len() == 3 && now.contains(&spare[0]) && !now.contains(&before[0])
    });
    lose(&mut cluster, &before[1..2]);
}

/// 1. The votes of a node that is drained move: the voters of each shard change in two steps.
/// 2. The leader dies between them, since the new voter does not answer.
/// 3. Whoever leads next takes the second step.
#[test]
fn a_change_of_voters_ends_though_its_leader_dies() {
    let mut cluster = Cluster::with(4, &["store.shards=4"]);
    let (leader, all) = (cluster.leader(0).expect("a leader"), 0..4);
    let status = cluster.status(0);
    let nodes = status["nodes"].as_array().expect("the nodes");
    let drained = number(nodes.iter().find(|node| node["control"] == "voter").expect("another voter"));
    let others: Vec<usize> = all.filter(|node| ![leader, drained].contains(node)).collect();
    let votes = |asked: usize| -> u64 {
        let status = cluster.status(asked);
        status["nodes"].as_array().into_iter().flatten().filter_map(|node| node["votes"].as_u64()).sum()
    };
    others.iter().for_each(|node| cluster.pause(*node));
    let name = format!("n{}", drained + 1);
    cluster.ctl(leader, &["cluster", "drain", &name]);
    // A group whose voters change counts for nobody. If none has begun, the test shows less.
    let begun = std::time::Instant::now();
    while votes(leader) == 12 && begun.elapsed() < secs(1) {
        std::thread::sleep(ms(5));
    }
    cluster.kill(leader);
    others.iter().for_each(|node| cluster.resume(*node));
    cluster.start_again(leader);
    wait_until("the drained node has no roles", secs(30), || {
        let status = cluster.status(others[0]);
        let node = |of: &&Value| of["name"] == *name;
        let drained = status["nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.iter().find(node).is_some_and(|of| of["drained"] == true));
        drained
            && status["nodes"].as_array().into_iter().flatten().filter_map(|of| of["votes"].as_u64()).sum::<u64>() == 12
    });
}

/// Of two nodes one votes. The dead one is still among the two, since it has not stayed away for long.
#[test]
fn a_drain_gives_no_group_to_a_node_that_has_just_died() {
    let mut cluster = Cluster::with(3, &["store.shards=3"]);
    formed_voters(&cluster, 3);
    lose(&mut cluster, &[0]);
    cluster.ctl(1, &["cluster", "drain", "n3"]);
    wait_until("the node that is left has the votes", MOVE_TIMEOUT, || voters(&cluster, 1).0 == [1]);
    wait_until("a message is acknowledged", secs(20), || is_accepted(cluster.port(1), "new", secs(2)));
}
