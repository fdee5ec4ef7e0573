//! Settings of a cluster, and the format of host names and ports.

use super::reader::Reader;
use super::sections::{Durability, Section, section};
use super::{Config, ListenAddress};
use crate::referenced_files::Credential;
use crate::setting::{SettingInfo, When};
use crate::value::network::{IpAddress, Secret, SecretString, StringList};
use crate::value::{Count, DurationRange, FilePath, Flag, OneOf, OrKeyword, RawValue, ValueType, quote, show_size};
use nightjar_base::LARGEST_CLUSTER_PACKET;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
/// The maximum number of nodes in a cluster, which has a limited number of node slots.
const MAX_CLUSTER_NODES: usize = 64;

/// What a node does in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// Votes, stores data and serves clients.
    #[default]
    Server,
    /// Votes and stores data, but serves no clients and runs no bridges.
    Witness,
}

const NODE_ROLE_KEYWORDS: OneOf<NodeRole> = OneOf(&[("server", NodeRole::Server), ("witness", NodeRole::Witness)]);

const SETTING_NAME_LIST: StringList =
    StringList { is_valid: crate::reader::is_key_or_table, description: "names of settings or tables" };

section! {
    /// Clustering for high availability. Without `listen`, the node is standalone and the other settings must keep
    /// their defaults. With `nodes` or `dns`, the initial nodes form the cluster automatically. Otherwise, the node
    /// waits for `nightjar ctl cluster form` or `join`.
    Cluster = "cluster" => takes_effect(When::Restart) {
        /// Address on which this node accepts connections from other nodes. MQTT clients do not use this address.
        listen: Option<SocketAddr> = None, OrKeyword("off", IpAddress { example_port: 7883 }) => per_node();
        /// Host and port that other nodes use to reach and identify this node. `"auto"` uses `listen`.
        advertise: Option<String> = None, OrKeyword("auto", HostPort) => per_node();
        /// Node name shown in logs and listings. `"auto"` uses `advertise`.
        name: Option<String> = None, OrKeyword("auto", NodeName) => per_node();
        /// A `"witness"` votes and stores all data like a `"server"`, but accepts no clients and runs no bridges. Use it
        /// as the third node beside two servers. See docs/two-servers.md.
        role: NodeRole = NodeRole::Server, NODE_ROLE_KEYWORDS => per_node();
        /// The `advertise` addresses of the initial nodes, including this node. Use the same list on all initial nodes.
        /// Nodes that join later do not need to be listed.
        nodes: Vec<String> = Vec::new(), HostPortList => per_node();
        /// DNS name and port for discovering the initial nodes, as an alternative to `nodes`. If `ca` is set, every
        /// node certificate must contain this name or the node's address.
        dns: Option<String> = None, OrKeyword("none", HostPort) => per_node();
        /// Number of initial nodes when `dns` is used.
        members: u64 = 3, Count(1..=MAX_CLUSTER_NODES as u64) => per_node();
        /// Number of voting replicas per shard. 3 replicas tolerate 1 node failure, and 5 tolerate 2. The value is
        /// capped at the number of nodes and rounded down to an odd number. See docs/cluster.md.
        replicas: u8 = 5, Count(1..=7) => per_node() => takes_effect(When::ClusterFormation);
        /// File with a random secret of at least 32 characters that all nodes share. It enables mTLS between nodes, as an
        /// alternative to `ca`, `certificate` and `key`. Any holder of the secret is accepted as a node. Generate the
        /// secret with `openssl rand -hex 32`. During a rotation the file has one secret per line: the node uses the
        /// first and accepts all. See docs/cluster.md.
        secret_file: Option<PathBuf> = None, OrKeyword("none", FilePath) => per_node()
            => takes_effect(When::ReloadIfStillEncrypted) => rotates(|_| Credential::Cluster);
        /// The shared secret itself, as an alternative to `secret_file` on platforms that cannot mount files. During a
        /// rotation, separate the secrets with a space.
        secret: Option<Secret> = None, OrKeyword("none", SharedSecret) => per_node()
            => takes_effect(When::ReloadIfStillEncrypted);
        /// Certificate authority (CA) for node certificates, in PEM format. Together with `certificate` and `key`, this
        /// enables mTLS between nodes. Any holder of a certificate from this CA is accepted as a node.
        ca: Option<PathBuf> = None, OrKeyword("none", FilePath) => takes_effect(When::ReloadIfStillEncrypted)
            => rotates(|_| Credential::Cluster);
        /// This node's certificate chain (PEM). The certificate must be valid for server and client authentication, and
        /// must contain the host in `advertise`.
        certificate: Option<PathBuf> = None, OrKeyword("none", FilePath) => per_node()
            => takes_effect(When::ReloadIfStillEncrypted) => rotates(|_| Credential::Cluster);
        /// Private key (PEM) for `certificate`.
        key: Option<PathBuf> = None, OrKeyword("none", FilePath) => per_node()
            => takes_effect(When::ReloadIfStillEncrypted) => rotates(|_| Credential::Cluster);
        /// Connects nodes without TLS. Any host that can reach the cluster port can then read and modify all data.
        insecure: bool = false, Flag;
        /// Host and port that clients use to reach this node. MQTT 5 clients that are redirected to this node receive
        /// the value as Server Reference.
        advertise_clients: Option<String> = None, OrKeyword("none", HostPort) => per_node();
        /// Time between heartbeats. A shorter interval detects node failures sooner but increases the load on idle
        /// nodes. Use the same value on all nodes.
        heartbeat: Duration = 400 * MILLISECOND, DurationRange(50 * MILLISECOND, 10 * SECOND);
        /// Election timeout: how long the control group's leader may be silent before another node starts an election.
        /// Each node adds random jitter of up to two thirds. For shards, the timeout is at least 50 times `heartbeat`.
        /// Failover usually starts sooner: immediately if the leader's process exits, or after a majority of nodes miss
        /// three heartbeats. The timeout also applies to votes, which require a disk sync, so allow at least four times
        /// the sync latency. The value must be at least 2.5 times `heartbeat` and the same on all nodes. Values below
        /// 375ms are treated as 375ms.
        election: Duration = 8 * SECOND, DurationRange(100 * MILLISECOND, 60 * SECOND);
        /// Time that a node may be paused, unreachable or lagging before its clients are disconnected and their wills
        /// are published. The grace period does not delay leader failover, wills after a crash, or clients that
        /// reconnect to another node. Use the same value on all nodes.
        grace_period: Duration = 15 * SECOND, DurationRange(5 * SECOND, 300 * SECOND);
        /// Time that a draining node keeps serving clients after `/readyz` starts to fail. Set it higher than the time
        /// that the load balancer needs to remove a node.
        drain_delay: Duration = 5 * SECOND, DurationRange(Duration::ZERO, 300 * SECOND);
        /// Lets a node with an empty data directory replace the member that had its address, once that member has been
        /// down for this long. A majority of the other nodes must be available. With `"never"`, the node waits for
        /// `nightjar ctl cluster replace`.
        replace_after: Option<Duration> = None, OrKeyword("never", DurationRange(5 * SECOND, 30 * DAY));
        /// Settings or tables that deliberately differ between nodes, such as `"limits.max_connections"` or
        /// `"bridges.hub"`. They raise no alert. An entry on any node applies to the whole cluster.
        may_differ: Vec<String> = Vec::new(), SETTING_NAME_LIST => per_node() => takes_effect(When::Reload);
    }
}

/// The default of `cluster.replicas` in earlier releases.
const OLD_DEFAULT_REPLICAS: u8 = 3;

impl Cluster {
    /// The host and port at which other nodes reach this node, or `None` for a standalone node.
    #[must_use]
    pub fn advertised(&self) -> Option<String> {
        let listen = self.listen?;
        Some(self.advertise.clone().unwrap_or_else(|| listen.to_string()))
    }

    /// The node's display name; empty for a standalone node.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.clone().or_else(|| self.advertised()).unwrap_or_default()
    }

    /// Whether connections between nodes are encrypted.
    pub(super) fn uses_tls(&self) -> bool {
        self.certificate.is_some() || self.secret_file.is_some() || self.secret.is_some()
    }

    /// Checks settings that depend on each other.
    pub(super) fn check(&self, config: &Config, reader: &mut Reader) {
        let Some(listen) = self.listen else {
            // If `listen` itself is invalid, the other settings cannot be checked.
            if !reader.has_error("cluster.listen") {
                self.report_unused_cluster_settings(reader);
            }
            return;
        };
        if config.store.durability == Durability::Memory {
            let problem = "expected \"sync\" or \"interval\" when cluster.listen is set: committed data \
                           can be lost if a node restarts without its journal entries";
            reader.report_error("store.durability", problem.to_owned());
        }
        check_listen_address(listen, config, reader);
        check_packet_size_limits(config, reader);
        self.check_node_discovery(listen, reader);
        self.check_node_tls_settings(reader);
        if self.election * 2 < self.heartbeat * 5 {
            reader.report_error(
                "cluster.election",
                "expected at least 2.5 times the value of cluster.heartbeat".to_owned(),
            );
        }
    }

    /// Reports cluster settings that are set without `listen`, because they would have no effect.
    fn report_unused_cluster_settings(&self, reader: &mut Reader) {
        for (setting, default) in self.describe().into_iter().zip(Self::default().describe()) {
            // A config file that spells out every default may still have the `cluster.replicas` default of an earlier
            // release.
            let is_earlier_default = setting.key == "cluster.replicas" && self.replicas == OLD_DEFAULT_REPLICAS;
            if setting.value != default.value && !is_earlier_default {
                reader.report_error(&setting.key, "expected cluster.listen to be set as well".to_owned());
            }
        }
    }

    fn check_node_discovery(&self, listen: SocketAddr, reader: &mut Reader) {
        // Other nodes cannot connect to a wildcard address or to port 0.
        let is_reachable = !listen.ip().to_canonical().is_unspecified() && listen.port() != 0;
        let is_known = is_reachable || self.advertise.is_some();
        let has_error = reader.has_error("cluster.advertise");
        if !is_known && !has_error {
            let problem = format!("missing: other nodes cannot connect to {listen}: expected {}", HostPort.expected());
            reader.report_error("cluster.advertise", problem);
        }
        if self.dns.is_some() && !self.nodes.is_empty() {
            reader.report_error("cluster.dns", "expected either cluster.nodes or cluster.dns, not both".to_owned());
        }
        if self.members != Self::default().members && self.dns.is_none() && !reader.has_error("cluster.dns") {
            reader.report_error("cluster.members", "expected cluster.dns to be set as well".to_owned());
        }
        if self.nodes.len() > MAX_CLUSTER_NODES {
            reader.report_error(
                "cluster.nodes",
                format!("expected at most {MAX_CLUSTER_NODES} nodes, found {}", self.nodes.len()),
            );
        }
        let mut seen = BTreeSet::new();
        let twice: BTreeSet<&String> = self.nodes.iter().filter(|node| !seen.insert(*node)).collect();
        for node in twice {
            reader.report_error("cluster.nodes", format!("expected each node once, found {} twice", quote(node)));
        }
        let own = self.advertised().filter(|_| is_known && !has_error && !self.nodes.is_empty());
        if let Some(own) = own.filter(|own| !self.nodes.contains(own)) {
            let problem = format!(
                "expected the list to include this node's advertised address, {} (cluster.advertise)",
                quote(&own)
            );
            reader.report_error("cluster.nodes", problem);
        }
    }

    fn check_node_tls_settings(&self, reader: &mut Reader) {
        let files = [
            ("cluster.ca", self.ca.is_some()),
            ("cluster.certificate", self.certificate.is_some()),
            ("cluster.key", self.key.is_some()),
        ];
        // A setting with an invalid path counts as set, so that it is not also reported as missing.
        let files = files.map(|(key, is_set)| (key, is_set || reader.has_error(key)));
        let has_some = files.iter().any(|(_, is_set)| *is_set);
        let secrets = [("cluster.secret_file", self.secret_file.is_some()), ("cluster.secret", self.secret.is_some())];
        let secrets = secrets.map(|(key, is_set)| (key, is_set || reader.has_error(key)));
        if let Some(&(secret, _)) = secrets.iter().find(|(_, is_set)| *is_set) {
            for (key, _) in secrets.iter().chain(&files).filter(|(key, is_set)| *is_set && *key != secret) {
                reader.report_error(key, format!("expected either {secret} or {key}, not both"));
            }
            if self.insecure {
                reader.report_error(
                    "cluster.insecure",
                    format!("expected false when {secret} is set: a secret enables TLS"),
                );
            }
            return;
        }
        for (key, _) in files.iter().filter(|(_, is_set)| has_some && !is_set) {
            let problem =
                "missing: expected a path: cluster.ca, cluster.certificate and cluster.key must be set together";
            reader.report_error(key, problem.to_owned());
        }
        if has_some && self.insecure {
            let problem = "expected false when cluster.ca, cluster.certificate and cluster.key are set: \
                           those settings enable TLS";
            reader.report_error("cluster.insecure", problem.to_owned());
        }
        if !has_some && !self.insecure && !reader.has_error("cluster.insecure") {
            let problem = "without TLS any host that reaches cluster.listen can act as a node: set \
                cluster.secret_file or cluster.secret (`openssl rand -hex 32` generates a secret), or set cluster.ca, \
                cluster.certificate and cluster.key, or set this to true on a trusted network";
            reader.report_error("cluster.insecure", problem.to_owned());
        }
    }
}

/// Checks that `cluster.listen` does not use the address of an MQTT listener or the admin API.
fn check_listen_address(listen: SocketAddr, config: &Config, reader: &mut Reader) {
    if listen.port() == 0 {
        return;
    }
    let listener = config.listeners.iter().find(|listener| listener.address == ListenAddress::Ip(listen));
    if let Some(listener) = listener {
        reader.report_error("cluster.listen", format!("{listen} is already used by listeners.{}", listener.name));
    }
    if config.admin.address == Some(listen) {
        reader.report_error("cluster.listen", format!("{listen} is already used by admin.address"));
    }
}

/// Checks that the largest packet that clients may send is small enough to be replicated to the other nodes.
fn check_packet_size_limits(config: &Config, reader: &mut Reader) {
    let (mqtt, listeners) = (&config.mqtt, config.listeners.iter());
    let global_limits = [
        ("mqtt.max_packet_size".to_owned(), mqtt.max_packet_size),
        ("mqtt.max_connect_size".to_owned(), mqtt.max_connect_size),
    ];
    let listener_limits = listeners.filter_map(|listener| {
        let key = format!("listeners.{}.max_packet_size", listener.name);
        listener.max_packet_size.map(|size| (key, size))
    });
    for (key, size) in global_limits.into_iter().chain(listener_limits) {
        if size > LARGEST_CLUSTER_PACKET {
            let limit = show_size(LARGEST_CLUSTER_PACKET.into());
            reader.report_error(&key, format!("expected at most {limit} when cluster.listen is set"));
        }
    }
}

/// Whether `text` is a host name or an IP address, IPv6 without brackets.
#[must_use]
pub fn is_host(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || is_host_name(text)
}

fn is_host_name(text: &str) -> bool {
    // A dot at the end marks a fully qualified name.
    let labels = text.trim_suffix('.');
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(plain);
    // A name whose last label has only digits is a malformed IP address, not a host name.
    let is_number = labels.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    labels.len() <= 253 && labels.split('.').all(is_label) && !is_number
}

/// Normalizes a host and port. Nodes are identified by this text, so there must be only one spelling.
fn normalize_host_port(text: &str) -> Option<String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        let is_connectable = address.port() != 0 && !address.ip().to_canonical().is_unspecified();
        return is_connectable.then(|| address.to_string());
    }
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok().filter(|port| *port != 0)?;
    is_host_name(host).then(|| format!("{}:{port}", host.to_ascii_lowercase()))
}

/// The value type of a host name or IP address with a port.
struct HostPort;

impl ValueType<String> for HostPort {
    fn read(&self, found: &RawValue) -> Option<String> {
        normalize_host_port(found.text()?)
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }

    fn expected(&self) -> String {
        "a host and a port, such as \"node1.example.org:7883\" or \"10.0.0.1:7883\"".to_owned()
    }
}

/// The value type of a list of `HOST:PORT` addresses.
struct HostPortList;

impl ValueType<Vec<String>> for HostPortList {
    fn read(&self, found: &RawValue) -> Option<Vec<String>> {
        StringList::split(found)?.iter().map(|text| normalize_host_port(text)).collect()
    }

    fn show(&self, value: &Vec<String>) -> String {
        let shown: Vec<_> = value.iter().map(|node| quote(node)).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "a list of hosts and ports, such as [\"node1.example.org:7883\", \"10.0.0.2:7883\"]".to_owned()
    }
}

/// The value type of `cluster.secret`. The individual secrets are validated later, when the node derives its
/// certificate.
struct SharedSecret;

impl SharedSecret {
    const STRING_TYPE: SecretString = SecretString(32);
}

impl ValueType<Secret> for SharedSecret {
    const IS_SECRET: bool = true;

    fn read(&self, found: &RawValue) -> Option<Secret> {
        Self::STRING_TYPE.read(found)
    }

    fn show(&self, value: &Secret) -> String {
        Self::STRING_TYPE.show(value)
    }

    fn expected(&self) -> String {
        format!("{}, such as the output of `openssl rand -hex 32`", Self::STRING_TYPE.expected())
    }

    fn masked_text(&self, value: &Secret) -> Option<String> {
        Self::STRING_TYPE.masked_text(value)
    }
}

/// The value type of a node's display name. The length is limited because every node stores the name and listings show
/// it in a column.
struct NodeName;

impl ValueType<String> for NodeName {
    fn read(&self, found: &RawValue) -> Option<String> {
        let is_valid_name = |text: &&str| (1..=128).contains(&text.len()) && !text.chars().any(char::is_control);
        found.text().filter(is_valid_name).map(str::to_owned)
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }

    fn expected(&self) -> String {
        "a string of at most 128 bytes without control characters".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_ports_are_normalized() {
        for (written, read) in [
            ("node1:7883", Some("node1:7883")),
            ("Node1.Example.org:07883", Some("node1.example.org:7883")),
            ("node_1.local.:1", Some("node_1.local.:1")),
            ("10.0.0.1:7883", Some("10.0.0.1:7883")),
            ("[0:0::1]:7883", Some("[::1]:7883")),
            ("node1", None),
            ("node1:", None),
            ("node1:0", None),
            ("node1:65536", None),
            (":7883", None),
            ("a..b:1", None),
            ("a b:1", None),
            ("a/b:1", None),
            ("::1:7883", None),
            ("10.0.0.1:0", None),
            ("10.0.0.300:1", None),
            ("0.0.0.0:7883", None),
            ("[::]:7883", None),
            ("[::ffff:0.0.0.0]:7883", None),
            ("nödel:1", None),
        ] {
            assert_eq!(normalize_host_port(written).as_deref(), read, "{written}");
        }
        assert!(normalize_host_port(&format!("{}:1", "a".repeat(64))).is_none());
        assert!(normalize_host_port(&format!("{}:1", "a.".repeat(127))).is_some());
        assert!(normalize_host_port(&format!("{}:1", "a.".repeat(128))).is_none());
    }

    #[test]
    fn a_host_has_no_port_and_no_path() {
        for (text, is) in
            [("node1", true), ("::1", true), ("10.0.0.1", true), ("..", false), ("a/b", false), ("", false)]
        {
            assert_eq!(is_host(text), is, "{text}");
        }
    }

    #[test]
    fn node_names_are_short_and_printable() {
        let read = |text: &str| NodeName.read(&RawValue::Text(text.to_owned()));
        assert_eq!(read("Köln 1").as_deref(), Some("Köln 1"));
        for text in [String::new(), "a\u{1b}[2J".to_owned(), "a".repeat(129)] {
            assert_eq!(read(&text), None, "{text:?}");
        }
    }
}
