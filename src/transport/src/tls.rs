//! TLS of a listener, reloaded when its files change.

use super::certificate;
use super::certificate_resolver::{CertificateResolver, ServerCertificate};
use super::client_verifier::ClientVerifier;
use super::file_versions::{FileVersions, files_at};
use arc_swap::ArcSwap;
use nightjar_base::Wall;
use nightjar_platform::access;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Connection, ServerConfig, ServerConnection};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::collections::HashSet;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The maximum content of a TLS record (RFC 8446 section 5.1), and the size of its header, which rustls also counts.
const MAX_RECORD_CONTENT: usize = 1 << 14;
const RECORD_HEADER: usize = 5;

/// TLS settings of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificate chains and their keys. A client gets the first one that matches its host name and key types.
    pub pairs: Vec<(PathBuf, PathBuf)>,
    /// Files or directories with intermediate CAs, which complete a certificate that has no chain.
    pub intermediates: Vec<PathBuf>,
    /// File with the authorities of client certificates.
    pub client_ca: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub client_required: bool,
    /// File with revoked client certificates.
    pub crl: Option<PathBuf>,
    /// Which part of a client certificate is the user name.
    pub user: CertificateUser,
}

/// Which part of a client certificate is the user name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateUser {
    /// None: the client needs other credentials to identify itself.
    #[default]
    None,
    /// The common name of the subject.
    CommonName,
    /// The first alternative name: a host, an e-mail address or a URI.
    AlternativeName,
}

/// An error in a TLS file of a listener or bridge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct TlsProblem {
    /// The setting that names the file, without the listener's or bridge's name.
    pub key: &'static str,
    /// The error, with the path.
    pub text: String,
}

/// Identifies a client certificate as in a revocation list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CertificateId {
    pub(super) issuer: Vec<u8>,
    pub(super) serial: Vec<u8>,
}

/// The result of a TLS handshake.
#[derive(Clone, Debug)]
pub struct TlsInfo {
    /// `1.2` or `1.3`; `proxied` if a balancer handles TLS.
    pub version: &'static str,
    /// The user name from the client certificate.
    pub certificate_user: Option<Arc<str>>,
    /// The client's certificate.
    pub certificate: Option<CertificateInfo>,
}

/// A certificate that a client has presented.
#[derive(Clone, Debug)]
pub struct CertificateInfo(Verification);

#[derive(Clone, Debug)]
enum Verification {
    Listener(VerifiedChain),
    /// The PROXY header contains only the common name.
    Proxy(Arc<str>),
}

impl CertificateInfo {
    pub(super) fn proxied(common_name: Arc<str>) -> Self {
        Self(Verification::Proxy(common_name))
    }

    /// The common name, if a trusted proxy verified the certificate instead of the listener.
    #[must_use]
    pub fn proxied_name(&self) -> Option<&str> {
        match &self.0 {
            Verification::Listener(_) => None,
            Verification::Proxy(name) => Some(name),
        }
    }
}

#[derive(Clone, Debug)]
struct VerifiedChain {
    /// The certificate, and the intermediate CAs through which it was verified.
    chain: Vec<CertificateId>,
    /// The earliest expiry time in the chain.
    expires: Wall,
    /// The CAs that were trusted at the time of the handshake.
    authorities: Arc<Authorities>,
}

impl TlsInfo {
    /// The earliest expiry time in the client's certificate chain, if the listener has verified one.
    #[must_use]
    pub fn expires(&self) -> Option<Wall> {
        match &self.certificate.as_ref()?.0 {
            Verification::Listener(verified) => Some(verified.expires),
            Verification::Proxy(_) => None,
        }
    }
}

/// A set of CA certificates.
pub(super) type Authorities = HashSet<CertificateDer<'static>>;

/// A listener's TLS configuration, which can be reloaded.
pub struct Tls {
    settings: TlsSettings,
    loaded: ArcSwap<LoadedTls>,
}

/// The TLS configuration that was built from one version of the files.
pub(super) struct LoadedTls {
    config: Arc<ServerConfig>,
    expires: Option<Wall>,
    authorities: Arc<Authorities>,
    verifier: Option<Arc<ClientVerifier>>,
    /// The earliest expiry time of the CRLs. Cleared once the expiry has been reported.
    unreported_crl_expiry: Mutex<Option<Wall>>,
    versions: FileVersions,
}

/// Changed files that are loaded but not in use yet.
pub struct Renewal {
    tls: Arc<Tls>,
    loaded: LoadedTls,
}

impl Renewal {
    /// Uses the new files for new connections.
    pub fn commit(self) {
        self.tls.loaded.store(Arc::new(self.loaded));
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// Returns the problem with the first unusable file.
    pub fn new(settings: TlsSettings) -> Result<Arc<Self>, TlsProblem> {
        let loaded = load(&settings)?;
        Ok(Arc::new(Self { settings, loaded: ArcSwap::from_pointee(loaded) }))
    }

    /// The settings from which the configuration is loaded.
    #[must_use]
    pub fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// Loads the files again if one has changed. Existing connections are not affected.
    ///
    /// # Errors
    /// When a changed file is unusable. The loaded configuration stays in use.
    pub fn load_if_changed(self: &Arc<Self>) -> Result<Option<Renewal>, TlsProblem> {
        if FileVersions::of(paths(&self.settings)) == self.loaded.load().versions {
            return Ok(None);
        }
        Ok(Some(Renewal { tls: Arc::clone(self), loaded: load(&self.settings)? }))
    }

    /// The current configuration, for a server that does its own handshakes.
    #[doc(hidden)]
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.loaded.load().config)
    }

    /// The earliest expiry time of the server certificates.
    #[must_use]
    pub fn expires(&self) -> Option<Wall> {
        self.loaded.load().expires
    }

    /// The earliest expiry time of the CRLs, if it has passed. It is returned only once for each load of the files.
    #[must_use]
    pub fn take_ended_revocation_list(&self, now: Wall) -> Option<Wall> {
        self.loaded.load().unreported_crl_expiry.lock().take_if(|end| *end <= now)
    }

    /// The earliest expiry time (`nextUpdate`) of the CRLs.
    #[must_use]
    pub fn revocation_lists_end(&self) -> Option<Wall> {
        self.loaded.load().verifier.as_ref()?.crl_expiry
    }

    /// The issuer of a revocation list that no authority in `client_ca` or `intermediates` has signed.
    #[must_use]
    pub fn foreign_revocation_list(&self) -> Option<String> {
        self.loaded.load().verifier.as_ref()?.unknown_crl_issuer.clone()
    }

    /// Whether clients without a certificate are rejected.
    #[must_use]
    pub fn requires_certificate(&self) -> bool {
        self.settings.client_required && self.settings.client_ca.is_some()
    }

    /// Whether a client certificate is still accepted: nothing in its chain is revoked, and all authorities that may have
    /// signed it are still trusted.
    #[must_use]
    pub fn still_accepts(&self, presented: &CertificateInfo) -> bool {
        let Verification::Listener(presented) = &presented.0 else { return !self.requires_certificate() };
        let loaded = self.loaded.load();
        let is_revoked = |id| loaded.verifier.as_ref().is_some_and(|verifier| verifier.revoked.contains(id));
        !presented.chain.iter().any(is_revoked) && presented.authorities.is_subset(&loaded.authorities)
    }

    /// Creates the server side of a connection, and returns it with the configuration that it uses. `max_content` is
    /// the client's record size limit.
    pub(super) fn connection(
        &self,
        max_content: Option<usize>,
    ) -> Result<(ServerConnection, Arc<LoadedTls>), rustls::Error> {
        let loaded = self.loaded.load_full();
        let mut config = Arc::clone(&loaded.config);
        if let Some(max_content) = max_content.filter(|size| *size < MAX_RECORD_CONTENT) {
            Arc::make_mut(&mut config).max_fragment_size = Some(max_content + RECORD_HEADER);
        }
        let mut connection = ServerConnection::new(config)?;
        // The caller limits the amount of data.
        connection.set_buffer_limit(None);
        Ok((connection, loaded))
    }

    /// The result of the handshake of `connection`, which used `loaded`. Fails if the client's certificate is no longer
    /// valid, because a resumed session skips verification.
    pub(super) fn info(&self, connection: &Connection, loaded: &LoadedTls) -> Result<TlsInfo, rustls::Error> {
        let version = match connection.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_2) => "1.2",
            _ => "1.3",
        };
        let (Some([leaf, others @ ..]), Some(verifier)) = (connection.peer_certificates(), &loaded.verifier) else {
            return Ok(TlsInfo { version, certificate_user: None, certificate: None });
        };
        let now = loaded.config.time_provider.current_time().ok_or(rustls::Error::FailedToGetCurrentTime)?;
        let path = verifier.path(leaf, others, now)?;
        let (chain, ends): (Vec<_>, Vec<_>) = path.iter().chain([leaf]).filter_map(certificate::id_and_expiry).unzip();
        let expires = ends.into_iter().min().filter(|end| end.0 / 1000 > now.as_secs());
        let (expires, authorities) = (expires.ok_or(CertificateError::Expired)?, Arc::clone(&loaded.authorities));
        Ok(TlsInfo {
            version,
            certificate_user: certificate::user_name(leaf, self.settings.user).map(Into::into),
            certificate: Some(CertificateInfo(Verification::Listener(VerifiedChain { chain, expires, authorities }))),
        })
    }
}

fn paths(settings: &TlsSettings) -> impl Iterator<Item = &PathBuf> {
    let pairs = settings.pairs.iter().flat_map(|(chain, key)| [chain, key]);
    pairs.chain(&settings.intermediates).chain(&settings.client_ca).chain(&settings.crl)
}

/// An error for the file in the setting `key`.
pub fn problem(key: &'static str, path: &Path, what: impl std::fmt::Display) -> TlsProblem {
    TlsProblem { key, text: format!("{}: {what}", path.display()) }
}

pub(super) fn read_file(key: &'static str, path: &Path) -> Result<Vec<u8>, TlsProblem> {
    access::read_text(path).map(String::into_bytes).map_err(|why| {
        // DER starts with an ASN.1 SEQUENCE, here with a length of one or two bytes.
        let mut start = [0; 2];
        let is_der = fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && matches!(start, [0x30, 0x81 | 0x82]);
        let der = "expected PEM, found DER: convert the file with `openssl x509 -inform der` (replace `x509` \
             with `pkey` for a key or `crl` for a CRL)";
        problem(key, path, if is_der { der } else { &why })
    })
}

/// Loads a certificate chain and its key, and checks that they match.
pub(super) fn load_pair(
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

/// The files of these settings that cannot be read.
#[must_use]
pub fn unreadable_files(settings: &TlsSettings) -> Vec<TlsProblem> {
    let pairs = settings.pairs.iter().flat_map(|(chain, key)| [("certificate", chain), ("key", key)]);
    let all = pairs.chain(settings.crl.iter().map(|path| ("crl", path)));
    all.filter_map(|(key, path)| read_file(key, path).err()).collect()
}

fn load(settings: &TlsSettings) -> Result<LoadedTls, TlsProblem> {
    let versions = FileVersions::of(paths(settings));
    let mut expires: Option<Wall> = None;
    let provider = nightjar_crypto::tls_provider();
    let mut resolver = CertificateResolver { certificates: Vec::new(), suites: provider.cipher_suites.clone() };
    let mut intermediates = Vec::new();
    for path in &settings.intermediates {
        intermediates.extend(certificates("intermediates", path)?);
    }
    for (chain_path, key_path) in &settings.pairs {
        let mut certified = load_pair(chain_path, key_path, &provider)?;
        certificate::complete_chain(&mut certified.cert, &intermediates);
        let (until, names) =
            certificate::expiry_and_hosts(&certified.cert[0]).map_err(|why| problem("certificate", chain_path, why))?;
        if names.is_empty() {
            let file = chain_path.display();
            tracing::warn!(%file, "this certificate has no alternative names: many clients reject it or skip host name verification");
        }
        expires = Some(expires.map_or(until, |before| before.min(until)));
        resolver.certificates.push(ServerCertificate { names, certified: Arc::new(certified) });
    }
    let verifier = ClientVerifier::new(settings, &intermediates)?;
    let authorities = verifier.as_ref().map(|verifier| verifier.trusted()).unwrap_or_default();
    let unreported_crl_expiry = Mutex::new(verifier.as_ref().and_then(|verifier| verifier.crl_expiry));
    if let (Some(issuer), Some(file)) =
        (verifier.as_ref().and_then(|verifier| verifier.unknown_crl_issuer.as_ref()), &settings.crl)
    {
        let file = file.display();
        tracing::warn!(%file, issuer, "no CA in client_ca or intermediates has signed this revocation list");
    }
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12, &rustls::version::TLS13])
        .map_err(|error| problem("certificate", Path::new("TLS"), error))?;
    let mut config = match verifier.clone() {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    }
    .with_cert_resolver(Arc::new(resolver));
    // Resuming a TLS session skips the certificate check. A new ticketer with every load prevents that after a change.
    config.ticketer =
        nightjar_crypto::tls_ticketer().map_err(|error| problem("certificate", Path::new("TLS"), error))?;
    let (config, authorities) = (Arc::new(config), Arc::new(authorities));
    Ok(LoadedTls { config, expires, authorities, verifier, unreported_crl_expiry, versions })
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
