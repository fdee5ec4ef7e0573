//! Endpoints for connected clients and persistent sessions.

use crate::api::sorting::{Listed, NodesQuery, OrderQuery, merge_node_pages};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use nightjar_base::Owner;
use nightjar_broker::OperatorHandle;
use nightjar_broker::inspect::{ClientFilter, ClientSearch, Order, Search, SessionDetail, SessionSummary};
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Filters for the list of clients.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ClientQuery {
    /// Return only clients with this user name.
    user: Option<String>,
    /// Return only clients from this IP address, given without a port. Use `unix` for Unix socket clients.
    address: Option<String>,
    /// Return only clients connected to the listener with this name.
    listener: Option<String>,
    /// Return only clients whose client ID contains this text.
    #[serde(rename = "match")]
    part: Option<String>,
    /// Return only clients whose client ID, user name or address contains each of these words, ignoring case.
    search: Option<String>,
    /// Return only clients that have not published for more than this many seconds. For a client that has not
    /// published yet, the time counts from its connection.
    silent_seconds: Option<u64>,
    /// Return only clients whose certificate expires within this many seconds.
    expiring_seconds: Option<u64>,
}

fn parse_search(text: Option<&str>) -> Search {
    Search::new(text.unwrap_or_default())
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// Lists the clients connected to this node, or to any node with `nodes=all`.
pub(crate) async fn list_clients(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Query(query): Query<ClientQuery>,
    Query(order): Query<OrderQuery>,
    Query(nodes): Query<NodesQuery>,
    Query(page_query): Query<PageQuery>,
) -> Result<Response, ApiError> {
    let all_nodes = nodes.covers_all_nodes()?;
    let order_by = order.order_or_first(OperatorHandle::CLIENT_COLUMNS, all_nodes)?;
    let ClientQuery { user, address, listener, part, search: text, silent_seconds, expiring_seconds } = query;
    let mut search = ClientSearch::default();
    (search.words, search.silent_for) = (parse_search(text.as_deref()), silent_seconds.map(Duration::from_secs));
    search.certificate_expires_within = expiring_seconds.map(Duration::from_secs);
    if let Some(order_by) = order_by.as_ref().filter(|_| all_nodes && !caller.is_peer()) {
        let path = format!("/api/v1/clients?{}", uri.query().unwrap_or_default());
        return Ok(merge_node_pages(&state, &path, order_by, &page_query, client_id_of).await?.into_response());
    }
    search.filter = ClientFilter {
        user: non_empty(user),
        address: non_empty(address),
        listener: non_empty(listener),
        part: non_empty(part),
    };
    let (cursor, limit) = (page_query.cursor()?, page_query.limit());
    let page = state.handle.operator().search_clients(order_by.as_ref(), &search, cursor.as_deref(), limit);
    Ok(Listed::new(page, &page_query, || state.handle.operator().count_clients(&search)).into_response())
}

/// Filters for the list of disconnected clients.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DisconnectedQuery {
    /// Return only clients whose client ID, user name or address contains each of these words, ignoring case.
    search: Option<String>,
    /// Return only clients that disconnected at most this many seconds ago.
    within_seconds: Option<u64>,
}

/// Lists the clients that have disconnected from any node and not reconnected. A query from a peer node returns only
/// this node's clients.
pub(crate) async fn list_disconnected_clients(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Query(query): Query<DisconnectedQuery>,
    Query(order): Query<OrderQuery>,
    Query(page_query): Query<PageQuery>,
) -> Result<Response, ApiError> {
    let newest_first = || Order { column: "disconnected_at".to_owned(), descending: true };
    let order = order.order(OperatorHandle::DISCONNECTED_COLUMNS)?.unwrap_or_else(newest_first);
    if !caller.is_peer() {
        let path = format!("/api/v1/disconnected-clients?{}", uri.query().unwrap_or_default());
        return Ok(merge_node_pages(&state, &path, &order, &page_query, client_id_of).await?.into_response());
    }
    let (search, within) = (parse_search(query.search.as_deref()), query.within_seconds.map(Duration::from_secs));
    let (cursor, limit) = (page_query.cursor()?, page_query.limit());
    let (page, total) = state.handle.operator().disconnected_clients(&order, &search, within, cursor.as_deref(), limit);
    Ok(Listed::new(page, &page_query, || total).into_response())
}

fn client_id_of(item: &Value) -> String {
    item["client_id"].as_str().unwrap_or_default().to_owned()
}

/// Returns the details of a client that is connected to any node.
pub(crate) async fn show_client(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Name(client_id): Name,
) -> Result<Response, ApiError> {
    match state.handle.operator().client(&client_id) {
        Some(detail) => Ok(Json(detail).into_response()),
        None => forward_to_client_node(&state, &caller, &Method::GET, &uri, &client_id, "client is connected").await,
    }
}

/// Forwards the request to the node that the client is connected to.
async fn forward_to_client_node(
    state: &Arc<AdminState>,
    caller: &Caller,
    method: &Method,
    uri: &Uri,
    client_id: &str,
    what: &str,
) -> Result<Response, ApiError> {
    let Some(node) = state.handle.operator().node_of(client_id).filter(|_| !caller.is_peer()) else {
        return Err(not_on_this_node_error(state, client_id, what));
    };
    let path = uri.path_and_query().map_or_else(String::new, ToString::to_string);
    state.forward_to_node(&node, method, &path, None).await
}

/// Builds the error for a client that is not connected to this node. If the client is connected to another node, the
/// error names that node.
pub(crate) fn not_on_this_node_error(state: &AdminState, client_id: &str, what: &str) -> ApiError {
    match state.handle.operator().node_of(client_id) {
        Some(node) => ApiError::new(
            StatusCode::NOT_FOUND,
            format!("the client is connected to node {node}: send the request to that node"),
        ),
        None => ApiError::not_found(what).with_missing_nodes(state.nodes_down()),
    }
}

/// Disconnects a client. MQTT 5 clients receive 0x98 (administrative action). The session stays, the will is published.
pub(crate) async fn kick_client(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Name(client_id): Name,
) -> Result<Response, ApiError> {
    drop_cached_login(&state, &caller, &uri, &client_id).await;
    match state.handle.operator().kick(&client_id) {
        true => Ok(StatusCode::NO_CONTENT.into_response()),
        false => {
            forward_to_client_node(&state, &caller, &Method::DELETE, &uri, &client_id, "client is connected").await
        }
    }
}

/// Drops a client's cached authentication result on every node that the client might reconnect to. Called before the
/// client is disconnected.
async fn drop_cached_login(state: &Arc<AdminState>, caller: &Caller, uri: &Uri, client_id: &str) {
    if !state.handle.operator().forget_login(client_id) || caller.is_peer() {
        return;
    }
    // On a node without the client, a kick only drops the cached login.
    let path = uri.path().replacen("/api/v1/sessions/", "/api/v1/clients/", 1);
    let connected_to = state.handle.operator().node_of(client_id);
    let nodes = state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
    // Include nodes that are not `up`: a node may already serve clients before its first heartbeat arrives here.
    let others = nodes.iter().filter(|node| !node.this && connected_to.as_deref() != Some(&node.name));
    join_all(others.map(|node| state.forward_to_node(&node.name, &Method::DELETE, &path, None))).await;
}

/// Filters for the list of sessions.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct SessionQuery {
    /// Return only sessions whose client ID contains this text.
    #[serde(rename = "match")]
    part: Option<String>,
    /// Return only sessions whose client ID or user name contains each of these words, ignoring case.
    search: Option<String>,
}

/// Lists online and offline persistent sessions. Every node has the complete list.
pub(crate) async fn list_sessions(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<SessionQuery>,
    Query(order): Query<OrderQuery>,
    Query(page_query): Query<PageQuery>,
) -> ApiResult<Listed<SessionSummary>> {
    let (cursor, limit) = (page_query.cursor()?, page_query.limit());
    let (part, search) = (non_empty(query.part), parse_search(query.search.as_deref()));
    let order = order.order_or_first(OperatorHandle::SESSION_COLUMNS, part.is_some() || !search.is_empty())?;
    let page = match order {
        Some(order) => {
            state.handle.operator().search_sessions(&order, part.as_deref(), &search, cursor.as_deref(), limit)
        }
        None => state.handle.operator().sessions(cursor.as_deref(), limit),
    };
    Ok(Json(Listed::new(page, &page_query, || state.handle.operator().count_sessions(part.as_deref(), &search))))
}

/// Details of one persistent session.
pub(crate) async fn show_session(
    State(state): State<Arc<AdminState>>,
    Name(client_id): Name,
) -> ApiResult<SessionDetail> {
    state.handle.operator().session(&client_id).map(Json).ok_or_else(|| ApiError::not_found("session"))
}

/// Deletes a session with its queue and subscriptions. A connected client is disconnected.
pub(crate) async fn end_session(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Name(client_id): Name,
) -> Result<Response, ApiError> {
    if state.handle.operator().session(&client_id).is_none() {
        return Err(ApiError::not_found("session"));
    }
    if Owner::bridge_name(&client_id).is_some() {
        return Err(ApiError::new(StatusCode::CONFLICT, "this session belongs to a bridge: remove the bridge instead"));
    }
    drop_cached_login(&state, &caller, &uri, &client_id).await;
    if !caller.is_peer() && state.handle.operator().node_of(&client_id).is_some() {
        // The client's node must close the connection before the session is deleted.
        return forward_to_client_node(&state, &caller, &Method::DELETE, &uri, &client_id, "session").await;
    }
    if state.handle.operator().end_session(&client_id).await? {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    Err(ApiError::not_found("session"))
}
