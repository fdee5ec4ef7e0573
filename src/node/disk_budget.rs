//! Warns when the configured budgets together cannot fit the data directory's disk.
//!
//! Defaults that adapt to the disk, such as those of the journal and the dead letters, are not counted.

use crate::node::NodeShared;
use nightjar_broker::{Handle, StreamState};
use nightjar_config::{Config, Durability, NodeRole};
use nightjar_platform::{disk, task};
use nightjar_store::{SPACE_PER_STORED_BYTE, short_disk_threshold};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often to check for streams that were created at run time, possibly on another node.
const STREAM_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The size of the journal at low load.
const IDLE_JOURNAL_BYTES: u64 = 16 << 20;

/// The warning for `config` and for streams outside the configuration that may hold `other_stream_bytes`.
pub(super) fn budget_warning(config: &Config, other_stream_bytes: u64) -> Option<String> {
    if config.store.durability == Durability::Memory || config.cluster.role == NodeRole::Witness {
        return None;
    }
    let streams = total(config.streams.iter().map(|stream| stream.max_bytes)).saturating_add(other_stream_bytes);
    let limit = |bytes: u64| if bytes == u64::MAX { 0 } else { bytes };
    let budgets = [
        ("max_bytes of streams", streams),
        ("limits.dead_letter_bytes", config.limits.dead_letter_bytes.unwrap_or(0)),
        ("queue limits", queue_budget(config)),
        ("limits.retained_bytes", limit(config.limits.retained_bytes)),
    ];
    let data = total(budgets.map(|(_, bytes)| bytes));
    let capacity = disk::capacity(&config.node.data).filter(|capacity| data > 0 && *capacity > 0)?;
    let is_journal_set = config.store.journal_budget != Config::default().store.journal_budget;
    let journal = if is_journal_set { config.store.journal_budget.min(capacity / 4) } else { IDLE_JOURNAL_BYTES };
    let overheads = [
        ("database overhead", data.saturating_mul(SPACE_PER_STORED_BYTE - 1)),
        ("backup.keep backups", data.saturating_mul(backups_on_data_disk(config))),
        ("journal", journal),
        (
            "free space",
            short_disk_threshold(capacity, capacity, config.store.free_space_floor, config.limits.disk_low_watermark),
        ),
    ];
    let parts = || budgets.iter().chain(&overheads).filter(|(_, bytes)| *bytes > 0);
    let needed = total(parts().map(|(_, bytes)| *bytes));
    let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
    (needed > capacity).then(|| {
        let parts: Vec<_> = parts().map(|(name, bytes)| format!("{name} {} MiB", mebibytes(*bytes))).collect();
        format!(
            "the configured budgets cannot fit the disk of {}: they need {} MiB ({}), and the disk has {} MiB; lower \
             them, or enlarge the disk",
            config.node.data.display(),
            mebibytes(needed),
            parts.join(", "),
            capacity >> 20
        )
    })
}

fn total(sizes: impl IntoIterator<Item = u64>) -> u64 {
    sizes.into_iter().fold(0, u64::saturating_add)
}

/// The limit of all queues, or else that of one session plus those of the bridges.
fn queue_budget(config: &Config) -> u64 {
    if config.limits.queued_bytes_total != u64::MAX {
        return config.limits.queued_bytes_total;
    }
    let session = Some(config.session.queue_bytes).filter(|bytes| *bytes != Config::default().session.queue_bytes);
    let limits = config.bridges.iter().filter_map(|bridge| bridge.queue_bytes).chain(session);
    total(limits.filter(|bytes| *bytes != u64::MAX))
}

fn backups_on_data_disk(config: &Config) -> u64 {
    let device = |path: &Path| {
        std::path::absolute(path).ok()?.ancestors().find_map(|path| path.metadata().ok()).map(|file| file.dev())
    };
    let is_on_data_disk =
        || config.backup.folder.as_ref().is_none_or(|folder| device(folder) == device(&config.node.data));
    if config.backup.every.is_some() && is_on_data_disk() { config.backup.keep as u64 } else { 0 }
}

impl NodeShared {
    /// The total of `max_bytes` over the streams that were created at run time.
    pub(super) fn managed_stream_budget(&self) -> u64 {
        let streams = Handle::new(Arc::clone(&self.broker)).history().streams().into_iter();
        let managed = streams.filter(|stream| stream.definition.state == StreamState::Managed);
        total(managed.map(|stream| stream.definition.settings.limits.max_bytes))
    }

    /// Replaces the warning about `config` alone with one that includes the streams that were created at run time.
    pub(super) fn add_managed_stream_warning(&self, config: &Config, warnings: &mut Vec<String>) {
        let without_managed = budget_warning(config, 0);
        warnings.retain(|warning| Some(warning) != without_managed.as_ref());
        warnings.extend(budget_warning(config, self.managed_stream_budget()));
    }

    /// Logs the warning at startup, and whenever the streams that were created at run time change. Runs forever.
    pub(super) async fn watch_managed_streams(&self) {
        let mut checked_budget = 0;
        loop {
            let budget = self.managed_stream_budget();
            if std::mem::replace(&mut checked_budget, budget) != budget
                && budget > 0
                && let Some(warning) = budget_warning(&self.state.lock().loaded.config, budget)
            {
                tracing::warn!("{warning}");
            }
            task::sleep(STREAM_POLL_INTERVAL).await;
        }
    }
}
