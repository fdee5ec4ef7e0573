//! Asks the authentication methods in the configured order.

use super::backoff::{self, Backoff};
use super::callout::Callout;
use super::file::PasswordFile;
use super::hash::Hash;
use super::jwt::{Jwt, shown_user};
use super::pool::Pool;
use super::scram::{self, Exchange, Step};
use super::{AllowedMethods, Credentials, Denied, FileError, Identity, MethodResult, Proof, fingerprint};
use crate::cache::VerdictCache;
use crate::users::proves_known_names;
use nightjar_dynsec::Directory;
use nightjar_platform::clock::Clock;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

/// Maximum number of cached passwords.
const MAX_VERIFIED: usize = 100_000;
/// The methods in their default order.
const DEFAULT_CHAIN: [&str; 6] = ["certificate", "dynsec", "password", "jwt", "http", "scram"];

/// Checked for unknown users, so that the response time does not reveal which users exist.
pub(super) static UNKNOWN_USER_HASH: LazyLock<Hash> = LazyLock::new(|| Hash::make(b""));

/// All authentication methods. Immutable; a reload creates a new value.
pub struct Auth {
    chain: Vec<String>,
    configured: bool,
    /// The listeners that do not say whether they take anonymous clients.
    unsaid: Vec<String>,
    /// Whether a listener asks no method.
    has_unchecked_listener: bool,
    file: Option<Arc<PasswordFile>>,
    jwt: Option<Jwt>,
    callout: Option<Callout>,
    /// Users that change while the broker runs.
    pub(super) directory: OnceLock<Directory>,
    pub(super) pool: Arc<Pool>,
    backoff: Arc<Backoff>,
    limits: backoff::BackoffLimits,
    pub(super) verified: Arc<VerdictCache<()>>,
    pub(super) verified_for: Duration,
    pub(super) clock: Clock,
}

impl Auth {
    /// Creates the methods in `settings`. Caches and delays of `previous` are kept. `certificates`: a listener takes
    /// user names from client certificates.
    ///
    /// # Errors
    /// With every mistake in files and keys.
    pub fn new(
        settings: &nightjar_config::Auth,
        certificates: bool,
        clock: Clock,
        previous: Option<&Self>,
    ) -> Result<Self, Vec<FileError>> {
        let mut problems = Vec::new();
        let file = settings.password_file.as_deref().map(PasswordFile::read).transpose();
        let file = file.unwrap_or_else(|wrong| {
            problems.extend(wrong);
            None
        });
        let jwt = Jwt::new(settings).unwrap_or_else(|wrong| {
            problems.extend(wrong);
            None
        });
        let callout = Callout::new(settings, previous.and_then(|previous| previous.callout.as_ref()));
        let callout = callout.unwrap_or_else(|wrong| {
            problems.push(wrong);
            None
        });
        let (threads, queue) = (settings.hash_threads, settings.hash_queue);
        let same = |previous: &&Self| (previous.pool.threads, previous.pool.queue) == (threads, queue);
        let pool = match previous.filter(same) {
            Some(previous) => Ok(Arc::clone(&previous.pool)),
            None => Pool::new("auth-hash", threads, queue).map(Arc::new),
        };
        let pool = pool.map_err(|error| vec![FileError { key: "auth.hash_threads", text: error.to_string() }])?;
        if !problems.is_empty() {
            return Err(problems);
        }
        let remembered = |previous: &Self| (Arc::clone(&previous.backoff), Arc::clone(&previous.verified));
        let (backoff, verified) =
            previous.map_or_else(|| (Arc::default(), Arc::new(VerdictCache::new(MAX_VERIFIED))), remembered);
        Ok(Self {
            chain: settings.chain.clone().unwrap_or_else(|| DEFAULT_CHAIN.map(str::to_owned).to_vec()),
            configured: settings.is_configured(certificates),
            unsaid: Vec::new(),
            has_unchecked_listener: false,
            file: file.map(Arc::new),
            jwt,
            callout,
            directory: OnceLock::new(),
            pool,
            backoff,
            limits: backoff::BackoffLimits {
                free_failures: settings.backoff_after,
                first_delay: settings.backoff_first,
                max_delay: settings.backoff_max,
            },
            verified,
            verified_for: settings.verified_cache,
            clock,
        })
    }

    /// Names the listeners that take anonymous clients only for lack of any method.
    #[must_use]
    pub fn with_unsaid(self, listeners: Vec<String>) -> Self {
        Self { unsaid: listeners, ..self }
    }

    /// Says whether a listener asks no method, and ignores names.
    #[must_use]
    pub fn with_unchecked_listener(self, has_unchecked_listener: bool) -> Self {
        Self { has_unchecked_listener, ..self }
    }

    /// Whether some clients give a name that nothing checks, so that their sessions have no owner.
    #[must_use]
    pub fn leaves_names_unchecked(&self) -> bool {
        self.is_empty() || self.has_unchecked_listener
    }

    /// Whether a listener takes no anonymous clients although the configuration would: users are a method too.
    #[must_use]
    pub fn closes(&self, listener: &str) -> bool {
        !self.is_empty() && self.unsaid.iter().any(|name| name == listener)
    }

    /// The user name of a client that was refused, as it may be shown. Where tokens come as user names, what looks like
    /// none may be one with a slip in it.
    #[must_use]
    pub fn shown_refused<'a>(&self, user: &'a str) -> &'a str {
        let may_be_token = self.jwt.as_ref().is_some_and(Jwt::is_in_user_name);
        let is_known = || self.file.as_ref().is_some_and(|file| file.get(user).is_some()) || self.is_known(user);
        if may_be_token && !is_known() { "(no known name)" } else { shown_user(user) }
    }

    /// Whether no method is configured. Then only anonymous clients can connect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.configured && self.directory().is_none()
    }

    /// Authenticates a client.
    ///
    /// # Errors
    /// When it is refused.
    pub async fn authenticate(&self, attempt: &Credentials<'_>) -> Result<Identity, Denied> {
        // An empty name is none, as mosquitto has it. But before MQTT 5 a token needs a name beside it. And where a name is
        // needed, methods judge it as any other: a service may go by the client identifier alone.
        let has_token = self.may_grant() && attempt.password.is_some_and(|password| !password.is_empty());
        let is_nameless = attempt.user == Some("") && attempt.anonymous && !has_token;
        let has_credentials = attempt.user.is_some() || attempt.password.is_some();
        let nothing = (!has_credentials || is_nameless) && attempt.certificate_user.is_none();
        if attempt.anonymous && attempt.methods.is_some_and(<[String]>::is_empty) {
            // Elsewhere names are proved, so a claimed one must not have their rights.
            return Ok(Identity::anonymous(None));
        }
        if nothing || self.is_empty() {
            // Wrong credentials never make a client anonymous. But without any method to check them, credentials are
            // ignored.
            let claimed = attempt.user.filter(|_| !is_nameless);
            return if attempt.anonymous { Ok(Identity::anonymous(claimed)) } else { Err(Denied::NoCredentials) };
        }
        let now = self.clock.tick();
        let parts = [attempt.user.unwrap_or_default().as_bytes(), attempt.password.unwrap_or_default()];
        if let Some(identity) = self.cached_identity(attempt) {
            return Ok(identity);
        }
        let millis = self.backoff.remaining_millis(attempt.address, attempt.user, now);
        if millis > 0 {
            return Err(Denied::Banned { millis });
        }
        match self.ask_methods(attempt).await? {
            MethodResult::Yes(mut identity) => {
                self.backoff.record_success(attempt.address, attempt.user);
                // A user ends at its date, however it has shown who it is.
                let end = identity.owner().and_then(|user| self.login_of(user)?.expires);
                identity.expires = identity.expires.into_iter().chain(end).min();
                Ok(identity)
            }
            refused => {
                let credentials = fingerprint(&parts);
                self.backoff.record_failure(attempt.address, attempt.user, credentials, &self.limits, now);
                Err(if let MethodResult::KeptOut(why) = refused {
                    Denied::KeptOut(why)
                } else {
                    Denied::BadCredentials
                })
            }
        }
    }

    /// The methods that count for a login, in their order.
    fn methods_for<'a>(&'a self, attempt: &'a Credentials<'_>) -> impl Iterator<Item = &'a str> {
        let is_known = attempt.user.is_some_and(|user| self.is_known(user));
        let methods = self.chain.iter().map(String::as_str);
        methods.filter(move |method| is_allowed(attempt, method) && (!is_known || proves_known_names(method)))
    }

    async fn ask_methods(&self, attempt: &Credentials<'_>) -> Result<MethodResult, Denied> {
        let mut hashed = false;
        for method in self.methods_for(attempt) {
            let result = match method {
                "certificate" => attempt.certificate_user.map_or(MethodResult::Unknown, |user| {
                    MethodResult::Yes(Identity {
                        user: Some(user.into()),
                        method: "certificate",
                        ..Identity::default()
                    })
                }),
                "password" => {
                    let result = self.check_password(attempt).await?;
                    hashed |= matches!(result, MethodResult::No);
                    result
                }
                "dynsec" => {
                    let result = self.check_user(attempt).await?;
                    hashed |= matches!(result, MethodResult::No);
                    result
                }
                "jwt" => match &self.jwt {
                    Some(jwt) => jwt.authenticate(attempt.user, attempt.password, attempt.client_id),
                    None => MethodResult::Unknown,
                },
                "http" => match &self.callout {
                    Some(callout) => callout.authenticate(attempt, self.clock.tick(), self.clock.now()).await?,
                    None => MethodResult::Unknown,
                },
                _ => MethodResult::Unknown,
            };
            match result {
                MethodResult::Unknown => {}
                // A token may name another user than CONNECT does.
                MethodResult::Yes(identity) if self.has_borrowed_name(&identity) => return Ok(MethodResult::No),
                result => return Ok(result),
            }
        }
        let has_passwords = self.file.is_some() || self.directory().is_some();
        if let (true, Some(password), false) = (has_passwords, attempt.password, hashed) {
            // Take as long as for an existing user.
            let password = zeroize::Zeroizing::new(password.to_vec());
            self.pool.run(move || UNKNOWN_USER_HASH.verify(&password)).await.map_err(|_| Denied::Busy)?;
        }
        Ok(MethodResult::Unknown)
    }

    async fn check_password(&self, attempt: &Credentials<'_>) -> Result<MethodResult, Denied> {
        let (Some(file), Some(name)) = (&self.file, attempt.user) else { return Ok(MethodResult::Unknown) };
        let Some(user) = file.get(name) else { return Ok(MethodResult::Unknown) };
        // An empty password is always wrong, even if the file has a hash of it.
        let Some(password) = attempt.password.filter(|it| !it.is_empty()) else { return Ok(MethodResult::No) };
        let Some(hash) = user.password.as_ref().or(user.scram.as_ref()).cloned() else { return Ok(MethodResult::No) };
        let digest = self.verified.digest(&[name.as_bytes(), password, &user.fingerprint.to_le_bytes()]);
        let password = zeroize::Zeroizing::new(password.to_vec());
        let right = self.pool.run(move || hash.verify(&password)).await.map_err(|_| Denied::Busy)?;
        if !right {
            return Ok(MethodResult::No);
        }
        self.verified.insert(digest, (), self.verified_for, self.clock.tick());
        Ok(MethodResult::Yes(password_identity(name, user.fingerprint)))
    }

    /// The identity of credentials that were verified recently, if the user's lines in the file have not changed.
    fn cached_identity(&self, attempt: &Credentials<'_>) -> Option<Identity> {
        let (name, password) = (attempt.user?, attempt.password?);
        // Only if no earlier method could decide differently.
        let mut methods = self.methods_for(attempt);
        let passes_on = |method: &str| match method {
            "certificate" => attempt.certificate_user.is_none(),
            "dynsec" => !self.is_known(name),
            _ => false,
        };
        match methods.find(|method| !passes_on(method))? {
            "dynsec" => return self.cached_user(attempt),
            "password" => {}
            _ => return None,
        }
        let user = self.file.as_ref()?.get(name)?;
        let digest = self.verified.digest(&[name.as_bytes(), password, &user.fingerprint.to_le_bytes()]);
        self.verified.get(&digest, self.clock.tick()).map(|()| password_identity(name, user.fingerprint))
    }

    /// Starts an enhanced authentication (AUTH packets of MQTT 5). `None` if the method is not offered.
    #[must_use]
    pub fn start_exchange(&self, method: &str, methods: Option<&[String]>) -> Option<Exchange> {
        let file = self.file.as_ref().filter(|file| file.has_scram())?;
        let offered = method == scram::METHOD && self.is_offered("scram", methods);
        offered.then(|| Exchange::new(Arc::clone(file)))
    }

    /// Handles the client's next message in an enhanced authentication.
    ///
    /// # Errors
    /// When authentication failed, or the client must wait after earlier failures.
    pub fn continue_exchange(
        &self,
        exchange: &mut Exchange,
        address: Option<IpAddr>,
        data: &[u8],
    ) -> Result<Step, Denied> {
        let now = self.clock.tick();
        let step = match exchange.step(data) {
            // Its password is the one there, and not that of the file.
            Step::Done(identity, _) if self.has_borrowed_name(&identity) => Step::Failed,
            step => step,
        };
        let millis = self.backoff.remaining_millis(address, exchange.user(), now);
        if millis > 0 {
            return Err(Denied::Banned { millis });
        }
        match step {
            Step::Failed => {
                // Every proof is different, so each one counts as a failure.
                self.backoff.record_failure(address, exchange.user(), fingerprint(&[data]), &self.limits, now);
                return Err(Denied::BadCredentials);
            }
            Step::Done(..) => self.backoff.record_success(address, exchange.user()),
            Step::Continue(_) => {}
        }
        Ok(step)
    }

    /// Whether a method can assign groups or access rights to a client.
    #[must_use]
    pub fn may_grant(&self) -> bool {
        self.jwt.is_some() || self.callout.is_some()
    }

    /// Whether `method` is configured, and allowed at a listener with these `methods`.
    pub(crate) fn is_offered(&self, method: &str, methods: Option<&[String]>) -> bool {
        self.chain.iter().any(|name| name == method)
            && methods.is_none_or(|methods| methods.iter().any(|name| name == method))
    }

    /// Whether the credentials behind `identity` are still valid at a listener, after a reload or a change of users.
    #[must_use]
    pub fn still_stands(&self, identity: &Identity, listener: &AllowedMethods<'_>) -> bool {
        let is_allowed_here = match identity.method {
            "admin" | "bridge" => true,
            // Before the reload no method could check the name, now one can.
            "anonymous" => listener.anonymous && (identity.user.is_none() || self.is_empty()),
            method => self.is_offered(method, listener.methods),
        };
        is_allowed_here && self.is_proof_valid(identity) && !self.has_borrowed_name(identity)
    }

    fn is_proof_valid(&self, identity: &Identity) -> bool {
        match identity.proof {
            Proof::None => true,
            Proof::Service(mark) => self.callout.as_ref().is_some_and(|callout| callout.fingerprint() == mark),
            Proof::Line(line) => {
                let user = identity.user.as_deref().unwrap_or_default();
                self.file.as_ref().is_some_and(|file| file.has_fingerprint(user, line))
            }
            Proof::User(mark) => self.is_user_unchanged(identity.user.as_deref().unwrap_or_default(), mark),
            Proof::Key(mark) => self.jwt.as_ref().is_some_and(|jwt| jwt.has_key(mark)),
        }
    }
}

fn is_allowed(attempt: &Credentials<'_>, method: &str) -> bool {
    attempt.methods.is_none_or(|methods| methods.iter().any(|counts| counts == method))
}

fn password_identity(user: &str, line: u64) -> Identity {
    Identity { user: Some(user.into()), method: "password", proof: Proof::Line(line), ..Identity::default() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_base::Wall;
    use std::fs;

    struct Case {
        folder: tempfile::TempDir,
        clock: Clock,
        settings: nightjar_config::Auth,
    }

    impl Case {
        fn new(users: &str) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("passwords");
            fs::write(&path, users).unwrap();
            let settings = nightjar_config::Auth {
                password_file: Some(path),
                backoff_after: 2,
                ..nightjar_config::Auth::default()
            };
            Self { folder, clock: Clock::manual(Wall(1_000)), settings }
        }

        fn auth(&self, previous: Option<&Auth>) -> Auth {
            Auth::new(&self.settings, false, self.clock.clone(), previous).unwrap()
        }

        fn write(&self, users: &str) {
            fs::write(self.folder.path().join("passwords"), users).unwrap();
        }
    }

    fn attempt<'a>(user: Option<&'a str>, password: Option<&'a str>) -> Credentials<'a> {
        Credentials {
            client_id: "c",
            user,
            password: password.map(str::as_bytes),
            address: Some([10, 0, 0, 1].into()),
            listener: "main",
            certificate_user: None,
            anonymous: false,
            methods: None,
        }
    }

    /// A line with a cheap hash, in mosquitto's oldest format.
    fn line(user: &str, password: &str) -> String {
        use base64::Engine as _;
        let encode = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
        let mut context = ring::digest::Context::new(&ring::digest::SHA512);
        context.update(password.as_bytes());
        context.update(b"salt");
        format!("{user}:$6${}${}\n", encode(b"salt"), encode(context.finish().as_ref()))
    }

    #[tokio::test]
    async fn only_the_right_password_authenticates() {
        let case = Case::new(&line("ann", "pw"));
        let auth = case.auth(None);
        let identity = auth.authenticate(&attempt(Some("ann"), Some("pw"))).await.unwrap();
        assert_eq!((identity.owner().map(|user| &**user), identity.method), (Some("ann"), "password"));
        for (user, password, denied) in [
            (Some("ann"), Some("no"), Denied::BadCredentials),
            (Some("bob"), Some("pw"), Denied::BadCredentials),
            (Some("dan"), None, Denied::BadCredentials),
            (None, None, Denied::NoCredentials),
        ] {
            // After failures with three names this address must wait.
            let found = auth.authenticate(&attempt(user, password)).await.err();
            assert_eq!(found, Some(denied), "{user:?} {password:?}");
        }
        let found = auth.authenticate(&attempt(Some("eve"), Some("pw"))).await.err();
        assert_eq!(found, Some(Denied::Banned { millis: 1_000 }));
        assert!(auth.authenticate(&attempt(Some("ann"), Some("pw"))).await.is_ok(), "who was right is remembered");
        case.clock.advance(Duration::from_secs(1));
        let found = auth.authenticate(&attempt(Some("eve"), Some("pw"))).await.err();
        assert_eq!(found, Some(Denied::BadCredentials));
    }

    #[tokio::test]
    async fn wrong_credentials_never_make_a_client_anonymous() {
        let case = Case::new(&line("ann", "pw"));
        let auth = case.auth(None);
        let open = |user, password| Credentials { anonymous: true, ..attempt(user, password) };
        assert_eq!(auth.authenticate(&open(None, None)).await.unwrap().method, "anonymous");
        assert!(auth.authenticate(&open(Some("ann"), Some("no"))).await.is_err());
        assert!(auth.authenticate(&open(Some("eve"), None)).await.is_err());
        for password in [None, Some(""), Some("pw")] {
            assert_eq!(auth.authenticate(&open(Some(""), password)).await.unwrap().user, None, "an empty name is none");
            let closed = case.auth(None).authenticate(&attempt(Some(""), password)).await;
            assert_eq!(closed.err(), Some(Denied::BadCredentials), "where a name is needed, it is a wrong one");
        }
        let nobody = Auth::new(&nightjar_config::Auth::default(), false, case.clock.clone(), None).unwrap();
        let claimed = nobody.authenticate(&open(Some("eve"), Some("x"))).await.unwrap();
        assert!(claimed.user.is_some() && claimed.owner().is_none());
        assert_eq!(nobody.authenticate(&attempt(None, None)).await.err(), Some(Denied::NoCredentials));
    }

    #[tokio::test]
    async fn a_reload_revokes_changed_credentials() {
        let case = Case::new(&(line("ann", "pw") + &line("bob", "pw")));
        let before = case.auth(None);
        let ann = before.authenticate(&attempt(Some("ann"), Some("pw"))).await.unwrap();
        let bob = before.authenticate(&attempt(Some("bob"), Some("pw"))).await.unwrap();
        case.write(&(line("ann", "pw") + &line("bob", "new") + &line("eve", "pw")));
        let after = case.auth(Some(&before));
        let here = AllowedMethods { anonymous: true, methods: None };
        assert!(after.still_stands(&ann, &here) && !after.still_stands(&bob, &here));
        let certificates = ["certificate".to_owned()];
        let other_listener = AllowedMethods { anonymous: false, methods: Some(&certificates) };
        assert!(!after.still_stands(&ann, &other_listener), "passwords do not count there any more");
        let (nobody, somebody) = (Identity::anonymous(None), Identity::anonymous(Some("eve")));
        assert!(after.still_stands(&nobody, &here) && !after.still_stands(&nobody, &other_listener));
        assert!(!after.still_stands(&somebody, &here), "there is somebody now who judges names");
        assert!(after.authenticate(&attempt(Some("bob"), Some("pw"))).await.is_err(), "what is remembered is the line");
        case.write("ann:nonsense\n");
        let problems = Auth::new(&case.settings, false, case.clock.clone(), Some(&after)).err().unwrap();
        assert!(problems[0].text.contains("passwords:1: expected a hash"), "{problems:?}");
    }

    #[tokio::test]
    async fn a_certificate_authenticates_where_it_is_allowed() {
        let case = Case::new(&line("ann", "pw"));
        let auth = case.auth(None);
        let credentials = Credentials { certificate_user: Some("dev"), ..attempt(None, None) };
        assert_eq!(auth.authenticate(&credentials).await.unwrap().method, "certificate");
        let only = ["password".to_owned()];
        let other_listener = Credentials { methods: Some(&only), ..credentials };
        assert_eq!(auth.authenticate(&other_listener).await.err(), Some(Denied::BadCredentials));
    }
}
