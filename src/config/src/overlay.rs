//! Bridge settings that were changed at run time. They are stored in `bridges.toml` in the data directory and override
//! the config file. The format is that of the config file, with `removed = true` for a removed bridge.
//!
//! Variables like `${NAME}` are not substituted.

use super::bridge::{Bridge, SETTING_KEYS};
use super::files;
use super::names::replacement_key;
use super::reader::{Origin, RawConfig, is_valid_table_name, unknown_setting_message};
use super::sections::Node;
use crate::error::{ConfigError, ConfigErrors};
use crate::value::network::StringList;
use crate::value::{RawValue, quote, show_duration};
use nightjar_base::{DurationError, parse_duration};
use nightjar_platform::{access, atomic_file};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The name of the overrides file in the data directory.
const OVERRIDES_FILE_NAME: &str = "bridges.toml";
/// The key that marks a removed bridge.
const BRIDGE_REMOVED_KEY: &str = "removed";
/// The key that stores a renamed bridge's original name, under which the config file has its settings.
const RENAMED_FROM_KEY: &str = "renamed_from";

const OVERRIDES_FILE_HEADER: &str = "\
# Bridge changes made at run time with `nightjar ctl bridge`, the API or the dashboard.\n\
# They override the configuration file. The broker rewrites this file on every change.\n";

/// The text of an overrides file, and its path.
#[derive(Clone, Debug)]
pub struct OverridesFile {
    /// The path of the overrides file.
    pub path: PathBuf,
    /// The TOML text of the overrides file.
    pub text: String,
}

impl OverridesFile {
    /// The path of the overrides file in a data directory.
    #[must_use]
    pub fn path(data: &Path) -> PathBuf {
        data.join(OVERRIDES_FILE_NAME)
    }

    /// Reads the overrides file of a data directory. The text is empty if the file does not exist.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read(data: &Path) -> Result<Self, ConfigErrors> {
        let path = Self::path(data);
        match fs::metadata(&path) {
            // Treat a missing or invalid data directory as having no overrides. An invalid one is reported elsewhere.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(Self { path, text: String::new() })
            }
            _ => match access::read_text(&path) {
                Ok(text) => Ok(Self { path, text }),
                Err(problem) => {
                    let origin = Some(Origin::File { path, line: None });
                    Err(ConfigErrors(vec![ConfigError { origin, key: String::new(), problem }]))
                }
            },
        }
    }

    /// The keys, values and line numbers. Releases up to 0.4.0 have stored a setting under its former name.
    fn parse(&self) -> Result<Vec<(String, RawValue, Option<usize>)>, ConfigError> {
        let values = files::parse(&self.path, &self.text)?.into_iter();
        Ok(values.map(|(key, found, line)| (replacement_key(&key).unwrap_or(key), found, line)).collect())
    }

    /// Writes the file atomically, readable by the broker's user only, since it may contain passwords.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self) -> io::Result<()> {
        atomic_file::write_atomic(&self.path, self.text.as_bytes())
    }
}

/// Reads the overrides from the configured data directory, if the broker uses one.
fn read_from_data_directory(raw: &mut RawConfig) -> Option<OverridesFile> {
    let text = |key: &str| raw.values.get(key).and_then(|(found, _)| found.text());
    // With `durability = "memory"` the directory is not used.
    if text("store.durability") == Some("memory") {
        return None;
    }
    let data = text("node.data").map_or_else(|| Node::default().data, PathBuf::from);
    OverridesFile::read(&data).map_err(|ConfigErrors(errors)| raw.errors.extend(errors)).ok()
}

/// Applies the overrides. They take precedence over the config file, but not over the environment and flags.
pub(super) fn apply_overrides(given: Option<&OverridesFile>, raw: &mut RawConfig) {
    let Some(overrides) = given.cloned().or_else(|| read_from_data_directory(raw)) else { return };
    let values = match overrides.parse() {
        Ok(values) => values,
        Err(error) => return raw.errors.push(error),
    };
    let renamed = values.iter().filter_map(|(key, found, _)| match split_bridge_key(key)? {
        (name, RENAMED_FROM_KEY) => Some(inherited_settings(raw, found.text()?, name)),
        _ => None,
    });
    let inherited_settings: Vec<_> = renamed.flatten().collect();
    raw.values.extend(inherited_settings);
    let table = |key: &str| split_bridge_key(key).map(|(name, _)| name.to_owned());
    let configured: BTreeSet<String> = raw.values.keys().filter_map(|key| table(key)).collect();
    let has = |name: &str, setting: &str| values.iter().any(|(key, ..)| split_bridge_key(key) == Some((name, setting)));
    let added = |name: &str| has(name, "address") && has(name, "topics");
    let mut removed = Vec::new();
    for (key, found, line) in &values {
        let origin = Origin::File { path: overrides.path.clone(), line: *line };
        let mut report = |problem: String| {
            raw.errors.push(ConfigError { origin: Some(origin.clone()), key: key.clone(), problem });
        };
        match (split_bridge_key(key), found) {
            (None, RawValue::Table) if key == "bridges" => {}
            (None, _) => report("expected only bridge tables in this file, such as [bridges.hub]".to_owned()),
            (Some((name, BRIDGE_REMOVED_KEY)), RawValue::Flag(true)) => removed.push(name),
            (Some((_, BRIDGE_REMOVED_KEY)), RawValue::Flag(false)) | (Some((_, RENAMED_FROM_KEY)), _) => {}
            (Some((_, BRIDGE_REMOVED_KEY)), other) => {
                report(format!("expected true or false, found {}", other.describe()))
            }
            // Ignore overrides of a bridge that is no longer in the config file.
            (Some((name, _)), _) if !configured.contains(name) && !added(name) => {}
            _ => {
                let has_higher_precedence =
                    raw.values.get(key).is_some_and(|(_, origin)| !matches!(origin, Origin::File { .. }));
                if !has_higher_precedence {
                    let field = split_bridge_key(key).map_or("", |(_, field)| field);
                    raw.values.insert(key.clone(), (as_minutes(field, found).unwrap_or_else(|| found.clone()), origin));
                }
            }
        }
    }
    for name in removed {
        raw.values.retain(|key, _| split_bridge_key(key).is_none_or(|(bridge, _)| bridge != name));
    }
}

/// Reads an ambiguous duration such as `30M` as minutes. Release 0.3.0 stored such values with that meaning, so they
/// must not prevent a start. Returns `None` for any other value.
fn as_minutes(field: &str, found: &RawValue) -> Option<RawValue> {
    let Err(DurationError::Ambiguous(minutes)) = parse_duration(found.text()?) else { return None };
    let minutes = RawValue::Text(show_duration(minutes));
    (!Bridge::is_valid_value(field, found) && Bridge::is_valid_value(field, &minutes)).then_some(minutes)
}

/// Rejects masked and ambiguous values.
fn check_storable(field: &str, found: RawValue) -> Result<RawValue, String> {
    if found.texts().iter().any(|text| crate::masking::is_masked(text)) {
        return Err("*** only hides a value: write the real value, or omit this setting to keep it".to_owned());
    }
    if as_minutes(field, &found).is_some() {
        return Err(format!("expected a duration, found {}{}", found.describe(), found.unit_advice()));
    }
    Ok(found)
}

/// The settings of the bridge `old` that the bridge `new` does not have itself, under their new keys.
fn inherited_settings(raw: &RawConfig, old: &str, new: &str) -> Vec<(String, (RawValue, Origin))> {
    let prefix = format!("bridges.{old}.");
    let renamed = raw
        .values
        .iter()
        .filter_map(|(key, value)| Some((format!("bridges.{new}.{}", key.strip_prefix(&prefix)?), value.clone())));
    renamed.filter(|(key, _)| !raw.values.contains_key(key)).collect()
}

/// Splits `bridges.NAME.SETTING` into the bridge name and the setting name. The setting name is empty if the key names
/// the bridge's whole table.
fn split_bridge_key(key: &str) -> Option<(&str, &str)> {
    let rest = key.strip_prefix("bridges.")?;
    Some(rest.rsplit_once('.').unwrap_or((rest, "")))
}

/// The run-time changes to one bridge. The default value changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
struct BridgeOverride {
    removed: bool,
    settings: BTreeMap<String, RawValue>,
}

/// The overrides of all bridges.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BridgeOverrides(BTreeMap<String, BridgeOverride>);

impl BridgeOverrides {
    /// Parses an overrides file.
    ///
    /// # Errors
    /// When the file is malformed.
    pub fn parse(overrides: &OverridesFile) -> Result<Self, ConfigErrors> {
        let values = overrides.parse().map_err(|error| ConfigErrors(vec![error]))?;
        let mut overrides = Self::default();
        for (key, found, _) in values {
            let Some((name, field)) = split_bridge_key(&key) else { continue };
            let changed = overrides.0.entry(name.to_owned()).or_default();
            match (field, found) {
                (BRIDGE_REMOVED_KEY, found) => changed.removed = found == RawValue::Flag(true),
                ("", _) => {}
                (field, found) => drop(changed.settings.insert(field.to_owned(), found)),
            }
        }
        Ok(overrides)
    }

    /// The content of the overrides file.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = OVERRIDES_FILE_HEADER.to_owned();
        for (name, BridgeOverride { removed, settings }) in &self.0 {
            let _ = write!(text, "\n[bridges.{name}]\n");
            if *removed {
                let _ = writeln!(text, "{BRIDGE_REMOVED_KEY} = true");
            }
            for (field, found) in settings {
                let _ = writeln!(text, "{field} = {}", to_toml(found));
            }
        }
        text
    }

    /// Whether there are overrides for a bridge.
    #[must_use]
    pub fn has(&self, bridge: &str) -> bool {
        self.0.contains_key(bridge)
    }

    /// Whether a bridge was removed.
    #[must_use]
    pub fn is_removed(&self, bridge: &str) -> bool {
        self.0.get(bridge).is_some_and(|changed| changed.removed)
    }

    /// Overrides settings of a bridge; `null` removes the override.
    ///
    /// # Errors
    /// When a setting does not exist, or a value cannot be written to a file.
    pub fn set(&mut self, bridge: &str, settings: &Map<String, Value>) -> Result<(), ConfigErrors> {
        let mut errors = Vec::new();
        let changed = self.0.entry(bridge.to_owned()).or_default();
        for (field, value) in settings {
            let key = format!("bridges.{bridge}.{field}");
            if let Err(problem) = check_setting_exists(bridge, field) {
                errors.push(ConfigError { origin: None, key, problem });
                continue;
            }
            match to_raw_value(value).and_then(|found| found.map(|found| check_storable(field, found)).transpose()) {
                Ok(Some(found)) => drop(changed.settings.insert(field.to_owned(), found)),
                Ok(None) => drop(changed.settings.remove(field)),
                Err(problem) => errors.push(ConfigError { origin: None, key, problem }),
            }
        }
        self.0.retain(|_, changed| *changed != BridgeOverride::default());
        if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
    }

    /// Removes the override of the setting `field` of a bridge, or all of the bridge's overrides if `field` is `None`.
    ///
    /// # Errors
    /// When there is no such setting.
    pub fn reset(&mut self, bridge: &str, field: Option<&str>) -> Result<(), ConfigErrors> {
        let Some(field) = field else {
            self.0.remove(bridge);
            return Ok(());
        };
        check_setting_exists(bridge, field).map_err(|problem| {
            let key = format!("bridges.{bridge}.{field}");
            ConfigErrors(vec![ConfigError { origin: None, key, problem }])
        })?;
        if let Some(changed) = self.0.get_mut(bridge) {
            changed.settings.remove(field);
        }
        self.0.retain(|_, changed| *changed != BridgeOverride::default());
        Ok(())
    }

    /// The new name of the bridge that the config file calls `old`, if it was renamed at run time.
    pub fn new_name(&self, old: &str) -> Option<&str> {
        let is_renamed =
            |changed: &BridgeOverride| changed.settings.get(RENAMED_FROM_KEY).and_then(RawValue::text) == Some(old);
        self.0.iter().find(|(_, changed)| is_renamed(changed)).map(|(name, _)| name.as_str())
    }

    /// Renames a bridge. `configured` tells whether the config file defines a bridge named `old`, and one named `new`.
    ///
    /// # Errors
    /// When the new name is invalid, or belongs to another bridge of the config file.
    pub fn rename(&mut self, old: &str, new: &str, configured: [bool; 2]) -> Result<(), String> {
        check_setting_exists(new, "address")?;
        let mut renamed = self.0.get(old).cloned().unwrap_or_default();
        let earlier = renamed.settings.remove(RENAMED_FROM_KEY);
        match configured[0].then(|| RawValue::Text(old.to_owned())).or(earlier) {
            Some(table) if table.text() == Some(new) => {}
            _ if configured[1] => {
                return Err("the configuration file defines another bridge with the new name".to_owned());
            }
            table => renamed.settings.extend(table.map(|table| (RENAMED_FROM_KEY.to_owned(), table))),
        }
        self.remove(old, configured[0]);
        self.0.insert(new.to_owned(), renamed);
        self.0.retain(|_, changed| *changed != BridgeOverride::default());
        Ok(())
    }

    /// Removes a bridge. Set `configured` if the config file also defines the bridge.
    pub fn remove(&mut self, bridge: &str, configured: bool) {
        self.0.remove(bridge);
        if configured {
            self.0.insert(bridge.to_owned(), BridgeOverride { removed: true, settings: BTreeMap::new() });
        }
    }
}

/// Checks that `field` is a setting of `bridge`. The error says what is wrong.
fn check_setting_exists(bridge: &str, field: &str) -> Result<(), String> {
    if !is_valid_table_name(bridge) {
        return Err("the name of a bridge may contain only lower-case letters, digits, \"-\" and \"_\"".to_owned());
    }
    if SETTING_KEYS.contains(&field) {
        return Ok(());
    }
    let known: Vec<String> = SETTING_KEYS.iter().map(|known| format!("bridges.{bridge}.{known}")).collect();
    Err(unknown_setting_message(&format!("bridges.{bridge}.{field}"), &known))
}

/// Converts a JSON value to a config file value. Returns `None` for `null`.
pub(super) fn to_raw_value(value: &Value) -> Result<Option<RawValue>, String> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    Ok(Some(match value {
        Value::Null => return Ok(None),
        Value::Bool(flag) => RawValue::Flag(*flag),
        Value::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(number), _) => RawValue::Number(number.into()),
            // Integers in a config file are limited to 2^63.
            (None, fraction) if number.is_f64() => RawValue::Fraction(fraction.unwrap_or_default()),
            _ => return Err(format!("expected a number below 2^63, found {number}")),
        },
        Value::String(text) => RawValue::Text(text.clone()),
        Value::Array(list) => {
            let texts: Option<Vec<String>> = list.iter().map(text).collect();
            RawValue::List(texts.ok_or("expected a list of strings")?)
        }
        Value::Object(_) => {
            return Err("expected a string, a number, true, false or a list, found an object".to_owned());
        }
    }))
}

fn to_toml(found: &RawValue) -> String {
    match found {
        RawValue::Flag(flag) => flag.to_string(),
        RawValue::Number(number) => number.to_string(),
        // `{:?}` always prints a decimal point or an exponent, so the number is not read back as an integer.
        RawValue::Fraction(number) => format!("{number:?}"),
        RawValue::Text(text) | RawValue::Untyped(text) => quote(text),
        RawValue::List(list) => format!("[{}]", list.iter().map(|text| quote(text)).collect::<Vec<_>>().join(", ")),
        RawValue::Table => "{}".to_owned(),
    }
}

/// Converts the text after `KEY=` to the type of the setting: a number, `true`, a list (as JSON or separated by
/// commas), or the text itself.
#[must_use]
pub fn parse_argument(field: &str, text: &str) -> Value {
    let accepts =
        |value: &Value| matches!(to_raw_value(value), Ok(Some(found)) if Bridge::is_valid_value(field, &found));
    let json = serde_json::from_str::<Value>(text).ok().filter(|value| !value.is_string());
    if let Some(value) = json.filter(accepts) {
        return value;
    }
    let parts = StringList::split(&RawValue::Untyped(text.to_owned())).map(Value::from);
    if let Some(list) = parts.filter(accepts) {
        return list;
    }
    Value::from(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn overrides_file(text: &str) -> OverridesFile {
        OverridesFile { path: OVERRIDES_FILE_NAME.into(), text: text.to_owned() }
    }

    fn json_object(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap_or_default()
    }

    #[test]
    fn overrides_survive_a_round_trip() {
        let mut overrides = BridgeOverrides::default();
        let all = json!({"address": ["mqtt://a", "mqtt://b"], "password": "a\"b\\c\n\u{1b}${HOME} ü", "clean_start": true,
            "lazy_threshold": 7, "max_hops": 1.5, "username": ""});
        assert_eq!(overrides.set("hub-1", &json_object(all)), Ok(()));
        overrides.remove("gone", true);
        overrides.remove("never-there", false);
        let text = overrides.to_text();
        assert_eq!(BridgeOverrides::parse(&overrides_file(&text)).as_ref(), Ok(&overrides), "{text}");
        assert!(overrides.is_removed("gone") && !overrides.has("never-there"), "{text}");
    }

    #[test]
    fn overrides_can_be_set_and_reset() {
        let mut overrides = BridgeOverrides::default();
        assert_eq!(overrides.set("hub", &json_object(json!({"mode": "paused", "clean_start": true}))), Ok(()));
        assert!(overrides.to_text().ends_with("[bridges.hub]\nclean_start = true\nmode = \"paused\"\n"));
        assert_eq!(overrides.set("hub", &json_object(json!({"mode": null}))), Ok(()));
        assert_eq!(overrides.reset("hub", Some("clean_start")), Ok(()));
        assert!(!overrides.has("hub"));
        for (bridge, settings, problems) in [
            ("hub", json!({"mod": "paused"}), "bridges.hub.mod: no such setting; did you mean bridges.hub.mode?"),
            ("hub", json!({"removed": true}), "bridges.hub.removed: no such setting"),
            ("hub", json!({"topics": [["x"]]}), "bridges.hub.topics: expected a list of strings"),
            ("hub", json!({"topics": {}}), "found an object"),
            ("hub", json!({"queue_messages": u64::MAX}), "below 2^63"),
            ("a]b", json!({"mode": "paused"}), "the name of a bridge"),
        ] {
            let reported = overrides.set(bridge, &json_object(settings)).map_err(|errors| errors.to_string());
            assert!(reported.as_ref().is_err_and(|line| line.contains(problems)), "{reported:?}");
        }
    }

    #[test]
    fn a_masked_value_never_replaces_a_secret() {
        for settings in
            [json!({"token": "***"}), json!({"headers": ["X-Key: ***"]}), json!({"address": "http://a/***"})]
        {
            assert!(BridgeOverrides::default().set("hub", &json_object(settings)).is_err());
        }
    }

    #[test]
    fn an_ambiguous_duration_is_refused_but_a_stored_one_means_minutes() {
        let mut overrides = BridgeOverrides::default();
        let error = overrides.set("hub", &json_object(json!({"queue_age": "6M"}))).expect_err("ambiguous");
        assert!(error.to_string().contains("minutes or months"), "{error}");
        assert_eq!(as_minutes("queue_age", &RawValue::Text("6M".to_owned())), Some(RawValue::Text("6m".to_owned())));
    }

    #[test]
    fn arguments_are_converted_to_the_type_of_the_setting() {
        for (field, text, value) in [
            ("clean_start", "true", json!(true)),
            ("lazy_threshold", "7", json!(7)),
            ("queue_bytes", "1000000", json!(1_000_000)),
            ("queue_bytes", "64MiB", json!("64MiB")),
            ("client_id", "7", json!("7")),
            ("password", "true", json!("true")),
            ("address", "mqtt://a, mqtt://b", json!(["mqtt://a", "mqtt://b"])),
            ("topics", "[\"a,b out 1\"]", json!(["a,b out 1"])),
            ("topics", "a out 1", json!(["a out 1"])),
            ("mode", "paused", json!("paused")),
            ("mode", "asleep", json!("asleep")),
            ("nonsense", "7", json!("7")),
        ] {
            assert_eq!(parse_argument(field, text), value, "{field}={text}");
        }
    }
}
