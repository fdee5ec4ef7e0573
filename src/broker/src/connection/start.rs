//! Creates a [`Connection`] once its client has a session and CONNACK is queued.

use crate::Broker;
use crate::connection::Connection;
use crate::connection::queued_jobs::PendingGroupQueues;
use crate::connection::reauthentication::Reauthentication;
use crate::connection::unfinished::UnfinishedPacket;
use crate::limits::Limits;
use crate::limits::quotas::{Throttle, UserQuota};
use crate::loops::connects_as_bridge;
use crate::outbound::client::ClientHandle;
use crate::outbound::subscriber::Subscriber;
use crate::routes::route::RouteCache;
use crate::session::SessionBinding;
use crate::streams::readers::Readers;
use nightjar_base::Wall;
use nightjar_flow::{Inbound, Liveness};
use nightjar_mqtt::{Connect, Version};
use nightjar_shard::Will;
use std::sync::Arc;

/// The initial state of a connection.
pub(crate) struct Start {
    pub(crate) client: Arc<ClientHandle>,
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) binding: Option<SessionBinding>,
    /// The packet identifiers and digests of the client's QoS 2 messages that await PUBREL.
    pub(crate) inbound_qos2: Vec<(u16, u64)>,
    /// The packet identifiers in `inbound` whose messages may not have reached every shard.
    pub(crate) unconfirmed_packet_ids: Vec<u16>,
    pub(crate) will: Option<Will>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) user_quota: UserQuota,
    pub(crate) credentials_expire_at: Option<Wall>,
    /// The method of an enhanced authentication.
    pub(crate) auth_method: Option<String>,
    /// The bytes that were received after CONNECT.
    pub(crate) bytes_after_connect: Vec<u8>,
}

impl Connection {
    /// Creates the connection for `connect`. A bridge counts as connected from here until [`Self::finish`].
    pub(crate) fn new(broker: &Arc<Broker>, connect: &Connect, start: Start) -> Self {
        let Start {
            client,
            subscriber,
            binding,
            inbound_qos2: inbound,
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
        let throttle = Throttle::new(limits.rate, user_quota.as_ref().map(|quota| (limits.user_rate, &quota.rates)));
        let is_own_bridge = client.info.ingress.listener.settings().bridge;
        let is_bridge_connection = is_own_bridge || connects_as_bridge(connect);
        if is_bridge_connection {
            broker.loops.record_bridge_connected(&client.client_id, subscriber.id, is_own_bridge);
        }
        if subscriber.set_bridge_connection(is_bridge_connection) {
            broker.routes.invalidate();
        }
        Self {
            broker: Arc::clone(broker),
            is_bridge_connection,
            drops_refused: is_own_bridge || (is_bridge_connection && !crate::loops::is_nightjar_bridge(connect)),
            has_bridge_flag: connect.bridge,
            readers: Readers::resume(broker, &client, &subscriber),
            subscriber,
            binding,
            expiry: client.info.expiry,
            connect_expiry: if is_v5 { connect.properties.session_expiry } else { 0 },
            unconfirmed_packet_ids: (!unconfirmed_packet_ids.is_empty())
                .then(|| Box::new(unconfirmed_packet_ids.into_iter().collect())),
            inbound: Inbound::new(announced, alias_maximum, inbound),
            routes: RouteCache::default(),
            pending_group_queues: PendingGroupQueues::default(),
            store_backpressure: false,
            waits_for_earlier_ops: false,
            may_have_forwarded: false,
            yield_next: false,
            must_yield: false,
            ending: false,
            is_shedding: false,
            finished: false,
            is_end_reported: false,
            input_buffer: rest,
            unfinished: UnfinishedPacket::default(),
            held_bytes: 0,
            received_bytes: 0,
            liveness: Liveness::new(client.info.keep_alive, now),
            timer_slot: 0,
            will,
            client,
            pause: None,
            limits,
            control_requests: None,
            throttle,
            user_quota: user_quota.map(Box::new),
            credentials_expire_at,
            reauthentication: method.map(|method| Box::new(Reauthentication::new(method))),
        }
    }
}
