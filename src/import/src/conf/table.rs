//! All options of mosquitto 2.0 and 2.1, with their scope and type. If an option's entry in the import report never
//! depends on its value, that outcome is here too.

use crate::report::OptionOutcome;

/// What an option belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The broker.
    Global,
    /// The preceding listener, or the default listener.
    Listener,
    /// The broker, or with `per_listener_settings` the preceding listener.
    Security,
    /// The preceding bridge.
    Bridge,
    /// The preceding plugin, or the plugin that the option names.
    Plugin,
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// `true` or `false`.
    Flag,
    /// An integer between these bounds, inclusive. Text after it is ignored.
    Number(i64, i64),
    /// The rest of the line.
    Text,
    /// One of these words. Text after it is ignored.
    Word(&'static [&'static str]),
}

/// The definition of an option.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Definition {
    /// The name as written in the file.
    pub(crate) name: &'static str,
    /// The canonical name, which differs from `name` for an alias.
    pub(crate) canonical_name: &'static str,
    pub(crate) scope: Scope,
    pub(crate) kind: ValueKind,
    pub(crate) outcome: Option<(OptionOutcome, &'static str)>,
}

impl Definition {
    const fn alias_of(self, canonical_name: &'static str) -> Self {
        Self { canonical_name, ..self }
    }

    const fn unsupported(self, instead: &'static str) -> Self {
        Self { outcome: Some((OptionOutcome::Unsupported, instead)), ..self }
    }

    const fn changed(self, why: &'static str) -> Self {
        Self { outcome: Some((OptionOutcome::Changed, why)), ..self }
    }

    const fn honoured(self, how: &'static str) -> Self {
        Self { outcome: Some((OptionOutcome::Honoured, how)), ..self }
    }
}

const fn option(name: &'static str, scope: Scope, kind: ValueKind) -> Definition {
    Definition { name, canonical_name: name, scope, kind, outcome: None }
}

/// The definition of the option `name`.
pub(crate) fn find(name: &str) -> Option<&'static Definition> {
    let named = |definition: &&Definition| definition.name == name;
    let plugin =
        || ["plugin_opt_", "auth_opt_"].iter().any(|prefix| name.starts_with(prefix)).then_some(&PLUGIN_OPTION);
    TABLE.iter().find(named).or_else(plugin)
}

/// Whether the value of this option is a file or directory. Plugin options follow the same naming convention.
pub(crate) fn is_path_option(name: &str) -> bool {
    ["file", "path", "_dir", "_location"].iter().any(|end| name.ends_with(end))
}

const NON_NEGATIVE_I32: ValueKind = ValueKind::Number(0, i32::MAX as i64);
const ANY_I32: ValueKind = ValueKind::Number(i32::MIN as i64, i32::MAX as i64);
const U16: ValueKind = ValueKind::Number(0, 65_535);
const NO_PLUGINS: &str = "Nightjar has no plugins. For authentication, use a password file, JWTs (auth.jwt_*), client \
    certificates or an HTTP service (auth.http_url). For authorization, use access.rules or access.mosquitto_acl";
const ALWAYS_ON_DISK: &str = "not needed: messages are written to disk before they are acknowledged";
const LOGS_TO_STDERR: &str = "logs go to standard error, where the service manager collects them";
const PEM_KEYS_ONLY: &str = "private keys must be in PEM files";
const FIXED_CIPHERS: &str = "Nightjar uses TLS 1.2 and 1.3 with a fixed set of secure cipher suites";

use Scope::{Bridge, Global, Listener, Plugin, Security};
use ValueKind::{Flag, Text, Word};

const PLUGIN_OPTION: Definition = option("plugin_opt_*", Plugin, Text).unsupported(NO_PLUGINS);

/// All options, sorted by name.
pub(crate) const TABLE: &[Definition] = &[
    option("accept_protocol_versions", Listener, Text),
    option("acl_file", Security, Text),
    option("address", Bridge, Text),
    option("addresses", Bridge, Text).alias_of("address"),
    option("allow_anonymous", Security, Flag),
    option("allow_duplicate_messages", Global, Flag),
    option("allow_zero_length_clientid", Security, Flag),
    option("auth_plugin", Security, Text).alias_of("plugin").unsupported(NO_PLUGINS),
    option("auth_plugin_deny_special_chars", Plugin, Flag).unsupported(NO_PLUGINS),
    option("auto_id_prefix", Security, Text),
    option("autosave_interval", Global, ANY_I32).changed(ALWAYS_ON_DISK),
    option("autosave_on_changes", Global, Flag).changed(ALWAYS_ON_DISK),
    option("bind_address", Listener, Text),
    option("bind_interface", Listener, Text),
    option("bridge_alpn", Bridge, Text),
    option("bridge_attempt_unsubscribe", Bridge, Flag).unsupported(
        "when a topic rule is removed, the bridge unsubscribes at the remote broker only if Nightjar created the \
         subscription",
    ),
    option("bridge_bind_address", Bridge, Text)
        .unsupported("the operating system selects the source address from its routes"),
    option("bridge_cafile", Bridge, Text),
    option("bridge_capath", Bridge, Text),
    option("bridge_certfile", Bridge, Text),
    option("bridge_ciphers", Bridge, Text).unsupported(FIXED_CIPHERS),
    option("bridge_ciphers_tls1.3", Bridge, Text).unsupported(FIXED_CIPHERS),
    option("bridge_identity", Bridge, Text),
    option("bridge_insecure", Bridge, Flag),
    option("bridge_keyfile", Bridge, Text),
    option("bridge_max_packet_size", Bridge, ANY_I32),
    option("bridge_max_topic_alias", Bridge, U16).unsupported("topic aliases are not configurable for bridges"),
    option("bridge_outgoing_retain", Bridge, Flag),
    option("bridge_protocol_version", Bridge, Word(&["mqttv31", "mqttv311", "mqttv50"])),
    option("bridge_psk", Bridge, Text),
    option("bridge_receive_maximum", Bridge, ValueKind::Number(1, 65_535)),
    option("bridge_reload_type", Bridge, Word(&["lazy", "immediate"]))
        .changed("a bridge whose settings have changed reconnects on reload"),
    option("bridge_require_ocsp", Bridge, Flag)
        .unsupported("the remote broker's certificate is not checked for revocation: use short-lived certificates"),
    option("bridge_session_expiry_interval", Bridge, ValueKind::Number(0, u32::MAX as i64)),
    option("bridge_tcp_keepalive", Bridge, Text)
        .unsupported("the bridge's keep_alive setting detects dead connections"),
    option("bridge_tcp_user_timeout", Bridge, ANY_I32)
        .unsupported("the bridge's keep_alive setting detects dead connections"),
    option("bridge_tls_use_os_certs", Bridge, Flag),
    option("bridge_tls_version", Bridge, Text),
    option("cafile", Listener, Text),
    option("capath", Listener, Text),
    option("certfile", Listener, Text),
    option("check_retain_source", Global, Flag),
    option("ciphers", Listener, Text).unsupported(FIXED_CIPHERS),
    option("ciphers_tls1.3", Listener, Text).unsupported(FIXED_CIPHERS),
    option("cleansession", Bridge, Flag),
    option("clientid", Bridge, Text).alias_of("remote_clientid"),
    option("clientid_prefixes", Global, Text)
        .unsupported("all listeners are omitted: restrict client IDs with access rules (`allow client NAME* to ...`)"),
    option("connection", Bridge, Text),
    option("connection_messages", Global, Flag),
    option("crlfile", Listener, Text),
    option("dhparamfile", Listener, Text).changed("not needed: key exchange uses elliptic curves"),
    option("disable_client_cert_date_checks", Listener, Flag),
    option("enable_control_api", Global, Flag).unsupported("use `nightjar ctl` or the admin API instead of $CONTROL"),
    option("enable_proxy_protocol", Listener, ValueKind::Number(1, 2)),
    option("global_max_clients", Global, ANY_I32),
    option("global_max_connections", Global, ANY_I32),
    option("global_plugin", Global, Text).alias_of("plugin").unsupported(NO_PLUGINS),
    option("http_dir", Listener, Text)
        .unsupported("use a web server for static files; the dashboard is at admin.address"),
    option("idle_timeout", Bridge, ANY_I32),
    option("include_dir", Global, Text)
        .honoured("the included files are imported and appear in this report under their own names"),
    option("keepalive_interval", Bridge, ValueKind::Number(i32::MIN as i64, 65_535)),
    option("keyfile", Listener, Text),
    option("listener", Listener, Text),
    option("listener_allow_anonymous", Listener, Flag),
    option("listener_auto_id_prefix", Listener, Text),
    option("local_cleansession", Bridge, Flag),
    option("local_clientid", Bridge, Text).changed("bridges have no local client ID"),
    option("local_password", Bridge, Text).changed("not needed: a bridge is part of the broker"),
    option("local_username", Bridge, Text)
        .honoured("not needed: as in mosquitto, access rules do not apply to the bridge"),
    option("log_dest", Global, Text),
    option("log_facility", Global, ANY_I32).unsupported(LOGS_TO_STDERR),
    option("log_timestamp", Global, Flag).changed("log lines always have a timestamp"),
    option("log_timestamp_format", Global, Text).changed("log timestamps always use the RFC 3339 format"),
    option("log_type", Global, Text),
    option("max_connections", Listener, ANY_I32),
    option("max_inflight_bytes", Global, ANY_I32),
    option("max_inflight_messages", Global, ValueKind::Number(i32::MIN as i64, 65_535)),
    option("max_keepalive", Global, U16),
    option("max_packet_size", Global, ValueKind::Number(20, i32::MAX as i64)),
    option("max_qos", Listener, ValueKind::Number(0, 2)),
    option("max_queued_bytes", Global, ANY_I32),
    option("max_queued_messages", Global, ANY_I32),
    option("max_topic_alias", Listener, U16),
    option("max_topic_alias_broker", Listener, U16),
    option("maximum_qos", Listener, ValueKind::Number(0, 2)).alias_of("max_qos"),
    option("memory_limit", Global, ValueKind::Number(0, i64::MAX)),
    option("message_size_limit", Global, ValueKind::Number(0, 268_435_455)),
    option("mount_point", Listener, Text),
    option("notification_topic", Bridge, Text),
    option("notifications", Bridge, Flag),
    option("notifications_local_only", Bridge, Flag),
    option("packet_buffer_size", Global, U16).changed("not needed: buffers grow on demand"),
    option("password", Bridge, Text).alias_of("remote_password"),
    option("password_file", Security, Text),
    option("per_listener_settings", Global, Flag),
    option("persistence", Global, Flag),
    option("persistence_file", Global, Text),
    option("persistence_location", Global, Text),
    option("persistent_client_expiration", Global, Text),
    option("pid_file", Global, Text).unsupported("the service manager tracks the process ID"),
    option("plugin", Security, Text).unsupported(NO_PLUGINS),
    option("plugin_load", Plugin, Text).unsupported(NO_PLUGINS),
    option("plugin_use", Plugin, Text).unsupported(NO_PLUGINS),
    option("port", Listener, ValueKind::Number(1, 65_535)),
    option("protocol", Listener, Word(&["mqtt", "websockets", "http_api"])),
    option("proxy_protocol_v2_require_tls", Listener, Flag),
    option("psk_file", Security, Text),
    option("psk_hint", Listener, Text),
    option("queue_qos0_messages", Global, Flag),
    option("remote_clientid", Bridge, Text),
    option("remote_password", Bridge, Text),
    option("remote_username", Bridge, Text),
    option("require_certificate", Listener, Flag),
    option("restart_timeout", Bridge, Text),
    option("retain_available", Global, Flag),
    option("retain_expiry_interval", Global, NON_NEGATIVE_I32)
        .unsupported("publishers set the expiry of each message (MQTT 5 Message Expiry Interval)"),
    option("retained_persistence", Global, Flag).alias_of("persistence"),
    option("retry_interval", Global, Text).changed("messages are retransmitted only when a client reconnects"),
    option("round_robin", Bridge, Flag),
    option("set_tcp_nodelay", Global, Flag),
    option("socket_domain", Listener, Word(&["ipv4", "ipv6"])),
    option("start_type", Bridge, Word(&["automatic", "lazy", "once"])),
    option("sys_interval", Global, U16),
    option("threshold", Bridge, ANY_I32),
    option("tls_engine", Listener, Text).unsupported(PEM_KEYS_ONLY),
    option("tls_engine_kpass_sha1", Listener, Text).unsupported(PEM_KEYS_ONLY),
    option("tls_keyform", Listener, Text),
    option("tls_version", Listener, Text),
    option("topic", Bridge, Text),
    option("try_private", Bridge, Flag),
    option("upgrade_outgoing_qos", Global, Flag),
    option("use_identity_as_username", Listener, Flag),
    option("use_subject_as_username", Listener, Flag),
    option("use_username_as_clientid", Listener, Flag),
    option("user", Global, Text).unsupported("start Nightjar as the intended user (User= in the systemd unit)"),
    option("username", Bridge, Text).alias_of("remote_username"),
    option("websockets_headers_size", Global, U16).changed("not needed: request headers have a built-in size limit"),
    option("websockets_log_level", Global, ANY_I32).unsupported("log.level applies to all log messages"),
    option("websockets_origin", Listener, Text),
];

/// Options that can be repeated, each with its own effect.
pub(crate) const REPEATABLE_OPTIONS: &[&str] = &[
    "include_dir",
    "listener",
    "connection",
    "log_dest",
    "log_type",
    "plugin",
    "plugin_load",
    "plugin_use",
    "topic",
    "websockets_origin",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_covers_every_option() {
        let page = include_str!("../../../../docs/migrating-from-mosquitto.md");
        let missing: Vec<_> =
            TABLE.iter().filter(|definition| !page.contains(&format!("`{}`", definition.name))).collect();
        assert!(missing.is_empty(), "{missing:#?}");
    }

    #[test]
    fn the_table_is_sorted_without_duplicates() {
        assert!(TABLE.windows(2).all(|pair| pair[0].name < pair[1].name));
        assert!(TABLE.iter().all(|definition| find(definition.canonical_name).is_some()));
        assert!(REPEATABLE_OPTIONS.iter().all(|name| find(name).is_some()));
    }
}
