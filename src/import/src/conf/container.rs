//! Paths of mosquitto's container image, whose folders are volumes somewhere on this machine.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

/// The folder in which the image has its configuration, data and log.
pub(crate) const CONTAINER_FOLDER: &str = "/mosquitto";

/// Finds files of the container by the place of its config file.
pub(crate) struct Container {
    /// Where `/mosquitto/config` is. `/mosquitto` is the same folder or the one above.
    config: PathBuf,
    /// The folder that mosquitto runs in; empty if that is unknown, and then it is ours.
    working: PathBuf,
    found: RefCell<Option<PathBuf>>,
}

impl Container {
    /// That of the config file `conf`, mostly `mosquitto/config/mosquitto.conf` or `mosquitto/mosquitto.conf`.
    pub(crate) fn of(conf: &Path, working: &Path) -> Self {
        let conf = std::path::absolute(conf).unwrap_or_else(|_| conf.to_owned());
        let config = conf.parent().unwrap_or(Path::new("/")).to_owned();
        Self { config, working: working.to_owned(), found: RefCell::default() }
    }

    /// The file that mosquitto means by a path that may be relative.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.working.join(path)
    }

    /// The path on this machine, if `value` is one of the container that can be found. Others stay as they are.
    pub(crate) fn path_here(&self, value: String) -> String {
        // In its container mosquitto runs in `/`.
        let whole = Path::new("/").join(&value);
        let Some(inside) = whole.strip_prefix(CONTAINER_FOLDER).ok().filter(|_| !self.resolve(&value).exists()) else {
            return value;
        };
        let beside_config = inside.strip_prefix("config").ok().map(|rest| self.config.join(rest));
        // `/mosquitto` itself would be found anywhere.
        let below =
            self.config.ancestors().take(2).filter(|_| inside != Path::new("")).map(|folder| folder.join(inside));
        match beside_config.into_iter().chain(below).find(|path| path.exists()) {
            Some(path) => {
                let folder = path.parent().unwrap_or(&self.config).to_owned();
                self.found.borrow_mut().get_or_insert(folder);
                path.to_string_lossy().into_owned()
            }
            None => value,
        }
    }

    /// The folder of the first file that was found.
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
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().join("mosquitto");
        for (name, file) in [("config", "mosquitto.conf"), ("config", "passwords"), ("data", "mosquitto.db")] {
            fs::create_dir_all(top.join(name)).unwrap();
            fs::write(top.join(name).join(file), "").unwrap();
        }
        let container = Container::of(&top.join("config/mosquitto.conf"), Path::new(""));
        let here = |path: &str| container.path_here(path.to_owned());
        assert_eq!(here("/mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        assert_eq!(here("/mosquitto/data/"), top.join("data").to_string_lossy());
        assert_eq!(here("mosquitto/config/passwords"), top.join("config/passwords").to_string_lossy());
        for other in ["/mosquitto/config/none", "/mosquittos/data", "mosquitto", "1883 0.0.0.0"] {
            assert_eq!(here(other), other);
        }
        assert_eq!(container.found().unwrap(), top.join("config"));
    }
}
