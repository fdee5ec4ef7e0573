//! Creates a [`Connection`] once its client has a session and CONNACK is queued.

use crate::Broker;
use crate::access::bans;
use crate::bridging::loops::is_nightjar_bridge;
use crate::core::connection::Connection;
use crate::core::connection::bridge_inflow::BridgeInflow;
use crate::core::connection::queued_jobs::PendingGroupQueues;
use crate::core::connection::read::PacketLoad;
use crate::core::connection::reauthentication::Reauthentication;
use crate::core::connection::unfinished::UnfinishedPacket;
use crate::core::limits::Limits;
use crate::core::limits::quotas::{PublishThrottle, UserQuota};
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes::route::RouteCache;
use crate::core::session::SessionBinding;
use crate::history::streams::readers::ConnectionStreamReaders;
use crate::operator::admin_data::consoles::{ConsolePublish, report_console_publish};
use nightjar_base::Wall;
use nightjar_flow::{Inbound, Liveness};
use nightjar_mqtt::{Connect, ReasonCode, Version};
use nightjar_shard::Will;
use std::sync::Arc;

/// The initial state of a connection.
pub(crate) struct InitialConnectionState {
    pub(crate) client: Arc<ClientHandle>,
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) stream_readers: Option<Box<ConnectionStreamReaders>>,
    pub(crate) session_binding: Option<SessionBinding>,
    /// The packet identifiers and digests of the client's QoS 2 messages that await PUBREL.
    pub(crate) inbound_awaiting_pubrel: Vec<(u16, u64)>,
    /// The packet identifiers in `inbound_awaiting_pubrel` whose messages may not have reached every shard.
    pub(crate) unconfirmed_packet_ids: Vec<u16>,
    pub(crate) will: Option<Will>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) user_quota: UserQuota,
    pub(crate) credentials_expire_at: Option<Wall>,
    /// The authentication method, if the client has used MQTT 5 enhanced authentication.
    pub(crate) auth_method: Option<String>,
    /// The bytes that were received after CONNECT.
    pub(crate) bytes_after_connect: Vec<u8>,
}

impl Connection {
    /// Creates the connection for `connect`. A bridge counts as connected from here until [`Self::tear_down`].
    pub(crate) fn new(broker: &Arc<Broker>, connect: &Connect, start: InitialConnectionState) -> Self {
        let InitialConnectionState {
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
        } = start;
        let now = broker.clock.tick();
        let is_v5 = connect.version == Version::V5;
        let announced = if is_v5 { limits.receive_maximum.into() } else { 65_535 };
        let alias_maximum = if is_v5 { limits.topic_alias_maximum } else { 0 };
        let throttle = PublishThrottle::new(
            bans::publish_rate(broker, &client, limits.client_publish_rate),
            user_quota.as_ref().map(|quota| (limits.user_publish_rate, &quota.publish_rates)),
        );
        let (kind, earlier_kind) = (client.kind, subscriber.kind.get());
        if kind.is_bridge() {
            broker.loop_detection.record_bridge_connected(&client.client_id, subscriber.id, kind.is_own_bridge());
        }
        // The configuration decides whether a session belongs to a sink, and may be newer than this connection.
        if !earlier_kind.is_own_bridge() {
            subscriber.kind.set(kind);
        }
        if kind.is_bridge() != earlier_kind.is_bridge() {
            broker.routes.invalidate();
        }
        if let Some(will) = connect.will.as_ref().filter(|_| client.kind == ClientKind::Console) {
            let (topic, deletes_retained) = (&*will.topic, will.retain && will.payload.is_empty());
            let publish = ConsolePublish { topic, is_will: true, deletes_retained, code: ReasonCode::Success };
            report_console_publish(broker, &client, publish);
        }
        Self {
            broker: Arc::clone(broker),
            may_discard_refused_messages: kind.is_own_bridge() || (kind.is_bridge() && !is_nightjar_bridge(connect)),
            has_bridge_flag: connect.bridge,
            bridge_inflow: kind.is_bridge().then(|| BridgeInflow::new(is_nightjar_bridge(connect), now)),
            stream_readers,
            subscriber,
            session_binding: binding,
            session_expiry_seconds: client.info.session_expiry_seconds,
            requested_expiry_seconds: if is_v5 { connect.properties.session_expiry } else { 0 },
            unconfirmed_packet_ids: (!unconfirmed_packet_ids.is_empty())
                .then(|| Box::new(unconfirmed_packet_ids.into_iter().collect())),
            inbound: Inbound::new(announced, alias_maximum, inbound),
            route_cache: RouteCache::default(),
            pending_group_queues: PendingGroupQueues::default(),
            pauses_on_store_congestion: false,
            waits_for_earlier_ops: false,
            may_have_forwarded: false,
            packet_load: PacketLoad::Light,
            must_yield_before_read: false,
            is_closing: false,
            drops_remaining_messages: false,
            is_torn_down: false,
            is_end_reported: false,
            input_buffer: rest,
            partial_packet_charge: UnfinishedPacket::default(),
            held_back_bytes: 0,
            received_bytes: 0,
            liveness: Liveness::new(client.info.keep_alive, now),
            timer_slot: 0,
            will,
            client,
            backpressure_pause: None,
            limits,
            control_requests: None,
            publish_throttle: throttle,
            user_quota: user_quota.map(Box::new),
            credentials_expire_at,
            reauthentication: method.map(|method| Box::new(Reauthentication::new(method))),
        }
    }
}
