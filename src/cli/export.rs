//! `nightjar export`: converts a data directory for another broker.

use super::{Failure, non_stdin_path_parser, print};
use crate::node::mosquitto::{Exporter, MosquittoSource};
use clap::Subcommand;
use nightjar_config::Sources;
use nightjar_import::{ExportReport, MosquittoArguments};
use nightjar_store::{Store, StoreError, quantity};
use std::ffi::OsString;
use std::path::PathBuf;

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar export mosquitto --conf /mosquitto/config/mosquitto.conf
  nightjar export mosquitto --conf /etc/mosquitto/mosquitto.conf --data /var/lib/nightjar

Stop both brokers first. A database that Nightjar has not imported or written is kept under another name.";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write the sessions and messages of a stopped broker to mosquitto's database
    #[command(after_help = EXAMPLES)]
    Mosquitto {
        /// mosquitto's configuration file, which names the database
        #[arg(long, value_name = "FILE", value_parser = non_stdin_path_parser())]
        conf: PathBuf,
        /// The data directory [default: that of `nightjar mosquitto`]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
}

pub(super) fn run(command: Command, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    let Command::Mosquitto { conf, data } = command;
    let refuse = |text: &str| Failure::Input(format!("{}: {text}\nnothing was exported", conf.display()).into());
    let source = MosquittoSource {
        arguments: MosquittoArguments { conf: Some(conf.clone()), ports: Vec::new() },
        sources: Sources { environment, data, ..Sources::default() },
    };
    let drop_in = source.arguments.translate_for_export()?;
    // Errors in settings that only a running broker needs must not block the way back.
    let config = source.load_partly(&drop_in, None)?.0.config;
    let Some(exporter) = Exporter::open(&source, &drop_in, &config)?.filter(Exporter::can_export) else {
        return Err(refuse("mosquitto would not read a database: set `persistence true`, without the SQLite plugin"));
    };
    if let Some(process) = nightjar_import::process_of(&conf) {
        return Err(refuse(&format!("mosquitto (process {process}) would overwrite the export: stop it first")));
    }
    let (database, data) = (exporter.volume().database(), &config.node.data);
    if exporter.volume().is_database_newer()? {
        return Err(refuse(&format!("mosquitto has run since the last export, so {} is newer", database.display())));
    }
    let report = exporter.export_stopped();
    let restored = Store::give_to_owner(data);
    let report = report?;
    restored.map_err(|source| StoreError::io("cannot restore the ownership of the files in", data, source))?;
    exporter.warnings(&report).iter().for_each(|warning| eprintln!("warning: {warning}"));
    let ExportReport { sessions, queued, retained, .. } = report;
    print(&format!(
        "exported to {}: {}, {} and {}\n",
        database.display(),
        quantity(sessions, "session"),
        quantity(queued, "queued message"),
        quantity(retained, "retained message")
    ))
}
