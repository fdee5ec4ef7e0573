//! One login: asks the authentication methods in the configured order, and throttles guessing.

use crate::chain::Auth;
use crate::scram::{self, Exchange, Step};
use crate::throttle::{Guess, LoginSource};
use crate::users::can_authenticate_dynsec_users;
use crate::{ConnectionDetails, Credentials, Denied, Identity, MethodResult, Proof, Refusal, fingerprint};
use nightjar_config::AuthMethod;
use std::net::IpAddr;
use std::sync::Arc;

impl Auth {
    /// Like [`Self::login`], but takes no connection details and does not return the cause of a refusal.
    ///
    /// # Errors
    /// When the client is refused.
    #[cfg(test)]
    pub(crate) async fn authenticate(&self, attempt: &Credentials<'_>) -> Result<Identity, Denied> {
        self.login(attempt, &ConnectionDetails::default()).await.map_err(|refusal| refusal.denied)
    }

    /// Authenticates a client.
    ///
    /// # Errors
    /// When the client is refused.
    pub async fn login(&self, attempt: &Credentials<'_>, details: &ConnectionDetails) -> Result<Identity, Refusal> {
        // As in mosquitto, an empty user name counts as no credentials, with two exceptions. First, the password may be
        // a token, which MQTT 3 cannot send without a user name. Second, if the listener requires credentials, the
        // authentication methods decide, because an HTTP service may use only the client identifier.
        let has_token = self.may_grant() && attempt.password.is_some_and(|password| !password.is_empty());
        let is_nameless = attempt.user == Some("") && attempt.anonymous && !has_token;
        let has_credentials = attempt.user.is_some() || attempt.password.is_some();
        let lacks_credentials = (!has_credentials || is_nameless) && attempt.certificate_user.is_none();
        if attempt.anonymous && attempt.methods.is_some_and(<[String]>::is_empty) {
            // This listener verifies no user names, but others do. Drop the name, so that the client does not get that
            // user's rights.
            return Ok(Identity::anonymous(None));
        }
        let asks_service = lacks_credentials && attempt.anonymous && self.asks_about_anonymous(attempt.methods);
        if (lacks_credentials && !asks_service) || self.is_empty() {
            // Wrong credentials never make a client anonymous. But without any method to check them, credentials are
            // ignored.
            let claimed = attempt.user.filter(|_| !is_nameless);
            return if attempt.anonymous {
                Ok(Identity::anonymous(claimed))
            } else {
                Err(Denied::NoCredentials.into())
            };
        }
        // Box the futures, so that this function's future stays small. Most anonymous clients return earlier, and so
        // avoid the allocation.
        let mut identity = match self.callout(AuthMethod::Http).filter(|_| asks_service) {
            Some(callout) => {
                let source = LoginSource { address: attempt.address, certificate: None, client_id: attempt.client_id };
                let mut guess = self.throttle.begin_attempt(source, None, None);
                // Skip throttling, because there is no password to guess.
                guess.exempt_from_limits();
                Box::pin(callout.authenticate_anonymous(attempt, details, guess, &self.password_verifier)).await?
            }
            None => Box::pin(self.try_methods(attempt, details)).await?,
        };
        // A token or the HTTP service may name another user than CONNECT does.
        if self.has_borrowed_name(&identity) {
            return Err(Refusal::bad_credentials(
                "a dynamic security user must log in with its own password or a certificate",
            ));
        }
        // The expiry of a dynamic security user applies to every method.
        let user_expires = identity.owner().and_then(|user| self.dynsec_login(user)?.expires);
        identity.expires = identity.expires.into_iter().chain(user_expires).min();
        Ok(identity)
    }

    async fn try_methods(&self, attempt: &Credentials<'_>, details: &ConnectionDetails) -> Result<Identity, Refusal> {
        let is_dynsec_user = attempt.user.is_some_and(|user| self.is_dynsec_user(user));
        let applies = |method| {
            self.is_method_allowed(method, attempt.methods)
                && (!is_dynsec_user || can_authenticate_dynsec_users(method))
        };
        let certificate = attempt.certificate_user.or(details.certificate_subject.as_deref());
        let source = LoginSource { address: attempt.address, certificate, client_id: attempt.client_id };
        let mut guess = self.throttle.begin_attempt(source, attempt.user, attempt.password);
        // Verify a token first, so that a method that precedes `jwt` in the chain cannot throttle a valid token.
        let mut token = match self.jwt.as_ref().filter(|_| applies(AuthMethod::Jwt)) {
            Some(jwt) => {
                Some(jwt.authenticate(attempt.user, attempt.password, attempt.client_id, self.clock.tick()).await)
            }
            None => None,
        };
        if matches!(token, Some(MethodResult::Accepted(_))) {
            guess.exempt_from_limits();
        }
        let mut probable_cause = None;
        for method in self.method_order.iter().copied().filter(|method| applies(*method)) {
            let result = match (method, attempt.certificate_user) {
                (AuthMethod::Certificate, Some(user)) => {
                    return Ok(Identity { user: Some(user.into()), method: method.name(), ..Identity::default() });
                }
                (AuthMethod::Jwt, _) => match token.take() {
                    Some(MethodResult::Accepted(identity)) => return Ok(identity),
                    Some(MethodResult::Rejected(refusal)) => return Err(refusal),
                    other => other.unwrap_or(MethodResult::Unknown(None)),
                },
                (AuthMethod::Dynsec, _) => self.check_dynsec_password(attempt, &mut guess).await?,
                (AuthMethod::Password, _) => self.check_password(attempt, &mut guess).await?,
                (AuthMethod::Http | AuthMethod::Sql | AuthMethod::Ldap, _) => {
                    self.ask_service(method, attempt, details, &mut guess).await?
                }
                // SCRAM has its own exchange of packets.
                (AuthMethod::Certificate, None) | (AuthMethod::Scram, _) => continue,
            };
            match result {
                MethodResult::Accepted(identity) => return Ok(guess.record_success().map(|()| identity)?),
                MethodResult::Rejected(refusal) => return Err(guess.record_failure().map(|()| refusal)?),
                MethodResult::Unknown(cause) => probable_cause = probable_cause.or(cause),
            }
        }
        if self.password_file.is_some() || self.directory().is_some() {
            // Verify against a dummy hash, so that an unknown user takes as long as an existing one.
            let account = fingerprint(&[attempt.user.unwrap_or_default().as_bytes()]);
            self.password_verifier.verify(account, || None, attempt.password, &mut guess).await?;
        } else if self.callouts.is_empty() && self.offers_method(AuthMethod::Jwt, attempt.methods) {
            probable_cause.get_or_insert("the credentials contain no JWT; opaque tokens are not supported");
        }
        guess.record_failure()?;
        Err(probable_cause.map_or_else(|| Denied::BadCredentials.into(), Refusal::bad_credentials))
    }

    async fn check_password(&self, attempt: &Credentials<'_>, guess: &mut Guess) -> Result<MethodResult, Denied> {
        let (Some(file), Some(name)) = (&self.password_file, attempt.user) else {
            return Ok(MethodResult::Unknown(None));
        };
        let Some(user) = file.get(name) else { return Ok(MethodResult::Unknown(None)) };
        let hash = || user.password_hash.clone().or_else(|| user.scram_keys.clone().map(Into::into));
        if !self.password_verifier.verify(user.fingerprint, hash, attempt.password, guess).await? {
            return Ok(MethodResult::Rejected(Denied::BadCredentials.into()));
        }
        let proof = Proof::PasswordEntry(user.fingerprint);
        Ok(MethodResult::Accepted(Identity {
            user: Some(name.into()),
            method: AuthMethod::Password.name(),
            proof,
            ..Identity::default()
        }))
    }

    async fn ask_service(
        &self,
        method: AuthMethod,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: &mut Guess,
    ) -> Result<MethodResult, Denied> {
        let Some(callout) = self.callout(method) else { return Ok(MethodResult::Unknown(None)) };
        let mut result = callout.authenticate(attempt, details, guess, &self.password_verifier).await?;
        if let MethodResult::Accepted(Identity { user: Some(user), stored: Some(_), .. }) = &result
            && self.is_shadowed_by_password_file(method, user, attempt.methods)
        {
            // The database has matched another spelling of a name for which it would not have been asked.
            return Ok(MethodResult::Rejected(Refusal::bad_credentials(
                "this user must log in through the password file",
            )));
        }
        if let MethodResult::Accepted(Identity { user: user @ None, .. }) = &mut result {
            // Prefer the certificate's name if the certificate method is off, because the service may have checked only
            // the certificate and not the user name in CONNECT.
            let verified =
                attempt.certificate_user.filter(|_| !self.is_method_allowed(AuthMethod::Certificate, attempt.methods));
            *user = verified.or(attempt.user).or(attempt.certificate_user).map(Into::into);
        }
        Ok(result)
    }

    /// Starts an enhanced authentication (AUTH packets of MQTT 5). `None` if the method is not offered.
    #[must_use]
    pub fn start_exchange(&self, method: &str, methods: Option<&[String]>) -> Option<Exchange> {
        let file = self.password_file.as_ref().filter(|file| file.has_scram_users())?;
        let offered = method == scram::SCRAM_METHOD_NAME && self.is_method_allowed(AuthMethod::Scram, methods);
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
        let step = match exchange.handle_client_message(data) {
            // SCRAM checks the password file, which cannot authenticate a dynamic security user of the same name.
            Step::Done(identity, _) if self.has_borrowed_name(&identity) => Step::Failed,
            step => step,
        };
        // Every SCRAM proof is different, so throttling counts each wrong one as a new guess.
        let source = LoginSource { address, certificate: None, client_id: &exchange.client_id };
        let mut guess = self.throttle.begin_attempt(source, exchange.claimed_user(), Some(data));
        match step {
            Step::Failed => guess.record_failure().and(Err(Denied::BadCredentials)),
            Step::Done(..) => guess.record_success().and(Ok(step)),
            Step::Continue(_) => guess.check_not_throttled().and(Ok(step)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::AllowedMethods;
    use nightjar_base::Wall;
    use nightjar_platform::clock::Clock;
    use std::fs;
    use std::time::Duration;

    struct Fixture {
        dir: tempfile::TempDir,
        clock: Clock,
        settings: nightjar_config::Auth,
    }

    impl Fixture {
        fn new(users: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("passwords");
            fs::write(&path, users).unwrap();
            let settings = nightjar_config::Auth {
                password_file: Some(path),
                backoff_after: 2,
                ..nightjar_config::Auth::default()
            };
            Self { dir, clock: Clock::manual(Wall(1_000)), settings }
        }

        fn build_auth(&self, previous: Option<&Auth>) -> Auth {
            Auth::new(&self.settings, false, self.clock.clone(), previous).unwrap()
        }

        fn write_password_file(&self, users: &str) {
            fs::write(self.dir.path().join("passwords"), users).unwrap();
        }
    }

    fn credentials<'a>(user: Option<&'a str>, password: Option<&'a str>) -> Credentials<'a> {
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

    /// Creates a password file line in mosquitto's oldest hash format, which is fast to verify.
    fn password_line(user: &str, password: &str) -> String {
        use base64::Engine as _;
        let encode = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
        let mut context = ring::digest::Context::new(&ring::digest::SHA512);
        context.update(password.as_bytes());
        context.update(b"salt");
        format!("{user}:$6${}${}\n", encode(b"salt"), encode(context.finish().as_ref()))
    }

    #[tokio::test]
    async fn only_the_right_password_authenticates() {
        let fixture = Fixture::new(&password_line("ann", "pw"));
        let auth = fixture.build_auth(None);
        let identity = auth.authenticate(&credentials(Some("ann"), Some("pw"))).await.unwrap();
        assert_eq!((identity.owner().map(|user| &**user), identity.method), (Some("ann"), "password"));
        for (user, password, denied) in [
            (Some("ann"), Some("no"), Denied::BadCredentials),
            (Some("bob"), Some("pw"), Denied::BadCredentials),
            (Some("dan"), None, Denied::BadCredentials),
            (None, None, Denied::NoCredentials),
        ] {
            let found = auth.authenticate(&credentials(user, password)).await.err();
            assert_eq!(found, Some(denied), "{user:?} {password:?}");
        }
        for password in ["second", "third"] {
            let found = auth.authenticate(&credentials(Some("ann"), Some(password))).await.err();
            assert_eq!(found, Some(Denied::BadCredentials));
        }
        let found = auth.authenticate(&credentials(Some("ann"), Some("pw"))).await.err();
        assert_eq!(found, Some(Denied::Banned { millis: 1_000 }), "the cache must not answer throttled guesses");
        let neighbour = Credentials { client_id: "other", ..credentials(Some("ann"), Some("pw")) };
        assert!(auth.authenticate(&neighbour).await.is_ok());
        fixture.clock.advance(Duration::from_secs(1));
        assert!(auth.authenticate(&credentials(Some("ann"), Some("pw"))).await.is_ok());
    }

    #[tokio::test]
    async fn wrong_credentials_never_make_a_client_anonymous() {
        let fixture = Fixture::new(&password_line("ann", "pw"));
        let auth = fixture.build_auth(None);
        let open = |user, password| Credentials { anonymous: true, ..credentials(user, password) };
        assert_eq!(auth.authenticate(&open(None, None)).await.unwrap().method, "anonymous");
        assert!(auth.authenticate(&open(Some("ann"), Some("no"))).await.is_err());
        assert!(auth.authenticate(&open(Some("eve"), None)).await.is_err());
        for password in [None, Some(""), Some("pw")] {
            assert_eq!(
                auth.authenticate(&open(Some(""), password)).await.unwrap().user,
                None,
                "an empty name counts as no name"
            );
            let closed = fixture.build_auth(None).authenticate(&credentials(Some(""), password)).await;
            assert_eq!(
                closed.err(),
                Some(Denied::BadCredentials),
                "an empty name is wrong if credentials are required"
            );
        }
        let unconfigured = Auth::new(&nightjar_config::Auth::default(), false, fixture.clock.clone(), None).unwrap();
        let claimed = unconfigured.authenticate(&open(Some("eve"), Some("x"))).await.unwrap();
        assert!(claimed.user.is_some() && claimed.owner().is_none());
        assert_eq!(unconfigured.authenticate(&credentials(None, None)).await.err(), Some(Denied::NoCredentials));
    }

    #[tokio::test]
    async fn a_reload_revokes_changed_credentials() {
        let fixture = Fixture::new(&(password_line("ann", "pw") + &password_line("bob", "pw")));
        let before = fixture.build_auth(None);
        let ann = before.authenticate(&credentials(Some("ann"), Some("pw"))).await.unwrap();
        let bob = before.authenticate(&credentials(Some("bob"), Some("pw"))).await.unwrap();
        fixture.write_password_file(
            &(password_line("ann", "pw") + &password_line("bob", "new") + &password_line("eve", "pw")),
        );
        let after = fixture.build_auth(Some(&before));
        let here = AllowedMethods { anonymous: true, methods: None };
        assert!(after.still_stands(&ann, &here) && !after.still_stands(&bob, &here));
        let certificates = ["certificate".to_owned()];
        let other_listener = AllowedMethods { anonymous: false, methods: Some(&certificates) };
        assert!(!after.still_stands(&ann, &other_listener), "that listener accepts no passwords");
        let (anonymous, claimed) = (Identity::anonymous(None), Identity::anonymous(Some("eve")));
        assert!(after.still_stands(&anonymous, &here) && !after.still_stands(&anonymous, &other_listener));
        assert!(!after.still_stands(&claimed, &here), "names are now checked");
        assert!(
            after.authenticate(&credentials(Some("bob"), Some("pw"))).await.is_err(),
            "the cached password is tied to the old hash"
        );
        fixture.write_password_file("ann:nonsense\n");
        let problems = Auth::new(&fixture.settings, false, fixture.clock.clone(), Some(&after)).err().unwrap();
        assert!(problems[0].text.contains("passwords:1: expected a hash"), "{problems:?}");
    }

    #[tokio::test]
    async fn a_certificate_authenticates_where_it_is_allowed() {
        let fixture = Fixture::new(&password_line("ann", "pw"));
        let auth = fixture.build_auth(None);
        let credentials = Credentials { certificate_user: Some("dev"), ..credentials(None, None) };
        assert_eq!(auth.authenticate(&credentials).await.unwrap().method, "certificate");
        let only = ["password".to_owned()];
        let other_listener = Credentials { methods: Some(&only), ..credentials };
        assert_eq!(auth.authenticate(&other_listener).await.err(), Some(Denied::BadCredentials));
    }
}
