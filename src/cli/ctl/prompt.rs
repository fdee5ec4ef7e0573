//! Asks for confirmation before a command that is hard to undo. Without a terminal, there is no prompt.

use crate::cli::Failure;
use std::io::{self, IsTerminal as _};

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
