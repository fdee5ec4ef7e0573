//! `nightjar ctl bridge`: shows and changes bridges and sinks.

use super::client::EXIT_NOT_FOUND;
use super::dead_letters::bridge_destination;
use super::{AdminSession, table};
use crate::cli::Failure;
use crate::node::build::filter_warning;
use clap::Subcommand;
use hyper::Method;
use nightjar_admin::format_estimate;
use nightjar_config::{mask_http_paths, parse_argument};
use nightjar_platform::access::read_password_line;
use nightjar_telemetry::percent_encode;
use serde_json::{Map, Value, json};
use std::io::IsTerminal as _;

const BRIDGE_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("STATE", "/state"),
    ("SINCE", "/since"),
    ("ADDRESS", "/address"),
    ("QUEUED", "/queue/messages"),
    ("OLDEST (MS)", "/queue/oldest_ms"),
    ("IN FLIGHT", "/queue/under_way"),
    ("DROPPED", "/queue/dropped"),
];

/// Masks the paths of webhooks in a bridge or a list of bridges. The API shows them to administrators, whose programs
/// may need them, but text for people gets pasted into chats and bug reports.
fn with_masked_addresses(mut value: Value) -> Value {
    match &mut value {
        Value::String(address) => *address = mask_http_paths(address),
        Value::Array(items) => items.iter_mut().for_each(|item| *item = with_masked_addresses(item.take())),
        Value::Object(fields) => {
            let addresses = fields.iter_mut().filter(|(name, _)| name.starts_with("address"));
            addresses.for_each(|(_, field)| *field = with_masked_addresses(field.take()));
        }
        _ => {}
    }
    value
}

fn format_bridge_details(bridge: &Value) -> String {
    table::format_fields(&with_masked_addresses(bridge.clone()))
}

/// Formats a table of bridges. Long texts are printed below the table, so that it fits a terminal.
fn format_bridges(bridges: &Value) -> String {
    let mut text = table::table_with_nodes(BRIDGE_COLUMNS, &with_masked_addresses(bridges.clone()));
    for bridge in bridges.as_array().into_iter().flatten() {
        let error = &bridge["last_error"];
        let repeated_error = format!(": {}", error.as_str().unwrap_or_default());
        let waits_for: Value =
            bridge["queue"]["waits_for"].as_str().map(|what| what.trim_end_matches(&repeated_error)).into();
        for (label, value) in [
            ("waiting for", &waits_for),
            ("time remaining", &bridge["catch_up"]["remaining_seconds"].as_u64().map(format_estimate).into()),
            ("to go faster", &bridge["catch_up"]["advice"]),
            ("dropped by the remote", &bridge["remote_dropped"].as_u64().filter(|count| *count > 0).into()),
            ("discarded", &format_reasons(&bridge["account"]["discarded"])),
            ("became dead letters", &format_reasons(&bridge["account"]["dead"])),
            ("remote limitations", &bridge["limitations"]),
            // The error of a bridge that has recovered is only history, which `bridge show` has.
            (
                "last error",
                if bridge["state"] == "connected" && waits_for == Value::Null { &Value::Null } else { error },
            ),
        ] {
            let value = table::cell(value);
            if value != "-" {
                text += &format!("{}: {label}: {value}\n", table::cell(&bridge["name"]));
            }
        }
    }
    text
}

/// Formats message counts by reason.
fn format_reasons(counts: &Value) -> Value {
    let counts = counts.as_object().into_iter().flatten().map(|(reason, count)| format!("{count} ({reason})"));
    counts.collect::<Vec<_>>().join(", ").into()
}

#[derive(Debug, Subcommand)]
pub(super) enum Bridge {
    /// List bridges (the default command)
    List {
        /// Query all nodes, even with --json; fail if a node does not respond
        #[arg(long = "all-nodes", alias = "all")]
        all: bool,
    },
    /// Show a bridge's details
    Show {
        /// The bridge name
        name: String,
        /// Query the node that runs the bridge, even with --json
        #[arg(long = "all-nodes", alias = "all")]
        all: bool,
    },
    /// Add a bridge without editing the configuration file
    Add {
        /// The bridge name; use lowercase letters, digits, - and _
        name: String,
        /// The URL of the remote broker or sink; repeat it to add failover brokers, which are tried in order
        #[arg(long, value_name = "URL", required = true)]
        address: Vec<String>,
        /// The topics to forward: PATTERN [out|in|both [QOS [LOCAL [REMOTE]]]]; can be repeated
        #[arg(long, value_name = "LINE", required = true)]
        topic: Vec<String>,
        /// Additional settings, named as in the configuration file
        #[arg(value_name = "KEY=VALUE", value_parser = parse_setting)]
        settings: Vec<(String, Value)>,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Change a bridge's settings, overriding the configuration file
    Set {
        /// The bridge name
        name: String,
        /// The settings, named as in the configuration file; write lists as JSON or comma-separated values
        #[arg(value_name = "KEY=VALUE", required_unless_present = "stdin", value_parser = parse_setting)]
        settings: Vec<(String, Value)>,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Reset a bridge's settings to those in the configuration file; this also restores a removed bridge
    Reset {
        /// The bridge name
        name: String,
        /// The settings to reset [default: all settings]
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Disconnect a bridge and queue its outgoing messages
    Pause {
        /// The bridge name
        name: String,
    },
    /// Resume a paused or drained bridge
    Resume {
        /// The bridge name
        name: String,
    },
    /// Stop queueing new messages, forward the backlog and then disconnect
    Drain {
        /// The bridge name
        name: String,
    },
    /// Rename a bridge and keep its backlog
    Rename {
        /// The old name
        old: String,
        /// The new name
        new: String,
    },
    /// Remove a bridge. Its queued messages become dead letters
    #[command(alias = "delete")]
    Remove {
        /// The bridge name
        name: String,
        /// Remove the bridge even if it has queued messages
        #[arg(short, long)]
        yes: bool,
    },
    /// Check the connection and credentials, and show what a bridge would write for a message
    Test(super::bridge_test::Test),
    /// Show how a topic is mapped in each direction and which rule applies
    Map {
        /// The bridge name
        name: String,
        /// The topic
        topic: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Secrets {
    /// Read this secret from a line of standard input; add and set store it on all nodes; can be repeated
    #[arg(long, value_name = "KEY", value_parser = nightjar_config::Bridge::secret_names())]
    stdin: Vec<String>,
}

impl Secrets {
    /// Reads the requested secrets from standard input, and returns `settings` with those secrets added.
    pub(super) fn read_and_add_to(self, settings: Vec<(String, Value)>) -> Result<Map<String, Value>, Failure> {
        let mut all = Map::from_iter(settings);
        for key in self.stdin {
            let line = match std::io::stdin().is_terminal() {
                true => rpassword::prompt_password(format!("{key}: ")).map_err(|error| error.to_string()),
                false => read_password_line(std::io::stdin().lock()),
            };
            let secret =
                line.and_then(|line| if line.is_empty() { Err("the line is empty".to_owned()) } else { Ok(line) });
            let secret =
                secret.map_err(|why| Failure::Input(format!("cannot read {key} from standard input: {why}").into()))?;
            // Clear the corresponding `_file` setting, so that this secret replaces one that was read from a file.
            all.entry(format!("{key}_file")).or_insert_with(|| "none".into());
            all.insert(key, secret.into());
        }
        Ok(all)
    }
}

pub(super) fn parse_setting(text: &str) -> Result<(String, Value), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as keep_alive=30s")?;
    let key = key.trim();
    Ok((key.to_owned(), parse_argument(key, value)))
}

impl AdminSession {
    pub(super) fn run_bridge_command(&self, command: Bridge) -> Result<(), Failure> {
        match command {
            Bridge::List { all } => self.list_bridges(all),
            Bridge::Show { name, all } => self.show_bridge(&name, all),
            Bridge::Add { name, address, topic, settings, secrets } => {
                let mut all = secrets.read_and_add_to(settings)?;
                all.insert("address".to_owned(), address.into());
                all.insert("topics".to_owned(), topic.into());
                self.change_bridge(Method::PUT, &name, "", Some(&Value::Object(all)))
            }
            Bridge::Set { name, settings, secrets } => {
                self.change_bridge(Method::PATCH, &name, "", Some(&Value::Object(secrets.read_and_add_to(settings)?)))
            }
            Bridge::Reset { name, keys } if keys.is_empty() => {
                self.change_bridge(Method::DELETE, &name, "/settings", None)
            }
            // Reset all keys in one request, because some settings can only be reset together.
            Bridge::Reset { name, keys } => {
                let null_settings = Map::from_iter(keys.into_iter().map(|key| (key, Value::Null)));
                self.change_bridge(Method::PATCH, &name, "", Some(&Value::Object(null_settings)))
            }
            Bridge::Pause { name } => self.change_bridge(Method::POST, &name, "/pause", None),
            Bridge::Resume { name } => self.change_bridge(Method::POST, &name, "/resume", None),
            Bridge::Drain { name } => self.change_bridge(Method::POST, &name, "/drain", None),
            Bridge::Rename { old, new } => self.rename_bridge(&old, &new),
            Bridge::Remove { name, yes } => self.remove_bridge(&name, yes),
            Bridge::Test(test) => self.test_bridge(test),
            Bridge::Map { name, topic } => self.map_topic(&name, &topic),
        }
    }

    fn list_bridges(&self, all: bool) -> Result<(), Failure> {
        let bridges = self.fetch_node_items("/api/v1/bridges", all)?;
        self.print(&bridges, format_bridges)?;
        bridges.as_array().into_iter().flatten().for_each(|bridge| self.print_bridge_owner(bridge));
        self.report_unresponsive_nodes(all)
    }

    fn show_bridge(&self, name: &str, all: bool) -> Result<(), Failure> {
        let queries_owner = (all || !self.json) && self.client.node.is_none();
        if queries_owner && let Some(status) = self.fetch_bridge_from_owner(name) {
            return self.print(&self.add_bridge_details(status), format_bridge_details);
        }
        // Report unresponsive nodes, because one of them may be running the bridge.
        self.report_unresponsive_nodes(all)?;
        let status = self.call_bridge_endpoint(Method::GET, name, "", None)?;
        self.print(&status, format_bridge_details)?;
        self.print_bridge_owner(&status);
        Ok(())
    }

    /// Adds the detail fields to a bridge's `status`, by querying the node that reported it. Lists and the responses to
    /// changes omit those fields.
    fn add_bridge_details(&self, mut status: Value) -> Value {
        let path = bridge_path(status["name"].as_str().unwrap_or_default());
        if let (Ok(Value::Object(details)), Some(fields)) = (
            self.client.get_from_node(status["node"].as_str().or(self.client.node.as_deref()), &path),
            status.as_object_mut(),
        ) {
            fields.extend(details);
        }
        status
    }

    fn map_topic(&self, name: &str, topic: &str) -> Result<(), Failure> {
        let path = format!("{}/map?topic={}", bridge_path(name), percent_encode(topic));
        let response = match self.client.call(Method::GET, &path, None) {
            Err(unknown) if unknown.code() == EXIT_NOT_FOUND && self.client.node.is_none() => {
                self.client.get_from_node(self.fetch_bridge_from_owner(name).ok_or(unknown)?["node"].as_str(), &path)?
            }
            response => response?,
        };
        self.print(&response, format_mapping)
    }

    pub(super) fn call_bridge_endpoint(
        &self,
        method: Method,
        name: &str,
        suffix: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let response = self.client.call(method, &(bridge_path(name) + suffix), body);
        response.map_err(|failure| self.add_bridge_owner_to_error(name, failure))
    }

    fn change_bridge(&self, method: Method, name: &str, suffix: &str, body: Option<&Value>) -> Result<(), Failure> {
        let mut status = self.call_bridge_endpoint(method, name, suffix, body)?;
        let rules: Vec<_> =
            status["rules"].as_array().into_iter().flatten().filter_map(|rule| rule["line"].as_str()).collect();
        let filter = body.and_then(|settings| settings["filter"].as_str()).filter(|filter| *filter != "none");
        if let Some(warning) = filter.and_then(|filter| filter_warning(name, filter, &rules)) {
            eprintln!("warning: {warning}");
        }
        if body.is_some_and(|settings| ["topics", "queue_qos0"].iter().any(|key| settings.get(key).is_some()))
            && let Some(warning) = self.add_bridge_details(status.clone())["rule_warning"].as_str()
        {
            eprintln!("warning: {warning}");
        }
        if !self.json && status["state"] == "elsewhere" {
            status = self.wait_for_bridge_change(name, &status).unwrap_or(status);
        }
        // Show any warning from the node that runs the bridge, which has tested the new filter on the queued messages.
        if filter.is_some()
            && let Some(warning) = self.add_bridge_details(status.clone())["filter_warning"].as_str()
        {
            eprintln!("warning: {warning}");
        }
        self.print(&status, |status| format_bridges(&json!([status])))?;
        self.print_bridge_owner(&status);
        Ok(())
    }

    fn remove_bridge(&self, name: &str, yes: bool) -> Result<(), Failure> {
        let destination = bridge_destination(name);
        let status = || self.call_bridge_endpoint(Method::GET, name, "", None);
        let stored = self.queue_length(&destination);
        let queued = match stored {
            Some(queued) => queued,
            None => status()?["queue"]["messages"].as_u64().unwrap_or(0),
        };
        if queued > 0 && !yes {
            let bytes = status().ok().and_then(|status| status["queue"]["bytes"].as_u64()).unwrap_or(0);
            let fate = match stored.map(|_| self.limit_exceeded_by(bytes)) {
                None => "be lost".to_owned(),
                Some(None) => "be kept as dead letters".to_owned(),
                Some(Some(limit)) => format!("exceed {limit}, so the broker would evict dead letters"),
            };
            let text =
                format!("the backlog would {fate} (messages: {queued}): use `drain` to forward it first, or --yes");
            return Err(Failure::Answered { code: 1, text });
        }
        let delete = || self.call_bridge_endpoint(Method::DELETE, name, "", None);
        self.delete_with_backlog((&destination, "bridge_removed"), queued, "removed", delete)
    }

    /// Renames a bridge and moves its backlog. The old queue is removed last, so an interrupted command loses nothing
    /// and can be repeated.
    fn rename_bridge(&self, old: &str, new: &str) -> Result<(), Failure> {
        self.move_messages(&(bridge_path(old) + "/rename"), &vec![("to", Some(new.to_owned()))], "moved")?;
        self.call_bridge_endpoint(Method::DELETE, old, "", None).map(drop)
    }
}

fn bridge_path(name: &str) -> String {
    format!("/api/v1/bridges/{}", percent_encode(name))
}

/// Shows how a topic is mapped in both directions.
fn format_mapping(response: &Value) -> String {
    let mapping = |key: &str, label: &str, none: &str| match &response[key] {
        Value::Null => format!("{key:<4} {none}\n"),
        mapping => {
            let name = table::cell(&mapping["topic"]);
            format!("{key:<4} {label} {name}, by rule {}: {}\n", mapping["rule"], table::cell(&mapping["line"]))
        }
    };
    mapping("out", "remote topic:", "no rule forwards this topic to the remote broker")
        + &mapping("in", "local topic:", "no rule forwards this topic from the remote broker")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_keys_and_values() {
        assert_eq!(parse_setting("keep_alive=30s"), Ok(("keep_alive".to_owned(), json!("30s"))));
        assert_eq!(parse_setting("password=a=b"), Ok(("password".to_owned(), json!("a=b"))));
        assert!(parse_setting("keep_alive").is_err());
    }

    #[test]
    fn both_directions_are_shown() {
        let response = json!({"topic": "a", "out": {"topic": "x/a", "rule": 2, "line": "a"}, "in": null});
        let text = format_mapping(&response);
        assert!(text.starts_with("out  remote topic: x/a, by rule 2: a\nin   no rule"), "{text}");
    }
}
