//! Starts brokers on copies of a release's data.

use crate::support::command::{nightjar, run_ok};
use crate::support::{Broker, Client, Connect, Stream, need, secs, wait_until};
use serde_json::Value;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// The commit of each release. Its cluster protocol is its position, counted from 1.
const RELEASES: [&str; 6] = ["05fe04b", "5e8adba", "99f6467", "d1a37bf", "2998c38", "c610e0aa"];
// The data contains these ports.
const CLUSTER_PORTS: [u16; 3] = [29_117, 29_118, 29_119];
pub(crate) const HUB_PORT: u16 = 29_120;
/// Whoever binds this port owns the range with the ports above. See `free_port`.
const GUARD_PORT: u16 = 29_000;
/// The data must not age.
const CONFIG: &str = "[listeners.main]\naddress = '127.0.0.1:{port}'\nanonymous = true\n\
                      [session]\nexpiry_v3 = 'unlimited'\n[limits]\ndead_letter_age = 'unlimited'\n";

/// A named directory, file or backup of one release.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    pub(crate) release: &'static str,
    pub(crate) name: &'static str,
}

/// The part `name` of each release from the one with `first_protocol`.
pub(crate) fn parts(name: &'static str, first_protocol: usize) -> impl Iterator<Item = Part> {
    let announce = |part: &Part| println!("{} of {}", part.name, part.release);
    RELEASES[first_protocol - 1..].iter().map(move |release| Part { release, name }).inspect(announce)
}

/// Waits until no other test uses the ports that the data contains.
pub(crate) fn reserve_stored_ports() -> TcpListener {
    let mut guard = None;
    wait_until("the stored ports are free", secs(600), || {
        guard = TcpListener::bind(("127.0.0.1", GUARD_PORT)).ok();
        guard.is_some()
    });
    guard.unwrap()
}

impl Part {
    /// Extracts the member whose name is this part's, followed by `ending`, without its parent directories.
    pub(crate) fn extract(self, ending: &str, into: &Path) {
        need("zstd", Command::new("zstd").arg("--version").output().is_ok());
        let (archive, member) = (format!("tests/released/data/{}.tar.zst", self.release), [self.name, ending].concat());
        let levels = format!("--strip-components={}", member.matches('/').count());
        run_ok(
            Command::new("tar")
                .args(["--zstd", "--no-same-owner", &levels, "-xf", &archive, "-C"])
                .arg(into)
                .arg(member),
        );
    }

    /// Reads a JSON file with what the release has reported about the data.
    pub(crate) fn recorded(self, ending: &str) -> Value {
        let directory = tempfile::tempdir().unwrap();
        self.extract(ending, directory.path());
        let file = fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap();
        serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap()
    }

    /// Starts a standalone broker on the data directory, with further tables of the configuration.
    pub(crate) fn open(self, tables: &str, settings: &[&str]) -> Broker {
        let mut broker = Broker::prepare_with_config(&[CONFIG, tables].concat(), settings);
        self.extract("/data", broker.scratch());
        broker.start_again();
        broker
    }

    /// Starts a standalone broker on the release's backup of the directory.
    pub(crate) fn restore(self, settings: &[&str]) -> Broker {
        let directory = tempfile::tempdir().unwrap();
        self.extract(".backup", directory.path());
        restore(&directory.path().join(format!("{}.backup", self.name)), settings)
    }

    /// Starts the first `count` of a cluster's three nodes.
    pub(crate) fn open_cluster(self, count: usize, _ports: &TcpListener) -> Vec<Broker> {
        let members = CLUSTER_PORTS.map(|port| format!("'127.0.0.1:{port}'")).join(", ");
        let prepare = |(number, port)| {
            let table = format!("[cluster]\nlisten = '127.0.0.1:{port}'\nnodes = [{members}]\nname = 'n{number}'\n");
            let node = Broker::prepare_with_config(&format!("{CONFIG}{table}insecure = true\n"), &[]);
            self.extract(&format!("/n{number}/data"), node.scratch());
            node
        };
        let mut nodes: Vec<_> = CLUSTER_PORTS.into_iter().enumerate().take(count).map(prepare).collect();
        nodes.iter_mut().for_each(Broker::launch);
        nodes.iter_mut().for_each(Broker::wait_ready);
        nodes
    }
}

pub(crate) fn restore(backup: &Path, settings: &[&str]) -> Broker {
    let mut broker = Broker::prepare_with_config(CONFIG, settings);
    run_ok(nightjar().args(["store", "restore"]).arg(backup).arg("--data").arg(broker.data()));
    broker.start_again();
    broker
}

/// Starts the remote broker of the stored bridges, with a persistent subscriber to all topics.
pub(crate) fn start_hub(_ports: &TcpListener) -> (Broker, Client) {
    let hub = Broker::configured(&CONFIG.replace("{port}", &HUB_PORT.to_string()), &[]);
    let mut reader = Connect::v5("reader").persistent().keep_alive(0).open_over(Stream::tcp(HUB_PORT));
    reader.subscribe("#", 1);
    (hub, reader)
}

/// Connects with a persistent session, as soon as the node serves.
pub(crate) fn connect(broker: &Broker, connect: Connect) -> Client {
    let (connect, mut client) = (connect.persistent(), None);
    wait_until("the node accepts the client", secs(60), || {
        client = connect.try_open(broker.port(), secs(20));
        client.is_some()
    });
    client.unwrap()
}

/// The topics and payloads of the client's next `count` messages.
pub(crate) fn receive(client: &mut Client, count: usize) -> Vec<(String, String)> {
    (0..count).map(|_| client.expect_publish()).map(|message| (message.topic.clone(), message.text())).collect()
}

/// Checks that the client gets exactly these topics and payloads, in this order.
#[track_caller]
pub(crate) fn expect_messages(client: &mut Client, expected: &[(String, String)]) {
    let received = receive(client, expected.len());
    assert_eq!(received.iter().zip(expected).position(|(one, other)| one != other), None, "a message differs");
    client.expect_nothing();
}

/// The payload of message `n` in the parts that have text of varying length.
pub(crate) fn numbered_text(n: usize) -> String {
    format!("{n} {}", if n % 50 == 7 { "ä".repeat(9000) } else { "x".repeat(n % 90) })
}
