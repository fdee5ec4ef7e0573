//! Kills, stops, pauses and isolates one node after another, at random moments and under load. Afterwards, every
//! acknowledged message must have been delivered.
//!
//! `cargo test --test cluster` includes a short run. For a long one, use `NIGHTJAR_NODES_ROUNDS=300 cargo test
//! --release --test cluster long_run -- --ignored --nocapture`. `NIGHTJAR_NODES_SEED=n` repeats a run's random choices.
//! The filter `in_namespaces` selects a run with a network namespace for each node, in which the kernel drops packets.
//! `of_five` selects a run with five nodes and the faults that need that many.

use crate::clocks::{SIX_HOURS, set_clock_offset, start_with_clocks};
use crate::links::LinkMode;
use crate::load::{Load, finish_and_check};
use crate::support::{Connect, Publish, Random, Will, ms, secs, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, read_payloads};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const ROUNDS_VARIABLE: &str = "NIGHTJAR_NODES_ROUNDS";
const SEED_VARIABLE: &str = "NIGHTJAR_NODES_SEED";

/// A short run ends after this time, even if rounds are left.
const SHORT_RUN_LIMIT: Duration = secs(60);

/// With a small journal, a node that lags for seconds needs a snapshot.
const SMALL_JOURNAL_SETTINGS: &[&str] = &["store.segment_size=1MiB", "store.journal_budget=8MiB"];
/// The number of 100 KB messages that are published while a link is slow, which is more than the journal keeps.
const LARGE_MESSAGE_COUNT: usize = 80;

/// The number of sessions that receive each probe message. With this many, most likely all shards are covered.
const PROBE_SESSION_COUNT: usize = 64;

pub(crate) fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|v| v.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

#[test]
fn nothing_acknowledged_is_lost_when_nodes_are_killed_in_turn() {
    run_fault_rounds(5, ClusterSetup::Direct);
}

#[test]
#[ignore = "a long run: minutes, and a machine of its own"]
fn nothing_acknowledged_is_lost_in_a_long_run() {
    run_fault_rounds(number_from_env(ROUNDS_VARIABLE).unwrap_or(100), ClusterSetup::Links);
}

#[test]
#[ignore = "a long run, as root and with nftables"]
fn nothing_acknowledged_is_lost_in_namespaces() {
    run_fault_rounds(number_from_env(ROUNDS_VARIABLE).unwrap_or(100), ClusterSetup::Namespaces);
}

#[test]
#[ignore = "a long run, with libfaketime"]
fn nothing_acknowledged_is_lost_in_a_cluster_of_five() {
    run_fault_rounds(number_from_env(ROUNDS_VARIABLE).unwrap_or(100), ClusterSetup::FiveNodes);
}

/// The cluster setup of a run, which determines the possible faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClusterSetup {
    /// Direct connections; nodes are only killed.
    Direct,
    /// Links that the test cuts.
    Links,
    /// Links that the test cuts, between five nodes with fake clocks.
    FiveNodes,
    /// Network namespaces.
    Namespaces,
}

/// The fault of a node in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL, possibly several times during the start.
    Kill,
    /// SIGKILL, and a node with an empty disk replaces it.
    Replace,
    /// SIGTERM, followed by a restart.
    Restart,
    /// SIGTERM, followed by a restart at another address.
    Move,
    /// SIGSTOP for a while.
    Pause,
    /// All links of the node are closed or silent.
    Isolate(LinkMode),
    /// One direction of one link is cut or silent.
    OneWay(LinkMode),
    /// The node can connect to the others, but they cannot connect to it.
    InboundRefused,
    /// The links to the node are slow during heavy publishing, so that it needs a snapshot.
    Lag,
    /// This percentage of packets is lost between all nodes.
    PacketLoss(u8),
    /// SIGKILL for two nodes.
    KillTwo,
    /// SIGKILL while another node is drained and hands over its votes.
    KillWhileVotesMove,
    /// A restart with a clock that is wrong by this many hours, while another node is down.
    WrongClock(i32),
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::Kill => "killed",
            Self::Replace => "replaced",
            Self::Restart => "restarted",
            Self::Move => "moved",
            Self::Pause => "paused",
            Self::Isolate(_) | Self::OneWay(_) => "cut off",
            Self::InboundRefused => "unreached",
            Self::Lag => "lagging",
            Self::PacketLoss(_) => "lossy",
            Self::KillTwo => "killed with another",
            Self::KillWhileVotesMove => "killed while votes move",
            Self::WrongClock(_) => "restarted with a wrong clock",
        }
    }

    /// Chooses a fault. Most are kills, as in reality.
    fn random_choice(network: ClusterSetup, random: &mut Random) -> Self {
        if network == ClusterSetup::Namespaces && random.below(5) == 0 {
            return Self::PacketLoss(1 + random.below(20) as u8);
        }
        if network == ClusterSetup::FiveNodes && random.below(3) > 0 {
            let hours = if random.below(4) > 0 { 24 } else { -24 };
            return [Self::KillTwo, Self::KillWhileVotesMove, Self::WrongClock(hours)][random.below(3) as usize];
        }
        if matches!(network, ClusterSetup::Links | ClusterSetup::FiveNodes) && random.below(6) == 0 {
            return if random.below(2) == 0 { Self::InboundRefused } else { Self::Lag };
        }
        let mode = if random.below(2) == 0 { LinkMode::Closed } else { LinkMode::Silent };
        match random.below(20) {
            0..=11 => Self::Kill,
            12 => Self::Move,
            13 => Self::Replace,
            14 => Self::Restart,
            15 => Self::Pause,
            16..=18 => Self::Isolate(mode),
            _ => Self::OneWay(mode),
        }
    }
}

/// How long clients were not served after a fault.
#[derive(Clone, Copy, Debug)]
struct Outage {
    /// The time until another node acknowledged a message from its own client to sessions in all shards.
    until_others_served: Duration,
    /// The time until another node accepted a client of the failed node and acknowledged its message.
    until_moved_client_served: Duration,
}

/// The outages of each fault.
#[derive(Debug, Default)]
struct Outages(Vec<(Fault, Outage)>);

impl Outages {
    fn print(&self) {
        for name in self.0.iter().map(|(fault, _)| fault.name()).collect::<BTreeSet<_>>() {
            let outages: Vec<Outage> =
                self.0.iter().filter(|(fault, _)| fault.name() == name).map(|(_, outage)| *outage).collect();
            for (who, time) in [
                ("others", (|outage| outage.until_others_served) as fn(&Outage) -> Duration),
                ("its own", |outage| outage.until_moved_client_served),
            ] {
                let mut times: Vec<Duration> = outages.iter().map(time).collect();
                times.sort();
                let part = |percent: usize| times.get((times.len() * percent / 100).min(times.len().saturating_sub(1)));
                if let (Some(median), Some(most), Some(worst)) = (part(50), part(90), times.last()) {
                    println!(
                        "{name} {} times, {who}: served again after {median:?} in the median, {most:?} in 9 of 10, {worst:?} at worst",
                        times.len()
                    );
                }
            }
        }
    }
}

fn run_fault_rounds(rounds: u64, network: ClusterSetup) {
    let short = network == ClusterSetup::Direct;
    let seed = number_from_env(SEED_VARIABLE).unwrap_or_else(crate::support::seed);
    println!("seed {seed}, {rounds} rounds");
    let mut random = Random(seed);
    let mut cluster = match network {
        ClusterSetup::Direct => Cluster::start(3),
        ClusterSetup::Links => Cluster::with_links_and_settings(3, SMALL_JOURNAL_SETTINGS),
        ClusterSetup::FiveNodes => start_with_clocks(Cluster::prepare_linked_with(5, SMALL_JOURNAL_SETTINGS)),
        ClusterSetup::Namespaces => Cluster::start_in_namespaces(3),
    };
    let nodes = cluster.node_count();
    for number in 0..PROBE_SESSION_COUNT {
        create_offline_session(&cluster, number % 3, &Connect::v5(&format!("probed {number}")).persistent(), "probe");
    }
    // A clock that is a day ahead would end this session.
    let will_subscriber = Connect::v5("heir").persistent().expiry(SIX_HOURS);
    create_offline_session(&cluster, 0, &will_subscriber, "wills/#");
    let load = Load::start(&cluster.mqtt_ports(), random.next());
    let (mut times, start) = (Outages::default(), Instant::now());
    for round in 0..rounds {
        if short && start.elapsed() > SHORT_RUN_LIMIT {
            println!("time is up after {round} rounds");
            break;
        }
        std::thread::sleep(ms(100 + random.below(1_000)));
        let fault = if short { Fault::Kill } else { Fault::random_choice(network, &mut random) };
        let node = if short { random.below(3) as usize } else { pick_node_preferring_leader(&cluster, &mut random) };
        let other = (node + 1 + random.below(nodes as u64 - 1) as usize) % nodes;
        // The probe client's session must not be attached to a lost node, which would first have to be declared down.
        let mut ports = vec![cluster.mqtt_port(other)];
        if matches!(fault, Fault::OneWay(_)) {
            // When two nodes cannot reach each other, one of them stops serving.
            ports.push(cluster.mqtt_port(pick_third_node(&cluster, node, other)));
        }
        let mut retrying_publisher = RetryingPublisher::for_ports(ports.clone(), &format!("probes {round}"));
        let will = Will::new(&format!("wills/{round}"), format!("{round}")).qos(2);
        let client_with_will = cluster.connect_client(node, &Connect::v5(&format!("dies {round}")).will(will));
        let mut mover = RetryingPublisher::for_port(cluster.mqtt_port(node), "mover");
        mover.publish("moves", "before", 1);
        mover.switch_ports(ports);
        println!("round {round}: {fault:?} of node {node}, {:?}", start.elapsed());
        let time = inject_fault(&mut cluster, fault, node, other, &mut random, || {
            std::thread::scope(|scope| {
                let moved = scope.spawn(|| mover.publish("moves", "after", 1));
                let others = retrying_publisher.publish("probe", &format!("{round}"), 1);
                Outage { until_others_served: others, until_moved_client_served: moved.join().unwrap() }
            })
        });
        times.0.push((fault, time));
        // If the node still runs, its client is disconnected now.
        drop(client_with_will);
        if !short {
            load.wait_for_progress();
            println!("round {round}: node {other} served again after {time:?}");
        }
    }
    times.print();
    println!("{} faults; seed {seed}", times.0.len());
    finish_and_check(load, &cluster.mqtt_ports());
    let mut wills = read_payloads(&mut cluster.connect_client(0, &will_subscriber), times.0.len());
    wills.sort_by_key(|round| round.parse::<u64>().unwrap());
    assert!(wills.iter().enumerate().all(|(round, will)| *will == round.to_string()), "each once: {wills:?}");
}

/// Chooses a node, preferably the leader of the control group or of the shard.
fn pick_node_preferring_leader(cluster: &Cluster, random: &mut Random) -> usize {
    let random_node = random.below(cluster.node_count() as u64) as usize;
    let leads = match random.below(3) {
        0 => cluster.control_group_leader(random_node),
        1 => (0..cluster.node_count()).find(|node| node_status(cluster, random_node, *node)["leads"] == 1),
        _ => None,
    };
    leads.unwrap_or(random_node)
}

/// The entry of `node` in the cluster status of node `asked`.
fn node_status(cluster: &Cluster, asked: usize, node: usize) -> Value {
    let (status, name) = (cluster.status(asked), format!("n{}", node + 1));
    status["nodes"].as_array().into_iter().flatten().find(|entry| entry["name"] == *name).cloned().unwrap_or_default()
}

/// Returns a node other than `node` and `other`.
fn pick_third_node(cluster: &Cluster, node: usize, other: usize) -> usize {
    cluster.other_nodes(node).into_iter().find(|third| *third != other).expect("there are three nodes")
}

/// Injects the fault at `node`, calls `probe` to measure when the other nodes serve clients again, and ends the fault.
#[expect(clippy::too_many_lines, reason = "a table with one short arm for each fault")]
fn inject_fault(
    cluster: &mut Cluster,
    fault: Fault,
    node: usize,
    other: usize,
    random: &mut Random,
    probe: impl FnOnce() -> Outage,
) -> Outage {
    let third = pick_third_node(cluster, node, other);
    let time;
    match fault {
        Fault::Kill => {
            cluster.kill(node);
            time = probe();
            // The node restarts sometimes before it is marked as down, and sometimes long after.
            std::thread::sleep(ms(random.below(4_000)));
            while random.below(3) == 0 {
                cluster.launch(node);
                std::thread::sleep(ms(random.below(500)));
                cluster.kill(node);
            }
            cluster.start_again(node);
        }
        Fault::Replace => {
            cluster.kill(node);
            time = probe();
            cluster.replace_node(node, other);
        }
        Fault::Restart => {
            cluster.terminate(node);
            time = probe();
            cluster.start_again(node);
        }
        Fault::Move => {
            cluster.terminate(node);
            time = probe();
            cluster.move_to_other_ports(&[node]);
            cluster.write_config(node);
            cluster.start_again(node);
        }
        Fault::Pause => {
            cluster.pause(node);
            time = probe();
            std::thread::sleep(ms(random.below(4_000)));
            cluster.resume(node);
        }
        Fault::Isolate(mode) => {
            cluster.set_links_of(node, mode);
            time = probe();
            std::thread::sleep(ms(random.below(4_000)));
            cluster.restore_all_links();
        }
        Fault::OneWay(mode) => {
            cluster.set_link_mode(node, other, mode);
            time = probe();
            std::thread::sleep(ms(random.below(4_000)));
            cluster.restore_all_links();
        }
        Fault::InboundRefused => {
            cluster.other_nodes(node).into_iter().for_each(|peer| cluster.set_link_mode(peer, node, LinkMode::Refused));
            time = probe();
            std::thread::sleep(ms(random.below(6_000)));
            cluster.restore_all_links();
        }
        Fault::Lag => {
            cluster.other_nodes(node).into_iter().for_each(|peer| cluster.set_link_mode(peer, node, LinkMode::Slow));
            time = probe();
            let mut publisher = RetryingPublisher::for_port(cluster.mqtt_port(other), "large");
            for number in 0..LARGE_MESSAGE_COUNT {
                publisher.publish_message(
                    &Publish::new(&format!("large/{}", number % 10), "x".repeat(100_000)).qos(1).retain(),
                );
            }
            cluster.restore_all_links();
        }
        Fault::PacketLoss(percent) => {
            cluster.set_packet_loss(percent);
            time = probe();
            std::thread::sleep(ms(random.below(4_000)));
            cluster.set_packet_loss(0);
        }
        Fault::KillTwo => {
            [node, third].into_iter().for_each(|member| cluster.kill(member));
            time = probe();
            std::thread::sleep(ms(random.below(4_000)));
            [node, third].into_iter().for_each(|member| cluster.start_again(member));
        }
        Fault::KillWhileVotesMove => {
            let name = format!("n{}", third + 1);
            cluster.ctl(other, &["cluster", "drain", &name]);
            std::thread::sleep(ms(random.below(20)));
            cluster.kill(node);
            time = probe();
            cluster.start_again(node);
            wait_until("the drained node has no roles", secs(60), || {
                node_status(cluster, other, third)["drained"] == true
            });
            cluster.ctl(other, &["cluster", "resume", &name]);
            cluster.wait_until_serving(third);
            cluster.wait_for_voters();
        }
        Fault::WrongClock(hours) => {
            [third, node].into_iter().for_each(|member| cluster.terminate(member));
            time = probe();
            set_clock_offset(cluster, node, hours);
            cluster.start_again(node);
            std::thread::sleep(ms(random.below(4_000)));
            set_clock_offset(cluster, node, 0);
            cluster.start_again(third);
        }
    }
    cluster.wait_until_serving(node);
    time
}
