//! Messages that wait for other members do not keep new ones from a member that has nothing to do.

use crate::Broker;
use crate::groups::choose_member::{MAX_MEMBERS_TRIED, options_for};
use crate::groups::hand_out::{connection_of, is_ready};
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::local_group::{GroupMembers, LocalGroup, Member, Waiting};
use crate::outbound::send_state::{Readiness, SendState};
use std::sync::Arc;

/// The next member in turn that can take a message now, and has passed all that waits: the message overtakes none that
/// this member will get. If it `is_chosen`, the next one has its turn then. `found` is called while that still holds.
pub(crate) fn find<'a, T>(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &LocalGroup,
    members: &'a GroupMembers,
    is_chosen: bool,
    found: impl FnOnce(&'a Member, &Arc<ClientHandle>, &mut SendState) -> T,
) -> Option<T> {
    let kept = group.memory_queue.lock();
    let mut round = group.round.lock();
    let in_store = round.in_store;
    let nothing_waits_from = |next: u64| match in_store {
        true => {
            broker.store.lock(group.shard).group(&group.share).is_none_or(|queue| queue.unheld_from(next).is_none())
        }
        false => !kept.has_from(next),
    };
    let is_moving = group.has(Waiting::Transit) || group.has(if in_store { Waiting::Memory } else { Waiting::Store });
    let furthest = round.roster.last().filter(|last| !is_moving && nothing_waits_from(last.next))?.next;
    let mut last = None;
    for _ in 0..MAX_MEMBERS_TRIED {
        let candidate = round.roster.behind(last)?;
        last = Some(candidate);
        let Some((member, client)) = connection_of(members, &candidate) else { continue };
        if round.wanted.contains_key(&client.id) || (candidate.next < furthest && !nothing_waits_from(candidate.next)) {
            continue;
        }
        let mut state = client.lock();
        if is_ready(&mut round.roster, member, &client, &mut state) && takes_now(&state, member, source) {
            round.roster.advance(client.id, furthest.max(candidate.next), is_chosen);
            return Some(found(member, &client, &mut state));
        }
    }
    None
}

/// Whether a member has room for a message, and that is not too large for it.
pub(super) fn takes_now(state: &SendState, member: &Member, source: &MessageView<'_>) -> bool {
    let options = options_for(member, source.qos, source.retain);
    state.readiness_for(options.qos) == Readiness::Ready && state.takes_message(&source.parts(), &options)
}
