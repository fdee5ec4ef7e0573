//! `nightjar ctl topics`: live traffic by topic level.

use super::{AdminSession, report_missing_nodes, table};
use crate::cli::Failure;
use hyper::Method;
use nightjar_mqtt::topic;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::time::Duration;

/// The sampling period. The broker collects topic statistics only while they are being requested.
const SAMPLE_PERIOD: Duration = Duration::from_secs(3);

impl AdminSession {
    pub(super) fn show_topics(&self, under: Option<String>) -> Result<(), Failure> {
        if let Some(filter) = under.as_deref().filter(|under| topic::has_wildcard(under)) {
            topic::validate_filter(filter)
                .map_err(|error| Failure::Input(format!("invalid topic filter: {error}").into()))?;
        }
        let under = under.map(|under| format!("&under={}", percent_encode(&under))).unwrap_or_default();
        let path = format!("/api/v1/topics?limit=1000{under}");
        self.client.call(Method::GET, &path, None)?;
        std::thread::sleep(SAMPLE_PERIOD);
        let response = self.fetch_all_pages(&path)?;
        self.print(&response, format_topic_levels)?;
        if response["too_many"] == true {
            eprintln!("too many active topics to track: the least recently active topics are omitted");
        }
        report_missing_nodes(&response, true)
    }
}

fn format_topic_levels(response: &Value) -> String {
    let rate = |level: &Value| {
        let (messages, millis) = (level["messages"].as_f64().unwrap_or(0.0), level["since_ms"].as_f64().unwrap_or(0.0));
        // A rate is known only if some topic has had more than one message.
        let is_known = level["topics"].as_f64().is_some_and(|topics| messages > topics);
        is_known.then(|| format!("{:.1}/s", messages / (millis / 1_000.0).max(SAMPLE_PERIOD.as_secs_f64())))
    };
    let levels = response["items"].as_array().into_iter().flatten();
    let rows: Vec<Value> = levels
        .map(|level| {
            let mut row = level.clone();
            row["rate"] = json!(rate(level));
            if level["message"]["client_id"] == "" {
                row["message"]["client_id"] =
                    json!(if level["message"]["is_will"] == true { "(last will)" } else { "(API)" });
            }
            row
        })
        .collect();
    if rows.is_empty() {
        return format!("no matching messages were published during the {}-second sample\n", SAMPLE_PERIOD.as_secs());
    }
    table::table(
        &[
            ("TOPIC", "/topic"),
            ("TOPICS", "/topics"),
            ("RATE", "/rate"),
            ("LAST MESSAGE", "/last_at"),
            ("PUBLISHER", "/message/client_id"),
            ("SUBSCRIBERS", "/message/receivers"),
            ("PAYLOAD", "/message/payload_preview"),
        ],
        &rows,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_needs_a_second_message_and_covers_the_whole_sample() {
        let level = |topic, messages| json!({"topic": topic, "topics": 1, "messages": messages, "since_ms": 200});
        let text = format_topic_levels(&json!({"items": [level("slow", 1), level("burst", 6)]}));
        let rates: Vec<_> = text.lines().skip(1).filter_map(|row| row.split_whitespace().nth(2)).collect();
        assert_eq!(rates, ["-", "2.0/s"], "{text}");
    }
}
