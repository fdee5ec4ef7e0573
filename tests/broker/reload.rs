//! Reloading the configuration on SIGHUP. A reload applies either completely or not at all.

use crate::support::broker::free_port;
use crate::support::secrets::{Authority, password_line, scram_line};
use crate::support::{Broker, Client, Connect, Publish, Read, Stream, V5, V311, WAIT_TIMEOUT, Will, ms, wait_until};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

const MAIN_LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";

/// Returns a configuration with a second listener on `port`, followed by `extra`.
fn config_with_second_listener(port: u16, extra: &str) -> String {
    format!("{MAIN_LISTENER_CONFIG}[listeners.second]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n{extra}")
}

fn is_port_open(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

#[test]
fn a_reload_without_changes_has_no_effect() {
    let mut broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let mut client = Connect::v5("c").persistent().will(Will::new("will", "w")).open(&broker);
    client.subscribe("t", 1);
    for _ in 0..3 {
        let line = broker.reload();
        assert!(line.contains(" reloaded") && !line.contains("WARN"), "{line}");
        assert_eq!(client.publish("t", "x", 1), 0);
        client.expect_payload("x");
    }
    client.expect_nothing();
    assert!(broker.is_running());
}

#[test]
fn a_reload_logs_which_files_changed() {
    let config = format!(
        "{MAIN_LISTENER_CONFIG}[auth]\npassword_file = \"{{folder}}/passwords\"\n[access]\nrules = \"{{folder}}/rules\"\n"
    );
    let (users, rules) = (password_line("ann", "pw"), "allow everyone to all on #\n");
    let broker = Broker::configured(&config, &[("passwords", &users), ("rules", rules)]);
    broker.write("rules", "allow everyone to all on a/#\n");
    assert!(broker.reload().contains("changed=\"access.rules\""));
    broker.write("passwords", &password_line("bob", "pw"));
    assert!(broker.reload().contains("changed=\"auth.password_file\""));
    assert!(broker.reload().contains("changed=\"\""));
}

#[test]
fn a_signal_during_the_start_is_handled() {
    for _ in 0..5 {
        let mut broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
        broker.reload();
        assert!(broker.is_running());
        broker.v5("c").ping();
    }
}

#[test]
fn a_file_with_mistakes_changes_nothing_at_all() {
    let port = free_port();
    let rules = "allow everyone to all on #\n";
    let config = |extra: &str| {
        format!(
            "{MAIN_LISTENER_CONFIG}{extra}[auth]\npassword_file = \"{{folder}}/passwords\"\n[access]\nrules = \"{{folder}}/rules\"\n"
        )
    };
    let users = password_line("ann", "pw");
    let broker = Broker::configured(&config(""), &[("passwords", &users), ("rules", rules)]);
    let mut ann = Connect::v5("ann").user("ann", Some(b"pw")).open(&broker);
    let added = format!("[listeners.second]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n");
    let assert_reload_refused = |case: &str, parts: &[&str]| {
        let line = broker.reload();
        assert!(line.contains("not reloaded"), "{case}: {line}");
        for part in parts {
            assert!(broker.log().contains(part), "{case}: {part:?} in {}", broker.log());
        }
        assert!(!is_port_open(port), "{case}: a listener of a bad file");
    };
    // Reload with an unknown key next to a valid new listener, then with an invalid file, and then with no file.
    broker.configure(&(config(&added) + "ruels = \"x\"\n"));
    assert_reload_refused("unknown key", &["ruels"]);
    broker.configure("[listeners.main\n");
    assert_reload_refused("broken", &["nightjar.toml"]);
    std::fs::remove_file(broker.config_path()).unwrap();
    assert_reload_refused("gone", &["nightjar.toml"]);
    // Reload with valid settings that name invalid files.
    broker.configure(&config(&added));
    broker.write("passwords", "ann:$7$broken\n");
    assert_reload_refused("passwords", &["passwords:1"]);
    broker.write("passwords", &users);
    broker.write("rules", "allow everyone to all on #\ndeny nobody to breathe\n");
    assert_reload_refused("rules", &["rules:2"]);
    // Reload with a listener address that is already in use.
    broker.write("rules", "deny everyone to publish on #\n");
    let taken = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = taken.local_addr().unwrap().port();
    broker.configure(&config(&format!(
        "{added}[listeners.third]\naddress = \"127.0.0.1:{address}\"\nanonymous = true\n"
    )));
    assert_reload_refused("address", &["third"]);
    assert_eq!(ann.publish("t", "x", 1), 0x10, "the rules are as they were");
    // After the last mistake is corrected, all changes apply.
    broker.configure(&config(&added));
    assert!(!broker.reload().contains("not reloaded"));
    assert!(is_port_open(port));
    assert_eq!(ann.publish("t", "x", 1), 0x87);
}

#[test]
fn listeners_are_added_changed_and_removed_without_disconnects() {
    let (port, other) = (free_port(), free_port());
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let mut main = broker.v5("main");
    assert!(!is_port_open(port));
    broker.configure(&config_with_second_listener(port, ""));
    assert!(broker.reload().contains("listeners"));
    let mut early = Connect::v5("early").open_over(Stream::tcp(port));
    // Change the listener's packet size and protocols. Only new connections are affected.
    broker.configure(&config_with_second_listener(port, "max_packet_size = \"2KiB\"\nprotocols = [\"mqtt\"]\n"));
    broker.reload();
    let mut late_client = Connect::v5("late").open_over(Stream::tcp(port));
    let large = "x".repeat(4_000);
    early.send_publish(Publish::new("t", &large));
    early.ping();
    late_client.send_publish(Publish::new("t", &large));
    late_client.expect_disconnect(&[0x95]);
    assert!(Stream::tcp(port).upgrade("/", "").1.starts_with("HTTP/1.1 400"));
    // Change the listener's address.
    broker.configure(&config_with_second_listener(other, ""));
    broker.reload();
    wait_until("the old address is closed", WAIT_TIMEOUT, || !is_port_open(port));
    let mut moved = Connect::v5("moved").open_over(Stream::tcp(other));
    early.ping();
    broker.configure(MAIN_LISTENER_CONFIG);
    broker.reload();
    wait_until("the listener is gone", WAIT_TIMEOUT, || !is_port_open(other));
    for client in [&mut main, &mut early, &mut moved] {
        client.ping();
    }
    broker.v5("next").ping();
}

#[test]
fn clients_of_a_removed_listener_stay_while_another_listener_would_accept_them() {
    let broker = Broker::configured(PASSWORD_CONFIG, &[("passwords", &password_line("ann", "pw"))]);
    let (mut nobody, mut ann) = (broker.v5("nobody"), Connect::v5("ann").user("ann", Some(b"pw")).open(&broker));
    let renamed = PASSWORD_CONFIG.replace("listeners.main", "listeners.renamed");
    broker.configure(&renamed);
    broker.reload();
    nobody.ping();
    broker.configure(&renamed.replace("anonymous = true", "anonymous = false"));
    broker.reload();
    nobody.expect_disconnect(&[0x87]);
    ann.ping();
}

#[test]
fn a_reloaded_certificate_that_expires_soon_causes_a_warning() {
    let (authority, port) = (Authority::new(), free_port());
    let config = config_with_second_listener(port, "certificate = \"{folder}/crt\"\nkey = \"{folder}/key\"\n");
    let (good, short_lived) = (authority.sign("localhost", 1), authority.sign_for("localhost", 2, 3 * 86_400 + 3_600));
    let broker = Broker::configured(&config, &[("crt", &good.certificate), ("key", &good.key)]);
    broker.write("crt", &short_lived.certificate);
    broker.write("key", &short_lived.key);
    broker.reload();
    broker.wait_log(&["a certificate expires soon", "listener=second", "listeners.second", "days=3"]);
}

#[test]
fn a_unix_socket_file_is_created_and_removed() {
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let path = broker.scratch().join("sock");
    let with =
        format!("{MAIN_LISTENER_CONFIG}[listeners.local]\naddress = \"unix:{{folder}}/sock\"\nanonymous = true\n");
    for _ in 0..2 {
        broker.configure(&with);
        broker.reload();
        let mut client = Connect::v5("local").open_over(Stream::unix(&path));
        client.ping();
        broker.reload();
        client.ping();
        Connect::v5("again").open_over(Stream::unix(&path)).ping();
        broker.configure(MAIN_LISTENER_CONFIG);
        broker.reload();
        assert!(!path.exists());
    }
}

#[test]
fn limits_and_the_log_level_change_immediately() {
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let mut before = broker.v5("before");
    before.subscribe("a", 1);
    let changed = format!(
        "{MAIN_LISTENER_CONFIG}[mqtt]\nmax_subscriptions = 1\nmax_topic_levels = 3\n[log]\nlevel = \"debug\"\n[limits]\nmax_connections = 2\n"
    );
    broker.configure(&changed);
    let line = broker.reload();
    for key in ["mqtt.max_subscriptions", "mqtt.max_topic_levels", "log.level", "limits.max_connections"] {
        assert!(line.contains(key), "{key} in {line}");
    }
    assert_eq!(before.subscribe("b", 1), 0x97, "of a client that was there before");
    assert_eq!(before.subscribe("a", 0), 0);
    let after = broker.v5("after");
    assert_eq!(Connect::v5("third").open_any(&broker).1, Connect::CLOSED);
    drop(after);
    // Rejected connections are only logged at debug.
    broker.configure(&changed.replace("anonymous = true", "anonymous = true\nconnection_rate = 1"));
    broker.reload();
    let held: Vec<_> = (0..3).map(|_| broker.socket()).collect();
    broker.wait_log(&[" DEBUG ", "connection rate limit"]);
    drop(held);
    // A connection keeps its limits: its packets may be as large as CONNACK announced.
    broker.configure(&format!("{MAIN_LISTENER_CONFIG}[mqtt]\nmax_packet_size = \"1KiB\"\nreceive_maximum = 1\n"));
    broker.reload();
    before.send_publish(Publish::new("a", "x".repeat(10_000)));
    before.expect_publish();
    let mut after = broker.v5("after");
    after.send_publish(Publish::new("a", "x".repeat(10_000)));
    after.expect_disconnect(&[0x95]);
}

#[test]
fn settings_that_need_a_restart_are_reported() {
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    broker.configure(&format!("{MAIN_LISTENER_CONFIG}[store]\ndurability = \"memory\"\n[mqtt]\nmax_qos = 1\n"));
    let line = broker.reload();
    assert!(line.contains("WARN") && line.contains("restart=\"store.durability\""), "{line}");
    assert!(line.contains("changed=\"mqtt.max_qos\""), "{line}");
    assert!(broker.reload().contains("restart=\"store.durability\""), "reported until the restart");
    broker.configure(MAIN_LISTENER_CONFIG);
    assert!(!broker.reload().contains("WARN"), "the original value needs no restart");
}

const PASSWORD_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[auth]\npassword_file = \"{folder}/passwords\"\n";

#[test]
fn only_revoked_clients_are_disconnected() {
    let lines = |ann: &str| password_line("ann", ann) + &password_line("bob", "pw") + &scram_line("eve", "pw");
    let broker = Broker::configured(PASSWORD_CONFIG, &[("passwords", &lines("pw"))]);
    let open = |version, user: &str, id: &str| {
        Connect::of(version, id).user(user, Some(b"pw")).persistent().will(Will::new("will", id)).open(&broker)
    };
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("will", 0);
    let mut ann = [open(V5, "ann", "ann5"), open(V311, "ann", "ann4")];
    let mut rest = [open(V5, "bob", "bob"), open(V5, "eve", "eve")];
    // Change ann's password.
    broker.write("passwords", &lines("other"));
    broker.reload();
    for client in &mut ann {
        client.expect_disconnect(&[0x87]);
    }
    let mut wills = [watcher.expect_publish().text(), watcher.expect_publish().text()];
    wills.sort();
    assert_eq!(wills, ["ann4", "ann5"], "a forced disconnect publishes the will");
    rest.iter_mut().for_each(Client::ping);
    assert_eq!(
        Connect::v5("a").user("ann", Some(b"pw")).open_any(&broker).1,
        0x86,
        "the cached password is invalidated"
    );
    // The user is removed from the file.
    broker.write("passwords", &password_line("bob", "pw"));
    broker.reload();
    rest[1].expect_disconnect(&[0x87]);
    rest[0].ping();
    // Without the file no user can be authenticated.
    broker.configure(MAIN_LISTENER_CONFIG);
    broker.reload();
    rest[0].expect_disconnect(&[0x87]);
    watcher.recv();
    watcher.recv();
    watcher.ping();
}

#[test]
fn a_revoked_certificate_ends_its_connections() {
    let authority = Authority::new();
    let (server, lost, kept) = (authority.sign("localhost", 1), authority.sign("lost", 2), authority.sign("kept", 3));
    let port = free_port();
    let config = format!(
        "{MAIN_LISTENER_CONFIG}[listeners.tls]\naddress = \"127.0.0.1:{port}\"\ncertificate = \"{{folder}}/server.crt\"\n\
         key = \"{{folder}}/server.key\"\nclient_ca = \"{{folder}}/ca.crt\"\ncrl = \"{{folder}}/crl\"\nidentity = \"cn\"\n"
    );
    let (ca, none) = (authority.certificate(), authority.revocations(&[]));
    let files = [
        ("server.crt", server.certificate.as_str()),
        ("server.key", server.key.as_str()),
        ("ca.crt", ca.as_str()),
        ("crl", none.as_str()),
    ];
    let broker = Broker::configured(&config, &files);
    let tls = |identity: (&str, &str)| Stream::tcp(port).tls(&ca, Some(identity));
    let (lost, kept) =
        ((lost.certificate.as_str(), lost.key.as_str(), &lost), (kept.certificate.as_str(), kept.key.as_str()));
    let mut clients =
        [V5, V311].map(|version| Connect::of(version, &format!("lost{version}")).open_over(tls((lost.0, lost.1))));
    let mut other = Connect::v5("kept").open_over(tls(kept));
    let mut plain = broker.v5("plain");
    broker.write("crl", &authority.revocations(&[lost.2]));
    // An unrelated configuration error postpones the new revocation list, but does not discard it.
    broker.configure(&format!("{config}[limits]\nmax_connections = \"many\"\n"));
    assert!(broker.reload().contains("not reloaded"));
    clients.iter_mut().for_each(Client::ping);
    broker.configure(&config);
    broker.reload();
    for client in &mut clients {
        client.expect_disconnect(&[0x87]);
    }
    other.ping();
    plain.ping();
    let mut again = Client::over(tls((lost.0, lost.1)), V5);
    again.try_send(&Connect::v5("again").encode());
    assert_eq!(again.expect_closed(), []);
    Connect::v5("next").open_over(tls(kept)).ping();
    assert_eq!(other.read_packet(ms(1)), Read::Timeout);
    // Adding a certificate authority disconnects no client. Removing the first one invalidates its certificates.
    let another = Authority::new().certificate();
    broker.write("ca.crt", &(ca.clone() + &another));
    // Renaming the listener disconnects no client either.
    broker.configure(&config.replace("listeners.tls", "listeners.renamed"));
    broker.reload();
    other.ping();
    broker.write("ca.crt", &another);
    broker.reload();
    other.expect_disconnect(&[0x87]);
    plain.ping();
}

#[test]
fn removing_an_authentication_method_ends_its_connections() {
    let passwords = password_line("ann", "pw") + &scram_line("bob", "pw");
    let broker = Broker::configured(PASSWORD_CONFIG, &[("passwords", &passwords)]);
    let mut anonymous = [broker.v5("nobody"), broker.v311("nobody4")];
    let mut ann = Connect::v5("ann").user("ann", Some(b"pw")).open(&broker);
    broker.configure(&PASSWORD_CONFIG.replace("anonymous = true", "anonymous = false"));
    broker.reload();
    for client in &mut anonymous {
        client.expect_disconnect(&[0x87]);
    }
    ann.ping();
    broker.configure(&PASSWORD_CONFIG.replace("anonymous = true", "authentication = [\"certificate\", \"scram\"]"));
    broker.reload();
    ann.expect_disconnect(&[0x87]);
}

/// The port stays the same, so the new address overlaps the broker's own old socket.
#[test]
fn a_listener_moves_to_the_wildcard_address_and_back_without_downtime() {
    let local = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
    let broker = Broker::configured(local, &[]);
    let mut client = broker.v5("stays");
    let is_reached = |port: u16| TcpStream::connect(("127.0.0.2", port)).is_ok();
    for (config, expected) in [(local.replace("127.0.0.1", "0.0.0.0"), true), (local.to_owned(), false)] {
        broker.configure(&config);
        let line = std::thread::scope(|scope| {
            let reload = scope.spawn(|| broker.reload());
            while !reload.is_finished() {
                // Allow a reset: the kernel resets connections in the old socket's accept queue when that socket
                // closes.
                let probe = TcpStream::connect(("127.0.0.1", broker.port())).map_err(|error| error.kind());
                assert_ne!(probe.err(), Some(std::io::ErrorKind::ConnectionRefused), "a moment without a listener");
                std::thread::sleep(std::time::Duration::from_micros(200));
            }
            reload.join().unwrap()
        });
        assert!(line.contains(" reloaded"), "{line}");
        wait_until("the listener has moved", WAIT_TIMEOUT, || is_reached(broker.port()) == expected);
        broker.v5("another").ping();
        client.ping();
    }
}

#[test]
fn a_moved_listener_applies_its_new_settings_to_existing_clients() {
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[("passwords", &password_line("ann", "pw"))]);
    let mut nobody = broker.v5("nobody");
    let closed = PASSWORD_CONFIG.replace("anonymous = true", "max_connections = 1");
    broker.configure(&closed.replace("127.0.0.1", "0.0.0.0"));
    broker.reload();
    nobody.expect_disconnect(&[0x87]);
    let ann = |id| Connect::v5(id).user("ann", Some(b"pw"));
    let mut first = None;
    wait_until("the connection slot is free", WAIT_TIMEOUT, || {
        first = Some(ann("first").open_any(&broker)).filter(|(_, code)| *code == 0);
        first.is_some()
    });
    broker.configure(&closed);
    broker.reload();
    assert_eq!(ann("second").open_any(&broker).1, Connect::CLOSED, "the first still counts");
    first.unwrap().0.ping();
}

#[test]
fn a_listener_does_not_move_onto_the_address_of_another_broker() {
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let beside = format!("[listeners.main]\naddress = \"127.0.0.2:{}\"\nanonymous = true\n", broker.port());
    let _other = Broker::configured(&beside, &[]);
    for address in ["127.0.0.2", "0.0.0.0"] {
        broker.configure(&MAIN_LISTENER_CONFIG.replace("127.0.0.1", address));
        let line = broker.reload();
        assert!(line.contains("not reloaded") && line.contains("Address already in use"), "{line}");
    }
    broker.v5("stays").ping();
}

#[test]
fn a_reload_can_change_the_mode_and_listener_of_a_unix_socket() {
    let config = |name: &str, mode: &str| {
        format!(
            "{MAIN_LISTENER_CONFIG}[listeners.{name}]\naddress = \"unix:{{folder}}/sock\"\nanonymous = true\nunix_mode = \"{mode}\"\n"
        )
    };
    let broker = Broker::configured(&config("one", "0660"), &[]);
    let path = broker.scratch().join("sock");
    for (name, mode) in [("one", 0o600), ("other", 0o666)] {
        broker.configure(&config(name, &format!("0{mode:o}")));
        assert!(!broker.reload().contains("not reloaded"), "{}", broker.log());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        Connect::v5(name).open_over(Stream::unix(&path)).ping();
        broker.wait_log(&["connected", &format!("listener={name}")]);
    }
}
