//! Merges all sources of settings and keeps the origin of each value.

use super::files;
use super::listener::DEFAULT_LISTENER_NAME;
use super::names::old_setting_key;
use super::overlay::{self, OverridesFile};
use super::reader::{Origin, RawConfig};
use crate::error::{ConfigError, ConfigErrors};
use crate::value::RawValue;
use config::{Environment, Map, Source, ValueKind};
use std::ffi::OsString;
use std::path::PathBuf;

/// Prefix of all environment variables for the broker.
const ENV_VARIABLE_PREFIX: &str = "NIGHTJAR_";
/// The environment variable with the path of the config file, like `--config`.
const CONFIG_FILE_VARIABLE: &str = "NIGHTJAR_CONFIG";
/// The environment variable with the token of `nightjar ctl`. It may be set for a whole container, so the broker must
/// ignore it.
const CTL_TOKEN_VARIABLE: &str = "NIGHTJAR_ADMIN_TOKEN";
/// Environment variables that are ignored although they look like misspelled settings. Earlier releases ignored them,
/// so deployments may use them for other purposes.
const FORMERLY_IGNORED_VARIABLES: [&str; 3] = ["NIGHTJAR_ROLE", "NIGHTJAR_SECRET", "NIGHTJAR_SECRET_FILE"];

/// The sources of a configuration. The default has none, which gives the built-in configuration.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// `--config FILE`.
    pub file: Option<PathBuf>,
    /// The environment. Variables with the prefix `NIGHTJAR_` supply settings. A config file can refer to any variable
    /// with `${NAME}`.
    pub environment: Vec<(OsString, OsString)>,
    /// `--set KEY=VALUE`, in order.
    pub set: Vec<String>,
    /// `--data DIR`.
    pub data: Option<PathBuf>,
    /// `--listen ADDR:PORT`: replaces all configured listeners.
    pub listen: Vec<String>,
    /// `--anonymous`: every listener accepts clients without credentials.
    pub anonymous: bool,
    /// Bridge overrides to use instead of the file `bridges.toml` in the data directory.
    pub overrides: Option<OverridesFile>,
}

impl Sources {
    /// The path of the config file, if there is one.
    #[must_use]
    pub fn file(&self) -> Option<PathBuf> {
        let named = || self.environment.iter().find(|(name, _)| name == CONFIG_FILE_VARIABLE);
        self.file.clone().or_else(|| named().map(|(_, path)| PathBuf::from(path)))
    }

    /// The config file, its includes and the secret files that were read. Empty if a config file is unreadable.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        merge_sources(self).map(|raw| raw.files).unwrap_or_default()
    }
}

/// Collects the value of each key from the source with the highest precedence.
pub(super) fn merge_sources(sources: &Sources) -> Result<RawConfig, ConfigErrors> {
    let mut raw = RawConfig::default();
    if let Some(path) = sources.file() {
        // Stop if the config file is unreadable, because the other sources cannot be validated without it.
        files::read_with_includes(&path, &sources.environment, &mut raw).map_err(ConfigErrors)?;
    }
    apply_environment(&sources.environment, &mut raw);
    if !sources.listen.is_empty() {
        raw.values.retain(|key, _| !key.starts_with("listeners."));
    }
    apply_set_flags(&sources.set, &mut raw);
    apply_flags(sources, &mut raw);
    // The bridge overrides are read last, because they are in the data directory, which any source may set. The
    // environment and flags still take precedence over them.
    overlay::apply_overrides(sources.overrides.as_ref(), &mut raw);
    files::read_secret_files(&mut raw);
    Ok(raw)
}

fn apply_environment(variables: &[(OsString, OsString)], raw: &mut RawConfig) {
    let mut ours = Map::new();
    for (name, value) in variables {
        let Some(name) = name.to_str().filter(|name| name.starts_with(ENV_VARIABLE_PREFIX)) else { continue };
        if let Some((table, field)) =
            detect_misspelled_table(name).filter(|_| !raw.substituted_variables.contains(name))
        {
            let problem = format!(
                "no such setting: separate the parts with two underscores, as in {ENV_VARIABLE_PREFIX}{table}S__NAME__{field}"
            );
            raw.errors.push(ConfigError {
                origin: Some(Origin::Environment(name.to_owned())),
                key: String::new(),
                problem,
            });
        }
        if name == CONFIG_FILE_VARIABLE || is_foreign_variable(name) {
            continue;
        }
        match value.to_str() {
            Some(value) => drop(ours.insert(name.to_owned(), value.to_owned())),
            None => raw.errors.push(ConfigError {
                origin: Some(Origin::Environment(name.to_owned())),
                key: String::new(),
                problem: "expected text in UTF-8".to_owned(),
            }),
        }
    }
    let source = Environment::with_prefix("NIGHTJAR").prefix_separator("_").separator("__").source(Some(ours));
    let values = source.collect().expect("only a value that is no text is an error, and those were left out");
    for (key, value) in values {
        let ValueKind::String(text) = value.kind else { continue };
        let name = format!("{ENV_VARIABLE_PREFIX}{}", key.replace('.', "__").to_uppercase());
        raw.values.insert(old_setting_key(key), (RawValue::Untyped(text), Origin::Environment(name)));
    }
}

/// Detects an environment variable for a listener, bridge or stream that lacks the `__` separators. Returns the kind of
/// table and an example setting for the error message.
fn detect_misspelled_table(name: &str) -> Option<(&'static str, &'static str)> {
    let rest = name
        .strip_prefix(ENV_VARIABLE_PREFIX)
        .filter(|rest| !rest.contains("__") && !is_kubernetes_service_variable(name))?;
    let section = rest.split('_').next()?.strip_suffix('S')?;
    // Earlier releases ignored `NIGHTJAR_STREAMS_*`, so only a variable that ends in a setting counts as a typo.
    if section == "STREAM" && super::stream::SETTING_KEYS.iter().any(|key| rest.to_lowercase().ends_with(key)) {
        return Some(("STREAM", "TOPICS"));
    }
    ["LISTENER", "BRIDGE"].into_iter().find(|table| *table == section).map(|table| (table, "ADDRESS"))
}

/// Whether the broker should ignore the environment variable `name`. The variable of a setting has `__` between section
/// and key. Other variables are ignored unless they look like a typo: a section alone, a key alone, or both joined by a
/// single underscore.
fn is_foreign_variable(name: &str) -> bool {
    let rest = name.strip_prefix(ENV_VARIABLE_PREFIX).unwrap_or(name).to_lowercase();
    let is_typo = || {
        super::effective::section_setting_keys().iter().filter_map(|key| key.split_once('.')).any(|(section, key)| {
            rest == section || rest == key || rest.strip_prefix(section).is_some_and(|key| key.starts_with('_'))
        })
    };
    !name.contains("__")
        && (name == CTL_TOKEN_VARIABLE
            || FORMERLY_IGNORED_VARIABLES.contains(&name)
            || is_kubernetes_service_variable(name)
            || !is_typo())
}

/// Whether `name` looks like a variable that Kubernetes sets in every container to describe a service. For example, a
/// service named `nightjar` produces `NIGHTJAR_PORT` and `NIGHTJAR_SERVICE_HOST`.
fn is_kubernetes_service_variable(name: &str) -> bool {
    !name.contains("__")
        && (name.ends_with("_PORT")
            || name.ends_with("_SERVICE_HOST")
            || name.contains("_SERVICE_PORT")
            || name.split_once("_PORT_").is_some_and(|(_, rest)| rest.contains("TCP") || rest.contains("UDP")))
}

fn apply_set_flags(settings: &[String], raw: &mut RawConfig) {
    for setting in settings {
        match setting.split_once('=') {
            Some((key, value)) => {
                let found = RawValue::Untyped(value.trim().to_owned());
                raw.values.insert(old_setting_key(key.trim().to_owned()), (found, Origin::Flag("--set")));
            }
            None => raw.errors.push(ConfigError {
                origin: Some(Origin::Flag("--set")),
                key: String::new(),
                // The error message omits the argument, because it may contain a secret after a mistyped separator.
                problem: "expected KEY=VALUE, such as store.shards=16, found no \"=\"".to_owned(),
            }),
        }
    }
}

fn apply_flags(sources: &Sources, raw: &mut RawConfig) {
    let mut put = |key: String, found, flag| drop(raw.values.insert(key, (found, Origin::Flag(flag))));
    if let Some(data) = &sources.data {
        put("node.data".to_owned(), RawValue::Untyped(data.to_string_lossy().into_owned()), "--data");
    }
    for (position, address) in sources.listen.iter().enumerate() {
        let name = if position == 0 {
            DEFAULT_LISTENER_NAME.to_owned()
        } else {
            format!("{DEFAULT_LISTENER_NAME}-{}", position + 1)
        };
        put(format!("listeners.{name}.address"), RawValue::Untyped(address.clone()), "--listen");
    }
    if sources.anonymous {
        let table = |key: &String| Some(key.strip_prefix("listeners.")?.rsplit_once('.')?.0.to_owned());
        let mut names: Vec<String> = raw.values.keys().filter_map(table).collect();
        names.dedup();
        if names.is_empty() {
            names.push(DEFAULT_LISTENER_NAME.to_owned());
        }
        for name in names {
            let value = (RawValue::Flag(true), Origin::Flag("--anonymous"));
            raw.values.insert(format!("listeners.{name}.anonymous"), value);
        }
    }
}

#[cfg(test)]
#[test]
fn a_misspelled_variable_for_a_named_table_is_an_error_unless_a_file_uses_it() {
    for (name, errors) in [
        ("LISTENERS_MAIN_CLIENT_CA", 1),
        ("BRIDGES_HUB_CA", 1),
        ("BRIDGES_USED", 0),
        ("BRIDGES_PORT", 0),
        ("STREAMS_PLANT_TOPICS", 1),
        ("STREAMS_OTHER", 0),
    ] {
        let mut raw =
            RawConfig { substituted_variables: ["NIGHTJAR_BRIDGES_USED".to_owned()].into(), ..RawConfig::default() };
        apply_environment(&[(format!("{ENV_VARIABLE_PREFIX}{name}").into(), "x".into())], &mut raw);
        assert_eq!(raw.errors.len(), errors, "{name}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        for name in [
            "NIGHTJAR_PORT",
            "NIGHTJAR_SERVICE_HOST",
            "NIGHTJAR_SERVICE_PORT_MQTT",
            "NIGHTJAR_PORT_1883_TCP_ADDR",
            "NIGHTJAR_CLUSTER_PORT",
            "NIGHTJAR_CLUSTER_SERVICE_HOST",
            "NIGHTJAR_CLUSTER_PORT_7883_TCP",
        ] {
            assert!(is_kubernetes_service_variable(name), "{name}");
        }
        for name in ["NIGHTJAR_CMD", "NIGHTJAR_CRASH_ROUNDS", "NIGHTJAR_ADMIN_TOKEN"] {
            assert!(is_foreign_variable(name), "{name}");
        }
        for name in
            ["NIGHTJAR_DATA", "NIGHTJAR_STORE", "NIGHTJAR_NODE_DATA", "NIGHTJAR_NODE__DATA", "NIGHTJAR_NOD__DATA"]
        {
            assert!(!is_foreign_variable(name), "{name}");
        }
    }
}
