//! The rules that select the member of a group for a message. Every delivery path uses them.
//!
//! 1. Members and other nodes take turns ([`advance_round_robin`]). A member that cannot take the message is skipped ([`member_readiness`]).
//! 2. A new message must not overtake the group's backlog. It may still go to a member that has checked the whole backlog
//!    and can receive none of it ([`find_caught_up_member`]).
//! 3. The backlog goes to the members with room, starting with the one that has checked the least of it ([`CandidateMemberCursor`]).
//!
//! A member stays locked from the check until the caller has used its room, because other threads dispatch concurrently.

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::roster::{Candidate, MemberRoster};
use crate::core::outbound::local_group::{BacklogLocation, GroupMembers, LocalGroup, Member};
use crate::core::outbound::send_state::{DeliveryOptions, MemberReadiness, SendState};
use nightjar_base::{IncarnationId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::Holder;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of members that one search checks for room. The limit bounds the cost of a message in a large
/// shared subscription.
pub(super) const MAX_MEMBERS_TRIED: usize = 64;

/// The local member or other node whose turn it is to receive a shared subscription's message.
pub(super) enum RoundRobinTurn {
    /// The position in the rotation of this node's members.
    Local(usize),
    Remote(IncarnationId),
}

/// Advances the round-robin rotation of a shared subscription's members. Each occurrence of a responsive node in
/// `remote_members` counts as one member.
#[inline]
pub(super) fn advance_round_robin(group: &GroupMembers, remote_members: &RemoteMembers) -> RoundRobinTurn {
    let turn = group.next_member.fetch_add(1, Ordering::Relaxed);
    let nodes = remote_members.responsive_nodes();
    // A standalone broker avoids the division, which is a noticeable part of the cost of a message.
    if nodes.is_empty() {
        return RoundRobinTurn::Local(turn);
    }
    nodes
        .get(turn % (nodes.len() + group.members.len()))
        .map_or(RoundRobinTurn::Local(turn), |node| RoundRobinTurn::Remote(*node))
}

/// All members, starting with the one whose turn it is.
#[inline]
pub(super) fn members_in_turn_order(group: &GroupMembers, turn: usize) -> impl Iterator<Item = &Member> {
    let members = &group.members;
    (0..members.len()).map(move |offset| &members[turn.wrapping_add(offset) % members.len()])
}

/// Advances the rotation past the skipped members. Otherwise, the member after them would get all their messages.
#[inline]
pub(super) fn skip_round_robin_turns(group: &GroupMembers, skipped: usize) {
    if skipped > 0 {
        group.next_member.fetch_add(skipped, Ordering::Relaxed);
    }
}

/// The options of a member's copy of a message.
#[inline]
pub(super) fn delivery_options_for(member: &Member, qos: QoS, retain: bool) -> DeliveryOptions<'_> {
    let qos = qos.min(member.qos);
    let retain = retain && member.retain_as_published;
    DeliveryOptions { qos, retain, subscription_ids: member.identifiers.as_slice(), share: None, topic_prefix: None }
}

/// Whether a member can take a new message now. A message that is too large is left to other members [MQTT-3.1.2-25].
#[inline]
pub(super) fn member_readiness(state: &SendState, member: &Member, source: &MessageView<'_>) -> MemberReadiness {
    let options = delivery_options_for(member, source.qos, source.retain);
    if state.message_fits_packet_limit(&source.publish_parts(), &options) {
        state.readiness_for(options.qos)
    } else {
        MemberReadiness::TooLarge
    }
}

/// Whether a message of the backlog is within a member's Maximum Packet Size.
pub(super) fn fits_max_packet_size(state: &SendState, member: &Member, message: &Arc<Message>) -> bool {
    let source = MessageView::from_message(message, Wall::default());
    state.message_fits_packet_limit(&source.publish_parts(), &delivery_options_for(member, message.qos, message.retain))
}

/// Whether a member has room for a message of the backlog. If not, records that on the member's connection, so that
/// dispatch resumes when it has room again.
pub(super) fn has_room_or_mark(
    roster: &mut MemberRoster,
    member: &Member,
    client: &ClientHandle,
    state: &mut SendState,
) -> bool {
    let has_room = state.readiness_for(member.qos) == MemberReadiness::Ready;
    if !has_room {
        state.mark_if_slow();
        if member.qos > QoS::AtMostOnce && state.mark_if_full() {
            roster.mark_window_full(client.id);
        }
    }
    has_room
}

/// Reserves a packet identifier in a member's window, for a stored message that was published at `qos`.
pub(super) fn reserve_packet_id(
    broker: &Broker,
    group_number: u64,
    member: &Member,
    connection: u64,
    state: &mut SendState,
    qos: QoS,
) -> Holder {
    let qos = qos.min(member.qos);
    let packet_id = if qos > QoS::AtMostOnce { state.outbound.reserve_shared(group_number) } else { 0 };
    let incarnation = broker.cluster.incarnation();
    Holder { incarnation, connection, session: member.handle.session, packet_id, qos, left: false }
}

/// Returns a candidate member's subscription and connection, if the member has a route and is connected.
pub(super) fn candidate_member_and_connection<'a>(
    members: &'a GroupMembers,
    candidate: &Candidate,
) -> Option<(&'a Member, Arc<ClientHandle>)> {
    let index = members.members.binary_search_by_key(&candidate.subscriber_id, |member| member.id).ok()?;
    let member = &members.members[index];
    let client = member.handle.client().clone().filter(|client| client.id == candidate.connection_id)?;
    Some((member, client))
}

/// A cursor over a shared subscription's connected members that may have room. It borrows the roster only during each
/// step, so callers can update the roster in between.
pub(super) struct CandidateMemberCursor<'a> {
    members: &'a GroupMembers,
    last_candidate: Option<Candidate>,
    remaining_tries: usize,
}

impl<'a> CandidateMemberCursor<'a> {
    pub(super) fn all(members: &'a GroupMembers) -> Self {
        Self { members, last_candidate: None, remaining_tries: usize::MAX }
    }

    pub(super) fn next(&mut self, roster: &MemberRoster) -> Option<(Candidate, &'a Member, Arc<ClientHandle>)> {
        loop {
            self.remaining_tries = self.remaining_tries.checked_sub(1)?;
            let candidate = *self.last_candidate.insert(roster.candidate_after(self.last_candidate)?);
            if let Some((member, client)) = candidate_member_and_connection(self.members, &candidate) {
                return Some((candidate, member, client));
            }
        }
    }
}

/// Finds a member that can take a new message now, and that cannot take any message of the group's backlog.
///
/// Calls `use_member` while holding the locks that keep both conditions true. If `takes_turn` is set, the other members
/// come first in the next search.
pub(crate) fn find_caught_up_member<'a, T>(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &LocalGroup,
    members: &'a GroupMembers,
    takes_turn: bool,
    use_member: impl FnOnce(&'a Member, &Arc<ClientHandle>, &mut SendState) -> T,
) -> Option<T> {
    let memory_queue = group.memory_queue.lock();
    let mut round = group.dispatch_round.lock();
    let in_store = round.is_queue_in_store;
    let is_empty_from = |next: u64| match in_store {
        true => {
            broker.store.lock(group.shard).group(&group.share).is_none_or(|queue| queue.unheld_from(next).is_none())
        }
        false => !memory_queue.has_messages_from(next),
    };
    let is_moving = group.has_backlog_in(BacklogLocation::Transit)
        || group.has_backlog_in(if in_store { BacklogLocation::Memory } else { BacklogLocation::Store });
    let furthest = round
        .roster
        .furthest_scanned_candidate()
        .filter(|last| !is_moving && is_empty_from(last.scan_position))?
        .scan_position;
    let mut candidates =
        CandidateMemberCursor { remaining_tries: MAX_MEMBERS_TRIED, ..CandidateMemberCursor::all(members) };
    while let Some((candidate, member, client)) = candidates.next(&round.roster) {
        if round.claims_by_connection.contains_key(&client.id)
            || (candidate.scan_position < furthest && !is_empty_from(candidate.scan_position))
        {
            continue;
        }
        let mut state = client.lock();
        if has_room_or_mark(&mut round.roster, member, &client, &mut state)
            && member_readiness(&state, member, source) == MemberReadiness::Ready
        {
            round.roster.advance_scan_position(client.id, furthest.max(candidate.scan_position), takes_turn);
            return Some(use_member(member, &client, &mut state));
        }
    }
    None
}
