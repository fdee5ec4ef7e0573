//! Sorts lists and merges the sorted pages of several nodes.

use crate::http::response::{ApiError, Json, PageQuery, encode_cursor};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::peers::{NodeResponse, split_responses_from_missing};
use axum::response::{IntoResponse, Response};
use nightjar_broker::inspect::{Order, Page, SortValue, Sorting, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;

/// The nodes that a request covers.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NodesQuery {
    /// Set to `all` to include every cluster node. By default, only this node is included.
    nodes: Option<String>,
    /// Set by the node that merges the pages. That node counts the items that all nodes share.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub(crate) merging: bool,
}

impl NodesQuery {
    /// Whether the request covers all nodes.
    pub(crate) fn covers_all_nodes(&self) -> Result<bool, ApiError> {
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
    /// Returns the requested sort order, or `None` if the request specifies none.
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

    /// The requested sort order. If there is none and `needs_order` is set, returns ascending order by the first
    /// column.
    pub(crate) fn order_or_first(&self, columns: &[&str], needs_order: bool) -> Result<Option<Order>, ApiError> {
        let first = || Order { column: columns.first().copied().unwrap_or_default().to_owned(), descending: false };
        Ok(self.order(columns)?.or_else(|| needs_order.then(first)))
    }
}

/// One page of a list. With `nodes=all`, it contains the items of all nodes.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Page_{T}"))]
pub(crate) struct Listed<T = Value> {
    #[serde(flatten)]
    page: Page<T>,
    /// The number of items on all pages. Only the first page has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) total: Option<usize>,
    /// The nodes that did not respond, so their items are missing. Only with `nodes=all`.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Vec<Missing>>,
}

impl<T> Listed<T> {
    /// Wraps one page of this node's items. Only the first page has the total, because counting for every page would
    /// make reading a whole list quadratic.
    pub(crate) fn new(page: Page<T>, query: &PageQuery, count: impl FnOnce() -> usize) -> Self {
        Self { page: encode_cursor(page), total: query.cursor.is_none().then(count), missing: None }
    }
}

impl<T: Serialize> IntoResponse for Listed<T> {
    fn into_response(self) -> Response {
        Json(self).into_response()
    }
}

/// Extracts the value of the sort column from an item. The result must equal the value by which the node that returned
/// the item sorted it.
fn sort_value(item: &Value, column: &str) -> SortValue {
    match &item[column] {
        Value::Number(number) => {
            number.as_u64().map_or_else(|| SortValue::of_rate(number.as_f64().unwrap_or_default()), SortValue::Number)
        }
        Value::Bool(flag) => SortValue::Number((*flag).into()),
        Value::String(text) => match Time::parse(text).filter(|_| column.ends_with("_at")) {
            Some(time) => SortValue::Number(time.0.0),
            None => SortValue::Text(text.clone()),
        },
        _ if column.ends_with("_at") => SortValue::of_time(None),
        _ => SortValue::Text(String::new()),
    }
}

/// Builds the request path that fetches one node's items for a page that is merged from all nodes.
fn node_page_path(path: &str, limit: usize) -> String {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let rest: Vec<&str> = query.split('&').filter(|pair| !pair.starts_with("limit=")).collect();
    format!("{path}?limit={limit}&merging=true&{}", rest.join("&"))
}

/// Merges one page of a list from all nodes. `key` identifies an item, and must match the key that the nodes use.
pub(crate) async fn merge_node_pages(
    state: &Arc<AdminState>,
    path: &str,
    order: &Order,
    page: &PageQuery,
    key: impl Fn(&Value) -> String,
) -> Result<Listed, ApiError> {
    let cursor = page.cursor()?;
    let mut limit = page.limit();
    let (answers, missing) = loop {
        let answers = state.query_all_nodes(&node_page_path(path, limit)).await;
        // If a node's response was too large, for example because of long names, retry with a smaller page.
        if limit == 1 || !answers.iter().any(NodeResponse::is_too_large) {
            break split_responses_from_missing(answers);
        }
        limit = limit.div_ceil(4);
    };
    let mut sorting = Sorting::new(order, cursor.as_deref(), limit);
    let total = answers.iter().map(|(_, answer)| usize::deserialize(&answer["total"]).ok()).sum();
    let mut has_more = false;
    for (_, mut answer) in answers {
        has_more |= !answer["next"].is_null();
        for item in answer["items"].as_array_mut().map(std::mem::take).unwrap_or_default() {
            sorting.offer(sort_value(&item, &order.column), key(&item), || item);
        }
    }
    // The items that a node has not sent yet all sort after this page's last item, so the page has no gaps.
    let merged = sorting.page_of_parts(has_more);
    Ok(Listed { page: encode_cursor(merged), total, missing: Some(missing) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn merged_sort_values_match_those_of_the_nodes() {
        let item = json!({"queued": 7, "message_rate": 0.25, "connected": true, "user": null, "expires_at": null,
            "connected_at": "1970-01-01T00:00:01.000Z", "client_id": "1970-01-01T00:00:01.000Z"});
        for (column, expected) in [
            ("queued", SortValue::Number(7)),
            ("message_rate", SortValue::of_rate(0.25)),
            ("connected", SortValue::Number(1)),
            ("user", SortValue::Text(String::new())),
            ("expires_at", SortValue::Number(u64::MAX)),
            ("connected_at", SortValue::Number(1_000)),
            ("client_id", SortValue::Text("1970-01-01T00:00:01.000Z".into())),
        ] {
            assert_eq!(sort_value(&item, column), expected, "{column}");
        }
    }

    #[test]
    fn unknown_sort_columns_are_rejected() {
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
