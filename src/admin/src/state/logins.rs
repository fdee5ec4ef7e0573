//! The dashboard's active logins, and the name of their cookie.

use crate::http::caller::Scope;
use crate::http::token::{Token, random};
use axum::http::{HeaderMap, header};
use nightjar_base::Tick;
use std::collections::VecDeque;

/// The cookie's name, before the port.
const COOKIE: &str = "nightjar";
/// How long a login is valid, in seconds.
pub(crate) const LOGIN_SECONDS: u64 = 12 * 3_600;
/// The maximum number of logins. Beyond it, the oldest login is revoked.
const MAX_LOGINS: usize = 64;

/// The cookie's name, which includes the port that the browser sees. Browsers share cookies between all ports of a host
/// (RFC 6265 section 8.5), so logging in to one node would otherwise overwrite the cookie of another.
pub(crate) fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    match host.rsplit_once(':') {
        Some((_, port)) if !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("{COOKIE}-{port}")
        }
        _ => COOKIE.to_owned(),
    }
}

/// The active logins.
#[derive(Default)]
pub(crate) struct Logins(VecDeque<Login>);

struct Login {
    id: Token,
    scope: Scope,
    until: Tick,
}

impl Logins {
    pub(crate) fn add(&mut self, scope: Scope, now: Tick) -> String {
        let id = random();
        if self.0.len() >= MAX_LOGINS {
            self.0.pop_front();
        }
        self.0.push_back(Login { id: Token::new(&id), scope, until: now.plus_millis(LOGIN_SECONDS * 1000) });
        id
    }

    /// The scope of the login with this id, if it is valid.
    pub(crate) fn scope_of(&mut self, id: &str, now: Tick) -> Option<Scope> {
        self.0.retain(|login| login.until > now);
        let id = Token::new(id);
        self.0.iter().find(|login| login.id.matches(&id)).map(|login| login.scope)
    }

    /// Revokes all logins. Called when the tokens change.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_expires() {
        let mut logins = Logins::default();
        let id = logins.add(Scope::Read, Tick(0));
        assert_eq!(logins.scope_of(&id, Tick(LOGIN_SECONDS * 1000 - 1)), Some(Scope::Read));
        assert_eq!(logins.scope_of("another", Tick(0)), None);
        assert_eq!(logins.scope_of(&id, Tick(LOGIN_SECONDS * 1000)), None);
    }

    #[test]
    fn the_oldest_login_ends_at_the_limit() {
        let mut logins = Logins::default();
        let first = logins.add(Scope::Full, Tick(0));
        let rest: Vec<_> = (0..MAX_LOGINS).map(|_| logins.add(Scope::Full, Tick(0))).collect();
        assert_eq!(logins.scope_of(&first, Tick(1)), None);
        assert!(rest.iter().all(|id| logins.scope_of(id, Tick(1)).is_some()));
    }
}
