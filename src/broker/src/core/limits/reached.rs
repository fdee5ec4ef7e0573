//! Identifies the limit that refused a message or subscription, and the setting that controls it.

use crate::core::drop_reason::DropReason;
use crate::core::stats;
use nightjar_shard::Quantity;
use nightjar_store::Full;

/// The limit that has refused a message or a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitReached {
    QueueMessages,
    QueueBytes,
    TransientQueueMessages,
    TransientQueueBytes,
    QueuedMessagesTotal,
    QueuedBytesTotal,
    RetainedMessages,
    RetainedBytes,
    DelayedMessages,
    Memory,
    Disk,
    Subscriptions,
    ListenerSubscriptions,
    SubscriptionsTotal,
}

impl LimitReached {
    /// The name of the setting that controls this limit.
    pub(crate) fn setting_name(self) -> &'static str {
        match self {
            Self::QueueMessages => "session.queue_messages",
            Self::QueueBytes => "session.queue_bytes",
            Self::TransientQueueMessages => "session.transient_queue_messages",
            Self::TransientQueueBytes => "session.transient_queue_bytes",
            Self::QueuedMessagesTotal => "limits.queued_messages_total",
            Self::QueuedBytesTotal => "limits.queued_bytes_total",
            Self::RetainedMessages => "limits.retained_messages",
            Self::RetainedBytes => "limits.retained_bytes",
            Self::DelayedMessages => "limits.delayed_messages",
            Self::Memory => "limits.memory_high_watermark",
            Self::Disk => "limits.disk_low_watermark",
            Self::Subscriptions => "mqtt.max_subscriptions",
            Self::ListenerSubscriptions => "listeners.NAME.max_subscriptions",
            Self::SubscriptionsTotal => "limits.max_subscriptions_total",
        }
    }

    /// The limit of the in-memory queue of a shared subscription without persistent members.
    pub(crate) fn for_transient_queue(quantity: Quantity) -> Self {
        match quantity {
            Quantity::Messages => Self::TransientQueueMessages,
            Quantity::Bytes => Self::TransientQueueBytes,
        }
    }

    /// Whether the limit applies to a single queue, so that other queues may still have room.
    pub(crate) fn is_per_queue(self) -> bool {
        matches!(
            self,
            Self::QueueMessages | Self::QueueBytes | Self::TransientQueueMessages | Self::TransientQueueBytes
        )
    }

    /// Whether the limit concerns this machine's resources, so that another node may have room.
    pub(crate) fn is_machine_resource(self) -> bool {
        matches!(self, Self::Memory | Self::Disk)
    }

    /// Counts a message that was refused.
    pub(crate) fn count_refused_message(self) {
        if self.is_per_queue() {
            stats::count_dropped(DropReason::QueueFull);
        } else {
            stats::add(|s| &s.refused_quota, 1);
        }
    }
}

impl From<Full> for LimitReached {
    fn from(full: Full) -> Self {
        match full {
            Full::Queue(Quantity::Messages) => Self::QueueMessages,
            Full::Queue(Quantity::Bytes) => Self::QueueBytes,
            Full::AllQueues(Quantity::Messages) => Self::QueuedMessagesTotal,
            Full::AllQueues(Quantity::Bytes) => Self::QueuedBytesTotal,
            Full::Retained(Quantity::Messages) => Self::RetainedMessages,
            Full::Retained(Quantity::Bytes) => Self::RetainedBytes,
        }
    }
}
