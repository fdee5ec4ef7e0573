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
mod load;
mod report;
mod running;
mod toml;
mod translate;

pub use crate::convert::Counts;
pub use error::ImportError;
pub use load::LoadError;
pub use report::{Entry, OptionOutcome, Report};
pub use running::process_of;

use crate::convert::{Conversion, SessionRules};
use db::Database;
use nightjar_base::Wall;
use nightjar_broker::BRIDGE_PREFIX;
use nightjar_config::{Config, Sources, access};
use nightjar_shard::{NEVER, Overflow, QueueLimits};
use nightjar_store::StoreConfig;
use std::fs;
use std::io::{BufReader, ErrorKind, Read as _, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use toml::Toml;
use translate::Translation;

/// The generated config file.
const CONFIG_FILE: &str = "nightjar.toml";
/// The folder for the data.
const DATA_FOLDER: &str = "data";
/// The password file that is created if mosquitto's settings admit nobody.
const PASSWORD_FILE: &str = "passwords";
/// The file with access rules that is created if a plugin may have decided. It allows nothing.
const RULES_FILE: &str = "rules";
const RULES_TEXT: &str = "\
# What no rule allows is denied: without one, everything. See docs/access-rules.md.
#
# allow user ann to all on ann/#
";

/// What to import, and where to write it.
#[derive(Clone, Debug)]
pub struct Request {
    /// mosquitto's config file.
    pub conf: PathBuf,
    /// Its database, if it is not where the configuration says.
    pub db: Option<PathBuf>,
    /// The output folder.
    pub out: PathBuf,
    /// The data folder, if it is not to be in the output folder.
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
    needs_passwords: bool,
    needs_rules: bool,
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
        let out = std::path::absolute(&request.out)
            .map_err(|source| ImportError::Write { path: request.out.clone(), source })?;
        if out.to_str().is_none() {
            return Err(ImportError::Unreadable { path: out, why: "expected a path in UTF-8".to_owned() });
        }
        let data = request.data.clone().unwrap_or_else(|| out.join(DATA_FOLDER));
        let mut translation = translate::translate(&request.conf, &out, &data)
            .map_err(|wrong| ImportError::Configuration { lines: wrong.iter().map(ToString::to_string).collect() })?;
        let running = running::process_of(&request.conf);
        let found = read_database(request.db.as_deref(), running, &mut translation)?;
        let (database, mut work) = match found {
            Some((path, database)) => {
                let version = database.version;
                let work = convert_database(database, &mut translation, now)
                    .map_err(|why| ImportError::Unreadable { path: path.clone(), why })?;
                (Some((path, version)), Some(work))
            }
            None => (None, None),
        };
        if !translation.users.is_empty() {
            work.get_or_insert_default().users = std::mem::take(&mut translation.users);
        }
        set_queue_limits(&mut translation, work.as_ref().map(|work| work.counts).unwrap_or_default());
        let (needs_passwords, needs_rules) = (translation.needs_passwords, translation.needs_rules);
        let head = format!(
            "Written by `nightjar import mosquitto` from {}.\nEvery setting is told in docs/configuration.md.",
            request.conf.display()
        );
        let (toml, report) = translation.finish();
        Ok(Self {
            out,
            data,
            force: request.force,
            head,
            toml,
            needs_passwords,
            needs_rules,
            conversion: work,
            now,
            report,
            database,
        })
    }

    /// Numbers of imported items.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.conversion.as_ref().map(|work| work.counts).unwrap_or_default()
    }

    /// The text of the config file.
    #[must_use]
    pub fn config(&self) -> String {
        self.toml.finish(&self.head)
    }

    /// Lets the configuration name another path for each file of mosquitto's for which `place` has one.
    pub fn replace_paths(&mut self, place: impl FnMut(&Path) -> Option<PathBuf>) {
        self.toml.replace_paths(place);
    }

    /// Lets each listener on a Unix socket have another path, if `place` has one.
    pub fn replace_sockets(&mut self, place: impl FnMut(&Path) -> Option<PathBuf>) {
        self.toml.replace_sockets(place);
    }

    /// The path of the config file.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.out.join(CONFIG_FILE)
    }

    /// The path of the data folder.
    #[must_use]
    pub fn data_path(&self) -> PathBuf {
        self.data.clone()
    }

    /// Files besides the configuration that are written if they are not there.
    pub fn new_files(&self) -> impl Iterator<Item = PathBuf> {
        let all = [(self.needs_passwords, PASSWORD_FILE), (self.needs_rules, RULES_FILE)];
        all.into_iter().filter(|(needed, _)| *needed).map(|(_, name)| self.out.join(name))
    }

    fn unfinished_data_path(&self) -> PathBuf {
        let mut path = self.data.clone().into_os_string();
        path.push(".importing");
        path.into()
    }

    /// Reasons why the result cannot be written, one a line.
    #[must_use]
    pub fn obstacles(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.out.exists() && !self.out.is_dir() {
            return vec![format!("{}: is no folder: choose another with --out", self.out.display())];
        }
        let config = self.config_path();
        if config.exists() && !self.force {
            found.push(format!("{}: is there already; --force replaces it", config.display()));
        }
        let data = self.data_path();
        match fs::read_dir(&data).map(|mut entries| entries.next().is_some()) {
            Ok(false) => {}
            Ok(true) if self.conversion.is_some() => {
                found.push(format!("{}: holds something already: choose another --out", data.display()));
            }
            Ok(true) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => found.push(format!("{}: {}", data.display(), access::explain(&data, "read", &error))),
        }
        let beside = self.unfinished_data_path();
        if beside.exists() {
            found.push(format!("{}: an import that was cut short has left it: remove it", beside.display()));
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
        let unfinished =
            UnfinishedOutput { config: self.out.join(format!("{CONFIG_FILE}.new")), data: self.unfinished_data_path() };
        write_file(&unfinished.config, &self.config()).map_err(failed(&unfinished.config))?;
        // Check the generated configuration.
        let sources = Sources { file: Some(unfinished.config.clone()), ..Sources::default() };
        let config = Config::load(&sources).map_err(ImportError::InvalidResult)?.config;
        if let Some(work) = &self.conversion {
            let store = StoreConfig { shards: config.store.shards, ..StoreConfig::new(&unfinished.data) };
            load::load(store, work, queue_limits(&config), self.now)?;
        }
        for (needed, name, text) in [
            (self.needs_passwords, PASSWORD_FILE, "# Users are added by `nightjar passwd add`.\n"),
            (self.needs_rules, RULES_FILE, RULES_TEXT),
        ] {
            let path = self.out.join(name);
            if needed && !path.exists() {
                write_file(&path, text).map_err(failed(&path))?;
            }
        }
        if self.conversion.is_some() {
            fs::rename(&unfinished.data, self.data_path()).map_err(failed(&self.data_path()))?;
        }
        fs::rename(&unfinished.config, self.config_path()).map_err(failed(&self.config_path()))?;
        fs::File::open(&self.out).and_then(|folder| folder.sync_all()).map_err(failed(&self.out))
    }
}

/// Unfinished output under temporary names. Removed on drop unless it was renamed.
struct UnfinishedOutput {
    config: PathBuf,
    data: PathBuf,
}

impl Drop for UnfinishedOutput {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.config);
        let _ = fs::remove_dir_all(&self.data);
    }
}

/// Writes a file that may contain secrets, readable by its owner and group only.
fn write_file(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o640).open(path)?;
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
        translation
            .note("mosquitto kept no data (no `persistence true`): there are no sessions and messages to import");
        return Ok(None);
    };
    let unreadable = |error: std::io::Error| ImportError::Unreadable {
        why: access::explain(&path, "read", &error),
        path: path.clone(),
    };
    let mut file = match fs::File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => {
            let path = path.display();
            translation.note(match running {
                Some(process) => format!(
                    "NO DATA WAS FOUND: mosquitto runs (process {process}) and has not saved yet: {path} is not there. Stop it, \
                     and import again"
                ),
                None => format!("NO DATA WAS FOUND: {path} is not there; --db FILE names another database"),
            });
            return Ok(None);
        }
        opened => opened.map_err(unreadable)?,
    };
    if let Some(process) = running {
        translation.note(format!(
            "mosquitto runs (process {process}): what it took since it saved {} is not in there. Stop it, and import again",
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
            "mosquitto was running when it wrote the database: what it took since is not in there. Stop it, and import \
             again",
        );
    }
    bridge_sessions(&mut database, translation);
    let nameless = |client: &&mut db::Client| translation.nameless_ports.contains(&client.port);
    database.clients.iter_mut().filter(nameless).for_each(|client| client.user = None);
    let rules = SessionRules { now, expiration: translation.expiration, proves_users: translation.proves_users };
    let conversion = Conversion::new(database, &rules)?;
    let counts = conversion.counts;
    let mut note_loss = |number: u64, text: &str| {
        if number > 0 {
            translation.note(format!("{number} {text}"));
        }
    };
    note_loss(
        counts.expired_sessions,
        "sessions are left out: their time is over, or they are of bridges that are not kept",
    );
    note_loss(counts.expired_with_session, "messages are left out that waited in those sessions");
    note_loss(counts.expired_messages, "messages are left out: their time is over, or the database does not hold them");
    note_loss(
        counts.unacknowledged,
        "messages from clients are left out: mosquitto had not acknowledged them, so their clients send them again",
    );
    note_loss(counts.orphans, "records are left out: the database holds no session of their clients");
    note_loss(
        counts.renumbered,
        "messages that were under way get other packet identifiers; clients take those of QoS 1 for new ones",
    );
    note_loss(
        counts.renumbered_qos2,
        "of them are of QoS 2: clients that had them already, and have not said so, get them twice",
    );
    translation.note("mosquitto's database holds no shared subscriptions: clients that have some must subscribe again");
    Ok(conversion)
}

/// Converts the sessions of mosquitto's bridges to those of Nightjar's, which have other client identifiers.
fn bridge_sessions(database: &mut Database, translation: &mut Translation) {
    let reserved = |client: &db::Client| client.id.starts_with(BRIDGE_PREFIX);
    let before = database.clients.len();
    database.clients.retain(|client| !reserved(client));
    if database.clients.len() < before {
        translation.note(format!(
            "sessions of clients whose identifiers begin with {BRIDGE_PREFIX} are left out: those are bridges"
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
        translation.note(format!("bridge {} goes on with its queue, {} messages", bridge.name, client.outgoing.len()));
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
                "session.{key} = {raised}, not {limit}: a session has {needed} {what} in its queue, and none is to be lost"
            ));
        }
        if configured.is_some() || raised > limit {
            let value = if raised == u64::MAX { "\"unlimited\"".to_owned() } else { raised.to_string() };
            translation.toml.set("session", key, value);
        }
    }
}

fn queue_limits(config: &Config) -> QueueLimits {
    let session = &config.session;
    QueueLimits {
        messages: session.queue_messages,
        bytes: session.queue_bytes,
        policy: match session.queue_overflow {
            nightjar_config::Overflow::DropOldest => Overflow::DropOldest,
            nightjar_config::Overflow::DropNewest => Overflow::DropNewest,
            nightjar_config::Overflow::Refuse => Overflow::Refuse,
        },
    }
}
