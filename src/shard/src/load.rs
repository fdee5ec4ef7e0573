//! Loads a shard by reading each of its rows once. The contents of large pages and messages are skipped in favour of
//! their [summaries](crate::summary), except when checking or restoring data.

use crate::assignments::{Assignments, Holder};
use crate::codec::{self, GroupV1};
use crate::deadlines::Deadline;
use crate::keys::{self, Kind};
use crate::large_messages::MessageLocation;
use crate::ledger::QueueLedger;
use crate::page::{self, PageRef};
use crate::queue::Queue;
use crate::retained;
use crate::session::{InboundQos2Messages, RetainedCursor, RowState, Session, SubscriptionState};
use crate::shard::Shard;
use crate::small_map::SmallMap;
use crate::summary::{self, EntrySummary, PageSummary};
use crate::weight::Weight;
use nightjar_base::{Owner, SessionId, ShardId, Tables, TablesError, Wall, parts};
use std::collections::BTreeMap;

impl Shard {
    /// Loads a shard from the tables.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn load(id: ShardId, tables: &dyn Tables) -> Result<Self, TablesError> {
        let mut loader = Loader::new(id, false);
        for (from, to) in keys::ranges_in_load_order(id, false) {
            parts::scan(tables, &from, &to, &mut |base, value, parts| loader.read_row(base, value, parts))?;
        }
        match loader.finish() {
            (shard, None) => Ok(shard),
            (_, Some(error)) => Err(error),
        }
    }

    /// Loads a shard without its retained messages, which may need far more memory than the rest. They are only
    /// validated. Also returns their number and total size.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn load_without_retained(id: ShardId, tables: &dyn Tables) -> Result<(Self, (u64, u64)), TablesError> {
        let (mut loader, mut retained) = (Loader::new(id, true), (0, 0));
        let mut row = |base: &[u8], value: &[u8], parts| {
            if base.get(2) != Some(&(Kind::Retained as u8)) {
                return loader.read_row(base, value, parts);
            }
            let (messages, bytes) = retained::count_messages_and_bytes(base, value)?;
            retained = (retained.0 + messages, retained.1 + bytes);
            Ok(())
        };
        for (from, to) in keys::ranges_in_load_order(id, true) {
            parts::scan(tables, &from, &to, &mut row)?;
        }
        match loader.finish() {
            (shard, None) => Ok((shard, retained)),
            (_, Some(error)) => Err(error),
        }
    }

    /// Loads the readable part of a shard from damaged tables. Calls `damaged` for each skipped row.
    pub fn load_readable(id: ShardId, tables: &dyn Tables, damaged: &mut dyn FnMut(TablesError)) -> Self {
        let mut loader = Loader::new(id, true);
        for (from, to) in keys::ranges_in_load_order(id, true) {
            parts::scan_readable(
                tables,
                &from,
                &to,
                &mut |base, value, parts| loader.read_row(base, value, parts),
                damaged,
            );
        }
        let (shard, missing) = loader.finish();
        missing.into_iter().for_each(damaged);
        shard
    }

    /// Reloads the state from the tables, for example after installing another replica's snapshot.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged. The state is then unchanged.
    pub fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError> {
        let mut loaded = Self::load(self.id, tables)?;
        self.swap(&mut loaded);
        Ok(())
    }

    /// Swaps the state with `loaded`, which was read from the tables. Unlike loading or dropping a shard, this is fast.
    pub fn swap(&mut self, loaded: &mut Self) {
        loaded.is_replicated = self.is_replicated;
        loaded.reservations = self.reservations.empty_with_same_token();
        loaded.generation = self.generation + 1;
        // The shard is empty while a snapshot is being installed. Keep the current users until the installation is
        // complete, because without any users the broker would reject or accept every client.
        if loaded.applied_index > 0 {
            self.users.swap_contents(&mut loaded.users);
        } else {
            loaded.records.serve_queries_from(&mut self.records);
        }
        std::mem::swap(self, loaded);
        std::mem::swap(&mut self.users, &mut loaded.users);
    }
}

/// Builds a shard from its rows.
struct Loader {
    shard: Shard,
    /// For each session, the sequences of the queue entries that were removed out of order.
    removed_entries: Vec<(SessionId, Vec<u64>)>,
    /// The member that holds each message of a shared subscription, by queue and sequence.
    holders_by_queue: BTreeMap<SessionId, BTreeMap<u64, Holder>>,
    /// The expiry times of the messages that have their own rows, by message ID.
    expiry_by_message_id: BTreeMap<u64, Wall>,
    /// The keys of the rows that a summary or an index directory refers to but that have not been read yet, each with
    /// its number of parts. `None` if this load skips those rows.
    expected_body_rows: Option<BTreeMap<Vec<u8>, u16>>,
    /// The number of parts of the row being loaded.
    current_row_parts: u16,
}

impl Loader {
    fn new(id: ShardId, with_bodies: bool) -> Self {
        Self {
            shard: Shard::new(id),
            removed_entries: Vec::new(),
            holders_by_queue: BTreeMap::new(),
            expiry_by_message_id: BTreeMap::new(),
            expected_body_rows: with_bodies.then(BTreeMap::new),
            current_row_parts: 0,
        }
    }

    fn read_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        self.current_row_parts = parts;
        let kind = base.get(2).and_then(|&kind| Kind::from_u8(kind));
        let Some(kind) = kind.filter(|kind| kind.key_length_without_part() == base.len()) else {
            return Err(TablesError::corrupt(base, "unknown key"));
        };
        match kind {
            Kind::Meta => self.read_meta_row(base, value)?,
            Kind::Session => self.read_session(base, value)?,
            Kind::Queue => self.read_queue(base, value)?,
            Kind::Subscription => self.read_subscription(base, value)?,
            Kind::Page => self.read_page(base, value)?,
            Kind::Message => self.read_message(base, value)?,
            Kind::Group => {
                let GroupV1 { held }: GroupV1 = codec::decode(base, value)?;
                self.session_for_key(base)?.rows.assignments_row_parts = parts;
                self.holders_by_queue.insert(SessionId(keys::read_u64(base, 3)), held);
            }
            Kind::Proposer => self.shard.batch_dedup.restore_row(keys::read_u64(base, 3), base, value)?,
            Kind::Pinned => self.shard.pinned_messages.restore_row(base, value, parts)?,
            Kind::Body | Kind::IndexBlocks => self.check_body_row(kind, base, value)?,
            Kind::Index => self.read_index(base, value)?,
            Kind::User => self.shard.users.restore_row(base, value, parts)?,
            Kind::Record => self.shard.records.restore_row(base, value, parts)?,
            Kind::Delayed => self.shard.delayed.restore_row(base, value, parts)?,
            Kind::Publications => {
                self.shard.publication_dedup.restore_row(keys::publisher_from_key(base), parts, base, value)?
            }
            Kind::Retained => {
                let row = keys::read_u64(base, 3);
                for (topic, expires) in self.shard.retained.restore_row(row, parts, base, value)? {
                    if let Some(at) = expires {
                        self.shard.deadlines.set(at, Deadline::Retained(topic));
                    }
                }
            }
        }
        Ok(())
    }

    fn read_meta_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let (meta, last_delayed, ledger, protocol) = codec::decode_meta_row(key, value)?;
        self.shard.protocol = protocol;
        self.shard.ledger = ledger;
        self.shard.delayed.last_serial_number = last_delayed;
        self.shard.applied_index = meta.applied;
        self.shard.last_frozen_index = meta.applied;
        self.shard.next_session_id = meta.next_session;
        self.shard.sessions.freezer.large_messages.restore_last_id(meta.next_message);
        Ok(())
    }

    fn read_session(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = SessionId(keys::read_u64(key, 3));
        let (session_row, incarnation, dead_letters, login) = codec::decode_session_row(key, value)?;
        if let Some(at) = session_row.will_due {
            self.shard.deadlines.set(at, Deadline::Will(id));
        }
        if let Some(at) = session_row.expires.filter(|_| session_row.expiry != 0) {
            self.shard.deadlines.set(at, Deadline::Expiry(id));
        }
        let owner = Owner::of_client_id(&session_row.client_id);
        let assignments = matches!(owner, Owner::Group(_)).then(Box::default);
        let another = match owner {
            _ if dead_letters.is_some() => None,
            Owner::Group(share) => self.shard.group_queue_ids.insert(share.into(), id),
            _ => self.shard.session_id_by_client(&session_row.client_id),
        };
        if another.is_some() {
            return Err(TablesError::corrupt(key, "its client has another session"));
        }
        let mut session = Session {
            id,
            client_id: session_row.client_id,
            user: session_row.user,
            epoch: session_row.epoch,
            attached: session_row.attached,
            incarnation,
            expiry_seconds: session_row.expiry,
            expires_at: session_row.expires,
            first_unsent: session_row.first_unsent,
            will: session_row.will.map(Box::new),
            will_due_at: session_row.will_due,
            limits: session_row.limits,
            subscriptions: SmallMap::new(),
            queue: Queue::new(),
            assignments,
            inbound: None,
            explicit_packet_ids: None,
            ledger: QueueLedger::default(),
            indexed_fill_tenths: 0,
            is_login_known: false,
            login: None,
            dead_letter_info: dead_letters.map(Box::new),
            rows: RowState { session_row_parts: self.current_row_parts, ..RowState::default() },
        };
        session.set_login(login);
        self.shard.sessions.insert(id, Box::new(session));
        Ok(())
    }

    fn session_for_key(&mut self, key: &[u8]) -> Result<&mut Session, TablesError> {
        let session = self.shard.sessions.get_mut(&SessionId(keys::read_u64(key, 3)));
        session.ok_or_else(|| TablesError::corrupt(key, "its session does not exist"))
    }

    fn read_queue(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let parts = self.current_row_parts;
        let (queue, flight, mut identifiers, ledger) = codec::decode_queue(key, value)?;
        if queue.head > queue.next {
            return Err(TablesError::corrupt(key, "the queue's head is past its end"));
        }
        identifiers.digests.resize(queue.inbound.len(), 0);
        let session = self.session_for_key(key)?;
        session.queue = Queue::restore(queue.head, queue.next, queue.received.into());
        session.queue.is_log = matches!(session.owner(), Owner::Log(_));
        session.queue.restore_in_flight(&flight.stragglers, flight.window, flight.end);
        let inbound = InboundQos2Messages { packet_ids: queue.inbound, digests: identifiers.digests };
        session.inbound = (!inbound.packet_ids.is_empty()).then(|| Box::new(inbound));
        let packet_ids = identifiers.packet_ids;
        session.explicit_packet_ids = (!packet_ids.is_empty()).then(|| Box::new(packet_ids.into_iter().collect()));
        session.ledger = ledger;
        session.rows.queue_row_parts = parts;
        let id = session.id;
        self.removed_entries.push((id, queue.gone));
        Ok(())
    }

    fn read_subscription(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let (row, stream_position) = codec::decode_subscription(key, value)?;
        let (parts, number) = (self.current_row_parts, keys::read_u32(key, 11));
        let session = self.session_for_key(key)?;
        let replay = row.replaying.then(|| row.after.map_or(RetainedCursor::Start, RetainedCursor::After));
        let subscribed = SubscriptionState {
            options: row.options,
            replay,
            replay_requested_at: row.replay_requested_at,
            stream_position: stream_position.map(Box::new),
            row_number: number,
            part_count: parts,
            dirty: false,
        };
        if session.subscriptions.get_or_insert_with(row.filter, || subscribed).row_number != number {
            return Err(TablesError::corrupt(key, "its filter has another row"));
        }
        session.rows.last_subscription_row = session.rows.last_subscription_row.max(number);
        self.shard.totals.subscription_count += 1;
        Ok(())
    }

    fn read_page(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = SessionId(keys::read_u64(key, 3));
        let first = keys::read_u64(key, 11);
        let summary = summary::decode_page(key, value)?;
        let has_summary = summary.is_some();
        let PageSummary { part_count: parts, saved_bytes, entries } = match summary {
            Some(summary) => summary,
            None => {
                PageSummary { part_count: self.current_row_parts, saved_bytes: 0, entries: summarize_page(key, value)? }
            }
        };
        let session =
            self.shard.sessions.get_mut(&id).ok_or_else(|| TablesError::corrupt(key, "its session does not exist"))?;
        if session.queue.pages.back().is_some_and(|before| before.end_sequence() > first) {
            return Err(TablesError::corrupt(key, "it overlaps the page before it"));
        }
        let mut page = PageRef {
            first_sequence: first,
            sequence_span: 0,
            part_count: parts,
            has_large_messages: false,
            has_summary,
            saved_bytes,
        };
        // Messages in logs and dead letters do not expire, and their expiry times could exhaust the memory.
        let can_expire = !session.queue.is_log && session.dead_letter_info.is_none();
        for entry in &entries {
            let sequence = first.saturating_add(entry.offset.into());
            if sequence < page.end_sequence() || sequence >= session.queue.next_sequence() {
                return Err(TablesError::corrupt(key, "its entries are out of order"));
            }
            page.has_large_messages |= entry.large_message != 0;
            if entry.is_qos0 {
                session.queue.qos0_end_sequence = sequence + 1;
            }
            session.queue.has_shared_messages |= entry.is_shared;
            let expires = || entry.expires.or_else(|| self.expiry_by_message_id.get(&entry.large_message).copied());
            let expires = can_expire.then(expires).flatten();
            session.queue.restore_entry(sequence, Weight::from_bits(entry.weight), expires);
            page.sequence_span = entry.offset + 1;
        }
        session.queue.add_page(page);
        *self.shard.sessions.freezer.savings.of_mut(id) += u64::from(saved_bytes);
        for entry in entries.iter().filter(|entry| entry.large_message != 0) {
            self.shard
                .sessions
                .freezer
                .large_messages
                .restore_reference(entry.large_message, Weight::from_bits(entry.weight));
        }
        if let Some(missing) = self.expected_body_rows.as_mut().filter(|_| has_summary) {
            missing.insert(page.key(self.shard.id, id), parts);
        }
        Ok(())
    }

    fn read_index(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let stream = self.session_for_key(key)?.id;
        let index = self.shard.topic_indexes.entry(stream).or_default();
        let parts = index.restore_row(key, value, self.current_row_parts)?;
        if let Some(missing) = &mut self.expected_body_rows {
            missing.insert(keys::index_blocks_key((self.shard.id, stream), keys::read_u64(key, 11)), parts);
        }
        Ok(())
    }

    fn read_message(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = keys::read_u64(key, 3);
        let (location, expires) = match summary::decode(summary::MESSAGE_SUMMARY_VERSION, key, value)? {
            Some((parts, expires)) => (MessageLocation { part_count: parts, has_summary: true }, expires),
            None => (
                MessageLocation { part_count: self.current_row_parts, has_summary: false },
                codec::read_message_expiry(key, codec::strip_version(key, value)?)?,
            ),
        };
        self.shard.sessions.freezer.large_messages.restore_row(id, location);
        self.expiry_by_message_id.extend(expires.map(|at| (id, at)));
        if let Some(missing) = self.expected_body_rows.as_mut().filter(|_| location.has_summary) {
            missing.insert(location.key(self.shard.id, id), location.part_count);
        }
        Ok(())
    }

    fn check_body_row(&mut self, kind: Kind, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        if self.expected_body_rows.as_mut().and_then(|missing| missing.remove(key)) != Some(self.current_row_parts) {
            return Err(TablesError::corrupt(key, "it does not match its summary"));
        }
        match SessionId(keys::read_u64(key, 3)) {
            _ if kind == Kind::IndexBlocks => codec::strip_version(key, value).map(drop),
            keys::MESSAGE_BODY_OWNER => codec::read_message_expiry(key, codec::strip_version(key, value)?).map(drop),
            _ => summarize_page(key, &page::expand(key, value.to_vec())?).map(drop),
        }
    }

    /// Completes the load. Returns the shard, and an error if a referenced message or body is missing.
    fn finish(mut self) -> (Shard, Option<TablesError>) {
        for (id, gone) in &self.removed_entries {
            let Some(session) = self.shard.sessions.get_mut(id) else { continue };
            session.queue.drop_removed_entries(gone);
            if session.dead_letter_info.is_some() {
                if let Some(queue) = self.shard.sessions.remove(id) {
                    self.shard.insert_dead_letter_queue(queue);
                }
                continue;
            }
            if let Owner::Log(_) = session.owner() {
                if let Some(mut log) = self.shard.sessions.remove(id) {
                    log.queue.clear_delivery_state();
                    self.shard.sessions.logs.insert(*id, log);
                }
                continue;
            }
            self.shard.totals.message_count += session.queue.len();
            self.shard.totals.queued_bytes += session.queue.bytes();
            self.shard.crowded_queues.update_fill_level(session);
            if session.assignments.is_some() {
                let held = self.holders_by_queue.remove(id).unwrap_or_default();
                if held.values().any(|holder| holder.left) {
                    self.shard.groups_with_departed_members.insert(*id);
                }
                session.assignments = Some(Box::new(Assignments::restore(&session.queue, held)));
            }
            if let Some(at) = session.queue.next_expiry(Wall(0)) {
                self.shard.schedule_message_expiry(*id, at);
            }
        }
        let message = self
            .shard
            .sessions
            .freezer
            .large_messages
            .first_missing_id()
            .map(|id| keys::message_key(self.shard.id, id));
        let body = self.expected_body_rows.and_then(|mut missing| missing.pop_first());
        let missing = message.or(body.map(|(key, _)| key));
        (self.shard, missing.map(|key| TablesError::corrupt(&key, "it is missing")))
    }
}

/// Builds the summary of each entry by parsing a page's full contents.
fn summarize_page(key: &[u8], value: &[u8]) -> Result<Vec<EntrySummary>, TablesError> {
    let first = keys::read_u64(key, 11);
    page::parse_records(key, first, value)?.map(|record| record?.summary(key, first)).collect()
}
