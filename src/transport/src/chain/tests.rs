//! The certificates were created with openssl, and `CERTIFICATE_NAMES` lists them in file order. Except for `self` and
//! `ca`, each has the key of `v1` or of an intermediate CA.

use super::*;
use rustls_pki_types::pem::PemObject as _;
use std::time::Duration;

const CERTIFICATE_NAMES: [&str; 13] =
    ["ca", "v1", "plain", "named", "client", "critical", "mid", "below", "midv1", "belowv1", "self", "sha1", "other"];
/// 2030-01-01, in seconds since 1970.
const NOW_UNIX_SECONDS: u64 = 1_893_456_000;
const YEAR_SECONDS: u64 = 365 * 86_400;

fn certificate(name: &str) -> CertificateDer<'static> {
    let all = CertificateDer::pem_slice_iter(include_bytes!("certificates.pem"));
    let at = CERTIFICATE_NAMES.iter().position(|known| *known == name).expect("a known name");
    all.map(|certificate| certificate.expect("PEM")).nth(at).expect("all are there")
}

fn verify_at(
    leaf: &CertificateDer<'static>,
    others: &[&str],
    trusted: &[&str],
    purpose: CertificatePurpose,
    now: u64,
) -> Result<(), CertificateError> {
    let trusted: Vec<_> = trusted.iter().map(|name| certificate(name)).collect();
    let others: Vec<_> = others.iter().map(|name| certificate(name)).collect();
    let algorithms = nightjar_crypto::tls_provider().signature_verification_algorithms;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    ChainVerifier { trusted: &trusted, purpose, now, algorithms }.verify(leaf, &others)
}

fn verify(leaf: &str, others: &[&str], trusted: &[&str]) -> Result<(), CertificateError> {
    verify_at(&certificate(leaf), others, trusted, CertificatePurpose::Server, NOW_UNIX_SECONDS)
}

#[test]
fn a_version_1_certificate_is_verified_by_its_ca() {
    assert_eq!(verify("v1", &[], &["ca"]), Ok(()));
    assert_eq!(verify("plain", &[], &["ca"]), Ok(()));
    assert_eq!(verify("v1", &[], &[]), Err(CertificateError::UnknownIssuer));
    assert_eq!(verify("v1", &[], &["other"]), Err(CertificateError::BadSignature), "another CA with the same name");
    assert_eq!(
        verify("v1", &["ca"], &[]),
        Err(CertificateError::UnknownIssuer),
        "a CA that the peer sends is not trusted"
    );
}

#[test]
fn an_intermediate_must_be_a_ca() {
    assert_eq!(verify("below", &["mid"], &["ca"]), Ok(()));
    assert_eq!(verify("below", &[], &["ca"]), Err(CertificateError::UnknownIssuer));
    assert_eq!(verify("belowv1", &["midv1"], &["ca"]), Err(CertificateError::BadSignature), "a version 1 intermediate");
    assert_eq!(verify("belowv1", &[], &["midv1"]), Ok(()), "unless it is trusted itself");
    assert_eq!(verify("belowv1", &["v1"], &["ca"]), Err(CertificateError::UnknownIssuer));
    assert_eq!(verify("mid", &[], &["ca"]), Err(CertificateError::InvalidPurpose), "a CA is not a server");
}

#[test]
fn a_directly_trusted_certificate_needs_no_ca() {
    assert_eq!(verify("self", &[], &["self"]), Ok(()));
    assert_eq!(verify("self", &[], &["ca"]), Err(CertificateError::InvalidPurpose));
}

#[test]
fn validity_purpose_and_critical_extensions_are_checked() {
    let at = |leaf: &str, trusted: &str, now| {
        verify_at(&certificate(leaf), &[], &[trusted], CertificatePurpose::Server, now)
    };
    assert_eq!(at("v1", "ca", 0), Err(CertificateError::NotValidYet));
    assert_eq!(at("v1", "ca", NOW_UNIX_SECONDS + 200 * YEAR_SECONDS), Err(CertificateError::Expired));
    assert_eq!(at("self", "self", NOW_UNIX_SECONDS + 200 * YEAR_SECONDS), Err(CertificateError::Expired));
    assert_eq!(verify("client", &[], &["ca"]), Err(CertificateError::InvalidPurpose));
    assert_eq!(verify_at(&certificate("client"), &[], &["ca"], CertificatePurpose::Client, NOW_UNIX_SECONDS), Ok(()));
    assert_eq!(verify("critical", &[], &["ca"]), Err(CertificateError::UnhandledCriticalExtension));
}

#[test]
fn signatures_are_checked_and_weak_ones_refused() {
    assert_eq!(verify("sha1", &[], &["ca"]), Err(CertificateError::BadSignature));
    let good = certificate("v1");
    for at in [good.len() / 2, good.len() - 1] {
        let mut bytes = good.to_vec();
        bytes[at] ^= 1;
        let changed =
            verify_at(&CertificateDer::from(bytes), &[], &["ca"], CertificatePurpose::Server, NOW_UNIX_SECONDS);
        assert!(changed.is_err(), "a changed bit at {at}");
    }
    let (cut, longer) = (CertificateDer::from(good[..good.len() - 1].to_vec()), [&good[..], &[0]].concat());
    assert_eq!(
        verify_at(&cut, &[], &["ca"], CertificatePurpose::Server, NOW_UNIX_SECONDS),
        Err(CertificateError::BadEncoding)
    );
    let longer = CertificateDer::from(longer);
    assert_eq!(
        verify_at(&longer, &[], &["ca"], CertificatePurpose::Server, NOW_UNIX_SECONDS),
        Err(CertificateError::BadEncoding)
    );
}

#[test]
fn a_single_certificate_is_completed_with_its_intermediates() {
    let completed = |own: &[&str]| {
        let mut chain: Vec<_> = own.iter().map(|name| certificate(name)).collect();
        crate::certificate::complete_chain(&mut chain, &["ca", "other", "mid"].map(certificate));
        chain
    };
    assert_eq!(completed(&["below"]), ["below", "mid"].map(certificate));
    assert_eq!(completed(&["plain"]), ["plain"].map(certificate));
    // An explicit chain is not changed.
    assert_eq!(completed(&["below", "other"]), ["below", "other"].map(certificate));
}
