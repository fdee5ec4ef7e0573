//! Alerts about edits of topics, filters or permissions that keep messages from their destination.

use crate::diagnostics::alerts::{Alert, Other, alert, shell_quote};
use nightjar_base::Owner;
use nightjar_broker::inspect::Time;
use nightjar_broker::{DeniedReader, DeniedReaderState, EditedSetting, StoppedDestination};
use nightjar_diagnostics::{messages, named};
use nightjar_telemetry::percent_encode;

/// The maximum number of clients that an alert lists besides its subject.
const MAX_OTHER_CLIENTS: usize = 20;

/// Sets the subject, command and link of an alert about `client_id`, and lists the other affected clients.
fn for_clients<'a>(mut alert: Alert, client_id: &str, others: impl ExactSizeIterator<Item = &'a str>) -> Alert {
    let link = |client_id: &str| format!("#/clients/{}", percent_encode(client_id));
    if others.len() > 0 {
        alert.text += &format!(" Other affected clients: {}.", others.len());
    }
    alert.others = others.take(MAX_OTHER_CLIENTS).map(|id| Other { name: id.to_owned(), link: link(id) }).collect();
    alert.subject(client_id).command(format!("nightjar ctl explain {}", shell_quote(client_id))).link(link(client_id))
}

fn stopped_alert(destination: &str, StoppedDestination { setting, topic, since, .. }: &StoppedDestination) -> Alert {
    let edited = match setting {
        EditedSetting::Permissions => "its permissions",
        EditedSetting::OutgoingTopics => "its outgoing topics",
        EditedSetting::IncomingTopics => "its incoming topics",
        EditedSetting::OutgoingFilter | EditedSetting::IncomingFilter => "its filter or exclude setting",
    };
    let text = format!("{destination} no longer gets the messages on {} since an edit of {edited}.", named(topic));
    let next = "If the edit is a mistake, correct it now, because new messages are not kept for this destination. \
                A stream that has recorded them can replay them. Otherwise the alert clears within an hour.";
    alert("delivery_stopped", text, next).since(Time(*since))
}

/// One alert for each stopped bridge, and one for all stopped clients.
pub(super) fn stopped_delivery_alerts(stopped: &[StoppedDestination]) -> Vec<Alert> {
    let bridge_alert = |stopped: &StoppedDestination| {
        let name = Owner::bridge_name(&stopped.client_id)?;
        Some(stopped_alert(&format!("The bridge {}", named(name)), stopped).for_bridge(name))
    };
    let mut alerts: Vec<_> = stopped.iter().filter_map(bridge_alert).collect();
    alerts.dedup_by(|one, other| one.subject == other.subject);
    let clients: Vec<_> = stopped.iter().filter(|stopped| Owner::bridge_name(&stopped.client_id).is_none()).collect();
    if let [first, others @ ..] = &clients[..] {
        let alert = stopped_alert(&format!("Client {}", named(&first.client_id)), first);
        alerts.push(for_clients(alert, &first.client_id, others.iter().map(|other| &*other.client_id)));
    }
    alerts
}

/// One alert for all waiting stream readers, and one for all that have skipped messages.
pub(super) fn denied_reader_alerts(readers: &[DeniedReader]) -> impl Iterator<Item = Alert> {
    let (skipped, waiting): (Vec<_>, Vec<_>) =
        readers.iter().partition(|reader| matches!(reader.state, DeniedReaderState::Skipped { .. }));
    [waiting, skipped].into_iter().filter_map(|readers| {
        let (first, others) = readers.split_first()?;
        Some(for_clients(denied_reader_alert(first), &first.client_id, others.iter().map(|other| &*other.client_id)))
    })
}

pub(super) fn denied_reader_alert(DeniedReader { client_id, stream, state }: &DeniedReader) -> Alert {
    let (client, stream) = (named(client_id), named(stream));
    let restore = "If the edit is a mistake, restore the permission, and the reader continues. Then replay its dead \
                   letters, if it has any.";
    match state {
        DeniedReaderState::WaitsForStream => {
            let text = format!("Client {client} waits, because it may no longer read the stream {stream}.");
            alert("stream_reader_waiting", text, restore)
        }
        DeniedReaderState::WaitsForTopic { topic, remaining_ms } => {
            let when = match remaining_ms.div_ceil(60_000) {
                0 => "when it reconnects".to_owned(),
                minutes => format!("in {minutes} min"),
            };
            let text = format!(
                "Client {client} waits, because it may no longer read {} in the stream {stream}. It will skip such \
                 messages {when}.",
                named(topic)
            );
            alert("stream_reader_waiting", text, restore)
        }
        DeniedReaderState::Skipped { messages: count, first_offset } => {
            let text = format!(
                "Client {client} has skipped {} of the stream {stream} from offset {first_offset}, because it has lost \
                 a permission.",
                messages(*count)
            );
            let next = "If the edit is a mistake, restore the permission, and subscribe again from that offset.";
            alert("stream_reader_skipped", text, next)
        }
    }
}
