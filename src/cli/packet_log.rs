//! Logs the packets of all clients for `-v`, as `mosquitto -v` does. Payloads and credentials are not logged.

use nightjar_broker::{Event, TraceFilter, subscribe};
use nightjar_platform::task;
use nightjar_telemetry::escape;
use std::future::poll_fn;
use std::io;
use tracing::field::display;

/// Starts a thread that logs packets until the process exits.
pub(super) fn start() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let mut events = subscribe(TraceFilter::default());
    let log_all = async move {
        while let Some(event) = poll_fn(|context| events.poll_next(context)).await {
            log_packet_event(&event);
        }
    };
    task::thread("packet-log", move || runtime.block_on(log_all)).map(drop)
}

fn log_packet_event(event: &Event) {
    if event.missed > 0 {
        tracing::debug!(count = event.missed, "packets omitted from the log because they arrived too fast");
    }
    let Event { event: direction, packet: Some(packet), qos, packet_id, bytes, .. } = event else { return };
    let client = event.client.as_deref().map(|client| display(escape(client)));
    let topic = event.topic.as_deref().map(|topic| display(escape(topic)));
    tracing::debug!(client, topic, qos, packet_id, bytes, "{direction} {packet}");
}
