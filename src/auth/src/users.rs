//! Users that change while the broker runs (dynamic security). Who is known here is decided about here.

use crate::chain::Auth;
use crate::hash::{Hash, StoredHash};
use crate::throttle::Guess;
use crate::{Credentials, Denied, Identity, MethodResult, Proof, fingerprint};
use nightjar_dynsec::{Command, Directory, FileNotes, KeptOut, Login, Password, PasswordHash, RoleRights};
use nightjar_platform::task;
use nightjar_policy::internal::sent_client_id;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// How often a thread for a new hash is asked for, and how long to wait in between: logins go first.
const HASH_TRIES: u32 = 200;
const HASH_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Leaves out the hashes of a file that nobody could log in by.
pub fn check_hashes(commands: &mut [Command], notes: &mut FileNotes) {
    for command in commands {
        let Command::CreateUser(name, details) = command else { continue };
        let wrong = details.password.as_ref().and_then(|PasswordHash(text)| StoredHash::parse(text).err());
        if let Some(why) = wrong {
            details.password = None;
            notes.notes.push(format!("user {name:?} cannot log in until a new password is set: {why}"));
        }
    }
}

impl Auth {
    /// Sets where the users are. Only the broker does, once.
    pub fn use_directory(&self, directory: Directory) {
        let _ = self.directory.set(directory);
    }

    /// The users, if they count.
    #[must_use]
    pub fn directory(&self) -> Option<&Directory> {
        self.directory.get().filter(|directory| directory.is_on())
    }

    pub(crate) fn login_of(&self, name: &str) -> Option<Login> {
        self.directory()?.read().login(name)
    }

    /// Whether a name is known here. Then nothing but its password here or a certificate proves it.
    pub(crate) fn is_known(&self, name: &str) -> bool {
        self.directory().is_some_and(|directory| directory.read().user(name).is_some())
    }

    /// Whether `identity` has the name of a user here, by a method that cannot prove that.
    #[must_use]
    pub fn has_borrowed_name(&self, identity: &Identity) -> bool {
        !proves_known_names(identity.method) && identity.owner().is_some_and(|user| self.is_known(user))
    }

    fn keeps_user_out(&self, name: &str, client_id: &str) -> Option<KeptOut> {
        self.directory()?.read().keeps_out(name, sent_client_id(client_id), self.clock.now())
    }

    /// What keeps the user out with this client identifier, however it has shown who it is.
    #[must_use]
    pub fn keeps_out(&self, identity: &Identity, client_id: &str) -> Option<KeptOut> {
        self.keeps_user_out(identity.owner().filter(|_| identity.method != "bridge")?, client_id)
    }

    /// The present rights of a client by its roles, if they count.
    #[must_use]
    pub fn role_rights(&self, user: Option<&str>, client_id: &str) -> Option<RoleRights> {
        self.directory()?.read().rights(user, sent_client_id(client_id), self.clock.now())
    }

    /// Whether users can log in by their passwords at a listener with these `methods`.
    #[must_use]
    pub fn asks_users(&self, methods: Option<&[String]>) -> bool {
        self.is_offered("dynsec", methods)
    }

    /// Hashes a new password, as soon as a thread has time for it.
    ///
    /// # Errors
    /// [`Denied::Busy`] when logins have taken all threads for long.
    pub async fn hash_password(&self, Password(password): Password) -> Result<PasswordHash, Denied> {
        let password = Arc::new(Zeroizing::new(password.into_bytes()));
        for _ in 0..HASH_TRIES {
            let password = Arc::clone(&password);
            match self.verifier.pool.run(move || Hash::make(&password).to_text()).await {
                Ok(hash) => return Ok(PasswordHash(hash.into())),
                Err(_) => task::sleep(HASH_RETRY_DELAY).await,
            }
        }
        Err(Denied::Busy)
    }

    pub(crate) async fn check_user(
        &self,
        attempt: &Credentials<'_>,
        guess: &mut Guess,
    ) -> Result<MethodResult, Denied> {
        let Some(name) = attempt.user else { return Ok(MethodResult::Unknown(None)) };
        let Some(login) = self.login_of(name) else { return Ok(MethodResult::Unknown(None)) };
        let hash = || login.password.as_ref().and_then(|PasswordHash(text)| StoredHash::parse(text).ok());
        let account = mark(name, &login);
        if !self.verifier.verify(account, hash, attempt.password, guess).await? {
            return Ok(MethodResult::No(Denied::BadCredentials.into()));
        }
        // Checked after the password, so that the response time does not reveal a disabled user.
        if let Some(why) = self.keeps_user_out(name, attempt.client_id) {
            return Ok(MethodResult::No(Denied::KeptOut(why).into()));
        }
        let (user, expires, proof) = (Some(name.into()), login.expires, Proof::User(account));
        Ok(MethodResult::Yes(Identity { user, method: "dynsec", expires, proof, ..Identity::default() }))
    }

    /// Whether everything that lets the user in is what it was.
    pub(crate) fn is_user_unchanged(&self, name: &str, before: u64) -> bool {
        self.login_of(name).is_some_and(|login| mark(name, &login) == before)
    }
}

/// Whether a method counts for a user who is known here. The configuration gives a bridge its user.
pub(crate) fn proves_known_names(method: &str) -> bool {
    matches!(method, "dynsec" | "certificate" | "bridge")
}

/// A fingerprint of all that lets a user in.
fn mark(name: &str, login: &Login) -> u64 {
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

    /// The hashes of both mosquittos, and users that are kept out in every way.
    #[tokio::test]
    async fn users_of_a_file_of_mosquitto_come_in_as_there() {
        let cases = include_str!("../../dynsec/tests/cases.jsonl").lines();
        let case = cases.map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|case| case["kind"] == "import");
        let (case, directory) = (case.unwrap(), Directory::default());
        directory.apply(1, nightjar_dynsec::read_file(&case["file"].to_string()).unwrap().0);
        let clock = Clock::manual(Wall(1_700_000_000_000));
        let auth = Auth::from_settings(&nightjar_config::internal::Auth::default(), false, clock, None).unwrap();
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
