//! Reads stored queues for code in this process, such as sinks. Each message comes with its sequence number and arrival
//! time.

use crate::bridging::catch_up::PACE_INTERVAL;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::flush;
use crate::core::outbound::send_state::SendState;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::request_error::RequestError;
use crate::core::stats;
use crate::{Broker, Handle};
use nightjar_base::{Overflow, QueueId, SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::task;
use nightjar_shard::{Op, Reason, Session, Shard, StoredEntry};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

pub(crate) const MAX_PAGE_ENTRIES: usize = 1_024;
const MAX_PAGE_BYTES: usize = 1 << 20;
const MAX_PEEKED_ENTRIES: usize = 128;

/// The position in a queue at which a read begins.
#[derive(Clone, Copy, Debug)]
pub enum Start {
    /// Begins at the first message with at least this sequence number.
    Sequence(u64),
    /// Begins at the first message that arrived at or after this time. The search assumes that arrival times increase,
    /// which is not true after a replay or a clock correction.
    Time(Wall),
}

/// Reads up to `limit` messages of any queue. Also returns the sequence number from which to continue.
pub(crate) async fn read_queue_page(
    broker: &Broker,
    queue: QueueId,
    from: u64,
    limit: usize,
) -> Result<(Vec<StoredEntry>, u64), RequestError> {
    let read = broker.store.read_in_task(queue.0, move |shard, tables| {
        let mut page: Vec<StoredEntry> = Vec::new();
        let first = shard.session(queue.1).and_then(|session| session.entries_from(from).next()).unwrap_or(from);
        let end = shard.read_stored(tables, queue.1, first, limit.min(MAX_PAGE_ENTRIES), MAX_PAGE_BYTES, &mut page)?;
        page.retain(|entry| !entry.pubrec_received);
        Ok((page, end))
    });
    read.await.map_err(|error| RequestError::Unreadable(format!("cannot read queued messages: {error}")))
}

/// One page of a queue's messages.
pub struct QueuePage {
    /// The messages on this page.
    pub entries: Vec<StoredEntry>,
    /// The sequence number of the first message after this page, if there is one.
    pub next: Option<u64>,
    /// The number of messages in the whole queue.
    pub total: u64,
}

/// The queue that an operator has named. A shared subscription precedes a client with the same name.
pub(crate) fn queue_by_name<'a>(shard: &'a Shard, name: &str) -> Option<&'a Session> {
    shard.group(name).or_else(|| shard.session_by_client(name))
}

/// Asks an event-loop thread to attach a consumer to its session.
pub struct ConsumerRequest {
    pub(crate) client_id: String,
    /// How many messages at the head of the queue count as in flight.
    pub(crate) window: u16,
    /// Closes when the consumer is dropped, or no longer waits for the reply.
    pub(crate) owner: watch::Sender<()>,
    pub(crate) reply: oneshot::Sender<Result<AttachedClient, String>>,
}

type AttachedClient = (Arc<ClientHandle>, Arc<Subscriber>);

/// Owns the session of a sink, and consumes its queue. Dropping the consumer detaches the session.
pub struct Consumer {
    pub(crate) broker: Arc<Broker>,
    subscriber: Arc<Subscriber>,
    client: Arc<ClientHandle>,
    pub(crate) queue: QueueId,
    first_unread_sequence: u64,
    owner: watch::Receiver<()>,
}

impl Consumer {
    /// Takes over the session `client_id`. `adopt` must pass the request to an event-loop thread, together with the
    /// listener that has the consumer's identity and limits.
    ///
    /// # Errors
    /// When the broker refuses the session, for example because this node has no quorum.
    pub async fn open(
        handle: &Handle,
        client_id: &str,
        window: u16,
        adopt: impl FnOnce(ConsumerRequest),
    ) -> Result<Self, String> {
        let ((sender, owner), (reply, attached)) = (watch::channel(()), oneshot::channel());
        adopt(ConsumerRequest { client_id: client_id.to_owned(), window, owner: sender, reply });
        let (client, subscriber) = attached.await.map_err(|_| "the broker is busy or stopping")??;
        let queue = subscriber.session.ok_or("the session is not persistent")?;
        let broker = Arc::clone(&handle.broker);
        // These QoS 2 messages were delivered while the session belonged to a bridge to an MQTT broker.
        let delivered = broker.store.lock(queue.0).session(queue.1).map(|session| session.received().collect());
        let consumer = Self { broker, subscriber, client, queue, first_unread_sequence: 0, owner };
        consumer.acknowledge(delivered.unwrap_or_default());
        Ok(consumer)
    }

    /// Detaches the session, and waits until the broker has done so.
    pub async fn close(self) {
        drop(self.owner);
        self.client.wait_closed().await;
    }

    fn check_attached(state: &SendState) -> Result<(), String> {
        let is_closed = state.is_closed() || state.close_reason.is_some();
        if is_closed { Err("the local broker has closed the bridge's connection".to_owned()) } else { Ok(()) }
    }

    /// The session's ID.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.queue.1
    }

    /// The sequence number at which the next read begins.
    #[must_use]
    pub fn first_unread(&self) -> u64 {
        self.first_unread_sequence
    }

    /// Makes the next read begin at a message that was read, but that the consumer has no room for.
    pub fn rewind(&mut self, sequence: u64) {
        self.first_unread_sequence = self.first_unread_sequence.min(sequence);
    }

    fn has_unread(&self) -> bool {
        self.broker
            .store
            .lock(self.queue.0)
            .session(self.queue.1)
            .is_some_and(|session| session.next_sequence() > self.first_unread_sequence)
    }

    /// Waits until [`Self::read`] or [`Self::read_unqueued`] may have messages. The caller must also poll periodically,
    /// because there is no wakeup when this node regains its lease.
    pub async fn ready(&self) {
        let policy = self.subscriber.bridge_queue_policy_or_default();
        if policy.has_unqueued() {
            return;
        }
        if !(self.broker.cluster.may_acknowledge() && self.has_unread()) {
            policy.on_queued.notified().await;
        } else if self.client.lock().pace_allowance() == 0 {
            task::sleep(PACE_INTERVAL).await;
        }
    }

    /// Returns up to `limit` unread messages, without waiting for new ones. Expired and denied messages are skipped.
    ///
    /// # Errors
    /// When the consumer has lost the session, or the queue cannot be read.
    pub async fn read(&mut self, limit: usize) -> Result<Vec<StoredEntry>, String> {
        Self::check_attached(&self.client.lock())?;
        let limit = limit.min(self.client.lock().pace_allowance());
        if limit == 0 || !self.broker.cluster.may_acknowledge() {
            return Ok(Vec::new());
        }
        let (mut page, end) = read_queue_page(&self.broker, self.queue, self.first_unread_sequence, limit)
            .await
            .map_err(|error| error.to_string())?;
        let undeliverable = self.take_undeliverable(&mut page)?;
        if !undeliverable.is_empty() {
            // Store these messages as dead letters first, so that the sink's recorded progress cannot skip them.
            Handle::new(Arc::clone(&self.broker))
                .history()
                .set_aside(&self.subscriber.client_id, undeliverable)
                .await
                .map_err(|error| error.to_string())?;
        }
        self.first_unread_sequence = end;
        Ok(page)
    }

    /// Returns up to `limit` QoS 0 messages that have bypassed the queue, each with its retain flag.
    #[must_use]
    pub fn read_unqueued(&self, limit: usize) -> Vec<(Arc<Message>, bool)> {
        let policy = self.subscriber.bridge_queue_policy_or_default();
        let messages: Vec<_> = std::iter::from_fn(|| policy.pop_unqueued()).take(limit).collect();
        count_as_sent(&mut self.client.lock(), messages.iter().map(|(message, _)| &**message));
        messages
    }

    /// Removes the expired and denied messages from a page and returns them. Counts the remaining messages as sent.
    fn take_undeliverable(&self, page: &mut Vec<StoredEntry>) -> Result<Vec<(StoredEntry, Reason, String)>, String> {
        let mut state = self.client.lock();
        Self::check_attached(&state)?;
        let now = self.broker.clock.now();
        let mut undeliverable = Vec::new();
        page.retain(|entry| {
            let skip_reason = state.undeliverable_reason(
                entry,
                false,
                self.broker.trusted_time.now_for_expiry(entry.message.expires, now),
            );
            undeliverable.extend(skip_reason.map(|reason| (entry.clone(), reason, String::new())));
            skip_reason.is_none()
        });
        state.catch_up.iter().for_each(|catch_up| catch_up.record_sent(page.len() as u64));
        count_as_sent(&mut state, page.iter().map(|entry| &*entry.message));
        Ok(undeliverable)
    }

    /// Removes delivered messages from the queue. They are read again if the process dies before the removal is
    /// durable.
    pub fn acknowledge(&self, sequences: Vec<u64>) {
        if !sequences.is_empty() {
            self.remove(vec![(self.queue.0, Op::RemoveEntries { session: self.queue.1, sequences })]);
        }
    }

    pub(crate) fn remove(&self, mut ops: Vec<(ShardId, Op)>) {
        let (shard, session) = self.queue;
        let store = &self.broker.store;
        let refuses = store.lock(shard).session(session).is_some_and(|queue| queue.limits().policy == Overflow::Refuse);
        // Until the removal is applied, the messages take up room in the queue.
        if refuses || self.has_unread() || self.broker.limits.load().may_refuse_messages() {
            store.submit_unsynced(&mut ops);
        } else {
            store.submit_deferred(&mut ops);
        }
        flush::flush();
    }
}

fn count_as_sent<'a>(state: &mut SendState, messages: impl ExactSizeIterator<Item = &'a Message>) {
    state.sent_publishes += messages.len() as u64;
    stats::add(|stats| &stats.publish_sent, messages.len() as u64);
    stats::add(|stats| &stats.publish_bytes_sent, messages.map(|message| message.payload().len() as u64).sum());
}

impl Handle {
    pub(crate) fn queue_id(&self, name: &str) -> Option<QueueId> {
        let shard = self.broker.store.shard_of(name);
        queue_by_name(&self.broker.store.lock(shard), name).map(|queue| (shard, queue.id()))
    }

    /// Reads up to `limit` messages of a client or shared subscription without consuming them. It may wait for the disk.
    ///
    /// # Errors
    /// When the queue cannot be read.
    pub fn browse(&self, name: &str, start: Start, limit: usize) -> Result<Vec<StoredEntry>, String> {
        let from = match start {
            Start::Sequence(sequence) => sequence,
            Start::Time(time) => self.find_sequence_by_time(name, time)?,
        };
        let read = self.broker.store.read(self.broker.store.shard_of(name), |shard, tables| {
            let mut page: Vec<StoredEntry> = Vec::new();
            if let Some(queue) = queue_by_name(shard, name)
                && let Some(first) = queue.entries_from(from).next()
            {
                shard.read_stored(tables, queue.id(), first, limit, MAX_PAGE_BYTES, &mut page)?;
            }
            page.retain(|entry| !entry.pubrec_received);
            Ok(page)
        });
        read.map_err(|error| format!("cannot read queued messages: {error}"))
    }

    /// Like [`Self::browse`], without blocking the thread. Returns `None` if there is no such queue.
    ///
    /// # Errors
    /// When the queue cannot be read.
    pub async fn queue_page(&self, name: &str, from: u64, limit: usize) -> Result<Option<QueuePage>, RequestError> {
        let Some(queue) = self.queue_id(name) else { return Ok(None) };
        let (entries, end) = read_queue_page(&self.broker, queue, from, limit).await?;
        let shard = self.broker.store.lock(queue.0);
        Ok(shard.session(queue.1).map(|queue| QueuePage {
            entries,
            next: queue.entries_from(end).next(),
            total: queue.queued(),
        }))
    }

    /// Reads a page of a session's queue without consuming it, and omits denied and expired messages. Also returns the
    /// sequence after the page. Returns `None` if nothing more can be read.
    #[must_use]
    pub fn peek(&self, client_id: &str, from: u64) -> Option<(Vec<StoredEntry>, u64)> {
        let (shard, session) = self.queue_id(client_id).filter(|_| self.broker.cluster.may_acknowledge())?;
        let subscriber = self.broker.routes.subscriber(shard, session)?;
        let mut page = self.browse(client_id, Start::Sequence(from), MAX_PEEKED_ENTRIES).ok()?;
        let end = page.last()?.sequence + 1;
        let now = self.broker.clock.now();
        page.retain(|entry| subscriber.may_receive(entry.message.topic()) && !entry.message.is_expired(now));
        Some((page, end))
    }

    fn find_sequence_by_time(&self, name: &str, time: Wall) -> Result<u64, String> {
        let (mut low, mut high) = (0, u64::MAX);
        while low < high {
            let middle = u64::midpoint(low, high);
            match self.browse(name, Start::Sequence(middle), 1)?.pop() {
                Some(entry) if entry.arrived.is_none_or(|arrived| arrived.wall() < time) => low = entry.sequence + 1,
                _ => high = middle,
            }
        }
        Ok(low)
    }
}
