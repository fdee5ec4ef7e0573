//! Implements the node operations that the admin API calls, and starts the API.

use crate::node::NodeShared;
use crate::node::admin_settings::{admin_socket_path, admin_token_path, reloadable_admin_settings};
use crate::node::config_warnings::missing_qos_warning;
use crate::node::config_watch::ConfigWatch;
use crate::node::peer_rules::AnnouncementProgress;
use crate::node::reload::{ReloadError, ReloadOutcome};
use futures_util::future;
use hyper::body::Bytes;
use nightjar_admin::{
    AccessSettings, BridgeChange, BridgeChangeError, BridgeStatus, BridgeTest, BridgeTested, Concern, ConfigReport,
    FinalizeError, ListenerStatus, MappedTopic, NodeApi, ReloadPreview, Reloaded, UpgradeStatus, Validity,
};
use nightjar_backup::Backups;
use nightjar_broker::inspect::Time;
use nightjar_broker::{AdoptedSocket, BoxFuture, Handle, Listener};
use nightjar_cluster::{ClusterCommand, CommandError, NodeReload, Status};
use nightjar_config::{Changes, Config, Credential, Durability, Level, ShownSetting};
use nightjar_transport::Tls;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The names of the log levels.
const LOG_LEVELS: &[(&str, Level)] = &[
    ("error", Level::Error),
    ("warn", Level::Warn),
    ("info", Level::Info),
    ("debug", Level::Debug),
    ("trace", Level::Trace),
];

/// An event loop that has not run for this long is considered stuck.
const MAX_LOOP_PAUSE: Duration = Duration::from_secs(10);

impl NodeApi for NodeShared {
    fn reload(&self) -> Result<(Reloaded, Vec<String>), Vec<String>> {
        match NodeShared::reload(self) {
            Ok(ReloadOutcome { changes: Changes { applied, needs_restart, fixed }, warnings }) => {
                Ok((Reloaded { applied, needs_restart, fixed }, warnings))
            }
            Err(ReloadError::Mistakes(errors)) => Err(errors.lines()),
            Err(other) => Err(vec![other.to_string()]),
        }
    }

    fn config_report(&self) -> ConfigReport {
        self.poll_config_status();
        self.config_status()
    }

    fn preview_reload(&self) -> ReloadPreview {
        self.preview_reload()
            .unwrap_or_else(|errors| ReloadPreview { errors: errors.lines(), ..ReloadPreview::default() })
    }

    fn loops_run(&self) -> bool {
        self.heartbeats.have_all_run_within(MAX_LOOP_PAUSE)
    }

    fn reload_others(&self, ask: bool) -> BoxFuture<Vec<(NodeReload, Vec<String>)>> {
        match &self.member {
            Some(member) => {
                let both = future::join(
                    Arc::clone(member).reload_others(ask),
                    self.peer_rules.wait_until_announced(AnnouncementProgress::ToAll),
                );
                Box::pin(async { both.await.0 })
            }
            None => Box::pin(future::ready(Vec::new())),
        }
    }

    fn backups(&self) -> &Arc<Backups> {
        &self.backups
    }

    fn upgrade_status(&self) -> UpgradeStatus {
        self.describe_upgrade()
    }

    fn finalize_upgrade(&self) -> future::BoxFuture<'_, Result<(), FinalizeError>> {
        Box::pin(self.finalize_on_request())
    }

    fn effective_config(&self) -> String {
        let state = self.state.lock();
        state.loaded.in_force(&state.startup_config)
    }

    fn config_files(&self) -> Vec<String> {
        let files = self.state.lock().loaded.files.clone();
        files.iter().map(|path| std::path::absolute(path).as_ref().unwrap_or(path).display().to_string()).collect()
    }

    fn log_level(&self) -> &'static str {
        let level = nightjar_telemetry::level();
        LOG_LEVELS.iter().find(|(_, known)| Some(*known) == level).map_or("info", |(name, _)| name)
    }

    fn set_log_level(&self, level: &str) -> bool {
        let found = LOG_LEVELS.iter().find(|(name, _)| *name == level);
        if let Some((_, level)) = found {
            nightjar_telemetry::set_level(*level);
        }
        found.is_some()
    }

    fn adopt(&self, adopted: AdoptedSocket) {
        self.state.lock().listeners.adopt_console_connection(adopted);
    }

    fn listeners(&self) -> Vec<ListenerStatus> {
        let access = self.broker.access();
        self.state.lock().listeners.listeners().map(|listener| listener_status(listener, &access.auth)).collect()
    }

    fn bridges(&self) -> Vec<BridgeStatus> {
        self.bridge_statuses()
    }

    fn bridge(&self, name: &str) -> Option<BridgeStatus> {
        self.bridge_status(name)
    }

    fn bridge_settings(&self, name: &str) -> Option<Vec<ShownSetting>> {
        let state = self.state.lock();
        state.loaded.config.bridges.iter().find(|bridge| bridge.name == name).map(|bridge| bridge.shown_settings())
    }

    fn map_topic(&self, bridge: &str, topic: &str) -> Option<MappedTopic> {
        self.bridges.inspect(bridge).map(|shown| crate::node::bridges::map_topic(&shown.config, topic))
    }

    fn test_bridge<'a>(
        &'a self,
        name: &'a str,
        test: BridgeTest,
    ) -> future::BoxFuture<'a, Result<BridgeTested, BridgeChangeError>> {
        Box::pin(NodeShared::test_bridge(self, name, test))
    }

    fn bridge_rule_warning(&self, name: &str) -> Option<String> {
        let config = &self.state.lock().loaded.config;
        missing_qos_warning(config, config.bridges.iter().find(|bridge| bridge.name == name)?)
    }

    fn disk_budget_warning(&self) -> Option<String> {
        let managed_streams = self.managed_stream_budget();
        super::disk_budget::budget_warning(&self.state.lock().loaded.config, managed_streams)
    }

    fn bridge_drain_rate(&self, name: &str) -> Option<f64> {
        self.bridges.inspect(name)?.drain_rate
    }

    fn filtered_by_bridge(&self) -> BTreeMap<String, u64> {
        self.bridges.filtered()
    }

    fn filter_warnings(&self) -> BTreeMap<String, String> {
        self.bridges.filter_warnings()
    }

    fn rename_bridge<'a>(&'a self, old: &'a str, new: &'a str) -> future::BoxFuture<'a, Result<(), BridgeChangeError>> {
        Box::pin(NodeShared::rename_bridge(self, old, new))
    }

    fn change_bridge<'a>(
        &'a self,
        name: &'a str,
        change: BridgeChange,
    ) -> future::BoxFuture<'a, Result<(), BridgeChangeError>> {
        Box::pin(NodeShared::change_bridge(self, name, change))
    }

    fn cluster(&self) -> Option<Status> {
        self.member.as_ref().map(|member| member.status())
    }

    fn witnesses(&self) -> Vec<String> {
        self.member.as_ref().map(|member| member.witnesses()).unwrap_or_default()
    }

    fn node_certificate_expires(&self) -> Option<Time> {
        self.certificate_validities().get(&Credential::Cluster.section()).map(|validity| Time(validity.until))
    }

    fn certificate_validities(&self) -> BTreeMap<String, Validity> {
        self.state.lock().credential_watcher.validities(self.clock.now())
    }

    fn credential_errors(&self) -> BTreeMap<String, String> {
        let auth = &self.broker.access().auth;
        let downloads =
            [(Credential::JwtKeys, auth.key_download_error()), (Credential::Admin, auth.sign_on_download_error())];
        let download = downloads
            .into_iter()
            .filter_map(|(credential, cause)| Some((credential.section(), format!("key set download: {}", cause?))));
        let state = self.state.lock();
        let config = state.config_watch.as_ref().and_then(ConfigWatch::rejection_alert);
        state.credential_watcher.errors().chain(download).chain(config).collect()
    }

    fn missing_bridges(&self) -> BTreeMap<String, u64> {
        NodeShared::missing_bridges(self, &self.state.lock().loaded.config)
    }

    fn secret_mismatches(&self) -> BTreeMap<String, String> {
        self.member.as_ref().map(|member| member.secret_mismatches()).unwrap_or_default()
    }

    fn concerns(&self) -> Vec<Concern> {
        let refused = self.member.as_ref().and_then(|member| member.refused_for_shards());
        let mut found: Vec<_> =
            refused.map(|(address, shards)| Concern::OtherShards { address, shards }).into_iter().collect();
        let state = self.state.lock();
        if !state.settings_needing_restart.is_empty() {
            found.push(Concern::RestartPending(state.settings_needing_restart.clone()));
        }
        found.extend(state.credential_watcher.expiring_authorities(self.clock.now()));
        for listener in state.listeners.listeners() {
            let (Some(tls), name) = (listener.tls(), || listener.name.to_string()) else { continue };
            let ended = tls.revocation_lists_end().filter(|end| *end <= self.clock.now());
            found.extend(ended.map(|end| Concern::ListEnded { listener: name(), at: Time(end) }));
            found.extend(tls.foreign_revocation_list().map(|issuer| Concern::ForeignList { listener: name(), issuer }));
        }
        found
    }

    fn query(&self, node: &str, question: Bytes) -> BoxFuture<Result<Bytes, String>> {
        match &self.member {
            Some(member) => Box::pin(Arc::clone(member).query(node.to_owned(), question)),
            None => Box::pin(future::ready(Err("is not known: this is a standalone node".to_owned()))),
        }
    }

    fn run_cluster_command(&self, command: ClusterCommand) -> Option<BoxFuture<Result<Status, CommandError>>> {
        let member = Arc::clone(self.member.as_ref()?);
        Some(Box::pin(async move { member.command(command).await }))
    }
}

fn listener_status(listener: &Listener, auth: &nightjar_auth::Auth) -> ListenerStatus {
    let settings = listener.settings();
    let requires_certificate = settings.transport.tls.as_ref().is_some_and(|tls| tls.requires_certificate());
    let anonymous = settings.anonymous && !auth.closes(&listener.name) && !requires_certificate;
    let transports = [("mqtt", settings.transport.mqtt), ("websocket", settings.transport.websocket.is_some())];
    let tls = settings.transport.tls.as_ref();
    ListenerStatus {
        name: listener.name.to_string(),
        address: settings.address.to_string(),
        transports: transports.into_iter().filter(|(_, is_enabled)| *is_enabled).map(|(name, _)| name).collect(),
        tls: tls.is_some(),
        anonymous,
        anonymous_only_local: anonymous && settings.anonymous_is_local,
        connections: listener.connections(),
        max_connections: settings.max_connections,
        certificate_expires: tls.and_then(|tls| tls.expires()).map(Time),
    }
}

impl NodeShared {
    /// The certificates that the admin API uses.
    pub(super) fn admin_tls(&self) -> Option<Arc<Tls>> {
        self.admin_server.lock().as_ref()?.access().tls.clone()
    }
}

/// Starts the admin API. Without an address or a socket, it still answers other nodes and sends alert notifications.
pub(super) fn start_admin_api(shared: &Arc<NodeShared>, access: AccessSettings) -> io::Result<()> {
    let settings = {
        let state = shared.state.lock();
        let config = &state.loaded.config;
        nightjar_admin::AdminSettings {
            address: config.admin.address,
            socket: admin_socket_path(config),
            reloadable: reloadable_admin_settings(config),
        }
    };
    let directory = {
        let config = &shared.state.lock().loaded.config;
        (config.store.durability != Durability::Memory).then(|| config.node.data.clone())
    };
    let is_socket_configured = shared.state.lock().loaded.config.admin.socket.is_some();
    let start = |settings| {
        let handle = Handle::new(Arc::clone(&shared.broker));
        let node = Arc::clone(shared) as Arc<dyn NodeApi>;
        nightjar_admin::start(settings, access.clone(), directory.as_deref(), handle, node)
    };
    let server = match start(settings.clone()) {
        // The default socket is optional. If it cannot be opened, for example because its path is too long, the TCP
        // address still works.
        Err(error) if settings.socket.is_some() && !is_socket_configured => {
            let rest = nightjar_admin::AdminSettings { socket: None, ..settings };
            let server = start(rest)?;
            tracing::warn!(%error, "cannot open the admin API's Unix socket");
            server
        }
        other => other?,
    };
    if let (Some(member), Some(handler)) = (&shared.member, server.take_query_handler()) {
        member.on_query(super::peers::query_handler(Arc::downgrade(shared), handler));
    }
    if let Some(address) = server.address() {
        log_admin_access(&shared.state.lock().loaded.config, address);
    }
    *shared.admin_server.lock() = Some(server);
    Ok(())
}

/// Logs the dashboard URL and where to find the admin token.
fn log_admin_access(config: &Config, address: SocketAddr) {
    let scheme = if config.admin.certificate.is_empty() { "http" } else { "https" };
    let dashboard = config.admin.page.then(|| tracing::field::display(dashboard_url(scheme, address)));
    if config.admin.token.is_some() {
        tracing::info!(dashboard, "log in with the token from admin.token or admin.token_file in the configuration");
    } else {
        tracing::info!(dashboard, token_file = %admin_token_path(config).display(), "log in with the admin token");
    }
}

/// The dashboard's URL. A wildcard address, which browsers cannot open, is replaced by the loopback address.
fn dashboard_url(scheme: &str, mut address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    format!("{scheme}://{address}/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dashboard_url_has_no_wildcard_address() {
        assert_eq!(dashboard_url("http", (Ipv4Addr::UNSPECIFIED, 9883).into()), "http://127.0.0.1:9883/");
        assert_eq!(dashboard_url("http", (Ipv6Addr::UNSPECIFIED, 9883).into()), "http://[::1]:9883/");
        assert_eq!(dashboard_url("http", ([192, 0, 2, 1], 9883).into()), "http://192.0.2.1:9883/");
    }
}
