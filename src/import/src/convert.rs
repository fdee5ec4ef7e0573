//! Converts mosquitto's database to the store's content: each session with its queue in order, and retained messages.
//!
//! Three things differ from the file:
//!
//! - **Packet identifiers** are derived from the sequence in a session's queue. For messages in flight the sequence is
//!   chosen so that they keep their old identifier, leaving gaps in between. A client that has the PUBLISH then
//!   recognises the repeated PUBLISH or PUBREL [MQTT-4.4.0-1].
//! - **Unreleased QoS 2 messages from clients**: mosquitto delivers them after PUBREL, Nightjar after PUBLISH. So they
//!   are delivered during the import and their identifiers are stored. PUBREL then completes the exchange, and a
//!   repeated PUBLISH has no effect.
//! - **Expired messages and sessions** are left out.

use crate::db::{Client, ClientMessage, Database, DeliveryState};
use nightjar_base::Wall;
use nightjar_dynsec::Command;
use nightjar_flow::packet_id;
use nightjar_mqtt::{Message, QoS, topic};
use nightjar_router::Router;
use nightjar_shard::{NEVER, Subscription};
use std::collections::HashMap;
use std::sync::Arc;

/// The largest number of sequences that may be skipped between two queued messages. With more, the order of their
/// packet identifiers would be lost.
const MAX_SEQUENCE_GAP: u64 = 60_000;
/// How many skipped sequences each outgoing message adds to a budget that all sessions share. Each skipped sequence
/// costs about 32 written bytes, so the budget keeps the output proportional to the input.
const SKIP_BUDGET_PER_MESSAGE: u64 = 256;
/// The base budget of skipped sequences for sessions with QoS 2 messages in flight, enough for a hundred sessions. It
/// also caps the budget for QoS 1.
const BASE_SKIP_BUDGET: u64 = 4_000_000;
/// The number of packet identifiers. It is also the base budget of skipped sequences for sessions with only QoS 1
/// messages in flight. That budget can be small, because QoS 1 permits the duplicate that a changed identifier may
/// cause.
const PACKET_ID_COUNT: u64 = 65_535;
/// The maximum number of queue entries that delivering unreleased QoS 2 messages may create. It exceeds what mosquitto
/// could have had pending.
const MAX_PENDING_DELIVERIES: u64 = 10_000_000;
/// Size of a queue entry without its message, as the store counts it.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The settings that determine how mosquitto's sessions are converted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionRules {
    /// The current time.
    pub(crate) now: Wall,
    /// The lifetime in seconds of sessions that have no expiry of their own.
    pub(crate) default_expiry_seconds: Option<u64>,
    /// Whether user names are authenticated. If so, an imported session belongs to its user.
    pub(crate) authenticates_users: bool,
}

/// The converted sessions, retained messages and users, ready to be loaded into the store.
#[derive(Debug, Default)]
pub(crate) struct Conversion {
    pub(crate) sessions: Vec<Session>,
    pub(crate) retained: Vec<Arc<Message>>,
    /// The commands that create the users, groups and roles.
    pub(crate) user_commands: Vec<Command>,
    pub(crate) counts: Counts,
}

/// A converted session, ready to be loaded into the store.
#[derive(Debug, PartialEq)]
pub(crate) struct Session {
    pub(crate) client_id: Arc<str>,
    pub(crate) user: Option<Arc<str>>,
    /// The session expiry interval.
    pub(crate) expiry_seconds: u32,
    /// When the client disconnected.
    pub(crate) disconnected_at: Wall,
    pub(crate) subscriptions: Vec<Subscription>,
    /// The queue, sorted by sequence.
    pub(crate) entries: Vec<QueueEntry>,
    /// Packet identifiers of the client's unreleased QoS 2 messages.
    pub(crate) unreleased_packet_ids: Vec<u16>,
    /// The first queue sequence that mosquitto never sent to the client.
    pub(crate) first_unsent_sequence: u64,
}

/// A converted message in the queue of an imported session.
#[derive(Debug, PartialEq)]
pub(crate) struct QueueEntry {
    pub(crate) sequence: u64,
    /// The message's ID in mosquitto's database.
    pub(crate) message_id: u64,
    pub(crate) message: Arc<Message>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: Vec<u32>,
    /// Whether the client has sent PUBREC and waits for PUBREL.
    pub(crate) awaits_pubrel: bool,
}

/// Numbers of imported and omitted items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of imported sessions.
    pub sessions: u64,
    /// The number of subscriptions in the imported sessions.
    pub subscriptions: u64,
    /// Queued messages that were never sent.
    pub queued: u64,
    /// Messages that were sent and not acknowledged.
    pub in_flight: u64,
    /// QoS 2 messages that the client has received, with PUBREL still to be sent.
    pub to_release: u64,
    /// Incoming QoS 2 messages for which the client has not sent PUBREL yet.
    pub from_clients: u64,
    /// The number of imported retained messages.
    pub retained: u64,
    /// The number of sessions that were omitted because they had expired.
    pub expired_sessions: u64,
    /// The number of messages that were omitted together with an expired session.
    pub expired_with_session: u64,
    /// The number of messages that were omitted because they had expired or were missing from the file.
    pub expired_messages: u64,
    /// QoS 2 messages from clients that mosquitto had not acknowledged, so the clients send them again.
    pub unacknowledged: u64,
    /// Messages in flight that get another packet identifier.
    pub renumbered: u64,
    /// The number of in-flight QoS 2 messages that get another packet identifier.
    pub renumbered_qos2: u64,
    /// Skipped records that belong to a client without a session in the file.
    pub orphans: u64,
    /// The largest number of messages in one queue.
    pub longest_queue: u64,
    /// The largest number of bytes in one queue.
    pub largest_queue: u64,
    /// The largest number of subscriptions of one session.
    pub most_subscriptions: u64,
}

impl Conversion {
    /// Converts the sessions and retained messages of a mosquitto database.
    ///
    /// # Errors
    /// If delivering the unreleased QoS 2 messages would create more queue entries than mosquitto could have stored.
    pub(crate) fn new(database: Database, rules: &SessionRules) -> Result<Self, String> {
        let Database { messages, clients, retained_message_ids: retained, orphan_record_count: orphans, .. } = database;
        let counts = Counts { orphans, ..Counts::default() };
        let outgoing: u64 = clients.iter().map(|client| client.outgoing_messages.len() as u64).sum();
        let gap_budget = outgoing.saturating_mul(SKIP_BUDGET_PER_MESSAGE);
        let (qos1_skip_budget, qos2_skip_budget) =
            ((PACKET_ID_COUNT + gap_budget).min(BASE_SKIP_BUDGET), BASE_SKIP_BUDGET.saturating_add(gap_budget));
        let mut converter = Converter { messages, rules, counts, qos1_skip_budget, qos2_skip_budget };
        let mut sessions: Vec<Session> = Vec::with_capacity(clients.len());
        let mut incoming = Vec::new();
        for client in clients {
            let id: Arc<str> = client.id.as_str().into();
            incoming.extend(client.incoming_messages.iter().map(|message| (Arc::clone(&id), *message)));
            sessions.extend(converter.convert_session(client));
        }
        let mut retained = converter.convert_retained(&retained);
        let mut deliverer = PendingQos2Deliverer::new(&sessions);
        for (source, message) in incoming {
            converter.deliver_unreleased_message(&source, &message, &mut sessions, &mut deliverer, &mut retained);
            if deliverer.delivery_count > MAX_PENDING_DELIVERIES {
                return Err(format!(
                    "expected at most {MAX_PENDING_DELIVERIES} pending deliveries of incoming messages"
                ));
            }
        }
        let mut counts = converter.counts;
        counts.sessions = sessions.len() as u64;
        counts.subscriptions = sessions.iter().map(|session| session.subscriptions.len() as u64).sum();
        counts.retained = retained.len() as u64;
        for session in &sessions {
            let waiting = || session.entries.iter().filter(|entry| !entry.awaits_pubrel);
            counts.most_subscriptions = counts.most_subscriptions.max(session.subscriptions.len() as u64);
            counts.longest_queue = counts.longest_queue.max(waiting().count() as u64);
            counts.largest_queue = counts.largest_queue.max(waiting().map(counted_entry_bytes).sum());
        }
        let mut retained: Vec<_> = retained.into_values().collect();
        retained.sort_by(|one, other| one.topic().cmp(other.topic()));
        Ok(Self { sessions, retained, user_commands: Vec::new(), counts })
    }
}

/// An upper bound for the bytes that the store counts for a queue entry. The store rounds sizes to eleven significant
/// bits.
fn counted_entry_bytes(entry: &QueueEntry) -> u64 {
    let message = &entry.message;
    let body =
        message.topic().len() + message.properties().len() + message.payload().len() + 4 * entry.subscription_ids.len();
    let bytes = ENTRY_OVERHEAD_BYTES + body as u64;
    bytes + bytes / 1024 + 1
}

struct Converter<'r> {
    messages: HashMap<u64, Arc<Message>>,
    rules: &'r SessionRules,
    counts: Counts,
    /// How many more sequences may be skipped in sessions with only QoS 1 messages in flight.
    qos1_skip_budget: u64,
    /// How many more sequences may be skipped in sessions with QoS 2 messages in flight.
    qos2_skip_budget: u64,
}

impl Converter<'_> {
    /// The message with this ID in mosquitto's database, unless it has expired.
    fn unexpired_message(&self, number: u64) -> Option<Arc<Message>> {
        self.messages.get(&number).filter(|message| !message.is_expired(self.rules.now)).cloned()
    }

    /// Converts a session; `None` if it has expired.
    fn convert_session(&mut self, client: Client) -> Option<Session> {
        let Some((expiry, detached)) = self.expiry_and_disconnect_time(&client) else {
            self.counts.expired_sessions += 1;
            self.counts.expired_with_session += client.outgoing_messages.len() as u64;
            return None;
        };
        let Client { id, user, outgoing_messages: outgoing, subscriptions, .. } = client;
        let subscription =
            |(filter, options): (String, _)| Subscription { filter: filter.into(), options, replay: false };
        let mut session = Session {
            client_id: id.into(),
            user: user.filter(|_| self.rules.authenticates_users).map(Into::into),
            expiry_seconds: expiry,
            disconnected_at: detached,
            subscriptions: subscriptions.into_iter().map(subscription).collect(),
            entries: Vec::with_capacity(outgoing.len()),
            unreleased_packet_ids: Vec::new(),
            first_unsent_sequence: 1,
        };
        self.fill_queue(&mut session, &outgoing);
        Some(session)
    }

    /// Returns the session's expiry interval and the time of the client's disconnection, or `None` if the session has
    /// expired.
    fn expiry_and_disconnect_time(&self, client: &Client) -> Option<(u32, Wall)> {
        let max_expiry = self.rules.default_expiry_seconds.and_then(|span| u32::try_from(span).ok()).unwrap_or(NEVER);
        let expiry = client.expiry_seconds.min(max_expiry);
        let now = self.rules.now;
        if expiry == 0 {
            return None;
        }
        let ends = u64::try_from(client.expiry_time).unwrap_or(0).saturating_mul(1000);
        if expiry == NEVER || ends == 0 {
            return Some((expiry, now));
        }
        let detached = Wall(ends.saturating_sub(u64::from(expiry) * 1000)).min(now);
        (detached.plus_seconds(expiry.into()) > now).then_some((expiry, detached))
    }

    /// Fills the session's queue: first the messages in flight, keeping their packet identifiers, then the waiting
    /// ones.
    fn fill_queue(&mut self, session: &mut Session, outgoing: &[ClientMessage]) {
        let is_in_flight =
            |delivery: &&ClientMessage| delivery.qos > QoS::AtMostOnce && delivery.state != DeliveryState::Queued;
        let has_qos2 = outgoing.iter().filter(is_in_flight).any(|delivery| delivery.qos == QoS::ExactlyOnce);
        let mut next = 1;
        for delivery in outgoing.iter().filter(is_in_flight) {
            let received = delivery.state == DeliveryState::Released;
            let message = match self.unexpired_message(delivery.message_id) {
                Some(message) => message,
                // The message has expired or is missing, but only PUBREL remains to be sent, so an empty message will
                // do.
                None if received => Arc::new(Message::new("", &[], &[])),
                None => {
                    self.counts.expired_messages += 1;
                    continue;
                }
            };
            let sequence = self.choose_sequence(next, delivery, has_qos2);
            let sent = delivery.dup || matches!(delivery.state, DeliveryState::Sent | DeliveryState::Released);
            if sent {
                session.first_unsent_sequence = sequence + 1;
            }
            let count = match (received, sent) {
                (true, _) => &mut self.counts.to_release,
                (false, true) => &mut self.counts.in_flight,
                (false, false) => &mut self.counts.queued,
            };
            *count += 1;
            session.entries.push(queue_entry(delivery, sequence, message, received));
            next = sequence + 1;
        }
        for delivery in outgoing.iter().filter(|delivery| !is_in_flight(delivery)) {
            let Some(message) = self.unexpired_message(delivery.message_id) else {
                self.counts.expired_messages += 1;
                continue;
            };
            self.counts.queued += 1;
            session.entries.push(queue_entry(delivery, next, message, false));
            next += 1;
        }
    }

    /// Chooses the queue sequence for a message in flight. If possible, this is the first sequence from `next` on that
    /// maps to the message's old packet identifier; otherwise it is `next`.
    fn choose_sequence(&mut self, next: u64, delivery: &ClientMessage, has_qos2: bool) -> u64 {
        let gap = u64::from(delivery.packet_id) + PACKET_ID_COUNT - u64::from(packet_id(next));
        let gap = gap % PACKET_ID_COUNT;
        // `MAX_SEQUENCE_GAP` limits only the distance between two messages, so the first message may have any sequence.
        let gaps_left = if has_qos2 { &mut self.qos2_skip_budget } else { &mut self.qos1_skip_budget };
        let fits = delivery.packet_id != 0 && (next == 1 || gap <= MAX_SEQUENCE_GAP) && gap <= *gaps_left;
        if !fits {
            self.counts.renumbered += 1;
            self.counts.renumbered_qos2 += u64::from(delivery.qos == QoS::ExactlyOnce);
            return next;
        }
        *gaps_left -= gap;
        next + gap
    }

    /// Converts the retained messages with these database IDs. Returns them by topic.
    fn convert_retained(&mut self, numbers: &[u64]) -> HashMap<String, Arc<Message>> {
        let mut kept = HashMap::new();
        for &number in numbers {
            match self.unexpired_message(number) {
                Some(message) if !message.payload().is_empty() => {
                    drop(kept.insert(message.topic().to_owned(), as_retained(message)))
                }
                Some(_) => {}
                None => self.counts.expired_messages += 1,
            }
        }
        kept
    }

    /// Delivers a client's unreleased QoS 2 message to all subscribers and stores its packet identifier.
    fn deliver_unreleased_message(
        &mut self,
        source: &Arc<str>,
        delivery: &ClientMessage,
        sessions: &mut [Session],
        deliverer: &mut PendingQos2Deliverer,
        retained: &mut HashMap<String, Arc<Message>>,
    ) {
        if delivery.qos != QoS::ExactlyOnce || delivery.state != DeliveryState::AwaitsRelease || delivery.packet_id == 0
        {
            self.counts.unacknowledged += 1;
            return;
        }
        self.counts.from_clients += 1;
        if let Some(session) = deliverer.session_by_id.get(source).map(|&at| &mut sessions[at])
            && let Err(at) = session.unreleased_packet_ids.binary_search(&delivery.packet_id)
        {
            session.unreleased_packet_ids.insert(at, delivery.packet_id);
        }
        let Some(message) = self.unexpired_message(delivery.message_id) else {
            self.counts.expired_messages += 1;
            return;
        };
        self.counts.queued += deliverer.deliver(sessions, source, delivery, &message);
        if delivery.retain || message.retain {
            if message.payload().is_empty() {
                retained.remove(message.topic());
            } else {
                retained.insert(message.topic().to_owned(), as_retained(message));
            }
        }
    }
}

fn queue_entry(delivery: &ClientMessage, sequence: u64, message: Arc<Message>, received: bool) -> QueueEntry {
    let identifiers = delivery.subscription_id.into_iter().collect();
    QueueEntry {
        sequence,
        message_id: delivery.message_id,
        message,
        qos: delivery.qos,
        retain: delivery.retain,
        subscription_ids: identifiers,
        awaits_pubrel: received,
    }
}

fn as_retained(message: Arc<Message>) -> Arc<Message> {
    if message.retain {
        return message;
    }
    let mut marked = Message::clone(&message);
    marked.retain = true;
    Arc::new(marked)
}

/// Delivers clients' unreleased QoS 2 messages to the imported sessions, using the broker's router.
struct PendingQos2Deliverer {
    session_by_id: HashMap<Arc<str>, usize>,
    router: Router<()>,
    /// The number of queue entries created so far.
    delivery_count: u64,
}

impl PendingQos2Deliverer {
    fn new(sessions: &[Session]) -> Self {
        let by_id = sessions.iter().enumerate().map(|(at, session)| (Arc::clone(&session.client_id), at)).collect();
        let mut router = Router::new();
        for (at, session) in sessions.iter().enumerate() {
            for Subscription { filter, options, .. } in &session.subscriptions {
                if !topic::is_shared(filter) {
                    router.subscribe(filter, None, subscriber_id(at), &(), *options);
                }
            }
        }
        Self { session_by_id: by_id, router, delivery_count: 0 }
    }

    /// Adds a message to the queues of all subscribers with QoS 1 or 2. Returns the number of those queues.
    fn deliver(
        &mut self,
        sessions: &mut [Session],
        source: &Arc<str>,
        delivery: &ClientMessage,
        message: &Arc<Message>,
    ) -> u64 {
        let publisher = self.session_by_id.get(source).map_or(0, |&at| subscriber_id(at));
        let before = self.delivery_count;
        for receiver in self.router.plan(message.topic(), publisher).receivers {
            let session = usize::try_from(receiver.id - 1).ok().and_then(|at| sessions.get_mut(at));
            let Some(session) = session.filter(|_| receiver.qos > QoS::AtMostOnce) else { continue };
            session.entries.push(QueueEntry {
                sequence: session.entries.last().map_or(1, |last| last.sequence + 1),
                message_id: delivery.message_id,
                message: Arc::clone(message),
                qos: receiver.qos,
                retain: (delivery.retain || message.retain) && receiver.retain_as_published,
                subscription_ids: receiver.identifiers.as_slice().to_vec(),
                awaits_pubrel: false,
            });
            self.delivery_count += 1;
        }
        self.delivery_count - before
    }
}

/// The router's subscriber ID for the session with this index. ID 0 means no session.
fn subscriber_id(at: usize) -> u64 {
    at as u64 + 1
}

#[cfg(test)]
mod tests;
