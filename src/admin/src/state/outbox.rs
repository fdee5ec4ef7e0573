//! Audit entries and logins that are not replicated yet.
//!
//! Items normally stay in the outbox for a few milliseconds. Without a quorum they wait in a file, because operators
//! must be able to log in and act at such a time, and often restart the node afterwards.

use crate::state::local_file::LocalFile;
use crate::state::logins::{Login, MAX_LOGINS_PER_OWNER, owner_prefix};
use nightjar_base::Wall;
use nightjar_broker::inspect::Time;
use nightjar_broker::{AuditEntry, AuditLog, AuditResult};
use nightjar_platform::{atomic_file, entropy, net};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use tokio::sync::{Notify, watch};

pub(super) const OUTBOX_FILE_NAME: &str = "audit-outbox.json";
/// The maximum number of audit entries that wait for replication.
const MAX_PENDING_AUDIT_ENTRIES: usize = 2_000;

/// The contents of the outbox. This is the format of its file.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct OutboxContents {
    pub(crate) audit: Vec<(AuditLog, AuditEntry)>,
    pub(crate) logins: BTreeMap<String, Login>,
    /// A counter that is incremented whenever an audit entry or a login is added.
    #[serde(skip)]
    pub(crate) version: u64,
}

impl OutboxContents {
    pub(crate) fn is_empty(&self) -> bool {
        self.audit.is_empty() && self.logins.is_empty()
    }
}

/// Records a command that has changed the data directory of a stopped broker. The entry joins the audit log at the next
/// start.
///
/// # Errors
/// If the entry cannot be written.
pub fn audit_offline_action(directory: &Path, action: &str, target: &str, detail: String, now: Wall) -> io::Result<()> {
    let entry = AuditEntry {
        id: format!("{:016x}", entropy::u64()),
        at: Time(now),
        account: format!("uid {}", net::own_uid()),
        role: None,
        method: "system".to_owned(),
        address: "local".to_owned(),
        node: None,
        action: action.to_owned(),
        target: target.to_owned(),
        result: AuditResult::Ok,
        detail: Some(detail).filter(|detail| !detail.is_empty()),
    };
    let mut contents: OutboxContents = LocalFile::new(Some(directory), OUTBOX_FILE_NAME).read().unwrap_or_default();
    contents.audit.push((AuditLog::Changes, entry.bounded()));
    atomic_file::write_atomic(&directory.join(OUTBOX_FILE_NAME), &serde_json::to_vec(&contents)?)
}

pub(crate) struct Outbox {
    pending: Mutex<OutboxContents>,
    pub(crate) item_added: Notify,
    /// The highest [`OutboxContents::version`] whose contents are completely replicated.
    pub(crate) replicated_version: watch::Sender<u64>,
    file: LocalFile,
}

impl Outbox {
    pub(crate) fn open(file: LocalFile) -> Self {
        let pending = Mutex::new(file.read().unwrap_or_default());
        Self { pending, item_added: Notify::new(), replicated_version: watch::Sender::new(0), file }
    }

    pub(crate) fn contents(&self) -> OutboxContents {
        self.pending.lock().clone()
    }

    pub(crate) fn version(&self) -> u64 {
        self.pending.lock().version
    }

    pub(crate) fn login(&self, key: &str) -> Option<Login> {
        self.pending.lock().logins.get(key).cloned()
    }

    fn modify_and_notify(&self, change: impl FnOnce(&mut OutboxContents)) {
        let mut pending = self.pending.lock();
        change(&mut pending);
        pending.version += 1;
        self.item_added.notify_one();
    }

    pub(crate) fn add_entry(&self, log: AuditLog, entry: AuditEntry) {
        self.modify_and_notify(|OutboxContents { audit, .. }| {
            audit.push((log, entry));
            if audit.len() > MAX_PENDING_AUDIT_ENTRIES {
                let position = audit.iter().position(|(log, _)| *log != AuditLog::Changes).unwrap_or(0);
                let id = audit.remove(position).1.id;
                tracing::warn!(id, "discarded an audit entry: too many are waiting for a quorum or for disk space");
            }
        });
    }

    pub(crate) fn add_login(&self, key: String, login: Login) {
        self.modify_and_notify(|OutboxContents { logins, .. }| {
            if logins.get(&key).is_some_and(Login::has_ended) {
                return;
            }
            let prefix = owner_prefix(&key).to_owned();
            // Active and ended logins have separate limits. A new login must not evict a logout, because the replicated
            // record may still show that login as active.
            let has_ended = login.has_ended();
            logins.insert(key, login);
            let alike =
                || logins.iter().filter(|(key, other)| key.starts_with(&prefix) && other.has_ended() == has_ended);
            if alike().count() > MAX_LOGINS_PER_OWNER
                && let Some(oldest) = alike().min_by_key(|(_, login)| login.expires).map(|(key, _)| key.clone())
            {
                logins.remove(&oldest);
            }
        });
    }

    /// Removes the entries and logins that have been replicated.
    pub(crate) fn remove_replicated(&self, stored: &OutboxContents) {
        let OutboxContents { audit, logins, .. } = &mut *self.pending.lock();
        let ids: std::collections::HashSet<&str> = stored.audit.iter().map(|(_, entry)| entry.id.as_str()).collect();
        audit.retain(|(_, entry)| !ids.contains(entry.id.as_str()));
        logins.retain(|key, login| stored.logins.get(key) != Some(login));
        self.replicated_version.send_replace(stored.version);
    }

    /// Writes the file, or deletes it if the outbox is empty.
    pub(crate) async fn save(&self) {
        self.file.write(|| Some(self.contents()).filter(|pending| !pending.is_empty())).await;
    }

    /// Saves the outbox, but only if its file already exists.
    pub(crate) async fn save_if_file_exists(&self) {
        if self.file.exists() {
            self.save().await;
        }
    }
}
