//! Messages on their way to a group's queue in the store, or from one connection of a session to the next.
//!
//! The store shows them where they were, until the operation is applied. So meanwhile the group is behind: new messages go
//! to its queue, and the session that they were chosen for is given no others.

use crate::Broker;
use crate::outbound::backlog;
use crate::outbound::backlog::BacklogReader;
use crate::outbound::local_group::transits::Transit;
use crate::outbound::local_group::{LocalGroup, Round, Waiting};
use nightjar_base::{Position, ShardId};
use nightjar_flow::SharedMessage;
use nightjar_shard::{Holder, Op};
use nightjar_store::Waiter;
use std::sync::Arc;

/// Has the backlog reader look at a group when a submission is applied.
struct Arrival {
    group: Arc<LocalGroup>,
    backlog_reader: Arc<BacklogReader>,
}

impl Waiter for Arrival {
    fn durable(self: Arc<Self>, _: Position) {
        backlog::request_returned(&self.backlog_reader, &self.group);
    }
}

impl Broker {
    /// Submits the operations of a transit. `round` is that of `group`.
    pub(super) fn begin_transit(
        &self,
        group: &Arc<LocalGroup>,
        round: &mut Round,
        mut ops: Vec<(ShardId, Op)>,
        transit: Transit,
    ) {
        group.note(Waiting::Transit);
        if let Some(session) = transit.session {
            round.transits.sessions.entry(session).or_default().transits += 1;
        }
        let arrival = Arrival { group: Arc::clone(group), backlog_reader: Arc::clone(&self.backlog_reader) };
        round.transits.open.push_back((self.store.submit(&mut ops, Some(Arc::new(arrival))), transit));
    }

    /// Returns a message that a persistent session was never sent. What was chosen for the session since then follows it,
    /// since it finds its place gone.
    pub(super) fn give_back_unsent(
        &self,
        group: &Arc<LocalGroup>,
        round: &mut Round,
        SharedMessage { queue: (shard, queue), sequence }: SharedMessage,
        holder: &Holder,
    ) {
        let from = (holder.incarnation, holder.connection);
        let op = Op::Return { queue, holder: from, sequences: vec![sequence], maybe_sent: false };
        self.begin_transit(group, round, vec![(shard, op)], Transit { session: holder.session, ..Transit::default() });
        let Some(session) = holder.session else { return };
        round.transits.sessions.entry(session).or_default().unsent.insert(sequence);
        round.transits.given_back += 1;
        if let Some(client) =
            self.routes.subscriber(session.0, session.1).and_then(|subscriber| subscriber.client().clone())
        {
            let mut state = client.lock();
            state.out.cancel_reserved(group.number);
            // Another message may have waited for a place.
            client.schedule(&mut state);
        }
    }

    /// The queue of `share` in the store has ended, and new messages wait in memory again. Those that are on their way to it
    /// begin another one, so they are waited for.
    pub(crate) fn group_queue_ended(&self, share: &str) {
        if let Some(group) = self.groups.get(share) {
            let mut round = group.round.lock();
            // The next queue counts from 1.
            round.roster.look_again();
            self.begin_transit(&group, &mut round, Vec::new(), Transit::default());
        }
        self.routes.changed();
    }

    /// Ends the transits that are applied.
    pub(super) fn end_transits(&self, group: &Arc<LocalGroup>) {
        if !group.has(Waiting::Transit) {
            return;
        }
        let (applied, mut resumed) = (self.store.applied(), Vec::new());
        let mut round = group.round.lock();
        while let Some((_, transit)) = round.transits.open.pop_front_if(|(position, _)| *position <= applied) {
            resumed.extend(self.confirm_resumed(group, &mut round, transit.resumed));
            transit.session.into_iter().for_each(|session| round.transits.close(session));
            group.note(Waiting::Store);
        }
        if round.transits.open.is_empty() {
            group.note_none(Waiting::Transit);
        }
        drop(round);
        resumed.iter().for_each(|client| backlog::read_next_page(self, client));
    }
}
