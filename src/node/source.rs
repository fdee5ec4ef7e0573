//! Where a node reads its configuration at a reload.

use nightjar_config::internal::{Config, Loaded};
use nightjar_config::{ConfigError, ConfigErrors, OverridesFile, Sources};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The source of a node's configuration.
pub(crate) enum ConfigSource {
    /// A config file, environment variables and flags.
    Layers(Sources),
    /// A value from the program that embeds the node. A reload reads only the files that it names.
    Fixed(Box<Config>),
}

impl ConfigSource {
    /// Returns the configuration with these bridge overrides. `read` loads it from layers.
    pub(super) fn load(
        &self,
        overrides: OverridesFile,
        read: impl FnOnce(&Sources) -> Result<Loaded, ConfigErrors>,
    ) -> Result<Loaded, ConfigErrors> {
        match self {
            Self::Layers(sources) => read(&Sources { overrides: Some(overrides), ..sources.clone() }),
            Self::Fixed(config) if overrides.text.trim().is_empty() => {
                Ok(Loaded { config: Config::clone(config), origins: BTreeMap::new() })
            }
            Self::Fixed(_) => {
                let problem = format!(
                    "a broker that was started from a Config value cannot apply run-time changes ({}); change the Config",
                    overrides.path.display()
                );
                Err(ConfigErrors(vec![ConfigError { origin: None, key: "bridges".to_owned(), problem }]))
            }
        }
    }

    /// The config file, its includes and its secret files. Only the config file is listed if one of the first two is invalid.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let Self::Layers(sources) = self else { return Vec::new() };
        let config_file = sources.file();
        // Reading a pipe again could block.
        let mut files =
            if config_file.as_ref().is_none_or(|path| path.is_file()) { sources.files() } else { Vec::new() };
        files.extend(config_file.filter(|path| !files.contains(path)));
        files
    }
}
