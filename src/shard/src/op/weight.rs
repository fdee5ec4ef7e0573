//! Estimates the memory that an operation uses while it waits to be applied.

use super::{Op, Target};
use crate::large_messages::{MAX_COPIED_BYTES, MAX_INLINE_BYTES};
use nightjar_dynsec::Command;
use nightjar_mqtt::Message;

impl Op {
    /// The approximate memory use of the operation, in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        const FIXED_OP_BYTES: usize = size_of::<Op>() + 16;
        match self {
            Self::Enqueue { message, targets, .. } => FIXED_OP_BYTES + enqueue_memory_bytes(message, targets),
            Self::EnqueueOnce { message, targets, variants, .. } => {
                let variants = variants.iter().map(|(message, targets)| enqueue_memory_bytes(message, targets));
                FIXED_OP_BYTES + enqueue_memory_bytes(message, targets) + variants.sum::<usize>()
            }
            Self::Publish { message, targets, details, .. } => {
                let variants = details.variants.iter().map(|(message, targets)| enqueue_memory_bytes(message, targets));
                FIXED_OP_BYTES
                    + enqueue_memory_bytes(message, targets)
                    + variants.sum::<usize>()
                    + (details.groups.len() + 1) * 128
            }
            Self::SetDelayedAside { delayed, .. } | Self::Delay { delayed, .. } | Self::DelayFor { delayed, .. } => {
                FIXED_OP_BYTES + delayed.message.size() + 64
            }
            Self::SetAside { entries, .. }
            | Self::Requeue { entries, .. }
            | Self::QueueFromStream { entries, .. }
            | Self::RequeueIf { entries, .. } => {
                FIXED_OP_BYTES + entries.iter().map(|entry| entry.message.size() + 256).sum::<usize>()
            }
            Self::Discard { sequences, .. }
            | Self::RemoveDeadLetters { sequences, .. }
            | Self::Erase { sequences, .. } => FIXED_OP_BYTES + sequences.len() * 8,
            Self::ChangeRecords { changes, .. } => {
                let values = changes.iter().filter_map(|change| change.record.as_ref());
                FIXED_OP_BYTES + changes.len() * 128 + values.map(|record| record.value.len()).sum::<usize>()
            }
            Self::KeepUnmatched { messages, .. } | Self::AppendToLog { messages, .. } => {
                FIXED_OP_BYTES + messages.iter().map(|message| message.size()).sum::<usize>()
            }
            Self::KeepDenied { client_id, message, .. } => FIXED_OP_BYTES + client_id.len() + message.size(),
            Self::RemoveDelayed { ids } => FIXED_OP_BYTES + ids.len() * 16,
            Self::Take { entries, .. } => FIXED_OP_BYTES + entries.len() * 16,
            Self::SetPacketIds { packet_ids, .. } => FIXED_OP_BYTES + packet_ids.len() * 16,
            Self::SetLimits { sessions, .. } => FIXED_OP_BYTES + sessions.len() * 8,
            Self::Retain { message, .. }
            | Self::RetainOnce { message, .. }
            | Self::Pin { message, .. }
            | Self::RecordUnacknowledged { message, .. } => FIXED_OP_BYTES + message.size(),
            Self::QueueRetained { entries, .. } => {
                FIXED_OP_BYTES + entries.iter().map(|entry| entry.message.size() + 64).sum::<usize>()
            }
            Self::ForgetPublications { numbers, .. } => FIXED_OP_BYTES + numbers.len() * 8,
            Self::Subscribe { subscriptions, .. } => {
                FIXED_OP_BYTES + subscriptions.iter().map(|subscription| subscription.filter.len() + 128).sum::<usize>()
            }
            Self::ChangeUsers { commands, .. } | Self::AddUsers { commands, .. } => {
                FIXED_OP_BYTES + commands.iter().map(Command::weight).sum::<usize>()
            }
            Self::Attach { client_id, will, .. } => {
                FIXED_OP_BYTES + client_id.len() + will.as_ref().map_or(0, |will| will.message.size())
            }
            Self::AttachFrom { client_id, will, .. } | Self::AttachOwn { client_id, will, .. } => {
                FIXED_OP_BYTES + client_id.len() + will.as_ref().map_or(0, |will| will.message.size())
            }
            _ => FIXED_OP_BYTES,
        }
    }
}

fn enqueue_memory_bytes(message: &Message, targets: &[Target]) -> usize {
    // Count the copies that a checkpoint makes of a small message: one per queue, up to `MAX_COPIED_BYTES` in total.
    let written = if message.size() <= MAX_INLINE_BYTES { message.size() * targets.len() } else { 0 };
    message.size().max(written.min(MAX_COPIED_BYTES)) + targets.len() * 64
}
