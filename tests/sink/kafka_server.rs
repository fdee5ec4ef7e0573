//! Apache Kafka in KRaft mode, as child processes on loopback.

use crate::CONDITION_TIMEOUT;
use crate::servers::java_command;
use crate::support::broker::free_port;
use crate::support::proxy::Proxy;
use crate::support::secrets::Authority;
use crate::support::{ms, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::process::{Child, Command};
use tempfile::TempDir;

const CLUSTER_ID: &str = "nightjar-test-cluster0";
const PLAIN_JAAS_CONFIG: &str =
    "org.apache.kafka.common.security.plain.PlainLoginModule required user_plant=\"s3cret\";";
const SCRAM_JAAS_CONFIG: &str = "org.apache.kafka.common.security.scram.ScramLoginModule required;";

struct Node {
    directory: TempDir,
    plain_port: u16,
    /// The port with TLS and SASL, for the user `plant:s3cret`.
    secure_port: u16,
    controller_port: u16,
    child: Option<Child>,
}

pub(crate) struct Kafka {
    nodes: Vec<Node>,
    pub(crate) authority: Authority,
}

#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

impl Kafka {
    /// Starts nodes that are both brokers and controllers. `properties` are additional settings.
    pub(crate) fn start(count: usize, properties: &str) -> Self {
        let node = |_| Node {
            directory: tempfile::tempdir().unwrap(),
            plain_port: free_port(),
            secure_port: free_port(),
            controller_port: free_port(),
            child: None,
        };
        let mut kafka = Self { nodes: (0..count).map(node).collect(), authority: Authority::new() };
        (0..count).for_each(|id| kafka.format_storage(id, properties));
        (0..count).for_each(|id| kafka.launch(id));
        (0..count).for_each(|id| kafka.wait_until_started(id));
        kafka
    }

    /// Starts one node with a listener that advertises the port of a proxy. The tool bypasses that proxy.
    pub(crate) fn start_behind_proxy() -> (Self, Proxy) {
        let port = free_port();
        let proxy = Proxy::to(port);
        let properties = format!(
            "listeners=PLAINTEXT://{{plain}},CONTROLLER://{{controller}},LINK://127.0.0.1:{port}
            advertised.listeners=PLAINTEXT://{{plain}},LINK://127.0.0.1:{}
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LINK:PLAINTEXT",
            proxy.port()
        );
        (Self::start(1, &properties), proxy)
    }

    fn format_storage(&self, id: usize, properties: &str) {
        let Node { directory, plain_port, secure_port, controller_port, .. } = &self.nodes[id];
        let voters: Vec<_> =
            (0..).zip(&self.nodes).map(|(id, node)| format!("{id}@127.0.0.1:{}", node.controller_port)).collect();
        let signed = self.authority.sign("localhost", 1);
        fs::write(directory.path().join("pem"), signed.key + &signed.certificate).unwrap();
        let properties = properties
            .replace("{plain}", &format!("127.0.0.1:{plain_port}"))
            .replace("{controller}", &format!("127.0.0.1:{controller_port}"));
        let config = format!(
            "node.id={id}
            process.roles=broker,controller
            controller.quorum.voters={}
            controller.listener.names=CONTROLLER
            listeners=PLAINTEXT://127.0.0.1:{plain_port},SECURE://localhost:{secure_port},CONTROLLER://127.0.0.1:{controller_port}
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SECURE:SASL_SSL,CONTROLLER:PLAINTEXT
            sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
            listener.name.secure.plain.sasl.jaas.config={PLAIN_JAAS_CONFIG}
            listener.name.secure.scram-sha-256.sasl.jaas.config={SCRAM_JAAS_CONFIG}
            listener.name.secure.scram-sha-512.sasl.jaas.config={SCRAM_JAAS_CONFIG}
            ssl.keystore.type=PEM
            ssl.keystore.location=pem
            log.dirs=data
            log.cleaner.dedupe.buffer.size=2000000
            broker.session.timeout.ms=4000
            broker.heartbeat.interval.ms=500
            {properties}",
            voters.join(",")
        );
        fs::write(directory.path().join("config"), config).unwrap();
        let users = [256, 512].map(|bits| format!("--add-scram=SCRAM-SHA-{bits}=[name=plant,password=s3cret]"));
        run(java_command("kafka.tools.StorageTool")
            .args(["format", "-c", "config", "-t", CLUSTER_ID])
            .args(users)
            .current_dir(directory));
    }

    fn launch(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        let log = File::create(node.directory.path().join("log")).unwrap();
        node.child =
            Some(java_command("kafka.Kafka").arg("config").current_dir(&node.directory).stderr(log).spawn().unwrap());
    }

    fn wait_until_started(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        wait_until("Kafka starts", 2 * CONDITION_TIMEOUT, || {
            std::thread::sleep(ms(100));
            let log = fs::read_to_string(node.directory.path().join("log")).unwrap();
            assert!(node.child.as_mut().unwrap().try_wait().unwrap().is_none(), "{log}");
            log.contains("Kafka Server started")
        });
    }

    pub(crate) fn kill(&mut self, id: usize) {
        if let Some(mut child) = self.nodes[id].child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub(crate) fn start_again(&mut self, id: usize) {
        self.launch(id);
        self.wait_until_started(id);
    }

    fn bootstrap_servers(&self) -> String {
        self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.plain_port)).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn url(&self, topic: &str) -> String {
        format!("kafka://{}/{topic}", self.bootstrap_servers())
    }

    pub(crate) fn secure_url(&self, topic: &str) -> String {
        format!("kafkas://localhost:{}/{topic}", self.nodes[0].secure_port)
    }

    /// Runs a command of `java/KafkaTool.java`, and returns its lines.
    #[track_caller]
    pub(crate) fn run_tool(&self, command: &str) -> Vec<Value> {
        let output = run(java_command("KafkaTool").arg(self.bootstrap_servers()).args(command.split(' ')));
        output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|id| self.kill(id));
    }
}

/// The values of the records with this key, in their order.
pub(crate) fn values_with_key(records: &[Value], key: &str) -> Vec<usize> {
    let values = records.iter().filter(|record| record["key"] == key).map(|record| record["value"].as_str().unwrap());
    values.map(|value| value.parse().unwrap()).collect()
}
