//! Symmetric signatures of the Standard Webhooks specification.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::hmac;

/// The shortest secret that the specification allows.
const MIN_SECRET_BYTES: usize = 24;
const MAX_SIGNING_SECRETS: usize = 4;

/// Signs webhook requests with each of its secrets, so that a receiver can change to a new secret at any time.
pub(super) struct Signer(Vec<hmac::Key>);

impl Signer {
    /// Parses secrets that are separated by whitespace.
    pub(super) fn new(text: &str) -> Result<Self, String> {
        let key = |secret: &str| {
            let bytes = STANDARD_NO_PAD.decode(secret.trim_start_matches("whsec_").trim_end_matches('=')).ok()?;
            (bytes.len() >= MIN_SECRET_BYTES).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
        };
        let keys: Option<Vec<_>> = text.split_whitespace().map(key).collect();
        keys.filter(|keys| (1..=MAX_SIGNING_SECRETS).contains(&keys.len())).map(Self).ok_or_else(|| {
            format!(
                "expected 1 to {MAX_SIGNING_SECRETS} lines, each with whsec_ and at least {MIN_SECRET_BYTES} bytes in base64: \
                 `echo whsec_$(openssl rand -base64 32)` creates a secret"
            )
        })
    }

    /// The value of the header `webhook-signature`.
    pub(super) fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let signature = |key| {
            let mut context = hmac::Context::with_key(key);
            context.update(format!("{id}.{timestamp}.").as_bytes());
            context.update(body);
            format!("v1,{}", STANDARD.encode(context.sign()))
        };
        self.0.iter().map(signature).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::Signer;

    #[test]
    fn the_test_vector_of_the_reference_libraries_matches() {
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        let sign = |text: &str| {
            Signer::new(text)
                .map(|signer| signer.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#))
        };
        assert_eq!(sign(secret).as_deref(), Ok(expected));
        assert_eq!(sign(&format!("{secret}\r\n{secret}\n")), Ok(format!("{expected} {expected}")));
        assert!(["", "whsec_", "whsec_c2hvcnQ=", "not base64"].iter().all(|text| sign(text).is_err()));
    }
}
