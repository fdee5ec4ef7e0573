//! `nightjar ctl status`, `alerts`, `counts` and `nodes`: the health of the whole cluster.

use super::table::strip_control_characters;
use super::upgrade::pending_upgrade_line;
use super::{AdminSession, report_missing_nodes, table};
use crate::cli::Failure;
use hyper::Method;
use serde_json::Value;

/// The number of alerts that `status` shows without `--figures`, so that its output has at most ten lines.
const MAX_STATUS_ALERTS: usize = 8;

const NODE_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("UP", "/up"),
    ("STAGE", "/stage"),
    ("VERSION", "/figures/version"),
    ("CPU CORES", "/figures/processors"),
    ("MSG/S IN", "/figures/messages_in"),
    ("MSG/S OUT", "/figures/messages_out"),
    ("CLIENTS", "/figures/clients"),
    ("BRIDGES", "/figures/bridges"),
    ("ERROR", "/why"),
];

impl AdminSession {
    pub(super) fn show_status(&self, figures: bool) -> Result<(), Failure> {
        if self.json {
            return self.fetch_and_print("/api/v1/status");
        }
        let attention = self.client.call(Method::GET, "/api/v1/alerts", None)?;
        let upgrade = pending_upgrade_line(&self.upgrade_status()?).unwrap_or_default();
        let max_alerts = if figures { usize::MAX } else { MAX_STATUS_ALERTS - upgrade.lines().count() };
        super::super::print(&(format_alerts(&attention, max_alerts) + &upgrade))?;
        if figures {
            super::super::print("\n")?;
            self.fetch_and_print("/api/v1/status")?;
        }
        Ok(())
    }

    pub(super) fn show_alerts(&self) -> Result<(), Failure> {
        let attention = self.client.call(Method::GET, "/api/v1/alerts", None)?;
        self.print(&attention, |attention| format_alerts(attention, usize::MAX))
    }

    pub(super) fn show_alert_history(&self) -> Result<(), Failure> {
        let columns = [
            ("BEGAN", "/began_at"),
            ("CLEARED", "/cleared_at"),
            ("SEVERITY", "/alert/severity"),
            ("KIND", "/alert/kind"),
            ("NODE", "/alert/node"),
            ("ALERT", "/alert/text"),
        ];
        self.fetch_and_print_list("/api/v1/alerts/history", &columns)
    }

    pub(super) fn show_counts(&self) -> Result<(), Failure> {
        let counts = self.client.call(Method::GET, "/api/v1/counts", None)?;
        let columns = [
            ("CLIENTS", "/clients"),
            ("SESSIONS", "/sessions"),
            ("SUBSCRIPTIONS", "/subscriptions"),
            ("RETAINED", "/retained"),
            ("QUEUED", "/queued"),
        ];
        self.print(&counts, |counts| table::table(&columns, std::slice::from_ref(counts)))?;
        report_missing_nodes(&counts, false)
    }

    pub(super) fn list_nodes(&self) -> Result<(), Failure> {
        let response = self.fetch_all_pages("/api/v1/nodes")?;
        self.print(&response["items"], format_nodes)?;
        report_missing_nodes(&response, false)
    }
}

/// The table of nodes, with rounded rates.
fn format_nodes(nodes: &Value) -> String {
    let mut nodes = nodes.as_array().cloned().unwrap_or_default();
    for node in &mut nodes {
        for (key, decimals) in [("processors", 2_usize), ("messages_in", 1), ("messages_out", 1)] {
            if let Some(number) = node["figures"][key].as_f64() {
                node["figures"][key] = format!("{number:.decimals$}").into();
            }
        }
    }
    let role = super::cluster::add_role_column(&mut nodes);
    table::table(&[NODE_COLUMNS, role.as_slice()].concat(), &nodes)
}

/// Formats the headline, and one line for each of the first `max_alerts` alerts.
fn format_alerts(attention: &Value, max_alerts: usize) -> String {
    let alerts = attention["alerts"].as_array().map_or(&[][..], Vec::as_slice);
    let (nodes, missing) =
        (attention["nodes"].as_u64().unwrap_or(1), attention["missing"].as_array().map_or(0, Vec::len));
    if alerts.is_empty() {
        return format!("{}\n", strip_control_characters(&attention["headline"]));
    }
    let responded =
        if nodes > 1 { format!("; {} of {nodes} nodes responded", nodes - missing as u64) } else { String::new() };
    let mut text = match alerts.len() {
        1 => format!("1 alert needs attention{responded}\n"),
        count => format!("{count} alerts need attention{responded}\n"),
    };
    for alert in alerts.iter().take(max_alerts) {
        let severity = if alert["severity"] == "critical" { "CRITICAL" } else { "warning " };
        let node = alert["node"].as_str().map(|node| format!("{node}: ")).unwrap_or_default();
        text += &format!(
            "{severity}  {node}{} {}",
            strip_control_characters(&alert["text"]),
            strip_control_characters(&alert["next"])
        );
        if alert["command"].is_string() {
            text += &format!(" [{}]", strip_control_characters(&alert["command"]));
        }
        text.push('\n');
    }
    if alerts.len() > max_alerts {
        text += &format!("and {} more: nightjar ctl alerts\n", alerts.len() - max_alerts);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn node_rates_are_rounded() {
        let figures = json!({"processors": 0.056_377_422, "messages_in": 2.345_678, "messages_out": 0});
        let text = format_nodes(&json!([{"name": "n1", "figures": figures}, {"name": "n2", "figures": null}]));
        let row: Vec<&str> = text.lines().nth(1).expect("a row").split_whitespace().collect();
        assert_eq!(row[4..7], ["0.06", "2.3", "0.0"], "{text}");
    }

    #[test]
    fn status_output_has_at_most_ten_lines() {
        let healthy = json!({"headline": "All is well.", "alerts": [], "nodes": 1, "missing": []});
        assert_eq!(format_alerts(&healthy, MAX_STATUS_ALERTS), "All is well.\n");
        let alert = json!({"severity": "critical", "node": "n1", "text": "The disk\nis full.", "next": "Free some.", "command": "df"});
        let many =
            json!({"alerts": vec![alert; 20], "nodes": 3, "missing": [{"node": "n3", "why": "does not answer"}]});
        let text = format_alerts(&many, MAX_STATUS_ALERTS);
        assert_eq!(text.lines().count(), 10, "{text}");
        assert!(text.starts_with(
            "20 alerts need attention; 2 of 3 nodes responded\nCRITICAL  n1: The diskis full. Free some. [df]\n"
        ));
        assert!(text.ends_with("and 12 more: nightjar ctl alerts\n"));
    }
}
