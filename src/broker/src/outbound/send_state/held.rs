//! Messages of shared subscriptions that this client holds: see [`crate::outbound::local_group`].

use crate::drop_reason::DropReason;
use crate::message::MessageView;
use crate::outbound::local_group::LocalGroup;
use crate::outbound::send_state::shared_in_flight::InFlightMessages;
use crate::outbound::send_state::{DeliveryOptions, SendState};
use nightjar_base::{SessionId, Tick, Wall};
use nightjar_flow::SharedMessage;
use nightjar_mqtt::{PacketType, QoS, ReasonCode, SubscriptionOptions};
use nightjar_platform::clock;
use nightjar_shard::{Entry, Holder};
use std::collections::VecDeque;
use std::sync::Arc;

/// Milliseconds after which messages that were chosen for a member are not expected any more: the store may have refused them.
const EXPECTED_MS: u64 = 5_000;

/// A message of a shared subscription, and its holder.
pub(crate) struct HeldMessage {
    pub(crate) queue: SessionId,
    pub(crate) holder: Holder,
    pub(crate) entry: Entry,
    /// An earlier connection of the session may have been sent it.
    pub(crate) begun: bool,
    /// Any member may have been sent it, by the broker that this one was restored from.
    pub(crate) maybe_sent: bool,
}

/// A message of a shared subscription that an earlier connection was sent. It is sent again as soon as the window has
/// room for it.
#[derive(Clone)]
pub(crate) struct LeftMessage {
    pub(crate) group: Arc<LocalGroup>,
    pub(crate) message: SharedMessage,
    pub(crate) holder: Holder,
}

/// The result of sending a message to its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeldOutcome {
    Sent,
    /// Sent with QoS 0, so no acknowledgement follows.
    Done,
    /// Expired before it was sent.
    Expired,
    /// It is for another member.
    Returned,
    /// An earlier connection was sent it, and it is too large for this one [MQTT-3.1.2-24].
    TooLarge,
}

/// The state of a member of shared subscriptions.
#[derive(Default)]
pub(super) struct Membership {
    groups: Vec<Arc<LocalGroup>>,
    left: VecDeque<LeftMessage>,
    /// A group has found its window full, and does not ask it until it is told otherwise.
    is_marked_full: bool,
    /// A group has found that too much waits for its socket, and is told when that has left.
    is_marked_slow: bool,
    /// Bytes of the messages that were chosen for it, and are sent when that is durable.
    expected: usize,
    /// When they became too many.
    expected_since: Option<Tick>,
    /// Messages of groups without a queue in the store, by their sequence on this connection. They go to another member
    /// if this one leaves.
    pub(super) in_flight: InFlightMessages,
}

impl SendState {
    /// The shared subscriptions that the client is a member of.
    pub(crate) fn groups(&self) -> &[Arc<LocalGroup>] {
        self.membership.as_ref().map_or(&[], |membership| &membership.groups)
    }

    /// Lets another group be the first that is asked for messages.
    pub(crate) fn turn_groups(&mut self) {
        if let Some(membership) = self.membership.as_mut().filter(|of| of.groups.len() > 1) {
            membership.groups.rotate_left(1);
        }
    }

    /// A message of `bytes` was chosen for the member.
    pub(crate) fn expect(&mut self, bytes: usize) {
        let membership = self.membership.get_or_insert_default();
        if membership.expected_since.take().is_some() {
            membership.expected = 0;
        }
        membership.expected += bytes;
        if membership.expected >= self.limits.outbox_high {
            membership.expected_since = Some(clock::uptime());
        }
    }

    /// Messages of so many `bytes` are sent, or never will be.
    pub(crate) fn expect_less(&mut self, bytes: usize) {
        let Some(membership) = &mut self.membership else { return };
        membership.expected = membership.expected.saturating_sub(bytes);
        if membership.expected < self.limits.outbox_high {
            membership.expected_since = None;
        }
    }

    /// Whether so much waits for the member's socket, or soon will, that no further message is chosen for it.
    pub(super) fn is_slow_member(&self) -> bool {
        let since = self.membership.as_ref().and_then(|membership| membership.expected_since);
        self.is_slow() || since.is_some_and(|since| clock::uptime().since(since) < EXPECTED_MS)
    }

    /// Whether the member has to acknowledge a large message before it gets more, since memory is short.
    pub(super) fn holds_too_much(&self) -> bool {
        self.membership.as_ref().is_some_and(|of| of.in_flight.exceeds_budget(self.limits.memory_mark))
    }

    /// Notes if the member is too slow for a message that waits, which [`Self::take_slow_mark`] then tells.
    pub(crate) fn mark_if_slow(&mut self) {
        if self.is_slow_member() {
            self.membership.get_or_insert_default().is_marked_slow = true;
        }
    }

    /// Whether a group has found the member too slow, and it is not any more.
    #[inline]
    pub(crate) fn take_slow_mark(&mut self) -> bool {
        let has_caught_up = self.is_marked_slow() && !self.is_slow_member();
        if has_caught_up {
            self.membership.get_or_insert_default().is_marked_slow = false;
        }
        has_caught_up
    }

    #[inline]
    pub(super) fn is_marked_slow(&self) -> bool {
        self.membership.as_ref().is_some_and(|membership| membership.is_marked_slow)
    }

    /// Whether the client ever was a member of one.
    pub(crate) fn is_member(&self) -> bool {
        self.membership.is_some()
    }

    pub(crate) fn groups_mut(&mut self) -> &mut Vec<Arc<LocalGroup>> {
        &mut self.membership.get_or_insert_default().groups
    }

    /// Whether messages of shared subscriptions wait to be sent again.
    #[inline]
    pub(crate) fn has_left(&self) -> bool {
        self.membership.as_ref().is_some_and(|membership| !membership.left.is_empty())
    }

    /// Goes on with the exchange of a message that an earlier connection was sent. One that the client has needs no more than
    /// PUBREL, which waits for nothing.
    pub(crate) fn resume_exchange(&mut self, message: SharedMessage, holder: &Holder, received: bool) {
        if holder.qos > QoS::AtMostOnce {
            self.out.keep_shared(holder.packet_id, message, holder.qos, received);
        }
        if received {
            self.acknowledge(PacketType::PubRel, holder.packet_id, ReasonCode::Success);
        }
    }

    /// Has the message sent again.
    pub(crate) fn keep_left(&mut self, left: LeftMessage) {
        self.membership.get_or_insert_default().left.push_back(left);
    }

    /// The next message that is sent again, if there is room for it. It stays the first until [`Self::pass_left`]: it is read
    /// without this lock, and no newer one may take its turn or its place in the window meanwhile.
    pub(crate) fn next_left(&self) -> Option<LeftMessage> {
        if self.is_over() || !self.has_room() { None } else { self.membership.as_ref()?.left.front().cloned() }
    }

    /// That message was sent, or never will be.
    pub(crate) fn pass_left(&mut self) {
        self.membership.get_or_insert_default().left.pop_front();
    }

    /// All messages of shared subscriptions that the client holds and has not completed.
    pub(crate) fn shared_messages(&self) -> Vec<SharedMessage> {
        let left = self.membership.iter().flat_map(|membership| &membership.left);
        // The others have a packet identifier.
        self.out
            .shared()
            .chain(left.filter(|left| left.holder.qos == QoS::AtMostOnce).map(|left| left.message))
            .collect()
    }

    /// The number of a group of which the client is a member, unless older messages of it wait for this client or for others.
    pub(crate) fn number_unless_behind(&self, share: &str) -> Option<u64> {
        let group = self.groups().iter().find(|group| *group.share == *share)?;
        (!group.has_waiting()).then_some(group.number)
    }

    /// Whether the member has no room until it acknowledges something, which [`Self::take_full_mark`] then tells.
    pub(crate) fn mark_if_full(&mut self) -> bool {
        let is_full = self.out.is_full();
        self.membership.get_or_insert_default().is_marked_full |= is_full;
        is_full
    }

    /// Whether a group has found the window full since the last call.
    #[inline]
    pub(crate) fn take_full_mark(&mut self) -> bool {
        self.membership.as_mut().is_some_and(|membership| std::mem::take(&mut membership.is_marked_full))
    }

    /// Sends a message of a shared subscription that the client holds, or continues its exchange.
    pub(crate) fn send_held(
        &mut self,
        message: SharedMessage,
        held: &HeldMessage,
        subscribed: SubscriptionOptions,
        now: Wall,
    ) -> HeldOutcome {
        let HeldMessage { holder, entry, begun, .. } = held;
        let (qos, packet_id) = (holder.qos, holder.packet_id);
        if !begun {
            self.expect_less(entry.message.payload().len());
        }
        if self.is_over() {
            return HeldOutcome::Returned;
        }
        if *begun && qos > QoS::AtMostOnce && !self.out.is_left(packet_id, message) {
            // The client has acknowledged it meanwhile.
            return HeldOutcome::Sent;
        }
        let source = MessageView::of_message(&entry.message, now);
        let retain = entry.retain && subscribed.retain_as_published;
        let options = DeliveryOptions { qos, retain, identifiers: subscribed.identifier.as_slice(), share: None };
        if !entry.pubrec_received && !self.takes_message(&source.parts(), &options) {
            self.out.cancel_shared(packet_id);
            return if *begun { HeldOutcome::TooLarge } else { HeldOutcome::Returned };
        }
        if !begun && !entry.pubrec_received {
            let expired = entry.message.is_expired(now);
            if expired {
                self.dropped(DropReason::Expired, entry.message.topic_bytes());
                self.out.cancel_shared(packet_id);
                return HeldOutcome::Expired;
            }
            // Its rights have changed since it was chosen.
            if !self.may_receive(entry.message.topic_bytes()) {
                self.out.cancel_shared(packet_id);
                return HeldOutcome::Returned;
            }
        }
        if qos == QoS::AtMostOnce {
            self.send(&source, &options, 0, false, true);
            return HeldOutcome::Done;
        }
        if !self.out.send_shared(packet_id, message, qos, entry.pubrec_received) {
            return HeldOutcome::Returned;
        }
        if entry.pubrec_received {
            self.acknowledge(PacketType::PubRel, packet_id, ReasonCode::Success);
        } else {
            self.send(&source, &options, packet_id, *begun || held.maybe_sent, true);
        }
        HeldOutcome::Sent
    }
}
