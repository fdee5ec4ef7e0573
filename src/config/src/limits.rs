//! Settings of resource limits.

use super::reader::Reader;
use super::sections::{Section, section};
use crate::setting::{SettingInfo, When};
use crate::value::{Count, DurationRange, OneOf, OrKeyword, OrUnlimited, Size};
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// The largest value that a buffer size setting accepts: 1 TiB, or 1 GiB on 32-bit systems.
pub(super) const MAX_BUFFER_BYTES: usize = 1 << if usize::BITS > 32 { 40 } else { 30 };

/// The value type of a rate limit in events per second. "unlimited" is stored as 0.
pub(super) const RATE_LIMIT_TYPE: OrUnlimited<u64, Count<u64>> = OrUnlimited(0, Count(1..=1_000_000_000));
/// The value type of a rate limit in bytes per second. "unlimited" is stored as 0.
pub(super) const BYTE_RATE_LIMIT_TYPE: OrUnlimited<u64, Size<u64>> = OrUnlimited(0, Size(128..=1 << 40));

/// What happens to a client that exceeds its publish rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RatePolicy {
    /// The broker stops reading from the client until its rate is below the limit.
    Throttle,
    /// The broker disconnects the client.
    Disconnect,
}

const RATE_POLICY_KEYWORDS: OneOf<RatePolicy> =
    OneOf(&[("throttle", RatePolicy::Throttle), ("disconnect", RatePolicy::Disconnect)]);

section! {
    /// Timeouts, rate limits and resource quotas. See docs/rate-limits.md.
    Limits = "limits" {
        /// Time that a new connection has to send CONNECT before the broker closes it.
        connect_timeout: Duration = 10 * SECOND, DurationRange(MILLISECOND, HOUR);
        /// Disconnects a client whose partially sent packet makes no progress for this long. `min_transfer_rate`
        /// defines progress.
        packet_timeout: Duration = 20 * SECOND, DurationRange(MILLISECOND, HOUR);
        /// Disconnects a client that does not read its pending data for this long.
        write_timeout: Duration = 20 * SECOND, DurationRange(MILLISECOND, HOUR);
        /// Minimum transfer rate that counts as progress, in bytes per second. A slower client is disconnected after
        /// `packet_timeout` or `write_timeout`.
        min_transfer_rate: u64 = 1 << 10, Size(1..=1 << 30);
        /// Amount of unsent data at which a client becomes a slow consumer. Further QoS 1 and 2 messages stay in the
        /// client's queue. The broker drops QoS 0 messages if the client stays slow for 5 seconds, if its unsent data
        /// reaches three quarters of `outbox_max`, or if memory is low. The largest pending message is not counted.
        outbox_high: usize = 1 << 20, Size(1 << 10..=MAX_BUFFER_BYTES);
        /// Amount of unsent data at which the broker closes a connection. The largest pending message is not counted.
        outbox_max: usize = 64 << 20, Size(1 << 10..=MAX_BUFFER_BYTES);
        /// Maximum number of clients connected to this node. A client that takes over its own connection counts once
        /// against this and the other connection limits. The startup log reports if the file descriptor limit allows
        /// fewer connections.
        max_connections: usize = 1_000_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Maximum number of connections that have not yet authenticated. The broker closes further connections.
        half_open: usize = 10_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Listen backlog: the number of new connections that the operating system queues per listener until the broker
        /// accepts them.
        backlog: u16 = 4_096, Count(1..=65_535) => per_node() => takes_effect(When::Restart);
        /// Maximum number of clients per IPv4 address or IPv6 /64 network. Further clients are rejected. The same
        /// number of additional connections may be awaiting CONNECT.
        connections_per_address: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Maximum number of clients per user. Further clients are rejected; see `mqtt.temporary_refusal`. The reason
        /// code, if sent, is 0x97 (0x03 in MQTT 3).
        connections_per_user: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Rate limit for new connections from one address, per second. The broker allows a burst of one second's quota
        /// and closes further connections.
        connect_rate_per_address: u64 = 0, RATE_LIMIT_TYPE;
        /// Publish rate limit per client, in messages per second. The broker allows a burst of one second's quota.
        /// Above the limit, `rate_policy` applies.
        publish_rate: u64 = 0, RATE_LIMIT_TYPE;
        /// Publish rate limit per client, in payload bytes per second.
        publish_bytes: u64 = 0, BYTE_RATE_LIMIT_TYPE;
        /// Publish rate limit shared by all clients of a user, in messages per second.
        user_publish_rate: u64 = 0, RATE_LIMIT_TYPE;
        /// Publish rate limit shared by all clients of a user, in payload bytes per second.
        user_publish_bytes: u64 = 0, BYTE_RATE_LIMIT_TYPE;
        /// Policy for a client that exceeds a publish rate limit. `"throttle"` delays the client's messages
        /// (backpressure). `"disconnect"` disconnects the client with reason code 0x96.
        rate_policy: RatePolicy = RatePolicy::Throttle, RATE_POLICY_KEYWORDS;
        /// Maximum size of a last will message, counting topic and payload. A CONNECT with a larger will is rejected
        /// with reason code 0x95.
        max_will_size: usize = 128 << 10, Size(0..=256 << 10);
        /// Maximum number of subscriptions across all sessions. Further subscriptions are rejected with reason code
        /// 0x97.
        max_subscriptions_total: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// Maximum number of retained messages. The broker rejects further retained messages with reason code 0x97, or
        /// disconnects an MQTT 3 publisher.
        retained_messages: u64 = u64::MAX, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// Maximum total size of all retained messages.
        retained_bytes: u64 = u64::MAX, OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50));
        /// Maximum number of pending delayed messages. The broker rejects further ones with reason code 0x97, or
        /// disconnects an MQTT 3 publisher.
        delayed_messages: u64 = 5_000_000, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// Maximum number of messages across all queues. If a further QoS 1 or 2 message must be queued, the broker
        /// rejects it with reason code 0x97, or disconnects an MQTT 3 publisher.
        queued_messages_total: u64 = u64::MAX, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// Maximum total size of all queues.
        queued_bytes_total: u64 = u64::MAX, OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50));
        /// Process memory usage above which the broker rejects new connections. New retained topics and subscriptions
        /// are rejected slightly earlier, with reason code 0x97. Incomplete packets and the backlog of connected
        /// clients may each use a quarter of this value. `"auto"` is 80% of the host's memory, or of the service or
        /// container limit (MemoryMax, MemoryHigh). A 32-bit broker counts on at most 2 GiB.
        memory_high_watermark: Option<u64> = None, OrKeyword("auto", Size(16 << 20..=1 << 50)) => per_node();
        /// Free disk space below which the broker rejects messages that must be stored. MQTT 5 publishers receive
        /// reason code 0x97, and MQTT 3 publishers are disconnected. With `"0B"`, messages instead remain
        /// unacknowledged until space is available.
        disk_low_watermark: u64 = 0, Size(0..=1 << 50) => per_node();
        /// Time after which a [dead letter](dead-letters.md) is deleted.
        dead_letter_age: Option<Duration> = Some(Duration::from_secs(14 * 86_400)),
            OrKeyword("unlimited", DurationRange(Duration::from_secs(1), Duration::from_secs(3_650 * 86_400)));
        /// Disk budget of all dead letters. `"auto"` is a fifth of the disk, or 64 MiB with
        /// `store.durability = "memory"`.
        dead_letter_bytes: Option<u64> = None, OrKeyword("auto", Size(0..=1 << 50));
        /// Maximum number of session takeovers per client ID per minute. Further attempts are temporarily rejected.
        /// This slows the reconnect loop of two devices that share a client ID.
        takeovers_per_minute: u64 = 600, Count(1..=1_000_000);
    }
}
