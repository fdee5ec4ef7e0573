//! Alerts about streams that do not record.

use crate::diagnostics::alerts::{Alert, alert, shell_quote};
use nightjar_broker::{StreamState, StreamStatus};
use nightjar_diagnostics::{messages, named};

pub(super) const LIST_STREAMS_COMMAND: &str = "nightjar ctl stream";
pub(super) const STREAMS_PAGE_LINK: &str = "#/streams";

/// The alerts that are the same on all nodes of a cluster.
pub(super) fn cluster_wide_stream_alerts(streams: &[StreamStatus]) -> Vec<Alert> {
    let unconfigured = |StreamStatus { name, messages: count, .. }: &StreamStatus| {
        let kept = messages(*count);
        let text =
            format!("The stream {} is no longer configured, so it records nothing. It keeps {kept}.", named(name));
        let next = format!(
            "Restore its configuration, or run nightjar ctl stream stop {0} to keep it as an archive.",
            shell_quote(name)
        );
        alert("stream_not_recording", text, next).subject(name)
    };
    let streams = streams.iter().filter(|stream| stream.definition.state == StreamState::Unconfigured);
    streams.map(unconfigured).map(|alert| alert.command(LIST_STREAMS_COMMAND).link(STREAMS_PAGE_LINK)).collect()
}
