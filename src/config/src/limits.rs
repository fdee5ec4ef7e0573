//! Settings of resource limits.

use super::reader::Reader;
use super::sections::{Described, Section, section};
use crate::value::{Count, Or, OrUnlimited, Size, Span, Word};
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// A number a second; 0 is unlimited.
pub(super) const RATE: OrUnlimited<u64, Count<u64>> = OrUnlimited(0, Count(1..=1_000_000_000));
/// Bytes a second; 0 is unlimited.
pub(super) const BYTE_RATE: OrUnlimited<u64, Size<u64>> = OrUnlimited(0, Size(128..=1 << 40));

/// What happens to a client that exceeds its publish rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RatePolicy {
    /// The broker stops reading from it until it is below the limit.
    Throttle,
    /// It is disconnected.
    Disconnect,
}

const RATE_POLICY: Word<RatePolicy> =
    Word(&[("throttle", RatePolicy::Throttle), ("disconnect", RatePolicy::Disconnect)]);

section! {
    /// What one client, or all together, may use.
    Limits = "limits" {
        /// How long a client has to send CONNECT.
        connect_timeout: Duration = 10 * SECOND, Span(MILLISECOND, HOUR);
        /// How long the rest of a packet may make no progress, at `min_transfer_rate`.
        packet_timeout: Duration = 20 * SECOND, Span(MILLISECOND, HOUR);
        /// How long a client may read nothing while something waits for it.
        write_timeout: Duration = 20 * SECOND, Span(MILLISECOND, HOUR);
        /// A client that transfers fewer bytes a second than this counts as making no progress, and is disconnected
        /// after the timeout.
        min_transfer_rate: u64 = 1 << 10, Size(1..=1 << 30);
        /// Unsent bytes from which a client is behind. QoS 1 and 2 messages then wait in its queue. QoS 0 messages are
        /// dropped if it stays behind for 5 s, if three quarters of `outbox_max` wait for it, or if memory is short. The
        /// largest message that waits does not count.
        outbox_high: usize = 1 << 20, Size(1 << 10..=1 << 40);
        /// Unsent bytes at which a connection is closed. The largest message that waits does not count.
        outbox_max: usize = 64 << 20, Size(1 << 10..=1 << 40);
        /// The largest number of clients of the node. A client that returns takes the place of its old connection, here
        /// and at the other limits. The system's limit on open files may be lower; the log says so at the start.
        max_connections: usize = 1_000_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// The largest number of connections that are not authenticated yet. Further ones are closed.
        half_open: usize = 10_000, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// How many new connections the system keeps for a listener until the broker accepts them.
        backlog: u16 = 4_096, Count(1..=65_535);
        /// The largest number of clients of one address, or of one IPv6 network of 64 bits. Further ones are refused.
        /// As many sockets again may be open without a CONNECT.
        connections_per_address: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// The largest number of clients of one user. Further ones are refused with 0x97 (0x03 before MQTT 5).
        connections_per_user: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// New connections a second of one address. Further ones are closed. Those of one second may come at once.
        connect_rate_per_address: u64 = 0, RATE;
        /// Messages a second that a client may publish. Those of one second may come at once.
        publish_rate: u64 = 0, RATE;
        /// Payload bytes a second that a client may publish.
        publish_bytes: u64 = 0, BYTE_RATE;
        /// Messages a second that all clients of one user may publish together.
        user_publish_rate: u64 = 0, RATE;
        /// Payload bytes a second that all clients of one user may publish together.
        user_publish_bytes: u64 = 0, BYTE_RATE;
        /// What happens to a client that publishes more: `"throttle"` lets its messages wait, `"disconnect"`
        /// disconnects it with 0x96.
        rate_policy: RatePolicy = RatePolicy::Throttle, RATE_POLICY;
        /// The largest will, topic and payload together. A CONNECT with a larger one is refused with 0x95.
        max_will_size: usize = 128 << 10, Size(0..=256 << 10);
        /// The largest number of subscriptions of all sessions together. Further ones are refused with 0x97.
        max_subscriptions_total: usize = usize::MAX, OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
        /// The largest number of retained messages. Further ones are refused with 0x97 (before MQTT 5 by closing the
        /// publisher's connection).
        retained_messages: u64 = u64::MAX, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// The largest size of all retained messages together.
        retained_bytes: u64 = u64::MAX, OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50));
        /// The largest number of messages in all queues together. Further QoS 1 and 2 messages that must be queued are
        /// refused with 0x97 (before MQTT 5 by closing the publisher's connection).
        queued_messages_total: u64 = u64::MAX, OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        /// The largest size of all queues together.
        queued_bytes_total: u64 = u64::MAX, OrUnlimited(u64::MAX, Size(1 << 10..=1 << 50));
        /// Memory of the process above which new connections are refused. New retained topics and subscriptions
        /// are refused a little earlier, with 0x97. Incomplete packets may take a quarter of it, and so may the messages
        /// that wait for connected clients. `"auto"` is four fifths of the machine's memory, or of the limit of the
        /// service or container (MemoryMax, MemoryHigh).
        memory_mark: Option<u64> = None, Or("auto", Size(16 << 20..=1 << 50));
        /// Free disk space below which messages that must be stored are refused with 0x97 (before MQTT 5 by closing the
        /// publisher's connection). With `"0B"` they wait, unacknowledged, until there is space.
        disk_mark: u64 = 0, Size(0..=1 << 50);
        /// How often in a minute a client identifier may take over its connection. Further attempts are refused
        /// for a while, since two devices with one identifier would disconnect each other for ever.
        takeovers_per_minute: u64 = 600, Count(1..=1_000_000);
    }
}
