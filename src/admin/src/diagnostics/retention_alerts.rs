//! Alerts about stream messages and dead letters that were deleted early, or that will be deleted after a grace period.

use crate::diagnostics::alerts::{Alert, alert};
use crate::diagnostics::stream_alerts::{LIST_STREAMS_COMMAND, STREAMS_PAGE_LINK};
use crate::model::catch_up::format_estimate;
use nightjar_base::Wall;
use nightjar_broker::inspect::Time;
use nightjar_broker::{EarlyTrim, Evictions, RetentionStatus, SizeCause};
use nightjar_diagnostics::named;

const DAY_MS: u64 = 86_400_000;
const DEAD_LETTERS_PAGE_LINK: &str = "#/dead-letters";

/// The alerts that are the same on all nodes of a cluster.
pub(super) fn cluster_wide_retention_alerts(status: &RetentionStatus) -> Vec<Alert> {
    let lowered = |(name, at): &(String, Wall)| {
        let text = format!("Lower limits will delete messages of the stream {} at {}.", named(name), at.to_date_time());
        alert("stream_limit_lowered", text, "If max_age or max_bytes is a mistake, raise it before then.").subject(name)
    };
    let streams = status.pending.streams.iter().map(lowered).chain(status.early_trims.iter().map(early_trim_alert));
    let streams = streams.map(|alert| alert.command(LIST_STREAMS_COMMAND).link(STREAMS_PAGE_LINK));
    let dead_letters = status.pending.dead_letters.map(|at| {
        let text = format!("Lower limits will delete dead letters at {}.", at.to_date_time());
        let next = "If limits.dead_letter_age or limits.dead_letter_bytes is a mistake, raise it before then.";
        alert("dead_letter_limit_lowered", text, next)
            .command("nightjar ctl dead-letters list")
            .link(DEAD_LETTERS_PAGE_LINK)
    });
    streams
        .chain(dead_letters)
        .chain(status.evictions.as_ref().map(eviction_alert))
        .chain(clock_alert(status))
        .collect()
}

fn format_duration(millis: u64) -> String {
    match (millis + DAY_MS / 2) / DAY_MS {
        days @ 3.. => format!("about {days} days"),
        _ => format_estimate(millis / 1_000),
    }
}

fn early_trim_alert((name, trim): &(String, EarlyTrim)) -> Alert {
    let (stream, kept) = (named(name), format_duration(trim.kept_ms));
    let topics: Vec<_> =
        trim.largest_topics.iter().map(|(topic, percent)| format!("{} ({percent}%)", named(topic))).collect();
    let topics =
        if topics.is_empty() { String::new() } else { format!(" Its largest topics are {}.", topics.join(", ")) };
    let alert = match trim.cause {
        SizeCause::Limit => alert(
            "stream_cut_short",
            format!("The stream {stream} reached max_bytes with {kept} of history, far less than its max_age.{topics}"),
            "Raise max_bytes, or record the large topics in a separate stream. If this is intended, set max_age to \
             unlimited.",
        ),
        SizeCause::DiskShortage => alert(
            "stream_trimmed",
            format!(
                "The stream {stream} stopped growing at {kept} of history, because the disk is nearly full. New \
                 messages replaced its oldest ones.{topics}"
            ),
            "Free some space, enlarge the disk, or lower the stream's max_bytes.",
        ),
    };
    alert.subject(name)
}

fn eviction_alert(evictions: &Evictions) -> Alert {
    let destinations: Vec<_> = evictions.destinations.iter().map(|destination| named(destination)).collect();
    let (cause, fix) = match evictions.cause {
        SizeCause::Limit => ("they exceeded limits.dead_letter_bytes", "raise the limit"),
        SizeCause::DiskShortage => ("the disk was nearly full", "free some space"),
    };
    let text = format!(
        "Dead letters were evicted because {cause}: {} in total, including those for {}.",
        evictions.messages,
        destinations.join(", ")
    );
    let next = format!("Replay or discard the remaining dead letters, or {fix}. Then acknowledge this alert.");
    alert("dead_letters_evicted", text, next)
        .command("nightjar ctl alerts acknowledge dead_letters_evicted")
        .link(DEAD_LETTERS_PAGE_LINK)
        .since(Time(evictions.since))
}

fn clock_alert(status: &RetentionStatus) -> Option<Alert> {
    let ahead = status.pending.clock_jump.map(|jump| {
        let text = format!(
            "The time has moved forward by {}, because of a downtime, a restore or a change of the clock. Old \
             sessions, messages and dead letters will be deleted by {}.",
            format_duration(jump.ahead_ms),
            jump.trusted_at.to_date_time()
        );
        let next = "If the clock is wrong, correct it. Otherwise save any old data that you need before then.";
        alert("clock_untrusted", text, next)
    });
    let behind = (status.clock_behind_ms > 0).then(|| {
        let text = format!("The clock is {} behind the last trusted time.", format_duration(status.clock_behind_ms));
        alert("clock_untrusted", text, "If the clock is wrong, correct it. Otherwise this alert ends within an hour.")
    });
    behind.or(ahead)
}

/// The alert that this node's system clock is not set.
pub(super) fn unset_clock_alert(status: &RetentionStatus) -> Option<Alert> {
    let text = "The system clock is not set, so the broker continues from its last trusted time.";
    status.is_system_clock_unset.then(|| alert("clock_untrusted", text, "Set the clock, for example with NTP."))
}
