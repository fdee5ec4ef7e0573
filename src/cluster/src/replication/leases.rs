//! Renews this node's lease, and grants the leases of all nodes while this one leads the control group.

use crate::health::stall::Stall;
use crate::health::timeouts::{ATTEMPT_TIMEOUT, POLL_INTERVAL, RETRY_INTERVAL};
use crate::raft::Leadership;
use crate::replication::barrier::{Barriers, malformed, not_leader};
use crate::replication::read_index::MEMBERS_ASKED_SINCE_PROTOCOL;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, Bytes};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::{IncarnationId, NodeId, Tick};
use nightjar_control::Node;
use nightjar_platform::task;
use nightjar_proposals::{Denial, LEASE_MS, LeaseGrantor, RENEWAL_INTERVAL_MS, Renewal};
use std::collections::BTreeSet;
use std::time::Duration;

const RENEWAL_INTERVAL: Duration = Duration::from_millis(RENEWAL_INTERVAL_MS);
/// The age of a quorum acknowledgement that still proves a leadership, in milliseconds. Leases are shorter by it.
const MAX_PROOF_AGE_MS: u64 = LEASE_MS / 3;
/// The time for one renewal. A later answer grants nothing.
const RENEW_TIMEOUT: Duration = Duration::from_millis(LEASE_MS);
/// The time for a voter to say when it last heard from an earlier leader.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(100);

impl Barriers {
    /// Whether this node holds its lease, and so may acknowledge QoS 1 and 2 messages.
    #[must_use]
    pub fn may_acknowledge(&self) -> bool {
        self.replicator_state.lease.lock().is_held(self.clock.tick())
    }

    /// Whether this node holds its lease, or has lost it less than `patience_ms` milliseconds ago.
    #[must_use]
    pub fn had_quorum(&self, patience_ms: u64) -> bool {
        self.replicator_state.lease.lock().was_held(patience_ms, self.clock.tick())
    }

    /// Acknowledges nothing any more, because this process ends.
    pub(crate) fn give_up_lease(&self) {
        self.replicator_state.lease.lock().give_up();
    }

    /// Why this node [asks for no lease](crate::health::stall), if it does not.
    pub(crate) fn stall(&self) -> Option<Stall> {
        *self.stall.lock()
    }

    fn is_stalled(&self) -> bool {
        self.stall().is_some()
    }

    pub(crate) fn set_stall(&self, stall: Option<Stall>) {
        let before = std::mem::replace(&mut *self.stall.lock(), stall);
        match stall.filter(|_| before != stall) {
            Some(Stall::Submissions) => {
                tracing::warn!("this node's writes are not committed: acknowledgements are paused until they are");
            }
            Some(Stall::Checkpoints) => {
                tracing::warn!("checkpoints are lagging: this node stops serving clients until they catch up");
            }
            None => {}
        }
    }

    /// Renews this node's lease again and again.
    pub(super) async fn renew_lease(&self) {
        let control = self.groups.control();
        loop {
            let leadership = control.leadership();
            tokio::select! {
                () = self.renew_until_lost() => {}
                // Ask the new leader at once.
                _ = control.leadership_changed(leadership) => {}
            }
        }
    }

    /// Acquires a lease, and asks for a renewal after each interval, whether the one before was answered or not. Returns when the
    /// lease is lost.
    async fn renew_until_lost(&self) {
        // All nodes wait for those with a lease. So one that has much to catch up with does so before it asks for one.
        while self.is_stalled() || !(self.may_acknowledge() || self.is_registered() && self.is_caught_up_soon().await) {
            task::sleep(RETRY_INTERVAL).await;
        }
        let mut renewal = task::interval(RENEWAL_INTERVAL);
        let mut renewals = FuturesUnordered::from_iter([self.ask_for_lease()]);
        let begin = self.clock.tick();
        loop {
            tokio::select! {
                _ = renewal.tick() => {
                    // Under a CPU limit, a grant and the catch-up after it can each take most of a lease.
                    if self.is_stalled() || !self.had_quorum(LEASE_MS) && self.clock.tick().since(begin) >= 2 * LEASE_MS {
                        return;
                    }
                    renewals.push(self.ask_for_lease());
                }
                Some(()) = renewals.next() => {}
            }
        }
    }

    /// Whether the cluster knows this process. Nobody waits for others.
    fn is_registered(&self) -> bool {
        let control = self.replicator_state.control();
        control.node(self.node).and_then(Node::incarnation) == Some(self.replicator_state.incarnation())
    }

    /// Asks for the lease until it is granted, or until the next renewal is due.
    async fn ask_for_lease(&self) {
        let begin = self.clock.tick();
        while self.clock.tick().since(begin) < RENEWAL_INTERVAL_MS {
            let asked = self.clock.tick();
            let groups = self.groups.all().filter(|_| Safeguard::LeaseForFollowers.is_on());
            let applied = groups.map(|group| self.store.visible_index(group.id())).collect();
            let renewal = self.replicator_state.renewal(applied).encode();
            let answer = self.ask_control(ClusterRequest::RenewLease, renewal, RENEW_TIMEOUT).await;
            let answer = match answer {
                Err(CallError::Refused(denial)) if denial.code == error_code::LEASE_DENIED => {
                    let mut known = self.denial.lock();
                    if known.is_none() {
                        tracing::debug!(why = denial.text, "lease renewal was denied");
                    }
                    *known = Some(denial);
                    None
                }
                answer => {
                    *self.denial.lock() = None;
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
                .granted_in(term.zip(streak_start), asked, age, self.clock.tick())
                .is_some()
            {
                // Others have given up what they asked before, and may name the same entries for later messages.
                self.routed_before.lock().clear();
                self.lease_begun.notify_one();
            }
            if age <= MAX_PROOF_AGE_MS {
                return;
            }
            // A leader of protocol version 1 grants leases on older proof. It is renewed by this.
            let _ = self.read_index(self.groups.control()).await;
        }
    }

    /// Whether this node applies all that is committed within some seconds.
    async fn is_caught_up_soon(&self) -> bool {
        task::timeout(ATTEMPT_TIMEOUT, self.read_barrier_all()).await == Ok(true)
    }

    /// Applies all that was committed when a lease began, before anything is acknowledged in it.
    pub(super) async fn catch_up(&self) {
        loop {
            self.lease_begun.notified().await;
            loop {
                let generation = self.replicator_state.lease.lock().to_catch_up(self.clock.tick());
                let Some(generation) = generation else { break };
                if self.is_caught_up_soon().await {
                    self.replicator_state.pause_detector.record_contact();
                    let _ = task::timeout(RENEW_TIMEOUT, self.record_caught_up(generation)).await;
                } else {
                    task::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Records a catch-up while the lease runs; its renewal may be late. A lease that is never held must not make this node look
    /// ready.
    async fn record_caught_up(&self, generation: u64) {
        while !self.replicator_state.lease.lock().is_running(self.clock.tick()) {
            task::sleep(POLL_INTERVAL).await;
        }
        self.replicator_state.lease.lock().caught_up(generation);
    }

    /// Grants leases while this node leads the control group.
    pub(super) async fn grant_leases(&self) {
        let control = self.groups.control();
        let mut leadership = control.leadership();
        loop {
            // Another node may have granted leases between two terms of this one.
            *self.lease_grantor.lock() = None;
            let begin = async {
                // The grantor must know all incarnations that were fenced before.
                while leadership.leader != Some(self.node) || !self.knows_all_of_control().await {
                    task::sleep(RETRY_INTERVAL).await;
                }
                let since = self.end_of_earlier_leaderships(leadership).await;
                *self.lease_grantor.lock() = Some((leadership, LeaseGrantor::new(since)));
                std::future::pending().await
            };
            leadership = tokio::select! {
                next = control.leadership_changed(leadership) => next,
                () = begin => return,
            };
        }
    }

    /// As the leader of the control group: whether this node has applied all that is committed. The other members know that later, or
    /// are dead; only if their disks are slow they answer earlier than openraft does.
    async fn knows_all_of_control(&self) -> bool {
        let control = self.groups.control();
        match self.read_index(control).await {
            Some(index) => {
                self.wait_applied(&[(control.id(), index)].into()).await;
                true
            }
            None => self.read_barrier(control.id()).await,
        }
    }

    /// As the leader of the control group: a time after which no majority has answered an earlier leader, so that none has
    /// granted a lease by later proof. Any majority of voters shares a voter with the one that answered last.
    async fn end_of_earlier_leaderships(&self, leadership: Leadership) -> Tick {
        let members = self.groups.control().members();
        let question = Bytes::copy_from_slice(&leadership.term.to_le_bytes());
        let others = members.voters.iter().copied().map(NodeId).filter(|voter| *voter != self.node).map(|voter| {
            let request = ClusterRequest::LeaderContact.to_group(self.groups.control().id(), question.clone());
            self.rpc_client.call(voter, ConnectionClass::Heartbeat, request, CONTACT_TIMEOUT)
        });
        let answers = join_all(others).await;
        let now = self.clock.tick();
        let silences = answers.into_iter().filter_map(|answer| answer.ok()?.try_get_u64_le().ok());
        // This node may have led before.
        let own = members.voters.contains(&self.node.0).then(|| self.last_contact_except(None));
        let contacts: Vec<Tick> = silences.map(|silence| Tick(now.0.saturating_sub(silence))).chain(own).collect();
        let is_majority = own.is_some() && !members.is_joint && contacts.len() * 2 > members.voters.len();
        contacts.into_iter().max().filter(|_| is_majority).unwrap_or(now)
    }

    /// As the leader of the control group: the milliseconds since a majority last proved it.
    fn age_of_proof(&self) -> Option<u64> {
        let (control, (leadership, asked)) = (self.groups.control(), *self.confirmed.lock());
        let confirmed = (leadership == control.leadership()).then(|| self.clock.tick().since(asked));
        control.last_quorum_ack().into_iter().chain(confirmed).min()
    }

    /// As the leader of the control group: asks most voters whether they know of no later one. Unlike a heartbeat of the group, this
    /// is answered while a voter writes to a slow disk.
    async fn confirm_leadership(&self) -> bool {
        let (control, asked) = (self.groups.control(), self.clock.tick());
        let (leadership, members) = (control.leadership(), control.members());
        let is_possible = leadership.leader == Some(self.node)
            && Safeguard::FollowDisks.is_on()
            && self.replicator_state.control().protocol() >= MEMBERS_ASKED_SINCE_PROTOCOL;
        if !is_possible {
            return false;
        }
        let question = Bytes::copy_from_slice(&leadership.term.to_le_bytes());
        let others = members.voters.iter().copied().map(NodeId).filter(|voter| *voter != self.node).map(|voter| {
            let request = ClusterRequest::ConfirmLeader.to_group(control.id(), question.clone());
            let answer = self.rpc_client.call(voter, ConnectionClass::Heartbeat, request, RENEW_TIMEOUT);
            async move { answer.await.ok().map(|_| voter.0) }
        });
        let (mut answers, mut confirmed) = (others.collect::<FuturesUnordered<_>>(), vec![self.node.0]);
        while !members.is_majority(|voter| confirmed.contains(&voter)) {
            match answers.next().await {
                Some(voter) => confirmed.extend(voter),
                None => return false,
            }
        }
        let still_leads = control.leadership() == leadership && control.voted_term() == leadership.term;
        if still_leads {
            *self.confirmed.lock() = (leadership, asked);
        }
        still_leads
    }

    /// As a voter of the control group: refuses if this node has voted or followed in a later term than that of the leader `from`.
    pub(crate) fn handle_confirm_leader(&self, from: NodeId, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let term = payload.try_get_u64_le().map_err(|_| malformed())?;
        self.record_leader_contact(from);
        let is_latest = self.groups.control().voted_term() <= term;
        is_latest.then(Bytes::new).ok_or_else(|| not_leader("a later term has begun"))
    }

    /// Records that `leader` has sent a request of the control group, or that this node has granted a lease as its leader. It must
    /// be recorded before the answer.
    pub(crate) fn record_leader_contact(&self, leader: NodeId) {
        self.leader_contacts.lock().insert(leader, self.clock.tick());
    }

    fn last_contact_except(&self, leader: Option<NodeId>) -> Tick {
        let contacts = self.leader_contacts.lock();
        contacts.iter().filter(|(of, _)| Some(**of) != leader).map(|(_, at)| *at).max().unwrap_or_default()
    }

    /// As a voter of the control group: the milliseconds since this node last heard from another leader than `from`, which leads
    /// in the given term. It answers no earlier leader any more.
    pub(crate) fn handle_leader_contact(&self, from: NodeId, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let term = payload.try_get_u64_le().map_err(|_| malformed())?;
        if self.groups.control().leadership().term < term {
            return Err(not_leader("this node does not know of that election yet"));
        }
        let silence = self.clock.tick().since(self.last_contact_except(Some(from)));
        Ok(Bytes::copy_from_slice(&silence.to_le_bytes()))
    }

    /// Asks the leader of the control group.
    pub(super) async fn ask_control(
        &self,
        question: ClusterRequest,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let leader = self.groups.control().leader().ok_or(CallError::Unreachable)?;
        if leader == self.node {
            return self.handle_lease_request(self.node, question, &payload).await.map_err(CallError::Refused);
        }
        let request = question.to_group(self.groups.control().id(), payload);
        self.rpc_client.call(leader, ConnectionClass::Heartbeat, request, timeout).await
    }

    /// Why the leader of the control group has refused this node a lease, if it did so lately.
    pub(crate) fn denial(&self) -> Option<String> {
        self.denial.lock().as_ref().map(|denial| denial.text.clone())
    }

    /// Records all pairs of nodes that miss each other at present.
    pub(crate) fn record_separated(&self, pairs: &BTreeSet<(NodeId, NodeId)>) {
        if Safeguard::SetAside.is_on() {
            self.separation.lock().record(pairs, self.clock.tick());
        }
    }

    /// As the leader of the control group: renews the lease of `from`, or says whether that of another node has ended.
    pub(crate) async fn handle_lease_request(
        &self,
        from: NodeId,
        request: ClusterRequest,
        payload: &Bytes,
    ) -> Result<Bytes, RemoteError> {
        let is_renewal = request == ClusterRequest::RenewLease;
        // Only the current leader may answer. For a renewal, a recent proof of that will do: the lease is shortened by its age.
        let control = self.groups.control();
        let asked = self.clock.tick();
        let recent_proof = self.age_of_proof().filter(|age| is_renewal && *age <= MAX_PROOF_AGE_MS);
        if recent_proof.is_none() && !self.confirm_leadership().await {
            control.read_index().await.map_err(not_leader)?;
        }
        // The other request names a node in the same place.
        let renewal = Renewal::decode(payload.clone()).ok_or_else(malformed)?;
        let id = if is_renewal { from } else { NodeId(renewal.incarnation.0) };
        let (is_registered, version) = {
            let state = self.replicator_state.control();
            let node = state.node(id);
            (node.and_then(Node::incarnation) == Some(renewal.incarnation), node.map_or(0, Node::version))
        };
        self.record_leader_contact(self.node);
        let mut lease_grantor = self.lease_grantor.lock();
        // In another term, other nodes may have granted leases in between.
        let lease_grantor = lease_grantor.as_mut().filter(|(leadership, _)| *leadership == control.leadership());
        let (leadership, lease_grantor) =
            lease_grantor.ok_or_else(|| not_leader("this node has only just become the leader"))?;
        if !is_renewal {
            // Since the question, another leader may have granted leases.
            return Ok(Bytes::copy_from_slice(&[lease_grantor.has_ended(id, version, asked).into()]));
        }
        let now = self.clock.tick();
        let age = recent_proof.unwrap_or(0);
        // Nobody waits for an incarnation that is not registered.
        let granted = if is_registered {
            let (proved, mut separation) = (Tick(now.0.saturating_sub(age)), self.separation.lock());
            lease_grantor.renew((from, &renewal), (self.node, &mut separation), proved, now)
        } else {
            Err(Denial::Fenced)
        };
        // Older nodes read only the age.
        let answer = [age, leadership.term, lease_grantor.streak_start(from).unwrap_or(now).0];
        granted.map(|()| answer.into_iter().flat_map(u64::to_le_bytes).collect()).map_err(|denial| {
            let code = if denial == Denial::Fenced { error_code::LEASE_FENCED } else { error_code::LEASE_DENIED };
            RemoteError::new(code, denial.to_string())
        })
    }

    /// As the leader of the control group: stops granting leases to this incarnation, if it was silent for `silence_ms`
    /// milliseconds and its last lease has ended. Returns whether it gets no more leases.
    #[must_use]
    pub fn revoke(&self, node: &Node, incarnation: IncarnationId, silence_ms: u64) -> bool {
        let (mut lease_grantor, now) = (self.lease_grantor.lock(), self.clock.tick());
        lease_grantor.as_mut().is_some_and(|(_, lease_grantor)| {
            lease_grantor.revoke(node.id(), incarnation, node.version(), silence_ms, now)
        })
    }

    /// As the leader of the control group: whether the process of `node` is refused a lease, and has clients all the same.
    #[must_use]
    pub fn is_stranded(&self, node: &Node) -> bool {
        let lease_grantor = self.lease_grantor.lock();
        let strands =
            |incarnation| lease_grantor.as_ref().is_some_and(|(_, of)| of.is_stranded(node.id(), incarnation));
        node.incarnation().is_some_and(strands)
    }

    /// As the leader of the control group: whether the process of `node` gets no more leases, though it is not marked as down.
    #[must_use]
    pub fn is_revoked(&self, node: &Node) -> bool {
        let lease_grantor = self.lease_grantor.lock();
        let revokes = |incarnation| lease_grantor.as_ref().is_some_and(|(_, of)| of.is_revoked(node.id(), incarnation));
        node.incarnation().is_some_and(revokes)
    }
}
