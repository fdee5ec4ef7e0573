//! Finds or creates the session of an authenticated client. A session that may outlive the connection is made durable.

use crate::Broker;
use crate::access::rules::{Access, ForeignSession, belongs_to_another};
use crate::core::cluster::pending_attaches::AttachOutcome;
use crate::core::connect::authenticate::{AuthenticationResult, denial_reason_code};
use crate::core::limits::Limits;
use crate::core::limits::quotas::CountGuard;
use crate::core::listener::ConnectionIngress;
use crate::core::outbound::event_loop::EventLoop;
use crate::core::outbound::retained_replay::RetainedReplay;
use crate::core::outbound::subscriber::{Subscriber, SubscriptionsByFilter};
use crate::core::refusal::{CLIENT_DISCONNECTED, ConnectError};
use crate::core::session::takeover::{AttachRequest, CLIENT_ID_IN_USE, MAX_TAKEOVER_TRIES, NO_QUORUM};
use crate::core::session::{SessionBinding, previous, takeover};
use crate::core::{routes, stats};
use nightjar_base::{ClientId, IncarnationId, QueueId, SessionId, ShardId, Tick};
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{Connect, ReasonCode};
use nightjar_platform::task;
use nightjar_policy::{Name, Rights};
use nightjar_shard::{Login, Op, PasswordEntry, PublicationId, Reason, Session, Shard, SubscriptionState, Will};
use nightjar_telemetry::escape;
use nightjar_transport::{Socket, TlsInfo};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// If a recent disk sync took this many milliseconds, a client may time out and reconnect before its CONNACK.
const SLOW_SYNC_MS: u64 = 200;
/// A client that has waited this many milliseconds for its CONNACK may have timed out and reconnected.
const LONG_WAIT_MS: u64 = 1_000;
/// How often to check whether a client that waits for disk space has disconnected.
const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The session that a connection starts with.
pub(crate) struct SessionStart {
    pub(crate) session_binding: Option<SessionBinding>,
    pub(crate) session_present: bool,
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) queue_head_sequence: u64,
    /// All queued messages before this sequence number were certainly sent to an earlier connection.
    pub(crate) certainly_sent_before: u64,
    /// The QoS exchanges that earlier connections left incomplete.
    pub(crate) incomplete_exchanges: IncompleteExchanges,
    /// The packet identifiers and digests of the client's QoS 2 messages that await PUBREL.
    pub(crate) inbound_awaiting_pubrel: Vec<(u16, u64)>,
    /// The packet identifiers in `inbound_awaiting_pubrel` whose messages may not have reached every shard.
    pub(crate) unconfirmed_packet_ids: Vec<u16>,
    pub(crate) filters: SubscriptionsByFilter,
    pub(crate) retained_replays: Vec<RetainedReplay>,
}

impl SessionStart {
    /// The shard and ID of the session's queue, if the session is persistent.
    pub(crate) fn stored_queue_id(&self) -> Option<(ShardId, SessionId)> {
        self.session_binding.filter(|binding| binding.has_stored_queue).map(|binding| (binding.shard, binding.session))
    }
}

/// The queued messages that the client may already have received, by sequence number.
#[derive(Default)]
pub(crate) struct IncompleteExchanges {
    /// The messages before this sequence number were in flight when the last connection ended.
    pub(crate) in_flight_before: u64,
    /// The sequence numbers of the messages that were sent to the client.
    pub(crate) sent_sequences: Vec<u64>,
    /// The sequence numbers of the messages for which the client has sent PUBREC. The broker must send PUBREL for them.
    pub(crate) pubrec_received_sequences: Vec<u64>,
    /// The sequence number and packet identifier of each message whose identifier is not derived from its sequence
    /// number.
    pub(crate) packet_ids_by_sequence: Vec<(u64, u16)>,
}

/// An authenticated client, with everything that is needed to create its connection.
pub(crate) struct AuthenticatedClient {
    pub(crate) socket: Socket,
    pub(crate) ingress: ConnectionIngress,
    pub(crate) tls: Option<TlsInfo>,
    pub(crate) event_loop: Arc<EventLoop>,
    pub(crate) connect: Box<Connect>,
    pub(crate) bytes_after_connect: Vec<u8>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) access: Arc<Access>,
    pub(crate) authentication: AuthenticationResult,
    /// Whether the CONNECT had an empty client ID.
    pub(crate) needs_assigned_id: bool,
    /// The login data to store in the session.
    pub(crate) login: Login,
    /// When the client was authenticated.
    pub(crate) authenticated_at: Tick,
}

impl AuthenticatedClient {
    /// Whether the client has closed its socket while the cluster is slow, without sending anything after CONNECT.
    /// Completing such a CONNECT would delay the client's next attempt by several commits, and publish the client's
    /// will.
    fn has_abandoned_connect(&self, broker: &Broker) -> bool {
        let is_slow = || {
            broker.store.recent_sync_millis() >= SLOW_SYNC_MS
                || broker.clock.tick().since(self.authenticated_at) >= LONG_WAIT_MS
        };
        !broker.cluster.is_standalone() && is_slow() && self.bytes_after_connect.is_empty() && self.socket.has_ended()
    }

    pub(crate) fn session_owner_name(&self) -> Option<&Arc<str>> {
        self.authentication.identity.owner()
    }
}

/// Finds or creates the client's session. A session that may outlive the connection is made durable.
pub(super) async fn find_or_create_session(
    broker: &Arc<Broker>,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    will: Option<Will>,
) -> Result<SessionStart, ConnectError> {
    for attempt in 0..MAX_TAKEOVER_TRIES {
        let is_optimistic = attempt == 0 && client.connect.clean_start;
        if let Some(start) = try_acquire_session(broker, client, client_id, will.clone(), is_optimistic).await? {
            return Ok(start);
        }
    }
    Err(CLIENT_ID_IN_USE)
}

/// Makes one attempt to find or create the client's session. Returns `None` if the caller must try again, because the
/// client has connected elsewhere meanwhile, or because the will of its last connection must be published first.
async fn try_acquire_session(
    broker: &Arc<Broker>,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    will: Option<Will>,
    is_optimistic: bool,
) -> Result<Option<SessionStart>, ConnectError> {
    let connect = &client.connect;
    let limits = &client.limits;
    let expiry = limits.session_expiry_for(connect);
    let shard = broker.store.shard_of(client_id);
    let must_store = expiry > 0 || will.is_some();
    if !broker.store.is_writable() && (must_store || broker.store.lock(shard).session_id_by_client(client_id).is_some())
    {
        // Submit nothing for this client while the disk is full.
        wait_unless_disconnected(broker, &client.socket, wait_for_disk_space(broker)).await?;
    }
    take_over_from_other_nodes(broker, client, client_id, is_optimistic).await?;
    let (existing, owner, resume_blocker) = {
        let store = broker.store.lock(shard);
        let existing = store.session_id_by_client(client_id);
        let owner = existing.and_then(|id| store.session(id)?.user().cloned());
        (existing, owner, existing.and_then(|id| why_not_resumable(store.session(id)?, &client.login)))
    };
    // Check the owner again, because another user may have created the session since the takeover.
    check_session_owner(client, owner.as_deref())?;
    let is_foreign = belongs_to_another(owner.as_deref(), client.session_owner_name().map(|user| &**user));
    if let Some((_, why)) = resume_blocker.filter(|_| !connect.clean_start && !is_foreign) {
        tracing::warn!(client = %escape(client_id), why, "replacing a session; its queued messages become dead letters");
    }
    // A client that may take over another user's client ID never inherits that user's session.
    let clean_start = connect.clean_start || is_foreign || resume_blocker.is_some();
    let resumes = existing.is_some() && !clean_start;
    let mut ops = Vec::new();
    if let Some(session) = existing {
        ops = finish_previous_connection(broker, client, (shard, session), resumes).await?;
    }
    // The old session's owner did not ask to end it, so its messages become dead letters.
    if let Some(session) = existing.filter(|_| is_foreign || resume_blocker.is_some()) {
        let epoch = broker.store.lock(shard).session(session).map(Session::epoch);
        let reason = resume_blocker.map_or(Reason::SessionReplaced, |(reason, _)| reason);
        ops.push((shard, Op::Retire { session, epoch, reason, now: broker.clock.now() }));
    }
    if connect.clean_start && !is_foreign && resume_blocker.is_none() {
        log_erased_backlog(broker, shard, client_id);
    }
    // In a cluster, even transient sessions are attached, to ensure one connection per client ID.
    if broker.cluster.is_standalone() && !must_store && !resumes {
        if let Some(session) = existing {
            ops.push((shard, Op::End { session }));
            let position = broker.store.submit(&mut ops, None);
            #[expect(clippy::disallowed_methods, reason = "a standalone node is never fenced")]
            wait_unless_disconnected(broker, &client.socket, broker.store.wait(position)).await?;
        }
        return Ok(Some(new_transient_session(broker, client_id, None)));
    }
    // Read the previous connection's in-flight range now, before the new connection's send window extends it.
    let in_flight_before = {
        let store = broker.store.lock(shard);
        let session = existing.and_then(|id| store.session(id)).filter(|session| !session.attached());
        session.map_or(0, Session::in_flight_end)
    };
    let epoch = broker.ids.new_connection_epoch();
    let attach = AttachRequest {
        client_id: Arc::clone(client_id),
        user: client.session_owner_name().cloned(),
        clean_start,
        session_expiry_seconds: expiry,
        connection_epoch: epoch,
        will,
        limits: limits.queue,
        may_take_foreign_session: is_foreign,
    };
    ops.append(&mut broker.cluster.deferred_detaches.take_for_shard(shard));
    ops.push((shard, takeover::build_attach_op(broker, attach)));
    if expiry > 0 || resumes {
        let client_id = Arc::clone(client_id);
        let window = limits.send_window_for(connect);
        ops.push((shard, Op::SetWindow { client_id, epoch, window }));
    }
    if must_store || resumes {
        ops.push((shard, Op::SetLogin { client_id: Arc::clone(client_id), epoch, login: client.login.clone() }));
    }
    if expiry > 0 && expiry == connect.properties.session_expiry {
        ops.push((shard, Op::SetOwnExpiry { client_id: Arc::clone(client_id), epoch }));
    }
    let attach_guard = broker.cluster.pending_attaches.register(epoch);
    let position = broker.store.submit(&mut ops, None);
    #[expect(clippy::disallowed_methods, reason = "the outcome is read from the shard")]
    let applied = broker.cluster.wait_until_applied_or_timeout(broker.store.wait(position));
    let attached = wait_unless_disconnected(broker, &client.socket, applied).await;
    if attached != Ok(true) {
        takeover::detach_when_attached(broker, client_id, shard, epoch, position);
        return Err(attached.err().unwrap_or(NO_QUORUM));
    }
    let applied_present = match attach_guard.outcome() {
        AttachOutcome::Refused => return Ok(None),
        AttachOutcome::Attached { present } => Some(present),
        AttachOutcome::Unknown => None,
    };
    let attachment = Attachment { shard, epoch, existing, applied_present, in_flight_before };
    read_attached_session(broker, client, client_id, attachment).map(Some)
}

/// Logs the size of the backlog that a clean start is about to erase. Another program may have used the client ID by
/// mistake.
fn log_erased_backlog(broker: &Broker, shard: ShardId, client_id: &ClientId) {
    let size = |session: &Session| (session.queued(), session.queued_bytes());
    let backlog = broker.store.lock(shard).session_by_client(client_id).map(size);
    if let Some((messages @ 1.., bytes)) = backlog {
        tracing::warn!(client = %escape(client_id), messages, bytes, "a clean start erases queued messages");
    }
}

/// Closes the client's connection on another node, if the client may take over its session.
async fn take_over_from_other_nodes(
    broker: &Broker,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    is_optimistic: bool,
) -> Result<(), ConnectError> {
    let may_take = |owner: Option<&str>, holder: Option<IncarnationId>| {
        if client.has_abandoned_connect(broker) {
            return Err(CLIENT_DISCONNECTED);
        }
        check_login_still_valid(broker, client)?;
        check_session_owner(client, owner)?;
        let holder = holder.map(|holder| broker.cluster.node_name(holder).unwrap_or_else(|| "another node".into()));
        holder.map_or(Ok(()), |holder| check_takeover_rate(broker, client, client_id, &holder))
    };
    takeover::take_over_remote_session(broker, client_id, is_optimistic, may_take).await
}

/// Waits for the session's previous connection, and returns the operations that clean up after it.
async fn finish_previous_connection(
    broker: &Broker,
    client: &AuthenticatedClient,
    (shard, session): QueueId,
    resumes: bool,
) -> Result<Vec<(ShardId, Op)>, ConnectError> {
    let mut ops = Vec::new();
    if !wait_unless_disconnected(broker, &client.socket, takeover::wait_for_previous_connection(broker, resumes))
        .await?
    {
        return Err(NO_QUORUM);
    }
    if !previous::clean_up_previous_connection(broker, shard, session, resumes, &mut ops).await {
        return Err(NO_QUORUM);
    }
    if !ops.is_empty() && client.has_abandoned_connect(broker) {
        broker.store.submit(&mut ops, None);
        return Err(CLIENT_DISCONNECTED);
    }
    Ok(ops)
}

/// An attachment to a session that the shard has not refused.
struct Attachment {
    shard: ShardId,
    epoch: u64,
    /// The client's session before the attachment, as far as this node knew.
    existing: Option<SessionId>,
    /// Whether the shard resumed a session. `None` if this node has not seen the outcome.
    applied_present: Option<bool>,
    in_flight_before: u64,
}

/// Reads the state with which the connection starts. Fails if the connection no longer owns the session.
fn read_attached_session(
    broker: &Broker,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    Attachment { shard, epoch, existing, applied_present, in_flight_before }: Attachment,
) -> Result<SessionStart, ConnectError> {
    let AuthenticatedClient { connect, limits, .. } = client;
    let store = broker.store.lock(shard);
    // The client lock protects the session on this node only. Other nodes may have fenced this process meanwhile, which
    // closes its connections and publishes their wills. The client must then send CONNECT again, because another
    // attachment would publish the same will twice.
    let refusal = if applied_present.is_some() { CLIENT_ID_IN_USE } else { NO_QUORUM };
    let session = store
        .session_by_client(client_id)
        .filter(|session| broker.cluster.is_attached_here(session, epoch))
        .ok_or(refusal)?;
    let id = session.id();
    // Prefer the applied outcome, because this node's store may have been stale when `existing` was read.
    let present = applied_present.unwrap_or(existing == Some(id));
    let binding = SessionBinding {
        shard,
        session: id,
        connection_epoch: epoch,
        has_stored_queue: limits.session_expiry_for(connect) > 0 || present,
    };
    if !binding.has_stored_queue {
        // The session is stored only for its will and for takeovers. All other state ends with the connection.
        return Ok(new_transient_session(broker, client_id, Some(binding)));
    }
    let subscriptions = || session.subscriptions();
    let subscriber = routes::add_subscriber(broker, shard, id, client_id, client.session_owner_name());
    // Another node may already have sent part of the session's queue to the client.
    subscriber.record_first_unsent(session.first_unsent());
    let start = SessionStart {
        session_present: present,
        subscriber,
        queue_head_sequence: session.first_unfinished(),
        certainly_sent_before: session.certainly_sent(),
        incomplete_exchanges: IncompleteExchanges {
            in_flight_before,
            sent_sequences: session.in_flight().collect(),
            pubrec_received_sequences: session.received().collect(),
            packet_ids_by_sequence: session.packet_ids().collect(),
        },
        inbound_awaiting_pubrel: session
            .inbound()
            .iter()
            .copied()
            .zip(session.inbound_digests().iter().copied())
            .collect(),
        unconfirmed_packet_ids: unconfirmed_packet_ids(&store, session),
        filters: subscriptions().map(|(filter, state)| (Arc::clone(filter), state.options)).collect(),
        retained_replays: subscriptions().filter_map(|(filter, state)| resume_retained_replay(filter, state)).collect(),
        session_binding: Some(binding),
    };
    drop(store);
    if !start.incomplete_exchanges.pubrec_received_sequences.is_empty() {
        // Messages that await PUBCOMP use no slot in the send window, but the store counts them as in flight.
        let received = u16::try_from(start.incomplete_exchanges.pubrec_received_sequences.len()).unwrap_or(u16::MAX);
        let window = limits.send_window_for(connect).saturating_add(received);
        let op = Op::SetWindow { client_id: Arc::clone(client_id), epoch, window };
        broker.store.submit(&mut vec![(shard, op)], None);
    }
    Ok(start)
}

/// Returns the reason why the new login cannot or must not resume the session, or `None` if it may.
fn why_not_resumable(session: &Session, new: &Login) -> Option<(Reason, &'static str)> {
    const MOUNT_POINT_CHANGED: (Reason, &str) = (Reason::SessionReplaced, "the client's mount point has changed");
    let Some(old) = session.login() else {
        // The mount point is unknown if an older release stored the session.
        let prefix = new.mount_point.as_deref()?;
        return session
            .subscriptions()
            .any(|(filter, _)| !Name::subscribed(filter).topic().starts_with(prefix))
            .then_some(MOUNT_POINT_CHANGED);
    };
    match (old.password_entry, new.password_entry) {
        (Some(PasswordEntry::Removed(removed)), used) if used != Some(PasswordEntry::Used(removed)) => Some((
            Reason::UserRemoved,
            "its user was removed from the password file, and the name now has other credentials",
        )),
        _ => (old.mount_point != new.mount_point).then_some(MOUNT_POINT_CHANGED),
    }
}

/// Refuses a client whose credentials were revoked after authentication, or were accepted only because this node's user
/// data was stale. A node with a lease knows every acknowledged change of users.
pub(super) fn check_login_still_valid(broker: &Broker, client: &AuthenticatedClient) -> Result<(), ConnectError> {
    let access = broker.access.load();
    if Arc::ptr_eq(&access, &client.access) && !broker.dynsec.directory.has_been_on() {
        return Ok(());
    }
    let AuthenticatedClient { authentication: authenticated, connect, ingress, .. } = client;
    access.recheck_login(&authenticated.identity, &connect.client_id, ingress).map_err(|denied| {
        stats::add(|s| &s.refused_credentials, 1);
        ConnectError::new(
            denial_reason_code(&denied, connect.version),
            Cause::Credentials,
            "the credentials were revoked during the login",
        )
    })
}

/// Refuses a client if the session with its client ID belongs to another user, unless `auth.foreign_session` allows
/// ending that session.
pub(super) fn check_session_owner(client: &AuthenticatedClient, owner: Option<&str>) -> Result<(), ConnectError> {
    let is_foreign = belongs_to_another(owner, client.session_owner_name().map(|user| &**user));
    if !is_foreign || client.access.other_user == ForeignSession::End {
        return Ok(());
    }
    stats::add(|s| &s.refused_owner, 1);
    let message = "the client ID belongs to another user (auth.foreign_session)";
    Err(ConnectError::new(ReasonCode::NotAuthorized, Cause::ForeignSession, message))
}

/// Refuses a takeover if the client ID is taken over too often. `connected` describes the existing connection for the
/// log.
pub(super) fn check_takeover_rate(
    broker: &Broker,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    connected: &dyn Display,
) -> Result<(), ConnectError> {
    if broker.registry.count_takeover(client_id, broker.limits.load().takeovers_per_minute, broker.clock.tick()) {
        return Ok(());
    }
    stats::add(|s| &s.refused_takeover, 1);
    tracing::warn!(
        client = %escape(client_id), address = %client.ingress.client_address, %connected,
        "two clients use the same client ID: further takeovers are temporarily refused"
    );
    Err(ConnectError::new(ReasonCode::ServerBusy, Cause::DuplicateClientId, "the client ID was taken over too often"))
}

/// Waits until the store is writable again.
async fn wait_for_disk_space(broker: &Broker) {
    while !broker.store.is_writable() {
        task::sleep(FULL_DISK_POLL_INTERVAL).await;
    }
}

/// Waits for `done`. Fails if the client disconnects while the disk is full, which frees its connection slot.
pub(super) async fn wait_unless_disconnected<T>(
    broker: &Broker,
    socket: &Socket,
    done: impl Future<Output = T>,
) -> Result<T, ConnectError> {
    let disconnected = async {
        // While it waits for the disk, the client does not count against the limit on half-open connections.
        let mut waiting_guard = None;
        while broker.store.is_writable() || !socket.has_ended() {
            waiting_guard = (!broker.store.is_writable()).then(|| {
                waiting_guard.take().unwrap_or_else(|| CountGuard::new(&broker.connection_counts.waiting_for_disk))
            });
            task::sleep(FULL_DISK_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        done = done => Ok(done),
        () = disconnected => Err(CLIENT_DISCONNECTED),
    }
}

/// The packet identifiers of the QoS 2 messages that an earlier connection published in a cluster, and that some shards
/// may lack. Messages published on a standalone node are never included, because it applies each message atomically.
fn unconfirmed_packet_ids(shard: &Shard, session: &Session) -> Vec<u16> {
    let session_key = (shard.id(), session.id());
    let is_recorded =
        |id: &&u16| shard.has_publication(PublicationId { session: session_key, number: u64::from(**id) });
    session.inbound().iter().filter(is_recorded).copied().collect()
}

fn new_transient_session(broker: &Broker, client_id: &ClientId, binding: Option<SessionBinding>) -> SessionStart {
    SessionStart {
        session_binding: binding,
        session_present: false,
        subscriber: Arc::new(Subscriber::new(
            broker.ids.new_id(),
            Arc::clone(client_id),
            None,
            None,
            Rights::open(),
            None,
        )),
        queue_head_sequence: 1,
        certainly_sent_before: 0,
        incomplete_exchanges: IncompleteExchanges::default(),
        inbound_awaiting_pubrel: Vec::new(),
        unconfirmed_packet_ids: Vec::new(),
        filters: SubscriptionsByFilter::default(),
        retained_replays: Vec::new(),
    }
}

/// Resumes a retained-message replay that an earlier connection did not finish.
fn resume_retained_replay(filter: &Arc<str>, subscribed: &SubscriptionState) -> Option<RetainedReplay> {
    let after = subscribed.replay.as_ref()?.after().map(Arc::from);
    Some(RetainedReplay::resume(Arc::clone(filter), subscribed.options, after, subscribed.replay_requested_at))
}
