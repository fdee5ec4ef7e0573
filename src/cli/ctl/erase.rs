//! `nightjar ctl erase`: erases a topic filter from streams, dead letters and retained messages.

use super::{AdminSession, prompt};
use crate::cli::Failure;
use clap::Args;
use hyper::Method;
use serde_json::json;
use std::collections::BTreeMap;

const ERASURE_PATH: &str = "/api/v1/erasure";
const REMAINING_COPIES_NOTE: &str = "note: queries and new readers no longer get these messages. Their bytes stay in the \
    database file until you run `nightjar ctl store compact` on each node, and in the journal until it is overwritten. \
    Backups and the queues of sessions and bridges keep their copies";

#[derive(Debug, Args)]
pub(super) struct Erase {
    /// A topic filter, including any mount point
    filter: String,
    /// Only count the messages
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Default)]
struct Counts {
    streams: BTreeMap<String, u64>,
    dead_letters: u64,
    retained: u64,
}

impl Counts {
    fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.dead_letters + self.retained == 0
    }

    fn describe(&self, heading: &str) -> String {
        let streams = self.streams.iter().map(|(name, count)| format!("  stream {name}: {count}\n"));
        let Self { dead_letters, retained, .. } = self;
        let streams = if self.streams.is_empty() { "  streams: 0\n".to_owned() } else { streams.collect() };
        format!("{heading}\n{streams}  dead letters: {dead_letters}\n  retained messages: {retained}\n")
    }
}

impl AdminSession {
    pub(super) fn erase(&self, Erase { filter, dry_run, yes }: Erase) -> Result<(), Failure> {
        let heading = format!("Messages on {}:", filter.escape_debug());
        if dry_run || !yes {
            let counts = self.run_erasure(&Method::GET, &filter)?;
            if dry_run || counts.is_empty() {
                return self.print_erasure(&counts, &heading, false);
            }
            let preview = counts.describe(&heading);
            if !prompt::is_interactive() {
                let text = preview + "nothing changed: add --yes to permanently erase these messages";
                return Err(Failure::Answered { code: 1, text });
            }
            prompt::confirm(&(preview + "This permanently erases them on all nodes.\n"))?;
        }
        let counts = self.run_erasure(&Method::DELETE, &filter);
        let counts =
            counts.inspect_err(|_| eprintln!("note: some messages may be erased; --dry-run counts the others"))?;
        self.print_erasure(&counts, "Erased:", true)?;
        eprintln!("{REMAINING_COPIES_NOTE}");
        Ok(())
    }

    fn run_erasure(&self, method: &Method, filter: &str) -> Result<Counts, Failure> {
        let mut counts = Counts::default();
        self.for_each_response(method, ERASURE_PATH, &vec![("filter", Some(filter.to_owned()))], |page| {
            for (name, count) in page["streams"].as_object().into_iter().flatten() {
                *counts.streams.entry(name.clone()).or_default() += count.as_u64().unwrap_or(0);
            }
            counts.dead_letters += page["dead_letters"].as_u64().unwrap_or(0);
            counts.retained += page["retained"].as_u64().unwrap_or(0);
            Ok(true)
        })?;
        Ok(counts)
    }

    fn print_erasure(&self, counts: &Counts, heading: &str, is_erased: bool) -> Result<(), Failure> {
        let Counts { streams, dead_letters, retained } = counts;
        let result =
            json!({"erased": is_erased, "streams": streams, "dead_letters": dead_letters, "retained": retained});
        self.print(&result, |_| counts.describe(heading))
    }
}
