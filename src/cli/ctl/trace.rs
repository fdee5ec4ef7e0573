//! `nightjar ctl trace`: streams live events.

use super::AdminSession;
use super::client::EXIT_UNREACHABLE;
use super::duration::parse_duration;
use super::table::{cell, strip_control_characters};
use crate::cli::{Failure, print_while_open};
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
    #[arg(long = "all-nodes", alias = "all")]
    all: bool,
}

/// Prints events as they happen.
pub(super) fn print_trace_events(session: &AdminSession, trace: &Trace) -> Result<(), Failure> {
    let mut path = format!("/api/v1/trace?seconds={}", trace.span.unwrap_or(Duration::from_secs(86_400)).as_secs());
    for (name, value) in [("client", &trace.client), ("topic", &trace.topic), ("address", &trace.address)] {
        if let Some(value) = value {
            path += &format!("&{name}={}", percent_encode(value));
        }
    }
    let has_named_node = session.client.node.is_some();
    let cluster = if has_named_node { None } else { session.cluster_status() };
    if let Some(status) = cluster.as_ref().filter(|_| session.json && !trace.all) {
        eprintln!("note: tracing on node {} only; use --all-nodes for all nodes", cell(&status["name"]));
    } else if cluster.is_some() {
        path += "&nodes=all";
    }
    let mut is_complete = true;
    session.client.read_lines(&path, None, |line| {
        let event: Value = serde_json::from_str(line).unwrap_or_default();
        is_complete &= event["event"] != "not_tracing";
        if session.json { print_while_open(&format!("{line}\n")) } else { print_event(&event) }
    })?;
    if !is_complete && (trace.all || has_named_node) {
        return Err(Failure::Answered { code: EXIT_UNREACHABLE, text: "the trace is incomplete".into() });
    }
    Ok(())
}

fn print_event(event: &Value) -> Result<bool, Failure> {
    let node = cell(&event["node"]);
    match event["event"].as_str() {
        Some("tracing") => eprintln!("note: tracing on node {node}"),
        Some("not_tracing") => {
            eprintln!("warning: not tracing on node {node}, which {}", strip_control_characters(&event["detail"]))
        }
        Some(_) => return print_while_open(&format_event(event)),
        // An empty line keeps the connection alive.
        None => {}
    }
    Ok(true)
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_event_is_one_line() {
        let line = format_event(&json!({"at": 3_723_004, "event": "sent", "client": "a\nb", "qos": 1}));
        assert!(line.starts_with("01:02:03.004 sent") && line.lines().count() == 1, "{line}");
    }
}
