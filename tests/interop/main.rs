//! Tests the broker with third-party clients: mosquitto's tools, Paho for Python and C, rumqttc, MQTT.js, and curl for
//! the admin API.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod api;
mod browser_example;
mod import;
mod operations;
mod same_meaning;
mod service;
mod transports;

use nightjar_test_support as support;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use support::{Broker, need, secs, wait_until};

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|o| o.status.success())
}

fn interop_directory() -> PathBuf {
    std::path::absolute("tests/interop").unwrap()
}

/// The content of all blocks of `language` in a document.
fn code_blocks(document: &str, language: &str) -> String {
    let text = std::fs::read_to_string(document).unwrap();
    let opening = format!("```{language}\n");
    text.split(&opening).skip(1).filter_map(|rest| rest.split_once("```").map(|(block, _)| block)).collect()
}

fn expect_success(what: &str, output: Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{what}: {}\n{text}{}", output.status, String::from_utf8_lossy(&output.stderr));
    text
}

const MQTT_VERSION_OPTIONS: [&str; 3] = ["mqttv31", "mqttv311", "mqttv5"];

/// mosquitto's clients for one broker.
struct MosquittoClients {
    port: String,
    version: &'static str,
}

impl MosquittoClients {
    fn publish(&self, arguments: &[&str]) {
        let mut command = Command::new("mosquitto_pub");
        command.args(["-p", &self.port, "-V", self.version]).args(arguments);
        expect_success("mosquitto_pub", command.output().unwrap());
    }

    /// Starts `mosquitto_sub`, without waiting for its subscription.
    fn spawn_subscriber(&self, arguments: &[&str]) -> Child {
        let mut command = Command::new("mosquitto_sub");
        command.args(["-p", &self.port, "-V", self.version, "-W", "20", "-F", "%t %p %q %r"]).args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits until the process exits, and returns its output lines.
    fn wait_for_output_lines(&self, child: Child) -> Vec<String> {
        expect_success("mosquitto_sub", child.wait_with_output().unwrap()).lines().map(str::to_owned).collect()
    }
}

fn require_mosquitto_clients() {
    let installed = succeeds(Command::new("sh").args(["-c", "command -v mosquitto_sub && command -v mosquitto_pub"]));
    need("mosquitto_pub and mosquitto_sub", installed);
}

fn run_with_each_mqtt_version(test: impl Fn(&Broker, &MosquittoClients)) {
    require_mosquitto_clients();
    for version in MQTT_VERSION_OPTIONS {
        let broker = Broker::start();
        test(&broker, &MosquittoClients { port: broker.port().to_string(), version });
    }
}

/// Waits until the log shows that a client is connected, because the tools do not report it.
fn wait_until_connected(broker: &Broker, id: &str) {
    broker.wait_log(&[id]);
}

#[test]
fn mosquitto_clients_exchange_messages_at_every_qos() {
    run_with_each_mqtt_version(|broker, m| {
        for subscribed in ["0", "1", "2"] {
            for published in ["0", "1", "2"] {
                // With a persistent session that has subscribed before, the order of the two programs does not matter.
                let id = format!("sub{subscribed}{published}");
                let quick = m.spawn_subscriber(&["-i", &id, "-c", "-q", subscribed, "-t", "a/#", "-E"]);
                assert!(m.wait_for_output_lines(quick).is_empty());
                let sub = m.spawn_subscriber(&["-i", &id, "-c", "-q", subscribed, "-t", "a/#", "-C", "1"]);
                wait_until("the subscriber is back", secs(10), || broker.log().matches(&id).count() >= 3);
                // QoS 0 messages reach only connected clients, so publish repeatedly until the subscriber has received
                // one.
                let mut child = Some(sub);
                for _ in 0..50 {
                    m.publish(&["-t", "a/b", "-m", "text", "-q", published]);
                    std::thread::sleep(support::ms(50));
                    if child.as_mut().unwrap().try_wait().unwrap().is_some() {
                        break;
                    }
                }
                let qos = subscribed.min(published);
                assert_eq!(
                    m.wait_for_output_lines(child.take().unwrap()),
                    [format!("a/b text {qos} 0")],
                    "{}",
                    m.version
                );
                let clean = m.spawn_subscriber(&["-i", &id, "-t", "a/#", "-E"]);
                m.wait_for_output_lines(clean);
            }
        }
    });
}

#[test]
fn mosquitto_clients_store_and_delete_retained_messages() {
    run_with_each_mqtt_version(|_, m| {
        m.publish(&["-t", "kept", "-m", "value", "-q", "1", "-r"]);
        assert_eq!(
            m.wait_for_output_lines(m.spawn_subscriber(&["-t", "kept", "-q", "2", "-C", "1"])),
            ["kept value 1 1"]
        );
        m.publish(&["-t", "kept", "-n", "-r", "-q", "1"]);
        m.publish(&["-t", "kept2", "-m", "other", "-r", "-q", "2"]);
        assert_eq!(
            m.wait_for_output_lines(m.spawn_subscriber(&["-t", "#", "-q", "2", "-C", "1"])),
            ["kept2 other 2 1"]
        );
    });
}

#[test]
fn the_will_of_a_killed_mosquitto_client_is_published() {
    run_with_each_mqtt_version(|broker, m| {
        let dying = [
            "-i",
            "dying",
            "-t",
            "none",
            "--will-topic",
            "will",
            "--will-payload",
            "gone",
            "--will-qos",
            "1",
            "--will-retain",
        ];
        let mut dying = m.spawn_subscriber(&dying);
        wait_until_connected(broker, "dying");
        dying.kill().unwrap();
        dying.wait().unwrap();
        assert_eq!(
            m.wait_for_output_lines(m.spawn_subscriber(&["-t", "will", "-q", "2", "-C", "1"]))[0]
                .split(' ')
                .take(3)
                .collect::<Vec<_>>(),
            ["will", "gone", "1"]
        );
    });
}

#[test]
fn mosquitto_clients_keep_a_session() {
    run_with_each_mqtt_version(|_, m| {
        let mut session = vec!["-i", "keeper", "-c", "-q", "2", "-t", "away/#"];
        if m.version == "mqttv5" {
            session.extend(["-x", "300"]);
        }
        let first = m.spawn_subscriber(&[&session[..], &["-E"]].concat());
        assert!(m.wait_for_output_lines(first).is_empty());
        let expected: Vec<String> = (0..20).map(|n| format!("away/x m{n} 2 0")).collect();
        for n in 0..20 {
            m.publish(&["-t", "away/x", "-m", &format!("m{n}"), "-q", "2"]);
        }
        let again = m.spawn_subscriber(&[&session[..], &["-C", "20"]].concat());
        assert_eq!(m.wait_for_output_lines(again), expected);
    });
}

#[test]
fn mosquitto_sub_reads_the_statistics() {
    run_with_each_mqtt_version(|_, m| {
        let lines = m.wait_for_output_lines(m.spawn_subscriber(&["-t", "$SYS/broker/version", "-C", "1"]));
        assert!(lines[0].starts_with("$SYS/broker/version "), "{lines:?}");
    });
}

#[test]
fn paho_for_python() {
    let python = python_with_paho();
    for level in ["3", "4", "5"] {
        let broker = Broker::start();
        let mut command = Command::new(&python);
        command.arg(interop_directory().join("paho_flow.py")).args([&broker.port().to_string(), level]);
        expect_success(&format!("paho at level {level}"), command.output().unwrap());
    }
}

#[test]
fn paho_for_python_passes_history_to_its_own_callback() {
    let broker = Broker::with(&[r#"streams.plant.topics=["plant/#"]"#]);
    let mut command = Command::new(python_with_paho());
    command.arg(interop_directory().join("paho_history.py")).arg(broker.port().to_string());
    expect_success("paho", command.output().unwrap());
}

/// Finds a Python interpreter with Paho: the one that `tests/setup.sh` installs, or the system's.
fn python_with_paho() -> String {
    let own = "target/paho/bin/python";
    let has_paho = |python: &&str| succeeds(Command::new(python).args(["-c", "import paho.mqtt.client"]));
    let found = [own, "python3", "/usr/bin/python3"].into_iter().find(has_paho);
    found.unwrap_or_else(|| support::missing("paho for Python")).to_owned()
}

fn require_mqttjs() {
    let installed =
        succeeds(Command::new("node").arg("--version")) && interop_directory().join("node_modules/mqtt").exists();
    need("MQTT.js", installed);
}

#[test]
fn mqttjs() {
    require_mqttjs();
    for version in ["3", "4", "5"] {
        let broker = Broker::start();
        let mut command = Command::new("node");
        command
            .arg(interop_directory().join("mqttjs.mjs"))
            .args([&format!("mqtt://127.0.0.1:{}", broker.port()), version]);
        expect_success(&format!("MQTT.js at level {version}"), command.output().unwrap());
    }
}
