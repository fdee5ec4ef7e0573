//! Watches the queues that slow incoming bridges. The rules are in [`crate::core::outbound::lag`].
//!
//! The message path marks a queue when it becomes half full. One task then watches the queue, and removes the mark. Each
//! node watches its own connections, and announces their filters to the other nodes.

use crate::Broker;
use crate::bridging::BridgingHandle;
use crate::core::outbound::lag::{Fill, Lag, LagMark, LagVerdict};
use crate::core::outbound::local_group::LocalGroup;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes::route::Route;
use nightjar_base::{ClientId, NodeId, Tick};
use nightjar_mqtt::{QoS, topic};
use nightjar_platform::task;
use nightjar_shard::Session;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// How often the queues are checked while one holds bridges back.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The pause after a check for each watched queue, which bounds the task's share of a thread.
const PAUSE_PER_QUEUE: Duration = Duration::from_micros(50);
/// How often the queues are checked otherwise, and how often an announcement is repeated.
const REFRESH_MS: u64 = 500;
/// How long an announcement is valid, so that a failed node holds nothing back.
const ANNOUNCEMENT_MS: u64 = 4 * REFRESH_MS;
/// The limit for the filters of one announcement.
const MAX_ANNOUNCED_BYTES: usize = 32 * 1024;

/// The queue of a client or shared subscription that is connected to this node.
#[derive(Clone)]
pub(crate) enum WatchedQueue {
    Client(Arc<Subscriber>),
    Group(Arc<LocalGroup>),
}

impl WatchedQueue {
    fn key(&self) -> (bool, u64) {
        match self {
            Self::Client(subscriber) => (false, subscriber.id),
            Self::Group(group) => (true, group.local_id),
        }
    }

    fn mark(&self) -> &LagMark {
        match self {
            Self::Client(subscriber) => &subscriber.lag,
            Self::Group(group) => &group.lag,
        }
    }

    fn fill(&self, broker: &Broker) -> Fill {
        let stored = |queue: &Session| Fill::new(queue.waiting(), queue.limits());
        let fill = match self {
            Self::Client(subscriber) => match subscriber.session {
                Some((shard, session)) => broker.store.lock(shard).session(session).map(stored),
                None => subscriber.client().as_ref().map(|client| client.lock().transient_fill()),
            },
            Self::Group(group) => match group.memory_queue_size() {
                (0, _) => broker.store.lock(group.shard).group(&group.share).map(stored),
                (messages, bytes) => Some(Fill::new((messages as u64, bytes), &broker.limits.load().transient_queue)),
            },
        };
        fill.unwrap_or_default()
    }

    fn acknowledged(&self, broker: &Broker) -> u32 {
        let Self::Group(group) = self else { return self.mark().acknowledged() };
        let Some(group) = broker.routes.members_of(&group.share) else { return 0 };
        group.members.iter().map(|member| member.handle.lag.acknowledged()).fold(0, u32::wrapping_add)
    }

    /// The filters whose messages fill the queue.
    fn filters(&self) -> Vec<Arc<str>> {
        match self {
            Self::Client(subscriber) => {
                let filters = subscriber.filters();
                let queued = filters.iter().filter(|(_, options)| options.qos > QoS::AtMostOnce);
                queued.map(|(filter, _)| Arc::clone(filter)).collect()
            }
            Self::Group(group) => vec![Arc::clone(&group.share)],
        }
    }

    /// Checks the queue after it has grown. The caller must hold no lock of a client, group or shard.
    pub(crate) fn check(self, broker: &Broker) {
        let fill = self.fill(broker);
        if self.mark().hold_if_reached(fill) {
            self.watch(broker, fill);
        }
    }

    /// Passes a queue that was just marked to the task.
    pub(crate) fn watch(self, broker: &Broker, fill: Fill) {
        let slow = &broker.slow_subscribers;
        slow.activate(broker.clock.tick());
        slow.newly_marked.lock().push((self, fill));
        slow.on_marked.notify_one();
    }
}

/// The subscribers that hold incoming bridges back.
#[derive(Default)]
pub(crate) struct SlowSubscribers {
    newly_marked: Mutex<Vec<(WatchedQueue, Fill)>>,
    on_marked: Notify,
    /// The filters that each other node has announced, and the time of the announcement.
    remote_filters: Mutex<BTreeMap<NodeId, (Vec<String>, Tick)>>,
    /// No subscriber holds bridges back after this tick, which saves examining each route.
    active_until: AtomicU64,
    /// The bridge and the subscriber of the latest long slowdown, and the time until which they are reported.
    pub(crate) reported: Mutex<Option<(ClientId, Arc<str>, Tick)>>,
}

impl SlowSubscribers {
    fn activate(&self, now: Tick) {
        self.active_until.store(now.plus_millis(ANNOUNCEMENT_MS).0, Ordering::Relaxed);
    }

    pub(crate) fn set_remote_filters(&self, node: NodeId, filters: Vec<String>, now: Tick) {
        self.activate(now);
        let mut all = self.remote_filters.lock();
        all.retain(|_, (_, at)| now.since(*at) < ANNOUNCEMENT_MS);
        all.insert(node, (filters, now));
    }
}

impl BridgingHandle {
    /// The client ID of an incoming bridge that has been slowed for a while, and the subscriber for which it waits.
    #[must_use]
    pub fn slowed_bridge(&self) -> Option<(String, String)> {
        let (bridge, subscriber, until) = self.broker.slow_subscribers.reported.lock().clone()?;
        (self.broker.clock.tick() < until).then(|| (bridge.to_string(), subscriber.to_string()))
    }
}

/// Names a recipient of `route` for which a bridge must wait. A recipient on another node is named by its filter.
pub(crate) fn slow_recipient(broker: &Broker, route: &Route, now: Tick) -> Option<Arc<str>> {
    let (slow, recipients) = (&broker.slow_subscribers, &route.recipients);
    if now.0 >= slow.active_until.load(Ordering::Relaxed) {
        return None;
    }
    let queued = recipients.receivers.iter().filter(|receiver| receiver.qos > QoS::AtMostOnce);
    // A bridge cannot wait for its own queue, because its acknowledgements would wait too.
    let mut others = queued.map(|receiver| &receiver.handle).filter(|other| other.id != route.publisher_subscriber_id);
    if let Some(subscriber) = others.find(|subscriber| subscriber.lag.holds()) {
        return Some(Arc::clone(&subscriber.client_id));
    }
    let mut groups = recipients.groups.iter().filter_map(|group| broker.groups.get(&group.share));
    if let Some(group) = groups.find(|group| group.lag.holds()) {
        return Some(Arc::clone(&group.share));
    }
    let remote = slow.remote_filters.lock();
    let mut filters = remote.values().filter(|(_, at)| now.since(*at) < ANNOUNCEMENT_MS).flat_map(|(list, _)| list);
    filters.find(|filter| topic::matches(filter, &route.topic)).map(|filter| filter.as_str().into())
}

/// Watches the marked queues until their subscribers have caught up.
pub(crate) async fn run(broker: Arc<Broker>) {
    let slow = &broker.slow_subscribers;
    let mut watched = BTreeMap::new();
    let (mut announced, mut announced_at) = (Vec::new(), Tick(0));
    loop {
        let (now, max_ms) = (broker.clock.tick(), broker.limits.load().max_bridge_slowdown_ms);
        let marked = std::mem::take(&mut *slow.newly_marked.lock());
        for (queue, fill) in marked {
            watched.entry(queue.key()).or_insert_with(|| (Lag::new(fill, queue.acknowledged(&broker), now), queue));
        }
        let mut holding = Vec::new();
        watched.retain(|key, (lag, queue)| {
            let verdict = lag.update(queue.fill(&broker), queue.acknowledged(&broker), max_ms, now);
            queue.mark().apply(verdict);
            holding.extend((verdict == LagVerdict::Holds).then_some(*key));
            verdict != LagVerdict::Recovered
        });
        if holding != announced || (!holding.is_empty() && now.since(announced_at) >= REFRESH_MS) {
            slow.activate(now);
            broker.cluster.announce_slow_filters(|| filters_to_announce(holding.iter().map(|key| &watched[key].1)));
            (announced, announced_at) = (holding, now);
        }
        if watched.is_empty() {
            slow.on_marked.notified().await;
            continue;
        }
        task::sleep(PAUSE_PER_QUEUE * watched.len() as u32).await;
        let interval = if announced.is_empty() { Duration::from_millis(REFRESH_MS) } else { HOLD_CHECK_INTERVAL };
        // The next check is due after a timeout too.
        let _ = task::timeout(interval, slow.on_marked.notified()).await;
    }
}

fn filters_to_announce<'a>(queues: impl Iterator<Item = &'a WatchedQueue>) -> Vec<String> {
    let filters: BTreeSet<_> = queues.flat_map(WatchedQueue::filters).collect();
    let unshared = filters.iter().filter_map(|filter| Some(topic::parse_filter(filter).ok()?.filter));
    let within_limit = unshared.scan(MAX_ANNOUNCED_BYTES, |room, filter| {
        *room = room.checked_sub(filter.len())?;
        Some(filter.to_owned())
    });
    within_limit.collect()
}
