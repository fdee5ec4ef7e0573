//! Clients that keep the access they had before dynamic security was enabled.
//!
//! Without access rules, every client has unrestricted access until dynamic security is enabled. A group with a reserved
//! name preserves that access for one login method. Being an ordinary group, it is replicated, backed up, exported and
//! audited like any other.

use crate::command::{Command, GroupDetails};
use crate::state::State;

const UNRESTRICTED_GROUP_PREFIX: &str = "@unrestricted-";

/// How a client that is not a dynamic-security user logs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoginMethod {
    /// The client logs in through the password file, with a plain password or SCRAM.
    Password,
    /// The client logs in with a JSON Web Token.
    Jwt,
    /// The HTTP authentication service accepts the client.
    Http,
    /// The client logs in with a TLS certificate.
    Certificate,
    /// The client is a bridge that runs as its `local_user`.
    Bridge,
    /// The client sends no credentials.
    Anonymous,
    /// An SQL database accepts the client.
    Sql,
    /// An LDAP directory accepts the client.
    Ldap,
}

impl LoginMethod {
    /// Iterates over all login methods.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::Password, Self::Jwt, Self::Http, Self::Certificate, Self::Bridge, Self::Anonymous, Self::Sql, Self::Ldap]
            .into_iter()
    }

    /// The method with this name. `scram` is an alias of `password`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        if name == "scram" { Some(Self::Password) } else { Self::all().find(|method| method.name() == name) }
    }

    /// The login method whose `@unrestricted-*` group has this name, if any.
    #[must_use]
    pub fn from_group(group: &str) -> Option<Self> {
        Self::all().find(|method| method.group() == group)
    }

    /// The login method's name, which is the part of its group's name after `@unrestricted-`.
    #[must_use]
    pub fn name(self) -> &'static str {
        &self.group()[UNRESTRICTED_GROUP_PREFIX.len()..]
    }

    /// The name of the group whose existence keeps clients of this login method unrestricted.
    #[must_use]
    pub fn group(self) -> &'static str {
        match self {
            Self::Password => "@unrestricted-password",
            Self::Jwt => "@unrestricted-jwt",
            Self::Http => "@unrestricted-http",
            Self::Certificate => "@unrestricted-certificate",
            Self::Bridge => "@unrestricted-bridge",
            Self::Anonymous => "@unrestricted-anonymous",
            Self::Sql => "@unrestricted-sql",
            Self::Ldap => "@unrestricted-ldap",
        }
    }

    /// A phrase for the clients of this login method, for use in messages.
    #[must_use]
    pub fn clients(self) -> &'static str {
        match self {
            Self::Password => "password-file users",
            Self::Jwt => "clients whose token lists no permissions",
            Self::Http => "clients that the HTTP callout accepts without listing permissions",
            Self::Certificate => "clients whose certificate names no dynamic-security user",
            Self::Bridge => "bridges whose local_user is not a dynamic-security user",
            Self::Anonymous => "anonymous clients",
            Self::Sql => "SQL logins without an ACL query",
            Self::Ldap => "LDAP logins without permissions",
        }
    }

    /// The command that creates [the group](Self::group).
    #[must_use]
    pub fn keep_access(self) -> Command {
        let text = format!("While this group exists, {} are limited by access rules only.", self.clients());
        let details = GroupDetails { text_description: Some(text.into()), ..GroupDetails::default() };
        Command::PutGroup(self.group().into(), Box::new(details))
    }
}

impl State {
    /// Whether clients of this method keep the access they have without dynamic security.
    #[must_use]
    pub fn keeps_access(&self, method: LoginMethod) -> bool {
        self.groups.contains_key(method.group())
    }

    /// The methods whose clients [keep their access](Self::keeps_access).
    #[must_use]
    pub fn kept_methods(&self) -> Vec<LoginMethod> {
        LoginMethod::all().filter(|method| self.keeps_access(*method)).collect()
    }
}
