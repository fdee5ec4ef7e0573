//! From mosquitto's options to Nightjar's settings; each option gets an outcome and the reason for it.
//!
//! | file | its options |
//! | --- | --- |
//! | `listeners` | doors: addresses, TLS, WebSocket, and what mosquitto sets for each of them |
//! | `security` | who may come in, and what each may do |
//! | `files` | password files, ACL files, plugins: mosquitto may have others at each listener |
//! | `users` | users, groups and roles of mosquitto's dynamic security |
//! | `go_auth` | the mosquitto-go-auth plugin |
//! | `limits` | sessions, queues, packets, persistence |
//! | `log` | the log and the `$SYS` topics |
//! | `bridges` | bridges |
//!
//! Where something cannot be kept that protects (TLS-PSK, a topic prefix, a demanded certificate), the listener or
//! bridge is left out rather than opened wider than it was.

mod bridges;
mod files;
mod go_auth;
mod limits;
mod listeners;
mod log;
mod security;
mod users;

use super::conf::{CONTAINER_FOLDER, Conf, ConfError, ConfOption, Group};
use super::report::{Draft, OptionOutcome, Report};
use super::toml::Toml;
use nightjar_dynsec::Command;
use std::path::{Path, PathBuf};

pub(super) use limits::QueueBounds;

/// The translated configuration.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) toml: Toml,
    draft: Draft,
    conf: Conf,
    /// The path of the database, if there is one.
    pub(super) database: Option<PathBuf>,
    /// Whether to create an empty password file.
    pub(super) needs_passwords: bool,
    /// Whether to create access rules that deny everything.
    pub(super) needs_rules: bool,
    /// Whether user names are authenticated.
    pub(super) proves_users: bool,
    /// After how many seconds sessions without an expiry end.
    pub(super) expiration: Option<u64>,
    /// The queue limits.
    pub(super) queues: QueueBounds,
    /// Ports of listeners whose clients have no user name any more: it was the whole subject of a certificate, or what a client
    /// says of itself at an open listener.
    pub(super) nameless_ports: Vec<u16>,
    /// What puts the users, groups and roles of mosquitto's dynamic security into the store.
    pub(super) users: Vec<Command>,
    /// The path and text of each file that is converted from a plugin's.
    pub(super) converted_files: Vec<(PathBuf, String)>,
    /// The imported bridges.
    pub(super) bridges: Vec<bridges::ImportedBridge>,
}

impl Translation {
    /// Adds a note that concerns no single option.
    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.draft.note(text);
    }

    /// Adds one that tells of something that clients or their messages lose.
    pub(super) fn note_loss(&mut self, text: impl Into<String>) {
        self.draft.note_loss(text);
    }

    /// The config file and the report.
    pub(super) fn finish(self) -> (Toml, Report) {
        (self.toml, self.draft.finish(&self.conf))
    }
}

/// Translates the file `path`. `out` is the output folder, `data` that of the data, `working` the one that mosquitto
/// runs in.
///
/// # Errors
/// With all errors in the files.
pub(super) fn translate(path: &Path, out: &Path, data: &Path, working: &Path) -> Result<Translation, Vec<ConfError>> {
    let conf = Conf::read(path, working)?;
    let mut draft = Draft::new(&conf);
    for at in conf.all(&conf.global, "include_dir").filter(|&at| *conf.options[at].location.file != *path) {
        draft.replace_outcome(at, OptionOutcome::Honoured, "mosquitto ignores this option in included files");
    }
    if let Some(folder) = &conf.container_folder {
        draft.note(format!(
            "paths under {CONTAINER_FOLDER} refer to mosquitto's container: the files were read from {}",
            folder.display()
        ));
    }
    let mut writer = Writer {
        conf: &conf,
        toml: Toml::default(),
        draft,
        errors: Vec::new(),
        kept: Vec::new(),
        used_addresses: Vec::new(),
        nameless_ports: Vec::new(),
        dynamic_security: None,
        converted_files: Vec::new(),
    };
    writer.set_path("node", "data", data);
    writer.listeners();
    let security = writer.security(out);
    writer.shared();
    let (queues, expiration) = writer.limits();
    let database = writer.persistence();
    writer.log();
    let bridges = writer.bridges();
    let Writer { toml, draft, errors: wrong, nameless_ports, dynamic_security, converted_files, .. } = writer;
    if !wrong.is_empty() {
        return Err(wrong);
    }
    let security::Security { needs_passwords, needs_rules, proves_users } = security;
    Ok(Translation {
        toml,
        draft,
        conf,
        database,
        needs_passwords,
        needs_rules,
        proves_users,
        expiration,
        queues,
        nameless_ports,
        users: dynamic_security.map(|of| of.commands).unwrap_or_default(),
        converted_files,
        bridges,
    })
}

/// A listener that is imported.
struct KeptListener {
    /// Its index in the configuration; `None` for the default listener.
    group: Option<usize>,
    /// Its tables, one for each address.
    tables: Vec<String>,
    port: u16,
    /// Whether user names come from certificates.
    identity: bool,
    /// Whether it accepts clients without credentials.
    anonymous: bool,
}

/// A translation in progress.
struct Writer<'c> {
    conf: &'c Conf,
    toml: Toml,
    draft: Draft,
    errors: Vec<ConfError>,
    kept: Vec<KeptListener>,
    /// Addresses of the imported listeners.
    used_addresses: Vec<String>,
    nameless_ports: Vec<u16>,
    dynamic_security: Option<users::DynamicSecurity>,
    converted_files: Vec<(PathBuf, String)>,
}

impl<'c> Writer<'c> {
    fn option(&self, at: usize) -> &'c ConfOption {
        &self.conf.options[at]
    }

    fn honoured(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Honoured, text);
    }

    fn changed(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Changed, text);
    }

    fn unsupported(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Unsupported, text);
    }

    /// Leaves out the listener or bridge that has these options.
    fn leave_out_group(&mut self, group: &Group, why: &str) {
        self.conf.each(group).for_each(|at| self.draft.replace_outcome(at, OptionOutcome::Unsupported, why));
        if let Some(first) = self.conf.each(group).next() {
            self.draft.set_loss(first, OptionOutcome::Unsupported, why);
        }
    }

    /// Makes a path absolute, like mosquitto. If the folder that it runs in is unknown, the current one is used.
    fn absolute(&self, path: &str) -> PathBuf {
        let path = self.conf.working_folder.join(path);
        std::path::absolute(&path).unwrap_or(path)
    }

    fn error(&mut self, at: usize, what: impl Into<String>) {
        let option = self.option(at);
        let what = format!("{}: {}", option.name, what.into());
        self.errors.push(ConfError { location: Some(option.location.clone()), what });
    }

    /// Sets a value and reports it.
    fn set(&mut self, at: usize, table: &str, key: &str, value: impl Into<String>) {
        let value = value.into();
        self.honoured(at, format!("{table}.{key} = {value}"));
        self.toml.set(table, key, value);
    }

    fn set_path(&mut self, table: &str, key: &str, path: &Path) {
        self.toml.text(table, key, &path.to_string_lossy());
    }

    /// An option that Nightjar cannot change: honoured if its value is `same`, otherwise unsupported.
    fn fixed_flag(&mut self, group: &Group, name: &str, same: bool, else_unsupported: &str) {
        let Some(at) = self.conf.last(group, name) else { return };
        if self.conf.flag(group, name) == Some(same) {
            self.honoured(at, "Nightjar behaves the same way");
        } else {
            self.unsupported(at, else_unsupported);
        }
    }

    /// An option that Nightjar does not have, and that clients notice if it is on.
    fn lost_flag(&mut self, group: &Group, name: &str, instead: &str) {
        self.fixed_flag(group, name, false, instead);
        if let Some(at) = self.conf.last(group, name).filter(|_| self.conf.flag(group, name) == Some(true)) {
            self.draft.set_loss(at, OptionOutcome::Unsupported, instead);
        }
    }
}

/// Seconds as a duration setting.
fn seconds(number: u64) -> String {
    format!("\"{number}s\"")
}

/// Makes `name` a valid table name with lower-case letters, digits, `-` and `_`, different from those in `used_names`.
fn table_name(name: &str, used_names: &[String]) -> String {
    let allowed = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' { c } else { '-' };
    let name: String = name.to_lowercase().chars().map(allowed).collect();
    let name = if name.is_empty() { "unnamed".to_owned() } else { name };
    let numbered = (2..).map(|number| format!("{name}-{number}"));
    let free = std::iter::once(name.clone()).chain(numbered).find(|name| !used_names.contains(name));
    free.unwrap_or(name)
}

#[cfg(test)]
mod tests;
