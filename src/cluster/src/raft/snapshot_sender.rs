//! Sends snapshots of a group to members that are too far behind.
//!
//! 1. The leader offers a snapshot, and retains the log entries that follow it.
//! 2. When a member responds, the rows are captured, once for all members.
//! 3. The rows are sent in chunks. After a lost connection, the transfer resumes with the next chunk.
//! 4. The member installs the snapshot.

use crate::raft::codec::{self, ChunkId};
use crate::raft::snapshot_progress::PROBE_CHUNK;
use crate::raft::snapshot_window::ChunkWindow;
use crate::raft::state_machine::{checkpoint_applied_entries, snapshot_meta};
use crate::raft::types::{RaftVote, Types};
use crate::requests::{RaftRpc, error_code};
use crate::rpc::CallError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use nightjar_base::{NodeId, ShardId};
use nightjar_platform::task;
use nightjar_store::{AppliedState, SnapshotCopy, Store};
use openraft::Instant as _;
use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The timeout for one request of a snapshot transfer. A chunk that times out is resent with a longer timeout, because
/// several groups may share a slow link. The final request is simply repeated while the follower installs the snapshot.
const TRANSFER_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CHUNK_TIMEOUT: Duration = Duration::from_secs(80);
/// The base timeout for a follower to install a snapshot. `INSTALL_TIMEOUT_PER_CHUNK` is added for each chunk.
const BASE_INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
const INSTALL_TIMEOUT_PER_CHUNK: Duration = Duration::from_millis(100);
/// The delay after copying the rows for a snapshot has failed, which usually means that the disk is full.
const COPY_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long an unused snapshot copy is kept. The copy may be needed again, because the link may recover soon, or the
/// leader may not know yet that the follower has installed the snapshot.
const UNUSED_COPY_RETENTION: Duration = Duration::from_secs(30);

/// A snapshot copy that is created once and shared by all waiters.
type SharedSnapshotCopy = Shared<BoxFuture<'static, Result<Arc<SnapshotCopy>, Arc<io::Error>>>>;

/// A snapshot that the leader makes available to lagging followers. While it is offered, the log retains the entries
/// that follow it.
pub(super) struct SnapshotOffer {
    group: ShardId,
    store: Store,
    /// The applied state when the offer was created. The snapshot may be newer.
    applied_state: AppliedState,
    copy: Mutex<Option<SharedSnapshotCopy>>,
    /// For each follower that is receiving the snapshot: the next chunk to send, and how many chunks may be in flight.
    transfers: Mutex<BTreeMap<NodeId, (ChunkId, u8)>>,
    last_used_at: Mutex<InstantOf<Types>>,
    /// Set when the offer has ended, so the log entries after the snapshot may be purged.
    is_withdrawn: AtomicBool,
}

/// Why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotSendError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the snapshot cannot be read: {0}")]
    Read(Arc<io::Error>),
    #[error("the log entries after the snapshot were purged")]
    Withdrawn,
    #[error("the response is for an earlier term")]
    Outdated,
}

impl From<io::Error> for SnapshotSendError {
    fn from(error: io::Error) -> Self {
        Self::Read(Arc::new(error))
    }
}

/// Holds the snapshot that a group's leader currently offers to lagging followers, if any.
#[derive(Default)]
pub(super) struct SnapshotOffers(Mutex<Option<Arc<SnapshotOffer>>>);

impl SnapshotOffers {
    /// Returns the snapshot that is currently offered if its rows are already copied, or else offers a new snapshot at
    /// the newest checkpoint.
    pub(super) fn current_or_new_offer(&self, store: &Store, group: ShardId) -> Arc<SnapshotOffer> {
        let mut current = self.0.lock();
        // The offer may date from an earlier term, and another leader's snapshot may have replaced the log since.
        let purged = store.group_log(group).state().purged.index;
        let is_useful =
            |offer: &&Arc<SnapshotOffer>| offer.has_live_copy() && purged <= offer.applied_state.point.index;
        if let Some(offer) = current.as_ref().filter(is_useful) {
            return Arc::clone(offer);
        }
        let offer = SnapshotOffer::new(store, group);
        if let Some(replaced) = current.replace(Arc::clone(&offer)) {
            replaced.is_withdrawn.store(true, Ordering::Relaxed);
        }
        offer
    }

    /// The last index that the offered snapshot is sure to contain. The log must retain all later entries.
    pub(super) fn offered_index(&self) -> Option<u64> {
        let mut current = self.0.lock();
        current.take_if(|offer| !offer.has_live_copy() && Arc::strong_count(offer) == 1);
        current.as_ref().map(|offer| offer.applied_state.point.index)
    }

    /// Withdraws the offered snapshot, because the log retained for it has grown too long.
    pub(super) fn withdraw(&self) {
        if let Some(offer) = self.0.lock().take() {
            offer.is_withdrawn.store(true, Ordering::Relaxed);
        }
    }
}

impl SnapshotOffer {
    /// Creates an offer at the newest checkpoint.
    pub(super) fn new(store: &Store, group: ShardId) -> Arc<Self> {
        Arc::new(Self {
            group,
            store: store.clone(),
            applied_state: store.checkpointed_state(group),
            copy: Mutex::default(),
            transfers: Mutex::default(),
            last_used_at: Mutex::new(Types::now()),
            is_withdrawn: AtomicBool::new(false),
        })
    }

    /// The applied state when the offer was created. The snapshot may be newer.
    pub(super) fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    /// Whether the snapshot's rows have been copied, and the copy is in use or was used recently.
    fn has_live_copy(self: &Arc<Self>) -> bool {
        let has_copy = self.copy.lock().as_ref().is_some_and(|copy| !matches!(copy.peek(), Some(Err(_))));
        has_copy
            && !self.is_withdrawn.load(Ordering::Relaxed)
            && (Arc::strong_count(self) > 1 || self.last_used_at.lock().elapsed() < UNUSED_COPY_RETENTION)
    }

    /// Returns the copy of the snapshot's rows. The first call creates it.
    pub(super) async fn get_or_create_copy(&self) -> Result<Arc<SnapshotCopy>, Arc<io::Error>> {
        let copy = {
            let mut copy = self.copy.lock();
            copy.get_or_insert_with(|| {
                let (store, group) = (self.store.clone(), self.group);
                let created = task::blocking("snapshot", move || store.copy_snapshot(group).map(Arc::new));
                created.map(|created| created.and_then(|created| created).map_err(Arc::new)).boxed().shared()
            })
            .clone()
        };
        let copied = copy.await;
        *self.last_used_at.lock() = Types::now();
        copied
    }

    /// Sends the snapshot to the node `to`, and returns that node's answer once it has installed the snapshot. `call`
    /// sends one request.
    pub(super) async fn send<F>(
        &self,
        to: NodeId,
        vote: &RaftVote,
        call: impl Fn(RaftRpc, Bytes, Duration) -> F,
    ) -> Result<SnapshotResponse<Types>, SnapshotSendError>
    where
        F: Future<Output = Result<Bytes, CallError>>,
    {
        let known = self.transfers.lock().get(&to).copied();
        if known.is_none() {
            // Check that the member is reachable before creating a copy for it. The probe also announces the estimated
            // size, which older releases ignore.
            let probe = PROBE_CHUNK.encode_with_content(&self.present_bytes().to_le_bytes());
            let answer = call(RaftRpc::SnapshotChunk, probe, TRANSFER_REQUEST_TIMEOUT).await;
            answer.map(drop).or_else(|error| if is_unknown_transfer_error(&error) { Ok(()) } else { Err(error) })?;
        }
        if self.is_withdrawn.load(Ordering::Relaxed) {
            return Err(SnapshotSendError::Withdrawn);
        }
        let copy = match self.get_or_create_copy().await {
            Ok(copy) => copy,
            Err(error) => return Err(self.give_up(to, error).await),
        };
        let head = codec::encode_snapshot_header(vote, &snapshot_meta(copy.applied_state())?);
        let (mut next, limit) = match known {
            Some(transfer) => transfer,
            None => self.record_transfer_start(
                to,
                call(RaftRpc::SnapshotBegin, head.clone(), TRANSFER_REQUEST_TIMEOUT).await?,
            )?,
        };
        let mut window = ChunkWindow::new(limit);
        let (mut in_flight, started, mut sent_bytes) = (FuturesOrdered::new(), Types::now(), 0);
        loop {
            if self.is_withdrawn.load(Ordering::Relaxed) {
                return Err(SnapshotSendError::Withdrawn);
            }
            while in_flight.len() < window.size() {
                let id = ChunkId { number: next.number + in_flight.len() as u32, ..next };
                in_flight.push_back(self.send_chunk(to, Arc::clone(&copy), id, &call));
            }
            let (round_trip, bytes) = match in_flight.next().await.transpose().map(Option::flatten) {
                Ok(Some(sent)) => sent,
                Ok(None) => break,
                Err(SnapshotSendError::Call(error @ CallError::Refused(_))) if !is_unknown_transfer_error(&error) => {
                    drop(in_flight);
                    self.prepare_retry(sent_bytes, started.elapsed()).await;
                    return Err(error.into());
                }
                Err(error) => return Err(error),
            };
            window.record_round_trip(round_trip);
            sent_bytes += bytes as u64;
            next.number += 1;
            self.transfers.lock().insert(to, (next, limit));
            *self.last_used_at.lock() = Types::now();
        }
        let installed = async {
            loop {
                match call(RaftRpc::SnapshotEnd, next.encode_with_content(&head), TRANSFER_REQUEST_TIMEOUT).await {
                    // The installation is still running, or a message was lost. Poll again.
                    Err(CallError::TimedOut) => {}
                    answer => return answer,
                }
            }
        };
        let timeout = BASE_INSTALL_TIMEOUT + INSTALL_TIMEOUT_PER_CHUNK * next.number;
        let answer = task::timeout(timeout, installed).await.unwrap_or(Err(CallError::TimedOut));
        *self.last_used_at.lock() = Types::now();
        let answer = answer.map_err(|error| self.handle_failed_call(to, error))?;
        let answer = codec::decode_snapshot_response(answer).map_err(io::Error::other)?;
        if answer.vote != *vote {
            // The member may have rejected the snapshot, and would repeat that response for this transfer. Forget the
            // transfer: if this node leads again, openraft treats any vote except a later one as success.
            self.transfers.lock().remove(&to);
        }
        if answer.vote >= *vote { Ok(answer) } else { Err(SnapshotSendError::Outdated) }
    }

    /// The estimated size of the group's data now, which may be newer than the snapshot.
    fn present_bytes(&self) -> u64 {
        if self.group.0 < self.store.shard_count() { self.store.lock(self.group).table_bytes() } else { 0 }
    }

    /// Handles a follower that could store only `stored_bytes` of the snapshot. If consumers have emptied their queues
    /// since, a new snapshot replaces this one. Otherwise the next attempt waits, because it will probably fail too.
    async fn prepare_retry(&self, stored_bytes: u64, spent: Duration) {
        if self.present_bytes() >= stored_bytes {
            return task::sleep((4 * spent).min(COPY_RETRY_DELAY)).await;
        }
        // After a timeout, the next refusal leads here again.
        let _ = task::timeout(COPY_RETRY_DELAY, checkpoint_applied_entries(&self.store, self.group)).await;
        self.is_withdrawn.store(true, Ordering::Relaxed);
    }

    /// Sends one chunk, and returns its round-trip time and size. Returns `None` if `id` is past the last chunk.
    async fn send_chunk<F>(
        &self,
        to: NodeId,
        copy: Arc<SnapshotCopy>,
        id: ChunkId,
        call: &impl Fn(RaftRpc, Bytes, Duration) -> F,
    ) -> Result<Option<(Duration, usize)>, SnapshotSendError>
    where
        F: Future<Output = Result<Bytes, CallError>>,
    {
        let rows = match task::blocking("snapshot", move || copy.chunk(id.number as usize)).await? {
            Ok(Some(rows)) => rows,
            Ok(None) => return Ok(None),
            Err(error) => return Err(self.give_up(to, error.into()).await),
        };
        let chunk = id.encode_with_content(&rows);
        let started = Types::now();
        let mut timeout = TRANSFER_REQUEST_TIMEOUT;
        while let Err(error) = call(RaftRpc::SnapshotChunk, chunk.clone(), timeout).await {
            timeout *= 2;
            if error != CallError::TimedOut || timeout > MAX_CHUNK_TIMEOUT {
                return Err(self.handle_failed_call(to, error));
            }
        }
        Ok(Some((started.elapsed(), chunk.len())))
    }

    /// Ends an offer whose rows cannot be read. The next attempt makes a new one.
    async fn give_up(&self, to: NodeId, error: Arc<io::Error>) -> SnapshotSendError {
        if !self.is_withdrawn.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, group = self.group.0, node = %to, "cannot create a snapshot for a follower");
        }
        task::sleep(COPY_RETRY_DELAY).await;
        SnapshotSendError::Read(error)
    }

    fn record_transfer_start(&self, to: NodeId, answer: Bytes) -> Result<(ChunkId, u8), SnapshotSendError> {
        let (first, window) = ChunkId::decode_with_content(answer).map_err(io::Error::other)?;
        let transfer = (first, window.first().copied().unwrap_or(1));
        self.transfers.lock().insert(to, transfer);
        Ok(transfer)
    }

    /// Converts the error of a failed call. If the follower does not know the transfer or could not write it, the
    /// transfer is forgotten so that the next attempt starts over.
    fn handle_failed_call(&self, to: NodeId, error: CallError) -> SnapshotSendError {
        if matches!(error, CallError::Refused(_)) {
            self.transfers.lock().remove(&to);
        }
        error.into()
    }
}

fn is_unknown_transfer_error(error: &CallError) -> bool {
    matches!(error, CallError::Refused(refusal) if refusal.code == error_code::RAFT_NO_TRANSFER)
}
