//! Dead letters. The shards store them, and `docs/dead-letters.md` describes their behaviour.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `set_aside` | Takes undeliverable messages out of their queues |
//! | `discard` | Removes and counts filtered messages |
//! | `scan` | Selects and reads dead letters |
//! | `replay` | Returns dead letters to a queue |
//! | `reschedule` | Makes delayed messages pending again |
//! | `incoming` | Keeps a remote's messages until a bridge rule matches them |
//! | `retention` | Evicts and erases dead letters |

mod discard;
pub(crate) mod incoming;
pub(crate) mod replay;
mod reschedule;
mod retention;
pub(crate) mod scan;
pub(crate) mod set_aside;

use crate::Broker;
use crate::consumer::QueueId;
use crate::outbound::flush;
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_shard::internal::{Feature, Op, Reason};
use std::sync::Arc;
use std::time::Duration;

/// How often the background tasks for dead letters check for work.
pub(crate) const BACKGROUND_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
const NO_QUORUM_MESSAGE: &str = "this node has lost contact with its cluster: repeat the command on another node";

pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn(set_aside::run(Arc::clone(broker)));
    task::spawn(retention::run(Arc::clone(broker)));
    task::spawn(replay::replay_unmatched_on_rule_change(Arc::clone(broker)));
}

/// Returns whether the shard can keep dead letters. If dead letters must first be enabled on the shard, appends the
/// necessary operation to `ops`.
pub(crate) fn ensure_dead_letters_enabled(broker: &Broker, shard: ShardId, ops: &mut Vec<(ShardId, Op)>) -> bool {
    if broker.store.lock(shard).has_ledger() {
        return true;
    }
    let is_supported = broker.cluster.supports(Feature::DeadLetters);
    ops.extend(is_supported.then_some((shard, Op::EnableLedger)));
    is_supported
}

/// Appends the operations that end a session and keep its queued messages as dead letters.
pub(crate) fn end_session_keeping_messages(
    broker: &Broker,
    queue: QueueId,
    reason: Reason,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (shard, session) = queue;
    let op = match ensure_dead_letters_enabled(broker, shard, ops) {
        true => Op::Retire { session, epoch: None, reason, now: broker.clock.now() },
        false => Op::End { session },
    };
    ops.push((shard, op));
}

pub(crate) fn all_shard_ids(broker: &Broker) -> impl Iterator<Item = ShardId> + use<> {
    (0..broker.store.shard_count()).map(ShardId)
}

/// Submits operations and waits until they are durable.
pub(crate) async fn commit_ops(broker: &Broker, mut ops: Vec<(ShardId, Op)>) -> Result<(), String> {
    if ops.is_empty() {
        return Ok(());
    }
    // Moved messages stay in memory until a checkpoint, so wait while the store is congested, as a publisher would. Do
    // not wait on a full disk, because a bridge must get past its undeliverable messages to free any space.
    let copies_messages = ops.iter().any(|(_, op)| {
        matches!(
            op,
            Op::SetAside { .. }
                | Op::Requeue { .. }
                | Op::SetDelayedAside { .. }
                | Op::DelayFor { .. }
                | Op::KeepUnmatched { .. }
                | Op::QueueFromStream { .. }
                | Op::RequeueIf { .. }
        )
    });
    while copies_messages && broker.store.congested() && !broker.store.lacks_space() {
        task::sleep(CONGESTION_POLL_INTERVAL).await;
    }
    let incarnation = broker.cluster.wait_for_leased_incarnation().await.ok_or(NO_QUORUM_MESSAGE)?;
    let position = broker.store.submit_ops(&mut ops, None);
    flush::flush();
    broker.store.wait(position).await;
    // The operations of a fenced process are dropped.
    if incarnation == broker.cluster.incarnation() { Ok(()) } else { Err(NO_QUORUM_MESSAGE.to_owned()) }
}
