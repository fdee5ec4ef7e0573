//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::Handle;
use crate::commit::POLL_INTERVAL;
use crate::inspect::{
    ClientDetail, ClientFilter, ClientSearch, ClientSummary, DroppedRun, Order, Page, Search, SessionSummary, Subject,
    Troubled,
};
use nightjar_base::TablesError;
use nightjar_diagnostics::{Check, OtherReceivers, Report, Statement};
use nightjar_platform::task;
use serde::{Deserialize, Serialize};

/// One finding, as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Sentence {
    /// The category, one of [`Self::ORDER`].
    pub about: String,
    /// The finding in English.
    pub text: String,
    /// `true` for normal operation, `false` for a problem, and `None` for other information.
    pub ok: Option<bool>,
    /// When the event last happened; `None` for current state.
    pub at: Option<String>,
    /// The reporting node; `None` on a standalone broker.
    pub node: Option<String>,
    /// The client that the finding concerns.
    pub client_id: Option<String>,
}

impl Sentence {
    /// All values of [`Self::about`], in the order of [`nightjar_diagnostics::Category`].
    pub const ORDER: &[&str] = &[
        "connection",
        "session",
        "clients",
        "published",
        "retained",
        "subscriptions",
        "matched",
        "receivers",
        "queue",
        "dropped",
        "refused_subscribe",
        "refused_publish",
        "refused_connect",
        "disconnected",
    ];

    /// A sentence about current state.
    #[must_use]
    pub fn new(about: &'static str, ok: impl Into<Option<bool>>, text: impl Into<String>) -> Self {
        let (about, text) = (about.to_owned(), text.into());
        Self { about, text, ok: ok.into(), at: None, node: None, client_id: None }
    }

    fn of(Statement { about, text, ok, at, node, client_id, .. }: Statement) -> Self {
        let about = Self::ORDER.get(about as usize).copied().unwrap_or("other").to_owned();
        Self { about, text, ok, at, node, client_id }
    }
}

/// What one node knows about a subject, as text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Story {
    /// Whether the client, or a client of the user or address, is connected to this node.
    pub is_here: bool,
    /// Whether this node knows the subject.
    pub is_known: bool,
    /// The current state.
    pub state: Vec<Sentence>,
    /// Events at this node.
    pub events: Vec<Sentence>,
    /// Events of stored sessions and queues, which every node records.
    pub replicated: Vec<Sentence>,
    /// The filters of the listed subscriptions of a client.
    pub filters: Vec<String>,
    /// The subscribers of a topic that are not listed.
    pub unnamed: Unnamed,
}

/// The numbers of a topic's subscribers that are not listed individually.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unnamed {
    /// Subscribers that receive the topic.
    pub served: usize,
    /// Subscribers with a delivery problem.
    pub hindered: usize,
    /// Authorized subscribers that were not checked further.
    pub unexamined: usize,
}

/// Whether a client would receive a message on a topic.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Explanation {
    /// Whether the client would receive the message, immediately or after it reconnects.
    pub receives: bool,
    /// The verdict in one line.
    pub summary: String,
    /// The checks, in the order in which a message meets them.
    pub steps: Vec<Step>,
    /// Messages for the client that were dropped recently.
    pub drops: Vec<DroppedRun>,
}

/// One check between a topic and a client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Step {
    /// The name of the check.
    pub what: &'static str,
    /// Whether a message passes; `null` if that depends on the message.
    pub ok: Option<bool>,
    /// The result in English.
    pub detail: String,
}

/// Escapes a name, and quotes it if it could be mistaken for part of the sentence.
#[must_use]
pub fn named(name: &str) -> String {
    nightjar_diagnostics::named(name)
}

/// `1 message`, `2 messages`.
#[must_use]
pub fn messages(count: u64) -> String {
    nightjar_diagnostics::messages(count)
}

/// The settings that limit the queue of the client, bridge or shared subscription `name`.
#[must_use]
pub fn queue_settings(name: &str, is_stored: bool) -> String {
    nightjar_diagnostics::queue_settings(name, is_stored)
}

impl Handle {
    /// Ends a session and its connection, and returns when that is durable. The queued messages become dead letters.
    /// Returns false if there is no such session.
    pub async fn end_session(&self, client_id: &str) -> bool {
        loop {
            match self.try_end_session(client_id).await {
                Ok(existed) => return existed,
                Err(_) => task::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Durably removes a topic's retained message without notifying subscribers. Returns false if there is none.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub async fn forget_retained(&self, topic: &str) -> Result<bool, TablesError> {
        loop {
            match self.delete_retained(topic, false).await? {
                Some(code) if code.is_error() => task::sleep(POLL_INTERVAL).await,
                code => return Ok(code.is_some()),
            }
        }
    }

    /// Cancels delayed messages by their IDs, and waits until that is durable. Returns how many of them were pending, or
    /// `None` if this node has lost contact with its cluster.
    pub async fn cancel_delayed(&self, ids: &[&str]) -> Option<usize> {
        self.try_cancel_delayed(ids).await.ok()
    }

    /// Connected clients, sorted by client identifier.
    #[must_use]
    pub fn clients(&self, who: &ClientFilter, cursor: Option<&str>, limit: usize) -> Page<ClientSummary> {
        let search = ClientSearch { filter: who.clone(), ..ClientSearch::default() };
        self.search_clients(None, &search, cursor, limit).map(|found| found.client)
    }

    /// Connected clients, sorted by a column.
    #[must_use]
    pub fn clients_by(
        &self,
        order: &Order,
        who: &ClientFilter,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<ClientSummary> {
        let search = ClientSearch { filter: who.clone(), ..ClientSearch::default() };
        self.search_clients(Some(order), &search, cursor, limit).map(|found| found.client)
    }

    /// One client, if it is connected.
    #[must_use]
    pub fn client(&self, client_id: &str) -> Option<ClientDetail> {
        self.client_with_activity(client_id).map(|found| found.client)
    }

    /// Persistent sessions whose client identifiers contain `part`, sorted by a column.
    #[must_use]
    pub fn sessions_by(
        &self,
        order: &Order,
        part: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<SessionSummary> {
        self.search_sessions(order, part, &Search::default(), cursor, limit)
    }

    /// [`Self::troubled_clients_with_causes`] without the causes.
    #[must_use]
    pub fn troubled_clients(&self) -> Vec<Troubled> {
        self.troubled_clients_with_causes().into_iter().map(|(troubled, _)| troubled).collect()
    }

    /// [`Self::findings`] as text.
    #[must_use]
    pub fn story(&self, subject: Subject<'_>, include_offline: bool) -> Story {
        let report = Report::of(self.findings(subject, include_offline), self.own_node().as_deref());
        let Report { is_here, is_known, filters, .. } = report;
        let OtherReceivers { served, hindered, unexamined, .. } = report.other_receivers;
        let [state, events, replicated] =
            [report.state, report.events, report.replicated].map(|all| all.into_iter().map(Sentence::of).collect());
        let unnamed = Unnamed { served, hindered, unexamined };
        Story { is_here, is_known, state, events, replicated, filters, unnamed }
    }

    /// [`Self::last_match`] as text.
    #[must_use]
    pub fn last_matched(&self, filter: &str) -> Option<Sentence> {
        Some(Sentence::of(Statement::of(self.last_match(filter)?, self.own_node().as_deref())))
    }

    /// [`Self::delivery`] as text.
    #[must_use]
    pub fn explain(&self, client_id: &str, name: &str) -> Option<Explanation> {
        let delivery = self.delivery(client_id, name)?;
        let step = |check: &Check| Step { what: check.name(), ok: check.passes(), detail: check.to_string() };
        Some(Explanation {
            receives: delivery.failure().is_none(),
            summary: delivery.summary(),
            steps: delivery.checks.iter().map(step).collect(),
            drops: self.client(client_id).map(|client| client.drops).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_diagnostics::Category;
    use serde::de::value::{Error, StrDeserializer};

    #[test]
    fn each_category_keeps_its_released_name() {
        for name in Sentence::ORDER {
            let category = Category::deserialize(StrDeserializer::<Error>::new(name)).expect("it is a category");
            assert_eq!(Sentence::of(Statement::new(category, None, "")).about, *name);
        }
    }
}
