//! Publishes whether each client is connected, if `sys.presence` is set. `$SYS/broker/connection/client/ID/state`
//! retains `1` or `0`, and `…/details` retains the time and the reason.
//!
//! The values are derived from the client's current location rather than from events, and are checked again after a
//! short delay. They therefore converge after a takeover, a node failure, or reordered messages from different nodes.
//! Both topics are ordinary retained messages: durable, replicated, and subject to the access rules. They are counted
//! separately, because the limits on retained messages apply only to the messages of clients.

use crate::disconnect::DisconnectCause;
use crate::limits::overload;
use crate::names::is_assigned;
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::flush;
use crate::publish::internal;
use crate::publish::internal::InternalPublish;
use crate::sys_topics::{PRESENCE_PREFIX, is_presence};
use crate::time::timestamp::Time;
use crate::{Broker, Handle, retained};
use nightjar_base::{ClientId, ShardId, Tick, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::clock::Clock;
use nightjar_policy::is_bridge;
use nightjar_shard::RetainedMessage;
use nightjar_shard::internal::Op;
use parking_lot::{Condvar, Mutex};
use serde_json::json;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const STATE: &str = "/state";
const DETAILS: &str = "/details";
pub(crate) const ALL: &str = "$SYS/broker/connection/client/#";

/// The delay before a published state is checked. Every node has applied it by then.
const CHECK_AFTER_MS: u64 = 3_000;
/// How often all topics are compared with all clients.
const SWEEP_MS: u64 = 300_000;
/// How often the topics are recounted while the retained messages approach their limit. Other nodes add topics too.
const COUNT_MS: u64 = 5_000;
/// How long a recount waits for the store before it is skipped.
const COUNT_WAIT_MS: u64 = 1_000;
/// The maximum number of pending changes. Further changes are dropped, and the next sweep repairs their topics.
const MAX_WAITING: usize = 1 << 18;
/// The maximum number of offline clients with a record. Single-use client IDs must not fill the store.
const MAX_OFFLINE: u64 = 100_000;
/// Each record needs this much of `limits.memory_high_watermark`, about ten times its size in memory.
const WATERMARK_BYTES_PER_RECORD: u64 = 16 << 10;
/// How long the topics of an offline client are kept.
const KEPT_SECONDS: u64 = 30 * 86_400;
/// The number of topics that are read at a time.
const PAGE: usize = 1_024;
/// How long to wait while the store is congested, and while this node has no lease.
const STORE_PAUSE: Duration = Duration::from_millis(5);
const LEASE_PAUSE: Duration = Duration::from_secs(1);

/// The reason that is published when no node observed the end of a connection.
const LOST: &str = "the broker or node failed";

/// A possible change of a client's presence.
struct Change {
    client_id: ClientId,
    /// When and why the client's local connection ended, if known.
    end: Option<(Wall, String)>,
    due: Tick,
}

#[derive(Default)]
struct Waiting {
    now: VecDeque<Change>,
    /// The delayed checks, ordered by due time.
    later: VecDeque<Change>,
    sweep_at: Tick,
    count_at: Tick,
    stopped: bool,
}

/// The work queue of the presence thread.
#[derive(Default)]
pub(crate) struct Presence {
    is_on: AtomicBool,
    waiting: Mutex<Waiting>,
    wake: Condvar,
    /// The number of offline clients that have topics, as far as this node knows.
    absent: AtomicUsize,
}

/// The next task of the presence thread.
enum Step {
    Tell(Change),
    Sweep,
    Count,
}

/// Where a client is connected.
enum Whereabouts {
    Here(Wall),
    Elsewhere,
    Nowhere,
}

impl Presence {
    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    fn push(&self, change: Change, is_later: bool) {
        let mut waiting = self.waiting.lock();
        let queue = if is_later { &mut waiting.later } else { &mut waiting.now };
        if queue.len() < MAX_WAITING {
            queue.push_back(change);
        }
        drop(waiting);
        self.wake.notify_one();
    }

    /// Queues an update for a client that has connected.
    pub(crate) fn connected(&self, client: &ClientHandle) {
        if self.is_on() && is_shown(client) {
            self.push(Change { client_id: Arc::clone(&client.client_id), end: None, due: Tick(0) }, false);
        }
    }

    /// Queues an update for a closed connection. Call it after the connection's last operations are submitted.
    pub(crate) fn ended(&self, client: &ClientHandle, end: &DisconnectCause, clock: &Clock) {
        if !self.is_on() || !is_shown(client) {
            return;
        }
        let client_id = Arc::clone(&client.client_id);
        if matches!(end, DisconnectCause::ClosedByBroker(CloseReason::TakenOver)) {
            // The new connection publishes its own state. If its CONNECT fails, the delayed check corrects the topics.
            return self.check_later(&client_id, clock);
        }
        self.push(Change { client_id, end: Some((clock.now(), end.describe())), due: Tick(0) }, false);
    }

    /// Schedules a delayed check of a client's topics.
    pub(crate) fn check_later(&self, client_id: &ClientId, clock: &Clock) {
        if self.is_on() {
            let due = clock.tick().plus_millis(CHECK_AFTER_MS);
            self.push(Change { client_id: Arc::clone(client_id), end: None, due }, true);
        }
    }

    /// Waits for the next task. Returns `None` when the broker has stopped.
    fn next(&self, clock: &Clock) -> Option<Step> {
        let mut waiting = self.waiting.lock();
        loop {
            let now = clock.tick();
            if let Some(change) = waiting.now.pop_front() {
                return Some(Step::Tell(change));
            }
            if waiting.stopped {
                return None;
            }
            if waiting.later.front().is_some_and(|change| change.due <= now) {
                return waiting.later.pop_front().map(Step::Tell);
            }
            if waiting.sweep_at <= now {
                waiting.sweep_at = now.plus_millis(SWEEP_MS);
                return Some(Step::Sweep);
            }
            if waiting.count_at <= now {
                waiting.count_at = now.plus_millis(COUNT_MS);
                return Some(Step::Count);
            }
            let next = waiting.sweep_at.min(waiting.count_at);
            let next = waiting.later.front().map_or(next, |change| change.due.min(next));
            self.wake.wait_for(&mut waiting, Duration::from_millis(next.since(now).max(1)));
        }
    }

    pub(crate) fn stop(&self) {
        self.waiting.lock().stopped = true;
        self.wake.notify_one();
    }

    /// Sleeps for `time`, or until the broker stops.
    fn pause(&self, time: Duration) {
        let mut waiting = self.waiting.lock();
        if !waiting.stopped {
            self.wake.wait_for(&mut waiting, time);
        }
    }

    fn is_stopped(&self) -> bool {
        self.waiting.lock().stopped
    }

    pub(crate) fn turn(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }
}

/// The body of the presence thread. Returns when the broker has stopped, or if presence is disabled.
pub(crate) fn run(broker: &Broker) {
    crate::stats::set_thread_counters(broker.counters.register_thread());
    while !broker.cluster.may_acknowledge() {
        // Without a lease, this node could treat clients of other nodes as offline.
        if broker.presence.is_stopped() {
            return;
        }
        broker.presence.pause(LEASE_PAUSE);
    }
    if !broker.presence.is_on() {
        // In a cluster, other nodes may still publish presence. The admin API checks that before it removes the topics.
        if broker.cluster.is_standalone() {
            remove_all(broker);
        }
        return;
    }
    while let Some(step) = broker.presence.next(&broker.clock) {
        match step {
            Step::Tell(change) => tell(broker, &change),
            Step::Sweep => sweep(broker),
            Step::Count => count(broker),
        }
        evict_oldest(broker);
        while overload::applies_backpressure(broker) && !broker.presence.is_stopped() {
            std::thread::sleep(STORE_PAUSE);
        }
    }
}

fn whereabouts(broker: &Broker, client_id: &ClientId) -> Whereabouts {
    if let Some(client) = broker.registry.find(client_id) {
        return Whereabouts::Here(client.info.connected_at);
    }
    if broker.cluster.is_standalone() {
        return Whereabouts::Nowhere;
    }
    let store = broker.store.lock(broker.store.shard_of(client_id));

    match store.session_by_client(client_id) {
        Some(session) if broker.cluster.remote_incarnation(session).is_some() => Whereabouts::Elsewhere,
        _ => Whereabouts::Nowhere,
    }
}

fn tell(broker: &Broker, change: &Change) {
    let Change { client_id, end, .. } = change;
    let Some(state) = topic_of(client_id, STATE) else { return };
    let told = retained::message(broker, &state).map(|(message, _)| message.payload() == b"1");
    let was_absent = told == Some(false);
    match (whereabouts(broker, client_id), end) {
        (Whereabouts::Elsewhere, _) => return,
        (Whereabouts::Here(since), _) => {
            // A delayed check usually finds the state correct.
            if change.due != Tick(0) && told == Some(true) {
                return;
            }
            publish_state(broker, client_id, (was_absent, false), since, "connected");
        }
        (Whereabouts::Nowhere, Some((at, why))) => publish_state(broker, client_id, (was_absent, true), *at, why),
        (Whereabouts::Nowhere, None) => {
            let is_ours = broker.cluster.leads(broker.store.shard_of(client_id));
            if !is_ours || told != Some(true) {
                return;
            }
            publish_state(broker, client_id, (was_absent, true), broker.clock.now(), LOST);
        }
    }
    broker.presence.check_later(client_id, &broker.clock);
}

/// Publishes both topics of a client. `was_absent` is the previously published state.
fn publish_state(broker: &Broker, client_id: &ClientId, (was_absent, is_absent): (bool, bool), since: Wall, why: &str) {
    let is_connected = !is_absent;
    // Only this thread writes the counter, so a separate load and store are safe.
    let others = broker.presence.absent.load(Ordering::Relaxed).saturating_sub(was_absent.into());
    broker.presence.absent.store(others + usize::from(is_absent), Ordering::Relaxed);
    let node = broker.cluster.own_name();
    // A lost connection is reported by another node than its own, so the node is unknown.
    let node = json!(node.as_deref().filter(|_| why != LOST));
    let (since, why) = (Time(since), json!(why));
    let details = format!(r#"{{"connected":{is_connected},"since":"{since}","why":{why},"node":{node}}}"#);
    let state = if is_connected { "1" } else { "0" };
    let expires = is_absent.then(|| broker.clock.now().plus_seconds(KEPT_SECONDS));
    // Publish the details first, so that they are current when a subscriber reacts to the state.
    for (part, payload) in [(DETAILS, details.as_str()), (STATE, state)] {
        let Some(topic) = topic_of(client_id, part) else { return };
        let mut message = Message::new(&topic, &[], payload.as_bytes());
        (message.retain, message.qos) = (true, QoS::AtLeastOnce);
        message.expires = expires;
        let (mut ops, now) = (Vec::new(), broker.clock.now());
        if limits_retained(broker) {
            let before = retained::message(broker, &topic).map(|(before, _)| before.size());
            broker.presence_topics.replace(before, message.size());
        }
        let options = InternalPublish { skip_full_queues: true, ..InternalPublish::default() };
        internal::publish(broker, &Arc::new(message), options, &mut ops, now);
        if !ops.is_empty() {
            broker.store.submit_ops(&mut ops, None);
        }
    }
    flush::flush();
}

fn limits_retained(broker: &Broker) -> bool {
    let most = broker.limits.load().total();
    most.retained != u64::MAX || most.retained_bytes != u64::MAX
}

/// Recounts the presence topics, if their number could decide whether a client's message is retained.
fn count(broker: &Broker) {
    let (stored, most) = (broker.store.stored(), broker.limits.load().total());
    if stored.retained < most.retained / 2 && stored.retained_bytes < most.retained_bytes / 2 {
        return;
    }
    // Wait for this thread's last messages to be applied. Otherwise they would count as a client's.
    let (published, until) = (broker.store.submitted(), broker.clock.tick().plus_millis(COUNT_WAIT_MS));
    while broker.store.applied() < published {
        if broker.clock.tick() >= until || broker.presence.is_stopped() {
            return;
        }
        std::thread::sleep(STORE_PAUSE);
    }
    let (mut topics, mut bytes) = (0, 0);
    each(broker, &mut |message| (topics, bytes) = (topics + 1, bytes + message.size() as u64));
    broker.presence_topics.set(topics, bytes);
}

/// Compares all topics with all clients, to repair changes that no node has published.
fn sweep(broker: &Broker) {
    let mut absent = 0;
    each(broker, &mut |message| {
        let Some(client_id) = client_of(message.topic()) else { return };
        let (client_id, payload): (ClientId, _) = (client_id.into(), message.payload());
        absent += usize::from(payload == b"0");
        let is_wrong = match whereabouts(broker, &client_id) {
            Whereabouts::Here(_) => payload != b"1",
            Whereabouts::Elsewhere => false,
            Whereabouts::Nowhere => payload == b"1",
        };
        if is_wrong {
            broker.presence.push(Change { client_id, end: None, due: broker.clock.tick() }, false);
        }
    });
    broker.presence.absent.store(absent, Ordering::Relaxed);
    for client in broker.registry.clients().iter().filter(|client| is_shown(client)) {
        let Some(topic) = topic_of(&client.client_id, STATE) else { continue };
        if !broker.store.lock(broker.store.shard_of(&topic)).has_retained(&topic) {
            broker.presence.check_later(&client.client_id, &broker.clock);
        }
    }
}

/// If too many offline clients have a record, removes the oldest ones down to three quarters of the limit.
fn evict_oldest(broker: &Broker) {
    let limit = MAX_OFFLINE.min(broker.limits.load().memory_mark / WATERMARK_BYTES_PER_RECORD) as usize;
    if broker.presence.absent.load(Ordering::Relaxed) <= limit {
        return;
    }
    // Only the records of offline clients expire, all after the same time.
    let mut expiries = Vec::new();
    each(broker, &mut |message| expiries.extend(message.expires.filter(|_| message.topic().ends_with(STATE))));
    expiries.sort_unstable();
    let evicted = &expiries[..expiries.len().saturating_sub(limit - limit / 4)];
    if let Some(newest) = evicted.last() {
        remove_where(broker, |message| message.expires.is_some_and(|expires| expires <= *newest));
    }
    broker.presence.absent.store(expiries.len() - evicted.len(), Ordering::Relaxed);
}

/// Removes all records after the setting was turned off, because nothing updates them any more.
fn remove_all(broker: &Broker) {
    remove_where(broker, |_| true);
}

fn remove_where(broker: &Broker, is_unwanted: impl Fn(&Message) -> bool) {
    let mut topics: Vec<Arc<str>> = Vec::new();
    each(broker, &mut |message| topics.extend(is_unwanted(message).then(|| message.topic().into())));
    for topic in topics {
        let shard = broker.store.shard_of(&topic);
        // Another node may have replaced the message since.
        if let Ok(Some((message, index))) = broker.store.read(shard, |shard, tables| shard.retained(tables, &topic))
            && is_unwanted(&message)
        {
            broker.store.submit_ops_deferred(&mut vec![(shard, Op::RemoveRetained { topic, index })]);
        }
    }
}

/// Visits the retained message of every presence topic.
fn each(broker: &Broker, look: &mut dyn FnMut(&Message)) {
    for shard in (0..broker.store.shard_count()).map(ShardId) {
        let mut after: Option<Arc<str>> = None;
        loop {
            let mut page: Vec<RetainedMessage> = Vec::new();
            let last = broker.store.read(shard, |shard, tables| {
                page.clear();
                shard.retained_page(tables, ALL, after.as_deref(), PAGE, PAGE, &mut page)
            });
            page.iter().for_each(|found| look(&found.message));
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

impl Handle {
    /// Whether this node publishes the presence of its clients.
    #[must_use]
    pub fn publishes_presence(&self) -> bool {
        self.broker.presence.is_on()
    }

    /// Whether a topic is a presence topic, which only the broker may change.
    #[must_use]
    pub fn is_presence_topic(topic: &str) -> bool {
        is_presence(topic)
    }

    /// Removes all presence topics, for a cluster in which no node updates them any more. This may take seconds.
    pub fn remove_presence_topics(&self) {
        remove_all(&self.broker);
    }
}

/// Whether a client gets presence topics. Bridges have their own topics. Consoles and clients with an assigned ID get
/// none, because no subscriber could know their IDs.
fn is_shown(client: &ClientHandle) -> bool {
    let id = &client.client_id;
    !is_bridge(id) && !is_assigned(id) && !client.info.identity.is_operator()
}

/// A client's presence topic, or `None` if its ID is too long. Wildcards and `%` are percent-encoded.
fn topic_of(client_id: &str, part: &str) -> Option<String> {
    let id = client_id.replace('%', "%25").replace('+', "%2B").replace('#', "%23");
    let topic = format!("{PRESENCE_PREFIX}{id}{part}");
    (topic.len() <= usize::from(u16::MAX)).then_some(topic)
}

/// The client ID in a `…/state` topic.
fn client_of(topic: &str) -> Option<String> {
    let id = topic.strip_prefix(PRESENCE_PREFIX)?.strip_suffix(STATE)?;
    Some(id.replace("%23", "#").replace("%2B", "+").replace("%25", "%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_has_a_topic_of_its_own() {
        for id in ["lamp", "hall/lamp 1", "a+b#c", "100%", "%2B", "ä\"b"] {
            let topic = topic_of(id, STATE).expect("it is short");
            assert!(nightjar_mqtt::topic::validate_name(topic.as_bytes()).is_ok(), "{topic}");
            assert_eq!(client_of(&topic).as_deref(), Some(id));
        }
        assert_eq!(topic_of("lamp", STATE).as_deref(), Some("$SYS/broker/connection/client/lamp/state"));
        assert_eq!(topic_of(&"+".repeat(30_000), STATE), None);
        assert_eq!(client_of("$SYS/broker/connection/client/lamp/details"), None);
    }
}
