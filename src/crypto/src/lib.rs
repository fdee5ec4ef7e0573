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
    #[cfg_attr(
        not(feature = "post-quantum"),
        expect(deprecated, reason = "the only replacement is aws-lc-rs, whose build time the feature makes optional")
    )]
    let defaults = library::default_provider();
    // A client begins the key exchange with the first group. rustls by itself would put the much slower P-384 first.
    let kx_groups = vec![
        #[cfg(feature = "post-quantum")]
        library::kx_group::X25519MLKEM768,
        library::kx_group::X25519,
        library::kx_group::SECP256R1,
        library::kx_group::SECP384R1,
    ];
    Arc::new(CryptoProvider { kx_groups, ..defaults })
}

/// Creates the encrypter for TLS session resumption tickets.
///
/// # Errors
/// If the operating system provides no random numbers.
pub fn tls_ticketer() -> Result<Arc<dyn ProducesTickets>, rustls::Error> {
    library::Ticketer::new()
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    #[test]
    fn the_first_classical_key_exchange_is_x25519() {
        let groups: Vec<_> = super::tls_provider().kx_groups.iter().map(|group| group.name()).collect();
        assert!(groups.ends_with(&[NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1]), "{groups:?}");
    }
}
