//! Logins, dashboard accounts, API keys and the audit log.

use crate::api::{accounts, audit, login};
#[cfg(feature = "openapi")]
use {super::meanings::*, crate::api::login::LoggedIn};

operations! {
    "/api/v1/login" in login {
        /// Returns the caller's permissions.
        get who = login::current_login {
            role = Anyone;
            200: LoggedIn => "The caller's account and role.",
            204 => "Nobody is logged in, and `optional` is set.",
        }
        /// Logs in. The response sets a cookie that every node accepts for twelve hours.
        post login = login::login {
            role = Anyone;
            200: LoggedIn => "The credentials are valid. `Set-Cookie` contains the login cookie.",
            429 => TOO_MANY_WRONG_PASSWORDS,
            503 => "Too many passwords are being checked.",
        }
        /// Logs out. The login and its open streams end on every node.
        delete logout = login::logout {
            role = Anyone;
            204 => "`Set-Cookie` deletes the cookie.",
        }
    }
    "/api/v1/login/password" in login {
        /// Changes the caller's own password. The account's other logins end.
        post change_password = login::change_password {
            role = Monitor, audit = "change password";
            204 => "The password was changed. `Set-Cookie` contains a new login cookie.",
            403 => "The current password is wrong.",
            422 => "The new password is too short, or the caller did not log in with a password.",
            429 => TOO_MANY_WRONG_PASSWORDS,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/accounts" in accounts {
        /// Lists the personal accounts of the dashboard.
        get accounts = accounts::list_accounts {
            role = Administrator;
            200 => "All accounts, sorted by name.",
        }
        /// Creates a personal account.
        post add_account = accounts::add_account {
            role = Administrator, audit = "add account";
            200 => "The account exists on all nodes.",
            409 => "The account already exists, or there are too many.",
            422 => "The name is invalid, or the password is too short.",
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/accounts/{account}" in accounts {
        /// Changes the role or password of an account, or disables it.
        patch change_account = accounts::change_account {
            role = Administrator, audit = "change account";
            200 => "The account was changed on all nodes.",
            404 => ACCOUNT_NOT_FOUND,
            422 => "The password is too short.",
            503 => CHANGE_NOT_STORED,
        }
        /// Removes an account and ends its logins.
        delete remove_account = accounts::remove_account {
            role = Administrator, audit = "remove account";
            200 => "The account was removed on all nodes.",
            404 => ACCOUNT_NOT_FOUND,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/accounts/{account}/logins" in accounts {
        /// Ends all logins of an account.
        delete end_logins = accounts::end_logins {
            role = Administrator, audit = "end logins";
            204 => "The logins have ended on all nodes.",
            404 => ACCOUNT_NOT_FOUND,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/api-keys" in accounts {
        /// Lists the API keys, without their secrets.
        get api_keys = accounts::list_api_keys {
            role = Administrator;
            200 => "All API keys, sorted by name.",
        }
        /// Creates an API key. Send it as a bearer token.
        post add_api_key = accounts::add_api_key {
            role = Administrator, audit = "add API key";
            200 => "The key works on all nodes. No later response contains `key`.",
            409 => "The key already exists, or there are too many.",
            422 => "The name or the lifetime is invalid.",
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/api-keys/{key}" in accounts {
        /// Removes an API key and ends its open streams.
        delete remove_api_key = accounts::remove_api_key {
            role = Administrator, audit = "remove API key";
            204 => "The key was removed on all nodes.",
            404 => "There is no such API key.",
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/audit" in accounts {
        /// Lists the audit log of the whole cluster.
        get audit = audit::list_audit_entries {
            role = Viewer;
            200 => "A page of entries, newest first. A short or empty page can still have a `next`.",
            422 => "`cursor` is not from a previous response.",
            503 => "The log cannot be read.",
        }
    }
}
