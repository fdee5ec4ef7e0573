//! `nightjar ctl reload` and `nightjar ctl config diff`.

use super::{AdminSession, report_missing_nodes, table};
use crate::cli::Failure;
use crate::node::build::is_among;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(super) struct Reload {
    /// Reload all nodes even with --json, and fail unless every node succeeds
    #[arg(long = "all-nodes", alias = "all")]
    pub(super) all: bool,
    /// Reload only one node
    #[arg(long, conflicts_with = "all")]
    pub(super) local: bool,
    /// Show what would change, and which clients and backlogs would be affected
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Config {
    /// Show how the nodes differ from each other and from their files
    Diff,
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn join_cells(list: &Value) -> String {
    array_items(list).map(table::cell).collect::<Vec<_>>().join(" ")
}

/// Formats a text from the broker as one line, because client IDs and topics in it may contain control characters.
fn format_as_one_line(text: &Value) -> String {
    text.as_str().unwrap_or_default().replace(char::is_control, " ")
}

impl AdminSession {
    /// Warns if the broker does not read the config file `path`. The option `--config` only locates the broker.
    pub(super) fn warn_if_unused(&self, path: &Path) {
        let mut response = self.client.call(Method::GET, "/api/v1/config", None).unwrap_or_default();
        // The command itself reports an unreachable broker.
        let Ok(files) = serde_json::from_value::<Vec<PathBuf>>(response["files"].take()) else { return };
        if !is_among(path, &files) {
            let used = files.first().map_or("no configuration file".to_owned(), |file| file.display().to_string());
            let path = path.display();
            eprintln!(
                "warning: the broker does not use {path}, but {used}: restart it with --config {path} to apply that file"
            );
        }
    }

    pub(super) fn reload(&self, options: &Reload) -> Result<(), Failure> {
        if options.dry_run {
            return self.preview_reload(options);
        }
        let path = if options.local { "/api/v1/reload" } else { "/api/v1/reload?nodes=all" };
        let response = self.client.call(Method::POST, path, None)?;
        self.print(&response, |response| describe_reload(response, !options.local))?;
        if options.all && array_items(&response["others"]).any(|node| node["reloaded"] == false) {
            return Err(Failure::Other("some nodes did not reload their configuration".into()));
        }
        Ok(())
    }

    fn preview_reload(&self, options: &Reload) -> Result<(), Failure> {
        let response =
            self.client.call(Method::POST, &format!("/api/v1/reload/preview?local={}", options.local), None)?;
        self.print(&response, |response| {
            BTreeSet::from_iter(array_items(&response["nodes"]).map(describe_reload_preview)).into_iter().collect()
        })?;
        report_missing_nodes(&response, options.all || response["nodes"][0].is_null())?;
        if array_items(&response["nodes"]).any(|node| !node["errors"][0].is_null()) {
            return Err(Failure::Input("the reload would fail".into()));
        }
        Ok(())
    }

    pub(super) fn show_config_diff(&self) -> Result<(), Failure> {
        let response = self.client.call(Method::GET, "/api/v1/config/diff", None)?;
        self.print(&response, describe_config_diff)?;
        report_missing_nodes(&response, false)
    }
}

pub(super) fn warning_line(warning: &str) -> String {
    format!("warning: {}\n", warning.replace(char::is_control, " "))
}

fn describe_reload(response: &Value, all: bool) -> String {
    let list = |key: &str| join_cells(&response[key]);
    let (applied, restart) = (list("applied"), list("needs_restart"));
    let mut text = if applied.is_empty() { "reloaded\n".to_owned() } else { format!("reloaded: {applied}\n") };
    if !restart.is_empty() {
        text += &format!("takes effect after a restart: {restart}\n");
    }
    let fixed = list("fixed");
    if !fixed.is_empty() {
        text += &format!(
            "ignored, because these settings cannot change after the data directory or cluster is created: {fixed}\n"
        );
    }
    text.extend(response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str).map(warning_line));
    let others: Vec<&Value> = response["others"].as_array().into_iter().flatten().collect();
    let name = |node: &Value| node["node"].as_str().unwrap_or_default().to_owned();
    if !all && !others.is_empty() {
        let names = others.into_iter().map(name).collect::<Vec<_>>().join(" ");
        return text + &format!("other nodes were not reloaded: {names} (use nightjar ctl reload --all)\n");
    }
    for other in others {
        text += &match other["why"].as_str() {
            None => format!("node {}: reloaded\n", name(other)),
            Some(why) => format!("node {}: not reloaded: {why}\n", name(other)),
        };
    }
    text
}

fn describe_reload_preview(node: &Value) -> String {
    let mut lines: Vec<String> =
        array_items(&node["errors"]).map(|error| format!("error: {}", format_as_one_line(error))).collect();
    for (key, label) in
        [("applied", "would change"), ("needs_restart", "needs a restart"), ("fixed", "cannot be changed")]
    {
        lines.extend(
            Some(join_cells(&node[key])).filter(|keys| !keys.is_empty()).map(|keys| format!("{label}: {keys}")),
        );
    }
    let protections = node["protections"].as_object().into_iter().flatten();
    lines.extend(protections.map(|(key, what)| format!("would turn off {} ({key})", format_as_one_line(what))));
    for (key, label) in [("clients", "clients that would lose access"), ("backlogs", "affected backlogs")] {
        let Some(examples) = node[key]["examples"].as_object().filter(|examples| !examples.is_empty()) else {
            continue;
        };
        lines.push(format!("{label}: {}", node[key]["count"]));
        lines.extend(
            examples.iter().map(|(name, effect)| format!("  {} {}", name.escape_debug(), format_as_one_line(effect))),
        );
    }
    if lines.is_empty() {
        lines.push("nothing would change".to_owned());
    }
    lines.extend(array_items(&node["warnings"]).map(|warning| format!("warning: {}", format_as_one_line(warning))));
    match &node["node"] {
        Value::Null => lines.join("\n") + "\n",
        name => format!("node {}:\n  {}\n", table::cell(name), lines.join("\n  ")),
    }
}

fn describe_config_diff(response: &Value) -> String {
    let mut lines = Vec::new();
    for difference in array_items(&response["differences"]) {
        let note = if difference["deliberate"] == true { " (listed in cluster.may_differ)" } else { "" };
        lines.push(format!("{}{note}", format_as_one_line(&difference["setting"])));
        for (index, variant) in array_items(&difference["values"]).enumerate() {
            let looks_alike =
                array_items(&difference["values"]).take(index).any(|other| other["value"] == variant["value"]);
            let value =
                if variant["value"].is_null() { "not set".to_owned() } else { format_as_one_line(&variant["value"]) };
            let note = if looks_alike { " (different contents)" } else { "" };
            lines.push(format!("  {}: {value}{note}", join_cells(&variant["nodes"])));
        }
    }
    for node in array_items(&response["nodes"]) {
        let place = node["node"].as_str().map(|name| format!("node {name}: ")).unwrap_or_default();
        let problems = [("error", "the last reload failed"), ("not_applied", "edited, but not in effect")];
        let first = problems.into_iter().find(|(key, _)| node[key].is_string());
        lines.extend(first.map(|(key, label)| format!("{place}{label}: {}", format_as_one_line(&node[key]))));
    }
    if lines.is_empty() { "no differences\n".to_owned() } else { lines.join("\n") + "\n" }
}
