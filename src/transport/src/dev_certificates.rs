//! Issues certificates: an authority, and certificates for servers, clients and nodes.

mod existing_keys;

pub use existing_keys::Purpose;

use nightjar_base::Wall;
use nightjar_platform::entropy;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, RevokedCertParams,
    SerialNumber,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use std::collections::BTreeSet;
use time::{Duration, OffsetDateTime};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The default validity period of an issued certificate, in days. Some systems reject server certificates that are valid for
/// longer.
const CERTIFICATE_VALID_DAYS: u64 = 825;
/// The validity period of a CA certificate, in days. A CA must outlive the certificates that it issues later.
const AUTHORITY_VALID_DAYS: u64 = 20 * 365;
const DAY_MILLIS: u64 = 86_400_000;

/// Generates a P-256 key. rcgen's default is P-384, which is slower, and which many small devices do not support.
pub(crate) fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// The date `days` after `now`, minus one day to tolerate clock differences.
fn date_after_days(now: Wall, days: u64) -> OffsetDateTime {
    let days_since_epoch = (now.0 / DAY_MILLIS).saturating_sub(1) + days;
    OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::days(days_since_epoch.cast_signed()))
}

fn to_date(time: Wall) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::seconds((time.0 / 1000).cast_signed()))
}

fn read_pem(pem: &str) -> Result<CertificateDer<'static>, &'static str> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| "expected a PEM certificate")
}

fn random_serial() -> SerialNumber {
    let mut serial = [0; 16];
    entropy::fill(&mut serial);
    // Make the serial number positive, with a fixed length.
    serial[0] = serial[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&serial)
}

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    now: Wall,
    /// When the authority's own certificate expires.
    own_end: OffsetDateTime,
    /// When the issued certificates expire, if the operator has chosen their lifetime.
    chosen_end: Option<OffsetDateTime>,
}

/// A certificate and its key, both as PEM.
pub struct Signed {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl Authority {
    /// Creates an authority.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn new(name: &str, now: Wall) -> Result<Self, Error> {
        let (params, key) = (authority_params(name, now)?, generate_key()?);
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { own_end: params.not_after, issuer: Issuer::new(params, key), certificate, now, chosen_end: None })
    }

    /// Loads any authority from the PEM of its certificate and its PKCS #8 key.
    ///
    /// # Errors
    /// Returns the reason why the authority cannot issue certificates.
    pub fn from_pem(certificate: String, key: &str, now: Wall) -> Result<Self, String> {
        let expected = "expected an unencrypted PKCS #8 key: convert it with `openssl pkcs8 -topk8 -nocrypt`";
        let key = KeyPair::from_pem(key).map_err(|_| expected)?;
        let der = read_pem(&certificate)?;
        if crate::certificate::public_key(&der)? != key.subject_public_key_info() {
            return Err("the key does not belong to the certificate".to_owned());
        }
        let own_end = to_date(crate::certificate::summarize(&der)?.valid_until);
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|error| error.to_string())?;
        Ok(Self { issuer, certificate, now, own_end, chosen_end: None })
    }

    /// Sets the lifetime of the certificates that the authority issues. `None` is the default.
    #[must_use]
    pub fn with_lifetime(self, days: Option<u16>) -> Self {
        Self { chosen_end: days.map(|days| to_date(self.now).saturating_add(Duration::days(days.into()))), ..self }
    }

    /// Whether the authority's own certificate has expired.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.own_end <= to_date(self.now)
    }

    /// Whether the authority has signed this certificate, which is PEM.
    #[must_use]
    pub fn has_issued(&self, certificate: &str) -> bool {
        let (Ok(own), Ok(other)) = (read_pem(&self.certificate), read_pem(certificate)) else { return false };
        matches!((parse_x509_certificate(&own), parse_x509_certificate(&other)),
            (Ok((_, own)), Ok((_, other))) if other.verify_signature(Some(own.public_key())).is_ok())
    }

    fn revoked_serials(&self, list: Option<&str>) -> Result<BTreeSet<Vec<u8>>, String> {
        let Some(list) = list else { return Ok(BTreeSet::new()) };
        let own = read_pem(&self.certificate)?;
        let (_, own) = parse_x509_certificate(&own).map_err(|error| error.to_string())?;
        let invalid = "the existing revocation list is not a valid PEM file of this CA: restore it, or delete it if the CA is new";
        let list = CertificateRevocationListDer::from_pem_slice(list.as_bytes()).map_err(|_| invalid)?;
        let (_, list) = parse_x509_crl(&list).map_err(|_| invalid)?;
        list.verify_signature(own.public_key()).map_err(|_| invalid)?;
        Ok(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()).collect())
    }

    /// Returns a revocation list with the entries of `list`, with `certificate`, and with those of `others` that have
    /// the same key. All arguments and the result are PEM.
    ///
    /// # Errors
    /// If an input cannot be parsed, or this authority has not issued the certificate.
    pub fn revoke(&self, list: Option<&str>, certificate: &str, others: &str) -> Result<String, String> {
        let revoked = read_pem(certificate)?;
        let (_, revoked) = parse_x509_certificate(&revoked).map_err(|error| error.to_string())?;
        if revoked.is_ca() || !self.has_issued(certificate) {
            return Err("expected a certificate that this CA has issued".to_owned());
        }
        let mut serials = self.revoked_serials(list)?;
        serials.insert(revoked.raw_serial().to_vec());
        for other in CertificateDer::pem_slice_iter(others.as_bytes()) {
            let other = other.map_err(|error| format!("the list of renewed certificates is damaged: {error}"))?;
            let (_, other) = parse_x509_certificate(&other).map_err(|error| error.to_string())?;
            serials.extend((other.public_key() == revoked.public_key()).then(|| other.raw_serial().to_vec()));
        }
        self.sign_revocation_list(serials.iter().map(|serial| SerialNumber::from_slice(serial)))
            .map_err(|error| error.to_string())
    }

    /// The authority's own certificate as PEM.
    #[must_use]
    pub fn certificate(&self) -> String {
        self.certificate.clone()
    }

    /// The authority's private key as PEM.
    #[must_use]
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Creates a certificate for a server with these host names.
    ///
    /// # Errors
    /// When a name is invalid or no key can be generated.
    pub fn server(&self, names: &[String]) -> Result<Signed, Error> {
        let name = names.first().map_or("localhost", String::as_str);
        self.sign(certificate_params(name, names, self.now)?, &[ExtendedKeyUsagePurpose::ServerAuth])
    }

    /// Creates a certificate for the client `name`.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn client(&self, name: &str, names: &[String]) -> Result<Signed, Error> {
        self.sign(certificate_params(name, names, self.now)?, &[ExtendedKeyUsagePurpose::ClientAuth])
    }

    /// Creates a certificate for a cluster node with these host names, valid for both server and client.
    ///
    /// # Errors
    /// When a name is invalid or no key can be generated.
    pub fn node(&self, name: &str, names: &[String]) -> Result<Signed, Error> {
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(certificate_params(name, names, self.now)?, &both)
    }

    /// Adds what every new certificate has besides its names.
    fn complete(&self, params: &mut CertificateParams, usages: &[ExtendedKeyUsagePurpose]) {
        params.not_after = self.chosen_end.unwrap_or(params.not_after);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        params.serial_number = Some(random_serial());
    }

    fn sign(&self, mut params: CertificateParams, usages: &[ExtendedKeyUsagePurpose]) -> Result<Signed, Error> {
        self.complete(&mut params, usages);
        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Signed { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    fn sign_revocation_list(&self, serials: impl Iterator<Item = SerialNumber>) -> Result<String, Error> {
        let (today, later) = (date_after_days(self.now, 0), date_after_days(self.now, CERTIFICATE_VALID_DAYS));
        let revoke = |serial_number| RevokedCertParams {
            serial_number,
            revocation_time: today,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: today,
            next_update: later,
            crl_number: SerialNumber::from(self.now.0),
            issuing_distribution_point: None,
            revoked_certs: serials.map(revoke).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer)?.pem()
    }
}

fn authority_params(name: &str, now: Wall) -> Result<CertificateParams, Error> {
    let mut params = certificate_params(name, &[], now)?;
    params.not_after = date_after_days(now, AUTHORITY_VALID_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn certificate_params(name: &str, names: &[String], now: Wall) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_after_days(now, 0), date_after_days(now, CERTIFICATE_VALID_DAYS));
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_account_for_leap_years() {
        for (days, (year, month, day)) in [
            (0, (1970, 1, 1)),
            (59, (1970, 3, 1)),
            (789, (1972, 2, 29)),
            (11_016, (2000, 2, 29)),
            (20_782, (2026, 11, 25)),
            (47_540, (2100, 2, 28)),
            (47_541, (2100, 3, 1)),
        ] {
            assert_eq!(date_after_days(Wall(DAY_MILLIS + 1), days), rcgen::date_time_ymd(year, month, day), "{days}");
        }
        assert_eq!(date_after_days(Wall(u64::MAX), CERTIFICATE_VALID_DAYS).year(), 9999);
    }
}
