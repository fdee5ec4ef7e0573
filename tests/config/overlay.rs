//! Bridge overrides: changes made at run time that take precedence over the config file.

use super::ConfigSetup;
use std::fs;
use std::path::PathBuf;

const BRIDGE_CONFIG: &str = "[bridges.hub]\naddress = \"mqtt://one\"\ntopics = [\"a/# out 1\"]\nkeep_alive = \"10s\"\n";

/// Creates a config file, and an overrides file in the data directory.
fn setup_with_overrides(config: &str, overrides: &str) -> ConfigSetup {
    let mut setup = ConfigSetup::with_file(config);
    let data = setup.directory.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("bridges.toml"), overrides).unwrap();
    setup.sources.data = Some(data);
    setup
}

fn overrides_path(setup: &ConfigSetup) -> PathBuf {
    setup.directory.path().join("data/bridges.toml")
}

/// The configuration errors, one per line, with the path of the overrides file replaced by `CHANGES`.
fn config_errors(setup: &ConfigSetup) -> Vec<String> {
    setup
        .load_errors()
        .iter()
        .map(|line| line.replace(&format!("{}:", overrides_path(setup).display()), "CHANGES:"))
        .collect()
}

#[test]
fn overrides_rank_above_the_file_and_below_environment_and_set() {
    let overrides = "[bridges.hub]\nkeep_alive = \"20s\"\nmode = \"paused\"\nclean_start = true\n\
                   [bridges.new]\naddress = \"mqtt://two\"\ntopics = [\"b/# in 1\"]\npassword = \"${HOME}\"\nusername = \"u\"\n";
    let setup = setup_with_overrides(BRIDGE_CONFIG, overrides)
        .with_variable("NIGHTJAR_BRIDGES__HUB__MODE", "draining")
        .with_variable("HOME", "/root")
        .with_set_flag("bridges.hub.clean_start=false");
    let config = setup.load_config();
    let [hub, new] = &config.bridges[..] else { panic!("{:?}", config.bridges) };
    assert_eq!((hub.keep_alive, hub.clean_start), (20, false));
    assert_eq!((hub.topics.len(), new.topics.len()), (1, 1));
    assert_eq!(new.password.as_ref().map(|password| password.reveal()), Some("${HOME}"), "nothing is filled in");
    let effective = setup.load().unwrap().effective();
    for line in [
        format!("keep_alive = \"20s\" # {}:2", overrides_path(&setup).display()),
        format!("address = [\"mqtt://two:1883\"] # {}:6", overrides_path(&setup).display()),
        format!("address = [\"mqtt://one:1883\"] # {}:2", setup.config_path().display()),
        "mode = \"draining\" # environment NIGHTJAR_BRIDGES__HUB__MODE".to_owned(),
        "clean_start = false # --set".to_owned(),
        format!("password = \"***\" # {}:8", overrides_path(&setup).display()),
    ] {
        assert!(effective.lines().any(|found| found == line), "{line}\nin\n{effective}");
    }
}

#[test]
fn a_removed_bridge_is_not_configured() {
    let setup = setup_with_overrides(BRIDGE_CONFIG, "[bridges.hub]\nremoved = true\n")
        .with_variable("NIGHTJAR_BRIDGES__HUB__MODE", "draining");
    assert!(setup.load_config().bridges.is_empty());
    assert_eq!(setup_with_overrides(BRIDGE_CONFIG, "[bridges.hub]\nremoved = false\n").load_config().bridges.len(), 1);
}

#[test]
fn overrides_without_a_bridge_have_no_effect() {
    let setup = setup_with_overrides("", "[bridges.hub]\nmode = \"paused\"\n[bridges.old]\nremoved = true\n");
    assert!(setup.load_config().bridges.is_empty());
}

#[test]
fn errors_in_overrides_are_reported_with_their_line() {
    let config = format!("{BRIDGE_CONFIG}removed = true\n");
    assert_eq!(setup_with_overrides(&config, "").load_errors(), ["FILE:5: bridges.hub.removed: no such setting"]);
    let overrides = "[bridges.hub]\nkeep_alive = 5\nremoved = 1\nmodee = \"paused\"\n[store]\nshards = 3\n";
    assert_eq!(
        config_errors(&setup_with_overrides(BRIDGE_CONFIG, overrides)),
        [
            "CHANGES:2: bridges.hub.keep_alive: expected a duration of whole seconds from 1s to 65535s, such as \"60s\", found 5",
            "CHANGES:3: bridges.hub.removed: expected true or false, found 1",
            "CHANGES:4: bridges.hub.modee: no such setting; did you mean bridges.hub.mode?",
            "CHANGES:6: store.shards: expected only bridge tables in this file, such as [bridges.hub]",
        ]
    );
    let reported = config_errors(&setup_with_overrides(BRIDGE_CONFIG, "[bridges.hub\n"));
    assert!(reported[0].starts_with("CHANGES:1: "), "{reported:?}");
}

#[test]
fn without_a_data_directory_there_are_no_overrides() {
    let mut setup = setup_with_overrides(BRIDGE_CONFIG, "[bridges.hub]\nmode = \"nonsense\"\n");
    assert_eq!(config_errors(&setup).len(), 1);
    setup.sources.set.push("store.durability=memory".to_owned());
    setup.load_config();
    let mut setup = ConfigSetup::with_file(BRIDGE_CONFIG);
    setup.sources.data = Some(setup.directory.path().join("none"));
    assert_eq!(setup.load_config().bridges.len(), 1);
}
