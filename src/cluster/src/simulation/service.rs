//! Checks that clients can connect, subscribe and publish in time during a lasting fault, as docs/failover.md states. Sessions
//! of offline clients must still exist afterwards, with their messages.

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

/// The time from the beginning of a fault until enough nodes serve again, in milliseconds.
const FAILOVER_MS: u64 = 10_000;
/// The time in which a client is let in, subscribes and publishes.
const LIMIT: Duration = Duration::from_secs(5);
/// The same beside a slow link. A leader behind it stays while its commits take less than two seconds, and a client waits for five.
const SLOW_LINK_LIMIT: Duration = Duration::from_secs(10);
/// The same for slow disks.
const PATIENT_LIMIT: Duration = Duration::from_secs(60);
/// The least number of consecutive times that enough nodes must serve.
const ROUNDS: usize = 3;
const PAUSE: Duration = Duration::from_millis(1_000);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The clients that are away. With this many, most likely all shards have one.
const AWAY: usize = 4;
const AWAY_TOPIC: &str = "away";

/// Clients that were at each node before the fault.
pub(super) struct Service {
    world: Arc<World>,
    limit: Duration,
    /// By the node that each of them connected to first.
    clients: Vec<(NodeId, Client)>,
}

fn mover(id: NodeId) -> String {
    format!("was at {id}")
}

/// Whether the node in this slot lets a client in, and acknowledges its subscription and its message in time.
pub(super) async fn is_served(world: &World, slot: usize, limit: Duration) -> bool {
    match world.node(slot) {
        Some(node) => serves(world, &node, &format!("asks {}", node.id), limit).await,
        None => false,
    }
}

async fn serves(world: &World, node: &SimulatedNode, client_id: &str, limit: Duration) -> bool {
    let begin = world.elapsed();
    let step = |name: &str, is_done: bool| {
        let (not, after) = (if is_done { "" } else { "no " }, world.elapsed() - begin);
        world.history.record(|| format!("'{client_id}' has {not}{name} of {} after {after} ms", node.id));
        is_done
    };
    let attempt = async || {
        let Some(mut client) = Client::connect_soon(node, client_id, with_session, limit).await else { return false };
        step("CONNACK", true)
            && step("SUBACK", client.subscribe(client_id, limit).await)
            && step("PUBACK", client.publish(client_id, "served", QoS::AtLeastOnce).await)
    };
    // Where an election takes many seconds, a node may send its clients away meanwhile. They come again.
    let served = async { attempt().await || limit == PATIENT_LIMIT && attempt().await };
    task::timeout(limit, served).await == Ok(true)
}

impl Service {
    /// Connects a client to each node, all of which serve.
    pub(super) async fn begin(world: &Arc<World>) -> Result<Self, String> {
        let mut clients = Vec::new();
        let node = world.nodes().into_iter().next().ok_or("no node runs")?;
        for number in 0..AWAY {
            let id = format!("{AWAY_TOPIC} {number}");
            let client = Client::connect_soon(&node, &id, with_session_for_hours, LIMIT).await;
            if !client.ok_or("nobody is let in before the fault")?.subscribe(AWAY_TOPIC, LIMIT).await {
                return Err("no SUBSCRIBE is answered before the fault".to_owned());
            }
        }
        for node in world.nodes() {
            let client = Client::connect_soon(&node, &mover(node.id), with_session, LIMIT).await;
            let mut client = client.ok_or_else(|| format!("{} lets nobody in before the fault", node.id))?;
            if !client.subscribe(&mover(node.id), LIMIT).await {
                return Err(format!("{} answers no SUBSCRIBE before the fault", node.id));
            }
            clients.push((node.id, client));
        }
        if let Some((_, client)) = clients.first_mut() {
            client.publish(AWAY_TOPIC, AWAY_TOPIC, QoS::AtLeastOnce).await;
        }
        Ok(Self { world: Arc::clone(world), limit: LIMIT, clients })
    }

    /// Gives the nodes more time.
    pub(super) fn patient(&mut self) -> &mut Self {
        self.limit = PATIENT_LIMIT;
        self
    }

    /// Gives the nodes the time that they may need beside a slow link, or the usual one again.
    pub(super) fn allow_for_slow_link(&mut self, is_slow: bool) -> &mut Self {
        self.limit = if is_slow { SLOW_LINK_LIMIT } else { LIMIT };
        self
    }

    /// Checks that a client which is still connected to its node is served by another one.
    pub(super) async fn check_takeover(&self, random: &mut Random) {
        let (id, _) = &self.clients[random.below(self.clients.len() as u64) as usize];
        if let Some(node) = self.world.nodes().iter().find(|node| node.id != *id) {
            self.check_move(*id, std::slice::from_ref(node)).await;
        }
    }

    async fn check_move(&self, from: NodeId, to: &[Arc<SimulatedNode>]) {
        let is_served = async |node: &SimulatedNode| serves(&self.world, node, &mover(from), self.limit).await;
        self.check_first(to, &format!("a client that was at {from}"), is_served).await;
    }

    /// Only the route of a transient subscriber needs the control group.
    async fn check_new_route(&self, at: &[Arc<SimulatedNode>]) {
        let filter = format!("new/{}", self.world.elapsed());
        let is_served = async |node: &SimulatedNode| {
            let Some(mut client) = Client::connect_soon(node, &filter, without_session, self.limit).await else {
                return false;
            };
            client.subscribe(&filter, self.limit).await
        };
        self.check_first(at, "a transient subscriber", is_served).await;
    }

    /// Checks that a client is served by the first of `nodes`. One that lags may have served a moment ago, and be without its lease
    /// by now: the client goes on to the next then.
    async fn check_first(
        &self,
        nodes: &[Arc<SimulatedNode>],
        whom: &str,
        is_served: impl AsyncFn(&SimulatedNode) -> bool,
    ) {
        for node in nodes {
            if is_served(node).await {
                return;
            }
            if node.member.may_acknowledge() {
                return self.fail(format!("{} does not serve {whom}", node.id));
            }
        }
        self.fail(format!("no node serves {whom}"));
    }

    fn fail(&self, what: String) {
        self.world.nodes().iter().for_each(|node| self.world.history.record(|| describe_groups(node)));
        self.world.history.violation(what);
    }

    /// When all nodes serve again: checks that the clients that were away have their sessions.
    pub(super) async fn end(self) {
        let Some(node) = self.world.nodes().into_iter().next() else { return };
        let come_back = async |number: usize| {
            let id = format!("{AWAY_TOPIC} {number}");
            let client = Client::connect_soon(&node, &id, with_session_for_hours, PATIENT_LIMIT).await;
            let Some(mut client) = client else {
                return self.world.history.violation(format!("{} does not let {id} in after the fault", node.id));
            };
            client.receive_all().await;
            if !client.session_present || client.received != [AWAY_TOPIC] {
                let (session_present, received) = (client.session_present, client.received);
                self.world.history.violation(format!(
                    "{id} comes back: session present {session_present}, with {received:?} instead of its message"
                ));
            }
        };
        join_all((0..AWAY).map(come_back)).await;
    }

    /// The first `least` nodes that serve a client in time, or all that do.
    async fn find_serving(&self, least: usize) -> Vec<Arc<SimulatedNode>> {
        let ask = |node: Arc<SimulatedNode>| async {
            let is_served = serves(&self.world, &node, &format!("asks {}", node.id), self.limit).await;
            is_served.then_some(node)
        };
        let mut asked: FuturesUnordered<_> = self.world.nodes().into_iter().map(ask).collect();
        let mut serving = Vec::new();
        while serving.len() < least
            && let Some(answer) = asked.next().await
        {
            serving.extend(answer);
        }
        serving
    }

    /// Checks that `least` nodes serve clients, and accept the clients of the others. The check continues beyond the failover
    /// time, because a fault may take seconds to have any effect.
    pub(super) async fn check(&mut self, least: usize) {
        let begin = self.world.elapsed();
        let mut rounds = 0;
        let mut serving = loop {
            let is_after_failover = self.world.elapsed() - begin >= FAILOVER_MS;
            let serving = self.find_serving(least).await;
            let after = self.world.elapsed() - begin;
            if serving.len() >= least {
                rounds += 1;
                if rounds >= ROUNDS && is_after_failover {
                    break serving;
                }
                task::sleep(PAUSE).await;
            } else if after < FAILOVER_MS {
                rounds = 0;
                task::sleep(RETRY_DELAY).await;
            } else {
                let ids: Vec<NodeId> = serving.iter().map(|node| node.id).collect();
                return self.fail(format!(
                    "after {after} ms only {ids:?} serve within {:?}, and {least} nodes have to",
                    self.limit
                ));
            }
        };
        serving.sort_by_key(|node| !node.member.may_acknowledge());
        let others = self.clients.iter().filter(|(id, _)| serving.iter().all(|node| node.id != *id));
        join_all(others.map(|(id, _)| self.check_move(*id, &serving))).await;
        self.check_new_route(&serving).await;
    }
}
