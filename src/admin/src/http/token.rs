//! Access tokens: compared in constant time, and generated if the operator has not set one.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nightjar_platform::{access, atomic_file, entropy};
use ring::digest::{SHA256, digest};
use std::io;
use std::path::Path;
use subtle::ConstantTimeEq as _;

/// The digest of a token. Comparing digests prevents timing from revealing the token's content or length.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Token([u8; 32]);

impl Token {
    pub(crate) fn new(text: &str) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, text.as_bytes()).as_ref());
        Self(bytes)
    }

    pub(crate) fn to_hex(&self) -> String {
        nightjar_base::hex(&self.0)
    }

    pub(crate) fn matches(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

/// A new random token.
pub(crate) fn random_token() -> String {
    let mut bytes = [0; 32];
    entropy::fill(&mut bytes);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Reads the token from `path`. If the file does not exist, it is created with a random token, readable by the broker's
/// user only.
///
/// # Errors
/// When the file cannot be read or written, or is empty.
pub fn file_token(path: &Path) -> io::Result<String> {
    if path.try_exists()? {
        let invalid = |why| io::Error::other(format!("{why}; remove the file to generate a new token"));
        return access::read_secret(path).map_err(invalid);
    }
    let token = random_token();
    atomic_file::write_atomic(path, format!("{token}\n").as_bytes())?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_token_file_is_created_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("admin.token");
        let token = file_token(&path).unwrap();
        assert!(token.len() >= 43);
        assert_eq!(file_token(&path).unwrap(), token);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "\n").unwrap();
        assert!(file_token(&path).is_err());
    }

    #[test]
    fn tokens_are_compared_completely() {
        let token = Token::new("a long enough token");
        assert!(token.matches(&Token::new("a long enough token")));
        assert!(!token.matches(&Token::new("a long enough tokeN")));
        assert!(!token.matches(&Token::new("a long enough")));
    }
}
