//! Converts mosquitto's configuration and database.
//!
//! ```text
//! mosquitto.conf ─> conf ─> translate ─> toml, report ─┐
//! mosquitto.db   ─> db   ─> convert ───────────────────┴─> load: ordinary operations into an ordinary store
//! ```
//!
//! Everything is read and checked before anything is written, and files are moved into place when they are complete.

mod conf;
mod convert;
mod db;
mod error;
mod go_auth;
mod load;
mod report;
mod running;
mod toml;
mod translate;

pub use crate::convert::Counts;
pub use error::ImportError;
pub use load::LoadError;
pub use report::{Entry, OptionOutcome, Report};
pub use running::{process_of, working_folder_of};

use crate::convert::{Conversion, SessionRules};
use db::Database;
use nightjar_base::Wall;
use nightjar_config::internal::Config;
use nightjar_config::{Sources, access};
use nightjar_policy::BRIDGE_PREFIX;
use nightjar_shard::{NEVER, QueueLimits};
use nightjar_store::StoreConfig;
use std::fs;
use std::io::{BufReader, ErrorKind, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use toml::Toml;
use translate::Translation;

/// The generated config file.
const CONFIG_FILE: &str = "nightjar.toml";
/// The default data directory, within the output directory.
const DATA_DIR: &str = "data";
/// The subdirectory of the data directory that holds the data until it is complete. The data directory itself is never
/// renamed, because it may be a symbolic link or a mount point.
const STAGING_DIR: &str = "mosquitto.unfinished";
/// The name prefix of the subdirectories that preserve the data directory's content from before an import.
pub const BEFORE_IMPORT: &str = "before-import-";
/// The password file that is created if mosquitto's settings admit nobody.
const PASSWORD_FILE: &str = "passwords";
/// The access rules file that is created if a plugin may have controlled access. It denies everything.
const RULES_FILE: &str = "rules";
const RULES_TEXT: &str = "# Anything that no rule allows is denied. See docs/access-rules.md.
#
# allow user ann to all on ann/#
";

/// What to import, and where to write it.
#[derive(Clone, Debug)]
pub struct Request {
    /// mosquitto's config file.
    pub conf: PathBuf,
    /// mosquitto's database, if it is not at the path in the configuration.
    pub db: Option<PathBuf>,
    /// The output directory.
    pub out: PathBuf,
    /// The data directory; by default, `data` in the output directory.
    pub data: Option<PathBuf>,
    /// Whether to replace an existing config file.
    pub force: bool,
}

/// The result of an import before it is written.
#[derive(Debug)]
pub struct ImportPlan {
    out: PathBuf,
    data: PathBuf,
    force: bool,
    head: String,
    toml: Toml,
    /// The text of `head` and `toml`.
    config: String,
    needs_passwords: bool,
    needs_rules: bool,
    converted_files: Vec<(PathBuf, String)>,
    conversion: Option<Conversion>,
    now: Wall,
    /// What happens to each option.
    pub report: Report,
    /// The database and its format, if there is one.
    pub database: Option<(PathBuf, u32)>,
}

impl ImportPlan {
    /// Reads and checks everything. Writes nothing.
    ///
    /// # Errors
    /// When the configuration or the database is invalid.
    pub fn new(request: &Request, now: Wall) -> Result<Self, ImportError> {
        Self::with_working_folder(request, &working_folder_of(&request.conf).unwrap_or_default(), now)
    }

    /// Like [`Self::new`], but resolves relative paths against mosquitto's working directory `working`.
    ///
    /// # Errors
    /// When the configuration or the database is invalid.
    pub fn with_working_folder(request: &Request, working: &Path, now: Wall) -> Result<Self, ImportError> {
        let out = std::path::absolute(&request.out)
            .map_err(|source| ImportError::Write { path: request.out.clone(), source })?;
        if out.to_str().is_none() {
            return Err(ImportError::Unreadable { path: out, why: "expected a path in UTF-8".to_owned() });
        }
        let data = request.data.clone().unwrap_or_else(|| out.join(DATA_DIR));
        let mut translation = translate::translate(&request.conf, &out, &data, working)
            .map_err(|errors| ImportError::Configuration { lines: errors.iter().map(ToString::to_string).collect() })?;
        let running = running::process_of(&request.conf);
        let found = read_database(request.db.as_deref(), running, &mut translation)?;
        let (database, mut conversion) = match found {
            Some((path, database)) => {
                let version = database.version;
                let conversion = convert_database(database, &mut translation, now)
                    .map_err(|why| ImportError::Unreadable { path: path.clone(), why })?;
                (Some((path, version)), Some(conversion))
            }
            None => (None, None),
        };
        if !translation.users.is_empty() {
            conversion.get_or_insert_default().users = std::mem::take(&mut translation.users);
        }
        let counts = conversion.as_ref().map(|conversion| conversion.counts).unwrap_or_default();
        set_queue_limits(&mut translation, counts);
        set_subscription_limit(&mut translation, counts);
        let (needs_passwords, needs_rules) = (translation.needs_passwords, translation.needs_rules);
        let head = format!(
            "Written by `nightjar import mosquitto` from {}.\nSee docs/configuration.md for all settings.",
            request.conf.display()
        );
        let converted_files = std::mem::take(&mut translation.converted_files);
        let (toml, report) = translation.finish();
        Ok(Self {
            out,
            data,
            force: request.force,
            config: toml.finish(&head),
            head,
            toml,
            needs_passwords,
            needs_rules,
            converted_files,
            conversion,
            now,
            report,
            database,
        })
    }

    /// Numbers of imported items.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.conversion.as_ref().map(|conversion| conversion.counts).unwrap_or_default()
    }

    /// The text of the config file.
    #[must_use]
    pub fn config(&self) -> &str {
        &self.config
    }

    /// Rewrites the paths of mosquitto's files in the configuration. `place` returns the new path, or `None` to keep
    /// it.
    pub fn replace_paths(&mut self, mut place: impl FnMut(&Path) -> Option<PathBuf>) {
        let is_converted = |path: &Path| self.converted_files.iter().any(|(converted, _)| converted == path);
        self.toml.replace_paths(|path| if is_converted(path) { None } else { place(path) });
        self.config = self.toml.finish(&self.head);
    }

    /// Rewrites the paths of Unix socket listeners. `place` returns the new path, or `None` to keep it.
    pub fn replace_sockets(&mut self, place: impl FnMut(&Path) -> Option<PathBuf>) {
        self.toml.replace_sockets(place);
        self.config = self.toml.finish(&self.head);
    }

    /// The path of the config file.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.out.join(CONFIG_FILE)
    }

    /// The path of the data directory.
    #[must_use]
    pub fn data_path(&self) -> PathBuf {
        self.data.clone()
    }

    /// The additional files that the import creates unless they already exist.
    pub fn new_files(&self) -> impl Iterator<Item = PathBuf> {
        let all = [(self.needs_passwords, PASSWORD_FILE), (self.needs_rules, RULES_FILE)];
        all.into_iter().filter(|(needed, _)| *needed).map(|(_, name)| self.out.join(name))
    }

    /// The files that are converted from a plugin's files. Like the config file, they replace existing files only with
    /// `force`.
    pub fn converted_files(&self) -> impl Iterator<Item = PathBuf> {
        self.converted_files.iter().map(|(path, _)| path.clone())
    }

    /// The reasons why the result cannot be written, one line each.
    #[must_use]
    pub fn obstacles(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.out.exists() && !self.out.is_dir() {
            return vec![format!("{}: is not a directory: choose another path with --out", self.out.display())];
        }
        for file in self.converted_files().chain([self.config_path()]).filter(|file| file.exists() && !self.force) {
            found.push(format!("{}: already exists; --force replaces it", file.display()));
        }
        let data = self.data_path();
        let unfinished = data.join(STAGING_DIR);
        match content_of(&data) {
            Ok(content) if content.contains(&unfinished) => {
                found.push(format!(
                    "{}: contains files from an interrupted import: empty the directory",
                    data.display()
                ));
            }
            Ok(content) if !content.is_empty() && self.conversion.is_some() => {
                found.push(format!("{}: is not empty: choose another directory with --out", data.display()));
            }
            Ok(_) => {}
            Err(error) => found.push(format!("{}: {}", data.display(), access::explain(&data, "read", &error))),
        }
        found
    }

    /// Writes the config file and the data.
    ///
    /// # Errors
    /// When the output exists or cannot be written. Then nothing is left behind.
    pub fn write(&self) -> Result<(), ImportError> {
        let obstacles = self.obstacles();
        if !obstacles.is_empty() {
            return Err(ImportError::OutputExists(obstacles));
        }
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| ImportError::Write { path, source }
        };
        fs::create_dir_all(&self.out).map_err(failed(&self.out))?;
        let mut unfinished = UnfinishedOutput { config: self.out.join(format!("{CONFIG_FILE}.new")), data: Vec::new() };
        write_file(&unfinished.config, &self.config).map_err(failed(&unfinished.config))?;
        // Check the generated configuration.
        let sources = Sources { file: Some(unfinished.config.clone()), ..Sources::default() };
        let config = Config::load(&sources).map_err(ImportError::InvalidResult)?.config;
        if let Some(conversion) = &self.conversion {
            let dir = self.data.join(STAGING_DIR);
            unfinished.data.push(if self.data.exists() { dir.clone() } else { self.data.clone() });
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed(&dir))?;
            let store = StoreConfig { shards: config.store.shards, ..StoreConfig::new(&dir) };
            load::load(store, conversion, queue_limits(&config), self.now)?;
            move_content(&dir, &self.data, &mut unfinished.data).map_err(failed(&self.data))?;
        }
        for (needed, name, text) in [
            (self.needs_passwords, PASSWORD_FILE, "# Add users with `nightjar passwd add`.\n"),
            (self.needs_rules, RULES_FILE, RULES_TEXT),
        ] {
            let path = self.out.join(name);
            if needed && !path.exists() {
                write_file(&path, text).map_err(failed(&path))?;
            }
        }
        for (path, text) in &self.converted_files {
            let new_path = path.with_added_extension("new");
            unfinished.data.push(new_path.clone());
            write_file(&new_path, text).map_err(failed(path))?;
        }
        for path in self.converted_files() {
            fs::rename(path.with_added_extension("new"), &path).map_err(failed(&path))?;
        }
        fs::rename(&unfinished.config, self.config_path()).map_err(failed(&self.config_path()))?;
        unfinished.data.clear();
        fs::File::open(&self.out).and_then(|dir| dir.sync_all()).map_err(failed(&self.out))
    }
}

/// The entries of a data directory, except for `lost+found` and the content that earlier imports have preserved.
///
/// # Errors
/// If the directory exists but cannot be read.
pub fn content_of(data: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries: Vec<fs::DirEntry> = match fs::read_dir(data) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<Result<_, _>>()?,
    };
    let stays = |name: &str| name == "lost+found" || name.starts_with(BEFORE_IMPORT);
    Ok(entries.iter().filter(|entry| !stays(&entry.file_name().to_string_lossy())).map(fs::DirEntry::path).collect())
}

/// Moves the content of `dir` into `data`, records the new paths in `moved`, and removes `dir`.
fn move_content(dir: &Path, data: &Path, moved: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()? {
        let to = data.join(entry.file_name());
        fs::rename(entry.path(), &to)?;
        moved.push(to);
    }
    fs::remove_dir(dir)?;
    fs::File::open(data)?.sync_all()
}

/// The output written so far. Dropping it deletes these paths, unless they were renamed or removed from the list.
struct UnfinishedOutput {
    config: PathBuf,
    data: Vec<PathBuf>,
}

impl Drop for UnfinishedOutput {
    fn drop(&mut self) {
        for path in self.data.iter().chain([&self.config]) {
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
    }
}

/// Writes a file that may contain secrets, readable by its owner and group only, whatever the umask is.
fn write_file(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o640).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o640))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Reads the database at the given path, or at the path in the configuration.
fn read_database(
    named: Option<&Path>,
    running: Option<u32>,
    translation: &mut Translation,
) -> Result<Option<(PathBuf, Database)>, ImportError> {
    let Some(path) = named.map(Path::to_owned).or_else(|| translation.database.clone()) else {
        translation.note(
            "mosquitto's persistence is disabled (no `persistence true`): there are no sessions or messages to \
                 import",
        );
        return Ok(None);
    };
    let unreadable = |error: std::io::Error| ImportError::Unreadable {
        why: access::explain(&path, "read", &error),
        path: path.clone(),
    };
    let mut file = match fs::File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => {
            let path = path.display();
            match running {
                Some(process) => translation.note(format!(
                    "NO DATA WAS FOUND: mosquitto is running (process {process}) and has not saved yet, so {path} \
                     does not exist. Stop mosquitto and import again"
                )),
                None => translation.note_loss(format!(
                    "NO DATA WAS FOUND: {path} does not exist; use --db FILE to specify another database"
                )),
            }
            return Ok(None);
        }
        opened => opened.map_err(unreadable)?,
    };
    if let Some(process) = running {
        translation.note(format!(
            "mosquitto is running (process {process}): {} lacks any data received since the last save. Stop mosquitto \
             and import again",
            path.display()
        ));
    }
    let found = file.metadata().map_err(unreadable)?;
    if !found.is_file() {
        return Err(ImportError::Unreadable { why: "expected a file".to_owned(), path });
    }
    let mut header = [0; db::sqlite::HEADER.len()];
    if file.read(&mut header).map_err(unreadable)? == header.len() && header == *db::sqlite::HEADER {
        let database = db::sqlite::read(&path).map_err(|why| ImportError::Unreadable { path: path.clone(), why })?;
        return Ok(Some((path, database)));
    }
    file.rewind().map_err(unreadable)?;
    let database = db::read(&mut BufReader::with_capacity(1 << 20, file), found.len());
    let database = database.map_err(|failure| match failure {
        db::ReadError::Damaged(db::Damage { offset, what }) => {
            ImportError::Database { path: path.clone(), offset, what }
        }
        db::ReadError::Io(error) => unreadable(error),
    })?;
    Ok(Some((path, database)))
}

/// Converts the database and notes what is lost.
fn convert_database(mut database: Database, translation: &mut Translation, now: Wall) -> Result<Conversion, String> {
    if !database.complete {
        translation.note(
            "mosquitto was running when it wrote the database, so any data received later is missing. Stop mosquitto \
             and import again",
        );
    }
    bridge_sessions(&mut database, translation);
    std::mem::take(&mut database.invalid).into_iter().for_each(|what| translation.note_loss(what));
    if database.more_invalid > 0 {
        translation.note_loss(format!("{} more records are not valid in MQTT", database.more_invalid));
    }
    // Later versions store port 0 for an offline client, so its user name may come from a listener that did not verify
    // it.
    let ports = &translation.ports_without_user_names;
    let nameless = |client: &&mut db::Client| ports.contains(&client.port) || (client.port == 0 && !ports.is_empty());
    database.clients.iter_mut().filter(nameless).for_each(|client| client.user = None);
    let rules =
        SessionRules { now, expiration: translation.expiration, authenticates_users: translation.authenticates_users };
    let conversion = Conversion::new(database, &rules)?;
    let counts = conversion.counts;
    let mut note_loss = |number: u64, text: &str| {
        if number > 0 {
            translation.note(format!("{number} {text}"));
        }
    };
    note_loss(
        counts.expired_sessions,
        "sessions are skipped: they have expired or belong to bridges that are not imported",
    );
    note_loss(counts.expired_with_session, "messages queued in those sessions are skipped");
    note_loss(counts.expired_messages, "messages are skipped: they have expired or are missing from the database");
    note_loss(
        counts.unacknowledged,
        "incoming messages are skipped: mosquitto had not acknowledged them, so their publishers will resend them",
    );
    note_loss(counts.orphans, "records are skipped: the database has no session for their clients");
    note_loss(
        counts.renumbered,
        "in-flight messages get new packet identifiers; at QoS 1, clients will treat them as new messages",
    );
    note_loss(
        counts.renumbered_qos2,
        "renumbered messages have QoS 2: clients that received but did not acknowledge them will get duplicates",
    );
    translation
        .note("mosquitto's database does not store shared subscriptions: clients that use them must subscribe again");
    Ok(conversion)
}

/// Converts the sessions of mosquitto's bridges to those of Nightjar's, which have other client identifiers.
fn bridge_sessions(database: &mut Database, translation: &mut Translation) {
    let reserved = |client: &db::Client| client.id.starts_with(BRIDGE_PREFIX);
    let before = database.clients.len();
    database.clients.retain(|client| !reserved(client));
    if database.clients.len() < before {
        translation.note(format!(
            "sessions are skipped because their client IDs begin with {BRIDGE_PREFIX}, which is reserved for bridges"
        ));
    }
    for bridge in translation.bridges.clone() {
        let Some(client) = database.clients.iter_mut().find(|client| bridge.owns_session(&client.id)) else { continue };
        if let Some(id) = bridge.remote_id(&client.id) {
            bridge.write_client_id(&mut translation.toml, id);
        }
        (client.id, client.user) = (format!("{BRIDGE_PREFIX}{}", bridge.name), None);
        // mosquitto stores no expiry interval for bridges, since their sessions never end.
        (client.expiry, client.expiry_time) = (NEVER, 0);
        translation.note(format!("bridge {} keeps its queue of {} messages", bridge.name, client.outgoing.len()));
    }
}

/// Sets the queue limits from the configuration, raised if an imported queue is larger.
fn set_queue_limits(translation: &mut Translation, counts: Counts) {
    let default = Config::default().session;
    let queues = translation.queues;
    for (key, configured, default, needed, what) in [
        ("queue_messages", queues.messages, default.queue_messages, counts.longest_queue, "messages"),
        ("queue_bytes", queues.bytes, default.queue_bytes, counts.largest_queue, "bytes"),
    ] {
        let limit = configured.unwrap_or(default);
        let raised = if needed > limit { needed.saturating_mul(2) } else { limit };
        if raised > limit {
            translation.note(format!(
                "session.{key} = {raised}, not {limit}: a session has {needed} {what} queued, so the limit is raised \
                 to avoid data loss"
            ));
        }
        if configured.is_some() || raised > limit {
            let value = if raised == u64::MAX { "\"unlimited\"".to_owned() } else { raised.to_string() };
            translation.toml.set("session", key, value);
        }
    }
}

/// Raises the subscription limit if an imported session reaches it. Mosquitto has no such limit.
fn set_subscription_limit(translation: &mut Translation, counts: Counts) {
    let (limit, needed) = (Config::default().mqtt.max_subscriptions as u64, counts.most_subscriptions);
    if needed >= limit {
        let raised = needed * 2;
        translation.toml.set("mqtt", "max_subscriptions", raised.to_string());
        translation
            .note(format!("mqtt.max_subscriptions = {raised}, not {limit}: a session has {needed} subscriptions"));
    }
}

fn queue_limits(config: &Config) -> QueueLimits {
    let session = &config.session;
    QueueLimits { messages: session.queue_messages, bytes: session.queue_bytes, policy: session.queue_overflow.into() }
}
