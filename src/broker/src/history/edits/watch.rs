//! Detects that an edit has stopped the messages for a bridge or a persistent subscriber.
//!
//! An edit that takes topics away from a destination starts a *watch*. The watch reports the destination once it has
//! missed a message that it would have received before. It ends when the destination receives a message again. A watch
//! sees a topic only when its route is computed, so it costs nothing for each message.

use crate::Broker;
use crate::core::names::shorten;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::time::GRACE_PERIOD_MS;
use crate::history::HistoryHandle;
use nightjar_base::{ClientId, Tick, Wall};
use nightjar_mqtt::{QoS, SubscriptionOptions, topic};
use nightjar_platform::task;
use nightjar_policy::{Name, Rights, is_bridge};
use nightjar_router::Router;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// The maximum number of subscribers that are watched at a time.
const MAX_WATCHED_SUBSCRIBERS: usize = 10_000;
/// How long the messages from before an edit may still reach a queue.
const IN_TRANSIT_MS: u64 = 3_000;
/// A destination is reported when it has received nothing for this long after its first missed message.
const REPORT_DELAY_MS: u64 = 8_000;
const SESSIONS_PER_YIELD: usize = 256;

/// The setting that was edited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EditedSetting {
    /// The access rules or roles.
    Permissions,
    /// A bridge's outgoing rules.
    OutgoingTopics,
    /// A bridge's incoming rules.
    IncomingTopics,
    /// A bridge's `filter` or `exclude`, for outgoing messages.
    OutgoingFilter,
    /// A bridge's `filter` or `exclude`, for incoming messages.
    IncomingFilter,
}

/// A destination whose messages an edit has stopped.
#[derive(Clone, Debug)]
pub struct StoppedDestination {
    /// The client ID of the subscriber or bridge.
    pub client_id: ClientId,
    /// The setting that was edited.
    pub setting: EditedSetting,
    /// The topic of the first missed message, or the filter of a removed incoming rule.
    pub topic: String,
    /// When the first message was missed.
    pub since: Wall,
}

/// The source of a watch's observations.
pub(super) enum Scope {
    /// The routes of a subscriber that had the rights `before`.
    Subscriber { subscriber: Arc<Subscriber>, before: Rights, subscriptions: Vec<Arc<str>> },
    /// The routes of a bridge. A message for one of the `expected` filters shows that the edit works.
    Topics { current: Vec<String>, expected: Vec<String> },
    /// The bridge reports its messages itself. The watch ends when the bridge drops it.
    Reported,
}

struct Miss {
    topic: String,
    at: Tick,
    /// The next sequence number of the subscriber's queue, after the messages in transit have arrived.
    next_sequence: Option<u64>,
}

/// Watches one destination after an edit.
pub struct EditWatch {
    id: u64,
    scope: Scope,
    filters: Vec<String>,
    /// The running time at which the watch ends.
    pub(super) until_ms: u64,
    first_miss: Mutex<Option<Miss>>,
    has_ended: AtomicBool,
}

impl EditWatch {
    /// Whether the watch waits for a first missed message.
    #[must_use]
    pub fn awaits_miss(&self) -> bool {
        !self.has_ended() && self.first_miss.lock().is_none()
    }

    /// Records a message that the destination would have received before the edit.
    pub fn record_miss(&self, topic: &str, at: Tick) {
        self.first_miss.lock().get_or_insert_with(|| Miss { topic: topic.to_owned(), at, next_sequence: None });
    }

    /// Ends the watch, because the destination receives messages.
    pub fn end(&self) {
        self.has_ended.store(true, Relaxed);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }

    fn observe_route(&self, topic: &str, now: Tick, is_queued_for_other_node: &impl Fn(&Subscriber) -> bool) {
        let matches = |filters: &[String]| filters.iter().any(|filter| topic::matches(filter, topic));
        match &self.scope {
            Scope::Subscriber { subscriber, subscriptions, .. } if receives(subscriber, subscriptions, topic) => {
                // A session that is routed only by wider rights than its own may still miss messages after a login.
                self.has_ended.fetch_or(subscriber.may_receive(topic), Relaxed);
            }
            Scope::Subscriber { subscriber, before, .. }
                if before.receive(topic) && !is_queued_for_other_node(subscriber) =>
            {
                self.record_miss(topic, now);
            }
            Scope::Topics { expected, .. } if matches(expected) => self.end(),
            Scope::Topics { current, .. } if !matches(current) => self.record_miss(topic, now),
            _ => {}
        }
    }

    /// Whether a subscriber has got its permission back, has unsubscribed, or receives messages through another node.
    fn has_subscriber_recovered(&self, broker: &Broker) -> bool {
        let Scope::Subscriber { subscriber, subscriptions, .. } = &self.scope else { return false };
        let Some((topic, at)) = self.first_miss.lock().as_ref().map(|miss| (miss.topic.clone(), miss.at)) else {
            return false;
        };
        let next_sequence = subscriber.session.and_then(|(shard, id)| {
            let shard = broker.store.lock(shard);
            let session = shard.session(id)?;
            subscriptions.iter().any(|filter| session.subscription(filter).is_some()).then(|| session.next_sequence())
        });
        let Some(next_sequence) = next_sequence else { return true };
        let rights = subscriber.routing_rights();
        // A longer queue proves nothing about subscriptions that are denied entirely.
        let is_partly_allowed = |filter: &Arc<str>| {
            !rights.mutes(filter) && rights.withholds_all(Name::subscribed(filter).topic()).is_none()
        };
        let has_queue_grown = broker.clock.tick().since(at) >= IN_TRANSIT_MS
            && (self.first_miss.lock().as_mut())
                .is_some_and(|miss| *miss.next_sequence.get_or_insert(next_sequence) < next_sequence);
        receives(subscriber, subscriptions, &topic) || (has_queue_grown && subscriptions.iter().any(is_partly_allowed))
    }
}

fn receives(subscriber: &Subscriber, subscriptions: &[Arc<str>], topic: &str) -> bool {
    let delivers = |filter: &Arc<str>| {
        topic::matches(Name::subscribed(filter).topic(), topic) && !subscriber.is_subscription_suspended(filter)
    };
    subscriber.should_route_topic(topic) && subscriptions.iter().any(delivers)
}

#[derive(Default)]
struct WatchTable {
    by_destination: BTreeMap<(ClientId, EditedSetting), Arc<EditWatch>>,
    by_topic: Router<Arc<EditWatch>>,
}

impl WatchTable {
    fn remove_routes(&mut self, watch: &EditWatch) {
        for filter in &watch.filters {
            self.by_topic.unsubscribe(filter, None, watch.id);
        }
    }
}

/// The watches of this node.
#[derive(Default)]
pub(crate) struct Watches {
    table: RwLock<WatchTable>,
    /// Lets routing skip the lock while nothing is watched.
    has_watches: AtomicBool,
}

impl Watches {
    /// Starts a watch that sees the routes for `filters`. It replaces an earlier watch for the same setting.
    pub(super) fn start(
        &self,
        broker: &Broker,
        key: (ClientId, EditedSetting),
        (scope, filters): (Scope, Vec<String>),
        until_ms: u64,
    ) -> Arc<EditWatch> {
        let (id, first_miss, has_ended) = (broker.ids.new_id(), Mutex::default(), AtomicBool::new(false));
        let watch = Arc::new(EditWatch { id, scope, filters, until_ms, first_miss, has_ended });
        let mut table = self.table.write();
        if let Some(replaced) = table.by_destination.insert(key, Arc::clone(&watch)) {
            table.remove_routes(&replaced);
        }
        for filter in &watch.filters {
            table.by_topic.subscribe(filter, None, id, &watch, SubscriptionOptions::default());
        }
        self.has_watches.store(true, Relaxed);
        broker.routes.invalidate();
        watch
    }

    /// Shows the watches a topic whose route is being computed.
    #[inline]
    pub(crate) fn observe_route(
        &self,
        broker: &Broker,
        topic: &str,
        is_queued_for_other_node: impl Fn(&Subscriber) -> bool,
    ) {
        if self.has_watches.load(Relaxed) {
            let matching = self.table.read().by_topic.plan(topic, 0).receivers;
            for watch in matching {
                watch.handle.observe_route(topic, broker.clock.tick(), &is_queued_for_other_node);
            }
        }
    }

    /// The watches of bridges' outgoing rules, by client ID.
    pub(super) fn topic_watches(&self) -> BTreeMap<ClientId, Arc<EditWatch>> {
        let table = self.table.read();
        let topics = table.by_destination.iter().filter(|((_, setting), _)| *setting == EditedSetting::OutgoingTopics);
        topics.map(|((client_id, _), watch)| (Arc::clone(client_id), Arc::clone(watch))).collect()
    }

    pub(super) fn remove(&self, key: &(ClientId, EditedSetting)) {
        let mut table = self.table.write();
        if let Some(watch) = table.by_destination.remove(key) {
            table.remove_routes(&watch);
        }
    }

    /// Removes the watches that have ended.
    pub(super) fn update(&self, broker: &Broker) {
        let watches: Vec<_> = self.table.read().by_destination.values().cloned().collect();
        watches.into_iter().filter(|watch| watch.has_subscriber_recovered(broker)).for_each(|watch| watch.end());
        let now_ms = broker.trusted_time.running_ms();
        let is_over = |_: &_, watch: &mut Arc<EditWatch>| {
            let is_dropped = matches!(watch.scope, Scope::Reported) && Arc::strong_count(watch) == 1;
            // A watch of topics stays as long as its stored edit, which would otherwise start it again.
            !matches!(watch.scope, Scope::Topics { .. })
                && (is_dropped || watch.has_ended() || now_ms >= watch.until_ms)
        };
        let mut table = self.table.write();
        for (_, watch) in table.by_destination.extract_if(.., is_over).collect::<Vec<_>>() {
            watch.end();
            table.remove_routes(&watch);
        }
        self.has_watches.store(!table.by_destination.is_empty(), Relaxed);
    }
}

/// Watches the subscriptions of a persistent session for which `is_lost` holds.
fn watch_subscriptions(broker: &Broker, subscriber: &Arc<Subscriber>, before: &Rights, is_lost: impl Fn(&str) -> bool) {
    let Some((shard, id)) = subscriber.session else { return };
    let mut subscriptions: Vec<Arc<str>> = (broker.store.lock(shard).session(id).into_iter())
        .flat_map(|session| session.subscriptions().filter(|(_, state)| state.stream_position().is_none()))
        .map(|(filter, _)| Arc::clone(filter))
        .collect();
    subscriptions.retain(|filter| is_lost(filter));
    let watches = &broker.edits.watches;
    if subscriptions.is_empty() || watches.table.read().by_destination.len() >= MAX_WATCHED_SUBSCRIBERS {
        return;
    }
    let filters = subscriptions.iter().map(|filter| Name::subscribed(filter).topic().to_owned()).collect();
    let scope = Scope::Subscriber { subscriber: Arc::clone(subscriber), before: before.clone(), subscriptions };
    let key = (Arc::clone(&subscriber.client_id), EditedSetting::Permissions);
    watches.start(broker, key, (scope, filters), broker.trusted_time.running_ms() + GRACE_PERIOD_MS);
}

/// Handles an edit of the rules or roles, given the subscriber's own rights and its routing rights before the edit.
///
/// An offline session may be routed by wider rights than its own. It then misses messages only after its next login.
pub(crate) fn on_rights_edited(broker: &Broker, subscriber: &Arc<Subscriber>, (own, routing): (&Rights, &Rights)) {
    if is_bridge(&subscriber.client_id) {
        broker.edits.bridge_rights_changes.send_replace(());
    }
    let mut changes = vec![(own, subscriber.rights()), (routing, subscriber.routing_rights())];
    changes.retain(|(before, after)| !after.is_open() && !before.has_same_rules(after));
    if !changes.is_empty() {
        let is_lost = |filter: &str| changes.iter().any(|(before, after)| before.loses_messages_in(after, filter));
        watch_subscriptions(broker, subscriber, routing, is_lost);
    }
}

/// Detects the edits that were made while the broker was stopped. The earlier rules are unknown, but they have granted
/// each stored subscription.
pub(super) async fn watch_revoked_subscriptions(broker: &Broker) {
    let clients = broker.routes.persistent_subscribers().filter(|subscriber| !is_bridge(&subscriber.client_id));
    for batch in clients.collect::<Vec<_>>().chunks(SESSIONS_PER_YIELD) {
        for subscriber in batch {
            let rights = subscriber.routing_rights();
            let is_revoked = |filter: &str| rights.granted_qos(&Name::subscribed(filter), QoS::ExactlyOnce).is_none();
            if !rights.is_open() {
                watch_subscriptions(broker, subscriber, &Rights::open(), is_revoked);
            }
        }
        task::yield_now().await;
    }
}

impl HistoryHandle {
    /// Starts a watch to which a bridge reports its messages. It lasts until the running time `until_ms`, or by default
    /// for the grace period.
    #[must_use]
    pub fn watch_edit(&self, client_id: &str, setting: EditedSetting, until_ms: Option<u64>) -> Arc<EditWatch> {
        let broker = &*self.broker;
        let until_ms = until_ms.unwrap_or_else(|| broker.trusted_time.running_ms() + GRACE_PERIOD_MS);
        broker.edits.watches.start(broker, (client_id.into(), setting), (Scope::Reported, Vec::new()), until_ms)
    }

    /// The destinations whose messages an edit has stopped, as far as this node has seen.
    #[must_use]
    pub fn stopped_destinations(&self) -> Vec<StoppedDestination> {
        let now = self.broker.clock.tick();
        let describe = |((client_id, setting), watch): (&(ClientId, EditedSetting), &Arc<EditWatch>)| {
            let miss = watch.first_miss.lock();
            let miss = miss.as_ref().filter(|miss| now.since(miss.at) >= REPORT_DELAY_MS && !watch.has_ended())?;
            let topic = shorten(&miss.topic).into_owned();
            let since = Wall(self.broker.clock.now().0.saturating_sub(now.since(miss.at)));
            Some(StoppedDestination { client_id: Arc::clone(client_id), setting: *setting, topic, since })
        };
        self.broker.edits.watches.table.read().by_destination.iter().filter_map(describe).collect()
    }
}
