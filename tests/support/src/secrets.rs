//! Credentials for tests: lines of a password file, tokens, certificates, and the client's side of SCRAM.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use ring::{digest, hmac, pbkdf2};
use std::num::NonZeroU32;

/// The iteration count of SCRAM's password hash, which is low to keep tests fast.
const SCRAM_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// A password file line with the fast SHA-512 hash of older mosquitto versions.
pub fn password_line(user: &str, password: &str) -> String {
    let digest = digest::digest(&digest::SHA512, &[password.as_bytes(), b"salt"].concat());
    format!("{user}:$6${}${}\n", STANDARD.encode("salt"), STANDARD.encode(digest))
}

/// A password file line with SCRAM keys.
pub fn scram_line(user: &str, password: &str) -> String {
    let salted_password = salted_password(password, b"salty");
    let stored = digest::digest(&digest::SHA256, &hmac_sha256(&salted_password, b"Client Key"));
    let server = STANDARD.encode(hmac_sha256(&salted_password, b"Server Key"));
    let (salt, stored) = (STANDARD.encode("salty"), STANDARD.encode(stored));
    format!("{user}:$scram-sha-256$i={SCRAM_ITERATIONS}${salt}${stored}${server}\n")
}

fn salted_password(password: &str, salt: &[u8]) -> [u8; 32] {
    let mut salted_password = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, SCRAM_ITERATIONS, salt, password.as_bytes(), &mut salted_password);
    salted_password
}

fn hmac_sha256(key: &[u8], message: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message).as_ref().to_vec()
}

/// The first message of a SCRAM client.
pub fn scram_first(user: &str) -> String {
    format!("n,,n={user},r=clientnonce")
}

/// The last message of a SCRAM client, and the server's answer that proves it knows the user.
pub fn scram_last(user: &str, password: &str, challenge: &str) -> (String, String) {
    let part =
        |name: &str| challenge.split(',').find_map(|part| part.strip_prefix(name)).expect("part of the challenge");
    let (nonce, salt) = (part("r="), STANDARD.decode(part("s=")).expect("salt in base64"));
    let iterations: NonZeroU32 = part("i=").parse().expect("a number of iterations");
    let mut salted_password = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password.as_bytes(), &mut salted_password);
    let without_proof = format!("c=biws,r={nonce}");
    let transcript = format!("n={user},r=clientnonce,{challenge},{without_proof}");
    let client_key = hmac_sha256(&salted_password, b"Client Key");
    let stored = digest::digest(&digest::SHA256, &client_key);
    let signature = hmac_sha256(stored.as_ref(), transcript.as_bytes());
    let proof: Vec<u8> = client_key.iter().zip(signature).map(|(one, other)| one ^ other).collect();
    let answer = hmac_sha256(&hmac_sha256(&salted_password, b"Server Key"), transcript.as_bytes());
    (format!("{without_proof},p={}", STANDARD.encode(proof)), format!("v={}", STANDARD.encode(answer)))
}

/// A token with these claims (JSON), signed with HS256.
pub fn token(secret: &str, claims: &str) -> String {
    let signed =
        format!("{}.{}", URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256","typ":"JWT"}"#), URL_SAFE_NO_PAD.encode(claims));
    let signature = hmac_sha256(secret.as_bytes(), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// The time `later` seconds from now, in seconds since 1970.
pub fn in_seconds(later: i64) -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock after 1970");
    i64::try_from(now.as_secs()).expect("a time of this age") + later
}

/// A certificate authority for tests.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM.
pub struct SignedCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
    serial: SerialNumber,
}

impl Authority {
    /// Creates a CA with a new key.
    #[expect(clippy::new_without_default, reason = "each one has another key")]
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "test authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap(),
        )
    }

    /// The CA certificate in PEM.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// The authority's own certificate and key, which is what `openssl req -x509` creates for a server.
    pub fn self_signed(&self) -> SignedCertificate {
        SignedCertificate { certificate: self.0.pem(), key: self.0.key().serialize_pem(), serial: 0.into() }
    }

    /// Issues a certificate with this common name, which is also valid for `localhost`.
    pub fn sign(&self, name: &str, serial: u64) -> SignedCertificate {
        self.sign_for(name, serial, 1 << 31)
    }

    /// Issues a certificate that expires after `seconds`.
    pub fn sign_for(&self, name: &str, serial: u64, seconds: i64) -> SignedCertificate {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        let until = u64::try_from(in_seconds(seconds)).expect("a time after 1970");
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(until);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        SignedCertificate { certificate: certificate.pem(), key: key.serialize_pem(), serial: serial.into() }
    }

    /// A certificate revocation list with these certificates, in PEM.
    pub fn revocations(&self, revoked: &[&SignedCertificate]) -> String {
        self.revocations_until(2090, revoked)
    }

    /// Like [`Self::revocations`], but the list expires at the start of `year`.
    pub fn revocations_until(&self, year: i32, revoked: &[&SignedCertificate]) -> String {
        let (then, until) = (rcgen::date_time_ymd(2020, 1, 1), rcgen::date_time_ymd(year, 1, 1));
        let revoke = |signed: &&SignedCertificate| RevokedCertParams {
            serial_number: signed.serial.clone(),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: then,
            next_update: until,
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(revoke).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).unwrap().pem().unwrap()
    }
}
