//! `nightjar ctl audit`: shows the audit log.

use super::{AdminSession, table};
use crate::cli::Failure;
use clap::Args;

const AUDIT_COLUMNS: &[(&str, &str)] = &[
    ("AT", "/at"),
    ("ACCOUNT", "/account"),
    ("METHOD", "/method"),
    ("ADDRESS", "/address"),
    ("ACTION", "/action"),
    ("TARGET", "/target"),
    ("RESULT", "/result"),
    ("DETAIL", "/detail"),
];

#[derive(Debug, Args)]
pub(super) struct Audit {
    /// Show only entries whose action, target or address contains each of these words
    words: Vec<String>,
    /// Show only entries of this account or API key
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// The maximum number of entries
    #[arg(long, default_value_t = 50)]
    limit: usize,
}

impl AdminSession {
    pub(super) fn show_audit_log(&self, Audit { words, account, limit }: Audit) -> Result<(), Failure> {
        let parameters = vec![("account", account), ("search", Some(words.join(" ")))];
        let (items, has_more) = self.fetch_first_items("/api/v1/audit", parameters, limit)?;
        self.print(&items, |items| table::table_with_nodes(AUDIT_COLUMNS, items))?;
        if has_more {
            eprintln!("note: there are older entries: raise --limit");
        }
        Ok(())
    }
}
