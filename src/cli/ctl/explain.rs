//! `nightjar ctl explain`: diagnoses a client, user, address or topic.

use super::table::{cell, strip_control_characters};
use super::{AdminSession, path_with_query};
use crate::cli::Failure;
use hyper::Method;
use serde_json::Value;

impl AdminSession {
    pub(super) fn explain(&self, about: String, topic: Option<String>) -> Result<(), Failure> {
        let get =
            |parameters: &[_]| self.client.call(Method::GET, &path_with_query("/api/v1/explain", parameters), None);
        match topic {
            Some(topic) => {
                self.print(&get(&[("client", Some(about)), ("topic", Some(topic))])?, format_delivery_checks)
            }
            None => self.print(&get(&[("about", Some(about))])?, format_diagnoses),
        }
    }
}

/// Formats the delivery checks between a topic and a client.
fn format_delivery_checks(response: &Value) -> String {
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

/// Identifies an event, whichever subject's words describe it.
fn event_key(sentence: &Value) -> [&Value; 3] {
    ["about", "at", "node"].map(|field| &sentence[field])
}

/// Formats the verdict for each diagnosed client, user, address or topic, followed by its findings.
fn format_diagnoses(response: &Value) -> String {
    let (mut text, mut printed) = (String::new(), Vec::new());
    for subject in response["answers"].as_array().into_iter().flatten() {
        let state = match (subject["connected"].as_bool(), subject["node"].as_str()) {
            (Some(true), Some(node)) => format!(", connected to {node}"),
            (Some(true), None) => ", connected".to_owned(),
            (Some(false), _) => ", not connected".to_owned(),
            (None, _) => String::new(),
        };
        let verdict = subject.get("summary").map(strip_control_characters);
        let sentences = subject["sentences"].as_array().map_or(&[][..], Vec::as_slice);
        // A client and its user often have one name, and the user's events are then those of the client.
        let events: Vec<_> = sentences.iter().filter(|sentence| sentence["at"].is_string()).map(event_key).collect();
        let is_new = |sentence: &&Value| !printed.contains(&event_key(sentence));
        let is_repeated =
            |text: &String| sentences.iter().any(|it| !is_new(&it) && strip_control_characters(&it["text"]) == *text);
        let verdict = verdict
            .map(|text| format!(": {}", if is_repeated(&text) { "See above." } else { &text }))
            .unwrap_or_default();
        text += &format!("{} {}{state}{verdict}\n", cell(&subject["kind"]), cell(&subject["name"]));
        for sentence in sentences.iter().filter(is_new) {
            let mark = match sentence["ok"].as_bool() {
                Some(true) => "ok",
                Some(false) => "NO",
                None => "--",
            };
            let statement = strip_control_characters(&sentence["text"]);
            let at = sentence["at"].as_str().filter(|at| !statement.contains(at));
            let at = at.map(|at| format!("{at}  ")).unwrap_or_default();
            let node = sentence["node"]
                .as_str()
                .filter(|_| sentence["at"].is_string())
                .map(|node| format!("{node}: "))
                .unwrap_or_default();
            text += &format!("  {mark}  {at}{node}{statement}\n");
        }
        printed.extend(events);
    }
    for node in response["missing"].as_array().into_iter().flatten() {
        text += &format!("incomplete result: node {} {}\n", cell(&node["node"]), cell(&node["why"]));
    }
    text
}
