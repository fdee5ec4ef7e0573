//! openraft's own test suite on the real journal.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod snapshot_sender;
mod three_nodes;

use super::log_store::LogStore;
use super::types::Types;
use crate::raft::state_machine::{ApplyHandler, GroupStateMachine};
use crate::tests::IgnoreEffects;
use nightjar_base::ShardId;
use nightjar_shard::Shard;
use nightjar_store::{Applier, LogEntry, RecoveredStore, Replication, StateMachine, Store, StoreConfig};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

impl ApplyHandler for IgnoreEffects {
    fn apply(&self, group: ShardId, entry: &LogEntry, applier: &mut Applier) -> io::Result<()> {
        applier.apply_batches(group, entry, |_, _| {})
    }

    fn flush(&self, _: ShardId, _: &mut Applier) {}
    fn snapshot_installed(&self, _: ShardId, _: &dyn Fn(u64) -> u64) {}
}

/// Opens the store of a cluster node in `folder`.
pub(super) fn open_replica_store(folder: &std::path::Path) -> (Store, Arc<Mutex<Applier>>) {
    let config = StoreConfig { shards: 1, ..StoreConfig::new(folder) };
    let opened: RecoveredStore = Store::open(config).unwrap();
    let control: Arc<Mutex<dyn StateMachine>> = Arc::new(Mutex::new(Shard::new(ShardId(1))));
    let replication = Replication { control, submitted: Box::new(|| {}), most_held: 1 << 20, founding: None };
    let (store, applier, _) = opened.start_replica(Box::new(IgnoreEffects), replication).unwrap();
    (store, Arc::new(Mutex::new(applier)))
}

struct TempStoreBuilder;

struct TempStoreGuard {
    _folder: tempfile::TempDir,
    store: Option<Store>,
}

impl Drop for TempStoreGuard {
    fn drop(&mut self) {
        self.store.take().unwrap().stop();
    }
}

impl StoreBuilder<Types, LogStore, GroupStateMachine, TempStoreGuard> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempStoreGuard, LogStore, GroupStateMachine), StorageError<Types>> {
        let folder = tempfile::tempdir().unwrap();
        let (store, applier) = open_replica_store(folder.path());
        let group = ShardId(0);
        let log = LogStore(store.group_log(group));
        let machine = GroupStateMachine {
            group,
            store: store.clone(),
            applier,
            apply_handler: Arc::new(IgnoreEffects),
            snapshot_offers: Arc::default(),
            replay_end: 0,
        };
        Ok((TempStoreGuard { _folder: folder, store: Some(store) }, log, machine))
    }
}

#[test]
fn openrafts_own_suite_passes() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime
        .block_on(Suite::<Types, LogStore, GroupStateMachine, TempStoreBuilder, TempStoreGuard>::test_all(
            TempStoreBuilder,
        ))
        .unwrap();
}

/// The payload of the retained message that these tests write.
fn retained_number(store: &Store, shard: ShardId) -> u64 {
    let found = store.lock(shard).retained(store.tables(), "the/last").unwrap();
    found.map_or(0, |(message, _)| u64::from_be_bytes(message.payload().try_into().unwrap()))
}
