//! TLS for outgoing connections.

use super::certificate;
use super::chain::{self, CertificatePurpose, ChainVerifier};
use super::tls_files::{TlsProblem, certificates, load_chain_and_key, problem};
use nightjar_base::hex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, OtherError, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The TLS settings of an outgoing connection, such as that of a bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DialTlsSettings {
    /// The file with the trusted CAs, or `None` for the system trust store.
    pub ca: Option<PathBuf>,
    /// The client's certificate chain and its key.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// Protocol names for ALPN.
    pub alpn: Vec<String>,
    /// Whether to accept any certificate.
    pub insecure: bool,
    /// The SHA-256 of the only certificate to accept.
    pub fingerprint: Option<[u8; 32]>,
    /// Whether a certificate without alternative names may have the remote's name as its common name.
    pub common_name: bool,
}

/// The TLS client configuration for outgoing connections.
#[derive(Clone, Debug)]
pub struct DialTls(Arc<ClientConfig>);

impl DialTls {
    /// Loads the CA, certificate and key files, and builds the TLS client configuration.
    ///
    /// # Errors
    /// Returns the problem with the first unusable file.
    pub fn new(settings: &DialTlsSettings) -> Result<Self, TlsProblem> {
        let provider = nightjar_crypto::tls_provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS12, &rustls::version::TLS13])
            .map_err(|error| problem("ca", Path::new("TLS"), error))?;
        let trust_policy = if settings.insecure {
            TrustPolicy::Any
        } else if let Some(fingerprint) = settings.fingerprint {
            TrustPolicy::Fingerprint(fingerprint)
        } else {
            let (roots, trusted) = load_roots(settings.ca.as_deref())?;
            let library = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
            // Building the verifier fails if only individual certificates are trusted, and no CA.
            let verifier = library.ok();
            TrustPolicy::Authorities { verifier, trusted, common_name: settings.common_name }
        };
        let verifier = Arc::new(RemoteVerifier { trust_policy, provider });
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match &settings.pair {
            Some((chain_path, key_path)) => {
                let mut certified = load_chain_and_key(chain_path, key_path, &nightjar_crypto::tls_provider())?;
                let authorities = settings.ca.as_deref().and_then(|ca| certificates("ca", ca).ok());
                certificate::complete_chain(&mut certified.cert, &authorities.unwrap_or_default());
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = settings.alpn.iter().map(|name| name.clone().into_bytes()).collect();
        Ok(Self(Arc::new(config)))
    }

    /// The configuration, for a client that does its own handshakes.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0)
    }

    /// The client side of a connection to the server `name`.
    pub(super) fn new_connection(&self, name: ServerName<'static>) -> Result<Connection, rustls::Error> {
        let mut connection = ClientConnection::new(Arc::clone(&self.0), name)?;
        // rustls needs no buffer limit, because the caller limits how much data it writes at a time.
        connection.set_buffer_limit(None);
        Ok(connection.into())
    }
}

/// Loads the trusted CAs. For a CA file, also returns all of its certificates, including those that are not CAs.
fn load_roots(ca: Option<&Path>) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), TlsProblem> {
    if let Some(path) = ca {
        let trusted = certificates("ca", path)?;
        let roots = chain::ca_root_store(&trusted).map_err(|error| problem("ca", path, error))?;
        return Ok((roots, trusted));
    }
    let mut roots = RootCertStore::empty();
    // Skip the system's certificates that rustls cannot parse, because the remaining ones are still usable.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let text = "the system trust store is empty: install ca-certificates, or specify a CA file";
        return Err(TlsProblem { key: "ca", text: text.to_owned() });
    }
    Ok((roots, Vec::new()))
}

/// Verifies the remote's certificate. In every mode, the remote must prove that it has the certificate's private key.
#[derive(Debug)]
struct RemoteVerifier {
    trust_policy: TrustPolicy,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
enum TrustPolicy {
    Any,
    /// Trusts only the certificate with this SHA-256 fingerprint.
    Fingerprint([u8; 32]),
    /// Trusts any certificate that one of these CAs has issued for the remote's name.
    Authorities {
        verifier: Option<Arc<WebPkiServerVerifier>>,
        trusted: Vec<CertificateDer<'static>>,
        common_name: bool,
    },
}

/// A reason for rejecting a certificate for which rustls has no error variant.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RejectionReason(String);

fn rejection_error(why: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(RejectionReason(why)))).into()
}

impl RemoteVerifier {
    /// Verifies a certificate that rustls has rejected because of its format or its name.
    fn verify_after_rustls_rejection(
        &self,
        (leaf, others): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        (trusted, common_name): (&[CertificateDer<'static>], bool),
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let algorithms = self.provider.signature_verification_algorithms;
        let chain =
            ChainVerifier { trusted, purpose: CertificatePurpose::Server, now, algorithms }.verify(leaf, others);
        if chain.is_err() && certificate::is_self_issued(leaf) && !trusted.contains(leaf) {
            return Err(rejection_error(format!(
                "the server certificate is self-signed: add it to `ca`, or set `fingerprint = \"{}\"`",
                hex(&certificate::fingerprint(leaf))
            )));
        }
        chain?;
        let names = certificate::server_names(leaf).map_err(rejection_error)?;
        if names.has_alternative_names {
            let verified = verify_server_name(&ParsedCertificate::try_from(leaf)?, name);
            return match names.overly_broad_wildcard(&name.to_str()) {
                Some(wildcard) if verified.is_err() => Err(rejection_error(format!(
                    "the server certificate is for {wildcard:?}, which matches no host: a wildcard must \
                     be followed by at least two labels; `fingerprint = \"{}\"` accepts it",
                    hex(&certificate::fingerprint(leaf))
                ))),
                _ => verified,
            };
        }
        let common = names.common.unwrap_or_default();
        let name = name.to_str();
        if common_name && certificate::common_name_matches(&common, &name) {
            return Ok(());
        }
        let fingerprint = hex(&certificate::fingerprint(leaf));
        Err(rejection_error(if common_name {
            format!(
                "the server certificate is for {common:?}, not for {name:?}; `fingerprint = \
                     \"{fingerprint}\"` accepts it"
            )
        } else {
            format!(
                "the certificate has no SAN: set `fingerprint = \"{fingerprint}\"`, or the weaker \
                 `common_name = true` to match {common:?}"
            )
        }))
    }
}

impl ServerCertVerifier for RemoteVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match &self.trust_policy {
            TrustPolicy::Any => {}
            TrustPolicy::Fingerprint(wanted) => {
                let found = certificate::fingerprint(leaf);
                if found != *wanted {
                    return Err(rejection_error(format!(
                        "the server certificate has a different fingerprint: {}",
                        hex(&found)
                    )));
                }
            }
            TrustPolicy::Authorities { verifier, trusted, common_name } => {
                let verified = match verifier {
                    Some(verifier) => verifier.verify_server_cert(leaf, others, name, ocsp, now),
                    None => Err(CertificateError::UnknownIssuer.into()),
                };
                match verified {
                    Err(rustls::Error::InvalidCertificate(
                        CertificateError::Other(_)
                        | CertificateError::UnknownIssuer
                        | CertificateError::NotValidForName
                        | CertificateError::NotValidForNameContext { .. },
                    )) => self.verify_after_rustls_rejection((leaf, others), (trusted, *common_name), name, now)?,
                    verified => return verified,
                }
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        chain::verify_handshake_tls12(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        chain::verify_handshake_tls13(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
