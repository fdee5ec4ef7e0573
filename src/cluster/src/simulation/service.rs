//! Checks that clients can connect, subscribe and publish in time during a lasting fault, as docs/failover.md
//! states. Sessions of offline clients must still exist afterwards, with their messages.

use super::node::SimulatedNode;
use super::quiescence::describe_groups;
use super::scripted_client::{Client, with_session, with_session_for_hours, without_session};
use super::world::World;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::NodeId;
use nightjar_broker::ClusterHandle as _;
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;
use std::time::Duration;

/// The maximum time from the beginning of a fault until enough nodes serve again, in milliseconds.
const MAX_FAILOVER_MS: u64 = 10_000;
/// The time limit for a client to connect, subscribe and publish.
const SERVICE_TIME_LIMIT: Duration = Duration::from_secs(5);
/// The time limit for a client while a link between nodes is slow. It is longer because a client needs five commits,
/// and a leader behind such a link is not replaced while each commit takes less than two seconds.
const SLOW_LINK_LIMIT: Duration = Duration::from_secs(10);
/// The time limit for a client to connect, subscribe and publish when the disks are slow.
const SLOW_DISK_LIMIT: Duration = Duration::from_secs(60);
/// The number of consecutive rounds in which enough nodes must serve clients.
const REQUIRED_SERVING_ROUNDS: usize = 3;
const ROUND_INTERVAL: Duration = Duration::from_millis(1_000);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The number of offline clients, which is enough that every shard probably has one.
const OFFLINE_CLIENT_COUNT: usize = 4;
const OFFLINE_TOPIC: &str = "away";

/// Checks that nodes serve clients during a fault. It uses one client for each node, connected before the fault.
pub(super) struct ServiceCheck {
    world: Arc<World>,
    time_limit: Duration,
    /// The clients, each with the node that it first connected to.
    clients: Vec<(NodeId, Client)>,
}

fn moving_client_id(id: NodeId) -> String {
    format!("was at {id}")
}

/// Whether the node in `slot` accepts a client, and acknowledges its subscription and message within `limit`.
pub(super) async fn does_node_serve_client(world: &World, slot: usize, limit: Duration) -> bool {
    match world.node(slot) {
        Some(node) => try_client_session(world, &node, &format!("asks {}", node.id), limit).await,
        None => false,
    }
}

/// The liveness invariant: once the faults have ended, every node stores new messages without an operator's command.
pub(super) async fn check_every_node_serves(world: &World) {
    for node in world.running_nodes() {
        if !try_client_session(world, &node, &format!("last at {}", node.id), SERVICE_TIME_LIMIT).await {
            world.history.record_violation(format!("{} stores no message after all faults have ended", node.id));
        }
    }
}

async fn try_client_session(world: &World, node: &SimulatedNode, client_id: &str, limit: Duration) -> bool {
    let begin = world.elapsed_ms();
    let step = |name: &str, is_done: bool| {
        let not = if is_done { "" } else { "no " };
        let after = world.elapsed_ms() - begin;
        world.history.record_event(|| format!("'{client_id}' has {not}{name} of {} after {after} ms", node.id));
        is_done
    };
    let attempt = async || {
        let Some(mut client) = Client::try_connect_within(node, client_id, with_session, limit).await else {
            return false;
        };
        step("CONNACK", true)
            && step("SUBACK", client.subscribe(client_id, limit).await)
            && step("PUBACK", client.publish(client_id, "served", QoS::AtLeastOnce).await)
    };
    // Retry once on slow disks, where an election may take so long that the node redirects its clients.
    let served = async { attempt().await || limit == SLOW_DISK_LIMIT && attempt().await };
    task::timeout(limit, served).await == Ok(true)
}

impl ServiceCheck {
    /// Connects a client to each node. All nodes must be serving.
    pub(super) async fn begin(world: &Arc<World>) -> Result<Self, String> {
        let mut clients = Vec::new();
        let node = world.running_nodes().into_iter().next().ok_or("no node runs")?;
        for number in 0..OFFLINE_CLIENT_COUNT {
            let id = format!("{OFFLINE_TOPIC} {number}");
            let client = Client::try_connect_within(&node, &id, with_session_for_hours, SERVICE_TIME_LIMIT).await;
            if !client
                .ok_or("no client is accepted before the fault")?
                .subscribe(OFFLINE_TOPIC, SERVICE_TIME_LIMIT)
                .await
            {
                return Err("no SUBSCRIBE is answered before the fault".to_owned());
            }
        }
        for node in world.running_nodes() {
            let client =
                Client::try_connect_within(&node, &moving_client_id(node.id), with_session, SERVICE_TIME_LIMIT).await;
            let mut client = client.ok_or_else(|| format!("{} accepts no clients before the fault", node.id))?;
            if !client.subscribe(&moving_client_id(node.id), SERVICE_TIME_LIMIT).await {
                return Err(format!("{} answers no SUBSCRIBE before the fault", node.id));
            }
            clients.push((node.id, client));
        }
        if let Some((_, client)) = clients.first_mut() {
            client.publish(OFFLINE_TOPIC, OFFLINE_TOPIC, QoS::AtLeastOnce).await;
        }
        Ok(Self { world: Arc::clone(world), time_limit: SERVICE_TIME_LIMIT, clients })
    }

    /// Switches to the time limit for slow disks.
    pub(super) fn allow_for_slow_disks(&mut self) -> &mut Self {
        self.time_limit = SLOW_DISK_LIMIT;
        self
    }

    /// Switches to the time limit for a slow link, or back to the normal limit.
    pub(super) fn allow_for_slow_link(&mut self, is_slow: bool) -> &mut Self {
        self.time_limit = if is_slow { SLOW_LINK_LIMIT } else { SERVICE_TIME_LIMIT };
        self
    }

    /// Checks that a client can take its session over at another node while its old connection is still open.
    pub(super) async fn check_takeover(&self, random: &mut Random) {
        let (id, _) = &self.clients[random.below(self.clients.len() as u64) as usize];
        if let Some(node) = self.world.running_nodes().iter().find(|node| node.id != *id) {
            self.check_client_can_move(*id, std::slice::from_ref(node)).await;
        }
    }

    async fn check_client_can_move(&self, from: NodeId, to: &[Arc<SimulatedNode>]) {
        let does_node_serve_client = async |node: &SimulatedNode| {
            try_client_session(&self.world, node, &moving_client_id(from), self.time_limit).await
        };
        self.check_first_node_serves(to, &format!("a client that was at {from}"), does_node_serve_client).await;
    }

    /// Checks that a transient subscriber is served. Unlike a persistent subscriber, it needs a commit in the control
    /// group for its route.
    async fn check_new_route(&self, at: &[Arc<SimulatedNode>]) {
        let filter = format!("new/{}", self.world.elapsed_ms());
        let does_node_serve_client = async |node: &SimulatedNode| {
            let Some(mut client) = Client::try_connect_within(node, &filter, without_session, self.time_limit).await
            else {
                return false;
            };
            client.subscribe(&filter, self.time_limit).await
        };
        self.check_first_node_serves(at, "a transient subscriber", does_node_serve_client).await;
    }

    /// Checks that the first of `nodes` serves a client. If a lagging node has lost its lease in the meantime, the
    /// client tries the next one.
    async fn check_first_node_serves(
        &self,
        nodes: &[Arc<SimulatedNode>],
        client_description: &str,
        does_node_serve_client: impl AsyncFn(&SimulatedNode) -> bool,
    ) {
        for node in nodes {
            if does_node_serve_client(node).await {
                return;
            }
            if node.member.may_acknowledge() {
                return self.record_failure(format!("{} does not serve {client_description}", node.id));
            }
        }
        self.record_failure(format!("no node serves {client_description}"));
    }

    fn record_failure(&self, what: String) {
        self.world.running_nodes().iter().for_each(|node| self.world.history.record_event(|| describe_groups(node)));
        self.world.history.record_violation(what);
    }

    /// Checks that the offline clients still have their sessions. Call it once all nodes serve again.
    pub(super) async fn check_offline_sessions(self) {
        let Some(node) = self.world.running_nodes().into_iter().next() else { return };
        let reconnect = async |number: usize| {
            let id = format!("{OFFLINE_TOPIC} {number}");
            let client = Client::try_connect_within(&node, &id, with_session_for_hours, SLOW_DISK_LIMIT).await;
            let Some(mut client) = client else {
                return self
                    .world
                    .history
                    .record_violation(format!("{} does not let {id} in after the fault", node.id));
            };
            client.receive_until_idle().await;
            if !client.session_present || client.received != [OFFLINE_TOPIC] {
                let (session_present, received) = (client.session_present, client.received);
                self.world.history.record_violation(format!(
                    "{id} comes back: session present {session_present}, with {received:?} instead of its message"
                ));
            }
        };
        join_all((0..OFFLINE_CLIENT_COUNT).map(reconnect)).await;
    }

    /// Returns the first `min_nodes` nodes that serve a client in time, or fewer if there are not that many.
    async fn find_serving_nodes(&self, min_nodes: usize) -> Vec<Arc<SimulatedNode>> {
        let probe = |node: Arc<SimulatedNode>| async {
            let is_served = try_client_session(&self.world, &node, &format!("asks {}", node.id), self.time_limit).await;
            is_served.then_some(node)
        };
        let mut probes: FuturesUnordered<_> = self.world.running_nodes().into_iter().map(probe).collect();
        let mut serving = Vec::new();
        while serving.len() < min_nodes
            && let Some(answer) = probes.next().await
        {
            serving.extend(answer);
        }
        serving
    }

    /// Checks that `min_nodes` nodes serve clients, and accept the clients of the others. The check continues beyond
    /// the failover time, because a fault may take seconds to have any effect.
    pub(super) async fn check_enough_nodes_serve(&mut self, min_nodes: usize) {
        let begin = self.world.elapsed_ms();
        let mut rounds = 0;
        let mut serving = loop {
            let is_after_failover = self.world.elapsed_ms() - begin >= MAX_FAILOVER_MS;
            let serving = self.find_serving_nodes(min_nodes).await;
            let after = self.world.elapsed_ms() - begin;
            if serving.len() >= min_nodes {
                rounds += 1;
                if rounds >= REQUIRED_SERVING_ROUNDS && is_after_failover {
                    break serving;
                }
                task::sleep(ROUND_INTERVAL).await;
            } else if after < MAX_FAILOVER_MS {
                rounds = 0;
                task::sleep(RETRY_DELAY).await;
            } else {
                let ids: Vec<NodeId> = serving.iter().map(|node| node.id).collect();
                return self.record_failure(format!(
                    "after {after} ms only {ids:?} serve within {:?}, and {min_nodes} nodes have to",
                    self.time_limit
                ));
            }
        };
        serving.sort_by_key(|node| !node.member.may_acknowledge());
        let others = self.clients.iter().filter(|(id, _)| serving.iter().all(|node| node.id != *id));
        join_all(others.map(|(id, _)| self.check_client_can_move(*id, &serving))).await;
        self.check_new_route(&serving).await;
    }
}
