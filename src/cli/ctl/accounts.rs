//! `nightjar ctl account` and `nightjar ctl api-key`: manage the credentials for the dashboard and the API.

use super::duration::{parse_date, parse_duration};
use super::{AdminSession, table};
use crate::cli::Failure;
use crate::cli::passwd::PasswordSource;
use clap::Subcommand;
use hyper::Method;
use nightjar_base::Wall;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const ACCOUNT_NOTES: &str = "\
These accounts are for people who use the dashboard. For MQTT clients, see `nightjar ctl user`.";

const ACCOUNTS_PATH: &str = "/api/v1/accounts";
const API_KEYS_PATH: &str = "/api/v1/api-keys";
const ROLES: [&str; 4] = ["monitor", "viewer", "operator", "administrator"];

const ACCOUNT_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("ROLE", "/role"),
    ("DISABLED", "/disabled"),
    ("LOGINS", "/logins"),
    ("CREATED AT", "/created_at"),
    ("CREATED BY", "/created_by"),
];
const API_KEY_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("ROLE", "/role"),
    ("EXPIRES", "/expires_at"),
    ("CREATED AT", "/created_at"),
    ("CREATED BY", "/created_by"),
];

#[derive(Debug, Subcommand)]
pub(super) enum Account {
    /// List the accounts (the default command)
    List,
    /// Create an account
    Add {
        /// The account name
        name: String,
        /// The account's role
        #[arg(long, value_parser = ROLES)]
        role: String,
        #[command(flatten)]
        password: PasswordSource,
    },
    /// Change an account's role, also for its current logins
    Role {
        /// The account name
        name: String,
        /// The new role
        #[arg(value_parser = ROLES)]
        role: String,
    },
    /// Set an account's password and end its logins
    Password {
        /// The account name
        name: String,
        #[command(flatten)]
        password: PasswordSource,
    },
    /// End an account's logins and block new ones
    Disable {
        /// The account name
        name: String,
    },
    /// Allow a disabled account to log in again
    Enable {
        /// The account name
        name: String,
    },
    /// End an account's logins
    Logout {
        /// The account name
        name: String,
    },
    /// Remove an account and end its logins
    #[command(alias = "delete")]
    Remove {
        /// The account name
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ApiKey {
    /// List the API keys (the default command)
    List,
    /// Create an API key and print it once
    Add {
        /// The name that the audit log records
        name: String,
        /// The key's role
        #[arg(long, value_parser = ROLES)]
        role: String,
        /// The key's lifetime, such as 12h or 90d [default: unlimited]
        #[arg(long = "for", alias = "expires", value_name = "DURATION", value_parser = parse_duration)]
        lifetime: Option<Duration>,
        /// The expiry time, such as 2027-01-31 or 2027-01-31T12:00:00Z
        #[arg(long, value_name = "DATE", value_parser = parse_date, conflicts_with = "lifetime")]
        until: Option<Wall>,
    },
    /// Remove an API key and end its open streams
    #[command(alias = "delete")]
    Remove {
        /// The key's name
        name: String,
    },
}

fn account_path(name: &str) -> String {
    format!("{ACCOUNTS_PATH}/{}", percent_encode(name))
}

impl AdminSession {
    pub(super) fn run_account_command(&self, command: Account) -> Result<(), Failure> {
        let send = |method, path: &str, body: Value| {
            let account = self.client.call(method, path, Some(&body))?;
            self.print(&account, |account| table::table(ACCOUNT_COLUMNS, std::slice::from_ref(account)))
        };
        let change = |name: &str, body| send(Method::PATCH, &account_path(name), body);
        match command {
            Account::List => self.fetch_and_print_list(ACCOUNTS_PATH, ACCOUNT_COLUMNS),
            Account::Add { name, role, password } => {
                send(Method::POST, ACCOUNTS_PATH, json!({"name": name, "role": role, "password": password.read(true)?}))
            }
            Account::Role { name, role } => change(&name, json!({"role": role})),
            Account::Password { name, password } => change(&name, json!({"password": password.read(true)?})),
            Account::Disable { name } => change(&name, json!({"disabled": true})),
            Account::Enable { name } => change(&name, json!({"disabled": false})),
            Account::Logout { name } => self.delete_and_print(&(account_path(&name) + "/logins"), "logged out"),
            Account::Remove { name } => {
                let response = self.client.call(Method::DELETE, &account_path(&name), None)?;
                self.print(&response, |response| match response["api_keys"][0].is_null() {
                    true => "removed\n".to_owned(),
                    false => format!(
                        "removed; the API keys that it created remain valid: {}\n",
                        table::cell(&response["api_keys"])
                    ),
                })
            }
        }
    }

    pub(super) fn run_api_key_command(&self, command: ApiKey) -> Result<(), Failure> {
        match command {
            ApiKey::List => self.fetch_and_print_list(API_KEYS_PATH, API_KEY_COLUMNS),
            ApiKey::Add { name, role, lifetime, until } => {
                let seconds = match until {
                    Some(end) => Some(self.broker_time()?.seconds_until(end)),
                    None => lifetime.map(|lifetime| lifetime.as_secs()),
                };
                if seconds == Some(0) {
                    return Err(Failure::Answered { code: 2, text: "--until: expected a future time".to_owned() });
                }
                let body = json!({"name": name, "role": role, "expires_in_seconds": seconds});
                let created = self.client.call(Method::POST, API_KEYS_PATH, Some(&body))?;
                self.print(&created, |created| format!("{}\n", table::cell(&created["key"])))
            }
            ApiKey::Remove { name } => {
                self.delete_and_print(&format!("{API_KEYS_PATH}/{}", percent_encode(&name)), "removed")
            }
        }
    }
}
