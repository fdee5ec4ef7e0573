//! What an alert is: its kinds, their order, and the whole in one sentence.
//!
//! The API, the dashboard, `nightjar ctl status`, the health answers and the metrics all show the same alerts. To add one: a line
//! in [`KINDS`], and a rule in `node_alerts`, or in `cluster_alerts` if it follows from what several nodes know. Tests ask for its
//! place in the manual and for an alert of Prometheus.

use nightjar_broker::inspect::{Time, named};
use nightjar_telemetry::{escape, percent_encode};
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something that was promised is not kept now.
    Critical,
    /// It works, but it will not for long, or not for all.
    Warning,
}

/// A kind of alert.
#[derive(Debug, Clone, Copy)]
pub struct AlertKind {
    /// Its name in the API, in the metrics and in the manual.
    pub name: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What it means, without names.
    pub about: &'static str,
}

macro_rules! kinds {
    ($($severity:ident $name:literal $about:literal;)*) => {
        /// All kinds of alerts, the worst first.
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
    Warning "limit_reached" "a broker limit has been reached";
    Warning "disk_filling" "a disk is nearly full";
    Warning "certificate_expiring" "a certificate expires soon";
    Warning "credentials_stale" "certificates or token keys cannot be refreshed";
    Warning "revocation_list" "a certificate revocation list has expired or is from an unknown CA";
    Warning "backup_failed" "a scheduled backup failed";
    Warning "shard_without_replica" "a shard is under-replicated";
    Warning "node_unheard" "a node has not reported its alerts";
    Warning "node_refused" "a node cannot join the cluster";
    Warning "node_drained" "a node is drained";
    Warning "bridge_down" "a bridge is not connected";
    Warning "bridge_nowhere" "a bridge is not running on any node";
    Warning "bridge_refused" "a bridge is not forwarding all messages";
    Warning "publishers_held_back" "storage is applying backpressure to publishers";
    Warning "memory_high" "memory use is near or above the high watermark";
    Warning "queue_full" "a queue is full or was full recently";
    Warning "messages_dropped" "messages for a client were dropped";
    Warning "client_refused" "a client was rejected repeatedly";
    Warning "client_taken_over" "two clients use the same client ID";
    Warning "restart_pending" "a changed setting requires a restart";
    Warning "presence_differs" "client presence is enabled on only some nodes";
    Warning "acknowledged_early" "messages are acknowledged before they are synced to disk";
}

/// Something that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Alert {
    /// What kind of thing: the manual's page about alerts lists them.
    pub kind: String,
    /// How bad it is.
    pub severity: Severity,
    /// What is wrong, as a sentence.
    pub text: String,
    /// What to do about it, as a sentence.
    pub next: String,
    /// A command that does it or tells more, at whichever node it is run.
    pub command: Option<String>,
    /// The screen of the dashboard that shows more.
    pub link: Option<String>,
    /// What it is about: a node, a bridge, a listener, a client, an address. `null` if that is the node that tells it.
    pub subject: Option<String>,
    /// Others with the same trouble, up to 20.
    pub others: Vec<Other>,
    /// The node that tells it; `null` on a standalone node, and for what concerns the whole cluster.
    pub node: Option<String>,
    /// Since when, if that is known.
    pub since: Option<String>,
    /// The part of the manual about it.
    pub manual: String,
}

/// Another subject of an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Other {
    /// Its name.
    pub name: String,
    /// The screen of the dashboard that shows it.
    pub link: String,
}

/// Puts the worst first.
pub(super) fn sort(alerts: &mut [Alert]) {
    let place = |alert: &Alert| KINDS.iter().position(|kind| kind.name == alert.kind).unwrap_or(KINDS.len());
    alerts.sort_by(|one, other| {
        (one.severity, place(one), &one.subject).cmp(&(other.severity, place(other), &other.subject))
    });
}

/// The whole in one sentence.
pub(super) fn headline(alerts: &[Alert], nodes: usize, missing: usize) -> String {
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

/// The same for those who may not know names.
pub(super) fn public_headline(alerts: &[Alert]) -> String {
    let mut kinds: Vec<&str> = Vec::new();
    for alert in alerts {
        let about = KINDS.iter().find(|kind| kind.name == alert.kind).map_or("something", |kind| kind.about);
        if !kinds.contains(&about) {
            kinds.push(about);
        }
    }
    if kinds.is_empty() { "all is well".to_owned() } else { format!("needs attention: {}", kinds.join("; ")) }
}

/// An alert with its sentences; the rest follows.
pub(super) fn alert(kind: &'static str, text: impl Into<String>, next: impl Into<String>) -> Alert {
    let known = KINDS.iter().find(|of| of.name == kind);
    debug_assert!(known.is_some(), "{kind} is no kind of alert");
    Alert {
        kind: kind.to_owned(),
        severity: known.map_or(Severity::Warning, |of| of.severity),
        text: text.into(),
        next: next.into(),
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
    pub(super) fn command(self, command: impl Into<String>) -> Self {
        Self { command: Some(command.into()), ..self }
    }

    pub(super) fn link(self, link: impl Into<String>) -> Self {
        Self { link: Some(link.into()), ..self }
    }

    pub(super) fn subject(self, subject: impl Into<String>) -> Self {
        Self { subject: Some(subject.into()), ..self }
    }

    pub(super) fn since(self, since: Time) -> Self {
        Self { since: Some(since.to_string()), ..self }
    }

    /// An alert about a bridge.
    pub(super) fn of_bridge(self, name: &str) -> Self {
        let alert = self.subject(name).command(format!("nightjar ctl bridge show {}", word(name)));
        alert.link(format!("#/bridges/{}", percent_encode(name)))
    }

    /// An alert about one node of a cluster. It is shown at all of them, so its command and its link name that node.
    pub(super) fn at_node(self, node: Option<&str>) -> Self {
        let Some(node) = node else { return self };
        let there =
            |command: String| command.replacen("nightjar ctl ", &format!("nightjar ctl --node {} ", word(node)), 1);
        let link = match self.link {
            Some(link) if link != "#/" && link != "#/config" => link,
            _ => format!("#/nodes/{}", percent_encode(node)),
        };
        Self { node: Some(node.to_owned()), command: self.command.map(there), link: Some(link), ..self }
    }
}

/// A name as a word of a command, which shows nothing that a terminal would act on.
pub(super) fn word(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@".contains(c);
    if !name.is_empty() && name.chars().all(is_plain) {
        return name.to_owned();
    }
    if !name.chars().any(|c| escape(c.encode_utf8(&mut [0; 4])).to_string().contains("\\u{")) {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let mut word = "$'".to_owned();
    for byte in name.bytes() {
        let _ = if is_plain(byte.into()) { word.write_char(byte.into()) } else { write!(word, "\\x{byte:02x}") };
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_is_well_only_if_there_is_nothing() {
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
        assert_eq!((word("a-1"), word("a b"), word("it's")), ("a-1".into(), "'a b'".into(), r"'it'\''s'".into()));
        assert_eq!(word("a\u{202e}'"), r"$'a\xe2\x80\xae\x27'");
    }

    #[test]
    fn a_command_asks_the_node_that_the_alert_is_about() {
        let alert = alert("bridge_down", "x.", "y.").of_bridge("hub").at_node(Some("n2"));
        assert_eq!(alert.command.as_deref(), Some("nightjar ctl --node n2 bridge show hub"));
        assert_eq!(alert.link.as_deref(), Some("#/bridges/hub"));
    }
}
