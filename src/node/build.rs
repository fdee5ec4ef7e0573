//! Builds the parts of a node from a configuration: reads files, loads certificates and parses rules. Nothing is
//! started. `check-config`, startup and reload all use this module, so they report the same errors.

use crate::node::cluster;
use crate::node::config_warnings::{
    access_rule_warnings, backup_folder_warning, missing_qos_warning, tenant_warnings, topic_filter_warnings,
    unverified_name_warning, warn_about_unmatchable_origins,
};
pub(crate) use crate::node::config_warnings::{filter_warning, is_among, unused_file_warning};
use nightjar_admin::AccessSettings;
use nightjar_auth::Auth;
use nightjar_bridge::{BridgeConfig, tls_settings};
use nightjar_broker::{Access, Broker, DeniedPublish, ForeignSession, Limits, ListenerSettings};
use nightjar_config::{
    Anonymous, Config, ConfigError, ConfigErrors, Durability, Loaded, Origin, OverridesFile, Sources, access,
};
use nightjar_platform::clock::Clock;
use nightjar_policy::{Acl, Direction, FileError, Policy, Rules, TopicRule, TopicRules};
use nightjar_transport::{
    CertificateUser, DialTls, Options, Renewal, Tls, TlsProblem, TlsSettings, WebSocket, unreadable_files,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The file in the data directory that caches the identity provider's latest JSON Web Key Set.
const KEY_CACHE_FILE: &str = "jwks-cache.json";

/// The parts of a node that a configuration describes.
pub(crate) struct NodeParts {
    /// Authentication and access rules.
    pub(crate) access: Access,
    /// The limits of the node.
    pub(crate) limits: Limits,
    /// The listeners by name, in the configuration's order.
    pub(crate) listeners: Vec<(Arc<str>, ListenerSettings)>,
    /// HTTPS, proxies and single sign-on of the admin API.
    pub(crate) admin: AccessSettings,
    /// Reloaded certificates for the open listeners whose certificate files have changed.
    pub(crate) renewals: Vec<Renewal>,
    /// The bridges.
    pub(crate) bridges: Vec<BridgeConfig>,
    /// The errors of the bridges that were skipped, by name.
    pub(crate) broken_bridges: BrokenBridges,
    /// The settings of the cluster, if the node is part of one.
    pub(crate) cluster: Option<nightjar_cluster::ClusterSettings>,
    /// Settings and rules that are valid, but probably do not do what the operator intends.
    pub(crate) warnings: Vec<String>,
}

pub(crate) type BrokenBridges = BTreeMap<String, ConfigError>;

/// The parts that are currently in use. A reload reuses those that have not changed.
pub(crate) struct Previous<'a> {
    /// The access rules in use.
    pub access: &'a Access,
    /// The TLS configuration of each open listener.
    pub tls: Vec<Arc<Tls>>,
}

/// Reads the configuration for [`run`](super::run).
///
/// # Errors
/// Returns all errors in the configuration and in the files that it names.
pub fn load(sources: &Sources, clock: &Clock) -> Result<Loaded, ConfigErrors> {
    complete(Config::load_partly(sources)?, clock)
}

/// Accepts a configuration without errors. Otherwise, adds the errors in the files that it names.
pub(crate) fn complete((loaded, mut errors): (Loaded, ConfigErrors), clock: &Clock) -> Result<Loaded, ConfigErrors> {
    if errors.0.is_empty() {
        return Ok(loaded);
    }
    if let Err(more) = build_parts(&loaded, clock, None) {
        errors.add(more);
    }
    Err(errors)
}

/// Builds the parts of a node from the loaded configuration, without starting them.
///
/// # Errors
/// Returns all errors in the configuration and in the files that it names.
pub(crate) fn build_parts(
    loaded: &Loaded,
    clock: &Clock,
    previous: Option<&Previous<'_>>,
) -> Result<NodeParts, ConfigErrors> {
    build_parts_with(loaded, clock, previous, false)
}

/// Like [`build_parts`]. If `skips_broken_bridges` is set, a broken bridge is left out instead of causing an error.
///
/// A cluster node always leaves out a bridge that a run-time change has broken, because the node may have been offline
/// when that change was validated.
pub(super) fn build_parts_with(
    loaded: &Loaded,
    clock: &Clock,
    previous: Option<&Previous<'_>>,
    skips_broken_bridges: bool,
) -> Result<NodeParts, ConfigErrors> {
    let config = &loaded.config;
    let (bridges, broken_bridges) = build_bridges(loaded);
    let overrides = OverridesFile::path(&config.node.data);
    let is_replicated = |error: &ConfigError| {
        config.cluster.listen.is_some()
            && matches!(&error.origin, Some(Origin::File { path, .. }) if *path == overrides)
    };
    let mut errors: Vec<_> =
        broken_bridges.values().filter(|error| !skips_broken_bridges && !is_replicated(error)).cloned().collect();
    let mut report = |key: String, problem: String| {
        let origin = loaded.origins.get(&key).cloned();
        errors.push(ConfigError { origin, key, problem });
    };
    let (mut listeners, mut renewals) = (Vec::new(), Vec::new());
    for listener in &config.listeners {
        warn_about_unmatchable_origins(listener);
        match load_or_reuse_tls(listener_tls_settings(listener), previous) {
            Ok((tls, renewal)) => {
                listeners.push((listener.name.as_str().into(), listener_settings(listener, config, tls)));
                renewals.extend(renewal);
            }
            Err(TlsProblem { key, text }) => {
                report(format!("listeners.{}.{key}", listener.name), text);
                // Loading stops at the first error, so also report the other unreadable files.
                let others =
                    unreadable_files(&listener_tls_settings(listener)).into_iter().filter(|other| other.key != key);
                others.for_each(|other| report(format!("listeners.{}.{}", listener.name, other.key), other.text));
            }
        }
    }
    let pairs = config.admin.certificate.iter().cloned().zip(config.admin.key.iter().cloned()).collect();
    let mut admin = AccessSettings { tls: None, config: config.admin.clone() };
    match load_or_reuse_tls(TlsSettings { pairs, ..TlsSettings::default() }, previous) {
        Ok((tls, renewal)) => {
            admin.tls = tls;
            renewals.extend(renewal);
        }
        Err(TlsProblem { key, text }) => report(format!("admin.{key}"), text),
    }
    let cluster = cluster::cluster_settings(config);
    let cluster =
        cluster.map_err(|TlsProblem { key, text }| report(format!("cluster.{key}"), text)).unwrap_or_default();
    let auth = build_authentication(config, clock, previous.map(|previous| &previous.access.auth));
    let auth =
        auth.map_err(|problems| problems.into_iter().for_each(|problem| report(problem.key.to_owned(), problem.text)));
    let policy = read_access_policy(&config.access);
    let policy = policy.map_err(|(key, all)| all.into_iter().for_each(|problem| report(key.to_owned(), problem)));
    let (Ok(auth), Ok(policy), true) = (auth, policy, errors.is_empty()) else { return Err(ConfigErrors(errors)) };
    let warnings = [
        config.secret_warnings(),
        config.stray_variable_warning().into_iter().collect(),
        topic_filter_warnings(config),
        auth.warnings(&config.auth),
        access_rule_warnings(config, &policy, &auth),
        tenant_warnings(config),
        unverified_name_warning(config, &policy, &auth).into_iter().collect(),
        backup_folder_warning(config).into_iter().collect(),
        super::disk_budget::budget_warning(config, 0).into_iter().collect(),
        auth.sign_on_warnings(config),
        config.bridges.iter().filter_map(|bridge| missing_qos_warning(config, bridge)).collect(),
        config
            .bridges
            .iter()
            .filter_map(|bridge| filter_warning(&bridge.name, bridge.filter.as_ref()?, &bridge.topics))
            .collect(),
        broken_bridges
            .values()
            .filter(|_| config.cluster.role != nightjar_config::NodeRole::Witness)
            .map(ToString::to_string)
            .collect(),
    ]
    .concat();
    Ok(NodeParts {
        access: build_access(loaded, auth, policy),
        limits: Limits::for_clients(config, None),
        listeners,
        admin,
        renewals,
        bridges,
        broken_bridges,
        cluster,
        warnings,
    })
}

fn build_authentication(
    config: &Config,
    clock: &Clock,
    previous: Option<&Auth>,
) -> Result<Auth, Vec<nightjar_auth::FileError>> {
    let certificates = config.listeners.iter().any(nightjar_config::Listener::uses_certificate_names);
    Auth::new(&config.auth, certificates, clock.clone(), previous)?.with_single_sign_on(config, previous)
}

/// Reads the files for authentication again, and keeps the access rules of `current`. `None` if a file is invalid.
pub(super) fn rebuild_authentication(loaded: &Loaded, clock: &Clock, current: &Access) -> Option<Access> {
    let auth = build_authentication(&loaded.config, clock, Some(&current.auth)).ok()?;
    Some(build_access(loaded, auth, current.policy.clone()))
}

fn build_access(loaded: &Loaded, auth: Auth, policy: Policy) -> Access {
    let config = &loaded.config;
    if config.store.durability != Durability::Memory {
        auth.use_key_cache(&config.node.data.join(KEY_CACHE_FILE));
    }
    let exempt = config.listeners.iter().filter(|listener| !listener.access_rules);
    let has_default_anonymous = |name: &&String| !loaded.origins.contains_key(&format!("listeners.{name}.anonymous"));
    let default_anonymous =
        config.listeners.iter().map(|listener| &listener.name).filter(has_default_anonymous).cloned().collect();
    let is_unchecked =
        |listener: &nightjar_config::Listener| listener.authentication.as_ref().is_some_and(Vec::is_empty);
    Access {
        auth: auth.with_unsaid(default_anonymous).with_unchecked_listener(config.listeners.iter().any(is_unchecked)),
        policy,
        exempt_listeners: exempt.map(|listener| listener.name.as_str().into()).collect(),
        denied_publish: match config.access.denied_publish {
            nightjar_config::DeniedPublish::Auto => DeniedPublish::Auto,
            nightjar_config::DeniedPublish::Drop => DeniedPublish::Drop,
            nightjar_config::DeniedPublish::Disconnect => DeniedPublish::Disconnect,
        },
        other_user: match config.auth.foreign_session {
            nightjar_config::ForeignSession::Refuse => ForeignSession::Refuse,
            nightjar_config::ForeignSession::End => ForeignSession::End,
        },
        allows_unverified_names: config.access.unverified_names,
        parent_mount_points: config.access.parent_mount_points.clone(),
    }
}

/// Builds the valid bridges, and returns the errors of the others.
pub(super) fn build_bridges(loaded: &Loaded) -> (Vec<BridgeConfig>, BrokenBridges) {
    let mut bridge_configs = Vec::new();
    let mut broken = BrokenBridges::new();
    for bridge in &loaded.config.bridges {
        match build_bridge(bridge, &loaded.config) {
            Ok(bridge_config) => bridge_configs.push(bridge_config),
            Err((key, problem)) => {
                let (key, problem) = (format!("bridges.{}.{key}", bridge.name), bridge.substitutions.mask(&problem));
                broken.insert(
                    bridge.name.clone(),
                    ConfigError { origin: loaded.origins.get(&key).cloned(), key, problem },
                );
            }
        }
    }
    (bridge_configs, broken)
}

impl NodeParts {
    /// Applies certificates, access rules and limits to a running broker.
    pub(crate) fn apply(self, broker: &Broker) {
        self.renewals.into_iter().for_each(Renewal::commit);
        broker.replace_limits(self.limits);
        broker.replace_access(self.access);
    }
}

/// Loads the TLS configuration of a listener or the admin API. If the settings are unchanged, reuses the current
/// configuration, and also returns a [`Renewal`] if its files have changed.
fn load_or_reuse_tls(
    settings: TlsSettings,
    previous: Option<&Previous<'_>>,
) -> Result<(Option<Arc<Tls>>, Option<Renewal>), TlsProblem> {
    if settings.pairs.is_empty() {
        return Ok((None, None));
    }
    // Reusing the current TLS configuration lets clients resume their TLS sessions, unless one of its files has
    // changed.
    let in_use = previous.and_then(|previous| previous.tls.iter().find(|tls| *tls.settings() == settings));
    match in_use {
        Some(tls) => tls.load_if_changed().map(|renewal| (Some(Arc::clone(tls)), renewal)),
        None => Tls::new(settings).map(|tls| (Some(tls), None)),
    }
}

fn listener_tls_settings(listener: &nightjar_config::Listener) -> TlsSettings {
    TlsSettings {
        pairs: listener.certificate.iter().cloned().zip(listener.key.iter().cloned()).collect(),
        intermediates: listener.intermediates.clone(),
        client_ca: listener.client_ca.first().cloned(),
        client_required: listener.client_certificate_required,
        crl: listener.crl.first().cloned(),
        user: match listener.identity {
            nightjar_config::Identity::None => CertificateUser::None,
            nightjar_config::Identity::CommonName => CertificateUser::CommonName,
            nightjar_config::Identity::AlternativeName => CertificateUser::AlternativeName,
        },
    }
}

fn listener_settings(listener: &nightjar_config::Listener, config: &Config, tls: Option<Arc<Tls>>) -> ListenerSettings {
    let websocket = WebSocket { origins: listener.origins.clone(), paths: listener.paths.clone() };
    let limits = Limits::for_clients(config, Some(listener));
    ListenerSettings {
        address: listener.address.clone(),
        anonymous: listener.anonymous,
        anonymous_is_local: listener.anonymous_clients == Anonymous::Local,
        known: None,
        bridge: false,
        max_connections: listener.max_connections,
        connection_rate: listener.connection_rate,
        strict: listener.strict,
        transport: Options {
            mqtt: listener.has_protocol("mqtt"),
            websocket: listener.has_protocol("websocket").then_some(websocket),
            tls,
            proxy_protocol: listener.proxy_protocol,
            trusted: listener.trusted_proxies.clone(),
            proxied_user: listener.identity != nightjar_config::Identity::None,
            max_first_frame: limits.first_packet(),
        },
        methods: listener.authentication.clone(),
        limits: Arc::new(limits),
    }
}

/// Parses and checks the settings of a bridge. On failure, returns the name of the invalid setting and the error
/// message.
pub(super) fn build_bridge(
    bridge: &nightjar_config::Bridge,
    config: &Config,
) -> Result<BridgeConfig, (&'static str, String)> {
    let rule = |line: &String| line.parse().map_err(|problem| ("topics", format!("{line:?}: {problem}")));
    let rules: Vec<TopicRule> = bridge.topics.iter().map(rule).collect::<Result<_, _>>()?;
    let rules = TopicRules::new(rules).map_err(|problem| ("topics", problem))?;
    if bridge.sink.is_some()
        && let Some(line) =
            bridge.topics.iter().find(|line| rule(line).is_ok_and(|rule: TopicRule| rule.carries(Direction::In)))
    {
        return Err(("topics", format!("{line:?}: a sink only receives messages: change the direction to out")));
    }
    nightjar_bridge::check_sink(bridge)?;
    if bridge.address.iter().any(|address| address.scheme.tls) || bridge.sink.iter().any(|sink| sink.address.tls) {
        DialTls::new(&tls_settings(bridge)).map_err(|problem| (problem.key, problem.text))?;
    }
    if let Some(path) = &bridge.password_file {
        let read = access::read_password(path);
        read.map_err(|problem| ("password_file", format!("{}: {problem}", path.display())))?;
    }
    let limits = Arc::new(Limits::for_bridge(config, bridge));
    let selector = nightjar_bridge::Selector::new(bridge)?.map(Arc::new);
    Ok(BridgeConfig { bridge: bridge.clone(), rules: Arc::new(rules), selector, limits })
}

/// Reads the access rules. On failure, returns the setting that names the rules file, and all errors in that file.
fn read_access_policy(settings: &nightjar_config::Access) -> Result<Policy, (&'static str, Vec<String>)> {
    fn read_rules_file<T>(
        key: &'static str,
        path: &Path,
        parse: fn(&str, &str) -> Result<T, Vec<FileError>>,
    ) -> Result<T, (&'static str, Vec<String>)> {
        let display_path = path.display();
        let text = access::read_text(path).map_err(|why| (key, vec![format!("{display_path}: {why}")]))?;
        let all = |problem: Vec<FileError>| {
            problem.iter().map(|error| format!("{display_path}:{}: {}", error.line, error.problem)).collect()
        };
        parse(&path.to_string_lossy(), &text).map_err(|problem| (key, all(problem)))
    }
    match (&settings.rules, &settings.mosquitto_acl) {
        (Some(path), _) => read_rules_file("access.rules", path, Rules::parse).map(Policy::Rules),
        (_, Some(path)) => read_rules_file("access.mosquitto_acl", path, Acl::parse).map(Policy::Mosquitto),
        _ => Ok(Policy::Open),
    }
}
