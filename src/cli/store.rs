//! `nightjar store`: work on a data folder that no broker uses.

mod lines;
mod restore;

use super::Failure;
use super::interrupt::on_interrupt;
use clap::Subcommand;
use nightjar_backup::Schedule;
use nightjar_cluster::{RecoverError, Recovered};
use nightjar_platform::clock::Clock;
use nightjar_store::{RecoveredStore, Store, StoreConfig, StoreError};
use std::fs::{self, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

const RECOVER_NOTES: &str = "\
Only when a majority of the nodes is lost for good: else start them, or replace them one by one
(nightjar ctl cluster replace). Stop the nodes that are left, and take the one that has the most: without the
flag that confirms it, this command changes no data and shows how far the log of each group reaches. The higher
term has more; with the same term, the higher index.

What may be lost: messages, subscriptions and sessions that the others had acknowledged and this node had not
received yet. What it had received, but nobody had acknowledged, is taken for good. The other nodes' data folders
are refused from then on: with empty ones they join again.";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write messages and sessions to the standard output as lines of JSON, also those of a damaged folder
    #[command(after_help = lines::EXPORT_EXAMPLES)]
    Export(lines::Export),
    /// Put lines of JSON into a data folder, or publish the retained messages among them to any MQTT server
    #[command(after_help = lines::IMPORT_EXAMPLES)]
    Import(lines::Import),
    /// Put a backup into an empty data folder
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::Restore),
    /// Rename a damaged data folder, so that the broker can start with an empty one
    #[command(visible_alias = "quarantine")]
    SetAside {
        /// The data folder
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Rename it although nothing in it is damaged
        #[arg(long)]
        yes: bool,
    },
    /// Make one node that is left of a cluster a cluster of its own, when the others are lost for good
    #[command(after_help = RECOVER_NOTES)]
    Recover {
        /// The data folder of the node, which is stopped
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Do it: what the lost nodes had acknowledged without this one may be lost
        #[arg(long)]
        i_may_lose_acknowledged_messages: bool,
    },
}

impl Command {
    /// The data folder that it opens.
    fn folder(&self) -> Option<&Path> {
        match self {
            Self::Export(lines::Export { data, .. })
            | Self::Import(lines::Import { data, .. })
            | Self::Restore(restore::Restore { data, .. }) => data.as_deref(),
            Self::SetAside { data, .. } | Self::Recover { data, .. } => Some(data),
        }
    }
}

/// Runs a command. However it ends, the folder stays one that its owner's broker starts with, also if root runs it.
pub(super) fn run(command: &Command) -> Result<(), Failure> {
    let Some(folder) = command.folder() else { return dispatch(command) };
    let interrupted = folder.to_owned();
    on_interrupt(move || drop(Store::give_to_owner(&interrupted)))?;
    let done = dispatch(command);
    let given = Store::give_to_owner(folder);
    done?;
    given.map_err(|source| StoreError::io("cannot give its owner the files in", folder, source).into())
}

fn dispatch(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Export(export) => lines::export(export),
        Command::Import(import) => lines::import(import),
        Command::Restore(restore) => restore::restore(restore),
        Command::SetAside { data, yes } => set_aside(data, *yes),
        Command::Recover { data, i_may_lose_acknowledged_messages } => recover(data, *i_may_lose_acknowledged_messages),
    }
}

/// Says something on the standard error: the standard output may be in a file that nobody looks into.
fn note(text: &str) {
    // There is no other place to say it.
    let _ = writeln!(io::stderr(), "{text}");
}

fn set_aside(folder: &Path, although_whole: bool) -> Result<(), Failure> {
    // To open any other folder would make it a data folder.
    if !although_whole && folder.join("lock").exists() && Store::open(StoreConfig::new(folder)).is_ok() {
        let folder = folder.display();
        let text = format!("{folder} is not damaged, and a broker starts with it. --yes renames it all the same.");
        return Err(Failure::Answered { code: 1, text });
    }
    let failed = |source| StoreError::io("cannot set aside", folder, source);
    let (place, before) = (folder.canonicalize().map_err(failed)?, folder.metadata().map_err(failed)?);
    Store::give_to_owner(folder).map_err(failed)?;
    let aside = nightjar_store::set_aside(folder)?;
    super::print(&format!("{} is now {}\n", folder.display(), aside.display()))?;
    leave_empty_folder(&place, &before, &aside).map_err(|source| StoreError::io("cannot make", folder, source).into())
}

/// Makes the folder anew if the next command could not: it belongs to another user, or has the backups that are needed now.
fn leave_empty_folder(folder: &Path, before: &Metadata, aside: &Path) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    fs::create_dir(folder)?;
    let (is_own, backups) = (folder.metadata()?.uid() == before.uid(), aside.join(Schedule::FOLDER));
    if is_own && !backups.exists() {
        return fs::remove_dir(folder);
    }
    fs::set_permissions(folder, before.permissions())?;
    if !is_own {
        chown(folder, Some(before.uid()), Some(before.gid()))?;
    }
    if backups.exists() { fs::rename(backups, folder.join(Schedule::FOLDER)) } else { Ok(()) }
}

/// The term and index of the log of each group, by which nodes are compared.
fn format_log_positions(opened: &RecoveredStore) -> String {
    let groups = opened.reach();
    let mut text = format!("{:<9} {:>6} {:>12} {:>15}\n", "GROUP", "TERM", "LAST INDEX", "COMMITTED");
    for (number, (last, committed)) in groups.iter().enumerate() {
        let name = if number + 1 == groups.len() { "control".to_owned() } else { format!("shard {number}") };
        text += &format!("{name:<9} {:>6} {:>12} {:>15}\n", last.term, last.index, committed.index);
    }
    text
}

fn recover(folder: &Path, may_lose: bool) -> Result<(), Failure> {
    let opened = Store::open(StoreConfig::new(folder))?;
    if !may_lose {
        if opened.is_replicated() {
            super::print(&format_log_positions(&opened))?;
        }
        let text = format!("{RECOVER_NOTES}\n\nNothing was done: it takes --i-may-lose-acknowledged-messages.");
        return Err(Failure::Answered { code: 1, text });
    }
    let recovered = nightjar_cluster::recover(opened, folder, &Clock::machine()).map_err(|error| match error {
        RecoverError::Store(error) => error.into(),
        error => Failure::Other(error.into()),
    })?;
    let Recovered { cluster, node, removed: lost_nodes } = recovered;
    let lost =
        lost_nodes.iter().map(|name| nightjar_telemetry::escape(name).to_string()).collect::<Vec<_>>().join(", ");
    let node = nightjar_telemetry::escape(&node).to_string();
    super::print(&format!(
        "{node} is a cluster of its own now, {cluster}. Given up: {lost}. Start it, then the others with empty data \
         folders.\n"
    ))
}
