//! Converts findings to the text form that nodes exchange and the admin API returns.
//!
//! Each node formats its own findings before it sends them, so nodes of different releases can merge each other's
//! reports. The field names are therefore part of the protocol between nodes.

use crate::finding::{Category, Fact, Finding, Findings, OtherReceivers};
use serde::{Deserialize, Serialize};

/// One finding, as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Sentence"))]
pub struct Statement {
    /// The category. Findings are sorted in the order of these values.
    pub about: Category,
    /// The finding in English. The wording can change between releases.
    pub text: String,
    /// `true` for normal operation, `false` for a problem, and `null` for other information.
    pub ok: Option<bool>,
    /// When the event last happened; `null` for current state.
    #[cfg_attr(feature = "openapi", schemars(extend("format" = "date-time")))]
    pub at: Option<String>,
    /// The reporting node; `null` on a standalone broker.
    pub node: Option<String>,
    /// The client that the finding concerns, if it is not the subject of the query.
    pub client_id: Option<String>,
}

impl Statement {
    /// Creates a statement about the current state, without a time, node or client.
    #[must_use]
    pub fn new(about: Category, ok: impl Into<Option<bool>>, text: impl Into<String>) -> Self {
        Self { about, text: text.into(), ok: ok.into(), at: None, node: None, client_id: None }
    }

    /// Formats a finding of `node`.
    #[must_use]
    pub fn of(Finding { fact, at, client_id }: Finding, node: Option<&str>) -> Self {
        let (at, node) = (at.map(|at| at.to_date_time()), node.map(str::to_owned));
        let text = match (&fact, &at) {
            (Fact::LastMessage, Some(at)) => format!("The client published its last message at {at}."),
            _ => fact.to_string(),
        };
        Self { about: fact.category(), text, ok: fact.is_ok(), at, node, client_id }
    }
}

/// The [`Findings`] of one node, as text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// See [`Findings::is_here`].
    pub is_here: bool,
    /// See [`Findings::is_known`].
    pub is_known: bool,
    /// See [`Findings::state`].
    pub state: Vec<Statement>,
    /// See [`Findings::events`].
    pub events: Vec<Statement>,
    /// See [`Findings::replicated`].
    pub replicated: Vec<Statement>,
    /// See [`Findings::filters`].
    pub filters: Vec<String>,
    /// See [`Findings::other_receivers`].
    #[serde(rename = "unnamed")]
    pub other_receivers: OtherReceivers,
}

impl Report {
    /// Formats the findings of `node`.
    #[must_use]
    pub fn of(findings: Findings, node: Option<&str>) -> Self {
        let Findings { is_here, is_known, state, events, replicated, filters, other_receivers } = findings;
        let to_statements =
            |all: Vec<Finding>, node| all.into_iter().map(|finding| Statement::of(finding, node)).collect();
        let (state, events, replicated) =
            (to_statements(state, node), to_statements(events, node), to_statements(replicated, None));
        Self { is_here, is_known, state, events, replicated, filters, other_receivers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_report_has_the_format_that_earlier_releases_exchange() {
        let findings = Findings { is_known: true, state: vec![Fact::Queued(0).into()], ..Findings::default() };
        let text = "No messages are queued.";
        let expected = json!({
            "is_here": false, "is_known": true, "events": [], "replicated": [], "filters": [],
            "state": [{"about": "queue", "text": text, "ok": true, "at": null, "node": "n1", "client_id": null}],
            "unnamed": {"served": 0, "hindered": 0, "unexamined": 0},
        });
        assert_eq!(json!(Report::of(findings, Some("n1"))), expected);
    }
}
