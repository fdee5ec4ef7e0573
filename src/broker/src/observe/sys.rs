//! Publishes the `$SYS` topics, in a form that is compatible with mosquitto and its exporters.
//!
//! The values are retained in memory, not in the store. Only filters that begin with `$SYS` match them [MQTT-4.7.2-1].

use crate::Broker;
use crate::core::cluster::api::ClusterCounts;
use crate::core::message::MessageView;
use crate::core::outbound::flush;
use crate::core::publish;
use crate::core::routes::route::Route;
use crate::core::stats::Totals;
use nightjar_base::{ShardId, Tick};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The numbers of sessions, retained messages and queued messages, summed over all shards.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoreTotals {
    pub(crate) sessions: usize,
    pub(crate) attached_sessions: usize,
    pub(crate) retained_messages: usize,
    pub(crate) retained_bytes: u64,
    pub(crate) queued_messages: u64,
    pub(crate) queued_bytes: u64,
}

/// The task that publishes the `$SYS` topics every `interval`.
pub(crate) async fn run(broker: Arc<Broker>, interval: Duration) {
    let started = broker.clock.tick();
    let mut loads = LoadAverages::default();
    let mut last = (started, Totals::default());
    publish_all_sys_topics(&broker, &loads, started);
    let mut ticks = task::interval(interval);
    loop {
        ticks.tick().await;
        let now = broker.clock.tick();
        let totals = broker.counters.totals();
        loads.update(&last.1, &totals, now.since(last.0));
        last = (now, totals);
        publish_all_sys_topics(&broker, &loads, started);
    }
}

/// The current totals of the store.
pub(crate) fn store_totals(broker: &Broker) -> StoreTotals {
    let nightjar_shard::Stored { queued, queued_bytes, retained, retained_bytes } =
        crate::core::publish::delayed::store_totals_without_delayed(broker);
    let retained = usize::try_from(retained).unwrap_or(usize::MAX);
    let mut sum = StoreTotals {
        queued_messages: queued,
        queued_bytes,
        retained_messages: retained,
        retained_bytes,
        ..StoreTotals::default()
    };
    for shard in 0..broker.store.shard_count() {
        let shard = broker.store.lock(ShardId(shard));
        sum.sessions += shard.session_count();
        sum.attached_sessions += shard.attached_count();
    }
    sum
}

fn publish_all_sys_topics(broker: &Broker, loads: &LoadAverages, started: Tick) {
    let totals = broker.counters.totals();
    let stored = store_totals(broker);
    let uptime = broker.clock.tick().since(started) / 1000;
    publish_value(broker, "version", &format!("nightjar version {}", env!("CARGO_PKG_VERSION")));
    publish_value(broker, "uptime", &format!("{uptime} seconds"));
    publish_client_counts(broker, &totals, &stored);
    publish_traffic_stats(broker, &totals);
    publish_store_stats(broker, &stored);
    publish_cluster_stats(broker);
    for (name, averages) in loads.values() {
        for (minutes, average) in [1, 5, 15].iter().zip(averages) {
            publish_value(broker, &format!("load/{name}/{minutes}min"), &format!("{average:.2}"));
        }
    }
    flush::flush();
}

/// Publishes the client counts from one reading, so that they are consistent.
fn publish_client_counts(broker: &Broker, totals: &Totals, stored: &StoreTotals) {
    let connected = broker.registry.connection_count();
    let disconnected = stored.sessions.saturating_sub(stored.attached_sessions);
    for name in ["clients/connected", "clients/active"] {
        publish_value(broker, name, &connected.to_string());
    }
    for name in ["clients/disconnected", "clients/inactive"] {
        publish_value(broker, name, &disconnected.to_string());
    }
    // In a cluster every connection has its session in the store, on any node.
    let total = if broker.cluster.is_standalone() { connected + disconnected } else { stored.sessions };
    publish_value(broker, "clients/total", &total.to_string());
    publish_value(broker, "clients/maximum", &broker.registry.peak_connection_count().to_string());
    publish_value(broker, "clients/expired", &totals.sessions_expired.to_string());
}

fn publish_cluster_stats(broker: &Broker) {
    let Some(ClusterCounts { nodes, up, leads }) = broker.cluster.node_and_shard_counts() else { return };
    for (name, value) in [("nodes", nodes), ("up", up), ("leads", leads)] {
        publish_value(broker, &format!("cluster/{name}"), &value.to_string());
    }
}

fn publish_traffic_stats(broker: &Broker, totals: &Totals) {
    let dropped: u64 = totals.dropped().map(|(_, count)| count).sum();
    for (name, value) in [
        ("bytes/received", totals.bytes_received),
        ("bytes/sent", totals.bytes_sent),
        ("messages/received", totals.packets_received),
        ("messages/sent", totals.packets_sent),
        ("publish/messages/received", totals.publish_received),
        ("publish/messages/sent", totals.publish_sent),
        ("publish/messages/dropped", dropped),
        ("publish/bytes/received", totals.publish_bytes_received),
        ("publish/bytes/sent", totals.publish_bytes_sent),
    ] {
        publish_value(broker, name, &value.to_string());
    }
}

fn publish_store_stats(broker: &Broker, stored: &StoreTotals) {
    let (subscriptions, shared) = {
        let router = broker.routes.router();
        (router.len(), router.shared_len())
    };
    let sys = broker.sys_topics.len();
    for (name, value) in [
        ("subscriptions/count", subscriptions as u64),
        ("shared_subscriptions/count", shared as u64),
        ("retained messages/count", (stored.retained_messages + sys) as u64),
        ("messages/stored", stored.queued_messages + stored.retained_messages as u64),
        ("store/messages/count", stored.queued_messages + stored.retained_messages as u64),
        ("store/messages/bytes", stored.queued_bytes + stored.retained_bytes),
    ] {
        publish_value(broker, name, &value.to_string());
    }
    let (current, maximum) = nightjar_platform::memory::resident_bytes();
    publish_value(broker, "heap/current", &current.to_string());
    publish_value(broker, "heap/maximum", &maximum.to_string());
}

/// Sets the value of one `$SYS` topic, and sends it to subscribers if it has changed.
fn publish_value(broker: &Broker, name: &str, value: &str) {
    let Some(message) = broker.sys_topics.set(&format!("$SYS/broker/{name}"), value) else { return };
    let now = broker.clock.now();
    let mut source = MessageView::from_message(&message, now);
    source.retain = true;
    let route: Route = publish::route_with_hashed_members(broker, message.topic(), 0, None);
    let mut ops = Vec::new();
    publish::accept(broker, &mut source, &route, publish::Origin::Statistics, &mut ops, now);
    // QoS 0 produces operations only if it is queued for offline sessions, or recorded in a stream.
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
}

/// Moving averages of rates, per minute, over 1, 5 and 15 minutes.
#[derive(Default)]
struct LoadAverages([[f64; 3]; 9]);

impl LoadAverages {
    const LOAD_TOPIC_NAMES: [&str; 9] = [
        "messages/received",
        "messages/sent",
        "publish/received",
        "publish/sent",
        "publish/dropped",
        "bytes/received",
        "bytes/sent",
        "sockets",
        "connections",
    ];

    fn update(&mut self, before: &Totals, now: &Totals, millis: u64) {
        let dropped = |totals: &Totals| totals.dropped().map(|(_, count)| count).sum::<u64>();
        let counts = [
            now.packets_received - before.packets_received,
            now.packets_sent - before.packets_sent,
            now.publish_received - before.publish_received,
            now.publish_sent - before.publish_sent,
            dropped(now) - dropped(before),
            now.bytes_received - before.bytes_received,
            now.bytes_sent - before.bytes_sent,
            now.sockets_opened - before.sockets_opened,
            now.connections - before.connections,
        ];
        #[allow(clippy::cast_precision_loss, reason = "a rate of 2^53 a minute is not measured to the last digit")]
        let minutes = (millis.max(1) as f64) / 60_000.0;
        for (averages, count) in self.0.iter_mut().zip(counts) {
            #[allow(clippy::cast_precision_loss, reason = "as above")]
            let rate = count as f64 / minutes;
            for (average, period) in averages.iter_mut().zip([1.0, 5.0, 15.0]) {
                let weight = (-minutes / period).exp();
                *average = *average * weight + rate * (1.0 - weight);
            }
        }
    }

    fn values(&self) -> impl Iterator<Item = (&'static str, [f64; 3])> {
        Self::LOAD_TOPIC_NAMES.into_iter().zip(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_averages_converge_to_a_steady_rate() {
        let mut loads = LoadAverages::default();
        let mut totals = Totals::default();
        for _ in 0..600 {
            let before = totals;
            totals.publish_received += 100;
            loads.update(&before, &totals, 10_000);
        }
        let (_, averages) = loads.values().find(|(name, _)| *name == "publish/received").expect("it is listed");
        assert!(averages.iter().all(|average| (average - 600.0).abs() < 10.0), "{averages:?}");
    }
}
