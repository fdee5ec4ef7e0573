//! Writes audit entries: immediately to the broker's log output, and through the outbox to the replicated audit log.

use crate::http::caller::{Caller, CallerAddress};
use crate::state::AdminState;
use crate::state::logins::Login;
use nightjar_base::Tick;
use nightjar_broker::{AuditEntry, AuditLog, AuditResult};
use nightjar_platform::task;
use nightjar_telemetry::{AUDIT, escape};
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for its audit entry to be replicated. After that, the entry is written to the outbox file
/// instead.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// While replication fails, the outbox is saved to disk and replication is retried at this interval.
const REPLICATION_RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn log_entry(log: AuditLog, entry: &AuditEntry, caller: Option<&Caller>) {
    let AuditEntry { account, address, action, target, detail, .. } = entry;
    let what = match detail.as_ref().filter(|_| entry.result == AuditResult::Ok) {
        Some(detail) if !target.is_empty() => format!("{target}: {detail}"),
        Some(detail) => detail.clone(),
        None => target.clone(),
    };
    let error = detail.as_deref().filter(|_| entry.result != AuditResult::Ok).map(escape);
    let message = match log {
        AuditLog::Changes | AuditLog::Publishes => "admin change",
        AuditLog::Logins => "admin login",
        AuditLog::Denials => "admin request denied",
    };
    tracing::info!(
        target: AUDIT,
        who = caller.map(Caller::credential_name).unwrap_or(&entry.method),
        scope = caller.map(|caller| caller.principal.role.legacy_scope_name()),
        %address,
        action = action.as_str(),
        what = %escape(&what),
        account = %escape(account),
        result = serde_json::json!(entry.result).as_str(),
        error = error.map(tracing::field::display),
        "{message}"
    );
}

impl AdminState {
    /// Creates an audit entry for a caller's action, with a successful result and no target.
    pub(crate) fn new_audit_entry(&self, caller: &Caller, action: &str) -> AuditEntry {
        let principal = &caller.principal;
        let entry =
            self.handle.operator().new_audit_entry(&principal.name, principal.method, &caller.from.to_string(), action);
        AuditEntry { role: Some(principal.role.name().to_owned()), ..entry }
    }

    /// Records an audit entry, without waiting until it is durable.
    pub(crate) fn audit(&self, log: AuditLog, entry: AuditEntry, caller: Option<&Caller>) {
        let entry = entry.bounded();
        log_entry(log, &entry, caller);
        self.store_entry(log, entry);
    }

    fn store_entry(&self, log: AuditLog, entry: AuditEntry) {
        let entry =
            if log == AuditLog::Denials { self.denials.lock().admit(entry, self.handle.tick()) } else { Some(entry) };
        entry.into_iter().for_each(|entry| self.outbox.add_entry(log, entry));
    }

    /// Records the denials that were merged in the periods that have ended by `now`.
    pub(crate) fn record_merged_denials(&self, now: Tick) {
        let due = self.denials.lock().take_due(now);
        due.into_iter().for_each(|entry| self.outbox.add_entry(AuditLog::Denials, entry));
    }

    fn new_failed_login(&self, account: &str, method: &str, from: CallerAddress, why: String) -> AuditEntry {
        let entry = self.handle.operator().new_audit_entry(account, method, &from.to_string(), "log in");
        AuditEntry { result: AuditResult::Denied, detail: Some(why), ..entry }.bounded()
    }

    /// Records a failed login. `account` must not be text that the caller typed, which could be a misplaced password.
    pub(crate) fn audit_failed_login(&self, account: &str, method: &str, from: CallerAddress, why: String) {
        self.audit(AuditLog::Denials, self.new_failed_login(account, method, from, why), None);
    }

    /// Like [`Self::audit_failed_login`], for failures that anyone can cause at any rate. The broker's log gets at most
    /// one line per second, with a count of the omitted ones.
    pub(crate) fn audit_failed_login_throttled(&self, account: &str, method: &str, from: CallerAddress, why: &str) {
        if let Some(omitted) = self.rejection_throttle.admit(self.handle.operator().totals().0) {
            let why =
                if omitted == 0 { why.to_owned() } else { format!("{why} ({omitted} earlier rejections omitted)") };
            log_entry(AuditLog::Denials, &self.new_failed_login(account, method, from, why), None);
        }
        self.store_entry(AuditLog::Denials, self.new_failed_login(account, method, from, why.to_owned()));
    }

    /// Waits until everything in the outbox is durable: replicated if possible, and otherwise saved to the outbox file.
    /// Each of the two waits ends after `REPLICATION_TIMEOUT`, so durability is not guaranteed.
    pub(crate) async fn flush_outbox(&self) {
        let version = self.outbox.version();
        let mut stored = self.outbox.replicated_version.subscribe();
        let replicated = async { stored.wait_for(|stored| *stored >= version).await.is_ok() };
        if !self.handle.operator().can_store_admin_data()
            || task::timeout(REPLICATION_TIMEOUT, replicated).await.is_err()
        {
            // Limit the wait, because a stalled disk must not keep an operator from logging in.
            let _ = task::timeout(REPLICATION_TIMEOUT, self.outbox.save()).await;
        }
    }
}

/// Replicates the contents of the outbox.
pub(crate) async fn replicate_outbox(state: Arc<AdminState>) {
    let mut saved_version = 0;
    loop {
        let pending = state.outbox.contents();
        if pending.is_empty() {
            state.outbox.replicated_version.send_replace(pending.version);
            state.outbox.item_added.notified().await;
            continue;
        }
        let store = async {
            let logins: Vec<_> =
                pending.logins.iter().map(|(key, login)| state.changes_for_login(key, login)).collect();
            // Store the logins before the audit entries: if the second step fails, repeating the first creates no
            // duplicates.
            state.handle.operator().records::<Login>().commit(logins).await?;
            state.handle.operator().append_audit(&pending.audit).await
        };
        if state.handle.operator().can_store_admin_data() && store.await.is_ok() {
            state.outbox.remove_replicated(&pending);
            state.outbox.save_if_file_exists().await;
            continue;
        }
        if std::mem::replace(&mut saved_version, pending.version) != pending.version {
            state.outbox.save().await;
        }
        task::sleep(REPLICATION_RETRY_INTERVAL).await;
    }
}
