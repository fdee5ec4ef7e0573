//! `nightjar store restore`: restores a backup into an empty data directory.

use super::super::progress::Progress;
use super::super::{Failure, STDIN_PATH, input_path_parser, print};
use super::input;
use clap::Args;
use nightjar_backup::{Restored, inspect_from, restore_from};
use nightjar_platform::clock::Clock;
use nightjar_store::{Restoration, quantity};
use std::path::{Path, PathBuf};

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar store restore nightjar.backup --data /var/lib/nightjar
  nightjar store restore nightjar.backup --dry-run
  ssh broker1 nightjar ctl backup - | nightjar store restore - --data /var/lib/nightjar

The whole backup is verified before anything is written. The data directory must be empty or belong to an
unused broker. After the restore, start the broker. To restore a cluster, start this node first and then start
the other nodes with empty data directories.

A piped backup is first copied to a temporary file on the file system of the data directory.";

#[derive(Debug, Args)]
pub(in crate::cli) struct Restore {
    /// The backup file; - for standard input
    #[arg(value_parser = input_path_parser())]
    file: PathBuf,
    /// The data directory
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    pub(super) data: Option<PathBuf>,
    /// Verify the backup and the data directory, and print a summary without restoring
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn restore(restore: &Restore) -> Result<(), Failure> {
    let Restore { file, data, dry_run } = restore;
    if file.as_path() == Path::new(STDIN_PATH) {
        // Check the data directory first, so that an unusable one is reported before a long transfer.
        data.as_deref().map(Restoration::check).transpose()?;
    }
    let mut source = input::open(file, data.as_deref())?;
    let progress = Progress::bytes("verify");
    let summary = inspect_from(&mut source, &mut |done, all| progress.set(done, all))?;
    drop(progress);
    print(&format!("{}: a backup {summary}\n", source.name().display()))?;
    let (Some(data), false) = (data, dry_run) else {
        data.as_deref().map(Restoration::check).transpose()?;
        return print("nothing was restored (--dry-run)\n");
    };
    let progress = Progress::bytes("restore");
    let restored =
        restore_from(&mut source, data, Some(Clock::machine().now()), &mut |done, all| progress.set(done, all))?;
    drop(progress);
    let Restored { totals, subscriptions } = restored;
    print(&format!(
        "restored into {}: {} with {}, {} queued and {}\n",
        data.display(),
        quantity(totals.sessions, "session"),
        quantity(subscriptions, "subscription"),
        totals.queued,
        quantity(totals.retained, "retained message")
    ))?;
    print(&format!("to add cluster nodes, set store.shards = {} on them before their first start\n", summary.shards))
}
