//! Compares the replicas at every step: nodes that have applied the same entries must have the same sessions. Clients
//! would notice a difference much later, if at all, when the wrong replica leads.

use super::history::History;
use super::node::SimulatedNode;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_shard::{Holder, QueueLimits, Session};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum length of the log entries in a report, in characters.
const MAX_ENTRIES_TEXT_CHARS: usize = 20_000;

/// The fields of a session that must be equal on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SessionView {
    session: u64,
    epoch: u64,
    incarnation: u64,
    is_attached: bool,
    has_will: bool,
    will_due: Option<Wall>,
    expires: Option<Wall>,
    queue: (u64, u64),
    sent: u64,
    waiting: (u64, u64),
    limits: QueueLimits,
    /// The shared subscriber to which each message in a shared subscription's queue is assigned.
    held: Vec<(u64, Holder)>,
}

impl SessionView {
    fn from_session(session: &Session) -> Self {
        Self {
            session: session.id().0,
            epoch: session.epoch(),
            incarnation: session.incarnation(),
            is_attached: session.attached(),
            has_will: session.will().is_some(),
            will_due: session.will_due(),
            expires: session.expires(),
            queue: (session.first_unfinished(), session.next_sequence()),
            sent: session.first_unsent(),
            waiting: session.waiting(),
            limits: *session.limits(),
            held: session.held().map(|(sequence, holder)| (sequence, *holder)).collect(),
        }
    }
}

/// The session states seen so far at each log index, against which other replicas are compared.
#[derive(Default)]
pub(super) struct ReplicaComparison {
    /// For each shard and log index: the first node that applied that entry, and the sessions that it then had.
    first_seen_sessions: BTreeMap<(ShardId, u64), (NodeId, Vec<SessionView>)>,
    /// For each process and shard: the log index at the last comparison.
    last_compared_indexes: BTreeMap<(IncarnationId, ShardId), u64>,
    /// For each shard: the last log index at which two replicas were equal.
    last_equal_indexes: BTreeMap<ShardId, u64>,
    has_difference: bool,
}

impl ReplicaComparison {
    /// Compares all running nodes.
    pub(super) fn compare(&mut self, nodes: &[Arc<SimulatedNode>], history: &History) {
        for node in nodes {
            for shard in (0..node.store.shard_count()).map(ShardId) {
                if !self.has_difference {
                    self.compare_shard(node, shard, history);
                }
            }
        }
    }

    fn compare_shard(&mut self, node: &SimulatedNode, shard: ShardId, history: &History) {
        let (index, views) = {
            let state = node.store.lock(shard);
            let index = state.applied();
            // Skip a replica that is installing a snapshot (index 0), or that has not advanced since the last
            // comparison.
            if index == 0 || self.last_compared_indexes.insert((node.incarnation(), shard), index) == Some(index) {
                return;
            }
            let mut queues: Vec<&Session> = state.groups().map(|(_, queue)| queue).collect();
            queues.sort_unstable_by_key(|queue| queue.id());
            (index, state.sessions().chain(queues).map(SessionView::from_session).collect::<Vec<_>>())
        };
        let (first, expected) =
            self.first_seen_sessions.entry((shard, index)).or_insert_with(|| (node.id, views.clone()));
        if *expected != views {
            self.has_difference = true;
            let differ = |view: &&SessionView| !expected.contains(view);
            let found: Vec<_> = views.iter().filter(differ).collect();
            let equal_index = self.last_equal_indexes.get(&shard).copied().unwrap_or(0);
            let entries = describe_entries(node, shard, equal_index + 1, index);
            history.record_violation(format!(
                "replicas differ at entry {index} of shard {shard}: {first} had {expected:?}, and {} has {found:?}; \
                 since {equal_index}, where two had the same: {entries}",
                node.id
            ));
        } else if *first != node.id {
            self.last_equal_indexes.insert(shard, index);
        }
    }
}

/// Formats the entries in `from..=to` that the log still has.
fn describe_entries(node: &SimulatedNode, shard: ShardId, from: u64, to: u64) -> String {
    let log = node.store.group_log(shard);
    let read = log.read(from.max(log.state().first), to + 1, usize::MAX);
    let describe = |entry: &nightjar_store::LogEntry| {
        format!("{}: {:?}", entry.point.index, nightjar_proposals::decode_batches(&entry.payload))
    };
    let entries = read.map(|entries| entries.iter().map(describe).collect::<Vec<_>>().join("\n    "));
    entries.unwrap_or_else(|error| error.to_string()).chars().take(MAX_ENTRIES_TEXT_CHARS).collect()
}
