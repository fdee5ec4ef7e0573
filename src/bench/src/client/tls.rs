//! The certificate of a broker under test, and clients that trust it.

use crate::fault::Fault;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

const SERVER_NAME: &str = "localhost";
/// The size of one client's TLS session cache. rustls reserves eight tickets per server, and needs room for several
/// servers.
const TICKET_CACHE_SIZE: usize = 32;

/// A self-signed ECDSA P-256 certificate, generated for one run.
pub(crate) struct Certificate {
    pub(crate) pem: String,
    pub(crate) private_key_pem: String,
    client_config: ClientConfig,
}

impl Certificate {
    pub(crate) fn new() -> Result<Self, Fault> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
        let params = rcgen::CertificateParams::new([SERVER_NAME.to_owned()]);
        let certificate = params.and_then(|params| params.self_signed(&key)).map_err(io::Error::other)?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let builder = ClientConfig::builder_with_provider(nightjar_crypto::tls_provider());
        let mut client_config =
            builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        client_config.resumption = Resumption::disabled();
        Ok(Self { pem: certificate.pem(), private_key_pem: key.serialize_pem(), client_config })
    }
}

/// Creates the TLS state of each client connection.
pub(super) struct Connector {
    config_without_resumption: Arc<ClientConfig>,
    /// With session resumption, each client has its own ticket cache, so that other clients cannot consume its tickets.
    pub(super) resumption_configs: Option<HashMap<u32, Arc<ClientConfig>>>,
}

impl Connector {
    pub(super) fn new(certificate: &Certificate) -> Self {
        Self { config_without_resumption: Arc::new(certificate.client_config.clone()), resumption_configs: None }
    }

    pub(super) fn connect(&mut self, client: u32) -> Result<ClientConnection, Fault> {
        let config = match &mut self.resumption_configs {
            None => &self.config_without_resumption,
            Some(configs) => configs.entry(client).or_insert_with(|| {
                let mut config = ClientConfig::clone(&self.config_without_resumption);
                config.resumption = Resumption::in_memory_sessions(TICKET_CACHE_SIZE);
                Arc::new(config)
            }),
        };
        let mut tls =
            ClientConnection::new(Arc::clone(config), ServerName::try_from(SERVER_NAME).expect("a host name"))?;
        // The loads limit their own output, so rustls needs no buffer limit.
        tls.set_buffer_limit(None);
        Ok(tls)
    }
}
