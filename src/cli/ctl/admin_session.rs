//! The request and output helpers that all `ctl` commands share.

use super::client::{self, Client};
use super::table;
use crate::cli::Failure;
use hyper::Method;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};

pub(super) type QueryParameters = Vec<(&'static str, Option<String>)>;

/// Appends the parameters that have a value to `path`, as a query string.
pub(super) fn path_with_query(path: &str, parameters: &[(&str, Option<String>)]) -> String {
    let set = |(name, value): &(&str, Option<String>)| Some(format!("{name}={}", percent_encode(value.as_ref()?)));
    let set: Vec<String> = parameters.iter().filter_map(set).collect();
    let separator = if path.contains('?') { '&' } else { '?' };
    if set.is_empty() { path.to_owned() } else { format!("{path}{separator}{}", set.join("&")) }
}

/// The path of a named item, such as a client or a retained message, followed by `suffix`. A name that a proxy could
/// normalise to another name goes into the query.
pub(super) fn item_path(kind: &str, name: &str, suffix: &str) -> String {
    let encoded = percent_encode(name);
    match matches!(name, "." | "..") || name.contains(['/', '\\', '%', ';']) {
        true => format!("/api/v1/{kind}/-{suffix}?name={encoded}"),
        false => format!("/api/v1/{kind}/{encoded}{suffix}"),
    }
}

/// Prints to standard error which nodes did not contribute to a response. If `must_be_complete` is set, returns an
/// error instead.
pub(super) fn report_missing_nodes(response: &Value, must_be_complete: bool) -> Result<(), Failure> {
    let describe = |node: &Value| {
        format!("the result excludes {}, which {}", table::cell(&node["node"]), table::cell(&node["why"]))
    };
    let text = response["missing"].as_array().into_iter().flatten().map(describe).collect::<Vec<_>>().join("\n");
    match (text.is_empty(), must_be_complete) {
        (true, _) => {}
        (false, true) => return Err(Failure::Answered { code: client::EXIT_UNREACHABLE, text }),
        (false, false) => eprintln!("{text}"),
    }
    Ok(())
}

/// An admin API client together with the chosen output format. Each `ctl` command adds its own methods to this type.
pub(super) struct AdminSession {
    pub(super) client: Client,
    /// Whether to print responses as JSON (`--json`).
    pub(super) json: bool,
}

impl AdminSession {
    pub(super) fn print(&self, response: &Value, to_text: impl Fn(&Value) -> String) -> Result<(), Failure> {
        crate::cli::print(&if self.json { format!("{response}\n") } else { to_text(response) })
    }

    pub(super) fn fetch_and_print(&self, path: &str) -> Result<(), Failure> {
        let response = self.client.call(Method::GET, path, None)?;
        self.print(&response, table::format_fields)
    }

    pub(super) fn delete_and_print(&self, path: &str, done: &str) -> Result<(), Failure> {
        let response = self.client.call(Method::DELETE, path, None)?;
        self.print(&response, |_| format!("{done}\n"))
    }

    /// Returns the number of messages in a queue. Returns `None` if the queue does not exist.
    pub(super) fn queue_length(&self, name: &str) -> Option<u64> {
        self.client.call(Method::GET, &item_path("queues", name, ""), None).ok()?["queued"].as_u64()
    }

    /// Fetches all pages of a list, and prints them as a table.
    pub(super) fn fetch_and_print_list(&self, path: &str, columns: &[(&str, &str)]) -> Result<(), Failure> {
        self.list_across_nodes(false, path, columns)
    }

    /// The `nodes` parameter for a list that is spread over the nodes. Text output covers the whole cluster. Without
    /// `all`, JSON output covers only the queried node, because scripts may combine the lists themselves.
    pub(super) fn nodes_parameter(&self, all: bool) -> (&'static str, Option<String>) {
        ("nodes", (all || !self.json).then(|| "all".to_owned()))
    }

    /// Like [`Self::fetch_and_print_list`], but fails after printing the partial list if `must_be_complete` is set and
    /// a node did not contribute to the list.
    pub(super) fn list_across_nodes(
        &self,
        must_be_complete: bool,
        path: &str,
        columns: &[(&str, &str)],
    ) -> Result<(), Failure> {
        let mut response = self.fetch_all_pages(path)?;
        let items = response["items"].take();
        self.print(&items, |items| table::table(columns, items.as_array().map_or(&[], Vec::as_slice)))?;
        report_missing_nodes(&response, must_be_complete)
    }

    /// Requests one page after another, while `handle` returns true.
    pub(super) fn for_each_response(
        &self,
        method: &Method,
        path: &str,
        parameters: &QueryParameters,
        mut handle: impl FnMut(&Value) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let mut cursor = None;
        loop {
            let path = path_with_query(path, &[&parameters[..], &[("cursor", cursor)]].concat());
            let response = self.client.call(method.clone(), &path, None)?;
            cursor = response["next"].as_str().map(str::to_owned);
            if !handle(&response)? || cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// The first `limit` items of a list, and whether there are more.
    pub(super) fn fetch_first_items(
        &self,
        path: &str,
        mut parameters: QueryParameters,
        limit: usize,
    ) -> Result<(Value, bool), Failure> {
        parameters.push(("limit", Some(limit.saturating_add(1).to_string())));
        let mut items = Vec::new();
        self.for_each_response(&Method::GET, path, &parameters, |page| {
            items.extend(page["items"].as_array().into_iter().flatten().cloned());
            Ok(items.len() <= limit)
        })?;
        let has_more = items.len() > limit;
        items.truncate(limit);
        Ok((items.into(), has_more))
    }

    /// Fetches all pages of a list, and merges them into one response.
    pub(super) fn fetch_all_pages(&self, path: &str) -> Result<Value, Failure> {
        let (mut items, mut missing) = (Vec::new(), Vec::new());
        let mut page = path.to_owned();
        loop {
            let mut response = self.client.call(Method::GET, &page, None)?;
            if !response.is_object() {
                response = json!({"items": response});
            }
            items.append(response["items"].as_array_mut().unwrap_or(&mut Vec::new()));
            for node in response["missing"].as_array().into_iter().flatten() {
                if !missing.contains(node) {
                    missing.push(node.clone());
                }
            }
            let Some(next) = response["next"].as_str() else {
                (response["items"], response["missing"]) = (items.into(), missing.into());
                return Ok(response);
            };
            let separator = if path.contains('?') { '&' } else { '?' };
            page = format!("{path}{separator}cursor={}", percent_encode(next));
        }
    }
}
