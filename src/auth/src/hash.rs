//! Nightjar's and mosquitto's password hash formats. [`StoredHash`] also reads the formats of other brokers.
//!
//! | prefix | algorithm | written by |
//! | --- | --- | --- |
//! | `$argon2id$v=19$m=…,t=…,p=…$salt$hash` | argon2id | `nightjar passwd`, mosquitto from 2.1 |
//! | `$7$iterations$salt$hash` | PBKDF2-HMAC-SHA512 | mosquitto 2.0, `nightjar passwd` in mosquitto's files |
//! | `$6$salt$hash` | SHA-512 of password and salt | mosquitto before 2.0 |
//! | `$scram-sha-256$i=…$salt$stored$server` | the keys of SCRAM-SHA-256 | `nightjar passwd --scram` |

mod stored;

pub use stored::StoredHash;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use nightjar_platform::entropy;
use ring::{digest, hmac, pbkdf2};
use std::borrow::Cow;
use std::num::NonZeroU32;
use subtle::ConstantTimeEq as _;

/// The argon2id memory cost for new hashes, as OWASP recommends.
const ARGON2_MEMORY_KIB: u32 = 19_456;
/// The argon2id time cost for new hashes, as OWASP recommends.
const ARGON2_PASSES: u32 = 2;
/// The argon2id parallelism for new hashes, as OWASP recommends.
const ARGON2_LANES: u32 = 1;
/// SCRAM-SHA-256 iterations for new keys. RFC 7677 requires at least 4096; the client has to compute them too.
pub(super) const SCRAM_ITERATIONS: NonZeroU32 = NonZeroU32::new(15_000).expect("the count is not zero");
/// PBKDF2 iterations for new hashes in mosquitto's files. mosquitto serves no other client while it checks a password.
const MOSQUITTO_ITERATIONS: NonZeroU32 = NonZeroU32::new(10_000).expect("the count is not zero");
/// The minimum size of argon2's work buffer. The allocator returns allocations above 32 MiB to the system as soon as
/// they are freed (`M_MMAP_THRESHOLD` in mallopt(3)), and the untouched part of the buffer uses no memory.
const MIN_ARGON2_BUFFER_BYTES: usize = 33 << 20;
/// The maximum memory cost of a stored argon2id hash. A higher value is a mistake or an attempt to overload the broker.
const MAX_MEMORY_KIB: u32 = 1 << 20;
/// The maximum iteration count of a stored `$7$` or SCRAM hash. A higher value is a mistake or an attempt to overload
/// the broker.
const MAX_HASH_ITERATIONS: u32 = 10_000_000;
const UNKNOWN_FORMAT_ERROR: &str = "expected a hash that begins with $argon2id$v=19$, $7$, $6$ or $scram-sha-256$";

/// A password hash.
#[derive(Clone, PartialEq, Eq)]
pub enum Hash {
    /// argon2id.
    Argon2id {
        /// Memory in KiB, passes and lanes.
        costs: (u32, u32, u32),
        /// The salt.
        salt: Vec<u8>,
        /// The hash.
        hash: Vec<u8>,
    },
    /// PBKDF2-HMAC-SHA512.
    Pbkdf2 {
        /// The number of iterations.
        iterations: NonZeroU32,
        /// The salt.
        salt: Vec<u8>,
        /// The hash.
        hash: Vec<u8>,
    },
    /// SHA-512 of password and salt.
    Sha512 {
        /// The salt.
        salt: Vec<u8>,
        /// The hash.
        hash: Vec<u8>,
    },
    /// The keys of SCRAM-SHA-256.
    Scram(ScramKeys),
}

/// The keys that a server stores for a SCRAM-SHA-256 password (RFC 5802 section 3).
#[derive(Clone, PartialEq, Eq)]
pub struct ScramKeys {
    pub(super) iterations: NonZeroU32,
    pub(super) salt: Vec<u8>,
    pub(super) stored_key: [u8; 32],
    pub(super) server_key: [u8; 32],
}

impl std::fmt::Debug for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hash(***)")
    }
}

impl Hash {
    /// Parses a hash.
    ///
    /// # Errors
    /// Returns a message that does not contain the hash.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let parts: Vec<&str> = text.splitn(7, '$').collect();
        match parts[..] {
            ["", "argon2id", "v=19", costs, salt, hash] => {
                let costs = parse_argon2_costs(costs).ok_or("expected m=…,t=…,p=… within the supported limits")?;
                // Decode by hand: the usual PHC string parser limits salts to 48 bytes, but mosquitto writes 64.
                let (salt, hash) = (decode_base64(&STANDARD_NO_PAD, salt)?, decode_base64(&STANDARD_NO_PAD, hash)?);
                if salt.len() < 8 || !(16..=128).contains(&hash.len()) {
                    return Err("expected a salt of at least 8 bytes and a hash of 16 to 128 bytes");
                }
                Ok(Self::Argon2id { costs, salt, hash })
            }
            ["", "7", iterations, salt, hash] => {
                let iterations = iterations.parse().ok().filter(|n: &NonZeroU32| n.get() <= MAX_HASH_ITERATIONS);
                let iterations = iterations.ok_or("expected an iteration count after $7$")?;
                let (salt, hash) = (decode_base64(&STANDARD, salt)?, decode_sha512(hash)?);
                Ok(Self::Pbkdf2 { iterations, salt, hash })
            }
            ["", "6", salt, hash] => {
                Ok(Self::Sha512 { salt: decode_base64(&STANDARD, salt)?, hash: decode_sha512(hash)? })
            }
            ["", "scram-sha-256", iterations, salt, stored, server] => {
                let iterations = iterations.strip_prefix("i=").and_then(|text| text.parse().ok());
                let iterations =
                    iterations.filter(|n: &NonZeroU32| n.get() <= MAX_HASH_ITERATIONS).ok_or("expected i=…")?;
                let key = |text| -> Result<[u8; 32], &'static str> {
                    decode_base64(&STANDARD, text)?.try_into().map_err(|_| "expected keys of 32 bytes")
                };
                let (stored, server) = (key(stored)?, key(server)?);
                Ok(Self::Scram(ScramKeys {
                    iterations,
                    salt: decode_base64(&STANDARD, salt)?,
                    stored_key: stored,
                    server_key: server,
                }))
            }
            _ => Err(UNKNOWN_FORMAT_ERROR),
        }
    }

    /// A new argon2id hash of `password`.
    #[must_use]
    pub fn make(password: &[u8]) -> Self {
        let mut salt = vec![0; 16];
        entropy::fill(&mut salt);
        let costs = (ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES);
        let hash = argon2id(password, costs, &salt, 32).expect("the costs above are within argon2's bounds");
        Self::Argon2id { costs, salt, hash }
    }

    /// A new hash of `password` that mosquitto 2.0 and 2.1 can read.
    #[must_use]
    pub fn make_for_mosquitto(password: &[u8]) -> Self {
        // mosquitto 2.0 accepts no other length of the salt.
        let (mut salt, mut hash) = (vec![0; 12], vec![0; 64]);
        entropy::fill(&mut salt);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, MOSQUITTO_ITERATIONS, &salt, password, &mut hash);
        Self::Pbkdf2 { iterations: MOSQUITTO_ITERATIONS, salt, hash }
    }

    /// New keys of SCRAM-SHA-256 for `password`.
    #[must_use]
    pub fn make_scram(password: &[u8]) -> Self {
        let mut salt = vec![0; 16];
        entropy::fill(&mut salt);
        Self::Scram(ScramKeys::derive(&normalize_password(password), salt, SCRAM_ITERATIONS))
    }

    /// Whether `password` matches this hash. The time that the check takes depends on the hash's cost parameters.
    #[must_use]
    pub(crate) fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Argon2id { costs, salt, hash } => {
                argon2id(password, *costs, salt, hash.len()).is_some_and(|computed| constant_time_eq(&computed, hash))
            }
            Self::Pbkdf2 { iterations, salt, hash } => {
                pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, *iterations, salt, password, hash).is_ok()
            }
            Self::Sha512 { salt, hash } => {
                let mut context = digest::Context::new(&digest::SHA512);
                context.update(password);
                context.update(salt);
                constant_time_eq(context.finish().as_ref(), hash)
            }
            Self::Scram(keys) => {
                let password = normalize_password(password);
                constant_time_eq(
                    &ScramKeys::derive(&password, keys.salt.clone(), keys.iterations).stored_key,
                    &keys.stored_key,
                )
            }
        }
    }

    /// The hash in the format of the password file.
    #[must_use]
    pub fn to_text(&self) -> String {
        let plain = |bytes: &[u8]| STANDARD_NO_PAD.encode(bytes);
        let padded = |bytes: &[u8]| STANDARD.encode(bytes);
        match self {
            Self::Argon2id { costs: (m, t, p), salt, hash } => {
                format!("$argon2id$v=19$m={m},t={t},p={p}${}${}", plain(salt), plain(hash))
            }
            Self::Pbkdf2 { iterations, salt, hash } => format!("$7${iterations}${}${}", padded(salt), padded(hash)),
            Self::Sha512 { salt, hash } => format!("$6${}${}", padded(salt), padded(hash)),
            Self::Scram(ScramKeys { iterations, salt, stored_key: stored, server_key: server }) => {
                format!("$scram-sha-256$i={iterations}${}${}${}", padded(salt), padded(stored), padded(server))
            }
        }
    }
}

impl ScramKeys {
    fn derive(password: &[u8], salt: Vec<u8>, iterations: NonZeroU32) -> Self {
        let mut salted = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password, &mut salted);
        let client = hmac_sha256(&salted, b"Client Key");
        let stored = digest::digest(&digest::SHA256, &client);
        let stored = stored.as_ref().try_into().expect("SHA-256 has 32 bytes");
        Self { iterations, salt, stored_key: stored, server_key: hmac_sha256(&salted, b"Server Key") }
    }
}

/// Normalizes a password with SASLprep, as SCRAM clients do (RFC 5802 section 2.2). A password that SASLprep rejects is
/// used unchanged.
fn normalize_password(password: &[u8]) -> Cow<'_, [u8]> {
    let text = std::str::from_utf8(password).ok().and_then(|text| stringprep::saslprep(text).ok());
    text.map_or(Cow::Borrowed(password), |text| Cow::Owned(text.into_owned().into_bytes()))
}

/// HMAC-SHA-256.
pub(super) fn hmac_sha256(key: &[u8], message: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    tag.as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes")
}

pub(super) fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    one.ct_eq(other).into()
}

fn argon2id(password: &[u8], (m, t, p): (u32, u32, u32), salt: &[u8], length: usize) -> Option<Vec<u8>> {
    let params = Params::new(m, t, p, Some(length)).ok()?;
    let blocks = params.block_count();
    let mut memory = Vec::with_capacity(blocks.max(MIN_ARGON2_BUFFER_BYTES / Block::SIZE));
    memory.resize(blocks, Block::new());
    let mut hash = vec![0; length];
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2.hash_password_into_with_memory(password, salt, &mut hash, &mut memory).ok()?;
    Some(hash)
}

fn parse_argon2_costs(text: &str) -> Option<(u32, u32, u32)> {
    let mut parts = text.split(',');
    let mut cost = |name: &str| parts.next()?.strip_prefix(name)?.parse().ok();
    let costs = (cost("m=")?, cost("t=")?, cost("p=")?);
    let (m, t, p) = costs;
    let sane = m <= MAX_MEMORY_KIB && (1..=1000).contains(&t) && (1..=64).contains(&p) && m >= 8 * p;
    (sane && parts.next().is_none()).then_some(costs)
}

fn decode_base64(engine: &impl base64::Engine, text: &str) -> Result<Vec<u8>, &'static str> {
    engine.decode(text).map_err(|_| "expected base64")
}

fn decode_sha512(text: &str) -> Result<Vec<u8>, &'static str> {
    Some(decode_base64(&STANDARD, text)?).filter(|hash| hash.len() == 64).ok_or("expected a hash of 64 bytes")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn new_hashes_can_be_parsed_and_verified() {
        for hash in [Hash::make(b"secret"), Hash::make_scram(b"secret")] {
            let read = Hash::parse(&hash.to_text()).unwrap();
            assert!(read == hash && read.verify(b"secret") && !read.verify(b"Secret") && !read.verify(b""));
            assert!(!format!("{hash:?}").contains("argon"));
        }
    }

    #[test]
    fn scram_passwords_are_normalized() {
        for (written, typed) in [("p\u{61}\u{30a}ss", "p\u{e5}ss"), ("my\u{a0}word", "my word"), ("\u{ff11}2", "12")] {
            let hash = Hash::make_scram(written.as_bytes());
            assert!(hash.verify(typed.as_bytes()) && hash.verify(written.as_bytes()), "{typed}");
        }
    }

    #[test]
    fn hashes_with_long_salts_are_parsed() {
        // Build a hash as mosquitto 2.1 does: with a 64-byte salt, a 64-byte hash, and mosquitto's cost parameters.
        let (salt, costs) = ((0..64).collect::<Vec<u8>>(), (8_192, 1, 1));
        let hash = argon2id(b"pw", costs, &salt, 64).unwrap();
        let text = Hash::Argon2id { costs, salt, hash }.to_text();
        assert!(Hash::parse(&text).unwrap().verify(b"pw"));
    }

    #[test]
    fn malformed_hashes_are_refused() {
        for text in [
            "",
            "secret",
            "$5$abc$def",
            "$6$abc",
            "$6$!!$!!",
            "$7$0$c2FsdA==$aGFzaA==",
            "$argon2id$v=19$m=99999999,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA",
            "$argon2id$v=16$m=8192,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA",
            "$argon2i$v=19$m=8192,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA",
        ] {
            assert!(Hash::parse(text).is_err(), "{text}");
        }
    }
}
