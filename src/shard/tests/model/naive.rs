//! A reference model of the shard. It uses only plain collections, so it is slow but easy to verify.

use super::session::{NaiveEntry, NaiveSession, entry_size_bytes};
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{
    BatchOutcome, FIRST_UNSENT_IS_EXACT, GroupTarget, Holder, NEVER, Op, Overflow, PublicationId, QueueLimits,
    STANDALONE, Target, Will,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The parameters of an `Attach` operation, which connects a client to its session.
struct AttachParameters {
    incarnation: u64,
    client_id: Arc<str>,
    clean_start: bool,
    expiry: u32,
    epoch: u64,
    will: Option<Will>,
    limits: QueueLimits,
}

#[derive(Clone, Debug, Default)]
pub struct NaiveShard {
    pub sessions: BTreeMap<u64, NaiveSession>,
    pub retained: BTreeMap<String, (Arc<Message>, u64)>,
    pub last_session_id: u64,
    /// The sequence number of the last applied batch of each proposing process (incarnation).
    pub last_batch_sequences: BTreeMap<u64, u64>,
    /// The fenced broker processes, each as the log index at which it was fenced and its incarnation.
    pub fenced: BTreeSet<(u64, u64)>,
    /// The message digests that detect repeated publications, by publication ID and kind of operation.
    pub publications: BTreeMap<(PublicationId, char), u64>,
}

/// A batch of operations, which is one entry of the replicated log.
#[derive(Clone, Debug)]
pub struct Batch {
    pub incarnation: u64,
    pub sequence: u64,
    pub ops: Vec<Op>,
}

impl NaiveShard {
    pub fn find_by_client(&self, client: &str) -> Option<u64> {
        self.sessions.iter().find(|(_, session)| &*session.client_id == client).map(|(&id, _)| id)
    }

    /// Adds an entry to a session's queue, if the queue's limits and overflow policy allow it. Returns the entry's
    /// sequence number.
    fn push(&mut self, id: SessionId, entry: NaiveEntry) -> Option<u64> {
        let session = self.sessions.get_mut(&id.0)?;
        let limits = session.limits;
        let is_preadmitted = limits.policy == Overflow::Refuse;
        let never_fits = limits.messages == 0 || entry_size_bytes(&entry) > limits.bytes;
        let waiting = session.waiting_sequences();
        let is_beyond = waiting.len() as u64 > limits.messages
            || waiting.iter().map(|at| entry_size_bytes(&session.queue[at])).sum::<u64>() > limits.bytes;
        let replaces = limits.policy == Overflow::ReplaceOldest && !is_beyond;
        while !session.can_send_immediately() {
            let waiting: Vec<u64> = session.waiting_sequences();
            let bytes: u64 = waiting.iter().map(|at| entry_size_bytes(&session.queue[at])).sum();
            let fits = (waiting.len() as u64) < limits.messages && bytes + entry_size_bytes(&entry) <= limits.bytes;
            if fits || is_preadmitted && !never_fits {
                break;
            }
            if !(replaces || limits.policy == Overflow::DropOldest) || never_fits || waiting.is_empty() {
                return None;
            }
            session.queue.remove(&waiting[0]);
        }
        session.queue.insert(session.next_sequence, entry);
        session.next_sequence += 1;
        session.fill_window();
        Some(session.next_sequence - 1)
    }

    fn enqueue(&mut self, message: &Arc<Message>, targets: Vec<Target>) {
        for Target { session, qos, retain, identifiers, share } in targets {
            self.push(session, NaiveEntry { message: message.clone(), qos, retain, identifiers, share });
        }
    }

    fn enqueue_for_group(&mut self, message: &Arc<Message>, target: GroupTarget) {
        let client_id: Arc<str> = format!("\0{}", target.share).into();
        let id = self.find_by_client(&client_id).unwrap_or_else(|| {
            self.last_session_id += 1;
            let group = NaiveSession { group: Some(BTreeMap::new()), ..NaiveSession::new(client_id, target.limits) };
            self.sessions.insert(self.last_session_id, group);
            self.last_session_id
        });
        self.sessions.get_mut(&id).unwrap().limits = target.limits;
        let (message, qos, retain) = (message.clone(), target.qos, message.retain);
        let entry = NaiveEntry { message, qos, retain, identifiers: Vec::new(), share: None };
        let Some(holder) = target.holder else {
            self.push(SessionId(id), entry);
            return;
        };
        let group = self.sessions.get_mut(&id).unwrap();
        group.queue.insert(group.next_sequence, entry);
        group.group.as_mut().unwrap().insert(group.next_sequence, holder);
        group.next_sequence += 1;
    }

    fn attach(&mut self, attachment: AttachParameters, now: Wall) {
        let AttachParameters { incarnation, client_id, clean_start, expiry, epoch, will, limits } = attachment;
        if let Some(id) = self.find_by_client(&client_id) {
            let old = self.sessions.get_mut(&id).unwrap();
            if incarnation != STANDALONE && old.attached && old.incarnation != incarnation {
                return;
            }
            let over = !old.attached && old.expires.is_some_and(|at| at <= now);
            let resumes = !clean_start && !over && old.expiry != 0;
            let owes = |will: &Will| !resumes || will.delay == 0 || old.will_due.is_some_and(|due| due <= now);
            if incarnation != STANDALONE && old.will.as_ref().is_some_and(owes) {
                return;
            }
            if resumes {
                if old.attached && old.incarnation != incarnation {
                    (old.first_unsent, old.is_sent_exact) = (old.first_unsent.max(old.next_sequence), false);
                }
                (old.incarnation, old.epoch, old.expiry, old.will, old.limits) =
                    (incarnation, epoch, expiry, will, limits);
                (old.attached, old.expires, old.will_due, old.window) = (true, None, None, 0);
                return;
            }
            self.sessions.remove(&id);
        }
        self.last_session_id += 1;
        let session =
            NaiveSession { epoch, attached: true, incarnation, expiry, will, ..NaiveSession::new(client_id, limits) };
        self.sessions.insert(self.last_session_id, session);
    }

    fn detach(&mut self, id: u64, epoch: u64, sent: u64, now: Wall, apply_disconnect: impl FnOnce(&mut NaiveSession)) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if !session.attached || session.epoch != epoch {
            return;
        }
        (session.attached, session.incarnation) = (false, STANDALONE);
        if sent != 0 {
            let (end, is_sent_exact) = (sent % FIRST_UNSENT_IS_EXACT, sent >= FIRST_UNSENT_IS_EXACT);
            session.is_sent_exact = is_sent_exact && end >= session.first_unsent;
            session.first_unsent = session.first_unsent.max(end);
        }
        session.window = 0;
        let sent = session.first_unsent;
        session.in_flight.retain(|at| *at < sent);
        apply_disconnect(session);
        if session.expiry == 0 && session.will.is_none() {
            self.sessions.remove(&id);
            return;
        }
        let end = now.plus_seconds(session.expiry.into());
        session.expires = (session.expiry != NEVER).then_some(end);
        session.will_due = session.will.as_ref().map(|will| {
            let at = now.plus_seconds(will.delay.into());
            if session.expiry == NEVER { at } else { at.min(end) }
        });
    }

    pub fn apply_batch(&mut self, index: u64, batch: &Batch) -> BatchOutcome {
        let Batch { incarnation, sequence, ref ops } = *batch;
        if self.fenced.iter().any(|&(_, fenced)| fenced == incarnation) {
            return BatchOutcome::Gone;
        }
        if incarnation != STANDALONE {
            let expected = self.last_batch_sequences.get(&incarnation).copied().unwrap_or(0) + 1;
            if sequence > expected {
                return BatchOutcome::Gap { expected };
            }
            if sequence < expected {
                return BatchOutcome::Repeated;
            }
            self.last_batch_sequences.insert(incarnation, sequence);
        }
        ops.iter().for_each(|op| self.apply(index, op));
        BatchOutcome::Applied
    }

    pub fn apply(&mut self, index: u64, op: &Op) {
        self.apply_op(index, op);
        self.sessions.values_mut().for_each(NaiveSession::prune_packet_ids);
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each operation")]
    fn apply_op(&mut self, index: u64, op: &Op) {
        match op.clone() {
            Op::Attach { client_id, user: _, clean_start, expiry, epoch, will, limits, now } => {
                let attachment =
                    AttachParameters { incarnation: STANDALONE, client_id, clean_start, expiry, epoch, will, limits };
                self.attach(attachment, now);
            }
            Op::AttachFrom { incarnation, client_id, user: _, clean_start, expiry, epoch, will, limits, now } => {
                let will = will.map(|will| *will);
                self.attach(AttachParameters { incarnation, client_id, clean_start, expiry, epoch, will, limits }, now);
            }
            Op::Detach { session, epoch, expiry, discard_will, first_unsent, now } => {
                self.detach(session.0, epoch, first_unsent, now, |session| {
                    session.expiry = expiry.unwrap_or(session.expiry);
                    if discard_will {
                        session.will = None;
                    }
                });
            }
            Op::DetachIncarnation { incarnation, now } => {
                for id in self.sessions.keys().copied().collect::<Vec<_>>() {
                    let session = &self.sessions[&id];
                    if session.attached && session.incarnation == incarnation {
                        self.detach(id, session.epoch, session.next_sequence, now, |_| ());
                    }
                }
                for group in self.sessions.values_mut() {
                    let Some(held) = &mut group.group else { continue };
                    let lost = |holder: &Holder| holder.incarnation == incarnation;
                    let over = |entry: &Holder| lost(entry) && entry.session.is_none() && entry.qos == QoS::ExactlyOnce;
                    for at in held.iter().filter(|(_, entry)| over(entry)).map(|(at, _)| *at).collect::<Vec<_>>() {
                        held.remove(&at);
                        group.queue.remove(&at);
                        group.received.remove(&at);
                    }
                    let received = &group.received;
                    held.retain(|at, entry| !lost(entry) || entry.session.is_some() || received.contains(at));
                    let left = held.values_mut().filter(|entry| lost(entry) && entry.session.is_some());
                    left.for_each(|entry| entry.connection = 0);
                }
                if incarnation != STANDALONE && !self.fenced.iter().any(|&(_, fenced)| fenced == incarnation) {
                    self.last_batch_sequences.remove(&incarnation);
                    self.fenced.insert((index, incarnation));
                    if self.fenced.len() > 1000 {
                        self.fenced.pop_first();
                    }
                }
            }
            Op::EnqueueOnce { id, digest, targets, variants, .. } if targets.is_empty() && variants.is_empty() => {
                self.publications.entry((id, 'q')).or_insert(digest);
            }
            Op::EnqueueOnce { id, digest, message, targets, variants, now } => {
                if self.publications.insert((id, 'q'), digest) != Some(digest) {
                    self.apply(index, &Op::Enqueue { message, targets, now });
                    for (message, targets) in variants {
                        self.apply(index, &Op::Enqueue { message, targets, now });
                    }
                }
            }
            Op::RetainOnce { id, digest, message, now } => {
                if self.publications.insert((id, 'r'), digest) != Some(digest) {
                    self.apply(index, &Op::Retain { message, now });
                }
            }
            Op::ForgetPublications { session, numbers } => self
                .publications
                .retain(|(id, _), _| id.session != session || !numbers.is_empty() && !numbers.contains(&id.number)),
            Op::End { session } => {
                self.sessions.remove(&session.0);
            }
            Op::WillDone { session: id, epoch } => {
                let Some(session) = self.sessions.get_mut(&id.0).filter(|session| session.epoch == epoch) else {
                    return;
                };
                (session.will, session.will_due) = (None, None);
                if session.expiry == 0 && !session.attached {
                    self.sessions.remove(&id.0);
                }
            }
            Op::Subscribe { session, subscriptions, .. } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                for new in subscriptions {
                    let replay = session.subscriptions.entry(new.filter).or_default();
                    if new.replay {
                        *replay = Some(None);
                    }
                }
            }
            Op::Unsubscribe { session, filters } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                for filter in filters {
                    session.subscriptions.remove(&filter);
                }
            }
            Op::Enqueue { message, targets, .. } => self.enqueue(&message, targets),
            Op::Publish { message, targets, details, .. } => {
                if let Some((id, digest)) = details.publication
                    && self.publications.insert((id, 'q'), digest) == Some(digest)
                {
                    return;
                }
                self.enqueue(&message, targets);
                details.variants.into_iter().for_each(|(message, targets)| self.enqueue(&message, targets));
                for group in details.groups {
                    self.enqueue_for_group(&message, group);
                }
            }
            Op::Take { queue, share: _, holder, entries } => {
                let Some(session) = self.sessions.get_mut(&queue.0) else { return };
                let Some(held) = &mut session.group else { return };
                for (sequence, packet_id, qos) in entries {
                    let new = Holder { packet_id, qos, ..*holder };
                    match held.get_mut(&sequence) {
                        Some(old)
                            if old.session.is_some()
                                && old.session == new.session
                                && (old.incarnation, old.connection) != (new.incarnation, new.connection) =>
                        {
                            *old = Holder { left: old.left, ..new };
                        }
                        None if session.queue.contains_key(&sequence) => drop(held.insert(sequence, new)),
                        _ => {}
                    }
                }
            }
            Op::Return { queue, holder, sequences, maybe_sent } => {
                let Some(session) = self.sessions.get_mut(&queue.0) else { return };
                let Some(held) = &mut session.group else { return };
                let is_holder = |entry: &Holder| (entry.incarnation, entry.connection) == holder;
                for at in sequences.iter().filter(|at| held.get(at).is_some_and(is_holder)).collect::<Vec<_>>() {
                    if maybe_sent && held.get(at).is_some_and(|entry| entry.qos == QoS::ExactlyOnce) {
                        held.remove(at);
                        session.queue.remove(at);
                        session.received.remove(at);
                    } else if session.queue.contains_key(at) {
                        held.remove(at);
                    }
                }
            }
            Op::Leave { queue, session } => {
                let group = self.sessions.get_mut(&queue.0).and_then(|queue| queue.group.as_mut());
                let held = group.into_iter().flat_map(|held| held.values_mut());
                held.filter(|entry| entry.session == Some(session)).for_each(|entry| entry.left = true);
            }
            Op::EndGroup { queue, next } => {
                let is_over = |state: &NaiveSession| {
                    state.next_sequence == next && state.group.as_ref().is_some_and(|held| held.is_empty())
                };
                if self.sessions.get(&queue.0).is_some_and(is_over) {
                    self.sessions.remove(&queue.0);
                }
            }
            Op::SetWindow { client_id, epoch, window } => {
                let Some(id) = self.find_by_client(&client_id) else { return };
                let is_target = |session: &&mut NaiveSession| session.epoch == epoch && session.group.is_none();
                let Some(session) = self.sessions.get_mut(&id).filter(is_target) else { return };
                session.window = window.into();
                session.fill_window();
                if !session.attached {
                    session.window = 0;
                    let sent = session.first_unsent;
                    session.in_flight.retain(|at| *at < sent);
                }
            }
            Op::SetLimits { sessions, limits } => {
                for (_, session) in self.sessions.iter_mut().filter(|(id, _)| sessions.contains(&SessionId(**id))) {
                    session.limits = limits;
                }
            }
            // These operations have their own tests.
            Op::ActivateProtocol { .. } | Op::ChangeUsers { .. } | Op::Delay { .. } | Op::RemoveDelayed { .. } => {}
            Op::EnableLedger
            | Op::SetOwnExpiry { .. }
            | Op::SetLogin { .. }
            | Op::Pin { .. }
            | Op::QueuePinned { .. }
            | Op::ChangeRecords { .. }
            | Op::RecordUnacknowledged { .. }
            | Op::TrimLog { .. }
            | Op::QueueFromStream { .. }
            | Op::RequeueIf { .. }
            | Op::AppendToLog { .. }
            | Op::KeepUnmatched { .. }
            | Op::KeepDenied { .. }
            | Op::JoinPins { .. }
            | Op::Unpin { .. }
            | Op::DelayFor { .. }
            | Op::SetDelayedAside { .. }
            | Op::Discard { .. }
            | Op::SetAside { .. }
            | Op::Retire { .. }
            | Op::RetireGroup { .. }
            | Op::CountMissed { .. }
            | Op::CountOverflow { .. }
            | Op::Erase { .. }
            | Op::AddUsers { .. }
            | Op::SetBridgeOptions { .. }
            | Op::Requeue { .. }
            | Op::RemoveDeadLetters { .. } => unreachable!("see rules/dead_letters.rs"),
            Op::AttachOwn { .. } => unreachable!("the model knows no owners: see rules/users.rs"),
            Op::DropExpired { session, now } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                for at in session.waiting_sequences() {
                    if session.queue[&at].message.is_expired(now) {
                        session.queue.remove(&at);
                    }
                }
            }
            Op::RemoveEntries { session, sequences } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                for sequence in sequences {
                    session.queue.remove(&sequence);
                    session.received.remove(&sequence);
                    if let Some(held) = &mut session.group {
                        held.remove(&sequence);
                    }
                }
                session.fill_window();
            }
            Op::PubrecReceived { session, sequences } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                for sequence in sequences {
                    session.queue.remove(&sequence);
                    if sequence < session.next_sequence {
                        session.received.insert(sequence);
                    }
                }
                session.fill_window();
            }
            Op::InboundReceived { session, packet_id } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                session.inbound.insert(packet_id, 0);
            }
            Op::InboundAccepted { session, packet_id, digest } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                session.inbound.insert(packet_id, digest);
            }
            Op::SetPacketIds { session, packet_ids } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                session.packet_ids.extend(packet_ids);
            }
            Op::InboundReleased { session, packet_id } => {
                let Some(session) = self.sessions.get_mut(&session.0) else { return };
                session.inbound.remove(&packet_id);
            }
            Op::Retain { message, .. } => {
                if message.payload().is_empty() {
                    self.retained.remove(message.topic());
                } else {
                    self.retained.insert(message.topic().to_owned(), (message, index));
                }
            }
            Op::RemoveRetained { topic, index } => {
                if self.retained.get(&*topic).is_some_and(|&(_, at)| at == index) {
                    self.retained.remove(&*topic);
                }
            }
            Op::QueueRetained { session: id, filter, entries, after } => {
                let Some(session) = self.sessions.get_mut(&id.0) else { return };
                let Some(replay) = session.subscriptions.get_mut(&filter).filter(|replay| replay.is_some()) else {
                    return;
                };
                *replay = after.map(Some);
                for new in entries {
                    let (message, qos, identifiers) = (new.message, new.qos, new.identifiers);
                    self.push(id, NaiveEntry { message, qos, retain: true, identifiers, share: None });
                }
            }
            Op::Expire { session, now } => {
                let over = |session: &NaiveSession| !session.attached && session.expires.is_some_and(|at| at <= now);
                if self.sessions.get(&session.0).is_some_and(over) {
                    self.sessions.remove(&session.0);
                }
            }
        }
    }
}
