//! Tests of intermediate CAs for client certificates: their expiry, their revocation and their files.

use super::*;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::HandshakeKind;
use rustls::time_provider::TimeProvider as _;

type Issuer = CertifiedIssuer<'static, KeyPair>;

const YEAR_SECONDS: i64 = 365 * 86_400;

fn unix_seconds() -> u64 {
    rustls::time_provider::DefaultTimeProvider.current_time().unwrap().as_secs()
}

/// Issues a certificate that expires in `seconds`. It is a CA certificate unless its name is `device`.
fn issue_certificate(name: &str, issuer: Option<&Issuer>, seconds: i64) -> Issuer {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(u64::from(name.as_bytes()[0]).into());
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_seconds().saturating_add_signed(seconds));
    if name != "device" {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap(),
        None => CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap(),
    }
}

/// A CRL from `issuer` that revokes the certificates with these names.
fn revocation_list(issuer: &Issuer, revoked: &[&str]) -> String {
    let then = date_time_ymd(2020, 1, 1);
    let revoke = |name: &&str| RevokedCertParams {
        serial_number: u64::from(name.as_bytes()[0]).into(),
        revocation_time: then,
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: then,
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.iter().map(revoke).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params.signed_by(issuer).unwrap().pem().unwrap()
}

/// A listener that trusts the file or directory `trusted`, and has the CRLs in `crl`.
fn listener_options(files: &TlsFiles) -> Options {
    let (client_ca, crl) = (Some(files.path("trusted")), Some(files.path("crl")).filter(|path| path.exists()));
    files.options(TlsSettings { client_ca, client_required: true, crl, ..files.settings() })
}

/// A client that sends this chain, and resumes its sessions.
fn client_config(files: &TlsFiles, chain: &[&Issuer]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(files.authority.certificate().as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(nightjar_crypto::tls_provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let key = PrivateKeyDer::try_from(chain[0].key().serialize_der()).unwrap();
    Arc::new(builder.with_client_auth_cert(chain.iter().map(|one| one.der().clone()).collect(), key).unwrap())
}

/// Connects the client. Returns the listener's handshake result, and whether the client resumed a session.
async fn connect(options: &Options, config: &Arc<ClientConfig>) -> (Result<TlsInfo, String>, bool) {
    let connection = ClientConnection::new(Arc::clone(config), ServerName::try_from("localhost").unwrap()).unwrap();
    let (accepted, thread) = accept_from(options, move |stream| {
        let mut stream = StreamOwned::new(connection, stream);
        let _ = stream.write_all(CONNECT).and_then(|()| stream.read(&mut [0]));
        stream.conn.handshake_kind() == Some(HandshakeKind::Resumed)
    })
    .await;
    if let Ok(Accepted { socket, tls, .. }) = &accepted {
        assert_eq!(socket.client_certificate_names(tls.as_ref()).unwrap().subject.unwrap(), "CN=device");
    }
    let found = accepted.map(|accepted| accepted.tls.unwrap()).map_err(|error| format!("{error:?}"));
    (found, thread.join().unwrap())
}

#[tokio::test]
async fn a_certificate_expires_with_its_intermediate_even_in_a_resumed_session() {
    let (files, root) = (TlsFiles::new(), issue_certificate("root", None, YEAR_SECONDS));
    files.write("trusted", &root.pem());
    let options = listener_options(&files);
    let (intermediate, surplus) =
        (issue_certificate("between", Some(&root), 4), issue_certificate("surplus", Some(&root), -60));
    let device = client_config(
        &files,
        &[&issue_certificate("device", Some(&intermediate), YEAR_SECONDS), &surplus, &intermediate],
    );
    let end = certificate::summarize(intermediate.der()).unwrap().valid_until;
    for resumes in [false, true] {
        let (found, resumed) = connect(&options, &device).await;
        assert_eq!((found.unwrap().expires(), resumed), (Some(end), resumes));
    }
    while unix_seconds() <= end.0 / 1000 {
        task::sleep(Duration::from_millis(50)).await;
    }
    let (found, resumed) = connect(&options, &device).await;
    let why = found.unwrap_err();
    assert!(resumed && why.contains("Expired") && why.contains("device"), "{why}");
}

#[tokio::test]
async fn clients_of_a_revoked_ca_are_rejected_whether_it_is_sent_or_trusted() {
    let (files, root) = (TlsFiles::new(), issue_certificate("root", None, YEAR_SECONDS));
    let intermediate = issue_certificate("between", Some(&root), YEAR_SECONDS);
    let lower = issue_certificate("lower", Some(&intermediate), YEAR_SECONDS);
    let own = issue_certificate("device", Some(&lower), YEAR_SECONDS);
    let innocent = client_config(&files, &[&issue_certificate("device", Some(&root), YEAR_SECONDS), &intermediate]);
    for (trusted, chain) in
        [(root.pem(), &[&own, &lower, &intermediate][..]), (root.pem() + &intermediate.pem() + &lower.pem(), &[&own])]
    {
        files.write("trusted", &trusted);
        files.write("crl", &revocation_list(&root, &[]));
        let (options, device) = (listener_options(&files), client_config(&files, chain));
        let presented = connect(&options, &device).await.0.unwrap().certificate.unwrap();
        files.write("crl", &revocation_list(&root, &["between"]));
        let tls = options.tls.as_ref().unwrap();
        tls.load_if_changed().unwrap().unwrap().commit();
        assert!(!tls.still_accepts(&presented) && connect(&options, &device).await.0.is_err());
        assert!(connect(&options, &innocent).await.0.is_ok());
    }
}

#[test]
fn a_crl_from_an_unknown_ca_is_reported() {
    let (files, root) = (TlsFiles::new(), issue_certificate("root", None, YEAR_SECONDS));
    files.write("trusted", &root.pem());
    for (issuer, reported) in [(&root, None), (&issue_certificate("other", None, YEAR_SECONDS), Some("CN=other"))] {
        files.write("crl", &revocation_list(issuer, &[]));
        assert_eq!(listener_options(&files).tls.unwrap().foreign_revocation_list().as_deref(), reported);
    }
}

#[tokio::test]
async fn a_changed_file_in_a_ca_directory_is_reloaded() {
    let (files, [old, new]) =
        (TlsFiles::new(), ["old", "the new one"].map(|name| issue_certificate(name, None, YEAR_SECONDS)));
    fs::create_dir(files.path("trusted")).unwrap();
    fs::write(files.path("trusted/a.pem"), old.pem()).unwrap();
    let options = listener_options(&files);
    fs::write(files.path("trusted/a.pem"), new.pem()).unwrap();
    options.tls.as_ref().unwrap().load_if_changed().unwrap().unwrap().commit();
    for (issuer, is_accepted) in [(old, false), (new, true)] {
        let device = client_config(&files, &[&issue_certificate("device", Some(&issuer), YEAR_SECONDS)]);
        assert_eq!(connect(&options, &device).await.0.is_ok(), is_accepted);
    }
}

#[test]
fn unsupported_key_and_certificate_formats_are_explained() {
    let files = TlsFiles::new();
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    for (file, content, why) in [
        ("server.key", encrypted.replace("ENCRYPTED ", "").into_bytes(), "expected an RSA (2048"),
        ("server.key", encrypted.into(), "without a passphrase"),
        ("server.crt", issue_certificate("root", None, YEAR_SECONDS).der().to_vec(), "expected PEM, found DER"),
    ] {
        fs::write(files.path(file), content).unwrap();
        let problem = Tls::new(files.settings()).unwrap_err();
        assert!(problem.text.contains(why), "{problem}");
    }
}
