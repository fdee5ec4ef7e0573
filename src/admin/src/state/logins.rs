//! The dashboard's logins.
//!
//! A cookie is `SECRET.OWNER`. Its record is named after a digest of the secret and the owner's credential. A backup
//! therefore contains nothing that can be used as a cookie, and a changed password or token ends all logins of its
//! owner.
//!
//! Logging in and out must also work without a quorum. A login therefore first goes into the node's
//! [`Outbox`](super::outbox), and nodes query each other for unknown logins. A login only ever changes from active to
//! ended, so the order in which a node receives the two states does not matter.

use crate::http::caller::Principal;
use crate::http::token::{Token, random_token};
use crate::state::AdminState;
use crate::state::accounts::Account;
use crate::state::peers::parse_responses;
use nightjar_base::Wall;
use nightjar_broker::{Expected, Record, RecordChange, StoredRecord};
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// How long a login is valid, in seconds.
pub(crate) const LOGIN_LIFETIME_SECONDS: u64 = 12 * 3_600;
/// The maximum number of logins for one account or token. Beyond it, each new login ends the oldest one.
pub(crate) const MAX_LOGINS_PER_OWNER: usize = 64;
/// How long a request waits for the other nodes to answer a query about a login.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

const ENDED_STATE: &str = "ended";

/// The state of one login. Nodes exchange it, so the field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    /// `ended` after a logout. Otherwise the account's `login_epoch`, or an empty string for a login with a shared
    /// token.
    state: String,
    pub(crate) expires: Wall,
}

/// A request from one node to another that either reports a logout or asks for the state of a login.
#[derive(Serialize, Deserialize)]
pub(crate) struct LoginQuery {
    pub(crate) key: String,
    pub(crate) ended: Option<Login>,
}

impl Login {
    pub(crate) fn has_ended(&self) -> bool {
        self.state == ENDED_STATE
    }
}

impl StoredRecord for Login {
    const KEY_PREFIX: &'static str = "login/";
    const KIND_NAME: &'static str = "login";

    fn to_record(&self, _: Wall) -> Record {
        Record { value: self.state.as_str().into(), expires: Some(self.expires) }
    }

    fn from_record(record: &Record) -> Option<Self> {
        Some(Self { state: record.value.to_string(), expires: record.expires? })
    }
}

/// The key prefix of all logins with the same owner as `key`.
pub(crate) fn owner_prefix(key: &str) -> &str {
    key.rfind('/').map_or(key, |slash| &key[..=slash])
}

impl AdminState {
    /// Returns the record key, the principal and the owner's `login_epoch` for a cookie. Returns `None` if the cookie's
    /// owner cannot log in.
    fn locate_login(&self, cookie: &str) -> Option<(String, Principal, String)> {
        let (secret, owner) = cookie.split_once('.')?;
        let (credential, principal, epoch) =
            match self.tokens.load().find_by_name(owner, self.access.load().read_token_role()) {
                Some((token, principal)) => (token.to_hex(), principal, String::new()),
                None => {
                    let account =
                        self.handle.operator().records::<Account>().get(owner).filter(|account| !account.disabled)?;
                    let principal = Principal { name: owner.into(), role: account.role, method: "password" };
                    (account.login_epoch.clone(), principal, account.login_epoch)
                }
            };
        let digest = Token::new(&format!("{secret}.{credential}")).to_hex();
        Some((format!("{}{owner}/{digest}", Login::KEY_PREFIX), principal, epoch))
    }

    /// Returns this node's copy of a login, from its outbox or from the replicated record.
    pub(crate) fn local_login(&self, key: &str) -> Option<Login> {
        // Read the outbox first, because a login leaves the outbox only after it is stored.
        let pending = self.outbox.login(key).filter(|login| login.expires > self.handle.now().0);
        let stored = key.strip_prefix(Login::KEY_PREFIX).and_then(|name| self.handle.operator().records().get(name));
        pending.into_iter().chain(stored).max_by_key(Login::has_ended)
    }

    async fn query_peers_for_login(self: &Arc<Self>, query: LoginQuery) -> Option<Login> {
        let query = json!(query);
        let responses = self
            .query_each_node(|node| (!node.this && !node.name.is_empty()).then(|| "/peer/login".into()), Some(&query));
        let (answers, _) = parse_responses::<Option<Login>>(task::timeout(PEER_QUERY_TIMEOUT, responses).await.ok()?);
        answers.into_iter().filter_map(|(_, login)| login).max_by_key(Login::has_ended)
    }

    /// The principal of a cookie, if its login is active.
    pub(crate) async fn principal_of_cookie(self: &Arc<Self>, cookie: &str) -> Option<Principal> {
        let (key, principal, _) = self.locate_login(cookie)?;
        if self.local_login(&key).is_none() {
            // Limit concurrent lookups: anyone can send an unknown cookie, and these queries must not starve other peer
            // queries.
            let _permit = self.login_lookup_permits.acquire().await;
            let login = self.query_peers_for_login(LoginQuery { key: key.clone(), ended: None }).await?;
            self.outbox.add_login(key.clone(), login);
        }
        self.local_login(&key).filter(|login| !login.has_ended()).map(|_| principal)
    }

    /// Creates a login and returns its cookie. Returns `None` if the owner's `login_epoch` has changed from `epoch`,
    /// its value when the password was verified.
    pub(crate) fn begin_login(&self, owner: &str, epoch: &str) -> Option<String> {
        let cookie = format!("{}.{owner}", random_token());
        let (key, _, state) = self.locate_login(&cookie).filter(|(_, _, current)| current == epoch)?;
        let expires = Wall(self.handle.now().0.0 + LOGIN_LIFETIME_SECONDS * 1000);
        self.outbox.add_login(key, Login { state, expires });
        Some(cookie)
    }

    /// Ends a login on every node that responds. The others learn of it from the replicated record.
    pub(crate) async fn end_login(self: &Arc<Self>, cookie: &str) {
        let Some((key, ..)) = self.locate_login(cookie) else { return };
        let Some(login) = self.local_login(&key) else { return };
        let ended = Login { state: ENDED_STATE.to_owned(), ..login };
        self.outbox.add_login(key.clone(), ended.clone());
        self.query_peers_for_login(LoginQuery { key, ended: Some(ended) }).await;
    }

    /// The number of an account's active logins.
    pub(crate) fn count_logins(&self, name: &str, account: &Account) -> usize {
        let logins = self.handle.operator().records::<Login>().list(&format!("{name}/"));
        logins.iter().filter(|(_, login)| login.state == account.login_epoch).count()
    }

    /// Returns the record changes that store a login, and that remove the owner's oldest logins beyond
    /// [`MAX_LOGINS_PER_OWNER`].
    pub(crate) fn changes_for_login(&self, key: &str, login: &Login) -> Vec<RecordChange> {
        let Some(name) = key.strip_prefix(Login::KEY_PREFIX) else { return Vec::new() };
        let records = self.handle.operator().records::<Login>();
        let mut others = records.list(owner_prefix(name));
        others.retain(|(other, _)| other != name);
        others.sort_by_key(|(_, login)| Reverse(login.expires));
        let surplus = others.iter().skip(MAX_LOGINS_PER_OWNER - 1);
        let removals = surplus.map(|(name, _)| records.change(name, Expected::Any, None));
        let expected = if login.has_ended() { Expected::Any } else { Expected::Absent };
        removals.chain([records.change(name, expected, Some(login))]).collect()
    }
}
