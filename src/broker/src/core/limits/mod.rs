//! The limits of connections and sessions, from the checked configuration.

pub(crate) mod counts;
pub(crate) mod memory_budget;
pub(crate) mod overload;
pub(crate) mod quotas;
pub(crate) mod reached;
pub(crate) mod storage;

use crate::core::limits::quotas::RateLimit;
use nightjar_base::millis;
use nightjar_config::{
    ClientEventFormat, ClientIdNamespace, Config, ControlCharacters, EscapeProperties, SharedStrategy, TopicPolicy,
};
use nightjar_flow::TransferLimits;
use nightjar_mqtt::{MAX_PACKET_SIZE, QoS, topic};
use nightjar_platform::{memory, open_files};
use nightjar_policy::{Name, Reach, Resolver};
use nightjar_shard::{NEVER, Overflow, QueueLimits, Stored};
use std::sync::Arc;
use std::time::Duration;

const MAX_RESERVED_FILE_DESCRIPTORS: usize = 512;

/// The protocol settings and limits, converted to the units that connections use.
#[derive(Clone, Debug, PartialEq)]
pub struct Limits {
    pub(crate) connect_timeout: Duration,
    pub(crate) transfer: TransferLimits,
    /// When a client's outbox holds more bytes than this, it accepts only acknowledgements and, for a limited time, QoS
    /// 0 messages.
    pub(crate) outbox_high_watermark: usize,
    /// When a client's outbox holds more bytes than this besides its largest message, the connection is closed.
    pub(crate) max_outbox_bytes: usize,
    pub(crate) max_connections: usize,
    pub(crate) max_half_open: usize,
    /// The number of connections that the limit on open files allows.
    pub(crate) max_sockets: usize,
    pub(crate) receive_maximum: u16,
    pub(crate) max_packet_bytes: usize,
    pub(crate) max_connect_bytes: usize,
    pub(crate) topic_alias_maximum: u16,
    pub(crate) topic_alias_maximum_out: u16,
    pub(crate) server_keep_alive: Option<u16>,
    pub(crate) max_keep_alive: Option<u16>,
    pub(crate) max_qos: QoS,
    pub(crate) retain_available: bool,
    pub(crate) max_topic_levels: usize,
    pub(crate) max_topic_length: usize,
    pub(crate) max_user_properties: usize,
    pub(crate) max_subscriptions: usize,
    pub(crate) max_client_id_bytes: usize,
    pub(crate) allow_empty_client_id: bool,
    pub(crate) allow_v31: bool,
    /// Whether a client that is refused or disconnected for a temporary condition gets a CONNACK or DISCONNECT with the
    /// reason code.
    pub(crate) sends_temporary_reasons: bool,
    /// The template for Response Information, in which `%c` is replaced by the client ID.
    pub(crate) response_information: Option<String>,
    /// The value of `mqtt.client_events`.
    pub(crate) client_events: Vec<String>,
    pub(crate) client_event_format: ClientEventFormat,
    pub(crate) shared_strategy: SharedStrategy,
    pub(crate) group_strategies: Vec<(String, SharedStrategy)>,
    pub(crate) is_queue_prefix_enabled: bool,
    pub(crate) is_delayed_publish_enabled: bool,
    pub(crate) ordinary_prefixes: Vec<String>,
    pub(crate) topic_policies: Vec<TopicPolicy>,
    pub(crate) streams: Vec<nightjar_config::Stream>,
    pub(crate) control_characters: ControlCharacters,
    /// The listener's mount point, with its placeholders.
    pub(crate) mount_point: Option<String>,
    pub(crate) client_id_namespace: ClientIdNamespace,
    pub(crate) escape_properties: EscapeProperties,
    /// The topic names that access rules can match, given the mount points and prefixes.
    pub(crate) reachable_topics: Reach,
    pub(crate) uses_user_as_client_id: bool,
    /// The session expiry interval for MQTT 3.1 and 3.1.1, in seconds.
    pub(crate) v3_session_expiry: u32,
    /// The longest session expiry interval in seconds.
    pub(crate) max_session_expiry: u32,
    pub(crate) queue: QueueLimits,
    pub(crate) queue_overflow_policy: Overflow,
    pub(crate) queues_offline_qos0: bool,
    pub(crate) publishes_wills_at_shutdown: bool,
    /// The queue limits of a transient session.
    pub(crate) transient_queue: QueueLimits,
    pub(crate) max_inflight: u16,
    /// The rate of a bridge's backlog in messages per second, or 0 for unlimited.
    pub(crate) catch_up_rate: u64,
    /// How long one subscriber may slow incoming bridges.
    pub(crate) max_bridge_slowdown_ms: u64,
    pub(crate) connections_per_address: usize,
    pub(crate) connections_per_user: usize,
    /// New connections per second from one address, or 0 for unlimited.
    pub(crate) connect_rate_per_address: u64,
    pub(crate) client_publish_rate: RateLimit,
    pub(crate) user_publish_rate: RateLimit,
    pub(crate) rate_policy: nightjar_config::RatePolicy,
    pub(crate) max_will_size: usize,
    pub(crate) max_subscriptions_total: usize,
    pub(crate) max_retained_messages: u64,
    pub(crate) max_retained_bytes: u64,
    pub(crate) max_delayed_messages: u64,
    pub(crate) max_queued_messages: u64,
    pub(crate) max_queued_bytes: u64,
    /// The resident memory in bytes above which new work is refused.
    pub(crate) memory_watermark: u64,
    /// The free disk space in bytes below which no more messages are stored.
    pub(crate) disk_watermark: u64,
    pub(crate) dead_letters: storage::DeadLetterLimits,
    /// Whether a `Consumer` reads the session's queue.
    pub(crate) has_queue_consumer: bool,
    pub(crate) takeovers_per_minute: u64,
}

impl Limits {
    /// Creates limits so high that simulated clients never reach them.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub(crate) fn unlimited() -> Self {
        Self {
            queue: QueueLimits::UNLIMITED,
            takeovers_per_minute: 1_000_000,
            ..Self::for_clients(&Config::default(), None)
        }
    }

    /// Like [`Self::unlimited`], but with the given queue limits.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn of_queues(queue: QueueLimits) -> Self {
        Self { queue, queue_overflow_policy: queue.policy, ..Self::unlimited() }
    }

    /// Sets the memory and disk watermarks.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn with_marks(self, memory_watermark: u64, disk_watermark: u64) -> Self {
        Self { memory_watermark, disk_watermark, ..self }
    }

    /// The limits that `config` sets, for connections of `listener` if one is given.
    #[must_use]
    pub fn for_clients(config: &Config, listener: Option<&nightjar_config::Listener>) -> Self {
        let node = Self::for_node(config);
        let Some(listener) = listener else { return node };
        Self {
            max_packet_bytes: listener.max_packet_size.map_or(node.max_packet_bytes, packet_size_limit),
            max_inflight: listener.max_inflight.unwrap_or(node.max_inflight),
            max_subscriptions: listener.max_subscriptions.unwrap_or(node.max_subscriptions),
            max_topic_levels: listener.max_topic_levels.unwrap_or(node.max_topic_levels),
            control_characters: listener.control_characters.unwrap_or(node.control_characters),
            mount_point: listener.mount_point.clone(),
            client_id_namespace: listener.client_id_namespace,
            escape_properties: listener.escape_properties.unwrap_or(node.escape_properties),
            uses_user_as_client_id: listener.use_username_as_clientid,
            client_publish_rate: RateLimit {
                messages: listener.publish_rate.unwrap_or(node.client_publish_rate.messages),
                bytes: listener.publish_bytes.unwrap_or(node.client_publish_rate.bytes),
            },
            ..node
        }
    }

    /// The backlog at which QoS 0 messages are dropped. It is well below `max_outbox_bytes`, so that they never cause a
    /// disconnect.
    pub(crate) fn max_qos0_backlog_bytes(&self) -> usize {
        self.max_outbox_bytes / 4 * 3
    }

    /// The limits of a bridge's session and its connections. Client limits do not apply, because messages that the
    /// remote has accepted from its own clients must not end the bridge's connection.
    #[must_use]
    pub fn for_bridge(config: &Config, bridge: &nightjar_config::Bridge) -> Self {
        let node = Self::for_node(config);
        // A sink quotes topics itself. A remote broker may close the connection if it receives a control character, as
        // mosquitto does.
        let escapes = bridge.sink.is_none() && node.control_characters != ControlCharacters::Allow;
        Self {
            queue: storage::bridge_queue_limits(config, bridge),
            has_queue_consumer: bridge.sink.is_some(),
            control_characters: if escapes { ControlCharacters::Escape } else { ControlCharacters::Allow },
            receive_maximum: u16::MAX,
            max_inflight: bridge.max_inflight,
            catch_up_rate: bridge.catch_up_rate,
            server_keep_alive: None,
            max_keep_alive: None,
            max_qos: QoS::ExactlyOnce,
            max_topic_levels: usize::MAX,
            max_topic_length: usize::MAX,
            max_user_properties: usize::MAX,
            max_subscriptions: usize::MAX,
            max_session_expiry: NEVER,
            max_connections: usize::MAX,
            max_half_open: usize::MAX,
            max_sockets: usize::MAX,
            max_client_id_bytes: usize::MAX,
            memory_watermark: u64::MAX,
            client_publish_rate: RateLimit::default(),
            user_publish_rate: RateLimit::default(),
            connections_per_user: usize::MAX,
            ..node
        }
    }

    /// Creates the resolver for the topic names and filters of a client with this mount point.
    pub(crate) fn topic_resolver<'m>(&self, mount_point: Option<&'m str>) -> Resolver<'m> {
        Resolver {
            mount_point,
            queue_prefix: self.is_queue_prefix_enabled,
            delayed_publish: self.is_delayed_publish_enabled,
            stream_prefix: false,
            history_prefix: false,
        }
    }

    /// Whether retained messages are supported.
    #[must_use]
    pub fn retain_available(&self) -> bool {
        self.retain_available
    }

    /// The queue limits of a persistent session.
    #[must_use]
    pub fn queue(&self) -> QueueLimits {
        self.queue
    }

    /// The largest accepted packet, in bytes.
    #[must_use]
    pub fn largest_packet(&self) -> usize {
        self.max_packet_bytes
    }

    /// Adapts these limits to a connection that started with `old`, keeping the values that its CONNACK announced.
    pub(crate) fn for_existing_connection(self: &Arc<Self>, old: &Self) -> Arc<Self> {
        let promised = |limits: &Self| {
            let announced = (limits.receive_maximum, limits.max_packet_bytes, limits.topic_alias_maximum);
            (announced, limits.max_qos, limits.retain_available)
        };
        if promised(self) == promised(old) {
            return Arc::clone(self);
        }
        Arc::new(Self {
            receive_maximum: old.receive_maximum,
            max_packet_bytes: old.max_packet_bytes,
            topic_alias_maximum: old.topic_alias_maximum,
            max_qos: old.max_qos,
            retain_available: old.retain_available,
            ..Self::clone(self)
        })
    }

    /// The number of connections that the limit on open files allows.
    #[must_use]
    pub fn max_sockets(&self) -> usize {
        self.max_sockets
    }

    /// The maximum size of a connection's first packet, in bytes.
    #[must_use]
    pub fn first_packet(&self) -> usize {
        self.max_connect_bytes
    }

    /// Whether a topic name or filter is neither too long nor too deep.
    pub(crate) fn accepts_topic(&self, topic: &str) -> bool {
        topic.len() <= self.max_topic_length && topic::depth(topic) <= self.max_topic_levels
    }

    pub(crate) fn accepts_filter(&self, name: &Name<'_>) -> bool {
        name.stored().len() <= self.max_topic_length && self.accepts_topic(name.topic())
    }

    /// Applies the limits for MQTT clients to a topic name or filter from another source.
    ///
    /// # Errors
    /// Names the limit that the topic exceeds.
    pub fn check_topic(&self, topic: &str) -> Result<(), String> {
        let (length, levels) = (self.max_topic_length, self.max_topic_levels);
        if self.accepts_topic(topic) {
            Ok(())
        } else if topic.len() > length {
            Err(format!("expected at most {length} bytes (mqtt.max_topic_length), found {}", topic.len()))
        } else {
            Err(format!("expected at most {levels} levels (mqtt.max_topic_levels), found {}", topic::depth(topic)))
        }
    }

    /// Like [`check_topic`](Self::check_topic), for a subscription's filter. A `$share/group/` prefix counts towards
    /// the length, but not towards the number of levels.
    ///
    /// # Errors
    /// Names the limit that the filter exceeds.
    pub fn check_filter(&self, filter: &str) -> Result<(), String> {
        let parsed = topic::parse_filter(filter).ok().filter(|_| filter.len() <= self.max_topic_length);
        self.check_topic(parsed.map_or(filter, |parsed| parsed.filter))
    }

    /// The limits for all queues together, and for all retained messages.
    pub(crate) fn total_storage_limits(&self) -> Stored {
        Stored {
            queued: self.max_queued_messages,
            queued_bytes: self.max_queued_bytes,
            retained: self.max_retained_messages,
            retained_bytes: self.max_retained_bytes,
        }
    }

    /// Whether a full queue can cause a message to be refused.
    pub(crate) fn may_refuse_messages(&self) -> bool {
        self.queue_overflow_policy == Overflow::Refuse
            || self.max_queued_messages != u64::MAX
            || self.max_queued_bytes != u64::MAX
    }

    fn for_node(config: &Config) -> Self {
        let (mqtt, session, limits) = (&config.mqtt, &config.session, &config.limits);
        let overflow = Overflow::from(session.queue_overflow);
        Self {
            connect_timeout: limits.connect_timeout,
            transfer: TransferLimits {
                packet_millis: millis(limits.packet_timeout),
                write_millis: millis(limits.write_timeout),
                min_rate: limits.min_transfer_rate,
            },
            outbox_high_watermark: limits.outbox_high,
            max_outbox_bytes: limits.outbox_max,
            max_connections: limits.max_connections,
            max_half_open: limits.half_open,
            max_sockets: max_sockets(open_files::limit()),
            receive_maximum: mqtt.receive_maximum,
            max_packet_bytes: packet_size_limit(mqtt.max_packet_size),
            max_connect_bytes: packet_size_limit(mqtt.max_connect_size),
            topic_alias_maximum: mqtt.topic_alias_maximum,
            topic_alias_maximum_out: mqtt.topic_alias_maximum_out,
            server_keep_alive: mqtt.server_keep_alive,
            max_keep_alive: mqtt.max_keep_alive,
            max_qos: QoS::from_bits(mqtt.max_qos).unwrap_or(QoS::ExactlyOnce),
            retain_available: mqtt.retain_available,
            max_topic_levels: mqtt.max_topic_levels,
            max_topic_length: mqtt.max_topic_length,
            max_user_properties: mqtt.max_user_properties,
            max_subscriptions: mqtt.max_subscriptions,
            max_client_id_bytes: mqtt.max_client_id_length,
            allow_empty_client_id: mqtt.allow_empty_client_id,
            allow_v31: mqtt.allow_v31,
            sends_temporary_reasons: mqtt.temporary_refusal == nightjar_config::TemporaryRefusal::ReasonCode,
            response_information: mqtt.response_information.clone(),
            client_events: mqtt.client_events.clone(),
            client_event_format: mqtt.client_event_format,
            shared_strategy: mqtt.shared_strategy,
            group_strategies: mqtt.shared_group_strategies.clone(),
            is_queue_prefix_enabled: mqtt.queue_prefix,
            is_delayed_publish_enabled: mqtt.delayed_publish,
            ordinary_prefixes: mqtt.ordinary_prefixes.clone(),
            topic_policies: mqtt.topic_policies.clone(),
            streams: config.streams.clone(),
            control_characters: mqtt.control_characters,
            mount_point: None,
            client_id_namespace: ClientIdNamespace::Global,
            escape_properties: mqtt.escape_properties,
            reachable_topics: Reach {
                mount_points: config.mount_points(|_| true),
                queue_prefix: mqtt.queue_prefix,
                delayed_publish: mqtt.delayed_publish,
            },
            uses_user_as_client_id: false,
            v3_session_expiry: session.expiry_v3.map_or(NEVER, duration_to_seconds),
            max_session_expiry: session.max_expiry.map_or(NEVER, duration_to_seconds),
            queue: QueueLimits { messages: session.queue_messages, bytes: session.queue_bytes, policy: overflow },
            queue_overflow_policy: overflow,
            queues_offline_qos0: session.queue_qos0,
            publishes_wills_at_shutdown: session.wills_at_shutdown,
            // With `refuse`, a transient session is disconnected, so that the client knows that it missed messages.
            transient_queue: QueueLimits {
                messages: session.transient_queue_messages as u64,
                bytes: session.transient_queue_bytes as u64,
                policy: overflow,
            },
            max_inflight: session.max_inflight,
            catch_up_rate: session.bridge_catch_up_rate,
            max_bridge_slowdown_ms: session.max_bridge_slowdown.map_or(0, millis),
            connections_per_address: limits.connections_per_address,
            connections_per_user: limits.connections_per_user,
            connect_rate_per_address: limits.connect_rate_per_address,
            client_publish_rate: RateLimit { messages: limits.publish_rate, bytes: limits.publish_bytes },
            user_publish_rate: RateLimit { messages: limits.user_publish_rate, bytes: limits.user_publish_bytes },
            rate_policy: limits.rate_policy,
            max_will_size: limits.max_will_size,
            max_subscriptions_total: limits.max_subscriptions_total,
            max_retained_messages: limits.retained_messages,
            max_retained_bytes: limits.retained_bytes,
            max_delayed_messages: limits.delayed_messages,
            max_queued_messages: limits.queued_messages_total,
            max_queued_bytes: limits.queued_bytes_total,
            memory_watermark: limits
                .memory_high_watermark
                .map_or_else(|| memory::available_bytes() / 5 * 4, |mark| mark.min(memory::ADDRESSABLE_BYTES)),
            disk_watermark: limits.disk_low_watermark,
            dead_letters: storage::DeadLetterLimits::new(config),
            has_queue_consumer: false,
            takeovers_per_minute: limits.takeovers_per_minute,
        }
    }
}

/// The maximum number of connections for a limit of `files` open files. Some descriptors are reserved for the store,
/// the cluster, bridges, health checks and the admin API.
fn max_sockets(files: usize) -> usize {
    files - (files / 4).min(MAX_RESERVED_FILE_DESCRIPTORS)
}

fn duration_to_seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs().max(1)).unwrap_or(NEVER)
}

/// Converts a packet size setting to a limit in bytes. The setting's maximum value means unlimited.
fn packet_size_limit(setting: u32) -> usize {
    match usize::try_from(setting) {
        Ok(size) if size < 268_435_455 => size,
        _ => MAX_PACKET_SIZE,
    }
}
