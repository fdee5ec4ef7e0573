//! `nightjar ctl trace` and `explain`: show live events, and diagnose a client or topic.

use super::AdminSession;
use super::client::UNREACHABLE;
use super::table::cell;
use crate::cli::Failure;
use clap::{ArgGroup, Args};
use nightjar_telemetry::percent_encode;
use serde_json::Value;
use std::time::Duration;

/// The events to show.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).multiple(true))]
pub(super) struct Trace {
    /// Trace the client with this identifier
    #[arg(long, group = "selection")]
    client: Option<String>,
    /// Trace topics that match this filter
    #[arg(long, group = "selection", value_name = "FILTER")]
    topic: Option<String>,
    /// Trace clients that connect from this address
    #[arg(long, group = "selection")]
    address: Option<String>,
    /// Stop after this duration, such as 30s, 10m or 2h [default: 24h]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    span: Option<Duration>,
    /// Trace all nodes, even with --json; fail if a node does not respond
    #[arg(long)]
    all: bool,
}

pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let expected = || "expected a duration such as 30s, 10m or 2h".to_owned();
    let unit = text.chars().last().ok_or_else(expected)?;
    let factor = match unit {
        's' => 1,
        'm' => 60,
        'h' => 3_600,
        'd' => 86_400,
        _ => return Err(expected()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| expected())?;
    number.checked_mul(factor).filter(|seconds| *seconds > 0).map(Duration::from_secs).ok_or_else(expected)
}

/// Prints events as they happen.
pub(super) fn trace(session: &AdminSession, trace: &Trace) -> Result<(), Failure> {
    let mut path = format!("/api/v1/trace?seconds={}", trace.span.unwrap_or(Duration::from_secs(86_400)).as_secs());
    for (name, value) in [("client", &trace.client), ("topic", &trace.topic), ("address", &trace.address)] {
        if let Some(value) = value {
            path += &format!("&{name}={}", percent_encode(value));
        }
    }
    let has_named_node = session.client.node.is_some();
    let cluster = if has_named_node { None } else { session.cluster_status() };
    let mut queried_node = cluster.map(|status| cell(&status["name"]));
    if let Some(name) = queried_node.take_if(|_| session.json && !trace.all) {
        eprintln!("note: tracing on node {name} only; use --all for all nodes");
    } else if queried_node.is_some() {
        path += "&nodes=all";
    }
    let mut is_complete = true;
    session.client.read_lines(&path, |line| {
        let event: Value = serde_json::from_str(line).unwrap_or_default();
        // An older release ignores `nodes=all`. Its first line then has no `node`.
        if let Some(name) = queried_node.take().filter(|_| event["node"].is_null()) {
            eprintln!("warning: node {name} runs an older release and traces only its own clients");
            is_complete = false;
        }
        is_complete &= event["event"] != "not_tracing";
        if session.json { crate::cli::print(&format!("{line}\n")) } else { print_event(&event) }
    })?;
    if !is_complete && (trace.all || has_named_node) {
        return Err(Failure::Answered { code: UNREACHABLE, text: "the trace is incomplete".into() });
    }
    Ok(())
}

fn print_event(event: &Value) -> Result<(), Failure> {
    let node = cell(&event["node"]);
    match event["event"].as_str() {
        Some("tracing") => eprintln!("note: tracing on node {node}"),
        Some("not_tracing") => eprintln!("warning: not tracing on node {node}, which {}", printable(&event["detail"])),
        Some(_) => return crate::cli::print(&format_event(event)),
        // An empty line keeps the connection alive.
        None => {}
    }
    Ok(())
}

fn format_event(event: &Value) -> String {
    let at = event["at"].as_u64().unwrap_or(0);
    let day = at / 1000 % 86_400;
    let mut line = format!("{:02}:{:02}:{:02}.{:03}", day / 3600, day / 60 % 60, day % 60, at % 1000);
    line += &format!(" {:<12}", event["event"].as_str().unwrap_or_default());
    for key in
        ["node", "client", "address", "packet", "topic", "qos", "packet_id", "bytes", "receivers", "detail", "missed"]
    {
        if !event[key].is_null() {
            line += &format!(" {key}={}", cell(&event[key]));
        }
    }
    line + "\n"
}

/// Formats the delivery checks between a topic and a client.
pub(super) fn format_explanation(response: &Value) -> String {
    let verdict = if response["receives"] == true { "yes" } else { "no" };
    let mut text = format!("{verdict}: {}\n", cell(&response["summary"]));
    for step in response["steps"].as_array().into_iter().flatten() {
        let mark = match step["ok"].as_bool() {
            Some(true) => "ok",
            Some(false) => "NO",
            None => "--",
        };
        text += &format!("  {mark}  {:<14} {}\n", cell(&step["what"]), cell(&step["detail"]));
    }
    for drop in response["drops"].as_array().into_iter().flatten() {
        text += &format!(
            "  dropped {} on {} at {}: {}\n",
            cell(&drop["count"]),
            cell(&drop["topic"]),
            cell(&drop["at"]),
            cell(&drop["reason"])
        );
    }
    text
}

/// Shows the verdict for each subject, followed by its findings.
pub(super) fn format_answers(response: &Value) -> String {
    let mut text = String::new();
    for subject in response["answers"].as_array().into_iter().flatten() {
        let state = match (subject["connected"].as_bool(), subject["node"].as_str()) {
            (Some(true), Some(node)) => format!(", connected to {node}"),
            (Some(true), None) => ", connected".to_owned(),
            (Some(false), _) => ", not connected".to_owned(),
            (None, _) => String::new(),
        };
        // Earlier releases send no summary.
        let verdict = subject.get("summary").map(|summary| format!(": {}", printable(summary))).unwrap_or_default();
        text += &format!("{} {}{state}{verdict}\n", cell(&subject["kind"]), cell(&subject["name"]));
        for sentence in subject["sentences"].as_array().into_iter().flatten() {
            let mark = match sentence["ok"].as_bool() {
                Some(true) => "ok",
                Some(false) => "NO",
                None => "--",
            };
            let statement = printable(&sentence["text"]);
            let at = sentence["at"].as_str().filter(|at| !statement.contains(at));
            let at = at.map(|at| format!("{at}  ")).unwrap_or_default();
            let node = sentence["node"]
                .as_str()
                .filter(|_| sentence["at"].is_string())
                .map(|node| format!("{node}: "))
                .unwrap_or_default();
            text += &format!("  {mark}  {at}{node}{statement}\n");
        }
    }
    for node in response["missing"].as_array().into_iter().flatten() {
        text += &format!("incomplete result: node {} {}\n", cell(&node["node"]), cell(&node["why"]));
    }
    text
}

/// Removes control characters from a text in which the broker has already escaped the names.
pub(super) fn printable(text: &Value) -> String {
    text.as_str().unwrap_or_default().chars().filter(|character| !character.is_control()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("10m"), Ok(Duration::from_secs(600)));
        for wrong in ["", "10", "s", "0s", "-1s", "1y"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_event_is_one_line() {
        let line = format_event(&json!({"at": 3_723_004, "event": "sent", "client": "a\nb", "qos": 1}));
        assert!(line.starts_with("01:02:03.004 sent") && line.lines().count() == 1, "{line}");
    }
}
