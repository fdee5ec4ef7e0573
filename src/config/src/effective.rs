//! Lists the tables and settings of a configuration, and writes them as TOML with the origin of every value.

use super::bridge::{self, Bridge};
use super::changes::Changes;
use super::listener::{self, Listener};
use super::preset::Preset;
use super::sections::Section;
use super::stream::{self, Stream};
use super::{Config, Loaded};
use crate::setting::{SettingInfo, SettingRole};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::LazyLock;

/// The keys of the settings whose role is selected. A `*` stands for the name of a listener, bridge or stream.
pub(super) fn setting_keys(is_selected: fn(&SettingRole) -> bool) -> impl Iterator<Item = &'static str> {
    static ROLES: LazyLock<Vec<(String, SettingRole)>> = LazyLock::new(|| {
        let settings = documented_tables().into_iter().flat_map(|table| table.settings);
        settings.map(|setting| (without_table_name(&setting.key), setting.role)).collect()
    });
    ROLES.iter().filter(move |(_, role)| is_selected(role)).map(|(key, _)| key.as_str())
}

fn without_table_name(key: &str) -> String {
    match key.split_once('.').and_then(|(section, rest)| Some((section, rest.rsplit_once('.')?))) {
        Some((section, (name, field))) if !name.is_empty() => format!("{section}.*.{field}"),
        _ => key.to_owned(),
    }
}

/// The keys of all settings, except the settings of listeners, bridges and streams.
pub(super) fn section_setting_keys() -> Vec<String> {
    setting_keys(|_| true).filter(|key| !key.contains('*')).map(str::to_owned).collect()
}

/// One table of the config file.
pub(super) struct Table {
    pub(super) name: String,
    pub(super) description: String,
    pub(super) settings: Vec<SettingInfo>,
}

fn config_tables(config: &Config) -> Vec<Table> {
    fn section_table<S: Section>(section: &S) -> Table {
        Table { name: S::KEY.to_owned(), description: S::SECTION_DESCRIPTION.to_owned(), settings: section.describe() }
    }
    let listener = |listener: &Listener| Table {
        name: format!("listeners.{}", listener.name),
        description: listener::SECTION_DESCRIPTION.to_owned(),
        settings: listener.describe(),
    };
    let mut tables = vec![section_table(&config.node)];
    tables.extend(config.listeners.iter().map(listener));
    tables.extend(config.bridges.iter().map(bridge_table));
    tables.extend(config.streams.iter().map(stream_table));
    tables.extend([section_table(&config.store), section_table(&config.session), section_table(&config.mqtt)]);
    tables.extend([
        section_table(&config.limits),
        section_table(&config.auth),
        section_table(&config.access),
        section_table(&config.admin),
    ]);
    tables.extend([
        section_table(&config.cluster),
        section_table(&config.sys),
        section_table(&config.log),
        section_table(&config.backup),
        section_table(&config.upgrade),
    ]);
    tables
}

/// Every kind of table that a config file can contain, with its default values.
pub(super) fn documented_tables() -> Vec<Table> {
    let mut tables = config_tables(&Config::default());
    let bridge = Bridge::default();
    tables.push(Table { settings: bridge.describe_all_settings(), ..bridge_table(&bridge) });
    tables.push(stream_table(&Stream::defaults("NAME")));
    tables
}

pub(super) fn all_settings(config: &Config) -> Vec<SettingInfo> {
    config_tables(config).into_iter().flat_map(|table| table.settings).collect()
}

fn bridge_table(bridge: &Bridge) -> Table {
    Table {
        name: format!("bridges.{}", bridge.name),
        description: bridge::SECTION_DESCRIPTION.to_owned(),
        settings: bridge.describe(),
    }
}

fn stream_table(stream: &Stream) -> Table {
    Table {
        name: format!("streams.{}", stream.name),
        description: stream::SECTION_DESCRIPTION.to_owned(),
        settings: stream.describe(),
    }
}

/// The name of the preset that supplies each bridge setting, by key. Omits settings that the preset leaves at their
/// defaults.
fn preset_names_by_key(config: &Config) -> BTreeMap<String, &'static str> {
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

    /// Like [`Self::effective`], but settings that need a restart have their values from `started`, the configuration
    /// at startup.
    #[must_use]
    pub fn in_force(&self, started: &Config) -> String {
        let Changes { needs_restart, fixed, .. } = started.changes(&self.config);
        let old = config_tables(started).into_iter().flat_map(|table| table.settings);
        let old: BTreeMap<String, String> =
            old.map(|setting| (setting.key.clone(), started.substitutions.show(&setting))).collect();
        let mut text = String::new();
        let presets = preset_names_by_key(&self.config);
        for table in config_tables(&self.config) {
            let _ = writeln!(text, "{}[{}]", if text.is_empty() { "" } else { "\n" }, table.name);
            for setting in table.settings {
                let default =
                    || presets.get(&setting.key).map_or_else(|| "default".into(), |preset| format!("preset {preset}"));
                let origin = self.origins.get(&setting.key).map_or_else(default, ToString::to_string);
                let (key, value) = (&setting.key, self.config.substitutions.show(&setting));
                let name = setting.name();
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

/// The secrets that the loader also reads from the file that `KEY_file` names, unless that is a setting of its own.
pub(super) fn loadable_secret_keys() -> impl Iterator<Item = &'static str> {
    let has_file_setting = |key| setting_keys(|_| true).any(|other| other.strip_suffix("_file") == Some(key));
    setting_keys(|role| role.is_secret).filter(move |key| !key.contains('*') && !has_file_setting(*key))
}

/// Whether the value of `key` is secret.
pub(super) fn is_secret(key: &str) -> bool {
    let key = without_table_name(key);
    setting_keys(|role| role.is_secret).any(|secret| secret == key)
}

impl Config {
    /// The table names of all listeners, bridges and streams, such as `bridges.hub`.
    pub(super) fn named_table_keys(&self) -> impl Iterator<Item = String> {
        let listeners = self.listeners.iter().map(|listener| format!("listeners.{}", listener.name));
        let bridges = self.bridges.iter().map(|bridge| format!("bridges.{}", bridge.name));
        listeners.chain(bridges).chain(self.streams.iter().map(|stream| format!("streams.{}", stream.name)))
    }

    pub(super) fn has_table(&self, name: &str) -> bool {
        self.named_table_keys().any(|table| table == name)
    }
}
