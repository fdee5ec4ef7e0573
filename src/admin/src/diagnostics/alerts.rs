//! Alert types, their sort order, and the one-line summary.
//!
//! The API, the dashboard, `nightjar ctl status`, the health checks and the metrics all show the same alerts. To add an
//! alert, add a line to [`KINDS`] and a rule to `node_alerts`. If the rule needs data from several nodes, add it to
//! `cluster_alerts` instead. Tests require a section in the manual and a Prometheus alerting rule for each kind.

use nightjar_broker::inspect::Time;
use nightjar_diagnostics::named;
use nightjar_telemetry::{escape, percent_encode};
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;

/// The severity of an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A guarantee, such as durability or availability, is currently not being met.
    Critical,
    /// The broker works, but a failure is approaching or some clients are affected.
    Warning,
}

/// A kind of alert.
#[derive(Debug, Clone, Copy)]
pub struct AlertKind {
    /// The name used in the API, the metrics and the manual.
    pub name: &'static str,
    /// The severity of alerts of this kind.
    pub severity: Severity,
    /// A generic description that names no client, node or other subject.
    pub about: &'static str,
}

macro_rules! kinds {
    ($($severity:ident $name:literal $about:literal;)*) => {
        /// All kinds of alerts, most severe first.
        pub const KINDS: &[AlertKind] = &[$(AlertKind { name: $name, severity: Severity::$severity, about: $about },)*];
    };
}

kinds! {
    Critical "not_durable" "the journal cannot be written, so messages are not acknowledged";
    Critical "not_acknowledging" "a node cannot acknowledge messages";
    Critical "not_serving" "a node is not serving clients";
    Critical "shard_without_leader" "a shard has no leader";
    Critical "node_missing" "a node does not answer";
    Critical "certificate_expired" "a certificate has expired";
    Critical "publishers_held_back" "storage is applying backpressure to publishers";
    Warning "limit_reached" "a broker limit has been reached";
    Warning "disk_filling" "a disk is nearly full";
    Warning "clock_untrusted" "the clock differs from the last trusted time";
    Warning "certificate_expiring" "a certificate expires soon";
    Warning "credentials_stale" "certificates, token keys or watched configuration files cannot be loaded";
    Warning "login_service_failing" "the HTTP service, SQL database or LDAP directory for logins fails";
    Warning "revocation_list" "a certificate revocation list has expired or is from an unknown CA";
    Warning "backup_failed" "a scheduled backup failed";
    Warning "shard_without_replica" "a shard is under-replicated";
    Warning "node_unheard" "a node has not reported its alerts";
    Warning "node_refused" "a node cannot join the cluster";
    Warning "node_drained" "a node is drained";
    Warning "bridge_down" "a bridge is not connected";
    Warning "bridge_nowhere" "a bridge is not running on any node";
    Warning "bridge_missing" "a bridge has a queue but is not configured";
    Warning "bridge_refused" "a bridge is not forwarding all messages";
    Warning "bridge_remote_dropped" "a remote broker dropped messages during a catch-up";
    Warning "subscriber_slows_bridge" "a slow subscriber delays an incoming bridge";
    Warning "memory_high" "memory use is near or above the high watermark";
    Warning "queue_full" "a queue is full or was full recently";
    Warning "queue_filling" "a queue is nearly full";
    Warning "messages_dropped" "messages for a client were dropped";
    Warning "dead_letters" "undelivered messages are waiting for an operator";
    Warning "dead_letters_evicted" "dead letters were deleted before their age limit";
    Warning "dead_letter_limit_lowered" "a lowered limit will delete dead letters";
    Warning "delivery_stopped" "an edit has stopped the messages for a bridge or subscriber";
    Warning "stream_reader_waiting" "a stream reader waits for a lost permission";
    Warning "stream_reader_skipped" "a stream reader has skipped messages after losing a permission";
    Warning "stream_not_recording" "a stream has stopped recording";
    Warning "stream_limit_lowered" "a lowered limit will delete messages of a stream";
    Warning "stream_trimmed" "a stream replaces old messages because disks are nearly full";
    Warning "stream_cut_short" "a stream's size limit keeps it far below its age limit";
    Warning "client_refused" "a client was rejected repeatedly";
    Warning "client_taken_over" "two clients use the same client ID";
    Warning "foreign_prefix" "a client uses a topic prefix of another broker";
    Warning "control_character" "a client publishes control characters";
    Warning "reload_failed" "a node could not apply a new configuration";
    Warning "config_drift" "the configurations of the nodes differ";
    Warning "config_not_applied" "an edited configuration file is not in effect";
    Warning "variable_ignored" "an environment variable resembles a setting, but is ignored";
    Warning "mount_points_nested" "a tenant is refused because of a nested mount point";
    Warning "restart_pending" "a changed setting requires a restart";
    Warning "presence_differs" "client presence is enabled on only some nodes";
    Warning "webhook_failing" "a webhook does not receive its notifications";
    Warning "acknowledged_early" "messages are acknowledged before they are synced to disk";
}

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Alert {
    /// The kind of alert, such as `bridge_down`. The manual's Alerts page lists all kinds.
    pub kind: String,
    /// The severity of the alert.
    pub severity: Severity,
    /// A description of the problem.
    pub text: String,
    /// The recommended action.
    pub next: String,
    /// A command that fixes the problem or shows details. It can be run on any node. `null` if there is no such
    /// command.
    pub command: Option<String>,
    /// The URL fragment of the dashboard page with details, such as `#/nodes`. `null` if there is no such page.
    pub link: Option<String>,
    /// The affected node, bridge, listener, client or address. `null` if the alert is about the reporting node itself.
    pub subject: Option<String>,
    /// Up to 20 other subjects with the same problem.
    pub others: Vec<Other>,
    /// The name of the reporting node. `null` on a standalone node and for cluster-wide alerts.
    pub node: Option<String>,
    /// When the problem began, as an RFC 3339 timestamp. `null` if unknown.
    pub since: Option<String>,
    /// The section of the manual that describes the alert, such as `docs/alerts.md#bridge_down`.
    pub manual: String,
}

/// An additional subject of an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Other {
    /// The name of the subject.
    pub name: String,
    /// The URL fragment of the subject's dashboard page.
    pub link: String,
}

/// Sorts alerts, most severe first.
pub(crate) fn sort_by_severity(alerts: &mut [Alert]) {
    let rank = |alert: &Alert| KINDS.iter().position(|kind| kind.name == alert.kind).unwrap_or(KINDS.len());
    alerts.sort_by(|one, other| {
        (one.severity, rank(one), &one.subject).cmp(&(other.severity, rank(other), &other.subject))
    });
}

/// Summarizes the alerts in one line.
pub(crate) fn headline(alerts: &[Alert], nodes: usize, missing: usize) -> String {
    let (first, more) = match alerts {
        [] if nodes > 1 => return format!("All is well: {nodes} nodes, and every acknowledgement is durable."),
        [] => return "All is well: every acknowledgement is durable.".to_owned(),
        [first, more @ ..] => (first, more.len()),
    };
    let at = first.node.as_deref().map_or_else(String::new, |node| format!("{}: ", named(node)));
    let up = if missing > 0 {
        format!(" {} of {nodes} nodes answer.", nodes.saturating_sub(missing))
    } else {
        String::new()
    };
    match more {
        0 => format!("{at}{}{up}", first.text),
        1 => format!("{at}{} There is 1 more alert.{up}", first.text),
        more => format!("{at}{} There are {more} more alerts.{up}", first.text),
    }
}

/// Summarizes the alerts without names, for unauthenticated callers.
pub(crate) fn public_headline(alerts: &[Alert]) -> String {
    let mut kinds: Vec<&str> = Vec::new();
    for alert in alerts {
        let about = KINDS.iter().find(|kind| kind.name == alert.kind).map_or("something", |kind| kind.about);
        if !kinds.contains(&about) {
            kinds.push(about);
        }
    }
    if kinds.is_empty() { "all is well".to_owned() } else { format!("needs attention: {}", kinds.join("; ")) }
}

/// Creates an alert from its description and recommended action. The builder methods set the other fields.
pub(crate) fn alert(kind: &'static str, text: impl Into<String>, next: impl Into<String>) -> Alert {
    let known = KINDS.iter().find(|known| known.name == kind);
    debug_assert!(known.is_some(), "{kind} is no kind of alert");
    new_alert(kind, known.map_or(Severity::Warning, |known| known.severity), text.into(), next.into())
}

/// Creates the alert for a test notification. Its kind is not in [`KINDS`], because it never becomes active.
pub(crate) fn test_notification_alert(webhook: &str) -> Alert {
    let text = format!("This is a test of the webhook {webhook}.");
    let alert = new_alert("test", Severity::Warning, text, "No action is needed.".to_owned());
    Alert { manual: "docs/alerts.md#notifications".to_owned(), ..alert }
}

fn new_alert(kind: &str, severity: Severity, text: String, next: String) -> Alert {
    Alert {
        kind: kind.to_owned(),
        severity,
        text,
        next,
        command: None,
        link: None,
        subject: None,
        others: Vec::new(),
        node: None,
        since: None,
        manual: format!("docs/alerts.md#{kind}"),
    }
}

impl Alert {
    pub(crate) fn command(self, command: impl Into<String>) -> Self {
        Self { command: Some(command.into()), ..self }
    }

    pub(crate) fn link(self, link: impl Into<String>) -> Self {
        Self { link: Some(link.into()), ..self }
    }

    pub(crate) fn subject(self, subject: impl Into<String>) -> Self {
        Self { subject: Some(subject.into()), ..self }
    }

    pub(crate) fn since(self, since: Time) -> Self {
        Self { since: Some(since.to_string()), ..self }
    }

    /// Sets the subject, command and link for an alert about a bridge.
    pub(crate) fn for_bridge(self, name: &str) -> Self {
        let alert = self.subject(name).command(format!("nightjar ctl bridge show {}", shell_quote(name)));
        alert.link(format!("#/bridges/{}", percent_encode(name)))
    }

    /// Whether the alert is about a bridge.
    pub(crate) fn is_about_bridge(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.starts_with("#/bridges/"))
    }

    /// Attributes the alert to one cluster node. Every node shows the alert, so its command and link must name that
    /// node.
    pub(crate) fn at_node(self, node: Option<&str>) -> Self {
        let Some(node) = node else { return self };
        let with_node = |command: String| {
            command.replacen("nightjar ctl ", &format!("nightjar ctl --node {} ", shell_quote(node)), 1)
        };
        let link = match self.link {
            Some(link) if link != "#/" && link != "#/config" => link,
            _ => format!("#/nodes/{}", percent_encode(node)),
        };
        Self { node: Some(node.to_owned()), command: self.command.map(with_node), link: Some(link), ..self }
    }
}

/// Quotes a name as a shell word, escaping characters that a terminal would interpret.
pub(crate) fn shell_quote(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@".contains(c);
    if !name.is_empty() && name.chars().all(is_plain) {
        return name.to_owned();
    }
    if !name.chars().any(|c| escape(c.encode_utf8(&mut [0; 4])).to_string().contains("\\u{")) {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let mut quoted = "$'".to_owned();
    for byte in name.bytes() {
        let _ = if is_plain(byte.into()) { quoted.write_char(byte.into()) } else { write!(quoted, "\\x{byte:02x}") };
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headline_is_healthy_only_without_alerts() {
        assert!(headline(&[], 1, 0).starts_with("All is well") && headline(&[], 3, 0).contains("3 nodes"));
        assert_eq!(public_headline(&[]), "all is well");
        let two = [
            alert("not_serving", "Clients cannot connect.", "x.").at_node(Some("n2")),
            alert("queue_full", "a.", "b."),
        ];
        assert_eq!(headline(&two, 3, 1), "n2: Clients cannot connect. There is 1 more alert. 2 of 3 nodes answer.");
        assert!(!public_headline(&two).contains("n2"));
    }

    #[test]
    fn names_are_safe_in_commands() {
        assert_eq!(
            (shell_quote("a-1"), shell_quote("a b"), shell_quote("it's")),
            ("a-1".into(), "'a b'".into(), r"'it'\''s'".into())
        );
        assert_eq!(shell_quote("a\u{202e}'"), r"$'a\xe2\x80\xae\x27'");
    }

    #[test]
    fn command_targets_the_node_of_the_alert() {
        let alert = alert("bridge_down", "x.", "y.").for_bridge("hub").at_node(Some("n2"));
        assert_eq!(alert.command.as_deref(), Some("nightjar ctl --node n2 bridge show hub"));
        assert_eq!(alert.link.as_deref(), Some("#/bridges/hub"));
    }
}
