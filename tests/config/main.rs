//! Tests of the configuration from an operator's view: files, environment variables, flags, error messages, exit codes
//! and the manual.
#![allow(clippy::unwrap_used)]

mod cert;
mod cluster;
mod cluster_secret;
mod command;
mod documents;
mod examples;
mod file_permissions;
mod go_auth;
mod import;
mod mistakes;
mod overlay;
mod precedence;
mod text_files;

use nightjar_config::{Config, ConfigErrors, Loaded, Sources};
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

/// Configuration sources for a test, with a temporary directory for the config file.
struct ConfigSetup {
    directory: TempDir,
    sources: Sources,
}

impl ConfigSetup {
    fn with_file(text: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("nightjar.toml");
        fs::write(&file, text).unwrap();
        Self { directory, sources: Sources { file: Some(file), ..Sources::default() } }
    }

    fn without_file() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), sources: Sources::default() }
    }

    fn with_variable(mut self, name: &str, value: &str) -> Self {
        self.sources.environment.push((OsString::from(name), OsString::from(value)));
        self
    }

    fn with_set_flag(mut self, setting: &str) -> Self {
        self.sources.set.push(setting.to_owned());
        self
    }

    fn with_listen_flag(mut self, address: &str) -> Self {
        self.sources.listen.push(address.to_owned());
        self
    }

    fn with_anonymous_flag(mut self) -> Self {
        self.sources.anonymous = true;
        self
    }

    fn config_path(&self) -> PathBuf {
        self.directory.path().join("nightjar.toml")
    }

    fn load(&self) -> Result<Loaded, ConfigErrors> {
        Config::load(&self.sources)
    }

    fn load_config(&self) -> Config {
        self.load().unwrap_or_else(|errors| panic!("{errors}")).config
    }

    /// The configuration errors, one per line, with the file's path replaced by `FILE`.
    fn load_errors(&self) -> Vec<String> {
        let errors = self.load().expect_err("the configuration is invalid").to_string();
        errors.lines().map(|line| line.replace(&format!("{}:", self.config_path().display()), "FILE:")).collect()
    }
}

#[test]
fn without_configuration_the_defaults_apply() {
    assert_eq!(ConfigSetup::without_file().load_config(), Config::default());
    assert_eq!(ConfigSetup::with_file("").load_config(), Config::default());
}

#[test]
fn the_example_file_names_every_key_with_its_default() {
    let path = "deploy/nightjar.toml";
    assert_eq!(fs::read_to_string(path).unwrap(), Config::example(), "run `make config-docs`");
    let sources = Sources { file: Some(path.into()), ..Sources::default() };
    let loaded = Config::load(&sources).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(loaded.config, Config::default());
    // Every line of the effective configuration comes from the file, so no key is missing in it.
    assert!(!loaded.effective().contains("# default"), "{}", loaded.effective());
}

#[test]
fn the_manual_has_every_key() {
    let page = fs::read_to_string("docs/configuration.md").unwrap();
    assert_eq!(page, Config::manual(), "run `make config-docs`");
}

#[test]
fn the_effective_configuration_can_be_loaded_again() {
    let first = ConfigSetup::with_file(
        "[store]\nshards = 4\nsegment_size = \"3MB\"\n[listeners.x]\naddress = \"[::1]:1\"\nstrict = true\n",
    )
    .with_set_flag("session.queue_bytes=unlimited")
    .with_set_flag("mqtt.max_packet_size=unlimited")
    .with_variable("NIGHTJAR_NODE__DATA", "/tmp/with \"quotes\" and \\ and ü");
    let loaded = first.load().unwrap();
    let again = ConfigSetup::with_file(&loaded.effective()).load_config();
    assert_eq!(again, loaded.config);
}

/// The sorted names of a directory's entries.
fn sorted_entry_names(directory: &std::path::Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}
