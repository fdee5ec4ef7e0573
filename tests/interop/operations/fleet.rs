//! MQTT.js, paho and `mosquitto_sub` clients. Each has a will and subscribes to `fleet/#` at QoS 1.
//!
//! All of them append to one log, in the format of `mosquitto_sub -d`: `Client ID received CONNACK (CODE)` and
//! `Client ID received payload TEXT`.

use super::CONDITION_TIMEOUT;
use super::process::{Log, Process};
use crate::support::{Broker, wait_until};
use crate::{interop_directory, python_with_paho, require_mosquitto_clients, require_mqttjs};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

pub(super) struct Fleet {
    clients: BTreeMap<String, ReceivedByClient>,
    /// The payloads that every client must receive.
    expected_payloads: BTreeSet<String>,
    _processes: Vec<Process>,
    log: Log,
}

#[derive(Default)]
struct ReceivedByClient {
    connacks: Vec<String>,
    payloads: BTreeSet<String>,
}

impl Fleet {
    pub(super) fn start(port: u16) -> Self {
        require_mqttjs();
        require_mosquitto_clients();
        let (port, log) = (port.to_string(), Log::new());
        let ids = |kind: &str, count: usize| (0..count).map(|number| format!("{kind}-{number}")).collect::<Vec<_>>();
        let (mqttjs, paho, mosquitto) = (ids("mqttjs", 30), ids("paho", 6), ids("mosquitto", 6));

        let script = |interpreter: &str, name: &str, ids: &[String]| {
            let path = interop_directory().join("operations").join(name);
            Process::start(Command::new(interpreter).arg(path).arg(&port).args(ids), log.path())
        };
        let mut processes = vec![script(&python_with_paho(), "fleet.py", &paho), script("node", "fleet.mjs", &mqttjs)];
        processes.extend(mosquitto.iter().map(|id| Process::start(&mut mosquitto_sub(&port, id), log.path())));
        Self {
            clients: [mqttjs, paho, mosquitto]
                .concat()
                .into_iter()
                .map(|id| (id, ReceivedByClient::default()))
                .collect(),
            expected_payloads: BTreeSet::new(),
            _processes: processes,
            log,
        }
    }

    /// Publishes a message and waits until every client has it. It is retained, for clients that are still connecting.
    pub(super) fn expect_all_clients_reachable(&mut self, broker: &Broker, payload: &str) {
        let mut publisher = broker.v311(payload);
        publisher.retain("fleet/state", payload, 1);
        publisher.disconnect();
        self.expected_payloads.insert(payload.to_owned());
        wait_until(&format!("every client receives `{payload}`"), CONDITION_TIMEOUT, || self.has_all_payloads());
    }

    /// Waits until every client has received these payloads, all on its first connection.
    pub(super) fn expect_uninterrupted_delivery(&mut self, payloads: impl IntoIterator<Item = String>) {
        self.expected_payloads.extend(payloads);
        wait_until("every client receives every acknowledged message", CONDITION_TIMEOUT, || {
            let is_complete = self.has_all_payloads();
            assert!(
                self.reconnected_clients().is_empty(),
                "clients were disconnected: {:?}",
                self.reconnected_clients()
            );
            is_complete
        });
    }

    pub(super) fn reconnected_clients(&self) -> Vec<&str> {
        self.clients.iter().filter(|(_, client)| client.connacks.len() > 1).map(|(id, _)| id.as_str()).collect()
    }

    fn has_all_payloads(&mut self) -> bool {
        self.read_log();
        self.clients.values().all(|client| client.payloads.is_superset(&self.expected_payloads))
    }

    fn read_log(&mut self) {
        while let Some(line) = self.log.next_line() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["Client", id, "received", "CONNACK", code] => {
                    self.received_by_client(id).connacks.push(code.to_owned())
                }
                ["Client", id, "received", "payload", text] => {
                    _ = self.received_by_client(id).payloads.insert(text.to_owned())
                }
                ["Client" | "Subscribed", ..] => {}
                _ => print!("client output: {line}"),
            }
        }
    }

    fn received_by_client(&mut self, id: &str) -> &mut ReceivedByClient {
        self.clients.get_mut(id).expect("only the fleet writes to the log")
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.read_log();
            println!("--- clients that reconnected or lack messages ---");
            for (id, client) in &self.clients {
                let missing: Vec<_> = self.expected_payloads.difference(&client.payloads).collect();
                if client.connacks.len() > 1 || !missing.is_empty() {
                    let (codes, examples) = (client.connacks.concat(), &missing[..missing.len().min(3)]);
                    println!("{id}: CONNACK codes {codes}, {} missing {examples:?}", missing.len());
                }
            }
        }
    }
}

fn mosquitto_sub(port: &str, id: &str) -> Command {
    let mut command = Command::new("mosquitto_sub");
    command.args(["-h", "127.0.0.1", "-p", port, "-i", id, "-t", "fleet/#", "-q", "1"]);
    command.args(["--will-topic", "wills", "--will-payload", id, "--will-qos", "1"]);
    command.args(["-d", "-F", &format!("Client {id} received payload %p")]);
    command
}
