//! Tests the translation of config files.
#![allow(clippy::unwrap_used)]

mod listeners;
mod losses;
mod users;

use super::*;
use crate::report::Entry;
use nightjar_config::{Anonymous, Config, Sources};

/// The result of an import.
struct ImportResult {
    toml: String,
    report: Report,
    needs_deny_all_rules: bool,
    translation: (bool, bool, Option<u64>, QueueBounds, Option<PathBuf>),
}

impl ImportResult {
    /// The report entry for the option on this line of the config file.
    fn report_entry(&self, line: usize) -> &Entry {
        let at = |entry: &&Entry| entry.location.ends_with(&format!(":{line}"));
        self.report.entries.iter().find(at).unwrap_or_else(|| panic!("line {line} is missing:\n{}", self.report))
    }

    #[track_caller]
    fn assert_outcome(&self, line: usize, outcome: OptionOutcome, text: &str) {
        let said = self.report_entry(line);
        assert!(said.outcome == outcome && said.text.contains(text), "{outcome}, {text}: {said}");
    }

    /// The generated configuration.
    fn config(&self) -> Config {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nightjar.toml");
        std::fs::write(&file, &self.toml).unwrap();
        let loaded = Config::load(&Sources { file: Some(file), ..Sources::default() });
        loaded.unwrap_or_else(|errors| panic!("{errors}\n{}", self.toml)).config
    }
}

fn try_import(text: &str) -> Result<ImportResult, Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("m.conf");
    std::fs::write(&path, text).unwrap();
    let translation = translate(&path, Path::new("/out"), Path::new("/out/data"), Path::new("")).map_err(|errors| {
        errors.iter().map(|error| error.to_string().replace(&format!("{}:", path.display()), "")).collect::<Vec<_>>()
    })?;
    let facts = (
        translation.needs_empty_password_file,
        translation.authenticates_users,
        translation.default_expiry_seconds,
        translation.queue_bounds,
        translation.database_path.clone(),
    );
    let needs_deny_all_rules = translation.needs_deny_all_rules;
    let (toml, report) = translation.finish();
    let toml = toml.render("head");
    Ok(ImportResult { toml, report, needs_deny_all_rules, translation: facts })
}

#[track_caller]
fn import(text: &str) -> ImportResult {
    try_import(text).unwrap_or_else(|errors| panic!("{errors:#?}"))
}

use OptionOutcome::{Changed, Honoured, Unsupported};

#[test]
fn listeners_with_tls_websockets_and_sockets() {
    let imported = import(
        "listener 8883 127.0.0.1\ncertfile /c.pem\nkeyfile /k.pem\ncafile /ca.pem\nrequire_certificate true\n\
         use_identity_as_username true\ncrlfile /crl.pem\ntls_version tlsv1.2\nmax_connections 50\n\
         listener 9001 ::1\nprotocol websockets\nwebsockets_origin https://a\nwebsockets_origin https://b\n\
         listener 0 /run/m.sock\nallow_anonymous true\n\
         listener 8884 127.0.0.1\ncertfile /c.pem\nkeyfile /k.pem\ncafile /ca.pem\nmax_connections -1\nenable_proxy_protocol 2\n",
    );
    let config = imported.config();
    let of = |name: &str| config.listeners.iter().find(|listener| listener.name == name).unwrap();
    let (tls, web, unix, other) = (of("tls-8883"), of("websockets-9001"), of("unix"), of("tls-8884"));
    assert_eq!((&*tls.name, tls.client_ca.len(), tls.crl.len(), tls.max_connections), ("tls-8883", 1, 1, 50));
    assert!(
        tls.client_certificate_required && tls.is_tls() && tls.uses_certificate_names() && tls.has_protocol("mqtt")
    );
    assert_eq!((web.name.as_str(), web.address.to_string()), ("websockets-9001", "[::1]:9001".to_owned()));
    assert!(web.has_protocol("websocket") && !web.has_protocol("mqtt"));
    assert_eq!(web.origins.as_ref().map(Vec::len), Some(2));
    assert_eq!((unix.name.as_str(), unix.address.to_string()), ("unix", "unix:/run/m.sock".to_owned()));
    assert!(config.listeners.iter().all(|listener| listener.anonymous));
    assert!(other.is_tls() && other.client_ca.is_empty() && other.proxy_protocol && other.max_connections > 100_000);
    imported.assert_outcome(1, Honoured, "listeners.tls-8883 at 127.0.0.1:8883");
    imported.assert_outcome(2, Honoured, "certificate = \"/c.pem\"");
    imported.assert_outcome(13, Honoured, "origins = [\"https://a\", \"https://b\"]");
    imported.assert_outcome(19, Honoured, "intermediates = \"/ca.pem\"");
    imported.assert_outcome(21, Changed, "trusted_proxies");
}

#[test]
fn a_listener_on_all_addresses_becomes_one_for_each_ip_version() {
    let imported = import("socket_domain ipv6\nlistener 1884\nsocket_domain ipv4\nallow_anonymous true\n");
    let addresses: Vec<String> =
        imported.config().listeners.iter().map(|listener| listener.address.to_string()).collect();
    assert_eq!(addresses, ["[::]:1883", "0.0.0.0:1884"]);
}

#[test]
fn unsupported_protection_leaves_the_listener_out() {
    let imported = import(
        "allow_anonymous true\nlistener 1883 127.0.0.1\nlistener 1884 127.0.0.1\nmount_point %u/\nmax_qos 1\n\
         listener 1885 127.0.0.1\npsk_hint h\npsk_file /p\nlistener 1886 127.0.0.1\nprotocol http_api\n\
         listener 1887 127.0.0.1\ncertfile /c\nkeyfile /k\nrequire_certificate true\n\
         listener 1883 127.0.0.1\n",
    );
    assert_eq!(imported.config().listeners.len(), 1);
    imported.assert_outcome(3, Unsupported, "the listener is omitted: its mount_point");
    imported.assert_outcome(5, Unsupported, "omitted");
    imported.assert_outcome(6, Unsupported, "pre-shared keys");
    imported.assert_outcome(8, Unsupported, "pre-shared keys");
    imported.assert_outcome(9, Unsupported, "admin API");
    imported.assert_outcome(11, Unsupported, "needs a client CA");
    imported.assert_outcome(15, Unsupported, "another listener has the same address");
}

#[test]
fn without_listeners_nobody_is_admitted() {
    let imported = import(
        "allow_anonymous true\npassword_file /users\nacl_file /acl\nlistener 1883\nmount_point $x/\nmax_qos 1\n\
         listener 8883\npsk_hint h\n",
    );
    let config = imported.config();
    let [local] = &config.listeners[..] else { panic!("{}", imported.toml) };
    assert_eq!((local.name.as_str(), local.address.to_string()), ("local", "127.0.0.1:1883".to_owned()));
    assert_eq!(local.anonymous_clients, Anonymous::No);
    // mosquitto confined its users to a topic prefix, so they are not imported and the new password file is empty.
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/out/passwords")));
    assert!(imported.translation.0);
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/acl")));
    imported.assert_outcome(1, Changed, "are omitted");
    imported.assert_outcome(2, Unsupported, "when you add one");
    imported.assert_outcome(3, Honoured, "access.mosquitto_acl");
    imported.assert_outcome(4, Unsupported, "the listener is omitted");
    assert!(
        imported.report.notes.iter().any(|note| note.contains("no listener could be imported")),
        "{}",
        imported.report
    );
}

#[test]
fn bind_interface_listens_on_this_machine_only() {
    let imported = import("listener 1883\nbind_interface eth0\n");
    assert_eq!(imported.config().listeners[0].address.to_string(), "127.0.0.1:1883");
    imported.assert_outcome(2, Changed, "loopback only");
    // mosquitto binds to the interface and ignores the address.
    for text in
        ["listener 1883 0.0.0.0\nbind_interface eth0\n", "port 1883\nbind_address 10.9.8.7\nbind_interface eth0\n"]
    {
        let imported = self::import(text);
        let addresses: Vec<_> =
            imported.config().listeners.iter().map(|listener| listener.address.to_string()).collect();
        assert_eq!(addresses, ["127.0.0.1:1883"], "{text}");
        imported.assert_outcome(text.lines().count(), Changed, "loopback only");
    }
}

#[test]
fn password_and_acl_files_are_used_as_they_are() {
    let imported =
        import("listener 1883 0.0.0.0\npassword_file /etc/m/passwd\nacl_file /etc/m/acl ok\nallow_anonymous false\n");
    let config = imported.config();
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/etc/m/passwd")));
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/etc/m/acl ok")));
    assert_eq!(config.listeners[0].anonymous_clients, Anonymous::No);
    imported.assert_outcome(2, Honoured, "auth.password_file");
    imported.assert_outcome(3, Honoured, "access.mosquitto_acl");
    assert_eq!((imported.translation.0, imported.translation.1), (false, true));
}

#[test]
fn listeners_that_admitted_nobody_stay_closed() {
    let imported = import(
        "listener 1883 0.0.0.0\nplugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file /d.json\n",
    );
    let config = imported.config();
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/out/passwords")));
    assert!(!config.listeners[0].anonymous && imported.translation.0);
    imported.assert_outcome(2, Unsupported, "no plugins");
    imported.assert_outcome(3, Unsupported, "no plugins");
    assert!(imported.report.notes.iter().any(|note| note.contains("dynamic security")));
    let open = self::import("listener 1883 0.0.0.0\nallow_anonymous true\n");
    assert_eq!((open.translation.0, open.translation.1), (false, false));
}

fn listener_names_and_anonymous_flags(config: &Config) -> Vec<(&str, bool)> {
    config.listeners.iter().map(|listener| (listener.name.as_str(), listener.anonymous)).collect()
}

#[test]
fn a_listener_with_another_password_file_is_left_out() {
    let imported = import(
        "per_listener_settings true\nlistener 1883 127.0.0.1\npassword_file /a\nlistener 1884 127.0.0.1\n\
         password_file /b\nlistener 1885 127.0.0.1\nallow_anonymous true\npassword_file /a\nlistener 1886 127.0.0.1\n\
         listener 1887 127.0.0.1\nallow_anonymous true\n",
    );
    let config = imported.config();
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/a")));
    // Listeners without a password file admitted nobody or everybody.
    assert_eq!(
        listener_names_and_anonymous_flags(&config),
        [("mqtt-1883", false), ("mqtt-1885", true), ("mqtt-1887", true)]
    );
    assert_eq!(config.listeners[2].authentication.as_deref(), Some(&[][..]), "names were never checked there");
    imported.assert_outcome(1, Changed, "for all listeners");
    imported.assert_outcome(4, Unsupported, "omitted: auth.password_file = \"/a\"");
    imported.assert_outcome(5, Unsupported, "merge the password files");
    imported.assert_outcome(8, Honoured, "auth.password_file");
    imported.assert_outcome(9, Unsupported, "omitted");
}

#[test]
fn a_listener_with_another_acl_file_is_left_out() {
    let imported = import(
        "per_listener_settings true\nlistener 1883 127.0.0.1\nacl_file /all\npassword_file /a\nlistener 8883 0.0.0.0\n\
         acl_file /little\npassword_file /a\nlistener 1885 127.0.0.1\npassword_file /a\n",
    );
    let config = imported.config();
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/all")));
    assert_eq!(listener_names_and_anonymous_flags(&config), [("mqtt-1883", false), ("mqtt-1885", false)]);
    assert!(config.listeners[0].access_rules && !config.listeners[1].access_rules, "that listener had no ACL file");
    imported.assert_outcome(3, Honoured, "access.mosquitto_acl");
    imported.assert_outcome(5, Unsupported, "omitted: access.mosquitto_acl = \"/all\"");
    imported.assert_outcome(6, Unsupported, "omitted");
    imported.assert_outcome(7, Unsupported, "omitted");
}

#[test]
fn certificate_listeners_ignore_the_password_file() {
    let imported = import(
        "per_listener_settings true\nlistener 8883 127.0.0.1\ncertfile /c\nkeyfile /k\ncafile /ca\n\
         use_identity_as_username true\nrequire_certificate true\nlistener 1884 127.0.0.1\npassword_file /b\n",
    );
    let config = imported.config();
    assert_eq!(listener_names_and_anonymous_flags(&config), [("mqtt-1884", false), ("tls-8883", false)]);
    assert_eq!(config.listeners[0].authentication, None);
    assert_eq!(config.listeners[1].authentication.as_deref(), Some(&["certificate".to_owned()][..]));
}

#[test]
fn global_settings_are_ignored_with_per_listener_settings() {
    let imported = import(
        "allow_anonymous true\npassword_file /a\nper_listener_settings true\nlistener 1883 127.0.0.1\n\
         listener 1884 127.0.0.1\nallow_anonymous true\n",
    );
    let config = imported.config();
    assert_eq!(listener_names_and_anonymous_flags(&config), [("mqtt-1883", false), ("mqtt-1884", true)]);
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/out/passwords")));
    imported.assert_outcome(1, Unsupported, "ignores this option because it precedes");
    imported.assert_outcome(2, Unsupported, "ignores this option because it precedes");
}

#[test]
fn a_plugin_that_may_control_access_denies_everything() {
    for text in [
        "listener 1883 0.0.0.0\nplugin /x/some_acl.so\npassword_file /a\nacl_file /acl\n",
        "listener 1883 0.0.0.0\nauth_plugin /x/go-auth.so\nallow_anonymous true\n",
        "listener 1883 0.0.0.0\nplugin_load d /x/mosquitto_dynamic_security.so\nplugin_use d\nallow_anonymous true\n",
        "per_listener_settings true\nglobal_plugin /x/some.so\nlistener 1883 0.0.0.0\nallow_anonymous true\n",
        "per_listener_settings true\nlistener 1883 0.0.0.0\nallow_anonymous true\nplugin /x/some.so\n",
        "plugin /x/some.so\n",
        // With both an ACL file and the ACL plugin, it is unknown which one takes precedence.
        "listener 1883 0.0.0.0\nacl_file /a\nplugin /x/mosquitto_acl_file.so\nplugin_opt_acl_file /b\n",
    ] {
        let imported = import(text);
        let config = imported.config();
        assert_eq!(config.access.rules.as_deref(), Some(Path::new("/out/rules")), "{text}");
        assert!(config.access.mosquitto_acl.is_none() && imported.needs_deny_all_rules, "{text}");
        assert!(config.listeners.iter().all(|listener| !listener.anonymous), "{text}");
        assert!(imported.report.notes.iter().any(|note| note.contains("EVERYTHING IS DENIED")), "{text}");
    }
    let with_files = import("listener 1883 0.0.0.0\nplugin /x/some_acl.so\npassword_file /a\nacl_file /acl\n");
    assert_eq!(with_files.config().auth.password_file.as_deref(), Some(Path::new("/a")));
    with_files.assert_outcome(4, Unsupported, "access.mosquitto_acl = \"/acl\"");
}

#[test]
fn a_plugin_of_one_listener_leaves_it_out() {
    let imported = import(
        "per_listener_settings true\nlistener 1883 127.0.0.1\nacl_file /acl\nallow_anonymous true\n\
         listener 1884 127.0.0.1\nallow_anonymous true\nplugin /p.so\nplugin_opt_acl_file /other\n",
    );
    let config = imported.config();
    assert_eq!(listener_names_and_anonymous_flags(&config), [("mqtt-1883", true)]);
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/acl")));
    assert!(!imported.needs_deny_all_rules);
    imported.assert_outcome(5, Unsupported, "a plugin may have controlled access");
}

#[test]
fn file_plugins_are_replaced_by_their_files() {
    let imported = import(
        "listener 1883 127.0.0.1\nplugin /x/libmosquitto_password_file.so\nplugin_opt_password_file /a\n\
         plugin C:\\x\\mosquitto_acl_file.dll\nplugin_opt_acl_file /acl\nglobal_plugin /x/mosquitto_persist_sqlite.so\n",
    );
    let config = imported.config();
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/a")));
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/acl")));
    assert!(!imported.needs_deny_all_rules);
}

#[test]
fn limits_are_imported() {
    let imported = import(
        "max_inflight_messages 5\nmax_queued_messages 100\nmax_packet_size 100\nmax_keepalive 60\nmemory_limit 1\n\
         global_max_connections 10\nglobal_max_clients 5\npersistent_client_expiration 2m\nqueue_qos0_messages true\n\
         retain_available false\nmax_queued_bytes 4096\nmax_qos 1\nmax_topic_alias 3\nset_tcp_nodelay true\n\
         allow_duplicate_messages true\nsys_interval 0\nlog_type error\nlog_type warning\nlog_dest syslog\n\
         accept_protocol_versions 4,5\nallow_zero_length_clientid false\nmax_inflight_bytes 1\nretain_expiry_interval 5\n\
         port 1883\n",
    );
    let config = imported.config();
    assert_eq!((config.session.max_inflight, config.mqtt.receive_maximum), (5, 5));
    assert_eq!((config.mqtt.max_packet_size, config.mqtt.max_keep_alive), (128, Some(60)));
    assert_eq!((config.limits.max_connections, config.mqtt.max_qos, config.mqtt.topic_alias_maximum), (5, 1, 3));
    assert!(config.session.queue_qos0 && !config.mqtt.retain_available && !config.mqtt.allow_v31);
    assert!(!config.mqtt.allow_empty_client_id && config.sys.interval.is_none());
    let months = std::time::Duration::from_secs(60 * 86_400);
    assert_eq!((config.session.expiry_v3, config.session.max_expiry), (Some(months), Some(months)));
    assert_eq!(config.log.level, nightjar_config::Level::Warn);
    let queues = QueueBounds { messages: Some(100), bytes: Some(4_096) };
    assert_eq!((imported.translation.2, imported.translation.3), (Some(60 * 86_400), queues));
    imported.assert_outcome(3, Changed, "from 128");
    imported.assert_outcome(5, Changed, "memory_high_watermark");
    imported.assert_outcome(8, Honoured, "session.max_expiry");
    imported.assert_outcome(15, Unsupported, "one copy");
    imported.assert_outcome(22, Unsupported, "session.max_inflight");
    imported.assert_outcome(23, Unsupported, "Message Expiry Interval");
}

#[test]
fn zero_means_unlimited() {
    let imported = import(
        "max_inflight_messages 0\nmax_queued_messages 0\nmax_queued_bytes 0\nmax_keepalive 0\nmemory_limit 0\nglobal_max_clients -1\nmessage_size_limit 0\n",
    );
    let config = imported.config();
    assert_eq!((config.session.max_inflight, config.mqtt.max_keep_alive), (65_535, None));
    assert_eq!(imported.translation.3, QueueBounds { messages: Some(u64::MAX), bytes: Some(u64::MAX) });
    assert!((1..=6).all(|line| imported.report_entry(line).outcome == Honoured), "{}", imported.report);
    imported.assert_outcome(7, Changed, "mqtt.max_packet_size still applies");
}

#[test]
fn the_path_of_the_database_follows_from_the_options() {
    let path = |text: &str| import(text).translation.4;
    assert_eq!(path("persistence true\npersistence_location /var/lib/m/\n"), Some("/var/lib/m/mosquitto.db".into()));
    assert_eq!(
        path("persistence true\npersistence_location /var/lib/m\npersistence_file x.db\n"),
        Some("/var/lib/m/x.db".into())
    );
    assert_eq!(path("persistence true\n"), Some(std::path::absolute("mosquitto.db").unwrap()));
    assert_eq!(path("persistence_location /var/lib/m/\n"), None);
}

#[test]
fn the_last_of_repeated_options_counts() {
    let imported = import("sys_interval 5\nsys_interval 6\npassword_file /a\npassword_file /b\n");
    let config = imported.config();
    assert_eq!(config.sys.interval.map(|span| span.as_secs()), Some(6));
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/b")));
    imported.assert_outcome(1, Changed, ":2 overrides this option");
    imported.assert_outcome(3, Changed, ":4 overrides this option");
}

#[test]
fn a_bridge_becomes_a_table() {
    let imported = import(
        "connection My Bridge\naddress one:1884 two # a comment\ntopic s/# both 1\ntopic \"a b/#\" in 2 x/ y/ # why\n\
         remote_username u\nremote_password p\"w\nremote_clientid me\ncleansession true\nbridge_cafile /ca.pem\n\
         bridge_insecure true\nstart_type lazy\nthreshold 0\nidle_timeout 5\nkeepalive_interval 2\nrestart_timeout 10 30\n\
         try_private false\nnotification_topic n/t\nbridge_protocol_version mqttv50\nbridge_session_expiry_interval 60\n\
         bridge_max_packet_size 0\nbridge_receive_maximum 7\nlocal_username l\nlocal_clientid here\nbridge_alpn mqtt\n\
         bridge_bind_address 1.2.3.4\nround_robin true\n",
    );
    let table = imported.toml.split("[bridges.my]\n").nth(1).unwrap();
    let lines: Vec<&str> = table.lines().collect();
    for line in [
        "client_id = \"me\"",
        "address = [\"mqtts://one:1884\", \"mqtts://two:1883\"]",
        "round_robin = true",
        "topics = [\"\\\"s/#\\\" both 1 \\\"\\\" \\\"\\\"\", \"\\\"a b/#\\\" in 2 \\\"x/\\\" \\\"y/\\\"\"]",
        "username = \"u\"",
        "password = \"p\\\"w\"",
        "version = \"5\"",
        "clean_start = true",
        "clean_local = true",
        "session_expiry = \"60s\"",
        "keep_alive = \"5s\"",
        "bridge_flag = false",
        "notification_topic = \"n/t\"",
        "ca = \"/ca.pem\"",
        "alpn = [\"mqtt\"]",
        "insecure = true",
        "start = \"lazy\"",
        "lazy_threshold = \"1\"",
        "idle_timeout = \"5s\"",
        "receive_maximum = 7",
        "max_packet_size = \"unlimited\"",
        "retry_base = \"10s\"",
        "retry_cap = \"30s\"",
    ] {
        let line = line.replace("\"1\"", "1");
        assert!(lines.contains(&line.as_str()), "{line} in:\n{table}");
    }
    let config = imported.config();
    let bridge = &config.bridges[0];
    assert_eq!((bridge.name.as_str(), bridge.address.len(), bridge.topics.len()), ("my", 2, 2));
    assert_eq!((bridge.keep_alive, bridge.receive_maximum, bridge.lazy_threshold), (5, 7, 1));
    assert!(
        bridge.insecure && bridge.clean_start && bridge.clean_local && !bridge.bridge_flag && bridge.password.is_some()
    );
    assert_eq!(bridge.local_user, None, "mosquitto applies no ACL to a bridge");
    imported.assert_outcome(1, Changed, "lower-case");
    imported.assert_outcome(6, Honoured, "bridges.my.password");
    assert!(!imported.report.to_string().contains("p\"w"), "the report contains no secret");
    imported.assert_outcome(25, Unsupported, "routes");
}

#[test]
fn a_bridge_keeps_its_state_topic() {
    let imported = import("connection Hub\naddress h\ntopic # out\nremote_clientid me\n");
    let topic = "$SYS/broker/connection/me/state";
    assert_eq!(imported.config().bridges[0].notification_topic.as_deref(), Some(topic));
}

#[test]
fn unsupported_bridges_are_left_out() {
    let imported = import(
        "connection a\naddress h\ntopic # out\nbridge_psk 12\nbridge_identity i\nconnection b\naddress h\ntopic # out 1 \"\" a/\n\
         topic # in 1 b/ \"\"\nconnection c\naddress ::1:1883\ntopic t out\n",
    );
    assert!(!imported.toml.contains("[bridges.a]") && !imported.toml.contains("[bridges.b]"));
    assert!(imported.toml.contains("address = [\"mqtt://[::1]:1883\"]"), "{}", imported.toml);
    imported.assert_outcome(1, Unsupported, "pre-shared keys");
    imported.assert_outcome(6, Unsupported, "on a different topic");
    assert_eq!(imported.config().bridges.len(), 1);
}

#[test]
fn errors_are_reported_with_their_lines() {
    let errors = try_import(
        "listener 99999\nlistener 0\ncertfile /c\npersistent_client_expiration 5\nlog_type loud\nconnection a\naddress :x\ntopic a sideways\nrestart_timeout x\n",
    );
    let errors = errors.err().unwrap();
    let expected = [
        "1: listener: expected a port from 0 to 65535 and an optional address",
        "2: listener: expected the path of a Unix socket after port 0",
        "4: persistent_client_expiration: expected a number and its unit: s, h, d, w, m (months) or y",
        "5: log_type: expected a mosquitto log type, found \"loud\"",
        "8: topic: expected out, in or both, found \"sideways\"",
    ];
    assert_eq!(errors, expected);
}

#[test]
fn a_report_has_no_control_characters() {
    let imported = import("connection a\naddress h\ntopic a\x1b[2Jb out\nlocal_username \x07\n");
    assert!(!imported.report.to_string().replace('\n', "").contains(char::is_control), "{}", imported.report);
}

#[test]
fn the_report_covers_every_option() {
    use crate::conf::table::{OPTION_DEFINITIONS, OptionDefinition, OptionScope, ValueKind};
    let line = |known: &OptionDefinition| {
        let value = match (known.name, known.kind) {
            ("connection" | "listener" | "port" | "bind_address" | "include_dir", _) => return String::new(),
            ("mount_point" | "psk_hint" | "bridge_psk" | "bridge_identity" | "bind_interface", _) => {
                return String::new();
            }
            ("persistent_client_expiration", _) => "1d",
            ("topic", _) => "# out 1",
            ("log_type", _) => "all",
            (_, ValueKind::Flag) => "true",
            (_, ValueKind::Number(20.., _)) => "20",
            (_, ValueKind::Number(..)) => "2",
            (_, ValueKind::Word(words)) => words[0],
            (_, ValueKind::Text) => "1",
        };
        format!("{} {value}\n", known.name)
    };
    let lines = |bridge: bool| {
        OPTION_DEFINITIONS.iter().filter(move |known| (known.scope == OptionScope::Bridge) == bridge).map(line)
    };
    let head = "per_listener_settings true\nlistener 1883 127.0.0.1\n".to_owned();
    let text = head + &lines(false).collect::<String>() + "connection b\n" + &lines(true).collect::<String>();
    let imported = import(&text);
    assert!(imported.report.entries.len() > 130 && imported.toml.contains("[bridges.b]"), "{}", imported.toml);
    let silent = imported.report.entries.iter().find(|entry| entry.text.starts_with("Nightjar has no equivalent"));
    assert_eq!(silent, None);
    imported.config();
}
