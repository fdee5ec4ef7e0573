//! SCRAM-SHA-256 (RFC 5802, RFC 7677) in MQTT 5: the server's side, without I/O.
//!
//! ```text
//! client-first  n,,n=user,r=NONCE             ─> AwaitFirst
//! server-first  r=NONCE…,s=SALT,i=ITERATIONS  <─
//! client-final  c=biws,r=NONCE…,p=PROOF       ─> AwaitFinal
//! server-final  v=SIGNATURE                   <─
//! ```

use super::file::PasswordFile;
use super::hash::{Hash, ScramKeys, constant_time_eq, hmac_sha256};
use super::{Identity, Proof};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_config::AuthMethod;
use nightjar_platform::entropy;
use std::sync::Arc;

/// The name of this authentication method in CONNECT and AUTH packets.
pub(super) const SCRAM_METHOD_NAME: &str = "SCRAM-SHA-256";
/// The size limit for a client message. The exchange keeps several copies of it for a client that is not yet
/// authenticated.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The server's state of one client's SCRAM exchange.
pub struct Exchange {
    password_file: Arc<PasswordFile>,
    /// The user name that the client claims.
    claimed_user: Option<String>,
    pub(super) client_id: String,
    state: ExchangeState,
}

enum ExchangeState {
    AwaitFirst,
    AwaitFinal { entry_fingerprint: Option<u64>, keys: ScramKeys, nonce: String, transcript: String },
    Finished,
}

/// The outcome of handling one client message in a SCRAM exchange.
pub enum Step {
    /// Send this challenge and wait for the client's response.
    Continue(Vec<u8>),
    /// The client is authenticated; send the data, if any, as the last message.
    Done(Identity, Option<Vec<u8>>),
    /// Authentication failed.
    Failed,
}

impl Exchange {
    pub(super) fn new(file: Arc<PasswordFile>) -> Self {
        Self { password_file: file, claimed_user: None, client_id: String::new(), state: ExchangeState::AwaitFirst }
    }

    /// Sets the client identifier, which throttling uses to distinguish clients at one address.
    #[must_use]
    pub fn for_client(self, client_id: &str) -> Self {
        Self { client_id: client_id.to_owned(), ..self }
    }

    /// The user name that the client claims, once it was received.
    pub(super) fn claimed_user(&self) -> Option<&str> {
        self.claimed_user.as_deref()
    }

    /// Handles a message of the client.
    pub(super) fn handle_client_message(&mut self, data: &[u8]) -> Step {
        let mut nonce = [0; 18];
        entropy::fill(&mut nonce);
        self.step_with_nonce(data, &STANDARD.encode(nonce))
    }

    /// Like [`Self::handle_client_message`], with a given server nonce.
    fn step_with_nonce(&mut self, data: &[u8], nonce: &str) -> Step {
        let state = std::mem::replace(&mut self.state, ExchangeState::Finished);
        let (Ok(message), true) = (std::str::from_utf8(data), data.len() <= MAX_MESSAGE_BYTES) else {
            return Step::Failed;
        };
        match state {
            ExchangeState::AwaitFirst => self.handle_client_first(message, nonce).unwrap_or(Step::Failed),
            ExchangeState::AwaitFinal { entry_fingerprint: entry, keys, nonce, transcript } => {
                let signature = verify_client_final(message, &keys, &nonce, &transcript);
                match (signature, entry, &self.claimed_user) {
                    (Some(signature), Some(line), Some(user)) => {
                        Step::Done(scram_identity(user, line), Some(signature))
                    }
                    _ => Step::Failed,
                }
            }
            ExchangeState::Finished => Step::Failed,
        }
    }

    fn handle_client_first(&mut self, message: &str, server_nonce: &str) -> Option<Step> {
        // Channel binding is not supported here, so the client must send "n" (it does not support it either) or "y" (it
        // does, but assumes that the server does not).
        let bare = message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?;
        let (authzid, bare) = bare.split_once(',')?;
        let mut parts = bare.split(',');
        let user = unescape_user_name(parts.next()?.strip_prefix("n=")?)?;
        let client_nonce = parts.next()?.strip_prefix("r=").filter(|nonce| !nonce.is_empty())?;
        // Reject an authorization identity that differs from the user name: acting as another user is not supported.
        if !authzid.is_empty() && authzid.strip_prefix("a=").and_then(unescape_user_name)? != user {
            return None;
        }
        let entry = self.password_file.get(&user);
        let keys = entry.and_then(|entry| match &entry.scram_keys {
            Some(Hash::Scram(keys)) => Some(keys.clone()),
            _ => None,
        });
        let line = entry.filter(|_| keys.is_some()).map(|entry| entry.fingerprint);
        let keys = keys.or_else(|| self.fake_keys(&user))?;
        let nonce = format!("{client_nonce}{server_nonce}");
        let challenge = format!("r={nonce},s={},i={}", STANDARD.encode(&keys.salt), keys.iterations);
        let flag = &message[..message.len() - bare.len()];
        let transcript = format!("{bare},{challenge},c={},r={nonce}", STANDARD.encode(flag));
        self.state = ExchangeState::AwaitFinal { entry_fingerprint: line, keys, nonce, transcript };
        self.claimed_user = Some(user);
        Some(Step::Continue(challenge.into_bytes()))
    }

    /// Fake keys for an unknown user, so that its challenge looks like a real one. No proof matches them.
    fn fake_keys(&self, user: &str) -> Option<ScramKeys> {
        let (iterations, salt) = self.password_file.fake_challenge(user)?;
        let mut stored = [0; 32];
        entropy::fill(&mut stored);
        Some(ScramKeys { iterations, salt, stored_key: stored, server_key: stored })
    }
}

fn scram_identity(user: &str, line: u64) -> Identity {
    Identity {
        user: Some(user.into()),
        method: AuthMethod::Scram.name(),
        proof: Proof::PasswordEntry(line),
        ..Identity::default()
    }
}

/// The server's signature, if the client's proof is valid.
fn verify_client_final(message: &str, keys: &ScramKeys, nonce: &str, transcript: &str) -> Option<Vec<u8>> {
    let (without_proof, proof) = message.rsplit_once(",p=")?;
    // The channel binding data and the nonce must match the first exchange of messages. `transcript` ends with the
    // expected values.
    if !transcript.ends_with(&format!(",{without_proof}")) || !without_proof.ends_with(&format!(",r={nonce}")) {
        return None;
    }
    let proof = STANDARD.decode(proof).ok().filter(|proof| proof.len() == 32)?;
    let signature = hmac_sha256(&keys.stored_key, transcript.as_bytes());
    let client_key: Vec<u8> = proof.iter().zip(signature).map(|(one, other)| one ^ other).collect();
    let stored = ring::digest::digest(&ring::digest::SHA256, &client_key);
    if !constant_time_eq(stored.as_ref(), &keys.stored_key) {
        return None;
    }
    Some(format!("v={}", STANDARD.encode(hmac_sha256(&keys.server_key, transcript.as_bytes()))).into_bytes())
}

/// Decodes a user name: `=2C` is a comma, `=3D` an equals sign.
fn unescape_user_name(text: &str) -> Option<String> {
    let mut name = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('=') {
        name.push_str(before);
        let (escape, later) = after.split_at_checked(2)?;
        name.push(match escape {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        rest = later;
    }
    name.push_str(rest);
    (!name.is_empty()).then_some(name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::num::NonZeroU32;

    /// Creates the exchange from the example in RFC 7677 section 3, with user "user" and password "pencil".
    fn example_exchange() -> Exchange {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let mut salted = [0; 32];
        let iterations = NonZeroU32::new(4096).unwrap();
        let algorithm = ring::pbkdf2::PBKDF2_HMAC_SHA256;
        ring::pbkdf2::derive(algorithm, iterations, &salt, b"pencil", &mut salted);
        let stored = ring::digest::digest(&ring::digest::SHA256, &hmac_sha256(&salted, b"Client Key"));
        let encode = |bytes: &[u8]| STANDARD.encode(bytes);
        let line = format!(
            "user:$scram-sha-256$i=4096${}${}${}",
            encode(&salt),
            encode(stored.as_ref()),
            encode(&hmac_sha256(&salted, b"Server Key"))
        );
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwords");
        std::fs::write(&path, line).unwrap();
        Exchange::new(Arc::new(PasswordFile::read(&path).unwrap()))
    }

    const CLIENT_FIRST_MESSAGE: &[u8] = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const CLIENT_FINAL_MESSAGE: &str =
        "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    #[test]
    fn the_example_of_rfc_7677() {
        let mut exchange = example_exchange();
        let Step::Continue(challenge) = exchange.step_with_nonce(CLIENT_FIRST_MESSAGE, SERVER_NONCE) else {
            panic!("a challenge")
        };
        let expected = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        assert_eq!(challenge, expected.as_bytes());
        let Step::Done(identity, end) = exchange.step_with_nonce(CLIENT_FINAL_MESSAGE.as_bytes(), "") else {
            panic!("the proof is valid")
        };
        assert_eq!(end.unwrap(), b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!((identity.user.as_deref(), identity.method), (Some("user"), "scram"));
        assert!(
            matches!(exchange.handle_client_message(CLIENT_FINAL_MESSAGE.as_bytes()), Step::Failed),
            "an exchange cannot be reused"
        );
    }

    #[test]
    fn any_difference_in_a_message_fails() {
        for last in [
            CLIENT_FINAL_MESSAGE.replace("p=dH", "p=eH"),
            CLIENT_FINAL_MESSAGE.replace("c=biws", "c=eSws"),
            CLIENT_FINAL_MESSAGE.replace("r=rO", "r=sO"),
            CLIENT_FINAL_MESSAGE.replace(",p=", ",x=1,p="),
            "c=biws".to_owned(),
            String::new(),
        ] {
            let mut exchange = example_exchange();
            assert!(matches!(exchange.step_with_nonce(CLIENT_FIRST_MESSAGE, SERVER_NONCE), Step::Continue(_)));
            assert!(matches!(exchange.handle_client_message(last.as_bytes()), Step::Failed), "{last}");
        }
        for first in
            ["p=tls-unique,,n=user,r=x", "n,,n=user,r=", "n,,n=,r=x", "n,a=other,n=user,r=x", "n,,r=x", "\u{1F}"]
        {
            assert!(matches!(example_exchange().handle_client_message(first.as_bytes()), Step::Failed), "{first}");
        }
    }

    #[test]
    fn an_unknown_user_is_challenged_like_any_other() {
        let ask = || match example_exchange().step_with_nonce(b"n,,n=nobody,r=abc", "def") {
            Step::Continue(challenge) => String::from_utf8(challenge).unwrap(),
            _ => panic!("a challenge"),
        };
        assert_eq!(ask(), ask());
        // Each call of `ask` reads the password file again, as a restarted broker or another node would.
        assert!(ask().starts_with("r=abcdef,s=") && ask().ends_with("==,i=4096"), "{}", ask());
        let mut exchange = example_exchange();
        let _ = exchange.step_with_nonce(b"n,,n=nobody,r=abc", "def");
        let last = b"c=biws,r=abcdef,p=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
        assert!(matches!(exchange.handle_client_message(last), Step::Failed));
    }

    #[test]
    fn escaped_names_are_decoded() {
        assert_eq!(unescape_user_name("a=2Cb=3Dc").as_deref(), Some("a,b=c"));
        assert_eq!((unescape_user_name("a=2"), unescape_user_name("a=41"), unescape_user_name("")), (None, None, None));
    }
}
