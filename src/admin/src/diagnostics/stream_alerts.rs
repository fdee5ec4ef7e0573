//! Alerts about streams that do not record, or that lose their history early.

use crate::diagnostics::alerts::{Alert, alert, shell_quote};
use nightjar_base::Wall;
use nightjar_broker::internal::{StreamLosses, StreamState, StreamStatus};
use nightjar_diagnostics::{messages, named};

/// How long the alert stays active after a stream's history was deleted early.
const TRIM_ALERT_DURATION_MS: u64 = 3_600_000;
const LIST_STREAMS_COMMAND: &str = "nightjar ctl stream";
const STREAMS_PAGE_LINK: &str = "#/streams";

/// The alerts that are the same on all nodes of a cluster.
pub(super) fn cluster_wide_stream_alerts(streams: &[StreamStatus], losses: &StreamLosses) -> Vec<Alert> {
    let unconfigured = |StreamStatus { name, offsets, .. }: &StreamStatus| {
        let kept = messages(offsets.end - offsets.start);
        let text =
            format!("The stream {} is no longer configured, so it records nothing. It keeps {kept}.", named(name));
        let next = format!(
            "Restore its configuration, or run nightjar ctl stream stop {0} to keep it as an archive.",
            shell_quote(name)
        );
        alert("stream_not_recording", text, next).subject(name)
    };
    let old_nodes = losses.waits_for_upgrade.then(|| {
        alert("stream_not_recording", "No stream records, because a node runs an older release.", "Finish the upgrade.")
    });
    let lowered = |(name, at): &(String, Wall)| {
        let text = format!("Lower limits will delete messages of the stream {} at {}.", named(name), at.to_date_time());
        alert("stream_limit_lowered", text, "If max_age or max_bytes is a mistake, raise it before then.").subject(name)
    };
    let streams = streams.iter().filter(|stream| stream.definition.state == StreamState::Unconfigured);
    let alerts = streams.map(unconfigured).chain(old_nodes).chain(losses.pending_trims.iter().map(lowered));
    alerts.map(|alert| alert.command(LIST_STREAMS_COMMAND).link(STREAMS_PAGE_LINK)).collect()
}

/// The alert that this node has deleted old stream messages because its disk is nearly full.
pub(super) fn early_trim_alert(losses: &StreamLosses, now: Wall) -> Option<Alert> {
    let at = losses.trimmed_for_space_at.filter(|at| now.0.saturating_sub(at.0) < TRIM_ALERT_DURATION_MS)?;
    let text = format!(
        "The oldest messages of all streams were deleted at {}, because the disk is nearly full.",
        at.to_date_time()
    );
    Some(
        alert("stream_trimmed", text, "Free some space, enlarge the disk, or lower the streams' max_bytes.")
            .command(LIST_STREAMS_COMMAND)
            .link(STREAMS_PAGE_LINK),
    )
}
