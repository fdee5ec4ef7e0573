//! Selects a listener's certificate by the requested host name and by the key types that the client supports.

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, SignatureScheme, SupportedCipherSuite};
use std::cmp::Reverse;
use std::sync::Arc;

/// The certificates of a listener, in order of preference.
#[derive(Debug)]
pub(super) struct CertificateResolver {
    pub(super) certificates: Vec<ServerCertificate>,
    /// The cipher suites that the server supports.
    pub(super) cipher_suites: Vec<SupportedCipherSuite>,
}

#[derive(Debug)]
pub(super) struct ServerCertificate {
    /// The subject alternative names, in lower case.
    pub(super) names: Vec<String>,
    pub(super) certified: Arc<CertifiedKey>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (default, others) = self.certificates.split_first()?;
        if others.is_empty() {
            return Some(Arc::clone(&default.certified));
        }
        let host = hello.server_name().map(str::to_ascii_lowercase);
        let rank = |certificate: &&ServerCertificate| {
            let matches_host = host.as_deref().is_some_and(|host| certificate.is_valid_for_host(host));
            // If the client sends no known host name, prefer a certificate that covers the names of the first
            // certificate.
            let has_expected_names = matches_host || default.names.iter().all(|name| certificate.names.contains(name));
            // rustls does not expose the negotiated version here, but it prefers TLS 1.3.
            let (tls13, tls12) = self.usable_tls_versions(&certificate.certified, &hello);
            Reverse((matches_host, tls13 || tls12, has_expected_names, tls13, tls12))
        };
        // `min_by_key` with a reversed rank returns the first of equally good certificates. `max_by_key` would return
        // the last.
        self.certificates.iter().min_by_key(rank).map(|certificate| Arc::clone(&certificate.certified))
    }
}

impl CertificateResolver {
    /// Returns two flags: whether a handshake with this key can succeed in TLS 1.3, and whether it can in TLS 1.2.
    fn usable_tls_versions(&self, certified: &CertifiedKey, hello: &ClientHello<'_>) -> (bool, bool) {
        let has_suite = |is_tls13: bool| {
            self.cipher_suites.iter().any(|suite| {
                suite.tls13().is_some() == is_tls13
                    && suite.usable_for_signature_algorithm(certified.key.algorithm())
                    && hello.cipher_suites().contains(&suite.suite())
            })
        };
        let can_sign = |is_allowed: &dyn Fn(&SignatureScheme) -> bool| {
            let schemes: Vec<_> = hello.signature_schemes().iter().copied().filter(is_allowed).collect();
            certified.key.choose_scheme(&schemes).is_some()
        };
        // TLS 1.3 does not sign handshakes with PKCS #1 v1.5 (RFC 8446 section 4.4.3).
        let in_tls13 = |scheme: &SignatureScheme| {
            use SignatureScheme::{RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512};
            !matches!(scheme, RSA_PKCS1_SHA256 | RSA_PKCS1_SHA384 | RSA_PKCS1_SHA512)
        };
        // In TLS 1.2 the supported groups also restrict the certificate's curve (RFC 8422 section 5.1).
        let has_curve = |curve| hello.named_groups().is_none_or(|groups| groups.contains(&curve));
        let in_tls12 = |scheme: &SignatureScheme| match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => has_curve(NamedGroup::secp256r1),
            SignatureScheme::ECDSA_NISTP384_SHA384 => has_curve(NamedGroup::secp384r1),
            SignatureScheme::ECDSA_NISTP521_SHA512 => has_curve(NamedGroup::secp521r1),
            _ => true,
        };
        (has_suite(true) && can_sign(&in_tls13), has_suite(false) && can_sign(&in_tls12))
    }
}

impl ServerCertificate {
    /// Whether the certificate is valid for `host`. A wildcard matches one label (RFC 6125 section 6.4.3).
    fn is_valid_for_host(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| name == host || parent.is_some() && name.strip_prefix("*.") == parent)
    }
}
