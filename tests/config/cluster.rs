//! The `[cluster]` section: valid settings, and the errors for invalid or incompatible ones.

use super::ConfigSetup;
use nightjar_config::{Changes, Config};
use std::path::Path;
use std::time::Duration;

/// All required settings, without TLS.
const INSECURE_CLUSTER_CONFIG: &str = "[cluster]\nlisten = \"10.0.0.1:7883\"\ninsecure = true\n";

/// A config file that starts with `INSECURE_CLUSTER_CONFIG`, so `extra` starts on line 4.
fn cluster_setup(extra: &str) -> ConfigSetup {
    ConfigSetup::with_file(&format!("{INSECURE_CLUSTER_CONFIG}{extra}"))
}

#[test]
fn every_key_is_read() {
    let setup = ConfigSetup::with_file(
        "[cluster]\nlisten = \"0.0.0.0:7883\"\nadvertise = \"Node1.example.org:7883\"\nname = \"north\"\n\
         nodes = [\"node1.example.org:7883\", \"10.0.0.2:7883\", \"[::1]:7883\"]\nreplicas = 5\nca = \"ca.pem\"\n\
         certificate = \"node1.pem\"\nkey = \"node1.key\"\nadvertise_clients = \"mqtt1.example.org:8883\"\n\
         heartbeat = \"100ms\"\nelection = \"250ms\"\n",
    );
    let loaded = setup.load().unwrap();
    let cluster = &loaded.config.cluster;
    assert_eq!(cluster.listen, Some("0.0.0.0:7883".parse().unwrap()));
    assert_eq!(cluster.advertised().as_deref(), Some("node1.example.org:7883"));
    assert_eq!(cluster.name(), "north");
    assert_eq!(cluster.nodes, ["node1.example.org:7883", "10.0.0.2:7883", "[::1]:7883"]);
    assert_eq!((cluster.replicas, cluster.insecure), (5, false));
    assert_eq!(cluster.ca.as_deref(), Some(Path::new("ca.pem")));
    assert_eq!(cluster.certificate.as_deref(), Some(Path::new("node1.pem")));
    assert_eq!(cluster.key.as_deref(), Some(Path::new("node1.key")));
    assert_eq!(cluster.advertise_clients.as_deref(), Some("mqtt1.example.org:8883"));
    assert_eq!([cluster.heartbeat, cluster.election], [100, 250].map(Duration::from_millis));
    // The effective configuration can be read again.
    let effective = loaded.effective();
    assert!(effective.contains(&format!("replicas = 5 # {}:6", setup.config_path().display())), "{effective}");
    assert_eq!(ConfigSetup::with_file(&effective).load_config(), loaded.config);
}

#[test]
fn a_node_without_cluster_listen_is_a_single_node() {
    let config = ConfigSetup::without_file().load_config();
    assert_eq!((config.cluster.listen, config.cluster.advertised(), &*config.cluster.name()), (None, None, ""));
    // The defaults can be set explicitly, including the defaults of earlier releases.
    for replicas in [3, 5] {
        let written = format!("[cluster]\nlisten = \"off\"\nreplicas = {replicas}\nnodes = []\ninsecure = false\n");
        ConfigSetup::with_file(&written).load_config();
    }
    let errors = ConfigSetup::with_file(
        "[cluster]\nadvertise = \"a:1\"\nname = \"a\"\nnodes = [\"a:1\"]\ndns = \"a:1\"\nmembers = 2\nreplicas = 1\n\
         ca = \"a\"\ncertificate = \"a\"\nkey = \"a\"\ninsecure = true\nadvertise_clients = \"a:1\"\n\
         heartbeat = \"1s\"\nelection = \"3s\"\n",
    )
    .load_errors();
    assert_eq!(errors.len(), 13, "{errors:?}");
    for (line, error) in (2..).zip(errors) {
        assert!(error.starts_with(&format!("FILE:{line}: cluster.")), "{error}");
        assert!(error.ends_with(": expected cluster.listen to be set as well"), "{error}");
    }
}

#[test]
fn the_advertised_address_defaults_to_the_listen_address() {
    let cluster = cluster_setup("").load_config().cluster;
    assert_eq!((cluster.advertised().as_deref(), &*cluster.name()), (Some("10.0.0.1:7883"), "10.0.0.1:7883"));
    let cluster = cluster_setup("advertise = \"node1:7883\"").load_config().cluster;
    assert_eq!((cluster.advertised().as_deref(), &*cluster.name()), (Some("node1:7883"), "node1:7883"));
}

#[test]
fn cluster_settings_can_come_from_environment_and_set() {
    let cluster = ConfigSetup::without_file()
        .with_variable("NIGHTJAR_CLUSTER__LISTEN", "[::]:7883")
        .with_variable("NIGHTJAR_CLUSTER__ADVERTISE", "a:7883")
        .with_variable("NIGHTJAR_CLUSTER__NODES", "a:7883, b:7883")
        .with_set_flag("cluster.insecure=true")
        .with_set_flag("cluster.replicas=1")
        .load_config()
        .cluster;
    assert_eq!((cluster.nodes, cluster.replicas), (vec!["a:7883".to_owned(), "b:7883".to_owned()], 1));
    let cluster =
        cluster_setup("dns = \"nodes.example.org:7883\"").with_set_flag("cluster.members=5").load_config().cluster;
    assert_eq!((cluster.dns.as_deref(), cluster.members), (Some("nodes.example.org:7883"), 5));
    let typo = ConfigSetup::without_file().with_variable("NIGHTJAR_CLUSTER__REPLICSA", "5").load_errors();
    assert!(typo[0].ends_with("no such setting; did you mean cluster.replicas?"), "{typo:?}");
}

#[test]
fn values_out_of_range_are_refused() {
    for (extra, expected) in [
        ("replicas = 0", "cluster.replicas: expected an integer from 1 to 7, found 0"),
        ("replicas = 8", "cluster.replicas: expected an integer from 1 to 7, found 8"),
        ("dns = \"a:1\"\nmembers = 65", "cluster.members: expected an integer from 1 to 64, found 65"),
        ("advertise = \"node1\"", "cluster.advertise: expected a host and a port, such as"),
        ("advertise_clients = \"mqtt://a:1883\"", "cluster.advertise_clients: expected a host and a port, such as"),
        ("dns = \"nodes\"", "cluster.dns: expected a host and a port, such as"),
        ("nodes = [\"10.0.0.1:7883\", \"b\"]", "cluster.nodes: expected a list of hosts and ports, such as"),
        ("name = \"\"", "cluster.name: expected a string"),
        ("heartbeat = \"49ms\"", "cluster.heartbeat: expected a duration from 50ms to 10s"),
        ("election = \"2m\"", "cluster.election: expected a duration from 100ms to 1m"),
        ("ca = 5", "cluster.ca: expected a path, or \"none\", found 5"),
    ] {
        let errors = cluster_setup(extra).load_errors();
        let key = expected.split_once(' ').unwrap().0;
        let key_errors: Vec<&String> = errors.iter().filter(|line| line.contains(&format!(": {key} "))).collect();
        assert!(key_errors.len() == 1 && key_errors[0].contains(expected), "{extra}: {errors:?}");
    }
    // Errors that are only a consequence of an invalid `listen` are not reported.
    let errors = ConfigSetup::with_file("[cluster]\nlisten = \"node1:7883\"\nnodes = [\"node1:7883\"]").load_errors();
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].starts_with("FILE:2: cluster.listen: expected an IP address and a port"), "{errors:?}");
}

#[test]
fn incompatible_settings_are_refused() {
    let not_listed =
        "expected the list to include this node's advertised address, \"10.0.0.1:7883\" (cluster.advertise)";
    for (extra, expected) in [
        ("nodes = [\"a:1\", \"b:1\"]", format!("FILE:4: cluster.nodes: {not_listed}")),
        ("nodes = [\"10.0.0.1:7884\"]", format!("FILE:4: cluster.nodes: {not_listed}")),
        (
            "nodes = [\"10.0.0.1:7883\", \"A:1\", \"a:1\"]",
            "FILE:4: cluster.nodes: expected each node once, found \"a:1\" twice".to_owned(),
        ),
        (
            "nodes = [\"10.0.0.1:7883\"]\ndns = \"a:1\"",
            "FILE:5: cluster.dns: expected either cluster.nodes or cluster.dns, not both".to_owned(),
        ),
        ("members = 5", "FILE:4: cluster.members: expected cluster.dns to be set as well".to_owned()),
        (
            "heartbeat = \"3201ms\"",
            "cluster.election: expected at least 2.5 times the value of cluster.heartbeat".to_owned(),
        ),
        (
            "[store]\ndurability = \"memory\"",
            "FILE:5: store.durability: expected \"sync\" or \"interval\" when cluster.listen is set".to_owned(),
        ),
        (
            "[mqtt]\nmax_packet_size = \"unlimited\"",
            "FILE:5: mqtt.max_packet_size: expected at most 16MiB when cluster.listen is set".to_owned(),
        ),
        (
            "[mqtt]\nmax_connect_size = \"17MiB\"",
            "FILE:5: mqtt.max_connect_size: expected at most 16MiB when cluster.listen is set".to_owned(),
        ),
        (
            "[listeners.a]\naddress = \"127.0.0.1:1883\"\nmax_packet_size = 16777217",
            "FILE:6: listeners.a.max_packet_size: expected at most 16MiB when cluster.listen is set".to_owned(),
        ),
        (
            "[listeners.a]\naddress = \"10.0.0.1:7883\"\nanonymous = true",
            "FILE:2: cluster.listen: 10.0.0.1:7883 is already used by listeners.a".to_owned(),
        ),
        (
            "[admin]\naddress = \"10.0.0.1:7883\"",
            "FILE:2: cluster.listen: 10.0.0.1:7883 is already used by admin.address".to_owned(),
        ),
    ] {
        let errors = cluster_setup(extra).load_errors();
        assert_eq!(errors.len(), 1, "{extra}: {errors:?}");
        assert!(errors[0].contains(&expected), "{extra}: {errors:?}");
    }
    cluster_setup("heartbeat = \"400ms\"").load_config();
    cluster_setup("[mqtt]\nmax_packet_size = \"16MiB\"").load_config();
    let many: Vec<String> = (1..=64).map(|node| format!("\"n{node}:1\"")).collect();
    let many = format!("nodes = [\"10.0.0.1:7883\", {}]", many.join(", "));
    assert_eq!(cluster_setup(&many).load_errors(), ["FILE:4: cluster.nodes: expected at most 64 nodes, found 65"]);
}

#[test]
fn an_unreachable_listen_address_needs_an_advertised_one() {
    for listen in ["0.0.0.0:7883", "[::]:7883", "[::ffff:0.0.0.0]:7883", "10.0.0.1:0"] {
        let file = format!("[cluster]\nlisten = \"{listen}\"\ninsecure = true\nnodes = [\"a:1\"]\n");
        let errors = ConfigSetup::with_file(&file).load_errors();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].contains(": cluster.advertise: missing: other nodes cannot connect to "), "{errors:?}");
        ConfigSetup::with_file(&file).with_set_flag("cluster.advertise=a:1").load_config();
    }
}

#[test]
fn a_cluster_listener_needs_tls_or_an_explicit_setting() {
    let bare = ConfigSetup::with_file("[cluster]\nlisten = \"127.0.0.1:7883\"").load_errors();
    assert_eq!(bare.len(), 1, "{bare:?}");
    assert!(
        bare[0].starts_with("FILE:2: cluster.insecure: without TLS any host that reaches cluster.listen"),
        "{bare:?}"
    );
    let tls = "[cluster]\nlisten = \"10.0.0.1:7883\"\nca = \"a\"\ncertificate = \"b\"\nkey = \"c\"\n";
    ConfigSetup::with_file(tls).load_config();
    let both = ConfigSetup::with_file(&format!("{tls}insecure = true\n")).load_errors();
    assert_eq!(both.len(), 1, "{both:?}");
    assert!(both[0].starts_with("FILE:6: cluster.insecure: expected false when cluster.ca"), "{both:?}");
    for key in ["ca", "certificate", "key"] {
        let without: String =
            tls.lines().filter(|line| !line.starts_with(&format!("{key} ="))).collect::<Vec<_>>().join("\n");
        let errors = ConfigSetup::with_file(&without).load_errors();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].contains(&format!(": cluster.{key}: missing: expected a path")), "{errors:?}");
    }
}

#[test]
fn cluster_settings_need_a_restart() {
    let changed = cluster_setup("ca = \"a\"\ncertificate = \"b\"\nkey = \"c\"\nreplicas = 4")
        .with_set_flag("cluster.insecure=false")
        .load_config();
    let keys = ["ca", "certificate", "key", "listen", "replicas"].map(|key| format!("cluster.{key}"));
    let changes = Changes { needs_restart: keys.to_vec(), ..Changes::default() };
    assert_eq!(Config::default().changes(&changed), changes);
    let other = changed.clone().changes(&cluster_setup("replicas = 3").with_set_flag("store.shards=4").load_config());
    assert_eq!(other.fixed, ["cluster.replicas", "store.shards"]);
}
