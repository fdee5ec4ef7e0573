//! Hints for operators who use mosquitto's configuration file or option names.

/// Common mosquitto options and the corresponding settings. The importer has the complete translation.
const MOSQUITTO_OPTION_SETTINGS: &[(&str, &str)] = &[
    ("acl_file", "access.mosquitto_acl"),
    ("addresses", "bridges.NAME.address"),
    ("allow_anonymous", "listeners.NAME.anonymous"),
    ("allow_zero_length_clientid", "mqtt.allow_empty_client_id"),
    ("autosave_interval", "store.durability"),
    ("bind_address", "listeners.NAME.address"),
    ("bridge_alpn", "bridges.NAME.alpn"),
    ("bridge_cafile", "bridges.NAME.ca"),
    ("bridge_certfile", "bridges.NAME.certificate"),
    ("bridge_keyfile", "bridges.NAME.key"),
    ("bridge_protocol_version", "bridges.NAME.version"),
    ("cafile", "listeners.NAME.intermediates"),
    ("certfile", "listeners.NAME.certificate"),
    ("cleansession", "bridges.NAME.clean_start"),
    ("connection", "bridges.NAME.address"),
    ("crlfile", "listeners.NAME.crl"),
    ("include_dir", "include"),
    ("keepalive_interval", "bridges.NAME.keep_alive"),
    ("keyfile", "listeners.NAME.key"),
    ("listener", "listeners.NAME.address"),
    ("log_dest", "log.file"),
    ("log_type", "log.level"),
    ("max_inflight_messages", "session.max_inflight"),
    ("max_keepalive", "mqtt.max_keep_alive"),
    ("max_queued_bytes", "session.queue_bytes"),
    ("max_queued_messages", "session.queue_messages"),
    ("max_topic_alias", "mqtt.topic_alias_maximum"),
    ("memory_limit", "limits.memory_high_watermark"),
    ("message_size_limit", "mqtt.max_packet_size"),
    ("password_file", "auth.password_file"),
    ("per_listener_settings", "listeners.NAME.authentication"),
    ("persistence", "store.durability"),
    ("persistence_location", "node.data"),
    ("persistent_client_expiration", "session.expiry_v3"),
    ("port", "listeners.NAME.address"),
    ("protocol", "listeners.NAME.protocols"),
    ("queue_qos0_messages", "session.queue_qos0"),
    ("remote_clientid", "bridges.NAME.client_id"),
    ("remote_password", "bridges.NAME.password"),
    ("remote_username", "bridges.NAME.username"),
    ("require_certificate", "listeners.NAME.client_certificate_required"),
    ("restart_timeout", "bridges.NAME.retry_base"),
    ("start_type", "bridges.NAME.start"),
    ("sys_interval", "sys.interval"),
    ("try_private", "bridges.NAME.bridge_flag"),
    ("use_identity_as_username", "listeners.NAME.identity"),
];

/// The error for a file that [`is_mosquitto_conf`] recognizes.
pub(super) const MOSQUITTO_CONF_HINT: &str = "this looks like a mosquitto configuration file, but Nightjar reads TOML; \
    convert the file with `nightjar import mosquitto --conf FILE`";

fn setting_for_option(option: &str) -> Option<&'static str> {
    MOSQUITTO_OPTION_SETTINGS.iter().find(|(known, _)| *known == option).map(|(_, setting)| *setting)
}

/// Whether `text`, which is not valid TOML, has mosquitto's `option value` syntax.
pub(super) fn is_mosquitto_conf(text: &str) -> bool {
    let lines = || text.lines().map(str::trim);
    let is_option = |line: &str| {
        line.split_once(char::is_whitespace)
            .is_some_and(|(name, value)| setting_for_option(name).is_some() && !value.trim_start().starts_with('='))
    };
    // A file with a table header is TOML with a forgotten `=`, which the parser's error explains better.
    lines().any(is_option) && !lines().any(|line| line.starts_with('['))
}

/// The error for an unknown key that ends in the name of a mosquitto option.
pub(super) fn mosquitto_option_hint(key: &str) -> Option<String> {
    let option = key.rsplit('.').next()?;
    let setting = setting_for_option(option)?;
    // `[admin]`, `[cluster]` and bridges have their own ports and certificates, so do not suggest a listener setting
    // for them.
    let applies = match key.split('.').next()? {
        "admin" | "cluster" => false,
        "bridge" | "bridges" => setting.starts_with("bridges."),
        _ => true,
    };
    let caveat = match option {
        // `client_ca` makes client certificates mandatory by default, which `cafile` does not.
        "cafile" => ", and client_ca only if clients have certificates",
        "log_dest" => " with a path, or omit it to log to standard error",
        _ => "",
    };
    applies.then(|| {
        format!(
            "no such setting; for mosquitto's {option}, use {setting}{caveat} \
             (`nightjar import mosquitto` converts a whole mosquitto.conf)"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_suggested_setting_exists() {
        let manual = crate::Config::manual();
        for (_, setting) in MOSQUITTO_OPTION_SETTINGS.iter().filter(|(_, setting)| *setting != "include") {
            assert!(manual.contains(&format!("### `{setting}`")), "{setting}");
        }
    }
}
