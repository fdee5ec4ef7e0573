//! Sorts lists and merges the sorted pages of several nodes.

use crate::http::response::{ApiError, Json, PageQuery, encode_cursor};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::peers::{FromNode, split};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use nightjar_broker::inspect::Page;
use nightjar_broker::inspect::{Order, SortValue, Sorting, Time};
use serde::Deserialize;
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;

/// The nodes that a request covers.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NodesQuery {
    /// Set to `all` to include every cluster node. By default, only this node is included.
    nodes: Option<String>,
}

impl NodesQuery {
    /// Whether the request covers all nodes.
    pub(crate) fn is_of_all(&self) -> Result<bool, ApiError> {
        match self.nodes.as_deref() {
            None | Some("") => Ok(false),
            Some("all") => Ok(true),
            Some(_) => Err(ApiError::invalid("nodes: expected all")),
        }
    }
}

/// The sort order of a list.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct OrderQuery {
    /// The field to sort by.
    sort: Option<String>,
    /// The sort direction: `asc` (the default) or `desc`.
    order: Option<String>,
}

impl OrderQuery {
    /// The requested order, if any.
    pub(crate) fn order(&self, columns: &[&str]) -> Result<Option<Order>, ApiError> {
        let descending = match self.order.as_deref() {
            None | Some("" | "asc") => false,
            Some("desc") => true,
            Some(_) => return Err(ApiError::invalid("order: expected asc or desc")),
        };
        match self.sort.as_deref().filter(|sort| !sort.is_empty()) {
            None if descending => Ok(columns.first().map(|first| Order { column: (*first).to_owned(), descending })),
            None => Ok(None),
            Some(column) if columns.contains(&column) => Ok(Some(Order { column: column.to_owned(), descending })),
            Some(_) => Err(ApiError::invalid(format!("sort: expected one of {}", columns.join(", ")))),
        }
    }

    /// The requested order, or ascending by the first column. Merging lists from several nodes requires an order.
    pub(crate) fn order_or_first(&self, columns: &[&str]) -> Result<Order, ApiError> {
        let first = || Order { column: columns.first().copied().unwrap_or_default().to_owned(), descending: false };
        Ok(self.order(columns)?.unwrap_or_else(first))
    }
}

/// One page of a list. With `nodes=all`, it contains the items of all nodes.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Page_{T}"))]
pub(crate) struct Merged<T = Value> {
    #[serde(flatten)]
    pub(crate) page: Page<T>,
    /// The nodes that did not respond, so their items are missing. Only with `nodes=all`.
    #[cfg_attr(feature = "openapi", schemars(skip_serializing_if = "Vec::is_empty"))]
    pub(crate) missing: Vec<Missing>,
}

impl IntoResponse for Merged {
    fn into_response(self) -> Response {
        Json(self).into_response()
    }
}

/// The sort value of an item in a response. It must equal the value that the item's node sorted by.
fn value_of(item: &Value, column: &str) -> SortValue {
    match &item[column] {
        Value::Number(number) => SortValue::Number(number.as_u64().unwrap_or_default()),
        Value::Bool(flag) => SortValue::Number((*flag).into()),
        Value::String(text) => match Time::parse(text).filter(|_| column.ends_with("_at")) {
            Some(time) => SortValue::Number(time.0.0),
            None => SortValue::Text(text.clone()),
        },
        // Items that never expire sort last.
        _ if column.ends_with("_at") => SortValue::Number(u64::MAX),
        _ => SortValue::Text(String::new()),
    }
}

/// Sets the `limit` parameter in a path's query string.
fn with_limit(path: &str, limit: usize) -> String {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let rest: Vec<&str> = query.split('&').filter(|pair| !pair.starts_with("limit=")).collect();
    format!("{path}?limit={limit}&{}", rest.join("&"))
}

/// Merges one page of a list from all nodes. `key` identifies an item, and must match the key that the nodes use.
pub(crate) async fn merge(
    state: &Arc<AdminState>,
    uri: &Uri,
    order: &Order,
    page: &PageQuery,
    key: impl Fn(&Value) -> String,
) -> Result<Merged, ApiError> {
    let cursor = page.cursor()?;
    let path = uri.path_and_query().map_or_else(String::new, ToString::to_string);
    let mut limit = page.limit();
    let (answers, missing) = loop {
        let answers = state.ask_all(&with_limit(&path, limit)).await;
        // If a node's response was too large, for example because of long names, retry with a smaller page.
        if limit == 1 || !answers.iter().any(FromNode::is_too_large) {
            break split(answers);
        }
        limit = limit.div_ceil(4);
    };
    let mut sorting = Sorting::new(order, cursor.as_deref(), limit);
    let mut has_more = false;
    for (_, mut answer) in answers {
        has_more |= !answer["next"].is_null();
        for item in answer["items"].as_array_mut().map(std::mem::take).unwrap_or_default() {
            sorting.offer(value_of(&item, &order.column), key(&item), || item);
        }
    }
    // Any items that a node did not send sort after the last item of this page.
    let merged = sorting.page_of_parts(has_more);
    Ok(Merged { page: encode_cursor(merged), missing })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_sorted_as_their_nodes_do() {
        let item = json!({"queued": 7, "connected": true, "user": null, "expires_at": null,
            "connected_at": "1970-01-01T00:00:01.000Z", "client_id": "1970-01-01T00:00:01.000Z"});
        for (column, expected) in [
            ("queued", SortValue::Number(7)),
            ("connected", SortValue::Number(1)),
            ("user", SortValue::Text(String::new())),
            ("expires_at", SortValue::Number(u64::MAX)),
            ("connected_at", SortValue::Number(1_000)),
            ("client_id", SortValue::Text("1970-01-01T00:00:01.000Z".into())),
        ] {
            assert_eq!(value_of(&item, column), expected, "{column}");
        }
    }

    #[test]
    fn only_known_columns_are_sorted_by() {
        let query = |sort: Option<&str>, order: Option<&str>| {
            let own = |text: Option<&str>| text.map(str::to_owned);
            OrderQuery { sort: own(sort), order: own(order) }.order(&["a", "b"])
        };
        let order = |column: &str, descending| Some(Order { column: column.into(), descending });
        assert_eq!(query(None, None).ok(), Some(None));
        assert_eq!(query(Some("b"), Some("desc")).ok(), Some(order("b", true)));
        assert_eq!(query(None, Some("desc")).ok(), Some(order("a", true)));
        assert!(query(Some("c"), None).is_err() && query(Some("a"), Some("up")).is_err());
    }
}
