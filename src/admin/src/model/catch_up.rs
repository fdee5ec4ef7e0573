//! The progress of a connected bridge through its backlog.

use crate::model::bridge::BridgeStatus;
use crate::model::node_api::NodeApi;
use nightjar_broker::{CatchUpStatus, Handle};
use serde::Serialize;
use std::collections::BTreeMap;

/// Younger messages are live traffic.
const MIN_BACKLOG_AGE_MS: u64 = 1_000;
/// If a backlog shrinks at less than this fraction of the catch-up rate, the link or the remote is the limit.
const RATE_LIMITED_FRACTION: f64 = 0.7;

/// The progress of a connected bridge through its backlog.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct CatchUp {
    /// The estimated time until the queue is empty, based on the last 30 seconds. `null` if the queue has not shrunk.
    remaining_seconds: Option<u64>,
    /// The current catch-up rate in messages per second. `null` if it is unlimited.
    rate: Option<u64>,
    /// How to go faster. `null` unless the catch-up rate is what limits the bridge.
    pub(crate) advice: Option<String>,
}

impl CatchUp {
    /// `observed` is the number of messages by which the queue shrinks each second.
    fn new(bridge: &BridgeStatus, pace: CatchUpStatus, observed: Option<f64>) -> Option<Self> {
        let queue = &bridge.queue;
        if !bridge.is_connected() || queue.oldest_ms? < MIN_BACKLOG_AGE_MS {
            return None;
        }
        let rate = Some(pace.rate).filter(|rate| *rate > 0);
        // The rate may have been lowered since the samples were taken.
        let observed = observed.map(|observed| rate.map_or(observed, |rate| observed.min(rate as f64)));
        let is_limit = |rate: &u64| observed.is_some_and(|observed| observed >= *rate as f64 * RATE_LIMITED_FRACTION);
        let advice = rate.filter(is_limit).map(|rate| {
            if pace.remote_dropped > 0 {
                return format!(
                    "raise the remote's max_queued_messages (it drops messages; the rate is {rate} messages/s)"
                );
            }
            let first = if bridge.is_sink() { "" } else { "; on a mosquitto remote, first raise max_queued_messages" };
            format!("raise bridges.{}.catch_up_rate (the rate is {rate} messages/s){first}", bridge.name)
        });
        Some(Self {
            remaining_seconds: observed.map(|rate| (queue.messages as f64 / rate).ceil() as u64),
            rate,
            advice,
        })
    }
}

/// A bridge's current catch-up, and the losses of recent ones.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct CatchUpReport {
    /// The progress through the backlog. `null` unless the bridge is connected on this node and has a backlog.
    pub(crate) catch_up: Option<CatchUp>,
    /// The messages that the remote broker reported as dropped during this node's recent catch-ups.
    pub(crate) remote_dropped: u64,
}

impl CatchUpReport {
    pub(crate) fn new(handle: &Handle, node: &dyn NodeApi, bridge: &BridgeStatus) -> Self {
        let pace = handle.bridging().catch_up_status(&bridge.name).unwrap_or_default();
        Self {
            catch_up: CatchUp::new(bridge, pace, node.bridge_drain_rate(&bridge.name)),
            remote_dropped: pace.remote_dropped,
        }
    }

    pub(crate) fn by_bridge(handle: &Handle, node: &dyn NodeApi) -> BTreeMap<String, Self> {
        node.bridges().iter().map(|bridge| (bridge.name.clone(), Self::new(handle, node, bridge))).collect()
    }

    pub(crate) fn remaining_seconds(&self) -> Option<u64> {
        self.catch_up.as_ref()?.remaining_seconds
    }
}

/// Formats an estimated duration.
#[must_use]
pub fn format_estimate(seconds: u64) -> String {
    match seconds {
        0..120 => format!("about {seconds} s"),
        120..7_200 => format!("about {} minutes", seconds / 60),
        _ => format!("about {} hours", seconds / 3_600),
    }
}
