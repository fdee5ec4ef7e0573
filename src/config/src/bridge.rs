//! Settings of bridges: `[bridges.NAME]`.

use super::limits::{BYTE_RATE, RATE};
use super::preset::Preset;
use super::reader::Reader;
use super::remote::{Remote, Remotes};
use super::sections::Described;
use crate::value::network::{Hidden, Secret, Texts, UserName};
use crate::value::{
    Count, FilePath, Flag, KeepAlive, Or, OrUnlimited, Plain, RawValue, Sha256, Size, Span, ValueType, Word,
};
use std::path::PathBuf;
use std::time::Duration;

pub(super) const ABOUT: &str = "Bridges to other brokers: see docs/bridges.md. Each table has a name of its own, of \
    lower-case letters, digits, `-` and `_`.";

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
/// The longest session expiry interval that does not mean "never" [MQTT5 3.1.2.11.2].
const MAX_EXPIRY: Duration = Duration::from_secs(u32::MAX as u64 - 1);
const MAX_PACKET_BYTES: u32 = 268_435_455;

const RULES: Texts = Texts { each: |line| !line.trim().is_empty(), what: "lines, as \"sensors/# out 1\"" };
const PROTOCOLS: Texts = Texts { each: |name| !name.is_empty() && name.len() < 256, what: "protocol names" };

/// The operating mode of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Connected, or trying to connect.
    Running,
    /// Not connected. Messages are queued.
    Paused,
    /// Sends its queue without accepting new messages, then disconnects.
    Draining,
}

/// When a bridge connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Always, and again after every loss.
    Automatic,
    /// When enough messages are queued.
    Lazy,
    /// Once, and not again after a loss.
    Once,
}

/// The MQTT version of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// 5, or an older one if the remote does not support it.
    Auto,
    /// MQTT 3.1.
    V31,
    /// MQTT 3.1.1.
    V311,
    /// MQTT 5.
    V5,
}

/// What happens to a new message if the bridge's queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueOverflow {
    /// The oldest message in the queue is dropped.
    DropOldest,
    /// The new message is not queued for this bridge.
    DropNewest,
}

impl From<QueueOverflow> for nightjar_base::Overflow {
    fn from(setting: QueueOverflow) -> Self {
        match setting {
            QueueOverflow::DropOldest => Self::DropOldest,
            QueueOverflow::DropNewest => Self::DropNewest,
        }
    }
}

const MODE: Word<Mode> = Word(&[("running", Mode::Running), ("paused", Mode::Paused), ("draining", Mode::Draining)]);
const START: Word<Start> = Word(&[("automatic", Start::Automatic), ("lazy", Start::Lazy), ("once", Start::Once)]);
const VERSION: Word<Version> =
    Word(&[("auto", Version::Auto), ("3.1", Version::V31), ("3.1.1", Version::V311), ("5", Version::V5)]);
const OVERFLOW: Word<QueueOverflow> =
    Word(&[("drop_oldest", QueueOverflow::DropOldest), ("drop_newest", QueueOverflow::DropNewest)]);

macro_rules! bridge {
    ($( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr; )+) => {
        /// One bridge.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Bridge {
            /// Its name in the config, in the log and in its state topic.
            pub name: String,
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        impl Default for Bridge {
            fn default() -> Self {
                Self { name: "NAME".to_owned(), $( $field: $default, )+ }
            }
        }

        pub(super) const KEYS: &[&str] = &[$(stringify!($field)),+];

        impl Bridge {
            fn take(name: &str, reader: &mut Reader, default: Self) -> Self {
                let key = |field: &str| format!("bridges.{name}.{field}");
                Self {
                    name: name.to_owned(),
                    $( $field: reader.value(&key(stringify!($field)), &$kind, default.$field), )+
                }
            }

            /// Whether `found` is a valid value of a setting.
            pub(super) fn accepts(field: &str, found: &RawValue) -> bool {
                let checks: &[(&str, fn(&RawValue) -> bool)] =
                    &[$((stringify!($field), |found| ValueType::<$type>::read(&$kind, found).is_some())),+];
                checks.iter().any(|(known, accepts)| *known == field && accepts(found))
            }

            /// All settings with their values.
            pub(super) fn describe(&self) -> Vec<Described> {
                vec![$( {
                    let kind = $kind;
                    Described {
                        key: format!("bridges.{}.{}", self.name, stringify!($field)),
                        about: concat!($($doc, "\n"),+).to_owned(),
                        expected: ValueType::<$type>::expected(&kind),
                        value: ValueType::<$type>::show(&kind, &self.$field),
                    }
                } ),+]
            }
        }
    };
}

bridge! {
    /// The URL of the remote broker, as `"mqtts://hub.example"`, or several, in the order in which they are tried.
    /// docs/bridges.md has the schemes.
    address: Vec<Remote> = Vec::new(), Remotes;
    /// What is forwarded, one rule a line, in mosquitto's form: `"sensors/# out 1"` sends those topics with QoS 1.
    /// docs/bridges.md has the rules.
    topics: Vec<String> = Vec::new(), RULES;
    /// `"running"`, `"paused"` (messages are queued) or `"draining"` (the queue is sent and nothing new is accepted).
    mode: Mode = Mode::Running, MODE;
    /// Defaults for a known service. Settings of this table override them.
    preset: Preset = Preset::None, super::preset::PRESET;
    /// After a loss, connects to the next address and stays there. Otherwise the first address is preferred, and the
    /// bridge returns to it.
    round_robin: bool = false, Flag;
    /// How often a bridge that is connected to another address checks the first one. It doubles after each return that
    /// fails.
    home_interval: Duration = Duration::from_secs(30), Span(SECOND, DAY);
    /// When it connects: `"automatic"` at once and after each loss, `"lazy"` when `lazy_threshold` messages wait,
    /// `"once"` not again after a loss.
    start: Start = Start::Automatic, START;
    /// Messages that must wait before a lazy bridge connects.
    lazy_threshold: u64 = 10, Count(1..=1_000_000_000);
    /// How long a lazy bridge stays connected without messages.
    idle_timeout: Duration = Duration::from_secs(60), Span(SECOND, DAY);
    /// The MQTT version. `"auto"` is 5, or an older one if the remote does not support it.
    version: Version = Version::Auto, VERSION;
    /// The client identifier at the remote. `"auto"` is the bridge's name, a dot, and a number of this data folder.
    /// MQTT 3.1 allows at most 23 bytes, which `"auto"` keeps to if the name has at most 14. If the remote refuses a
    /// longer one, the log and `ctl bridge show` say so.
    client_id: Option<String> = None, Or("auto", Plain);
    /// The user name at the remote.
    username: Option<String> = None, Or("none", UserName);
    /// The password at the remote.
    password: Option<Secret> = None, Or("none", Hidden(1));
    /// A file with the password or token.
    password_file: Option<PathBuf> = None, Or("none", FilePath);
    /// The keep alive in seconds. A remote that is silent for one and a half of it is disconnected.
    keep_alive: u16 = 60, KeepAlive;
    /// How long a connection may take, from the name's resolution to CONNACK.
    connect_timeout: Duration = Duration::from_secs(20), Span(SECOND, HOUR);
    /// Begins a new session at the remote after each loss. Messages that it would have queued are lost, and some in
    /// flight may arrive twice.
    clean_start: bool = false, Flag;
    /// Deletes the bridge's queue here after each loss, and queues nothing while the remote is away.
    clean_local: bool = false, Flag;
    /// How long an MQTT 5 remote keeps the session while the bridge is away.
    session_expiry: Option<Duration> = Some(14 * DAY), Or("unlimited", Span(Duration::ZERO, MAX_EXPIRY));
    /// The authorities (PEM) for the remote's certificate. `"system"` uses those of the system.
    ca: Option<PathBuf> = None, Or("system", FilePath);
    /// The bridge's certificate chain (PEM), for remotes that ask for one.
    certificate: Option<PathBuf> = None, Or("none", FilePath);
    /// Its private key (PEM).
    key: Option<PathBuf> = None, Or("none", FilePath);
    /// The name that the remote's certificate must have, also sent as SNI. `"address"` is the host of the address.
    server_name: Option<String> = None, Or("address", Plain);
    /// Protocol names for the TLS handshake (ALPN).
    alpn: Vec<String> = Vec::new(), PROTOCOLS;
    /// The SHA-256 of the remote's certificate. Exactly this certificate is accepted, whoever signed it. Change it when
    /// the remote gets a new one.
    fingerprint: Option<[u8; 32]> = None, Or("none", Sha256);
    /// Accepts the common name of a certificate without alternative names, as mosquitto's manual makes them. It is
    /// weaker, since authorities do not check that name.
    common_name: bool = false, Flag;
    /// Accepts any certificate. Anybody between the two brokers can then read and change all messages.
    insecure: bool = false, Flag;
    /// Tells remotes before MQTT 5 that this is a bridge. They then send nothing back, and keep retain flags. If a
    /// remote refuses, the bridge connects without it.
    bridge_flag: bool = true, Flag;
    /// Tells MQTT 5 remotes that this is a bridge of a Nightjar. Between two Nightjars it prevents loops.
    identify: bool = true, Flag;
    /// Publishes whether the bridge is connected, here and at the remote. docs/bridges.md has the topics.
    notifications: bool = true, Flag;
    /// Publishes it here alone.
    notifications_local_only: bool = false, Flag;
    /// Another topic for it, on both sides.
    notification_topic: Option<String> = None, Or("default", Plain);
    /// Sends retain flags.
    outgoing_retain: bool = true, Flag;
    /// The user whose access rules apply to the bridge here. With `"none"` it may do everything.
    local_user: Option<String> = None, Or("none", Plain);
    /// The largest number of messages that wait for the remote. They are on disk. The default is
    /// `session.queue_messages`.
    queue_messages: Option<u64> = None, Or("default", OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1)));
    /// The same in bytes. The default is `session.queue_bytes`.
    queue_bytes: Option<u64> = None, Or("default", OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50)));
    /// Messages that have waited longer are dropped.
    queue_age: Option<Duration> = None, Or("unlimited", Span(SECOND, MAX_EXPIRY));
    /// What happens to a message for a full queue: `"drop_oldest"` or `"drop_newest"`. Dropped messages are counted and
    /// logged.
    queue_overflow: QueueOverflow = QueueOverflow::DropOldest, OVERFLOW;
    /// Queues QoS 0 messages too.
    queue_qos0: bool = false, Flag;
    /// The largest number of unacknowledged QoS 1 and 2 messages to the remote. A smaller Receive Maximum of the remote
    /// counts.
    max_inflight: u16 = 1_000, Count(1..=65_535);
    /// The same from an MQTT 5 remote to here.
    receive_maximum: u16 = 1_000, Count(1..=65_535);
    /// The largest number of messages a second to the remote, for remotes that drop what comes faster.
    publish_rate: u64 = 0, RATE;
    /// The same in bytes.
    publish_bytes: u64 = 0, BYTE_RATE;
    /// How long the remote may leave the oldest message unacknowledged. Then the bridge connects again and repeats it.
    ack_timeout: Duration = Duration::from_secs(60), Span(SECOND, DAY);
    /// The largest packet to the remote. A smaller limit of the remote counts.
    max_packet_size: u32 = MAX_PACKET_BYTES, OrUnlimited(MAX_PACKET_BYTES, Size(128..=MAX_PACKET_BYTES));
    /// The highest QoS that the remote accepts. Other messages are sent with this one.
    max_qos: u8 = 2, Count(0..=2);
    /// The remote accepts retained messages. If not, retain flags are removed.
    retain_available: bool = true, Flag;
    /// The largest number of topic levels that the remote accepts.
    max_topic_levels: usize = 65_535, OrUnlimited(65_535, Count(1..=65_534));
    /// The largest number of topic bytes that the remote accepts.
    max_topic_length: usize = 65_535, OrUnlimited(65_535, Count(1..=65_534));
    /// The largest number of filters in a SUBSCRIBE to the remote.
    max_filters: usize = 100, Count(1..=10_000);
    /// What happens to messages that the remote never accepts: `"drop"` counts and logs them. A topic prefix also
    /// publishes them here below it.
    dead_letter: Option<String> = None, Or("drop", crate::value::TopicPrefix);
    /// How long a message is recognised by its topic and content, to end loops of brokers that lose user properties
    /// (before MQTT 5, or other makes). It is used only after messages came by several ways. With `"off"`, messages in
    /// such loops circle for ever. The longest value of all bridges applies to all.
    loop_window: Option<Duration> = Some(Duration::from_secs(10)), Or("off", Span(SECOND, HOUR));
    /// The largest number of bridges that a message may pass, counted between MQTT 5 brokers. The largest value of all
    /// bridges applies to all.
    max_hops: u8 = 8, Count(1..=255);
    /// The wait after a first loss, more or less by chance. It doubles after each further one.
    retry_base: Duration = SECOND, Span(Duration::from_millis(100), HOUR);
    /// The longest wait.
    retry_cap: Duration = Duration::from_secs(60), Span(Duration::from_millis(100), DAY);
    /// How long a connection must last for the next loss to count as the first.
    retry_reset: Duration = Duration::from_secs(10), Span(SECOND, DAY);
}

impl Bridge {
    /// Reads the bridge's settings.
    pub(super) fn read(name: &str, reader: &mut Reader) -> Self {
        let key = |field: &str| format!("bridges.{name}.{field}");
        let preset = reader.value(&key("preset"), &super::preset::PRESET, Preset::None);
        for (field, expected) in [("address", Remotes.expected()), ("topics", RULES.expected())] {
            if !reader.has(&key(field)) {
                reader.mistake(&key(field), format!("missing: expected {expected}"));
            }
        }
        Self::take(name, reader, preset.settings())
    }

    /// Checks settings that depend on each other.
    pub(super) fn check(&self, reader: &mut Reader) {
        let key = |field: &str| format!("bridges.{}.{field}", self.name);
        if self.address.is_empty() && reader.has(&key("address")) {
            reader.mistake(&key("address"), format!("expected {}", Remotes.expected()));
        }
        if self.certificate.is_some() != self.key.is_some() {
            let field = if self.certificate.is_some() { "key" } else { "certificate" };
            reader.mistake(&key(field), "expected certificate and key to be set, or neither".to_owned());
        }
        if self.password.is_some() && self.password_file.is_some() {
            reader.mistake(&key("password_file"), "expected one of password and password_file".to_owned());
        }
        if self.retry_base > self.retry_cap {
            reader.mistake(&key("retry_base"), "expected at most the value of retry_cap".to_owned());
        }
        // MQTT before 5 has no password without a user name [MQTT-3.1.2-22].
        let has_password = self.password.is_some() || self.password_file.is_some();
        if has_password && self.username.is_none() && self.version != Version::V5 {
            reader.mistake(&key("username"), "expected a user name with the password, or version = \"5\"".to_owned());
        }
    }
}
