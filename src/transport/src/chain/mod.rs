//! Verifies certificates that rustls rejects only because of their format: X.509 version 1 certificates, which `openssl
//! x509` creates without an extension file, and leaf certificates that are themselves in the trust store.
//!
//! It implements the parts of RFC 5280 section 6 that such certificates need. It rejects anything that it cannot check,
//! such as name constraints.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore};
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer as _, X509Version};
use x509_parser::time::ASN1Time;

/// The maximum number of intermediate CAs in a chain.
const MAX_INTERMEDIATE_CAS: usize = 6;
/// The maximum number of signature checks per certificate. This bounds the cost of many issuers with the same name.
const MAX_SIGNATURE_CHECKS: usize = 32;

/// The purpose for which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    /// Server authentication.
    Server,
    /// Client authentication.
    Client,
}

/// The parts of a certificate or another signed DER structure.
pub(super) struct SignedDer<'a> {
    pub(super) der: &'a [u8],
    /// The bytes that the signature covers.
    pub(super) content: &'a [u8],
    pub(super) signature: &'a [u8],
}

impl SignedDer<'_> {
    /// Whether the signature is valid for the public key `key`.
    pub(super) fn is_signed_by(&self, key: &[u8], algorithms: &WebPkiSupportedAlgorithms) -> bool {
        // The algorithm identifier follows the content, as a SEQUENCE that is shorter than 128 bytes.
        let header =
            2 + self.der.get(1).map_or(0, |length| if length & 0x80 == 0 { 0 } else { usize::from(length & 0x7f) });
        let rest = self.der.get(header + self.content.len()..).unwrap_or_default();
        let [0x30, length @ 0..=0x7f, rest @ ..] = rest else { return false };
        let Some(algorithm) = rest.get(..usize::from(*length)) else { return false };
        let key = SubjectPublicKeyInfoDer::from(key);
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
        let mut known = algorithms.all.iter().filter(|known| known.signature_alg_id().as_ref() == algorithm);
        known.any(|known| key.verify_signature(*known, self.content, self.signature).is_ok())
    }
}

struct Certificate<'a> {
    der: &'a [u8],
    parsed: X509Certificate<'a>,
}

impl<'a> Certificate<'a> {
    fn parse(der: &'a CertificateDer<'_>) -> Result<Self, CertificateError> {
        match X509Certificate::from_der(der) {
            Ok(([], parsed)) => Ok(Self { der, parsed }),
            _ => Err(CertificateError::BadEncoding),
        }
    }

    fn is_before_version_3(&self) -> bool {
        matches!(self.parsed.version(), X509Version::V1 | X509Version::V2)
    }

    fn check_validity_period(&self, now: UnixTime) -> Result<(), CertificateError> {
        let now = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
        let (validity, now) = (self.parsed.validity(), now.ok_or(CertificateError::Expired)?);
        if now < validity.not_before {
            return Err(CertificateError::NotValidYet);
        }
        if now > validity.not_after { Err(CertificateError::Expired) } else { Ok(()) }
    }

    /// Rejects extensions that would have to be enforced but that this module does not implement.
    fn check_extensions(&self) -> Result<(), CertificateError> {
        let is_known = |extension: &ParsedExtension<'_>| {
            matches!(
                extension,
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
            )
        };
        let mut extensions = self.parsed.extensions().iter();
        let constrains = |extension: &ParsedExtension<'_>| matches!(extension, ParsedExtension::NameConstraints(_));
        let is_unhandled = extensions.any(|extension| {
            let parsed = extension.parsed_extension();
            constrains(parsed) || (extension.critical && !is_known(parsed))
        });
        if is_unhandled { Err(CertificateError::UnhandledCriticalExtension) } else { Ok(()) }
    }

    /// Checks that the extended key usage allows `purpose`.
    fn check_purpose(&self, purpose: CertificatePurpose) -> Result<(), CertificateError> {
        let usage = self.parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let allowed = usage.is_none_or(|usage| {
            let allows_purpose = match purpose {
                CertificatePurpose::Server => usage.value.server_auth,
                CertificatePurpose::Client => usage.value.client_auth,
            };
            usage.value.any || allows_purpose
        });
        if allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
    }

    /// Whether this certificate may act as a CA, with `below` intermediates between it and the leaf. Set `trusted` if
    /// it is in the trust store, where version 1 is allowed.
    fn may_act_as_ca(&self, trusted: bool, below: usize) -> bool {
        if self.is_before_version_3() {
            return trusted;
        }
        let Ok(constraints) = self.parsed.basic_constraints() else { return false };
        let is_authority = constraints.map_or(trusted, |constraints| {
            let max = constraints.value.path_len_constraint;
            constraints.value.ca && max.is_none_or(|max| below <= max as usize)
        });
        let usage = self.parsed.key_usage();
        is_authority && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
    }

    fn has_signed(&self, other: &Self, algorithms: &WebPkiSupportedAlgorithms) -> bool {
        let signed = SignedDer {
            der: other.der,
            content: other.parsed.tbs_certificate.as_ref(),
            signature: &other.parsed.signature_value.data,
        };
        signed.is_signed_by(self.parsed.public_key().raw, algorithms)
    }
}

/// The trusted certificates that may act as CAs. rustls treats every root as a CA, so the others are left out.
pub(super) fn ca_root_store(trusted: &[CertificateDer<'static>]) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        if Certificate::parse(certificate)?.may_act_as_ca(true, 0) {
            roots.add(certificate.clone())?;
        }
    }
    Ok(roots)
}

/// The trusted certificates and the parameters for verifying a chain.
pub(super) struct ChainVerifier<'a> {
    pub(super) trusted: &'a [CertificateDer<'static>],
    pub(super) purpose: CertificatePurpose,
    pub(super) now: UnixTime,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ChainVerifier<'_> {
    /// Verifies `leaf`, which the peer sent together with `others`. The caller must check names and revocation.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        self.verified_intermediates(leaf, others).map(drop)
    }

    /// Like [`Self::verify`], and returns the intermediates between `leaf` and a trusted certificate.
    pub(super) fn verified_intermediates(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let certificate = Certificate::parse(leaf)?;
        certificate.check_validity_period(self.now)?;
        certificate.check_extensions()?;
        certificate.check_purpose(self.purpose)?;
        // A leaf that is itself in the trust store is accepted regardless of its issuer.
        if self.trusted.iter().any(|trusted| trusted == leaf) {
            return Ok(Vec::new());
        }
        if certificate.parsed.is_ca() {
            return Err(CertificateError::InvalidPurpose);
        }
        let trusted: Vec<Certificate<'_>> =
            self.trusted.iter().filter_map(|trusted| Certificate::parse(trusted).ok()).collect();
        let others: Vec<Certificate<'_>> = others.iter().filter_map(|other| Certificate::parse(other).ok()).collect();
        let mut signatures = MAX_SIGNATURE_CHECKS;
        self.find_issuer(&certificate, &trusted, &others, 0, &mut signatures)
    }

    fn find_issuer(
        &self,
        certificate: &Certificate<'_>,
        trusted: &[Certificate<'_>],
        others: &[Certificate<'_>],
        below: usize,
        signatures: &mut usize,
    ) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let mut error = CertificateError::UnknownIssuer;
        let candidates = trusted.iter().map(|issuer| (issuer, true)).chain(others.iter().map(|issuer| (issuer, false)));
        for (issuer, is_trusted) in candidates {
            if issuer.parsed.subject().as_raw() != certificate.parsed.issuer().as_raw() || *signatures == 0 {
                continue;
            }
            *signatures -= 1;
            let checked = issuer.check_validity_period(self.now).and_then(|()| issuer.check_extensions());
            if let Err(why) = checked {
                error = why;
            } else if !issuer.may_act_as_ca(is_trusted, below) || !issuer.has_signed(certificate, &self.algorithms) {
                error = CertificateError::BadSignature;
            } else if is_trusted {
                return Ok(Vec::new());
            } else if below < MAX_INTERMEDIATE_CAS {
                let rest = issuer
                    .check_purpose(self.purpose)
                    .and_then(|()| self.find_issuer(issuer, trusted, others, below + 1, signatures));
                match rest {
                    Ok(above) => return Ok([vec![issuer.der.to_vec().into()], above].concat()),
                    Err(why) => error = why,
                }
            }
        }
        Err(error)
    }
}

/// Verifies the signature of a TLS 1.2 handshake, with a certificate of any X.509 version.
pub(super) fn verify_handshake_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let schemes = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
    verify_handshake_signature(message, certificate, signature, schemes.flat_map(|(_, possible)| possible.iter()))
}

/// Like [`verify_handshake_tls12`] for TLS 1.3, which allows one algorithm per scheme and forbids PKCS #1 (RFC 8446
/// section 4.2.3).
pub(super) fn verify_handshake_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    match rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms) {
        Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) => {
            let parsed = Certificate::parse(certificate)?;
            let key = SubjectPublicKeyInfoDer::from(parsed.parsed.public_key().raw);
            rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
        }
        verified => verified,
    }
}

fn verify_handshake_signature<'a>(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let parsed = Certificate::parse(certificate)?;
    let key = SubjectPublicKeyInfoDer::from(parsed.parsed.public_key().raw);
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature.signature()).is_ok()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    Err(CertificateError::BadSignature.into())
}

#[cfg(test)]
mod tests;
