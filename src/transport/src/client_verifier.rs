//! Verifies the certificates of clients.
//!
//! rustls does most of the verification. Certificates that it rejects only because of their format, such as X.509
//! version 1, are verified by `chain`. This module checks version 1 revocation lists (CRLs), which rustls cannot parse.

use super::certificate;
use super::chain::{self, CertificatePurpose, ChainVerifier, SignedDer};
use super::tls::{Authorities, CertificateId, TlsSettings};
use super::tls_files::{TlsProblem, certificates, problem, read_file};
use nightjar_base::Wall;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use std::cell::Cell;
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

thread_local! {
    /// The name in the last rejected certificate. rustls discards that certificate, and its errors cannot carry a name.
    static REFUSED_CERTIFICATE_NAME: Cell<Option<String>> = const { Cell::new(None) };
}

/// The name in the certificate that this thread has just rejected. Must be called before the next `await`, because the
/// name is kept in a thread-local variable.
pub(super) fn take_refused_name() -> Option<String> {
    REFUSED_CERTIFICATE_NAME.take()
}

/// Verifies the client certificates of one listener.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// The rustls verifier, which has the version 2 CRLs. `None` if only individual certificates are trusted, and no
    /// CA.
    rustls_verifier: Option<Arc<dyn ClientCertVerifier>>,
    is_certificate_required: bool,
    root_hint_subjects: Vec<DistinguishedName>,
    trusted: Vec<CertificateDer<'static>>,
    /// The CAs among the trusted certificates.
    roots: Arc<RootCertStore>,
    /// The certificates that any CRL revokes.
    pub(super) revoked: HashSet<CertificateId>,
    /// The earliest `nextUpdate` time of the CRLs.
    pub(super) crl_expiry: Option<Wall>,
    /// The issuer of a CRL that no known CA has signed.
    pub(super) unknown_crl_issuer: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    /// Creates the verifier, or returns `None` without `client_ca`. CRLs may also be signed by `intermediates`.
    pub(super) fn new(
        settings: &TlsSettings,
        intermediates: &[CertificateDer<'static>],
    ) -> Result<Option<Arc<Self>>, TlsProblem> {
        let Some(ca_path) = &settings.client_ca else { return Ok(None) };
        let mut trusted = certificates("client_ca", ca_path)?;
        let provider = nightjar_crypto::tls_provider();
        let algorithms = provider.signature_verification_algorithms;
        let read = |path| RevocationLists::read(path, &[&trusted[..], intermediates].concat(), &algorithms);
        let RevocationLists { revoked, expiry: crl_expiry, unknown_issuer: unknown_crl_issuer, lists_for_rustls } =
            settings.crl.as_deref().map(read).transpose()?.unwrap_or_default();
        remove_revoked_authorities(&mut trusted, &revoked, &algorithms);
        let roots = Arc::new(chain::ca_root_store(&trusted).map_err(|error| problem("client_ca", ca_path, error))?);
        let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider);
        if !lists_for_rustls.is_empty() {
            // rustls checks only the leaf, because revoked CAs are removed from the chain beforehand. An unknown status
            // is allowed, because not every CA has a CRL.
            builder = builder
                .with_crls(lists_for_rustls)
                .only_check_end_entity_revocation()
                .allow_unknown_revocation_status();
        }
        let rustls_verifier = builder.build().map_err(|error| problem("client_ca", ca_path, error));
        let rustls_verifier = if roots.is_empty() { None } else { Some(rustls_verifier?) };
        let (is_certificate_required, root_hint_subjects) = (settings.client_required, roots.subjects());
        let verifier = Self {
            rustls_verifier,
            is_certificate_required,
            root_hint_subjects,
            trusted,
            roots,
            revoked,
            crl_expiry,
            unknown_crl_issuer,
            algorithms,
        };
        Ok(Some(Arc::new(verifier)))
    }

    /// The CAs that the listener trusts to verify clients.
    pub(super) fn trusted_authorities(&self) -> Authorities {
        self.trusted.iter().map(certificate::authority_id).collect()
    }

    /// The certificates in `others` that form the valid chain for `leaf`. Clients may also send unneeded or expired
    /// ones.
    pub(super) fn verified_intermediates(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Vec<CertificateDer<'static>>, rustls::Error> {
        if others.is_empty() {
            return Ok(Vec::new());
        }
        let others = self.without_revoked(others);
        let verify_with_webpki = || {
            let (leaf, usage) = (webpki::EndEntityCert::try_from(leaf).ok()?, webpki::KeyUsage::client_auth());
            let path = leaf.verify_for_usage(self.algorithms.all, &self.roots.roots, &others, now, usage, None, None);
            Some(path.ok()?.intermediate_certificates().map(|certificate| certificate.der().into_owned()).collect())
        };
        verify_with_webpki().map_or_else(|| Ok(self.fallback_verifier(now).verified_intermediates(leaf, &others)?), Ok)
    }

    fn fallback_verifier(&self, now: UnixTime) -> ChainVerifier<'_> {
        ChainVerifier { trusted: &self.trusted, purpose: CertificatePurpose::Client, now, algorithms: self.algorithms }
    }

    fn without_revoked<'c>(&self, all: &[CertificateDer<'c>]) -> Vec<CertificateDer<'c>> {
        all.iter().filter(|certificate| !is_revoked(certificate, &self.revoked)).cloned().collect()
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let others = self.without_revoked(sent);
        let verified = match &self.rustls_verifier {
            Some(rustls_verifier) => rustls_verifier.verify_client_cert(leaf, &others, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        match verified {
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_) | CertificateError::UnknownIssuer)) => {
                let why = |error| if others.len() < sent.len() { CertificateError::Revoked } else { error };
                self.fallback_verifier(now).verify(leaf, &others).map_err(why)?;
            }
            verified => {
                verified?;
            }
        }
        if certificate::id_and_expiry(leaf).is_none_or(|(id, _)| self.revoked.contains(&id)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }
}

fn is_revoked(der: &CertificateDer<'_>, revoked: &HashSet<CertificateId>) -> bool {
    !revoked.is_empty() && certificate::id_and_expiry(der).is_some_and(|(id, _)| revoked.contains(&id))
}

/// Removes revoked CAs from `trusted`, together with all certificates that they have signed, directly or indirectly.
fn remove_revoked_authorities(
    trusted: &mut Vec<CertificateDer<'static>>,
    revoked: &HashSet<CertificateId>,
    algorithms: &WebPkiSupportedAlgorithms,
) {
    let is_authority = |der: &CertificateDer<'_>| certificate::summarize(der).is_ok_and(|found| found.is_authority);
    let mut removed: Vec<_> = trusted.extract_if(.., |der| is_revoked(der, revoked) && is_authority(der)).collect();
    while !removed.is_empty() {
        let is_issued_by_removed = |der: &mut CertificateDer<'static>| {
            X509Certificate::from_der(der).is_ok_and(|(_, parsed)| {
                let (content, signature) = (parsed.tbs_certificate.as_ref(), &parsed.signature_value.data);
                is_signed_by_any(&SignedDer { der, content, signature }, parsed.issuer().as_raw(), &removed, algorithms)
            })
        };
        removed = trusted.extract_if(.., is_issued_by_removed).collect();
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_certificate_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.root_hint_subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(leaf, others, now)
            .inspect_err(|_| REFUSED_CERTIFICATE_NAME.set(certificate::display_name(leaf)))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        chain::verify_handshake_tls12(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        chain::verify_handshake_tls13(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The revocation lists in a file.
#[derive(Default)]
struct RevocationLists {
    revoked: HashSet<CertificateId>,
    /// The earliest `nextUpdate` time.
    expiry: Option<Wall>,
    /// The issuer of a CRL that no known CA has signed.
    unknown_issuer: Option<String>,
    /// The version 2 CRLs, which rustls can check.
    lists_for_rustls: Vec<CertificateRevocationListDer<'static>>,
}

impl RevocationLists {
    fn read(
        path: &Path,
        trusted: &[CertificateDer<'static>],
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, TlsProblem> {
        let text = read_file("crl", path)?;
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&text).collect();
        let lists = lists.map_err(|error| problem("crl", path, format!("expected a CRL in PEM: {error}")))?;
        if lists.is_empty() {
            return Err(problem("crl", path, "expected a CRL in PEM, found none"));
        }
        let (mut revoked, mut expiry, mut lists_for_rustls) = (HashSet::new(), None::<Wall>, Vec::new());
        let mut unknown_issuer = None;
        for der in lists {
            let (_, list) = CertificateRevocationList::from_der(&der)
                .map_err(|error| problem("crl", path, format!("not a CRL: {error}")))?;
            revoked.extend(certificate::revoked_ids(&list));
            if let Some(next) = list.next_update() {
                let next = Wall(u64::try_from(next.timestamp()).unwrap_or_default() * 1000);
                expiry = Some(expiry.map_or(next, |before| before.min(next)));
            }
            let signed =
                SignedDer { der: &der, content: list.tbs_cert_list.as_ref(), signature: &list.signature_value.data };
            if !is_signed_by_any(&signed, list.issuer().as_raw(), trusted, algorithms) {
                if list.version().is_none() {
                    let text = format!("no certificate in client_ca has signed the CRL issued by {}", list.issuer());
                    return Err(problem("crl", path, text));
                }
                // Accept the CRL: its issuer may be an intermediate CA that clients send, and rustls then verifies its
                // signature.
                unknown_issuer = Some(list.issuer().to_string());
            }
            if list.version().is_some() {
                drop(list);
                lists_for_rustls.push(der);
            }
        }
        Ok(Self { revoked, expiry, unknown_issuer, lists_for_rustls })
    }
}

/// Whether a certificate in `authorities` has the subject `issuer` and has signed `signed`.
fn is_signed_by_any(
    signed: &SignedDer<'_>,
    issuer: &[u8],
    authorities: &[CertificateDer<'static>],
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    authorities.iter().filter_map(|authority| X509Certificate::from_der(authority).ok()).any(|(_, authority)| {
        authority.subject().as_raw() == issuer && signed.is_signed_by(authority.public_key().raw, algorithms)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::Duration;

    /// A CA, two version 1 certificates that it has signed, and its version 1 CRL, which revokes the second
    /// certificate. They were created with the defaults of openssl.
    const REVOCATION_FIXTURE_PEM: &str = include_str!("chain/revocation.pem");

    fn settings(folder: &Path, crl: Option<&str>, authority: &CertificateDer<'_>) -> TlsSettings {
        use base64::Engine as _;
        let encoded = base64::engine::general_purpose::STANDARD.encode(authority);
        let client_ca = folder.join("ca.crt");
        std::fs::write(&client_ca, format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n"))
            .unwrap();
        let crl = crl.map(|text| {
            std::fs::write(folder.join("crl"), text).unwrap();
            folder.join("crl")
        });
        TlsSettings { client_ca: Some(client_ca), crl, ..TlsSettings::default() }
    }

    #[test]
    fn version_1_certificates_and_crls_are_supported() {
        let all: Vec<_> =
            CertificateDer::pem_slice_iter(REVOCATION_FIXTURE_PEM.as_bytes()).map(Result::unwrap).collect();
        let [authority, valid, revoked] = &all[..] else { panic!("three certificates") };
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_893_456_000));
        let folder = tempfile::tempdir().unwrap();
        for (crl, expected) in [(None, Ok(())), (Some(REVOCATION_FIXTURE_PEM), Err(CertificateError::Revoked.into()))] {
            let verifier = ClientVerifier::new(&settings(folder.path(), crl, authority), &[]).unwrap().unwrap();
            assert!(verifier.verify_client_cert(valid, &[], now).is_ok());
            assert_eq!(verifier.verify_client_cert(revoked, &[], now).map(drop), expected);
        }
        let other = settings(folder.path(), Some(REVOCATION_FIXTURE_PEM), valid);
        let error = ClientVerifier::new(&other, &[]).unwrap_err().to_string();
        assert!(error.contains("no certificate in client_ca has signed the CRL issued by CN=Test CA"), "{error}");
        let damaged = REVOCATION_FIXTURE_PEM.replace("BEGIN X509 CRL", "BEGIN CRL");
        assert!(ClientVerifier::new(&settings(folder.path(), Some(&damaged), authority), &[]).is_err());
    }
}
