//! `nightjar store`: commands for the data directory of a stopped broker.

mod input;
mod lines;
mod restore;

use super::Failure;
use super::interrupt::on_interrupt;
use clap::Subcommand;
use nightjar_admin::audit_offline_action;
use nightjar_backup::Schedule;
use nightjar_cluster::{RecoverError, Recovered};
use nightjar_platform::clock::Clock;
use nightjar_store::{RecoveredStore, Store, StoreConfig, StoreError};
use std::fs::{self, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

const RECOVER_NOTES: &str = "\
Use this command only if a majority of the nodes is permanently lost. Otherwise, restart the failed nodes or \
replace them one at a time with `nightjar ctl cluster replace`.

Stop all surviving nodes and choose the node with the most recent logs. Without the confirmation flag, this \
command changes no data and prints the log position of each Raft group. The log with the higher term is more \
recent. If the terms are equal, the log with the higher index is more recent.

Acknowledged messages, subscriptions and sessions are lost if this node had not received them. Changes that \
this node had received are committed, even if they were never acknowledged. The recovered cluster rejects the \
old data directories of the other nodes. Those nodes can rejoin with empty data directories.";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Export messages and sessions to standard output as JSON Lines, even from a damaged store
    #[command(after_help = lines::EXPORT_EXAMPLES)]
    Export(lines::Export),
    /// Import an export into a data directory, or publish its retained messages to any MQTT broker
    #[command(after_help = lines::IMPORT_EXAMPLES)]
    Import(lines::Import),
    /// Restore a backup into an empty data directory
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::Restore),
    /// Quarantine a damaged data directory, so that the broker can start with an empty store
    #[command(visible_alias = "quarantine")]
    SetAside {
        /// The data directory
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Quarantine the directory even if it is not damaged
        #[arg(short, long)]
        yes: bool,
    },
    /// Turn a surviving node into a new single-node cluster after a permanent loss of quorum
    #[command(after_help = RECOVER_NOTES)]
    Recover {
        /// The data directory of the stopped node
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Confirm the recovery; acknowledged data that this node has not received will be lost
        #[arg(long)]
        i_may_lose_acknowledged_messages: bool,
    },
}

impl Command {
    /// The data directory that the command opens.
    fn directory(&self) -> Option<&Path> {
        match self {
            Self::Export(lines::Export { data, .. })
            | Self::Import(lines::Import { data, .. })
            | Self::Restore(restore::Restore { data, .. }) => data.as_deref(),
            Self::SetAside { data, .. } | Self::Recover { data, .. } => Some(data),
        }
    }
}

/// Runs a command, and then changes the owner of any new files to that of the data directory, even after an error or
/// interrupt. The broker can then start even if root ran the command.
pub(super) fn run(command: &Command) -> Result<(), Failure> {
    let Some(directory) = command.directory() else { return run_subcommand(command) };
    let interrupted = directory.to_owned();
    on_interrupt(move || drop(Store::give_to_owner(&interrupted)))?;
    let done = run_subcommand(command);
    let restored = Store::give_to_owner(directory);
    done?;
    restored.map_err(|source| StoreError::io("cannot restore the ownership of the files in", directory, source).into())
}

fn run_subcommand(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Export(export) => lines::export(export),
        Command::Import(import) => lines::import(import),
        Command::Restore(restore) => restore::restore(restore),
        Command::SetAside { data, yes } => quarantine_data_directory(data, *yes),
        Command::Recover { data, i_may_lose_acknowledged_messages } => {
            recover_as_single_node(data, *i_may_lose_acknowledged_messages)
        }
    }
}

/// Adds a command that has changed a data directory to the broker's audit log. A failure is only a warning, because the
/// command has succeeded.
fn audit(directory: &Path, action: &str, target: &str, detail: String) {
    if let Err(error) = audit_offline_action(directory, action, target, detail, Clock::machine().now()) {
        print_note(&format!("warning: the audit log will lack this command: {}: {error}", directory.display()));
    }
}

/// Prints a note to standard error, because standard output may be redirected to a file.
fn print_note(text: &str) {
    // A write error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "{text}");
}

fn quarantine_data_directory(directory: &Path, even_if_undamaged: bool) -> Result<(), Failure> {
    // Check for the lock file first, because opening a directory that is not a store would create a store in it.
    if !even_if_undamaged && directory.join("lock").exists() && Store::open(StoreConfig::new(directory)).is_ok() {
        let directory = directory.display();
        let text = format!("{directory} is not damaged, and the broker can use it. Use --yes to quarantine it anyway.");
        return Err(Failure::Answered { code: 1, text });
    }
    let failed = |source| StoreError::io("cannot quarantine", directory, source);
    let (canonical, before) = (directory.canonicalize().map_err(failed)?, directory.metadata().map_err(failed)?);
    Store::give_to_owner(directory).map_err(failed)?;
    let quarantine = nightjar_store::set_aside(directory)?;
    super::print(&format!("{} is now {}\n", directory.display(), quarantine.display()))?;
    recreate_directory(&canonical, &before, &quarantine)
        .map_err(|source| StoreError::io("cannot create", directory, source).into())
}

/// Recreates a data directory after it was quarantined, if its owner must be preserved or it contained backups. The
/// backups are moved back, because a restore needs them.
fn recreate_directory(directory: &Path, before: &Metadata, quarantine: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    fs::create_dir(directory)?;
    let (has_same_owner, backups) = (directory.metadata()?.uid() == before.uid(), quarantine.join(Schedule::FOLDER));
    if has_same_owner && !backups.exists() {
        return fs::remove_dir(directory);
    }
    fs::set_permissions(directory, before.permissions())?;
    if !has_same_owner {
        chown(directory, Some(before.uid()), Some(before.gid()))?;
    }
    if backups.exists() { fs::rename(backups, directory.join(Schedule::FOLDER)) } else { Ok(()) }
}

/// Formats the term and index of each Raft group's log, so that the operator can compare nodes.
fn format_log_positions(opened: &RecoveredStore) -> String {
    let groups = opened.reach();
    let mut text = format!("{:<9} {:>6} {:>12} {:>15}\n", "GROUP", "TERM", "LAST INDEX", "COMMITTED");
    for (number, (last, committed)) in groups.iter().enumerate() {
        let name = if number + 1 == groups.len() { "control".to_owned() } else { format!("shard {number}") };
        text += &format!("{name:<9} {:>6} {:>12} {:>15}\n", last.term, last.index, committed.index);
    }
    text
}

fn recover_as_single_node(directory: &Path, is_confirmed: bool) -> Result<(), Failure> {
    let opened = Store::open(StoreConfig::new(directory))?;
    if !is_confirmed {
        if opened.is_replicated() {
            super::print(&format_log_positions(&opened))?;
        }
        let text =
            format!("{RECOVER_NOTES}\n\nNothing was changed. To proceed, add --i-may-lose-acknowledged-messages.");
        return Err(Failure::Answered { code: 1, text });
    }
    let recovered = nightjar_cluster::recover(opened, directory, &Clock::machine()).map_err(|error| match error {
        RecoverError::Store(error) => error.into(),
        error => Failure::Other(error.into()),
    })?;
    let Recovered { cluster, node, removed: lost_nodes } = recovered;
    let lost =
        lost_nodes.iter().map(|name| nightjar_telemetry::escape(name).to_string()).collect::<Vec<_>>().join(", ");
    let node = nightjar_telemetry::escape(&node).to_string();
    audit(directory, "recover cluster", &node, format!("removed nodes: {lost}"));
    super::print(&format!(
        "{node} is now the only node of cluster {cluster}. Removed nodes: {lost}. Start this node first, then start the \
         other nodes with empty data directories.\n"
    ))
}
