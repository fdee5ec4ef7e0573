//! Two servers share one address through keepalived and `deploy/keepalived/nightjar.conf`. Clients know only that
//! address.
//!
//! The test needs root, nftables and keepalived. `NIGHTJAR_NODES_ROUNDS` sets the number of kills, and `--nocapture`
//! shows how long each failover took.

use crate::cluster::START_TIMEOUT;
use crate::links::LinkMode;
use crate::load::{Load, finish_and_check};
use crate::support::broker::{free_port, program};
use crate::support::{Connect, Will, ms, need, secs, wait_until};
use crate::witness::{self, SERVER_NODES, WITNESS_NODE};
use crate::{Cluster, connect_subscriber, is_publish_acknowledged};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Instant;

const SHARED_ADDRESS: &str = "10.83.7.100";

/// keepalived in the namespace of a server. Stopped when dropped.
struct Keepalived {
    child: Child,
    log_path: PathBuf,
}

impl Keepalived {
    fn start(cluster: &Cluster, node: usize) -> Self {
        let mut config = fs::read_to_string("deploy/keepalived/nightjar.conf").unwrap();
        for (shipped, ours) in [
            ("192.168.1.5", SHARED_ADDRESS),
            ("/usr/bin/nightjar", &program()),
            ("/var/lib/nightjar", cluster[node].data().to_str().unwrap()),
            ("script_user nightjar", "script_user root"),
            // keepalived would not run a program as root from a directory of another user.
            ("enable_script_security", ""),
        ] {
            assert!(config.contains(shipped), "{shipped}");
            config = config.replace(shipped, ours);
        }
        cluster[node].write("keepalived.conf", &config);
        let path = |name: &str| cluster[node].scratch().join(name);
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &cluster.namespaces().name(node)]);
        command.args(["keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
        command.arg("--use-file").arg(path("keepalived.conf"));
        command.arg("--pid").arg(path("keepalived.pid")).arg("--vrrp_pid").arg(path("vrrp.pid"));
        let log = path("keepalived.log");
        Self { child: command.stderr(File::create(&log).unwrap()).spawn().unwrap(), log_path: log }
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        // SIGKILL would leave keepalived's child process running.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
        if std::thread::panicking() {
            println!("--- keepalived ---\n{}", fs::read_to_string(&self.log_path).unwrap_or_default());
        }
    }
}

/// The servers that have the shared address.
fn address_holders(cluster: &Cluster) -> Vec<usize> {
    let holds = |node: &usize| {
        let shown = Command::new("ip").args(["-n", &cluster.namespaces().name(*node), "addr"]).output().unwrap();
        String::from_utf8_lossy(&shown.stdout).contains(SHARED_ADDRESS)
    };
    SERVER_NODES.into_iter().filter(holds).collect()
}

/// Whether the cluster has excluded this server after the link between the two servers was cut. Either the other server
/// leads and declares this one down, or the witness becomes leader first and refuses it a lease. Until then, the
/// witness may still choose a server that is not ready.
fn is_server_excluded(cluster: &Cluster, server: usize) -> bool {
    let (own, witness) = (cluster.status(server), cluster.status(WITNESS_NODE));
    let is_down = |node: &Value| node["id"] == own["node"] && node["up"] == false;
    let is_refused = own["cannot_acknowledge"].as_str().is_some_and(|why| why.contains("only the other node serves"));
    !cluster.is_ready(server) && (is_refused || witness["nodes"].as_array().is_some_and(|all| all.iter().any(is_down)))
}

/// Waits until all nodes are in service, and one server has the address. Returns that server.
#[track_caller]
fn wait_until_healthy(cluster: &Cluster) -> usize {
    let mut found = Vec::new();
    wait_until("both servers are ready, and one has the address", START_TIMEOUT, || {
        found = address_holders(cluster);
        let is_healthy = |node: usize| cluster.is_ready(node) && cluster.status(node)["advice"][0].is_null();
        found.len() == 1 && SERVER_NODES.into_iter().all(is_healthy)
    });
    found[0]
}

/// Waits until a new client gets an acknowledgement from the only server with the address. Returns that server.
#[track_caller]
fn wait_for_service(cluster: &Cluster, port: u16, fault: &str, is_expected: impl Fn(usize) -> bool) -> usize {
    let (begin, mut found) = (Instant::now(), Vec::new());
    wait_until(&format!("a server acknowledges after: {fault}"), START_TIMEOUT, || {
        found = address_holders(cluster);
        matches!(found[..], [holder] if is_expected(holder)) && is_publish_acknowledged(port, "probe", ms(500))
    });
    println!("{fault}: served after {:?}", begin.elapsed());
    found[0]
}

/// Stalls some nodes for 5 s. The shared address must not move, and its clients must stay connected.
fn assert_stall_is_tolerated(cluster: &Cluster, port: u16, holder: usize, stalled: &[usize]) {
    let mut watcher = connect_subscriber(cluster, 1 - holder, &Connect::v5("watcher"), "device");
    let mut device = Connect::v5("device").will(Will::new("device", "offline")).try_open(port, secs(10)).unwrap();
    let assert_address_stays_for = |time| {
        let begin = Instant::now();
        wait_until("the observation ends", START_TIMEOUT, || {
            assert_eq!(address_holders(cluster), [holder], "a stall of {stalled:?} has moved the address");
            begin.elapsed() >= time
        });
    };
    stalled.iter().for_each(|node| cluster.pause(*node));
    assert_address_stays_for(secs(5));
    stalled.iter().for_each(|node| cluster.resume(*node));
    // keepalived's health checks also fail while the nodes catch up.
    assert_address_stays_for(secs(5));
    assert_eq!(device.publish("device", "online", 1), 0);
    // A will would have arrived first.
    watcher.expect_payload("online");
    device.disconnect();
    watcher.disconnect();
}

fn command_succeeds(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
}

#[test]
fn the_shared_address_follows_a_ready_server_and_nothing_is_lost() {
    need("keepalived", command_succeeds("keepalived", &["--version"]));
    need(
        "nftables, and root for network namespaces",
        command_succeeds("unshare", &["--net", "--mount", "nft", "list", "tables"]),
    );
    let kills = std::env::var("NIGHTJAR_NODES_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let (cluster, port) =
        (Cluster::prepare_in_namespaces(3, &["store.shards=1", "cluster.grace_period=15s"]), free_port());
    witness::assign_roles(&cluster);
    for node in SERVER_NODES {
        cluster.append_config(node, &format!("[listeners.shared]\naddress = \"0.0.0.0:{port}\"\nanonymous = true\n"));
    }
    let mut cluster = witness::start_witness_first(cluster);
    let _keepalived = SERVER_NODES.map(|node| Keepalived::start(&cluster, node));
    cluster.namespaces().forward_port(SHARED_ADDRESS.to_owned(), port);
    wait_for_service(&cluster, port, "the start", |_| true);

    // In the first stall the checks get no response. In the second, the server responds that it has no quorum.
    let holder = wait_until_healthy(&cluster);
    assert_stall_is_tolerated(&cluster, port, holder, &[holder]);
    assert_stall_is_tolerated(&cluster, port, holder, &[1 - holder, WITNESS_NODE]);

    let load = Load::start(&[port], 1);

    type NodeAction = fn(&mut Cluster, usize);
    let kill: (&str, NodeAction, NodeAction) = ("a kill", Cluster::kill, Cluster::launch);
    let unplug: (&str, NodeAction, NodeAction) = (
        "a pulled cable",
        |cluster, node| cluster.namespaces().set_cable_connected(node, false),
        |cluster, node| cluster.namespaces().set_cable_connected(node, true),
    );
    let pause: (&str, NodeAction, NodeAction) =
        ("a pause", |cluster, node| cluster.pause(node), |cluster, node| cluster.resume(node));
    for (name, inject, repair) in std::iter::repeat_n(kill, kills).chain([unplug, pause]) {
        let holder = wait_until_healthy(&cluster);
        load.wait_for_progress();
        inject(&mut cluster, holder);
        let other = wait_for_service(&cluster, port, name, |node| node != holder);
        load.wait_for_progress();
        repair(&mut cluster, holder);
        assert_eq!(wait_until_healthy(&cluster), other, "the address does not move back after {name}");
    }

    let holder = wait_until_healthy(&cluster);
    cluster.kill(WITNESS_NODE);
    wait_for_service(&cluster, port, "a kill of the witness", |node| node == holder);
    load.wait_for_progress();
    cluster.launch(WITNESS_NODE);

    wait_until_healthy(&cluster);
    cluster.set_link_mode(0, 1, LinkMode::Silent);
    cluster.set_link_mode(1, 0, LinkMode::Silent);
    wait_for_service(&cluster, port, "a cut between the servers", |node| is_server_excluded(&cluster, 1 - node));
    let (mut client, begin) = (Connect::v5("subscriber").try_open(port, secs(10)).unwrap(), Instant::now());
    assert_eq!(client.subscribe("t", 1), 1);
    println!("a cut between the servers: SUBACK after {:?}", begin.elapsed());
    load.wait_for_progress();
    cluster.restore_all_links();

    let holder = wait_until_healthy(&cluster);
    cluster.kill(WITNESS_NODE);
    cluster.kill(1 - holder);
    let begin = Instant::now();
    wait_until("the last server is not ready", secs(30), || !cluster.is_ready(holder));
    println!("two kills: not ready after {:?}", begin.elapsed());
    wait_until("the last server releases the address", secs(30), || address_holders(&cluster).is_empty());
    cluster.launch(WITNESS_NODE);
    wait_for_service(&cluster, port, "the return of the witness", |node| node == holder);
    load.wait_for_progress();
    finish_and_check(load, &[port]);
}
