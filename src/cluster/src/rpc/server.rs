//! The server side of the connections: checks the handshake, hands requests to the handler in order, and sends the
//! answers.

use crate::rpc::api::{BoxFuture, ConnectionClass, MAX_PAYLOAD_BYTES, Peer, RemoteError, Request};
use crate::rpc::grpc::{OutboundConnections, SharedRpcState};
use crate::rpc::handshake::{Handshake, LoggedFailureCauses, check_peer_version};
use crate::rpc::pending_calls::NO_ANSWER_ID;
use crate::rpc::proto;
use crate::rpc::proto::cluster_server::Cluster;
use crate::rpc::proto::{answer, probe_answer};
use crate::rpc::send_queue::{Item, OutgoingStream, SendQueue};
use crate::rpc::source_addresses::port_of_named_host;
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Response, Status, Streaming};

/// The timeout for the handshake of a new connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the other nodes.
pub(crate) struct RpcServer {
    shared: Arc<SharedRpcState>,
    inbound: Arc<InboundConnections>,
    /// This node's own connections to the other nodes.
    outbound: Arc<OutboundConnections>,
    logged_causes: Mutex<LoggedFailureCauses>,
}

/// The open connections from other nodes. Dropping a sender in this map closes its connection.
#[derive(Debug, Default)]
pub(crate) struct InboundConnections(Mutex<HashMap<(NodeId, ConnectionClass), oneshot::Sender<()>>>);

impl InboundConnections {
    /// Registers a connection, and closes any earlier connection of the same node and class. The earlier connection
    /// must be dead, or the node would not have connected again.
    fn insert(&self, node: NodeId, class: ConnectionClass) -> oneshot::Receiver<()> {
        let (replaced_sender, replaced) = oneshot::channel();
        self.0.lock().insert((node, class), replaced_sender);
        replaced
    }

    /// Removes a connection that has ended, but not the one that replaced it.
    fn remove_closed(&self, node: NodeId, class: ConnectionClass) {
        let mut connections = self.0.lock();
        if connections.get(&(node, class)).is_some_and(oneshot::Sender::is_closed) {
            connections.remove(&(node, class));
        }
    }

    /// Ends all connections.
    pub(crate) fn close_all(&self) {
        self.0.lock().clear();
    }
}

impl RpcServer {
    pub(crate) fn new(
        shared: Arc<SharedRpcState>,
        inbound: Arc<InboundConnections>,
        outbound: Arc<OutboundConnections>,
    ) -> Self {
        Self { shared, inbound, outbound, logged_causes: Mutex::default() }
    }

    /// Checks a node's handshake message. Returns the node's identity, the connection class and this node's own
    /// handshake message.
    fn identify_peer(&self, hello: Option<proto::Hello>) -> Result<(Peer, ConnectionClass, proto::Hello), Status> {
        let cluster = self.shared.cluster.borrow().clone();
        let cluster =
            cluster.ok_or_else(|| Status::unavailable("the node is still starting, or belongs to no cluster yet"))?;
        let handshake = Handshake { local_peer: &self.shared.local_peer, cluster: &cluster };
        let claimed = hello.as_ref().map(|hello| NodeId(hello.node));
        let (peer, class) = handshake.check_peer_hello(hello, None).map_err(|mismatch| {
            let why = mismatch.to_string();
            if self.logged_causes.lock().insert_if_new(&format!("{claimed:?} {why}")) {
                let node = claimed.map(tracing::field::display);
                tracing::warn!(node, why, "refused a connection from another node");
            }
            Status::failed_precondition(why)
        })?;
        let answer = handshake.build_hello(peer.node, class);
        Ok((peer, class, answer))
    }
}

#[tonic::async_trait]
impl Cluster for RpcServer {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<proto::Answers, Status>> + Send>>;

    async fn link(
        &self,
        request: tonic::Request<Streaming<proto::Requests>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let source = request.extensions().get::<Option<IpAddr>>().copied().flatten();
        let mut requests = request.into_inner();
        let first = task::timeout(HANDSHAKE_TIMEOUT, requests.message());
        let first = first.await.map_err(|_| Status::deadline_exceeded("no handshake was received"))??;
        let (peer, class, hello) = self.identify_peer(first.and_then(|first| first.hello))?;
        let replaced = self.inbound.insert(peer.node, class);
        let source = source.filter(|_| port_of_named_host(&peer.address).is_some());
        if let Some(source) = source {
            self.shared.sources.record(peer.node, source);
        }
        if let Some(connections) = self.outbound.read().get(&peer.node) {
            connections.peer_connected(class, source);
        }
        let answers = SendQueue::new();
        answers.open();
        let hello = proto::Answers { hello: Some(hello), answers: Vec::new() };
        let writer = OutgoingStream::new(hello, Arc::clone(&answers)).map(Ok);
        let permits = Arc::new(Semaphore::new(self.shared.settings.max_in_flight));
        let connection =
            InboundConnection { shared: Arc::clone(&self.shared), peer, class, answers, request_permits: permits };
        let inbound = Arc::clone(&self.inbound);
        task::spawn(async move {
            tokio::select! {
                () = connection.serve(requests) => {}
                _ = replaced => {}
            }
            connection.answers.close();
            inbound.remove_closed(connection.peer.node, connection.class);
        });
        Ok(Response::new(Box::pin(writer)))
    }

    async fn probe(
        &self,
        request: tonic::Request<proto::ProbeQuestion>,
    ) -> Result<Response<proto::ProbeAnswer>, Status> {
        let proto::ProbeQuestion { newest, kind, payload } = request.into_inner();
        let outcome = match (check_peer_version(self.shared.local_peer.version, newest), u8::try_from(kind)) {
            (Ok(_), Ok(kind)) => reject_oversized_answer(self.shared.handler.probe(kind, payload).await),
            (Err(error), _) => Err(not_understood_error(error.to_string())),
            (_, Err(_)) => Err(not_understood_error(format!("kind {kind}"))),
        };
        let outcome = Some(match outcome {
            Ok(payload) => probe_answer::Outcome::Payload(payload),
            Err(refusal) => probe_answer::Outcome::Refusal(refusal.into()),
        });
        Ok(Response::new(proto::ProbeAnswer { outcome }))
    }
}

/// A connection that another node has opened to this node.
struct InboundConnection {
    shared: Arc<SharedRpcState>,
    peer: Peer,
    class: ConnectionClass,
    answers: Arc<SendQueue<QueuedAnswer>>,
    /// Limits the number of requests that are handled concurrently. While no permit is available, no more requests are
    /// read, so the caller's send queue fills.
    request_permits: Arc<Semaphore>,
}

impl InboundConnection {
    /// Handles requests until the connection ends.
    async fn serve(&self, mut requests: Streaming<proto::Requests>) {
        while let Ok(Some(message)) = requests.message().await {
            for request in message.requests {
                self.answers.wait_until_size_below(self.shared.settings.max_queued_bytes).await;
                let Ok(permit) = Arc::clone(&self.request_permits).acquire_owned().await else { return };
                self.handle(request, permit);
            }
        }
    }

    fn handle(&self, request: proto::Request, permit: OwnedSemaphorePermit) {
        let proto::Request { id, group, kind, payload } = request;
        let mut handled = match (u16::try_from(group), u8::try_from(kind)) {
            (Ok(group), Ok(kind)) => {
                self.shared.handler.handle(&self.peer, self.class, Request { group, kind, payload })
            }
            _ => ready_refusal(not_understood_error(format!("group {group}, kind {kind}"))),
        };
        // Most requests are answered at once, and need no task.
        if let Poll::Ready(outcome) = handled.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return queue_answer(&self.answers, id, outcome, permit);
        }
        let answers = Arc::clone(&self.answers);
        task::spawn(async move { queue_answer(&answers, id, handled.await, permit) });
    }
}

fn queue_answer(
    answers: &SendQueue<QueuedAnswer>,
    id: u64,
    outcome: Result<Bytes, RemoteError>,
    permit: OwnedSemaphorePermit,
) {
    if id == NO_ANSWER_ID {
        return;
    }
    // No size limit is needed: permits bound the number of responses, and no request is read while many bytes are
    // queued. The push fails only if the caller has disconnected.
    let _ = answers.push(QueuedAnswer { id, outcome: reject_oversized_answer(outcome), _permit: permit }, usize::MAX);
}

fn reject_oversized_answer(outcome: Result<Bytes, RemoteError>) -> Result<Bytes, RemoteError> {
    outcome.and_then(|payload| {
        let fits = payload.len() <= MAX_PAYLOAD_BYTES;
        fits.then_some(payload).ok_or_else(|| {
            RemoteError::new(RemoteError::TOO_LARGE, "the response exceeds the cluster protocol's size limit")
        })
    })
}

fn not_understood_error(what: String) -> RemoteError {
    RemoteError::new(RemoteError::NOT_UNDERSTOOD, what)
}

fn ready_refusal(refusal: RemoteError) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
    Box::pin(std::future::ready(Err(refusal)))
}

/// An answer that waits to be written. It holds the permit of its request until then.
struct QueuedAnswer {
    id: u64,
    outcome: Result<Bytes, RemoteError>,
    _permit: OwnedSemaphorePermit,
}

impl Item for QueuedAnswer {
    type Message = proto::Answers;

    fn wire_bytes(&self) -> usize {
        24 + match &self.outcome {
            Ok(payload) => payload.len(),
            Err(refusal) => refusal.text.len(),
        }
    }

    fn batch(answers: Vec<Self>) -> proto::Answers {
        let answers = answers.into_iter().map(|answer| {
            let outcome = Some(match answer.outcome {
                Ok(payload) => answer::Outcome::Payload(payload),
                Err(refusal) => answer::Outcome::Refusal(refusal.into()),
            });
            proto::Answer { id: answer.id, outcome }
        });
        proto::Answers { hello: None, answers: answers.collect() }
    }
}

impl From<RemoteError> for proto::Refusal {
    fn from(refusal: RemoteError) -> Self {
        /// The length at which the error text is truncated. The text is only for humans, so nothing depends on it.
        const MAX_TEXT_BYTES: usize = 1024;
        let mut text = refusal.text;
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        Self { code: refusal.code, text }
    }
}
