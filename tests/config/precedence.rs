//! The precedence of configuration sources, and the reported origin of each value.

use super::ConfigSetup;
use nightjar_config::{Anonymous, Durability, Overflow};
use std::path::Path;
use std::time::Duration;

#[test]
fn a_file_sets_every_kind_of_value() {
    let config = ConfigSetup::with_file(
        r#"
        [node]
        workers = 3
        [store]
        durability = "interval"
        checkpoint_interval = "250ms"
        segment_size = "2MB"
        [session]
        expiry_v3 = "unlimited"
        queue_overflow = "refuse"
        queue_qos0 = true
        queue_messages = "unlimited"
        [mqtt]
        server_keep_alive = "60s"
        max_packet_size = 1_000
        [sys]
        interval = "off"
        "#,
    )
    .load_config();
    assert_eq!(config.node.worker_count(), 3);
    assert_eq!(config.store.durability, Durability::Interval);
    assert_eq!(config.store.checkpoint_interval, Duration::from_millis(250));
    assert_eq!(config.store.segment_size, 2_000_000);
    assert_eq!(config.session.expiry_v3, None);
    assert_eq!(config.session.queue_overflow, Overflow::Refuse);
    assert!(config.session.queue_qos0);
    assert_eq!(config.session.queue_messages, u64::MAX);
    assert_eq!(config.mqtt.server_keep_alive, Some(60));
    assert_eq!(config.mqtt.max_packet_size, 1_000);
    assert_eq!(config.sys.interval, None);
}

#[test]
fn flags_override_set_environment_and_file() {
    let file = || ConfigSetup::with_file("[node]\ndata = \"/tmp/file\"");
    let environment = || file().with_variable("NIGHTJAR_NODE__DATA", "/tmp/environment");
    let set = || environment().with_set_flag("node.data=/tmp/set");
    let mut flag = set();
    flag.sources.data = Some("/tmp/flag".into());
    for (setup, data) in
        [(file(), "/tmp/file"), (environment(), "/tmp/environment"), (set(), "/tmp/set"), (flag, "/tmp/flag")]
    {
        assert_eq!(setup.load_config().node.data, Path::new(data));
    }
}

#[test]
fn the_last_setting_of_a_key_wins() {
    assert_eq!(
        ConfigSetup::without_file()
            .with_set_flag("store.shards=2")
            .with_set_flag("store.shards = 3")
            .load_config()
            .store
            .shards,
        3
    );
}

#[test]
fn variables_can_set_keys_with_underscores_and_listeners() {
    let config = ConfigSetup::without_file()
        .with_variable("NIGHTJAR_SESSION__QUEUE_QOS0", "true")
        .with_variable("NIGHTJAR_LISTENERS__MAIN__ADDRESS", "127.0.0.1:2883")
        .with_variable("NIGHTJAR_LISTENERS__IN_HOUSE__ADDRESS", "127.0.0.1:3883")
        .with_variable("HOME", "/nowhere")
        .load_config();
    assert!(config.session.queue_qos0);
    let names: Vec<_> = config.listeners.iter().map(|listener| (&*listener.name, listener_port(listener))).collect();
    assert_eq!(names, [("in_house", 3883), ("main", 2883)]);
}

#[test]
fn the_config_file_can_be_named_by_a_variable() {
    let mut setup = ConfigSetup::with_file("[store]\nshards = 5");
    let file = setup.sources.file.take().unwrap();
    let setup = setup.with_variable("NIGHTJAR_CONFIG", file.to_str().unwrap());
    assert_eq!(setup.load_config().store.shards, 5);
}

#[test]
fn listen_flags_replace_all_listeners() {
    let file = "[listeners.lan]\naddress = \"0.0.0.0:1883\"\nanonymous = true";
    let config =
        ConfigSetup::with_file(file).with_listen_flag("127.0.0.1:0").with_listen_flag("[::1]:1884").load_config();
    let addresses: Vec<_> = config.listeners.iter().map(|listener| listener.address.to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1:0", "[::1]:1884"]);
    // `--set` still applies to a listener that `--listen` defines.
    let config = ConfigSetup::without_file()
        .with_listen_flag("127.0.0.1:0")
        .with_set_flag("listeners.main.strict=true")
        .load_config();
    assert!(config.listeners[0].strict);
}

#[test]
fn the_anonymous_flag_applies_to_every_listener() {
    let file =
        "[listeners.lan]\naddress = \"0.0.0.0:1883\"\n[listeners.wan]\naddress = \"[::]:1883\"\nanonymous = false";
    let config = ConfigSetup::with_file(file).with_anonymous_flag().load_config();
    assert!(config.listeners.iter().all(|listener| listener.anonymous_clients == Anonymous::All));
    let config = ConfigSetup::without_file().with_anonymous_flag().with_listen_flag("0.0.0.0:1883").load_config();
    assert_eq!(config.listeners[0].anonymous_clients, Anonymous::All);
}

#[test]
fn a_loopback_listener_allows_local_anonymous_clients_by_default() {
    let anonymous_clients = |line: &str| {
        ConfigSetup::with_file(&format!("[listeners.a]\n{line}")).load_config().listeners[0].anonymous_clients
    };
    assert_eq!(anonymous_clients("address = \"127.0.0.1:5\""), Anonymous::Local);
    assert_eq!(anonymous_clients("address = \"[::1]:5\""), Anonymous::Local);
    assert_eq!(anonymous_clients("address = \"0.0.0.0:5\"\nanonymous = \"local\""), Anonymous::Local);
    assert_eq!(anonymous_clients("address = \"127.0.0.1:5\"\nanonymous = true"), Anonymous::All);
    assert_eq!(anonymous_clients("address = \"127.0.0.1:5\"\nanonymous = false"), Anonymous::No);
}

#[test]
fn the_effective_configuration_shows_origins() {
    let setup = ConfigSetup::with_file("[store]\nshards = 5")
        .with_variable("NIGHTJAR_LOG__LEVEL", "debug")
        .with_set_flag("mqtt.max_qos=1")
        .with_listen_flag("127.0.0.1:0");
    let effective = setup.load().unwrap().effective();
    for line in [
        format!("shards = 5 # {}:2", setup.config_path().display()),
        "level = \"debug\" # environment NIGHTJAR_LOG__LEVEL".to_owned(),
        "max_qos = 1 # --set".to_owned(),
        "address = \"127.0.0.1:0\" # --listen".to_owned(),
        "retain_available = true # default".to_owned(),
    ] {
        assert!(effective.lines().any(|found| found == line), "{line}\nin\n{effective}");
    }
}

#[test]
fn unrelated_variables_are_ignored() {
    let setup = ConfigSetup::without_file()
        .with_variable("NIGHTJAR_PORT", "tcp://10.0.0.1:1883")
        .with_variable("NIGHTJAR_SERVICE_HOST", "10.0.0.1")
        .with_variable("NIGHTJAR_TEST_ROUNDS", "200");
    setup.load_config();
}

#[test]
fn listeners_can_be_a_list() {
    let file = "[[listeners]]\naddress = \"127.0.0.1:1\"\n[[listeners]]\naddress = \"0.0.0.0:2\"\nanonymous = true";
    let setup = || ConfigSetup::with_file(file).with_variable("NIGHTJAR_LISTENERS__1__STRICT", "true");
    let config = setup().load_config();
    let listeners: Vec<_> =
        config.listeners.iter().map(|listener| (&*listener.name, listener_port(listener), listener.strict)).collect();
    assert_eq!(listeners, [("1", 1, true), ("2", 2, false)]);
    assert_eq!(ConfigSetup::with_file(&setup().load().unwrap().effective()).load_config(), config);
}

fn listener_port(listener: &nightjar_config::Listener) -> u16 {
    listener.address.ip().expect("an IP address").port()
}
