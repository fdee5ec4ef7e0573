//! Atomically imports an export into the data directory of a stopped broker.
//!
//! The lines are applied to a copy of the directory's state, which finally replaces the original. Messages are written
//! to disk as they are read, to bound memory.

use crate::lines::Selector;
use crate::lines::line::{DeliveryState, Line, MessageLine, SessionLine, SubscriptionLine, parse_qos};
use crate::lines::read::{ExportReader, is_selected, validate_export};
use crate::{Counts, ImportError, Selection, Source};
use nightjar_base::internal::{Owner, QueueId};
use nightjar_base::{SessionId, ShardId, Wall, fnv1a};
use nightjar_broker::Limits;
use nightjar_config::internal::{Config, Mqtt};
use nightjar_flow::sequence_of;
use nightjar_mqtt::Message;
use nightjar_shard::internal::{Login, Op, Publisher, Reason, StoredEntry};
use nightjar_shard::{
    DelayedMessage, Entry, GroupTarget, Holder, NEVER, PublishDetails, QueueKey, QueueLimits, STANDALONE, Session,
    Shard, Subscription,
};
use nightjar_store::{Restoration, StoreError};
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

/// The number of imported bytes that are buffered in memory before they are written to disk.
const MAX_UNSAVED_BYTES: usize = 4 << 20;
/// The memory counted for each buffered line, in addition to its message.
const LINE_OVERHEAD_BYTES: usize = 256;

/// A summary of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The number of imported lines of each kind.
    pub counts: Counts,
    /// The number of shards in the data directory.
    pub shards: u16,
}

/// Imports the selected part of an export into a data directory, which is created with the given number of shards if
/// necessary. Imported retained messages, sessions and shared queues replace existing ones. `progress` receives the
/// numbers of finished and total lines. Topics must be within the limits of `mqtt`.
///
/// # Errors
/// When the file is invalid, or the directory cannot be used or written. The directory is then unchanged.
pub fn import(
    source: &mut Source,
    selection: &Selection,
    (directory, shards): (&Path, u16),
    mqtt: &Mqtt,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, ImportError> {
    let mut topics = Vec::new();
    let limits = Limits::for_clients(&Config { mqtt: mqtt.clone(), ..Config::default() }, None);
    let counts = validate_export(source, selection, Some(&limits), &mut |topic| topics.push(fnv1a(topic.as_bytes())))?;
    let repeated_topics = find_duplicates(topics);
    let all = counts.retained + counts.sessions + counts.subscriptions + counts.queued;
    let mut state = Restoration::begin_with_present(directory, shards)?;
    let retained = vec![Vec::new(); state.shards().len()];
    let shards = u16::try_from(retained.len()).unwrap_or(u16::MAX);
    // Imported queues keep these limits until a running broker sets its own.
    let limits = limits.queue();
    let mut importer = Importer {
        restoration: state,
        now,
        new_queue_limits: limits,
        queues: HashMap::new(),
        repeated_topics,
        unsaved_retained: retained,
        unsaved_bytes: 0,
    };
    let (mut lines, mut selector, mut done) = (ExportReader::open(source)?, Selector::new(selection), 0);
    while let Some(line) = lines.next()? {
        if is_selected(&line, &mut selector) {
            importer.import_line(&line).map_err(|what| lines.error_at_current_line(what))?;
            if importer.unsaved_bytes >= MAX_UNSAVED_BYTES {
                importer.save_to_tables()?;
            }
            done += 1;
            progress(done, all.max(done));
        }
    }
    importer.finish()?;
    Ok(Imported { counts, shards })
}

fn find_duplicates(mut hashes: Vec<u64>) -> HashSet<u64> {
    hashes.sort_unstable();
    hashes.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}

/// A queue that the import modifies. Its limits are lifted until the import finishes, so that the import drops no
/// messages.
#[derive(Clone, Copy)]
struct ImportedQueue {
    /// The queue limits to restore when the import finishes.
    limits: QueueLimits,
    /// The packet identifier for the first unsent message.
    next_packet_id: Option<u16>,
    /// The sequence number that follows the last in-flight message.
    in_flight_end: u64,
    /// The sequence number that follows the last message that may have been sent.
    first_unsent_sequence: u64,
}

impl ImportedQueue {
    fn new(limits: QueueLimits) -> Self {
        Self { limits, next_packet_id: None, in_flight_end: 0, first_unsent_sequence: 0 }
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

struct Importer {
    restoration: Restoration,
    now: Wall,
    /// The limits for the queues that the import creates.
    new_queue_limits: QueueLimits,
    queues: HashMap<QueueId, ImportedQueue>,
    /// The hashes of the topics that may occur in several `retained` lines of the file.
    repeated_topics: HashSet<u64>,
    /// For each shard, the retained messages whose topics are new and occur only once in the file. They are written
    /// directly to the tables, bypassing the shard's memory.
    unsaved_retained: Vec<Vec<(Arc<Message>, Wall)>>,
    unsaved_bytes: usize,
}

impl Importer {
    fn import_line(&mut self, line: &Line) -> Result<(), String> {
        self.unsaved_bytes += LINE_OVERHEAD_BYTES;
        match line {
            Line::Retained(line) => self.import_retained(line),
            Line::Session(line) => self.replace_session(line),
            Line::Subscription(line) => self.import_subscription(line),
            Line::Group(line) => self.replace_shared_queue(&line.share),
            Line::Queued(line) => match &line.share {
                Some(share) => self.enqueue_for_group(share, line),
                None => self.import_queued_message(line),
            },
            Line::Delayed(line) => self.import_delayed(line),
            Line::DeadLetter(line) => self.add_dead_letter(line),
            Line::Export(_) | Line::Damage(_) | Line::End(_) => Ok(()),
        }
    }

    fn shard_mut(&mut self, shard: ShardId) -> &mut Shard {
        &mut self.restoration.shards()[usize::from(shard.0)]
    }

    /// Converts a line to its message. The message is empty in the `Received` state, which needs only the packet
    /// identifier.
    fn message_from_line(&mut self, line: &MessageLine) -> Result<Message, String> {
        let is_received = line.state == Some(DeliveryState::Received);
        let message = if is_received { Message::new("", &[], &[]) } else { line.to_message()? };
        self.unsaved_bytes += message.size();
        Ok(message)
    }

    fn import_retained(&mut self, line: &MessageLine) -> Result<(), String> {
        let mut message = line.to_message()?;
        message.retain = true;
        self.unsaved_bytes += message.size();
        let (message, now) = (Arc::new(message), line.retained_at.map_or(self.now, |at| at.0));
        let shard = self.restoration.shard_of(&line.topic);
        if shard.has_retained(&line.topic) || self.repeated_topics.contains(&fnv1a(line.topic.as_bytes())) {
            apply_op(shard, Op::Retain { message, now });
        } else {
            self.unsaved_retained[usize::from(shard.id().0)].push((message, now));
        }
        Ok(())
    }

    fn import_delayed(&mut self, line: &MessageLine) -> Result<(), String> {
        let mut message = self.message_from_line(line)?;
        message.retain = line.retain;
        let (due, client_id) = (line.publish_at.map_or(self.now, |at| at.0), line.client_id.as_deref().map(Arc::from));
        let delayed = Arc::new(DelayedMessage::new(Arc::new(message), due, client_id));
        let shard = self.restoration.shard_of(&line.topic);
        if let Some(user) = line.user.as_deref() {
            apply_op(shard, Op::EnableLedger);
            apply_op(
                shard,
                Op::DelayFor {
                    delayed,
                    publisher: Box::new(Publisher::vouched_for(Some(user.into()))),
                    publication: None,
                },
            );
        } else {
            apply_op(shard, Op::Delay { delayed, publication: None });
        }
        Ok(())
    }

    /// Converts a line to a queue entry. The sequence number is left at 0, because the queue assigns it.
    fn entry_from_line(&mut self, line: &MessageLine) -> Result<StoredEntry, String> {
        let identifiers = Some(&line.subscription_identifiers[..]).filter(|all| !all.is_empty()).map(Arc::from);
        let entry = Entry {
            sequence: 0,
            message: Arc::new(self.message_from_line(line)?),
            qos: parse_qos(line.qos)?,
            retain: line.retain,
            identifiers,
            share: None,
            pubrec_received: false,
        };
        Ok(StoredEntry { entry, arrived: line.arrived_us, history: line.history.clone() })
    }

    fn add_dead_letter(&mut self, line: &MessageLine) -> Result<(), String> {
        let entries = vec![self.entry_from_line(line)?];
        let reason = Reason::of_dead_letter(line.reason.as_deref().unwrap_or_default())?;
        let destination = line.client_id.as_deref().unwrap_or_default();
        let shard = self.restoration.shard_of(destination);
        apply_op(shard, Op::EnableLedger);
        shard.add_dead_letters(destination.into(), line.user.as_deref().map(Arc::from), reason, entries, self.now);
        Ok(())
    }

    fn replace_session(&mut self, line: &SessionLine) -> Result<(), String> {
        let will = line.will.as_ref().map(|will| will.to_will()).transpose()?;
        let (client_id, now) = (line.client_id.as_str(), self.now);
        let shard = self.restoration.shard_of(client_id);
        if let Some(old) = shard.session_id_by_client(client_id).map(|old| (shard.id(), old)) {
            self.check_not_imported(old, client_id)?;
            self.restoration.shards().iter_mut().for_each(|shard| remove_shared_in_flight(shard, old));
        }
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
        let imported =
            ImportedQueue { next_packet_id: line.next_packet_id, ..ImportedQueue::new(self.new_queue_limits) };
        self.queues.insert((shard.id(), session), imported);
        Ok(())
    }

    fn replace_shared_queue(&mut self, share: &str) -> Result<(), String> {
        let shard = self.restoration.shard_of(share);
        let Some(old) = shard.group(share).map(|old| (shard.id(), old.id())) else { return Ok(()) };
        self.check_not_imported(old, share)?;
        apply_op(self.shard_mut(old.0), Op::End { session: old.1 });
        Ok(())
    }

    fn check_not_imported(&self, queue_id: QueueId, name: &str) -> Result<(), String> {
        if self.queues.contains_key(&queue_id) {
            return Err(format!(
                "this line would remove the data that earlier lines added to {name:?}: move it before those lines"
            ));
        }
        Ok(())
    }

    /// Looks up a client's session, imported or existing, and lifts its limits for the rest of the import.
    fn prepare_session_queue(&mut self, client_id: &str) -> Result<QueueId, String> {
        let shard = self.restoration.shard_of(client_id);
        let missing = || format!("{client_id:?} has no session: expected a line of type \"session\" before this one");
        let session = shard.session_by_client(client_id).ok_or_else(missing)?;
        let (queue_id, limits) = ((shard.id(), session.id()), *session.limits());
        self.queues.entry(queue_id).or_insert_with(|| {
            apply_op(shard, Op::SetLimits { sessions: vec![queue_id.1], limits: QueueLimits::UNLIMITED });
            ImportedQueue::new(limits)
        });
        Ok(queue_id)
    }

    fn import_subscription(&mut self, line: &SubscriptionLine) -> Result<(), String> {
        if Owner::bridge_name(&line.client_id).is_some() {
            return Err("a bridge's subscriptions come from its topic rules: remove this line".to_owned());
        }
        let ((shard, session), now) = (self.prepare_session_queue(&line.client_id)?, self.now);
        let (filter, options) = (line.filter.as_str().into(), line.to_subscription_options()?);
        let subscriptions = vec![Subscription { filter, options, replay: line.retained_pending }];
        apply_op(self.shard_mut(shard), Op::Subscribe { session, subscriptions, now });
        Ok(())
    }

    fn import_queued_message(&mut self, line: &MessageLine) -> Result<(), String> {
        let queue_id = self.prepare_session_queue(line.client_id.as_deref().unwrap_or_default())?;
        let (entry, session) = (self.entry_from_line(line)?, queue_id.1);
        let imported = self.queues.get_mut(&queue_id).expect("`prepare_session_queue` has registered the queue");
        let shard = &mut self.restoration.shards()[usize::from(queue_id.0.0)];
        let packet_id = if line.state.is_some() { line.packet_id } else { imported.next_packet_id.take() };
        let sequence = skip_to_packet_id(shard, session, packet_id);
        imported.record_delivery_state(sequence, line.state);
        apply_op(shard, Op::EnableLedger);
        apply_op(shard, Op::Requeue { source: None, target: QueueKey::Session(session), entries: vec![entry] });
        if line.state == Some(DeliveryState::Received) {
            apply_op(shard, Op::PubrecReceived { session, sequences: vec![sequence] });
        }
        Ok(())
    }

    fn enqueue_for_group(&mut self, share: &str, line: &MessageLine) -> Result<(), String> {
        let (message, qos) = (Arc::new(self.message_from_line(line)?), parse_qos(line.qos)?);
        let mut holder = None;
        if let Some(client_id) = &line.client_id {
            let member = self.prepare_session_queue(client_id)?;
            let left =
                self.shard_mut(member.0).session(member.1).is_some_and(|session| session.subscription(share).is_none());
            let (session, packet_id) = (Some(member), line.packet_id.unwrap_or_default());
            holder = Some(Holder { incarnation: STANDALONE, connection: 0, session, packet_id, qos, left });
        }
        let shard = self.restoration.shard_of(share);
        let limits = shard.group(share).map_or(self.new_queue_limits, |queue| *queue.limits());
        let group = GroupTarget { share: share.into(), qos, limits: QueueLimits::UNLIMITED, holder, incarnation: 0 };
        let details = Box::new(PublishDetails { groups: vec![group], ..PublishDetails::default() });
        apply_op(shard, Op::Publish { message, targets: Vec::new(), details, now: self.now });
        let queue = shard.group(share).expect("`Publish` has created the queue");
        let (session, sequence) = (queue.id(), queue.next_sequence() - 1);
        let imported = self.queues.entry((shard.id(), session)).or_insert(ImportedQueue::new(limits));
        imported.record_delivery_state(sequence, line.state.filter(|_| holder.is_none()));
        if line.state == Some(DeliveryState::Received) {
            apply_op(shard, Op::PubrecReceived { session, sequences: vec![sequence] });
        }
        Ok(())
    }

    fn save_to_tables(&mut self) -> Result<(), StoreError> {
        for (number, messages) in self.unsaved_retained.iter_mut().enumerate() {
            let rows = self.restoration.shards()[number].pack_retained(std::mem::take(messages));
            self.restoration.write(&rows)?;
        }
        self.unsaved_bytes = 0;
        self.restoration.save()
    }

    fn finish(mut self) -> Result<(), StoreError> {
        for ((shard, session), imported) in std::mem::take(&mut self.queues) {
            let shard = self.shard_mut(shard);
            skip_to_packet_id(shard, session, imported.next_packet_id);
            shard.record_sent(session, imported.in_flight_end, imported.first_unsent_sequence);
            apply_op(shard, Op::SetLimits { sessions: vec![session], limits: imported.limits });
        }
        self.save_to_tables()?;
        self.restoration.finish()
    }
}

fn apply_op(shard: &mut Shard, op: Op) {
    shard.apply_op(shard.applied() + 1, op, &mut Vec::new());
}

/// Skips sequence numbers of a queue, so that its next message gets `packet_id`, if one is given. Returns the queue's
/// next sequence number.
fn skip_to_packet_id(shard: &mut Shard, session: SessionId, packet_id: Option<u16>) -> u64 {
    let next = shard.session(session).map_or(0, Session::next_sequence);
    let sequence = packet_id.and_then(|packet_id| sequence_of(packet_id, next)).unwrap_or(next);
    shard.skip_sequences(session, sequence - next);
    sequence
}

/// Removes the shared-subscription messages that are in flight to the session `holder`. The import replaces that
/// session, so it discards these messages together with the session's own queue.
fn remove_shared_in_flight(shard: &mut Shard, holder: QueueId) {
    let held = |queue: &Session| (queue.id(), queue.held_by(holder).map(|(sequence, _)| sequence).collect());
    let queues: Vec<(SessionId, Vec<u64>)> = shard.groups().map(|(_, queue)| held(queue)).collect();
    for (session, sequences) in queues.into_iter().filter(|(_, sequences)| !sequences.is_empty()) {
        apply_op(shard, Op::RemoveEntries { session, sequences });
    }
}
