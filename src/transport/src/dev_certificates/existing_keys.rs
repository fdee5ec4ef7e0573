//! Issues certificates for keys that the authority has not generated: from a signing request, or as a renewal.

use super::{Authority, DAY_MILLIS, certificate_params, random_serial, read_pem, to_date};
use crate::certificate::alternative_name_text;
use nightjar_base::Wall;
use rcgen::{CustomExtension, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, SubjectPublicKeyInfo};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER;
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509CertificationRequest, X509Name};

const EXPECTED_KEY: &str = "expected a key for RSA (2048 bits or more), ECDSA (P-256 or P-384) or Ed25519";

/// What a certificate from a signing request is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// An MQTT client. The request's alternative names are ignored, because one of them could become its user name.
    Client,
    /// A server.
    Server,
}

/// Copies a name, with the string type of each attribute.
fn copy_name(name: &X509Name<'_>) -> Result<DistinguishedName, String> {
    let unsupported =
        || format!("cannot copy the subject {name}: expected each attribute, such as OU or DC, only once and in UTF-8");
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let text = attribute.as_str().map_err(|_| unsupported())?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => text.try_into().map(DnValue::PrintableString).ok(),
            Tag::Ia5String => text.try_into().map(DnValue::Ia5String).ok(),
            Tag::Utf8String => Some(DnValue::Utf8String(text.to_owned())),
            _ => None,
        };
        let kind = attribute.attr_type().iter().map(|arcs| DnType::from_oid(&arcs.collect::<Vec<_>>()));
        let (kind, value) = kind.filter(|kind| copy.get(kind).is_none()).zip(value).ok_or_else(unsupported)?;
        copy.push(kind, value);
    }
    Ok(copy)
}

fn copy_key(der: &[u8]) -> Result<SubjectPublicKeyInfo, String> {
    SubjectPublicKeyInfo::from_der(der).map_err(|_| EXPECTED_KEY.to_owned())
}

impl Authority {
    /// Signs a request in PEM, and returns the common name and the certificate. The request supplies only the key and
    /// the names, so it cannot ask to become a CA. `names` replace its alternative names.
    ///
    /// # Errors
    /// If the request is invalid, or has no common name.
    pub fn sign_request(&self, request: &str, purpose: Purpose, names: &[String]) -> Result<(String, String), String> {
        // Java's keytool writes an older label.
        let pem = request.replace("NEW CERTIFICATE REQUEST", "CERTIFICATE REQUEST");
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| "expected a certificate signing request in PEM, as `openssl req -new` writes it")?;
        let (_, request) = X509CertificationRequest::from_der(&der).map_err(|error| error.to_string())?;
        request
            .verify_signature()
            .map_err(|error| format!("cannot verify the request's signature ({error}): {EXPECTED_KEY}"))?;
        let info = &request.certification_request_info;
        let name = info.subject.iter_common_name().next().and_then(|name| name.as_str().ok());
        let name = name.ok_or("expected a common name (CN) in the request's subject")?;
        let mut names = names.to_vec();
        if purpose == Purpose::Server && names.is_empty() {
            for extension in request.requested_extensions().into_iter().flatten() {
                if let ParsedExtension::SubjectAlternativeName(list) = extension {
                    names.extend(list.general_names.iter().filter_map(alternative_name_text));
                }
            }
            // Most clients ignore the common name.
            names.extend(names.is_empty().then(|| name.to_owned()));
        }
        let mut params = certificate_params(name, &names, self.now).map_err(|error| error.to_string())?;
        params.distinguished_name = copy_name(&info.subject)?;
        let usage = match purpose {
            Purpose::Client => ExtendedKeyUsagePurpose::ClientAuth,
            Purpose::Server => ExtendedKeyUsagePurpose::ServerAuth,
        };
        self.complete(&mut params, &[usage]);
        let certificate = params.signed_by(&copy_key(info.subject_pki.raw)?, &self.issuer);
        Ok((name.to_owned(), certificate.map_err(|error| error.to_string())?.pem()))
    }

    /// Issues a certificate again with the same key, subject and extensions, and by default the same lifetime. It may be
    /// the authority's own. All arguments and the result are PEM.
    ///
    /// # Errors
    /// If this authority has not issued the certificate, or `list` revokes it.
    pub fn renew(&self, certificate: &str, list: Option<&str>) -> Result<String, String> {
        let der = read_pem(certificate)?;
        let (_, old) = parse_x509_certificate(&der).map_err(|error| error.to_string())?;
        if !self.has_issued(certificate) {
            return Err("expected a certificate that this CA has issued".to_owned());
        }
        if self.revoked_serials(list)?.contains(old.raw_serial()) {
            return Err("the certificate is revoked: issue one with a new key instead".to_owned());
        }
        let mut params = certificate_params("", &[], self.now).map_err(|error| error.to_string())?;
        let is_own = old.subject() == old.issuer();
        params.distinguished_name = copy_name(old.subject())?;
        params.serial_number = Some(random_serial());
        params.use_authority_key_identifier_extension = !is_own;
        for extension in old.extensions().iter().filter(|one| one.oid != OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER) {
            let oid: Vec<_> = extension.oid.iter().ok_or("the certificate has an unsupported extension")?.collect();
            let mut copy = CustomExtension::from_oid_content(&oid, extension.value.to_vec());
            copy.set_criticality(extension.critical);
            params.custom_extensions.push(copy);
        }
        let lifetime = old.validity().not_after.to_datetime() - old.validity().not_before.to_datetime();
        // The start is backdated by more than a very short lifetime.
        let same = params.not_before.saturating_add(lifetime).max(to_date(Wall(self.now.0.saturating_add(DAY_MILLIS))));
        params.not_after = self.chosen_end.unwrap_or(same);
        let renewed = params.signed_by(&copy_key(old.public_key().raw)?, &self.issuer);
        Ok(renewed.map_err(|error| error.to_string())?.pem())
    }
}
