//! Watches rotating credentials: certificates, keys, CAs, CRLs, the cluster secret and JWT key sets.
//!
//! The watcher polls file metadata, which also works across symlink swaps and on network file systems. It takes its paths from
//! the active configuration and never reads the config file. If new files are invalid, the previous credentials stay in use.

use super::config_warnings::log_warnings;
use super::{NodeShared, NodeState, cluster};
use nightjar_admin::{Concern, Validity};
use nightjar_base::Wall;
use nightjar_bridge::tls_settings;
use nightjar_config::{Config, Credential};
use nightjar_transport::{DialTls, DialTlsSettings, FileVersions, Tls, certificate, certificates};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How often the files are checked.
pub(super) const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Files that keep changing are loaded after this many polls, which keeps the delay below the documented ten seconds.
const MAX_UNSETTLED_POLLS: u32 = 4;
/// A failed load is retried after this many polls, because its cause may be temporary, such as a lack of file descriptors.
const POLLS_BEFORE_RETRY: u32 = 15;
/// A file with more certificates is a public bundle, in which some CA is always about to expire.
const MAX_PRIVATE_AUTHORITIES: usize = 20;
const DAY_MILLIS: u64 = 86_400_000;

/// The watched credentials of one configuration.
pub(super) struct CredentialWatcher(BTreeMap<Credential, WatchedCredential>);

#[derive(Default)]
struct WatchedCredential {
    paths: Vec<PathBuf>,
    /// The subset of `paths` that contains this node's own certificates, whose expiry is monitored.
    certificate_paths: Vec<PathBuf>,
    /// The subset of `paths` that may contain the certificates of CAs, each with its setting.
    authority_paths: Vec<(String, PathBuf)>,
    /// The setting, the subject and the validity period of each CA.
    authorities: Vec<(String, String, Validity)>,
    change_detector: ChangeDetector,
    /// The load error that was last logged. Cleared when a load succeeds.
    load_error: Option<String>,
    /// The validity periods of the certificates in use.
    validities: Vec<Validity>,
    /// The day on which the last expiry warning was logged, and whether the certificate had already expired then.
    last_expiry_warning: Option<(u64, bool)>,
    /// The last valid TLS configuration of a bridge.
    bridge_tls: Option<(DialTlsSettings, DialTls)>,
}

/// Delays a load until the files have stopped changing. A partly written CA bundle can be valid, and would disconnect clients.
#[derive(Default)]
pub(super) struct ChangeDetector {
    last_file_versions: Option<FileVersions>,
    /// The number of polls that found changed files since the last load.
    unsettled_polls: u32,
    /// The number of polls that found unchanged files since the last load.
    polls_since_load: u32,
}

impl ChangeDetector {
    /// Records the current file metadata, and returns whether the files should be loaded now.
    pub(super) fn poll(&mut self, versions: FileVersions, has_failed: bool) -> bool {
        let is_stable = self.last_file_versions.as_ref() == Some(&versions);
        self.last_file_versions = Some(versions);
        let is_due = if is_stable {
            self.polls_since_load = self.polls_since_load.saturating_add(1);
            self.unsettled_polls > 0 || has_failed && self.polls_since_load >= POLLS_BEFORE_RETRY
        } else {
            self.unsettled_polls += 1;
            self.unsettled_polls >= MAX_UNSETTLED_POLLS
        };
        if is_due {
            (self.unsettled_polls, self.polls_since_load) = (0, 0);
        }
        is_due
    }
}

impl CredentialWatcher {
    /// Runs `load`, which reads the files of `config`. The returned watcher also detects changes that are made during
    /// `load`.
    pub(super) fn start<T, E>(config: &Config, load: impl FnOnce() -> Result<T, E>) -> Result<(Self, T), E> {
        let mut all = BTreeMap::<Credential, WatchedCredential>::new();
        for file in config.referenced_files() {
            let Some(credential) = file.credential else { continue };
            let watched = all.entry(credential).or_default();
            if file.setting.ends_with(".certificate") {
                watched.certificate_paths.push(file.path.clone());
            }
            if [".certificate", ".intermediates", ".client_ca", ".ca"].iter().any(|end| file.setting.ends_with(end)) {
                watched.authority_paths.push((file.setting, file.path.clone()));
            }
            watched.paths.push(file.path);
        }
        all.values_mut()
            .for_each(|watched| watched.change_detector.last_file_versions = Some(FileVersions::of(&watched.paths)));
        let loaded = load()?;
        for (credential, watched) in &mut all {
            watched.read_certificate_validities();
            if let Credential::Bridge(name) = credential {
                // Loading fails only if the files changed after `load` read them. The next poll reports that error.
                let _ = watched.load_bridge_tls(config, name);
            }
        }
        Ok((Self(all), loaded))
    }

    /// Replaces the watched bridge credentials with those of `new`. Pending changes to other credentials are kept.
    pub(super) fn replace_bridges(&mut self, new: Self) {
        let is_bridge = |credential: &Credential| matches!(credential, Credential::Bridge(_));
        self.0.retain(|credential, _| !is_bridge(credential));
        self.0.extend(new.0.into_iter().filter(|(credential, _)| is_bridge(credential)));
    }

    /// For each configuration section, the validity period of the certificate that needs renewal most urgently.
    pub(super) fn validities(&self, now: Wall) -> BTreeMap<String, Validity> {
        self.0
            .iter()
            .filter_map(|(credential, watched)| Some((credential.section(), watched.most_urgent_validity(now)?)))
            .collect()
    }

    /// For each setting, the CA that needs renewal most urgently, if any does.
    pub(super) fn expiring_authorities(&self, now: Wall) -> Vec<Concern> {
        let all = self.0.values().flat_map(|watched| &watched.authorities);
        let mut due: Vec<_> = all.filter(|(.., validity)| validity.needs_fleet_renewal(now)).cloned().collect();
        // An expired CA that was left in a file must not hide the next one to expire.
        due.sort_by_key(|(setting, _, validity)| (setting.clone(), validity.until <= now, validity.until));
        due.dedup_by(|(one, ..), (other, ..)| one == other);
        due.into_iter()
            .map(|(setting, subject, validity)| Concern::AuthorityExpiring { setting, subject, validity })
            .collect()
    }

    /// The sections whose changed files cannot be loaded, each with the error.
    pub(super) fn errors(&self) -> impl Iterator<Item = (String, String)> {
        self.0.iter().filter_map(|(credential, watched)| Some((credential.section(), watched.load_error.clone()?)))
    }

    /// The last valid TLS configuration of the bridges with these settings.
    pub(super) fn bridge_tls(&self, settings: &DialTlsSettings) -> Option<DialTls> {
        let mut bridges = self.0.values().filter_map(|watched| watched.bridge_tls.as_ref());
        bridges.find(|(known, _)| known == settings).map(|(_, tls)| tls.clone())
    }
}

impl WatchedCredential {
    fn load_bridge_tls(&mut self, config: &Config, name: &str) -> Result<(), String> {
        if let Some(settings) = config.bridges.iter().find(|bridge| bridge.name == name).map(tls_settings) {
            let tls = DialTls::new(&settings).map_err(|problem| problem.text)?;
            self.bridge_tls = Some((settings, tls));
        }
        Ok(())
    }

    fn read_certificate_validities(&mut self) {
        let read = |path: &PathBuf| {
            let summary = certificate::summarize(certificates("certificate", path).ok()?.first()?).ok()?;
            Some(Validity::new(summary.valid_from, summary.valid_until))
        };
        let validities = self.certificate_paths.iter().filter_map(read).collect();
        if self.validities != validities {
            (self.validities, self.last_expiry_warning) = (validities, None);
        }
        self.authorities.clear();
        for (setting, path) in &self.authority_paths {
            let all = certificates("ca", path).unwrap_or_default();
            let private = all.iter().filter(|_| all.len() <= MAX_PRIVATE_AUTHORITIES);
            // A chain begins with the broker's own certificate.
            let found = private
                .skip(usize::from(setting.ends_with(".certificate")))
                .filter_map(|der| certificate::summarize(der).ok());
            let summaries =
                found.map(|one| (setting.clone(), one.subject, Validity::new(one.valid_from, one.valid_until)));
            self.authorities.extend(summaries);
        }
        // A renewed certificate supersedes the old one with its subject.
        self.authorities
            .sort_by_key(|(setting, subject, validity)| (setting.clone(), subject.clone(), Reverse(validity.until)));
        self.authorities.dedup_by(|one, other| (&one.0, &one.1) == (&other.0, &other.1));
    }

    fn most_urgent_validity(&self, now: Wall) -> Option<Validity> {
        self.validities.iter().copied().min_by_key(|validity| (!validity.needs_renewal(now), validity.until))
    }

    /// Records the result of a load. Each error is logged once.
    fn record_load_result(&mut self, credential: &Credential, result: Result<(), String>) {
        let section = credential.section();
        match &result {
            Ok(()) => {
                self.read_certificate_validities();
                tracing::info!(%section, "loaded changed credential files");
            }
            Err(error) if self.load_error.as_ref() == Some(error) => {}
            Err(error) => {
                tracing::error!(%section, %error, "cannot load changed credential files; keeping the previous ones")
            }
        }
        self.load_error = result.err();
    }

    /// Logs when a certificate starts to need renewal, when it expires, and once a day after either.
    fn log_certificate_expiry(&mut self, credential: &Credential, now: Wall) {
        let Some(validity) = self.most_urgent_validity(now).filter(|validity| validity.needs_renewal(now)) else {
            return;
        };
        let (today, has_expired) = (now.0 / DAY_MILLIS, validity.until <= now);
        if self.last_expiry_warning.replace((today, has_expired)) == Some((today, has_expired)) {
            return;
        }
        let (listener, setting) = match credential {
            Credential::Listener(name) => (Some(tracing::field::display(name)), credential.section()),
            _ => (None, format!("{}.certificate", credential.section())),
        };
        if has_expired {
            tracing::error!(listener, setting, "a certificate has expired");
        } else {
            let (days, remaining) = ((validity.until.0 - now.0) / DAY_MILLIS, validity.remaining(now));
            tracing::warn!(listener, setting, days, remaining, "a certificate expires soon");
        }
    }
}

impl NodeShared {
    /// Loads the credential files that have changed, and logs certificates that have expired or will expire soon.
    pub(super) fn poll_credentials(&self) {
        // Hold the lock throughout, so that credentials of the old configuration cannot overwrite those of a concurrent
        // reload.
        let NodeState { credential_watcher: watcher, listeners, loaded, .. } = &mut *self.state.lock();
        let (config, now) = (&loaded.config, self.clock.now());
        for (credential, watched) in &mut watcher.0 {
            let mut tls = None;
            if let Credential::Listener(name) = credential {
                // A cluster node opens its listeners only once it has a quorum. Changes to their certificates stay
                // pending until then.
                let Some(listener) = listeners.listeners().find(|listener| *listener.name == **name) else { continue };
                tls = listener.tls();
                if let Some(end) = tls.as_ref().and_then(|tls| tls.take_ended_revocation_list(now)) {
                    let days = now.0.saturating_sub(end.0) / DAY_MILLIS;
                    tracing::warn!(listener = %name, days, "a revocation list has expired: certificates revoked after it was issued are still accepted");
                }
            }
            if watched.change_detector.poll(FileVersions::of(&watched.paths), watched.load_error.is_some()) {
                let result = match credential {
                    Credential::Listener(_) => tls.map_or(Ok(()), |tls| self.reload_listener_tls(&tls)),
                    Credential::Bridge(name) => watched.load_bridge_tls(config, name),
                    Credential::Cluster => self.reload_cluster_credentials(config),
                    Credential::JwtKeys => self.load_jwt_keys(),
                    Credential::Admin => self.reload_admin_credentials(),
                };
                if result.is_ok() {
                    log_warnings(&self.startup_mounts.stale_mount_warnings(&watched.paths));
                }
                watched.record_load_result(credential, result);
            }
            watched.log_certificate_expiry(credential, now);
        }
        if self.broker.access().auth.poll_keys() {
            self.broker.recheck_credentials();
        }
    }

    fn reload_listener_tls(&self, tls: &Arc<Tls>) -> Result<(), String> {
        if let Some(renewal) = tls.load_if_changed().map_err(|problem| problem.text)? {
            renewal.commit();
            self.broker.drop_revoked();
        }
        Ok(())
    }

    fn reload_cluster_credentials(&self, config: &Config) -> Result<(), String> {
        if let (Some(member), Some(settings)) =
            (&self.member, cluster::cluster_settings(config).map_err(|problem| problem.text)?)
        {
            member.secure(settings.security);
        }
        Ok(())
    }

    fn reload_admin_credentials(&self) -> Result<(), String> {
        self.admin_tls().map_or(Ok(()), |tls| self.reload_listener_tls(&tls))?;
        self.broker.access().auth.reload_sign_on_keys().map_err(join_errors)
    }

    fn load_jwt_keys(&self) -> Result<(), String> {
        self.broker.access().auth.reload_key_files().map_err(join_errors)?;
        self.broker.recheck_credentials();
        Ok(())
    }
}

fn join_errors(errors: Vec<nightjar_auth::FileError>) -> String {
    errors.into_iter().map(|error| error.text).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn files_are_loaded_when_they_settle_and_failures_are_retried() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ca.pem");
        let mut detector =
            ChangeDetector { last_file_versions: Some(FileVersions::of([&path])), ..ChangeDetector::default() };
        let mut poll = |has_failed| detector.poll(FileVersions::of([&path]), has_failed);
        assert!((0..2 * POLLS_BEFORE_RETRY).all(|_| !poll(false)));
        std::fs::write(&path, "").unwrap();
        assert_eq!([poll(false), poll(false), poll(false)], [false, true, false]);
        for count in 1..=MAX_UNSETTLED_POLLS {
            std::fs::write(&path, "x".repeat(count as usize)).unwrap();
            assert_eq!(poll(false), count == MAX_UNSETTLED_POLLS);
        }
        assert_eq!((0..2 * POLLS_BEFORE_RETRY).filter(|_| poll(true)).count(), 2);
    }
}
