//! `nightjar ctl acl`: tests an action against the access rules.

use super::{AdminSession, path_with_query, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;

#[derive(Debug, Subcommand)]
pub(super) enum Acl {
    /// Show whether an action is allowed and which rule decides
    Test {
        /// The user name; - for an anonymous client
        user: String,
        /// The client identifier
        client: String,
        /// The action to test
        #[arg(value_parser = ["publish", "subscribe", "unsubscribe", "receive"])]
        action: String,
        /// The topic or topic filter as the client sends it, without its mount point
        topic: String,
        /// The QoS level to test
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
        qos: u8,
        /// Test with the retain flag set
        #[arg(long)]
        retain: bool,
        /// Assume that the client's credentials include this group; can be repeated
        #[arg(long)]
        group: Vec<String>,
        /// The client's IP address, for rules with an address condition
        #[arg(long = "address", value_name = "IP")]
        from: Option<std::net::IpAddr>,
        /// The client's listener, which determines its mount point and whether the rules apply
        #[arg(long, value_name = "NAME")]
        listener: Option<String>,
    },
}

impl AdminSession {
    pub(super) fn test_acl(&self, test: Acl) -> Result<(), Failure> {
        let Acl::Test { user, client, action, topic, qos, retain, group, from, listener } = test;
        let user = (user != "-").then_some(user);
        let groups = (!group.is_empty()).then(|| group.join(","));
        let path = path_with_query(
            "/api/v1/rules/test",
            &[
                ("user", user),
                ("client", Some(client)),
                ("action", Some(action)),
                ("topic", Some(topic)),
                ("qos", Some(qos.to_string())),
                ("retain", Some(retain.to_string())),
                ("groups", groups),
                ("listener", listener),
                ("address", from.map(|address| address.to_string())),
            ],
        );
        let response = self.client.call(Method::GET, &path, None)?;
        self.print(&response, |response| {
            let verdict = if response["allowed"] == true { "allowed" } else { "denied" };
            let rule = &response["rule"];
            let by = match rule["line"].as_u64() {
                Some(0) if rule["file"] == "credentials" => format!(" {}:", table::cell(&rule["text"])),
                Some(0) => format!(" {}: {}:", table::cell(&rule["file"]), table::cell(&rule["text"])),
                Some(line) => format!(" {}:{line}: {}:", table::cell(&rule["file"]), table::cell(&rule["text"])),
                None => String::new(),
            };
            format!("{verdict}:{by} {}\n", table::cell(&response["why"]))
        })
    }
}
