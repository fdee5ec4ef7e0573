//! `nightjar cert`: development certificates for servers, clients and cluster nodes, and their revocation.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

fn run_cert_dev(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    command.args(["cert", "dev"]).arg(dir).args(arguments).env_clear().output().unwrap()
}

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

fn read_certificate_chain(dir: &Path, name: &str) -> Vec<CertificateDer<'static>> {
    let certificates = CertificateDer::pem_file_iter(dir.join(format!("{name}.pem"))).unwrap();
    certificates.map(Result::unwrap).collect()
}

fn read_private_key(dir: &Path, name: &str) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap()
}

/// Performs a TLS handshake between two nodes, each given as a directory and a name. The client verifies the server's
/// certificate for `host`. Each node trusts the CA in its own directory.
fn tls_handshake(
    (from, client_name): (&Path, &str),
    (to, server_name): (&Path, &str),
    host: &str,
) -> Result<(), rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let roots = |dir| {
        let mut roots = RootCertStore::empty();
        read_certificate_chain(dir, "cluster-ca").into_iter().for_each(|root| roots.add(root).unwrap());
        Arc::new(roots)
    };
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots(from))
        .with_client_auth_cert(read_certificate_chain(from, client_name), read_private_key(from, client_name))?;
    let nodes = WebPkiClientVerifier::builder_with_provider(roots(to), Arc::clone(&provider)).build().unwrap();
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(nodes)
        .with_single_cert(read_certificate_chain(to, server_name), read_private_key(to, server_name))?;
    let mut client = ClientConnection::new(Arc::new(client), ServerName::try_from(host.to_owned()).unwrap())?;
    let mut server = ServerConnection::new(Arc::new(server))?;
    while client.is_handshaking() || server.is_handshaking() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        server.read_tls(&mut &*bytes).unwrap();
        server.process_new_packets()?;
        bytes.clear();
        server.write_tls(&mut bytes).unwrap();
        client.read_tls(&mut &*bytes).unwrap();
        client.process_new_packets()?;
    }
    Ok(())
}

#[test]
fn certificates_of_nodes_work_in_both_directions() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("tls");
    let output = run_cert_dev(
        &dir,
        &["--node", "node1", "--node", "node2.example.org", "--node", "10.0.0.3", "--node", "node1"],
    );
    assert!(output.status.success(), "{}", output_text(&output));
    assert!(
        output_text(&output).contains("cluster-ca, 10.0.0.3, node1, node2.example.org (.pem and .key)"),
        "{}",
        output_text(&output)
    );
    let nodes = ["10.0.0.3", "node1", "node2.example.org"];
    let mut files = vec!["10.0.0.3.key", "10.0.0.3.pem", "cluster-ca.key", "cluster-ca.pem", "node1.key", "node1.pem"];
    files.extend(["node2.example.org.key", "node2.example.org.pem"]);
    assert_eq!(super::names_in(&dir), files);
    for file in files {
        let mode = fs::metadata(dir.join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, if file.ends_with(".key") { 0o600 } else { 0o644 }, "{file}");
    }
    for from in nodes {
        for to in nodes {
            for host in [to, "localhost", "127.0.0.1", "::1"] {
                assert_eq!(tls_handshake((&dir, from), (&dir, to), host), Ok(()), "{from} dials {to} by {host}");
            }
        }
    }
    assert!(tls_handshake((&dir, "node1"), (&dir, "node2.example.org"), "node1").is_err(), "each has its own name");

    // Neither side trusts the authority of another run.
    let other = temp_dir.path().join("other");
    assert!(run_cert_dev(&other, &["--node", "node1"]).status.success());
    assert!(tls_handshake((&dir, "node1"), (&other, "node1"), "node1").is_err(), "the dialling end");
    for file in ["node1.pem", "node1.key"] {
        fs::copy(dir.join(file), other.join(file)).unwrap();
    }
    assert!(tls_handshake((&dir, "node1"), (&other, "node1"), "node1").is_err(), "the accepting end");
}

#[test]
fn files_are_only_replaced_with_force() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    assert!(run_cert_dev(dir, &["--node", "node1"]).status.success());
    let before = fs::read(dir.join("cluster-ca.pem")).unwrap();
    for (options, file) in [
        (&["--node", "node1", "--node", "node2"][..], "node1.pem"),
        (&["--node", "node2", "--new-authority"], "cluster-ca.pem"),
    ] {
        let again = run_cert_dev(dir, options);
        assert_eq!(again.status.code(), Some(1));
        assert!(
            output_text(&again).contains(&format!("{file} already exists; use --force to overwrite it")),
            "{}",
            output_text(&again)
        );
        assert_eq!(super::names_in(dir), ["cluster-ca.key", "cluster-ca.pem", "node1.key", "node1.pem"]);
    }
    assert!(run_cert_dev(dir, &["--node", "node1", "--force"]).status.success());
    assert_eq!(fs::read(dir.join("cluster-ca.pem")).unwrap(), before);
    assert!(run_cert_dev(dir, &["--node", "node1", "--new-authority", "--force"]).status.success());
    assert_ne!(fs::read(dir.join("cluster-ca.pem")).unwrap(), before);
    assert_eq!(run_cert_dev(dir, &["--dns", "nodes.example"]).status.code(), Some(2));
}

#[test]
fn new_authority_with_force_replaces_the_server_ca() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let read = || ["ca.crt", "ca.key", "server.crt", "client.crt"].map(|name| fs::read(dir.join(name)).unwrap());
    assert!(run_cert_dev(dir, &[]).status.success());
    let before = read();

    let refused = run_cert_dev(dir, &["--new-authority"]);
    assert!(output_text(&refused).contains("ca.crt already exists"), "{}", output_text(&refused));
    assert_eq!((refused.status.code(), read()), (Some(1), before.clone()));

    let replaced = run_cert_dev(dir, &["--new-authority", "--force"]);
    assert!(replaced.status.success(), "{}", output_text(&replaced));
    assert!(read().iter().zip(&before).all(|(new, old)| new != old), "every file is replaced");
}

#[test]
fn another_nodes_certificate_has_the_same_authority() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    assert!(run_cert_dev(dir, &["--node", "node1"]).status.success());
    assert!(run_cert_dev(dir, &["--node", "node2"]).status.success());
    tls_handshake((dir, "node1"), (dir, "node2"), "node2").unwrap();
    assert!(run_cert_dev(dir, &["--node", "node3", "--dns", "nodes.example"]).status.success());
    tls_handshake((dir, "node1"), (dir, "node3"), "nodes.example").unwrap();
    assert!(tls_handshake((dir, "node1"), (dir, "node2"), "nodes.example").is_err());
    fs::remove_file(dir.join("cluster-ca.key")).unwrap();
    let without = run_cert_dev(dir, &["--node", "node4"]);
    assert_eq!(without.status.code(), Some(1), "nobody can sign without the key");
    assert!(output_text(&without).contains("cluster-ca.key"), "{}", output_text(&without));
}

#[test]
fn the_name_of_a_node_must_be_a_host() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    for host in ["../node1", "a/b", "..", "", "cluster-ca", "*.example.org", "node1:7883"] {
        let refused = run_cert_dev(dir, &["--node", host]);
        assert_eq!(refused.status.code(), Some(2), "{host}: {}", output_text(&refused));
    }
    assert_eq!(run_cert_dev(dir, &["--node", "node1", "--name", "broker"]).status.code(), Some(2));
    assert_eq!(run_cert_dev(dir, &["--node", "node1", "--client", "ann"]).status.code(), Some(2));
    assert!(super::names_in(dir).is_empty());
}

#[test]
fn a_server_certificate_with_a_custom_name_includes_loopback_names() {
    let temp_dir = tempfile::tempdir().unwrap();
    assert!(run_cert_dev(temp_dir.path(), &["--name", "broker.example.org"]).status.success());
    let server = CertificateDer::from_pem_file(temp_dir.path().join("server.crt")).unwrap();
    let names = nightjar_transport::certificate::summarize(&server).unwrap().names;
    assert_eq!(names, ["broker.example.org", "localhost", "127.0.0.1", "::1"]);
}

#[test]
fn further_devices_are_issued_and_revoked_with_the_existing_authority() {
    use nightjar_test_support::{Broker, Connect, Stream};
    let mut broker = Broker::prepare(&[]);
    let dir = &broker.scratch().to_owned();
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let revoke = |dir: &Path, file: &Path| {
        Command::new(env!("CARGO_BIN_EXE_nightjar")).args(["cert", "revoke"]).arg(dir).arg(file).output().unwrap()
    };
    assert!(run_cert_dev(dir, &[]).status.success());
    let authority = read("ca.crt");
    for arguments in [&["--client", "lost"][..], &["--client", "pump"], &["--client", "../valve"], &["--force"]] {
        let output = run_cert_dev(dir, arguments);
        assert!(output.status.success() && read("ca.crt") == authority, "{}", output_text(&output));
    }
    assert!(!run_cert_dev(dir, &["--client", "pump"]).status.success());
    assert!(!run_cert_dev(dir, &["--client", "ca", "--force"]).status.success());

    let other = tempfile::tempdir().unwrap();
    assert!(run_cert_dev(other.path(), &[]).status.success());
    assert!(!revoke(dir, &other.path().join("client.crt")).status.success());
    assert!(revoke(dir, &dir.join("lost.crt")).status.success());
    broker.configure(
        "[listeners.tls]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\ncertificate = \"{folder}/server.crt\"\n\
         key = \"{folder}/server.key\"\nclient_ca = \"{folder}/ca.crt\"\ncrl = \"{folder}/ca.crl\"\n",
    );
    broker.start_with_existing_config();
    let stream = |name: &str| {
        let [certificate, key] = ["crt", "key"].map(|extension| read(&format!("{name}.{extension}")));
        Stream::tcp(broker.port()).tls(&authority, Some((&certificate, &key)))
    };
    let mut pump = Connect::v5("pump").open_over(stream("pump"));
    Connect::v5("valve").open_over(stream(".._valve")).ping();
    assert!(revoke(dir, &dir.join("pump.crt")).status.success());
    pump.expect_closed();
    // The second revocation must keep the first.
    assert!(
        std::io::Read::read(&mut stream("lost"), &mut [0]).is_err_and(|error| error.to_string().contains("Revoked"))
    );
}
