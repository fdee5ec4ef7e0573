//! Stores and reads the audit log.

use crate::Broker;
use crate::access::users::USERS_SHARD;
use crate::core::commit::{CommitError, commit};
use crate::core::consumer::read_queue_page;
use crate::core::request_error::RequestError;
use crate::core::time::timestamp::Time;
use crate::operator::OperatorHandle;
use nightjar_dynsec::{Asked, Response, Task};
use nightjar_mqtt::Message;
use nightjar_platform::entropy;
use nightjar_shard::Op;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// The maximum length of a text in an audit entry. Longer texts are truncated, which bounds the size of the log.
const MAX_TEXT_BYTES: usize = 512;
/// One dynamic security request gets at most this many entries, so that a bulk load does not displace the log.
const MAX_COMMAND_ENTRIES: usize = 100;

/// The parts of the audit log. Each has its own limit, so frequent entries never displace administrative changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditLog {
    /// Administrative changes.
    Changes,
    /// Logins and logouts.
    Logins,
    /// Denied requests and failed logins.
    Denials,
    /// Messages published through the API.
    Publishes,
}

impl AuditLog {
    /// All parts of the audit log.
    pub const ALL: [Self; 4] = [Self::Changes, Self::Logins, Self::Denials, Self::Publishes];

    fn name(self) -> &'static str {
        match self {
            Self::Changes => "$audit/changes",
            Self::Logins => "$audit/logins",
            Self::Denials => "$audit/denials",
            Self::Publishes => "$audit/publishes",
        }
    }

    fn max_entries(self) -> u64 {
        if self == Self::Changes { 100_000 } else { 20_000 }
    }
}

/// The result of an audited request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum AuditResult {
    /// The request succeeded.
    Ok,
    /// The credentials were wrong, or the role does not allow the request.
    Denied,
    /// The request was allowed, but failed.
    Failed,
    /// The request timed out or the node lost contact with the cluster. The request may have taken effect.
    Unknown,
}

/// One entry of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct AuditEntry {
    /// A random identifier.
    pub id: String,
    /// When the request ended.
    pub at: Time,
    /// The account, API key or user. The shared tokens are `admin.token` and `admin.read_token`.
    pub account: String,
    /// The role at that time. `null` if there was none.
    pub role: Option<String>,
    /// How the caller was identified: `password`, `api_key`, `sso`, `token`, `socket`, `mqtt` or `system`.
    pub method: String,
    /// The caller's address. Behind a trusted proxy, this is the address that the proxy reported.
    pub address: String,
    /// The node that received the request. `null` on a standalone node.
    pub node: Option<String>,
    /// The action, such as `end session`.
    pub action: String,
    /// The object of the action, such as a client ID. It may be empty.
    pub target: String,
    /// The result.
    pub result: AuditResult,
    /// The error, or the names of the changed settings. `null` if there is nothing to add.
    pub detail: Option<String>,
}

impl AuditResult {
    /// The result of a request that was allowed, but did not report success.
    #[must_use]
    pub fn of_failure(is_outcome_unknown: bool) -> Self {
        if is_outcome_unknown { Self::Unknown } else { Self::Failed }
    }
}

impl AuditEntry {
    /// Truncates the caller-supplied texts.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        for text in [&mut self.account, &mut self.target].into_iter().chain(&mut self.detail) {
            if text.len() > MAX_TEXT_BYTES {
                text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
                text.push('…');
            }
        }
        self
    }
}

/// The action, target, result and error text of one dynamic security command.
pub type UserChange = (&'static str, String, AuditResult, Option<String>);

/// Describes each change in a dynamic security request. The result contains no password.
#[must_use]
pub fn user_changes(request: &[Asked], response: &Response) -> Vec<UserChange> {
    let mut changes = request.iter().zip(&response.responses).filter_map(|(command, reply)| {
        let Ok(Task::Change(change)) = &command.task else { return None };
        let (action, target) = change.command.describe();
        let result =
            reply.refusal().map_or(AuditResult::Ok, |refusal| AuditResult::of_failure(refusal.is_outcome_unknown()));
        Some((action, target, result, reply.refusal().map(ToString::to_string)))
    });
    let mut listed: Vec<_> = changes.by_ref().take(MAX_COMMAND_ENTRIES).collect();
    let omitted: Vec<AuditResult> = changes.map(|(_, _, result, _)| result).collect();
    let result = [AuditResult::Unknown, AuditResult::Ok, AuditResult::Failed]
        .into_iter()
        .find(|result| omitted.contains(result));
    listed.extend(result.map(|result| ("change users", format!("{} further commands", omitted.len()), result, None)));
    listed
}

/// Creates an audit entry for a successful action, with the current time and without a role or target.
pub(crate) fn new_entry(broker: &Broker, account: &str, method: &str, address: &str, action: &str) -> AuditEntry {
    AuditEntry {
        id: format!("{:016x}", entropy::u64()),
        at: Time(broker.clock.now()),
        account: account.to_owned(),
        role: None,
        method: method.to_owned(),
        address: address.to_owned(),
        node: broker.cluster.own_node_name().map(|name| name.to_string()),
        action: action.to_owned(),
        target: String::new(),
        result: AuditResult::Ok,
        detail: None,
    }
}

/// Appends entries to the audit log, and waits until they are durable.
pub(crate) async fn append(broker: &Broker, entries: &[(AuditLog, AuditEntry)]) -> Result<(), CommitError> {
    let now = broker.clock.now();
    let op = |log: AuditLog| {
        let texts = entries.iter().filter(|(part, _)| *part == log).flat_map(|(_, entry)| serde_json::to_vec(entry));
        let messages: Vec<_> = texts.map(|text| Arc::new(Message::new("", &[], &text))).collect();
        let max_messages = log.max_entries();
        (!messages.is_empty()).then(|| Op::AppendToLog { log: log.name().into(), messages, max_messages, now })
    };
    commit(broker, AuditLog::ALL.into_iter().filter_map(op).map(|op| (USERS_SHARD, op)).collect()).await
}

impl OperatorHandle {
    /// Creates an audit entry for a successful action, with the current time and without a role or target.
    #[must_use]
    pub fn new_audit_entry(&self, account: &str, method: &str, address: &str, action: &str) -> AuditEntry {
        new_entry(&self.broker, account, method, address, action)
    }

    /// Appends entries to the audit log, and waits until they are durable.
    ///
    /// # Errors
    /// If the node has no quorum.
    pub async fn append_audit(&self, entries: &[(AuditLog, AuditEntry)]) -> Result<(), CommitError> {
        append(&self.broker, entries).await
    }

    /// The range of sequence numbers of the entries in one part of the audit log.
    #[must_use]
    pub fn audit_range(&self, log: AuditLog) -> Range<u64> {
        let shard = self.broker.store.lock(USERS_SHARD);
        shard.log(log.name()).map_or(0..0, |log| log.next_sequence() - log.queued()..log.next_sequence())
    }

    /// The audit entries with these sequence numbers, oldest first.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub async fn read_audit(
        &self,
        log: AuditLog,
        sequences: Range<u64>,
    ) -> Result<Vec<(u64, AuditEntry)>, RequestError> {
        let Some(queue) = self.broker.store.lock(USERS_SHARD).log(log.name()).map(|log| log.id()) else {
            return Ok(Vec::new());
        };
        let mut entries = Vec::new();
        let mut from = sequences.start;
        while from < sequences.end {
            let limit = usize::try_from(sequences.end - from).unwrap_or(usize::MAX);
            let (page, end) = read_queue_page(&self.broker, (USERS_SHARD, queue), from, limit).await?;
            for stored in page.iter().filter(|stored| sequences.contains(&stored.sequence)) {
                let invalid = |error| RequestError::Unreadable(format!("invalid audit entry: {error}"));
                entries.push((stored.sequence, serde_json::from_slice(stored.message.payload()).map_err(invalid)?));
            }
            from = if end > from { end } else { sequences.end };
        }
        Ok(entries)
    }
}
