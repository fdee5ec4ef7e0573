//! Verifies token signatures with `ring`. `jsonwebtoken` lets its user choose the crypto library.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};

static RING_CRYPTO_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::Provider("the broker does not sign tokens".to_owned()).into()),
    verifier_factory: |algorithm, key| {
        if key.family() != algorithm.family() {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        Ok(Box::new(SignatureVerifier { algorithm: *algorithm, key: key.clone() }))
    },
    // `key_utils` is needed only to convert private keys to JWKs, which the broker never does.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes `jsonwebtoken` use this module.
pub(super) fn install_crypto_provider() {
    // Ignore the error, which only means that a crypto provider is already installed.
    let _ = RING_CRYPTO_PROVIDER.install_default();
}

/// Verifies one signature with the algorithm from the token's header.
struct SignatureVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for SignatureVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for SignatureVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), SignatureError> {
        let checked = match self.algorithm {
            Algorithm::HS256 => self.verify_hmac(hmac::HMAC_SHA256, message, signature),
            Algorithm::HS384 => self.verify_hmac(hmac::HMAC_SHA384, message, signature),
            Algorithm::HS512 => self.verify_hmac(hmac::HMAC_SHA512, message, signature),
            Algorithm::ES256 => self.verify_with_public_key(&signature::ECDSA_P256_SHA256_FIXED, message, signature),
            Algorithm::ES384 => self.verify_with_public_key(&signature::ECDSA_P384_SHA384_FIXED, message, signature),
            Algorithm::EdDSA => self.verify_with_public_key(&signature::ED25519, message, signature),
            Algorithm::RS256 => self.verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA256, message, signature),
            Algorithm::RS384 => self.verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA384, message, signature),
            Algorithm::RS512 => self.verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA512, message, signature),
            Algorithm::PS256 => self.verify_rsa(&signature::RSA_PSS_2048_8192_SHA256, message, signature),
            Algorithm::PS384 => self.verify_rsa(&signature::RSA_PSS_2048_8192_SHA384, message, signature),
            Algorithm::PS512 => self.verify_rsa(&signature::RSA_PSS_2048_8192_SHA512, message, signature),
            _ => None,
        };
        checked.ok_or_else(SignatureError::new)
    }
}

impl SignatureVerifier {
    fn key_bytes(&self) -> Option<&[u8]> {
        self.key.try_get_as_bytes().ok()
    }

    fn verify_hmac(&self, algorithm: hmac::Algorithm, message: &[u8], signature: &[u8]) -> Option<()> {
        hmac::verify(&hmac::Key::new(algorithm, self.key_bytes()?), message, signature).ok()
    }

    fn verify_with_public_key(
        &self,
        algorithm: &'static dyn signature::VerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Option<()> {
        UnparsedPublicKey::new(algorithm, self.key_bytes()?).verify(message, signature).ok()
    }

    /// Verifies an RSA signature. A key from a JWKS consists of modulus and exponent; a key from a PEM file is DER.
    fn verify_rsa(&self, algorithm: &'static signature::RsaParameters, message: &[u8], signature: &[u8]) -> Option<()> {
        match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                RsaPublicKeyComponents { n, e }.verify(algorithm, message, signature).ok()
            }
            DecodingKeyKind::SecretOrDer(_) => self.verify_with_public_key(algorithm, message, signature),
        }
    }
}
