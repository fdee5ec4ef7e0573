//! `nightjar ctl listeners`: lists the open listeners.

use super::{AdminSession, table};
use crate::cli::Failure;

impl AdminSession {
    pub(super) fn list_listeners(&self, all: bool) -> Result<(), Failure> {
        let columns = &[
            ("NAME", "/name"),
            ("ADDRESS", "/address"),
            ("TRANSPORTS", "/transports"),
            ("TLS", "/tls"),
            ("ANONYMOUS", "/anonymous"),
            ("CONNECTIONS", "/connections"),
            ("CERTIFICATE EXPIRES", "/certificate_expires"),
        ];
        self.print(&self.fetch_node_items("/api/v1/listeners", all)?, |items| table::table_with_nodes(columns, items))?;
        self.report_unresponsive_nodes(all)
    }
}
