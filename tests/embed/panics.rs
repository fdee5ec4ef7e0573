//! Panics in the tasks of a real node. A child process embeds the node with a log subscriber that panics, so that the
//! product needs no hook for this.

use crate::Client;
use nightjar::config::Sources;
use nightjar::node;
use nightjar::platform::clock::Clock;
use nightjar_mqtt::{Connect, Packet, Version, encode};
use nightjar_test_support::broker::free_port;
use nightjar_test_support::{WAIT_TIMEOUT, wait_until};
use std::fmt::{Debug, Write as _};
use std::io::Write as _;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

const CHILD_PROCESS_VARIABLE: &str = "EMBEDDED_NODE";

/// A subscriber that prints each event, and panics when a tokio task logs an event that contains this text.
pub(crate) struct PanicAt(pub(crate) &'static str);

impl Subscriber for PanicAt {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level = if metadata.target().starts_with("nightjar") { Level::DEBUG } else { Level::INFO };
        metadata.is_event() && *metadata.level() <= level
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().target().to_owned();
        event.record(&mut |field: &Field, value: &dyn Debug| write!(line, " {field}={value:?}").unwrap());
        eprintln!("{line}");
        let is_trigger = line.contains(self.0) && !line.contains("injected");
        assert!(!is_trigger || tokio::task::try_id().is_none(), "injected");
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

struct EmbeddedNode {
    process: Child,
    directory: TempDir,
    address: String,
}

impl EmbeddedNode {
    /// Runs the current test again in a child process. There, this call runs the node and does not return.
    fn start(trigger: &'static str, settings: &[String]) -> Self {
        if let Ok(request) = std::env::var(CHILD_PROCESS_VARIABLE) {
            let (address, data) = request.split_once(' ').unwrap();
            tracing::subscriber::set_global_default(PanicAt(trigger)).unwrap();
            let set = [settings, &["admin.address=off".to_owned()]].concat();
            let (data, listen) = (Some(data.into()), vec![address.to_owned()]);
            let sources = Sources { set, data, listen, anonymous: true, ..Sources::default() };
            let outcome = node::run(&sources, node::load(&sources, &Clock::machine()).unwrap());
            panic!("the node has stopped: {outcome:?}");
        }
        let (directory, address) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", free_port()));
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", &nightjar_test_support::test_name(), "--nocapture"]).stdout(Stdio::null());
        command.env(CHILD_PROCESS_VARIABLE, format!("{address} {}", directory.path().join("data").display()));
        let process = command.stderr(std::fs::File::create(directory.path().join("log")).unwrap()).spawn().unwrap();
        Self { process, directory, address }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap()
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        println!("{}", self.log());
    }
}

#[test]
fn a_panic_in_a_cluster_task_stops_the_node() {
    let address = format!("127.0.0.1:{}", free_port());
    let settings =
        [format!("cluster.listen={address}"), format!("cluster.nodes={address}"), "cluster.insecure=true".to_owned()];
    let mut node = EmbeddedNode::start("openraft::core", &settings);
    wait_until("the process ends", WAIT_TIMEOUT, || node.process.try_wait().unwrap().is_some());
    assert_eq!(node.process.wait().unwrap().code(), Some(70));
    let log = node.log();
    let line = log.lines().find(|line| line.contains("a background task panicked")).unwrap();
    assert!(line.contains("source=\"task at ") && line.contains("injected"), "{line}");
}

#[test]
fn a_panic_in_a_connection_affects_only_that_connection() {
    let node = EmbeddedNode::start("doomed", &[]);
    wait_until("the node listens", WAIT_TIMEOUT, || TcpStream::connect(&node.address).is_ok());
    let (mut socket, mut bytes) = (TcpStream::connect(&node.address).unwrap(), Vec::new());
    encode(&Packet::Connect(Box::new(Connect::new(Version::V5, "doomed"))), Version::V5, &mut bytes);
    socket.write_all(&bytes).unwrap();
    wait_until("the task panics", WAIT_TIMEOUT, || node.log().contains("injected"));
    let mut other = Client::connect(&node.address, "other");
    other.send(&Packet::PingReq);
    assert!(matches!(other.receive(), Packet::PingResp));
}
