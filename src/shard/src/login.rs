//! The stored details of a login, for decisions that are made after its connection has ended.

use crate::apply::mark_dirty;
use crate::{Session, Shard};
use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The login details with which a will or a delayed message is authorized again when it is due. This is a stored
/// format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publisher {
    /// The user name that the client sent, even if it was not authenticated.
    pub user: Option<Arc<str>>,
    /// The authentication method. Empty if it is unknown.
    pub method: Box<str>,
    /// The groups from the credentials.
    pub groups: Box<[Arc<str>]>,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// Whether the client's listener had `access_rules = false`.
    pub is_exempt: bool,
    /// Whether the client's credentials themselves allowed publishing this message.
    pub is_granted: bool,
}

impl Publisher {
    /// The publisher of a message that an operator has imported or replayed. The access rules are not checked again for
    /// such a message.
    #[must_use]
    pub fn vouched_for(user: Option<Arc<str>>) -> Self {
        Self { user, is_granted: true, ..Self::default() }
    }
}

/// The last login to a session. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The mount point (topic prefix) under which the session's subscriptions were made.
    pub mount_point: Option<Arc<str>>,
    /// The fingerprint of the user's entry in the password file, if that file authenticated the client.
    pub password_entry: Option<PasswordEntry>,
    /// The login details with which the session's will is authorized when it is due.
    pub will: Option<Box<Publisher>>,
}

/// The fingerprint of a user's lines in the password file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PasswordEntry {
    /// The fingerprint at the time of the login. The password file may have changed since.
    Used(u64),
    /// The user was removed from the password file. If the user name is added again with different lines, it counts as
    /// a different user.
    Removed(u64),
}

static DEFAULT_LOGIN: Login = Login { mount_point: None, password_entry: None, will: None };

impl Session {
    /// The last login to this session. `None` if it happened before the cluster used protocol 5, which stores logins.
    #[must_use]
    pub fn login(&self) -> Option<&Login> {
        self.is_login_known.then(|| self.login.as_deref().unwrap_or(&DEFAULT_LOGIN))
    }

    pub(crate) fn set_login(&mut self, login: Option<Login>) {
        self.is_login_known = login.is_some();
        self.login = login.filter(|login| *login != DEFAULT_LOGIN).map(Box::new);
    }
}

impl Shard {
    pub(crate) fn record_login(&mut self, client_id: &str, epoch: u64, login: Login) {
        let id = self.session_id_by_client(client_id);
        let Some(session) = id.and_then(|id| self.sessions.get_mut(&id)).filter(|session| session.epoch == epoch)
        else {
            return;
        };
        session.set_login(Some(login));
        session.rows.session_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }
}
