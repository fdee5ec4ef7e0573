//! Revokes the users of the password file when a reload has failed.
//!
//! A mistake in another setting or file must not keep a removed user or an old password valid. New users still wait
//! for a successful reload, because the rules that restrict them may be among the rejected edits.

use super::build::rebuild_authentication;
use super::config_warnings::log_warnings;
use super::{NodeShared, NodeState};
use nightjar_config::ConfigError;
use std::sync::Arc;

const PASSWORD_FILE_KEY: &str = "auth.password_file";

impl NodeShared {
    /// Applies the removals and password changes in the password file. Returns a note for the reload's errors, if
    /// there were any.
    pub(super) fn revoke_removed_users(&self, state: &mut NodeState) -> Option<ConfigError> {
        let path = state.loaded.config.auth.password_file.as_ref().filter(|path| path.is_file())?;
        // An operator who moves the users to another file may already have emptied this one.
        let pending = self.config_source.can_read_again().then(|| self.config_source.load_partly(None).ok()).flatten();
        let is_replaced = pending.and_then(|(new, _)| new.config.auth.password_file).is_some_and(|new| new != *path);
        if is_replaced {
            return None;
        }
        let current = self.broker.access();
        let mut access = rebuild_authentication(&state.loaded, &self.clock, &current)?;
        // The file may have been incomplete at an earlier attempt, so the users that were revoked then can return.
        let accepted = state.access_before_revocation.get_or_insert_with(|| Arc::clone(&current));
        let count = Some(access.auth.keep_only_users_of(&accepted.auth, &current.auth)).filter(|count| *count > 0)?;
        log_warnings(&self.broker.removal_warnings(&access));
        self.broker.replace_access(access);
        self.broker.drop_revoked();
        // The users in effect no longer correspond to any version of the file, so the next reload must read it.
        state.file_contents.digests.insert(PASSWORD_FILE_KEY.to_owned(), 0);
        if let Some(admin) = &*self.admin_server.lock() {
            admin.audit_system_action("revoke users", PASSWORD_FILE_KEY, Ok(format!("users changed: {count}")));
        }
        let problem = format!("as the only change, the edits of existing users took effect: {count}");
        tracing::warn!("{PASSWORD_FILE_KEY}: {problem}");
        Some(ConfigError { origin: None, key: PASSWORD_FILE_KEY.to_owned(), problem })
    }
}
