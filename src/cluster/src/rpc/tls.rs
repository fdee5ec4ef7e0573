//! Mutual TLS: both ends of a connection present a certificate of the cluster's CA. The certificates come from files, or
//! are derived from a shared secret.

use crate::rpc::secret_mismatch::SecretMismatch;
use nightjar_transport::cluster_secret::{NodeCredentials, is_derived};
use nightjar_transport::{TlsProblem, certificates, private_key, problem};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The ALPN identifier of HTTP/2.
const HTTP2_ALPN: &[u8] = b"h2";

/// The PEM files of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The authority that signs the certificates of the nodes, and no others.
    pub ca: PathBuf,
    /// This node's certificate chain, for both server and client use. It must be valid for the host that other nodes
    /// dial.
    pub certificate: PathBuf,
    /// The key of the certificate.
    pub key: PathBuf,
    /// The DNS name that lists the nodes. A discovered node is dialled by its IP address, which is unknown when
    /// certificates are issued, so its certificate may have this name instead.
    pub discovery_name: Option<String>,
}

/// The security of the connections between nodes.
#[derive(Clone, Debug)]
pub enum Security {
    /// No security: anyone who can reach the port is trusted. For private networks.
    Plain,
    /// Mutual TLS.
    Tls(Tls),
}

/// The credentials for mutual TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    /// Verifies certificates against the node's secrets. `None` if the credentials come from certificate files.
    pub(crate) secret_verifier: Option<Arc<dyn ClientCertVerifier>>,
}

/// Accepts a certificate from the cluster's CA for the host that was dialled. If that host is an IP address, the
/// certificate may be for the discovery DNS name instead.
#[derive(Debug)]
struct PeerServerVerifier {
    verifier: Arc<WebPkiServerVerifier>,
    discovery_name: Option<ServerName<'static>>,
}

impl ServerCertVerifier for PeerServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify = |name| self.verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now);
        verify(server_name).or_else(|error| match (server_name, &self.discovery_name) {
            _ if is_derived(end_entity) => {
                Err(CertificateError::Other(OtherError(Arc::new(SecretMismatch::PeerUsesSecret))).into())
            }
            (ServerName::IpAddress(_), Some(name)) => verify(name),
            _ => Err(error),
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl Tls {
    /// Loads the TLS credentials from PEM files.
    ///
    /// # Errors
    /// Returns the problem with the first file that cannot be used.
    pub fn read(files: &TlsFiles) -> Result<Self, TlsProblem> {
        let chain = certificates("certificate", &files.certificate)?;
        let key = private_key("key", &files.key)?;
        let trust =
            CaVerifiers::new(certificates("ca", &files.ca)?).map_err(|error| problem("ca", &files.ca, error))?;
        // A discovery name that is not a valid server name matches no certificate.
        let discovery_name = files.discovery_name.clone().and_then(|name| ServerName::try_from(name).ok());
        let verifier = Arc::new(PeerServerVerifier { verifier: trust.server_verifier, discovery_name });
        Self::new(verifier, trust.client_verifier, chain, key).map_err(|error| problem("key", &files.key, error))
    }

    /// Derives the credentials from a whitespace-separated list of shared secrets. The node authenticates with the
    /// first, and accepts peers with any of them.
    ///
    /// # Errors
    /// If there is no secret, or one is too short or plainly not random.
    pub fn from_secret(secrets: &str) -> Result<Self, TlsProblem> {
        NodeCredentials::derive(secrets)
            .and_then(Self::from_derived_credentials)
            .map_err(|text| TlsProblem { key: "secret", text })
    }

    /// Like [`Self::from_secret`], but reads the secrets from a file.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::from_secret`], and if the file cannot be read.
    pub fn from_secret_file(path: &Path) -> Result<Self, TlsProblem> {
        NodeCredentials::read(path)
            .and_then(Self::from_derived_credentials)
            .map_err(|text| TlsProblem { key: "secret_file", text })
    }

    fn from_derived_credentials(credentials: NodeCredentials) -> Result<Self, String> {
        let CaVerifiers { server_verifier: servers, client_verifier: clients } =
            CaVerifiers::new(credentials.authorities)?;
        let tls = Self::new(servers, Arc::clone(&clients), vec![credentials.certificate], credentials.key);
        Ok(Self { secret_verifier: Some(clients), ..tls.map_err(|error| error.to_string())? })
    }

    fn new(
        servers: Arc<dyn ServerCertVerifier>,
        clients: Arc<dyn ClientCertVerifier>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, rustls::Error> {
        let provider = nightjar_crypto::tls_provider();
        let versions = &[&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)?
            .dangerous()
            .with_custom_certificate_verifier(servers)
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        client.alpn_protocols = vec![HTTP2_ALPN.to_vec()];
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain, key)?;
        server.alpn_protocols = vec![HTTP2_ALPN.to_vec()];
        Ok(Self { client: Arc::new(client), server: Arc::new(server), secret_verifier: None })
    }

    pub(crate) fn uses_secret(&self) -> bool {
        self.secret_verifier.is_some()
    }

    /// Whether `certificate` is derived from one of this node's secrets.
    pub(crate) fn has_secret_of(&self, certificate: &CertificateDer<'_>) -> bool {
        // Any time will do, because certificates that are derived from a secret are always valid.
        let time = UnixTime::since_unix_epoch(Duration::ZERO);
        self.secret_verifier.as_ref().is_some_and(|secrets| secrets.verify_client_cert(certificate, &[], time).is_ok())
    }
}

/// The standard verifiers of rustls for a set of CAs.
struct CaVerifiers {
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl CaVerifiers {
    fn new(authorities: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        authorities.into_iter().try_for_each(|root| roots.add(root)).map_err(|error| error.to_string())?;
        let roots = Arc::new(roots);
        let provider = nightjar_crypto::tls_provider();
        let servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
        Ok(Self {
            server_verifier: servers.map_err(|error| error.to_string())?,
            client_verifier: clients.map_err(|error| error.to_string())?,
        })
    }
}
