//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use super::build::{self, Previous};
use super::source::can_read_again;
use super::{Error, process};
use nightjar_bridge::BridgeConfig;
use nightjar_broker::{Access, Broker, Limits, ListenerSettings};
use nightjar_config::{Config, ConfigErrors, Loaded, Sources};
use nightjar_platform::clock::Clock;
use nightjar_transport::Renewal;
use std::sync::Arc;

/// The parts of a node that a configuration describes.
pub struct Parts {
    /// Authentication and access rules.
    pub access: Access,
    /// The limits of the node.
    pub limits: Limits,
    /// The listeners by name, in the configuration's order.
    pub listeners: Vec<(Arc<str>, ListenerSettings)>,
    /// New certificates for the listeners in use whose files have changed.
    pub renewals: Vec<Renewal>,
    /// The bridges.
    pub bridges: Vec<BridgeConfig>,
    /// The settings of the cluster, if the node is part of one.
    pub cluster: Option<nightjar_cluster::ClusterSettings>,
    /// Settings and rules that are valid, but probably do not do what the operator intends.
    pub warnings: Vec<String>,
}

impl Parts {
    /// Applies certificates, access rules and limits to a running broker.
    pub fn apply(self, broker: &Broker) {
        self.renewals.into_iter().for_each(Renewal::commit);
        broker.replace_limits(self.limits);
        broker.replace_access(self.access);
    }
}

/// Reads the configuration for [`run`].
///
/// # Errors
/// Returns all errors in the configuration and in the files that it names.
pub fn load(sources: &Sources, clock: &Clock) -> Result<Loaded, ConfigErrors> {
    if !can_read_again(sources) {
        // `run` could not recover newer settings, so they must be reported.
        return Config::load(sources);
    }
    build::load(sources, clock).map(Loaded::from_internal)
}

/// Builds the parts.
///
/// # Errors
/// Returns all errors in the configuration and in the files that it names.
pub fn build_parts(loaded: &Loaded, clock: &Clock, previous: Option<&Previous<'_>>) -> Result<Parts, ConfigErrors> {
    let build::NodeParts { access, limits, listeners, renewals, bridges, cluster, warnings, .. } =
        build::build_parts(&loaded.to_internal(), clock, previous)?;
    let bridges = bridges.into_iter().map(BridgeConfig::from_internal).collect();
    Ok(Parts { access, limits, listeners, renewals, bridges, cluster, warnings })
}

/// Runs a node until SIGTERM or SIGINT, then stops it cleanly. SIGHUP reloads the configuration from `sources`.
/// Settings that [`Config`] cannot hold are read from `sources`.
///
/// A failure of the store, or a panic in a thread or task that the node depends on, ends the process with exit code 70. To run a
/// broker beside other work, use [`Builder`](crate::Builder).
///
/// # Errors
/// When the node cannot start, or when its membership in the cluster ends.
pub fn run(sources: &Sources, loaded: Loaded) -> Result<(), Error> {
    let loaded = if can_read_again(sources) { loaded.complete(sources)? } else { loaded.to_internal() };
    process::run(sources, loaded)
}
