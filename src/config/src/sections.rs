//! Every setting there is: its name, type, default, bounds and reason, each written once.
//!
//! The struct that the broker reads, the check of what the operator wrote, `docs/configuration.md` and
//! `check-config --effective` all come from the lists below.

use super::reader::Reader;
use crate::value::{Count, FilePath, Flag, KeepAlive, Or, OrUnlimited, Size, Span, TopicPrefix, Word};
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
const MAX_EXPIRY: Duration = Duration::from_secs(u32::MAX as u64 - 1);
/// The largest remaining length that four bytes can encode [MQTT5 1.5.5].
const MAX_PACKET_BYTES: u32 = 268_435_455;

/// A setting, as documented in the manual.
pub(super) struct Described {
    /// `section.key`.
    pub(super) key: String,
    /// Its description.
    pub(super) about: String,
    /// The possible values.
    pub(super) expected: String,
    /// The value, as TOML.
    pub(super) value: String,
}

/// One section of the config file.
pub(super) trait Section: Default {
    const KEY: &'static str;
    const ABOUT: &'static str;
    const KEYS: &'static [&'static str];
    /// Reads the section. Invalid settings are reported to the reader and keep their defaults.
    fn read(reader: &mut Reader) -> Self;
    /// All settings with their values in `self`.
    fn describe(&self) -> Vec<Described>;
}

macro_rules! section {
    (
        $(#[doc = $about:literal])+
        $name:ident = $section:literal {
            $( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr; )+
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
            const ABOUT: &'static str = concat!($($about, "\n"),+);
            const KEYS: &'static [&'static str] = &[$(stringify!($field)),+];

            fn read(reader: &mut Reader) -> Self {
                let default = Self::default();
                Self { $( $field: reader.value(concat!($section, ".", stringify!($field)), &$kind, default.$field), )+ }
            }

            fn describe(&self) -> Vec<Described> {
                use $crate::value::ValueType;
                vec![$( {
                    let kind = $kind;
                    Described {
                        key: concat!($section, ".", stringify!($field)).to_owned(),
                        about: concat!($($doc, "\n"),+).to_owned(),
                        expected: ValueType::<$type>::expected(&kind),
                        value: ValueType::<$type>::show(&kind, &self.$field),
                    }
                } ),+]
            }
        }
    };
}

pub(super) use section;

/// When a message is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// When it is on disk: neither a crash nor a power cut loses it.
    Sync,
    /// When it is written. The disk is synced every `store.sync_interval`, so a power cut loses at most that much.
    Interval,
    /// At once. Nothing is stored on disk, so a restart loses everything.
    Memory,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(DURABILITY.word(self))
    }
}

/// What happens to a new message if a session's queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// The oldest message in the queue is dropped.
    DropOldest,
    /// The new message is not queued for this session.
    DropNewest,
    /// The publisher gets reason code 0x97 in MQTT 5. Before that its connection is closed without an acknowledgement.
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

/// How much is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// What the operator must act on.
    Error,
    /// What the operator should know.
    Warn,
    /// Start and stop, and one line for each connect and disconnect.
    Info,
    /// Every packet of every connection.
    Debug,
    /// Everything.
    Trace,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

const DURABILITY: Word<Durability> =
    Word(&[("sync", Durability::Sync), ("interval", Durability::Interval), ("memory", Durability::Memory)]);
const OVERFLOW: Word<Overflow> =
    Word(&[("drop_oldest", Overflow::DropOldest), ("drop_newest", Overflow::DropNewest), ("refuse", Overflow::Refuse)]);
const LEVEL: Word<Level> = Word(&[
    ("error", Level::Error),
    ("warn", Level::Warn),
    ("info", Level::Info),
    ("debug", Level::Debug),
    ("trace", Level::Trace),
]);
const FORMAT: Word<Format> = Word(&[("text", Format::Text), ("json", Format::Json)]);

section! {
    /// The process.
    Node = "node" {
        /// Threads that serve clients. `"cores"` is one for each core that the process may use.
        workers: Option<usize> = None, Or("cores", Count(1..=1024));
        /// The data folder. It is created if it does not exist. Only one process can use it at a time.
        data: PathBuf = PathBuf::from("./nightjar-data"), FilePath;
        /// How long clients have to disconnect when the broker stops. Then their connections are closed. Nothing
        /// acknowledged is lost either way.
        shutdown_timeout: Duration = 5 * SECOND, Span(MILLISECOND, HOUR);
    }
}

impl Node {
    /// The number of threads that `workers` comes to on this machine.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.workers.unwrap_or_else(task::cores)
    }
}

section! {
    /// Durability, and what it may cost. A message that must be stored is first written to the *journal*. A
    /// *checkpoint* later moves what is still needed into a database (sled) and frees the journal.
    Store = "store" {
        /// When a message is acknowledged, and so what a crash or a power cut may cost. Only `"sync"` loses nothing;
        /// docs/queues.md compares the values.
        durability: Durability = Durability::Sync, DURABILITY;
        /// How often the disk is synced with `durability = "interval"`.
        sync_interval: Duration = SECOND, Span(MILLISECOND, HOUR);
        /// Parts of the stored state, each with its own leader in a cluster. One is best for most. More spread the
        /// network traffic of the leader over several nodes, and three cost a quarter to a half more CPU than one.
        /// Fixed when the data folder is made, and the same on all nodes of a cluster.
        shards: u16 = 1, Count(1..=1024);
        /// The largest size of a journal file. Files begin with 4 MiB, and grow and shrink with the load. At most a
        /// sixteenth of the memory.
        segment_size: u64 = 64 * MIB, Size(64 * KIB..=4 * GIB);
        /// The largest size of the journal. Beyond it publishers are slowed down until a checkpoint has freed some. It
        /// limits how long a restart takes. At least four segments; on a small disk at most a quarter of what the
        /// journal takes and what is free. In a cluster, up to a quarter of it is kept for nodes that were away; for a
        /// node that is catching up it is the largest of the budget, 64 MiB and twice the size of the database.
        journal_budget: u64 = 512 * MIB, Size(256 * KIB..=TIB);
        /// Memory for changes since the last checkpoint, of all shards together. When it is full, the next checkpoint
        /// begins. At most a sixteenth of the memory.
        checkpoint_size: u64 = 64 * MIB, Size(4 * KIB..=TIB);
        /// Bytes that may wait for a slow disk before publishers are slowed down.
        pending_size: u64 = 16 * MIB, Size(64 * KIB..=TIB);
        /// The longest time between two checkpoints. One starts earlier when about 16 MiB of journal wait for it, which
        /// is checked every 10 seconds. A message that is delivered before a checkpoint never reaches the database, so
        /// a shorter interval causes more disk writes.
        checkpoint_interval: Duration = HOUR, Span(MILLISECOND, DAY);
        /// The cache of the database. At most a sixteenth of the memory.
        sled_cache: u64 = 64 * MIB, Size(MIB..=TIB);
        /// Free disk space that is reserved for delivering what is stored. Below it, publishers wait if more is stored
        /// than before. On a small disk it is a third of the space that Nightjar's data and the free space make
        /// together. A cluster node sets damaged data aside only if this much is free.
        free_space_floor: u64 = 256 * MIB, Size(0..=TIB);
        /// The size of a file that is deleted when the disk is full, so that stored messages can still be delivered.
        /// `"0B"` keeps none.
        reserve: u64 = 4 * MIB, Size(0..=TIB);
    }
}

section! {
    /// Sessions and their queues.
    Session = "session" {
        /// How long a persistent session of MQTT 3.1 or 3.1.1 is kept without a connection. These versions cannot
        /// choose it themselves.
        expiry_v3: Option<Duration> = Some(14 * DAY), Or("unlimited", Span(SECOND, MAX_EXPIRY));
        /// The longest session expiry interval of MQTT 5. A client that asks for more gets this, and CONNACK tells it.
        max_expiry: Option<Duration> = None, Or("unlimited", Span(SECOND, MAX_EXPIRY));
        /// The largest number of messages in the queue of a persistent session. They are on disk.
        queue_messages: u64 = 1_000_000, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// The largest size of the queue of a persistent session.
        queue_bytes: u64 = GIB, OrUnlimited(u64::MAX, Size(KIB..=1024 * TIB));
        /// What happens to a message for a full queue: `"drop_oldest"` drops the oldest message, `"drop_newest"` drops
        /// the new one, `"refuse"` refuses it with 0x97 (before MQTT 5 by closing the publisher's connection).
        queue_overflow: Overflow = Overflow::DropOldest, OVERFLOW;
        /// Queues QoS 0 messages for persistent sessions without a connection.
        queue_qos0: bool = false, Flag;
        /// The largest number of messages that wait in memory for a session that ends with its connection.
        transient_queue_messages: usize = 100_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// The same in bytes.
        transient_queue_bytes: usize = 64 << 20, OrUnlimited(usize::MAX, Size(1 << 10..=1 << 40));
        /// The largest number of unacknowledged QoS 1 and 2 messages to a client. A smaller Receive Maximum of the
        /// client counts.
        max_inflight: u16 = 1_000, Count(1..=65_535);
    }
}

/// How a client learns of a temporary condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TemporaryRefusal {
    /// Its connection is closed.
    Close,
    /// It first gets a reason code.
    ReasonCode,
}

const TEMPORARY_REFUSAL: Word<TemporaryRefusal> =
    Word(&[("close", TemporaryRefusal::Close), ("reason_code", TemporaryRefusal::ReasonCode)]);

section! {
    /// Limits of the protocol.
    Mqtt = "mqtt" {
        /// How many unacknowledged QoS 1 and 2 messages a client may have sent.
        receive_maximum: u16 = 1_000, Count(1..=65_535);
        /// The largest packet that a client may send. `"unlimited"` is what the protocol allows, 268435455 bytes. In a
        /// cluster at most `"16MiB"`, also for a single listener.
        max_packet_size: u32 = 16 << 20, OrUnlimited(MAX_PACKET_BYTES, Size(128..=MAX_PACKET_BYTES));
        /// The largest CONNECT packet. It limits the memory of clients that are not authenticated yet.
        max_connect_size: u32 = 128 << 10, Size(128..=MAX_PACKET_BYTES);
        /// Topic aliases that a client may use. 0 allows none.
        topic_alias_maximum: u16 = 64, Count(0..=65_535);
        /// Topic aliases that the broker uses for a client that allows them. 0 uses none.
        topic_alias_maximum_out: u16 = 16, Count(0..=65_535);
        /// Replaces the keep alive that MQTT 5 clients ask for. `"none"` leaves them their own.
        server_keep_alive: Option<u16> = None, Or("none", KeepAlive);
        /// The longest keep alive, in seconds. MQTT 5 clients that ask for a longer one, or for none, get this.
        /// `"unlimited"` leaves them their own.
        max_keep_alive: Option<u16> = None, Or("unlimited", KeepAlive);
        /// The highest QoS.
        max_qos: u8 = 2, Count(0..=2);
        /// Allows retained messages.
        retain_available: bool = true, Flag;
        /// The largest number of levels in a topic or filter.
        max_topic_levels: usize = 128, Count(1..=32_768);
        /// The largest number of bytes in a topic or filter.
        max_topic_length: usize = 65_535, Count(1..=65_535);
        /// The largest number of user properties in a packet.
        max_user_properties: usize = 64, Count(0..=1_000_000);
        /// The largest number of subscriptions of a session.
        max_subscriptions: usize = 10_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// The largest number of bytes in a client identifier.
        max_client_id_length: usize = 65_535, Count(1..=65_535);
        /// Accepts clients without an identifier. The broker gives them one.
        allow_empty_client_id: bool = true, Flag;
        /// Accepts MQTT 3.1.
        allow_v31: bool = true, Flag;
        /// How a client learns of a temporary condition, such as a drain, a lost quorum or a connection limit. `"close"` closes
        /// the connection, after which clients retry. `"reason_code"` first sends the reason in CONNACK or DISCONNECT, after
        /// which some clients never reconnect.
        temporary_refusal: TemporaryRefusal = TemporaryRefusal::Close, TEMPORARY_REFUSAL;
        /// A topic prefix for MQTT 5 clients that ask for response information, to receive answers on. `%c` stands for
        /// the client identifier.
        response_information: Option<String> = None, Or("none", TopicPrefix);
    }
}

section! {
    /// The `$SYS` topics.
    Sys = "sys" {
        /// How often they are published. `"off"` publishes none.
        interval: Option<Duration> = Some(10 * SECOND), Or("off", Span(100 * MILLISECOND, HOUR));
        /// Keeps a retained topic for each client, which says if it is connected (docs/sys-topics.md). Off, since each
        /// connect and disconnect writes to the disk then. The same at all nodes of a cluster.
        presence: bool = false, Flag;
    }
}

section! {
    /// The log.
    Log = "log" {
        /// The least important level that is logged. `"info"` has a line for each connect and disconnect, and none for
        /// messages.
        level: Level = Level::Info, LEVEL;
        /// `"text"` for people, `"json"` for programs.
        format: Format = Format::Text, FORMAT;
        /// Writes the log to a file, not to the standard error. If it is renamed or removed, as logrotate does, a new
        /// one begins. Errors that prevent a start are on the standard error in any case.
        file: Option<PathBuf> = None, Or("stderr", FilePath);
    }
}

section! {
    /// Backups that the broker makes by itself, for whoever has no other scheduler. Each is a file like that of
    /// `nightjar ctl backup`.
    Backup = "backup" {
        /// How long it is from one to the next. "off" makes none. In a cluster one node that makes them is enough: each has
        /// everything.
        every: Option<Duration> = None, Or("off", Span(SECOND, 365 * DAY));
        /// How many are kept. The oldest one goes when a new one is whole.
        keep: usize = 7, Count(1..=100_000);
        /// Their folder, best on another disk: a backup does not outlive the disk that it is on. "data" is `backups` in the data
        /// folder, where a packaged broker may write in any case. Another folder has to exist: it may be on a disk that is missing.
        /// On the disk of the data, backups leave `store.free_space_floor` free.
        folder: Option<PathBuf> = None, Or("data", FilePath);
    }
}
