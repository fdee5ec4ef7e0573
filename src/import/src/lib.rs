//! Converts mosquitto's configuration and database.
//!
//! ```text
//! mosquitto.conf ─> conf ─> translate ─> toml, report ─┐
//! mosquitto.db   ─> db   ─> convert ───────────────────┴─> load: ordinary operations into an ordinary store
//! ```
//!
//! Everything is read and checked before anything is written, and files are moved into place when they are complete.
//!
//! A broker can also run in mosquitto's place. `drop_in` then translates the configuration in memory, `export` converts
//! the store back, and `volume` decides when to import.

mod conf;
mod convert;
mod db;
mod drop_in;
mod error;
mod export;
mod go_auth;
mod load;
mod new_file;
mod output;
mod persistence;
mod report;
mod running;
mod toml;
mod translate;
mod volume;

pub use crate::convert::Counts;
pub use crate::drop_in::{DropIn, MosquittoArguments};
pub use crate::export::{ExportReport, ExportSource};
pub use crate::volume::{Volume, VolumeError, VolumeImport};
pub use error::ImportError;
pub use load::LoadError;
pub use output::{BEFORE_IMPORT, content_of};
pub use report::OptionOutcome;
pub(crate) use report::Report;
pub use running::{process_of, working_folder_of};

use crate::convert::Conversion;
use nightjar_base::Wall;
use nightjar_config::{Config, Sources, access};
use nightjar_store::StoreConfig;
use output::{UnfinishedOutput, move_directory_content, write_private_file};
use persistence::{convert_database, queue_limits, read_database, set_queue_limits, set_subscription_limit};
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use toml::Toml;

/// The generated config file.
const CONFIG_FILE: &str = "nightjar.toml";
/// The default data directory, within the output directory.
const DATA_DIR: &str = "data";
/// The subdirectory of the data directory that holds the data until it is complete. The data directory itself is never
/// renamed, because it may be a symbolic link or a mount point.
const STAGING_DIR: &str = "mosquitto.unfinished";
/// The empty password file that is created if authentication is required, but no users could be imported.
const PASSWORD_FILE: &str = "passwords";
/// The access rules file that is created if a plugin may have controlled access. It denies everything.
const RULES_FILE: &str = "rules";
const DENY_ALL_RULES_TEXT: &str = "# Anything that no rule allows is denied. See docs/access-rules.md.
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
    output_dir: PathBuf,
    data_dir: PathBuf,
    force: bool,
    header_comment: String,
    toml: Toml,
    /// The text of the config file, rendered from `header_comment` and `toml`.
    config_text: String,
    needs_empty_password_file: bool,
    needs_deny_all_rules: bool,
    converted_files: Vec<(PathBuf, String)>,
    conversion: Option<Conversion>,
    now: Wall,
    /// The report of what happens to each of mosquitto's options.
    pub report: Report,
    /// The path and format version of mosquitto's database, if there is one.
    pub database: Option<(PathBuf, u32)>,
}

impl ImportPlan {
    /// Reads and checks mosquitto's configuration and database, without writing anything.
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
                let version = database.format_version;
                let conversion = convert_database(database, &mut translation, now)
                    .map_err(|why| ImportError::Unreadable { path: path.clone(), why })?;
                (Some((path, version)), Some(conversion))
            }
            None => (None, None),
        };
        if !translation.user_commands.is_empty() {
            conversion.get_or_insert_default().user_commands = std::mem::take(&mut translation.user_commands);
        }
        let counts = conversion.as_ref().map(|conversion| conversion.counts).unwrap_or_default();
        set_queue_limits(&mut translation, counts);
        set_subscription_limit(&mut translation, counts);
        let (needs_empty_password_file, needs_deny_all_rules) =
            (translation.needs_empty_password_file, translation.needs_deny_all_rules);
        let head = format!(
            "Written by `nightjar import mosquitto` from {}.\nSee docs/configuration.md for all settings.",
            request.conf.display()
        );
        let converted_files = std::mem::take(&mut translation.converted_files);
        let (toml, report) = translation.finish();
        Ok(Self {
            output_dir: out,
            data_dir: data,
            force: request.force,
            config_text: toml.render(&head),
            header_comment: head,
            toml,
            needs_empty_password_file,
            needs_deny_all_rules,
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
        &self.config_text
    }

    /// Rewrites the paths of mosquitto's files in the configuration. `place` returns the new path, or `None` to keep
    /// it.
    pub fn replace_paths(&mut self, mut place: impl FnMut(&Path) -> Option<PathBuf>) {
        let is_converted = |path: &Path| self.converted_files.iter().any(|(converted, _)| converted == path);
        self.toml.replace_paths(|path| if is_converted(path) { None } else { place(path) });
        self.config_text = self.toml.render(&self.header_comment);
    }

    /// Rewrites the paths of Unix socket listeners. `place` returns the new path, or `None` to keep it.
    pub fn replace_sockets(&mut self, place: impl FnMut(&Path) -> Option<PathBuf>) {
        self.toml.replace_sockets(place);
        self.config_text = self.toml.render(&self.header_comment);
    }

    /// The path of the config file.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.output_dir.join(CONFIG_FILE)
    }

    /// The path of the data directory.
    #[must_use]
    pub fn data_path(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// The additional files that the import creates unless they already exist.
    pub fn new_files(&self) -> impl Iterator<Item = PathBuf> {
        let all = [(self.needs_empty_password_file, PASSWORD_FILE), (self.needs_deny_all_rules, RULES_FILE)];
        all.into_iter().filter(|(needed, _)| *needed).map(|(_, name)| self.output_dir.join(name))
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
        if self.output_dir.exists() && !self.output_dir.is_dir() {
            return vec![format!("{}: is not a directory: choose another path with --out", self.output_dir.display())];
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
    /// When the output exists or cannot be written. The unfinished config file and data are then removed. The output
    /// directory remains, as do any password or rules files that are already in place. If only the final sync of the
    /// directory fails, the whole output remains.
    pub fn write(&self) -> Result<(), ImportError> {
        let obstacles = self.obstacles();
        if !obstacles.is_empty() {
            return Err(ImportError::OutputExists(obstacles));
        }
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| ImportError::Write { path, source }
        };
        fs::create_dir_all(&self.output_dir).map_err(failed(&self.output_dir))?;
        let mut unfinished = UnfinishedOutput {
            config_path: self.output_dir.join(format!("{CONFIG_FILE}.new")),
            data_paths: Vec::new(),
        };
        write_private_file(&unfinished.config_path, &self.config_text).map_err(failed(&unfinished.config_path))?;
        // Check the generated configuration.
        let sources = Sources { file: Some(unfinished.config_path.clone()), ..Sources::default() };
        let config = Config::load(&sources).map_err(ImportError::InvalidResult)?.config;
        if let Some(conversion) = &self.conversion {
            let dir = self.data_dir.join(STAGING_DIR);
            unfinished.data_paths.push(if self.data_dir.exists() { dir.clone() } else { self.data_dir.clone() });
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed(&dir))?;
            let store = StoreConfig { shards: config.store.shards, ..StoreConfig::new(&dir) };
            load::load_into_store(store, conversion, queue_limits(&config), self.now)?;
            move_directory_content(&dir, &self.data_dir, &mut unfinished.data_paths).map_err(failed(&self.data_dir))?;
        }
        for (needed, name, text) in [
            (self.needs_empty_password_file, PASSWORD_FILE, "# Add users with `nightjar passwd add`.\n"),
            (self.needs_deny_all_rules, RULES_FILE, DENY_ALL_RULES_TEXT),
        ] {
            let path = self.output_dir.join(name);
            if needed && !path.exists() {
                write_private_file(&path, text).map_err(failed(&path))?;
            }
        }
        for (path, text) in &self.converted_files {
            let new_path = path.with_added_extension("new");
            unfinished.data_paths.push(new_path.clone());
            write_private_file(&new_path, text).map_err(failed(path))?;
        }
        for path in self.converted_files() {
            fs::rename(path.with_added_extension("new"), &path).map_err(failed(&path))?;
        }
        fs::rename(&unfinished.config_path, self.config_path()).map_err(failed(&self.config_path()))?;
        unfinished.data_paths.clear();
        fs::File::open(&self.output_dir).and_then(|dir| dir.sync_all()).map_err(failed(&self.output_dir))
    }
}
