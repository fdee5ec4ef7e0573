//! Loading: each row of a shard is read once. Only a check or a restore reads the [bodies](crate::summary) too.

use crate::assignments::{Assignments, Holder};
use crate::codec::{self, GroupV1};
use crate::deadlines::Deadline;
use crate::keys::{self, Kind};
use crate::large_messages::Place;
use crate::ledger::QueueLedger;
use crate::logs::LOG_PREFIX;
use crate::page::{self, PageRef};
use crate::queue::Queue;
use crate::queue_ops::GROUP_PREFIX;
use crate::retained;
use crate::session::{Inbound, RetainedCursor, Rows, Session, SubscriptionState};
use crate::shard::Shard;
use crate::small_map::SmallMap;
use crate::summary::{self, EntrySummary};
use crate::weight::Weight;
use nightjar_base::{SessionId, ShardId, Tables, TablesError, Wall, parts};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Shard {
    /// The shard that the tables hold.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn load(id: ShardId, tables: &dyn Tables) -> Result<Self, TablesError> {
        let mut loader = Loader::new(id, false);
        for (from, to) in keys::in_order_of_loading(id, false) {
            parts::scan(tables, &from, &to, &mut |base, value, parts| loader.row(base, value, parts))?;
        }
        match loader.finish() {
            (shard, None) => Ok(shard),
            (_, Some(error)) => Err(error),
        }
    }

    /// The shard without its retained messages, which may take much more memory than all the rest. They are only checked.
    /// Returns how many they are, and their bytes.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn load_without_retained(id: ShardId, tables: &dyn Tables) -> Result<(Self, (u64, u64)), TablesError> {
        let (mut loader, mut retained) = (Loader::new(id, true), (0, 0));
        let mut row = |base: &[u8], value: &[u8], parts| {
            if base.get(2) != Some(&(Kind::Retained as u8)) {
                return loader.row(base, value, parts);
            }
            let (messages, bytes) = retained::measure_row(base, value)?;
            retained = (retained.0 + messages, retained.1 + bytes);
            Ok(())
        };
        for (from, to) in keys::in_order_of_loading(id, true) {
            parts::scan(tables, &from, &to, &mut row)?;
        }
        match loader.finish() {
            (shard, None) => Ok((shard, retained)),
            (_, Some(error)) => Err(error),
        }
    }

    /// As much of the shard as can be read of damaged tables. `damaged` is told of each row that is left out.
    pub fn load_readable(id: ShardId, tables: &dyn Tables, damaged: &mut dyn FnMut(TablesError)) -> Self {
        let mut loader = Loader::new(id, true);
        for (from, to) in keys::in_order_of_loading(id, true) {
            parts::scan_readable(tables, &from, &to, &mut |base, value, parts| loader.row(base, value, parts), damaged);
        }
        let (shard, missing) = loader.finish();
        missing.into_iter().for_each(damaged);
        shard
    }

    /// Replaces the state by that of the tables, as after a snapshot of another replica.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged; nothing has changed then.
    pub fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError> {
        let mut loaded = Self::load(self.id, tables)?;
        self.swap(&mut loaded);
        Ok(())
    }

    /// Exchanges the state with `loaded`, which was read from the tables. That takes no time, unlike to load or to drop one.
    pub fn swap(&mut self, loaded: &mut Self) {
        loaded.replicated = self.replicated;
        loaded.reservations = self.reservations.forget();
        loaded.generation = self.generation + 1;
        // Users stay until others are there: while a snapshot is put in place there are none, and then nobody could come in, or
        // everybody.
        if loaded.applied > 0 {
            self.users.exchange(&mut loaded.users);
        } else {
            loaded.records.answer_from(&mut self.records);
        }
        std::mem::swap(self, loaded);
        std::mem::swap(&mut self.users, &mut loaded.users);
    }
}

/// Puts rows into the shard.
struct Loader {
    shard: Shard,
    /// Entries that were removed out of order, by session.
    gone: Vec<(SessionId, Vec<u64>)>,
    /// The holders of messages, by the queue of the shared subscription.
    held: BTreeMap<SessionId, BTreeMap<u64, Holder>>,
    /// When the messages expire that have rows of their own, by the number of the row.
    expiry_in_row: BTreeMap<u64, Wall>,
    /// If bodies are checked: those that a summary names and that were not read yet, each with its number of parts.
    missing_bodies: Option<BTreeMap<(SessionId, u64), u16>>,
    /// How many parts the row has that is taken in.
    parts: u16,
}

impl Loader {
    fn new(id: ShardId, with_bodies: bool) -> Self {
        Self {
            shard: Shard::new(id),
            gone: Vec::new(),
            held: BTreeMap::new(),
            expiry_in_row: BTreeMap::new(),
            missing_bodies: with_bodies.then(BTreeMap::new),
            parts: 0,
        }
    }

    fn row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        self.parts = parts;
        let kind = base.get(2).and_then(|&kind| Kind::from_u8(kind));
        let Some(kind) = kind.filter(|kind| kind.base_length() == base.len()) else {
            return Err(TablesError::corrupt(base, "unknown key"));
        };
        match kind {
            Kind::Meta => self.meta(base, value)?,
            Kind::Session => self.read_session(base, value)?,
            Kind::Queue => self.queue(base, value)?,
            Kind::Subscription => self.subscription(base, value)?,
            Kind::Page => self.page(base, value)?,
            Kind::Message => self.message(base, value)?,
            Kind::Group => {
                let GroupV1 { held }: GroupV1 = codec::decode(base, value)?;
                self.session(base)?.rows.group_parts = parts;
                self.held.insert(SessionId(keys::number(base, 3)), held);
            }
            Kind::Proposer => self.shard.batch_dedup.restore(keys::number(base, 3), base, value)?,
            Kind::Pinned => self.shard.pins.restore(base, value, parts)?,
            Kind::Body => self.check_body(base, value)?,
            Kind::User => self.shard.users.restore(base, value, parts)?,
            Kind::Record => self.shard.records.restore(base, value, parts)?,
            Kind::Delayed => self.shard.delayed.restore(base, value, parts)?,
            Kind::Publications => self.shard.publication_dedup.restore(keys::publisher(base), parts, base, value)?,
            Kind::Retained => {
                let row = keys::number(base, 3);
                for (topic, expires) in self.shard.retained.restore(row, parts, base, value)? {
                    if let Some(at) = expires {
                        self.shard.deadlines.set(at, Deadline::Retained(topic));
                    }
                }
            }
        }
        Ok(())
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let (meta, last_delayed, ledger) = codec::decode_meta(key, value)?;
        self.shard.ledger = ledger;
        self.shard.delayed.last_number = last_delayed;
        self.shard.applied = meta.applied;
        self.shard.frozen_applied = meta.applied;
        self.shard.next_session = meta.next_session;
        self.shard.sessions.freezer.large_messages.restore(meta.next_message);
        Ok(())
    }

    fn read_session(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = SessionId(keys::number(key, 3));
        let (session_row, incarnation, dead_letters, login) = codec::decode_session_row(key, value)?;
        if let Some(at) = session_row.will_due {
            self.shard.deadlines.set(at, Deadline::Will(id));
        }
        if let Some(at) = session_row.expires.filter(|_| session_row.expiry != 0) {
            self.shard.deadlines.set(at, Deadline::Expiry(id));
        }
        let is_log = session_row.client_id.starts_with(LOG_PREFIX);
        let share = session_row.client_id.strip_prefix(GROUP_PREFIX).filter(|_| !is_log).map(Arc::from);
        let assignments = share.is_some().then(Box::default);
        let another = match share {
            _ if dead_letters.is_some() => None,
            Some(share) => self.shard.groups.insert(share, id),
            None => self.shard.session_id_by_client(&session_row.client_id),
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
            expiry: session_row.expiry,
            expires: session_row.expires,
            first_unsent: session_row.first_unsent,
            will: session_row.will.map(Box::new),
            will_due: session_row.will_due,
            limits: session_row.limits,
            subscriptions: SmallMap::new(),
            queue: Queue::new(),
            assignments,
            inbound: None,
            packet_ids: None,
            ledger: QueueLedger::default(),
            crowded_tenths: 0,
            knows_login: false,
            login: None,
            dead_letters: dead_letters.map(Box::new),
            rows: Rows { session_row_parts: self.parts, ..Rows::default() },
        };
        session.set_login(login);
        self.shard.sessions.insert(id, Box::new(session));
        Ok(())
    }

    fn session(&mut self, key: &[u8]) -> Result<&mut Session, TablesError> {
        let session = self.shard.sessions.get_mut(&SessionId(keys::number(key, 3)));
        session.ok_or_else(|| TablesError::corrupt(key, "its session does not exist"))
    }

    fn queue(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let parts = self.parts;
        let (queue, flight, mut identifiers, ledger) = codec::decode_queue(key, value)?;
        if queue.head > queue.next {
            return Err(TablesError::corrupt(key, "the queue's head is past its end"));
        }
        identifiers.digests.resize(queue.inbound.len(), 0);
        let session = self.session(key)?;
        session.queue = Queue::restore(queue.head, queue.next, queue.received.into());
        session.queue.restore_flight(&flight.stragglers, flight.window, flight.end);
        let inbound = Inbound { packet_ids: queue.inbound, digests: identifiers.digests };
        session.inbound = (!inbound.packet_ids.is_empty()).then(|| Box::new(inbound));
        let packet_ids = identifiers.packet_ids;
        session.packet_ids = (!packet_ids.is_empty()).then(|| Box::new(packet_ids.into_iter().collect()));
        session.ledger = ledger;
        session.rows.queue_parts = parts;
        let id = session.id;
        self.gone.push((id, queue.gone));
        Ok(())
    }

    fn subscription(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let (row, stream_position) = codec::decode_subscription(key, value)?;
        let (parts, number) = (self.parts, keys::number32(key, 11));
        let session = self.session(key)?;
        let replay = row.replaying.then(|| row.after.map_or(RetainedCursor::Start, RetainedCursor::After));
        let subscribed = SubscriptionState {
            options: row.options,
            replay,
            replay_requested_at: row.replay_requested_at,
            stream_position: stream_position.map(Box::new),
            row: number,
            parts,
            dirty: false,
        };
        if session.subscriptions.get_or_insert_with(row.filter, || subscribed).row != number {
            return Err(TablesError::corrupt(key, "its filter has another row"));
        }
        session.rows.last_subscription = session.rows.last_subscription.max(number);
        self.shard.totals.subscriptions += 1;
        Ok(())
    }

    fn page(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = SessionId(keys::number(key, 3));
        let first = keys::number(key, 11);
        let summary = summary::decode(summary::PAGE_VERSION, key, value)?;
        let has_summary = summary.is_some();
        let (parts, entries) =
            summary.map_or_else(|| summarize(key, value).map(|entries| (self.parts, entries)), Ok)?;
        let session =
            self.shard.sessions.get_mut(&id).ok_or_else(|| TablesError::corrupt(key, "its session does not exist"))?;
        if session.queue.pages.back().is_some_and(|before| before.end() > first) {
            return Err(TablesError::corrupt(key, "it overlaps the page before it"));
        }
        let mut page = PageRef { first, span: 0, parts, has_large_messages: false, has_summary };
        for entry in &entries {
            let sequence = first.saturating_add(entry.offset.into());
            if sequence < page.end() || sequence >= session.queue.next() {
                return Err(TablesError::corrupt(key, "its entries are out of order"));
            }
            page.has_large_messages |= entry.large_message != 0;
            if entry.is_qos0 {
                session.queue.qos0_end = sequence + 1;
            }
            session.queue.has_shared |= entry.is_shared;
            let expires = entry.expires.or_else(|| self.expiry_in_row.get(&entry.large_message).copied());
            session.queue.restore_entry(sequence, Weight::from_bits(entry.weight), expires);
            page.span = entry.offset + 1;
        }
        session.queue.add_page(page);
        for entry in entries.iter().filter(|entry| entry.large_message != 0) {
            self.shard.sessions.freezer.large_messages.refer(entry.large_message, Weight::from_bits(entry.weight));
        }
        if let Some(missing) = self.missing_bodies.as_mut().filter(|_| has_summary) {
            missing.insert((id, first), parts);
        }
        Ok(())
    }

    fn message(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let id = keys::number(key, 3);
        let (place, expires) = match summary::decode(summary::MESSAGE_VERSION, key, value)? {
            Some((parts, expires)) => (Place { parts, has_summary: true }, expires),
            None => (
                Place { parts: self.parts, has_summary: false },
                codec::expiry(key, codec::strip_version(key, value)?)?,
            ),
        };
        self.shard.sessions.freezer.large_messages.restore_row(id, place);
        self.expiry_in_row.extend(expires.map(|at| (id, at)));
        if let Some(missing) = self.missing_bodies.as_mut().filter(|_| place.has_summary) {
            missing.insert((keys::MESSAGES, id), place.parts);
        }
        Ok(())
    }

    fn check_body(&mut self, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let owner = SessionId(keys::number(key, 3));
        if self.missing_bodies.as_mut().and_then(|missing| missing.remove(&(owner, keys::number(key, 11))))
            != Some(self.parts)
        {
            return Err(TablesError::corrupt(key, "it does not match its summary"));
        }
        match owner {
            keys::MESSAGES => codec::expiry(key, codec::strip_version(key, value)?).map(drop),
            _ => summarize(key, value).map(drop),
        }
    }

    /// The shard, and what is wrong with it as a whole.
    fn finish(mut self) -> (Shard, Option<TablesError>) {
        for (id, gone) in &self.gone {
            let Some(session) = self.shard.sessions.get_mut(id) else { continue };
            session.queue.restore_gone(gone);
            if session.dead_letters.is_some() {
                if let Some(queue) = self.shard.sessions.remove(id) {
                    self.shard.insert_dead_letter_queue(queue);
                }
                continue;
            }
            if session.client_id.starts_with(LOG_PREFIX) {
                if let Some(mut log) = self.shard.sessions.remove(id) {
                    log.queue.forget_deliveries();
                    self.shard.sessions.logs.insert(*id, log);
                }
                continue;
            }
            self.shard.totals.messages += session.queue.len();
            self.shard.totals.bytes += session.queue.bytes();
            self.shard.crowded.update(session);
            if session.assignments.is_some() {
                let held = self.held.remove(id).unwrap_or_default();
                if held.values().any(|holder| holder.left) {
                    self.shard.groups_with_departed_members.insert(*id);
                }
                session.assignments = Some(Box::new(Assignments::restore(&session.queue, held)));
            }
            if let Some(at) = session.queue.next_expiry(Wall(0)) {
                self.shard.expect_expiry(*id, at);
            }
        }
        let message = self.shard.sessions.freezer.large_messages.missing().map(|id| keys::message(self.shard.id, id));
        let body = self.missing_bodies.and_then(|mut missing| missing.pop_first());
        let missing = message.or(body.map(|((owner, number), _)| keys::body(self.shard.id, owner, number)));
        (self.shard, missing.map(|key| TablesError::corrupt(&key, "it is missing")))
    }
}

/// Reads the summaries of a page's entries from the entries themselves.
fn summarize(key: &[u8], value: &[u8]) -> Result<Vec<EntrySummary>, TablesError> {
    let first = keys::number(key, 11);
    page::records(key, first, value)?.map(|record| record?.summary(key, first)).collect()
}
