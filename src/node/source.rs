//! Where a node reads its configuration at a reload.

use nightjar_config::internal::{Config, Loaded};
use nightjar_config::{ConfigError, ConfigErrors, OverridesFile, Sources};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The source of a node's configuration.
pub(crate) enum ConfigSource {
    /// A config file, environment variables and flags.
    Layers(Sources),
    /// A configuration that the embedding program passed in. A reload rereads only the files that its settings name.
    Fixed(Box<Config>),
}

impl ConfigSource {
    /// Returns the configuration with these bridge overrides applied. `read` is called to load a `Layers` source.
    pub(super) fn load(
        &self,
        overrides: OverridesFile,
        read: impl FnOnce(&Sources) -> Result<Loaded, ConfigErrors>,
    ) -> Result<Loaded, ConfigErrors> {
        match self {
            Self::Layers(sources) => read(&Sources { overrides: Some(overrides), ..sources.clone() }),
            Self::Fixed(config) if overrides.text.trim().is_empty() => {
                Ok(Loaded { config: Config::clone(config), origins: BTreeMap::new(), files: Vec::new() })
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

    pub(super) fn can_read_again(&self) -> bool {
        !matches!(self, Self::Layers(sources) if !can_read_again(sources))
    }

    /// The config file, its includes and its secret files. If the config file or an include is invalid, only the config
    /// file is listed.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let Self::Layers(sources) = self else { return Vec::new() };
        let mut files = if can_read_again(sources) { sources.files() } else { Vec::new() };
        files.extend(sources.file().filter(|path| !files.contains(path)));
        files
    }
}

/// Returns false if the config file is a pipe, because reading that again could block.
pub(super) fn can_read_again(sources: &Sources) -> bool {
    sources.file().and_then(|path| path.metadata().ok()).is_none_or(|metadata| metadata.is_file())
}
