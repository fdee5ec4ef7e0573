//! The identity and role of a request's caller.

use crate::http::token::Token;
use crate::model::Role;
use nightjar_broker::{AuditResult, Origin, UserChange};
use parking_lot::Mutex;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The name under which the audit log records the full-access token. No account may have this name.
pub(crate) const FULL_TOKEN_NAME: &str = "admin.token";
/// The name under which the audit log records the read-only token. No account may have this name.
pub(crate) const READ_TOKEN_NAME: &str = "admin.read_token";
/// The number of warnings that one check may add to a response.
const MAX_WARNINGS: usize = 5;

/// Where a request comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CallerAddress {
    /// The address of a TCP peer. Port 0 marks a client address that a trusted proxy has reported.
    Address(SocketAddr),
    /// A local process on the Unix socket, with its user ID.
    User(u32),
    /// Another cluster node, which acts on behalf of a caller that it has already authorized.
    Node,
}

/// The remote port of a request's TCP connection. Behind a proxy, this is the proxy's port.
#[derive(Clone, Copy)]
pub(crate) struct PeerPort(pub(crate) u16);

impl CallerAddress {
    pub(crate) fn ip(self) -> Option<IpAddr> {
        if let Self::Address(address) = self { Some(address.ip()) } else { None }
    }
}

impl fmt::Display for CallerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) if address.port() == 0 => address.ip().fmt(f),
            Self::Address(address) => address.fmt(f),
            Self::User(uid) => write!(f, "unix (uid {uid})"),
            Self::Node => f.write_str("another node"),
        }
    }
}

/// The credential that a request presents. A streamed response rechecks it periodically.
#[derive(Clone)]
pub(crate) enum Credential {
    /// No credential is needed, because the connection identifies the caller: the Unix socket, or a cluster node.
    Connection,
    /// A shared token or an API key.
    Bearer(Arc<str>),
    /// A login cookie.
    Cookie(Arc<str>),
    /// The token of a single sign-on proxy.
    SignOn(Arc<str>),
}

/// The owner of a valid credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Principal {
    pub(crate) name: Arc<str>,
    pub(crate) role: Role,
    /// The authentication method: `password`, `api_key`, `sso`, `token`, `socket` or `node`.
    pub(crate) method: &'static str,
}

/// The details that a handler adds to the audit entry of its request.
#[derive(Default)]
pub(crate) struct AuditNotes {
    /// The target to record instead of the path parameter.
    pub(crate) target: Option<String>,
    pub(crate) detail: Option<String>,
    /// The result of a request that did not succeed, although its HTTP status indicates success.
    pub(crate) failure: Option<AuditResult>,
    /// If set, the audit log gets one entry for each of these commands, instead of one for the whole request.
    pub(crate) parts: Option<Vec<UserChange>>,
}

/// An authenticated caller.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) from: CallerAddress,
    pub(crate) principal: Principal,
    pub(crate) credential: Credential,
    pub(crate) notes: Arc<Mutex<AuditNotes>>,
    /// The probable mistakes that the response reports in its headers.
    pub(crate) warnings: Arc<Mutex<Vec<String>>>,
}

impl Caller {
    pub(crate) fn new(from: CallerAddress, principal: Principal, credential: Credential) -> Self {
        Self { from, principal, credential, notes: Arc::default(), warnings: Arc::default() }
    }

    /// The caller for a request from another node, which has already checked the original caller's role. It gets the
    /// viewer role and thus no secrets, because the original caller may be a viewer.
    pub(crate) fn peer() -> Self {
        let principal = Principal { name: "node".into(), role: Role::Viewer, method: "node" };
        Self::new(CallerAddress::Node, principal, Credential::Connection)
    }

    /// Whether this is an internal query between nodes, which must return only this node's data. A node also queries
    /// itself.
    pub(crate) fn is_peer(&self) -> bool {
        matches!(self.from, CallerAddress::Node)
    }

    pub(crate) fn is_administrator(&self) -> bool {
        self.principal.role == Role::Administrator
    }

    /// Returns the kind of credential, as written in the log field `who`.
    pub(crate) fn credential_name(&self) -> &'static str {
        match (&self.credential, self.principal.method) {
            (Credential::Cookie(_), _) => "login",
            (_, "socket") => "user",
            (_, method) => method,
        }
    }

    /// Describes the caller for the log of dynamic security changes.
    pub(crate) fn origin(&self) -> Origin {
        let who = match self.principal.method {
            "token" | "socket" => format!("operator ({})", self.credential_name()),
            method => format!("{} ({method})", self.principal.name),
        };
        Origin { who, address: self.from.to_string() }
    }

    /// Reports probable mistakes in a request that is carried out nevertheless.
    pub(crate) fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        self.warnings.lock().extend(warnings.into_iter().take(MAX_WARNINGS));
    }

    /// Sets the target of the audit entry, for requests whose path does not name one. The text must contain no secret.
    pub(crate) fn audit_target(&self, target: impl Into<String>) {
        self.notes.lock().target = Some(target.into());
    }

    /// Sets the detail of the audit entry, replacing any earlier one. The detail must contain no secret.
    pub(crate) fn audit_detail(&self, detail: impl Into<String>) {
        self.notes.lock().detail = Some(detail.into());
    }

    /// Marks the audit entry as failed, for a request that reports its failure in the body of a successful response.
    pub(crate) fn audit_failure(&self, detail: impl Into<String>) {
        self.audit_detail(detail);
        self.notes.lock().failure = Some(AuditResult::Failed);
    }
}

/// The shared tokens `admin.token` and `admin.read_token`.
pub(crate) struct SharedTokens {
    pub(crate) full: Option<Token>,
    pub(crate) read: Option<Token>,
}

impl SharedTokens {
    /// The token with this name, and its principal. `read_role` is the role of the read-only token.
    pub(crate) fn find_by_name(&self, name: &str, read_role: Role) -> Option<(&Token, Principal)> {
        let (token, role) = match name {
            FULL_TOKEN_NAME => (&self.full, Role::Administrator),
            READ_TOKEN_NAME => (&self.read, read_role),
            _ => return None,
        };
        Some((token.as_ref()?, Principal { name: name.into(), role, method: "token" }))
    }

    /// The principal of the shared token that equals `text`, if any.
    pub(crate) fn find_principal(&self, text: &str, read_role: Role) -> Option<Principal> {
        let presented = Token::new(text);
        let mut tokens =
            [FULL_TOKEN_NAME, READ_TOKEN_NAME].into_iter().filter_map(|name| self.find_by_name(name, read_role));
        tokens.find(|(token, _)| token.matches(&presented)).map(|(_, principal)| principal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_node_is_not_an_administrator() {
        assert!(Caller::peer().is_peer() && !Caller::peer().is_administrator());
    }

    #[test]
    fn each_token_has_its_role() {
        let tokens =
            SharedTokens { full: Some(Token::new("all of it, please")), read: Some(Token::new("just looking")) };
        let role = |text| tokens.find_principal(text, Role::Viewer).map(|principal| principal.role);
        assert_eq!(
            ["all of it, please", "just looking", ""].map(role),
            [Some(Role::Administrator), Some(Role::Viewer), None]
        );
        assert_eq!(SharedTokens { full: None, read: None }.find_principal("", Role::Viewer), None);
    }
}
