//! Explains TLS handshakes that fail because of the cluster secret. TLS errors speak of certificates, which the operator
//! of such a cluster has never seen.

use rustls::{AlertDescription, CertificateError};
use std::io;

/// The advice appended to each mismatch. It is short, because logs and alerts truncate a cause after 200 characters,
/// and a node's address comes first.
const SECRET_MISMATCH_ADVICE: &str = "give every node the same cluster.secret_file or cluster.secret";

/// How the security settings of two nodes differ. At least one of the nodes uses a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SecretMismatch {
    #[error("the peer uses a cluster secret that this node does not have: {SECRET_MISMATCH_ADVICE}")]
    UnknownSecret,
    #[error("the peer does not have the cluster secret that this node uses: {SECRET_MISMATCH_ADVICE}")]
    RejectedSecret,
    #[error("this node uses a cluster secret, but the peer uses certificates: {SECRET_MISMATCH_ADVICE}")]
    PeerUsesCertificates,
    #[error("the peer uses a cluster secret, but this node uses certificates: {SECRET_MISMATCH_ADVICE}")]
    PeerUsesSecret,
    #[error("this node uses a cluster secret, but the peer does not use TLS: {SECRET_MISMATCH_ADVICE}")]
    PeerWithoutTls,
}

impl SecretMismatch {
    /// The mismatch that caused a failed handshake, if any. `uses_secret` is whether this node uses a cluster secret.
    pub(crate) fn from_error(error: &io::Error, uses_secret: bool) -> Option<Self> {
        use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
        match error.get_ref()?.downcast_ref()? {
            InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref().copied(),
            _ if !uses_secret => None,
            // The CAs derived from all secrets have the same name, so a different secret shows up as a bad signature.
            InvalidCertificate(CertificateError::BadSignature) => Some(Self::UnknownSecret),
            AlertReceived(AlertDescription::DecryptError) => Some(Self::RejectedSecret),
            InvalidCertificate(CertificateError::UnknownIssuer)
            | AlertReceived(AlertDescription::UnknownCA | AlertDescription::CertificateUnknown) => {
                Some(Self::PeerUsesCertificates)
            }
            InvalidMessage(rustls::InvalidMessage::InvalidContentType) => Some(Self::PeerWithoutTls),
            _ => None,
        }
    }
}
