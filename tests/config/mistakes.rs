//! Every configuration error is reported with its location, its key, the expected value, and a similar key if there is
//! one.

use super::ConfigSetup;

#[test]
fn all_errors_are_reported_in_file_order() {
    let setup = ConfigSetup::with_file(
        "[node]\ndata = 5\n\n[store]\nshard = 4\nshards = 0\n[mqtt]\nmax_qos = 3\n[log]\nformat = \"xml\"\n",
    )
    .with_variable("NIGHTJAR_LOG__LEVLE", "debug")
    .with_set_flag("limits.half_open=many");
    assert_eq!(
        setup.load_errors(),
        [
            "FILE:2: node.data: expected a path, found 5",
            "FILE:5: store.shard: no such setting; did you mean store.shards?",
            "FILE:6: store.shards: expected an integer from 1 to 1024, found 0",
            "FILE:8: mqtt.max_qos: expected an integer from 0 to 2, found 3",
            "FILE:10: log.format: expected one of \"text\", \"json\", found \"xml\"",
            "environment NIGHTJAR_LOG__LEVLE: log.levle: no such setting; did you mean log.level?",
            "--set: limits.half_open: expected an integer of at least 1, or \"unlimited\", found \"many\"",
        ]
    );
}

#[test]
fn an_invalid_value_is_reported_with_the_expected_one() {
    for (file, expected) in [
        ("[store]\nshards = \"16\"", "store.shards: expected an integer from 1 to 1024, found \"16\""),
        ("[store]\nshards = 16.5", "store.shards: expected an integer from 1 to 1024, found 16.5"),
        ("[mqtt]\ntopic_policies = ['a retain', 'b retian']", "found the entry \"b retian\""),
        ("[listeners.a]\naddress = '127.0.0.1:1'\nmount_point = 't/${username:-x}/'", "write %u for the user name"),
        ("[store]\nshards = [16]", "store.shards: expected an integer from 1 to 1024, found a list"),
        ("[mqtt]\nallow_v31 = \"yes\"", "mqtt.allow_v31: expected true or false, found \"yes\""),
        ("[mqtt]\nallow_v31 = 1", "mqtt.allow_v31: expected true or false, found 1"),
        ("[limits]\nwrite_timeout = 20", "with a unit, such as \"5s\", found 20"),
        ("[limits]\nwrite_timeout = \"0s\"", "expected a duration from 1ms to 1h"),
        ("[limits]\noutbox_max = \"64 pounds\"", "expected a size from 1KiB to 1TiB"),
        ("[session]\nqueue_messages = 0", "expected an integer of at least 1, or \"unlimited\", found 0"),
        ("[session]\nqueue_messages = -1", "or \"unlimited\", found -1"),
        ("[node]\ndata = \"\"", "node.data: expected a path, found \"\""),
        ("[listeners.a]\naddress = \"localhost\"", "expected an IP address and a port, such as \"127.0.0.1:1883\""),
        ("[listeners.a]\naddress = \"127.0.0.1:65536\"", "expected an IP address and a port"),
        ("[listeners.a]\nstrict = true", "listeners.a.address: missing: expected an IP address and a port"),
    ] {
        let errors = ConfigSetup::with_file(file).load_errors();
        assert_eq!(errors.len(), 1, "{file}: {errors:?}");
        assert!(errors[0].contains(expected), "{file}: {errors:?}");
    }
}

#[test]
fn an_unknown_key_is_reported_with_a_similar_one() {
    for (file, expected) in [
        ("[stroe]\nshards = 1", "FILE:2: stroe.shards: no such setting; did you mean store.shards?"),
        ("[limits]\ndisk_mark = 1", "FILE:2: limits.disk_mark: this setting is now called limits.disk_low_watermark"),
        ("[Store]\nshards = 1", "FILE:2: Store.shards: no such setting; did you mean store.shards?"),
        ("shards = 1", "FILE:1: shards: no such setting; did you mean store.shards?"),
        ("[node]\nshards = 1", "FILE:2: node.shards: no such setting; did you mean store.shards?"),
        ("[listener.a]\naddress = 1", "FILE:2: listener.a.address: no such setting; did you mean listeners.a.address?"),
        (
            "[listener]\naddress = 1",
            "FILE:2: listener.address: this setting belongs in a named table: [listeners.NAME]",
        ),
        (
            "[listeners]\naddress = \"0.0.0.0:1\"",
            "FILE:2: listeners.address: this setting belongs in a named table: [listeners.NAME]",
        ),
        (
            "[listener]\nport = 1883",
            "FILE:2: listener.port: no such setting; for mosquitto's port, use listeners.NAME.address",
        ),
        (
            "[[listener]]\nport = 1883",
            "FILE:1: listener: no such setting: a listener is a table [listeners.NAME], with",
        ),
        ("[bridge]\ntopics = []", "FILE:2: bridge.topics: this setting belongs in a named table: [bridges.NAME]"),
        ("[store.shards]\nnumber = 1", "FILE:2: store.shards.number: no such setting"),
        (
            "[listeners.a]\nadress = \"127.0.0.1:1\"",
            "FILE:2: listeners.a.adress: no such setting; did you mean listeners.a.address?",
        ),
        ("[tls]\n", "FILE:1: tls: no such setting"),
        ("store = 5", "FILE:1: store: expected a table of settings, found 5"),
        (
            "listeners = [1]",
            "FILE:1: listeners: expected tables, such as [listeners.main] or [[listeners]], found a list",
        ),
        ("[[listeners]]\nstrict = true", "FILE:2: listeners.1.address: missing: expected an IP address and a port"),
        ("[[listeners]]\nadress = 1", "FILE:2: listeners.1.adress: no such setting; did you mean listeners.1.address?"),
        (
            "[listeners.Main]\nstrict = true",
            "FILE:2: listeners.Main.strict: the name of a listener may contain only lower-case letters",
        ),
    ] {
        let errors = ConfigSetup::with_file(file).load_errors();
        assert!(errors[0].starts_with(expected), "{file}: {errors:?}");
    }
    let errors = ConfigSetup::without_file().with_variable("NIGHTJAR_DATA", "/tmp").load_errors();
    assert_eq!(errors, ["environment NIGHTJAR_DATA: data: no such setting; did you mean node.data?"]);
    let errors = ConfigSetup::without_file().with_variable("NIGHTJAR_STORE", "/tmp").load_errors();
    assert_eq!(errors, ["environment NIGHTJAR_STORE: store: expected a table of settings, found a string"]);
    let errors = ConfigSetup::without_file().with_set_flag("store.shards").load_errors();
    assert_eq!(errors, ["--set: expected KEY=VALUE, such as store.shards=16, found no \"=\""]);
}

#[test]
fn incompatible_settings_are_refused() {
    let limits = ConfigSetup::without_file().with_set_flag("limits.outbox_max=1KiB").load_errors();
    assert_eq!(limits, ["--set: limits.outbox_high: expected at most the value of limits.outbox_max"]);
    let store = ConfigSetup::with_file("[store]\njournal_budget = \"1MiB\"").load_errors();
    assert_eq!(store, ["FILE:2: store.journal_budget: expected at least four times store.segment_size"]);
    let listeners = "[listeners.a]\naddress = \"127.0.0.1:1883\"\n[listeners.b]\naddress = \"127.0.0.1:1883\"";
    let listeners = ConfigSetup::with_file(listeners).load_errors();
    assert_eq!(listeners, ["FILE:4: listeners.b.address: 127.0.0.1:1883 is already used by listeners.a"]);
    let list = "[[listeners]]\naddress = \"127.0.0.1:1883\"\n[[listeners]]\naddress = \"127.0.0.1:1883\"";
    assert_eq!(
        ConfigSetup::with_file(list).load_errors(),
        ["FILE:4: listeners.2.address: 127.0.0.1:1883 is already used by listeners.1"]
    );
    // Listeners on port 0 do not conflict, because each gets its own port.
    ConfigSetup::without_file().with_listen_flag("127.0.0.1:0").with_listen_flag("127.0.0.1:0").load_config();
}

#[test]
fn a_public_anonymous_listener_needs_an_explicit_setting() {
    for address in ["0.0.0.0:1883", "[::]:1883", "192.168.1.10:1883", "[::ffff:127.0.0.1]:1883"] {
        let errors = ConfigSetup::without_file().with_listen_flag(address).load_errors();
        assert_eq!(errors.len(), 1);
        assert!(errors[0].contains("there is no authentication"), "{errors:?}");
        assert!(errors[0].contains("--anonymous"), "{errors:?}");
    }
}

#[test]
fn control_characters_in_errors_are_escaped() {
    let setup = ConfigSetup::with_file("[store]\n\"sh\\u001b[2Jards\" = 1\ndurability = \"\\u001b]0;owned\\u0007\"\n");
    for line in setup.load_errors() {
        assert!(!line.chars().any(char::is_control), "{line:?}");
    }
}

#[test]
fn an_invalid_value_is_not_also_reported_as_missing() {
    let bridge = "[bridges.hub]\ntopics = ['a out 1']";
    let listener = "[listeners.main]";
    let public = "[listeners.main]\naddress = '0.0.0.0:1883'\n[auth]";
    for (table, settings, key) in [
        (bridge, "address = 'hub.example'", "address"),
        (bridge, "address = '${UNSET}'", "address"),
        (bridge, "address = 'mqtt://a'\npreset = 'other'", "preset"),
        (bridge, "address = 'mqtt://a'\ncertificate = 5\nkey = 'k'", "certificate"),
        (bridge, "address = 'mqtt://a'\nusername = 5\npassword = 'p'", "username"),
        (listener, "certificate = 5\nkey = 'k'\nclient_ca = 'c'", "certificate"),
        (listener, "certificate = 'c'\nkey = 5", "key"),
        (listener, "client_ca = 5\ncrl = 'c'\nidentity = 'cn'", "client_ca"),
        (listener, "proxy_protocol = true\ntrusted_proxies = ['x']", "trusted_proxies"),
        (listener, "strict = true\n[listeners.a]\naddress = 'x'", "a.address"),
        (public, "jwt_secret = 'short'", "jwt_secret"),
        (public, "jwt_secret_file = 5", "jwt_secret_file"),
    ] {
        let errors = ConfigSetup::with_file(&format!("{table}\n{settings}")).load_errors();
        assert!(errors.len() == 1 && errors[0].contains(&format!(".{key}: expected")), "{settings}: {errors:?}");
    }
}

#[test]
fn a_mosquitto_conf_points_to_the_importer() {
    for (file, is_mosquitto) in [
        ("# Local broker\nlistener 1883\nallow_anonymous true\n", true),
        ("pid_file /run/mosquitto.pid\npersistence\ttrue\n", true),
        ("[auth]\npassword_file '/etc/passwords'\n", false),
        ("password_file = /etc/passwords\n", false),
    ] {
        let errors = ConfigSetup::with_file(file).load_errors();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].contains("nightjar import mosquitto --conf"), is_mosquitto, "{errors:?}");
    }
}

#[test]
fn a_mosquitto_option_points_to_the_setting_and_the_importer() {
    for (key, setting) in [
        ("allow_anonymous", "listeners.NAME.anonymous"),
        ("auth.acl_file", "access.mosquitto_acl"),
        ("listeners.main.certfile", "listeners.NAME.certificate"),
        ("listeners.main.cafile", "listeners.NAME.intermediates, and client_ca only if clients have certificates"),
        ("listener.main.port", "listeners.NAME.address"),
        ("bridges.hub.remote_username", "bridges.NAME.username"),
    ] {
        let line = format!("{key}=1");
        for errors in [
            ConfigSetup::with_file(&line).load_errors(),
            ConfigSetup::without_file().with_set_flag(&line).load_errors(),
        ] {
            assert!(errors[0].contains(&format!("use {setting} (`nightjar import mosquitto`")), "{errors:?}");
        }
    }
    for line in ["admin.port=1", "cluster.certfile=a", "bridges.hub.port=1"] {
        let errors = ConfigSetup::without_file().with_set_flag(line).load_errors();
        assert!(!errors[0].contains("listeners"), "{errors:?}");
    }
}

#[test]
fn a_nonexistent_setting_is_never_suggested() {
    for line in ["listener.main.port=1", "listener.main.host=a", "bridge.hub.port=1"] {
        let errors = ConfigSetup::without_file().with_set_flag(line).load_errors();
        assert!(!errors[0].contains("did you mean"), "{errors:?}");
    }
}
