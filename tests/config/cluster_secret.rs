//! The cluster secret: its settings, its file, and the certificates that are derived from it.

use super::ConfigSetup;
use nightjar_config::{Changes, Config};
use nightjar_test_support::command::{nightjar, stdout_and_stderr};
use nightjar_transport::cluster_secret::NodeCredentials;
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const CLUSTER_SECRET: &str = "a9aef4d861b6d7c24efc9eca24d92945a4cee5d6813a958f1fb330fae7938bbe";
const OTHER_SECRET: &str = "83a7a7bf836321c6335d11d2c63018d0dd6b5aa3bda9ff0c9de3886f4f5542ca";

/// The CA for `CLUSTER_SECRET`, created with `openssl kdf … HKDF` and `openssl req -x509` from the documented
/// derivation.
const EXPECTED_CA: &str = "-----BEGIN CERTIFICATE-----
MIIBBjCBuQIUEuYXOEhdhKyM1YPiFpMQygVdjO4wBQYDK2VwMCUxIzAhBgNVBAMM
Gk5pZ2h0amFyIGNsdXN0ZXIgc2VjcmV0IHYxMCAXDTI2MTIzMDIzNTgwN1oYDzIx
MjYxMjA2MjM1ODA3WjAlMSMwIQYDVQQDDBpOaWdodGphciBjbHVzdGVyIHNlY3Jl
dCB2MTAqMAUGAytlcAMhAFDcw7U1i/NkU6jXeUIMS20WQ7fVd48YAzh9fZuRwLMO
MAUGAytlcANBAIDdIqJ9CZFl9uNsvjZMCi8Huxko+4ybSGME63hfrERK3T72glb8
aXb09isENnpPnKZSg6V/T3hK2M9JnOhRVg4=
-----END CERTIFICATE-----";

const CLUSTER_LISTEN_CONFIG: &str = "[cluster]\nlisten = \"127.0.0.1:7883\"\n";

fn cluster_setup(extra: &str) -> ConfigSetup {
    ConfigSetup::with_file(&format!("{CLUSTER_LISTEN_CONFIG}{extra}"))
}

/// Whether `EXPECTED_CA` accepts the certificate for a server and for a client, at this Unix time.
fn is_certificate_accepted(certificate: &CertificateDer<'_>, seconds: u64) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(EXPECTED_CA.as_bytes()).unwrap()).unwrap();
    let (roots, provider) = (Arc::new(roots), nightjar_crypto::tls_provider());
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build().unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider).build().unwrap();
    let (name, time) =
        ("node.nightjar.invalid".try_into().unwrap(), UnixTime::since_unix_epoch(Duration::from_secs(seconds)));
    servers.verify_server_cert(certificate, &[], &name, &[], time).is_ok()
        && clients.verify_client_cert(certificate, &[], time).is_ok()
}

/// Runs `check-config --effective` in the setup's directory. Returns the exit code and all output.
fn check_config(setup: &ConfigSetup) -> (Option<i32>, String) {
    let mut command = nightjar();
    command
        .args(["check-config", "--effective", "--config"])
        .arg(setup.config_path())
        .current_dir(setup.directory.path());
    let output = command.env_clear().envs(setup.sources.environment.clone()).output().unwrap();
    (output.status.code(), stdout_and_stderr(&output))
}

/// If this test fails, nodes of different releases can no longer connect to each other.
#[test]
fn the_derivation_matches_the_test_vector_at_any_time() {
    let credentials = NodeCredentials::derive(CLUSTER_SECRET).unwrap();
    for years in [0, 60, 8_000] {
        assert!(is_certificate_accepted(&credentials.certificate, years * 365 * 86_400), "{years} years after 1970");
    }
    assert!(!is_certificate_accepted(&NodeCredentials::derive(OTHER_SECRET).unwrap().certificate, 0));
    assert_ne!(NodeCredentials::derive(CLUSTER_SECRET).unwrap().key, credentials.key, "each node has its own key");
}

#[test]
fn the_first_secret_of_a_file_is_used_however_the_file_was_saved() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("secret");
    let utf16 = format!("\u{feff}{CLUSTER_SECRET}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (bytes, count) in [
        (CLUSTER_SECRET.into(), 1),
        (format!("\u{feff}{CLUSTER_SECRET}\r\n\u{feff}{OTHER_SECRET}\r\n").into_bytes(), 2),
        (format!("\n# {OTHER_SECRET}\n\t{CLUSTER_SECRET}  # since May\n\n").into_bytes(), 1),
        (format!("{CLUSTER_SECRET} {OTHER_SECRET}").into_bytes(), 2),
        (utf16, 1),
    ] {
        fs::write(&path, &bytes).unwrap();
        let credentials = NodeCredentials::read(&path).unwrap();
        assert!(is_certificate_accepted(&credentials.certificate, 0), "{bytes:?}");
        assert_eq!(credentials.authorities.len(), count, "{bytes:?}");
    }
}

#[test]
fn secrets_from_common_generators_are_accepted() {
    for secret in
        [&CLUSTER_SECRET[..32], "q0v/Zk3+Jm1xT8cWnB5uYhE2rLd7aPsG9fXoK4iVtNc=", "6f1c2a9e-47b3-4d85-a0e6-93c7d5b8124f"]
    {
        NodeCredentials::derive(secret).unwrap();
    }
}

#[test]
fn check_config_names_the_defect_of_a_secret_without_showing_it() {
    let setup = cluster_setup("secret_file = \"file\"\n");
    let path = setup.directory.path().join("file");
    let refused = |expected: &str| {
        let (code, output) = check_config(&setup);
        assert!(code == Some(2) && output.contains(":3: cluster.secret_file: file: "), "{output}");
        assert!(output.contains(expected), "{expected:?} in {output}");
        output
    };
    refused("does not exist; generate a secret with `openssl rand -hex 32`");
    for (text, expected) in [
        (String::new(), "expected a secret, found only blank lines or comments; generate a secret with"),
        (format!("\n#{CLUSTER_SECRET}\n"), "found only blank lines or comments"),
        (
            format!("{OTHER_SECRET}\n{}\n", &CLUSTER_SECRET[..31]),
            "the secret in line 2 has 31 characters, expected 32 to 1024",
        ),
        (CLUSTER_SECRET.repeat(17), "has 1088 characters"),
        ("correct horse battery staple and more words".into(), "has 7 characters"),
        (format!("{CLUSTER_SECRET}\u{200b}"), "contains an invisible or non-ASCII character"),
        ("x".repeat(40), "is not random: it has too few different characters"),
        ("qwertzuiop".repeat(4), "is not random: it contains a sequence or a repetition"),
        ("abcdefghijklmnopqrstuvwxyz012345".into(), "is not random: it contains a sequence or a repetition"),
        ("CHANGE-ME-to-a-long-random-string-1".into(), "is not random: it looks like a placeholder"),
        (format!("{CLUSTER_SECRET}\n").repeat(9), "expected at most 8 secrets"),
    ] {
        fs::write(&path, &text).unwrap();
        let output = refused(expected);
        assert!(text.lines().filter_map(|line| line.get(..12)).all(|start| !output.contains(start)), "{output}");
    }
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    refused("is a directory, expected a file");
}

#[test]
fn the_secret_is_never_shown() {
    let valid = cluster_setup("").with_variable("NIGHTJAR_CLUSTER__SECRET", CLUSTER_SECRET);
    assert!(!format!("{:?}", valid.load().unwrap()).contains(&CLUSTER_SECRET[..12]));
    for (setup, code, expected) in [
        (valid, 0, "secret = \"***\" # environment NIGHTJAR_CLUSTER__SECRET"),
        (
            cluster_setup("").with_variable("NIGHTJAR_CLUSTER__SECRET", &CLUSTER_SECRET[..20]),
            2,
            "32 characters, such as the output of `openssl rand",
        ),
        (
            cluster_setup("").with_variable("NIGHTJAR_CLUSTER__SECRET", &CLUSTER_SECRET.repeat(2)),
            2,
            "cluster.secret: the secret in line 1",
        ),
        (
            cluster_setup("").with_variable("NIGHTJAR_CLUSTER__SECRET_FILE", CLUSTER_SECRET),
            2,
            "looks like a secret: use cluster.secret",
        ),
        (cluster_setup("").with_variable("NIGHTJAR_CLUSTER_SECRET", CLUSTER_SECRET), 2, "no such setting"),
        (cluster_setup(&format!("secret = [\"{CLUSTER_SECRET}\"]")), 2, "hidden because it is a secret"),
        (
            ConfigSetup::with_file(&format!("cluster.secret = \"{CLUSTER_SECRET}\"")),
            2,
            "expected cluster.listen to be set as well",
        ),
    ] {
        let (found, output) = check_config(&setup);
        assert!(found == Some(code) && output.contains(expected), "{expected:?} in {output}");
        assert!(!output.contains(&CLUSTER_SECRET[..12]), "{output}");
    }
}

#[test]
fn a_secret_excludes_the_other_security_settings() {
    for (line, expected) in [
        (
            format!("secret = \"{CLUSTER_SECRET}\""),
            "cluster.secret: expected either cluster.secret_file or cluster.secret, not both",
        ),
        ("ca = \"a\"".into(), "cluster.ca: expected either cluster.secret_file or cluster.ca, not both"),
        (
            "insecure = true".into(),
            "cluster.insecure: expected false when cluster.secret_file is set: a secret enables TLS",
        ),
    ] {
        assert_eq!(
            cluster_setup(&format!("secret_file = \"file\"\n{line}")).load_errors(),
            [format!("FILE:4: {expected}")]
        );
    }
}

#[test]
fn a_reload_applies_a_secret_unless_it_turns_tls_on() {
    let secret = |secret: &str| cluster_setup(&format!("secret = \"{secret}\"")).load_config();
    let keys = |keys: &[&str]| keys.iter().map(|key| format!("cluster.{key}")).collect::<Vec<_>>();
    let applied = |names| Changes { applied: keys(names), ..Changes::default() };
    assert_eq!(secret(CLUSTER_SECRET).changes(&secret(OTHER_SECRET)), applied(&["secret"]));
    let certificates = cluster_setup("ca = \"a\"\ncertificate = \"b\"\nkey = \"c\"").load_config();
    let file = cluster_setup("secret_file = \"file\"").load_config();
    assert_eq!(certificates.changes(&file), applied(&["ca", "certificate", "key", "secret_file"]));
    let restart = Changes { needs_restart: keys(&["insecure", "secret"]), ..Changes::default() };
    assert_eq!(cluster_setup("insecure = true").load_config().changes(&secret(CLUSTER_SECRET)), restart);
}

#[test]
fn variables_that_earlier_releases_ignored_are_still_ignored() {
    assert_eq!(
        ConfigSetup::without_file().with_variable("NIGHTJAR_SECRET", CLUSTER_SECRET).load_config(),
        Config { stray_variables: vec!["NIGHTJAR_SECRET".to_owned()], ..Config::default() }
    );
}
