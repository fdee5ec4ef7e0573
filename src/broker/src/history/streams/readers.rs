//! Sends streams to the MQTT clients that subscribe to `$history/NAME` or `$stream/NAME`.
//!
//! Old and new messages take the same path, so none is missed at the transition. For a persistent session, one
//! operation queues a page and advances the stored position. A transient session's position is in memory.

use super::pages::{MAX_PAGE_BYTES, MAX_PAGE_ENTRIES, PageReader};
use super::{ARRIVAL_TIME_PROPERTY, arrival_time, scan, with_stream_properties};
use crate::Broker;
use crate::core::commit::commit;
use crate::core::consumer::read_queue_page;
use crate::core::deliver::backlog;
use crate::core::message::MessageView;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::flush;
use crate::core::outbound::send_state::{DeliveryOptions, DeniedEntry, SendState};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::request_error::RequestError;
use crate::history::edits::readers::{ReaderPermissions, Verdict, delivered_prefix, parse_subscription};
use crate::history::stream_catalog;
use crate::history::stream_catalog::watchers::StreamWatch;
use nightjar_base::{QueueId, SessionId, ShardId, Tick};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use nightjar_platform::task;
use nightjar_policy::Rights;
use nightjar_shard::{Entry, Op, Session, StoredEntry, StreamPosition, StreamRead, bytes_in_queue, share_message};
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of stream subscriptions per connection. Each subscription buffers a page of messages.
pub(crate) const MAX_READERS_PER_CONNECTION: usize = 16;
/// The shortest polling interval of a reader that waits for its socket or its queue. The interval doubles after each
/// attempt, up to `MAX_POLL_INTERVAL`.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a reader's position is stored while the reader only skips messages that do not match its filter, in
/// milliseconds.
const SAVE_INTERVAL_MS: u64 = 30_000;

#[derive(Default)]
struct SharedReaderState {
    /// The start position of each subscription. The `Arc`'s identity distinguishes a subscription from an earlier one
    /// with the same filter.
    start_positions: Mutex<BTreeMap<Arc<str>, Arc<StreamPosition>>>,
    task_wakeup: Arc<Notify>,
}

/// The stream readers of one connection. Dropping this value stops them.
pub(crate) struct ConnectionStreamReaders {
    shared_state: Arc<SharedReaderState>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for ConnectionStreamReaders {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ConnectionStreamReaders {
    /// Starts the task that runs a connection's stream readers. Call it on the connection's thread, so that a reader
    /// never runs while a packet is handled.
    pub(crate) fn spawn(broker: &Arc<Broker>, client: &Arc<ClientHandle>, subscriber: &Arc<Subscriber>) -> Box<Self> {
        let shared = Arc::<SharedReaderState>::default();
        client.lock().stop_at_denied_entries(Arc::clone(&shared.task_wakeup));
        let (broker, client, subscriber) = (Arc::clone(broker), Arc::clone(client), Arc::clone(subscriber));
        let task =
            task::spawn_isolated(run(ReaderContext { broker, client, subscriber, shared_state: Arc::clone(&shared) }));
        Box::new(Self { shared_state: shared, task })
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
        self.shared_state.start_positions.lock().contains_key(filter)
    }

    pub(crate) fn is_at_reader_limit(&self) -> bool {
        self.shared_state.start_positions.lock().len() >= MAX_READERS_PER_CONNECTION
    }

    pub(crate) fn add(&self, filter: Arc<str>, start: StreamPosition) {
        self.shared_state.start_positions.lock().insert(filter, Arc::new(start));
        self.wake_task();
    }

    pub(crate) fn remove(&self, filter: &str) {
        self.shared_state.start_positions.lock().remove(filter);
        self.wake_task();
    }

    pub(crate) fn wake_task(&self) {
        self.shared_state.task_wakeup.notify_one();
    }
}

struct ReaderContext {
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    subscriber: Arc<Subscriber>,
    shared_state: Arc<SharedReaderState>,
}

impl ReaderContext {
    /// Resumes a queue that has stopped at a denied message.
    fn resume_queue(&self, verdict: Verdict) {
        self.client.lock().release_denied_entry(verdict == Verdict::Skip);
        backlog::read_next_page(&self.broker, &self.client);
    }
}

/// The result of one step of a stream reader. The variants are ordered, and the greatest result among a connection's
/// readers decides how long their task sleeps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReaderStepResult {
    /// The reader has sent every message.
    CaughtUp,
    /// The reader waits for a condition that may send no wakeup, so it must poll.
    Blocked,
    Advanced,
}

async fn run(context: ReaderContext) {
    let mut readers = Vec::<StreamReader>::new();
    let mut pause = MIN_POLL_INTERVAL;
    loop {
        readers.retain(|reader| reader.subscription_options(&context).is_some());
        for (filter, start) in context.shared_state.start_positions.lock().iter() {
            if readers.iter().all(|reader| reader.subscription_filter != *filter) {
                readers.extend(StreamReader::new(&context, filter, start));
            }
        }
        let mut denied = context.client.lock().denied_entry();
        // The other subscriptions of a session use the same queue, and must not wait for this permission.
        if denied.take_if(|_| readers.len() != 1 || context.subscriber.filters().len() != 1).is_some() {
            context.resume_queue(Verdict::Skip);
        }
        let mut result = ReaderStepResult::CaughtUp;
        for reader in &mut readers {
            match reader.read_and_deliver_page(&context, denied.as_ref()).await {
                Ok(step) => result = result.max(step),
                Err(error) => {
                    let client = escape(&context.client.client_id);
                    tracing::error!(%client, stream = reader.stream_name, %error, "cannot send a stream");
                    return context.client.close(CloseReason::StoreFailed);
                }
            }
        }
        flush::flush();
        let woken = context.shared_state.task_wakeup.notified();
        match result {
            ReaderStepResult::Advanced => tokio::task::yield_now().await,
            ReaderStepResult::Blocked => {
                tokio::select! {
                    biased;
                    () = woken => pause = MIN_POLL_INTERVAL,
                    () = task::sleep(pause) => pause = MAX_POLL_INTERVAL.min(2 * pause),
                }
                continue;
            }
            ReaderStepResult::CaughtUp => tokio::select! {
                biased;
                () = woken => {}
                () = task::sleep(Duration::from_millis(SAVE_INTERVAL_MS)), if context.subscriber.session.is_some() => {}
            },
        }
        pause = MIN_POLL_INTERVAL;
    }
}

/// One subscription to a stream.
struct StreamReader {
    /// The subscription's filter, including its prefix.
    subscription_filter: Arc<str>,
    start: Arc<StreamPosition>,
    stream_name: String,
    id: QueueId,
    /// The filter for the messages' topics.
    topic_filter: Arc<str>,
    /// The levels that precede each delivered topic.
    topic_prefix: Option<Arc<str>>,
    watch: StreamWatch,
    pages: PageReader,
    /// The next offset to read. `None` until the subscription's start position is resolved to an offset.
    next_read_offset: Option<u64>,
    /// The messages that were read and match the filter, but were not sent yet.
    unsent_entries: VecDeque<StoredEntry>,
    /// The number of trimmed messages to report with the next message.
    skipped_message_count: u64,
    /// Loaded when the start position is resolved.
    permissions: ReaderPermissions,
    /// The sequence number of the last denied message in the session's queue that was found to be from this reader.
    verified_sequence: Option<u64>,
    /// The reader position that is stored in the persistent session, and the time at which it was stored.
    saved_position_and_time: (StreamPosition, Tick),
}

impl StreamReader {
    fn new(context: &ReaderContext, filter: &Arc<str>, start: &Arc<StreamPosition>) -> Option<Self> {
        let (broker, (stream_name, topic_filter)) = (&*context.broker, parse_subscription(filter)?);
        let (id, topic_filter) = (stream_catalog::id_of(broker, &stream_name), Arc::from(topic_filter));
        let wakeup = Arc::clone(&context.shared_state.task_wakeup);
        Some(Self {
            subscription_filter: Arc::clone(filter),
            start: Arc::clone(start),
            id,
            stream_name,
            watch: broker.stream_catalog.watchers.watch(id.1, Arc::clone(&topic_filter), wakeup),
            topic_filter,
            topic_prefix: delivered_prefix(filter),
            pages: PageReader::default(),
            next_read_offset: None,
            unsent_entries: VecDeque::new(),
            skipped_message_count: 0,
            permissions: ReaderPermissions::default(),
            verified_sequence: None,
            saved_position_and_time: (**start, broker.clock.tick()),
        })
    }

    /// Returns the subscription's options, or `None` if the subscription has ended. Call it again after each `await`.
    fn subscription_options(&self, context: &ReaderContext) -> Option<SubscriptionOptions> {
        let is_current = context
            .shared_state
            .start_positions
            .lock()
            .get(&self.subscription_filter)
            .is_some_and(|start| Arc::ptr_eq(start, &self.start));
        context.subscriber.filters().get(&self.subscription_filter).copied().filter(|_| is_current)
    }

    /// The offset of the next message to send.
    fn next_send_offset(&self) -> Option<u64> {
        self.unsent_entries.front().map(|entry| entry.sequence).or(self.next_read_offset)
    }

    /// Performs one step. `denied` is the message at which the session's queue has stopped.
    async fn read_and_deliver_page(
        &mut self,
        context: &ReaderContext,
        denied: Option<&DeniedEntry>,
    ) -> Result<ReaderStepResult, RequestError> {
        let broker = &*context.broker;
        let Some(next) = self.next_read_offset else { return self.resolve_start_offset(context).await };
        if let Some(denied) = denied {
            return self.judge_queued_message(context, denied).await;
        }
        // The message at which the reader waits may be in the unsent part of the queue. Reading on would end the wait.
        if self.permissions.is_waiting() && context.client.lock().has_qos1_or_2_backlog() {
            return Ok(ReaderStepResult::Blocked);
        }
        let reading = match self.unsent_entries.is_empty() {
            true => self.fill_buffer(context, next).await?,
            false => ReaderStepResult::CaughtUp,
        };
        let Some(options) = self.subscription_options(context) else { return Ok(ReaderStepResult::Advanced) };
        let rights = context.subscriber.rights();
        self.permissions.update(&rights);
        let unreadable = self.unsent_entries.front().filter(|_| !rights.may_read_stream(&self.stream_name));
        let step = match (unreadable, context.subscriber.session) {
            (Some(entry), _) => {
                self.permissions.wait_for_stream(entry.sequence, entry.message.topic());
                ReaderStepResult::Blocked
            }
            (None, Some(session)) => self.queue_for_persistent_session(broker, session, (options, &rights)).await,
            (None, None) => self.send_to_transient_session(context, (options, &rights)),
        };
        if self.next_send_offset().is_some_and(|offset| offset >= scan::stream_offset_range(broker, self.id).end) {
            self.permissions.record_caught_up();
        }
        if self.subscription_options(context).is_some() && self.permissions.save(broker).await.is_err() {
            return Ok(ReaderStepResult::Blocked);
        }
        if step == ReaderStepResult::Blocked && !self.unsent_entries.is_empty() && self.pages.should_give_way(broker) {
            self.next_read_offset = self.next_send_offset();
            self.drop_page();
            return Ok(step);
        }
        if self.unsent_entries.is_empty() {
            self.drop_page();
        }
        Ok(step.max(reading))
    }

    /// Whether this reader has queued the message. Its offset proves nothing, because any publisher can set that user
    /// property. The label and the arrival time of a queue entry are the broker's own.
    async fn has_queued(&self, context: &ReaderContext, denied: &DeniedEntry) -> Result<bool, RequestError> {
        let (broker, offset) = (&*context.broker, denied.stream_offset);
        let is_sent = self.next_send_offset().is_some_and(|next| offset < next);
        let Some(queue) = context.subscriber.session.filter(|_| is_sent) else { return Ok(false) };
        let (page, _) = read_queue_page(broker, queue, denied.sequence, 1).await?;
        let Some(entry) = page.first().filter(|entry| entry.sequence == denied.sequence) else { return Ok(false) };
        let arrived = arrival_time(entry);
        let time = arrived.to_date_time();
        let is_time = |property| matches!(property, Forwarded::User(ARRIVAL_TIME_PROPERTY, text) if text == time);
        if entry.share != self.topic_prefix || !forwarded_in(entry.message.properties()).any(is_time) {
            return Ok(false);
        }
        // A subscription to `$stream/` has no label, so the stream must confirm the message, unless it has trimmed it.
        Ok(self.topic_prefix.is_some()
            || scan::arrival_time_at_offset(broker, self.id, offset).await? == Some(arrived)
            || offset < scan::stream_offset_range(broker, self.id).start)
    }

    /// Decides whether the session's queue waits at a message for which the reader has lost its permission.
    async fn judge_queued_message(
        &mut self,
        context: &ReaderContext,
        denied: &DeniedEntry,
    ) -> Result<ReaderStepResult, RequestError> {
        if self.verified_sequence != Some(denied.sequence) && self.has_queued(context, denied).await? {
            self.verified_sequence = Some(denied.sequence);
        }
        let (broker, rights) = (&*context.broker, context.subscriber.rights());
        self.permissions.update(&rights);
        let verdict = if self.verified_sequence != Some(denied.sequence) {
            Verdict::Skip
        } else if rights.may_read_stream(&self.stream_name) {
            self.permissions.judge(broker, &rights, denied.stream_offset, &denied.topic)
        } else {
            self.permissions.wait_for_stream(denied.stream_offset, &denied.topic);
            Verdict::Wait
        };
        if self.permissions.save(broker).await.is_err() || verdict == Verdict::Wait {
            return Ok(ReaderStepResult::Blocked);
        }
        context.resume_queue(verdict);
        Ok(ReaderStepResult::Advanced)
    }

    /// Waits until the SUBACK is sent, and then resolves the subscription's start position to an offset.
    async fn resolve_start_offset(&mut self, context: &ReaderContext) -> Result<ReaderStepResult, RequestError> {
        let broker = &*context.broker;
        if context.subscriber.session.is_some() {
            #[expect(clippy::disallowed_methods, reason = "fencing closes the connection")]
            broker.store.wait(broker.store.submitted()).await;
        }
        {
            let mut state = context.client.lock();
            if state.replays_at_barrier > 0 {
                return Ok(ReaderStepResult::Blocked);
            }
            if state.release_acks(broker.store.applied()) {
                context.client.schedule_flush(&mut state);
            }
        }
        if !broker.cluster.read_barrier(self.id.0).await {
            return Ok(ReaderStepResult::Blocked);
        }
        let (owner, is_persistent) =
            ((&*context.client.client_id, &*self.subscription_filter), context.subscriber.session.is_some());
        self.permissions = ReaderPermissions::load(broker, owner, &self.topic_filter, is_persistent);
        self.permissions.update(&context.subscriber.rights());
        self.next_read_offset = Some(match self.saved_position_and_time.0 {
            // A restored backup can have a shorter stream than its reader has seen.
            StreamPosition::Offset(offset) => offset.min(scan::stream_offset_range(broker, self.id).end),
            StreamPosition::Time(time) => scan::find_offset_by_time(broker, self.id, time).await?,
        });
        Ok(ReaderStepResult::Advanced)
    }

    /// Reads the next page, if the stream has one and the client has room for messages.
    async fn fill_buffer(&mut self, context: &ReaderContext, next: u64) -> Result<ReaderStepResult, RequestError> {
        let broker = &*context.broker;
        // A client without room must not hold a page, nor be woken for each message.
        if !self.has_room(context) {
            return Ok(ReaderStepResult::Blocked);
        }
        let unmatched = self.watch.take_unmatched_offsets();
        let next = if unmatched.contains(&next) { unmatched.end } else { next };
        self.next_read_offset = Some(next);
        let offsets = next..scan::stream_offset_range(broker, self.id).end;
        if offsets.is_empty() {
            return Ok(ReaderStepResult::CaughtUp);
        }
        let selection = StreamRead::new(self.id.1, Arc::clone(&self.topic_filter), offsets);
        let Some((progress, page)) = self.pages.read(broker, self.id, selection).await? else {
            return Ok(ReaderStepResult::Blocked);
        };
        if let skipped @ 1.. = progress.trimmed {
            let client = escape(&context.client.client_id);
            tracing::warn!(%client, stream = self.stream_name, skipped, "a reader skips messages that the stream no longer has");
            broker.stream_catalog.skipped_messages.fetch_add(skipped, Ordering::Relaxed);
            self.skipped_message_count += skipped;
        }
        (self.next_read_offset, self.unsent_entries) = (Some(progress.offsets.start), page.into());
        // A match after this page wakes the reader. A filter that has passed a busy stream's end therefore stops reading.
        Ok(if progress.offsets.is_empty() { ReaderStepResult::CaughtUp } else { ReaderStepResult::Advanced })
    }

    fn has_room(&self, context: &ReaderContext) -> bool {
        match (context.subscriber.session, self.subscription_options(context)) {
            (Some((shard, id)), _) => context.broker.store.lock(shard).session(id).is_some_and(has_room_in_queue),
            (None, options) => options.is_some_and(|options| has_room_to_send(&context.client.lock(), options.qos)),
        }
    }

    fn drop_page(&mut self) {
        self.unsent_entries = VecDeque::new();
        self.pages.release();
    }

    /// Returns the next authorized message without removing it, and drops the denied messages before it. Returns `None`
    /// at a message for which the reader has lost its permission, until the grace period has ended.
    fn peek_authorized_message(&mut self, broker: &Broker, rights: &Rights) -> Option<Arc<Message>> {
        while let Some(entry) = self.unsent_entries.front() {
            match self.permissions.judge(broker, rights, entry.sequence, entry.message.topic()) {
                Verdict::Deliver => {
                    let skipped = self.skipped_message_count + self.permissions.unreported_gap();
                    return Some(share_message(Arc::new(with_stream_properties(entry, skipped))));
                }
                Verdict::Skip => self.unsent_entries.pop_front(),
                Verdict::Wait => return None,
            };
        }
        None
    }

    fn pop_next_entry(&mut self) -> Option<StoredEntry> {
        self.skipped_message_count = 0;
        self.permissions.record_gap_reported();
        self.unsent_entries.pop_front()
    }

    /// Sends messages to a transient session, as far as its window and its socket allow.
    fn send_to_transient_session(
        &mut self,
        context: &ReaderContext,
        (options, rights): (SubscriptionOptions, &Rights),
    ) -> ReaderStepResult {
        let before = self.unsent_entries.len();
        let now = context.broker.clock.now();
        let (identifiers, topic_prefix) = (options.identifier.as_slice(), self.topic_prefix.clone());
        let delivery = DeliveryOptions {
            qos: options.qos,
            retain: false,
            subscription_ids: identifiers,
            share: None,
            topic_prefix: topic_prefix.as_ref(),
        };
        let mut state = context.client.lock();
        while !state.is_closed()
            && has_room_to_send(&state, options.qos)
            && let Some(message) = self.peek_authorized_message(&context.broker, rights)
        {
            state.deliver_live_message(&MessageView::from_message(&message, now), &delivery, true);
            self.pop_next_entry();
        }
        if !state.outbox.is_empty() {
            context.client.schedule_flush(&mut state);
        }
        match self.unsent_entries.len() {
            0 if before == 0 => ReaderStepResult::CaughtUp,
            remaining if remaining == before => ReaderStepResult::Blocked,
            _ => ReaderStepResult::Advanced,
        }
    }

    /// Moves stream messages into the queue of a persistent session.
    async fn queue_for_persistent_session(
        &mut self,
        broker: &Broker,
        (shard, session): (ShardId, SessionId),
        (options, rights): (SubscriptionOptions, &Rights),
    ) -> ReaderStepResult {
        let read = |state: &nightjar_shard::Shard| {
            let session = state.session(session)?;
            let position = session.subscription(&self.subscription_filter)?.stream_position()?;
            Some((position, queue_share(session), has_room_in_queue(session), session.queued(), session.queued_bytes()))
        };
        let Some((saved, (max_messages, max_bytes), has_room, mut messages, mut bytes)) =
            read(&broker.store.lock(shard))
        else {
            return ReaderStepResult::Blocked;
        };
        if saved != self.saved_position_and_time.0 {
            // The stored position is not the expected one: the last operation was dropped, or an earlier connection's
            // operation was applied first. Continue from the stored position.
            (self.saved_position_and_time.0, self.next_read_offset, self.skipped_message_count) = (saved, None, 0);
            self.unsent_entries.clear();
            return ReaderStepResult::Advanced;
        }
        if !self.unsent_entries.is_empty() && !has_room {
            return ReaderStepResult::Blocked;
        }
        let identifiers = options.identifier.map(|identifier| Arc::from([identifier]));
        let mut entries = Vec::new();
        while messages < max_messages
            && let Some(message) = self.peek_authorized_message(broker, rights)
        {
            bytes +=
                bytes_in_queue(message.topic_bytes().len(), message.properties().len(), message.payload().len(), 1);
            if bytes > max_bytes && messages > 0 {
                break;
            }
            messages += 1;
            let qos = options.qos;
            let (identifiers, share) = (identifiers.clone(), self.topic_prefix.clone());
            let entry = Entry { sequence: 0, message, qos, retain: false, identifiers, share, pubrec_received: false };
            entries.extend(self.pop_next_entry().map(|stored| StoredEntry { entry, ..stored }));
        }
        let to = self.next_send_offset().map_or(saved, StreamPosition::Offset);
        let now = broker.clock.tick();
        if entries.is_empty() && (to == saved || now.since(self.saved_position_and_time.1) < SAVE_INTERVAL_MS) {
            return if self.unsent_entries.is_empty() { ReaderStepResult::CaughtUp } else { ReaderStepResult::Blocked };
        }
        self.saved_position_and_time = (to, now);
        let op = Op::QueueFromStream {
            session,
            filter: Arc::clone(&self.subscription_filter),
            from: Some(saved),
            to,
            entries,
        };
        // If the commit fails, the next step continues from the old stored position.
        match commit(broker, vec![(shard, op)]).await {
            Ok(()) => ReaderStepResult::Advanced,
            Err(_) => ReaderStepResult::Blocked,
        }
    }
}

fn has_room_to_send(state: &SendState, qos: QoS) -> bool {
    match qos {
        QoS::AtMostOnce => !state.is_slow_reader(),
        _ => state.has_send_window_room() && !state.has_transient_backlog(),
    }
}

/// The messages and bytes to which streams fill a session's queue. Half of its capacity is left for other subscriptions.
fn queue_share(session: &Session) -> (u64, u64) {
    let limits = session.limits();
    ((limits.messages / 2).clamp(1, MAX_PAGE_ENTRIES as u64), (limits.bytes / 2).min(MAX_PAGE_BYTES as u64))
}

/// Whether a session's queue holds at most half of its share, so that one operation can queue many messages.
fn has_room_in_queue(session: &Session) -> bool {
    let (messages, bytes) = queue_share(session);
    session.queued() <= messages / 2 && session.queued_bytes() <= bytes / 2
}
