//! The files that a configuration names, and which of them changed between two reloads.

use nightjar_config::internal::Config;
use nightjar_platform::access::read_text;
use nightjar_transport::files_at;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use zeroize::Zeroizing;

/// A group of credential files, such as a certificate and its key, that are rotated and reloaded together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Credential {
    Listener(String),
    Bridge(String),
    Cluster,
    JwtKeys,
    Admin,
}

impl Credential {
    /// The configuration section that names the files.
    pub(super) fn section(&self) -> String {
        match self {
            Self::Listener(name) => format!("listeners.{name}"),
            Self::Bridge(name) => format!("bridges.{name}"),
            Self::Cluster => "cluster".to_owned(),
            Self::JwtKeys => "auth".to_owned(),
            Self::Admin => "admin".to_owned(),
        }
    }
}

/// A file or directory that a setting names.
pub(super) struct ReferencedFile {
    pub(super) setting: String,
    pub(super) path: PathBuf,
    /// The credential that the file belongs to, or `None` if the credential watcher ignores the file.
    pub(super) credential: Option<Credential>,
}

pub(super) fn referenced_files(config: &Config) -> Vec<ReferencedFile> {
    let Config { auth, access, admin, cluster, .. } = config;
    let mut files = Vec::new();
    let mut watched = |credential: Credential, settings: &[(&str, &[PathBuf])]| {
        for (key, paths) in settings {
            files.extend(paths.iter().map(|path| ReferencedFile {
                setting: format!("{}.{key}", credential.section()),
                path: path.clone(),
                credential: Some(credential.clone()),
            }));
        }
    };
    let jwks = auth.jwks_file().map(PathBuf::from);
    watched(Credential::JwtKeys, &[("jwt_jwks", jwks.as_slice()), ("jwt_public_key", auth.jwt_public_key.as_slice())]);
    let jwks = admin.sso_jwks_file().map(PathBuf::from);
    watched(
        Credential::Admin,
        &[("certificate", &admin.certificate), ("key", &admin.key), ("sso_jwks", jwks.as_slice())],
    );
    let (ca, certificate, key) = (cluster.ca.as_slice(), cluster.certificate.as_slice(), cluster.key.as_slice());
    watched(Credential::Cluster, &[("ca", ca), ("certificate", certificate), ("key", key)]);
    watched(Credential::Cluster, &[("secret_file", cluster.secret_file.as_slice())]);
    for bridge in &config.bridges {
        let (ca, certificate, key) = (bridge.ca.as_slice(), bridge.certificate.as_slice(), bridge.key.as_slice());
        watched(Credential::Bridge(bridge.name.clone()), &[("ca", ca), ("certificate", certificate), ("key", key)]);
    }
    for listener in &config.listeners {
        let settings = [
            ("certificate", &listener.certificate[..]),
            ("key", &listener.key),
            ("intermediates", &listener.intermediates),
            ("client_ca", &listener.client_ca),
            ("crl", &listener.crl),
        ];
        watched(Credential::Listener(listener.name.clone()), &settings);
    }
    let mut unwatched = |setting: &str, path: &Option<PathBuf>| {
        files.extend(path.clone().map(|path| ReferencedFile { setting: setting.to_owned(), path, credential: None }));
    };
    unwatched("access.rules", &access.rules);
    unwatched("access.mosquitto_acl", &access.mosquitto_acl);
    unwatched("auth.password_file", &auth.password_file);
    unwatched("auth.jwt_ca", &auth.jwt_ca);
    unwatched("admin.sso_ca", &admin.sso_ca);
    unwatched("auth.http_ca", &auth.http_ca);
    for bridge in &config.bridges {
        unwatched(&format!("bridges.{}.password_file", bridge.name), &bridge.password_file);
        if let Some(sink) = &bridge.sink {
            unwatched(&format!("bridges.{}.token_file", bridge.name), &sink.token_file);
            unwatched(&format!("bridges.{}.signing_secret_file", bridge.name), &sink.signing_secret_file);
        }
    }
    files
}

impl ReferencedFile {
    /// Whether a change to the file takes effect without a reload: credentials are watched, and a bridge reads its
    /// secret files whenever it connects.
    pub(super) fn applies_without_reload(&self) -> bool {
        self.credential.is_some() || self.setting.starts_with("bridges.")
    }
}

/// A digest that is identical across releases and platforms.
pub(super) fn digest<'a>(lines: impl IntoIterator<Item = &'a str>) -> u64 {
    let mut context = Context::new(&SHA256);
    lines.into_iter().flat_map(|line| [line, "\n"]).for_each(|part| context.update(part.as_bytes()));
    context.finish().as_ref().iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// The contents of the files that a configuration names.
pub(super) struct FileContents {
    /// The digest of each setting's files.
    pub(super) digests: BTreeMap<String, u64>,
    /// The setting that names the access rules file, and the text of the rules.
    pub(super) rules: Option<(String, Arc<str>)>,
}

impl FileContents {
    pub(super) fn read(config: &Config) -> Self {
        Self::from_files(referenced_files(config))
    }

    pub(super) fn from_files(files: impl IntoIterator<Item = ReferencedFile>) -> Self {
        let mut contents = Self { digests: BTreeMap::new(), rules: None };
        for ReferencedFile { setting, path, .. } in files {
            let texts: Vec<_> = files_at(&path)
                .iter()
                .map(|path| Zeroizing::new(read_text(path).unwrap_or_else(|error| error)))
                .collect();
            let mut lines: Vec<&str> =
                texts.iter().flat_map(|text| text.lines()).filter(|line| !line.is_empty()).collect();
            if setting.starts_with("access.") {
                lines.retain(|line| !line.starts_with('#'));
                contents.rules = Some((setting.clone(), lines.join("\n").into()));
            }
            let combined = contents.digests.entry(setting).or_default();
            *combined = combined.rotate_left(1) ^ digest(lines);
        }
        contents
    }

    /// The settings whose files have changed, except those in `known`.
    pub(super) fn changed_since(&self, before: &Self, known: &[String]) -> Vec<String> {
        let has_changed = |(key, now): &(&String, &u64)| before.digests.get(*key).is_some_and(|then| then != *now);
        self.digests.iter().filter(has_changed).map(|(key, _)| key.clone()).filter(|key| !known.contains(key)).collect()
    }
}
