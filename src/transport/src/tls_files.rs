//! Reads certificates and private keys from PEM files, for listeners and for outgoing connections.

use super::certificate;
use super::file_versions::files_at;
use nightjar_base::Wall;
use nightjar_platform::access;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::collections::HashSet;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// An error in a TLS file of a listener or bridge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct TlsProblem {
    /// The setting that names the file, without the listener's or bridge's name.
    pub key: &'static str,
    /// The error message, which includes the file's path.
    pub text: String,
}

/// An error for the file in the setting `key`.
pub fn problem(key: &'static str, path: &Path, what: impl std::fmt::Display) -> TlsProblem {
    TlsProblem { key, text: format!("{}: {what}", path.display()) }
}

pub(super) fn read_file(key: &'static str, path: &Path) -> Result<Vec<u8>, TlsProblem> {
    access::read_text(path).map(String::into_bytes).map_err(|why| {
        // Detect a DER file, which starts with an ASN.1 SEQUENCE tag and a length of one or two bytes.
        let mut start = [0; 2];
        let is_der = fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && matches!(start, [0x30, 0x81 | 0x82]);
        let der = "expected PEM, found DER: convert the file with `openssl x509 -inform der` (replace `x509` \
             with `pkey` for a key or `crl` for a CRL)";
        problem(key, path, if is_der { der } else { &why })
    })
}

/// Loads a certificate chain and its key, and checks that they match.
pub(super) fn load_chain_and_key(
    chain_path: &Path,
    key_path: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsProblem> {
    let (chain, key) = (certificates("certificate", chain_path)?, private_key("key", key_path)?);
    let kinds = "expected an RSA (2048 to 4096 bits), ECDSA (P-256 or P-384) or Ed25519 key";
    let signing = provider.key_provider.load_private_key(key).map_err(|_| problem("key", key_path, kinds))?;
    let private_key_spki = signing.public_key();
    let certificate_spki = certificate::public_key(&chain[0]).map_err(|why| problem("certificate", chain_path, why))?;
    if private_key_spki.is_some_and(|key| *key != *certificate_spki) {
        let text = format!("does not belong to the certificate {}", chain_path.display());
        return Err(problem("key", key_path, text));
    }
    Ok(CertifiedKey::new(chain, signing))
}

/// The expiry time of the certificate in this file, or `None` if the file has no readable certificate.
#[must_use]
pub fn expiry(chain: &Path) -> Option<Wall> {
    let (_, until) = certificates("certificate", chain).ok()?.first().and_then(certificate::id_and_expiry)?;
    Some(until)
}

/// Reads the certificates in a file, or in all files of a directory. Finding none is an error.
pub fn certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsProblem> {
    if path.is_dir() {
        return certificates_in_directory(key, path);
    }
    let text = read_file(key, path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let all = all.map_err(|error| problem(key, path, format!("expected certificates in PEM: {error}")))?;
    if all.is_empty() { Err(problem(key, path, "expected certificates in PEM, found none")) } else { Ok(all) }
}

/// Reads the certificates in a directory, like OpenSSL's `capath`. Duplicates and other files are skipped.
fn certificates_in_directory(key: &'static str, folder: &Path) -> Result<Vec<CertificateDer<'static>>, TlsProblem> {
    fs::read_dir(folder).map_err(|error| problem(key, folder, error))?;
    let (mut all, mut known) = (Vec::new(), HashSet::new());
    for path in files_at(folder) {
        let Ok(found) = certificates(key, &path) else { continue };
        all.extend(found.into_iter().filter(|certificate| known.insert(certificate.clone())));
    }
    if all.is_empty() {
        Err(problem(key, folder, "expected files with certificates in PEM, found none"))
    } else {
        Ok(all)
    }
}

/// The private key in the file of a setting. Logs a warning if other users can read it.
pub fn private_key(key: &'static str, path: &Path) -> Result<PrivateKeyDer<'static>, TlsProblem> {
    let text = read_file(key, path)?;
    if String::from_utf8_lossy(&text)
        .lines()
        .any(|line| line.ends_with("ENCRYPTED") || line.contains("BEGIN ENCRYPTED"))
    {
        return Err(problem(
            key,
            path,
            "expected a key without a passphrase: `openssl pkey -in KEY -out NEW` removes it",
        ));
    }
    let private = PrivateKeyDer::from_pem_slice(&text)
        .map_err(|error| problem(key, path, format!("expected a private key in PEM: {error}")))?;
    if fs::metadata(path).is_ok_and(|found| found.mode() & 0o004 != 0) {
        tracing::warn!(key = %path.display(), "this private key is world-readable; restrict access with chmod o-r");
    }
    Ok(private)
}
