//! Who sends a request, and what that caller may do.

use crate::http::token::Token;
use nightjar_broker::Origin;
use nightjar_telemetry::escape;
use std::fmt;
use std::net::SocketAddr;

/// Where a request comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CallerAddress {
    /// An address.
    Address(SocketAddr),
    /// A process on this machine that runs as this user.
    User(u32),
    /// Another node of the cluster, on behalf of a caller that it has authorized.
    Node,
}

impl fmt::Display for CallerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::User(uid) => write!(f, "unix (uid {uid})"),
            Self::Node => f.write_str("another node"),
        }
    }
}

/// What a caller may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Read only.
    Read,
    /// Read and change.
    Full,
    /// What another node asks for one of its callers, whose rights it has checked: it may have been one who only reads, so
    /// this opens nothing that reading does not.
    Node,
}

impl Scope {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Full => "full",
            Self::Node => "node",
        }
    }
}

/// An authenticated caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) from: CallerAddress,
    pub(crate) scope: Scope,
    /// `token`, `login` or `user`.
    pub(crate) method: &'static str,
}

impl Caller {
    /// Whether it may change things.
    pub(crate) fn is_full(&self) -> bool {
        self.scope == Scope::Full
    }

    /// Who it is, for the log of changes to users.
    pub(crate) fn origin(&self) -> Origin {
        Origin { who: format!("operator ({})", self.method), address: self.from.to_string() }
    }

    /// Another node of the cluster, which has authorized its caller.
    pub(crate) fn peer() -> Self {
        Self { from: CallerAddress::Node, scope: Scope::Node, method: "node" }
    }

    /// Whether another node, or this one for the whole cluster, wants to know only what this node has itself.
    pub(crate) fn is_peer(&self) -> bool {
        matches!(self.from, CallerAddress::Node)
    }

    /// Logs who changed what.
    pub(crate) fn audit(&self, action: &'static str, what: &str) {
        let what = escape(what);
        tracing::info!(who = self.method, scope = self.scope.name(), address = %self.from, action, %what, "admin change");
    }
}

/// The accepted tokens.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Tokens {
    pub(crate) full: Option<Token>,
    pub(crate) read: Option<Token>,
}

impl Tokens {
    /// The scope of a token, if it is accepted.
    pub(crate) fn scope_of(&self, token: &str) -> Option<Scope> {
        let token = Token::new(token);
        if self.full.as_ref().is_some_and(|full| full.matches(&token)) {
            return Some(Scope::Full);
        }
        self.read.as_ref().is_some_and(|read| read.matches(&token)).then_some(Scope::Read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_node_opens_nothing_that_reading_does_not() {
        assert!(Caller::peer().is_peer() && !Caller::peer().is_full());
    }

    #[test]
    fn each_token_has_its_scope() {
        let tokens = Tokens { full: Some(Token::new("all of it, please")), read: Some(Token::new("just looking")) };
        assert_eq!(tokens.scope_of("all of it, please"), Some(Scope::Full));
        assert_eq!(tokens.scope_of("just looking"), Some(Scope::Read));
        assert_eq!(tokens.scope_of(""), None);
        assert_eq!(Tokens { full: None, read: None }.scope_of(""), None);
    }
}
