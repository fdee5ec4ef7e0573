//! Selects the cryptography library for TLS: `ring`, which builds quickly, or `aws-lc-rs` with the `post-quantum`
//! feature. All other TLS code is the same for both.

#[cfg(feature = "post-quantum")]
use rustls::crypto::aws_lc_rs as library;
#[cfg(not(feature = "post-quantum"))]
use rustls::crypto::ring as library;

use rustls::crypto::CryptoProvider;
use rustls::server::ProducesTickets;
use std::sync::Arc;

/// Ciphers, key exchange and signatures for TLS.
#[must_use]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(library::default_provider())
}

/// Creates the encrypter for TLS session resumption tickets.
///
/// # Errors
/// If the operating system provides no random numbers.
pub fn tls_ticketer() -> Result<Arc<dyn ProducesTickets>, rustls::Error> {
    library::Ticketer::new()
}
