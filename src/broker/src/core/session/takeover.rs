//! Session takeover between nodes: a session has one connection in the whole cluster.
//!
//! ```text
//! CONNECT ─► read the shard ─► evict any other process's connection ─► attach ─► lost a race: try again
//!                                                                        └─────► CONNACK
//! ```
//! No operation takes a session away from another process. The owning process therefore knows that no operation of an
//! earlier connection is in flight, even if its own attach was applied late.

use crate::Broker;
use crate::access::rights;
use crate::core::cluster::pending_attaches::AttachOutcome;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::refusal::ConnectError;
use crate::core::routes;
use crate::core::session::stored::is_persistent;
use crate::core::session::{SessionBinding, previous};
use nightjar_base::{ClientId, IncarnationId, Position, SessionId, ShardId, Wall};
use nightjar_diagnostics::Cause;
use nightjar_mqtt::ReasonCode;
use nightjar_platform::task;
use nightjar_shard::{Op, QueueLimits, Session, Will};
use nightjar_store::Store;
use std::sync::Arc;

/// The maximum number of attempts when other connections keep taking the session.
pub(crate) const MAX_TAKEOVER_TRIES: usize = 4;

/// How many recently fenced processes are checked, because their operations may still be in flight.
const MAX_CHECKED_FENCED_PROCESSES: usize = 32;

/// The refusal for a client that cannot be accepted without a quorum.
pub(crate) const NO_QUORUM: ConnectError =
    ConnectError::new(ReasonCode::ServerUnavailable, Cause::NoQuorum, "this node has no quorum");
pub(crate) const CLIENT_ID_IN_USE: ConnectError =
    ConnectError::new(ReasonCode::ServerBusy, Cause::DuplicateClientId, "another connection is using the client ID");

/// A request to attach a local connection to its session.
pub(crate) struct AttachRequest {
    pub(crate) client_id: ClientId,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) clean_start: bool,
    pub(crate) session_expiry_seconds: u32,
    pub(crate) connection_epoch: u64,
    pub(crate) will: Option<Will>,
    pub(crate) limits: QueueLimits,
    /// Whether a session of another user may be resumed or ended.
    pub(crate) may_take_foreign_session: bool,
}

/// A session at the time of its attachment.
pub(crate) struct AttachedSession<'a> {
    pub(crate) shard: ShardId,
    pub(crate) session: SessionId,
    pub(crate) client_id: &'a ClientId,
    pub(crate) incarnation: u64,
    pub(crate) connection_epoch: u64,
    pub(crate) session_present: bool,
}

/// Fences dead processes on every shard. A process may be fenced on one shard but not yet on another, and that other
/// shard would still apply the process's proposals for a client. This node therefore proposes the fence before any of
/// the client's operations.
fn fence_on_all_shards(store: &Store, shard: ShardId, now: Wall) {
    let fenced: Vec<u64> = store.lock(shard).fenced().take(MAX_CHECKED_FENCED_PROCESSES).collect();
    if fenced.is_empty() {
        return;
    }
    let mut ops = Vec::new();
    for other in (0..store.shard_count()).map(ShardId).filter(|other| *other != shard) {
        let state = store.lock(other);
        let missing = fenced.iter().filter(|incarnation| !state.is_fenced(**incarnation));
        ops.extend(missing.map(|incarnation| (other, Op::DetachIncarnation { incarnation: *incarnation, now })));
    }
    if !ops.is_empty() {
        store.submit(&mut ops, None);
    }
}

/// Builds the operation for an attach request.
pub(crate) fn build_attach_op(broker: &Broker, request: AttachRequest) -> Op {
    let AttachRequest {
        client_id,
        user,
        clean_start,
        session_expiry_seconds: expiry,
        connection_epoch: epoch,
        will,
        limits,
        may_take_foreign_session,
    } = request;
    let now = previous::time_for_resuming(broker, &client_id);
    if broker.cluster.is_standalone() {
        return Op::Attach { client_id, user, clean_start, expiry, epoch, will, limits, now };
    }
    let incarnation = broker.cluster.incarnation();
    let will = will.map(Box::new);
    if may_take_foreign_session {
        Op::AttachFrom { incarnation, client_id, user, clean_start, expiry, epoch, will, limits, now }
    } else {
        Op::AttachOwn { incarnation, client_id, user, clean_start, expiry, epoch, will, limits, now }
    }
}

/// Waits until the last operations of a previous local connection are applied, so that its session can be cleaned up.
/// Returns false after a timeout. Resuming a session on a standalone node needs no wait.
pub(crate) async fn wait_for_previous_connection(broker: &Broker, resumes: bool) -> bool {
    (resumes && broker.cluster.is_standalone())
        || broker.cluster.wait_until_applied_or_timeout(broker.store.wait_idle()).await
}

/// Detaches a refused client's session if the operation that attaches the session is applied after all.
pub(crate) fn detach_when_attached(
    broker: &Arc<Broker>,
    client_id: &ClientId,
    shard: ShardId,
    epoch: u64,
    position: Position,
) {
    let (broker, client_id) = (Arc::clone(broker), Arc::clone(client_id));
    task::spawn(async move {
        #[expect(clippy::disallowed_methods, reason = "the next statement reads the outcome from the shard")]
        broker.store.wait(position).await;
        let session = {
            let store = broker.store.lock(shard);
            let own_session = store.session_by_client(&client_id).filter(|session| session.epoch() == epoch);
            own_session.map(Session::id)
        };
        if let Some(session) = session {
            let now = broker.clock.now();
            let detach = Op::Detach { session, epoch, expiry: None, discard_will: true, first_unsent: 0, now };
            broker.store.submit(&mut vec![(shard, detach)], None);
        }
    });
}

/// Closes any connection that this client has on another node. `may_take` authorizes the takeover before the session is
/// changed, and again after each lost race. The arguments of `may_take` are the session's owner and the connected
/// process, according to the latest committed state.
///
/// If `is_optimistic`, a client ID that this node does not know is assumed to have no session, which saves a round
/// trip. The shard refuses the attachment if it finds a conflicting session.
pub(crate) async fn take_over_remote_session(
    broker: &Broker,
    client_id: &ClientId,
    is_optimistic: bool,
    may_take: impl Fn(Option<&str>, Option<IncarnationId>) -> Result<(), ConnectError>,
) -> Result<(), ConnectError> {
    let cluster = &broker.cluster;
    if cluster.is_standalone() {
        return Ok(());
    }
    let shard = broker.store.shard_of(client_id);
    let is_unknown = || broker.store.lock(shard).session_by_client(client_id).is_none();
    // Skip the read barrier only with one shard. With several shards, `fence_on_all_shards` needs the newest state.
    if is_optimistic && broker.store.shard_count() == 1 && cluster.may_acknowledge() && is_unknown() {
        return may_take(None, None);
    }
    if !apply_deferred_detach(broker, shard, client_id).await {
        return Err(NO_QUORUM);
    }
    for _ in 0..MAX_TAKEOVER_TRIES {
        if !cluster.wait_for_lease().await || !cluster.read_barrier(shard).await {
            return Err(NO_QUORUM);
        }
        let (owner, holder) = {
            let store = broker.store.lock(shard);
            let session = store.session_by_client(client_id);
            let holder = session.and_then(|session| Some((cluster.remote_incarnation(session)?, session.epoch())));
            (session.and_then(|session| session.user().cloned()), holder)
        };
        may_take(owner.as_deref(), holder.map(|(incarnation, _)| incarnation))?;
        let Some((incarnation, epoch)) = holder else {
            fence_on_all_shards(&broker.store, shard, broker.clock.now());
            return Ok(());
        };
        if !cluster.evict_remote_connection(incarnation, Arc::clone(client_id), epoch).await {
            return Err(NO_QUORUM);
        }
    }
    Err(CLIENT_ID_IN_USE)
}

/// Waits until the client's last connection is detached, if the node of that connection has deferred the detach.
/// Otherwise the new connection would count as a takeover, or be refused as another user. Returns false after a
/// timeout.
async fn apply_deferred_detach(broker: &Broker, shard: ShardId, client_id: &ClientId) -> bool {
    /// An epoch that matches no connection. An eviction request with this epoch only makes the other node submit its
    /// deferred detaches.
    const NO_CONNECTION_EPOCH: u64 = 0;
    let cluster = &broker.cluster;
    let may_be_deferred =
        |session: &&Session| session.attached() && !is_persistent(session) && session.will().is_none();
    let holder =
        broker.store.lock(shard).session_by_client(client_id).filter(may_be_deferred).map(Session::incarnation);
    match holder {
        Some(holder) if holder == cluster.incarnation() => {
            cluster.deferred_detaches.submit(&broker.store);
            cluster.wait_until_applied_or_timeout(broker.store.wait_idle()).await
        }
        Some(holder) => {
            cluster.evict_remote_connection(IncarnationId(holder), Arc::clone(client_id), NO_CONNECTION_EPOCH).await
        }
        None => true,
    }
}

/// Whether this connection still owns its session. Another connection may have taken it, a snapshot may have replaced
/// the shard, or this process may have been fenced. The process learns of a fence before its sessions are detached.
pub(crate) fn still_owns_session(broker: &Broker, binding: &SessionBinding, subscriber: &Subscriber) -> bool {
    let is_attached_here = |session: &Session| broker.cluster.is_attached_here(session, binding.connection_epoch);
    broker.cluster.is_standalone()
        || (broker.store.lock(binding.shard).session(binding.session).is_some_and(is_attached_here)
            && (subscriber.session.is_none() || broker.routes.is_current_subscriber(subscriber)))
}

/// Handles the attachment of a connection on any node to its session.
pub(crate) fn on_attached(broker: &Broker, attached: &AttachedSession<'_>) {
    let AttachedSession { shard, session, client_id, incarnation, connection_epoch: epoch, session_present: present } =
        *attached;
    let is_local = incarnation == broker.cluster.incarnation();
    if is_local && !broker.cluster.is_standalone() {
        broker.cluster.pending_attaches.set_outcome(epoch, AttachOutcome::Attached { present });
    }
    let subscriber = broker.routes.subscriber(shard, session).or_else(|| {
        let store = (!is_local).then(|| broker.store.lock(shard))?;
        let session = store.session(session).filter(|session| is_persistent(session))?;
        Some(routes::add_subscriber(broker, shard, session.id(), client_id, session.user()))
    });
    if let Some(subscriber) = subscriber {
        subscriber.set_remote_incarnation((!is_local).then_some(IncarnationId(incarnation)));
        rights::on_login(broker, &subscriber, is_local);
    }
}

/// Handles an attachment, from any node, that the shard has refused.
pub(crate) fn on_attach_refused(broker: &Broker, incarnation: u64, epoch: u64) {
    if incarnation == broker.cluster.incarnation() {
        broker.cluster.pending_attaches.set_outcome(epoch, AttachOutcome::Refused);
    }
}

/// Handles the end of a session's connection to the process `incarnation`.
pub(crate) fn on_detached(broker: &Broker, shard: ShardId, session: SessionId, incarnation: u64) {
    if let Some(subscriber) = broker.routes.subscriber(shard, session)
        && subscriber.remote_incarnation() == Some(IncarnationId(incarnation))
    {
        subscriber.set_remote_incarnation(None);
    }
}

/// Handles a session that was detached because the process `incarnation` was fenced. If that is this process, the
/// client is disconnected at once, because later log entries belong to another connection. The cluster's control group
/// also reports the fence, but possibly later.
pub(crate) fn on_process_fenced(broker: &Broker, client_id: &str, incarnation: u64) {
    if incarnation == broker.cluster.incarnation()
        && let Some(client) = broker.registry.find(client_id)
    {
        client.fence_and_close();
    }
}

/// Closes a client's local connection with this `epoch`, because the client is connecting to another node. Returns once
/// all operations of the connection are applied, including its detach.
pub(crate) async fn evict_client(broker: &Broker, client_id: &str, epoch: u64) {
    if let Some(client) = broker.registry.find(client_id).filter(|client| client.info.connection_epoch == epoch) {
        broker.registry.count_takeover(client_id, broker.limits.load().takeovers_per_minute, broker.clock.tick());
        client.close(CloseReason::TakenOver);
        client.wait_closed().await;
    }
    broker.cluster.deferred_detaches.submit(&broker.store);
    broker.store.wait_idle().await;
}

/// Closes the connections that wait for an acknowledgement that this node cannot send. If `all`, closes every
/// connection.
pub(crate) fn close_connections_awaiting_acks(broker: &Broker, all: bool) {
    if all {
        // This process was fenced, so its pending operations are dropped.
        broker.groups.abandon_dispatch_rounds();
    }
    for client in broker.registry.clients() {
        if all {
            client.fence_and_close();
        } else if client.lock().has_pending_acks() {
            client.close(CloseReason::NoQuorum);
        }
    }
}
