//! Translates mosquitto's options to Nightjar's settings, and records an outcome and a reason for each option.
//!
//! | module | options |
//! | --- | --- |
//! | `listeners` | addresses, TLS, WebSocket and other listener options |
//! | `security` | authentication and authorization |
//! | `files` | password files, ACL files and plugins, which mosquitto can set per listener |
//! | `users` | users, groups and roles of mosquitto's dynamic security |
//! | `go_auth`, `go_auth_databases` | the mosquitto-go-auth plugin; its SQL and LDAP backends |
//! | `limits` | sessions, queues, packets, persistence |
//! | `log` | the log and the `$SYS` topics |
//! | `bridges` | bridges |
//! | `drop_in` | the differences for a broker that runs in mosquitto's place |
//!
//! If a security feature cannot be preserved (TLS-PSK, a topic prefix, a required certificate), the listener or bridge
//! is omitted rather than made more permissive.

mod bridges;
mod drop_in;
mod files;
mod go_auth;
mod go_auth_databases;
mod limits;
mod listeners;
mod log;
mod security;
mod users;

use super::conf::{CONTAINER_DIR, Conf, ConfError, ConfOption, OptionGroup};
use super::report::{OptionOutcome, Report, ReportDraft};
use super::toml::Toml;
use nightjar_dynsec::Command;
use std::path::{Path, PathBuf};

pub(super) use drop_in::DropInParts;
pub(crate) use drop_in::ProcessOptions;
pub(super) use limits::QueueBounds;

/// The result of translating mosquitto's configuration to Nightjar's settings.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) toml: Toml,
    draft: ReportDraft,
    conf: Conf,
    /// The path of mosquitto's database, if persistence is enabled. The file may not exist.
    pub(super) database_path: Option<PathBuf>,
    /// Whether to create an empty password file.
    pub(super) needs_empty_password_file: bool,
    /// Whether to create access rules that deny everything.
    pub(super) needs_deny_all_rules: bool,
    /// Whether user names are authenticated.
    pub(super) authenticates_users: bool,
    /// The lifetime in seconds of sessions that have no expiry of their own.
    pub(super) default_expiry_seconds: Option<u64>,
    /// The queue limits that mosquitto's configuration sets.
    pub(super) queue_bounds: QueueBounds,
    /// The ports of listeners whose clients lose their user name in Nightjar, because it was a certificate's whole
    /// subject or was not verified.
    pub(super) ports_without_user_names: Vec<u16>,
    /// The commands that create the users, groups and roles of mosquitto's dynamic security.
    pub(super) user_commands: Vec<Command>,
    /// The path and content of each file that is converted from a plugin's file.
    pub(super) converted_files: Vec<(PathBuf, String)>,
    /// The imported bridges.
    pub(super) bridges: Vec<bridges::ImportedBridge>,
    /// What a broker needs beyond its settings to run in mosquitto's place. Empty for an import.
    pub(super) drop_in: DropInParts,
}

impl Translation {
    pub(super) fn notes(&self) -> &[String] {
        &self.draft.notes
    }

    pub(super) fn has_listener_option(&self) -> bool {
        !self.conf.listeners.is_empty()
    }

    pub(super) fn has_sqlite_plugin(&self) -> bool {
        self.conf.options.iter().any(|option| files::loads_plugin_named(option, "persist_sqlite"))
    }

    /// Adds a note that concerns no single option.
    pub(super) fn add_note(&mut self, text: impl Into<String>) {
        self.draft.add_note(text);
    }

    /// Adds a note, and lists it in [`Report::losses`].
    pub(super) fn add_loss_note(&mut self, text: impl Into<String>) {
        self.draft.add_loss_note(text);
    }

    /// Completes the translation, and returns the config file and the report.
    pub(super) fn finish(self) -> (Toml, Report) {
        (self.toml, self.draft.finish(&self.conf))
    }
}

/// Translates the config file `path`. `out` is the output directory, `data` the data directory, and `working`
/// mosquitto's working directory.
///
/// # Errors
/// Returns every error in the config files.
pub(super) fn translate(path: &Path, out: &Path, data: &Path, working: &Path) -> Result<Translation, Vec<ConfError>> {
    let conf = Conf::read(path, working)?;
    let mut draft = ReportDraft::new(&conf);
    for at in
        conf.option_indices_named(&conf.global, "include_dir").filter(|&at| *conf.options[at].location.file != *path)
    {
        draft.replace_outcome(at, OptionOutcome::Honoured, "mosquitto ignores this option in included files");
    }
    if let Some(dir) = &conf.container_dir {
        draft.add_note(format!(
            "paths under {CONTAINER_DIR} refer to mosquitto's container: the files were read from {}",
            dir.display()
        ));
    }
    translate_conf(conf, draft, Purpose::Import { out, data })
}

/// Translates a configuration for a broker that runs in mosquitto's place. `local_ports` are those of `-p`.
pub(super) fn translate_for_drop_in(conf: Conf, local_ports: &[u16]) -> Result<Translation, Vec<ConfError>> {
    let draft = ReportDraft::new(&conf);
    translate_conf(conf, draft, Purpose::DropIn { local_ports })
}

#[derive(Clone, Copy)]
enum Purpose<'a> {
    Import { out: &'a Path, data: &'a Path },
    DropIn { local_ports: &'a [u16] },
}

fn translate_conf(conf: Conf, draft: ReportDraft, purpose: Purpose<'_>) -> Result<Translation, Vec<ConfError>> {
    let mut writer = Translator {
        conf: &conf,
        toml: Toml::default(),
        draft,
        errors: Vec::new(),
        imported_listeners: Vec::new(),
        used_addresses: Vec::new(),
        ports_without_user_names: Vec::new(),
        dynamic_security: None,
        converted_files: Vec::new(),
    };
    let (out, local_ports) = match purpose {
        Purpose::Import { out, data } => {
            writer.set_path("node", "data", data);
            (out, &[][..])
        }
        Purpose::DropIn { local_ports } => (Path::new(""), local_ports),
    };
    writer.translate_listeners(local_ports);
    let security = writer.translate_security(out);
    writer.translate_global_listener_options();
    let (queues, expiration) = writer.translate_limits();
    let database = writer.translate_persistence();
    writer.translate_logging();
    let bridges = writer.translate_bridges();
    let drop_in = match purpose {
        Purpose::Import { .. } => DropInParts::default(),
        Purpose::DropIn { .. } => writer.adapt_for_drop_in(&security, database.as_deref(), &bridges),
    };
    let Translator { toml, draft, errors, ports_without_user_names, dynamic_security, converted_files, .. } = writer;
    if !errors.is_empty() {
        return Err(errors);
    }
    let security::SecurityOutcome { needs_empty_password_file, needs_deny_all_rules, authenticates_users } = security;
    Ok(Translation {
        toml,
        draft,
        conf,
        database_path: database,
        needs_empty_password_file,
        needs_deny_all_rules,
        authenticates_users,
        default_expiry_seconds: expiration,
        queue_bounds: queues,
        ports_without_user_names,
        user_commands: dynamic_security.map(|imported| imported.commands).unwrap_or_default(),
        converted_files,
        bridges,
        drop_in,
    })
}

/// A listener that is imported.
struct ImportedListener {
    /// The listener's index in `Conf::listeners`. `None` for the loopback listener that the import adds if mosquitto's
    /// configuration has no listener, or if every listener is omitted.
    conf_index: Option<usize>,
    /// The names of the listener's TOML tables, one for each address.
    table_names: Vec<String>,
    port: u16,
    /// Whether user names come from certificates.
    uses_certificate_names: bool,
    /// Whether the listener accepts clients without credentials.
    allows_anonymous: bool,
}

/// The state of a translation in progress: the generated settings and the report so far.
struct Translator<'c> {
    conf: &'c Conf,
    toml: Toml,
    draft: ReportDraft,
    errors: Vec<ConfError>,
    imported_listeners: Vec<ImportedListener>,
    /// Addresses of the imported listeners.
    used_addresses: Vec<String>,
    ports_without_user_names: Vec<u16>,
    dynamic_security: Option<users::DynamicSecurity>,
    converted_files: Vec<(PathBuf, String)>,
}

impl<'c> Translator<'c> {
    fn option(&self, at: usize) -> &'c ConfOption {
        &self.conf.options[at]
    }

    fn report_honoured(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Honoured, text);
    }

    fn report_changed(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Changed, text);
    }

    fn report_unsupported(&mut self, at: usize, text: impl Into<String>) {
        self.draft.set_outcome(at, OptionOutcome::Unsupported, text);
    }

    /// Reports that the listener or bridge with these options is omitted.
    fn report_group_omitted(&mut self, group: &OptionGroup, why: &str) {
        self.conf.option_indices(group).for_each(|at| self.draft.replace_outcome(at, OptionOutcome::Unsupported, why));
        if let Some(first) = self.conf.option_indices(group).next() {
            self.draft.set_outcome_as_loss(first, OptionOutcome::Unsupported, why);
        }
    }

    /// Makes a path absolute against mosquitto's working directory, or against the current one if that is unknown.
    fn absolute_path(&self, path: &str) -> PathBuf {
        let path = self.conf.working_dir.join(path);
        std::path::absolute(&path).unwrap_or(path)
    }

    fn report_error(&mut self, at: usize, what: impl Into<String>) {
        let option = self.option(at);
        let what = format!("{}: {}", option.name, what.into());
        self.errors.push(ConfError { location: Some(option.location.clone()), problem: what });
    }

    /// Sets `table.key` to `value`, and reports the option `at` as honoured by that setting.
    fn set_and_report(&mut self, at: usize, table: &str, key: &str, value: impl Into<String>) {
        let value = value.into();
        self.report_honoured(at, format!("{table}.{key} = {value}"));
        self.toml.set(table, key, value);
    }

    fn set_path(&mut self, table: &str, key: &str, path: &Path) {
        self.toml.set_string(table, key, &path.to_string_lossy());
    }

    /// Reports a boolean option whose behaviour cannot be configured in Nightjar. The option counts as honoured if its
    /// value is `same`, and otherwise as unsupported.
    fn report_fixed_flag(&mut self, group: &OptionGroup, name: &str, same: bool, else_unsupported: &str) {
        let Some(at) = self.conf.last_index_of(group, name) else { return };
        if self.conf.flag_value(group, name) == Some(same) {
            self.report_honoured(at, "Nightjar behaves the same way");
        } else {
            self.report_unsupported(at, else_unsupported);
        }
    }

    /// Reports a boolean option that Nightjar lacks. If the option is on, clients notice the difference, so it is
    /// listed in [`Report::losses`].
    fn report_lost_flag(&mut self, group: &OptionGroup, name: &str, instead: &str) {
        self.report_fixed_flag(group, name, false, instead);
        if let Some(at) =
            self.conf.last_index_of(group, name).filter(|_| self.conf.flag_value(group, name) == Some(true))
        {
            self.draft.set_outcome_as_loss(at, OptionOutcome::Unsupported, instead);
        }
    }
}

/// Formats a number of seconds as a quoted duration for the config file.
fn format_duration_setting(number: u64) -> String {
    format!("\"{number}s\"")
}

/// Makes `name` a valid table name with lower-case letters, digits, `-` and `_`, different from those in `used_names`.
fn unique_table_name(name: &str, used_names: &[String]) -> String {
    let allowed = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' { c } else { '-' };
    let name: String = name.to_lowercase().chars().map(allowed).collect();
    let name = if name.is_empty() { "unnamed".to_owned() } else { name };
    let numbered = (2..).map(|number| format!("{name}-{number}"));
    let free = std::iter::once(name.clone()).chain(numbered).find(|name| !used_names.contains(name));
    free.unwrap_or(name)
}

#[cfg(test)]
mod tests;
