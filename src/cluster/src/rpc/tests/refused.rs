//! Tests that connections fail for a wrong cluster, node, protocol version or certificate.

use crate::rpc::dial::DialError;
use crate::rpc::handshake::{Handshake, HandshakeError};
use crate::rpc::tests::*;
use crate::rpc::tls::{Tls, TlsFiles};
use crate::rpc::{dial, proto};
use nightjar_platform::clock::wall;
use nightjar_transport::dev_certificates::Authority;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::fs;
use std::time::Instant;
use tempfile::TempDir;

#[test]
fn every_field_of_a_handshake_is_checked() {
    let (me, other, cluster) = (test_peer(1), test_peer(2), "flock".into());
    let (ours, theirs) = (
        Handshake { local_peer: &me, cluster: &cluster },
        Handshake { local_peer: &other, cluster: &cluster }.build_hello(NodeId(1), ConnectionClass::Heartbeat),
    );
    let check = |hello: &proto::Hello| {
        ours.check_peer_hello(Some(hello.clone()), Some((NodeId(2), ConnectionClass::Heartbeat)))
    };
    assert_eq!(check(&theirs), Ok((other.clone(), ConnectionClass::Heartbeat)));
    let changed = |change: fn(&mut proto::Hello)| {
        let mut hello = theirs.clone();
        change(&mut hello);
        check(&hello).unwrap_err()
    };
    // Release 0.4.0 presents version 5 while it starts.
    assert!(check(&proto::Hello { newest: 5, ..theirs.clone() }).is_ok());
    assert_eq!(changed(|hello| hello.newest = 4), HandshakeError::OldRelease);
    assert_eq!(changed(|hello| hello.newest = 0), HandshakeError::OldRelease);
    assert_eq!(changed(|hello| hello.newest = 8), HandshakeError::Protocol(8, TEST_PROTOCOL_VERSION));
    assert_eq!(changed(|hello| hello.newest = 65_542), HandshakeError::Protocol(65_542, TEST_PROTOCOL_VERSION));
    assert_eq!(
        changed(|hello| hello.cluster = "herd".to_owned()),
        HandshakeError::Cluster("\"herd\"".to_owned(), "flock".into())
    );
    assert_eq!(changed(|hello| hello.node = 1), HandshakeError::OwnId(NodeId(1)));
    assert_eq!(changed(|hello| hello.node = 3), HandshakeError::OtherNode(NodeId(3), NodeId(2)));
    assert_eq!(changed(|hello| hello.to = 3), HandshakeError::WrongTarget(NodeId(3), NodeId(1)));
    assert_eq!(changed(|hello| hello.lane = 2), HandshakeError::ConnectionClass);
    assert_eq!(changed(|hello| hello.lane = 0), HandshakeError::ConnectionClass);
    assert_eq!(changed(|hello| hello.name = "x".repeat(257)), HandshakeError::LongName);
    assert_eq!(ours.check_peer_hello(None, None), Err(HandshakeError::Missing));
}

type HelloModifier = fn(&mut proto::Hello);

/// Sends a handshake, and returns the answer of `node`.
async fn send_hello(node: &Node, hello: proto::Hello) -> Result<(), DialError> {
    let channel = dial::dial(
        &node.address.to_string(),
        None,
        ConnectionClass::Bulk,
        Duration::ZERO,
        tokio::sync::watch::channel(Security::Plain).1,
        Default::default(),
    )
    .await?;
    let first = proto::Requests { hello: Some(hello), requests: Vec::new() };
    dial::grpc_client(channel).link(tokio_stream::once(first)).await?;
    Ok(())
}

#[tokio::test]
async fn a_foreign_node_is_refused_with_the_reason() {
    let b = NodeConfig::node(2).start().await;
    let (me, cluster) = (test_peer(1), "flock".into());
    let hello = Handshake { local_peer: &me, cluster: &cluster }.build_hello(b.id, ConnectionClass::Bulk);
    send_hello(&b, hello.clone()).await.unwrap();
    let changes: [(HelloModifier, &str); 4] = [
        (|hello| hello.cluster = "herd".to_owned(), "\"herd\""),
        (|hello| hello.newest = 11, "version 11"),
        (|hello| hello.node = 2, "own id"),
        (|hello| hello.to = 3, "belongs to a different node"),
    ];
    for (change, reason) in changes {
        let mut hello = hello.clone();
        change(&mut hello);
        let refused = send_hello(&b, hello).await.unwrap_err();
        assert!(refused.is_permanent() && refused.to_string().contains(reason), "{refused}");
    }
}

#[tokio::test]
async fn connections_to_the_wrong_node_or_cluster_stay_down() {
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig::node(2).start().await);
    let stranger = NodeConfig { cluster: "herd", ..NodeConfig::node(3) }.start().await;
    // Dial each address under a wrong identity: node 4 is the previous owner of b's address.
    a.set_peers(&[(NodeId(4), b.address), (stranger.id, stranger.address), (NodeId(5), a.address)]);
    for id in [NodeId(4), stranger.id, NodeId(5)] {
        assert_eq!(a.call_bulk(id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
    }
    for node in [&a, &b, &stranger] {
        assert!(node.handler.received_requests.lock().is_empty() && node.handler.lost_connections.lock().is_empty());
    }
}

/// After a refused handshake, a node waits five seconds before it retries, unless the other node connects to it first.
#[tokio::test]
async fn an_inbound_connection_triggers_an_immediate_reconnect() {
    let stranger = NodeConfig { cluster: "herd", ..NodeConfig::node(2) }.start().await;
    let a = NodeConfig::node(1).start().await;
    let id = stranger.id;
    let address = stranger.address;
    a.set_peers(&[(id, address)]);
    assert_eq!(a.call_bulk(id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
    drop(stranger);
    let b = NodeConfig { address, ..NodeConfig::node(2) }.start().await;
    let begin = Instant::now();
    b.set_peers(&[(a.id, a.address)]);
    a.wait_until_connected(id, ConnectionClass::Bulk).await;
    assert!(begin.elapsed() < Duration::from_secs(3), "{:?}", begin.elapsed());
}

#[tokio::test]
async fn nodes_connect_if_they_have_a_version_in_common() {
    let start = |id, version| NodeConfig { version, ..NodeConfig::node(id) }.start();
    let (old, new, newest) = (
        start(1, TEST_PROTOCOL_VERSION).await,
        start(2, TEST_PROTOCOL_VERSION + 1).await,
        start(3, TEST_PROTOCOL_VERSION + 2).await,
    );
    let nodes = [&old, &new, &newest];
    for node in nodes {
        node.set_peers(&nodes.map(|node| (node.id, node.address)));
    }
    for (from, to) in [(&old, &new), (&new, &old), (&new, &newest), (&newest, &new)] {
        assert_eq!(from.call_bulk(to.id, ECHO_REQUEST, "linked").await, Ok("linked".into()));
        assert_eq!(
            from.network.probe(&to.address.to_string(), ECHO_REQUEST, "asked".into(), TIMEOUT).await,
            Ok("asked".into())
        );
    }
    for (from, to) in [(&old, &newest), (&newest, &old)] {
        assert_eq!(from.call_bulk(to.id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
        let refused = from.network.probe(&to.address.to_string(), ECHO_REQUEST, "".into(), TIMEOUT).await.unwrap_err();
        assert!(refused.to_string().contains("upgrade one release at a time"), "{refused}");
    }
}

/// A certificate authority that writes the certificates it issues to a temporary directory.
struct TestCa {
    folder: TempDir,
    authority: Authority,
}

impl TestCa {
    fn new() -> Self {
        let ca = Self { folder: TempDir::new().unwrap(), authority: Authority::new("test", wall()).unwrap() };
        fs::write(ca.folder.path().join("ca.pem"), ca.authority.certificate()).unwrap();
        ca
    }

    fn issue_certificate(&self, name: &str, hosts: &[&str]) -> TlsFiles {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        let signed = self.authority.node(name, &hosts).unwrap();
        let path = |file: &str| self.folder.path().join(file);
        let files = TlsFiles {
            ca: path("ca.pem"),
            certificate: path(&format!("{name}.pem")),
            key: path(&format!("{name}.key")),
            discovery_name: None,
        };
        fs::write(&files.certificate, signed.certificate).unwrap();
        fs::write(&files.key, signed.key).unwrap();
        files
    }
}

fn tls_node_config(id: u64, files: &TlsFiles) -> NodeConfig {
    NodeConfig { security: Security::Tls(Tls::read(files).unwrap()), ..NodeConfig::node(id) }
}

#[tokio::test]
async fn nodes_of_one_authority_connect_with_tls() {
    let ca = TestCa::new();
    let a = tls_node_config(1, &ca.issue_certificate("a", &["127.0.0.1"])).start().await;
    let b = tls_node_config(2, &ca.issue_certificate("b", &["localhost", "127.0.0.1"])).start().await;
    a.set_peers(&[(b.id, b.address)]);
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "secret").await, Ok("secret".into()));
    let by_name = format!("localhost:{}", b.address.port());
    assert_eq!(a.network.probe(&by_name, ECHO_REQUEST, "by name".into(), TIMEOUT).await, Ok("by name".into()));
    // New connections use the new certificate; the existing one stays.
    b.network.secure(Security::Tls(Tls::read(&TestCa::new().issue_certificate("b", &["127.0.0.1"])).unwrap()));
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "still").await, Ok("still".into()));
    assert_eq!(a.network.probe(&by_name, ECHO_REQUEST, "new".into(), TIMEOUT).await, Err(CallError::Unreachable));
}

#[tokio::test]
async fn a_certificate_may_be_for_the_discovery_name() {
    let ca = TestCa::new();
    let b = tls_node_config(2, &ca.issue_certificate("b", &["nodes.example"])).start().await;
    let address = b.address.to_string();
    let files = ca.issue_certificate("a", &["a.example"]);
    for (found_by, answer) in [
        (Some("nodes.example"), Ok("found".into())),
        (Some("others.example"), Err(CallError::Unreachable)),
        (None, Err(CallError::Unreachable)),
    ] {
        let a = tls_node_config(1, &TlsFiles { discovery_name: found_by.map(str::to_owned), ..files.clone() })
            .start()
            .await;
        assert_eq!(a.network.probe(&address, ECHO_REQUEST, "found".into(), TIMEOUT).await, answer, "{found_by:?}");
        // For a host name, the certificate must name that host.
        let by_name = format!("localhost:{}", b.address.port());
        assert_eq!(a.network.probe(&by_name, ECHO_REQUEST, "".into(), TIMEOUT).await, Err(CallError::Unreachable));
    }
}

#[tokio::test]
async fn nodes_without_a_certificate_of_the_authority_are_refused() {
    let ca = TestCa::new();
    let b = tls_node_config(2, &ca.issue_certificate("b", &["127.0.0.1"])).start().await;
    // This node trusts the cluster's CA, but has a certificate from another CA.
    let foreign = TlsFiles {
        ca: ca.issue_certificate("c", &["c"]).ca,
        ..TestCa::new().issue_certificate("foreign", &["127.0.0.1"])
    };
    let other = TestCa::new();
    let foreign_files = other.issue_certificate("foreign", &["127.0.0.1"]);
    let foreign = TlsFiles { certificate: foreign_files.certificate, key: foreign_files.key, ..foreign };
    // This node has no certificate.
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.authority.certificate().as_bytes()).unwrap()).unwrap();
    let provider = nightjar_crypto::tls_provider();
    let anonymous_client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let anonymous_client = Arc::new(anonymous_client.with_root_certificates(roots).with_no_client_auth());
    let bare = Tls { client: anonymous_client, ..Tls::read(&foreign).unwrap() };
    for security in [Security::Tls(Tls::read(&foreign).unwrap()), Security::Tls(bare), Security::Plain] {
        let a = NodeConfig { security, ..NodeConfig::node(1) }.start().await;
        a.set_peers(&[(b.id, b.address)]);
        assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
        let probe = a.network.probe(&b.address.to_string(), ECHO_REQUEST, "".into(), TIMEOUT);
        assert_eq!(probe.await, Err(CallError::Unreachable));
    }
    assert!(b.handler.received_requests.lock().is_empty());
}

#[tokio::test]
async fn a_certificate_for_another_host_is_refused() {
    let ca = TestCa::new();
    let a = tls_node_config(1, &ca.issue_certificate("a", &["127.0.0.1"])).start().await;
    let b = tls_node_config(2, &ca.issue_certificate("b", &["b.example"])).start().await;
    a.set_peers(&[(b.id, b.address)]);
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
}

#[test]
fn tls_errors_name_the_file() {
    let ca = TestCa::new();
    let files = ca.issue_certificate("a", &["127.0.0.1"]);
    let missing = TlsFiles { key: ca.folder.path().join("missing.key"), ..files.clone() };
    assert!(Tls::read(&missing).unwrap_err().to_string().contains("missing.key"));
    let swapped = TlsFiles { ca: files.key.clone(), ..files.clone() };
    assert!(Tls::read(&swapped).unwrap_err().to_string().contains("a.key"));
    let stray = TlsFiles { key: ca.issue_certificate("b", &["127.0.0.1"]).key, ..files };
    assert!(Tls::read(&stray).unwrap_err().to_string().contains("b.key"), "a key of another certificate");
}
