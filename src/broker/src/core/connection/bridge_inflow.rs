//! Pauses an incoming bridge while a subscriber of its messages is behind. The messages then wait in the queue of the
//! sending broker, instead of overflowing the subscriber's queue.

use crate::bridging::loops::STAMP_PROPERTY;
use crate::bridging::slow_subscribers::slow_recipient;
use crate::core::connection::Connection;
use crate::core::outbound::lag::{FULL, Fill};
use crate::core::routes::route::Route;
use crate::{Broker, SubscriptionScope};
use futures_util::future::join_all;
use nightjar_base::{ShardId, Tick, Wall};
use nightjar_mqtt::PublishRef;
use nightjar_platform::task;
use nightjar_policy::{Stamp, bridge_of};
use nightjar_router::Recipients;
use nightjar_telemetry::escape;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The longest pause after one message, plus a millisecond for each kB. The sender keeps receiving acknowledgements, and
/// so stays connected.
const MAX_PAUSE_MS: u64 = 2_000;
const MAX_LARGE_MESSAGE_PAUSE_MS: u64 = 20_000;
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A slowdown ends when no message has had a slow recipient for this long.
const SLOWDOWN_GAP_MS: u64 = 30_000;
/// The time that a burst may take. Messages that are published later than this after the start of a slowdown are live
/// traffic, whose delay may grow by at most this much. A longer slowdown raises an alert.
const BURST_MS: u64 = 5_000;
/// The part of a queue that a bridge's messages may fill while they are on their way to the store or to another node. It
/// grows in steps while no recipient is slow, so that many bridges that start together do not overflow the queue.
const TRANSIT_LEVEL_STEP: u32 = FULL / 128;
const MAX_TRANSIT_LEVEL: u32 = FULL / 8;

/// A period in which a bridge's messages have a slow recipient.
struct Slowdown {
    began_at: (Tick, Wall),
    latest_at: Tick,
    /// The shortest delay of a live message in milliseconds, including the difference between the brokers' clocks.
    min_live_delay: i64,
    /// Whether the bridge still waits.
    is_active: bool,
}

impl Slowdown {
    /// Records a message with a slow recipient. The bridge stops waiting if the subscriber cannot follow even the live
    /// traffic, because every subscriber would fall further behind.
    fn record_message(&mut self, published: Option<Wall>, max_ms: u64, now: Tick) {
        let elapsed = now.since(self.began_at.0);
        if let Some(offset @ BURST_MS..) = published.map(|at| at.0.saturating_sub(self.began_at.1.0)) {
            let delay = elapsed.cast_signed() - offset.cast_signed();
            self.min_live_delay = self.min_live_delay.min(delay);
            self.is_active &= delay.abs_diff(self.min_live_delay) <= BURST_MS;
        }
        self.is_active &= elapsed < max_ms;
        self.latest_at = now;
    }
}

/// The state for pausing one incoming bridge.
pub(super) struct BridgeInflow {
    /// The time after which no slowdown begins, unless the sender is a Nightjar broker. Other brokers have short queues,
    /// and drop messages for all subscribers while they wait. They are paused only for a backlog that makes a subscriber
    /// fall behind just after they connect.
    backlog_until: Option<Tick>,
    has_published: bool,
    slowdown: Option<Slowdown>,
    /// The number and size of the messages that may not have reached their queues yet.
    in_transit: (u64, u64),
    transit_level: u32,
}

impl BridgeInflow {
    pub(super) fn new(is_nightjar: bool, now: Tick) -> Box<Self> {
        Box::new(Self {
            backlog_until: (!is_nightjar).then(|| now.plus_millis(BURST_MS)),
            has_published: false,
            slowdown: None,
            in_transit: (0, 0),
            transit_level: TRANSIT_LEVEL_STEP,
        })
    }

    pub(super) fn is_slowed(&self) -> bool {
        self.slowdown.as_ref().is_some_and(|slowdown| slowdown.is_active)
    }
}

impl Connection {
    /// Pauses a bridge after a QoS 1 or 2 message, if a recipient is behind or may be.
    pub(super) fn slow_bridge_if_needed(&mut self, route: &Arc<Route>, publish: &PublishRef<'_>, wall: Wall) {
        let Some(inflow) = self.bridge_inflow.as_deref_mut().filter(|_| !self.is_closing) else { return };
        let (now, limits) = (self.broker.clock.tick(), self.broker.limits.load());
        inflow.slowdown.take_if(|slowdown| now.since(slowdown.latest_at) >= SLOWDOWN_GAP_MS);
        let is_too_late = inflow.slowdown.is_none() && inflow.backlog_until.is_some_and(|until| now >= until);
        if limits.max_bridge_slowdown_ms == 0 || is_too_late || bridge_of(&route.topic_as_sent).is_some() {
            return;
        }
        let bytes = (route.topic.len() + publish.payload.len()) as u64;
        let max_pause_ms = (MAX_PAUSE_MS + bytes / 1_000).min(MAX_LARGE_MESSAGE_PAUSE_MS);
        let is_active = std::mem::replace(&mut inflow.has_published, true) || inflow.backlog_until.is_none();
        inflow.in_transit = (inflow.in_transit.0 + 1, inflow.in_transit.1 + bytes);
        let is_too_much = |queue| Fill::new(inflow.in_transit, queue).level >= inflow.transit_level;
        let must_settle = (route.remote_routes.is_some() && is_too_much(&limits.transient_queue))
            || (is_too_much(&limits.queue) && route.has_stored_queues());
        let slow = slow_recipient(&self.broker, route, now);
        if let Some(subscriber) = slow {
            let bridge = &self.client.client_id;
            if inflow.slowdown.is_none() && is_active {
                let (bridge, subscriber) = (escape(bridge), escape(&subscriber));
                tracing::info!(%bridge, %subscriber, "slowing an incoming bridge, because a subscriber is behind");
            }
            let new = Slowdown { began_at: (now, wall), latest_at: now, min_live_delay: i64::MAX, is_active };
            let slowdown = inflow.slowdown.get_or_insert(new);
            let stamp = publish.properties.user(STAMP_PROPERTY).and_then(|text| text.parse::<Stamp>().ok());
            let published = stamp.and_then(|stamp| Some(stamp.published(wall)?.time()));
            slowdown.record_message(published, limits.max_bridge_slowdown_ms, now);
            if slowdown.is_active && now.since(slowdown.began_at.0) >= BURST_MS {
                let until = now.plus_millis(max_pause_ms + BURST_MS);
                *self.broker.slow_subscribers.reported.lock() = Some((Arc::clone(bridge), subscriber, until));
            }
            inflow.transit_level = TRANSIT_LEVEL_STEP;
        } else if must_settle {
            inflow.transit_level = (inflow.transit_level + TRANSIT_LEVEL_STEP).min(MAX_TRANSIT_LEVEL);
        } else {
            return;
        }
        inflow.in_transit = (0, 0);
        if inflow.slowdown.is_none() || inflow.is_slowed() {
            let wait = wait_for_recipients(Arc::clone(&self.broker), Arc::clone(route));
            let limit = Duration::from_millis(max_pause_ms);
            self.backpressure_pause =
                Some(Box::pin(async move { task::timeout(limit, wait).await.unwrap_or_default() }));
        }
    }
}

/// Waits until the messages in transit have reached their queues, and no recipient of `route` is behind.
async fn wait_for_recipients(broker: Arc<Broker>, route: Arc<Route>) {
    #[expect(clippy::disallowed_methods, reason = "it acknowledges nothing")]
    broker.store.wait(broker.store.submitted()).await;
    if let Some(forwarded) = broker.cluster.wait_for_forwarded() {
        forwarded.await;
    }
    // A majority commits without the subscriber's node, which sees the queue grow only when it applies the messages.
    let scope = |shard| SubscriptionScope { session: Some(shard), ..Default::default() };
    let shards = shards_read_on_other_nodes(&broker, &route);
    join_all(shards.into_iter().map(|shard| broker.cluster.subscription_barrier_for(scope(shard)))).await;
    while slow_recipient(&broker, &route, broker.clock.tick()).is_some() {
        task::sleep(PAUSE_CHECK_INTERVAL).await;
    }
}

/// The shards with a stored queue of `route` that a subscriber on another node may be reading.
fn shards_read_on_other_nodes(broker: &Broker, route: &Route) -> BTreeSet<ShardId> {
    let Recipients { receivers, groups, .. } = route.recipients();
    let members = groups.iter().flat_map(|group| group.members.iter());
    let subscribers = receivers.iter().chain(members).map(|receiver| &receiver.handle);
    let sessions = subscribers.filter(|subscriber| subscriber.remote_incarnation().is_some());
    let stored_groups = groups.iter().zip(&route.group_queue_limits).filter(|(_, limits)| limits.is_some());
    let group_shards = stored_groups.map(|(group, _)| broker.store.shard_of(&group.share));
    sessions.filter_map(|subscriber| Some(subscriber.session?.0)).chain(group_shards).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a slowdown ends. It begins at the time 1,000 s, with a message of `age` seconds. Each second,
    /// the subscriber reads what was published in `read_ms`.
    fn end_of_slowdown(age: u64, read_ms: u64) -> Option<u64> {
        let began_at = (Tick(0), Wall(1_000_000));
        let mut slowdown = Slowdown { began_at, latest_at: Tick(0), min_live_delay: i64::MAX, is_active: true };
        (0..).find(|second| {
            slowdown.record_message(
                Some(Wall((1_000 - age) * 1_000 + second * read_ms)),
                900_000,
                Tick(second * 1_000),
            );
            !slowdown.is_active
        })
    }

    #[test]
    fn a_slowdown_ends_early_only_if_live_messages_fall_further_behind() {
        assert_eq!(end_of_slowdown(0, 500), Some(21), "live traffic at twice the subscriber's rate");
        assert_eq!(end_of_slowdown(500, 500), Some(900), "a backlog");
        assert_eq!(end_of_slowdown(500, 1_500), Some(900), "a backlog that shrinks despite live traffic");
        assert_eq!(end_of_slowdown(0, 5), Some(900), "a burst");
    }
}
