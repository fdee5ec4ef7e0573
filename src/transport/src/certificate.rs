//! Reads the contents of certificates.

use super::tls::{CertificateId, CertificateUser};
use nightjar_base::Wall;
use rustls_pki_types::CertificateDer;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, GeneralName, X509Certificate};
use x509_parser::signature_algorithm::SignatureAlgorithm;

/// The contents of a certificate, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// Alternative names: hosts, addresses and others.
    pub names: Vec<String>,
    /// The start of the validity period.
    pub valid_from: Wall,
    /// The end of the validity period.
    pub valid_until: Wall,
    /// Whether this is a CA certificate.
    pub is_authority: bool,
}

/// Summarizes a certificate.
///
/// # Errors
/// When the certificate cannot be parsed.
pub fn summarize(der: &CertificateDer<'_>) -> Result<CertificateSummary, String> {
    let certificate = parse(der)?;
    Ok(CertificateSummary {
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        names: subject_alternative_names(&certificate),
        valid_from: wall_from_unix_seconds(certificate.validity().not_before.timestamp()),
        valid_until: wall_from_unix_seconds(certificate.validity().not_after.timestamp()),
        is_authority: certificate.is_ca(),
    })
}

fn parse<'d>(der: &'d CertificateDer<'_>) -> Result<X509Certificate<'d>, String> {
    X509Certificate::from_der(der)
        .map(|(_, certificate)| certificate)
        .map_err(|error| format!("not a certificate: {error}"))
}

/// Whether the certificate names itself as its issuer. The signature is not checked.
pub(super) fn is_self_issued(der: &CertificateDer<'_>) -> bool {
    parse(der).is_ok_and(|certificate| certificate.issuer() == certificate.subject())
}

fn wall_from_unix_seconds(seconds: i64) -> Wall {
    Wall(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

/// The start of a certificate's validity period.
pub(super) fn valid_from(der: &CertificateDer<'_>) -> Option<Wall> {
    Some(wall_from_unix_seconds(parse(der).ok()?.validity().not_before.timestamp()))
}

/// The expiry and the host names of a server certificate.
pub(super) fn expiry_and_hosts(der: &CertificateDer<'_>) -> Result<(Wall, Vec<String>), String> {
    let certificate = parse(der)?;
    let until = wall_from_unix_seconds(certificate.validity().not_after.timestamp());
    Ok((until, subject_alternative_names(&certificate).into_iter().map(|name| name.to_ascii_lowercase()).collect()))
}

/// Completes a chain that has only a leaf certificate with intermediates from `authorities`, as OpenSSL does. A peer
/// that knows only the root needs them.
pub(super) fn complete_chain(chain: &mut Vec<CertificateDer<'static>>, authorities: &[CertificateDer<'static>]) {
    let [leaf] = &chain[..] else { return };
    let Ok(mut wanted) = parse(leaf).map(|leaf| leaf.issuer().as_raw().to_vec()) else { return };
    let mut unused: Vec<_> = authorities.iter().filter_map(|der| Some((der, parse(der).ok()?))).collect();
    unused.retain(|(_, authority)| authority.subject() != authority.issuer());
    // If a CA certificate was renewed, prefer the one that expires last.
    unused.sort_by_key(|(_, authority)| std::cmp::Reverse(authority.validity().not_after));
    while let Some(at) = unused.iter().position(|(_, authority)| authority.subject().as_raw() == wanted) {
        let (der, authority) = unused.remove(at);
        chain.push(der.clone());
        wanted = authority.issuer().as_raw().to_vec();
    }
}

/// The names in a server certificate that the host name is checked against.
pub(super) struct ServerNames {
    /// Whether the certificate has subject alternative names, in which case the common name is ignored.
    pub(super) has_alternative_names: bool,
    /// The subject's common name.
    pub(super) common: Option<String>,
    /// The alternative names.
    alternative_names: Vec<String>,
}

/// The names in a server certificate.
pub(super) fn server_names(der: &CertificateDer<'_>) -> Result<ServerNames, String> {
    let certificate = parse(der)?;
    let has_alternative_names = !matches!(certificate.subject_alternative_name(), Ok(None));
    let common = certificate.subject().iter_common_name().last().and_then(|name| name.as_str().ok().map(str::to_owned));
    Ok(ServerNames { has_alternative_names, common, alternative_names: subject_alternative_names(&certificate) })
}

impl ServerNames {
    /// Finds a wildcard that would cover `name` but is invalid, because only one label follows it (RFC 6125 section
    /// 7.2).
    pub(super) fn overly_broad_wildcard(&self, name: &str) -> Option<&str> {
        let (_, parent) = name.split_once('.')?;
        let covers = |wildcard: &&String| {
            !parent.contains('.') && wildcard.strip_prefix("*.").is_some_and(|tail| tail.eq_ignore_ascii_case(parent))
        };
        self.alternative_names.iter().find(covers).map(String::as_str)
    }
}

/// Whether a common name matches the server `name`. A wildcard matches one label (RFC 6125 section 6.4.3).
pub(super) fn common_name_matches(common: &str, name: &str) -> bool {
    let (common, name) = (common.to_ascii_lowercase(), name.to_ascii_lowercase());
    let is_below = |tail: &str| {
        let rest = name.split_once('.').map(|(_, rest)| rest);
        rest == Some(tail) && tail.contains('.') && name.parse::<std::net::IpAddr>().is_err()
    };
    common == name || common.strip_prefix("*.").is_some_and(is_below)
}

/// The SHA-256 of a certificate.
pub(super) fn fingerprint(der: &CertificateDer<'_>) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, der);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The hash for the channel binding `tls-server-end-point`, which depends on the signature algorithm [RFC 5929, 4.1].
pub(super) fn end_point_hash(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    use x509_parser::oid_registry as oid;
    let certificate = parse(der).ok()?;
    let name = match SignatureAlgorithm::try_from(&certificate.signature_algorithm) {
        Ok(SignatureAlgorithm::RSASSA_PSS(parameters)) => parameters.hash_algorithm_oid().to_owned(),
        _ => certificate.signature_algorithm.algorithm.to_owned(),
    };
    let algorithm = if [oid::OID_PKCS1_SHA384WITHRSA, oid::OID_SIG_ECDSA_WITH_SHA384, oid::OID_NIST_HASH_SHA384]
        .contains(&name)
    {
        &ring::digest::SHA384
    } else if [oid::OID_PKCS1_SHA512WITHRSA, oid::OID_SIG_ECDSA_WITH_SHA512, oid::OID_NIST_HASH_SHA512].contains(&name)
    {
        &ring::digest::SHA512
    } else {
        &ring::digest::SHA256
    };
    Some(ring::digest::digest(algorithm, der).as_ref().to_vec())
}

/// The certificate's subject alternative names, as text.
fn subject_alternative_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    extension.value.general_names.iter().filter_map(alternative_name_text).collect()
}

pub(super) fn alternative_name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) | GeneralName::RFC822Name(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        GeneralName::IPAddress([a, b, c, d]) => Some(std::net::Ipv4Addr::new(*a, *b, *c, *d).to_string()),
        GeneralName::IPAddress(bytes) => {
            <[u8; 16]>::try_from(*bytes).ok().map(|bytes| std::net::Ipv6Addr::from(bytes).to_string())
        }
        _ => None,
    }
}

/// The user name in a client certificate.
pub(super) fn user_name(der: &CertificateDer<'_>, which: CertificateUser) -> Option<String> {
    let certificate = parse(der).ok()?;
    match which {
        CertificateUser::None => None,
        CertificateUser::CommonName => {
            let name = certificate.subject().iter_common_name().next()?;
            name.as_str().ok().map(str::to_owned).filter(|name| !name.is_empty())
        }
        CertificateUser::AlternativeName => {
            subject_alternative_names(&certificate).into_iter().find(|name| !name.is_empty())
        }
    }
}

/// The name of a client certificate for log messages. The certificate may be unverified.
pub(super) fn display_name(der: &CertificateDer<'_>) -> Option<String> {
    /// The maximum length of a common name (RFC 5280 appendix A.1).
    const MAX_COMMON_NAME_CHARS: usize = 64;
    let name = user_name(der, CertificateUser::CommonName).or_else(|| user_name(der, CertificateUser::AlternativeName));
    name.map(|name| name.chars().take(MAX_COMMON_NAME_CHARS).collect())
}

/// The certificate's issuer and serial number, which identify it in a revocation list, and its expiry time.
pub(super) fn id_and_expiry(der: &CertificateDer<'_>) -> Option<(CertificateId, Wall)> {
    let certificate = parse(der).ok()?;
    let (issuer, serial) = (certificate.issuer().as_raw().to_vec(), certificate.raw_serial().to_vec());
    Some((CertificateId { issuer, serial }, wall_from_unix_seconds(certificate.validity().not_after.timestamp())))
}

/// The IDs of the certificates that a revocation list (CRL) revokes.
pub(super) fn revoked_ids(list: &CertificateRevocationList<'_>) -> Vec<CertificateId> {
    let issuer = list.issuer().as_raw().to_vec();
    let convert = |entry: &x509_parser::revocation_list::RevokedCertificate<'_>| CertificateId {
        issuer: issuer.clone(),
        serial: entry.raw_serial().to_vec(),
    };
    list.iter_revoked_certificates().map(convert).collect()
}

/// The parts of a CA's certificate that decide whom it vouches for. A renewal keeps them.
pub(super) fn authority_id(der: &CertificateDer<'_>) -> Vec<u8> {
    let Ok(certificate) = parse(der) else { return der.to_vec() };
    let constraints = certificate.extensions().iter().find(|one| one.oid == OID_X509_EXT_NAME_CONSTRAINTS);
    [certificate.subject().as_raw(), certificate.public_key().raw, constraints.map_or(&[], |one| one.value)].concat()
}

/// The public key in a certificate, with its algorithm.
pub(super) fn public_key(der: &CertificateDer<'_>) -> Result<Vec<u8>, String> {
    parse(der).map(|certificate| certificate.public_key().raw.to_vec())
}
