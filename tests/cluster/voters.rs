//! Voter assignment: how many nodes a cluster can lose, and how votes move when nodes die or stay down.

use crate::cluster::Cluster;
use crate::support::{Connect, ms, secs, wait_until};
use crate::{create_offline_session, is_publish_acknowledged, read_payloads};
use serde_json::Value;
use std::time::Duration;

/// The time limit for replacing a voter. The replacement starts only after a node has been down for ten seconds.
const VOTER_CHANGE_TIMEOUT: Duration = secs(40);

fn node_index(node: &Value) -> usize {
    let name = node["name"].as_str().expect("a name");
    name.trim_start_matches('n').parse::<usize>().expect("its number") - 1
}

/// The nodes that vote in all shards, and the remaining nodes, according to node `asked`.
fn voters_and_non_voters(cluster: &Cluster, asked: usize) -> (Vec<usize>, Vec<usize>) {
    let status = cluster.status(asked);
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let (voters, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node["votes"] == status["shards"]);
    (voters.into_iter().map(node_index).collect(), others.into_iter().map(node_index).collect())
}

/// Like [`voters_and_non_voters`], but waits until `count` nodes vote. A new cluster starts with one voter.
fn wait_for_voter_count(cluster: &Cluster, count: usize) -> (Vec<usize>, Vec<usize>) {
    wait_until("the nodes vote", VOTER_CHANGE_TIMEOUT, || voters_and_non_voters(cluster, 0).0.len() == count);
    voters_and_non_voters(cluster, 0)
}

/// Kills these nodes at once. The others must then serve sessions, queues and new messages.
#[track_caller]
fn kill_and_expect_service(cluster: &mut Cluster, lost: &[usize]) {
    let survivors: Vec<usize> =
        (0..cluster.node_count()).filter(|node| !lost.contains(node) && cluster.is_running(*node)).collect();
    let session = Connect::v5("kept").persistent();
    create_offline_session(cluster, survivors[0], &session, "kept");
    assert!(is_publish_acknowledged(cluster.mqtt_port(survivors[0]), "kept", secs(10)));
    lost.iter().for_each(|node| cluster.kill(*node));
    for node in &survivors {
        wait_until("a message is acknowledged", secs(20), || {
            is_publish_acknowledged(cluster.mqtt_port(*node), "new", secs(2))
        });
    }
    let mut session = cluster.connect_client(survivors[1], &session);
    assert_eq!(read_payloads(&mut session, 1), ["?"]);
    session.disconnect();
}

/// Verifies the table in `docs/failover.md`.
#[test]
fn a_cluster_tolerates_the_documented_number_of_node_failures() {
    for (nodes, losses) in [(3, 1), (4, 1), (5, 2)] {
        let mut cluster = Cluster::start_with_settings(nodes, &["store.shards=1"]);
        // Losing voters is the worst case.
        let (voters, _) = wait_for_voter_count(&cluster, losses * 2 + 1);
        kill_and_expect_service(&mut cluster, &voters[..losses]);
    }
}

#[test]
fn votes_move_away_from_a_node_that_stays_down() {
    let mut cluster = Cluster::start_with_settings(4, &["store.shards=1"]);
    let (before, spare) = wait_for_voter_count(&cluster, 3);
    kill_and_expect_service(&mut cluster, &before[..1]);
    wait_until("the fourth node votes", VOTER_CHANGE_TIMEOUT, || {
        let (now, _) = voters_and_non_voters(&cluster, spare[0]);
        now.len() == 3 && now.contains(&spare[0]) && !now.contains(&before[0])
    });
    kill_and_expect_service(&mut cluster, &before[1..2]);
}

/// 1. A node is drained, so the voters of each shard change in two steps.
/// 2. The leader dies between the steps, while the new voter is paused.
/// 3. The next leader completes the second step.
#[test]
fn a_voter_change_completes_although_its_leader_dies() {
    let mut cluster = Cluster::start_with_settings(4, &["store.shards=4"]);
    let (leader, all) = (cluster.control_group_leader(0).expect("a leader"), 0..4);
    let status = cluster.status(0);
    let nodes = status["nodes"].as_array().expect("the nodes");
    let drained = node_index(nodes.iter().find(|node| node["control"] == "voter").expect("another voter"));
    let others: Vec<usize> = all.filter(|node| ![leader, drained].contains(node)).collect();
    let votes = |asked: usize| -> u64 {
        let status = cluster.status(asked);
        status["nodes"].as_array().into_iter().flatten().filter_map(|node| node["votes"].as_u64()).sum()
    };
    others.iter().for_each(|node| cluster.pause(*node));
    let name = format!("n{}", drained + 1);
    cluster.ctl(leader, &["cluster", "drain", &name]);
    // The status reports no votes for a Raft group whose voters are changing. If no change starts in time, the test is
    // weaker but still valid.
    let started = std::time::Instant::now();
    while votes(leader) == 12 && started.elapsed() < secs(1) {
        std::thread::sleep(ms(5));
    }
    cluster.kill(leader);
    others.iter().for_each(|node| cluster.resume(*node));
    cluster.start_again(leader);
    wait_until("the drained node has no roles", secs(30), || {
        let status = cluster.status(others[0]);
        let node = |entry: &&Value| entry["name"] == *name;
        let drained = status["nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.iter().find(node).is_some_and(|entry| entry["drained"] == true));
        drained
            && status["nodes"].as_array().into_iter().flatten().filter_map(|entry| entry["votes"].as_u64()).sum::<u64>()
                == 12
    });
}

/// The drain leaves two nodes, of which only one votes. The dead node could still be chosen as that voter, because it
/// has not been down for long.
#[test]
fn a_drain_gives_no_group_to_a_node_that_has_just_died() {
    let mut cluster = Cluster::start_with_settings(3, &["store.shards=3"]);
    wait_for_voter_count(&cluster, 3);
    kill_and_expect_service(&mut cluster, &[0]);
    cluster.ctl(1, &["cluster", "drain", "n3"]);
    wait_until("the node that is left has the votes", VOTER_CHANGE_TIMEOUT, || {
        voters_and_non_voters(&cluster, 1).0 == [1]
    });
    wait_until("a message is acknowledged", secs(20), || is_publish_acknowledged(cluster.mqtt_port(1), "new", secs(2)));
}
