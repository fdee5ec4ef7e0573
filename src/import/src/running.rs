//! Finds a mosquitto that runs: it has data that its database does not have yet.

use nightjar_platform::process;
use std::path::{Path, PathBuf};

/// The process of the mosquitto on this machine that uses the config file `conf`, in a container too.
#[must_use]
pub fn process_of(conf: &Path) -> Option<u32> {
    process::find_with_argument("mosquitto", conf)
}

/// The folder that this mosquitto runs in, if it runs and that may be seen.
#[must_use]
pub fn working_folder_of(conf: &Path) -> Option<PathBuf> {
    process::working_directory(process_of(conf)?)
}
