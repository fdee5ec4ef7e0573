//! Finds a running mosquitto, whose database may lack its latest data.

use nightjar_platform::process;
use std::path::{Path, PathBuf};

/// The ID of the local mosquitto process that uses the config file `conf`, including one in a container.
#[must_use]
pub fn process_of(conf: &Path) -> Option<u32> {
    process::find_with_argument("mosquitto", conf)
}

/// The working directory of the mosquitto process that uses `conf`, if it is running and may be inspected.
#[must_use]
pub fn working_folder_of(conf: &Path) -> Option<PathBuf> {
    process::working_directory(process_of(conf)?)
}
