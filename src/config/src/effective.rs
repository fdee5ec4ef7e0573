//! Writes a configuration as TOML with the origin of every value, and as the manual's reference page.

use super::bridge::{self, Bridge};
use super::internal::{
    Access, Admin, Auth, Backup, Cluster, Config, Limits, Loaded, Log, Mqtt, Node, Session, Store, Sys,
};
use super::listener::{self, Listener};
use super::names::{manual_name, older_names};
use super::preset::Preset;
use super::sections::{Section, SettingInfo};
use super::stream::{self, Stream};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// All keys except those of listeners, bridges and streams.
pub(super) fn keys() -> Vec<String> {
    fn keys_of<S: Section>() -> impl Iterator<Item = String> {
        S::KEYS.iter().map(|key| format!("{}.{key}", S::KEY))
    }
    keys_of::<Node>()
        .chain(keys_of::<Store>())
        .chain(keys_of::<Session>())
        .chain(keys_of::<Mqtt>())
        .chain(keys_of::<Limits>())
        .chain(keys_of::<Auth>())
        .chain(keys_of::<Access>())
        .chain(keys_of::<Admin>())
        .chain(keys_of::<Cluster>())
        .chain(keys_of::<Sys>())
        .chain(keys_of::<Log>())
        .chain(keys_of::<Backup>())
        .collect()
}

/// One table of the config file.
struct Table {
    name: String,
    about: String,
    settings: Vec<SettingInfo>,
}

fn tables(config: &Config) -> Vec<Table> {
    fn table<S: Section>(section: &S) -> Table {
        Table { name: S::KEY.to_owned(), about: S::ABOUT.to_owned(), settings: section.describe() }
    }
    let listener = |listener: &Listener| Table {
        name: format!("listeners.{}", listener.name),
        about: listener::ABOUT.to_owned(),
        settings: listener.describe(),
    };
    let mut tables = vec![table(&config.node)];
    tables.extend(config.listeners.iter().map(listener));
    tables.extend(config.bridges.iter().map(bridge_table));
    tables.extend(config.streams.iter().map(stream_table));
    tables.extend([table(&config.store), table(&config.session), table(&config.mqtt)]);
    tables.extend([table(&config.limits), table(&config.auth), table(&config.access), table(&config.admin)]);
    tables.extend([table(&config.cluster), table(&config.sys), table(&config.log), table(&config.backup)]);
    tables
}

pub(super) fn all_settings(config: &Config) -> Vec<SettingInfo> {
    tables(config).into_iter().flat_map(|table| table.settings).collect()
}

fn bridge_table(bridge: &Bridge) -> Table {
    Table { name: format!("bridges.{}", bridge.name), about: bridge::ABOUT.to_owned(), settings: bridge.describe() }
}

fn stream_table(stream: &Stream) -> Table {
    Table { name: format!("streams.{}", stream.name), about: stream::ABOUT.to_owned(), settings: stream.describe() }
}

/// The values set by presets, by key.
fn preset_values(config: &Config) -> BTreeMap<String, &'static str> {
    let preset_keys = |bridge: &Bridge| {
        let named = |settings: Bridge| Bridge { name: bridge.name.clone(), ..settings }.describe();
        let plain = named(Bridge::default());
        let sets = named(bridge.preset.settings()).into_iter().zip(plain);
        let preset = bridge.preset.name();
        sets.filter(|(set, plain)| set.value != plain.value).map(|(set, _)| (set.key, preset)).collect::<Vec<_>>()
    };
    config.bridges.iter().filter(|bridge| bridge.preset != Preset::None).flat_map(preset_keys).collect()
}

impl Loaded {
    /// The whole configuration as a config file, with the origin of each value.
    #[must_use]
    pub fn effective(&self) -> String {
        self.in_force(&self.config)
    }

    /// Like [`Self::effective`], but settings that need a restart have their values from `started`.
    #[must_use]
    pub fn in_force(&self, started: &Config) -> String {
        let Changes { needs_restart, fixed, .. } = started.changes(&self.config);
        let old = tables(started).into_iter().flat_map(|table| table.settings);
        let old: BTreeMap<String, String> = old.map(|setting| (setting.key, setting.value)).collect();
        let mut text = String::new();
        let presets = preset_values(&self.config);
        for table in tables(&self.config) {
            let _ = writeln!(text, "{}[{}]", if text.is_empty() { "" } else { "\n" }, table.name);
            for setting in table.settings {
                let default =
                    || presets.get(&setting.key).map_or_else(|| "default".into(), |preset| format!("preset {preset}"));
                let origin = self.origins.get(&setting.key).map_or_else(default, ToString::to_string);
                let (name, SettingInfo { key, value, .. }) = (manual_name(&setting.key), &setting);
                let _ = match old.get(key).filter(|_| needs_restart.contains(key) || fixed.contains(key)) {
                    Some(old) => {
                        writeln!(text, "{name} = {old} # in effect since startup; not applied: {value}, {origin}")
                    }
                    None => writeln!(text, "{name} = {value} # {origin}"),
                };
            }
        }
        text
    }
}

/// Prefixes of keys that need a restart.
const RESTART_KEYS: &[&str] = &[
    "node.",
    "store.",
    "cluster.",
    "admin.address",
    "admin.socket",
    "auth.admin_password",
    "sys.",
    "log.format",
    "log.file",
    "limits.backlog",
];

/// Exceptions to [`RESTART_KEYS`]. A reload applies them as long as connections between nodes stay encrypted.
const NODE_CREDENTIAL_KEYS: &[&str] =
    &["cluster.ca", "cluster.certificate", "cluster.key", "cluster.secret", "cluster.secret_file"];

/// Keys with secret values. Each can also be given as a file with `KEY_file`.
pub(super) const SECRETS: &[&str] =
    &["auth.jwt_secret", "auth.http_token", "auth.admin_password", "admin.token", "admin.read_token"];

/// Whether the value of `key` is secret.
pub(super) fn is_secret(key: &str) -> bool {
    // A bridge may be named `password`, in which case `bridges.password` is its table and not a secret.
    let is_bridge_secret = |rest: &str| {
        rest.rsplit_once('.').is_some_and(|(name, field)| {
            !name.is_empty() && matches!(field, "password" | "headers" | "token" | "signing_secret")
        })
    };
    // `cluster.secret` is not in `SECRETS`, because its file is a setting of its own that the broker watches.
    SECRETS.contains(&key) || key == "cluster.secret" || key.strip_prefix("bridges.").is_some_and(is_bridge_secret)
}

pub(super) fn needs_restart(key: &str) -> bool {
    RESTART_KEYS.iter().any(|fixed| key.starts_with(fixed))
        && !NODE_CREDENTIAL_KEYS.contains(&key)
        && key != "cluster.may_differ"
}

/// When a change takes effect, for a setting that a reload cannot change.
fn effective_when(key: &str) -> Option<&'static str> {
    match key {
        "store.shards" => Some("when the data directory is created"),
        "cluster.replicas" => Some("when the cluster forms"),
        _ => needs_restart(key).then_some("after a restart"),
    }
}

/// The differences between two configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Keys that a reload can change.
    pub applied: Vec<String>,
    /// Keys that need a restart.
    pub needs_restart: Vec<String>,
    /// Keys that are fixed once the data directory or the cluster has been created.
    pub fixed: Vec<String>,
}

impl Config {
    /// Compares with the configuration `new`.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Changes {
        let values = |config: &Self| -> BTreeMap<String, _> {
            let mut masked = config.masked_values();
            all_settings(config)
                .into_iter()
                .map(|setting| (setting.key.clone(), (setting.value, masked.remove(&setting.key))))
                .collect()
        };
        let (before, after) = (values(self), values(new));
        let changes_encryption = self.cluster.uses_tls() != new.cluster.uses_tls();
        let mut changes = Changes::default();
        let keys: std::collections::BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
            // Report an added or removed table once, not each of its settings.
            let table = key.rsplit_once('.').map_or(key.as_str(), |(table, _)| table);
            let named = |config: &Self| config.has_table(table);
            if table.contains('.') && named(self) != named(new) {
                if changes.applied.last().is_none_or(|last| last != table) {
                    changes.applied.push(table.to_owned());
                }
                continue;
            }
            let is_fixed = key == "store.shards" || (key == "cluster.replicas" && self.cluster.listen.is_some());
            let list = if is_fixed {
                &mut changes.fixed
            } else if needs_restart(key) || (changes_encryption && NODE_CREDENTIAL_KEYS.contains(&key.as_str())) {
                &mut changes.needs_restart
            } else {
                &mut changes.applied
            };
            list.push(key.clone());
        }
        changes
    }

    /// The tables of the listeners, bridges and streams.
    pub(super) fn named_tables(&self) -> impl Iterator<Item = String> {
        let listeners = self.listeners.iter().map(|listener| format!("listeners.{}", listener.name));
        let bridges = self.bridges.iter().map(|bridge| format!("bridges.{}", bridge.name));
        listeners.chain(bridges).chain(self.streams.iter().map(|stream| format!("streams.{}", stream.name)))
    }

    pub(super) fn has_table(&self, name: &str) -> bool {
        self.named_tables().any(|table| table == name)
    }

    /// An example config file that lists every key with its default and description.
    #[must_use]
    pub fn example() -> String {
        let mut text = String::from(
            "# Example configuration: every setting with its default. Omitted settings keep their defaults.\n\
             # Sizes and durations have units: \"64KiB\", \"2MB\"; \"500ms\", \"30s\", \"7d\".\n",
        );
        for table in documented_tables() {
            // There are no bridges or streams by default.
            let off = if table.name.starts_with("bridges.") || table.name.starts_with("streams.") { "#" } else { "" };
            let _ = write!(text, "\n{}{off}[{}]\n", comment(&table.about), table.name);
            for setting in table.settings {
                let about = format!("{}\nExpected: {}.", setting.about.trim(), setting.expected);
                let _ = write!(text, "{}{off}{} = {}\n\n", comment(&about), manual_name(&setting.key), setting.value);
            }
            text.truncate(text.trim_end().len());
            text.push('\n');
        }
        text
    }

    /// The manual's reference page of all settings.
    #[must_use]
    pub fn manual() -> String {
        let mut text = String::from(include_str!("manual.md"));
        let tables = documented_tables();
        let name = |table: &Table| table.name.replace("listeners.main", "listeners.NAME");
        let links = tables.iter().map(|table| {
            let name = name(table);
            format!("[`[{name}]`](#{})", name.replace('.', "").to_lowercase())
        });
        let _ = write!(text, "\n{}\n", links.collect::<Vec<_>>().join(" · "));
        for table in &tables {
            let name = name(table);
            let _ = write!(text, "\n## `[{name}]`\n\n{}\n", paragraph(&table.about));
            for setting in &table.settings {
                let (key, value, expected) = (manual_name(&setting.key), &setting.value, &setting.expected);
                let when =
                    effective_when(&setting.key).map_or_else(String::new, |when| format!(". Takes effect {when}"));
                let about = paragraph(&setting.about) + &setting.role.describe();
                // Links and scripts depend on this heading, which has the full name of the setting.
                let _ =
                    write!(text, "\n### `{name}.{key}`\n\n{about}\n\nDefault: `{value}`. Values: {expected}{when}.\n");
            }
        }
        text + &older_names()
    }
}

/// All possible tables with their defaults.
fn documented_tables() -> Vec<Table> {
    let mut tables = tables(&Config::default());
    let bridge = Bridge::default();
    tables.push(Table { settings: bridge.describe_all(), ..bridge_table(&bridge) });
    tables.push(stream_table(&Stream::defaults("NAME")));
    tables
}

/// Formats doc lines as a paragraph of the manual, and turns page names into links.
fn paragraph(text: &str) -> String {
    let text = join_lines(text);
    let mut parts = text.split("docs/");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |linked, part| match part.split_once(".md") {
        Some((page, rest)) => format!("{linked}[{page}.md]({page}.md){rest}"),
        None => format!("{linked}docs/{part}"),
    })
}

/// Joins doc lines into one paragraph.
fn join_lines(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Wraps text into TOML comment lines of at most 100 characters.
fn comment(text: &str) -> String {
    let mut lines = String::new();
    for paragraph in text
        .split("\nExpected")
        .enumerate()
        .map(|(part, text)| if part == 0 { text.to_owned() } else { format!("Expected{text}") })
    {
        let mut line = String::from("#");
        for word in paragraph.split_whitespace() {
            if line.chars().count() + 1 + word.chars().count() > 100 {
                let _ = writeln!(lines, "{line}");
                line = String::from("#");
            }
            let _ = write!(line, " {word}");
        }
        let _ = writeln!(lines, "{line}");
    }
    lines
}
