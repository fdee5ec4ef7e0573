//! A network within one process, for tests and simulations: nodes reach each other without sockets.
//!
//! ```text
//! SimEndpoint::call ─► SimLink: queue ─► LinkTask: delay, loss, duplicates ─► RpcHandler ─► answer, with the same faults
//! ```
//! The seed determines all faults. Delays use the runtime's clock, which a test may pause.

use crate::rpc::api::{
    BoxFuture, CallError, ConnectionClass, MAX_PAYLOAD_BYTES, Network, Peer, RemoteError, Request, RpcClient,
    RpcHandler, payload_time_allowance,
};
use crate::rpc::tls::Security;
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_platform::task::{self, Sleep};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// The maximum number of requests in flight on one simulated connection.
const MAX_IN_FLIGHT: usize = 4096;

/// The simulated delay, loss, duplication and bandwidth in one direction between two nodes. The default is a perfect
/// link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LinkConditions {
    /// The shortest and the longest delay of a request or an answer. Requests of one connection class keep their order;
    /// answers may overtake each other.
    pub delay: (Duration, Duration),
    /// The probability that a request or an answer is lost, from 0 to 1. The caller notices only that its call times out.
    pub loss: f64,
    /// The probability that a request is delivered twice, from 0 to 1. The caller gets the answer to the first delivery.
    pub duplicate: f64,
    /// The bandwidth of each connection class, or 0 for unlimited.
    pub bytes_per_second: u64,
}

impl LinkConditions {
    /// The transmission time of a payload of this size, excluding the delay.
    fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_millis((bytes as u64 * 1_000).checked_div(self.bytes_per_second).unwrap_or(0))
    }
}

/// The network that [`SimEndpoint`]s are connected to.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    state: Mutex<NetworkState>,
    /// Ends the calls that wait for a lost answer.
    fail_lost_calls: watch::Sender<()>,
}

#[derive(Debug)]
struct NetworkState {
    nodes: BTreeMap<NodeId, SimNode>,
    /// The (from, to) pairs between which nothing is delivered.
    cut_links: BTreeSet<(NodeId, NodeId)>,
    conditions: BTreeMap<(NodeId, NodeId), LinkConditions>,
    links: BTreeMap<(NodeId, NodeId, ConnectionClass), SimLink>,
    random_state: u64,
}

#[derive(Clone)]
struct SimNode {
    peer: Peer,
    handler: Arc<dyn RpcHandler>,
}

impl fmt::Debug for SimNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimNode").field(&self.peer).finish()
    }
}

/// A simulated connection from one node to another, for one connection class. Dropping it closes the connection.
#[derive(Debug)]
struct SimLink {
    queue: mpsc::Sender<SimRequest>,
    /// Signals to its receivers that the link has closed, by being dropped with the link.
    open: watch::Sender<()>,
}

/// A request in flight.
#[derive(Debug)]
struct SimRequest {
    request: Request,
    arrival_timer: std::pin::Pin<Box<Sleep>>,
    is_duplicated: bool,
    reply: oneshot::Sender<Result<Bytes, CallError>>,
}

/// The caller's side of a request in flight.
struct SentRequest {
    answer: oneshot::Receiver<Result<Bytes, CallError>>,
    link_open: watch::Receiver<()>,
}

impl NetworkState {
    /// A random number in `0.0..1.0` (splitmix64).
    fn next_random(&mut self) -> f64 {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn conditions(&self, from: NodeId, to: NodeId) -> LinkConditions {
        self.conditions.get(&(from, to)).copied().unwrap_or_default()
    }

    /// The delay of the next request or answer in this direction; `None` if it is lost.
    fn next_delay(&mut self, from: NodeId, to: NodeId) -> Option<Duration> {
        let conditions = self.conditions(from, to);
        let (shortest, longest) = conditions.delay;
        // Always draw both numbers, so that changing the conditions does not shift the random sequence.
        let is_lost = self.next_random() < conditions.loss;
        let share = self.next_random();
        (!is_lost).then(|| shortest + longest.saturating_sub(shortest).mul_f64(share))
    }
}

impl SimNetwork {
    /// Creates an empty network whose faults are determined by `seed`.
    #[must_use]
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        let state = NetworkState {
            nodes: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            conditions: BTreeMap::new(),
            links: BTreeMap::new(),
            random_state: seed,
        };
        Arc::new(Self { state: Mutex::new(state), fail_lost_calls: watch::Sender::new(()) })
    }

    /// Connects a node to all others; an earlier run of the same node is disconnected first. Must be called within a
    /// runtime.
    pub(crate) fn join(self: &Arc<Self>, peer: Peer, handler: Arc<dyn RpcHandler>) -> SimEndpoint {
        let node = peer.node;
        self.leave(node);
        let others: Vec<NodeId> = {
            let mut state = self.state.lock();
            state.nodes.insert(node, SimNode { peer, handler });
            state.nodes.keys().copied().filter(|other| *other != node).collect()
        };
        for other in others {
            self.connect(node, other);
            self.connect(other, node);
        }
        SimEndpoint { network: Arc::clone(self), node }
    }

    /// Disconnects a node in both directions, as when its process is killed.
    pub(crate) fn leave(&self, node: NodeId) {
        let (others, is_known) = {
            let state = self.state.lock();
            let others: Vec<NodeId> = state.nodes.keys().copied().filter(|other| *other != node).collect();
            (others, state.nodes.contains_key(&node))
        };
        if is_known {
            for other in others {
                self.disconnect(node, other);
                self.disconnect(other, node);
            }
            self.state.lock().nodes.remove(&node);
        }
    }

    /// Cuts the connections on which `from` calls `to`: calls in flight fail, and so do new ones.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId) {
        self.state.lock().cut_links.insert((from, to));
        self.disconnect(from, to);
    }

    /// Undoes [`Self::cut`]. Must be called within a runtime.
    pub(crate) fn restore(self: &Arc<Self>, from: NodeId, to: NodeId) {
        self.state.lock().cut_links.remove(&(from, to));
        self.connect(from, to);
    }

    /// Sets the faults of everything that `from` sends to `to` from now on, requests and answers.
    pub(crate) fn set_conditions(&self, from: NodeId, to: NodeId, conditions: LinkConditions) {
        self.state.lock().conditions.insert((from, to), conditions);
    }

    /// Fails the calls whose request or answer has been lost, without waiting for their timeouts.
    #[cfg(test)]
    pub(crate) fn fail_lost_calls(&self) {
        self.fail_lost_calls.send_replace(());
    }

    fn connect(self: &Arc<Self>, from: NodeId, to: NodeId) {
        let mut state = self.state.lock();
        let (Some(caller), Some(callee)) = (state.nodes.get(&from), state.nodes.get(&to)) else { return };
        let (caller, callee) = (caller.peer.clone(), callee.clone());
        if state.cut_links.contains(&(from, to)) {
            return;
        }
        for class in ConnectionClass::ALL {
            if state.links.contains_key(&(from, to, class)) {
                continue;
            }
            let (queue, requests) = mpsc::channel(MAX_IN_FLIGHT);
            let open = watch::Sender::new(());
            let link_task = LinkTask { network: Arc::downgrade(self), from: caller.clone(), to: callee.clone(), class };
            task::spawn(link_task.run(requests, open.subscribe()));
            state.links.insert((from, to, class), SimLink { queue, open });
        }
    }

    /// Sends a request. Its answer may be lost.
    fn send(
        &self,
        from: NodeId,
        to: NodeId,
        class: ConnectionClass,
        request: Request,
    ) -> Result<SentRequest, CallError> {
        if request.payload.len() > MAX_PAYLOAD_BYTES {
            return Err(CallError::TooLarge);
        }
        let mut state = self.state.lock();
        let delay = state.next_delay(from, to);
        let is_duplicated = state.next_random() < state.conditions(from, to).duplicate;
        let link = state.links.get(&(from, to, class)).ok_or(CallError::Unreachable)?;
        let (reply, answer) = oneshot::channel();
        if let Some(delay) = delay {
            let request = SimRequest { request, arrival_timer: Box::pin(task::timer(delay)), is_duplicated, reply };
            link.queue.try_send(request).map_err(|_| CallError::Full)?;
        }
        Ok(SentRequest { answer, link_open: link.open.subscribe() })
    }

    fn disconnect(&self, from: NodeId, to: NodeId) {
        for class in ConnectionClass::ALL {
            let (caller, callee) = {
                let mut state = self.state.lock();
                if state.links.remove(&(from, to, class)).is_none() {
                    continue;
                }
                (state.nodes.get(&from).cloned(), state.nodes.get(&to).map(|node| node.peer.clone()))
            };
            if let (Some(caller), Some(callee)) = (caller, callee) {
                caller.handler.connection_lost(&callee, class);
            }
        }
    }
}

/// Delivers the requests of one link in order.
struct LinkTask {
    network: Weak<SimNetwork>,
    from: Peer,
    to: SimNode,
    class: ConnectionClass,
}

impl LinkTask {
    async fn run(self, requests: mpsc::Receiver<SimRequest>, mut link_open: watch::Receiver<()>) {
        tokio::select! {
            biased;
            _ = link_open.changed() => {}
            () = self.deliver_requests(requests) => {}
        }
    }

    async fn deliver_requests(&self, mut requests: mpsc::Receiver<SimRequest>) {
        while let Some(SimRequest { request, arrival_timer: arrival, is_duplicated, reply }) = requests.recv().await {
            arrival.await;
            // Sleep in this loop, so that later requests queue behind this one as on a real link.
            self.sleep_for_transfer(request.payload.len()).await;
            let duplicate = is_duplicated.then(|| request.clone());
            let handled = self.to.handler.handle(&self.from, self.class, request);
            let network = Weak::clone(&self.network);
            let from = self.from.node;
            let to = self.to.peer.node;
            task::spawn(async move {
                let outcome = handled.await;
                let size = outcome.as_ref().map_or(0, Bytes::len);
                let delay = network.upgrade().and_then(|network| {
                    let mut state = network.state.lock();
                    Some(state.next_delay(to, from)? + state.conditions(to, from).transfer_time(size))
                });
                if let Some(delay) = delay {
                    task::sleep(delay).await;
                    let _ = reply.send(to_call_result(outcome));
                }
            });
            if let Some(duplicate) = duplicate {
                task::spawn(self.to.handler.handle(&self.from, self.class, duplicate));
            }
        }
    }

    /// Sleeps for the transmission time of a payload of this size.
    async fn sleep_for_transfer(&self, bytes: usize) {
        let conditions =
            self.network.upgrade().map(|network| network.state.lock().conditions(self.from.node, self.to.peer.node));
        let time = conditions.unwrap_or_default().transfer_time(bytes);
        if !time.is_zero() {
            task::sleep(time).await;
        }
    }
}

fn to_call_result(outcome: Result<Bytes, RemoteError>) -> Result<Bytes, CallError> {
    match outcome {
        Ok(payload) if payload.len() > MAX_PAYLOAD_BYTES => Err(CallError::TooLarge),
        outcome => outcome.map_err(CallError::Refused),
    }
}

/// A node's client for the other nodes of a [`SimNetwork`].
#[derive(Clone, Debug)]
pub(crate) struct SimEndpoint {
    network: Arc<SimNetwork>,
    node: NodeId,
}

impl RpcClient for SimEndpoint {
    fn call(
        &self,
        to: NodeId,
        class: ConnectionClass,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let timeout = timeout + payload_time_allowance(request.payload.len());
        let sent = self.network.send(self.node, to, class, request);
        let fail_if_lost = self.network.fail_lost_calls.subscribe();
        Box::pin(async move {
            let SentRequest { answer, mut link_open } = sent?;
            let answer = wait_for_answer(answer, fail_if_lost);
            tokio::select! {
                biased;
                outcome = task::timeout(timeout, answer) => outcome.unwrap_or(Err(CallError::TimedOut)),
                _ = link_open.changed() => Err(CallError::Unreachable),
            }
        })
    }

    /// The simulated address of a node is its name. Probes need no connection, and suffer no faults except cut links.
    fn probe(
        &self,
        address: &str,
        kind: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let node = {
            let state = self.network.state.lock();
            let node = state.nodes.values().find(|node| &*node.peer.name == address);
            node.filter(|node| !state.cut_links.contains(&(self.node, node.peer.node))).cloned()
        };
        Box::pin(async move {
            let handled = node.ok_or(CallError::Unreachable)?.handler.probe(kind, payload);
            task::timeout(timeout, handled).await.map_or(Err(CallError::TimedOut), to_call_result)
        })
    }
}

/// Every simulated node is already connected and trusted, so most of these methods have nothing to configure.
impl Network for SimEndpoint {
    fn set_cluster(&self, _: Arc<str>) {}

    fn set_peers(&self, _: &BTreeMap<NodeId, String>) {}

    fn secure(&self, _: Security) {}

    fn has_exited(&self, node: NodeId) -> bool {
        let state = self.network.state.lock();
        !state.nodes.contains_key(&node) && !state.cut_links.contains(&(self.node, node))
    }

    fn stop(&self) {
        self.network.leave(self.node);
    }
}

/// Waits for the answer to a request. If the answer is lost, only the caller's timeout or `fail_if_lost` ends the wait.
async fn wait_for_answer(
    answer: oneshot::Receiver<Result<Bytes, CallError>>,
    mut fail_if_lost: watch::Receiver<()>,
) -> Result<Bytes, CallError> {
    match answer.await {
        Ok(outcome) => outcome,
        Err(_) => match fail_if_lost.changed().await {
            Ok(()) => Err(CallError::Unreachable),
            Err(_) => std::future::pending().await,
        },
    }
}
