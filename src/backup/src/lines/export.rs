//! Exports the contents of a data directory as JSON Lines.

use crate::lines::Selector;
use crate::lines::line::{
    DamageLine, DeliveryState, EXPORT_FORMAT_VERSION, End, GroupLine, Head, Line, MessageLine, SessionLine,
    SubscriptionLine, Unreleased,
};
use crate::lines::timestamp::Timestamp;
use crate::{Counts, Selection};
use nightjar_base::{Owner, SessionId, ShardId, Wall};
use nightjar_flow::packet_id;
use nightjar_mqtt::QoS;
use nightjar_shard::{DelayedMessage, Entry, Holder, NEVER, RetainedMessage, Session, Shard, StoredEntry, TablesError};
use nightjar_store::{Contents, Damage};
use std::collections::HashMap;
use std::io::{self, Write};

/// The maximum number of queued messages that are read at a time.
const MAX_MESSAGES_PER_READ: usize = 500;
/// The size limit for the queued messages that are read at a time.
const MAX_BYTES_PER_READ: usize = 1 << 20;

/// A summary of what an export contains and omits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    /// The number of lines of each kind.
    pub counts: Counts,
    /// Whether the directory has users, groups or roles, which are never exported.
    pub lacks_users: bool,
    /// Whether the export has a bridge's queue. Bridge settings are never exported.
    pub lacks_bridges: bool,
    /// A description of the first selected filter or client that matched nothing.
    pub unmatched: Option<String>,
}

/// Writes the selected parts of `contents` to `out`, one item per line: first retained messages, then each session with
/// its subscriptions and queue, then the queues of shared subscriptions, delayed messages and dead letters. `progress`
/// receives the numbers of finished and total messages. `backed_up_at` is set if `contents` come from a backup.
///
/// # Errors
/// When a write to `out` fails. Unreadable data is not an error, and is reported in `damage` lines.
pub fn export(
    contents: &Contents,
    selection: &Selection,
    (now, backed_up_at): (Wall, Option<Wall>),
    out: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> io::Result<Exported> {
    let messages = |shard: &Shard| {
        (shard.retained_count() + shard.delayed_count()) as u64 + shard.queued_messages() + shard.dead_letter_count()
    };
    let total = contents.shards().iter().map(messages).sum();
    let progress = &mut |done| progress(done, total);
    let (selector, exported) = (Selector::new(selection), Exported::default());
    let mut exporter = Exporter { contents, selector, out, report_progress: progress, summary: exported };
    let has_new_fields = |session: &&Session| {
        mount_point(session).is_some() || (Owner::bridge_name(session.client_id()).is_some() && session.queued() > 0)
    };
    let needs_newest_format = |shard: &Shard| {
        shard.has_ledger()
            && (shard.dead_letter_count() > 0
                || shard.delayed_users().next().is_some()
                || shard.sessions_where(has_new_fields).next().is_some())
    };
    let format = if contents.shards().iter().any(needs_newest_format) { EXPORT_FORMAT_VERSION } else { 1 };
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let (exported_at, backed_up_at) = (Timestamp(now), backed_up_at.map(Timestamp));
    exporter.write_line(&Line::Export(Head { format, version, exported_at, backed_up_at }))?;
    contents.damage().iter().try_for_each(|damage| exporter.write_damage(damage))?;
    contents.shards().iter().try_for_each(|shard| exporter.write_retained(shard))?;
    for shard in contents.shards() {
        shard.sessions().try_for_each(|session| exporter.write_session(shard, session))?;
    }
    for shard in contents.shards() {
        shard.groups().try_for_each(|(share, queue)| exporter.write_shared_queue(shard, share, queue))?;
    }
    contents
        .shards()
        .iter()
        .filter(|_| selection.selects_everything())
        .try_for_each(|shard| exporter.write_delayed(shard))?;
    for shard in contents.shards() {
        shard.dead_letter_queues(SessionId(0)).try_for_each(|queue| exporter.write_dead_letters(shard, queue))?;
    }
    for stray in contents.strays().iter().filter(|_| selection.selects_everything()) {
        let (shard, session) = stray.session;
        let lost_session = Some(format!("{session} of shard {shard}"));
        exporter
            .write_line(&Line::Queued(MessageLine { lost_session, ..MessageLine::new(&stray.message, stray.qos) }))?;
    }
    let Counts { retained, sessions, queued, damaged, .. } = exporter.summary.counts;
    exporter.write_line(&Line::End(End { retained, sessions, queued, damaged }))?;
    exporter.out.flush()?;
    let has_users = |shard: &Shard| shard.directory().read().counts() != (0, 0, 0);
    let lacks_users = selection.selects_everything() && contents.shards().iter().any(has_users);
    Ok(Exported { lacks_users, unmatched: exporter.selector.describe_first_unmatched(), ..exporter.summary })
}

struct Exporter<'a> {
    contents: &'a Contents,
    selector: Selector<'a>,
    out: &'a mut dyn Write,
    report_progress: &'a mut dyn FnMut(u64),
    summary: Exported,
}

impl Exporter<'_> {
    fn write_line(&mut self, line: &Line) -> io::Result<()> {
        let counts = &mut self.summary.counts;
        match line {
            Line::Retained(_) => counts.retained += 1,
            Line::Session(_) => counts.sessions += 1,
            Line::Subscription(_) => counts.subscriptions += 1,
            Line::Queued(_) | Line::Delayed(_) | Line::DeadLetter(_) => counts.queued += 1,
            Line::Damage(_) => counts.damaged += 1,
            Line::Export(_) | Line::Group(_) | Line::End(_) => {}
        }
        (self.report_progress)(counts.retained + counts.queued);
        serde_json::to_writer(&mut *self.out, line)?;
        self.out.write_all(b"\n")
    }

    fn write_damage(&mut self, damage: &Damage) -> io::Result<()> {
        let Damage { file, offset, what } = damage;
        self.write_line(&Line::Damage(DamageLine {
            file: file.display().to_string(),
            offset: *offset,
            what: what.clone(),
        }))
    }

    fn write_unreadable(&mut self, subject: &str, error: &TablesError) -> io::Result<()> {
        self.write_line(&Line::Damage(DamageLine { file: subject.to_owned(), offset: 0, what: error.to_string() }))
    }

    fn write_retained(&mut self, shard: &Shard) -> io::Result<()> {
        for topic in shard.retained_topics() {
            if !self.selector.selects_topic(topic) {
                continue;
            }
            let mut found = Vec::new();
            if let Err(error) = shard.retained_page(self.contents.tables(), topic, None, 1, 1, &mut found) {
                self.write_unreadable(&format!("the retained message of {topic}"), &error)?;
            }
            for RetainedMessage { message, at, .. } in found {
                let line = MessageLine::new(&message, message.qos);
                self.write_line(&Line::Retained(MessageLine { retained_at: Some(Timestamp(at)), ..line }))?;
            }
        }
        Ok(())
    }

    fn write_delayed(&mut self, shard: &Shard) -> io::Result<()> {
        for id in shard.delayed_ids(None) {
            let read = shard.read_delayed(self.contents.tables(), [id]);
            let read = read.or_else(|error| self.write_unreadable("a delayed message", &error).map(|()| Vec::new()))?;
            for (_, DelayedMessage { message, due, client_id, publisher, .. }) in read {
                let user = publisher.and_then(|publisher| publisher.user).as_deref().map(str::to_owned);
                let (client_id, publish_at) = (client_id.as_deref().map(str::to_owned), Some(Timestamp(due)));
                let line = MessageLine::new(&message, message.qos);
                self.write_line(&Line::Delayed(MessageLine {
                    client_id,
                    user,
                    publish_at,
                    retain: message.retain,
                    ..line
                }))?;
            }
        }
        Ok(())
    }

    fn write_dead_letters(&mut self, shard: &Shard, queue: &Session) -> io::Result<()> {
        if !self.selector.selects_client(queue.client_id()) {
            return Ok(());
        }
        self.write_queue(shard, queue, &|entry| {
            Some(MessageLine {
                client_id: Some(queue.client_id().to_string()),
                user: queue.user().map(ToString::to_string),
                reason: Some(queue.dead_letter_info()?.reason.name().to_owned()),
                arrived_us: entry.arrived,
                history: entry.history.clone().or_else(|| entry.clone().leaving(queue.id(), "").history),
                ..line_for_queue_entry(entry, entry.qos)
            })
        })
    }

    fn write_session(&mut self, shard: &Shard, session: &Session) -> io::Result<()> {
        let client_id = session.client_id();
        if !outlives_connection(session) || !self.selector.selects_client(client_id) {
            return Ok(());
        }
        let unreleased = session.inbound().iter().zip(session.inbound_digests());
        let unreleased = unreleased.map(|(&packet_id, &digest)| Unreleased {
            packet_id,
            digest: (digest != 0).then(|| format!("{digest:016x}")),
        });
        // A session records which messages were sent only when its connection ends. While a client is connected, any
        // queued message may therefore have been sent.
        let first_unsent = if session.attached() { session.next_sequence() } else { session.first_unsent() };
        let next = session.entries_from(first_unsent).next().unwrap_or(session.next_sequence());
        self.write_line(&Line::Session(SessionLine {
            client_id: client_id.to_string(),
            user: session.user().map(ToString::to_string),
            mount_point: mount_point(session).map(str::to_owned),
            expiry_seconds: Some(session.expiry()).filter(|expiry| *expiry != NEVER),
            next_packet_id: Some(packet_id(next)).filter(|id| *id != 1),
            unreleased: unreleased.collect(),
            will: session.will().map(|will| Box::new(MessageLine::from_will(will))),
        }))?;
        // Omit a bridge's subscriptions, because the bridge derives them from its rules. If they were imported without
        // the bridge, they would fill a queue that has no consumer.
        let is_bridge = Owner::bridge_name(client_id).is_some();
        self.summary.lacks_bridges |= is_bridge;
        for (filter, subscribed) in session.subscriptions().filter(|_| !is_bridge) {
            let line = SubscriptionLine::new(client_id, filter, subscribed.options, subscribed.replay.is_some());
            self.write_line(&Line::Subscription(line))?;
        }
        let explicit_packet_ids: HashMap<u64, u16> = session.packet_ids().collect();
        let in_flight_end = session.in_flight_end().min(first_unsent).max(session.certainly_sent());
        self.write_queue(shard, session, &|entry| {
            let state = match entry.sequence {
                _ if entry.pubrec_received => Some(DeliveryState::Received),
                sequence if sequence < in_flight_end => Some(DeliveryState::Sent),
                sequence => (sequence < first_unsent).then_some(DeliveryState::MaybeSent),
            };
            let packet_id =
                state.map(|_| explicit_packet_ids.get(&entry.sequence).copied().unwrap_or(packet_id(entry.sequence)));
            Some(MessageLine {
                client_id: Some(client_id.to_string()),
                state,
                packet_id,
                arrived_us: entry.arrived.filter(|_| is_bridge),
                ..line_for_queue_entry(entry, entry.qos)
            })
        })
    }

    /// Writes the queue of a shared subscription: all of it, or only the messages in flight to the selected sessions.
    fn write_shared_queue(&mut self, shard: &Shard, share: &str, queue: &Session) -> io::Result<()> {
        let (contents, selects_all) = (self.contents, self.selector.selects_all());
        let client_of = |session_key: (ShardId, SessionId)| {
            let session = contents.shards().get(usize::from(session_key.0.0))?.session(session_key.1)?;
            outlives_connection(session).then(|| (session_key, session.client_id()))
        };
        let members = queue.holders().filter_map(client_of);
        let members: HashMap<_, _> = members.filter(|(_, client_id)| self.selector.selects_client(client_id)).collect();
        if selects_all {
            self.write_line(&Line::Group(GroupLine { share: share.to_owned() }))?;
        } else if members.is_empty() {
            return Ok(());
        }
        let held: HashMap<u64, &Holder> = queue.held().collect();
        self.write_queue(shard, queue, &|entry| {
            let (holder, share) = (held.get(&entry.sequence), Some(share.to_owned()));
            let member = holder.and_then(|holder| Some((holder, members.get(&holder.session?)?)));
            if let Some((holder, client_id)) = member.filter(|(holder, _)| holder.qos > QoS::AtMostOnce) {
                let state = Some(if entry.pubrec_received { DeliveryState::Received } else { DeliveryState::Sent });
                let (client_id, packet_id) = (Some(client_id.to_string()), Some(holder.packet_id));
                return Some(MessageLine {
                    client_id,
                    share,
                    state,
                    packet_id,
                    ..line_for_queue_entry(entry, holder.qos)
                });
            }
            // A QoS 2 message must not go to another member of the shared subscription, even if the session of the
            // member that it was sent to is gone [MQTT-4.8.2-5].
            let is_undeliverable = |holder: &&Holder| holder.session.is_none() && holder.qos == QoS::ExactlyOnce;
            let is_pending = selects_all && !entry.pubrec_received && !holder.is_some_and(is_undeliverable);
            let state = (holder.is_some() || entry.sequence < queue.first_unsent()).then_some(DeliveryState::MaybeSent);
            is_pending.then(|| MessageLine { share, state, ..line_for_queue_entry(entry, entry.qos) })
        })
    }

    /// Writes the line that `line_of` returns for each entry of a queue.
    fn write_queue(
        &mut self,
        shard: &Shard,
        session: &Session,
        line_of: &dyn Fn(&StoredEntry) -> Option<MessageLine>,
    ) -> io::Result<()> {
        let kind = if session.dead_letter_info().is_some() { Line::DeadLetter } else { Line::Queued };
        read_entries(self.contents, shard, session, &mut |entry| match entry {
            Ok(entry) => line_of(entry).map_or(Ok(()), |line| self.write_line(&kind(line))),
            Err(error) => self.write_unreadable(&format!("a message for {}", session.client_id()), error),
        })
    }
}

/// A callback that receives an entry of a queue, or the error that makes the entry unreadable.
type EntryVisitor<'a> = &'a mut dyn FnMut(Result<&StoredEntry, &TablesError>) -> io::Result<()>;

/// Visits the entries of a queue or stream in order.
pub(super) fn read_entries(
    contents: &Contents,
    shard: &Shard,
    queue: &Session,
    visit: EntryVisitor<'_>,
) -> io::Result<()> {
    let (mut from, end) = (queue.first_unfinished(), queue.next_sequence());
    while from < end {
        let (mut entries, tables) = (Vec::<StoredEntry>::new(), contents.tables());
        let read = shard.read_stored(tables, queue.id(), from, MAX_MESSAGES_PER_READ, MAX_BYTES_PER_READ, &mut entries);
        let read = read.or_else(|_| {
            entries.clear();
            shard.read_stored(tables, queue.id(), from, 1, 1, &mut entries)
        });
        let next = match read {
            Ok(next) => next,
            Err(error) => visit(Err(&error)).map(|()| queue.entries_from(from).next().unwrap_or(end) + 1)?,
        };
        entries.iter().try_for_each(|entry| visit(Ok(entry)))?;
        // Advance by at least one sequence number, so that the loop terminates.
        from = next.max(from + 1);
    }
    Ok(())
}

/// Whether any state of the session remains after its connection ends. In a cluster, even transient connections have a
/// stored session.
fn outlives_connection(session: &Session) -> bool {
    session.expiry() != 0 || session.will().is_some()
}

fn line_for_queue_entry(entry: &Entry, qos: QoS) -> MessageLine {
    let line = MessageLine::new(&entry.message, qos);
    MessageLine {
        payload: line.payload.filter(|_| !entry.pubrec_received),
        retain: entry.retain,
        subscription_identifiers: entry.identifiers.iter().flat_map(|ids| ids.iter().copied()).collect(),
        ..line
    }
}

fn mount_point(session: &Session) -> Option<&str> {
    session.login()?.mount_point.as_deref()
}
