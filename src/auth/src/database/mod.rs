//! Reads logins and permissions from an SQL database or an LDAP directory.
//!
//! | module | purpose |
//! | --- | --- |
//! | `placeholders` | what a query may know about a client |
//! | `query`, `ldap_template` | SQL with bound parameters; filters and DNs with escaped values |
//! | `password`, `acl` | the password hashes and the permissions of other brokers |
//! | `connections` | the pool of connections, and their TLS |
//! | `postgres`, `mysql` | run a query, and return its rows as text |
//! | `sql`, `ldap` | find a client's accounts |

mod acl;
mod connections;
mod ldap;
mod ldap_template;
mod mysql;
mod password;
mod placeholders;
mod postgres;
mod query;
mod sql;

pub(crate) use password::PasswordCheck;
pub(crate) use placeholders::Client;

use crate::{FileError, Identity, fingerprint};
use connections::Connections;
use nightjar_config::{self as config, DatabaseKind, DatabaseUrl};
use nightjar_platform::clock::Clock;
use nightjar_policy::Grants;

/// The most rows or entries that a query may return.
const MAX_ROWS: usize = 10_000;

/// A row or an entry with which a client may log in.
pub(crate) struct Account {
    /// Changes when the name or the password changes.
    pub(crate) fingerprint: u64,
    pub(crate) password: PasswordCheck,
    /// The stored user name with its permissions, or why the account cannot be used.
    pub(crate) identity: Result<Identity, String>,
    pub(crate) row: Option<RowId>,
    /// Changes with any part of the entry. It is set only if `fingerprint` cannot show a new password.
    pub(crate) version: Option<u64>,
    /// Whether the directory has recorded wrong passwords. A login might then fail with the correct one, or would reset
    /// the count. Such a directory also records when a password changes.
    pub(crate) counts_failures: bool,
}

/// Tells a user from an earlier one with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowId {
    /// The fingerprint of the row's `id`, or of the entry's UUID.
    pub id: u64,
    /// The fingerprint of the stored password hash, if the broker can read it. It is short, because it is stored.
    pub password: Option<u32>,
    /// Whether the row is for one client ID of the user.
    pub is_per_client: bool,
}

impl RowId {
    fn new(id: &[u8], password: Option<&[&[u8]]>, is_per_client: bool) -> Self {
        let password = password.map(|parts| (fingerprint(parts) >> 32) as u32);
        Self { id: fingerprint(&[id]), password, is_per_client }
    }
}

/// The permissions that a database has for a name, if any. The error says why they cannot be used.
pub(crate) type FoundPermissions = Result<Option<Grants>, String>;

impl Account {
    fn new(fingerprint: u64, password: PasswordCheck, identity: Result<Identity, String>) -> Self {
        Self { fingerprint, password, identity, row: None, version: None, counts_failures: false }
    }

    /// An account that refuses every password.
    fn unusable(why: impl Into<String>) -> Self {
        let why = why.into();
        Self::new(0, PasswordCheck::Wrong(why.clone()), Err(why))
    }
}

/// A source of accounts.
pub(crate) trait Database: Send + Sync {
    /// Finds the client's accounts, in the order in which its password is tried. Blocks for up to the timeout. An error
    /// says nothing about the client, and contains no secret.
    fn look_up(&self, client: &Client, password: Option<&[u8]>) -> Result<Vec<Account>, String>;

    /// Like [`Self::look_up`], but reads only the permissions, for a client that has logged in by another method.
    fn permissions(&self, client: &Client) -> Result<FoundPermissions, String>;

    /// Whether the database is configured to have permissions.
    fn has_permissions(&self) -> bool;

    /// Whether a query needs [`Client::password`].
    fn needs_password(&self) -> bool;
}

/// Prepares the database of `auth.sql_url`, without connecting to it.
pub(crate) fn open_sql(settings: &config::Auth, url: &str, clock: &Clock) -> Result<Box<dyn Database>, FileError> {
    let url = DatabaseUrl::parse_sql(url).map_err(|text| FileError { key: "auth.sql_url", text })?;
    Ok(if url.kind == DatabaseKind::Postgres {
        let source = sql::Sql::new(settings, postgres::Postgres::new(settings, &url)?)?;
        Box::new(Connections::new(source, &url, settings, clock))
    } else {
        let source = sql::Sql::new(settings, mysql::Mysql::new(settings, &url)?)?;
        Box::new(Connections::new(source, &url, settings, clock))
    })
}

/// Prepares the directory of `auth.ldap_url`, without connecting to it.
pub(crate) fn open_ldap(settings: &config::Auth, url: &str, clock: &Clock) -> Result<Box<dyn Database>, FileError> {
    let url = DatabaseUrl::parse_ldap(url).map_err(|text| FileError { key: "auth.ldap_url", text })?;
    Ok(Box::new(Connections::new(ldap::Directory::new(settings, &url)?, &url, settings, clock)))
}
