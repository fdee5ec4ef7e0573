//! Derives the certificates of cluster nodes from a shared secret.
//!
//! Nodes of different releases must derive the same certificate authority (CA), so the following is a wire format:
//!
//! | Item | Value |
//! | --- | --- |
//! | CA key | The Ed25519 key whose seed is 32 bytes of HKDF-SHA256 (RFC 5869) output |
//! | HKDF input | The secret's ASCII characters, without decoding hex or Base64 |
//! | HKDF salt | `nightjar cluster secret` |
//! | HKDF info | `ed25519 ca key v1` |
//! | CA name | One common name, as a `UTF8String`: `Nightjar cluster secret v1` |
//! | Node certificate | Signed directly by the CA, for server and client authentication and the DNS name [`NODE_NAME`] |
//!
//! Each node generates its own key, which stays in memory. Any holder of the secret can sign a new certificate at any
//! time, so neither an expiry date nor a host name would restrict it. Certificates are therefore valid from 1970 to
//! 9999, whatever a node's clock says, and they all have the same name.

use nightjar_platform::access;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, PublicKeyData, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::collections::BTreeSet;
use std::path::Path;
use zeroize::Zeroizing;

/// The DNS name in every derived certificate. Names under `.invalid` never resolve (RFC 6761).
pub const NODE_NAME: &str = "node.nightjar.invalid";
const CA_NAME: &str = "Nightjar cluster secret v1";
const HKDF_SALT: &[u8] = b"nightjar cluster secret";
const HKDF_INFO: &[u8] = b"ed25519 ca key v1";

const MIN_SECRET_LENGTH: usize = 32;
const MAX_SECRET_LENGTH: usize = 1024;
/// The maximum number of secrets. A rotation needs two, and each further secret can add a signature check to a
/// handshake.
const MAX_CLUSTER_SECRETS: usize = 8;
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The minimum number of different characters in a secret. This check and that of `MIN_REJECTED_PATTERN_LENGTH`
/// together refuse fewer than one in 100 million results of `openssl rand -hex 32`.
const MIN_DISTINCT_CHARACTERS: usize = 8;
/// A secret is refused if a substring of this length occurs twice, or is an ascending or descending run of characters.
const MIN_REJECTED_PATTERN_LENGTH: usize = 10;
const PLACEHOLDER_WORDS: [&str; 5] = ["secret", "change", "example", "password", "nightjar"];
const HOW_TO_GENERATE: &str = "generate a secret with `openssl rand -hex 32`, and use it on every node";

/// The TLS credentials of one node.
#[derive(Debug)]
pub struct NodeCredentials {
    /// The CA certificate of each secret.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The node's certificate, signed by the CA of the first secret.
    pub certificate: CertificateDer<'static>,
    /// The private key of the certificate.
    pub key: PrivateKeyDer<'static>,
}

impl NodeCredentials {
    /// Derives credentials from the secrets in `text`. Whitespace separates secrets, and a word that begins with `#`
    /// starts a comment.
    ///
    /// # Errors
    /// If there is no secret, or one is not acceptable. The message contains no part of `text`.
    pub fn derive(text: &str) -> Result<Self, String> {
        let keys: Vec<CaKey> = parse(text)?.into_iter().map(CaKey::derive).collect();
        Self::issue(&keys).map_err(|error| format!("cannot generate this node's certificate: {error}"))
    }

    /// Like [`Self::derive`], with the text of a file.
    ///
    /// # Errors
    /// If the file cannot be read or its text is not acceptable. The message names the file.
    pub fn read(path: &Path) -> Result<Self, String> {
        let is_missing = matches!(path.try_exists(), Ok(false));
        // The path may be the secret itself, set by mistake. The usual "file not found" error would print it.
        if is_missing && path.to_str().is_some_and(looks_like_secret) {
            return Err("expected the path of a file, found what looks like a secret: use cluster.secret".to_owned());
        }
        let text = access::read_text_limited(path, MAX_FILE_BYTES).map(Zeroizing::new);
        let text = text.map_err(|why| if is_missing { format!("{why}; {HOW_TO_GENERATE}") } else { why });
        text.and_then(|text| Self::derive(&text)).map_err(|why| format!("{}: {why}", path.display()))
    }

    fn issue(keys: &[CaKey]) -> Result<Self, rcgen::Error> {
        let mut ca = certificate_params(CA_NAME, &[])?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let authorities = keys.iter().map(|key| ca.self_signed(key).map(Into::into)).collect::<Result<_, _>>()?;

        let mut node = certificate_params(NODE_NAME, &[NODE_NAME.to_owned()])?;
        node.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        node.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = crate::dev_certificates::generate_key()?;
        let certificate = node.signed_by(&key, &Issuer::from_params(&ca, &keys[0]))?.into();
        Ok(Self { authorities, certificate, key: key.into() })
    }
}

/// Whether a certificate claims to be derived from a secret. This verifies nothing, and serves only to explain errors.
#[must_use]
pub fn is_derived(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, certificate)| {
        certificate.issuer().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name == CA_NAME))
    })
}

fn certificate_params(common_name: &str, dns_names: &[String]) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(dns_names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 12, 31));
    Ok(params)
}

/// The key of the CA that belongs to one secret.
struct CaKey(Ed25519KeyPair);

impl CaKey {
    fn derive(secret: &str) -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        let extracted = Salt::new(HKDF_SHA256, HKDF_SALT).extract(secret.as_bytes());
        let expanded = extracted.expand(&[HKDF_INFO], HKDF_SHA256).and_then(|output| output.fill(&mut *seed));
        expanded.expect("the seed is as long as a SHA-256 digest");
        Self(Ed25519KeyPair::from_seed_unchecked(&*seed).expect("any 32 bytes are an Ed25519 seed"))
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.0.sign(message).as_ref().to_vec())
    }
}

/// The secrets in `text`; at least one.
fn parse(text: &str) -> Result<Vec<&str>, String> {
    let mut secrets = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        for secret in line.split_whitespace().take_while(|word| !word.starts_with('#')) {
            if let Some(secret_rejection_reason) = secret_rejection_reason(secret) {
                return Err(format!("the secret in line {number} {secret_rejection_reason}; {HOW_TO_GENERATE}"));
            }
            secrets.push(secret);
            if secrets.len() > MAX_CLUSTER_SECRETS {
                return Err(format!("expected at most {MAX_CLUSTER_SECRETS} secrets: remove those that no node uses"));
            }
        }
    }
    if secrets.is_empty() {
        return Err(format!("expected a secret, found only blank lines or comments; {HOW_TO_GENERATE}"));
    }
    Ok(secrets)
}

/// Why a secret is not acceptable. Anyone who reaches the cluster port receives a certificate, and can test guesses
/// against it offline. No check can prove that a text is random, so this only catches common mistakes.
fn secret_rejection_reason(secret: &str) -> Option<String> {
    let bytes = secret.as_bytes();
    if !bytes.iter().all(u8::is_ascii_graphic) {
        return Some("contains an invisible or non-ASCII character".to_owned());
    }
    if !(MIN_SECRET_LENGTH..=MAX_SECRET_LENGTH).contains(&bytes.len()) {
        return Some(format!(
            "has {} characters, expected {MIN_SECRET_LENGTH} to {MAX_SECRET_LENGTH} without spaces",
            bytes.len()
        ));
    }
    let contains = |word: &str| bytes.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()));
    let is_sequence = |part: &[u8]| part.is_sorted_by(|a, b| a + 1 == *b) || part.is_sorted_by(|a, b| *a == b + 1);
    let mut seen = BTreeSet::new();
    let reason = if bytes.iter().collect::<BTreeSet<_>>().len() < MIN_DISTINCT_CHARACTERS {
        "it has too few different characters"
    } else if bytes.windows(MIN_REJECTED_PATTERN_LENGTH).any(|part| is_sequence(part) || !seen.insert(part)) {
        "it contains a sequence or a repetition"
    } else if PLACEHOLDER_WORDS.into_iter().any(contains) {
        "it looks like a placeholder"
    } else {
        return None;
    };
    Some(format!("is not random: {reason}"))
}

/// Whether `text` is a secret in hex or padded Base64, rather than a path.
fn looks_like_secret(text: &str) -> bool {
    secret_rejection_reason(text).is_none()
        && (text.ends_with('=') || text.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}
