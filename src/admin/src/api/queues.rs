//! What has become of the messages of a queue.

use crate::http::response::{ApiError, ApiResult, Json, Name};
use crate::state::AdminState;
use axum::extract::State;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The durable message counts of a queue. `accepted` is the sum of `delivered`, `queued`, `dead` and `discarded`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct QueueAccount {
    /// The messages that were routed or replayed to the queue.
    accepted: u64,
    /// The messages that the receiver acknowledged or did not need, or that moved to another member of a group.
    delivered: u64,
    /// The messages that are waiting or in flight.
    queued: u64,
    /// The messages that became dead letters, by reason. A replay does not reduce these counts.
    dead: BTreeMap<&'static str, u64>,
    /// The messages that were dropped, by reason.
    discarded: BTreeMap<&'static str, u64>,
}

impl QueueAccount {
    pub(crate) fn of(state: &AdminState, name: &str) -> Option<Self> {
        let account = state.handle.account(name)?;
        let counts = |is_dead| {
            account
                .undelivered
                .iter()
                .filter(|(reason, _)| reason.keeps_message() == is_dead)
                .map(|(reason, count)| (reason.name(), *count))
                .collect()
        };
        Some(Self {
            accepted: account.accepted,
            delivered: account.delivered,
            queued: account.queued,
            dead: counts(true),
            discarded: counts(false),
        })
    }
}

/// The message counts of a session, a bridge or a shared subscription.
pub(crate) async fn account(State(state): State<Arc<AdminState>>, Name(name): Name) -> ApiResult<QueueAccount> {
    QueueAccount::of(&state, &name).map(Json).ok_or_else(|| ApiError::not_found("queue"))
}
