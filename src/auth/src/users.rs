//! Authenticates dynamic security users. Such a user can log in only with its own password or a client certificate.

use crate::chain::Auth;
use crate::hash::{Hash, StoredHash};
use crate::throttle::Guess;
use crate::{Credentials, Denied, Identity, MethodResult, Proof, fingerprint};
use nightjar_config::AuthMethod;
use nightjar_dynsec::{Command, Directory, FileNotes, KeptOut, Login, Password, PasswordHash, RoleRights};
use nightjar_platform::task;
use nightjar_policy::sent_client_id;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// How many times hashing a new password is attempted while logins keep the hashing queue full.
const MAX_HASH_ATTEMPTS: u32 = 200;
/// The pause between two attempts to hash a new password.
const HASH_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Removes the unsupported password hashes from imported users, and adds a note for each.
pub fn check_hashes(commands: &mut [Command], notes: &mut FileNotes) {
    for command in commands {
        let Command::CreateUser(name, details) = command else { continue };
        let error = details.password.as_ref().and_then(|PasswordHash(text)| StoredHash::parse(text).err());
        if let Some(why) = error {
            details.password = None;
            notes.add_bounded(format!("user {name:?} cannot log in until a new password is set: {why}"));
        }
    }
}

impl Auth {
    /// Sets the directory of dynamic security users. The broker calls this once; later calls have no effect.
    pub fn use_directory(&self, directory: Directory) {
        let _ = self.dynsec_directory.set(directory);
    }

    /// The directory of users, if dynamic security is enabled.
    #[must_use]
    pub fn directory(&self) -> Option<&Directory> {
        self.dynsec_directory.get().filter(|directory| directory.is_on())
    }

    pub(crate) fn dynsec_login(&self, name: &str) -> Option<Login> {
        self.directory()?.read().login(name)
    }

    /// Whether dynamic security manages this user. If so, the user can log in only with its own password or a
    /// certificate.
    pub(crate) fn is_dynsec_user(&self, name: &str) -> bool {
        self.directory().is_some_and(|directory| directory.read().user(name).is_some())
    }

    /// Whether `identity` has the name of a dynamic security user, but was authenticated by a method that is not valid
    /// for such users.
    #[must_use]
    pub fn has_borrowed_name(&self, identity: &Identity) -> bool {
        // A bridge may run as such a user, because its name comes from the configuration.
        identity.method != "bridge"
            && !AuthMethod::from_name(identity.method).is_some_and(can_authenticate_dynsec_users)
            && identity.owner().is_some_and(|user| self.is_dynsec_user(user))
    }

    fn dynsec_rejection_reason(&self, name: &str, client_id: &str) -> Option<KeptOut> {
        self.directory()?.read().keeps_out(name, sent_client_id(client_id), self.clock.now())
    }

    /// The reason why the user may not connect with this client identifier, if any. Applies to every authentication
    /// method.
    #[must_use]
    pub fn keeps_out(&self, identity: &Identity, client_id: &str) -> Option<KeptOut> {
        self.dynsec_rejection_reason(identity.owner().filter(|_| identity.method != "bridge")?, client_id)
    }

    /// The client's current rights from its roles, if dynamic security applies to it.
    #[must_use]
    pub fn role_rights(&self, user: Option<&str>, client_id: &str) -> Option<RoleRights> {
        self.directory()?.read().rights(user, sent_client_id(client_id), self.clock.now())
    }

    /// Whether dynamic security users can log in with a password at a listener with these `methods`.
    #[must_use]
    pub fn asks_users(&self, methods: Option<&[String]>) -> bool {
        self.is_method_allowed(AuthMethod::Dynsec, methods)
    }

    /// Hashes a new password, waiting for a free hashing thread if necessary.
    ///
    /// # Errors
    /// [`Denied::Busy`] if logins keep the hashing queue full for about ten seconds.
    pub async fn hash_password(&self, Password(password): Password) -> Result<PasswordHash, Denied> {
        let password = Arc::new(Zeroizing::new(password.into_bytes()));
        for _ in 0..MAX_HASH_ATTEMPTS {
            let password = Arc::clone(&password);
            match self.password_verifier.pool.run(move || Hash::make(&password).to_text()).await {
                Ok(hash) => return Ok(PasswordHash(hash.into())),
                Err(_) => task::sleep(HASH_RETRY_DELAY).await,
            }
        }
        Err(Denied::Busy)
    }

    pub(crate) async fn check_dynsec_password(
        &self,
        attempt: &Credentials<'_>,
        guess: &mut Guess,
    ) -> Result<MethodResult, Denied> {
        let Some(name) = attempt.user else { return Ok(MethodResult::Unknown(None)) };
        let Some(login) = self.dynsec_login(name) else { return Ok(MethodResult::Unknown(None)) };
        let hash = || login.password.as_ref().and_then(|PasswordHash(text)| StoredHash::parse(text).ok());
        let account = login_fingerprint(name, &login);
        if !self.password_verifier.verify(account, hash, attempt.password, guess).await? {
            return Ok(MethodResult::Rejected(Denied::BadCredentials.into()));
        }
        // Check this only after verifying the password, so that the response time does not reveal a disabled user.
        if let Some(why) = self.dynsec_rejection_reason(name, attempt.client_id) {
            return Ok(MethodResult::Rejected(Denied::KeptOut(why).into()));
        }
        let (user, expires, proof) = (Some(name.into()), login.expires, Proof::User(account));
        Ok(MethodResult::Accepted(Identity {
            user,
            method: AuthMethod::Dynsec.name(),
            expires,
            proof,
            ..Identity::default()
        }))
    }

    /// Whether the user's login settings still have the fingerprint `before`.
    pub(crate) fn is_user_unchanged(&self, name: &str, before: u64) -> bool {
        self.dynsec_login(name).is_some_and(|login| login_fingerprint(name, &login) == before)
    }
}

/// Whether `method` may authenticate a dynamic security user.
pub(crate) fn can_authenticate_dynsec_users(method: AuthMethod) -> bool {
    match method {
        AuthMethod::Dynsec | AuthMethod::Certificate => true,
        AuthMethod::Password
        | AuthMethod::Jwt
        | AuthMethod::Http
        | AuthMethod::Sql
        | AuthMethod::Ldap
        | AuthMethod::Scram => false,
    }
}

/// A fingerprint of all settings that determine whether a user may log in.
fn login_fingerprint(name: &str, login: &Login) -> u64 {
    let Login { password, client_id, disabled, expires } = login;
    let password = password.as_ref().map_or("", |PasswordHash(text)| text);
    let (client_id, is_bound) = (client_id.as_deref().unwrap_or_default(), client_id.is_some());
    let expires = expires.map_or(0, |end| end.0).to_le_bytes();
    let flags = [u8::from(*disabled), u8::from(is_bound)];
    fingerprint(&[name.as_bytes(), password.as_bytes(), client_id.as_bytes(), &flags, &expires])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_base::Wall;
    use nightjar_platform::clock::Clock;
    use serde_json::Value;

    /// Covers the hash formats of both mosquitto versions, and each reason for rejecting a user.
    #[tokio::test]
    async fn imported_users_authenticate_as_in_mosquitto() {
        let cases = include_str!("../../dynsec/tests/cases.jsonl").lines();
        let case = cases.map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|case| case["kind"] == "import");
        let (case, directory) = (case.unwrap(), Directory::default());
        directory.apply(1, nightjar_dynsec::read_file(&case["file"].to_string()).unwrap().0);
        let clock = Clock::manual(Wall(1_700_000_000_000));
        let auth = Auth::new(&nightjar_config::Auth::default(), false, clock, None).unwrap();
        auth.use_directory(directory.clone());
        for login in case["logins"].as_array().unwrap() {
            let text = |field: &str| login[field].as_str().unwrap();
            let attempt = Credentials {
                client_id: text("clientid"),
                user: Some(text("username")),
                password: Some(text("password").as_bytes()),
                address: None,
                listener: "",
                certificate_user: None,
                anonymous: true,
                methods: None,
            };
            for how in ["first", "from the cache"] {
                let result = auth.authenticate(&attempt).await;
                assert_eq!(result.is_ok(), text("expected") == "allow", "{how}: {login}");
                if let Ok(identity) = result {
                    assert_eq!((identity.method, auth.keeps_out(&identity, text("clientid"))), ("dynsec", None));
                }
            }
        }
    }
}
