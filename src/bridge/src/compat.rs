//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{BridgeActivity, Bridges, Counts, internal};
use nightjar_broker::{BridgeQueue, Limits, LoopDrops};
use nightjar_config::Bridge;
use nightjar_policy::TopicRules;
use nightjar_sink::SettingError;
use nightjar_transport::DialTlsSettings;
use std::io;
use std::sync::Arc;

/// The configuration of one bridge.
#[derive(Clone)]
pub struct BridgeConfig {
    /// The settings of the section `bridges.NAME`.
    pub bridge: Bridge,
    /// The parsed topic rules.
    pub rules: Arc<TopicRules>,
    /// Limits of the bridge's session at this broker.
    pub limits: Arc<Limits>,
}

impl BridgeConfig {
    /// Omits the added settings.
    #[doc(hidden)]
    #[must_use]
    pub fn from_internal(config: internal::BridgeConfig) -> Self {
        Self { bridge: Bridge::from_internal(config.bridge), rules: config.rules, limits: config.limits }
    }

    fn into_internal(self) -> internal::BridgeConfig {
        internal::BridgeConfig {
            bridge: self.bridge.to_internal(),
            rules: self.rules,
            selector: None,
            limits: self.limits,
        }
    }
}

/// A copy of a bridge's state, for the API.
#[derive(Clone)]
pub struct BridgeSnapshot {
    /// Its configuration.
    pub config: BridgeConfig,
    /// The bridge's current activity.
    pub activity: BridgeActivity,
    /// Its counters.
    pub counts: Arc<Counts>,
    /// Its queue at this broker.
    pub queue: BridgeQueue,
    /// Age of the oldest queued message, in milliseconds.
    pub oldest_ms: Option<u64>,
    /// The remote's messages that were dropped because they had already arrived over another path.
    pub loop_drops: LoopDrops,
}

impl BridgeSnapshot {
    fn from_internal(snapshot: internal::BridgeSnapshot) -> Self {
        let internal::BridgeSnapshot { config, activity, counts, queue, oldest_ms, loop_drops, .. } = snapshot;
        Self { config: BridgeConfig::from_internal(config), activity, counts, queue, oldest_ms, loop_drops }
    }
}

impl Bridges {
    /// Replaces all bridges: starts new ones, reconfigures changed ones, and removes those that `configs` does not
    /// name, with their queues.
    ///
    /// # Errors
    /// When a thread for a new bridge cannot be started.
    pub fn replace(&self, configs: Vec<BridgeConfig>) -> io::Result<()> {
        let all: Vec<String> = self.inspect_all().into_iter().map(|bridge| bridge.config.bridge.name).collect();
        self.reconfigure(configs.into_iter().map(BridgeConfig::into_internal).collect(), &all)
    }

    /// Like [`Self::replace`], for the start of the node: returns when every bridge has its session, so that no message
    /// published after that is missed.
    ///
    /// # Errors
    /// When a thread for a bridge cannot be started.
    pub fn start(&self, configs: Vec<BridgeConfig>) -> io::Result<()> {
        self.start_all(configs.into_iter().map(BridgeConfig::into_internal).collect())
    }

    /// The state of all bridges, by name.
    #[must_use]
    pub fn snapshots(&self) -> Vec<BridgeSnapshot> {
        self.inspect_all().into_iter().map(BridgeSnapshot::from_internal).collect()
    }

    /// The state of the bridge `name`.
    #[must_use]
    pub fn snapshot(&self, name: &str) -> Option<BridgeSnapshot> {
        self.inspect(name).map(BridgeSnapshot::from_internal)
    }
}

/// The TLS settings of a bridge.
#[must_use]
pub fn tls_settings(bridge: &Bridge) -> DialTlsSettings {
    internal::tls_settings(&bridge.to_internal())
}

/// Checks the settings of a sink that need its files or its format. An MQTT bridge always passes.
///
/// # Errors
/// With the name of the first invalid setting, and the problem.
pub fn check_sink(bridge: &Bridge) -> Result<(), SettingError> {
    internal::check_sink(&bridge.to_internal())
}
