//! Settings of bridges: `[bridges.NAME]`.

use super::effective::setting_keys;
use super::limits::{BYTE_RATE_LIMIT_TYPE, RATE_LIMIT_TYPE};
use super::preset::Preset;
use super::reader::Reader;
use super::remote::Remote;
use super::sink::{self, Sink};
use super::sink_address::{BridgeAddresses, SinkAddress};
use crate::Overflow;
use crate::referenced_files::Credential;
use crate::setting::{Remotes, SettingInfo, SettingRole};
use crate::value::network::{Secret, SecretString, StringList, UserName};
use crate::value::{
    AnyString, Count, DurationRange, FilePath, Flag, KeepAlive, OneOf, OrKeyword, OrUnlimited, RawValue, Sha256, Size,
    ValueType, quote,
};
use std::path::PathBuf;
use std::time::Duration;

pub(super) const SECTION_DESCRIPTION: &str = "Bridges forward messages to and from other brokers (see docs/bridges.md), \
    or to HTTP endpoints, PostgreSQL and Kafka (see docs/sinks.md). A bridge name consists of lower-case letters, digits, \
    `-` and `_`.";

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
/// The longest session expiry interval that does not mean "never" [MQTT5 3.1.2.11.2].
const MAX_SESSION_EXPIRY: Duration = Duration::from_secs(u32::MAX as u64 - 1);
const MAX_PACKET_BYTES: u32 = 268_435_455;

const FORWARDING_RULE_LIST: StringList =
    StringList { is_valid: |line| !line.trim().is_empty(), description: "lines, such as \"sensors/# out 1\"" };
const TOPIC_FILTER_LIST: StringList = StringList {
    is_valid: |filter| nightjar_mqtt::topic::validate_filter(filter).is_ok(),
    description: "topic filters",
};
const ALPN_PROTOCOL_LIST: StringList =
    StringList { is_valid: |name| !name.is_empty() && name.len() < 256, description: "protocol names" };

/// The operating mode of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The bridge is connected, or is trying to connect.
    Running,
    /// The bridge stays disconnected and queues messages.
    Paused,
    /// Sends its queue without accepting new messages, then disconnects.
    Draining,
}

/// When a bridge connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Connects immediately, and reconnects after every failure.
    Automatic,
    /// Connects when enough messages are queued.
    Lazy,
    /// Connects once, and does not reconnect.
    Once,
}

/// The MQTT version of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// MQTT 5, or an older version if the remote does not support it.
    Auto,
    /// MQTT 3.1.
    V31,
    /// MQTT 3.1.1.
    V311,
    /// MQTT 5.
    V5,
}

/// A bridge's `queue_overflow` setting. `None` means `"default"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgeOverflow(pub Option<Overflow>);

impl BridgeOverflow {
    /// The effective policy, given `session.queue_overflow`. A bridge inherits only `refuse` from that setting, because
    /// bridges in earlier releases did not inherit `drop_newest`.
    #[must_use]
    pub fn resolve(self, session_policy: Overflow) -> Overflow {
        self.0.unwrap_or(if session_policy == Overflow::Refuse { Overflow::Refuse } else { Overflow::DropOldest })
    }
}

const BRIDGE_MODE_KEYWORDS: OneOf<Mode> =
    OneOf(&[("running", Mode::Running), ("paused", Mode::Paused), ("draining", Mode::Draining)]);
const START_MODE_KEYWORDS: OneOf<Start> =
    OneOf(&[("automatic", Start::Automatic), ("lazy", Start::Lazy), ("once", Start::Once)]);
const MQTT_VERSION_KEYWORDS: OneOf<Version> =
    OneOf(&[("auto", Version::Auto), ("3.1", Version::V31), ("3.1.1", Version::V311), ("5", Version::V5)]);
const QUEUE_OVERFLOW_KEYWORDS: OneOf<BridgeOverflow> = OneOf(&[
    ("default", BridgeOverflow(None)),
    ("drop_oldest", BridgeOverflow(Some(Overflow::DropOldest))),
    ("drop_newest", BridgeOverflow(Some(Overflow::DropNewest))),
    ("refuse", BridgeOverflow(Some(Overflow::Refuse))),
]);

macro_rules! bridge {
    ($( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr $(=> $role:ident($($what:expr)?))*; )+) => {
        /// The settings of one bridge.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Bridge {
            /// The bridge's name in the configuration, the log and its state topic.
            pub name: String,
            /// The sink settings, if this bridge is a sink (HTTP, PostgreSQL or Kafka). `address` is then empty.
            pub sink: Option<Sink>,
            /// The values that the bridge's settings have taken from the environment.
            pub substitutions: crate::masking::Substitutions,
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        impl Default for Bridge {
            fn default() -> Self {
                Self { name: "NAME".to_owned(), sink: None, substitutions: Default::default(), $( $field: $default, )+ }
            }
        }

        const BRIDGE_KEYS: &[&str] = &[$(stringify!($field)),+];

        impl Bridge {
            fn read_fields(name: &str, reader: &mut Reader, default: Self) -> Self {
                let key = |field: &str| format!("bridges.{name}.{field}");
                Self {
                    name: name.to_owned(),
                    sink: Sink::read(name, reader),
                    $( $field: reader.value(&key(stringify!($field)), &$kind, default.$field), )+
                    substitutions: reader.substitutions.of_table(&format!("bridges.{name}")),
                }
            }

            /// Whether `found` is a valid value for the bridge or sink setting named `field`.
            pub(super) fn is_valid_value(field: &str, found: &RawValue) -> bool {
                let checks: &[(&str, fn(&RawValue) -> bool)] =
                    &[$((stringify!($field), |found| ValueType::<$type>::read(&$kind, found).is_some())),+];
                checks.iter().any(|(known, accepts)| *known == field && accepts(found)) || Sink::is_valid_value(field, found)
            }

            /// The settings in [`BRIDGE_KEYS`] with their values.
            fn describe_bridge_keys(&self) -> Vec<SettingInfo> {
                vec![$( {
                    let key = format!("bridges.{}.{}", self.name, stringify!($field));
                    let role = SettingRole::default()$(.$role($($what)?))*;
                    SettingInfo::new(key, concat!($($doc, "\n"),+), &$kind, &self.$field, role)
                } ),+]
            }
        }
    };
}

bridge! {
    /// URL of the remote broker, or a list of URLs to try in order. See docs/bridges.md for the schemes. An
    /// `http://`, `https://`, `postgres://` or `kafka://` URL makes the bridge a sink: see docs/sinks.md.
    address: Vec<Remote> = Vec::new(), BridgeAddresses => used_by(Remotes::All);
    /// Forwarding rules in mosquitto's syntax. For example, `"sensors/# out 1"` forwards matching messages to the
    /// remote broker with QoS 1. See docs/bridges.md.
    topics: Vec<String> = Vec::new(), FORWARDING_RULE_LIST => used_by(Remotes::All);
    /// Topic filters of messages that the bridge discards in either direction. They match the local topic.
    exclude: Vec<String> = Vec::new(), TOPIC_FILTER_LIST => used_by(Remotes::All);
    /// An [expression](expressions.md) that selects the messages to forward, such as `"payload.temperature > 80"`. The
    /// bridge discards the others, in either direction.
    filter: Option<String> = None, OrKeyword("none", AnyString) => used_by(Remotes::All);
    /// Operating mode. `"running"` forwards messages. `"paused"` disconnects and queues messages. `"draining"` forwards
    /// the backlog but accepts no new messages.
    mode: Mode = Mode::Running, BRIDGE_MODE_KEYWORDS => used_by(Remotes::All);
    /// Applies defaults for a known MQTT service. Explicit settings override the preset.
    preset: Preset = Preset::None, super::preset::PRESET_KEYWORDS;
    /// Moves to the next address after a connection failure and stays there. With `false`, the first address is the
    /// primary, and the bridge returns to it when it is reachable.
    round_robin: bool = false, Flag;
    /// Time between checks of the primary address while the bridge uses a fallback address. The interval doubles after
    /// each failed attempt to return.
    primary_check_interval: Duration = Duration::from_secs(30), DurationRange(SECOND, DAY);
    /// Controls when the bridge connects. `"automatic"` connects immediately and reconnects after failures. `"lazy"`
    /// connects when `lazy_threshold` messages are queued. `"once"` does not reconnect after losing the connection.
    start: Start = Start::Automatic, START_MODE_KEYWORDS => used_by(Remotes::All);
    /// Number of queued messages at which a lazy bridge connects.
    lazy_threshold: u64 = 10, Count(1..=1_000_000_000) => used_by(Remotes::All);
    /// Time without messages after which a lazy bridge disconnects.
    idle_timeout: Duration = Duration::from_secs(60), DurationRange(SECOND, DAY) => used_by(Remotes::All);
    /// MQTT protocol version. `"auto"` tries MQTT 5 and falls back to older versions.
    version: Version = Version::Auto, MQTT_VERSION_KEYWORDS;
    /// Client ID on the remote broker. `"auto"` is the bridge name, a dot and a number that identifies this data
    /// directory. MQTT 3.1 allows 23 bytes, so `"auto"` fits if the bridge name has at most 14. The log and `ctl bridge
    /// show` report when the remote broker rejects a longer ID.
    client_id: Option<String> = None, OrKeyword("auto", AnyString);
    /// User name for the remote broker.
    username: Option<String> = None, OrKeyword("none", UserName) => used_by(Remotes::All);
    /// Password for the remote broker.
    password: Option<Secret> = None, OrKeyword("none", SecretString(1)) => used_by(Remotes::All);
    /// File that contains the password or token, as an alternative to `password`.
    password_file: Option<PathBuf> = None, OrKeyword("none", FilePath) => used_by(Remotes::All);
    /// Keep alive interval. The bridge closes the connection if the remote broker is silent for 1.5 times this
    /// interval.
    keep_alive: u16 = 60, KeepAlive;
    /// Timeout for a connection attempt, from DNS lookup to CONNACK.
    connect_timeout: Duration = Duration::from_secs(20), DurationRange(SECOND, HOUR) => used_by(Remotes::All);
    /// Starts a new session on the remote broker at every reconnect. Messages that the remote broker would have queued
    /// are lost, and in-flight messages may be duplicated.
    clean_start: bool = false, Flag;
    /// Discards the bridge's local queue when the connection is lost. No messages are queued while the bridge is
    /// disconnected.
    clean_local: bool = false, Flag => used_by(Remotes::All);
    /// Time that an MQTT 5 remote broker keeps the session while the bridge is offline.
    session_expiry: Option<Duration> = Some(14 * DAY),
        OrKeyword("unlimited", DurationRange(Duration::ZERO, MAX_SESSION_EXPIRY));
    /// CA certificates (PEM) that verify the remote broker's certificate. `"system"` uses the system trust store.
    ca: Option<PathBuf> = None, OrKeyword("system", FilePath) => protects("the private CA") => used_by(Remotes::All)
        => rotates(Credential::Bridge);
    /// Client certificate chain (PEM), for remote brokers that require mTLS.
    certificate: Option<PathBuf> = None, OrKeyword("none", FilePath) => per_node() => used_by(Remotes::All)
        => rotates(Credential::Bridge);
    /// Private key (PEM) for `certificate`.
    key: Option<PathBuf> = None, OrKeyword("none", FilePath) => per_node() => used_by(Remotes::All)
        => rotates(Credential::Bridge);
    /// Host name that the remote broker's certificate must contain. The bridge also sends this name as SNI. `"address"`
    /// uses the host in `address`.
    server_name: Option<String> = None, OrKeyword("address", AnyString) => used_by(Remotes::All);
    /// ALPN protocol names to offer in the TLS handshake.
    alpn: Vec<String> = Vec::new(), ALPN_PROTOCOL_LIST;
    /// Pins the remote broker's certificate by its SHA-256 fingerprint. The bridge accepts only this certificate,
    /// regardless of the issuer. Update the value when the certificate is renewed.
    fingerprint: Option<[u8; 32]> = None, OrKeyword("none", Sha256) => protects("the pinned certificate")
        => used_by(Remotes::All);
    /// Matches the host name against the common name if the certificate has no subject alternative names. mosquitto's
    /// manual creates such certificates. This check is weaker, because CAs do not validate the common name.
    common_name: bool = false, Flag => used_by(Remotes::All);
    /// Disables certificate verification. An attacker between the two brokers can then read and modify all messages.
    insecure: bool = false, Flag => used_by(Remotes::All);
    /// Identifies the connection as a bridge to MQTT 3 brokers, like mosquitto's `try_private`. The remote broker then
    /// preserves retain flags and does not echo the bridge's messages. If the remote broker rejects the flag, the
    /// bridge reconnects without it.
    bridge_flag: bool = true, Flag;
    /// Identifies the connection as a Nightjar bridge to MQTT 5 brokers. This prevents message loops between Nightjar
    /// brokers.
    identify: bool = true, Flag;
    /// Publishes the bridge's connection state on the local and remote brokers. See docs/bridges.md for the topics.
    notifications: bool = true, Flag => used_by(Remotes::All);
    /// Publishes the connection state only on the local broker.
    notifications_local_only: bool = false, Flag;
    /// Overrides the connection state topic on both brokers.
    notification_topic: Option<String> = None, OrKeyword("default", AnyString) => used_by(Remotes::All);
    /// Preserves the retain flag on messages forwarded to the remote broker.
    outgoing_retain: bool = true, Flag;
    /// User whose access rules apply to the bridge on the local broker. With `"none"`, the bridge is unrestricted.
    local_user: Option<String> = None, OrKeyword("none", AnyString) => protects("the permissions of the bridge")
        => used_by(Remotes::All);
    /// Maximum number of messages queued on disk for the remote broker. `"default"` uses `session.queue_messages` if
    /// you have changed that, and otherwise [depends on the memory](bridges.md#queue-size).
    queue_messages: Option<u64> = None, OrKeyword("default", OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1)))
        => used_by(Remotes::All);
    /// Maximum size of the bridge's queue. `"default"` uses `session.queue_bytes` if you have changed that, and
    /// otherwise a tenth of the disk, but at least 1 GiB.
    queue_bytes: Option<u64> = None, OrKeyword("default", OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50)))
        => used_by(Remotes::All);
    /// Maximum time that a message stays in the queue. Older messages become dead letters.
    queue_age: Option<Duration> = None, OrKeyword("unlimited", DurationRange(SECOND, MAX_SESSION_EXPIRY))
        => used_by(Remotes::All);
    /// Policy for a full queue, with the values of `session.queue_overflow`. `"default"` is `"refuse"` if sessions have
    /// that policy, and otherwise `"drop_oldest"`.
    queue_overflow: BridgeOverflow = BridgeOverflow(None), QUEUE_OVERFLOW_KEYWORDS => used_by(Remotes::All);
    /// Queues QoS 0 messages too, and forwards them with QoS 1. For sinks, the default is `true`.
    queue_qos0: bool = false, Flag => used_by(Remotes::All);
    /// Maximum number of unacknowledged QoS 1 and 2 messages sent to the remote broker. The remote broker's Receive
    /// Maximum applies if it is lower. For sinks, the default is 2000.
    max_inflight: u16 = 1_000, Count(1..=65_535) => used_by(Remotes::All);
    /// Maximum number of unacknowledged QoS 1 and 2 messages that an MQTT 5 remote broker may send.
    receive_maximum: u16 = 1_000, Count(1..=65_535);
    /// Outbound rate limit, in messages per second. Use it for services that drop messages above a quota.
    publish_rate: u64 = 0, RATE_LIMIT_TYPE => used_by(Remotes::All);
    /// Outbound rate limit, in bytes per second.
    publish_bytes: u64 = 0, BYTE_RATE_LIMIT_TYPE => used_by(Remotes::All);
    /// Rate at which a backlog or replay is sent, in messages per second, in addition to the rate of new messages. It
    /// protects slow consumers at the remote. The `mosquitto` preset sets 300.
    catch_up_rate: u64 = 0, RATE_LIMIT_TYPE => used_by(Remotes::All);
    /// Timeout for the acknowledgement of the oldest in-flight message. After the timeout, the bridge reconnects and
    /// resends the message.
    ack_timeout: Duration = Duration::from_secs(60), DurationRange(SECOND, DAY) => used_by(Remotes::All);
    /// Maximum size of a packet sent to the remote broker. The remote broker's own limit applies if it is lower.
    max_packet_size: u32 = MAX_PACKET_BYTES, OrUnlimited(MAX_PACKET_BYTES, Size(128..=MAX_PACKET_BYTES));
    /// Highest QoS level that the remote broker accepts. Messages with a higher QoS are downgraded.
    max_qos: u8 = 2, Count(0..=2);
    /// Declares that the remote broker supports retained messages. With `false`, the bridge clears the retain flag on
    /// outbound messages.
    retain_available: bool = true, Flag;
    /// Minimum time between two retained messages on one topic. Use it for services with such a quota. A message that
    /// has already been superseded is sent immediately, without the retain flag.
    retained_interval: Option<Duration> = None, OrKeyword("off", DurationRange(Duration::from_millis(1), HOUR));
    /// Declares that the remote broker sends its retained messages to wildcard subscriptions. With `false`, the bridge
    /// requests them only for filters without wildcards, and does not treat the others as lost.
    wildcard_replay: bool = true, Flag;
    /// Checks after a reconnect that the remote broker still has the retained messages of `out` rules, and resends
    /// those that differ. Disable it for services that never restart with stale data.
    verify_retained: bool = true, Flag;
    /// Maximum number of topic levels that the remote broker accepts.
    max_topic_levels: usize = 65_535, OrUnlimited(65_535, Count(1..=65_534));
    /// Maximum topic length that the remote broker accepts, in bytes.
    max_topic_length: usize = 65_535, OrUnlimited(65_535, Count(1..=65_534));
    /// Maximum number of topic filters per SUBSCRIBE packet sent to the remote broker.
    max_filters: usize = 100, Count(1..=10_000);
    /// Dead-letter topic prefix. A copy of each message that the remote rejects is published locally under this prefix.
    /// With `"drop"`, no copy is published. The broker [stores dead letters](dead-letters.md) in both cases.
    dead_letter: Option<String> = None, OrKeyword("drop", crate::value::TopicPrefix) => used_by(Remotes::All);
    /// Time window for detecting looped messages by topic and payload. This stops loops through brokers that drop user
    /// properties, such as MQTT 3 brokers. Detection starts only after messages have arrived by several paths. With
    /// `"off"`, messages in such loops circulate indefinitely. The largest value of any bridge applies to all bridges.
    loop_window: Option<Duration> = Some(Duration::from_secs(10)), OrKeyword("off", DurationRange(SECOND, HOUR));
    /// Maximum number of bridges that a message may cross. Only hops between MQTT 5 brokers are counted. The largest
    /// value of any bridge applies to all bridges.
    max_hops: u8 = 8, Count(1..=255);
    /// Initial reconnect delay, with jitter. The delay doubles after each failure (exponential backoff).
    retry_base: Duration = SECOND, DurationRange(Duration::from_millis(100), HOUR) => used_by(Remotes::All);
    /// Maximum reconnect delay.
    retry_cap: Duration = Duration::from_secs(60), DurationRange(Duration::from_millis(100), DAY)
        => used_by(Remotes::All);
    /// Time that a connection must stay up before the reconnect delay resets to `retry_base`.
    retry_reset: Duration = Duration::from_secs(10), DurationRange(SECOND, DAY) => used_by(Remotes::All);
}

/// The names of all bridge settings, including those that apply only to sinks.
pub(super) const SETTING_KEYS: &[&str] = &{
    let mut keys = [""; BRIDGE_KEYS.len() + sink::SETTING_KEYS.len()];
    let (own, sink_keys) = keys.split_at_mut(BRIDGE_KEYS.len());
    own.copy_from_slice(BRIDGE_KEYS);
    sink_keys.copy_from_slice(sink::SETTING_KEYS);
    keys
};

/// A bridge setting as the dashboard's form displays it.
#[derive(Clone, Debug)]
pub struct ShownSetting {
    /// The name within the bridge's table.
    pub key: String,
    /// The value as in the configuration file, with secrets masked.
    pub value: serde_json::Value,
    /// The value for an administrator who edits the bridge. It has the path of a webhook, and text from variables.
    pub editable_value: serde_json::Value,
    /// Whether the whole value is a secret.
    pub is_secret: bool,
    /// Whether the value is the default.
    pub is_default: bool,
    /// A description of the values that the setting accepts.
    pub expected: String,
}

impl Bridge {
    /// The settings that apply to this kind of bridge (MQTT or sink), in the form that the dashboard displays.
    #[must_use]
    pub fn shown_settings(&self) -> Vec<ShownSetting> {
        let default = Self { name: self.name.clone(), ..Self::defaults(self.preset, self.sink.is_some()) };
        let defaults = Self { preset: Preset::None, ..default }.describe_all_settings();
        // The TOML form of every value is also valid JSON.
        let to_json = |value: String| serde_json::from_str(&value).unwrap_or(serde_json::Value::String(value));
        let show = |setting: SettingInfo| ShownSetting {
            is_secret: setting.role.is_secret,
            is_default: defaults.iter().any(|default| default.key == setting.key && default.value == setting.value),
            key: setting.key.rsplit('.').next().unwrap_or_default().to_owned(),
            value: to_json(self.substitutions.show(&setting)),
            editable_value: to_json(setting.value),
            expected: setting.expected,
        };
        self.describe().into_iter().map(show).collect()
    }

    /// The names of the secrets that are an alternative to a setting `NAME_file`.
    #[must_use]
    pub fn secret_names() -> Vec<&'static str> {
        let has_file = |name: &&str| SETTING_KEYS.iter().any(|key| key.strip_suffix("_file") == Some(name));
        setting_keys(|role| role.is_secret).filter_map(|key| key.strip_prefix("bridges.*.")).filter(has_file).collect()
    }

    /// All settings with their values, including those that do not apply to this kind of bridge (MQTT or sink).
    pub(super) fn describe_all_settings(&self) -> Vec<SettingInfo> {
        let mut settings = self.describe_bridge_keys();
        settings.extend(self.sink.clone().unwrap_or_else(Sink::defaults).describe(&self.name));
        settings
    }

    /// The settings that apply to this kind of bridge (MQTT or sink), with their values.
    pub(super) fn describe(&self) -> Vec<SettingInfo> {
        let mut settings = self.describe_all_settings();
        settings.retain(|setting| setting.role.applies_to(self.sink.as_ref().map(|sink| sink.address.kind)));
        if let Some((sink, address)) =
            self.sink.as_ref().zip(settings.iter_mut().find(|setting| setting.key.ends_with(".address")))
        {
            address.value = quote(&sink.address.to_string());
            address.masked_text = Some(sink.address.masked_parts().into());
        }
        settings
    }

    /// Reads the bridge's settings.
    pub(super) fn read(name: &str, reader: &mut Reader) -> Self {
        let key = |field: &str| format!("bridges.{name}.{field}");
        let preset = reader.value(&key("preset"), &super::preset::PRESET_KEYWORDS, Preset::None);
        for (field, expected) in [("address", BridgeAddresses.expected()), ("topics", FORWARDING_RULE_LIST.expected())]
        {
            if !reader.has_setting(&key(field)) {
                reader.report_error(&key(field), format!("missing: expected {expected}"));
            }
        }
        let is_sink = reader.raw_value(&key("address")).and_then(SinkAddress::extract_sink_url).is_some();
        Self::read_fields(name, reader, Self::defaults(preset, is_sink))
    }

    /// The default settings of an MQTT bridge or a sink that uses `preset`.
    pub(super) fn defaults(preset: Preset, is_sink: bool) -> Self {
        let mut default = preset.settings();
        if is_sink {
            // Sinks queue QoS 0 messages, because most sensors use QoS 0 and a database restart should not lose their
            // readings.
            (default.max_inflight, default.queue_qos0) = (sink::DEFAULT_MAX_INFLIGHT, true);
        }
        default
    }

    /// Checks settings that depend on each other.
    pub(super) fn check(&self, reader: &mut Reader) {
        let key = |field: &str| format!("bridges.{}.{field}", self.name);
        if self.address.is_empty()
            && reader.raw_value(&key("address")).is_some_and(|found| SinkAddress::extract_sink_url(found).is_none())
        {
            reader.report_error(&key("address"), format!("expected {}", BridgeAddresses.expected()));
        }
        if self.certificate.is_some() != self.key.is_some() {
            let field = if self.certificate.is_some() { "key" } else { "certificate" };
            reader.report_error(&key(field), "expected certificate and key to be set, or neither".to_owned());
        }
        if self.password.is_some() && self.password_file.is_some() {
            reader
                .report_error(&key("password_file"), "expected either password or password_file, not both".to_owned());
        }
        if self.retry_base > self.retry_cap {
            reader.report_error(&key("retry_base"), "expected at most the value of retry_cap".to_owned());
        }
        if let Some(sink) = &self.sink {
            return sink.check(self, reader);
        }
        // MQTT 3 does not allow a password without a user name [MQTT-3.1.2-22].
        let has_password = self.password.is_some() || self.password_file.is_some();
        let is_invalid_sink = reader.raw_value(&key("address")).and_then(SinkAddress::extract_sink_url).is_some();
        if has_password && self.username.is_none() && self.version != Version::V5 && !is_invalid_sink {
            reader.report_error(
                &key("username"),
                "a password requires a user name: set one, or use version = \"5\"".to_owned(),
            );
        }
    }
}
