//! `nightjar store export` and `import`: convert between the store and editable JSON Lines.

use super::super::interrupt::on_interrupt;
use super::super::passwd::warn_about_whitespace;
use super::super::progress::Progress;
use super::super::{Failure, STDIN_PATH, input_path_parser, non_stdin_path_parser, print};
use super::{input, print_note};
use clap::Args;
use nightjar_backup::{
    self as backup, Conflicts, Counts, Exported, ImportMode, Imported, Published, Selection, Server,
};
use nightjar_base::Wall;
use nightjar_config::{Mqtt, Remote};
use nightjar_platform::clock::Clock;
use nightjar_platform::{access, entropy};
use nightjar_store::{Contents, quantity};
use nightjar_transport::{DialTls, DialTlsSettings};
use std::fs::{self, DirBuilder};
use std::io::{BufWriter, ErrorKind, IsTerminal as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tokio::runtime::Builder;

pub(super) const EXPORT_EXAMPLES: &str = "\
Examples:
  nightjar store export --data /var/lib/nightjar > everything.jsonl
  nightjar store export --data /var/lib/nightjar --retained 'sensors/#' > sensors.jsonl
  nightjar store export --backup nightjar.backup --client gateway-01 > gateway.jsonl
  nightjar store export --backup nightjar.backup --stream plant > history.jsonl

Stop the broker before exporting its data directory. Unreadable data is reported in lines of type `damage`. \
An export does not include users, roles or bridge settings. Use a backup to save those.";

pub(super) const IMPORT_EXAMPLES: &str = "\
Examples:
  nightjar store import everything.jsonl --data /srv/nightjar
  nightjar store import everything.jsonl --data /srv/nightjar --client gateway-01 --merge
  zcat everything.jsonl.gz | nightjar store import - --data /srv/nightjar
  nightjar store import sensors.jsonl --to mqtts://hub.example --user ann --password-file password

An import into a data directory is atomic. Repeating an import adds no message that is still there.

Without --merge, imported retained messages and sessions replace existing ones. The command lists the replaced \
topics, and the messages of replaced queues become dead letters. With --merge and --to, every retained message \
on the server counts as newer, and the user needs permission to read the topics.

Piped input is first copied to a temporary file on the file system of the data directory, or in $TMPDIR with --to.";

/// The arguments that select a part of the stored data.
#[derive(Debug, Args)]
struct SelectionArgs {
    /// Select the retained messages that match this topic filter; can be repeated
    #[arg(long, value_name = "FILTER")]
    retained: Vec<String>,
    /// Select this client's session, including its subscriptions and queue; can be repeated
    #[arg(long, value_name = "ID")]
    client: Vec<String>,
}

impl SelectionArgs {
    fn selection(&self) -> Result<Selection, Failure> {
        let selection = Selection { retained: self.retained.clone(), clients: self.client.clone() };
        selection.validate().map_err(|what| Failure::Input(format!("--retained {what}").into()))?;
        Ok(selection)
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Export {
    /// The data directory
    #[arg(long, value_name = "DIR", required_unless_present = "backup")]
    pub(super) data: Option<PathBuf>,
    /// Export this backup, which is unpacked in the temporary directory; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "data", value_parser = input_path_parser())]
    backup: Option<PathBuf>,
    #[command(flatten)]
    parts: SelectionArgs,
    /// Export only this stream's messages, in the form of `ctl history --format jsonl`, which cannot be imported
    #[arg(long, value_name = "NAME", conflicts_with_all = ["retained", "client", "raw"])]
    stream: Option<String>,
    /// Write database rows and journal entries in hexadecimal with checksums, for debugging the store
    #[arg(long, conflicts_with_all = ["backup", "retained", "client"])]
    raw: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Import {
    /// The JSON Lines file; - for standard input
    #[arg(value_parser = input_path_parser())]
    file: PathBuf,
    /// The data directory of a stopped broker; it is created if necessary
    #[arg(long, value_name = "DIR", required_unless_present = "to")]
    pub(super) data: Option<PathBuf>,
    /// The number of shards (store.shards) for a new data directory
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    shards: Option<u16>,
    /// The maximum number of levels in a topic or filter; set this to the broker's mqtt.max_topic_levels
    #[arg(long, value_name = "N", default_value_t = Mqtt::default().max_topic_levels, conflicts_with = "to")]
    max_topic_levels: usize,
    /// The maximum length of a topic or filter; set this to the broker's mqtt.max_topic_length
    #[arg(long, value_name = "BYTES", default_value_t = Mqtt::default().max_topic_length, conflicts_with = "to")]
    max_topic_length: usize,
    /// Publish the retained messages to this broker
    #[arg(long, value_name = "mqtt://HOST", conflicts_with_all = ["data", "shards", "client"])]
    to: Option<Remote>,
    /// The user name for the destination broker
    #[arg(long, value_name = "NAME", requires = "to")]
    user: Option<String>,
    /// Read the password from this file; - for standard input
    #[arg(long, value_name = "FILE", requires = "user", value_parser = input_path_parser())]
    password_file: Option<PathBuf>,
    /// The CA certificates that verify the destination broker [default: the system's CAs]
    #[arg(long, value_name = "FILE", requires = "to", value_parser = non_stdin_path_parser())]
    ca: Option<PathBuf>,
    /// Keep newer retained messages, and add queued messages to existing queues instead of replacing them
    #[arg(long, visible_alias = "keep-newer")]
    merge: bool,
    #[command(flatten)]
    parts: SelectionArgs,
}

impl Import {
    fn mode(&self) -> ImportMode {
        if self.merge { ImportMode::Merge } else { ImportMode::Replace }
    }
}

fn other_failure(error: impl std::fmt::Display) -> Failure {
    Failure::Other(error.to_string().into())
}

pub(super) fn export(export: &Export) -> Result<(), Failure> {
    let selection = export.parts.selection()?;
    let mut out = BufWriter::new(std::io::stdout().lock());
    let write = |directory: &Path, backed_up_at, out: &mut dyn std::io::Write| {
        let contents = Contents::read(directory)?;
        match &export.stream {
            Some(name) => write_stream(&contents, name, out),
            None => write_json_lines(&contents, &selection, backed_up_at, out),
        }
    };
    match (&export.data, &export.backup) {
        (Some(directory), _) if export.raw => {
            nightjar_store::export(directory, &mut out)?;
            out.flush().map_err(other_failure)
        }
        (Some(directory), _) => write(directory, None, &mut out),
        (None, Some(backup)) => {
            let unpacked = UnpackedBackup::new(backup)?;
            write(Path::new(UNPACKED_DATA_DIR), unpacked.backed_up_at, &mut out)
        }
        (None, None) => Err(Failure::Input("expected --data or --backup".into())),
    }
}

/// Runs an export with a progress bar. Returns `None` if the reader has closed the pipe, which is not a failure.
fn run_export<T>(write: impl FnOnce(&mut dyn FnMut(u64, u64)) -> std::io::Result<T>) -> Result<Option<T>, Failure> {
    // A progress bar would mix with the exported lines on a terminal.
    let progress = (!std::io::stdout().is_terminal()).then(|| Progress::count("export"));
    match write(&mut |done, all| progress.iter().for_each(|progress| progress.set(done, all))) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(None),
        written => written.map(Some).map_err(other_failure),
    }
}

fn write_stream(contents: &Contents, name: &str, out: &mut dyn std::io::Write) -> Result<(), Failure> {
    let Some(exported) = run_export(|step| backup::export_stream(contents, name, out, step))? else { return Ok(()) };
    let Some(unreadable) = exported else {
        let names = backup::stream_names(contents);
        let known = if names.is_empty() { "there are no streams".into() } else { format!("expected one of {names:?}") };
        return Err(Failure::Input(format!("--stream: no stream is named {name:?}; {known}").into()));
    };
    if unreadable > 0 || !contents.damage().is_empty() {
        print_note("the export comes from a damaged store and may be incomplete: check it for gaps in the offsets");
    }
    Ok(())
}

fn write_json_lines(
    contents: &Contents,
    selection: &Selection,
    backed_up_at: Option<Wall>,
    out: &mut dyn std::io::Write,
) -> Result<(), Failure> {
    let times = (Clock::machine().now(), backed_up_at);
    let exported = run_export(|step| backup::export(contents, selection, times, out, step))?;
    let Some(Exported { counts, lacks_users, lacks_bridges, unmatched }) = exported else { return Ok(()) };
    warn_if_damaged(counts.damaged);
    if lacks_users {
        print_note(
            "users, groups and roles are not in an export: use `nightjar ctl user export` or a backup to save them",
        );
    }
    if contents.shards().iter().flat_map(|shard| shard.streams()).any(|stream| stream.queued() > 0) {
        print_note("streams are not in an export: use --stream, `nightjar ctl history` or a backup to save them");
    }
    if lacks_bridges {
        print_note(
            "an export has bridge queues but no bridge settings: configure bridges with the same names to forward the queues",
        );
    }
    unmatched.map_or(Ok(()), |what| Err(Failure::Input(what.into())))
}

fn warn_if_damaged(places: u64) {
    if places > 0 {
        print_note(&format!(
            "the export comes from a damaged store and may be incomplete: see its {places} lines of type `damage`"
        ));
    }
}

/// The data directory inside an [`UnpackedBackup`], relative to the working directory.
const UNPACKED_DATA_DIR: &str = "./unpacked-backup";

/// A temporary directory that holds an unpacked backup. It becomes the working directory of the process.
struct UnpackedBackup {
    directory: PathBuf,
    backed_up_at: Option<Wall>,
}

impl UnpackedBackup {
    fn new(backup: &Path) -> Result<Self, Failure> {
        let mut backup = input::open(backup, None)?;
        // Keep the backup open, because a relative path to it would be invalid after the working directory changes.
        backup.keep_open()?;
        let parent = std::path::absolute(Path::new(".").join(std::env::temp_dir())).map_err(other_failure)?;
        // Other users may be able to write to the parent directory. Therefore use an unpredictable name, and fail if
        // that name already exists.
        let directory = parent.join(format!("nightjar-export-{:016x}", entropy::u64()));
        let failed = |error| other_failure(format!("cannot create {}: {error}", directory.display()));
        DirBuilder::new().mode(0o700).create(&directory).map_err(failed)?;
        let mut unpacked = Self { directory: directory.clone(), backed_up_at: None };
        // Work with relative paths inside the temporary directory. The store creates missing parent directories, so
        // with an absolute path it could recreate the directory after an interrupt has removed it. Nothing can be
        // created in a removed working directory.
        std::env::set_current_dir(&directory).map_err(failed)?;
        on_interrupt(move || {
            // Retry, because the main thread may still be creating files.
            while fs::remove_dir_all(&directory).is_err_and(|error| error.kind() == ErrorKind::DirectoryNotEmpty) {}
        })?;
        let progress = Progress::bytes("unpack");
        let mut step = |done, all| progress.set(done, all);
        let (_, backed_up_at) = backup::restore(&mut backup, Path::new(UNPACKED_DATA_DIR), None, None, &mut step)?;
        unpacked.backed_up_at = Some(backed_up_at);
        Ok(unpacked)
    }
}

impl Drop for UnpackedBackup {
    fn drop(&mut self) {
        // Ignore errors: any leftovers are in the temporary directory, and only their owner can read them.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

pub(super) fn import(import: &Import) -> Result<(), Failure> {
    let selection = import.parts.selection()?;
    if let Some(address) = &import.to {
        return publish_retained_to_remote(import, address, &selection);
    }
    let data = import.data.as_deref().ok_or_else(|| Failure::Input("expected --data or --to".into()))?;
    let mut source = input::open(&import.file, Some(data))?;
    let (progress, now) = (Progress::count("import"), Clock::machine().now());
    let shards = import.shards.unwrap_or(nightjar_config::Store::default().shards);
    let mut step = |done, all| progress.set(done, all);
    let Import { max_topic_levels, max_topic_length, .. } = *import;
    let mqtt = Mqtt { max_topic_levels, max_topic_length, ..Mqtt::default() };
    let request = (&selection, import.mode());
    let (imported, conflicts) = backup::import(&mut source, request, (data, shards), &mqtt, now, &mut step)?;
    drop(progress);
    let Imported { counts: Counts { retained, sessions, subscriptions, queued, damaged }, shards } = imported;
    let detail = format!("sessions: {sessions}, queued: {queued}, retained: {retained}");
    super::audit(data, "import data", &source.name().display().to_string(), detail);
    warn_if_damaged(damaged);
    print(&format!(
        "imported into {}: {} with {}, {queued} queued and {}\n\
         to add cluster nodes, set store.shards = {shards} on them before their first start\n",
        data.display(),
        quantity(sessions, "session"),
        quantity(subscriptions, "subscription"),
        quantity(retained, "retained message"),
    ))?;
    print(&describe_conflicts(&conflicts))
}

/// Reports what an import did to existing data.
fn describe_conflicts(conflicts: &Conflicts) -> String {
    let Conflicts { duplicates, dead_letters, kept_retained, replaced_retained, replaced_topics, unchecked } =
        conflicts;
    let mut text = String::new();
    for (count, what, advice) in [
        (duplicates, "messages that were already there and were not duplicated", ""),
        (kept_retained, "newer retained messages that were kept", ""),
        (dead_letters, "replaced queued messages that are now dead letters", " (see `nightjar ctl dead-letters`)"),
        (replaced_retained, "retained messages that were replaced", ", on these topics:"),
    ] {
        if *count > 0 {
            text += &format!("{what}: {count}{advice}\n");
        }
    }
    for topic in replaced_topics {
        text += &format!("  {}\n", nightjar_telemetry::escape(topic));
    }
    if *replaced_retained > replaced_topics.len() as u64 {
        text += &format!("  and {} more\n", replaced_retained - replaced_topics.len() as u64);
    }
    if let Some(why) = unchecked {
        text += &format!("cannot tell which of the server's retained messages were replaced: {why}\n");
    }
    text
}

fn publish_retained_to_remote(import: &Import, address: &Remote, selection: &Selection) -> Result<(), Failure> {
    let stdin = Path::new(STDIN_PATH);
    if import.file.as_path() == stdin && import.password_file.as_deref() == Some(stdin) {
        let text = "the JSON Lines file and --password-file cannot both be standard input; specify a path for one";
        return Err(Failure::Input(text.into()));
    }
    let tls = match address.scheme.tls {
        true => {
            let settings = DialTlsSettings { ca: import.ca.clone(), ..DialTlsSettings::default() };
            Some(DialTls::new(&settings).map_err(|problem| Failure::Input(problem.to_string().into()))?)
        }
        false => None,
    };
    let password = match &import.password_file {
        Some(path) => {
            let text = access::read_password(path);
            let text = text.map_err(|why| Failure::Input(format!("{}: {why}", path.display()).into()))?;
            warn_about_whitespace(&text);
            Some(text.into_bytes())
        }
        None => None,
    };
    let server = Server { address: address.clone(), tls, username: import.user.clone(), password };
    let mut source = input::open(&import.file, None)?;
    let progress = Progress::count("publish");
    let mut step = |done, all| progress.set(done, all);
    let runtime = Builder::new_current_thread().enable_all().build().map_err(other_failure)?;
    let now = Clock::machine().now();
    let request = (selection, import.mode());
    let (published, conflicts) = runtime.block_on(backup::publish(&mut source, request, &server, now, &mut step))?;
    drop(progress);
    let Published { published, unconfirmed, stripped, expired, reserved, refused, reasons, damaged } = published;
    let mut text = format!("published to {address}: {}\n", quantity(published, "retained message"));
    for (count, what) in [
        (stripped, "were published without expiry and properties, which the server does not support"),
        (expired, "were skipped because they have expired"),
        (reserved, "were skipped because their topics begin with $"),
    ] {
        if count > 0 {
            text += &format!("{count} {what}\n");
        }
    }
    if let Some(why) = unconfirmed {
        text += &format!("check that the server has stored all messages: {why}\n");
    }
    warn_if_damaged(damaged);
    print(&(text + &describe_conflicts(&conflicts)))?;
    if refused > 0 {
        return Err(other_failure(format!("{refused} were refused:\n{}", reasons.join("\n"))));
    }
    Ok(())
}
