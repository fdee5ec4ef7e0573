//! Dead letters. The shards store them, and `docs/dead-letters.md` describes their behaviour.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `set_aside` | Takes undeliverable messages out of their queues |
//! | `discard` | Removes and counts filtered messages |
//! | `scan` | Selects and reads dead letters |
//! | `replay` | Returns dead letters to a queue |
//! | `reschedule` | Makes delayed messages pending again |
//! | `erase` | Deletes dead letters on request |
//! | `incoming` | Keeps a remote's messages until the bridge may publish them |

mod discard;
mod erase;
pub(crate) mod incoming;
pub(crate) mod replay;
mod republish;
mod reschedule;
pub(crate) mod scan;
pub(crate) mod set_aside;

use crate::Broker;
use nightjar_base::{QueueId, ShardId};
use nightjar_platform::task;
use nightjar_shard::{Op, Reason};
use std::sync::Arc;
use std::time::Duration;

/// How often the background tasks for dead letters check for work.
pub(crate) const BACKGROUND_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn(set_aside::run(Arc::clone(broker)));
    task::spawn(replay::replay_unmatched_on_rule_change(Arc::clone(broker)));
}

/// Appends the operations that end a session and keep its queued messages as dead letters.
pub(crate) fn end_session_keeping_messages(
    broker: &Broker,
    queue: QueueId,
    reason: Reason,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (shard, session) = queue;
    ops.push((shard, Op::Retire { session, epoch: None, reason, now: broker.trusted_time.bounds().latest }));
}
