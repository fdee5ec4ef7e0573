//! Messages of shared subscriptions that this client holds: see [`crate::core::outbound::local_group`].

use crate::core::drop_reason::DropReason;
use crate::core::message::MessageView;
use crate::core::outbound::local_group::LocalGroup;
use crate::core::outbound::send_state::shared_in_flight::InFlightMessages;
use crate::core::outbound::send_state::{DeliveryOptions, SendState};
use nightjar_base::{SessionId, Tick, Wall};
use nightjar_flow::SharedMessage;
use nightjar_mqtt::{PacketType, QoS, ReasonCode, SubscriptionOptions};
use nightjar_platform::clock;
use nightjar_shard::{Entry, Holder};
use std::collections::VecDeque;
use std::sync::Arc;

/// How many milliseconds a member gets no further messages because its assigned messages are not sent yet. The timeout
/// is needed because the store may have refused the assignments.
const ASSIGNMENT_TIMEOUT_MS: u64 = 5_000;

/// A message of a shared subscription, and the member that it is assigned to.
pub(crate) struct HeldMessage {
    pub(crate) group_queue_id: SessionId,
    pub(crate) holder: Holder,
    pub(crate) entry: Entry,
    /// Whether the message may have been sent to an earlier connection of the session.
    pub(crate) is_resend: bool,
    /// Whether the message may have been sent to any member before this broker was restored.
    pub(crate) maybe_sent_before_restore: bool,
}

/// A shared-subscription message that was sent to an earlier connection. It is resent as soon as the send window has
/// room.
#[derive(Clone)]
pub(crate) struct PendingResend {
    pub(crate) group: Arc<LocalGroup>,
    pub(crate) message: SharedMessage,
    pub(crate) holder: Holder,
}

/// The result of sending a shared-subscription message to the member that it is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeldMessageOutcome {
    Sent,
    /// The message was sent with QoS 0, so no acknowledgement follows.
    Done,
    /// The message expired before it was sent.
    Expired,
    /// The message must go to another member.
    Returned,
    /// The message was sent to an earlier connection, but is too large for this one [MQTT-3.1.2-24].
    TooLarge,
}

/// A client's state as a member of shared subscriptions.
#[derive(Default)]
pub(super) struct GroupMembership {
    groups: Vec<Arc<LocalGroup>>,
    pending_resends: VecDeque<PendingResend>,
    /// Whether a shared subscription has found this client's send window full, and skips the client until it has room.
    is_marked_full: bool,
    /// Whether a shared subscription has found this client's outbox too full, and must be notified when it has drained.
    is_marked_slow: bool,
    /// The bytes of the messages that are assigned to this member, and will be sent once the assignment is durable.
    assigned_bytes: usize,
    /// The time at which `assigned_bytes` reached the limit `outbox_high_watermark`.
    over_limit_since: Option<Tick>,
    /// The unacknowledged messages of shared subscriptions without a stored queue, by their sequence number on this
    /// connection. They go to another member if this client leaves.
    pub(super) in_flight: InFlightMessages,
}

impl SendState {
    /// The shared subscriptions that the client is a member of.
    pub(crate) fn groups(&self) -> &[Arc<LocalGroup>] {
        self.group_membership.as_ref().map_or(&[], |membership| &membership.groups)
    }

    /// Rotates the client's shared subscriptions, so that each in turn is the first to fill the send window.
    pub(crate) fn rotate_groups(&mut self) {
        if let Some(membership) = self.group_membership.as_mut().filter(|membership| membership.groups.len() > 1) {
            membership.groups.rotate_left(1);
        }
    }

    /// Records that a shared subscription has assigned a message of `bytes` to this client.
    pub(crate) fn add_assigned_bytes(&mut self, bytes: usize) {
        let membership = self.group_membership.get_or_insert_default();
        if membership.over_limit_since.take().is_some() {
            membership.assigned_bytes = 0;
        }
        membership.assigned_bytes += bytes;
        if membership.assigned_bytes >= self.limits.outbox_high_watermark {
            membership.over_limit_since = Some(clock::uptime());
        }
    }

    /// Records that assigned messages of `bytes` were sent or cancelled.
    pub(crate) fn release_assigned_bytes(&mut self, bytes: usize) {
        let Some(membership) = &mut self.group_membership else { return };
        membership.assigned_bytes = membership.assigned_bytes.saturating_sub(bytes);
        if membership.assigned_bytes < self.limits.outbox_high_watermark {
            membership.over_limit_since = None;
        }
    }

    /// Whether the outbox is too full for more shared-subscription messages, or will be once the messages already
    /// assigned to this client are sent.
    pub(super) fn is_slow_member(&self) -> bool {
        let since = self.group_membership.as_ref().and_then(|membership| membership.over_limit_since);
        self.is_slow_reader() || since.is_some_and(|since| clock::uptime().since(since) < ASSIGNMENT_TIMEOUT_MS)
    }

    /// Whether the client must acknowledge a large shared-subscription message before it gets more, because memory is
    /// short.
    pub(super) fn exceeds_shared_budget(&self) -> bool {
        self.group_membership
            .as_ref()
            .is_some_and(|membership| membership.in_flight.exceeds_memory_budget(self.limits.memory_watermark))
    }

    /// If the client's outbox is too full, records that a shared subscription has skipped the client.
    /// [`Self::take_slow_mark`] then reports when it has caught up.
    pub(crate) fn mark_if_slow(&mut self) {
        if self.is_slow_member() {
            self.group_membership.get_or_insert_default().is_marked_slow = true;
        }
    }

    /// Whether a client that a shared subscription skipped for its full outbox has caught up. Returns true only once
    /// per such skip.
    #[inline]
    pub(crate) fn take_slow_mark(&mut self) -> bool {
        let has_caught_up = self.is_marked_slow() && !self.is_slow_member();
        if has_caught_up {
            self.group_membership.get_or_insert_default().is_marked_slow = false;
        }
        has_caught_up
    }

    #[inline]
    pub(super) fn is_marked_slow(&self) -> bool {
        self.group_membership.as_ref().is_some_and(|membership| membership.is_marked_slow)
    }

    /// Whether this connection has ever been a member of a shared subscription.
    pub(crate) fn has_been_group_member(&self) -> bool {
        self.group_membership.is_some()
    }

    pub(crate) fn groups_mut(&mut self) -> &mut Vec<Arc<LocalGroup>> {
        &mut self.group_membership.get_or_insert_default().groups
    }

    /// Whether shared-subscription messages are waiting to be resent to this client.
    #[inline]
    pub(crate) fn has_pending_resends(&self) -> bool {
        self.group_membership.as_ref().is_some_and(|membership| !membership.pending_resends.is_empty())
    }

    /// Resumes the QoS exchange of a message that was sent to an earlier connection. If `received` says that the client
    /// has already sent PUBREC, PUBREL is sent at once.
    pub(crate) fn resume_qos_exchange(&mut self, message: SharedMessage, holder: &Holder, received: bool) {
        if holder.qos > QoS::AtMostOnce {
            self.outbound.keep_shared(holder.packet_id, message, holder.qos, received);
        }
        if received {
            self.append_ack(PacketType::PubRel, holder.packet_id, ReasonCode::Success);
        }
    }

    /// Queues a message for resending.
    pub(crate) fn queue_resend(&mut self, resend: PendingResend) {
        self.group_membership.get_or_insert_default().pending_resends.push_back(resend);
    }

    /// Returns the next message to resend, if the send window has room. The message stays at the front of the list
    /// until [`Self::pop_resend`]. It is read from the store without this lock, and meanwhile no newer message may
    /// overtake it or take its window slot.
    pub(crate) fn next_resend(&self) -> Option<PendingResend> {
        if self.is_closed() || !self.has_send_window_room() {
            None
        } else {
            self.group_membership.as_ref()?.pending_resends.front().cloned()
        }
    }

    /// Removes the front message after it was resent or abandoned.
    pub(crate) fn pop_resend(&mut self) {
        self.group_membership.get_or_insert_default().pending_resends.pop_front();
    }

    /// All messages of shared subscriptions that the client holds and has not completed.
    pub(crate) fn held_shared_messages(&self) -> Vec<SharedMessage> {
        let resends = self.group_membership.iter().flat_map(|membership| &membership.pending_resends);
        // Resends above QoS 0 have a packet identifier, so `outbound` already lists them.
        self.outbound
            .shared()
            .chain(resends.filter(|resend| resend.holder.qos == QoS::AtMostOnce).map(|resend| resend.message))
            .collect()
    }

    /// The [`LocalGroup::local_id`] of the client's shared subscription `share`, unless that subscription has a backlog.
    pub(crate) fn group_number_if_no_backlog(&self, share: &str) -> Option<u64> {
        let group = self.groups().iter().find(|group| *group.share == *share)?;
        (!group.has_backlog()).then_some(group.local_id)
    }

    /// Returns whether this client's send window is full. If so, records that a shared subscription found it full,
    /// which [`Self::take_full_mark`] reports later.
    pub(crate) fn mark_if_full(&mut self) -> bool {
        let is_full = self.outbound.is_full();
        self.group_membership.get_or_insert_default().is_marked_full |= is_full;
        is_full
    }

    /// Whether a shared subscription has found this client's send window full since the last call.
    #[inline]
    pub(crate) fn take_full_mark(&mut self) -> bool {
        self.group_membership.as_mut().is_some_and(|membership| std::mem::take(&mut membership.is_marked_full))
    }

    /// Sends a message of a shared subscription that the client holds, or continues its exchange.
    pub(crate) fn send_held_message(
        &mut self,
        message: SharedMessage,
        held: &HeldMessage,
        subscribed: SubscriptionOptions,
        now: Wall,
    ) -> HeldMessageOutcome {
        let HeldMessage { holder, entry, is_resend, .. } = held;
        let (qos, packet_id) = (holder.qos, holder.packet_id);
        if !is_resend {
            self.release_assigned_bytes(entry.message.payload().len());
        }
        if self.is_closed() {
            return HeldMessageOutcome::Returned;
        }
        if *is_resend && qos > QoS::AtMostOnce && !self.outbound.is_left(packet_id, message) {
            // The client has acknowledged the message meanwhile.
            return HeldMessageOutcome::Sent;
        }
        let source = MessageView::from_message(&entry.message, now);
        let retain = entry.retain && subscribed.retain_as_published;
        let options = DeliveryOptions {
            qos,
            retain,
            subscription_ids: subscribed.identifier.as_slice(),
            share: None,
            topic_prefix: None,
        };
        if !entry.pubrec_received && !self.message_fits_packet_limit(&source.publish_parts(), &options) {
            self.outbound.cancel_shared(packet_id);
            return if *is_resend { HeldMessageOutcome::TooLarge } else { HeldMessageOutcome::Returned };
        }
        if !is_resend && !entry.pubrec_received {
            let expired = entry.message.is_expired(now);
            if expired {
                self.record_drop(DropReason::Expired, entry.message.topic_bytes());
                self.outbound.cancel_shared(packet_id);
                return HeldMessageOutcome::Expired;
            }
            // The client's rights have changed since the message was assigned.
            if !self.may_receive(entry.message.topic_bytes()) {
                self.outbound.cancel_shared(packet_id);
                return HeldMessageOutcome::Returned;
            }
        }
        if qos == QoS::AtMostOnce {
            self.append_publish(&source, &options, 0, false, true);
            return HeldMessageOutcome::Done;
        }
        if !self.outbound.send_shared(packet_id, message, qos, entry.pubrec_received) {
            return HeldMessageOutcome::Returned;
        }
        if entry.pubrec_received {
            self.append_ack(PacketType::PubRel, packet_id, ReasonCode::Success);
        } else {
            self.append_publish(&source, &options, packet_id, *is_resend || held.maybe_sent_before_restore, true);
        }
        HeldMessageOutcome::Sent
    }
}
