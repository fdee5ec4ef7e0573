//! The sections as they were released. These lists never change: a new setting is added only to the struct of the same
//! name in `internal`, and is called an *added setting* here.

use crate::access_sections::path_as_url;
use crate::{
    Anonymous, ClientEventFormat, ControlCharacters, DeniedPublish, Durability, ForeignSession, Format, HttpBody,
    HttpFormat, Identity, Level, ListenAddress, Mode, NodeRole, Overflow, Preset, QueueOverflow, RatePolicy, Remote,
    Secret, SharedStrategy, Sink, Start, TemporaryRefusal, TokenIn, TopicPolicy, Version, internal,
};
use ipnet::IpNet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Declares released structs, with conversions from and to the structs of the same name in `internal`.
///
/// Each field is converted with `From`, so a setting can get a wider type. `with` supplies the defaults of added
/// settings where they depend on released ones.
macro_rules! released {
    ($( $name:ident = $section:literal { $($field:ident: $type:ty,)+ } $(with $defaults:expr)?; )+) => {$(
        #[doc = concat!("The section `[", $section, "]`. `docs/configuration.md` describes each setting.")]
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs)]
        pub struct $name { $(pub $field: $type,)+ }

        impl Default for $name {
            fn default() -> Self {
                Self::from_internal(internal::$name::default())
            }
        }

        impl $name {
            /// Omits the added settings.
            #[doc(hidden)]
            #[must_use]
            pub fn from_internal(section: internal::$name) -> Self {
                Self { $($field: section.$field.into(),)+ }
            }

            /// Gives the added settings their defaults.
            #[doc(hidden)]
            #[must_use]
            pub fn to_internal(&self) -> internal::$name {
                self.apply_to(released!(@defaults self $($defaults)?))
            }

            /// Keeps the values of `base` that this struct cannot express.
            pub(super) fn apply_to(&self, mut base: internal::$name) -> internal::$name {
                let unchanged = Self::from_internal(base.clone());
                $(if self.$field != unchanged.$field {
                    base.$field = self.$field.clone().into();
                })+
                base
            }
        }
    )+};
    (@defaults $section:ident) => { Default::default() };
    (@defaults $section:ident $defaults:expr) => { $defaults($section) };
}

released! {
    Node = "node" {
        workers: Option<usize>, data: PathBuf, shutdown_timeout: Duration, watch_config: bool,
    };
    Listener = "listeners.NAME" {
        name: String, anonymous: bool, address: ListenAddress, anonymous_clients: Anonymous, protocols: Vec<String>,
        certificate: Vec<PathBuf>, key: Vec<PathBuf>, intermediates: Vec<PathBuf>, client_ca: Vec<PathBuf>,
        client_certificate_required: bool, crl: Vec<PathBuf>, identity: Identity, origins: Option<Vec<String>>,
        paths: Option<Vec<String>>, proxy_protocol: bool, trusted_proxies: Vec<IpNet>, unix_mode: u32,
        authentication: Option<Vec<String>>, access_rules: bool, mount_point: Option<String>,
        use_username_as_clientid: bool, control_characters: Option<ControlCharacters>, max_connections: usize,
        connection_rate: u64, max_packet_size: Option<u32>, max_inflight: Option<u16>, max_subscriptions: Option<usize>,
        max_topic_levels: Option<usize>, publish_rate: Option<u64>, publish_bytes: Option<u64>, strict: bool,
    };
    Bridge = "bridges.NAME" {
        name: String, sink: Option<Sink>, address: Vec<Remote>, topics: Vec<String>, mode: Mode, preset: Preset,
        round_robin: bool, home_interval: Duration, start: Start, lazy_threshold: u64, idle_timeout: Duration,
        version: Version, client_id: Option<String>, username: Option<String>, password: Option<Secret>,
        password_file: Option<PathBuf>, keep_alive: u16, connect_timeout: Duration, clean_start: bool,
        clean_local: bool, session_expiry: Option<Duration>, ca: Option<PathBuf>, certificate: Option<PathBuf>,
        key: Option<PathBuf>, server_name: Option<String>, alpn: Vec<String>, fingerprint: Option<[u8; 32]>,
        common_name: bool, insecure: bool, bridge_flag: bool, identify: bool, notifications: bool,
        notifications_local_only: bool, notification_topic: Option<String>, outgoing_retain: bool,
        local_user: Option<String>, queue_messages: Option<u64>, queue_bytes: Option<u64>, queue_age: Option<Duration>,
        queue_overflow: QueueOverflow, queue_qos0: bool, max_inflight: u16, receive_maximum: u16, publish_rate: u64,
        publish_bytes: u64, ack_timeout: Duration, max_packet_size: u32, max_qos: u8, retain_available: bool,
        retained_interval: Option<Duration>, wildcard_replay: bool, verify_retained: bool, max_topic_levels: usize,
        max_topic_length: usize, max_filters: usize, dead_letter: Option<String>, loop_window: Option<Duration>,
        max_hops: u8, retry_base: Duration, retry_cap: Duration, retry_reset: Duration,
    } with |bridge: &Bridge| internal::Bridge::defaults(bridge.preset, bridge.sink.is_some());
    Store = "store" {
        durability: Durability, sync_interval: Duration, shards: u16, segment_size: u64, journal_budget: u64,
        checkpoint_size: u64, pending_size: u64, checkpoint_interval: Duration, sled_cache: u64, free_space_floor: u64,
        reserve: u64,
    };
    Session = "session" {
        expiry_v3: Option<Duration>, max_expiry: Option<Duration>, queue_messages: u64, queue_bytes: u64,
        queue_overflow: Overflow, queue_qos0: bool, transient_queue_messages: usize, transient_queue_bytes: usize,
        max_inflight: u16,
    };
    Mqtt = "mqtt" {
        receive_maximum: u16, max_packet_size: u32, max_connect_size: u32, topic_alias_maximum: u16,
        topic_alias_maximum_out: u16, server_keep_alive: Option<u16>, max_keep_alive: Option<u16>, max_qos: u8,
        retain_available: bool, max_topic_levels: usize, max_topic_length: usize, max_user_properties: usize,
        max_subscriptions: usize, max_client_id_length: usize, allow_empty_client_id: bool, allow_v31: bool,
        temporary_refusal: TemporaryRefusal, response_information: Option<String>, client_events: Vec<String>,
        client_event_format: ClientEventFormat, shared_strategy: SharedStrategy,
        shared_group_strategies: Vec<(String, SharedStrategy)>, queue_prefix: bool, delayed_publish: bool,
        ordinary_prefixes: Vec<String>, topic_policies: Vec<TopicPolicy>, control_characters: ControlCharacters,
    };
    Limits = "limits" {
        connect_timeout: Duration, packet_timeout: Duration, write_timeout: Duration, min_transfer_rate: u64,
        outbox_high: usize, outbox_max: usize, max_connections: usize, half_open: usize, backlog: u16,
        connections_per_address: usize, connections_per_user: usize, connect_rate_per_address: u64, publish_rate: u64,
        publish_bytes: u64, user_publish_rate: u64, user_publish_bytes: u64, rate_policy: RatePolicy,
        max_will_size: usize, max_subscriptions_total: usize, retained_messages: u64, retained_bytes: u64,
        delayed_messages: u64, queued_messages_total: u64, queued_bytes_total: u64, memory_mark: Option<u64>,
        disk_mark: u64, takeovers_per_minute: u64,
    };
    Auth = "auth" {
        chain: Option<Vec<String>>, admin_password: Option<Secret>, password_file: Option<PathBuf>,
        jwt_jwks: Option<PathBuf>, jwt_discovery: bool, jwt_refresh: Duration, jwt_ca: Option<PathBuf>,
        jwt_secret: Option<Secret>, jwt_public_key: Option<PathBuf>, jwt_algorithms: Option<Vec<String>>,
        jwt_issuer: Option<String>, jwt_audience: Option<String>, jwt_audience_claim: String,
        jwt_client_id_claim: Option<String>, jwt_user_claim: String, jwt_groups_claim: String,
        jwt_publish_claim: String, jwt_subscribe_claim: String, jwt_acl_claim: Option<String>, jwt_from: TokenIn,
        http_url: Option<String>, http_format: HttpFormat, http_body: HttpBody, http_ca: Option<PathBuf>,
        http_timeout: Duration, http_cache: Duration, http_cache_size: usize, http_concurrency: usize,
        http_token: Option<Secret>, hash_threads: usize, hash_queue: usize, verified_cache: Duration,
        backoff_after: u32, backoff_first: Duration, backoff_max: Duration, session_of_other_user: ForeignSession,
    };
    Access = "access" {
        rules: Option<PathBuf>, mosquitto_acl: Option<PathBuf>, denied_publish: DeniedPublish,
    };
    Admin = "admin" {
        address: Option<SocketAddr>, socket: Option<String>, token: Option<Secret>, read_token: Option<Secret>,
        open_metrics: bool, page: bool, max_body: usize,
    };
    Cluster = "cluster" {
        listen: Option<SocketAddr>, advertise: Option<String>, name: Option<String>, role: NodeRole, nodes: Vec<String>,
        dns: Option<String>, members: u64, replicas: u8, secret_file: Option<PathBuf>, secret: Option<Secret>,
        ca: Option<PathBuf>, certificate: Option<PathBuf>, key: Option<PathBuf>, insecure: bool,
        clients: Option<String>, heartbeat: Duration, election: Duration, grace_period: Duration, drain_delay: Duration,
        replace_after: Option<Duration>,
    };
    Sys = "sys" {
        interval: Option<Duration>, presence: bool,
    };
    Log = "log" {
        level: Level, format: Format, file: Option<PathBuf>,
    };
    Backup = "backup" {
        every: Option<Duration>, keep: usize, folder: Option<PathBuf>,
    };
}

impl Node {
    /// The number of worker threads, with `"cores"` resolved for this machine.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.to_internal().worker_count()
    }
}

impl Listener {
    /// Which clients the listener accepts, for the log.
    #[must_use]
    pub fn open_to(&self) -> &'static str {
        self.to_internal().open_to()
    }

    /// Whether the listener uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.to_internal().is_tls()
    }

    /// Whether the listener accepts `protocol`.
    #[must_use]
    pub fn has_protocol(&self, protocol: &str) -> bool {
        self.to_internal().has_protocol(protocol)
    }

    /// Whether user names can come from certificates.
    #[must_use]
    pub fn uses_certificate_names(&self) -> bool {
        self.to_internal().uses_certificate_names()
    }
}

impl Auth {
    /// `jwt_jwks`, if it names a file.
    #[must_use]
    pub fn jwks_file(&self) -> Option<&Path> {
        self.jwt_jwks.as_deref().filter(|path| path_as_url(path).is_none())
    }

    /// `jwt_jwks`, if it is a URL.
    #[must_use]
    pub fn jwks_url(&self) -> Option<&str> {
        self.jwt_jwks.as_deref().and_then(path_as_url)
    }

    /// Whether any authentication method is configured. Set `certificates` if a listener takes user names from client
    /// certificates.
    #[must_use]
    pub fn is_configured(&self, certificates: bool) -> bool {
        self.to_internal().is_configured(certificates)
    }
}

impl Cluster {
    /// The host and port at which other nodes reach this node, or `None` for a standalone node.
    #[must_use]
    pub fn advertised(&self) -> Option<String> {
        self.to_internal().advertised()
    }

    /// The node's display name; empty for a standalone node.
    #[must_use]
    pub fn name(&self) -> String {
        self.to_internal().name()
    }
}

impl From<QueueOverflow> for internal::BridgeOverflow {
    fn from(policy: QueueOverflow) -> Self {
        Self(Some(if policy == QueueOverflow::DropNewest { Overflow::DropNewest } else { Overflow::DropOldest }))
    }
}

impl From<internal::BridgeOverflow> for QueueOverflow {
    fn from(policy: internal::BridgeOverflow) -> Self {
        if policy.0 == Some(Overflow::DropNewest) { Self::DropNewest } else { Self::DropOldest }
    }
}

impl From<Option<String>> for internal::Audiences {
    fn from(audience: Option<String>) -> Self {
        audience.map_or(Self::Auto, |audience| Self::OneOf(vec![audience]))
    }
}

impl From<internal::Audiences> for Option<String> {
    fn from(audiences: internal::Audiences) -> Self {
        audiences.named().first().cloned()
    }
}

#[cfg(test)]
#[allow(unreachable_pub)]
mod tests {
    /// A later release, which has added a setting and a third value for `mode`.
    mod internal {
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct Example {
            pub size: u8,
            pub added: u8,
            pub mode: Mode,
        }

        #[derive(Clone, Debug, Default, PartialEq)]
        pub enum Mode {
            #[default]
            Off,
            On,
            Strict,
        }

        impl From<bool> for Mode {
            fn from(is_on: bool) -> Self {
                if is_on { Self::On } else { Self::Off }
            }
        }

        impl From<Mode> for bool {
            fn from(mode: Mode) -> Self {
                mode != Mode::Off
            }
        }
    }

    use internal::Mode;

    released! { Example = "example" { size: u8, mode: bool, }; }

    #[test]
    fn added_settings_get_their_defaults() {
        assert_eq!(
            Example { size: 1, mode: true }.to_internal(),
            internal::Example { size: 1, added: 0, mode: Mode::On }
        );
    }

    #[test]
    fn added_settings_and_values_survive_a_change_of_another_field() {
        let loaded = internal::Example { size: 1, added: 2, mode: Mode::Strict };
        let mut released = Example::from_internal(loaded.clone());
        released.size = 3;
        assert_eq!(released.apply_to(loaded.clone()), internal::Example { size: 3, ..loaded.clone() });
        released.mode = false;
        assert_eq!(released.apply_to(loaded).mode, Mode::Off);
    }
}
