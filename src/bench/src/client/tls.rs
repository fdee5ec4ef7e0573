//! The certificate of a broker under test, and clients that trust it.

use crate::fault::Fault;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

const NAME: &str = "localhost";
/// Room for the tickets of one client. rustls counts eight for each server, and needs room for several servers.
const TICKETS: usize = 32;

/// Self-signed, with an ECDSA P-256 key, and made for one run.
pub(crate) struct Certificate {
    pub(crate) pem: String,
    pub(crate) key: String,
    trusting: ClientConfig,
}

impl Certificate {
    pub(crate) fn new() -> Result<Self, Fault> {
        let made = rcgen::generate_simple_self_signed([NAME.to_owned()]).map_err(io::Error::other)?;
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone())?;
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let mut trusting =
            builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        trusting.resumption = Resumption::disabled();
        Ok(Self { pem: made.cert.pem(), key: made.signing_key.serialize_pem(), trusting })
    }
}

/// Begins the TLS of each connection.
pub(super) struct Connector {
    forgetful: Arc<ClientConfig>,
    /// If sessions are resumed: for each client its own tickets, so that no other uses them up.
    pub(super) remembering: Option<HashMap<u32, Arc<ClientConfig>>>,
}

impl Connector {
    pub(super) fn new(certificate: &Certificate) -> Self {
        Self { forgetful: Arc::new(certificate.trusting.clone()), remembering: None }
    }

    pub(super) fn connect(&mut self, client: u32) -> Result<ClientConnection, Fault> {
        let config = match &mut self.remembering {
            None => &self.forgetful,
            Some(configs) => configs.entry(client).or_insert_with(|| {
                let mut config = ClientConfig::clone(&self.forgetful);
                config.resumption = Resumption::in_memory_sessions(TICKETS);
                Arc::new(config)
            }),
        };
        let mut tls = ClientConnection::new(Arc::clone(config), ServerName::try_from(NAME).expect("a host name"))?;
        // The loads bound what they send.
        tls.set_buffer_limit(None);
        Ok(tls)
    }
}
