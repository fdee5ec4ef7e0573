//! The subject of a verified client certificate, as text.

use nightjar_base::hex;
use x509_parser::asn1_rs::{Tag, ToDer as _};
use x509_parser::prelude::{AttributeTypeAndValue, FromDer as _, X509Certificate};

/// The attribute types of RFC 4514 section 3, and two that are common in device certificates.
const ATTRIBUTE_SHORT_NAMES: [(&str, &str); 11] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// The names in a verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateNames {
    /// The subject in RFC 4514 form, such as `CN=pump,O=Example`. The PROXY protocol does not provide it.
    pub subject: Option<String>,
    /// The first common name of the subject.
    pub common_name: Option<String>,
}

impl CertificateNames {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let subject = certificate.subject();
        let mut components: Vec<String> =
            subject.iter().map(|rdn| rdn.iter().map(format_attribute).collect::<Vec<_>>().join("+")).collect();
        components.reverse();
        let common_name =
            subject.iter_common_name().next().and_then(decode_attribute_value).filter(|name| !name.is_empty());
        Some(Self { subject: Some(components.join(",")), common_name })
    }
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let name = ATTRIBUTE_SHORT_NAMES.iter().find(|(known, _)| *known == oid).map(|(_, name)| *name);
    match (name, decode_attribute_value(attribute)) {
        (Some(name), Some(value)) => format!("{name}={}", escape_attribute_value(&value)),
        _ => format!("{}=#{}", name.unwrap_or(&oid), hex(&attribute.attr_value().to_der_vec().unwrap_or_default())),
    }
}

/// Decodes a value, including the string types of older CAs.
fn decode_attribute_value(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    match value.tag() {
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => String::from_utf16be(value.data).ok(),
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Escapes a value so that it cannot be read as further attributes (RFC 4514 section 2.4).
fn escape_attribute_value(value: &str) -> String {
    let escape = |(index, character): (usize, char)| match character {
        '"' | '+' | ',' | ';' | '<' | '>' | '\\' => format!("\\{character}"),
        ' ' | '#' if index == 0 => format!("\\{character}"),
        ' ' if index + 1 == value.len() => "\\ ".to_owned(),
        _ if character.is_ascii_control() => format!("\\{:02X}", u32::from(character)),
        _ => character.to_string(),
    };
    value.char_indices().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    #[test]
    fn subjects_are_reversed_and_escaped() {
        let mut subject = DistinguishedName::new();
        subject.push(DnType::CustomDnType(vec![1, 2, 3]), "x");
        subject.push(DnType::LocalityName, DnValue::BmpString("Köln".try_into().unwrap()));
        subject.push(DnType::OrganizationName, "#1\n ");
        subject.push(DnType::CommonName, "pump,OU=a+b");
        let mut params = CertificateParams::default();
        params.distinguished_name = subject;
        let names = CertificateNames::parse(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap();
        assert_eq!(names.subject.unwrap(), r"CN=pump\,OU=a\+b,O=\#1\0A\ ,L=Köln,1.2.3=#0c0178");
        assert_eq!(names.common_name.unwrap(), "pump,OU=a+b");
    }
}
