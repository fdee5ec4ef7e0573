//! Compares a password with the hashes that other brokers keep in SQL tables.

use crate::hash::{StoredHash, constant_time_eq};
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use md5::{Digest as _, Md5};
use nightjar_config::{self as config, SaltPosition, SqlHash};
use ring::{digest, pbkdf2};
use zeroize::Zeroizing;

/// The result of comparing a password with an account.
pub(crate) enum PasswordCheck {
    Correct,
    /// The password is wrong, or none was given. Contains the cause for the operator.
    Wrong(String),
    /// The hash is slow by design, so the hashing threads must verify it.
    Slow(StoredHash),
}

/// A hash function that takes the password and the salt as one input.
#[derive(Clone, Copy)]
enum FastHash {
    Plain,
    Md5,
    Sha(&'static str, &'static digest::Algorithm),
    /// MySQL's function `PASSWORD()`, which MySQL 8 has removed.
    MysqlPassword,
}

impl FastHash {
    /// Recognizes a hash by its length, and decodes it.
    fn recognize(stored: &[u8]) -> Option<(Self, Vec<u8>)> {
        if let Some(hash) =
            stored.strip_prefix(b"*").and_then(|hex| HEX.decode(hex).ok()).filter(|hash| hash.len() == 20)
        {
            return Some((Self::MysqlPassword, hash));
        }
        let hash = HEX.decode(stored).ok()?;
        let function = match hash.len() {
            16 => Self::Md5,
            20 => Self::Sha("SHA-1", &digest::SHA1_FOR_LEGACY_USE_ONLY),
            32 => Self::Sha("SHA-256", &digest::SHA256),
            64 => Self::Sha("SHA-512", &digest::SHA512),
            _ => return None,
        };
        Some((function, hash))
    }

    fn apply(self, input: &[u8]) -> Vec<u8> {
        let sha1 = |input: &[u8]| digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input);
        match self {
            Self::Plain => input.to_vec(),
            Self::Md5 => Md5::digest(input).to_vec(),
            Self::Sha(_, algorithm) => digest::digest(algorithm, input).as_ref().to_vec(),
            Self::MysqlPassword => sha1(sha1(input).as_ref()).as_ref().to_vec(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain text",
            Self::Md5 => "MD5",
            Self::Sha(name, _) => name,
            Self::MysqlPassword => "MySQL's PASSWORD()",
        }
    }
}

/// The settings that describe the password column.
pub(super) struct HashScheme {
    hash: SqlHash,
    salt_position: SaltPosition,
    iterations: u32,
}

impl HashScheme {
    pub(super) fn new(settings: &config::Auth) -> Self {
        Self {
            hash: settings.sql_hash,
            salt_position: settings.sql_salt_position,
            iterations: settings.sql_pbkdf2_iterations,
        }
    }

    /// Compares `password` with the `stored` hash. An error says why the hash cannot be read, and does not quote it.
    pub(super) fn check(&self, stored: &[u8], salt: &[u8], password: &[u8]) -> Result<PasswordCheck, String> {
        let algorithm = match self.hash {
            SqlHash::Plain => return Ok(self.check_fast(FastHash::Plain, stored, salt, password)),
            SqlHash::Auto => return self.check_recognized(stored, salt, password),
            SqlHash::Pbkdf2Sha1 => pbkdf2::PBKDF2_HMAC_SHA1,
            SqlHash::Pbkdf2Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            SqlHash::Pbkdf2Sha384 => pbkdf2::PBKDF2_HMAC_SHA384,
            SqlHash::Pbkdf2Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let hash =
            HEX.decode(stored).map_err(|_| "the password hash is not hexadecimal: set auth.sql_hash = \"auto\"")?;
        let hash = StoredHash::pbkdf2(algorithm, self.iterations, vec![salt.to_vec()], hash);
        hash.map(PasswordCheck::Slow).map_err(|why| format!("the password hash is invalid: {why}"))
    }

    fn check_recognized(&self, stored: &[u8], salt: &[u8], password: &[u8]) -> Result<PasswordCheck, String> {
        if let Some((function, hash)) = FastHash::recognize(stored) {
            return Ok(self.check_fast(function, &hash, salt, password));
        }
        match StoredHash::parse(&String::from_utf8_lossy(stored)) {
            Ok(hash) => Ok(PasswordCheck::Slow(hash)),
            Err(why) if stored.starts_with(b"$") || stored.starts_with(b"PBKDF2$") => {
                Err(format!("the password hash is invalid: {why}"))
            }
            Err(_) => {
                Err("the password hash has an unknown format: for plain text or PBKDF2, set auth.sql_hash".into())
            }
        }
    }

    fn check_fast(&self, function: FastHash, hash: &[u8], salt: &[u8], password: &[u8]) -> PasswordCheck {
        let matches = |position: &SaltPosition| {
            let input = Zeroizing::new(match position {
                SaltPosition::Prefix => [salt, password].concat(),
                SaltPosition::Suffix => [password, salt].concat(),
                SaltPosition::Disable => password.to_vec(),
            });
            constant_time_eq(&function.apply(&input), hash)
        };
        if matches(&self.salt_position) {
            return PasswordCheck::Correct;
        }
        let other = [SaltPosition::Prefix, SaltPosition::Suffix, SaltPosition::Disable].into_iter().find(matches);
        PasswordCheck::Wrong(match other {
            Some(other) => format!("the password matches only with auth.sql_salt_position={}", other.keyword()),
            None if salt.is_empty() => format!("wrong password (compared as {}, without a salt)", function.name()),
            None => format!("wrong password (compared as {} with a salt; see auth.sql_hash)", function.name()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(hash: SqlHash, stored: &str, salt: &str, password: &str) -> Result<(), String> {
        let scheme = HashScheme { hash, salt_position: SaltPosition::Prefix, iterations: 2 };
        match scheme.check(stored.as_bytes(), salt.as_bytes(), password.as_bytes())? {
            PasswordCheck::Correct => Ok(()),
            PasswordCheck::Wrong(why) => Err(why),
            PasswordCheck::Slow(hash) => hash.verify(password.as_bytes()).then_some(()).ok_or_else(String::new),
        }
    }

    /// The values are the test vectors of RFC 1321, FIPS 180 and RFC 6070, and the result of MariaDB's `PASSWORD()`.
    #[test]
    fn published_hashes_are_recognized_in_either_case() {
        for (hash, stored, salt, password) in [
            (SqlHash::Auto, "900150983cd24fb0d6963f7d28e17f72", "a", "bc"),
            (SqlHash::Auto, "A9993E364706816ABA3E25717850C26C9CD0D89D", "", "abc"),
            (SqlHash::Auto, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad", "ab", "c"),
            (SqlHash::Auto, "*2470C0C06DEE42FD1618BB99005ADCA2EC9D1E19", "", "password"),
            (SqlHash::Pbkdf2Sha1, "ea6c014dc72d6f8ccd1ed92ace1d41f0d8de8957", "salt", "password"),
            (SqlHash::Plain, "secret", "", "secret"),
        ] {
            assert_eq!(check(hash, stored, salt, password), Ok(()), "{stored}");
            assert!(check(hash, stored, salt, "Secret").is_err(), "{stored}");
        }
    }

    #[test]
    fn a_hash_is_not_a_password_and_plain_text_is_never_assumed() {
        for stored in ["900150983cd24fb0d6963f7d28e17f72", "canary", "$2b$canary", "abc"] {
            assert!(!check(SqlHash::Auto, stored, "", stored).expect_err(stored).contains(stored));
        }
    }

    #[test]
    fn a_wrong_salt_position_is_named() {
        let error = check(SqlHash::Auto, "900150983cd24fb0d6963f7d28e17f72", "c", "ab").expect_err("a suffix");
        assert!(error.ends_with("auth.sql_salt_position=suffix"), "{error}");
    }
}
