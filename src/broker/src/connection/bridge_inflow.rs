//! Pauses an incoming bridge while a subscriber of its messages is behind. The messages then wait in the queue of the
//! sending broker, instead of overflowing the subscriber's queue.

use crate::Broker;
use crate::connection::Connection;
use crate::outbound::lag::{FULL, Fill};
use crate::routes::route::Route;
use crate::slow_subscribers::slow_recipient;
use nightjar_base::Tick;
use nightjar_platform::task;
use nightjar_telemetry::escape;
use std::sync::Arc;
use std::time::Duration;

/// The longest pause after one message. The sender keeps receiving acknowledgements, and so stays connected.
const MAX_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A bridge is assumed to be sending a backlog for this long after it has connected or was paused.
const BACKLOG_MS: u64 = 30_000;
/// The part of a queue that a bridge's messages may fill while they are on their way to the store or to another node.
const MAX_TRANSIT_LEVEL: u32 = FULL / 8;

/// The state for pausing one incoming bridge.
pub(super) struct BridgeInflow {
    /// Whether the sender is a Nightjar broker, which has a long queue. Other brokers may drop messages for all
    /// subscribers while they wait, so they are paused only during a backlog.
    is_nightjar: bool,
    connected_at: Tick,
    paused_at: Option<Tick>,
    /// The number and size of the messages that may not have reached their queues yet.
    in_transit: (u64, u64),
}

impl BridgeInflow {
    pub(super) fn new(is_nightjar: bool, now: Tick) -> Box<Self> {
        Box::new(Self { is_nightjar, connected_at: now, paused_at: None, in_transit: (0, 0) })
    }
}

impl Connection {
    /// Pauses a bridge after a QoS 1 or 2 message with `payload_bytes`, if a recipient is behind or may be.
    pub(super) fn slow_bridge_if_needed(&mut self, route: &Arc<Route>, payload_bytes: usize) {
        let Some(inflow) = self.bridge_inflow.as_deref_mut().filter(|_| !self.is_closing) else { return };
        let (now, limits) = (self.broker.clock.tick(), self.broker.limits.load());
        let has_backlog = now.since(inflow.paused_at.unwrap_or(inflow.connected_at)) < BACKLOG_MS;
        if limits.max_bridge_slowdown_ms == 0 || !(inflow.is_nightjar || has_backlog) {
            return;
        }
        inflow.in_transit.0 += 1;
        inflow.in_transit.1 += (route.topic.len() + payload_bytes) as u64;
        let is_too_much = |queue| Fill::new(inflow.in_transit, queue).level >= MAX_TRANSIT_LEVEL;
        let must_settle = (route.remote_routes.is_some() && is_too_much(&limits.transient_queue))
            || (is_too_much(&limits.queue) && route.has_stored_queues());
        if let Some(subscriber) = slow_recipient(&self.broker, route, now) {
            if inflow.paused_at.replace(now).is_none() || !has_backlog {
                let (bridge, subscriber) = (escape(&self.client.client_id), escape(&subscriber));
                tracing::info!(%bridge, %subscriber, "slowing an incoming bridge, because a subscriber is behind");
            }
        } else if !must_settle {
            return;
        }
        inflow.in_transit = (0, 0);
        let wait = wait_for_recipients(Arc::clone(&self.broker), Arc::clone(route));
        self.backpressure_pause = Some(Box::pin(async { task::timeout(MAX_PAUSE, wait).await.unwrap_or_default() }));
    }
}

/// Waits until the messages in transit have reached their queues, and no recipient of `route` is behind.
async fn wait_for_recipients(broker: Arc<Broker>, route: Arc<Route>) {
    #[expect(clippy::disallowed_methods, reason = "it acknowledges nothing")]
    broker.store.wait(broker.store.submitted()).await;
    if let Some(forwarded) = broker.cluster.wait_for_forwarded() {
        forwarded.await;
    }
    while slow_recipient(&broker, &route, broker.clock.tick()).is_some() {
        task::sleep(PAUSE_CHECK_INTERVAL).await;
    }
}
