//! `nightjar store restore`: restores a backup into an empty data directory.

use super::super::progress::Progress;
use super::super::{Failure, STDIN_PATH, input_path_parser, print};
use super::input;
use clap::Args;
use nightjar_backup::{self as backup, Restored, StoredBridge};
use nightjar_platform::clock::Clock;
use nightjar_store::{Restoration, quantity};
use std::path::{Path, PathBuf};

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar store restore nightjar.backup --data /var/lib/nightjar
  nightjar store restore nightjar.backup --dry-run
  nightjar store restore nightjar.backup --data /srv/copy --pause-bridges
  ssh broker1 nightjar ctl backup - | nightjar store restore - --data /var/lib/nightjar

The whole backup is verified before anything is written. The data directory must be empty or belong to an \
unused broker. After the restore, start the broker. To restore a cluster, start this node first and then start \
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
    /// Leave the backup's bridges and sinks paused until `nightjar ctl bridge resume`
    #[arg(long)]
    pause_bridges: bool,
}

pub(super) fn restore(restore: &Restore) -> Result<(), Failure> {
    let Restore { file, data, dry_run, pause_bridges } = restore;
    if file.as_path() == Path::new(STDIN_PATH) {
        // Check the data directory first, so that an unusable one is reported before a long transfer.
        data.as_deref().map(Restoration::check).transpose()?;
    }
    let mut source = input::open(file, data.as_deref())?;
    let progress = Progress::bytes("verify");
    let (summary, bridges) = backup::inspect(&mut source, &mut |done, all| progress.set(done, all))?;
    drop(progress);
    print(&format!("{}: a backup {summary}\n", source.name().display()))?;
    let overrides = if *pause_bridges { bridges.paused_overrides()? } else { None };
    print(&describe_bridges(&bridges.list(), *pause_bridges))?;
    let (Some(data), false) = (data, dry_run) else {
        data.as_deref().map(Restoration::check).transpose()?;
        return print("nothing was restored (--dry-run)\n");
    };
    let progress = Progress::bytes("restore");
    let (now, mut step) = (Some(Clock::machine().now()), |done, all| progress.set(done, all));
    let (restored, _) = backup::restore(&mut source, data, now, overrides.as_deref(), &mut step)?;
    drop(progress);
    super::audit(data, "restore backup", &source.name().display().to_string(), format!("a backup {summary}"));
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

/// Says what each bridge will do when the restored broker starts.
fn describe_bridges(bridges: &[StoredBridge], pauses_all: bool) -> String {
    let mut text = String::new();
    for StoredBridge { name, is_defined, is_paused } in bridges {
        let outcome = match (pauses_all || *is_paused, is_defined) {
            (true, _) => "will be paused",
            (false, true) => "will connect",
            (false, false) => "will connect if it is configured",
        };
        text += &format!("bridge {} {outcome}\n", name.escape_debug());
    }
    if pauses_all {
        text += "bridges that are not in the backup will not be paused; to resume a bridge, run \
                 `nightjar ctl bridge resume NAME`\n";
    } else if bridges.iter().any(|bridge| !bridge.is_paused) {
        text += "a restored bridge takes over the original's remote session and sends its queue again: to prevent \
                 this, restore with --pause-bridges\n";
    }
    text
}
