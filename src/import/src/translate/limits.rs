//! Translates the options for sessions, queues, packet sizes and persistence.

use super::files::loads_plugin_named;
use super::{Translator, format_duration_setting};
use crate::conf::parse_number;
use crate::report::OptionOutcome;
use std::path::PathBuf;

const MAX_PACKET_BYTES: i64 = 268_435_455;
/// A generous estimate of the size of a PUBLISH without its payload, in bytes.
const PUBLISH_OVERHEAD_BYTES: i64 = 65_536;
/// The longest session expiry interval that does not mean "never".
const MAX_EXPIRY_SECONDS: u64 = u32::MAX as u64 - 1;
const MIN_MEMORY_WATERMARK: i64 = 16 << 20;

/// The queue limits in mosquitto's configuration: `None` if not set, `u64::MAX` for unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueBounds {
    pub(crate) messages: Option<u64>,
    pub(crate) bytes: Option<u64>,
}

impl Translator<'_> {
    fn global_number_option(&self, name: &str) -> Option<(usize, i64)> {
        Some((self.conf.last_index_of(&self.conf.global, name)?, self.conf.number_value(&self.conf.global, name)?))
    }

    /// Translates limits. Returns the queue limits and the session expiry, which also apply to the imported data.
    pub(super) fn translate_limits(&mut self) -> (QueueBounds, Option<u64>) {
        let expiration = self.translate_session_expiry();
        self.translate_in_flight_limit();
        let queues = self.translate_queue_limits();
        self.translate_packet_limits();
        self.translate_connection_limits();
        let global = &self.conf.global;
        for (name, table, key) in
            [("queue_qos0_messages", "session", "queue_qos0"), ("retain_available", "mqtt", "retain_available")]
        {
            if let (Some(at), Some(flag)) = (self.conf.last_index_of(global, name), self.conf.flag_value(global, name))
            {
                self.set_and_report(at, table, key, flag.to_string());
            }
        }
        self.report_fixed_flag(global, "set_tcp_nodelay", true, "TCP_NODELAY is always enabled");
        self.report_fixed_flag(
            global,
            "upgrade_outgoing_qos",
            false,
            "a message is never sent at a higher QoS than it was published at",
        );
        self.report_fixed_flag(
            global,
            "check_retain_source",
            false,
            "delivery of a retained message checks the subscriber's permissions, but not the original publisher's",
        );
        let several =
            "a client with overlapping subscriptions receives one copy, with all matching subscription identifiers";
        self.report_fixed_flag(global, "allow_duplicate_messages", false, several);
        if let Some(at) = self.conf.last_index_of(global, "per_listener_settings") {
            match self.conf.flag_value(global, "per_listener_settings") {
                Some(true) if self.conf.secures_local_listener => self.draft.set_outcome_as_loss(
                    at,
                    OptionOutcome::Changed,
                    "Nightjar enforces the password and ACL files, as mosquitto 2.0.11 does; 2.0.20 ignores them \
                     without a `listener` line",
                ),
                Some(true) => self.report_changed(
                    at,
                    "one password file and one ACL file are used for all listeners that had such files; a listener \
                     can opt out with `authentication` and `access_rules`",
                ),
                _ => self.report_honoured(at, "users and access rules apply to all listeners"),
            }
        }
        (queues, expiration)
    }

    /// Translates the session expiry. Returns the lifetime in seconds of sessions that have no expiry of their own.
    fn translate_session_expiry(&mut self) -> Option<u64> {
        let Some(at) = self.conf.last_index_of(&self.conf.global, "persistent_client_expiration") else {
            self.toml.set_string("session", "expiry_v3", "unlimited");
            self.draft.add_note(
                "session.expiry_v3 = \"unlimited\", because mosquitto never expires MQTT 3 sessions without \
                 persistent_client_expiration. Nightjar's default, 14d, removes the sessions of devices that are \
                 permanently offline",
            );
            return None;
        };
        let Some(span) = parse_duration_seconds(self.option(at).text()) else {
            self.report_error(at, "expected a number and its unit: s, h, d, w, m (months) or y");
            return None;
        };
        let value = if span > MAX_EXPIRY_SECONDS { "\"unlimited\"".to_owned() } else { format_duration_setting(span) };
        self.toml.set("session", "max_expiry", value.clone());
        self.toml.set("session", "expiry_v3", value.clone());
        self.report_honoured(at, format!("session.expiry_v3 and session.max_expiry = {value}"));
        Some(span).filter(|&span| span <= MAX_EXPIRY_SECONDS)
    }

    /// Translates the limit on messages in flight to a client.
    fn translate_in_flight_limit(&mut self) {
        if let Some((at, _)) = self.global_number_option("max_inflight_bytes") {
            self.report_unsupported(
                at,
                "session.max_inflight limits in-flight messages; limits.outbox_max limits the bytes buffered for a \
                 client's socket",
            );
        }
        let Some((at, limit)) = self.global_number_option("max_inflight_messages") else { return };
        let limit = if limit < 1 { 65_535 } else { limit };
        self.toml.set("session", "max_inflight", limit.to_string());
        self.toml.set("mqtt", "receive_maximum", limit.to_string());
        self.report_honoured(at, format!("session.max_inflight and mqtt.receive_maximum = {limit}"));
    }

    fn translate_queue_limits(&mut self) -> QueueBounds {
        let mut queues = QueueBounds::default();
        if let Some((at, limit)) = self.global_number_option("max_queued_messages") {
            let limit = if limit < 1 { u64::MAX } else { limit.unsigned_abs() };
            queues.messages = Some(limit);
            if limit == u64::MAX {
                self.report_honoured(at, "session.queue_messages = \"unlimited\"");
            } else {
                self.toml.set_string("session", "queue_overflow", "drop_newest");
                self.report_honoured(
                    at,
                    format!("session.queue_messages = {limit} and session.queue_overflow = \"drop_newest\""),
                );
            }
        }
        if let Some((at, limit)) = self.global_number_option("max_queued_bytes") {
            if limit < 1 {
                queues.bytes = Some(u64::MAX);
                self.report_honoured(at, "session.queue_bytes = \"unlimited\"");
            } else {
                let limit = limit.max(1024).unsigned_abs();
                queues.bytes = Some(limit);
                self.report_changed(
                    at,
                    format!(
                        "session.queue_bytes = {limit}: a queue is full as soon as it reaches \
                    either the message limit or the byte limit"
                    ),
                );
            }
        }
        queues
    }

    fn translate_packet_limits(&mut self) {
        if let Some((at, limit)) = self.global_number_option("max_packet_size") {
            let size = limit.clamp(128, MAX_PACKET_BYTES);
            if size == limit {
                self.set_and_report(at, "mqtt", "max_packet_size", size.to_string());
            } else {
                self.toml.set("mqtt", "max_packet_size", size.to_string());
                self.report_changed(
                    at,
                    format!("mqtt.max_packet_size = {size}: the valid range is from 128 bytes to the protocol maximum"),
                );
            }
        }
        if let Some((at, limit)) = self.global_number_option("message_size_limit") {
            let size = (limit + PUBLISH_OVERHEAD_BYTES).min(MAX_PACKET_BYTES);
            if limit == 0 {
                self.report_changed(
                    at,
                    "mqtt.max_packet_size still applies: the default is 16 MiB, and the maximum is 268435455 bytes",
                );
            } else if self.global_number_option("max_packet_size").is_some_and(|(_, other)| other < size) {
                self.report_changed(at, "mqtt.max_packet_size also limits the payload size");
            } else {
                self.toml.set("mqtt", "max_packet_size", size.to_string());
                self.report_changed(
                    at,
                    format!(
                        "mqtt.max_packet_size = {size}: the limit covers the whole packet, including the topic and \
                         properties"
                    ),
                );
            }
        }
        if let Some((at, max_seconds)) = self.global_number_option("max_keepalive") {
            let value = if max_seconds == 0 {
                "\"unlimited\"".to_owned()
            } else {
                format_duration_setting(max_seconds.unsigned_abs())
            };
            self.set_and_report(at, "mqtt", "max_keep_alive", value);
        }
        if let Some((at, limit)) = self.global_number_option("memory_limit") {
            if limit == 0 {
                self.report_honoured(at, "limits.memory_high_watermark is \"auto\"");
            } else {
                let mark = limit.max(MIN_MEMORY_WATERMARK);
                self.toml.set("limits", "memory_high_watermark", mark.to_string());
                self.report_changed(
                    at,
                    format!(
                        "limits.memory_high_watermark = {mark}: above this level, the broker rejects new work but \
                         continues existing work"
                    ),
                );
            }
        }
    }

    fn translate_connection_limits(&mut self) {
        let mut smallest: Option<i64> = None;
        for name in ["global_max_connections", "global_max_clients"] {
            let Some((at, limit)) = self.global_number_option(name) else { continue };
            if limit < 1 {
                self.report_honoured(at, "no limit");
                continue;
            }
            let least = smallest.map_or(limit, |other| other.min(limit));
            smallest = Some(least);
            self.toml.set("limits", "max_connections", least.to_string());
            if name == "global_max_connections" {
                self.report_honoured(at, format!("limits.max_connections = {least}"));
            } else {
                self.report_changed(at, format!("limits.max_connections = {least}: offline sessions do not count"));
            }
        }
    }

    /// Reports the persistence options. Returns the path of mosquitto's database, if persistence is enabled.
    pub(super) fn translate_persistence(&mut self) -> Option<PathBuf> {
        let global = &self.conf.global;
        let has_sqlite = self.conf.options.iter().any(|option| loads_plugin_named(option, "persist_sqlite"));
        let persistent = self.conf.flag_value(global, "persistence").unwrap_or(false) || has_sqlite;
        if let Some(at) = self.conf.last_index_of(global, "persistence") {
            if persistent {
                self.report_honoured(
                    at,
                    "store.durability is \"sync\": messages are written to disk before they are acknowledged",
                );
            } else {
                self.report_changed(
                    at,
                    "acknowledged messages are stored on disk; set store.durability = \"memory\" to disable \
                     persistence",
                );
            }
        }
        let file = self.conf.text(global, "persistence_file").unwrap_or("mosquitto.db");
        let file = if has_sqlite { "mosquitto.sqlite3" } else { file };
        let named = self.conf.options.iter().rfind(|option| has_sqlite && option.name == "plugin_opt_db_file");
        let path = match self.conf.text(global, "persistence_location") {
            Some(dir) => self.absolute_path(&format!("{dir}/{file}")),
            None => self.absolute_path(named.map_or(file, |option| option.text())),
        };
        for name in ["persistence_file", "persistence_location"] {
            if let Some(at) = self.conf.last_index_of(global, name) {
                self.report_changed(
                    at,
                    format!("mosquitto's data is read from {}; Nightjar stores its data in node.data", path.display()),
                );
            }
        }
        persistent.then_some(path)
    }
}

/// Parses mosquitto's durations into seconds; `m` is a month.
fn parse_duration_seconds(text: &str) -> Option<u64> {
    let text = text.split(' ').next().unwrap_or_default();
    let unit = text.chars().last()?;
    let factor = match unit {
        's' => 1,
        'h' => 3_600,
        'd' => 86_400,
        'w' => 7 * 86_400,
        'm' => 30 * 86_400,
        'y' => 365 * 86_400,
        _ => return None,
    };
    let number = u64::try_from(parse_number(text)?).ok()?;
    number.checked_mul(factor).filter(|&span| span > 0)
}
