//! CONNECT: binding a connection to its session.
//!
//! ```text
//!  lock the client id -> close the old connection -> Attach durable -> CONNACK -> queue resumes
//! ```
//! A transient session without a will stores nothing, so it waits for nothing.

use crate::connect::acquire_session::{AuthenticatedClient, FOREIGN_SESSION, SessionStart};
use crate::connect::handshake::ConnectRequest;
use crate::connect::negotiate::generated_id;
use crate::connect::places::{AddressPlace, Places};
use crate::connect::{acquire_session, authenticate, handshake, places};
use crate::connection::Connection;
use crate::connection::queued_jobs::QueuedJobs;
use crate::connection::reauthentication::Reauthentication;
use crate::connection::unfinished::UnfinishedPacket;
use crate::deliver::backlog;
use crate::limits::quotas::{Throttle, UserQuota};
use crate::listener::{Arrival, Ingress};
use crate::loops::{BRIDGE_PROPERTY, CLOCK_PROPERTY, connects_as_bridge, is_nightjar};
use crate::outbound::client::{ClientHandle, CloseReason, ConnectionInfo};
use crate::outbound::flush::FlushInbox;
use crate::outbound::retained_replay::RetainedReplay;
use crate::refusal::{ConnectError, ConnectRefused, client_maximum, send_connack};
use crate::registry::ClientLock;
use crate::routes::route::RouteCache;
use crate::session::takeover::NO_QUORUM;
use crate::session::wills::interval_as_expiry;
use crate::session::{SessionBinding, takeover};
use crate::{Broker, drain, groups, ids, rights, stats, trace};
use nightjar_auth::shown_user;
use nightjar_base::ClientId;
use nightjar_flow::{Inbound, Liveness, Outbound};
use nightjar_mqtt::topic::is_shared;
use nightjar_mqtt::{ConnAck, Connect, Message, Packet, PacketType, ReasonCode, Version, encode};
use nightjar_policy::{Rights, is_bridge};
use nightjar_shard::Will;
use nightjar_telemetry::escape;
use nightjar_transport::{Socket, TlsInfo};
use std::sync::{Arc, Weak};

/// Takes a connection from its CONNECT to the point where packets can flow.
pub(crate) async fn attach(
    broker: &Arc<Broker>,
    socket: Socket,
    ingress: Ingress,
    tls: Option<TlsInfo>,
    inbox: &Arc<FlushInbox>,
    mut request: ConnectRequest,
    arrival: (Arrival, AddressPlace),
) -> Result<(Connection, Places), ConnectRefused> {
    if let Some(why) = drain::why_elsewhere(broker).filter(|_| !ingress.listener.settings().bridge) {
        return Err(broker.drain.refuse_for_another(&socket, &request.connect, why).await);
    }
    let (limits, access) = (ingress.listener.limits(), broker.access.load_full());
    let checked = handshake::check_connect(broker, &request.connect, &limits);
    let reserved = is_bridge(&request.connect.client_id) && !ingress.listener.settings().bridge;
    let checked = match reserved {
        true => Err(ConnectError::new(
            ReasonCode::ClientIdentifierNotValid,
            "client ids that begin so are those of bridges",
        )),
        false => checked,
    };
    let checked = match checked {
        Ok(()) => has_newest_users(broker).await,
        refused => refused,
    };
    if let Err(refused) = checked {
        return Err(refuse(&socket, &request.connect, refused).await);
    }
    let authenticated = authenticate::client(broker, &access, &socket, &ingress, tls.as_ref(), &mut request).await?;
    let ConnectRequest { connect, rest } = request;
    socket.allow_frames(limits.max_packet);
    let client = AuthenticatedClient {
        socket,
        ingress,
        tls,
        inbox: Arc::clone(inbox),
        connect,
        rest,
        limits,
        access,
        authenticated,
    };
    start_session(broker, client, arrival).await
}

/// Binds an authenticated client to its session.
async fn start_session(
    broker: &Arc<Broker>,
    client: AuthenticatedClient,
    arrival: (Arrival, AddressPlace),
) -> Result<(Connection, Places), ConnectRefused> {
    let connect = &client.connect;
    let assigned = connect.client_id.is_empty();
    let client_id: ClientId = if assigned { generated_id().into() } else { Arc::from(connect.client_id.as_str()) };
    let listener = &client.ingress.listener.name;
    let rights = client.access.rights_at(listener, &client_id, &client.authenticated.identity);
    if let Some(will) = connect.will.as_ref().filter(|_| client.access.refuses_wills() && !rights.has_roles())
        && !rights.publish(&will.topic, will.qos, will.retain)
    {
        stats::add(|s| &s.denied_publish, 1);
        let refused = ConnectError::new(ReasonCode::NotAuthorized, "a will that it may not publish");
        return Err(refuse(&client.socket, connect, refused).await);
    }
    let client_lock = match acquire_session::unless_it_leaves(
        broker,
        &client.socket,
        broker.registry.lock_client(&client_id),
    )
    .await
    {
        Ok(client_lock) => client_lock,
        Err(refused) => return Err(refuse(&client.socket, connect, refused).await),
    };
    let allowed = has_newest_users(broker).await.and_then(|()| acquire_session::check_login(broker, &client));
    let old = client_lock.current();
    let allowed = allowed.and_then(|()| may_take_over_here(broker, old.as_deref(), &client_id, &client));
    let (places, user_quota) = match allowed.and_then(|()| places::take(broker, arrival, &client, old.as_deref())) {
        Ok(start) => start,
        Err(refused) => return Err(refuse(&client.socket, connect, refused).await),
    };
    if let Some(old) = old {
        old.close(CloseReason::TakenOver);
        old.wait_closed().await;
    }
    if broker.drain.is_stopping() {
        let refused = ConnectError::new(ReasonCode::ServerUnavailable, "the broker stops");
        return Err(refuse(&client.socket, connect, refused).await);
    }
    // Where roles decide, the client is let in all the same, as by mosquitto, and its will is never published.
    let will = connect.will.as_ref();
    let will = will.filter(|will| !rights.has_roles() || rights.publish(&will.topic, will.qos, will.retain));
    let will = will.map(|will| will_of(will));
    let start = match acquire_session::acquire(broker, &client, &client_id, will.clone()).await {
        Ok(start) => start,
        Err(refused) => return Err(refuse(&client.socket, connect, refused).await),
    };
    Ok((new_connection(broker, client, &client_lock, rights, will, start, user_quota), places))
}

/// Waits until this node knows every change of users that was answered: it does while it has a lease.
async fn has_newest_users(broker: &Broker) -> Result<(), ConnectError> {
    let is_behind = broker.dynsec.directory.has_been_on() && !broker.cluster.has_lease_soon().await;
    if is_behind { Err(NO_QUORUM) } else { Ok(()) }
}

/// Checks that the client may take what this node has of its client identifier: the connection here, which it would
/// end, and on a standalone node the session. In a cluster this node may be behind, so there the session is checked
/// when the newest state is known, by [`take_over`](crate::session::takeover::take_over).
fn may_take_over_here(
    broker: &Broker,
    connected: Option<&ClientHandle>,
    client_id: &ClientId,
    client: &AuthenticatedClient,
) -> Result<(), ConnectError> {
    if broker.cluster.is_standalone() {
        let store = broker.store.lock(broker.store.shard_of(client_id));
        let owner = store.session_by_client(client_id).and_then(|session| session.user().cloned());
        drop(store);
        acquire_session::check_owner(client, owner.as_deref())?;
    }
    let Some(connected) = connected else { return Ok(()) };
    acquire_session::check_owner(client, connected.info.identity.owner().map(|owner| &**owner))?;
    acquire_session::check_takeover(broker, client, client_id, &connected.info.ingress.client_address)
}

/// The will as it is stored.
fn will_of(will: &nightjar_mqtt::Will) -> Will {
    let mut message = Message::new(&will.topic, &will.properties, &will.payload);
    message.qos = will.qos;
    message.retain = will.retain;
    // [MQTT-3.3.2-6]: the will's expiry interval counts from its publication, see `leave`.
    message.expires = will.message_expiry.map(interval_as_expiry);
    Will { message: Arc::new(message), delay: will.delay }
}

/// Creates the connection and sends CONNACK; the session's messages follow [MQTT-3.2.0-1].
fn new_connection(
    broker: &Arc<Broker>,
    client: AuthenticatedClient,
    client_lock: &ClientLock<'_>,
    rights: Rights,
    will: Option<Will>,
    start: SessionStart,
    user_quota: UserQuota,
) -> Connection {
    let AuthenticatedClient { socket, ingress, tls, inbox, connect, rest, limits, access, authenticated } = client;
    let connect = &*connect;
    let (version, assigned) = (connect.version, connect.client_id.is_empty());
    let session = start.binding.as_ref().filter(|binding| binding.queue).map(|d| (d.shard, d.session));
    let mut out = Outbound::new(limits.window(connect), start.head, start.subscriber.first_unsent());
    start.exchanges.packet_ids.iter().for_each(|(sequence, packet_id)| out.keep(*sequence, *packet_id));
    out.keep_sent(start.exchanges.sent.iter().copied());
    let mut state = limits.sending_state(connect, out, session);
    (state.certainly_sent, state.in_flight_before) = (start.certainly_sent, start.exchanges.in_flight_before);
    state.set_rights(&rights, None);
    start.subscriber.set_owner(&authenticated.identity, rights);
    let connection_id = start.subscriber.id;
    let client_id = Arc::clone(&start.subscriber.client_id);
    // A persistent session's subscriber outlives connections, so each connection gets a number of its own.
    let connection_id = if session.is_some() { broker.ids.new_id() } else { connection_id };
    let keep_alive = limits.keep_alive(connect);
    let identity = Arc::clone(&authenticated.identity);
    let info = ConnectionInfo {
        ingress,
        tls: tls.map(Box::new),
        identity,
        keep_alive: keep_alive.unwrap_or(connect.keep_alive),
        clean_start: connect.clean_start,
        present: start.present,
        expiry: limits.expiry(connect),
        epoch: start.binding.as_ref().map_or(0, |binding| binding.epoch),
        since: broker.clock.now(),
    };
    let client = Arc::new_cyclic(|client| {
        state.client = Weak::clone(client);
        ClientHandle::new(
            connection_id,
            client_id,
            version,
            info,
            socket,
            inbox,
            Arc::clone(&broker.backlog_reader),
            &start.subscriber,
            state,
        )
    });
    let credentials_expire = client.info.proof_ends(authenticated.identity.expires);
    let mut bytes = Vec::new();
    let mut connack = limits.connack(connect, &client.client_id, assigned, start.present, keep_alive);
    connack.properties.authentication_method = authenticated.method.clone();
    if is_nightjar(connect) {
        let clock = broker.loops.clock(broker.clock.now());
        let told = [(BRIDGE_PROPERTY.to_owned(), ids::broker_id_hex(broker)), (CLOCK_PROPERTY.to_owned(), clock)];
        connack.properties.user_properties.extend(told);
    }
    connack.properties.authentication_data = authenticated.data;
    encode(&Packet::ConnAck(Box::new(connack)), version, &mut bytes);
    {
        let mut state = client.lock();
        // A CONNACK that is too large for the client cannot be sent [MQTT-3.1.2-24], and nothing can follow without
        // it.
        if state.takes(bytes.len()) {
            state.packet(&bytes);
        } else {
            state.close = Some(CloseReason::TooSmall);
        }
        for sequence in &start.exchanges.received {
            let packet_id = state.out.release_again(*sequence);
            state.acknowledge(PacketType::PubRel, packet_id, ReasonCode::Success);
        }
        state.lagging = session.is_some();
        start.replays.into_iter().for_each(|replay| state.replays.push_back(replay));
        client.schedule(&mut state);
    }
    stats::add(|s| &s.connections, 1);
    tracing::info!(
        client = %escape(&client.client_id), user = %escape(client.info.identity.user.as_deref().map(shown_user).unwrap_or_default()),
        address = %client.info.ingress.client_address, listener = %client.info.ingress.listener.name,
        transport = client.info.ingress.transport.name(), version = version as u8, clean = connect.clean_start,
        present = start.present, keep_alive = connect.keep_alive, expiry = client.info.expiry, "connected"
    );
    if trace::is_enabled() {
        trace::connected(broker.clock.now(), client.traced(), start.present);
    }
    client_lock.connect(&client);
    // Those that are muted too: they have no route, and may get one again.
    let shares: Vec<Arc<str>> = start.filters.keys().filter(|filter| is_shared(filter)).cloned().collect();
    broker.presence.connected(&client);
    *start.subscriber.filters() = start.filters;
    shares.iter().for_each(|share| groups::join(broker, share, &client));
    if let Some(session) = session {
        // Before any new message: the packet identifiers of these are in use.
        groups::resume_held(broker, &client, session);
    }
    start.subscriber.connected(Arc::clone(&client));
    if session.is_some() && !client.lock().replays.is_empty() {
        // Messages that are retained from here on arrive live, so a resumed replay may leave them out.
        let ceilings = RetainedReplay::ceilings(broker);
        client.lock().replays.iter_mut().for_each(|replay| replay.asked_at(&ceilings));
    }
    rights::catch_up(broker, &client, &start.subscriber, &access);
    let unusable = client.lock().close;
    // The broker may have begun to stop before this connection was registered.
    let stopping = broker.drain.is_stopping().then_some(CloseReason::ShuttingDown);
    // So may a connection of another node.
    let ours = |of: &SessionBinding| takeover::still_owns(broker, of, &start.subscriber);
    let lost = start.binding.as_ref().is_some_and(|of| !ours(of)).then_some(CloseReason::TakenOver);
    if let Some(close) = unusable.or(stopping).or(lost) {
        client.close(close);
    }
    if session.is_some() && !start.subscriber.rights().is_open() {
        // While it was away its rights were not asked for.
        broker.routes.changed();
    }
    if session.is_some() {
        backlog::read_next_page(broker, &client);
    }
    shares.iter().filter_map(|share| broker.groups.get(share)).for_each(|group| groups::hand_out(broker, &group));
    let now = broker.clock.tick();
    let announced = if version == Version::V5 { limits.receive_maximum.into() } else { 65_535 };
    let alias_maximum = if version == Version::V5 { limits.topic_alias_maximum } else { 0 };
    let throttle = Throttle::new(limits.rate, user_quota.as_ref().map(|quota| (limits.user_rate, &quota.rates)));
    let own = client.info.ingress.listener.settings().bridge;
    let is_bridge_connection = own || connects_as_bridge(connect);
    if is_bridge_connection {
        broker.loops.bridge_connected(&client.client_id, start.subscriber.id, own);
    }
    if start.subscriber.set_bridge_connection(is_bridge_connection) {
        broker.routes.changed();
    }
    Connection {
        broker: Arc::clone(broker),
        is_bridge_connection,
        has_bridge_flag: connect.bridge,
        subscriber: start.subscriber,
        binding: start.binding,
        expiry: client.info.expiry,
        connect_expiry: if version == Version::V5 { connect.properties.session_expiry } else { 0 },
        unconfirmed_ids: (!start.unconfirmed_ids.is_empty())
            .then(|| Box::new(start.unconfirmed_ids.into_iter().collect())),
        needs_barrier: false,
        inbound: Inbound::new(announced, alias_maximum, start.inbound),
        routes: RouteCache::default(),
        ops: Vec::new(),
        acks: Vec::new(),
        queued_jobs: QueuedJobs::default(),
        waits_for: None,
        new_replays: Vec::new(),
        window_opened: false,
        store_backpressure: false,
        now: broker.clock.now(),
        yield_next: false,
        yielded: false,
        ending: false,
        finished: false,
        partial: rest,
        unfinished: UnfinishedPacket::default(),
        held: 0,
        received: 0,
        scratch: Vec::new(),
        liveness: Liveness::new(keep_alive.unwrap_or(connect.keep_alive), now),
        timer_slot: None,
        will,
        client,
        pause: None,
        limits,
        control_requests: None,
        throttle,
        user_quota: user_quota.map(Box::new),
        credentials_expire,
        renewal: authenticated.method.map(|method| Box::new(Reauthentication::new(method))),
    }
}

/// Tells a client why it is not let in, in the words of its version.
async fn refuse(socket: &Socket, connect: &Connect, ConnectError { reason, why }: ConnectError) -> ConnectRefused {
    stats::add(|s| &s.refused_connect, 1);
    let mut connack = ConnAck::new(false, reason);
    connack.properties.reason_string = (why == FOREIGN_SESSION).then(|| why.to_owned());
    send_connack(socket, connect.version, client_maximum(connect), &connack).await;
    ConnectRefused::OfClient { client_id: connect.client_id.clone(), reason: why }
}
