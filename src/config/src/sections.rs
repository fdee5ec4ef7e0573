//! The `section!` macro and the general sections. Each setting's name, type, default, range and description are written
//! once.
//!
//! These tables generate the struct that the broker reads, its validation, `docs/configuration.md` and the output of
//! `check-config --effective`.

use super::limits::{MAX_BUFFER_BYTES, RATE_LIMIT_TYPE};
use super::reader::Reader;
use crate::preset::MOSQUITTO_CATCH_UP_RATE;
use crate::setting::{SettingInfo, When};
use crate::topics::{
    CLIENT_EVENT_FORMAT_KEYWORDS, CONTROL_CHARACTER_KEYWORDS, ClientEventFormat, ControlCharacters,
    ESCAPE_PROPERTIES_KEYWORDS, EscapeProperties, FOREIGN_PREFIX_LIST, GroupStrategies, SHARED_STRATEGY_KEYWORDS,
    SharedStrategy, TopicPolicies, TopicPolicy,
};
use crate::value::network::StringList;
use crate::value::{
    Count, DurationRange, FilePath, Flag, KeepAlive, OneOf, OrKeyword, OrUnlimited, Size, TimeOfDay, TopicPrefix,
};
use nightjar_platform::task;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
/// The longest session expiry interval that does not mean "never" [MQTT5 3.1.2.11.2].
const MAX_SESSION_EXPIRY: Duration = Duration::from_secs(u32::MAX as u64 - 1);
/// The largest remaining length that four bytes can encode [MQTT5 1.5.5].
const MAX_PACKET_BYTES: u32 = 268_435_455;

/// One section of the config file.
pub(super) trait Section: Default {
    const KEY: &'static str;
    const SECTION_DESCRIPTION: &'static str;
    /// Reads the section. Invalid settings are reported to the reader and keep their defaults.
    fn read(reader: &mut Reader) -> Self;
    /// All settings with their values in `self`.
    fn describe(&self) -> Vec<SettingInfo>;
}

macro_rules! section {
    (
        $(#[doc = $about:literal])+
        $name:ident = $section:literal $(=> takes_effect($when:expr))? {
            $( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr $(=> $role:ident($($what:expr)?))*; )+
        }
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name { $( $(#[doc = $doc])+ pub $field: $type, )+ }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $field: $default, )+ }
            }
        }

        impl Section for $name {
            const KEY: &'static str = $section;
            const SECTION_DESCRIPTION: &'static str = concat!($($about, "\n"),+);

            fn read(reader: &mut Reader) -> Self {
                let default = Self::default();
                Self { $( $field: reader.value(concat!($section, ".", stringify!($field)), &$kind, default.$field), )+ }
            }

            fn describe(&self) -> Vec<SettingInfo> {
                let section_role = $crate::setting::SettingRole::default()$(.takes_effect($when))?;
                vec![$( {
                    let key = format!("{}.{}", $section, stringify!($field));
                    let role = section_role$(.$role($($what)?))*;
                    SettingInfo::new(key, concat!($($doc, "\n"),+), &$kind, &self.$field, role)
                } ),+]
            }
        }
    };
}

pub(super) use section;

/// When a message is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After the message is synced to disk, so that it survives a crash or a power failure.
    Sync,
    /// After the message is written. The disk is synced every `store.sync_interval`, so a power failure loses at most
    /// that interval.
    Interval,
    /// Messages are acknowledged immediately. Nothing is stored on disk, so a restart loses all state.
    Memory,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(DURABILITY_KEYWORDS.keyword(self))
    }
}

/// What happens to a new message if a session's queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// The oldest message in the queue is dropped.
    DropOldest,
    /// The new message is not queued for this session.
    DropNewest,
    /// An MQTT 5 publisher receives reason code 0x97. An MQTT 3 publisher is disconnected without an acknowledgement.
    Refuse,
}

impl From<Overflow> for nightjar_base::Overflow {
    fn from(setting: Overflow) -> Self {
        match setting {
            Overflow::DropOldest => Self::DropOldest,
            Overflow::DropNewest => Self::DropNewest,
            Overflow::Refuse => Self::Refuse,
        }
    }
}

/// The log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Problems that require action by the operator.
    Error,
    /// Problems that the operator should know about.
    Warn,
    /// Start and stop, and one line for each connect and disconnect.
    Info,
    /// Diagnostic details, such as port probes. Packets are logged only if the broker was also started with `-v`.
    Debug,
    /// The most detailed level, which includes all log messages.
    Trace,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

const DURABILITY_KEYWORDS: OneOf<Durability> =
    OneOf(&[("sync", Durability::Sync), ("interval", Durability::Interval), ("memory", Durability::Memory)]);
const QUEUE_OVERFLOW_KEYWORDS: OneOf<Overflow> = OneOf(&[
    ("drop_oldest", Overflow::DropOldest),
    ("drop_newest", Overflow::DropNewest),
    ("refuse", Overflow::Refuse),
]);
const LOG_LEVEL_KEYWORDS: OneOf<Level> = OneOf(&[
    ("error", Level::Error),
    ("warn", Level::Warn),
    ("info", Level::Info),
    ("debug", Level::Debug),
    ("trace", Level::Trace),
]);
const LOG_FORMAT_KEYWORDS: OneOf<Format> = OneOf(&[("text", Format::Text), ("json", Format::Json)]);

section! {
    /// Settings of the broker process.
    Node = "node" => takes_effect(When::Restart) {
        /// Number of threads that serve clients. `"cores"` starts one thread per CPU core available to the process.
        workers: Option<usize> = None, OrKeyword("cores", Count(1..=1024)) => per_node();
        /// Data directory. The broker creates the directory if necessary. Only one process can use it at a time.
        data: PathBuf = PathBuf::from("./nightjar-data"), FilePath => per_node() => output();
        /// Time that clients have to disconnect at shutdown before the broker closes their connections. Acknowledged
        /// messages are not affected.
        shutdown_timeout: Duration = 5 * SECOND, DurationRange(MILLISECOND, HOUR) => per_node();
        /// Reloads the configuration when the config file, or a file that it names, has changed.
        watch_config: bool = false, Flag => per_node();
    }
}

impl Node {
    /// The number of worker threads, with `"cores"` resolved for this machine.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.workers.unwrap_or_else(task::cores)
    }
}

section! {
    /// Persistence and durability. The broker first writes persistent messages to the *journal*, its write-ahead log. A
    /// *checkpoint* later moves the data that is still needed into the database (sled) and frees journal space.
    Store = "store" => takes_effect(When::Restart) {
        /// Controls when a message is acknowledged. `"sync"` waits for fsync, so acknowledged messages survive a crash
        /// or power failure. With `"interval"`, a power failure can lose the last `sync_interval` of messages. With
        /// `"memory"`, a restart loses all state. See docs/durability.md.
        durability: Durability = Durability::Sync, DURABILITY_KEYWORDS;
        /// Time between disk syncs with `durability = "interval"`.
        sync_interval: Duration = SECOND, DurationRange(MILLISECOND, HOUR);
        /// Number of partitions of the stored state. In a cluster, each shard has its own leader. One shard suits most
        /// deployments. More shards spread the leader's network traffic across nodes, but use more CPU.
        /// Use the same value on all nodes.
        shards: u16 = 1, Count(1..=1024) => per_node() => takes_effect(When::DataDirectoryCreation);
        /// Maximum size of a journal file. Files start at 4 MiB, and their size adapts to the load. The value is capped
        /// at 1/16 of available memory.
        segment_size: u64 = 64 * MIB, Size(64 * KIB..=4 * GIB) => per_node();
        /// Maximum size of the journal, which bounds recovery time. At the limit, the broker applies backpressure to
        /// publishers until a checkpoint frees space. The value must be at least four times `segment_size`. On a small
        /// disk, it is capped at a quarter of the journal size and free space combined. A cluster also keeps
        /// [log entries for offline nodes](failover.md#catching-up-after-an-outage).
        journal_budget: u64 = 512 * MIB, Size(256 * KIB..=TIB) => per_node();
        /// Memory for changes since the last checkpoint, across all shards. Reaching this size starts a checkpoint. The
        /// value is capped at 1/32 of available memory.
        checkpoint_size: u64 = 64 * MIB, Size(4 * KIB..=TIB) => per_node();
        /// Maximum amount of data waiting to be written to disk. At the limit, the broker applies backpressure to
        /// publishers. The value is capped at 1/32 of available memory.
        pending_size: u64 = 16 * MIB, Size(64 * KIB..=TIB) => per_node();
        /// Maximum time between checkpoints. The broker also checks every 10 seconds whether about 16 MiB of journal
        /// has accumulated, and starts a checkpoint if so. Messages delivered before a checkpoint never reach the
        /// database, so a shorter interval causes more disk writes.
        checkpoint_interval: Duration = HOUR, DurationRange(MILLISECOND, DAY) => per_node();
        /// Size of the database cache. The value is capped at 1/16 of available memory.
        sled_cache: u64 = 64 * MIB, Size(MIB..=TIB) => per_node();
        /// Free disk space reserved for delivering stored messages. With less free space, publishers wait whenever the
        /// stored data grows. On a small disk, the floor is a third of Nightjar's data and the free space combined. A
        /// cluster node quarantines damaged data only if this much space is free.
        free_space_floor: u64 = 256 * MIB, Size(0..=TIB) => per_node();
        /// Size of a reserve file. The broker deletes the file when the disk is full, so that it can still deliver
        /// stored messages. `"0B"` disables the reserve.
        reserve: u64 = 4 * MIB, Size(0..=TIB) => per_node();
    }
}

section! {
    /// Session expiry and message queues.
    Session = "session" {
        /// Time after which the persistent session of an offline MQTT 3.1 or 3.1.1 client expires. These clients cannot
        /// request an expiry interval.
        expiry_v3: Option<Duration> = Some(14 * DAY), OrKeyword("unlimited", DurationRange(SECOND, MAX_SESSION_EXPIRY));
        /// Maximum MQTT 5 session expiry interval. The broker reduces longer intervals to this value and reports it in
        /// CONNACK.
        max_expiry: Option<Duration> = None, OrKeyword("unlimited", DurationRange(SECOND, MAX_SESSION_EXPIRY));
        /// Maximum number of messages queued on disk for a persistent session. At the limit, `queue_overflow` applies.
        queue_messages: u64 = 1_000_000, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// Maximum size of a persistent session's queue. At the limit, `queue_overflow` applies.
        queue_bytes: u64 = GIB, OrUnlimited(u64::MAX, Size(KIB..=1024 * TIB));
        /// Policy for a full queue. `"drop_oldest"` drops the oldest message, and `"drop_newest"` drops the new
        /// message. `"refuse"` rejects the new message with reason code 0x97, or disconnects an MQTT 3 publisher.
        queue_overflow: Overflow = Overflow::DropOldest, QUEUE_OVERFLOW_KEYWORDS;
        /// Queues QoS 0 messages for offline clients that have a persistent session.
        queue_qos0: bool = false, Flag;
        /// Makes a standalone broker publish the wills of its clients when it shuts down, instead of after the restart.
        /// Only subscribers with a persistent session then receive them.
        wills_at_shutdown: bool = false, Flag;
        /// Maximum number of messages queued in memory for a non-persistent (clean) session.
        transient_queue_messages: usize = 100_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Maximum size of the in-memory queue of a non-persistent (clean) session.
        transient_queue_bytes: usize = 64 << 20, OrUnlimited(usize::MAX, Size(1 << 10..=MAX_BUFFER_BYTES));
        /// Maximum number of unacknowledged QoS 1 and 2 messages sent to a client. The client's Receive Maximum applies
        /// if it is lower.
        max_inflight: u16 = 1_000, Count(1..=65_535);
        /// Like `bridges.NAME.catch_up_rate`, for the bridges with which other brokers, such as mosquitto, connect to
        /// this one. It does not apply to Nightjar's bridges on MQTT 5.
        bridge_catch_up_rate: u64 = MOSQUITTO_CATCH_UP_RATE, RATE_LIMIT_TYPE;
        /// Maximum time for which a connected subscriber with a half-full queue slows the bridges that send its messages.
        max_bridge_slowdown: Option<Duration> = Some(900 * SECOND), OrKeyword("off", DurationRange(SECOND, DAY));
    }
}

/// How the broker rejects a client during a temporary condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemporaryRefusal {
    /// The broker closes the connection.
    Close,
    /// The broker sends a reason code, and then closes the connection.
    ReasonCode,
}

const TEMPORARY_REFUSAL_KEYWORDS: OneOf<TemporaryRefusal> =
    OneOf(&[("close", TemporaryRefusal::Close), ("reason_code", TemporaryRefusal::ReasonCode)]);

const CLIENT_EVENT_LIST: StringList = StringList {
    is_valid: |kind| {
        ["connected", "disconnected", "subscribed", "unsubscribed", "denied", "dropped", "all"].contains(&kind)
    },
    description: r#""connected", "disconnected", "subscribed", "unsubscribed", "denied", "dropped" or "all""#,
};

section! {
    /// MQTT protocol features and limits.
    Mqtt = "mqtt" {
        /// Maximum number of unacknowledged QoS 1 and 2 messages that a client may send.
        receive_maximum: u16 = 1_000, Count(1..=65_535);
        /// Maximum size of a packet from a client, which limits the message size. `"unlimited"` is the protocol maximum
        /// of 268435455 bytes. In a cluster, this setting and its per-listener overrides cannot exceed `"16MiB"`.
        max_packet_size: u32 = 16 << 20, OrUnlimited(MAX_PACKET_BYTES, Size(128..=MAX_PACKET_BYTES));
        /// Maximum size of a CONNECT packet. This limits the memory that an unauthenticated client can use.
        max_connect_size: u32 = 128 << 10, Size(128..=MAX_PACKET_BYTES);
        /// Maximum number of topic aliases that a client may use. 0 disables inbound aliases.
        topic_alias_maximum: u16 = 64, Count(0..=65_535);
        /// Maximum number of topic aliases that the broker uses for a client that accepts aliases. 0 disables outbound
        /// aliases.
        topic_alias_maximum_out: u16 = 16, Count(0..=65_535);
        /// Overrides the keep alive interval of all MQTT 5 clients. With `"none"`, each client chooses its own
        /// interval.
        server_keep_alive: Option<u16> = None, OrKeyword("none", KeepAlive);
        /// Maximum keep alive interval. The broker assigns this value to MQTT 5 clients that request a longer interval
        /// or disable keep alive.
        max_keep_alive: Option<u16> = None, OrKeyword("unlimited", KeepAlive);
        /// Highest QoS level that the broker supports.
        max_qos: u8 = 2, Count(0..=2);
        /// Enables retained messages.
        retain_available: bool = true, Flag;
        /// Maximum number of levels in a topic name or filter.
        max_topic_levels: usize = 128, Count(1..=32_768);
        /// Maximum length of a topic name or filter, in bytes.
        max_topic_length: usize = 65_535, Count(1..=65_535);
        /// Maximum number of user properties in a packet.
        max_user_properties: usize = 64, Count(0..=1_000_000);
        /// Maximum number of subscriptions per session.
        max_subscriptions: usize = 10_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Maximum length of a client ID, in bytes.
        max_client_id_length: usize = 65_535, Count(1..=65_535);
        /// Accepts clients with an empty client ID. The broker assigns an ID to each.
        allow_empty_client_id: bool = true, Flag;
        /// Accepts MQTT 3.1 clients.
        allow_v31: bool = true, Flag;
        /// Controls how the broker rejects clients during a temporary condition, such as a drain, loss of quorum or a
        /// connection limit. `"close"` closes the connection, which makes clients retry. `"reason_code"` first sends
        /// the reason in CONNACK or DISCONNECT. Some clients never reconnect after receiving a reason code.
        temporary_refusal: TemporaryRefusal = TemporaryRefusal::Close, TEMPORARY_REFUSAL_KEYWORDS;
        /// Response topic prefix sent to MQTT 5 clients that request Response Information. The broker replaces `%c`
        /// with the client ID.
        response_information: Option<String> = None, OrKeyword("none", TopicPrefix);
        /// Kinds of client events to publish under `$events` (see docs/client-events.md). If the list is not empty,
        /// clients cannot publish under `$events`. Use the same value on all nodes of a cluster.
        client_events: Vec<String> = Vec::new(), CLIENT_EVENT_LIST;
        /// Format of client events. `"events"` publishes them under `$events`. `"emqx"` publishes connects, disconnects
        /// and subscription changes under `$SYS/brokers` instead, as EMQX does. `"both"` publishes them in both formats.
        client_event_format: ClientEventFormat = ClientEventFormat::Events, CLIENT_EVENT_FORMAT_KEYWORDS;
        /// How a shared subscription chooses the member for a message. `"hash_topic"` keeps each topic with one member,
        /// and `"hash_clientid"` each publisher (see docs/shared-subscriptions.md). Use the same value on all nodes of a cluster.
        shared_strategy: SharedStrategy = SharedStrategy::RoundRobin, SHARED_STRATEGY_KEYWORDS;
        /// Overrides `shared_strategy` for individual groups.
        shared_group_strategies: Vec<(String, SharedStrategy)> = Vec::new(), GroupStrategies;
        /// Treats a subscription to `$queue/FILTER` as a shared subscription, as EMQX 2 to 5 do.
        queue_prefix: bool = false, Flag;
        /// Stores a message for `$delayed/SECONDS/TOPIC`, and publishes it to `TOPIC` after that delay, as EMQX does
        /// (see docs/topic-features.md).
        delayed_publish: bool = false, Flag;
        /// Prefixes of other brokers that your clients use as ordinary topics. They raise no `foreign_prefix` alert.
        ordinary_prefixes: Vec<String> = Vec::new(), FOREIGN_PREFIX_LIST;
        /// Options for publishers that cannot set them. `retain` keeps the last value of a topic although the retain
        /// flag is not set. `expiry` sets the message expiry interval for MQTT 3 publishers.
        topic_policies: Vec<TopicPolicy> = Vec::new(), TopicPolicies;
        /// Treatment of control characters in topics, which make some client libraries disconnect.
        /// `"escape"` percent-encodes them on delivery, and `"allow"` delivers them unchanged. `"reject"` is like
        /// `"escape"`, but disconnects a client that publishes to such a topic.
        control_characters: ControlCharacters = ControlCharacters::Escape, CONTROL_CHARACTER_KEYWORDS;
        /// Receivers for which control characters in MQTT 5 properties are percent-encoded too. `"bridges"` selects
        /// bridged brokers other than Nightjar, because mosquitto closes the connection for such a property. It
        /// also selects a client that has twice dropped its connection at such a message.
        escape_properties: EscapeProperties = EscapeProperties::Bridges, ESCAPE_PROPERTIES_KEYWORDS;
    }
}

section! {
    /// Broker statistics and client presence under `$SYS`.
    Sys = "sys" => takes_effect(When::Restart) {
        /// Time between updates of the `$SYS` statistics. `"off"` disables them.
        interval: Option<Duration> = Some(10 * SECOND), OrKeyword("off", DurationRange(100 * MILLISECOND, HOUR));
        /// Publishes each client's online status to a retained topic (see docs/sys-topics.md). Every connect and
        /// disconnect then causes a disk write. Use the same value on all nodes of a cluster.
        presence: bool = false, Flag => per_node();
    }
}

section! {
    /// Logging. See docs/logging.md.
    Log = "log" {
        /// Minimum severity to log. `"info"` logs each connect and disconnect, but not individual messages.
        level: Level = Level::Info, LOG_LEVEL_KEYWORDS => per_node();
        /// Log format. `"text"` is human-readable, and `"json"` writes one JSON object per line.
        format: Format = Format::Text, LOG_FORMAT_KEYWORDS => per_node() => takes_effect(When::Restart);
        /// Writes the log to a file instead of standard error. The broker creates a new file if the current file is
        /// renamed or removed, for example by logrotate. Errors that prevent startup always go to standard error.
        file: Option<PathBuf> = None, OrKeyword("stderr", FilePath) => per_node() => output()
            => takes_effect(When::Restart);
        /// Writes the log to standard error even if `file` is set.
        copy_to_stderr: bool = false, Flag => per_node() => takes_effect(When::Restart);
        /// Logs each connect and disconnect. Refused connections are logged regardless.
        connections: bool = true, Flag => per_node() => takes_effect(When::Restart);
    }
}

section! {
    /// Scheduled backups. The files have the same format as those of `nightjar ctl backup`.
    Backup = "backup" {
        /// Time between backups. `"off"` disables scheduled backups. A backup covers the whole cluster, so only one
        /// node needs a schedule.
        every: Option<Duration> = None, OrKeyword("off", DurationRange(SECOND, 365 * DAY)) => per_node();
        /// The time of day of backups, such as `"03:30"`, in the machine's time zone (`TZ` or `/etc/localtime`). It needs
        /// `every` in whole days. A backup that was missed runs at the next start. With `"any"`, `every` counts from the
        /// previous backup.
        at: Option<Duration> = None, OrKeyword("any", TimeOfDay) => per_node();
        /// Number of backups to keep. The broker deletes the oldest backup after a new backup is complete. On the data
        /// disk, it also deletes older backups when [space is short](sizing.md#a-short-disk), but never the newest.
        keep: usize = 7, Count(1..=100_000) => per_node();
        /// Backup directory. Use a separate disk, so that backups survive a failure of the data disk. `"data"` means
        /// `backups` in the data directory, which the packaged service can always write to. Any other directory must
        /// already exist, because a missing directory may indicate an unmounted disk. Backups on the data disk leave
        /// `store.free_space_floor` free.
        folder: Option<PathBuf> = None, OrKeyword("data", FilePath) => per_node() => output();
    }
}

section! {
    /// Upgrades. Until an upgrade is finalized, the previous release can use the data directory.
    Upgrade = "upgrade" {
        /// Finalizes an upgrade once every node has run the new release for this long. Changing the value restarts the
        /// period. With `"never"` on any node, only `nightjar ctl upgrade finalize` finalizes.
        finalize_after: Option<Duration> = Some(3 * DAY), OrKeyword("never", DurationRange(SECOND, 365 * DAY))
            => per_node();
    }
}
