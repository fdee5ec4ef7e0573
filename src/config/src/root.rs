//! The whole configuration: its sections, and the checks that span several of them.

use crate::effective::setting_keys;
use crate::masking::Substitutions;
use crate::reader::Reader;
use crate::sections::Section;
use crate::{
    Access, Admin, Auth, Backup, Bridge, Cluster, ConfigErrors, Durability, Limits, ListenAddress, Listener, Log, Mqtt,
    Node, Origin, Session, Sources, Store, Stream, Sys, Upgrade, access, layers, topics,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The complete, validated configuration. The default is that of a broker without any settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Process settings.
    pub node: Node,
    /// The listeners for clients; at least one.
    pub listeners: Vec<Listener>,
    /// Bridges to other brokers, and sinks.
    pub bridges: Vec<Bridge>,
    /// The streams, sorted by name.
    pub streams: Vec<Stream>,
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
    /// Settings of the `$SYS` topics.
    pub sys: Sys,
    /// Logging settings.
    pub log: Log,
    /// Scheduled backups.
    pub backup: Backup,
    /// The finalization of upgrades.
    pub upgrade: Upgrade,
    /// The values that the config files have taken from the environment.
    pub substitutions: Substitutions,
    /// The names of the ignored environment variables that resemble settings.
    pub stray_variables: Vec<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node: Node::default(),
            listeners: vec![Listener::default()],
            bridges: Vec::new(),
            streams: Vec::new(),
            store: Store::default(),
            session: Session::default(),
            mqtt: Mqtt::default(),
            limits: Limits::default(),
            auth: Auth::default(),
            access: Access::default(),
            admin: Admin::default(),
            cluster: Cluster::default(),
            sys: Sys::default(),
            log: Log::default(),
            backup: Backup::default(),
            upgrade: Upgrade::default(),
            substitutions: Substitutions::default(),
            stray_variables: Vec::new(),
        }
    }
}

/// A configuration with the origin of its values.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// The origin of each value that is not a default, by `section.key`.
    pub origins: BTreeMap<String, Origin>,
    /// The configuration and secret files that were read, if that is known.
    pub files: Vec<std::path::PathBuf>,
}

impl Config {
    /// Reads and validates the configuration. Changes nothing.
    ///
    /// # Errors
    /// Returns all errors, not only the first.
    pub fn load(sources: &Sources) -> Result<Loaded, ConfigErrors> {
        let (loaded, errors) = Self::load_partly(sources)?;
        if errors.0.is_empty() { Ok(loaded) } else { Err(errors) }
    }

    /// Like [`Self::load`], but returns the configuration together with its errors, so that the caller can check for
    /// further errors. Invalid settings keep their defaults.
    ///
    /// # Errors
    /// When a config file cannot be read.
    pub fn load_partly(sources: &Sources) -> Result<(Loaded, ConfigErrors), ConfigErrors> {
        Self::load_partly_over(None, sources)
    }

    /// Like [`Self::load_partly`], with a layer below the sources.
    ///
    /// # Errors
    /// When a config file cannot be read.
    pub fn load_partly_over(
        base: Option<&layers::BaseLayer>,
        sources: &Sources,
    ) -> Result<(Loaded, ConfigErrors), ConfigErrors> {
        let raw = layers::merge_sources(base, sources)?;
        let (files, stray_variables) = (raw.files.clone(), raw.stray_variables.clone());
        let mut reader = Reader::new(raw);
        let config = Self { stray_variables, ..Self::read(&mut reader) };
        config.check(&mut reader);
        let (origins, errors) = reader.finish();
        Ok((Loaded { config, origins, files }, ConfigErrors(errors)))
    }

    fn read(reader: &mut Reader) -> Self {
        let mut listeners: Vec<Listener> =
            reader.table_names("listeners").iter().map(|name| Listener::read(name, reader)).collect();
        if listeners.is_empty() {
            listeners.push(Listener::default());
        }
        let auth = Auth::read(reader);
        let authentication = auth.is_configured(listeners.iter().any(Listener::uses_certificate_names));
        listeners.iter_mut().for_each(|listener| listener.apply_anonymous_default(reader, authentication));
        Self {
            node: Node::read(reader),
            listeners,
            bridges: reader.table_names("bridges").iter().map(|name| Bridge::read(name, reader)).collect(),
            streams: Stream::read_all(reader),
            store: Store::read(reader),
            session: Session::read(reader),
            mqtt: Mqtt::read(reader),
            limits: Limits::read(reader),
            auth,
            access: Access::read(reader),
            admin: Admin::read(reader),
            cluster: Cluster::read(reader),
            sys: Sys::read(reader),
            log: Log::read(reader),
            backup: Backup::read(reader),
            upgrade: Upgrade::read(reader),
            substitutions: reader.substitutions.clone(),
            stray_variables: Vec::new(),
        }
    }

    /// A warning about the [`stray_variables`](Self::stray_variables), if there are any.
    #[must_use]
    pub fn stray_variable_warning(&self) -> Option<String> {
        let names = self.stray_variables.iter().map(|name| name.escape_debug().to_string()).collect::<Vec<_>>();
        (!names.is_empty()).then(|| {
            format!(
                "the broker ignores {}: the variable of a setting has two underscores between its parts, as in \
                 NIGHTJAR_LOG__LEVEL",
                names.join(", ")
            )
        })
    }

    /// Whether any authentication method is configured.
    #[must_use]
    pub(crate) fn has_authentication(&self) -> bool {
        self.auth.is_configured(self.listeners.iter().any(Listener::uses_certificate_names))
    }

    /// Checks settings that depend on each other.
    fn check(&self, reader: &mut Reader) {
        // An authentication method whose setting is invalid was already reported, and must not also be reported as
        // missing.
        let authentication =
            self.has_authentication() || setting_keys(|role| role.enables_login).any(|key| reader.is_invalid(key));
        for (position, listener) in self.listeners.iter().enumerate() {
            listener.check(reader);
            let key = format!("listeners.{}.address", listener.name);
            if !listener.anonymous && !authentication && !listener.address.is_local() {
                reader.report_error(
                    &format!("listeners.{}.anonymous", listener.name),
                    format!(
                        "{} can be reached from other machines and there is no authentication: set auth.password_file \
                         or another authentication method (auth.admin_password for dynamic security), \
                         or set this to true (or start with --anonymous) to accept all clients, or listen on a \
                         loopback address",
                        listener.address
                    ),
                );
            }
            if let (ListenAddress::Ip(address), Some(admin)) = (&listener.address, self.admin.address)
                && address.port() == admin.port()
                && admin.port() != 0
                && (address.ip() == admin.ip() || address.ip().is_unspecified() || admin.ip().is_unspecified())
                && address.is_ipv4() == admin.is_ipv4()
            {
                let text = format!("{address} is already used by admin.address: give one of them another port");
                reader.report_error(&key, text);
            }
            let has_port = !matches!(listener.address, ListenAddress::Ip(address) if address.port() == 0);
            let same = |other: &&Listener| {
                other.address == listener.address
                    && has_port
                    && !reader.is_invalid(&format!("listeners.{}.address", other.name))
            };
            if let Some(other) = self.listeners[..position].iter().find(same) {
                reader.report_error(&key, format!("{} is already used by listeners.{}", listener.address, other.name));
            }
        }
        topics::check_conflicting_settings(&self.mqtt, reader);
        self.bridges.iter().for_each(|bridge| bridge.check(reader));
        self.cluster.check(self, reader);
        self.admin.check(&self.auth, reader);
        if self.access.rules.is_some() && self.access.mosquitto_acl.is_some() {
            reader.report_error(
                "access.mosquitto_acl",
                "expected either access.rules or access.mosquitto_acl, not both".to_owned(),
            );
        }
        // An explicit "off" lets one node opt out of a shared file's schedule.
        let fits_days = |every: Duration| every.as_millis().is_multiple_of(86_400_000);
        if self.backup.at.is_some() && !self.backup.every.map_or(reader.has_setting("backup.every"), fits_days) {
            reader.report_error(
                "backup.at",
                r#"a time of day needs backup.every in whole days, such as "1d""#.to_owned(),
            );
        }
        if self.auth.backoff_first > self.auth.backoff_max {
            reader.report_error("auth.backoff_first", "expected at most the value of auth.backoff_max".to_owned());
        }
        // One journal record can hold a packet from every shard, and its length field has four bytes.
        let record = u64::from(self.store.shards) * u64::from(self.mqtt.max_packet_size);
        if record > u64::from(u32::MAX) {
            reader.report_error(
                "mqtt.max_packet_size",
                format!(
                    "this value multiplied by store.shards is {record} bytes, expected less than 4 GiB: \
                     lower one of them"
                ),
            );
        }
        if self.limits.outbox_high > self.limits.outbox_max {
            reader.report_error("limits.outbox_high", "expected at most the value of limits.outbox_max".to_owned());
        }
        // Journal space is freed in whole segments, so the budget must hold several segments.
        if self.store.journal_budget < self.store.segment_size.saturating_mul(4) {
            reader.report_error("store.journal_budget", "expected at least four times store.segment_size".to_owned());
        }
        // With `durability = "memory"` the data directory is not used.
        if self.store.durability != Durability::Memory
            && let Err(problem) = access::check_folder(&self.node.data)
        {
            reader.report_error("node.data", problem);
        }
    }
}
