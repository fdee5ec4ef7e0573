//! `nightjar store restore`: a backup in an empty data directory.

use super::super::progress::Progress;
use super::super::{Failure, input_path, print};
use clap::Args;
use nightjar_backup::{Restored, inspect, restore as put_back};
use nightjar_platform::clock::Clock;
use nightjar_store::Restoration;
use std::path::PathBuf;

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar store restore nightjar.backup --data /var/lib/nightjar
  nightjar store restore nightjar.backup --dry-run

The whole backup is verified before anything is written. The data directory must be empty or belong to an
unused broker. After the restore, start the broker. To restore a cluster, start this node first and then start
the other nodes with empty data directories.";

#[derive(Debug, Args)]
pub(in crate::cli) struct Restore {
    /// The backup file; - for standard input (not a pipe)
    #[arg(value_parser = input_path())]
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
    let progress = Progress::bytes("check");
    let summary = inspect(file, &mut |done, all| progress.set(done, all))?;
    drop(progress);
    print(&format!("{}: a backup {summary}\n", file.display()))?;
    let (Some(data), false) = (data, dry_run) else {
        data.as_deref().map(Restoration::check).transpose()?;
        return print("nothing was restored (--dry-run)\n");
    };
    let progress = Progress::bytes("restore");
    let restored = put_back(file, data, Some(Clock::machine().now()), &mut |done, all| progress.set(done, all))?;
    drop(progress);
    let Restored { totals, subscriptions } = restored;
    print(&format!(
        "restored into {}: {} sessions with {subscriptions} subscriptions, {} queued and {} retained messages\n",
        data.display(),
        totals.sessions,
        totals.queued,
        totals.retained
    ))?;
    print(&format!(
        "nodes that join it as a cluster need store.shards = {}, from their first start on\n",
        summary.shards
    ))
}
