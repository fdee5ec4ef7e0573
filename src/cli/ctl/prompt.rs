//! Asks for confirmation before a command that is hard to undo. Without a terminal, there is no prompt.

use super::{AdminSession, QueryParameters};
use crate::cli::Failure;
use std::io::{self, IsTerminal as _};

/// A confirmation counts at most this many messages, so that it appears at once.
const MAX_COUNTED_MESSAGES: usize = 10_000;

/// Whether standard input and standard error are terminals.
pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prints `impact`, and fails unless the answer is yes.
pub(super) fn confirm(impact: &str) -> Result<(), Failure> {
    eprint!("{impact}Continue? [y/N] ");
    let mut reply = String::new();
    io::stdin().read_line(&mut reply).map_err(|error| Failure::Other(error.into()))?;
    match reply.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Answered { code: 1, text: "cancelled: nothing changed".to_owned() }),
    }
}

impl AdminSession {
    /// Asks before the messages in the list at `path` are removed. Released scripts run these commands without `--yes`,
    /// so there is no question if a program may be reading the output.
    pub(super) fn confirm_removal(
        &self,
        yes: bool,
        what: &str,
        path: &str,
        selection: QueryParameters,
    ) -> Result<(), Failure> {
        if yes || self.json || !is_interactive() || !io::stdout().is_terminal() {
            return Ok(());
        }
        let (items, has_more) = self.fetch_first_items(path, selection, MAX_COUNTED_MESSAGES)?;
        let (count, more) = (items.as_array().map_or(0, Vec::len), if has_more { "more than " } else { "" });
        if count == 0 { Ok(()) } else { confirm(&format!("This permanently removes {what}: {more}{count}.\n")) }
    }
}
