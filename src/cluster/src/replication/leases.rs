//! Acquires and renews this node's lease, its permission to acknowledge messages. `lease_grants` is the leader's side.

use crate::health::stall::StallReason;
use crate::health::timeouts::{POLL_INTERVAL, RETRY_INTERVAL, SINGLE_ATTEMPT_TIMEOUT};
use crate::replication::barrier::Barriers;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, Bytes};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_control::Node;
use nightjar_platform::task;
use nightjar_proposals::{LEASE_MS, RENEWAL_INTERVAL_MS};
use std::time::Duration;

const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(RENEWAL_INTERVAL_MS);
/// The maximum age, in milliseconds, of the majority's confirmation on which a leader may grant leases. A lease is
/// shortened by the age of that confirmation.
pub(super) const MAX_CONFIRMATION_AGE_MS: u64 = LEASE_MS / 3;
/// The timeout for one renewal. A later response would grant an expired lease.
pub(super) const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_millis(LEASE_MS);

impl Barriers {
    /// Whether this node holds its lease, and so may acknowledge QoS 1 and 2 messages.
    #[must_use]
    pub(crate) fn may_acknowledge(&self) -> bool {
        self.replicator_state.lease.lock().is_held(self.clock.tick())
    }

    /// Whether this node holds its lease, or has lost it less than `patience_ms` milliseconds ago.
    #[must_use]
    pub(crate) fn had_quorum(&self, patience_ms: u64) -> bool {
        self.replicator_state.lease.lock().was_held(patience_ms, self.clock.tick())
    }

    /// Releases the lease permanently, because this process is stopping.
    pub(crate) fn release_lease(&self) {
        self.replicator_state.lease.lock().give_up();
    }

    /// The reason why this node [has stopped renewing its lease](crate::health::stall), if any.
    pub(crate) fn stall_reason(&self) -> Option<StallReason> {
        *self.stall_reason.lock()
    }

    fn is_stalled(&self) -> bool {
        self.stall_reason().is_some()
    }

    pub(crate) fn set_stall_reason(&self, stall: Option<StallReason>) {
        let before = std::mem::replace(&mut *self.stall_reason.lock(), stall);
        match stall.filter(|_| before != stall) {
            Some(StallReason::Submissions) => {
                tracing::warn!("this node's writes are not committed: acknowledgements are paused until they are");
            }
            Some(StallReason::Checkpoints) => {
                tracing::warn!("checkpoints are lagging: this node stops serving clients until they catch up");
            }
            Some(StallReason::Repair) | None => {}
        }
    }

    /// Renews this node's lease until the task is dropped.
    pub(super) async fn renew_lease(&self) {
        let control = self.groups.control();
        loop {
            let leadership = control.leadership();
            tokio::select! {
                () = self.renew_until_lost() => {}
                // Request the lease from the new leader at once.
                _ = control.leadership_changed(leadership) => {}
            }
        }
    }

    /// Acquires a lease, and requests a renewal at every interval without waiting for earlier responses. Returns when
    /// the lease is lost.
    async fn renew_until_lost(&self) {
        // Subscription barriers wait for every node with a lease, so a lagging node catches up before it requests one.
        while self.is_stalled() || !(self.may_acknowledge() || self.is_registered() && self.try_catch_up().await) {
            task::sleep(RETRY_INTERVAL).await;
        }
        let mut renewal = task::interval(LEASE_RENEWAL_INTERVAL);
        let mut renewals = FuturesUnordered::from_iter([self.request_lease()]);
        let begin = self.clock.tick();
        loop {
            tokio::select! {
                _ = renewal.tick() => {
                    // Keep trying for two lease periods: under a CPU limit, getting a lease and catching up afterwards
                    // can each take most of one.
                    if self.is_stalled() || !self.had_quorum(LEASE_MS) && self.clock.tick().since(begin) >= 2 * LEASE_MS {
                        return;
                    }
                    renewals.push(self.request_lease());
                }
                Some(()) = renewals.next() => {}
            }
        }
    }

    /// Whether the control group has registered this process. Subscription barriers do not wait for unregistered
    /// processes.
    fn is_registered(&self) -> bool {
        let control = self.replicator_state.control();
        control.node(self.node).and_then(Node::incarnation) == Some(self.replicator_state.incarnation())
    }

    /// Asks for the lease until it is granted, or until the next renewal is due.
    async fn request_lease(&self) {
        let begin = self.clock.tick();
        while self.clock.tick().since(begin) < RENEWAL_INTERVAL_MS {
            let requested_at = self.clock.tick();
            let groups = self.groups.all().filter(|_| Safeguard::LeaseForFollowers.is_on());
            let applied = groups.map(|group| self.store.visible_index(group.id())).collect();
            let renewal = self.replicator_state.build_lease_renewal(applied).encode();
            let answer = self.call_control_leader(ClusterRequest::RenewLease, renewal, LEASE_RENEWAL_TIMEOUT).await;
            let answer = match answer {
                Err(CallError::Refused(denial)) if denial.code == error_code::LEASE_DENIED => {
                    let mut known = self.last_lease_denial.lock();
                    if known.is_none() {
                        tracing::debug!(why = denial.text, "lease renewal was denied");
                    }
                    *known = Some(denial);
                    None
                }
                answer => {
                    *self.last_lease_denial.lock() = None;
                    answer.ok()
                }
            };
            let mut answer = answer.unwrap_or_default();
            let [age, term, streak_start] = [(); 3].map(|()| answer.try_get_u64_le().ok());
            let Some(age) = age else {
                task::sleep(RETRY_INTERVAL).await;
                continue;
            };
            if self
                .replicator_state
                .lease
                .lock()
                .granted_in(term.zip(streak_start), requested_at, age, self.clock.tick())
                .is_some()
            {
                // While this node had no lease, other nodes abandoned their `WaitApplied` requests. A new request may
                // name the same entries, but must also wait for newer messages.
                self.pending_apply_waits.lock().clear();
                self.lease_begun.notify_one();
            }
            if age <= MAX_CONFIRMATION_AGE_MS {
                return;
            }
            // The confirmation is too old, which happens if the leader has protocol version 1. A read index request
            // makes that leader obtain a new confirmation of its leadership.
            let _ = self.read_index(self.groups.control()).await;
        }
    }

    /// Applies all committed entries. Returns false if that takes longer than `SINGLE_ATTEMPT_TIMEOUT`.
    async fn try_catch_up(&self) -> bool {
        task::timeout(SINGLE_ATTEMPT_TIMEOUT, self.read_barrier_all()).await == Ok(true)
    }

    /// At the start of each lease, applies all committed entries before anything is acknowledged.
    pub(super) async fn catch_up_on_each_new_lease(&self) {
        loop {
            self.lease_begun.notified().await;
            loop {
                let generation = self.replicator_state.lease.lock().to_catch_up(self.clock.tick());
                let Some(generation) = generation else { break };
                if self.try_catch_up().await {
                    self.replicator_state.pause_detector.record_cluster_contact();
                    let _ = task::timeout(LEASE_RENEWAL_TIMEOUT, self.record_caught_up(generation)).await;
                } else {
                    task::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Waits until the lease is valid, which may need another renewal, and then records that this node has caught up.
    /// Otherwise a lease that expired before it could be used would make this node look ready.
    async fn record_caught_up(&self, generation: u64) {
        while !self.replicator_state.lease.lock().is_running(self.clock.tick()) {
            task::sleep(POLL_INTERVAL).await;
        }
        self.replicator_state.lease.lock().caught_up(generation);
    }

    /// Sends a lease request to the control group's leader, which may be this node.
    pub(super) async fn call_control_leader(
        &self,
        request_type: ClusterRequest,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let leader = self.groups.control().leader().ok_or(CallError::Unreachable)?;
        if leader == self.node {
            return self.handle_lease_request(self.node, request_type, &payload).await.map_err(CallError::Refused);
        }
        let request = request_type.request_for_group(self.groups.control().id(), payload);
        self.rpc_client.call(leader, ConnectionClass::Heartbeat, request, timeout).await
    }

    /// The reason why the last lease request was denied, if it was.
    pub(crate) fn lease_denial_reason(&self) -> Option<String> {
        self.last_lease_denial.lock().as_ref().map(|denial| denial.text.clone())
    }
}
