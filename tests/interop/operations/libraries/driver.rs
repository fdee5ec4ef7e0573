//! The Java and Go programs in `tests/interop/drivers`, which run clients on command.
//!
//! Commands and events are lines that start with a client ID. Each payload is a message number.
//!
//! | Command | Events |
//! | --- | --- |
//! | `connect LIBRARY URL` | `connected` for each connection, and `error TEXT` |
//! | `subscribe TOPIC QOS` | `subscribed`, and `received PAYLOAD` for each message |
//! | `subscribe $history/… QOS` | Paho for MQTT 3 reports `matched PAYLOAD` instead, from the subscription's own callback |
//! | `publish TOPIC QOS PAYLOAD` | `acknowledged PAYLOAD` or `failed PAYLOAD TEXT` |

use super::library::{Language, Library};
use crate::expect_success;
use crate::operations::CONDITION_TIMEOUT;
use crate::operations::process::{Log, Process};
use crate::support::command::nightjar;
use crate::support::wait_until;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// How often each message number occurred.
pub(super) type MessageCounts = BTreeMap<u32, usize>;

pub(super) struct Drivers {
    java: Process,
    go: Process,
    log: Log,
    clients: BTreeMap<String, (Language, ClientHistory)>,
}

/// What one client has done so far.
#[derive(Default)]
pub(super) struct ClientHistory {
    pub(super) connection_count: usize,
    pub(super) is_subscribed: bool,
    pub(super) received_counts: MessageCounts,
    /// The messages that the library has matched with a subscription to `$history/`.
    pub(super) matched_counts: MessageCounts,
    /// The number of `publish` commands, which is also the number of the next message.
    pub(super) published_count: u32,
    /// The messages for which the library has not reported a result.
    pub(super) pending_numbers: BTreeSet<u32>,
    pub(super) acknowledged_numbers: BTreeSet<u32>,
    pub(super) errors: BTreeSet<String>,
}

impl Drivers {
    pub(super) fn start(certificates: &Certificates) -> Self {
        let mut go = Command::new("target/drivers/go-driver");
        assert!(Path::new(go.get_program()).exists(), "run tests/interop/drivers/build.sh first");
        go.env("SSL_CERT_FILE", certificates.path("ca.crt"));
        let mut java = Command::new("java");
        java.arg(format!("-Djavax.net.ssl.trustStore={}", certificates.path("ca.jks")));
        // In a short run, the optimizing compiler uses more processor time than it saves.
        java.args(["-XX:TieredStopAtLevel=1", "-cp", "target/drivers/classes:target/drivers/jars/*", "Driver"]);
        let log = Log::new();
        let [java, go] = [java, go].map(|mut command| Process::start_with_input(&mut command, log.path()));
        Self { java, go, log, clients: BTreeMap::new() }
    }

    pub(super) fn connect(&mut self, id: &str, library: Library, url: &str) {
        self.clients.insert(id.to_owned(), (library.language, ClientHistory::default()));
        self.send_command(id, &format!("connect {} {url}", library.name));
    }

    pub(super) fn subscribe(&mut self, id: &str, topic: &str, qos: u8) {
        self.wait_for_history(id, "connects", |client| client.connection_count > 0);
        self.send_command(id, &format!("subscribe {topic} {qos}"));
        self.wait_for_history(id, "subscribes", |client| client.is_subscribed);
    }

    /// Publishes the client's next message, without waiting for the result.
    pub(super) fn publish(&mut self, id: &str, topic: &str, qos: u8) {
        let (_, history) = self.clients.get_mut(id).unwrap();
        let number = history.published_count;
        history.published_count += 1;
        history.pending_numbers.insert(number);
        self.send_command(id, &format!("publish {topic} {qos} {number}"));
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.java.signal(signal);
        self.go.signal(signal);
    }

    pub(super) fn client_history(&self, id: &str) -> &ClientHistory {
        &self.clients[id].1
    }

    pub(super) fn wait_for_history(&mut self, id: &str, what: &str, condition: impl Fn(&ClientHistory) -> bool) {
        wait_until(&format!("{id} {what}"), CONDITION_TIMEOUT, || {
            self.read_events();
            condition(self.client_history(id))
        });
    }

    pub(super) fn read_events(&mut self) {
        while let Some(line) = self.log.next_line() {
            match line.trim_end().split_once(' ').and_then(|(id, event)| Some((self.clients.get_mut(id)?, event))) {
                Some(((_, history), event)) => history.record_event(event),
                None => print!("driver output: {line}"),
            }
        }
        assert!(self.java.is_running() && self.go.is_running(), "a driver exited");
    }

    fn send_command(&mut self, id: &str, command: &str) {
        let process = match self.clients[id].0 {
            Language::Java => &mut self.java,
            Language::Go => &mut self.go,
        };
        process.write_line(&format!("{id} {command}"));
    }
}

impl Drop for Drivers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("--- clients ---");
            for (
                id,
                (
                    _,
                    ClientHistory {
                        connection_count: connections,
                        received_counts: received,
                        acknowledged_numbers: acknowledged,
                        pending_numbers: pending,
                        errors,
                        ..
                    },
                ),
            ) in &self.clients
            {
                let counts = format!("{} received, {} acknowledged", received.len(), acknowledged.len());
                println!("{id}: {connections} connections, {counts}, pending {pending:?}, errors {errors:?}");
            }
        }
    }
}

impl ClientHistory {
    fn record_event(&mut self, event: &str) {
        let number = |text: &str| text.parse::<u32>().unwrap_or_else(|_| panic!("invalid payload in `{event}`"));
        match event.split_once(' ').unwrap_or((event, "")) {
            ("connected", _) => self.connection_count += 1,
            ("subscribed", _) => self.is_subscribed = true,
            ("received", payload) => *self.received_counts.entry(number(payload)).or_default() += 1,
            ("matched", payload) => *self.matched_counts.entry(number(payload)).or_default() += 1,
            ("acknowledged", payload) => {
                self.pending_numbers.remove(&number(payload));
                self.acknowledged_numbers.insert(number(payload));
            }
            ("failed", details) => {
                let (payload, error) = details.split_once(' ').unwrap();
                self.pending_numbers.remove(&number(payload));
                self.errors.insert(error.to_owned());
            }
            ("error", error) => _ = self.errors.insert(error.to_owned()),
            _ => panic!("unknown event `{event}`"),
        }
    }
}

/// A server certificate and its CA. The CA replaces the drivers' trust store, so the libraries need no TLS options.
pub(super) struct Certificates(TempDir);

impl Certificates {
    pub(super) fn create() -> Self {
        let files = Self(TempDir::new().unwrap());
        let mut create = nightjar();
        expect_success("nightjar cert dev", create.args(["cert", "dev", &files.path("")]).output().unwrap());
        let mut import = Command::new("keytool");
        import.args(["-importcert", "-noprompt", "-storetype", "JKS", "-storepass", "unused"]);
        import.args(["-file", &files.path("ca.crt"), "-keystore", &files.path("ca.jks")]);
        expect_success("keytool", import.output().unwrap());
        files
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.0.path().join("tls").join(name).display().to_string()
    }
}
