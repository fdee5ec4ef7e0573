//! The methods that authenticate MQTT clients.

use crate::value::network::StringList;
use std::sync::LazyLock;

/// A login method that `auth.chain` can list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    /// The user name in a client certificate.
    Certificate,
    /// The password of a dynamic security user.
    Dynsec,
    /// The password file.
    Password,
    /// A JSON Web Token.
    Jwt,
    /// The HTTP authentication service.
    Http,
    /// An SQL database.
    Sql,
    /// An LDAP directory.
    Ldap,
    /// The password file, through MQTT 5's enhanced authentication.
    Scram,
}

impl AuthMethod {
    /// All methods, in the order in which they are tried by default.
    pub const ALL: [Self; 8] =
        [Self::Certificate, Self::Dynsec, Self::Password, Self::Jwt, Self::Http, Self::Sql, Self::Ldap, Self::Scram];

    /// The methods that ask another service, and cache its answers.
    pub const SERVICES: [Self; 3] = [Self::Http, Self::Sql, Self::Ldap];

    /// The name in settings, in the admin API and in stored data.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::Dynsec => "dynsec",
            Self::Password => "password",
            Self::Jwt => "jwt",
            Self::Http => "http",
            Self::Sql => "sql",
            Self::Ldap => "ldap",
            Self::Scram => "scram",
        }
    }

    /// The method with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.name() == name)
    }

    /// The value type of a list of method names.
    pub(crate) fn list_type() -> StringList {
        static NAMES: LazyLock<String> = LazyLock::new(|| AuthMethod::ALL.map(AuthMethod::name).join(", "));
        StringList { is_valid: |name| Self::from_name(name).is_some(), description: &NAMES }
    }
}
