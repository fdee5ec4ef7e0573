//! The endpoint that lists subscriptions.

use crate::api::sorting::{Listed, NodesQuery, OrderQuery, merge_node_pages};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, PageQuery, Query};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use nightjar_broker::OperatorHandle;
use nightjar_broker::inspect::{Page, SubscriptionSummary};
use nightjar_mqtt::topic;
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

/// Filters for the list of subscriptions.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct SubscriptionQuery {
    /// Return only the subscriptions of this client ID.
    client: Option<String>,
    /// Return only subscriptions whose filter matches this topic name.
    topic: Option<String>,
}

/// Lists the subscriptions of persistent sessions and of this node's clients, or of all clients with `nodes=all`.
pub(crate) async fn list_subscriptions(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Query(query): Query<SubscriptionQuery>,
    Query(order): Query<OrderQuery>,
    Query(nodes): Query<NodesQuery>,
    Query(page_query): Query<PageQuery>,
) -> Result<Response, ApiError> {
    let columns = OperatorHandle::SUBSCRIPTION_COLUMNS;
    let all_nodes = nodes.covers_all_nodes()?;
    let order_by = order.order_or_first(columns, all_nodes)?;
    let client = query.client.filter(|client| !client.is_empty());
    let name = query.topic.filter(|name| !name.is_empty());
    if let Some(name) = &name {
        topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    }
    let cursor = page_query.cursor()?;
    let (client, name, cursor, limit) = (client.as_deref(), name.as_deref(), cursor.as_deref(), page_query.limit());
    let count = |persistent| state.handle.operator().count_subscriptions(client, name, persistent);
    if let Some(order_by) = order_by.as_ref().filter(|_| all_nodes && !caller.is_peer()) {
        let path = format!("/api/v1/subscriptions?{}", uri.query().unwrap_or_default());
        let mut merged = merge_node_pages(&state, &path, order_by, &page_query, subscription_key).await?;
        merged.total = merged.total.map(|transient| transient + count(true));
        return Ok(merged.into_response());
    }
    let found: Page<SubscriptionSummary> = match order_by {
        Some(order) => state.handle.operator().subscriptions_by(&order, client, name, cursor, limit),
        None => state.handle.operator().subscriptions(client, name, cursor, limit),
    };
    Ok(Listed::new(found, &page_query, || count(false) + if nodes.merging { 0 } else { count(true) }).into_response())
}

/// The key that identifies a subscription. It must match the key that the nodes sort by.
fn subscription_key(item: &Value) -> String {
    let text = |name: &str| item[name].as_str().unwrap_or_default().to_owned();
    format!("{}\n{}", text("client_id"), text("filter"))
}
