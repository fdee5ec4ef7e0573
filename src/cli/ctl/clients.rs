//! `nightjar ctl clients`: connected, silent and disconnected clients.

use super::duration::parse_duration;
use super::{AdminSession, path_with_query, report_missing_nodes, table};
use crate::cli::Failure;
use clap::{Args, Subcommand};
use serde_json::Value;
use std::time::Duration;

const CONNECTED_COLUMNS: &[(&str, &str)] = &[
    ("CLIENT", "/client_id"),
    ("USER", "/user"),
    ("ADDRESS", "/address"),
    ("TRANSPORT", "/transport"),
    ("MQTT", "/version"),
    ("CONNECTED AT", "/connected_at"),
    ("SUBSCRIPTIONS", "/subscriptions"),
    ("QUEUED", "/queued"),
    ("IN FLIGHT", "/inflight"),
    ("LAST MESSAGE", "/last_message_at"),
    ("RATE", "/message_rate"),
    ("NODE", "/node"),
];

const EXPIRING_COLUMNS: &[(&str, &str)] = &[
    ("CLIENT", "/client_id"),
    ("USER", "/user"),
    ("ADDRESS", "/address"),
    ("CERTIFICATE EXPIRES", "/certificate_expires"),
];

const DISCONNECTED_COLUMNS: &[(&str, &str)] = &[
    ("CLIENT", "/client_id"),
    ("USER", "/user"),
    ("ADDRESS", "/address"),
    ("DISCONNECTED AT", "/disconnected_at"),
    ("LAST MESSAGE", "/last_message_at"),
    ("PERSISTENT", "/persistent"),
    ("REASON", "/reason"),
];

#[derive(Debug, Subcommand)]
pub(super) enum Clients {
    /// List connected clients (the default command)
    List(List),
    /// List the clients that have disconnected and not returned, most recent first
    Disconnected {
        /// Show only clients that disconnected within this duration, such as 10m or 2h
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        within: Option<Duration>,
        /// Show only clients whose identifier, user name or address contains each of these words
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
    },
    /// Show a client's details
    Show {
        /// The client identifier
        client: String,
    },
    /// Disconnect a client (MQTT 5 reason code 0x98); a persistent session is kept
    Kick {
        /// The client identifier
        client: String,
    },
}

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct List {
    /// Show only clients with this user name
    #[arg(long)]
    user: Option<String>,
    /// Show only clients that connected from this address
    #[arg(long)]
    address: Option<String>,
    /// Show only clients on this listener
    #[arg(long)]
    listener: Option<String>,
    /// Show only clients whose identifier contains this text
    #[arg(long = "match", value_name = "TEXT")]
    part: Option<String>,
    /// Show only clients whose identifier, user name or address contains each of these words
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Show only clients that have not published for longer than this duration, such as 90s or 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    silent: Option<Duration>,
    /// Show only clients whose certificate expires within this duration, the most urgent first
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, num_args = 0..=1, default_missing_value = "90d")]
    expiring: Option<Duration>,
    /// Sort by the time of the last message (oldest first), or by message rate (highest first)
    #[arg(long, value_name = "ORDER", value_parser = ["last-message", "rate"])]
    sort: Option<String>,
    /// Query all nodes, even with --json; fail if a node does not respond
    #[arg(long = "all-nodes", alias = "all")]
    all: bool,
}

fn seconds_parameter(duration: Option<Duration>) -> Option<String> {
    duration.map(|duration| duration.as_secs().to_string())
}

impl AdminSession {
    pub(super) fn run_clients_command(&self, command: Clients) -> Result<(), Failure> {
        let path = |client: &str| super::item_path("clients", client, "");
        match command {
            Clients::List(list) => self.list_connected_clients(list),
            Clients::Disconnected { within, search } => {
                let parameters = [("within_seconds", seconds_parameter(within)), ("search", search)];
                let response = self.fetch_all_pages(&path_with_query("/api/v1/disconnected-clients", &parameters))?;
                self.print(&response["items"], |items| table::table_with_nodes(DISCONNECTED_COLUMNS, items))?;
                report_missing_nodes(&response, false)
            }
            Clients::Show { client } => self.fetch_and_print(&path(&client)),
            Clients::Kick { client } => self.delete_and_print(&path(&client), "disconnected"),
        }
    }

    fn list_connected_clients(&self, list: List) -> Result<(), Failure> {
        let List { user, address, listener, part, search, silent, expiring, sort, all } = list;
        // Search all nodes, so that a script that looks for a device also finds it on another node.
        let is_search = search.is_some() || silent.is_some() || expiring.is_some() || sort.is_some();
        let parameters = [
            ("user", user),
            ("address", address),
            ("listener", listener),
            ("match", part),
            ("search", search),
            ("silent_seconds", seconds_parameter(silent)),
            ("expiring_seconds", seconds_parameter(expiring)),
            self.nodes_parameter(all || is_search),
        ];
        let mut response = self.fetch_all_pages(&path_with_query("/api/v1/clients", &parameters))?;
        if let Some(clients) = response["items"].as_array_mut().filter(|_| expiring.is_some()) {
            clients.sort_by_cached_key(|client| client["certificate_expires"].to_string());
        }
        if let Some((order, clients)) = sort.zip(response["items"].as_array_mut()) {
            sort_clients(clients, &order);
        }
        self.print(&response["items"], |items| match expiring {
            Some(_) => table::table_with_nodes(EXPIRING_COLUMNS, items),
            None => format_clients(items),
        })?;
        report_missing_nodes(&response, all)
    }
}

/// Sorts the clients locally. With sorting in the broker, a busy client would move from page to page, and the list
/// might never end.
fn sort_clients(clients: &mut [Value], order: &str) {
    let rate = |client: &Value| client["message_rate"].as_f64().unwrap_or_default();
    if order == "rate" {
        clients.sort_by(|one, other| rate(other).total_cmp(&rate(one)));
    } else {
        clients.sort_by_cached_key(|client| {
            let last = client["last_message_at"].as_str().map(str::to_owned);
            (last.is_none(), last)
        });
    }
}

fn format_clients(clients: &Value) -> String {
    let mut rows = clients.as_array().cloned().unwrap_or_default();
    for row in &mut rows {
        row["message_rate"] = row["message_rate"].as_f64().map(format_rate).into();
    }
    table::table(CONNECTED_COLUMNS, &rows)
}

/// Formats a rate per second, minute or hour, choosing the shortest unit that has about one message or more.
fn format_rate(per_second: f64) -> String {
    let units = [(1.0, "s"), (60.0, "min"), (3_600.0, "h")];
    let (seconds, unit) = units.into_iter().find(|(seconds, _)| per_second * seconds >= 0.95).unwrap_or(units[2]);
    if per_second > 0.0 { format!("{:.1}/{unit}", per_second * seconds) } else { "0".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn clients_without_messages_sort_last() {
        let client = |id, last: Option<&str>, rate| json!({"id": id, "last_message_at": last, "message_rate": rate});
        let mut clients =
            [client(1, None, 0.0), client(2, Some("2026-12-02"), 5.0), client(3, Some("2026-12-01"), 0.5)];
        for (order, expected) in [("last-message", [3, 2, 1]), ("rate", [2, 3, 1])] {
            sort_clients(&mut clients, order);
            assert_eq!(clients.each_ref().map(|client| &client["id"]), expected.map(Value::from).each_ref());
        }
    }

    #[test]
    fn slow_rates_are_not_rounded_to_zero() {
        let rates = [0.0, 0.000_139, 0.001_667, 0.333_333, 0.99, 250.0].map(format_rate);
        assert_eq!(rates, ["0", "0.5/h", "6.0/h", "20.0/min", "1.0/s", "250.0/s"]);
    }
}
