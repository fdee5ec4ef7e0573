//! Migration from mosquitto: the tests stop a real mosquitto, import its configuration and database, and check that its
//! clients resume their sessions on Nightjar.

use super::{expect_success, succeeds};
use crate::support::command::nightjar;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, need, prop, secs, wait_until};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

fn require_mosquitto() {
    need("mosquitto", succeeds(Command::new("sh").args(["-c", "command -v mosquitto"])));
}

/// A mosquitto that uses the directory and port of a stopped broker. It is killed on drop.
struct Mosquitto {
    child: Child,
}

impl Mosquitto {
    /// Starts mosquitto with these additional options, and waits until it accepts connections.
    fn start(broker: &Broker, options: &str) -> Self {
        let directory = broker.scratch().display().to_string();
        // Otherwise mosquitto drops root privileges and cannot write to the directory.
        let user = if rustix::process::geteuid().is_root() { "user root\n" } else { "" };
        let text = format!(
            "listener {} 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location {directory}/\n{user}{options}",
            broker.port()
        );
        broker.write("mosquitto.conf", &text);
        Self::run(&format!("{directory}/mosquitto.conf"), broker.port())
    }

    fn run(config: &str, port: u16) -> Self {
        let mut command = Command::new("mosquitto");
        command.args(["-c", config]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().unwrap();
        wait_until("mosquitto answers", secs(10), || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { child }
    }

    fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), signal).unwrap();
    }

    /// Stops mosquitto gracefully, so that it writes its database.
    fn stop(mut self) {
        self.signal(rustix::process::Signal::TERM);
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Imports the mosquitto files in the broker's scratch directory, and returns the report.
fn run_import(broker: &Broker, arguments: &[&str]) -> String {
    let mut command = nightjar();
    let directory = broker.scratch();
    command.args(["import", "mosquitto", "--conf"]).arg(directory.join("mosquitto.conf")).arg("--out").arg(directory);
    expect_success("import", command.args(arguments).output().unwrap())
}

/// Reads the next PUBLISH or PUBREL, and returns its type, packet identifier, DUP flag and payload.
fn next_packet(client: &mut Client) -> (&'static str, u16, bool, String) {
    match client.recv() {
        Packet::Publish(publish) => ("publish", publish.id, publish.dup, publish.text()),
        Packet::Ack { kind: PUBREL, id, .. } => ("pubrel", id, false, String::new()),
        other => panic!("expected a message, got {other:?}"),
    }
}

/// Fills mosquitto's database: `keeper` disconnects during three exchanges, `sender` before it has sent PUBREL, and
/// `five` has a session of MQTT 5.
fn fill_mosquitto_database(broker: &Broker) {
    let mut keeper = Connect::v311("keeper").clean(false).manual().open(broker);
    keeper.subscribe("q/#", 2);
    let mut five = Connect::v5("five").persistent().open(broker);
    five.subscribe_many(&[("q/five/+", 2 | 0x04 | 0x08)], &[prop::subscription_id(9)]);
    five.disconnect();
    let mut sender = broker.v311("publisher");
    sender.publish("q/a", "received", 2);
    sender.publish("q/b", "sent", 2);
    sender.publish("q/c", "sent too", 1);
    for expected in
        [("publish", 1, false, "received"), ("publish", 2, false, "sent"), ("publish", 3, false, "sent too")]
    {
        let (kind, id, dup, text) = next_packet(&mut keeper);
        assert_eq!((kind, id, dup, text.as_str()), expected);
    }
    keeper.ack(PUBREC, 1);
    assert_eq!(next_packet(&mut keeper), ("pubrel", 1, false, String::new()));
    keeper.fin();
    // mosquitto may notice the disconnect late. Messages until then are in flight too and must not be lost.
    sender.publish("q/d", "queued", 1);
    sender.publish("q/e", "queued twice", 2);
    sender.retain("state/1", "kept", 1);
    sender.retain("state/2", "to be gone", 1);
    sender.retain("state/2", "", 1);
    let mut publisher = broker.v5("publisher-5");
    let message = Publish::new("q/five/1", "with properties").qos(1).retain();
    let message = message.prop(prop::user("k", "v")).prop(prop::content_type("text")).prop(prop::message_expiry(1_000));
    publisher.publish_as(message);
    // The exchange is not complete: mosquitto keeps the message until PUBREL.
    let mut unfinished = Connect::v311("sender").clean(false).manual().open(broker);
    unfinished.send_publish(Publish::new("q/from", "unreleased").qos(2).id(77));
    unfinished.expect_ack(PUBREC, 77);
    unfinished.fin();
    publisher.disconnect();
    sender.disconnect();
}

#[test]
fn clients_continue_their_sessions_after_an_import() {
    require_mosquitto();
    let mut broker = Broker::prepare(&[]);
    let mosquitto = Mosquitto::start(&broker, "");
    fill_mosquitto_database(&broker);
    mosquitto.stop();

    let dry = run_import(&broker, &["--dry-run"]);
    assert!(
        dry.ends_with("nothing was written (--dry-run)\n") && !broker.config_path().exists() && !broker.data().exists()
    );
    let report = run_import(&broker, &[]);
    for line in [
        "format 6",
        "         3 sessions",
        "         2 subscriptions",
        "         1 outgoing QoS 2 message awaiting PUBCOMP",
        "         1 incoming QoS 2 message awaiting PUBREL",
        "         2 retained messages",
    ] {
        assert!(report.contains(line), "{line}:\n{report}");
    }
    assert!(!report.contains("packet identifiers;"), "all identifiers are kept:\n{report}");
    broker.start_with_existing_config();
    check_imported_data(&mut broker);
}

/// Checks the sessions and messages of the same clients at Nightjar.
fn check_imported_data(broker: &mut Broker) {
    let mut keeper = Connect::v311("keeper").clean(false).manual().open(broker);
    assert!(keeper.session_present);
    let mut all = Vec::new();
    for _ in 0..7 {
        all.push(next_packet(&mut keeper));
    }
    let texts: Vec<&str> = all.iter().map(|(_, _, _, text)| text.as_str()).collect();
    // The expected order is the PUBREL of the unfinished exchange, then the queue, then the message of `sender`.
    assert_eq!(texts, ["", "sent", "sent too", "queued", "queued twice", "with properties", "unreleased"]);
    assert_eq!(
        all[..3],
        [
            ("pubrel", 1, false, String::new()),
            ("publish", 2, true, "sent".to_owned()),
            ("publish", 3, true, "sent too".to_owned())
        ]
    );
    keeper.ack(PUBCOMP, 1);
    for (at, (_, id, _, _)) in all.iter().enumerate().skip(1) {
        if matches!(at, 2 | 3 | 5) {
            keeper.ack(PUBACK, *id);
        } else {
            keeper.ack(PUBREC, *id);
            assert_eq!(next_packet(&mut keeper), ("pubrel", *id, false, String::new()));
            keeper.ack(PUBCOMP, *id);
        }
    }
    // The same PUBLISH again, in case its PUBREC was lost, is not delivered a second time.
    let mut unfinished = Connect::v311("sender").clean(false).manual().open(broker);
    assert!(unfinished.session_present);
    unfinished.send_publish(Publish::new("q/from", "unreleased").qos(2).id(77).dup());
    unfinished.expect_ack(PUBREC, 77);
    unfinished.ack(PUBREL, 77);
    unfinished.expect_ack(PUBCOMP, 77);
    keeper.expect_nothing();
    keeper.disconnect();

    let mut five = Connect::v5("five").persistent().open(broker);
    assert!(five.session_present);
    let message = five.expect_payload("with properties");
    assert_eq!((message.qos, message.retain, message.numbers(prop::SUBSCRIPTION_ID)), (1, true, vec![9]));
    assert_eq!(crate::support::wire::text(&message.props, prop::CONTENT_TYPE), Some("text"));
    let left = message.number(prop::MESSAGE_EXPIRY).unwrap();
    assert!((900..=1_000).contains(&left), "{left}");
    // This client's subscription has No Local, so it must not receive its own message.
    five.publish("q/five/2", "from itself", 1);
    five.expect_nothing();
    five.disconnect();

    let mut fresh = broker.v311("fresh");
    fresh.subscribe("state/#", 1);
    assert!(fresh.expect_payload("kept").retain);
    fresh.expect_nothing();
    fresh.disconnect();
    // Everything survives a crash.
    broker.crash();
    let mut keeper = Connect::v311("keeper").clean(false).open(broker);
    assert!(keeper.session_present);
    keeper.expect_payload("from itself");
    keeper.expect_nothing();
}

#[test]
fn a_database_of_a_running_mosquitto_is_reported_as_stale() {
    require_mosquitto();
    let broker = Broker::prepare(&[]);
    let mosquitto = Mosquitto::start(&broker, "");
    broker.v311("publisher").retain("a", "kept", 1);
    mosquitto.signal(rustix::process::Signal::USR1);
    let database = broker.scratch().join("mosquitto.db");
    wait_until("mosquitto saves", secs(10), || database.exists());
    drop(mosquitto);
    let report = run_import(&broker, &["--dry-run"]);
    assert!(report.contains("note: mosquitto was running when it wrote the database"), "{report}");
    assert!(report.contains("1 retained message"), "{report}");
}

#[test]
fn a_bridge_continues_with_its_imported_queue() {
    require_mosquitto();
    let (mut broker, remote) = (Broker::prepare(&[]), Broker::prepare(&[]));
    let options = format!("connection Up\naddress 127.0.0.1:{}\ntopic t/# out 2 \"\" from/\n", remote.port());
    let mosquitto = Mosquitto::start(&broker, &options);
    let mut publisher = broker.v311("publisher");
    for (text, qos) in [("one", 1), ("two", 2)] {
        publisher.publish("t/1", text, qos);
    }
    publisher.subscribe("$SYS/broker/connection/+/state", 1);
    let state = publisher.expect_payload("0").topic;
    publisher.disconnect();
    mosquitto.stop();
    let report = run_import(&broker, &[]);
    assert!(report.contains("bridge up keeps its queue of 2 messages"), "{report}");

    let _other = Mosquitto::start(&remote, "");
    let mut subscriber = remote.v311("subscriber");
    subscriber.subscribe("from/#", 2);
    broker.start_with_existing_config();
    for text in ["one", "two"] {
        assert_eq!(subscriber.expect_payload(text).topic, "from/t/1");
    }
    broker.v311("another").publish("t/2", "three", 1);
    assert_eq!(subscriber.expect_payload("three").topic, "from/t/2");
    assert_eq!(subscriber.read_packet(crate::support::SILENCE_TIMEOUT), Read::Timeout);
    let mut watcher = broker.v311("watcher");
    watcher.subscribe(&state, 1);
    watcher.expect_payload("1");
}

/// A database in the format of mosquitto 2.1's `persist_sqlite` plugin.
const SQLITE_DATABASE_SQL: &str = r#"PRAGMA journal_mode=WAL;
CREATE TABLE base_msgs (store_id INT64 PRIMARY KEY, expiry_time INT64, topic STRING NOT NULL, payload BLOB, source_id STRING,
  source_username STRING, payloadlen INTEGER, source_mid INTEGER, source_port INTEGER, qos INTEGER, retain INTEGER, properties STRING);
CREATE TABLE retains (topic STRING PRIMARY KEY, store_id INT64);
CREATE TABLE clients (client_id TEXT PRIMARY KEY, username TEXT, connection_time INT64, will_delay_time INT64,
  session_expiry_time INT64, listener_port INT, max_packet_size INT, max_qos INT, retain_available INT,
  session_expiry_interval INT, will_delay_interval INT);
CREATE TABLE subscriptions (client_id TEXT NOT NULL, topic TEXT NOT NULL, subscription_options INTEGER,
  subscription_identifier INTEGER, PRIMARY KEY (client_id, topic));
CREATE TABLE client_msgs (client_id TEXT NOT NULL, cmsg_id INT64, store_id INT64, dup INTEGER, direction INTEGER, mid INTEGER,
  qos INTEGER, retain INTEGER, state INTEGER, subscription_identifier INT);
INSERT INTO base_msgs VALUES (1, 0, 'q/a', X'73656e74', 'p', NULL, 4, 1, 1883, 1, 0, NULL);
INSERT INTO base_msgs VALUES (2, 0, 'q/b', X'717565756564', 'p', NULL, 6, 2, 1883, 1, 0,
  '[{"identifier":"content-type","value":"text"},{"identifier":"user-property","name":"k|","value":"v"}]');
INSERT INTO base_msgs VALUES (3, 0, 'state', X'6b657074', 'p', NULL, 4, 3, 1883, 1, 1, NULL);
INSERT INTO retains VALUES ('state', 3);
INSERT INTO clients VALUES ('keeper', NULL, 0, 0, 0, 1883, 0, 2, 1, -1, 0);
INSERT INTO subscriptions VALUES ('keeper', 'q/#', 1, 0);
INSERT INTO client_msgs VALUES ('keeper', 1, 1, 0, 1, 5, 1, 0, 3, 0);
INSERT INTO client_msgs VALUES ('keeper', 2, 2, 0, 1, 0, 1, 0, 11, 0);
"#;

#[test]
fn a_sqlite_database_is_imported() {
    need("sqlite3", succeeds(Command::new("sqlite3").arg("-version")));
    let mut broker = Broker::prepare(&[]);
    let (directory, port) = (broker.scratch().to_owned(), broker.port());
    let conf = format!(
        "listener {port} 127.0.0.1\nallow_anonymous true\npersistence_location {}/\nglobal_plugin /x/mosquitto_persist_sqlite.so\n",
        directory.display()
    );
    broker.write("mosquitto.conf", &conf);
    expect_success(
        "sqlite3",
        Command::new("sqlite3").arg(directory.join("mosquitto.sqlite3")).arg(SQLITE_DATABASE_SQL).output().unwrap(),
    );
    let report = run_import(&broker, &[]);
    for line in ["format SQLite", " 1 session", " 1 queued message", " 1 message in flight", " 1 retained message"] {
        assert!(report.contains(line), "{line}:\n{report}");
    }
    assert!(!directory.join("mosquitto.sqlite3-shm").exists(), "nothing is written beside it");
    broker.start_with_existing_config();
    let mut keeper = Connect::v5("keeper").clean(false).manual().open(&broker);
    assert!(keeper.session_present);
    let Packet::Publish(sent) = keeper.recv() else { panic!("a message") };
    assert_eq!((sent.id, sent.dup, sent.text().as_str()), (5, true, "sent"));
    let Packet::Publish(queued) = keeper.recv() else { panic!("a message") };
    assert_eq!(queued.text(), "queued");
    assert!(queued.props.contains(&prop::user("k|", "v")) && queued.props.contains(&prop::content_type("text")));
    let mut late = broker.v311("late");
    late.subscribe("state", 0);
    late.expect_payload("kept");
}
