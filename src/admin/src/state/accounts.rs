//! Personal accounts and API keys. They are separate from MQTT users, so neither grants the access of the other.

use crate::http::token::{Token, random_token};
use crate::model::Role;
use nightjar_broker::StoredRecord;
use nightjar_broker::inspect::Time;
use serde::{Deserialize, Serialize};

/// The prefix of every API key, so that secret scanners can recognize one.
const API_KEY_PREFIX: &str = "njk_";

/// A person's account. This is a stored format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) role: Role,
    pub(crate) password_hash: String,
    pub(crate) disabled: bool,
    /// A random value on which all of the account's logins depend. Replacing the value ends those logins.
    pub(crate) login_epoch: String,
    pub(crate) created_at: Time,
    pub(crate) created_by: String,
}

impl StoredRecord for Account {
    const KEY_PREFIX: &'static str = "account/";
    const KIND_NAME: &'static str = "account";
    const MAX_RECORDS: usize = 1_000;
}

/// An API key, without its secret. This is a stored format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ApiKey {
    pub(crate) role: Role,
    /// The SHA-256 of the whole key. The key is random, so it needs no slow hash.
    pub(crate) digest: String,
    pub(crate) expires_at: Option<Time>,
    pub(crate) created_at: Time,
    pub(crate) created_by: String,
}

impl StoredRecord for ApiKey {
    const KEY_PREFIX: &'static str = "api-key/";
    const KIND_NAME: &'static str = "API key";
    const MAX_RECORDS: usize = 1_000;
}

impl ApiKey {
    /// Generates the text of a new key. It contains the key's name, which is used to look up the record.
    pub(crate) fn generate(name: &str) -> String {
        format!("{API_KEY_PREFIX}{}.{name}", random_token())
    }

    /// Extracts the key's name from the text of an API key.
    pub(crate) fn parse_name(text: &str) -> Option<&str> {
        Some(text.strip_prefix(API_KEY_PREFIX)?.split_once('.')?.1)
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        // Digests are compared, so the timing reveals nothing about the key.
        Token::new(text).to_hex() == self.digest
    }
}
