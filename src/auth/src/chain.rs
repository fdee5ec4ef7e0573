//! The configured authentication methods, and the check whether an earlier login is still valid.

use crate::callout::Callout;
use crate::file::PasswordFile;
use crate::jwt::{Jwt, shown_user};
use crate::operators::SingleSignOn;
use crate::throttle::Throttle;
use crate::verifier::PasswordVerifier;
use crate::{AllowedMethods, FileError, Identity, Proof};
use nightjar_config::AuthMethod;
use nightjar_dynsec::Directory;
use nightjar_platform::clock::Clock;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// All configured authentication methods. A configuration reload creates a new `Auth`.
pub struct Auth {
    pub(super) method_order: Vec<AuthMethod>,
    has_configured_method: bool,
    uses_certificate_user_names: bool,
    has_mount_point_claim: bool,
    /// The listeners that accept anonymous clients only because no authentication method is configured.
    anonymous_by_default_listeners: Vec<String>,
    /// Whether any listener has an empty list of authentication methods, and so does not verify user names.
    has_unchecked_listener: bool,
    pub(super) password_file: Option<Arc<PasswordFile>>,
    pub(super) jwt: Option<Jwt>,
    pub(super) callouts: Vec<Callout>,
    pub(super) database_refresh: Duration,
    pub(super) applies_database_acl_to_all: bool,
    /// Single sign-on, which applies only to the admin API.
    pub(super) sso: Option<SingleSignOn>,
    /// The directory of dynamic security users, which the broker sets once.
    pub(super) dynsec_directory: OnceLock<Directory>,
    pub(super) password_verifier: PasswordVerifier,
    pub(super) throttle: Arc<Throttle>,
    pub(super) clock: Clock,
}

impl Auth {
    /// Creates the methods in `settings`, keeping the caches and throttling state of `previous`. `certificates` is true
    /// if any listener takes user names from client certificates.
    ///
    /// # Errors
    /// Returns every error in the configured files and keys.
    pub fn new(
        settings: &nightjar_config::Auth,
        certificates: bool,
        clock: Clock,
        previous: Option<&Self>,
    ) -> Result<Self, Vec<FileError>> {
        let mut problems = Vec::new();
        let file = settings.password_file.as_deref().map(PasswordFile::read).transpose();
        let file = file.unwrap_or_else(|errors| {
            problems.extend(errors);
            None
        });
        let jwt = Jwt::new(settings, previous.and_then(|previous| previous.jwt.as_ref())).unwrap_or_else(|errors| {
            problems.extend(errors);
            None
        });
        let callouts = AuthMethod::SERVICES.into_iter().filter_map(|method| {
            let callout =
                Callout::new(method, settings, &clock, previous.and_then(|previous| previous.callout(method)));
            callout.map_err(|error| problems.push(error)).ok()?
        });
        let callouts = callouts.collect();
        let verifier =
            PasswordVerifier::new(settings, clock.clone(), previous.map(|previous| &previous.password_verifier))
                .map_err(|error| vec![FileError { key: "auth.hash_threads", text: error.to_string() }])?;
        if !problems.is_empty() {
            return Err(problems);
        }
        Ok(Self {
            method_order: match &settings.chain {
                Some(names) => names.iter().filter_map(|name| AuthMethod::from_name(name)).collect(),
                None => AuthMethod::ALL.to_vec(),
            },
            has_configured_method: settings.is_configured(certificates),
            uses_certificate_user_names: certificates,
            has_mount_point_claim: settings.jwt_mount_point_claim.is_some(),
            anonymous_by_default_listeners: Vec::new(),
            has_unchecked_listener: false,
            password_file: file.map(Arc::new),
            jwt,
            callouts,
            database_refresh: settings.database_refresh,
            applies_database_acl_to_all: settings.database_acl_for_all,
            sso: None,
            dynsec_directory: OnceLock::new(),
            password_verifier: verifier,
            throttle: Arc::new(Throttle::new(settings, clock.clone(), previous.map(|previous| &*previous.throttle))),
            clock,
        })
    }

    pub(crate) fn callout(&self, method: AuthMethod) -> Option<&Callout> {
        self.callouts.iter().find(|callout| callout.method == method)
    }

    /// The services whose last request has failed, each with the name of its method and the cause.
    pub fn service_failures(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.callouts.iter().filter_map(|callout| Some((callout.method.name(), callout.failure()?)))
    }

    /// Whether the password file decides about `user` before `method` is asked.
    pub(crate) fn is_shadowed_by_password_file(
        &self,
        method: AuthMethod,
        user: &str,
        methods: Option<&[String]>,
    ) -> bool {
        let mut earlier = self.method_order.iter().take_while(|other| **other != method);
        earlier.any(|other| *other == AuthMethod::Password)
            && self.is_method_allowed(AuthMethod::Password, methods)
            && self.has_password_user(user)
    }

    /// Sets the listeners that accept anonymous clients only because no authentication method is configured.
    #[must_use]
    pub fn with_unsaid(self, listeners: Vec<String>) -> Self {
        Self { anonymous_by_default_listeners: listeners, ..self }
    }

    /// Records whether any listener has no authentication method, and so ignores user names.
    #[must_use]
    pub fn with_unchecked_listener(self, has_unchecked_listener: bool) -> Self {
        Self { has_unchecked_listener, ..self }
    }

    /// Whether some clients can connect with an unverified user name, so that their sessions have no owner.
    #[must_use]
    pub fn leaves_names_unchecked(&self) -> bool {
        self.is_empty() || self.has_unchecked_listener
    }

    /// Whether `listener` must reject anonymous clients after all: it accepted them only because no method was
    /// configured, and dynamic security has since been enabled.
    #[must_use]
    pub fn closes(&self, listener: &str) -> bool {
        !self.is_empty() && self.anonymous_by_default_listeners.iter().any(|name| name == listener)
    }

    /// The user name of a rejected client, in a form that is safe to display. If tokens are sent as user names, an
    /// unknown name is hidden, because it may be a damaged token.
    #[must_use]
    pub fn shown_refused<'a>(&self, user: &'a str) -> &'a str {
        let may_be_token = self.jwt.as_ref().is_some_and(Jwt::expects_token_in_user_name);
        let is_known = || self.has_password_user(user) || self.is_dynsec_user(user);
        if may_be_token && !is_known() { "(unknown user)" } else { shown_user(user) }
    }

    /// Whether no authentication method is configured. In that case, only anonymous clients can connect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_configured_method && self.directory().is_none()
    }

    /// Warnings about settings and files that probably do not do what the operator intends.
    #[must_use]
    pub fn warnings(&self, settings: &nightjar_config::Auth) -> Vec<String> {
        let token_warnings = match &self.jwt {
            Some(jwt) => jwt.warnings(settings),
            None if settings.jwt_issuer.is_some() => {
                vec!["auth.jwt_issuer has no effect without keys: set auth.jwt_discovery or auth.jwt_jwks"]
            }
            None => Vec::new(),
        };
        let skipped =
            settings.password_file.as_ref().zip(self.password_file.as_ref().and_then(|file| file.skipped_lines));
        let skipped = skipped.map(|(path, (count, first))| {
            format!("{}:{first}: this line has no colon and is skipped ({count} in total)", path.display())
        });
        token_warnings.into_iter().map(str::to_owned).chain(skipped).collect()
    }

    /// Keeps the downloaded key set in the file `path`, so that tokens work after a restart during a provider outage.
    pub fn use_key_cache(&self, path: &Path) {
        self.jwt.iter().for_each(|jwt| jwt.use_cache_file(path));
        self.sso.iter().for_each(|sso| sso.jwt.use_cache_file(&path.with_extension("sso.json")));
    }

    /// Reads the files with token keys again.
    ///
    /// # Errors
    /// If a file is invalid. The previous keys then stay in use.
    pub fn reload_key_files(&self) -> Result<(), Vec<FileError>> {
        self.jwt.as_ref().map_or(Ok(()), Jwt::reload_key_files)
    }

    /// Starts a download of the key set if one is due. Returns whether the downloaded keys have changed since the last call.
    #[must_use]
    pub fn poll_keys(&self) -> bool {
        if let Some(sso) = &self.sso {
            // Ignore whether the keys changed: the admin API verifies the token again for every request.
            sso.jwt.poll_keys(self.clock.tick());
        }
        self.jwt.as_ref().is_some_and(|jwt| jwt.poll_keys(self.clock.tick()))
    }

    /// Why the last download of the key set failed, if it did.
    #[must_use]
    pub fn key_download_error(&self) -> Option<String> {
        self.jwt.as_ref()?.download_error()
    }

    /// Makes the next login of this client ask its login service again. Cached password checks need no invalidation,
    /// because each is keyed by the stored hash.
    pub fn forget_login(&self, client_id: &str) {
        self.callouts
            .iter()
            .for_each(|callout| callout.forget_cached_verdicts(nightjar_policy::sent_client_id(client_id)));
    }

    /// The names in the password file, in no particular order.
    pub fn password_users(&self) -> impl Iterator<Item = &str> {
        self.password_file.iter().flat_map(|file| file.user_names())
    }

    /// Whether the password file has this user.
    #[must_use]
    pub fn has_password_user(&self, name: &str) -> bool {
        self.password_file.as_ref().is_some_and(|file| file.get(name).is_some())
    }

    /// The fingerprint of a user's entry in the password file.
    #[must_use]
    pub fn password_entry(&self, name: &str) -> Option<u64> {
        Some(self.password_file.as_ref()?.get(name)?.fingerprint)
    }

    /// Whether the HTTP service is asked about clients without credentials, on a listener that allows `methods`.
    #[must_use]
    pub fn asks_about_anonymous(&self, methods: Option<&[String]>) -> bool {
        self.callout(AuthMethod::Http).is_some_and(Callout::decides_anonymous_logins)
            && self.is_method_allowed(AuthMethod::Http, methods)
    }

    /// Whether `method` is configured, and usable on a listener that allows `methods`.
    #[must_use]
    pub fn offers_method(&self, method: AuthMethod, methods: Option<&[String]>) -> bool {
        let is_configured = match method {
            AuthMethod::Certificate => self.uses_certificate_user_names,
            AuthMethod::Dynsec => self.directory().is_some(),
            AuthMethod::Password | AuthMethod::Scram => self.password_file.is_some(),
            AuthMethod::Jwt => self.jwt.is_some(),
            AuthMethod::Http | AuthMethod::Sql | AuthMethod::Ldap => self.callout(method).is_some(),
        };
        is_configured && self.is_method_allowed(method, methods)
    }

    /// Whether any configured authentication method can assign groups or access rights to a client.
    #[must_use]
    pub fn may_grant(&self) -> bool {
        AuthMethod::ALL.into_iter().any(|method| match method {
            AuthMethod::Jwt => self.jwt.is_some(),
            AuthMethod::Http | AuthMethod::Sql | AuthMethod::Ldap => self.callout(method).is_some(),
            AuthMethod::Certificate | AuthMethod::Dynsec | AuthMethod::Password | AuthMethod::Scram => false,
        })
    }

    /// Whether a token or the HTTP service can assign a mount point.
    #[must_use]
    pub fn may_assign_mount_points(&self) -> bool {
        self.has_mount_point_claim || self.callout(AuthMethod::Http).is_some()
    }

    /// Whether `method` is in `auth.chain` and among a listener's `methods`, regardless of whether it is configured.
    pub(crate) fn is_method_allowed(&self, method: AuthMethod, methods: Option<&[String]>) -> bool {
        self.method_order.contains(&method)
            && methods.is_none_or(|methods| methods.iter().any(|name| name == method.name()))
    }

    /// Whether the credentials behind `identity` are still valid at a listener, after a reload or a change of users.
    #[must_use]
    pub fn still_stands(&self, identity: &Identity, listener: &AllowedMethods<'_>) -> bool {
        let is_allowed_here = match identity.method {
            "admin" | "bridge" => true,
            _ if identity.lacks_credentials => listener.anonymous && self.asks_about_anonymous(listener.methods),
            "anonymous" if self.asks_about_anonymous(listener.methods) => false,
            // An anonymous client with an unverified user name may stay only while no method could verify that name.
            "anonymous" => listener.anonymous && (identity.user.is_none() || self.is_empty()),
            name => AuthMethod::from_name(name).is_some_and(|method| self.is_method_allowed(method, listener.methods)),
        };
        // While there is a database, the refresh notices changed permissions.
        let has_lost_database = identity.has_database_rules() && self.refresh_pace().is_none();
        is_allowed_here && self.is_proof_valid(identity) && !self.has_borrowed_name(identity) && !has_lost_database
    }

    fn is_proof_valid(&self, identity: &Identity) -> bool {
        match identity.proof {
            Proof::None => true,
            Proof::Service(fingerprint) => self.callouts.iter().any(|callout| callout.fingerprint() == fingerprint),
            Proof::PasswordEntry(fingerprint) => {
                let user = identity.user.as_deref().unwrap_or_default();
                self.password_file.as_ref().is_some_and(|file| file.user_has_fingerprint(user, fingerprint))
            }
            Proof::User(fingerprint) => {
                self.is_user_unchanged(identity.user.as_deref().unwrap_or_default(), fingerprint)
            }
            Proof::Key(fingerprint) => self.jwt.as_ref().is_some_and(|jwt| jwt.has_key(fingerprint)),
        }
    }
}
