//! Maps paths in mosquitto's container image to the volumes on this host.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

/// The directory in which the image keeps its configuration, data and log.
pub(crate) const CONTAINER_DIR: &str = "/mosquitto";

/// Locates the container's files relative to its config file.
pub(crate) struct ContainerPaths {
    /// The host directory that is mounted as `/mosquitto/config`. Either it or its parent corresponds to `/mosquitto`.
    config_dir: PathBuf,
    /// Mosquitto's working directory. If it is unknown, this is empty, and the current directory applies.
    working_dir: PathBuf,
    first_located_dir: RefCell<Option<PathBuf>>,
}

impl ContainerPaths {
    /// Creates the mapping for the config file `conf`, usually `mosquitto/config/mosquitto.conf` or
    /// `mosquitto/mosquitto.conf`.
    pub(crate) fn for_config_file(conf: &Path, working: &Path) -> Self {
        let conf = std::path::absolute(conf).unwrap_or_else(|_| conf.to_owned());
        let config = conf.parent().unwrap_or(Path::new("/")).to_owned();
        Self { config_dir: config, working_dir: working.to_owned(), first_located_dir: RefCell::default() }
    }

    /// Resolves a possibly relative path as mosquitto does.
    pub(crate) fn resolve_path(&self, path: &str) -> PathBuf {
        self.working_dir.join(path)
    }

    /// The host path for `value`, if it is a container path that can be located. Returns other values unchanged.
    pub(crate) fn host_path(&self, value: String) -> String {
        // Resolve a relative path against `/`, which is mosquitto's working directory in the container.
        let whole = Path::new("/").join(&value);
        let Some(inside) = whole.strip_prefix(CONTAINER_DIR).ok().filter(|_| !self.resolve_path(&value).exists())
        else {
            return value;
        };
        let beside_config = inside.strip_prefix("config").ok().map(|rest| self.config_dir.join(rest));
        // Do not map `/mosquitto` itself: the path below it is empty, so it would exist under any directory.
        let below = self.config_dir.ancestors().take(2).filter(|_| inside != Path::new("")).map(|dir| dir.join(inside));
        match beside_config.into_iter().chain(below).find(|path| path.exists()) {
            Some(path) => {
                let dir = path.parent().unwrap_or(&self.config_dir).to_owned();
                self.first_located_dir.borrow_mut().get_or_insert(dir);
                path.to_string_lossy().into_owned()
            }
            None => value,
        }
    }

    /// The host directory of the first container path that `host_path` has located.
    pub(crate) fn into_located_dir(self) -> Option<PathBuf> {
        self.first_located_dir.into_inner()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;

    #[test]
    fn volumes_are_found_beside_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("mosquitto");
        for (name, file) in [("config", "mosquitto.conf"), ("config", "passwords"), ("data", "mosquitto.db")] {
            fs::create_dir_all(top.join(name)).unwrap();
            fs::write(top.join(name).join(file), "").unwrap();
        }
        let container = ContainerPaths::for_config_file(&top.join("config/mosquitto.conf"), Path::new(""));
        let here = |path: &str| container.host_path(path.to_owned());
        assert_eq!(here("/mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        assert_eq!(here("/mosquitto/data/"), top.join("data").to_string_lossy());
        assert_eq!(here("mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        for other in ["/mosquitto/config/none", "/mosquittos/data", "mosquitto", "1883 0.0.0.0"] {
            assert_eq!(here(other), other);
        }
        assert_eq!(container.into_located_dir().unwrap(), top.join("config"));
    }
}
