//! Alerts about stored messages that will be lost unless an operator acts. All nodes of a cluster report the same
//! alerts.

use crate::diagnostics::alerts::{Alert, alert, shell_quote};
use crate::diagnostics::edit_alerts::{denied_reader_alerts, stopped_delivery_alerts};
use crate::model::BRIDGE_DROP_REASONS;
use crate::model::catch_up::format_estimate;
use nightjar_base::Owner;
use nightjar_broker::inspect::Time;
use nightjar_broker::{Account, DeadLetterSummary, DeniedReader, FillingQueue, Reason, StoppedDestination};
use nightjar_diagnostics::{messages, named, queue_settings};
use std::collections::BTreeMap;

/// The data from which the alerts about queues and dead letters are computed.
#[derive(Debug, Default)]
pub(crate) struct QueueFacts {
    pub(crate) dead_letters: DeadLetterSummary,
    pub(crate) filling_queue: Option<FillingQueue>,
    /// The queue length of each bridge that is no longer configured, by name.
    pub(crate) missing_bridges: BTreeMap<String, u64>,
    pub(crate) bridge_accounts: BTreeMap<String, Account>,
    /// Unlike the other facts, these differ between nodes, because each node sees only its own publishers.
    pub(crate) stopped_destinations: Vec<StoppedDestination>,
    pub(crate) denied_readers: Vec<DeniedReader>,
}

impl QueueFacts {
    /// A sentence about a bridge's dropped messages, with a leading space. Empty if there are none.
    pub(super) fn describe_bridge_drops(&self, name: &str) -> String {
        let count = |reason: &Reason| Some((*self.bridge_accounts.get(name)?.undelivered.get(reason)?, reason.name()));
        let drops = BRIDGE_DROP_REASONS.iter().filter_map(count);
        let drops: Vec<_> = drops.map(|(count, reason)| format!("{} ({reason})", messages(count))).collect();
        if drops.is_empty() { String::new() } else { format!(" In total, it has dropped {}.", drops.join(" and ")) }
    }
}

pub(super) fn compute_queue_alerts(facts: &QueueFacts) -> impl Iterator<Item = Alert> {
    let bridges = facts.missing_bridges.iter().map(|(name, queued)| missing_bridge_alert(facts, name, *queued));
    bridges
        .chain(dead_letters_alert(&facts.dead_letters))
        .chain(facts.filling_queue.as_ref().map(filling_queue_alert))
        .chain(stopped_delivery_alerts(&facts.stopped_destinations))
        .chain(denied_reader_alerts(&facts.denied_readers))
}

fn missing_bridge_alert(facts: &QueueFacts, name: &str, queued: u64) -> Alert {
    let text = format!("The bridge {} is no longer configured, and has {} queued.", named(name), messages(queued));
    let next = format!(
        "Restore its configuration. If you have renamed it, run nightjar ctl bridge rename {0} NEW_NAME. \
         Otherwise run nightjar ctl bridge remove {0}.",
        shell_quote(name)
    );
    alert("bridge_missing", text + &facts.describe_bridge_drops(name), next)
        .subject(name)
        .command(format!("nightjar ctl queue {}", shell_quote(&Owner::Bridge(name).client_id())))
        .link("#/config")
}

fn dead_letters_alert(summary: &DeadLetterSummary) -> Option<Alert> {
    let oldest = summary.oldest_unhandled.as_ref()?;
    let is_denied = oldest.info.reason == Reason::PublishDenied;
    let text = format!(
        "{} could not be delivered. The oldest dead letter is {} {} ({}).",
        messages(summary.unhandled),
        if is_denied { "from" } else { "for" },
        named(&oldest.destination),
        oldest.info.reason.name()
    );
    let next = if let Owner::BridgeIncoming(_) = oldest.owner() {
        "Correct the incoming rules, the filter or the permissions of the bridge. It then publishes these dead letters."
    } else if is_denied {
        "Allow the bridge to publish on these topics, and replay the dead letters. Otherwise, discard them."
    } else {
        "Fix the cause and replay the dead letters, or discard them."
    };
    let alert = alert("dead_letters", text, next);
    Some(alert.command("nightjar ctl dead-letters list").link("#/dead-letters").since(Time(oldest.info.since)))
}

fn filling_queue_alert(queue: &FillingQueue) -> Alert {
    let mut text = format!("The queue of {} is {}% full.", named(&queue.name), (queue.fraction * 100.0).floor());
    if let Some(seconds) = queue.seconds_left {
        let left = if seconds < 120 { "less than 2 minutes".to_owned() } else { format_estimate(seconds) };
        text += &format!(" Without deliveries, it will be full in {left}.");
    }
    if queue.others > 0 {
        text += &format!(" Other nearly full queues: {}.", queue.others);
    }
    let settings = queue_settings(&queue.name, true);
    let cause = match Owner::bridge_name(&queue.name) {
        Some(_) => "the remote is offline or too slow, or the bridge is already catching up",
        None => "the consumer is offline or too slow",
    };
    let next = format!("Check whether {cause}, or raise the limit ({settings}).");
    alert("queue_filling", text, next)
        .subject(&queue.name)
        .command(format!("nightjar ctl queue -- {}", shell_quote(&queue.name)))
        .link("#/sessions?sort=queued&order=desc")
}
