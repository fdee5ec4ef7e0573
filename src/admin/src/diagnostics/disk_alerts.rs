//! The alerts about a disk that is filling up or full. Each names what uses the disk, and how to free space.

use crate::diagnostics::alerts::{Alert, alert, shell_quote};
use crate::diagnostics::node_alerts::NodeFacts;
use nightjar_store::{Health, SpaceUsage};
use std::cmp::Reverse;

/// An alert is raised if the free disk space falls below this size or a third of the disk's capacity, whichever is
/// less.
const LOW_DISK_BYTES: u64 = 1 << 30;
/// An alert is raised if the disk will be full within this many hours at the current growth rate.
const DISK_FULL_WARNING_HOURS: f64 = 24.0;
/// Smaller uses of the disk are not mentioned.
const SIGNIFICANT_BYTES: u64 = 1 << 20;
/// Reducing a use below the total divided by this number would not help.
const ADVICE_SHARE_DIVISOR: u64 = 50;
const QUEUES: &str = "queues and other live data";

pub(super) fn add_disk_alert(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let Some(free) = facts.disk_free_bytes else { return };
    let megabytes = free >> 20;
    let limit = facts.disk.capacity_bytes.map_or(LOW_DISK_BYTES, |capacity| LOW_DISK_BYTES.min(capacity / 3));
    let text = if facts.is_disk_short {
        let condition = if facts.node.is_some() { " if most nodes are short of space" } else { "" };
        format!("The disk has {megabytes} MiB left, so streams and dead letters stop growing{condition}.")
    } else if free < limit || facts.checkpoint_waits_for_space {
        format!("The disk has {megabytes} MiB left.")
    } else if let Some(hours) = facts.hours_until_disk_full.filter(|hours| *hours < DISK_FULL_WARNING_HOURS) {
        format!("The disk will be full in about {hours:.0} hours at the current growth rate.")
    } else {
        return;
    };
    found.push(disk_space_alert("disk_filling", &text, facts));
}

/// Creates an alert about a lack of disk space. `problem` is its first sentence.
pub(super) fn disk_space_alert(kind: &'static str, problem: &str, facts: &NodeFacts) -> Alert {
    let uses = uses_by_size(facts);
    let sizes: Vec<_> = uses.iter().map(|(name, bytes, _)| format!("{name} {} MiB", bytes >> 20)).collect();
    let usage = if sizes.is_empty() { String::new() } else { format!(" In use: {}.", sizes.join(", ")) };
    let total: u64 = uses.iter().map(|(_, bytes, _)| bytes).sum();
    let large = uses.iter().filter(|(_, bytes, advice)| advice.is_some() && *bytes >= total / ADVICE_SHARE_DIVISOR);
    // A backlog leaves no room for a compaction, and needs none after its delivery.
    let is_backlog = facts.health == Health::Writable && large.clone().next().is_some_and(|(name, ..)| *name == QUEUES);
    let mut advice: Vec<&str> = large.filter_map(|(.., advice)| advice.as_deref()).take(2).collect();
    if !is_backlog {
        advice.push("After a deletion, a compaction releases a reserve, and returns unused space to the disk.");
    }
    let command = if is_backlog { "nightjar ctl sessions list" } else { "nightjar ctl store compact" };
    alert(kind, format!("{problem}{usage}"), advice.join(" ")).command(command)
}

/// The significant uses of the disk, largest first, each with the way to reduce it.
fn uses_by_size(facts: &NodeFacts) -> Vec<(&'static str, u64, Option<String>)> {
    let SpaceUsage {
        streams,
        dead_letters,
        other_live_data,
        unused_database,
        journal,
        backups,
        quarantine,
        other_files,
    } = facts.space;
    let stream_advice = facts.streams.iter().max_by_key(|stream| stream.bytes).map(|stream| {
        let name = shell_quote(&stream.name);
        format!("Lower max_bytes of the stream {name}, and run `nightjar ctl stream trim {name} --yes`.")
    });
    let queue_advice = (facts.queued_bytes >= SIGNIFICANT_BYTES)
        .then(|| "Let the offline clients in `nightjar ctl sessions list` receive their queued messages.".to_owned());
    let advice = |text: &str| Some(text.to_owned());
    let mut uses = vec![
        ("streams", streams, stream_advice),
        (
            "dead letters",
            dead_letters,
            advice("Replay the dead letters, or run `nightjar ctl dead-letters remove --all`."),
        ),
        (QUEUES, other_live_data, queue_advice),
        ("unused database space", unused_database, None),
        ("journal and reserves", journal, None),
        ("backups", backups, advice("Move the backups to another disk, and set backup.folder.")),
        ("quarantine", quarantine, advice("Move or delete the quarantined data.")),
        ("other programs", other_files, advice("Move the files of other programs, or enlarge the disk.")),
    ];
    uses.retain(|(_, bytes, _)| *bytes >= SIGNIFICANT_BYTES);
    uses.sort_by_key(|(_, bytes, _)| Reverse(*bytes));
    uses
}
