//! Where a node reads its configuration at a reload.

use super::mosquitto::MosquittoSource;
use nightjar_config::{Config, ConfigError, ConfigErrors, Loaded, OverridesFile, Sources};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The source of a node's configuration.
pub(crate) enum ConfigSource {
    /// A config file, environment variables and flags.
    Layers(Sources),
    /// mosquitto's configuration, below those layers.
    Mosquitto(MosquittoSource),
    /// A configuration that the embedding program passed in. A reload rereads only the files that its settings name.
    Fixed(Box<Config>),
}

impl ConfigSource {
    /// Returns the configuration with these bridge overrides applied, and its errors.
    ///
    /// # Errors
    /// When a config file cannot be read.
    pub(super) fn load_partly(&self, overrides: Option<OverridesFile>) -> Result<(Loaded, ConfigErrors), ConfigErrors> {
        match (self, overrides) {
            (Self::Layers(sources), overrides) => {
                Config::load_partly(&Sources { overrides: overrides.or(sources.overrides.clone()), ..sources.clone() })
            }
            (Self::Mosquitto(source), overrides) => source.load_partly(&source.arguments.translate()?, overrides),
            (Self::Fixed(_), Some(overrides)) if !overrides.text.trim().is_empty() => {
                let problem = format!(
                    "a broker that was started from a Config value cannot apply run-time changes ({}); change the Config",
                    overrides.path.display()
                );
                Err(ConfigErrors(vec![ConfigError { origin: None, key: "bridges".to_owned(), problem }]))
            }
            (Self::Fixed(config), _) => {
                let loaded = Loaded { config: Config::clone(config), origins: BTreeMap::new(), files: Vec::new() };
                Ok((loaded, ConfigErrors(Vec::new())))
            }
        }
    }

    /// The warnings about the source itself.
    pub(super) fn warnings(&self) -> Vec<String> {
        let Self::Mosquitto(source) = self else { return Vec::new() };
        source.arguments.translate().map(|drop_in| drop_in.warnings).unwrap_or_default()
    }

    pub(super) fn can_read_again(&self) -> bool {
        !matches!(self, Self::Layers(sources) if !can_read_again(sources))
    }

    /// The config file, its includes and its secret files. If the config file or an include is invalid, only the config
    /// file is listed.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let (sources, mut files) = match self {
            Self::Layers(sources) => (sources.clone(), Vec::new()),
            Self::Mosquitto(source) => (source.own_sources(), source.arguments.files()),
            Self::Fixed(_) => return Vec::new(),
        };
        files.extend(if can_read_again(&sources) { sources.files() } else { Vec::new() });
        files.extend(sources.file().filter(|path| !files.contains(path)));
        files
    }
}

/// Returns false if the config file is a pipe, because reading that again could block.
pub(super) fn can_read_again(sources: &Sources) -> bool {
    sources.file().and_then(|path| path.metadata().ok()).is_none_or(|metadata| metadata.is_file())
}
