//! `nightjar store restore`: a backup in an empty data folder.

use super::super::progress::Progress;
use super::super::{Failure, print};
use clap::Args;
use nightjar_backup::{Restored, inspect, restore as put_back};
use nightjar_platform::clock::Clock;
use std::path::PathBuf;

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar store restore nightjar.backup --data /var/lib/nightjar
  nightjar store restore nightjar.backup --data /var/lib/nightjar --dry-run

The file is checked to its end before anything is written. The folder may be that of a broker that nobody has
used yet. Start the broker with it; or as the first node of a new cluster, the others with empty folders.";

#[derive(Debug, Args)]
pub(in crate::cli) struct Restore {
    /// The backup
    file: PathBuf,
    /// The data folder
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Check the backup, say what it holds, and write nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn restore(restore: &Restore) -> Result<(), Failure> {
    let Restore { file, data, dry_run } = restore;
    let progress = Progress::bytes("check");
    let summary = inspect(file, &mut |done, all| progress.set(done, all))?;
    drop(progress);
    print(&format!("{}: a backup {summary}\n", file.display()))?;
    if *dry_run {
        return print("nothing was written (--dry-run)\n");
    }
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
