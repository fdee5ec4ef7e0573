//! Sends streams to the MQTT clients that subscribe to `$stream/NAME`.
//!
//! Old and new messages take the same path, so none is missed at the transition. For a persistent session, one
//! operation queues a page and advances the stored position. A transient session's position is in memory.

use super::{scan, with_stream_properties};
use crate::Broker;
use crate::dead_letters::commit;
use crate::message::MessageView;
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::flush;
use crate::outbound::send_state::DeliveryOptions;
use crate::outbound::subscriber::Subscriber;
use crate::stream_catalog::{self, StreamId};
use nightjar_base::{SessionId, ShardId, Tick};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions, topic};
use nightjar_platform::task;
use nightjar_policy::Rights;
use nightjar_policy::internal::{Name, Resolver};
use nightjar_shard::internal::{Op, StoredEntry, StreamPosition};
use nightjar_shard::{Entry, bytes_in_queue};
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of stream subscriptions per connection. Each buffers a page.
pub(crate) const MAX_READERS: usize = 16;
/// A reader that waits for its socket or its queue polls at intervals that double within this range.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How often the position is stored while the reader only skips messages that do not match.
const SAVE_INTERVAL_MS: u64 = 5_000;

#[derive(Default)]
struct SharedState {
    /// The start position of each subscription. The `Arc`'s identity distinguishes a subscription from an earlier one
    /// with the same filter.
    starts: Mutex<BTreeMap<Arc<str>, Arc<StreamPosition>>>,
    wake: Notify,
}

/// The readers of one connection. Dropping this value stops them.
pub(crate) struct Readers {
    shared: Arc<SharedState>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Readers {
    /// Must be called on the connection's thread, so that a reader never runs while a packet is handled.
    pub(crate) fn spawn(broker: &Arc<Broker>, client: &Arc<ClientHandle>, subscriber: &Arc<Subscriber>) -> Box<Self> {
        let shared = Arc::<SharedState>::default();
        let (broker, client, subscriber) = (Arc::clone(broker), Arc::clone(client), Arc::clone(subscriber));
        let task = task::spawn_isolated(run(ReaderContext { broker, client, subscriber, shared: Arc::clone(&shared) }));
        Box::new(Self { shared, task })
    }

    /// Resumes the stream subscriptions of a session, if it has any.
    pub(crate) fn resume(
        broker: &Arc<Broker>,
        client: &Arc<ClientHandle>,
        subscriber: &Arc<Subscriber>,
    ) -> Option<Box<Self>> {
        let (shard, id) = subscriber.session?;
        let state = broker.store.lock(shard);
        let subscriptions = state.session(id)?.subscriptions();
        let starts: Vec<_> =
            subscriptions.filter_map(|(filter, state)| Some((Arc::clone(filter), state.stream_position()?))).collect();
        drop(state);
        let readers = (!starts.is_empty()).then(|| Self::spawn(broker, client, subscriber))?;
        starts.into_iter().for_each(|(filter, start)| readers.add(filter, start));
        Some(readers)
    }

    pub(crate) fn contains(&self, filter: &str) -> bool {
        self.shared.starts.lock().contains_key(filter)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.shared.starts.lock().len() >= MAX_READERS
    }

    pub(crate) fn add(&self, filter: Arc<str>, start: StreamPosition) {
        self.shared.starts.lock().insert(filter, Arc::new(start));
        self.wake();
    }

    pub(crate) fn remove(&self, filter: &str) {
        self.shared.starts.lock().remove(filter);
        self.wake();
    }

    pub(crate) fn wake(&self) {
        self.shared.wake.notify_one();
    }
}

struct ReaderContext {
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    subscriber: Arc<Subscriber>,
    shared: Arc<SharedState>,
}

/// The result of one step of a stream reader. The greatest result among a connection's readers decides how long their
/// task sleeps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// The reader has sent every message.
    CaughtUp,
    /// The reader waits for a condition that may send no wakeup, so it must poll.
    Blocked,
    Advanced,
}

async fn run(context: ReaderContext) {
    let mut readers = Vec::<Reader>::new();
    let mut pause = MIN_PAUSE;
    let mut recorded = context.broker.streams.on_recorded.subscribe();
    loop {
        recorded.mark_unchanged();
        readers.retain(|reader| reader.options(&context).is_some());
        for (filter, start) in context.shared.starts.lock().iter() {
            if readers.iter().all(|reader| reader.filter != *filter) {
                readers.extend(Reader::new(&context.broker, filter, start));
            }
        }
        let mut result = Step::CaughtUp;
        for reader in &mut readers {
            match reader.step(&context).await {
                Ok(step) => result = result.max(step),
                Err(error) => {
                    let client = escape(&context.client.client_id);
                    tracing::error!(%client, stream = reader.stream, error, "cannot send a stream");
                    return context.client.close(CloseReason::StoreFailed);
                }
            }
        }
        flush::flush();
        let woken = context.shared.wake.notified();
        match result {
            Step::Advanced => tokio::task::yield_now().await,
            Step::Blocked => {
                // New messages matter only to the readers that have caught up.
                let wants_messages = readers.iter().any(|reader| reader.buffer.is_empty());
                tokio::select! {
                    biased;
                    () = woken => pause = MIN_PAUSE,
                    _ = recorded.changed(), if wants_messages => {}
                    () = task::sleep(pause) => pause = MAX_PAUSE.min(2 * pause),
                }
                continue;
            }
            Step::CaughtUp => tokio::select! {
                biased;
                () = woken => {}
                _ = recorded.changed() => {}
            },
        }
        pause = MIN_PAUSE;
    }
}

/// One subscription to a stream.
struct Reader {
    /// The subscription's filter, with the prefix.
    filter: Arc<str>,
    start: Arc<StreamPosition>,
    stream: String,
    id: StreamId,
    /// The filter for the messages' topics.
    topics: String,
    /// The next offset to read. `None` until the start is resolved.
    next: Option<u64>,
    /// The messages before `next` that match the filter and were not sent yet.
    buffer: VecDeque<StoredEntry>,
    /// The number of trimmed messages to report with the next message.
    skipped: u64,
    /// The stored position of a persistent session, and when it was saved.
    saved: (StreamPosition, Tick),
}

impl Reader {
    fn new(broker: &Broker, filter: &Arc<str>, start: &Arc<StreamPosition>) -> Option<Self> {
        let name = Resolver { stream_prefix: true, ..Resolver::default() }.filter(filter).ok()?;
        let (stream, _) = name.stream()?;
        Some(Self {
            filter: Arc::clone(filter),
            start: Arc::clone(start),
            stream: stream.to_owned(),
            id: stream_catalog::id_of(broker, stream),
            topics: if name.topic().is_empty() { "#" } else { name.topic() }.to_owned(),
            next: None,
            buffer: VecDeque::new(),
            skipped: 0,
            saved: (**start, broker.clock.tick()),
        })
    }

    /// The subscription's options, or `None` if it has ended. Call it again after each wait.
    fn options(&self, context: &ReaderContext) -> Option<SubscriptionOptions> {
        let is_current =
            context.shared.starts.lock().get(&self.filter).is_some_and(|start| Arc::ptr_eq(start, &self.start));
        context.subscriber.filters().get(&self.filter).copied().filter(|_| is_current)
    }

    /// The offset of the next message to send.
    fn position(&self) -> Option<u64> {
        self.buffer.front().map(|entry| entry.sequence).or(self.next)
    }

    async fn step(&mut self, context: &ReaderContext) -> Result<Step, String> {
        let broker = &*context.broker;
        let Some(next) = self.next else { return self.resolve_start(context).await };
        let has_read = self.buffer.is_empty() && next < scan::offsets(broker, self.id).end;
        if has_read {
            self.fill_buffer(context, next).await?;
        }
        let Some(options) = self.options(context) else { return Ok(Step::Advanced) };
        let rights = context.subscriber.rights();
        if !self.buffer.is_empty() && !rights.may_read_stream(&self.stream) {
            return Ok(Step::Blocked);
        }
        let step = match context.subscriber.session {
            Some(session) => self.queue_page(broker, session, (options, &rights)).await,
            None => self.send(context, (options, &rights)),
        };
        Ok(if has_read { Step::Advanced } else { step })
    }

    /// Waits until the SUBACK is sent, and then resolves the subscription's start position to an offset.
    async fn resolve_start(&mut self, context: &ReaderContext) -> Result<Step, String> {
        let broker = &*context.broker;
        if context.subscriber.session.is_some() {
            broker.store.wait(broker.store.submitted()).await;
        }
        {
            let mut state = context.client.lock();
            if state.replays_at_barrier > 0 {
                return Ok(Step::Blocked);
            }
            if state.release_acks(broker.store.applied()) {
                context.client.schedule(&mut state);
            }
        }
        if !broker.cluster.read_barrier(self.id.0).await {
            return Ok(Step::Blocked);
        }
        self.next = Some(match self.saved.0 {
            // A restored backup can have a shorter stream than its reader has seen.
            StreamPosition::Offset(offset) => offset.min(scan::offsets(broker, self.id).end),
            StreamPosition::Time(time) => scan::seek(broker, self.id, time).await?,
        });
        Ok(Step::Advanced)
    }

    async fn fill_buffer(&mut self, context: &ReaderContext, next: u64) -> Result<(), String> {
        let broker = &*context.broker;
        let page = scan::read(broker, self.id, next, scan::PAGE_ENTRIES).await?;
        let first = page.first().map_or_else(|| scan::offsets(broker, self.id).start.max(next), |entry| entry.sequence);
        if first > next {
            let client = escape(&context.client.client_id);
            let skipped = first - next;
            tracing::warn!(%client, stream = self.stream, skipped, "a reader skips messages that the stream no longer has");
            broker.streams.skipped_messages.fetch_add(skipped, Ordering::Relaxed);
            self.skipped += skipped;
        }
        self.next = Some(page.last().map_or(first, |entry| entry.sequence + 1));
        self.buffer = page.into_iter().filter(|entry| topic::matches(&self.topics, entry.message.topic())).collect();
        Ok(())
    }

    /// Returns the next authorized message without removing it, and drops the denied messages before it. A message is
    /// authorized if a subscription to the filter, or to the message's topic, would have delivered it.
    fn peek(&mut self, rights: &Rights) -> Option<Arc<Message>> {
        let may_subscribe = |filter: &str| rights.granted_qos(&Name::routed(filter), QoS::ExactlyOnce).is_some();
        while let Some(entry) = self.buffer.front() {
            let topic = entry.message.topic();
            if rights.is_open() || (rights.receive(topic) && (may_subscribe(topic) || may_subscribe(&self.topics))) {
                return Some(Arc::new(with_stream_properties(entry, self.skipped)));
            }
            self.buffer.pop_front();
        }
        None
    }

    fn take(&mut self) -> Option<StoredEntry> {
        self.skipped = 0;
        self.buffer.pop_front()
    }

    /// Sends messages to a transient session, as far as its window and its socket allow.
    fn send(&mut self, context: &ReaderContext, (options, rights): (SubscriptionOptions, &Rights)) -> Step {
        let before = self.buffer.len();
        let now = context.broker.clock.now();
        let identifiers = options.identifier.as_slice();
        let delivery = DeliveryOptions { qos: options.qos, retain: false, identifiers, share: None };
        let mut state = context.client.lock();
        while !state.is_closed()
            && if options.qos == QoS::AtMostOnce {
                !state.is_slow()
            } else {
                state.has_room() && !state.has_transient_backlog()
            }
            && let Some(message) = self.peek(rights)
        {
            state.deliver(&MessageView::from_message(&message, now), &delivery, true);
            self.take();
        }
        if !state.outbox.is_empty() {
            context.client.schedule(&mut state);
        }
        match self.buffer.len() {
            0 if before == 0 => Step::CaughtUp,
            remaining if remaining == before => Step::Blocked,
            _ => Step::Advanced,
        }
    }

    /// Moves messages into the queue of a persistent session, which keeps half of its room for other subscriptions.
    async fn queue_page(
        &mut self,
        broker: &Broker,
        (shard, session): (ShardId, SessionId),
        (options, rights): (SubscriptionOptions, &Rights),
    ) -> Step {
        let read = |state: &nightjar_shard::Shard| {
            let session = state.session(session)?;
            let position = session.subscription(&self.filter)?.stream_position()?;
            Some((position, *session.limits(), session.queued(), session.queued_bytes()))
        };
        let Some((saved, limits, mut messages, mut bytes)) = read(&broker.store.lock(shard)) else {
            return Step::Blocked;
        };
        if saved != self.saved.0 {
            // The stored position is not the expected one: the last operation was dropped, or an earlier connection's
            // operation was applied first. Continue from the stored position.
            (self.saved.0, self.next, self.skipped) = (saved, None, 0);
            self.buffer.clear();
            return Step::Advanced;
        }
        let max_messages = (limits.messages / 2).clamp(1, scan::PAGE_ENTRIES as u64);
        let max_bytes = (limits.bytes / 2).min(scan::PAGE_BYTES as u64);
        // Wait until the session's queue holds at most half a page, so that each operation queues many messages.
        if !self.buffer.is_empty() && (messages > max_messages / 2 || bytes > max_bytes / 2) {
            return Step::Blocked;
        }
        let identifiers = options.identifier.map(|identifier| Arc::from([identifier]));
        let mut entries = Vec::new();
        while messages < max_messages
            && let Some(message) = self.peek(rights)
        {
            bytes +=
                bytes_in_queue(message.topic_bytes().len(), message.properties().len(), message.payload().len(), 1);
            if bytes > max_bytes && messages > 0 {
                break;
            }
            messages += 1;
            let qos = options.qos;
            let identifiers = identifiers.clone();
            let entry =
                Entry { sequence: 0, message, qos, retain: false, identifiers, share: None, pubrec_received: false };
            entries.extend(self.take().map(|stored| StoredEntry { entry, ..stored }));
        }
        let to = self.position().map_or(saved, StreamPosition::Offset);
        let now = broker.clock.tick();
        if to == saved && self.buffer.is_empty() {
            return Step::CaughtUp;
        }
        if entries.is_empty() && now.since(self.saved.1) < SAVE_INTERVAL_MS {
            return Step::Blocked;
        }
        self.saved = (to, now);
        let op = Op::QueueFromStream { session, filter: Arc::clone(&self.filter), from: Some(saved), to, entries };
        // After a failure, the next step finds the old position.
        match commit(broker, vec![(shard, op)]).await {
            Ok(()) => Step::Advanced,
            Err(_) => Step::Blocked,
        }
    }
}
