//! Receives snapshots, one transfer at a time. Writing or installing one may outlast the sender's request timeout.
//!
//! ```text
//! begin ─► transfer n          drops an unfinished transfer, once its last message is handled
//! chunk (n, 0), (n, 1), …      refused if it belongs to another transfer or is beyond the window
//! end   (n, count)             answers when the snapshot is installed
//! ```
//! The sender repeats a message whose response was lost. Each message is handled once, and answered after that.

use crate::raft::codec;
use crate::raft::codec::ChunkId;
use crate::raft::group::{malformed_error, stopped_error};
use crate::raft::snapshot_progress::{PROBE_CHUNK, ProgressTracker};
use crate::raft::state_machine::{GroupStateMachine, SnapshotData};
use crate::raft::types::{Types, entry_id_of};
use crate::requests::{RaftRpc, error_code};
use crate::rpc::RemoteError;
use bytes::Bytes;
use nightjar_base::ShardId;
use nightjar_platform::{entropy, task};
use nightjar_store::{SnapshotWriter, Store};
use openraft::Raft;
use openraft::raft::SnapshotResponse;
use openraft::storage::Snapshot;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, MutexGuard, watch};

/// How many chunks a sender may have in flight. The answer to `begin` announces this limit; older releases announce
/// none and accept one chunk at a time.
const MAX_CHUNKS_IN_FLIGHT: u8 = 16;

/// The response to the latest message, available once that message is handled.
type AnswerReceiver = watch::Receiver<Option<Result<Bytes, RemoteError>>>;

#[derive(Default)]
enum TransferState {
    #[default]
    Idle,
    Receiving {
        /// The chunk that must come next.
        next: ChunkId,
        /// The chunks that arrived before the chunk `next`, keyed by chunk number.
        out_of_order: BTreeMap<u32, Bytes>,
        /// The writer of the snapshot file. `None` after a failed write.
        writer: Arc<parking_lot::Mutex<Option<SnapshotWriter>>>,
        /// The response to the previous chunk.
        last: Option<AnswerReceiver>,
    },
    Installing {
        last: ChunkId,
        result: AnswerReceiver,
    },
    /// The node has installed this snapshot before, but restarted before it could answer. The chunks are discarded,
    /// because the disk may have no room for a second copy.
    Repeated {
        transfer_id: u64,
    },
}

impl TransferState {
    fn last_answer(&self) -> Option<&AnswerReceiver> {
        match self {
            Self::Idle | Self::Repeated { .. } => None,
            Self::Receiving { last, .. } => last.as_ref(),
            Self::Installing { result, .. } => Some(result),
        }
    }
}

/// Receives snapshots for one group.
pub(super) struct SnapshotReceiver {
    group: ShardId,
    store: Store,
    raft: Raft<Types, GroupStateMachine>,
    state: Mutex<TransferState>,
    pub(super) progress: Arc<ProgressTracker>,
    /// Whether a failed write has been logged since the last complete transfer. The leader repeats a failed transfer.
    has_logged_failure: Arc<AtomicBool>,
}

impl SnapshotReceiver {
    pub(super) fn new(group: ShardId, store: Store, raft: Raft<Types, GroupStateMachine>) -> Self {
        Self {
            group,
            store,
            raft,
            state: Mutex::default(),
            progress: Arc::default(),
            has_logged_failure: Arc::default(),
        }
    }

    /// Handles one message of a transfer.
    pub(super) async fn handle(&self, kind: RaftRpc, payload: Bytes) -> Result<Bytes, RemoteError> {
        match kind {
            RaftRpc::SnapshotBegin => self.begin_transfer(payload).await,
            RaftRpc::SnapshotChunk => self.receive_chunk(payload).await,
            _ => self.finish_transfer(payload).await,
        }
    }

    async fn begin_transfer(&self, head: Bytes) -> Result<Bytes, RemoteError> {
        let (_, meta) = codec::decode_snapshot_header(head).map_err(malformed_error)?;
        let mut state = self.lock_when_idle().await;
        // Drop any unfinished transfer first, because the new one writes to the same file.
        *state = TransferState::Idle;
        let (point, next) = (entry_id_of(meta.last_log_id), ChunkId { transfer_id: entropy::u64(), number: 0 });
        if point.index > 0 && self.store.checkpointed_state(self.group).point == point {
            *state = TransferState::Repeated { transfer_id: next.transfer_id };
            return Ok(next.encode_with_content(&[MAX_CHUNKS_IN_FLIGHT]));
        }
        let writer = self.store.receive_snapshot(self.group, point).map_err(stopped_error)?;
        *state = TransferState::Receiving {
            next,
            out_of_order: BTreeMap::new(),
            writer: Arc::new(parking_lot::Mutex::new(Some(writer))),
            last: None,
        };
        self.progress.update(|progress| progress.received_bytes = 0);
        Ok(next.encode_with_content(&[MAX_CHUNKS_IN_FLIGHT]))
    }

    /// Waits until no chunk is being written and no snapshot is being installed, and then locks the state.
    async fn lock_when_idle(&self) -> MutexGuard<'_, TransferState> {
        loop {
            let state = self.state.lock().await;
            let Some(mut last) = state.last_answer().cloned() else { return state };
            if last.borrow_and_update().is_some() {
                return state;
            }
            drop(state);
            if last.changed().await.is_err() {
                // The task that handled the last message was dropped, because the runtime is shutting down.
                return self.state.lock().await;
            }
        }
    }

    async fn receive_chunk(&self, payload: Bytes) -> Result<Bytes, RemoteError> {
        let (id, rows) = ChunkId::decode_with_content(payload).map_err(malformed_error)?;
        if id == PROBE_CHUNK {
            self.progress.record_probe(&rows);
        }
        let answer = match &mut *self.state.lock().await {
            TransferState::Repeated { transfer_id } if *transfer_id == id.transfer_id => return Ok(Bytes::new()),
            TransferState::Receiving { next, .. } if next.transfer_id != id.transfer_id => {
                return Err(unknown_transfer_error());
            }
            TransferState::Receiving { next, last: Some(last), .. } if id.number < next.number => last.clone(),
            TransferState::Receiving { next, out_of_order, .. }
                if (1..MAX_CHUNKS_IN_FLIGHT.into()).contains(&id.number.wrapping_sub(next.number)) =>
            {
                // Buffer this early chunk and answer at once. That is safe, because the sender also waits for the
                // response to the missing chunk, which is sent only after both chunks are written.
                out_of_order.insert(id.number, rows);
                return Ok(Bytes::new());
            }
            TransferState::Receiving { next, out_of_order, writer, last } if *next == id => {
                let following = (id.number + 1..).map_while(|number| out_of_order.remove(&number));
                let chunks: Vec<Bytes> = std::iter::once(rows).chain(following).inspect(|_| next.number += 1).collect();
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                self.progress.update(|progress| progress.received_bytes += bytes as u64);
                let (writer, has_logged, group) =
                    (Arc::clone(writer), Arc::clone(&self.has_logged_failure), self.group.0);
                let previous = last.take();
                last.insert(spawn_response(async move {
                    if let Some(previous) = previous {
                        wait_for_answer(previous).await?;
                    }
                    let written = task::blocking("snapshot", move || {
                        let mut slot = writer.lock();
                        // A failed write leaves no writer, which ends the transfer.
                        let mut writer =
                            slot.take().ok_or_else(|| io::Error::other("an earlier chunk could not be written"))?;
                        chunks.iter().try_for_each(|rows| writer.write_chunk(rows))?;
                        *slot = Some(writer);
                        Ok(Bytes::new())
                    });
                    let written = written.await.and_then(|written| written);
                    if let Err(error) = &written
                        && !has_logged.swap(true, Ordering::Relaxed)
                    {
                        tracing::warn!(%error, group, "cannot store a snapshot");
                    }
                    written.map_err(stopped_error)
                }))
                .clone()
            }
            _ => return Err(unknown_transfer_error()),
        };
        wait_for_answer(answer).await
    }

    async fn finish_transfer(&self, payload: Bytes) -> Result<Bytes, RemoteError> {
        let (id, head) = ChunkId::decode_with_content(payload).map_err(malformed_error)?;
        let answer = {
            let mut state = self.state.lock().await;
            match &*state {
                TransferState::Receiving { next, writer, .. } if *next == id => {
                    let writer = writer.lock().take().ok_or_else(unknown_transfer_error)?;
                    let result = self.spawn_install(head, writer)?;
                    *state = TransferState::Installing { last: id, result: result.clone() };
                    result
                }
                TransferState::Installing { last, result } if *last == id => result.clone(),
                // The snapshot has only committed entries, so any leader may learn that this node has them.
                TransferState::Repeated { transfer_id } if *transfer_id == id.transfer_id => {
                    let (vote, _) = codec::decode_snapshot_header(head).map_err(malformed_error)?;
                    self.progress.finish();
                    return Ok(codec::encode_snapshot_response(&SnapshotResponse::new(vote)));
                }
                _ => return Err(unknown_transfer_error()),
            }
        };
        wait_for_answer(answer).await
    }

    fn spawn_install(&self, head: Bytes, writer: SnapshotWriter) -> Result<AnswerReceiver, RemoteError> {
        let (vote, meta) = codec::decode_snapshot_header(head).map_err(malformed_error)?;
        let (raft, progress) = (self.raft.clone(), Arc::clone(&self.progress));
        progress.update(|progress| progress.is_installing = true);
        self.has_logged_failure.store(false, Ordering::Relaxed);
        Ok(spawn_response(async move {
            let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(writer) };
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            progress.finish();
            Ok(codec::encode_snapshot_response(&answer.map_err(stopped_error)?))
        }))
    }
}

/// Runs `work` in its own task, so that it completes even if the caller is cancelled.
fn spawn_response(work: impl Future<Output = Result<Bytes, RemoteError>> + Send + 'static) -> AnswerReceiver {
    let (sender, result) = watch::channel(None);
    drop(task::spawn(async move {
        // Sending fails only if the caller was cancelled and the transfer was dropped, so nobody needs the response.
        let _ = sender.send(Some(work.await));
    }));
    result
}

async fn wait_for_answer(mut answer: AnswerReceiver) -> Result<Bytes, RemoteError> {
    let answer = answer.wait_for(Option::is_some).await.map_err(stopped_error)?;
    answer.clone().unwrap_or_else(|| Err(unknown_transfer_error()))
}

fn unknown_transfer_error() -> RemoteError {
    RemoteError::new(error_code::RAFT_NO_TRANSFER, "no such transfer is in progress")
}
