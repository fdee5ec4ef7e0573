//! Resumes dispatch when a shared subscription's messages have been
//! [moved](crate::core::outbound::local_group::transits), or its stored queue has been removed.

use crate::Broker;
use crate::core::deliver::{backlog, held};
use crate::core::groups::resume::confirm_reclaimed_messages;
use crate::core::outbound::local_group::transits::Transit;
use crate::core::outbound::local_group::{BacklogLocation, LocalGroup};
use std::sync::Arc;

/// Handles the removal of the stored queue of `share`. New messages wait in memory again. Operations that are already
/// submitted may create a new stored queue, so dispatch waits for them.
pub(crate) fn on_queue_ended(broker: &Broker, share: &str) {
    if let Some(group) = broker.groups.get(share) {
        let mut round = group.dispatch_round.lock();
        // A new queue numbers its messages from 1 again.
        round.roster.reset_backlog_scans();
        held::submit_and_track_move(broker, &group, &mut round, Vec::new(), Transit::default());
    }
    broker.routes.invalidate();
}

/// Stops tracking the group's moves of messages (transits) whose operations are applied.
pub(super) fn forget_applied_moves(broker: &Broker, group: &Arc<LocalGroup>) {
    if !group.has_backlog_in(BacklogLocation::Transit) {
        return;
    }
    let applied = broker.store.applied();
    let mut resumed = Vec::new();
    let mut round = group.dispatch_round.lock();
    while let Some((_, transit)) = round.transits.pending_moves.pop_front_if(|(position, _)| *position <= applied) {
        resumed.extend(confirm_reclaimed_messages(broker, group, &mut round, transit.reclaimed_messages));
        transit.holding_session.into_iter().for_each(|session| round.transits.finish_for_session(session));
        group.mark_backlog(BacklogLocation::Store);
    }
    if round.transits.pending_moves.is_empty() {
        group.clear_backlog(BacklogLocation::Transit);
    }
    drop(round);
    resumed.iter().for_each(|client| backlog::read_next_page(broker, client));
}
