//! A standalone broker or a cluster, behind one interface.

use crate::cluster::Cluster;
use crate::support::broker::free_port;
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, WAIT_TIMEOUT, secs, wait_until};
use serde_json::Value;

/// A standalone broker or a cluster. Each node has an open listener, and a listener `second` if the test configures
/// one. Node numbers wrap around, so that a test for three nodes also runs on one.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    second_listener_ports: Vec<u16>,
}

impl Site {
    pub(crate) fn start(nodes: usize, settings: &[&str]) -> Self {
        Self::start_with_second_listener(nodes, settings, "anonymous = true", &[])
    }

    /// `lines` follow the address of the second listener, and may begin further tables. `{folder}` expands to the
    /// directory that contains `files`.
    pub(crate) fn start_with_second_listener(
        nodes: usize,
        settings: &[&str],
        lines: &str,
        files: &[(&str, &str)],
    ) -> Self {
        let shards = (nodes > 1).then_some("store.shards=3");
        let mut cluster = Cluster::prepare_with_settings(nodes, &[settings, shards.as_slice()].concat());
        let second_ports: Vec<u16> = (0..nodes).map(|_| free_port()).collect();
        for (node, port) in second_ports.iter().enumerate() {
            if nodes == 1 {
                cluster.configure_standalone(node);
            }
            files.iter().for_each(|(name, text)| cluster[node].write(name, text));
            let lines = lines.replace("{folder}", &cluster[node].scratch().to_string_lossy());
            cluster.append_config(node, &format!("[listeners.second]\naddress = '127.0.0.1:{port}'\n{lines}\n"));
        }
        if nodes == 1 {
            cluster.start_again(0);
            return Self { cluster, second_listener_ports: second_ports };
        }
        Self { cluster: cluster.start_all(), second_listener_ports: second_ports }
    }

    pub(crate) fn node(&self, node: usize) -> &Broker {
        &self.cluster[node % self.cluster.node_count()]
    }

    pub(crate) fn second_listener_port(&self, node: usize) -> u16 {
        self.second_listener_ports[node % self.second_listener_ports.len()]
    }

    pub(crate) fn connect(&self, node: usize, connect: &Connect) -> Client {
        self.cluster.connect_client(node % self.cluster.node_count(), connect)
    }

    pub(crate) fn connect_to_second_listener(&self, node: usize, connect: &Connect) -> Client {
        let mut client = None;
        wait_until("the client is accepted", secs(60), || {
            client = connect.try_open(self.second_listener_port(node), secs(10));
            client.is_some()
        });
        client.unwrap()
    }

    /// Connects a client, and subscribes it at QoS 2.
    pub(crate) fn connect_subscriber(&self, node: usize, connect: &Connect, filter: &str) -> Client {
        let mut client = self.connect(node, connect);
        assert_eq!(client.subscribe(filter, 2), 2, "{filter}");
        client
    }

    /// Kills every node, and starts them again.
    pub(crate) fn kill_and_restart(&mut self) {
        (0..self.cluster.node_count()).for_each(|node| self.cluster.kill(node));
        self.cluster.launch_all();
        self.cluster.wait_until_all_serving();
    }

    pub(crate) fn ctl(&self, node: usize, arguments: &[&str]) -> Value {
        self.cluster.ctl(node % self.cluster.node_count(), arguments)
    }

    /// The text and advice of all alerts of a kind, according to the first node.
    pub(crate) fn alert_texts(&self, kind: &str) -> String {
        let status = self.ctl(0, &["alerts"]);
        let alerts = status.get("alerts").unwrap_or(&status).as_array().unwrap().iter();
        let text = |alert: &Value| format!("{} {}\n", alert["text"].as_str().unwrap(), alert["next"].as_str().unwrap());
        alerts.filter(|alert| alert["kind"] == kind).map(text).collect()
    }

    #[track_caller]
    pub(crate) fn wait_for_alert(&self, kind: &str, parts: &[&str]) {
        wait_until(&format!("an alert with {parts:?}"), WAIT_TIMEOUT, || {
            self.alert_texts(kind).lines().any(|alert| parts.iter().all(|part| alert.contains(part)))
        });
    }
}

/// The reason code of the CONNACK from this port.
pub(crate) fn connack_code(port: u16, connect: &Connect) -> u8 {
    match connect.send_to_port(port).recv() {
        Packet::Connack { code, .. } => code,
        other => panic!("expected CONNACK, got {other:?}"),
    }
}

/// Reads from all clients until they have received `count` messages together. Returns each with the index of its
/// client.
#[track_caller]
pub(crate) fn receive_from_clients(clients: &mut [Client], count: usize) -> Vec<(usize, Publish)> {
    let mut received = Vec::new();
    wait_until(&format!("{count} messages"), secs(60), || {
        for (index, client) in clients.iter_mut().enumerate() {
            while let Read::Packet(packet) = client.read_packet(crate::support::ms(5)) {
                if let Packet::Publish(message) = packet {
                    received.push((index, message));
                }
            }
        }
        received.len() >= count
    });
    assert_eq!(received.len(), count);
    received
}
