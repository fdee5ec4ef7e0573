//! Reads typed values from the merged sources and collects all errors.

use super::{bridge, effective, listener, mosquitto, stream};
use crate::error::{ConfigError, closest_known_key};
use crate::masking::Substitutions;
use crate::value::network::Secret;
use crate::value::{RawValue, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

/// The maximum number of unknown keys that get a spelling suggestion. Each is compared with all known keys, which is
/// slow for a large file.
const MAX_SPELLING_SUGGESTIONS: usize = 100;

/// The origin of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A config file, with the line that sets the value if it is known.
    File {
        /// The path of the config file.
        path: PathBuf,
        /// The line, counted from 1.
        line: Option<usize>,
    },
    /// An environment variable.
    Environment(String),
    /// A command-line flag.
    Flag(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line: Some(line) } => write!(f, "{}:{line}", path.display()),
            Self::File { path, line: None } => write!(f, "{}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "{flag}"),
        }
    }
}

/// All values by `section.key`, and the errors found so far.
#[derive(Debug, Default)]
pub(super) struct RawConfig {
    pub(super) values: BTreeMap<String, (RawValue, Origin)>,
    pub(super) errors: Vec<ConfigError>,
    /// The configuration and secret files that were read.
    pub(super) files: Vec<PathBuf>,
    /// The names of the environment variables that the config files use in `${NAME}`.
    pub(super) substituted_variables: BTreeSet<String>,
    /// The values of those variables, each with the place that uses it.
    pub(super) substituted_values: Vec<(Origin, Secret)>,
    /// The names of the ignored environment variables that resemble settings.
    pub(super) stray_variables: Vec<String>,
}

/// Reads typed settings from the merged sources by key, and collects the errors.
pub(super) struct Reader {
    raw: RawConfig,
    /// The keys whose value could not be parsed. Later checks see the defaults of these settings, not what the operator
    /// wrote.
    invalid_keys: BTreeSet<String>,
    /// The substitutions in the settings that have been read.
    pub(super) substitutions: Substitutions,
}

impl Reader {
    /// Creates a reader. Unknown keys are errors.
    pub(super) fn new(raw: RawConfig) -> Self {
        let mut reader = Self { raw, invalid_keys: BTreeSet::new(), substitutions: Substitutions::default() };
        reader.report_unknown_keys();
        reader.invalid_keys =
            reader.raw.errors.iter().map(|error| error.key.clone()).filter(|key| !reader.has_setting(key)).collect();
        reader
    }

    /// The value of `key`, or `default` if it is missing or invalid.
    pub(super) fn value<T, V: ValueType<T>>(&mut self, key: &str, kind: &V, default: T) -> T {
        if V::IS_FREE_TEXT {
            self.record_substitutions(key);
        }
        let Some((found, _)) = self.raw.values.get(key) else { return default };
        if let Some(value) = kind.read(found) {
            return value;
        }
        let is_remote = key.starts_with("bridges.") && key.ends_with(".address");
        let describe = if is_remote { RawValue::describe_address } else { RawValue::describe };
        let shown = if effective::is_secret(key) {
            "another value (hidden because it is a secret)".to_owned()
        } else if self.substitutions.0.contains_key(key) {
            "another value (hidden because it comes from a variable)".to_owned()
        } else if let RawValue::List(entries) = found
            && kind.read(&RawValue::List(Vec::new())).is_some()
            && let Some(entry) =
                entries.iter().find(|entry| kind.read(&RawValue::List(vec![(*entry).clone()])).is_none())
        {
            format!("the entry {}", describe(&RawValue::Text(entry.clone())))
        } else {
            describe(found)
        };
        let expected = kind.expected();
        let advice = if expected.contains("size") { String::new() } else { found.unit_advice() };
        let problem = format!("expected {expected}, found {shown}{advice}");
        self.report_error(key, problem);
        self.invalid_keys.insert(key.to_owned());
        default
    }

    fn record_substitutions(&mut self, key: &str) {
        let Some((found, origin)) = self.raw.values.get(key) else { return };
        let is_part = |(place, value): &&(Origin, Secret)| {
            place == origin && found.texts().iter().any(|text| text.contains(value.reveal()))
        };
        let values: Vec<_> =
            self.raw.substituted_values.iter().filter(is_part).map(|(_, value)| value.clone()).collect();
        if !values.is_empty() {
            self.substitutions.0.insert(key.to_owned(), values);
        }
    }

    /// The unparsed value of `key`, as the operator wrote it.
    pub(super) fn raw_value(&self, key: &str) -> Option<&RawValue> {
        self.raw.values.get(key).map(|(found, _)| found)
    }

    /// Whether `key` was set.
    pub(super) fn has_setting(&self, key: &str) -> bool {
        self.raw.values.contains_key(key)
    }

    /// Whether `key` already has an error, so that its intended value is unknown.
    pub(super) fn has_error(&self, key: &str) -> bool {
        self.raw.errors.iter().any(|error| error.key == key)
    }

    /// Whether `key`, or `key_file` for a secret, was set to a value that could not be read.
    pub(super) fn is_invalid(&self, key: &str) -> bool {
        self.invalid_keys.contains(key)
            || (self.invalid_keys.contains(&format!("{key}_file"))
                && effective::loadable_secret_keys().any(|secret| secret == key))
    }

    /// The names of the tables under `kind`, which is `listeners`, `bridges` or `streams`.
    pub(super) fn table_names(&self, kind: &str) -> BTreeSet<String> {
        let name = |key: &String| Some(key.strip_prefix(kind)?.strip_prefix('.')?.rsplit_once('.')?.0.to_owned());
        self.raw.values.keys().filter_map(name).filter(|name| is_valid_table_name(name)).collect()
    }

    /// The names of the tables in `kind` that contain no settings.
    pub(super) fn empty_table_names(&self, kind: &str) -> BTreeSet<String> {
        let name = |key: &String| Some(key.strip_prefix(kind)?.strip_prefix('.')?.to_owned());
        self.raw.values.keys().filter_map(name).filter(|name| is_valid_table_name(name)).collect()
    }

    /// Records an error for the setting `key`, unless its value was already reported as invalid.
    pub(super) fn report_error(&mut self, key: &str, problem: String) {
        if self.invalid_keys.contains(key) {
            return;
        }
        // If `key` is not set, point the error at another setting in the same table.
        let table = key.rsplit_once('.').map_or(key, |(table, _)| table);
        let within = |known: &&String| known.strip_prefix(table).is_some_and(|rest| rest.starts_with('.'));
        let written =
            if self.has_setting(key) { Some(key) } else { self.raw.values.keys().find(within).map(String::as_str) };
        let origin = written.map(|written| self.raw.values[written].1.clone());
        self.raw.errors.push(ConfigError { origin, key: key.to_owned(), problem });
    }

    /// Returns the origin of each value by key, and all errors sorted by their origin.
    pub(super) fn finish(self) -> (BTreeMap<String, Origin>, Vec<ConfigError>) {
        let RawConfig { values, mut errors, .. } = self.raw;
        errors.sort_by_key(ConfigError::sort_key);
        (values.into_iter().map(|(key, (_, origin))| (key, origin)).collect(), errors)
    }

    fn report_unknown_keys(&mut self) {
        let known = effective::section_setting_keys();
        let mut unknown = Vec::new();
        for (key, (found, origin)) in &self.raw.values {
            // If a secret was written as a table, the table's keys may contain the secret and must not be quoted.
            if let Some(secret) = enclosing_secret_key(key) {
                let problem = "expected a string, found a table".to_owned();
                self.raw.errors.push(ConfigError { origin: Some(origin.clone()), key: secret.to_owned(), problem });
                continue;
            }
            if let Some(problem) = unknown_key_error(key, found, &known, unknown.len() < MAX_SPELLING_SUGGESTIONS) {
                // Suggest a mosquitto option only for a scalar value: `[[listener]]` is a misspelled table, not
                // mosquitto's `listener` option.
                let is_scalar = !matches!(found, RawValue::Table | RawValue::List(_));
                let problem = mosquitto::mosquitto_option_hint(key).filter(|_| is_scalar).unwrap_or(problem);
                unknown.push(ConfigError { origin: Some(origin.clone()), key: key.clone(), problem });
            }
        }
        self.raw.values.retain(|key, _| enclosing_secret_key(key).is_none());
        for error in unknown {
            self.raw.values.remove(&error.key);
            self.raw.errors.push(error);
        }
    }
}

/// The key of the secret setting that contains `key`, if that secret was written as a table.
fn enclosing_secret_key(key: &str) -> Option<&str> {
    let tables = key.match_indices('.').map(|(at, _)| &key[..at]);
    tables.into_iter().find(|table| effective::is_secret(table))
}

/// A section whose tables are named by the operator, such as `[listeners.NAME]`.
struct SectionWithNamedTables {
    kind: &'static str,
    keys: &'static [&'static str],
    /// The description of the expected tables, for error messages.
    expected: &'static str,
    singular_noun: &'static str,
    /// The description of a table's main setting, for error messages.
    main_setting_hint: &'static str,
}

impl SectionWithNamedTables {
    /// The error for a setting that is directly in `[listeners]` or `[listener]` instead of in a named table.
    fn unnamed_table_error(&self, field: &str) -> String {
        let Self { kind, singular_noun, main_setting_hint, .. } = self;
        match self.keys.contains(&field) {
            true => format!("this setting belongs in a named table: [{kind}.NAME], such as [{kind}.main]"),
            false => format!("no such setting: {singular_noun} is a table [{kind}.NAME], with {main_setting_hint}"),
        }
    }
}

const ADDRESS_SETTING_HINT: &str = "an `address` that includes the port";

const SECTIONS_WITH_NAMED_TABLES: &[SectionWithNamedTables] = &[
    SectionWithNamedTables {
        kind: "listeners",
        keys: listener::SETTING_KEYS,
        expected: "tables, such as [listeners.main] or [[listeners]]",
        singular_noun: "a listener",
        main_setting_hint: ADDRESS_SETTING_HINT,
    },
    SectionWithNamedTables {
        kind: "bridges",
        keys: bridge::SETTING_KEYS,
        expected: "tables, such as [bridges.hub]",
        singular_noun: "a bridge",
        main_setting_hint: ADDRESS_SETTING_HINT,
    },
    SectionWithNamedTables {
        kind: "streams",
        keys: stream::SETTING_KEYS,
        expected: "tables, such as [streams.plant]",
        singular_noun: "a stream",
        main_setting_hint: "a list of `topics`",
    },
];

fn unknown_key_error(key: &str, found: &RawValue, known: &[String], suggest: bool) -> Option<String> {
    let unknown = |known: &[String]| unknown_setting_message(key, if suggest { known } else { &[] });
    if known.iter().any(|known| known == key) {
        return None;
    }
    let named = SECTIONS_WITH_NAMED_TABLES.iter().find(|named| Some(named.kind) == key.split('.').next());
    let is_section = known.iter().any(|known| known.strip_prefix(key).is_some_and(|rest| rest.starts_with('.')));
    if is_section || named.is_some_and(|named| named.kind == key) {
        let wanted = named.map_or("a table of settings", |named| named.expected);
        // The error does not show a string value, because it may be a secret that was meant for a setting of the
        // section.
        let shown = if found.text().is_some() { "a string".to_owned() } else { found.describe() };
        return (*found != RawValue::Table).then(|| format!("expected {wanted}, found {shown}"));
    }
    let Some(named) = named else {
        // Detects a singular section name, such as `[listener.main]` for `[listeners.main]`.
        let plural = SECTIONS_WITH_NAMED_TABLES.iter().find_map(|named| {
            let rest = key.strip_prefix(named.kind.trim_end_matches('s'))?;
            Some(match rest.strip_prefix('.') {
                Some(rest) => match rest.rsplit_once('.') {
                    Some((name, field)) if is_valid_table_name(name) && named.keys.contains(&field) => {
                        format!("no such setting; did you mean {}.{rest}?", named.kind)
                    }
                    Some((_, field)) => named.unnamed_table_error(field),
                    None => named.unnamed_table_error(rest),
                },
                None => rest.is_empty().then(|| named.unnamed_table_error(rest))?,
            })
        });
        return Some(plural.unwrap_or_else(|| unknown(known)));
    };
    let rest = &key[named.kind.len() + 1..];
    if let Some((name, field)) = rest.rsplit_once('.') {
        if !is_valid_table_name(name) {
            return Some(format!(
                "the name of {} may contain only lower-case letters, digits, \"-\" and \"_\"",
                named.singular_noun
            ));
        }
        if named.keys.contains(&field) {
            return None;
        }
        let known: Vec<String> = named.keys.iter().map(|field| format!("{}.{name}.{field}", named.kind)).collect();
        return Some(unknown(&known));
    }
    // `[listeners.main]` without settings is a listener with all defaults.
    if is_valid_table_name(rest) && *found == RawValue::Table {
        return None;
    }
    Some(named.unnamed_table_error(rest))
}

pub(super) fn is_key_or_table(name: &str) -> bool {
    unknown_key_error(name, &RawValue::Table, &effective::section_setting_keys(), false).is_none()
}

pub(super) fn unknown_setting_message(key: &str, known: &[String]) -> String {
    if let Some(new) = crate::names::replacement_key(key) {
        return format!("this setting is now called {new}");
    }
    match closest_known_key(key, known) {
        Some(closest_known_key) => format!("no such setting; did you mean {closest_known_key}?"),
        None => "no such setting".to_owned(),
    }
}

pub(super) fn is_valid_table_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'_';
    !name.is_empty() && name.bytes().all(plain)
}
