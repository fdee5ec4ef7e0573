//! All options of mosquitto 2.0 and 2.1, with their scope and type. If an option's entry in the import report never
//! depends on its value, that outcome is here too.

use crate::report::OptionOutcome;

/// The part of mosquitto's configuration that an option applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OptionScope {
    /// The option applies to the whole broker.
    Global,
    /// The option applies to the preceding listener, or to the default listener.
    Listener,
    /// The option applies to the whole broker, or to the preceding listener if `per_listener_settings` is on.
    Security,
    /// The option applies to the preceding bridge.
    Bridge,
    /// The option applies to the preceding plugin, or to the plugin that it names.
    Plugin,
}

/// The type of an option's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// `true` or `false`.
    Flag,
    /// An integer between these bounds, inclusive. Text after it is ignored.
    Number(i64, i64),
    /// Free text up to the end of the line.
    Text,
    /// One of these words. Text after it is ignored.
    Word(&'static [&'static str]),
}

/// The definition of an option.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OptionDefinition {
    /// The name as written in the file.
    pub(crate) name: &'static str,
    /// The canonical name, which differs from `name` for an alias.
    pub(crate) canonical_name: &'static str,
    pub(crate) scope: OptionScope,
    pub(crate) kind: ValueKind,
    pub(crate) fixed_outcome: Option<(OptionOutcome, &'static str)>,
}

impl OptionDefinition {
    const fn alias_of(self, canonical_name: &'static str) -> Self {
        Self { canonical_name, ..self }
    }

    const fn unsupported(self, instead: &'static str) -> Self {
        Self { fixed_outcome: Some((OptionOutcome::Unsupported, instead)), ..self }
    }

    const fn changed(self, why: &'static str) -> Self {
        Self { fixed_outcome: Some((OptionOutcome::Changed, why)), ..self }
    }

    const fn honoured(self, how: &'static str) -> Self {
        Self { fixed_outcome: Some((OptionOutcome::Honoured, how)), ..self }
    }
}

const fn define_option(name: &'static str, scope: OptionScope, kind: ValueKind) -> OptionDefinition {
    OptionDefinition { name, canonical_name: name, scope, kind, fixed_outcome: None }
}

/// The definition of the option `name`.
pub(crate) fn find_definition(name: &str) -> Option<&'static OptionDefinition> {
    let named = |definition: &&OptionDefinition| definition.name == name;
    let plugin =
        || ["plugin_opt_", "auth_opt_"].iter().any(|prefix| name.starts_with(prefix)).then_some(&PLUGIN_OPTION);
    OPTION_DEFINITIONS.iter().find(named).or_else(plugin)
}

/// Whether the value of this option is a file or directory. Plugin options follow the same naming convention.
pub(crate) fn is_path_option(name: &str) -> bool {
    ["file", "path", "_dir", "_location"].iter().any(|end| name.ends_with(end))
}

const NON_NEGATIVE_I32: ValueKind = ValueKind::Number(0, i32::MAX as i64);
const ANY_I32: ValueKind = ValueKind::Number(i32::MIN as i64, i32::MAX as i64);
const ANY_U16: ValueKind = ValueKind::Number(0, 65_535);
pub(crate) const NO_PLUGINS_ADVICE: &str = "Nightjar has no plugins. For authentication, use a password file, JWTs (auth.jwt_*), client \
    certificates, a database (auth.sql_url, auth.ldap_url) or an HTTP service (auth.http_url). For authorization, use \
    access.rules or access.mosquitto_acl";
const ALWAYS_ON_DISK: &str = "not needed: messages are written to disk before they are acknowledged";
const LOGS_TO_STDERR: &str = "logs go to standard error, where the service manager collects them";
const PEM_KEYS_ONLY: &str = "private keys must be in PEM files";
const FIXED_CIPHERS_REASON: &str = "Nightjar uses TLS 1.2 and 1.3 with a fixed set of secure cipher suites";

use OptionScope::{Bridge, Global, Listener, Plugin, Security};
use ValueKind::{Flag, Text, Word};

const PLUGIN_OPTION: OptionDefinition = define_option("plugin_opt_*", Plugin, Text).unsupported(NO_PLUGINS_ADVICE);

/// All options, sorted by name.
pub(crate) const OPTION_DEFINITIONS: &[OptionDefinition] = &[
    define_option("accept_protocol_versions", Listener, Text),
    define_option("acl_file", Security, Text),
    define_option("address", Bridge, Text),
    define_option("addresses", Bridge, Text).alias_of("address"),
    define_option("allow_anonymous", Security, Flag),
    define_option("allow_duplicate_messages", Global, Flag),
    define_option("allow_zero_length_clientid", Security, Flag),
    define_option("auth_plugin", Security, Text).alias_of("plugin").unsupported(NO_PLUGINS_ADVICE),
    define_option("auth_plugin_deny_special_chars", Plugin, Flag).unsupported(NO_PLUGINS_ADVICE),
    define_option("auto_id_prefix", Security, Text),
    define_option("autosave_interval", Global, ANY_I32).changed(ALWAYS_ON_DISK),
    define_option("autosave_on_changes", Global, Flag).changed(ALWAYS_ON_DISK),
    define_option("bind_address", Listener, Text),
    define_option("bind_interface", Listener, Text),
    define_option("bridge_alpn", Bridge, Text),
    define_option("bridge_attempt_unsubscribe", Bridge, Flag).unsupported(
        "when a topic rule is removed, the bridge unsubscribes at the remote broker only if Nightjar created the \
         subscription",
    ),
    define_option("bridge_bind_address", Bridge, Text)
        .unsupported("the operating system selects the source address from its routes"),
    define_option("bridge_cafile", Bridge, Text),
    define_option("bridge_capath", Bridge, Text),
    define_option("bridge_certfile", Bridge, Text),
    define_option("bridge_ciphers", Bridge, Text).unsupported(FIXED_CIPHERS_REASON),
    define_option("bridge_ciphers_tls1.3", Bridge, Text).unsupported(FIXED_CIPHERS_REASON),
    define_option("bridge_identity", Bridge, Text),
    define_option("bridge_insecure", Bridge, Flag),
    define_option("bridge_keyfile", Bridge, Text),
    define_option("bridge_max_packet_size", Bridge, ANY_I32),
    define_option("bridge_max_topic_alias", Bridge, ANY_U16)
        .unsupported("topic aliases are not configurable for bridges"),
    define_option("bridge_outgoing_retain", Bridge, Flag),
    define_option("bridge_protocol_version", Bridge, Word(&["mqttv31", "mqttv311", "mqttv50"])),
    define_option("bridge_psk", Bridge, Text),
    define_option("bridge_receive_maximum", Bridge, ValueKind::Number(1, 65_535)),
    define_option("bridge_reload_type", Bridge, Word(&["lazy", "immediate"]))
        .changed("a bridge whose settings have changed reconnects on reload"),
    define_option("bridge_require_ocsp", Bridge, Flag)
        .unsupported("the remote broker's certificate is not checked for revocation: use short-lived certificates"),
    define_option("bridge_session_expiry_interval", Bridge, ValueKind::Number(0, u32::MAX as i64)),
    define_option("bridge_tcp_keepalive", Bridge, Text)
        .unsupported("the bridge's keep_alive setting detects dead connections"),
    define_option("bridge_tcp_user_timeout", Bridge, ANY_I32)
        .unsupported("the bridge's keep_alive setting detects dead connections"),
    define_option("bridge_tls_use_os_certs", Bridge, Flag),
    define_option("bridge_tls_version", Bridge, Text),
    define_option("cafile", Listener, Text),
    define_option("capath", Listener, Text),
    define_option("certfile", Listener, Text),
    define_option("check_retain_source", Global, Flag),
    define_option("ciphers", Listener, Text).unsupported(FIXED_CIPHERS_REASON),
    define_option("ciphers_tls1.3", Listener, Text).unsupported(FIXED_CIPHERS_REASON),
    define_option("cleansession", Bridge, Flag),
    define_option("clientid", Bridge, Text).alias_of("remote_clientid"),
    define_option("clientid_prefixes", Global, Text)
        .unsupported("all listeners are omitted: restrict client IDs with access rules (`allow client NAME* to ...`)"),
    define_option("connection", Bridge, Text),
    define_option("connection_messages", Global, Flag),
    define_option("crlfile", Listener, Text),
    define_option("dhparamfile", Listener, Text).changed("not needed: key exchange uses elliptic curves"),
    define_option("disable_client_cert_date_checks", Listener, Flag),
    define_option("enable_control_api", Global, Flag)
        .unsupported("use `nightjar ctl` or the admin API instead of $CONTROL"),
    define_option("enable_proxy_protocol", Listener, ValueKind::Number(1, 2)),
    define_option("global_max_clients", Global, ANY_I32),
    define_option("global_max_connections", Global, ANY_I32),
    define_option("global_plugin", Global, Text).alias_of("plugin").unsupported(NO_PLUGINS_ADVICE),
    define_option("http_dir", Listener, Text)
        .unsupported("use a web server for static files; the dashboard is at admin.address"),
    define_option("idle_timeout", Bridge, ANY_I32),
    define_option("include_dir", Global, Text)
        .honoured("the included files are imported and appear in this report under their own names"),
    define_option("keepalive_interval", Bridge, ValueKind::Number(i32::MIN as i64, 65_535)),
    define_option("keyfile", Listener, Text),
    define_option("listener", Listener, Text),
    define_option("listener_allow_anonymous", Listener, Flag),
    define_option("listener_auto_id_prefix", Listener, Text),
    define_option("local_cleansession", Bridge, Flag),
    define_option("local_clientid", Bridge, Text).changed("bridges have no local client ID"),
    define_option("local_password", Bridge, Text).changed("not needed: a bridge is part of the broker"),
    define_option("local_username", Bridge, Text)
        .honoured("not needed: as in mosquitto, access rules do not apply to the bridge"),
    define_option("log_dest", Global, Text),
    define_option("log_facility", Global, ANY_I32).unsupported(LOGS_TO_STDERR),
    define_option("log_timestamp", Global, Flag).changed("log lines always have a timestamp"),
    define_option("log_timestamp_format", Global, Text).changed("log timestamps always use the RFC 3339 format"),
    define_option("log_type", Global, Text),
    define_option("max_connections", Listener, ANY_I32),
    define_option("max_inflight_bytes", Global, ANY_I32),
    define_option("max_inflight_messages", Global, ValueKind::Number(i32::MIN as i64, 65_535)),
    define_option("max_keepalive", Global, ANY_U16),
    define_option("max_packet_size", Global, ValueKind::Number(20, i32::MAX as i64)),
    define_option("max_qos", Listener, ValueKind::Number(0, 2)),
    define_option("max_queued_bytes", Global, ANY_I32),
    define_option("max_queued_messages", Global, ANY_I32),
    define_option("max_topic_alias", Listener, ANY_U16),
    define_option("max_topic_alias_broker", Listener, ANY_U16),
    define_option("maximum_qos", Listener, ValueKind::Number(0, 2)).alias_of("max_qos"),
    define_option("memory_limit", Global, ValueKind::Number(0, i64::MAX)),
    define_option("message_size_limit", Global, ValueKind::Number(0, 268_435_455)),
    define_option("mount_point", Listener, Text),
    define_option("notification_topic", Bridge, Text),
    define_option("notifications", Bridge, Flag),
    define_option("notifications_local_only", Bridge, Flag),
    define_option("packet_buffer_size", Global, ANY_U16).changed("not needed: buffers grow on demand"),
    define_option("password", Bridge, Text).alias_of("remote_password"),
    define_option("password_file", Security, Text),
    define_option("per_listener_settings", Global, Flag),
    define_option("persistence", Global, Flag),
    define_option("persistence_file", Global, Text),
    define_option("persistence_location", Global, Text),
    define_option("persistent_client_expiration", Global, Text),
    define_option("pid_file", Global, Text).unsupported("the service manager tracks the process ID"),
    define_option("plugin", Security, Text).unsupported(NO_PLUGINS_ADVICE),
    define_option("plugin_load", Plugin, Text).unsupported(NO_PLUGINS_ADVICE),
    define_option("plugin_use", Plugin, Text).unsupported(NO_PLUGINS_ADVICE),
    define_option("port", Listener, ValueKind::Number(1, 65_535)),
    define_option("protocol", Listener, Word(&["mqtt", "websockets", "http_api"])),
    define_option("proxy_protocol_v2_require_tls", Listener, Flag),
    define_option("psk_file", Security, Text),
    define_option("psk_hint", Listener, Text),
    define_option("queue_qos0_messages", Global, Flag),
    define_option("remote_clientid", Bridge, Text),
    define_option("remote_password", Bridge, Text),
    define_option("remote_username", Bridge, Text),
    define_option("require_certificate", Listener, Flag),
    define_option("restart_timeout", Bridge, Text),
    define_option("retain_available", Global, Flag),
    define_option("retain_expiry_interval", Global, NON_NEGATIVE_I32)
        .unsupported("publishers set the expiry of each message (MQTT 5 Message Expiry Interval)"),
    define_option("retained_persistence", Global, Flag).alias_of("persistence"),
    define_option("retry_interval", Global, Text).changed("messages are retransmitted only when a client reconnects"),
    define_option("round_robin", Bridge, Flag),
    define_option("set_tcp_nodelay", Global, Flag),
    define_option("socket_domain", Listener, Word(&["ipv4", "ipv6"])),
    define_option("start_type", Bridge, Word(&["automatic", "lazy", "once"])),
    define_option("sys_interval", Global, ANY_U16),
    define_option("threshold", Bridge, ANY_I32),
    define_option("tls_engine", Listener, Text).unsupported(PEM_KEYS_ONLY),
    define_option("tls_engine_kpass_sha1", Listener, Text).unsupported(PEM_KEYS_ONLY),
    define_option("tls_keyform", Listener, Text),
    define_option("tls_version", Listener, Text),
    define_option("topic", Bridge, Text),
    define_option("try_private", Bridge, Flag),
    define_option("upgrade_outgoing_qos", Global, Flag),
    define_option("use_identity_as_username", Listener, Flag),
    define_option("use_subject_as_username", Listener, Flag),
    define_option("use_username_as_clientid", Listener, Flag),
    define_option("user", Global, Text).unsupported("start Nightjar as the intended user (User= in the systemd unit)"),
    define_option("username", Bridge, Text).alias_of("remote_username"),
    define_option("websockets_headers_size", Global, ANY_U16)
        .changed("not needed: request headers have a built-in size limit"),
    define_option("websockets_log_level", Global, ANY_I32).unsupported("log.level applies to all log messages"),
    define_option("websockets_origin", Listener, Text),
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
            OPTION_DEFINITIONS.iter().filter(|definition| !page.contains(&format!("`{}`", definition.name))).collect();
        assert!(missing.is_empty(), "{missing:#?}");
    }

    #[test]
    fn the_table_is_sorted_without_duplicates() {
        assert!(OPTION_DEFINITIONS.windows(2).all(|pair| pair[0].name < pair[1].name));
        assert!(OPTION_DEFINITIONS.iter().all(|definition| find_definition(definition.canonical_name).is_some()));
        assert!(REPEATABLE_OPTIONS.iter().all(|name| find_definition(name).is_some()));
    }
}
