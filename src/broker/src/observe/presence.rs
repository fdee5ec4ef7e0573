//! Publishes whether each client is connected, if `sys.presence` is set. `$SYS/broker/connection/client/ID/state`
//! retains `1` or `0`, and `…/details` retains the time and the reason.
//!
//! The values are derived from the client's current location rather than from events, and are checked again after a
//! short delay. They therefore converge after a takeover, a node failure, or reordered messages from different nodes.
//! Both topics are ordinary retained messages: durable, replicated, and subject to the access rules. They are counted
//! separately, because the limits on retained messages apply only to the messages of clients.

use crate::Broker;
use crate::core::disconnect::DisconnectCause;
use crate::core::limits::overload;
use crate::core::names::is_assigned_client_id;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::flush;
use crate::core::publish::internal::InternalPublishOptions;
use crate::core::publish::{Origin, internal};
use crate::core::retained;
use crate::core::time::timestamp::Time;
use crate::observe::ObserveHandle;
use crate::observe::sys_topics::{PRESENCE_TOPIC_PREFIX, is_presence_topic};
use nightjar_base::{ClientId, Tick, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::clock::Clock;
use nightjar_policy::is_bridge;
use nightjar_shard::{Op, RetainedMessage};
use parking_lot::{Condvar, Mutex};
use serde_json::json;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const STATE_TOPIC_SUFFIX: &str = "/state";
const DETAILS_TOPIC_SUFFIX: &str = "/details";
pub(crate) const PRESENCE_TOPIC_FILTER: &str = "$SYS/broker/connection/client/#";

/// The delay before a client's published presence state is checked. Every node has applied the state by then.
const CHECK_DELAY_MS: u64 = 3_000;
/// How often all presence topics are compared with the actual connections, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 300_000;
/// How often the presence topics are recounted while the retained messages approach their limit. Recounting is needed
/// because other nodes add presence topics too.
const RECOUNT_INTERVAL_MS: u64 = 5_000;
/// How long a recount waits for the store before it is skipped.
const RECOUNT_TIMEOUT_MS: u64 = 1_000;
/// The maximum number of pending changes. Further changes are dropped, and the next sweep repairs their topics.
const MAX_PENDING_CHANGES: usize = 1 << 18;
/// The maximum number of offline clients that have presence topics. Single-use client IDs must not fill the store.
const MAX_OFFLINE_CLIENTS: u64 = 100_000;
/// The memory watermark is divided by this value to limit the number of offline clients that keep their presence
/// topics. The value is about ten times the memory that one client's topics use.
const WATERMARK_BYTES_PER_RECORD: u64 = 16 << 10;
/// How long the topics of an offline client are kept.
const OFFLINE_RETENTION_SECONDS: u64 = 30 * 86_400;
/// The number of topics that are read at a time.
const TOPICS_PER_READ: usize = 1_024;
/// How long the presence thread pauses while the store is congested.
const STORE_CONGESTION_PAUSE: Duration = Duration::from_millis(5);
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that is published when no node observed the end of a connection.
const NODE_FAILURE_REASON: &str = "the broker or node failed";

/// A possible change of a client's presence.
struct PresenceChange {
    client_id: ClientId,
    cause: ChangeCause,
}

enum ChangeCause {
    /// The client has connected to this node.
    Connected,
    /// The client's connection to this node has ended.
    Disconnected { at: Wall, reason: String },
    /// The published state may be outdated, for example because a node has failed.
    Check,
}

#[derive(Default)]
struct WorkQueue {
    immediate_changes: VecDeque<PresenceChange>,
    /// The clients to check later, ordered by due time.
    delayed_checks: VecDeque<(Tick, ClientId)>,
    next_sweep_at: Tick,
    next_recount_at: Tick,
    stopped: bool,
}

/// The work queue of the presence thread.
#[derive(Default)]
pub(crate) struct Presence {
    is_on: AtomicBool,
    work_queue: Mutex<WorkQueue>,
    work_available: Condvar,
    /// The number of offline clients that have topics, as far as this node knows.
    offline_client_count: AtomicUsize,
}

/// The next task of the presence thread.
enum PresenceTask {
    Update(PresenceChange),
    Sweep,
    Count,
}

/// Where a client is connected.
enum ClientLocation {
    ThisNode(Wall),
    OtherNode,
    Offline,
}

impl Presence {
    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    fn push_change(&self, client_id: ClientId, cause: ChangeCause) {
        self.push_bounded(|work| &mut work.immediate_changes, PresenceChange { client_id, cause });
    }

    fn push_bounded<T>(&self, select_queue: fn(&mut WorkQueue) -> &mut VecDeque<T>, item: T) {
        let mut work = self.work_queue.lock();
        let queue = select_queue(&mut work);
        if queue.len() < MAX_PENDING_CHANGES {
            queue.push_back(item);
        }
        drop(work);
        self.work_available.notify_one();
    }

    /// Queues an update for a client that has connected.
    pub(crate) fn on_connected(&self, client: &ClientHandle) {
        if self.is_on() && has_presence_topics(client) {
            self.push_change(Arc::clone(&client.client_id), ChangeCause::Connected);
        }
    }

    /// Queues an update for a closed connection. Call it after the connection's last operations are submitted.
    pub(crate) fn on_disconnected(&self, client: &ClientHandle, end: &DisconnectCause, clock: &Clock) {
        if !self.is_on() || !has_presence_topics(client) {
            return;
        }
        let client_id = Arc::clone(&client.client_id);
        if matches!(end, DisconnectCause::ClosedByBroker(CloseReason::TakenOver)) {
            // The new connection publishes its own state. If its CONNECT fails, the delayed check corrects the topics.
            return self.schedule_delayed_check(&client_id, clock);
        }
        self.push_change(client_id, ChangeCause::Disconnected { at: clock.now(), reason: end.describe() });
    }

    /// Schedules a delayed check of a client's topics.
    pub(crate) fn schedule_delayed_check(&self, client_id: &ClientId, clock: &Clock) {
        if self.is_on() {
            let due = clock.tick().plus_millis(CHECK_DELAY_MS);
            self.push_bounded(|work| &mut work.delayed_checks, (due, Arc::clone(client_id)));
        }
    }

    /// Waits for the next task. Returns `None` when the broker has stopped.
    fn wait_for_task(&self, clock: &Clock) -> Option<PresenceTask> {
        let mut work = self.work_queue.lock();
        loop {
            let now = clock.tick();
            if let Some(change) = work.immediate_changes.pop_front() {
                return Some(PresenceTask::Update(change));
            }
            if work.stopped {
                return None;
            }
            if work.delayed_checks.front().is_some_and(|(due, _)| *due <= now) {
                let (_, client_id) = work.delayed_checks.pop_front()?;
                return Some(PresenceTask::Update(PresenceChange { client_id, cause: ChangeCause::Check }));
            }
            if work.next_sweep_at <= now {
                work.next_sweep_at = now.plus_millis(SWEEP_INTERVAL_MS);
                return Some(PresenceTask::Sweep);
            }
            if work.next_recount_at <= now {
                work.next_recount_at = now.plus_millis(RECOUNT_INTERVAL_MS);
                return Some(PresenceTask::Count);
            }
            let next = work.next_sweep_at.min(work.next_recount_at);
            let next = work.delayed_checks.front().map_or(next, |(due, _)| next.min(*due));
            self.work_available.wait_for(&mut work, Duration::from_millis(next.since(now).max(1)));
        }
    }

    pub(crate) fn stop(&self) {
        self.work_queue.lock().stopped = true;
        self.work_available.notify_one();
    }

    /// Sleeps for `time`, or until the broker stops.
    fn sleep_unless_stopped(&self, time: Duration) {
        let mut work = self.work_queue.lock();
        if !work.stopped {
            self.work_available.wait_for(&mut work, time);
        }
    }

    fn is_stopped(&self) -> bool {
        self.work_queue.lock().stopped
    }

    pub(crate) fn set_enabled(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }
}

/// Runs the presence thread. Returns when the broker has stopped, or if presence is disabled.
pub(crate) fn run(broker: &Broker) {
    crate::core::stats::set_thread_counters(broker.counters.register_thread());
    while !broker.cluster.may_acknowledge() {
        // Without a lease, this node could treat clients of other nodes as offline.
        if broker.presence.is_stopped() {
            return;
        }
        broker.presence.sleep_unless_stopped(LEASE_POLL_INTERVAL);
    }
    if !broker.presence.is_on() {
        // Remove the presence topics only on a standalone node. In a cluster, other nodes may still publish them, and
        // the admin API checks that before it removes them.
        if broker.cluster.is_standalone() {
            remove_all_presence_topics(broker);
        }
        return;
    }
    while let Some(step) = broker.presence.wait_for_task(&broker.clock) {
        match step {
            PresenceTask::Update(change) => update_topics(broker, &change),
            PresenceTask::Sweep => repair_all_topics(broker),
            PresenceTask::Count => recount_topics(broker),
        }
        evict_oldest_offline_topics(broker);
        while overload::applies_backpressure(broker) && !broker.presence.is_stopped() {
            std::thread::sleep(STORE_CONGESTION_PAUSE);
        }
    }
}

fn locate_client(broker: &Broker, client_id: &ClientId) -> ClientLocation {
    if let Some(client) = broker.registry.find(client_id) {
        return ClientLocation::ThisNode(client.info.connected_at);
    }
    if broker.cluster.is_standalone() {
        return ClientLocation::Offline;
    }
    let store = broker.store.lock(broker.store.shard_of(client_id));

    match store.session_by_client(client_id) {
        Some(session) if broker.cluster.remote_incarnation(session).is_some() => ClientLocation::OtherNode,
        _ => ClientLocation::Offline,
    }
}

fn update_topics(broker: &Broker, change: &PresenceChange) {
    let PresenceChange { client_id, cause } = change;
    let Some(state) = presence_topic(client_id, STATE_TOPIC_SUFFIX) else { return };
    let published_state = retained::read_retained_message(broker, &state).map(|(message, _)| message.payload() == b"1");
    let was_offline = published_state == Some(false);
    match (locate_client(broker, client_id), cause) {
        (ClientLocation::OtherNode, _) => return,
        (ClientLocation::ThisNode(_), ChangeCause::Check) if published_state == Some(true) => return,
        (ClientLocation::ThisNode(since), _) => {
            publish_state(broker, client_id, (was_offline, false), since, "connected");
        }
        // The connection has already ended, and the change that reports its end has the reason.
        (ClientLocation::Offline, ChangeCause::Connected) => {}
        (ClientLocation::Offline, ChangeCause::Disconnected { at, reason }) => {
            publish_state(broker, client_id, (was_offline, true), *at, reason);
        }
        (ClientLocation::Offline, ChangeCause::Check) => {
            let leads_shard = broker.cluster.leads_shard(broker.store.shard_of(client_id));
            if !leads_shard || published_state != Some(true) {
                return;
            }
            publish_state(broker, client_id, (was_offline, true), broker.clock.now(), NODE_FAILURE_REASON);
        }
    }
    broker.presence.schedule_delayed_check(client_id, &broker.clock);
}

/// Publishes a client's `state` and `details` presence topics. `was_offline` is the previously published state.
fn publish_state(
    broker: &Broker,
    client_id: &ClientId,
    (was_offline, is_offline): (bool, bool),
    since: Wall,
    why: &str,
) {
    let is_connected = !is_offline;
    // Only this thread writes the counter, so a separate load and store are safe.
    let others = broker.presence.offline_client_count.load(Ordering::Relaxed).saturating_sub(was_offline.into());
    broker.presence.offline_client_count.store(others + usize::from(is_offline), Ordering::Relaxed);
    let node = broker.cluster.own_node_name();
    // If the client's node has failed, this node is not the one that the client was connected to, so report no node.
    let node = json!(node.as_deref().filter(|_| why != NODE_FAILURE_REASON));
    let since = Time(since);
    let why = json!(why);
    let details = format!(r#"{{"connected":{is_connected},"since":"{since}","why":{why},"node":{node}}}"#);
    let state = if is_connected { "1" } else { "0" };
    let expires = is_offline.then(|| broker.clock.now().plus_seconds(OFFLINE_RETENTION_SECONDS));
    // Publish the details first, so that they are current when a subscriber reacts to the state.
    for (suffix, payload) in [(DETAILS_TOPIC_SUFFIX, details.as_str()), (STATE_TOPIC_SUFFIX, state)] {
        let Some(topic) = presence_topic(client_id, suffix) else { return };
        let mut message = Message::new(&topic, &[], payload.as_bytes());
        (message.retain, message.qos) = (true, QoS::AtLeastOnce);
        message.expires = expires;
        let mut ops = Vec::new();
        let now = broker.clock.now();
        if has_retained_limit(broker) {
            let before = retained::read_retained_message(broker, &topic).map(|(before, _)| before.size());
            broker.presence_topics.count_replaced_message(before, message.size());
        }
        let options = InternalPublishOptions { origin: Origin::Broker, ..InternalPublishOptions::default() };
        internal::publish(broker, &Arc::new(message), options, &mut ops, now);
        if !ops.is_empty() {
            broker.store.submit(&mut ops, None);
        }
    }
    flush::flush();
}

fn has_retained_limit(broker: &Broker) -> bool {
    let limits = broker.limits.load().total_storage_limits();
    limits.retained != u64::MAX || limits.retained_bytes != u64::MAX
}

/// Recounts the presence topics, if their number could decide whether a client's message is retained.
fn recount_topics(broker: &Broker) {
    let stored = broker.store.stored();
    let limits = broker.limits.load().total_storage_limits();
    if stored.retained < limits.retained / 2 && stored.retained_bytes < limits.retained_bytes / 2 {
        return;
    }
    // Wait until this thread's last presence messages are applied. Otherwise they would be counted as retained messages
    // of clients.
    let published = broker.store.submitted();
    let deadline = broker.clock.tick().plus_millis(RECOUNT_TIMEOUT_MS);
    while broker.store.applied() < published {
        if broker.clock.tick() >= deadline || broker.presence.is_stopped() {
            return;
        }
        std::thread::sleep(STORE_CONGESTION_PAUSE);
    }
    let (mut topics, mut bytes) = (0, 0);
    for_each_topic(broker, &mut |message| (topics, bytes) = (topics + 1, bytes + message.size() as u64));
    broker.presence_topics.set_totals(topics, bytes);
}

/// Compares all presence topics with the actual connections, and repairs the topics whose change no node has published.
fn repair_all_topics(broker: &Broker) {
    let mut offline = 0;
    for_each_topic(broker, &mut |message| {
        let Some(client_id) = client_id_from_topic(message.topic()) else { return };
        let (client_id, payload): (ClientId, _) = (client_id.into(), message.payload());
        offline += usize::from(payload == b"0");
        let is_stale = match locate_client(broker, &client_id) {
            ClientLocation::ThisNode(_) => payload != b"1",
            ClientLocation::OtherNode => false,
            ClientLocation::Offline => payload == b"1",
        };
        if is_stale {
            broker.presence.push_change(client_id, ChangeCause::Check);
        }
    });
    broker.presence.offline_client_count.store(offline, Ordering::Relaxed);
    for client in broker.registry.clients().iter().filter(|client| has_presence_topics(client)) {
        let Some(topic) = presence_topic(&client.client_id, STATE_TOPIC_SUFFIX) else { continue };
        if !broker.store.lock(broker.store.shard_of(&topic)).has_retained(&topic) {
            broker.presence.schedule_delayed_check(&client.client_id, &broker.clock);
        }
    }
}

/// If too many offline clients have presence topics, removes the oldest ones down to three quarters of the limit.
fn evict_oldest_offline_topics(broker: &Broker) {
    let limit = MAX_OFFLINE_CLIENTS.min(broker.limits.load().memory_watermark / WATERMARK_BYTES_PER_RECORD) as usize;
    if broker.presence.offline_client_count.load(Ordering::Relaxed) <= limit {
        return;
    }
    // Only the topics of offline clients expire, all after the same interval, so the earliest expiry is the oldest.
    let mut expiries = Vec::new();
    for_each_topic(broker, &mut |message| {
        expiries.extend(message.expires.filter(|_| message.topic().ends_with(STATE_TOPIC_SUFFIX)))
    });
    expiries.sort_unstable();
    let evicted = &expiries[..expiries.len().saturating_sub(limit - limit / 4)];
    if let Some(newest) = evicted.last() {
        remove_presence_topics_where(broker, |message| message.expires.is_some_and(|expires| expires <= *newest));
    }
    broker.presence.offline_client_count.store(expiries.len() - evicted.len(), Ordering::Relaxed);
}

/// Removes all presence topics after `sys.presence` was turned off, because nothing updates them any more.
fn remove_all_presence_topics(broker: &Broker) {
    remove_presence_topics_where(broker, |_| true);
}

fn remove_presence_topics_where(broker: &Broker, is_unwanted: impl Fn(&Message) -> bool) {
    let mut topics: Vec<Arc<str>> = Vec::new();
    for_each_topic(broker, &mut |message| topics.extend(is_unwanted(message).then(|| message.topic().into())));
    for topic in topics {
        let shard = broker.store.shard_of(&topic);
        // Another node may have replaced the message since.
        if let Ok(Some((message, index))) = broker.store.read(shard, |shard, tables| shard.retained(tables, &topic))
            && is_unwanted(&message)
        {
            broker.store.submit_deferred(&mut vec![(shard, Op::RemoveRetained { topic, index })]);
        }
    }
}

/// Visits the retained message of every presence topic.
fn for_each_topic(broker: &Broker, visit: &mut dyn FnMut(&Message)) {
    for shard in broker.shard_ids() {
        let mut after: Option<Arc<str>> = None;
        loop {
            let mut page: Vec<RetainedMessage> = Vec::new();
            let last = broker.store.read(shard, |shard, tables| {
                page.clear();
                shard.retained_page(
                    tables,
                    PRESENCE_TOPIC_FILTER,
                    after.as_deref(),
                    TOPICS_PER_READ,
                    TOPICS_PER_READ,
                    &mut page,
                )
            });
            page.iter().for_each(|found| visit(&found.message));
            match last {
                Ok(Some(last)) => after = Some(last),
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the client presence topics");
                    break;
                }
            }
        }
    }
}

impl ObserveHandle {
    /// Whether this node publishes the presence of its clients.
    #[must_use]
    pub fn publishes_presence(&self) -> bool {
        self.broker.presence.is_on()
    }

    /// Whether a topic is a presence topic, which only the broker may change.
    #[must_use]
    pub fn is_presence_topic(topic: &str) -> bool {
        is_presence_topic(topic)
    }

    /// Removes all presence topics, for a cluster in which no node updates them any more. This may take seconds.
    pub fn remove_presence_topics(&self) {
        remove_all_presence_topics(&self.broker);
    }
}

/// Whether a client gets presence topics. Bridges have their own topics. Consoles and clients with an assigned ID get
/// none, because no subscriber could know their IDs.
fn has_presence_topics(client: &ClientHandle) -> bool {
    let id = &client.client_id;
    !is_bridge(id) && !is_assigned_client_id(id) && !client.info.identity.is_operator()
}

/// A client's presence topic, or `None` if its ID is too long. Wildcards and `%` are percent-encoded.
fn presence_topic(client_id: &str, suffix: &str) -> Option<String> {
    let id = client_id.replace('%', "%25").replace('+', "%2B").replace('#', "%23");
    let topic = format!("{PRESENCE_TOPIC_PREFIX}{id}{suffix}");
    (topic.len() <= usize::from(u16::MAX)).then_some(topic)
}

/// The client ID in a `…/state` topic.
fn client_id_from_topic(topic: &str) -> Option<String> {
    let id = topic.strip_circumfix(PRESENCE_TOPIC_PREFIX, STATE_TOPIC_SUFFIX)?;
    Some(id.replace("%23", "#").replace("%2B", "+").replace("%25", "%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_ids_round_trip_through_topics() {
        for id in ["lamp", "hall/lamp 1", "a+b#c", "100%", "%2B", "ä\"b"] {
            let topic = presence_topic(id, STATE_TOPIC_SUFFIX).expect("the ID fits into a topic");
            assert!(nightjar_mqtt::topic::validate_name(topic.as_bytes()).is_ok(), "{topic}");
            assert_eq!(client_id_from_topic(&topic).as_deref(), Some(id));
        }
        assert_eq!(
            presence_topic("lamp", STATE_TOPIC_SUFFIX).as_deref(),
            Some("$SYS/broker/connection/client/lamp/state")
        );
        assert_eq!(presence_topic(&"+".repeat(30_000), STATE_TOPIC_SUFFIX), None);
        assert_eq!(client_id_from_topic("$SYS/broker/connection/client/lamp/details"), None);
    }
}
