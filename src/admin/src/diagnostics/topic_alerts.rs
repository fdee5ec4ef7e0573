//! Alerts about topics that the broker accepts, but that probably do not do what their clients expect.

use crate::diagnostics::alerts::{Alert, Other, alert, shell_quote};
use crate::diagnostics::node_alerts::NodeFacts;
use nightjar_broker::inspect::{Notice, PrefixNotice};
use nightjar_diagnostics::named;
use nightjar_telemetry::{escape, percent_encode};

/// The maximum number of clients that an alert lists besides its subject.
const MAX_OTHER_CLIENTS: usize = 20;

fn client_link(notice: &Notice) -> String {
    format!("#/clients/{}", percent_encode(&notice.client_id))
}

pub(super) fn add_foreign_prefix_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    found.extend(facts.foreign_prefixes.iter().map(|PrefixNotice { prefix, meaning, advice, notice, .. }| {
        let (client, topic) = (named(&notice.client_id), escape(&notice.topic));
        let text = format!("Client {client} uses {topic}. {prefix} is {meaning}, but has no such effect here.");
        let level = prefix.split('/').next().unwrap_or(prefix);
        let next = format!("{advice} If the topic is intended, add \"{level}\" to mqtt.ordinary_prefixes.");
        let alert = alert("foreign_prefix", text, next).subject(&notice.topic).since(notice.streak.since);
        alert.command(format!("nightjar ctl explain {}", shell_quote(&notice.client_id))).link(client_link(notice))
    }));
}

pub(super) fn add_control_character_alert(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let [first, others @ ..] = &facts.control_character_publishers[..] else { return };
    let (client, topic) = (named(&first.client_id), escape(&first.topic));
    let more = match others.len() {
        0 => "",
        1 => " Another client does the same.",
        _ => " Other clients do the same.",
    };
    let text = format!(
        "Client {client} at {} publishes a control character in the topic {topic} or in a property.{more}",
        first.address
    );
    let next = "Fix the client. If it cannot be changed, set control_characters = \"allow\" on its listener, and on \
                those of subscribers that need the exact topic. If subscribers disconnect because of a property, set \
                escape_properties = \"always\" on their listener.";
    let mut alert = alert("control_character", text, next).subject(&first.client_id).since(first.streak.since);
    let other = |notice: &Notice| Other { name: notice.client_id.clone(), link: client_link(notice) };
    alert.others = others.iter().take(MAX_OTHER_CLIENTS).map(other).collect();
    found.push(
        alert.command(format!("nightjar ctl explain {}", shell_quote(&first.client_id))).link(client_link(first)),
    );
}
