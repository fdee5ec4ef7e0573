//! Authentication: the methods by which a client proves who it is.
//!
//! ```text
//! credentials ─> certificate ─> dynsec ─> password ─> jwt ─> http ─> sql ─> ldap   (in the configured order)
//!                the first method that knows the user decides
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `chain` | the configured methods, and whether an earlier login is still valid |
//! | `login` | tries the methods in order |
//! | `users` | dynamic security users |
//! | `file`, `hash`, `verifier` | the password file; hash formats; cached password verification |
//! | `jwt`, `callout`, `scram` | tokens; requests to other services; MQTT 5's enhanced authentication |
//! | `database` | accounts in SQL databases and LDAP directories, for `callout` |
//! | `permissions`, `http` | permissions in JSON and the HTTP client, for `jwt` and `callout` |
//! | `assignment` | mount points and other connection settings from the same two methods |
//! | `operators` | passwords and single sign-on for the admin API |
//! | `throttle` | limits on password guessing |
//! | `pool`, `cache` | threads for slow checks; bounded caches |

mod assignment;
mod cache;
mod callout;
mod chain;
mod database;
pub mod file;
pub mod hash;
mod http;
mod jwt;
mod login;
mod operators;
mod permissions;
mod pool;
mod scram;
mod throttle;
mod users;
mod verifier;

pub use crate::callout::LoginChange;
pub use crate::database::RowId;
pub use crate::http::{check_url, post};
pub use crate::jwt::is_token;
pub use crate::operators::{NameKind, SignedOn};
pub use assignment::Assignment;
pub use chain::Auth;
pub use jwt::shown_user;
pub use nightjar_dynsec::LoginMethod;
pub use scram::{Exchange, Step};
pub use users::check_hashes;

use nightjar_base::Wall;
use nightjar_dynsec::KeptOut;
use nightjar_policy::Grants;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

/// The credentials of a client.
pub struct Credentials<'a> {
    /// The client identifier; empty if the broker must assign one.
    pub client_id: &'a str,
    /// The user name of CONNECT.
    pub user: Option<&'a str>,
    /// The password of CONNECT.
    pub password: Option<&'a [u8]>,
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// The listener that the client connected to.
    pub listener: &'a str,
    /// The user name in the client's certificate.
    pub certificate_user: Option<&'a str>,
    /// Whether the listener accepts clients without credentials.
    pub anonymous: bool,
    /// The methods that the listener accepts; `None` for all.
    pub methods: Option<&'a [String]>,
}

impl<'a> Credentials<'a> {
    /// Describes a client for a lookup that verifies nothing.
    #[must_use]
    pub fn without_secrets(client_id: &'a str, listener: &'a str, address: Option<IpAddr>) -> Self {
        let (user, password, certificate_user, methods) = (None, None, None, None);
        Self { client_id, user, password, address, listener, certificate_user, anonymous: false, methods }
    }
}

/// Details about a client's connection for the HTTP authentication service and for the queries of a database.
#[derive(Clone, Debug, Default)]
pub struct ConnectionDetails {
    /// The subject of the verified client certificate (RFC 4514).
    pub certificate_subject: Option<String>,
    /// The common name (CN) in the subject of the verified client certificate.
    pub certificate_common_name: Option<String>,
    /// The client's TCP port; 0 if it has none.
    pub port: u16,
    /// The Clean Start flag of CONNECT.
    pub clean_start: bool,
    /// The mount point of the listener.
    pub mount_point: Option<String>,
}

/// An authenticated client.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The user name.
    pub user: Option<Arc<str>>,
    /// Groups assigned by the credentials.
    pub groups: Vec<Arc<str>>,
    /// Access rights granted by the credentials.
    pub grants: Option<Arc<Grants>>,
    /// The expiry time of the credentials, at which the connection ends.
    pub expires: Option<Wall>,
    /// The method that authenticated the client; `anonymous` for none.
    pub method: &'static str,
    proof: Proof,
    assignment: Option<Box<Assignment>>,
    /// Whether the HTTP service accepted this client although it sent no credentials.
    lacks_credentials: bool,
    /// Set if a database has accepted this client.
    stored: Option<Arc<callout::StoredLogin>>,
    /// Set if a database that has not accepted this client was asked for its permissions.
    database_rules: Option<Arc<callout::DatabaseRules>>,
}

/// A fingerprint of whatever verified the credentials, used later to check that they are still valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Proof {
    /// The login depends on nothing that a reload or a change of users could revoke.
    #[default]
    None,
    /// The fingerprint of the user's entry in the password file.
    PasswordEntry(u64),
    /// The fingerprint of the key that signed the token.
    Key(u64),
    /// The fingerprint of the service that accepted the client.
    Service(u64),
    /// The fingerprint of the dynamic security user's login settings.
    User(u64),
}

impl Identity {
    /// A client without verified credentials. Access rules may still use the name that it gave.
    #[must_use]
    pub fn anonymous(claimed: Option<&str>) -> Self {
        // An unverified token is a secret, and must not become a user name.
        let claimed = claimed.filter(|name| !jwt::is_token(name));
        Self { user: claimed.map(Into::into), method: "anonymous", ..Self::default() }
    }

    /// Wraps the identity for a connection. All anonymous clients without a name share one value.
    #[must_use]
    pub fn shared(self) -> Arc<Self> {
        static ANONYMOUS_IDENTITY: LazyLock<Arc<Identity>> = LazyLock::new(|| Arc::new(Identity::anonymous(None)));
        let is_plain = !self.lacks_credentials && self.database_rules.is_none();
        if self.user.is_none() && self.method == ANONYMOUS_IDENTITY.method && is_plain {
            Arc::clone(&ANONYMOUS_IDENTITY)
        } else {
            Arc::new(self)
        }
    }

    /// The connection settings that the credentials assign.
    #[must_use]
    pub fn assignment(&self) -> Option<&Assignment> {
        self.assignment.as_deref()
    }

    fn assignment_mut(&mut self) -> &mut Assignment {
        self.assignment.get_or_insert_default()
    }

    /// Whether the client's next login may bring other permissions, although the configuration is the same.
    #[must_use]
    pub fn has_external_permissions(&self) -> bool {
        matches!(self.proof, Proof::Key(_) | Proof::Service(_)) || self.database_rules.is_some()
    }

    /// The fingerprint of the password file's entry that authenticated the client.
    #[must_use]
    pub fn password_entry(&self) -> Option<u64> {
        if let Proof::PasswordEntry(entry) = self.proof { Some(entry) } else { None }
    }

    /// The identity of someone who holds the admin API's full-access token.
    #[must_use]
    pub fn operator() -> Self {
        Self { method: "admin", ..Self::default() }
    }

    /// The identity of a bridge's local client. With `user` it has that user's rights, otherwise all rights.
    #[must_use]
    pub fn bridge(user: Option<&str>) -> Self {
        match user {
            Some(user) => Self { user: Some(user.into()), method: "bridge", ..Self::default() },
            None => Self::operator(),
        }
    }

    /// Whether this is the [operator](Self::operator) identity, which has all rights. Holders of the admin token have
    /// it, and so do bridges without a user.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.method == "admin"
    }

    /// The verified user name, which owns the client's session.
    #[must_use]
    pub fn owner(&self) -> Option<&Arc<str>> {
        self.user.as_ref().filter(|_| self.method != "anonymous")
    }
}

/// The kinds of login that a listener accepts, used to recheck connected clients after a reload.
#[derive(Clone, Copy, Debug)]
pub struct AllowedMethods<'a> {
    /// Whether the listener accepts clients without credentials.
    pub anonymous: bool,
    /// The accepted methods; `None` for all.
    pub methods: Option<&'a [String]>,
}

/// Why a client was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The credentials are wrong.
    #[error("wrong user name or password")]
    BadCredentials,
    /// The credentials are correct, but the user may not connect. The client gets the same response as for wrong
    /// credentials.
    #[error("{0}")]
    KeptOut(KeptOut),
    /// The client has no credentials, and the listener requires them.
    #[error("no credentials, and this listener does not accept anonymous clients")]
    NoCredentials,
    /// The client must wait after too many failures.
    #[error("too many failures to log in: further attempts are refused for {millis} ms")]
    Banned {
        /// The remaining wait in milliseconds.
        millis: u64,
    },
    /// Too many credential checks are queued.
    #[error("the broker is busy: too many credentials to check at once")]
    Busy,
    /// The HTTP service or the database has not answered.
    #[error("the authentication service did not answer: {0}")]
    Unavailable(String),
}

/// A refused login.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Refusal {
    /// Determines the reason code for the client.
    pub denied: Denied,
    /// The cause, for the operator only.
    pub reason: String,
}

impl Refusal {
    fn bad_credentials(reason: impl Into<String>) -> Self {
        Self { denied: Denied::BadCredentials, reason: reason.into() }
    }
}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Self {
        Self { reason: denied.to_string(), denied }
    }
}

/// An error in a file or setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct FileError {
    /// The name of the setting that the error concerns.
    pub key: &'static str,
    /// What is wrong.
    pub text: String,
}

/// The result of trying one authentication method.
#[derive(Clone)]
enum MethodResult {
    /// The client is authenticated.
    Accepted(Identity),
    /// The method refuses the client.
    Rejected(Refusal),
    /// The method does not know the user. Holds a probable cause to report if no other method knows the user either.
    Unknown(Option<&'static str>),
}

/// A short hash of `parts`, for comparisons.
fn fingerprint(parts: &[&[u8]]) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    let digest = context.finish();
    let first: [u8; 8] = std::array::from_fn(|at| digest.as_ref()[at]);
    u64::from_le_bytes(first)
}
