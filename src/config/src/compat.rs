//! Released API that the product no longer uses. See `docs/dev/rust-api.md`. The *added settings* are the newer
//! settings that only the structs in `internal` can hold.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

mod sections;

pub use sections::{
    Access, Admin, Auth, Backup, Bridge, Cluster, Limits, Listener, Log, Mqtt, Node, Session, Store, Sys,
};

use crate::{Changes, ConfigError, ConfigErrors, Origin, Sources, internal};
use std::collections::BTreeMap;

/// The key prefix of the extra entries in [`Loaded::origins`] that record settings which [`Config`] cannot hold.
const OMITTED_PREFIX: &str = "omitted:";

/// The complete, validated configuration. The default is that of a broker without any settings.
///
/// This struct and its sections gain no fields. Newer settings are available through a config file or `Builder::set`.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Process settings.
    pub node: Node,
    /// The listeners for clients; at least one.
    pub listeners: Vec<Listener>,
    /// Bridges to other brokers, and sinks.
    pub bridges: Vec<Bridge>,
    /// Durability settings.
    pub store: Store,
    /// Sessions and their queues.
    pub session: Session,
    /// Limits of the MQTT protocol.
    pub mqtt: Mqtt,
    /// Resource limits.
    pub limits: Limits,
    /// Authentication.
    pub auth: Auth,
    /// Access rules.
    pub access: Access,
    /// The admin API.
    pub admin: Admin,
    /// Cluster settings.
    pub cluster: Cluster,
    /// The `$SYS` topics.
    pub sys: Sys,
    /// The log.
    pub log: Log,
    /// Scheduled backups.
    pub backup: Backup,
}

impl Default for Config {
    fn default() -> Self {
        Self::from_internal(internal::Config::default())
    }
}

impl Config {
    /// Reads and validates the configuration. Changes nothing.
    ///
    /// # Errors
    /// Returns all errors, not only the first. A newer setting that this struct cannot hold is an error.
    pub fn load(sources: &Sources) -> Result<Loaded, ConfigErrors> {
        let (loaded, errors) = Self::load_partly(sources)?;
        if errors.0.is_empty() { Ok(loaded) } else { Err(errors) }
    }

    /// Reads the configuration and returns it with its errors, so that the caller can look for more. Invalid settings
    /// keep their defaults.
    ///
    /// # Errors
    /// When a config file cannot be read.
    pub fn load_partly(sources: &Sources) -> Result<(Loaded, ConfigErrors), ConfigErrors> {
        let (loaded, mut errors) = internal::Config::load_partly(sources)?;
        let released = Loaded::from_internal(loaded.clone());
        errors.0.extend(lost_settings(&loaded, &released.config.to_internal()));
        Ok((released, errors))
    }

    /// Whether any authentication method is configured.
    #[must_use]
    pub fn has_authentication(&self) -> bool {
        self.to_internal().has_authentication()
    }

    /// Warnings about passwords and keys with whitespace that is probably unintended. Each begins with its setting.
    #[must_use]
    pub fn secret_warnings(&self) -> Vec<String> {
        self.to_internal().secret_warnings()
    }

    /// Compares with the configuration `new`.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Changes {
        self.to_internal().changes(&new.to_internal())
    }

    /// An example config file that lists every key with its default and description.
    #[must_use]
    pub fn example() -> String {
        internal::Config::example()
    }

    /// The manual's reference page of all settings.
    #[must_use]
    pub fn manual() -> String {
        internal::Config::manual()
    }

    fn from_internal(config: internal::Config) -> Self {
        Self {
            listeners: config.listeners.into_iter().map(Listener::from_internal).collect(),
            bridges: config.bridges.into_iter().map(Bridge::from_internal).collect(),
            node: Node::from_internal(config.node),
            store: Store::from_internal(config.store),
            session: Session::from_internal(config.session),
            mqtt: Mqtt::from_internal(config.mqtt),
            limits: Limits::from_internal(config.limits),
            auth: Auth::from_internal(config.auth),
            access: Access::from_internal(config.access),
            admin: Admin::from_internal(config.admin),
            cluster: Cluster::from_internal(config.cluster),
            sys: Sys::from_internal(config.sys),
            log: Log::from_internal(config.log),
            backup: Backup::from_internal(config.backup),
        }
    }

    /// Gives the added settings their defaults.
    #[doc(hidden)]
    #[must_use]
    pub fn to_internal(&self) -> internal::Config {
        self.apply_to(internal::Config::default())
    }

    /// Takes the added settings from `base`. Listeners and bridges are matched by name.
    #[doc(hidden)]
    #[must_use]
    pub fn apply_to(&self, mut base: internal::Config) -> internal::Config {
        let listener = |listener: &Listener| match base.listeners.iter().find(|other| other.name == listener.name) {
            Some(base) => listener.apply_to(base.clone()),
            None => listener.to_internal(),
        };
        let bridge = |bridge: &Bridge| match base.bridges.iter().find(|other| other.name == bridge.name) {
            Some(base) => bridge.apply_to(base.clone()),
            None => bridge.to_internal(),
        };
        base.listeners = self.listeners.iter().map(listener).collect();
        base.bridges = self.bridges.iter().map(bridge).collect();
        base.node = self.node.apply_to(base.node);
        base.store = self.store.apply_to(base.store);
        base.session = self.session.apply_to(base.session);
        base.mqtt = self.mqtt.apply_to(base.mqtt);
        base.limits = self.limits.apply_to(base.limits);
        base.auth = self.auth.apply_to(base.auth);
        base.access = self.access.apply_to(base.access);
        base.admin = self.admin.apply_to(base.admin);
        base.cluster = self.cluster.apply_to(base.cluster);
        base.sys = self.sys.apply_to(base.sys);
        base.log = self.log.apply_to(base.log);
        base.backup = self.backup.apply_to(base.backup);
        base
    }
}

/// Reports each explicit setting of `loaded` that `kept` lacks. Ignoring one could turn off a security feature.
fn lost_settings(loaded: &internal::Loaded, kept: &internal::Config) -> Vec<ConfigError> {
    const PROBLEM: &str =
        "config::Config cannot hold this value: use Builder::config_file, or node::load and node::run";
    let mut config = loaded.config.clone();
    // An explicit `drop_oldest` becomes `"default"` after a round trip through the released `Bridge`. That value was
    // valid in earlier releases, so it must not be reported as lost.
    let drop_oldest = internal::BridgeOverflow(Some(crate::Overflow::DropOldest));
    for bridge in config.bridges.iter_mut().filter(|bridge| bridge.queue_overflow == drop_oldest) {
        bridge.queue_overflow = internal::BridgeOverflow(None);
    }
    let Changes { applied, needs_restart, fixed } = config.changes(kept);
    // `changes` reports a missing stream by its table name, but only settings have an origin. Therefore list the
    // settings of each missing stream.
    let is_lost = |stream: &&internal::Stream| !kept.streams.iter().any(|other| other.name == stream.name);
    let streams = config.streams.iter().filter(is_lost).flat_map(internal::Stream::describe);
    let streams = streams.map(|setting| setting.key).collect();
    let error = |key: String| {
        let origin = loaded.origins.get(&key)?.clone();
        Some(ConfigError { origin: Some(origin), key, problem: PROBLEM.to_owned() })
    };
    [applied, needs_restart, fixed, streams].into_iter().flatten().filter_map(error).collect()
}

/// A configuration with the origin of its values.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// The origin of each value that is not a default, by `section.key`.
    pub origins: BTreeMap<String, Origin>,
}

impl Loaded {
    /// The whole configuration as a config file, with the origin of each value.
    #[must_use]
    pub fn effective(&self) -> String {
        self.to_internal().effective()
    }

    /// Like [`Self::effective`], but settings that need a restart have their values from `started`.
    #[must_use]
    pub fn in_force(&self, started: &Config) -> String {
        self.to_internal().in_force(&started.to_internal())
    }

    /// Omits the added settings, and records their keys for [`Self::complete`].
    #[doc(hidden)]
    #[must_use]
    pub fn from_internal(loaded: internal::Loaded) -> Self {
        let config = Config::from_internal(loaded.config.clone());
        let omitted = lost_settings(&loaded, &config.to_internal()).into_iter();
        let mut origins = loaded.origins;
        origins.extend(omitted.filter_map(|lost| Some((format!("{OMITTED_PREFIX}{}", lost.key), lost.origin?))));
        Self { config, origins }
    }

    /// Reads the added settings from `sources`.
    ///
    /// # Errors
    /// When `sources` no longer has a valid value for an omitted setting. Other errors are ignored, because a program
    /// may use a configuration that does not come from `sources`.
    #[doc(hidden)]
    pub fn complete(self, sources: &Sources) -> Result<internal::Loaded, ConfigErrors> {
        const PROBLEM: &str = "this setting was removed or became unreadable during the start: check the config file";
        let current = internal::Config::load_partly(sources).ok();
        let is_valid = |key: &str| {
            current.as_ref().is_some_and(|(loaded, errors)| {
                loaded.origins.contains_key(key) && errors.0.iter().all(|error| error.key != key)
            })
        };
        let missing = self.origins.iter().filter_map(|(key, origin)| {
            let key = key.strip_prefix(OMITTED_PREFIX).filter(|key| !is_valid(key))?;
            Some(ConfigError { origin: Some(origin.clone()), key: key.to_owned(), problem: PROBLEM.to_owned() })
        });
        let missing: Vec<ConfigError> = missing.collect();
        if !missing.is_empty() {
            return Err(ConfigErrors(missing));
        }
        let base = current.map(|(loaded, _)| loaded.config).unwrap_or_default();
        Ok(internal::Loaded { config: self.config.apply_to(base), origins: self.origins, files: Vec::new() })
    }

    /// Gives the added settings their defaults.
    #[doc(hidden)]
    #[must_use]
    pub fn to_internal(&self) -> internal::Loaded {
        internal::Loaded { config: self.config.to_internal(), origins: self.origins.clone(), files: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(settings: &[&str]) -> internal::Loaded {
        let set = ["store.durability=memory"].iter().chain(settings).map(ToString::to_string).collect();
        internal::Config::load(&Sources { set, ..Sources::default() }).expect("valid settings")
    }

    #[test]
    fn released_settings_survive_both_conversions() {
        let loaded = load(&[
            "node.workers=3",
            "listeners.a.address=127.0.0.1:1",
            "listeners.b.address=127.0.0.1:2",
            "bridges.cloud.address=mqtt://127.0.0.1:3",
            "bridges.cloud.topics=a out",
            "bridges.cloud.preset=thingsboard",
            "bridges.hook.address=http://127.0.0.1:4/",
            "bridges.hook.topics=a out",
            "bridges.hook.queue_qos0=false",
            "session.queue_overflow=refuse",
            "mqtt.max_qos=1",
            "limits.backlog=7",
            "auth.jwt_issuer=issuer",
            "access.denied_publish=disconnect",
            "admin.address=off",
            "sys.presence=true",
            "log.level=warn",
            "backup.keep=2",
        ]);
        assert_eq!(Config::from_internal(loaded.config.clone()).to_internal(), loaded.config);
    }

    #[test]
    fn an_omitted_setting_must_still_be_valid_at_the_start() {
        let mut loaded = Loaded::from_internal(load(&["mqtt.max_qos=1"]));
        let sources = |setting: &str| Sources { set: vec![setting.to_owned()], ..Sources::default() };
        assert!(loaded.clone().complete(&sources("mqtt.max_qos=x")).is_ok());

        let origin = loaded.origins["mqtt.max_qos"].clone();
        loaded.origins.insert(format!("{OMITTED_PREFIX}mqtt.max_qos"), origin);
        for (setting, is_valid) in [("mqtt.max_qos=1", true), ("mqtt.max_qos=x", false), ("node.workers=1", false)] {
            assert_eq!(loaded.clone().complete(&sources(setting)).is_ok(), is_valid, "{setting}");
        }
    }

    #[test]
    fn streams_are_restored_from_the_sources() {
        let loaded = load(&["streams.a.topics=a/#"]);
        let sources = Sources { set: vec!["streams.a.topics=a/#".to_owned()], ..Sources::default() };
        assert!(Config::load(&sources).is_err_and(|errors| errors.to_string().contains("topics: config::Config")));
        let released = Loaded::from_internal(loaded.clone());
        assert_eq!(released.clone().complete(&sources).expect("the same sources").config, loaded.config);
        assert!(released.complete(&Sources::default()).is_err());
    }

    #[test]
    fn only_explicit_settings_are_reported_as_lost() {
        let loaded = load(&["mqtt.max_qos=1", "node.workers=3", "backup.keep=7"]);
        let lost = lost_settings(&loaded, &load(&["sys.presence=true"]).config);
        assert_eq!(lost.iter().map(|error| &*error.key).collect::<Vec<_>>(), ["mqtt.max_qos", "node.workers"]);
    }
}
