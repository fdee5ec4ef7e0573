//! Maps paths in mosquitto's container image to the volumes on this host.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

/// The directory in which the image keeps its configuration, data and log.
pub(crate) const CONTAINER_DIR: &str = "/mosquitto";

/// Locates the container's files relative to its config file.
pub(crate) struct Container {
    /// The host path of `/mosquitto/config`. `/mosquitto` is this directory or its parent.
    config: PathBuf,
    /// Mosquitto's working directory. If it is unknown, this is empty, and the current directory applies.
    working: PathBuf,
    found: RefCell<Option<PathBuf>>,
}

impl Container {
    /// Creates the mapping for the config file `conf`, usually `mosquitto/config/mosquitto.conf` or
    /// `mosquitto/mosquitto.conf`.
    pub(crate) fn of(conf: &Path, working: &Path) -> Self {
        let conf = std::path::absolute(conf).unwrap_or_else(|_| conf.to_owned());
        let config = conf.parent().unwrap_or(Path::new("/")).to_owned();
        Self { config, working: working.to_owned(), found: RefCell::default() }
    }

    /// Resolves a possibly relative path as mosquitto does.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.working.join(path)
    }

    /// The host path for `value`, if it is a container path that can be located. Returns other values unchanged.
    pub(crate) fn host_path(&self, value: String) -> String {
        // In its container mosquitto runs in `/`.
        let whole = Path::new("/").join(&value);
        let Some(inside) = whole.strip_prefix(CONTAINER_DIR).ok().filter(|_| !self.resolve(&value).exists()) else {
            return value;
        };
        let beside_config = inside.strip_prefix("config").ok().map(|rest| self.config.join(rest));
        // Skip `/mosquitto` itself, which would match any directory.
        let below = self.config.ancestors().take(2).filter(|_| inside != Path::new("")).map(|dir| dir.join(inside));
        match beside_config.into_iter().chain(below).find(|path| path.exists()) {
            Some(path) => {
                let dir = path.parent().unwrap_or(&self.config).to_owned();
                self.found.borrow_mut().get_or_insert(dir);
                path.to_string_lossy().into_owned()
            }
            None => value,
        }
    }

    /// The directory of the first container file that was located.
    pub(crate) fn found(self) -> Option<PathBuf> {
        self.found.into_inner()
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
        let container = Container::of(&top.join("config/mosquitto.conf"), Path::new(""));
        let here = |path: &str| container.host_path(path.to_owned());
        assert_eq!(here("/mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        assert_eq!(here("/mosquitto/data/"), top.join("data").to_string_lossy());
        assert_eq!(here("mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        for other in ["/mosquitto/config/none", "/mosquittos/data", "mosquitto", "1883 0.0.0.0"] {
            assert_eq!(here(other), other);
        }
        assert_eq!(container.found().unwrap(), top.join("config"));
    }
}
