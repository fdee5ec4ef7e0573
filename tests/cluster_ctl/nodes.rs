//! Runs cluster nodes as processes, each with its own ports and directory.

use crate::support::broker::free_port;
use crate::support::command::nightjar;
pub(crate) use crate::support::command::stdout_and_stderr;
use crate::support::{Client, Connect, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

/// Long enough for elections and several processes on a busy machine.
pub(crate) const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// A node, running or not. Killed when dropped; its log is printed if the test failed.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) mqtt_port: u16,
    pub(crate) cluster_listen_port: u16,
    directory: tempfile::TempDir,
    child: Option<Child>,
    initial_member_ports: Vec<u16>,
    /// The directory with the certificates, if TLS is used.
    pub(crate) certificate_directory: Option<PathBuf>,
    /// Whether the presence of clients is published.
    pub(crate) publishes_presence: bool,
}

impl Node {
    /// Prepares a node. `nodes` has the ports of the initial members; if it is empty, the node waits for a command.
    pub(crate) fn new(name: &str, listen_port: u16, nodes: &[u16]) -> Self {
        let directory = tempfile::Builder::new().prefix("nightjar-ctl-").tempdir().expect("temporary folder");
        Self {
            name: name.to_owned(),
            mqtt_port: free_port(),
            cluster_listen_port: listen_port,
            directory,
            child: None,
            initial_member_ports: nodes.to_vec(),
            certificate_directory: None,
            publishes_presence: false,
        }
    }

    pub(crate) fn cluster_address(&self) -> String {
        format!("127.0.0.1:{}", self.cluster_listen_port)
    }

    pub(crate) fn data_directory(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    fn security_config(&self) -> String {
        let Some(directory) = &self.certificate_directory else { return "insecure = true\n".to_owned() };
        let file = |name: &str| directory.join(name).display().to_string();
        let [ca, certificate, key] = ["cluster-ca.pem", "localhost.pem", "localhost.key"].map(file);
        format!("ca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n")
    }

    /// Starts the process and does not wait.
    pub(crate) fn launch(&mut self) {
        let nodes: Vec<String> = self.initial_member_ports.iter().map(|port| format!("\"127.0.0.1:{port}\"")).collect();
        let config = format!(
            "[node]\ndata = {:?}\n[store]\nsegment_size = \"8MiB\"\n[listeners.mqtt]\naddress = \"127.0.0.1:{}\"\n\
             anonymous = true\n[admin]\naddress = \"off\"\n[sys]\ninterval = \"1s\"\npresence = {}\n[cluster]\nlisten = \"{}\"\n\
             drain_delay = \"1s\"\nnodes = [{}]\nname = \"{}\"\nadvertise_clients = \"127.0.0.1:{}\"\n{}",
            self.data_directory(),
            self.mqtt_port,
            self.publishes_presence,
            self.cluster_address(),
            nodes.join(", "),
            self.name,
            self.mqtt_port,
            self.security_config()
        );
        let path = self.directory.path().join("nightjar.toml");
        fs::write(&path, config).expect("write the config");
        let log = || File::options().create(true).append(true).open(self.log_path()).expect("log file");
        let mut command = nightjar();
        command.arg("serve").arg("--config").arg(path);
        command.stdin(Stdio::null()).stdout(log()).stderr(log());
        self.child = Some(command.spawn().expect("start the node"));
    }

    pub(crate) fn pause(&self) {
        let pid = self.child.as_ref().expect("the node runs").id().to_string();
        assert!(Command::new("kill").args(["-STOP", &pid]).status().expect("run kill").success());
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("kill the node");
            child.wait().expect("wait for the node");
        }
    }

    /// Whether the process has ended by itself.
    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.as_mut().is_none_or(|child| child.try_wait().expect("wait for the node").is_some())
    }

    /// Kills the node and deletes its data directory, as if the disk were replaced.
    pub(crate) fn lose_disk(&mut self) {
        self.kill();
        fs::remove_dir_all(self.data_directory()).expect("remove the data");
    }

    /// Generates certificates in `directory`, with the existing CA or a new one.
    #[track_caller]
    pub(crate) fn generate_certificates(directory: &Path, more: &[&str]) {
        let mut command = nightjar();
        let output = command.args(["cert", "dev"]).arg(directory).args(more).output().expect("run a command");
        assert!(output.status.success(), "{}", stdout_and_stderr(&output));
    }

    /// Runs `nightjar …` with the node's data directory.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        nightjar().args(arguments).arg("--data").arg(self.data_directory()).output().expect("run a command")
    }

    /// Runs `nightjar ctl cluster …`, which must succeed.
    #[track_caller]
    pub(crate) fn cluster_ctl(&self, arguments: &[&str]) -> String {
        let output = self.run(&[&["ctl", "cluster"], arguments].concat());
        assert!(output.status.success(), "{arguments:?}: {}", stdout_and_stderr(&output));
        stdout_and_stderr(&output)
    }

    /// Runs `nightjar ctl cluster …`, which must fail with this exit code.
    #[track_caller]
    pub(crate) fn cluster_ctl_failing(&self, arguments: &[&str], code: i32) -> String {
        let output = self.run(&[&["ctl", "cluster"], arguments].concat());
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", stdout_and_stderr(&output));
        stdout_and_stderr(&output)
    }

    /// The cluster status according to this node, or null if the node does not answer.
    pub(crate) fn cluster_status(&self) -> Value {
        let output = self.run(&["ctl", "--json", "cluster", "status"]);
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    /// The alerts from the admin API. `ctl status` prints their text, but not their kind.
    pub(crate) fn alerts(&self) -> Vec<Value> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "http://localhost/api/v1/alerts", "--unix-socket"])
            .arg(self.data_directory().join("admin.sock"));
        let output = curl.output().expect("run curl");
        let answer: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", stdout_and_stderr(&output)));
        answer["alerts"].as_array().expect("a list of alerts").clone()
    }

    /// Waits until this node's cluster status satisfies `expected`, and returns that status.
    #[track_caller]
    pub(crate) fn wait_for_status(&self, what: &str, expected: impl Fn(&Value) -> bool) -> Value {
        let mut seen = Value::Null;
        wait_until(&format!("{} sees {what}", self.name), CLUSTER_TIMEOUT, || {
            seen = self.cluster_status();
            expected(&seen)
        });
        seen
    }

    /// Waits until the node has a quorum and this many nodes are up.
    #[track_caller]
    pub(crate) fn wait_until_formed(&self, count: usize) -> Value {
        self.wait_for_status(&format!("{count} nodes"), |seen| {
            let up = |node: &&Value| node["up"] == true && node["stage"] == "active";
            let nodes = seen["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            let led: u64 = nodes.iter().filter_map(|node| node["leads"].as_u64()).sum();
            seen["has_quorum"] == true
                && nodes.iter().filter(up).count() == count
                && Some(led) == seen["shards"].as_u64()
        })
    }

    /// Connects as soon as the node accepts the client.
    #[track_caller]
    pub(crate) fn connect_client(&self, connect: &Connect) -> Client {
        let mut client = None;
        wait_until(&format!("{} takes a client", self.name), CLUSTER_TIMEOUT, || {
            client = connect.try_open(self.mqtt_port, Duration::from_secs(10));
            client.is_some()
        });
        client.expect("the condition held")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read(self.log_path()).unwrap_or_default();
            let log = String::from_utf8_lossy(&log).into_owned();
            let tail: Vec<&str> = log.lines().rev().take(40).collect();
            println!("--- end of the log of {} ---", self.name);
            tail.iter().rev().for_each(|line| println!("{line}"));
        }
    }
}

/// The entry of the named node in a cluster status.
pub(crate) fn node_entry<'a>(seen: &'a Value, name: &str) -> &'a Value {
    let nodes = seen["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    nodes.iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// Starts a cluster of three nodes.
#[track_caller]
pub(crate) fn start_cluster() -> [Node; 3] {
    start_cluster_with_certificates(None)
}

/// Starts three nodes that publish the presence of their clients.
#[track_caller]
pub(crate) fn start_cluster_with_presence() -> [Node; 3] {
    start_three_nodes(|node| node.publishes_presence = true)
}

/// Starts three nodes with the certificates in this directory.
#[track_caller]
pub(crate) fn start_cluster_with_certificates(certificates: Option<&Path>) -> [Node; 3] {
    start_three_nodes(|node| node.certificate_directory = certificates.map(Path::to_owned))
}

#[track_caller]
fn start_three_nodes(change: impl Fn(&mut Node)) -> [Node; 3] {
    let listen_ports = [free_port(), free_port(), free_port()];
    let mut nodes = [1, 2, 3].map(|number| Node::new(&format!("n{number}"), listen_ports[number - 1], &listen_ports));
    nodes.iter_mut().for_each(change);
    nodes.iter_mut().for_each(Node::launch);
    for node in &nodes {
        node.wait_until_formed(3);
    }
    nodes
}
