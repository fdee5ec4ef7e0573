//! Raises the data of a release before 0.4.0 to [`OLDEST_SERVED_PROTOCOL`], before this node serves anything.
//!
//! The control group raises its protocol one step at a time, and only when every member has registered the next
//! version. That rule cannot change, because old logs must replay with the same result, in 0.4.0 too. A lost node must
//! not block the start either, so the running nodes register the version on behalf of each member that is down.

use crate::control_group::ControlClient;
use crate::health::timeouts::POLL_INTERVAL;
use crate::local_node::LocalNode;
use crate::replication::barrier::Barriers;
use nightjar_base::IncarnationId;
use nightjar_control::{Control, ControlOp, Node, NodeRegistration};
use nightjar_platform::{entropy, task};
use nightjar_shard::{MIGRATION_NOTICE, OLDEST_SERVED_PROTOCOL};
use std::sync::Arc;

/// Migrates the control group and then the shards. In a new cluster, it only initializes the shards.
pub(crate) async fn run(node: Arc<LocalNode>, control: Arc<ControlClient>, barriers: Arc<Barriers>) {
    let is_old = || node.cluster_protocol() < OLDEST_SERVED_PROTOCOL;
    let was_old = is_old();
    while is_old() {
        if control.read_barrier().await {
            let ops = next_step(&control.state(), &node);
            for op in ops {
                control.commit(&op).await;
            }
        }
        task::sleep(POLL_INTERVAL).await;
    }
    while !node.store.has_activated(OLDEST_SERVED_PROTOCOL) {
        // The local replicas may only be behind.
        if !barriers.read_barrier_all().await {
            task::sleep(POLL_INTERVAL).await;
        } else if let Some(position) = node.store.activate_protocol(OLDEST_SERVED_PROTOCOL) {
            #[expect(clippy::disallowed_methods, reason = "the loop checks the outcome")]
            node.store.wait(position).await;
        }
    }
    if was_old {
        tracing::info!("{MIGRATION_NOTICE}");
    }
    node.record_migration();
}

/// The operations that bring the cluster closer to its next version. A running member registers that version itself.
fn next_step(control: &Control, node: &LocalNode) -> Vec<ControlOp> {
    if control.protocol() >= OLDEST_SERVED_PROTOCOL {
        return Vec::new();
    }
    if let Some(to) = control.next_protocol() {
        return vec![ControlOp::ProtocolRaised { to }];
    }
    let register = |member: &Node| {
        // The operations keep the time since which the member is down.
        let (id, incarnation, now) = (member.id(), IncarnationId(entropy::u64()), member.since());
        let start = NodeRegistration {
            id,
            incarnation,
            name: Arc::clone(member.name()),
            address: Arc::clone(member.address()),
            client_address: member.client_address().cloned(),
            version: control.protocol() + 1,
        };
        [ControlOp::NodeStarted { start, now }, ControlOp::NodeDown { id, incarnation, now }]
    };
    let is_down = |member: &&Node| member.incarnation().is_none() && member.id() != node.id;
    control.members_without_next_protocol().filter(is_down).flat_map(register).collect()
}
