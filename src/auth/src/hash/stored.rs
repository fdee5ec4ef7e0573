//! Every hash format that a password can be verified against, including those that Nightjar never writes.

use super::{Hash, MAX_HASH_ITERATIONS, UNKNOWN_FORMAT_ERROR, decode_base64};
use base64::engine::general_purpose::{GeneralPurpose, STANDARD, STANDARD_NO_PAD};
use ring::pbkdf2;
use std::num::NonZeroU32;

/// A password hash: a [`Hash`], bcrypt (`$2a$`, `$2b$`, `$2y$`), or mosquitto-go-auth's `PBKDF2$…` and
/// `$pbkdf2-sha512$…`.
#[derive(Clone)]
pub struct StoredHash(HashFormat);

#[derive(Clone)]
enum HashFormat {
    Native(Hash),
    Bcrypt(String),
    /// The password is correct if it matches with any of the `salts`.
    Pbkdf2 {
        algorithm: pbkdf2::Algorithm,
        iterations: NonZeroU32,
        salts: Vec<Vec<u8>>,
        hash: Vec<u8>,
    },
}

impl std::fmt::Debug for StoredHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoredHash(***)")
    }
}

impl From<Hash> for StoredHash {
    fn from(hash: Hash) -> Self {
        Self(HashFormat::Native(hash))
    }
}

impl StoredHash {
    /// Parses a hash.
    ///
    /// # Errors
    /// Returns a message that does not contain the hash.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text.splitn(6, '$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2y", ..] => {
                let parts: bcrypt::HashParts = text.parse().map_err(|_| "expected a bcrypt hash of 60 characters")?;
                // Limit the cost, because verifying a hash of cost 16 already occupies a thread for seconds.
                if !(4..=16).contains(&parts.get_cost()) {
                    return Err("expected a bcrypt cost of 4 to 16");
                }
                Ok(Self(HashFormat::Bcrypt(text.to_owned())))
            }
            ["PBKDF2", digest, iterations, salt, hash] => {
                let algorithm = match digest {
                    "sha512" => pbkdf2::PBKDF2_HMAC_SHA512,
                    "sha256" => pbkdf2::PBKDF2_HMAC_SHA256,
                    _ => return Err("expected sha512 or sha256 after PBKDF2$"),
                };
                Self::go_auth(algorithm, iterations, &STANDARD, salt, hash)
            }
            ["", "pbkdf2-sha512", parameters, salt, hash] => {
                let iterations = parameters.split(',').find_map(|parameter| parameter.strip_prefix("i="));
                Self::go_auth(pbkdf2::PBKDF2_HMAC_SHA512, iterations.unwrap_or_default(), &STANDARD_NO_PAD, salt, hash)
            }
            _ => Hash::parse(text).map(Self::from).map_err(|error| match error {
                UNKNOWN_FORMAT_ERROR => {
                    "expected a hash that begins with $argon2id$v=19$, $7$, $6$, $2a$, $2b$, $2y$, PBKDF2$ or $scram-sha-256$"
                }
                other => other,
            }),
        }
    }

    fn go_auth(
        algorithm: pbkdf2::Algorithm,
        iterations: &str,
        base64: &GeneralPurpose,
        salt: &str,
        hash: &str,
    ) -> Result<Self, &'static str> {
        // Try the salt as base64 and as plain text: its encoding is a go-auth setting, which the hash does not record.
        let salts = decode_base64(base64, salt).into_iter().chain([salt.into()]).collect();
        Self::pbkdf2(algorithm, iterations.parse().unwrap_or(0), salts, decode_base64(base64, hash)?)
    }

    /// A PBKDF2 hash from its parts.
    pub(crate) fn pbkdf2(
        algorithm: pbkdf2::Algorithm,
        iterations: u32,
        salts: Vec<Vec<u8>>,
        hash: Vec<u8>,
    ) -> Result<Self, &'static str> {
        let iterations = NonZeroU32::new(iterations).filter(|count| count.get() <= MAX_HASH_ITERATIONS);
        let iterations = iterations.ok_or("expected 1 to 10,000,000 iterations")?;
        if !(16..=256).contains(&hash.len()) {
            return Err("expected a hash of 16 to 256 bytes");
        }
        Ok(Self(HashFormat::Pbkdf2 { algorithm, iterations, salts, hash }))
    }

    /// Whether `password` matches this hash. The time that the check takes depends on the hash's cost parameters.
    #[must_use]
    pub fn verify(&self, password: &[u8]) -> bool {
        match &self.0 {
            HashFormat::Native(hash) => hash.verify(password),
            HashFormat::Bcrypt(text) => bcrypt::verify(password, text).unwrap_or(false),
            HashFormat::Pbkdf2 { algorithm, iterations, salts, hash } => {
                salts.iter().any(|salt| pbkdf2::verify(*algorithm, *iterations, salt, password, hash).is_ok())
            }
        }
    }

    /// The hash, if it holds SCRAM keys.
    pub(crate) fn as_scram(&self) -> Option<&Hash> {
        match &self.0 {
            HashFormat::Native(hash @ Hash::Scram(_)) => Some(hash),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BCRYPT_TEST_HASH: &str = "$2b$06$abcdefghijklmnopqrstuuxLa0AkDDSrQ9VwNnETzOsObiucpMYgC";
    /// PBKDF2 test hashes computed with Python's hashlib. One has a base64 salt, and the other a UTF-8 salt.
    const PBKDF2_TEST_HASHES: [&str; 2] = [
        "PBKDF2$sha512$100$c2FsdA==$YFYvFQMCJFMlv7DspQaLVvSMduPUKhGY2ZjRz7/ixt4=",
        "PBKDF2$sha256$100$salt$oTSX846k2MZdrrIy1rijbcWZvuHMyUAl",
    ];

    #[test]
    fn hashes_of_other_brokers_are_verified() {
        for text in [
            BCRYPT_TEST_HASH,
            &BCRYPT_TEST_HASH.replace("$2b", "$2a"),
            &BCRYPT_TEST_HASH.replace("$2b", "$2y"),
            PBKDF2_TEST_HASHES[0],
            PBKDF2_TEST_HASHES[1],
            "$pbkdf2-sha512$i=100,l=32$c2FsdA$YFYvFQMCJFMlv7DspQaLVvSMduPUKhGY2ZjRz7/ixt4",
        ] {
            let hash = StoredHash::parse(text).expect(text);
            assert!(hash.verify(b"secret") && !hash.verify(b"Secret"), "{text}");
        }
    }

    #[test]
    fn truncated_and_too_expensive_hashes_are_refused() {
        let expensive =
            [BCRYPT_TEST_HASH.replace("$06$", "$31$"), PBKDF2_TEST_HASHES[0].replace("$100$", "$999999999$")];
        for text in [&BCRYPT_TEST_HASH[..59], "PBKDF2$sha512$100$salt$", &expensive[0], &expensive[1]] {
            assert!(StoredHash::parse(text).is_err(), "{text}");
        }
    }
}
