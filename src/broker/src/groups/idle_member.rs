//! A queue that is full of messages for other members does not keep new ones from a member that has nothing to do.

use crate::Broker;
use crate::groups::choose_member::{MAX_MEMBERS_TRIED, options_for};
use crate::groups::hand_out::connection_of;
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::local_group::roster::Candidate;
use crate::outbound::local_group::{GroupMembers, LocalGroup, Member, Waiting};
use crate::outbound::send_state::{Readiness, SendState};
use nightjar_shard::QueueLimits;
use std::sync::Arc;

/// If the group's queue has no room for a message, finds a member that can take it now and has passed all that waits. So
/// the message overtakes none that this member will get.
pub(crate) fn find<'a>(
    broker: &Broker,
    source: &MessageView<'_>,
    (group, members): (&LocalGroup, &'a GroupMembers),
    limits: &QueueLimits,
) -> Option<(&'a Member, Arc<ClientHandle>)> {
    let is_full = |(messages, bytes)| limits.reached(messages, bytes, source.message().size() as u64).is_some();
    let kept = group.memory_queue.lock();
    let round = group.round.lock();
    let mut candidates = round.roster.backwards().take(MAX_MEMBERS_TRIED).peekable();
    if round.is_open || group.has(Waiting::Transit) || candidates.peek().is_none() {
        return None;
    }
    let idle: Vec<Candidate> = if round.in_store {
        let shard = broker.store.lock(group.shard);
        let queue = shard.group(&group.share).filter(|queue| kept.is_empty() && is_full(queue.waiting()))?;
        candidates.take_while(|candidate| queue.unheld_from(candidate.next).is_none()).collect()
    } else {
        let (messages, bytes) = kept.size();
        let is_full = is_full((messages as u64, bytes)) && !group.has(Waiting::Store);
        candidates.take_while(|candidate| is_full && !kept.has_from(candidate.next)).collect()
    };
    let mut connected = idle.iter().rev().filter_map(|candidate| connection_of(members, candidate));
    connected.find(|(member, client)| takes_now(&client.lock(), member, source))
}

/// Whether a member has room for a message, and that is not too large for it.
pub(super) fn takes_now(state: &SendState, member: &Member, source: &MessageView<'_>) -> bool {
    let options = options_for(member, source.qos, source.retain);
    state.readiness_for(options.qos) == Readiness::Ready && state.takes_message(&source.parts(), &options)
}
