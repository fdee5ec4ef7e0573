//! `nightjar ctl subscriptions`: lists subscriptions.

use super::{AdminSession, path_with_query};
use crate::cli::Failure;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(super) enum Subscriptions {
    /// List subscriptions (the default command)
    List {
        /// Show only this client's subscriptions
        #[arg(long)]
        client: Option<String>,
        /// Show only subscriptions that match this topic
        #[arg(long)]
        topic: Option<String>,
        /// Query all nodes, even with --json; fail if a node does not respond
        #[arg(long = "all-nodes", alias = "all")]
        all: bool,
    },
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self::List { client: None, topic: None, all: false }
    }
}

impl AdminSession {
    pub(super) fn list_subscriptions(&self, command: Subscriptions) -> Result<(), Failure> {
        let Subscriptions::List { client, topic, all } = command;
        let path = path_with_query(
            "/api/v1/subscriptions",
            &[("client", client), ("topic", topic), self.nodes_parameter(all)],
        );
        self.list_across_nodes(
            all,
            &path,
            &[
                ("CLIENT", "/client_id"),
                ("FILTER", "/filter"),
                ("SHARE NAME", "/share"),
                ("QOS", "/qos"),
                ("NODE", "/node"),
            ],
        )
    }
}
