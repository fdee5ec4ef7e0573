//! Commits operations in the control group, from any node.

use crate::health::timeouts::{COMMIT_TIMEOUT, REQUEST_TIMEOUT, RETRY_INTERVAL};
use crate::local_node::LocalNode;
use crate::raft::Groups;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::ReplicatorState;
use crate::requests::ClusterRequest;
use crate::rpc::{CallError, ConnectionClass, RpcClient};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, Bytes};
use nightjar_base::millis;
use nightjar_control::{Control, ControlOp};
use nightjar_platform::task;
use parking_lot::MutexGuard;
use std::sync::Arc;
use std::time::Duration;

/// A client of the control group. It sends proposals to the current leader, and reads the local replica.
pub(crate) struct ControlClient {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) rpc_client: Arc<dyn RpcClient>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) replicator_state: Arc<ReplicatorState>,
}

impl ControlClient {
    /// Locks this node's replica of the control state.
    pub(crate) fn state(&self) -> MutexGuard<'_, Control> {
        self.node.control.lock()
    }

    /// Waits until this node has applied all committed control operations. Returns false if no leader answers in time.
    pub(crate) async fn read_barrier(&self) -> bool {
        self.barriers.read_barrier(self.groups.control().id()).await
    }

    /// Commits `op`, and waits until it is applied on this node. Returns false if every attempt within `COMMIT_TIMEOUT`
    /// failed.
    ///
    /// If this node is the leader, it waits for the commit without a timeout, because a retry would only append a
    /// duplicate. A caller with a deadline applies its own timeout.
    pub(crate) async fn commit(&self, op: &ControlOp) -> bool {
        let Ok(bytes) = op.encode().map(Bytes::from) else { return false };
        let begin = self.node.clock.tick();
        let control = self.groups.control();
        let mut timeout = REQUEST_TIMEOUT + self.groups.replicated_write_timeout();
        while self.node.clock.tick().since(begin) < millis(COMMIT_TIMEOUT) {
            let leadership = control.leadership();
            if let Some(index) = self.propose(&bytes, &mut timeout).await {
                self.wait_applied(index).await;
                return true;
            }
            // Retry at once if the leader changes.
            let _ = task::timeout(RETRY_INTERVAL, control.leadership_changed(leadership)).await;
        }
        false
    }

    /// Proposes an encoded operation once, and returns the index of the committed entry. If the leader does not answer
    /// in time, `timeout` is doubled: on a slow link, the next attempt queues behind this one and all other traffic.
    async fn propose(&self, bytes: &Bytes, timeout: &mut Duration) -> Option<u64> {
        let control = self.groups.control();
        let leadership = control.leadership();
        let leader = leadership.leader?;
        if leader == self.node.id {
            return control.propose(bytes.clone()).await.ok().map(|point| point.index);
        }
        let request = ClusterRequest::ProposeControl.request_for_group(control.id(), bytes.clone());
        let is_replaced = async {
            // Ignore leadership changes at first, because a leader that has transferred its leadership may still
            // answer.
            task::sleep(REQUEST_TIMEOUT).await;
            control.leadership_changed(leadership).await
        };
        let answer = tokio::select! {
            answer = self.rpc_client.call(leader, ConnectionClass::Bulk, request, *timeout) => answer,
            _ = is_replaced => return None,
        };
        if answer == Err(CallError::TimedOut) && Safeguard::WaitLongerForControl.is_on() {
            *timeout *= 2;
        }
        answer.ok()?.try_get_u64_le().ok()
    }

    /// Waits until this node has applied the control log up to `index`.
    pub(crate) async fn wait_applied(&self, index: u64) {
        let mut applied = self.replicator_state.applied_signal();
        while self.node.store.visible_index(self.groups.control().id()) < index {
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
