//! Completes a CONNECT once the client has its session. Creates the client's handle, sends CONNACK, registers the
//! client, and resumes the session's queue.

use crate::Broker;
use crate::access::rights;
use crate::bridging::catch_up;
use crate::bridging::loops::{BRIDGE_PROPERTY, CLOCK_PROPERTY, connects_as_bridge, is_nightjar_bridge};
use crate::core::connect::acquire_session::{AuthenticatedClient, SessionStart};
use crate::core::connect::authenticate::AuthenticationResult;
use crate::core::connection::Connection;
use crate::core::connection::start::InitialConnectionState;
use crate::core::deliver::backlog;
use crate::core::limits::Limits;
use crate::core::limits::quotas::UserQuota;
use crate::core::listener::ConnectionIngress;
use crate::core::outbound::client::{ClientHandle, CloseReason, ConnectionInfo};
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::event_loop::EventLoop;
use crate::core::outbound::retained_replay::RetainedReplay;
use crate::core::outbound::send_state::SendState;
use crate::core::registry::ClientLock;
use crate::core::session::{SessionBinding, takeover};
use crate::core::{groups, ids, stats};
use crate::history::streams::readers::ConnectionStreamReaders;
use crate::observe::notices;
use crate::observe::notices::prefixes::{self, TopicUsage};
use crate::observe::reporting::{ClientEvent, report};
use nightjar_auth::Identity;
use nightjar_config::{ControlCharacters, EscapeProperties};
use nightjar_flow::Outbound;
use nightjar_mqtt::topic::is_shared;
use nightjar_mqtt::{ConnAck, Connect, Packet, PacketType, ReasonCode, disallowed, encode};
use nightjar_policy::{Prefix, Rights, sent_client_id};
use nightjar_shard::Will;
use nightjar_transport::{Socket, TransportKind};
use std::sync::{Arc, Weak};

/// Creates the connection and sends CONNACK; the session's messages follow [MQTT-3.2.0-1].
pub(super) fn establish_connection(
    broker: &Arc<Broker>,
    client: AuthenticatedClient,
    client_lock: &ClientLock<'_>,
    rights: Rights,
    will: Option<Will>,
    mut start: SessionStart,
    user_quota: UserQuota,
) -> Connection {
    let is_assigned = client.needs_assigned_id;
    let mount_point = client.login.mount_point.clone();
    let AuthenticatedClient {
        socket,
        ingress,
        tls,
        event_loop,
        connect,
        bytes_after_connect: rest,
        limits,
        access,
        authentication: authenticated,
        ..
    } = client;
    let AuthenticationResult { identity, auth_method: method, auth_data: data } = authenticated;
    let kind = client_kind(&ingress, &identity, &connect, &limits);
    let state = new_send_state(broker, &connect, kind, &limits, &start, &rights);
    start.subscriber.set_owner(&identity, rights);
    let info = ConnectionInfo {
        ingress,
        tls: tls.map(Box::new),
        identity,
        mount_point,
        keep_alive: limits.keep_alive_override(&connect).unwrap_or(connect.keep_alive),
        clean_start: connect.clean_start,
        session_present: start.session_present,
        session_expiry_seconds: limits.session_expiry_for(&connect),
        connection_epoch: start.session_binding.as_ref().map_or(0, |binding| binding.connection_epoch),
        connected_at: broker.clock.now(),
    };
    let client = new_client_handle(broker, &start, kind, info, socket, event_loop, state);
    let credentials_expire_at = client.info.auth_expiry(client.info.identity.expires);

    let mut connack = build_connack(broker, &client, &connect, &limits, is_assigned);
    (connack.properties.authentication_method, connack.properties.authentication_data) = (method.clone(), data);
    queue_connack(&client, connack, &mut start);
    stats::add(|s| &s.connections, 1);
    report(broker, ClientEvent::Accepted { client: &client, keep_alive: connect.keep_alive });
    report_suspicious_topics(broker, &client, &connect, &limits, &start);

    if limits.escape_properties != EscapeProperties::Never
        && broker.strict_clients.contains(&client, broker.clock.tick())
    {
        client.lock().escapes_properties = true;
    }
    catch_up::start(broker, &client, &start.subscriber, &connect);

    client_lock.register_connection(&client);
    let shares = restore_subscriptions(broker, &client, &mut start);
    rights::apply_changes_since_login(broker, &client, &start.subscriber, &access);
    close_if_unservable(broker, &client, &start);
    // The readers come first, because they decide about the denied stream messages in the queue.
    let stream_readers = ConnectionStreamReaders::resume(broker, &client, &start.subscriber);
    resume_queues(broker, &client, &start, &shares);
    report(broker, ClientEvent::Connected { client: &client });

    let SessionStart {
        subscriber,
        session_binding: binding,
        inbound_awaiting_pubrel: inbound,
        unconfirmed_packet_ids,
        ..
    } = start;
    let start = InitialConnectionState {
        client,
        subscriber,
        stream_readers,
        session_binding: binding,
        inbound_awaiting_pubrel: inbound,
        unconfirmed_packet_ids,
        will,
        limits,
        user_quota,
        credentials_expire_at,
        auth_method: method,
        bytes_after_connect: rest,
    };
    Connection::new(broker, &connect, start)
}

fn client_kind(ingress: &ConnectionIngress, identity: &Identity, connect: &Connect, limits: &Limits) -> ClientKind {
    if ingress.listener.settings().bridge {
        if limits.has_queue_consumer { ClientKind::Sink } else { ClientKind::Bridge }
    } else if identity.is_operator() && ingress.transport != TransportKind::Unix {
        // An embedding program has the same rights, but uses a socket pair. A console is audited whatever it claims to
        // be.
        ClientKind::Console
    } else if connects_as_bridge(connect) {
        ClientKind::RemoteBridge
    } else {
        ClientKind::Ordinary
    }
}

/// Creates the send state, which continues from the session's last connection.
fn new_send_state(
    broker: &Broker,
    connect: &Connect,
    kind: ClientKind,
    limits: &Arc<Limits>,
    start: &SessionStart,
    rights: &Rights,
) -> SendState {
    let mut out = Outbound::new(
        limits.send_window_for(connect),
        start.queue_head_sequence,
        start.subscriber.first_unsent_sequence(),
    );
    start
        .incomplete_exchanges
        .packet_ids_by_sequence
        .iter()
        .for_each(|(sequence, packet_id)| out.keep(*sequence, *packet_id));
    out.keep_sent(start.incomplete_exchanges.sent_sequences.iter().copied());
    let mut state = limits.new_send_state(connect, out, Arc::clone(&broker.memory_budget), start.stored_queue_id());
    (state.certainly_sent_before, state.in_flight_before) =
        (start.certainly_sent_before, start.incomplete_exchanges.in_flight_before);
    state.set_rights(rights, None);
    state.escapes_properties = match limits.escape_properties {
        EscapeProperties::Never => false,
        EscapeProperties::Bridges => kind.is_bridge() && !is_nightjar_bridge(connect),
        EscapeProperties::Always => true,
    };
    start.filters.keys().for_each(|filter| state.stop_escaping_if_filter_has_controls(filter));
    state
}

fn new_client_handle(
    broker: &Broker,
    start: &SessionStart,
    kind: ClientKind,
    info: ConnectionInfo,
    socket: Socket,
    event_loop: Arc<EventLoop>,
    mut state: SendState,
) -> Arc<ClientHandle> {
    let subscriber = &start.subscriber;
    // A persistent session's subscriber outlives connections, so each connection gets its own ID.
    let id = if start.stored_queue_id().is_some() { broker.ids.new_id() } else { subscriber.id };
    let client_id = Arc::clone(&subscriber.client_id);
    let backlog_reader = Arc::clone(&broker.backlog_reader);
    Arc::new_cyclic(|client| {
        state.client = Weak::clone(client);
        ClientHandle::new(id, client_id, kind, info, socket, event_loop, backlog_reader, subscriber, state)
    })
}

/// Builds the CONNACK that accepts the client. If the client is another Nightjar broker, the CONNACK includes this
/// broker's ID and clock.
fn build_connack(
    broker: &Broker,
    client: &ClientHandle,
    connect: &Connect,
    limits: &Limits,
    assigned: bool,
) -> ConnAck {
    let mut connack = limits.build_connack(
        connect,
        sent_client_id(&client.client_id),
        assigned,
        client.info.session_present,
        limits.keep_alive_override(connect),
    );
    if is_nightjar_bridge(connect) {
        let clock = broker.loop_detection.clock_property_value(broker.clock.now());
        let properties = [(BRIDGE_PROPERTY.to_owned(), ids::broker_id_hex(broker)), (CLOCK_PROPERTY.to_owned(), clock)];
        connack.properties.user_properties.extend(properties);
    }
    connack
}

/// Queues CONNACK, followed by the session's pending PUBREL packets.
fn queue_connack(client: &Arc<ClientHandle>, connack: ConnAck, start: &mut SessionStart) {
    let mut bytes = Vec::new();
    encode(&Packet::ConnAck(Box::new(connack)), client.version, &mut bytes);
    let mut state = client.lock();
    // A CONNACK that exceeds the client's Maximum Packet Size must not be sent [MQTT-3.1.2-24], and no other packet may
    // be sent before a CONNACK.
    if state.accepts_packet_size(bytes.len()) {
        state.append_packet(&bytes);
    } else {
        state.close_reason = Some(CloseReason::MaxPacketTooSmall);
    }
    for sequence in &start.incomplete_exchanges.pubrec_received_sequences {
        let packet_id = state.outbound.release_again(*sequence);
        state.append_ack(PacketType::PubRel, packet_id, ReasonCode::Success);
    }
    state.has_unoffered_entries = start.stored_queue_id().is_some();
    start.retained_replays.drain(..).for_each(|replay| state.retained_replays.push_back(replay));
    client.schedule_flush(&mut state);
}

/// Reports a will topic or a resumed subscription that may not do what the client expects, for example because it has
/// another broker's prefix.
fn report_suspicious_topics(
    broker: &Broker,
    client: &ClientHandle,
    connect: &Connect,
    limits: &Limits,
    start: &SessionStart,
) {
    if let Some(will) = &connect.will {
        if let Some(prefix) = prefixes::find_foreign_prefix(broker, limits, TopicUsage::Publish, &will.topic) {
            notices::record_prefix_use(broker, client, prefix, &will.topic, None);
        }
        if limits.control_characters != ControlCharacters::Allow && disallowed::in_text(will.topic.as_bytes()) {
            notices::record_control_character_use(broker, client, &will.topic);
        }
    }
    for filter in start.filters.keys().filter(|_| !client.kind.is_bridge()) {
        // Do not report a `$queue/` filter if the client has subscribed to it again since `mqtt.queue_prefix` was set.
        let Ok(name) = limits.topic_resolver(None).filter(filter) else { continue };
        if let Some(prefix) = prefixes::find_foreign_prefix(broker, limits, TopicUsage::Subscribe, filter)
            && (name.prefix() != Prefix::Queue || !start.filters.contains_key(name.stored()))
        {
            notices::record_prefix_use(broker, client, prefix, filter, Some(filter));
        }
    }
}

/// Links the client to its subscriber, and restores the session's subscriptions. Returns the filters of the shared
/// subscriptions.
fn restore_subscriptions(broker: &Broker, client: &Arc<ClientHandle>, start: &mut SessionStart) -> Vec<Arc<str>> {
    let session = start.stored_queue_id();
    // Include the subscriptions that the client's roles currently deny: they have no route now, but may regain one.
    let shares: Vec<Arc<str>> = start.filters.keys().filter(|filter| is_shared(filter)).cloned().collect();
    broker.presence.on_connected(client);
    *start.subscriber.filters() = std::mem::take(&mut start.filters);
    shares.iter().for_each(|share| groups::join_group(broker, share, client));
    if let Some(session) = session {
        // Resume the unacknowledged shared-subscription messages before any new message, because their packet
        // identifiers are in use.
        groups::reclaim_held_messages(broker, client, session);
    }
    start.subscriber.set_client(Arc::clone(client));
    if session.is_some() && !client.lock().retained_replays.is_empty() {
        // Messages that are retained from now on reach the client live, so a resumed replay of retained messages can
        // skip them.
        let ceilings = RetainedReplay::applied_log_indexes(broker);
        client.lock().retained_replays.iter_mut().for_each(|replay| replay.set_request_indexes(&ceilings));
    }
    shares
}

/// Closes a new connection that cannot be served, or that has lost a race with a shutdown or a takeover.
fn close_if_unservable(broker: &Broker, client: &ClientHandle, start: &SessionStart) {
    let unusable = client.lock().close_reason;
    // The broker may have begun to stop before this connection was registered.
    let stopping = broker.drain.is_stopping().then_some(CloseReason::ShuttingDown);
    // A connection on another node may have taken the session meanwhile.
    let owns_session = |binding: &SessionBinding| takeover::still_owns_session(broker, binding, &start.subscriber);
    let lost =
        start.session_binding.as_ref().is_some_and(|binding| !owns_session(binding)).then_some(CloseReason::TakenOver);
    if let Some(close) = unusable.or(stopping).or(lost) {
        client.close(close);
    }
}

/// Sends the messages that are queued for the client's session and its shared subscriptions.
fn resume_queues(broker: &Broker, client: &Arc<ClientHandle>, start: &SessionStart, shares: &[Arc<str>]) {
    let session = start.stored_queue_id();
    if session.is_some() && !start.subscriber.rights().is_open() {
        // Cached routes were built without this connection's rights while the client was offline.
        broker.routes.invalidate();
    }
    if session.is_some() {
        backlog::read_next_page(broker, client);
    }
    shares
        .iter()
        .filter_map(|share| broker.groups.get(share))
        .for_each(|group| groups::hand_out_backlog(broker, &group));
}
