//! TLS of a listener, reloaded when its files change.

use super::certificate;
use super::certificate_resolver::{CertificateResolver, ServerCertificate};
use super::client_verifier::ClientVerifier;
use super::file_versions::FileVersions;
use super::tls_files::{TlsProblem, certificates, load_chain_and_key, problem, read_file};
use arc_swap::ArcSwap;
use nightjar_base::Wall;
use parking_lot::Mutex;
use rustls::{CertificateError, Connection, ServerConfig, ServerConnection};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The maximum size of a TLS record's content, in bytes (RFC 8446 section 5.1).
const MAX_RECORD_CONTENT: usize = 1 << 14;
const RECORD_HEADER_BYTES: usize = 5;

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
    /// The certificate supplies no user name, so the client needs other credentials to identify itself.
    #[default]
    None,
    /// The common name of the subject.
    CommonName,
    /// The first alternative name: a host, an IP address, an e-mail address or a URI.
    AlternativeName,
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
    /// The TLS version: `1.2` or `1.3`, or `proxied` if a load balancer terminates TLS.
    pub version: &'static str,
    /// The user name from the client certificate.
    pub certificate_user: Option<Arc<str>>,
    /// The client's certificate.
    pub certificate: Option<CertificateInfo>,
}

/// A certificate that a client has presented.
#[derive(Clone, Debug)]
pub struct CertificateInfo(CertificateVerifiedBy);

#[derive(Clone, Debug)]
enum CertificateVerifiedBy {
    Listener(VerifiedChain),
    /// A proxy has verified the certificate, and has reported only its common name in the PROXY header.
    Proxy(Arc<str>),
}

impl CertificateInfo {
    pub(super) fn proxied(common_name: Arc<str>) -> Self {
        Self(CertificateVerifiedBy::Proxy(common_name))
    }

    /// The common name, if a trusted proxy verified the certificate instead of the listener.
    #[must_use]
    pub fn proxied_name(&self) -> Option<&str> {
        match &self.0 {
            CertificateVerifiedBy::Listener(_) => None,
            CertificateVerifiedBy::Proxy(name) => Some(name),
        }
    }
}

#[derive(Clone, Debug)]
struct VerifiedChain {
    /// The certificate, and the intermediate CAs through which it was verified.
    chain: Vec<CertificateId>,
    /// When the client's own certificate became valid.
    valid_from: Wall,
    /// The earliest expiry time in the chain.
    expires: Wall,
    /// The CAs that were trusted at the time of the handshake.
    authorities: Arc<Authorities>,
}

impl TlsInfo {
    /// The earliest expiry time in the client's certificate chain, if the listener has verified one.
    #[must_use]
    pub fn expires(&self) -> Option<Wall> {
        self.validity().map(|(_, until)| until)
    }

    /// When the client's certificate became valid, and when it [expires](Self::expires).
    #[must_use]
    pub fn validity(&self) -> Option<(Wall, Wall)> {
        match &self.certificate.as_ref()?.0 {
            CertificateVerifiedBy::Listener(verified) => Some((verified.valid_from, verified.expires)),
            CertificateVerifiedBy::Proxy(_) => None,
        }
    }
}

/// A set of CAs, each as its [`certificate::authority_id`].
pub(super) type Authorities = HashSet<Vec<u8>>;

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

/// A TLS configuration that was loaded from changed files, but is not in use until [`Renewal::commit`].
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
    /// Loads the certificate, key, CA and CRL files, and builds the TLS server configuration.
    ///
    /// # Errors
    /// Returns the problem with the first unusable file.
    pub fn new(settings: TlsSettings) -> Result<Arc<Self>, TlsProblem> {
        let loaded = load_tls_config(&settings)?;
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
        if FileVersions::of(tls_file_paths(&self.settings)) == self.loaded.load().versions {
            return Ok(None);
        }
        Ok(Some(Renewal { tls: Arc::clone(self), loaded: load_tls_config(&self.settings)? }))
    }

    /// The current configuration, for a server that does its own handshakes.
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

    /// Whether a client certificate is still accepted: nothing in its chain is revoked, and every CA that was trusted
    /// during its handshake is still trusted. A certificate that a proxy has verified is accepted unless the listener
    /// itself requires a certificate.
    #[must_use]
    pub fn still_accepts(&self, presented: &CertificateInfo) -> bool {
        let CertificateVerifiedBy::Listener(presented) = &presented.0 else { return !self.requires_certificate() };
        let loaded = self.loaded.load();
        let is_revoked = |id| loaded.verifier.as_ref().is_some_and(|verifier| verifier.revoked.contains(id));
        !presented.chain.iter().any(is_revoked) && presented.authorities.is_subset(&loaded.authorities)
    }

    /// Creates the server side of a connection, and returns it with the configuration that it uses. `max_content` is
    /// the client's record size limit.
    pub(super) fn new_connection(
        &self,
        max_content: Option<usize>,
    ) -> Result<(ServerConnection, Arc<LoadedTls>), rustls::Error> {
        let loaded = self.loaded.load_full();
        let mut config = Arc::clone(&loaded.config);
        if let Some(max_content) = max_content.filter(|size| *size < MAX_RECORD_CONTENT) {
            Arc::make_mut(&mut config).max_fragment_size = Some(max_content + RECORD_HEADER_BYTES);
        }
        let mut connection = ServerConnection::new(config)?;
        // rustls needs no buffer limit, because the caller limits how much data it writes at a time.
        connection.set_buffer_limit(None);
        Ok((connection, loaded))
    }

    /// The result of the handshake of `connection`, which used `loaded`. Fails if the client's certificate is no longer
    /// valid. That check is repeated here, because rustls skips verification when it resumes a session.
    pub(super) fn handshake_info(&self, connection: &Connection, loaded: &LoadedTls) -> Result<TlsInfo, rustls::Error> {
        let version = match connection.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_2) => "1.2",
            _ => "1.3",
        };
        let (Some([leaf, others @ ..]), Some(verifier)) = (connection.peer_certificates(), &loaded.verifier) else {
            return Ok(TlsInfo { version, certificate_user: None, certificate: None });
        };
        let now = loaded.config.time_provider.current_time().ok_or(rustls::Error::FailedToGetCurrentTime)?;
        let path = verifier.verified_intermediates(leaf, others, now)?;
        let (chain, ends): (Vec<_>, Vec<_>) = path.iter().chain([leaf]).filter_map(certificate::id_and_expiry).unzip();
        let expires = ends.into_iter().min().filter(|end| end.0 / 1000 > now.as_secs());
        let (expires, authorities) = (expires.ok_or(CertificateError::Expired)?, Arc::clone(&loaded.authorities));
        Ok(TlsInfo {
            version,
            certificate_user: certificate::user_name(leaf, self.settings.user).map(Into::into),
            certificate: Some(CertificateInfo(CertificateVerifiedBy::Listener(VerifiedChain {
                chain,
                valid_from: certificate::valid_from(leaf).unwrap_or_default(),
                expires,
                authorities,
            }))),
        })
    }
}

fn tls_file_paths(settings: &TlsSettings) -> impl Iterator<Item = &PathBuf> {
    let pairs = settings.pairs.iter().flat_map(|(chain, key)| [chain, key]);
    pairs.chain(&settings.intermediates).chain(&settings.client_ca).chain(&settings.crl)
}

/// An error for each certificate, key or CRL file that cannot be read. Files of CAs are not checked.
#[must_use]
pub fn unreadable_files(settings: &TlsSettings) -> Vec<TlsProblem> {
    let pairs = settings.pairs.iter().flat_map(|(chain, key)| [("certificate", chain), ("key", key)]);
    let all = pairs.chain(settings.crl.iter().map(|path| ("crl", path)));
    all.filter_map(|(key, path)| read_file(key, path).err()).collect()
}

fn load_tls_config(settings: &TlsSettings) -> Result<LoadedTls, TlsProblem> {
    let versions = FileVersions::of(tls_file_paths(settings));
    let mut expires: Option<Wall> = None;
    let provider = nightjar_crypto::tls_provider();
    let mut resolver = CertificateResolver { certificates: Vec::new(), cipher_suites: provider.cipher_suites.clone() };
    let mut intermediates = Vec::new();
    for path in &settings.intermediates {
        intermediates.extend(certificates("intermediates", path)?);
    }
    for (chain_path, key_path) in &settings.pairs {
        let mut certified = load_chain_and_key(chain_path, key_path, &provider)?;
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
    let authorities = verifier.as_ref().map(|verifier| verifier.trusted_authorities()).unwrap_or_default();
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
    // A resumed TLS session skips the certificate check. New ticket keys at every load force a full handshake after the
    // files change.
    config.ticketer =
        nightjar_crypto::tls_ticketer().map_err(|error| problem("certificate", Path::new("TLS"), error))?;
    let (config, authorities) = (Arc::new(config), Arc::new(authorities));
    Ok(LoadedTls { config, expires, authorities, verifier, unreported_crl_expiry, versions })
}
