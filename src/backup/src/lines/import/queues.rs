//! Imports sessions and queued messages, and reconciles them with the existing queues.
//!
//! An existing message either stays where it is, or is *displaced*. If a line matches a message that stays, the line is
//! skipped. If a line matches a displaced message, the line replaces it, so the file determines the order. A displaced
//! message that no line matches becomes a dead letter, or stays in its queue in a merge.

use super::{Importer, LineFailure, apply_op};
use crate::lines::conflicts::ImportMode;
use crate::lines::copies::{Copies, QueuePages};
use crate::lines::line::{DeliveryState, MessageLine, SessionLine, SubscriptionLine};
use nightjar_base::{Owner, QueueId, SessionId, ShardId};
use nightjar_flow::sequence_of;
use nightjar_shard::{
    Holder, Login, NEVER, Op, QueueKey, QueueLimits, Reason, STANDALONE, Session, Shard, StoredEntry, Subscription,
};
use nightjar_store::StoreError;
use std::ops::Range;
use std::sync::Arc;

/// The reason for the dead letters of a replaced shared queue. With `SessionReplaced`, they would belong to a client
/// that has the group's name. A new reason would need a newer protocol version than the directory may have.
const GROUP_REPLACED: Reason = Reason::SessionExpired;

/// A queue that the import modifies. Its limits are lifted until the import finishes, so that the import drops no
/// messages.
pub(super) struct ImportedQueue {
    /// The queue limits to restore when the import finishes.
    limits: QueueLimits,
    /// The packet identifier for the first unsent message.
    next_packet_id: Option<u16>,
    /// The sequence number that follows the last in-flight message.
    in_flight_end: u64,
    /// The sequence number that follows the last message that may have been sent.
    first_unsent_sequence: u64,
    /// The sequence numbers of the existing unsent messages, if the import merges into this queue.
    merged: Option<Range<u64>>,
    staying: Copies,
    displaced: Copies,
    /// The messages that have become dead letters since the export. A replay of them would duplicate the imported ones.
    dead: Copies,
}

impl ImportedQueue {
    fn new(limits: QueueLimits) -> Self {
        let (staying, displaced, dead) = Default::default();
        Self {
            limits,
            next_packet_id: None,
            in_flight_end: 0,
            first_unsent_sequence: 0,
            merged: None,
            staying,
            displaced,
            dead,
        }
    }

    fn record_delivery_state(&mut self, sequence: u64, state: Option<DeliveryState>) {
        if state.is_some() {
            self.first_unsent_sequence = sequence + 1;
        }
        if state == Some(DeliveryState::Sent) {
            self.in_flight_end = sequence + 1;
        }
    }
}

impl Importer {
    pub(super) fn import_session(&mut self, line: &SessionLine) -> Result<(), LineFailure> {
        let (client_id, now) = (line.client_id.as_str(), self.now);
        let owner = (client_id, line.user.as_deref());
        let dead = Copies::of_recent_dead_letters(&mut self.restoration, owner, self.snapshot)?;
        let shard = self.restoration.shard_of(client_id);
        let old = shard.session_by_client(client_id).map(|old| ((shard.id(), old.id()), old.expiry()));
        let mut displaced = Copies::default();
        if let Some((old, expiry)) = old {
            // A session without an expiry interval exists only for its will, so it cannot keep messages.
            if self.mode == ImportMode::Merge && expiry != 0 {
                self.merge_session(line, old)?;
                self.queues.entry(old).and_modify(|imported| imported.dead = dead);
                return Ok(());
            }
            displaced = self.retire_queue(old, client_id, Reason::SessionReplaced)?;
            self.replaced_sessions.insert(old);
        }
        let will = line.will.as_ref().map(|will| will.to_will()).transpose()?;
        let shard = self.restoration.shard_of(client_id);
        let (user, expiry) = (line.user.as_deref().map(Arc::from), line.expiry_seconds.unwrap_or(NEVER));
        let (epoch, limits, client) = (now.0 << 16, QueueLimits::UNLIMITED, client_id.into());
        apply_op(shard, Op::Attach { client_id: client, user, clean_start: true, expiry, epoch, will, limits, now });
        let session = shard.session_id_by_client(client_id).expect("`Attach` has created the session");
        if let Some(mount_point) = line.mount_point.as_deref() {
            let login = Login { mount_point: Some(mount_point.into()), ..Login::default() };
            apply_op(shard, Op::EnableLedger);
            apply_op(shard, Op::SetLogin { client_id: client_id.into(), epoch, login });
        }
        for unreleased in &line.unreleased {
            let digest =
                unreleased.digest.as_ref().and_then(|digest| u64::from_str_radix(digest, 16).ok()).unwrap_or_default();
            apply_op(shard, Op::InboundAccepted { session, packet_id: unreleased.packet_id, digest });
        }
        apply_op(shard, Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: 0, now });
        let blank = ImportedQueue::new(self.new_queue_limits);
        let imported = ImportedQueue { next_packet_id: line.next_packet_id, displaced, dead, ..blank };
        self.queues.insert((shard.id(), session), imported);
        Ok(())
    }

    /// Keeps an existing session, and prepares it for the subscriptions and messages of the line's session.
    fn merge_session(&mut self, line: &SessionLine, (shard, id): QueueId) -> Result<(), LineFailure> {
        let now = self.now;
        let shard = self.shard_mut(shard);
        let is_same_owner = |session: &Session| {
            let mount_point = session.login().and_then(|login| login.mount_point.as_deref());
            mount_point == line.mount_point.as_deref()
                && line.user.as_deref().is_none_or(|user| session.user().is_some_and(|owner| **owner == *user))
        };
        if !shard.session(id).is_some_and(is_same_owner) {
            return Err(LineFailure::Invalid(format!(
                "the existing session of {:?} has another user or mount point, so it cannot be merged: remove this \
                 session from the file, or import it with --client and without --merge",
                line.client_id
            )));
        }
        // The session must not expire, with the imported messages, as soon as the broker starts.
        shard.restart_session_expiry(id, now);
        self.prepare_session_queue(&line.client_id).map(drop)
    }

    pub(super) fn import_shared_queue(&mut self, share: &str) -> Result<(), LineFailure> {
        let shard = self.restoration.shard_of(share);
        let old = shard.group(share).map(|old| (shard.id(), old.id()));
        if let Some(old) = old.filter(|_| self.mode == ImportMode::Replace) {
            let displaced = self.retire_queue(old, share, GROUP_REPLACED)?;
            self.replaced_groups.insert(share.to_owned(), displaced);
        }
        Ok(())
    }

    /// Ends a session or shared queue, and turns its messages into dead letters. Returns their index.
    fn retire_queue(&mut self, old: QueueId, name: &str, reason: Reason) -> Result<Copies, LineFailure> {
        if self.queues.contains_key(&old) {
            return Err(LineFailure::Invalid(format!(
                "this line would remove the data that earlier lines added to {name:?}: move it before those lines"
            )));
        }
        let (now, shard) = (self.now, self.shard_mut(old.0));
        if shard.session(old.1).is_some_and(|session| session.queued() > 0) {
            apply_op(shard, Op::EnableLedger);
        }
        apply_op(shard, Op::Retire { session: old.1, epoch: None, reason, now });
        let (mut displaced, mut pages) = (Copies::default(), QueuePages::new(old, 0..u64::MAX));
        while let Some(page) = pages.next(&self.restoration)? {
            page.iter().for_each(|entry| displaced.insert(old.1, entry));
        }
        Ok(displaced)
    }

    /// Looks up a client's session, imported or existing.
    fn prepare_session_queue(&mut self, client_id: &str) -> Result<QueueId, LineFailure> {
        let shard = self.restoration.shard_of(client_id);
        let missing = || format!("{client_id:?} has no session: expected a line of type \"session\" before this one");
        let queue = (shard.id(), shard.session_id_by_client(client_id).ok_or_else(missing)?);
        self.prepare_existing_queue(queue)?;
        Ok(queue)
    }

    /// Looks up the queue of a shared subscription, or creates it.
    fn prepare_shared_queue(&mut self, share: &str) -> Result<QueueId, StoreError> {
        let shard = self.restoration.shard_of(share);
        if let Some(queue) = shard.group(share).map(|queue| (shard.id(), queue.id())) {
            return self.prepare_existing_queue(queue).map(|()| queue);
        }
        apply_op(shard, Op::Requeue { source: None, target: QueueKey::Group(share.into()), entries: Vec::new() });
        let queue = (shard.id(), shard.group(share).expect("`Requeue` has created the queue").id());
        let displaced = self.replaced_groups.remove(share).unwrap_or_default();
        self.queues.insert(queue, ImportedQueue { displaced, ..ImportedQueue::new(self.new_queue_limits) });
        Ok(queue)
    }

    /// Lifts the limits of an existing queue and indexes its messages, unless that is done already.
    fn prepare_existing_queue(&mut self, (shard, id): QueueId) -> Result<(), StoreError> {
        if self.queues.contains_key(&(shard, id)) {
            return Ok(());
        }
        let Some(session) = self.restoration.shards()[usize::from(shard.0)].session(id) else { return Ok(()) };
        let (mut imported, end) = (ImportedQueue::new(*session.limits()), session.next_sequence());
        // A message that may have been sent must keep its packet identifier, and therefore its position.
        let first_unsent = if session.attached() { end } else { session.first_unsent().max(session.in_flight_end()) };
        imported.merged = (self.mode == ImportMode::Merge).then_some(first_unsent..end);
        let mut pages = QueuePages::new((shard, id), 0..end);
        while let Some(page) = pages.next(&self.restoration)? {
            let session = self.restoration.shards()[usize::from(shard.0)].session(id);
            for entry in &page {
                let is_displaced = match session.and_then(|session| session.holder(entry.sequence)) {
                    Some(holder) => holder.session.is_some_and(|member| self.replaced_sessions.contains(&member)),
                    None => imported.merged.as_ref().is_some_and(|unsent| unsent.contains(&entry.sequence)),
                };
                if is_displaced { &mut imported.displaced } else { &mut imported.staying }.insert(id, entry);
            }
        }
        apply_op(self.shard_mut(shard), Op::SetLimits { sessions: vec![id], limits: QueueLimits::UNLIMITED });
        self.queues.insert((shard, id), imported);
        Ok(())
    }

    fn is_merged(&self, queue: QueueId) -> bool {
        self.queues.get(&queue).is_some_and(|imported| imported.merged.is_some())
    }

    pub(super) fn import_subscription(&mut self, line: &SubscriptionLine) -> Result<(), LineFailure> {
        if Owner::bridge_name(&line.client_id).is_some() {
            return Err("a bridge's subscriptions come from its topic rules: remove this line".to_owned().into());
        }
        let ((shard, session), now) = (self.prepare_session_queue(&line.client_id)?, self.now);
        let is_merged = self.is_merged((shard, session));
        let shard = self.shard_mut(shard);
        if is_merged && shard.session(session).is_some_and(|session| session.subscription(&line.filter).is_some()) {
            return Ok(());
        }
        let (filter, options) = (line.filter.as_str().into(), line.to_subscription_options()?);
        let subscriptions = vec![Subscription { filter, options, replay: line.retained_pending }];
        apply_op(shard, Op::Subscribe { session, subscriptions, now });
        Ok(())
    }

    /// Converts a line to the entry to append to `queue`, and removes the displaced message that the entry replaces.
    /// Returns `None` if the message stays in the queue already.
    fn entry_to_append(&mut self, queue: QueueId, line: &MessageLine) -> Result<Option<StoredEntry>, String> {
        let mut entry = self.entry_from_line(line)?;
        let imported = self.queues.get_mut(&queue).expect("the queue is prepared before its messages");
        let displaced = imported.displaced.take(&entry, self.snapshot);
        let is_staying = displaced.is_none() && imported.staying.take(&entry, self.snapshot).is_some();
        let dead = (displaced.is_none() && !is_staying).then(|| imported.dead.take(&entry, self.snapshot)).flatten();
        self.accounted_dead_letters -= u64::from(dead.is_some());
        if let Some(copy) = displaced.or(dead) {
            entry.arrived = copy.arrived;
            self.shard_mut(queue.0).withdraw_entry(copy.queue, copy.sequence);
        }
        self.conflicts.duplicates += u64::from(displaced.is_some() || is_staying);
        Ok((!is_staying).then_some(entry))
    }

    pub(super) fn import_queued_message(&mut self, line: &MessageLine) -> Result<(), LineFailure> {
        let queue = self.prepare_session_queue(line.client_id.as_deref().unwrap_or_default())?;
        // A merged session has its own exchanges and packet identifiers, so those of the file do not apply.
        let state = line.state.filter(|_| !self.is_merged(queue));
        if line.state == Some(DeliveryState::Received) && state.is_none() {
            return Ok(());
        }
        let Some(entry) = self.entry_to_append(queue, line)? else { return Ok(()) };
        let imported = self.queues.get_mut(&queue).expect("`prepare_session_queue` has registered the queue");
        let (shard, session) = (&mut self.restoration.shards()[usize::from(queue.0.0)], queue.1);
        let packet_id = if state.is_some() { line.packet_id } else { imported.next_packet_id.take() };
        let sequence = skip_to_packet_id(shard, session, packet_id);
        imported.record_delivery_state(sequence, state);
        append(shard, session, vec![entry]);
        if state == Some(DeliveryState::Received) {
            apply_op(shard, Op::PubrecReceived { session, sequences: vec![sequence] });
        }
        Ok(())
    }

    pub(super) fn import_shared_message(&mut self, share: &str, line: &MessageLine) -> Result<(), LineFailure> {
        let member = line.client_id.as_deref().map(|client_id| self.prepare_session_queue(client_id)).transpose()?;
        // A merged member has its own exchanges, so the message goes to the group.
        let member = member.filter(|member| !self.is_merged(*member));
        if line.state == Some(DeliveryState::Received) && member.is_none() {
            return Ok(());
        }
        let queue = self.prepare_shared_queue(share)?;
        let Some(entry) = self.entry_to_append(queue, line)? else { return Ok(()) };
        let (qos, packet_id) = (entry.qos, line.packet_id.unwrap_or_default());
        let holder = member.map(|(shard, id)| {
            let left = self.shard_mut(shard).session(id).is_some_and(|session| session.subscription(share).is_none());
            Box::new(Holder { incarnation: STANDALONE, connection: 0, session: member, packet_id, qos, left })
        });
        let imported = self.queues.get_mut(&queue).expect("`prepare_shared_queue` has registered the queue");
        let (shard, session) = (&mut self.restoration.shards()[usize::from(queue.0.0)], queue.1);
        let sequence = shard.session(session).map_or(0, Session::next_sequence);
        append(shard, session, vec![entry]);
        if let Some(holder) = holder {
            let entries = vec![(sequence, packet_id, qos)];
            apply_op(shard, Op::Take { queue: session, share: share.into(), holder, entries });
        } else if imported.merged.is_none() {
            imported.record_delivery_state(sequence, line.state.map(|_| DeliveryState::MaybeSent));
        }
        if line.state == Some(DeliveryState::Received) {
            apply_op(shard, Op::PubrecReceived { session, sequences: vec![sequence] });
        }
        Ok(())
    }

    pub(super) fn finish_queues(&mut self) -> Result<(), StoreError> {
        self.set_aside_orphaned_messages()?;
        for (queue, imported) in std::mem::take(&mut self.queues) {
            if let Some(unsent) = imported.merged {
                self.move_newer_messages_to_end(queue, unsent)?;
            }
            let (shard, session) = (self.shard_mut(queue.0), queue.1);
            skip_to_packet_id(shard, session, imported.next_packet_id);
            shard.record_sent(session, imported.in_flight_end, imported.first_unsent_sequence);
            apply_op(shard, Op::SetLimits { sessions: vec![session], limits: imported.limits });
        }
        Ok(())
    }

    /// Moves the unsent messages that are newer than the export behind the imported ones. Otherwise an old command or
    /// value would be the last one that the subscriber receives.
    fn move_newer_messages_to_end(&mut self, (shard, id): QueueId, unsent: Range<u64>) -> Result<(), StoreError> {
        if self.shard_mut(shard).session(id).is_none_or(|session| session.next_sequence() == unsent.end) {
            return Ok(());
        }
        let (snapshot, mut pages) = (self.snapshot, QueuePages::new((shard, id), unsent));
        while let Some(mut page) = pages.next(&self.restoration)? {
            let shard = self.shard_mut(shard);
            let is_held = |sequence| shard.session(id).is_some_and(|session| session.is_held(sequence));
            page.retain(|entry| snapshot.precedes(entry.arrived) && !is_held(entry.sequence));
            page.iter().for_each(|entry| shard.withdraw_entry(id, entry.sequence));
            let bytes = page.iter().map(|entry| entry.message.size() + super::LINE_OVERHEAD_BYTES).sum::<usize>();
            append(shard, id, page);
            self.unsaved_bytes += bytes;
            self.save_if_full()?;
        }
        Ok(())
    }

    /// Turns the shared-subscription messages that are still in flight to a replaced session into dead letters.
    fn set_aside_orphaned_messages(&mut self) -> Result<(), StoreError> {
        let mut orphans: Vec<(ShardId, SessionId, u64)> = Vec::new();
        for shard in self.restoration.shards().iter() {
            for (_, queue) in shard.groups() {
                let members = queue.holders().filter(|member| self.replaced_sessions.contains(member));
                let held = members.flat_map(|member| queue.held_by(member));
                orphans.extend(held.map(|(sequence, _)| (shard.id(), queue.id(), sequence)));
            }
        }
        orphans.sort_unstable();
        for (shard, queue, sequence) in orphans {
            let mut entries = Vec::<StoredEntry>::new();
            self.restoration
                .read(shard, |shard, tables| shard.read_stored(tables, queue, sequence, 1, 1, &mut entries))?;
            entries.retain(|entry| entry.sequence == sequence && !entry.pubrec_received);
            self.unsaved_bytes += entries.iter().map(|entry| entry.message.size()).sum::<usize>();
            let entries = entries.into_iter().map(|entry| entry.leaving(queue, "")).collect();
            let (now, shard) = (self.now, self.shard_mut(shard));
            apply_op(shard, Op::EnableLedger);
            apply_op(shard, Op::SetAside { queue, reason: GROUP_REPLACED, entries, now });
            // An exchange that only awaits PUBCOMP has no message to keep.
            apply_op(shard, Op::RemoveEntries { session: queue, sequences: vec![sequence] });
            self.save_if_full()?;
        }
        Ok(())
    }
}

/// Appends entries to the queue of a session or a shared subscription.
fn append(shard: &mut Shard, queue: SessionId, entries: Vec<StoredEntry>) {
    let target = match shard.session(queue).map(Session::owner) {
        Some(Owner::Group(share)) => QueueKey::Group(share.into()),
        _ => QueueKey::Session(queue),
    };
    apply_op(shard, Op::EnableLedger);
    apply_op(shard, Op::Requeue { source: None, target, entries });
}

/// Skips sequence numbers of a queue, so that its next message gets `packet_id`, if one is given. Returns the queue's
/// next sequence number.
fn skip_to_packet_id(shard: &mut Shard, session: SessionId, packet_id: Option<u16>) -> u64 {
    let next = shard.session(session).map_or(0, Session::next_sequence);
    let sequence = packet_id.and_then(|packet_id| sequence_of(packet_id, next)).unwrap_or(next);
    shard.skip_sequences(session, sequence - next);
    sequence
}
