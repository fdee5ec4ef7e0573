//! Endpoints for the bans and rate limits of single devices.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::peers::parse_responses;
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use nightjar_base::{Wall, parse_time};
use nightjar_broker::inspect::{Page, Time};
use nightjar_broker::{Ban, BanTarget, Expected, StoredRecord as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

const MAX_REASON_BYTES: usize = 200;
/// A hundred years.
const MAX_SECONDS: u64 = 100 * 365 * 86_400;
const MAX_RATE: u64 = 1 << 40;

/// The clients to which a ban applies.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct BanKey {
    /// `client`, `user` or `address`.
    kind: String,
    /// The client ID as the list of clients shows it, the user name, or an IP address or network.
    value: String,
}

impl BanKey {
    fn parse(&self) -> Result<BanTarget, ApiError> {
        BanTarget::parse(&self.kind, &self.value).map_err(ApiError::invalid)
    }
}

/// A new ban. With a rate it is a limit, and the clients stay connected.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewBan {
    /// `client`, `user` or `address`.
    kind: String,
    /// The client ID as the list of clients shows it, the user name, or an IP address or network.
    value: String,
    /// The reason, in one line of up to 200 bytes. Clients do not see it.
    reason: String,
    /// For how many seconds the ban applies. Without this field and `until`, it does not end.
    seconds: Option<u64>,
    /// When the ban ends, as a date or an RFC 3339 time.
    until: Option<String>,
    /// The messages per second that each connection may publish.
    publish_rate: Option<u64>,
    /// The bytes per second that each connection may publish.
    publish_bytes: Option<u64>,
}

impl NewBan {
    fn to_ban(&self, now: Wall) -> Result<Ban, &'static str> {
        let Self { publish_rate, publish_bytes, .. } = *self;
        let reason = self.reason.trim();
        if reason.is_empty() || reason.len() > MAX_REASON_BYTES || reason.contains(char::is_control) {
            return Err("reason: expected one line of 1 to 200 bytes");
        }
        if [publish_rate, publish_bytes].into_iter().flatten().any(|rate| !(1..=MAX_RATE).contains(&rate)) {
            return Err("expected a rate from 1 to 2^40 per second; omit the rates to ban the clients");
        }
        let until = match (self.seconds, &self.until) {
            (None, None) => None,
            (Some(seconds @ 1..=MAX_SECONDS), None) => Some(now.plus_seconds(seconds)),
            (Some(_), None) => return Err("seconds: expected a time from one second to a hundred years"),
            (None, Some(text)) => Some(
                parse_time(text, now)
                    .filter(|until| *until > now)
                    .ok_or("until: expected a future date or time, such as 2027-01-31 or 2027-01-31T12:00:00Z")?,
            ),
            (Some(_), Some(_)) => return Err("expected either seconds or until, not both"),
        };
        Ok(Ban { reason: reason.to_owned(), created_at: now, until, publish_rate, publish_bytes })
    }
}

/// A ban, or a limit if it has a rate.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Ban"))]
pub(crate) struct BanView {
    #[serde(flatten)]
    key: BanKey,
    /// The operator's reason.
    reason: String,
    /// When the ban was made.
    created_at: Time,
    /// When the ban ends. `null` if it does not.
    until: Option<Time>,
    /// The messages per second that each connection may publish. `null` if they are not limited.
    publish_rate: Option<u64>,
    /// The bytes per second that each connection may publish. `null` if they are not limited.
    publish_bytes: Option<u64>,
    /// The ban in English.
    text: String,
}

impl BanView {
    fn new(target: &BanTarget, ban: Ban) -> Self {
        let ((kind, value), text) = (target.parts(), ban.describe(target));
        let Ban { reason, created_at, until, publish_rate, publish_bytes } = ban;
        let key = BanKey { kind: kind.to_owned(), value };
        Self { key, reason, created_at: Time(created_at), until: until.map(Time), publish_rate, publish_bytes, text }
    }
}

/// The effect of a new ban.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct BanEffect {
    /// The new ban.
    ban: BanView,
    /// The earlier ban or limit of the same clients, which the new one replaces. `null` if there is none.
    replaces: Option<BanView>,
    /// The number of connected clients to which the ban applies.
    connected_clients: usize,
    /// The nodes whose clients are not counted.
    missing: Vec<Missing>,
}

/// Lists the bans and limits that have not ended.
pub(crate) async fn list_bans(State(state): State<Arc<AdminState>>) -> Json<Page<BanView>> {
    let now = state.handle.now().0;
    let active = state.handle.access().bans().into_iter().filter(|(_, ban)| ban.is_active(now));
    Json(Page { items: active.map(|(target, ban)| BanView::new(&target, ban)).collect(), next: None })
}

async fn plan_ban(state: &Arc<AdminState>, new: NewBan) -> Result<(BanTarget, Ban, BanEffect), ApiError> {
    let now = state.handle.now().0;
    let ban = new.to_ban(now).map_err(ApiError::invalid)?;
    let key = BanKey { kind: new.kind, value: new.value };
    let target = key.parse()?;
    let responses = state.query_each_node(|_| Some("/peer/ban-matches".to_owned()), Some(&json!(key))).await;
    let (counts, missing) = parse_responses::<usize>(responses);
    let old = state.handle.operator().records::<Ban>().get(&target.record_name()).filter(|old| old.is_active(now));
    let effect = BanEffect {
        ban: BanView::new(&target, ban.clone()),
        replaces: old.map(|old| BanView::new(&target, old)),
        connected_clients: counts.iter().map(|(_, count)| count).sum(),
        missing,
    };
    Ok((target, ban, effect))
}

/// Shows the effect of a ban or limit, without making it.
pub(crate) async fn preview_ban(State(state): State<Arc<AdminState>>, Json(new): Json<NewBan>) -> ApiResult<BanEffect> {
    Ok(Json(plan_ban(&state, new).await?.2))
}

/// Bans or limits clients.
pub(crate) async fn add_ban(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(new): Json<NewBan>,
) -> ApiResult<BanEffect> {
    let (target, ban, effect) = plan_ban(&state, new).await?;
    caller.audit_target(target.record_name());
    caller.audit_detail(&effect.ban.text);
    remove_ended_bans_if_full(&state).await?;
    state.update_record(&target.record_name(), |_| Ok(Some(ban))).await?;
    Ok(Json(effect))
}

/// Ended bans are otherwise kept, because a clock that is ahead makes them only appear to have ended.
async fn remove_ended_bans_if_full(state: &AdminState) -> Result<(), ApiError> {
    let (all, records, now) =
        (state.handle.access().bans(), state.handle.operator().records::<Ban>(), state.handle.now().0);
    if all.len() < Ban::MAX_RECORDS {
        return Ok(());
    }
    let remove = |(target, ban): &(BanTarget, Ban)| {
        vec![records.change(&target.record_name(), Expected::Value(ban.to_record(now).value), None)]
    };
    Ok(records.commit(all.iter().filter(|(_, ban)| !ban.is_active(now)).map(remove).collect()).await?)
}

/// Lifts a ban or limit.
pub(crate) async fn remove_ban(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(key): Query<BanKey>,
) -> Result<StatusCode, ApiError> {
    let name = key.parse()?.record_name();
    caller.audit_target(&name);
    state.remove_record::<Ban>(&name).await.map(|()| StatusCode::NO_CONTENT)
}

/// Counts this node's clients to which a ban would apply. Called by other nodes.
pub(crate) async fn local_ban_matches(
    State(state): State<Arc<AdminState>>,
    Json(key): Json<BanKey>,
) -> ApiResult<usize> {
    Ok(Json(state.handle.access().count_ban_matches(key.parse()?)))
}
