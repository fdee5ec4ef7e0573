//! Converts a store to mosquitto's database, a page at a time.

mod acl;

use crate::db::write::{DatabaseWriter, Publisher};
use crate::db::{Client, ClientMessage, DeliveryState};
use acl::AclIndex;
use nightjar_base::{Owner, SessionId, ShardId, Wall};
use nightjar_flow::packet_id;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Entry, NEVER, Session, Shard, Tables, TablesError, is_housekeeping_record};
use nightjar_store::{Contents, Store};
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::ops::{Bound, Range};
use std::path::PathBuf;

/// The limits of one read, during which a running broker cannot use the shard.
const MAX_MESSAGES_PER_READ: usize = 256;
const MAX_BYTES_PER_READ: usize = 256 << 10;

/// The store to export.
#[derive(Clone, Copy)]
pub enum ExportSource<'a> {
    /// The store of a running broker. Each queue is exported as it is when its turn comes.
    Running(&'a Store),
    /// The data directory of a stopped broker.
    Stopped(&'a Contents),
}

impl ExportSource<'_> {
    fn shards(self) -> impl Iterator<Item = ShardId> {
        let count = match self {
            Self::Running(store) => store.shard_count().into(),
            Self::Stopped(contents) => contents.shards().len(),
        };
        (0..).map(ShardId).take(count)
    }

    /// Calls `read`, possibly several times.
    fn read<T>(
        self,
        shard: ShardId,
        mut read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> io::Result<T> {
        let result = match self {
            Self::Running(store) => store.read(shard, read),
            Self::Stopped(contents) => read(&contents.shards()[usize::from(shard.0)], contents.tables()),
        };
        result.map_err(io::Error::other)
    }
}

/// What an export must know about the mosquitto that will load it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExportTarget {
    /// The local client ID of each bridge, by its name in Nightjar.
    pub(crate) bridge_client_ids: HashMap<String, BridgeClientId>,
    pub(crate) acl_file: Option<PathBuf>,
    /// With `per_listener_settings`, mosquitto denies everything to a client or a publisher without a listener.
    pub(crate) listener_port: u16,
    pub(crate) checks_retain_source: bool,
    pub(crate) has_dynamic_security: bool,
    /// mosquitto restores this many messages of a client as in flight. It publishes any further ones from the start.
    pub(crate) max_inflight: usize,
    pub(crate) max_queued: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct BridgeClientId {
    pub(crate) id: String,
    pub(crate) depends_on_host_name: bool,
}

/// What an export contains and lacks.
#[derive(Clone, Debug, Default)]
pub struct ExportReport {
    /// The number of sessions, including those of bridges.
    pub sessions: u64,
    /// The number of queued messages.
    pub queued: u64,
    /// The number of retained messages.
    pub retained: u64,
    /// The new name of the previous database, if Nightjar had neither imported nor written it.
    pub(crate) replaced_database: Option<PathBuf>,
    /// The amounts of data that only Nightjar's store has, by description.
    omitted: BTreeMap<&'static str, u64>,
    /// The amounts of exported data that mosquitto treats differently, by description.
    differences: BTreeMap<&'static str, u64>,
}

impl ExportReport {
    /// Whether the database has all data of the store.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.omitted.values().all(|count| *count == 0)
    }

    /// One line for each kind of data that mosquitto cannot hold, or treats differently.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let omitted = self.omitted.iter().map(|(what, count)| (format!("not exported: {what}"), count));
        let all = omitted.chain(self.differences.iter().map(|(what, count)| ((*what).to_owned(), count)));
        let replaced =
            self.replaced_database.iter().map(|path| format!("the previous database is now {}", path.display()));
        all.filter(|(_, count)| **count > 0).map(|(what, count)| format!("{what}: {count}")).chain(replaced).collect()
    }

    fn omit(&mut self, what: &'static str, count: u64) {
        *self.omitted.entry(what).or_default() += count;
    }

    fn note(&mut self, what: &'static str, count: u64) {
        *self.differences.entry(what).or_default() += count;
    }
}

/// Writes the sessions and retained messages of `source` to `out`.
pub(crate) fn write_database(
    source: ExportSource<'_>,
    target: &ExportTarget,
    now: Wall,
    out: &mut dyn Write,
) -> io::Result<ExportReport> {
    let mut report = ExportReport::default();
    if let ExportSource::Stopped(contents) = source {
        report.omit("damaged parts of the store", contents.damage().len() as u64);
    }
    let writer = DatabaseWriter::begin(out, matches!(source, ExportSource::Stopped(_)))?;
    let acl = AclIndex::read(target.acl_file.as_deref());
    let mut exporter = Exporter { source, target, now, writer, acl, report };
    for shard in source.shards() {
        for (what, count) in source.read(shard, |shard, _| Ok(count_foreign_data(shard)))? {
            exporter.report.omit(what, count);
        }
        exporter.write_retained(shard)?;
        let ids: Vec<_> = source.read(shard, |shard, _| Ok(shard.sessions().map(Session::id).collect()))?;
        ids.into_iter().try_for_each(|id| exporter.write_session(shard, id))?;
    }
    Ok(exporter.report)
}

/// Counts the data for which mosquitto's database has no place.
fn count_foreign_data(shard: &Shard) -> [(&'static str, u64); 6] {
    let (users, groups, roles) = shard.directory().read().counts();
    // A stream counts by its messages.
    let is_data = |key: &str| !is_housekeeping_record(key) && !key.starts_with("stream/");
    let records = shard.records("").filter(|(key, record)| record.expires.is_none() && is_data(key));
    [
        ("messages in streams", shard.streams().map(Session::queued).sum()),
        ("dead letters", shard.dead_letter_count()),
        ("delayed messages", shard.delayed_count() as u64),
        ("messages in the queues of shared subscriptions", shard.groups().map(|(_, queue)| queue.queued()).sum()),
        ("users, groups and roles, of which mosquitto has its own, older list", (users + groups + roles) as u64),
        ("accounts, API keys and other objects of the admin API", records.count() as u64),
    ]
}

/// The state of a session at one moment, without its messages.
struct SessionState {
    client: Client,
    sequences: Range<u64>,
    first_unsent: u64,
    explicit_packet_ids: HashMap<u64, u16>,
    queued: u64,
    awaiting_pubcomp: usize,
    awaiting_pubrel: u64,
    stream_subscriptions: u64,
    has_will: bool,
    is_attached: bool,
}

impl SessionState {
    fn of(session: &Session, now: Wall) -> Self {
        let ordinary = session.subscriptions().filter(|(_, state)| state.stream_position().is_none());
        let subscriptions: Vec<_> = ordinary.map(|(filter, state)| (filter.to_string(), state.options)).collect();
        let expires = session.expires().unwrap_or_else(|| now.plus_seconds(session.expiry().into()));
        Self {
            sequences: session.first_unfinished()..session.next_sequence(),
            // A session records which messages were sent only when its connection ends.
            first_unsent: if session.attached() { session.next_sequence() } else { session.first_unsent() },
            explicit_packet_ids: session.packet_ids().collect(),
            queued: session.queued(),
            awaiting_pubcomp: session.received().count(),
            awaiting_pubrel: session.inbound().len() as u64,
            stream_subscriptions: (session.subscription_count() - subscriptions.len()) as u64,
            has_will: session.will().is_some(),
            is_attached: session.attached(),
            client: Client {
                id: session.client_id().to_string(),
                user: session.user().map(ToString::to_string),
                expiry_time: if session.expiry() == NEVER { 0 } else { expires.0.div_ceil(1000).cast_signed() },
                expiry_seconds: session.expiry(),
                subscriptions,
                ..Client::default()
            },
        }
    }
}

struct Exporter<'a> {
    source: ExportSource<'a>,
    target: &'a ExportTarget,
    now: Wall,
    writer: DatabaseWriter<'a>,
    acl: AclIndex,
    report: ExportReport,
}

impl Exporter<'_> {
    fn write_retained(&mut self, shard: ShardId) -> io::Result<()> {
        let mut page: Vec<std::sync::Arc<str>> = Vec::new();
        loop {
            let from = page.last().map_or(Bound::Unbounded, |topic| Bound::Excluded(&**topic));
            page = self.source.read(shard, |shard, _| {
                Ok(shard.retained_topics_from(from).take(MAX_MESSAGES_PER_READ).map(|found| found.topic).collect())
            })?;
            if page.is_empty() {
                return Ok(());
            }
            // mosquitto publishes its own `$SYS` topics.
            for topic in page.iter().filter(|topic| !topic.starts_with("$SYS/")) {
                let found = self.source.read(shard, |shard, tables| shard.retained(tables, topic))?;
                found.map_or(Ok(()), |(message, _)| self.write_retained_message(&message))?;
            }
        }
    }

    fn write_retained_message(&mut self, message: &Message) -> io::Result<()> {
        let publisher = self.acl.find_publisher(message.topic()).filter(|_| !self.target.has_dynamic_security);
        if publisher.is_none() && self.target.checks_retain_source {
            self.report.note("retained messages that mosquitto may withhold without `check_retain_source false`", 1);
        }
        let publisher = Publisher { port: self.target.listener_port, ..publisher.unwrap_or_default() };
        let id = self.writer.write_message(message, &publisher)?;
        self.report.retained += 1;
        self.writer.write_retained(id)
    }

    fn write_session(&mut self, shard: ShardId, id: SessionId) -> io::Result<()> {
        let now = self.now;
        let state =
            self.source.read(shard, |shard, _| Ok(shard.session(id).map(|found| SessionState::of(found, now))))?;
        let Some(mut state) = state else { return Ok(()) };
        let report = &mut self.report;
        // After a kill, the sessions are still attached although their clients are gone.
        let is_connected = state.is_attached && matches!(self.source, ExportSource::Running(_));
        report.note("pending wills that mosquitto will not publish", (state.has_will && !is_connected).into());
        state.client.port = self.target.listener_port;
        if let Owner::Bridge(name) = Owner::of_client_id(&state.client.id) {
            let Some(bridge) = self.target.bridge_client_ids.get(name) else {
                report.omit("messages for bridges and sinks that mosquitto.conf does not define", state.queued);
                return Ok(());
            };
            if bridge.depends_on_host_name {
                report.note(
                    "bridge messages that mosquitto loses if the host name changes; set local_clientid",
                    state.queued,
                );
            }
            // A bridge derives its subscriptions from its rules.
            state.client = Client { id: bridge.id.clone(), expiry_seconds: NEVER, ..Client::default() };
        } else if state.client.expiry_seconds == 0 {
            report.note("not exported: messages of sessions that end with their connection", state.queued);
            return Ok(());
        }
        report.sessions += 1;
        report.note("subscriptions to streams that mosquitto will not have", state.stream_subscriptions);
        report
            .note("incoming QoS 2 messages that mosquitto repeats if their client resends them", state.awaiting_pubrel);
        report.note(
            "queues that are full in mosquitto unless you raise max_queued_messages",
            (state.queued > self.target.max_queued).into(),
        );
        let last_packet_id = if state.sequences.end > 1 { packet_id(state.sequences.end - 1) } else { 0 };
        self.writer.write_client(&state.client, last_packet_id)?;
        self.write_queue(shard, id, &state)
    }

    fn write_queue(&mut self, shard: ShardId, id: SessionId, state: &SessionState) -> io::Result<()> {
        // The messages that await PUBCOMP get their places in the window first, because they have no payload to resend.
        let mut places_for_released = state.awaiting_pubcomp.min(self.target.max_inflight);
        let mut places_for_sent = self.target.max_inflight - places_for_released;
        let take_place = |places: &mut usize| places.checked_sub(1).inspect(|left| *places = *left).is_some();
        let Range { start: mut from, end } = state.sequences;
        while from < end {
            let (next, entries) = self.source.read(shard, |shard, tables| {
                let mut entries = Vec::<Entry>::new();
                let next =
                    shard.read_queue(tables, id, from, MAX_MESSAGES_PER_READ, MAX_BYTES_PER_READ, &mut entries)?;
                Ok((if shard.session(id).is_some() { next } else { end }, entries))
            })?;
            from = next.max(from + 1);
            for entry in entries.iter().filter(|entry| entry.sequence < end) {
                let was_sent = entry.qos > QoS::AtMostOnce && entry.sequence < state.first_unsent;
                let delivery_state = if entry.pubrec_received {
                    if !take_place(&mut places_for_released) {
                        self.report.note("PUBREL packets beyond max_inflight_messages that mosquitto will not send", 1);
                        continue;
                    }
                    DeliveryState::Released
                } else if was_sent && take_place(&mut places_for_sent) {
                    DeliveryState::Sent
                } else {
                    DeliveryState::Queued
                };
                self.write_entry(state, entry, delivery_state, was_sent)?;
            }
        }
        Ok(())
    }

    fn write_entry(
        &mut self,
        session: &SessionState,
        entry: &Entry,
        state: DeliveryState,
        dup: bool,
    ) -> io::Result<()> {
        let Client { id: client_id, user, .. } = &session.client;
        let message_id = if entry.pubrec_received {
            let placeholder = Message::new(&self.acl.readable_topic(user.as_deref(), client_id), &[], &[]);
            self.writer.write_message(&placeholder, &Publisher::default())?
        } else {
            self.report.queued += 1;
            self.writer.write_message(&entry.message, &Publisher::default())?
        };
        let packet_id = session.explicit_packet_ids.get(&entry.sequence).copied().unwrap_or(packet_id(entry.sequence));
        let subscription_id = entry.identifiers.as_deref().and_then(<[u32]>::first).copied();
        let (qos, retain) = (if entry.pubrec_received { QoS::ExactlyOnce } else { entry.qos }, entry.retain);
        let delivery = ClientMessage { message_id, packet_id, qos, state, retain, dup, subscription_id };
        self.writer.write_outgoing(client_id, &delivery)
    }
}
