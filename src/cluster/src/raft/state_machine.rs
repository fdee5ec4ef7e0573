//! openraft's state machine for one group: applies committed entries to the shard or to the control state.

use crate::raft::log_store::{LogStore, READ_CHUNK_BYTES};
use crate::raft::snapshot_sender::{SnapshotOffer, SnapshotOffers};
use crate::raft::types::{
    RaftEntry, RaftLogId, RaftSnapshot, RaftSnapshotMeta, StoredMembers, Types, decode_stored_members,
    encode_stored_members, entry_id_of, invalid_data_error, log_id_of, to_journal_entry,
};
use futures_util::{Stream, StreamExt as _};
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_store::{AppliedState, Applier, Content, LogEntry, SnapshotReader, SnapshotWriter, Store};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::{EntryPayload, OptionalSend, StoredMembership};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The interval for polling whether a running checkpoint has finished.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of entries to apply before yielding to other tasks.
const MAX_ENTRIES_PER_FLUSH: usize = 64;

/// The data of a snapshot.
pub(super) enum SnapshotData {
    /// A local snapshot that this node can send.
    Offered(Arc<SnapshotOffer>),
    /// A snapshot file that was completely received from the leader.
    Received(SnapshotWriter),
}

/// Handles committed entries, on the thread that runs the groups.
pub(crate) trait ApplyHandler: Send + Sync {
    /// Applies an entry with operations to the state of `group`.
    ///
    /// # Errors
    /// When the entry cannot be decoded. The group stops.
    fn apply(&self, group: ShardId, entry: &LogEntry, applier: &mut Applier) -> io::Result<()>;

    /// Called after several entries have been applied, so that their effects can be handled together.
    fn flush(&self, group: ShardId, applier: &mut Applier);

    /// Called before the state of `group` is replaced by a snapshot. This node must not acknowledge messages during the
    /// replacement.
    fn snapshot_arrived(&self, _group: ShardId) {}

    /// Called after the state of `group` was replaced by a snapshot. Given the incarnation ID of a process, `proposed`
    /// returns the sequence number of that process's last batch in the snapshot.
    fn snapshot_installed(&self, group: ShardId, proposed: &dyn Fn(u64) -> u64);
}

/// The state machine of one group.
pub(super) struct GroupStateMachine {
    pub(super) group: ShardId,
    pub(super) store: Store,
    /// Applies entries to the store. All groups of the node share it.
    pub(super) applier: Arc<Mutex<Applier>>,
    pub(super) apply_handler: Arc<dyn ApplyHandler>,
    pub(super) snapshot_offers: Arc<SnapshotOffers>,
    /// The index of the last entry that was in the log at the start.
    pub(super) replay_end: u64,
}

impl GroupStateMachine {
    /// Reads the payload that [`LogStore`] has left out of `entry`, if any. `read_ahead` keeps the rest of each read.
    async fn with_payload(&self, entry: RaftEntry, read_ahead: &mut VecDeque<RaftEntry>) -> io::Result<RaftEntry> {
        let id = entry.log_id();
        while read_ahead.pop_front_if(|ahead| ahead.log_id() < id).is_some() {}
        if !matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.0.is_empty()) {
            return Ok(entry);
        }
        if read_ahead.is_empty() {
            // No publisher can be slowed down during a replay, so the replay itself must let the checkpoints keep up.
            while id.index < self.replay_end && self.store.awaits_checkpoint() {
                self.flush();
                task::sleep(CHECKPOINT_POLL_INTERVAL).await;
            }
            let log = LogStore(self.store.group_log(self.group));
            read_ahead.extend(log.read_entries(id.index, u64::MAX, READ_CHUNK_BYTES).await?);
        }
        let missing = || io::Error::other(format!("entry {id} was purged before it was applied"));
        read_ahead.pop_front().filter(|read| read.log_id() == id).ok_or_else(missing)
    }

    async fn apply_entry(&self, entry: RaftEntry) -> io::Result<()> {
        let id = entry.log_id();
        if let EntryPayload::Membership(members) = entry.payload {
            let members = StoredMembership::new(Some(id), members);
            self.applier.lock().skip_entry(self.group, entry_id_of(Some(id)), Some(encode_stored_members(&members)));
            return Ok(());
        }
        let entry = to_journal_entry(entry);
        if !matches!(entry.content, Content::Batches) {
            self.applier.lock().skip_entry(self.group, entry.point, None);
            return Ok(());
        }
        loop {
            let (is_complete, should_yield) = {
                let mut applier = self.applier.lock();
                self.apply_handler.apply(self.group, &entry, &mut applier)?;
                (!applier.is_within_entry(self.group), applier.should_yield())
            };
            if should_yield {
                // Yield during a long entry, because this thread also sends heartbeats and renews the lease.
                self.flush();
                task::yield_now().await;
            }
            if is_complete {
                return Ok(());
            }
        }
    }

    fn flush(&self) {
        self.apply_handler.flush(self.group, &mut self.applier.lock());
    }
}

/// The metadata of a snapshot with this state.
pub(super) fn snapshot_meta(applied_state: &AppliedState) -> io::Result<RaftSnapshotMeta> {
    let last_membership = decode_stored_members(&applied_state.members).map_err(invalid_data_error)?;
    Ok(SnapshotMeta { last_log_id: log_id_of(applied_state.point), last_membership })
}

fn snapshot_from_offer(offer: Arc<SnapshotOffer>) -> io::Result<RaftSnapshot> {
    Ok(Snapshot { meta: snapshot_meta(offer.applied_state())?, snapshot: SnapshotData::Offered(offer) })
}

impl RaftStateMachine<Types> for GroupStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembers)> {
        let applied_state = self.store.applied_state(self.group);
        let members = decode_stored_members(&applied_state.members).map_err(invalid_data_error)?;
        Ok((log_id_of(applied_state.point), members))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let (mut unflushed, mut read_ahead) = (0, VecDeque::new());
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            self.apply_entry(self.with_payload(entry, &mut read_ahead).await?).await?;
            if let Some(responder) = responder {
                responder.send(());
            }
            unflushed += 1;
            if unflushed == MAX_ENTRIES_PER_FLUSH {
                unflushed = 0;
                self.flush();
                task::yield_now().await;
            }
        }
        self.flush();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { group: self.group, store: self.store.clone(), must_be_current: true }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        Some(SnapshotBuilder { must_be_current: force, ..self.get_snapshot_builder().await })
    }

    async fn install_snapshot(&mut self, meta: &RaftSnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let writer = match snapshot {
            SnapshotData::Received(writer) => writer,
            // The sender is in the same process, as in openraft's own tests.
            SnapshotData::Offered(offer) => {
                let mut reader = SnapshotReader::new(offer.get_or_create_copy().await.map_err(io::Error::other)?);
                let mut writer = self.store.receive_snapshot(self.group, entry_id_of(meta.last_log_id))?;
                while let Some(chunk) = reader.next_chunk()? {
                    writer.write_chunk(&chunk)?;
                }
                writer
            }
        };
        self.apply_handler.snapshot_arrived(self.group);
        let applier = Arc::clone(&self.applier);
        let result = task::blocking("snapshot", move || writer.install(&applier)).await;
        result.and_then(|result| result)?;
        self.apply_handler.snapshot_installed(self.group, &|incarnation| self.store.proposed(self.group, incarnation));
        self.flush();
        Ok(())
    }

    /// Returns the snapshot to offer to followers. This must be fast, because openraft applies no entries during the
    /// call.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        if self.store.group_log(self.group).checkpointed() == 0 {
            return Ok(None);
        }
        snapshot_from_offer(self.snapshot_offers.current_or_new_offer(&self.store, self.group)).map(Some)
    }
}

/// Waits until the tables have all entries that are applied now.
pub(super) async fn checkpoint_applied_entries(store: &Store, group: ShardId) {
    let (log, applied) = (store.group_log(group), store.applied_state(group).point.index);
    while log.checkpointed() < applied {
        store.checkpoint();
        task::sleep(CHECKPOINT_POLL_INTERVAL).await;
    }
}

/// Builds snapshots. The store's tables serve as the snapshot, so this costs no more than a checkpoint.
pub(super) struct SnapshotBuilder {
    group: ShardId,
    store: Store,
    /// Whether the snapshot must contain all applied entries. Log compaction uses the last checkpoint instead, which
    /// costs no writes.
    must_be_current: bool,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let Self { group, store, must_be_current } = self;
        if *must_be_current {
            checkpoint_applied_entries(store, *group).await;
        }
        snapshot_from_offer(SnapshotOffer::new(store, *group))
    }
}
