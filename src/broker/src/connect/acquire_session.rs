//! Finds or creates the session of an authenticated client, durably if it may outlive the connection.

use crate::access::{Access, ForeignSession, belongs_to_another};
use crate::cluster::pending_attaches::AttachOutcome;
use crate::connect::authenticate::{Authenticated, reason_of};
use crate::limits::Limits;
use crate::limits::quotas::CountGuard;
use crate::listener::Ingress;
use crate::outbound::event_loop::EventLoop;
use crate::outbound::retained_replay::RetainedReplay;
use crate::outbound::subscriber::{Filters, Subscriber};
use crate::refusal::ConnectError;
use crate::session::takeover::{AttachRequest, IN_USE, MAX_TAKEOVER_TRIES, NO_QUORUM};
use crate::session::{SessionBinding, previous, takeover};
use crate::{Broker, routes, stats};
use nightjar_base::{ClientId, IncarnationId, SessionId, ShardId, Tick};
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{Connect, ReasonCode};
use nightjar_platform::task;
use nightjar_policy::Rights;
use nightjar_policy::internal::Name;
use nightjar_shard::internal::{Login, Op, PasswordEntry, Reason};
use nightjar_shard::{PublicationId, Session, Shard, SubscriptionState, Will};
use nightjar_telemetry::escape;
use nightjar_transport::{Socket, TlsInfo};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// The client has closed its connection while it waited.
pub(super) const LEFT: ConnectError =
    ConnectError::new(ReasonCode::ServerUnavailable, Cause::Other, "the client disconnected before CONNACK");
/// The sync time, in milliseconds, above which a client may time out and reconnect before its CONNACK.
const SLOW_SYNC_MS: u64 = 200;
/// The same for the time that a client has waited.
const LONG_WAIT_MS: u64 = 1_000;
/// How often the connection of a client that waits for the disk is checked.
const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The session that a connection starts with.
pub(crate) struct SessionStart {
    pub(crate) binding: Option<SessionBinding>,
    pub(crate) present: bool,
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) head: u64,
    /// Everything before this in the queue was certainly sent before.
    pub(crate) certainly_sent: u64,
    /// What earlier connections have not completed.
    pub(crate) exchanges: Exchanges,
    /// The QoS 2 messages of the client that are not released, with their digests.
    pub(crate) inbound: Vec<(u16, u64)>,
    /// Those of `inbound` that some shards may lack.
    pub(crate) unconfirmed_ids: Vec<u16>,
    pub(crate) filters: Filters,
    pub(crate) replays: Vec<RetainedReplay>,
}

impl SessionStart {
    /// Where the session's queue is, if it is persistent.
    pub(crate) fn queue(&self) -> Option<(ShardId, SessionId)> {
        self.binding.filter(|binding| binding.queue).map(|binding| (binding.shard, binding.session))
    }
}

/// The messages of a session's queue that its client may have, by sequence.
#[derive(Default)]
pub(crate) struct Exchanges {
    /// Everything before this was in flight when the last connection ended.
    pub(crate) in_flight_before: u64,
    /// Those that it was sent.
    pub(crate) sent: Vec<u64>,
    /// Those that it has received: PUBREL follows.
    pub(crate) received: Vec<u64>,
    /// Those with another packet identifier than follows from their sequence.
    pub(crate) packet_ids: Vec<(u64, u16)>,
}

/// An authenticated client: everything that its connection is made of.
pub(crate) struct AuthenticatedClient {
    pub(crate) socket: Socket,
    pub(crate) ingress: Ingress,
    pub(crate) tls: Option<TlsInfo>,
    pub(crate) event_loop: Arc<EventLoop>,
    pub(crate) connect: Box<Connect>,
    pub(crate) rest: Vec<u8>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) access: Arc<Access>,
    pub(crate) authenticated: Authenticated,
    /// Whether its CONNECT had an empty client ID.
    pub(crate) needs_assigned_id: bool,
    /// What its session stores about this login.
    pub(crate) login: Login,
    /// When it was authenticated.
    pub(crate) since: Tick,
}

impl AuthenticatedClient {
    /// Whether it has closed its connection to a cluster that is slow, and nothing came with its CONNECT. Its next attempts wait
    /// behind this one, which would cost them several commits, and a will.
    fn has_given_up(&self, broker: &Broker) -> bool {
        let is_slow = || {
            broker.store.recent_sync_millis() >= SLOW_SYNC_MS || broker.clock.tick().since(self.since) >= LONG_WAIT_MS
        };
        !broker.cluster.is_standalone() && is_slow() && self.rest.is_empty() && self.socket.has_ended()
    }

    pub(crate) fn owner(&self) -> Option<&Arc<str>> {
        self.authenticated.identity.owner()
    }
}

/// Finds or makes the session, durably where it may outlive the connection.
pub(super) async fn acquire(
    broker: &Arc<Broker>,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    will: Option<Will>,
) -> Result<SessionStart, ConnectError> {
    for attempt in 0..MAX_TAKEOVER_TRIES {
        let is_optimistic = attempt == 0 && client.connect.clean_start;
        if let Some(taken) = try_session(broker, client, client_id, will.clone(), is_optimistic).await? {
            return Ok(taken);
        }
    }
    Err(IN_USE)
}

/// One attempt of [`acquire`]. Returns `None` to try again: the client has connected elsewhere in
/// between, or the will of its last connection must be published first.
async fn try_session(
    broker: &Arc<Broker>,
    client: &AuthenticatedClient,
    client_id: &ClientId,
    will: Option<Will>,
    is_optimistic: bool,
) -> Result<Option<SessionStart>, ConnectError> {
    let (connect, limits) = (&client.connect, &client.limits);
    let expiry = limits.expiry(connect);
    let shard = broker.store.shard_of(client_id);
    let is_kept = expiry > 0 || will.is_some();
    if !broker.store.is_writable() && (is_kept || broker.store.lock(shard).session_id_by_client(client_id).is_some()) {
        // Submit nothing for it while the disk is full.
        unless_it_leaves(broker, &client.socket, disk_has_room(broker)).await?;
    }
    let may_take = |owner: Option<&str>, holder: Option<IncarnationId>| {
        if client.has_given_up(broker) {
            return Err(LEFT);
        }
        check_login(broker, client)?;
        check_owner(client, owner)?;
        let holder = holder.map(|holder| broker.cluster.node_name(holder).unwrap_or_else(|| "another node".into()));
        holder.map_or(Ok(()), |holder| check_takeover(broker, client, client_id, &holder))
    };
    takeover::take_over(broker, client_id, is_optimistic, may_take).await?;
    let (existing, owner, obstacle) = {
        let store = broker.store.lock(shard);
        let existing = store.session_id_by_client(client_id);
        let owner = existing.and_then(|id| store.session(id)?.user().cloned());
        (existing, owner, existing.and_then(|id| why_not_resumable(store.session(id)?, &client.login)))
    };
    // It may have been made since.
    check_owner(client, owner.as_deref())?;
    let another = belongs_to_another(owner.as_deref(), client.owner().map(|user| &**user));
    if let Some((_, why)) = obstacle.filter(|_| !connect.clean_start && !another) {
        tracing::warn!(client = %escape(client_id), why, "replacing a session; its queued messages become dead letters");
    }
    // A client that may take over another user's client ID never inherits that user's session.
    let clean_start = connect.clean_start || another || obstacle.is_some();
    let resumes = existing.is_some() && !clean_start;
    let mut ops = Vec::new();
    if let Some(session) = existing {
        if !unless_it_leaves(broker, &client.socket, takeover::previous_connection_ended(broker, resumes)).await? {
            return Err(NO_QUORUM);
        }
        if !previous::finish(broker, shard, session, resumes, &mut ops).await {
            return Err(NO_QUORUM);
        }
        if !ops.is_empty() && client.has_given_up(broker) {
            broker.store.submit_ops(&mut ops, None);
            return Err(LEFT);
        }
    }
    let has_ledger = (is_kept || existing.is_some()) && crate::dead_letters::enable(broker, shard, &mut ops);
    // The owner of the old session has not asked for its end.
    if let Some(session) = existing.filter(|_| has_ledger && (another || obstacle.is_some())) {
        let epoch = broker.store.lock(shard).session(session).map(Session::epoch);
        let reason = obstacle.map_or(Reason::SessionReplaced, |(reason, _)| reason);
        ops.push((shard, Op::Retire { session, epoch, reason, now: broker.clock.now() }));
    }
    // In a cluster every connection is attached, so that there is one of each client.
    if broker.cluster.is_standalone() && !is_kept && !resumes {
        if let Some(session) = existing {
            ops.push((shard, Op::End { session }));
            let position = broker.store.submit_ops(&mut ops, None);
            unless_it_leaves(broker, &client.socket, broker.store.wait(position)).await?;
        }
        return Ok(Some(transient(broker, client_id, None)));
    }
    // Before this connection's own window is added to it.
    let in_flight_before = {
        let store = broker.store.lock(shard);
        let session = existing.and_then(|id| store.session(id)).filter(|session| !session.attached());
        session.map_or(0, Session::in_flight_end)
    };
    let epoch = broker.ids.new_connection_epoch();
    let attach = AttachRequest {
        client_id: Arc::clone(client_id),
        user: client.owner().cloned(),
        clean_start,
        expiry,
        epoch,
        will,
        limits: limits.queue,
        takes_foreign: another,
    };
    ops.append(&mut broker.cluster.deferred_detaches.take(shard));
    ops.push((shard, takeover::attach_op(broker, attach)));
    if broker.cluster.has_group_queues() && (expiry > 0 || resumes) {
        let (client_id, window) = (Arc::clone(client_id), limits.window(connect));
        ops.push((shard, Op::SetWindow { client_id, epoch, window }));
    }
    if has_ledger && (is_kept || resumes) {
        ops.push((shard, Op::SetLogin { client_id: Arc::clone(client_id), epoch, login: client.login.clone() }));
    }
    if has_ledger && expiry > 0 && expiry == connect.properties.session_expiry {
        ops.push((shard, Op::SetOwnExpiry { client_id: Arc::clone(client_id), epoch }));
    }
    let expected = broker.cluster.pending_attaches.register(epoch);
    let position = broker.store.submit_ops(&mut ops, None);
    let applied = broker.cluster.is_applied_in_time(broker.store.wait(position));
    let attached = unless_it_leaves(broker, &client.socket, applied).await;
    if attached != Ok(true) {
        takeover::detach_when_attached(broker, client_id, shard, epoch, position);
        return Err(attached.err().unwrap_or(NO_QUORUM));
    }
    let seen = match expected.outcome() {
        AttachOutcome::Refused => return Ok(None),
        AttachOutcome::Attached { present } => Some(present),
        AttachOutcome::Unknown => None,
    };
    let store = broker.store.lock(shard);
    // The client lock protects the session on this node only. Other nodes may have fenced this process in the
    // meantime; its connections are then closed and their wills published. So the client must send CONNECT again:
    // another attachment would have the same will published twice.
    let lost = if seen.is_some() { IN_USE } else { NO_QUORUM };
    let session = store
        .session_by_client(client_id)
        .filter(|session| broker.cluster.is_attached_here(session, epoch))
        .ok_or(lost)?;
    let id = session.id();
    // The log decides: this node's store may have been behind when it was read.
    let present = seen.unwrap_or(existing == Some(id));
    let binding = SessionBinding { shard, session: id, epoch, queue: expiry > 0 || present };
    if !binding.queue {
        // Its row exists for its will, and to be found; everything else ends with the connection.
        return Ok(Some(transient(broker, client_id, Some(binding))));
    }
    let subscriptions = || session.subscriptions();
    let subscriber = routes::add_subscriber(broker, shard, id, client_id, client.owner());
    // Another node may have sent some of its queue.
    subscriber.record_first_unsent(session.first_unsent());
    let start = SessionStart {
        present,
        subscriber,
        head: session.first_unfinished(),
        certainly_sent: session.certainly_sent(),
        exchanges: Exchanges {
            in_flight_before,
            sent: session.in_flight().collect(),
            received: session.received().collect(),
            packet_ids: session.packet_ids().collect(),
        },
        inbound: session.inbound().iter().copied().zip(session.inbound_digests().iter().copied()).collect(),
        unconfirmed_ids: unconfirmed_ids(&store, session),
        filters: subscriptions().map(|(filter, of)| (Arc::clone(filter), of.options)).collect(),
        replays: subscriptions().filter_map(|(filter, of)| resumed(filter, of)).collect(),
        binding: Some(binding),
    };
    drop(store);
    if broker.cluster.has_group_queues() && !start.exchanges.received.is_empty() {
        // These take no place in the window, but the store counts them.
        let received = u16::try_from(start.exchanges.received.len()).unwrap_or(u16::MAX);
        let window = limits.window(connect).saturating_add(received);
        let op = Op::SetWindow { client_id: Arc::clone(client_id), epoch, window };
        broker.store.submit_ops(&mut vec![(shard, op)], None);
    }
    Ok(Some(start))
}

/// Why a session would not work for this login, or is not meant for it.
fn why_not_resumable(session: &Session, new: &Login) -> Option<(Reason, &'static str)> {
    const MOVED: (Reason, &str) = (Reason::SessionReplaced, "the client's mount point has changed");
    let Some(old) = session.login() else {
        // An older release has not stored the mount point.
        let prefix = new.mount_point.as_deref()?;
        return session
            .subscriptions()
            .any(|(filter, _)| !Name::subscribed(filter).topic().starts_with(prefix))
            .then_some(MOVED);
    };
    match (old.password_entry, new.password_entry) {
        (Some(PasswordEntry::Removed(removed)), used) if used != Some(PasswordEntry::Used(removed)) => Some((
            Reason::UserRemoved,
            "its user was removed from the password file, and the name now has other credentials",
        )),
        _ => (old.mount_point != new.mount_point).then_some(MOVED),
    }
}

/// Refuses a client whose login was withdrawn after it was checked, or before by a node that was behind. A node with a
/// lease knows every change of users that was answered.
pub(super) fn check_login(broker: &Broker, client: &AuthenticatedClient) -> Result<(), ConnectError> {
    let access = broker.access.load();
    if Arc::ptr_eq(&access, &client.access) && !broker.dynsec.directory.has_been_on() {
        return Ok(());
    }
    let AuthenticatedClient { authenticated, connect, ingress, .. } = client;
    access.recheck_login(&authenticated.identity, &connect.client_id, ingress).map_err(|denied| {
        stats::add(|s| &s.refused_credentials, 1);
        ConnectError::new(
            reason_of(&denied, connect.version),
            Cause::Credentials,
            "the credentials were revoked during the login",
        )
    })
}

/// Refuses a client whose client identifier has a session of another user, unless such sessions end
/// (`auth.foreign_session`).
pub(super) fn check_owner(client: &AuthenticatedClient, owner: Option<&str>) -> Result<(), ConnectError> {
    let is_foreign = belongs_to_another(owner, client.owner().map(|user| &**user));
    if !is_foreign || client.access.other_user == ForeignSession::End {
        return Ok(());
    }
    stats::add(|s| &s.refused_owner, 1);
    let message = "the client ID belongs to another user (auth.foreign_session)";
    Err(ConnectError::new(ReasonCode::NotAuthorized, Cause::ForeignSession, message))
}

/// Refuses a client that takes over a connection, the one at `connected`, if that happens to its client identifier
/// again and again.
pub(super) fn check_takeover(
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

/// Waits until the disk takes something again.
async fn disk_has_room(broker: &Broker) {
    while !broker.store.is_writable() {
        task::sleep(FULL_DISK_POLL_INTERVAL).await;
    }
}

/// Waits for `done`, unless the client leaves while the disk is full: then its place is free for others.
pub(super) async fn unless_it_leaves<T>(
    broker: &Broker,
    socket: &Socket,
    done: impl Future<Output = T>,
) -> Result<T, ConnectError> {
    let left = async {
        // It does not count against the limit on half-open connections.
        let mut waits = None;
        while broker.store.is_writable() || !socket.has_ended() {
            waits = (!broker.store.is_writable())
                .then(|| waits.take().unwrap_or_else(|| CountGuard::new(&broker.counts.waiting_for_disk)));
            task::sleep(FULL_DISK_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        done = done => Ok(done),
        () = left => Err(LEFT),
    }
}

/// The QoS 2 messages that an earlier connection of the session brought in a cluster, so that some shards may lack
/// them. A standalone node applies each as a whole and records no publication.
fn unconfirmed_ids(shard: &Shard, session: &Session) -> Vec<u16> {
    let place = (shard.id(), session.id());
    let noted = |id: &&u16| shard.has_publication(PublicationId { session: place, number: u64::from(**id) });
    session.inbound().iter().filter(noted).copied().collect()
}

fn transient(broker: &Broker, client_id: &ClientId, binding: Option<SessionBinding>) -> SessionStart {
    SessionStart {
        binding,
        present: false,
        subscriber: Arc::new(Subscriber::new(
            broker.ids.new_id(),
            Arc::clone(client_id),
            None,
            None,
            Rights::open(),
            None,
        )),
        head: 1,
        certainly_sent: 0,
        exchanges: Exchanges::default(),
        inbound: Vec::new(),
        unconfirmed_ids: Vec::new(),
        filters: Filters::default(),
        replays: Vec::new(),
    }
}

/// The replay of a subscription that an earlier connection did not finish.
fn resumed(filter: &Arc<str>, subscribed: &SubscriptionState) -> Option<RetainedReplay> {
    let after = subscribed.replay.as_ref()?.after().map(Arc::from);
    Some(RetainedReplay::resume(Arc::clone(filter), subscribed.options, after, subscribed.replay_requested_at))
}
