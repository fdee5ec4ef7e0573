//! Collects the settings of an embedded broker, and starts it.

use super::{Broker, Error};
use crate::node::{self, ConfigSource, RunningNode};
use nightjar_config::{Config, Durability, Loaded, Sources};
use nightjar_platform::clock::Clock;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::{self, Display};
use std::path::PathBuf;

/// Starts a [`Broker`] in this process.
///
/// Settings have the defaults of `nightjar serve`, with two exceptions. The storage must be chosen, usually with
/// [`data`](Self::data) or [`in_memory`](Self::in_memory). The admin API opens no TCP port unless `admin.address` is set.
#[derive(Clone, Default)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct Builder {
    sources: Sources,
    config: Option<Config>,
}

impl Builder {
    /// Creates a builder without any settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder for a complete configuration, such as one from [`Config::load`].
    ///
    /// The broker uses the values as they are, including `admin.address`, and does not check their ranges.
    /// [`start`](Self::start) fails if another method has added settings.
    pub fn from_config(config: Config) -> Self {
        Self { config: Some(config), ..Self::default() }
    }

    /// Stores sessions and messages in `directory`, which is created if necessary.
    pub fn data(mut self, directory: impl Into<PathBuf>) -> Self {
        self.sources.data = Some(directory.into());
        self
    }

    /// Keeps sessions and messages in memory, so they are lost when the broker stops.
    pub fn in_memory(self) -> Self {
        self.set("store.durability", "memory")
    }

    /// Adds a listener, like `--listen`. With port 0 the system chooses the port, which [`Broker::local_addr`] returns.
    ///
    /// The first listener is named `main`. These listeners replace those of the config file.
    pub fn listen(mut self, address: impl Display) -> Self {
        self.sources.listen.push(address.to_string());
        self
    }

    /// Sets any setting by its key, like `--set`. For example: `set("session.queue_messages", 50_000)`.
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.sources.set.push(format!("{key}={value}"));
        self
    }

    /// Reads a config file. The other methods override its values.
    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.sources.file = Some(path.into());
        self
    }

    /// Supplies the variables for `NIGHTJAR_*` settings and for `${NAME}` in the config file. The default is none. To use the
    /// environment of the process, pass [`std::env::vars_os`].
    pub fn environment<N: Into<OsString>, V: Into<OsString>>(
        mut self,
        variables: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        self.sources.environment.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        self
    }

    /// Starts the broker. Blocks until it has recovered its data and accepts clients. A cluster node returns earlier, and
    /// accepts clients once it has a quorum.
    ///
    /// # Errors
    /// When a setting is invalid, an address or the data directory is in use, or the data cannot be read.
    pub fn start(self) -> Result<Broker, Error> {
        let (source, loaded) = match self.config {
            None => load_with_defaults(self.sources)?,
            Some(_) if has_settings(&self.sources) => {
                let text = "Builder::from_config cannot be combined with other settings: change the Config instead";
                return Err(Error::Invalid(text.to_owned()));
            }
            Some(config) => (
                ConfigSource::Fixed(Box::new(config.clone())),
                Loaded { config, origins: BTreeMap::new(), files: Vec::new() },
            ),
        };
        Ok(Broker::new(RunningNode::start(source, loaded, || {})?))
    }
}

/// Shows no settings, because they may contain secrets.
impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").finish_non_exhaustive()
    }
}

fn has_settings(sources: &Sources) -> bool {
    let Sources { file, environment, set, data, listen, .. } = sources;
    file.is_some() || data.is_some() || !environment.is_empty() || !set.is_empty() || !listen.is_empty()
}

/// Loads the configuration, and replaces the defaults that would make two brokers compete for a port or a directory.
fn load_with_defaults(mut sources: Sources) -> Result<(ConfigSource, Loaded), Error> {
    let (Loaded { config, origins, .. }, errors) = Config::load_partly(&sources).map_err(node::Error::from)?;
    let mut turn_off = |key: &str| sources.set.extend((!origins.contains_key(key)).then(|| format!("{key}=off")));
    turn_off("admin.address");
    if config.store.durability == Durability::Memory {
        turn_off("admin.socket");
    } else if !origins.contains_key("node.data") && errors.0.is_empty() {
        return Err(Error::Invalid("the broker has no storage: call Builder::data or Builder::in_memory".to_owned()));
    }
    let loaded = node::build::load(&sources, &Clock::machine()).map_err(node::Error::from)?;
    Ok((ConfigSource::Layers(sources), loaded))
}
