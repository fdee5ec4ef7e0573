//! Merges all sources of settings and keeps the origin of each value.

use super::files;
use super::listener::DEFAULT_LISTENER_NAME;
use super::overlay::{self, OverridesFile};
use super::reader::{Origin, RawConfig};
use crate::error::{ConfigError, ConfigErrors};
use crate::value::RawValue;
use crate::variables::{CONFIG_FILE_VARIABLE, Meaning, PREFIX, meaning_of};
use config::{Environment, Map, Source, ValueKind};
use std::ffi::OsString;
use std::path::PathBuf;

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
        merge_sources(None, self).map(|raw| raw.files).unwrap_or_default()
    }
}

/// Settings that were translated from another broker's configuration. All [`Sources`] take precedence over them.
#[derive(Clone)]
pub struct BaseLayer {
    /// The file to report as their origin.
    pub path: PathBuf,
    /// The settings as TOML. The text may contain secrets.
    pub text: String,
    /// The files that were translated.
    pub files: Vec<PathBuf>,
}

/// Collects the value of each key from the source with the highest precedence.
pub(super) fn merge_sources(base: Option<&BaseLayer>, sources: &Sources) -> Result<RawConfig, ConfigErrors> {
    let mut raw = RawConfig::default();
    if let Some(BaseLayer { path, text, files }) = base {
        let origin = |_| Origin::File { path: path.clone(), line: None };
        files::add_settings(path, text, &origin, &[], &mut raw).map_err(|error| ConfigErrors(vec![error]))?;
        raw.files.clone_from(files);
    }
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
        let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else { continue };
        let problem = match (meaning_of(name), value.to_str()) {
            _ if raw.substituted_variables.contains(name) && !name.contains("__") => continue,
            (Meaning::Foreign, _) => continue,
            (Meaning::Stray, _) => {
                raw.stray_variables.push(name.to_owned());
                continue;
            }
            (Meaning::Setting, Some(value)) => {
                ours.insert(name.to_owned(), value.to_owned());
                continue;
            }
            (Meaning::Setting, None) => "expected text in UTF-8".to_owned(),
            (Meaning::Misspelled(correct), _) => {
                format!("no such setting: separate the parts with two underscores, as in {correct}")
            }
        };
        raw.errors.push(ConfigError {
            origin: Some(Origin::Environment(name.to_owned())),
            key: String::new(),
            problem,
        });
    }
    let source = Environment::with_prefix("NIGHTJAR").prefix_separator("_").separator("__").source(Some(ours));
    let values = source.collect().expect("only a value that is no text is an error, and those were left out");
    for (key, value) in values {
        let ValueKind::String(text) = value.kind else { continue };
        let name = format!("{PREFIX}{}", key.replace('.', "__").to_uppercase());
        raw.values.insert(key, (RawValue::Untyped(text), Origin::Environment(name)));
    }
}

fn apply_set_flags(settings: &[String], raw: &mut RawConfig) {
    for setting in settings {
        match setting.split_once('=') {
            Some((key, value)) => {
                let found = RawValue::Untyped(value.trim().to_owned());
                raw.values.insert(key.trim().to_owned(), (found, Origin::Flag("--set")));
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
fn a_variable_that_a_file_uses_is_neither_an_error_nor_stray() {
    let names = ["NIGHTJAR_BRIDGES_HUB_CA", "NIGHTJAR_KEY"];
    for (used, expected) in [(&[][..], 1), (&names[..], 0)] {
        let substituted_variables = used.iter().map(|name| (*name).to_owned()).collect();
        let mut raw = RawConfig { substituted_variables, ..RawConfig::default() };
        apply_environment(&names.map(|name| (name.into(), "x".into())), &mut raw);
        assert_eq!((raw.errors.len(), raw.stray_variables.len()), (expected, expected));
    }
}
