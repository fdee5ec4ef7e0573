//! `nightjar ctl queue`: the counts and the messages of a queue. Nothing is consumed.

use super::{AdminSession, item_path, table};
use crate::cli::{Failure, print};
use clap::Args;
use hyper::Method;

const QUEUED_MESSAGE_COLUMNS: &[(&str, &str)] = &[
    ("SEQUENCE", "/sequence"),
    ("ARRIVED", "/arrived_at"),
    ("TOPIC", "/topic"),
    ("QOS", "/qos"),
    ("BYTES", "/bytes"),
    ("PAYLOAD", "/payload_preview"),
];

#[derive(Debug, Args)]
pub(super) struct Queue {
    /// A client ID, '$bridge/NAME' or '$share/GROUP/FILTER'
    name: String,
    /// List the oldest queued messages instead of the counts
    #[arg(long)]
    messages: bool,
    /// With --messages: the maximum number of messages
    #[arg(long, default_value_t = 50, requires = "messages")]
    limit: usize,
    /// Print all queued messages with their payloads, one JSON object per line
    #[arg(long, conflicts_with = "messages")]
    export: bool,
}

impl AdminSession {
    pub(super) fn show_queue(&self, Queue { name, messages, limit, export }: Queue) -> Result<(), Failure> {
        let path = item_path("queues", &name, "/messages");
        if export {
            let parameters = vec![("payloads", Some("true".to_owned())), ("limit", Some("1000".to_owned()))];
            return self.for_each_response(&Method::GET, &path, &parameters, |page| {
                page["items"].as_array().into_iter().flatten().try_for_each(|item| print(&format!("{item}\n")))?;
                Ok(true)
            });
        }
        if !messages {
            return self.fetch_and_print(&item_path("queues", &name, ""));
        }
        let (items, has_more) = self.fetch_first_items(&path, Vec::new(), limit)?;
        self.print(&items, |items| table::table_with_nodes(QUEUED_MESSAGE_COLUMNS, items))?;
        if has_more {
            eprintln!("note: there are more messages: raise --limit, or use --export");
        }
        Ok(())
    }
}
