//! Grants and revokes the leases of all nodes while this node leads the control group.

use crate::health::timeouts::RETRY_INTERVAL;
use crate::raft::Leadership;
use crate::replication::barrier::{Barriers, malformed_error, not_leader_error};
use crate::replication::leases::{LEASE_RENEWAL_TIMEOUT, MAX_CONFIRMATION_AGE_MS};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, Bytes};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::{IncarnationId, NodeId, Tick};
use nightjar_control::Node;
use nightjar_platform::task;
use nightjar_proposals::{Denial, LeaseGrantor, Renewal};
use std::collections::BTreeSet;
use std::time::Duration;

/// The timeout for asking a voter when it last heard from an earlier leader.
const LEADER_CONTACT_QUERY_TIMEOUT: Duration = Duration::from_millis(100);

impl Barriers {
    /// Grants leases while this node leads the control group.
    pub(super) async fn grant_leases(&self) {
        let control = self.groups.control();
        let mut leadership = control.leadership();
        loop {
            // Discard the record of granted leases, because another leader may have granted some since this node last
            // led.
            *self.lease_grantor.lock() = None;
            let begin = async {
                // Before granting leases, apply the whole control log to learn of all processes that were declared
                // dead.
                while leadership.leader != Some(self.node) || !self.catch_up_with_control_log().await {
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

    /// Applies all committed entries of the control group, which this node leads, and returns whether that succeeded.
    /// It tries openraft's read index first, because querying the members directly is faster only on slow disks, and
    /// would wait for dead members.
    async fn catch_up_with_control_log(&self) -> bool {
        let control = self.groups.control();
        match self.read_index(control).await {
            Some(index) => {
                self.wait_applied(&[(control.id(), index)].into()).await;
                true
            }
            None => self.read_barrier(control.id()).await,
        }
    }

    /// Returns the latest time at which an earlier leader of the control group may have been confirmed by a majority,
    /// and so could grant leases. Asking any majority of the voters is enough, because it overlaps the majority that
    /// confirmed that leader.
    async fn end_of_earlier_leaderships(&self, leadership: Leadership) -> Tick {
        let members = self.groups.control().members();
        let term_payload = Bytes::copy_from_slice(&leadership.term.to_le_bytes());
        let others = members.voters.iter().copied().map(NodeId).filter(|voter| *voter != self.node).map(|voter| {
            let request =
                ClusterRequest::LeaderContact.request_for_group(self.groups.control().id(), term_payload.clone());
            self.rpc_client.call(voter, ConnectionClass::Heartbeat, request, LEADER_CONTACT_QUERY_TIMEOUT)
        });
        let answers = join_all(others).await;
        let now = self.clock.tick();
        let silences = answers.into_iter().filter_map(|answer| answer.ok()?.try_get_u64_le().ok());
        // Count this node's contacts with all leaders including itself, because it may have led before.
        let own = members.voters.contains(&self.node.0).then(|| self.last_contact_except(None));
        let contacts: Vec<Tick> = silences.map(|silence| Tick(now.0.saturating_sub(silence))).chain(own).collect();
        let is_majority = own.is_some() && !members.is_joint && contacts.len() * 2 > members.voters.len();
        contacts.into_iter().max().filter(|_| is_majority).unwrap_or(now)
    }

    /// The milliseconds since a majority last confirmed that this node leads the control group.
    fn leadership_confirmation_age_ms(&self) -> Option<u64> {
        let (control, (leadership, requested_at)) = (self.groups.control(), *self.last_leadership_confirmation.lock());
        let confirmed = (leadership == control.leadership()).then(|| self.clock.tick().since(requested_at));
        control.last_quorum_ack().into_iter().chain(confirmed).min()
    }

    /// Asks a majority of the voters to confirm that this node still leads the control group. Unlike a Raft heartbeat,
    /// this request is answered even while the voter writes to a slow disk.
    async fn confirm_leadership(&self) -> bool {
        let control = self.groups.control();
        let requested_at = self.clock.tick();
        let (leadership, members) = (control.leadership(), control.members());
        let is_possible = leadership.leader == Some(self.node) && Safeguard::FollowDisks.is_on();
        if !is_possible {
            return false;
        }
        let term_payload = Bytes::copy_from_slice(&leadership.term.to_le_bytes());
        let others = members.voters.iter().copied().map(NodeId).filter(|voter| *voter != self.node).map(|voter| {
            let request = ClusterRequest::ConfirmLeader.request_for_group(control.id(), term_payload.clone());
            let answer = self.rpc_client.call(voter, ConnectionClass::Heartbeat, request, LEASE_RENEWAL_TIMEOUT);
            async move { answer.await.ok().map(|_| voter.0) }
        });
        let mut answers = others.collect::<FuturesUnordered<_>>();
        let mut confirmed = vec![self.node.0];
        while !members.is_majority(|voter| confirmed.contains(&voter)) {
            match answers.next().await {
                Some(voter) => confirmed.extend(voter),
                None => return false,
            }
        }
        let still_leads = control.leadership() == leadership && control.voted_term() == leadership.term;
        if still_leads {
            *self.last_leadership_confirmation.lock() = (leadership, requested_at);
        }
        still_leads
    }

    /// Confirms that `from` still leads the control group, unless this node has voted or followed in a later term.
    pub(crate) fn handle_confirm_leader(&self, from: NodeId, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let term = payload.try_get_u64_le().map_err(|_| malformed_error())?;
        self.record_leader_contact(from);
        let is_latest = self.groups.control().voted_term() <= term;
        is_latest.then(Bytes::new).ok_or_else(|| not_leader_error("a later term has begun"))
    }

    /// Records that `leader` sent a control group request, or that this node granted a lease as the leader. Call this
    /// before responding.
    pub(crate) fn record_leader_contact(&self, leader: NodeId) {
        self.leader_contact_times.lock().insert(leader, self.clock.tick());
    }

    fn last_contact_except(&self, leader: Option<NodeId>) -> Tick {
        let contacts = self.leader_contact_times.lock();
        contacts.iter().filter(|(node, _)| Some(**node) != leader).map(|(_, at)| *at).max().unwrap_or_default()
    }

    /// Answers a new leader of the control group with the milliseconds since this node last heard from any other
    /// leader. Fails until this node has reached the requested term, after which it rejects earlier leaders.
    pub(crate) fn handle_leader_contact(&self, from: NodeId, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let term = payload.try_get_u64_le().map_err(|_| malformed_error())?;
        if self.groups.control().leadership().term < term {
            return Err(not_leader_error("this node does not know of that election yet"));
        }
        let silence = self.clock.tick().since(self.last_contact_except(Some(from)));
        Ok(Bytes::copy_from_slice(&silence.to_le_bytes()))
    }

    /// Records the pairs of nodes that currently cannot reach each other.
    pub(crate) fn record_unreachable_pairs(&self, pairs: &BTreeSet<(NodeId, NodeId)>) {
        if Safeguard::SetAside.is_on() {
            self.unreachable_pairs.lock().record(pairs, self.clock.tick());
        }
    }

    /// Renews the lease of `from`, or reports whether another node's lease has expired. This node must lead the control
    /// group.
    pub(crate) async fn handle_lease_request(
        &self,
        from: NodeId,
        request: ClusterRequest,
        payload: &Bytes,
    ) -> Result<Bytes, RemoteError> {
        let is_renewal = request == ClusterRequest::RenewLease;
        // Only the current leader may respond, so a majority must confirm the leadership. A renewal can use a recent
        // confirmation, because the lease is shortened by the age of that confirmation.
        let control = self.groups.control();
        let requested_at = self.clock.tick();
        let recent_proof =
            self.leadership_confirmation_age_ms().filter(|age| is_renewal && *age <= MAX_CONFIRMATION_AGE_MS);
        if recent_proof.is_none() && !self.confirm_leadership().await {
            control.read_index().await.map_err(not_leader_error)?;
        }
        // A `LeaseEnded` request carries a node ID in place of the incarnation.
        let renewal = Renewal::decode(payload.clone()).ok_or_else(malformed_error)?;
        let id = if is_renewal { from } else { NodeId(renewal.incarnation.0) };
        let is_registered =
            self.replicator_state.control().node(id).and_then(Node::incarnation) == Some(renewal.incarnation);
        self.record_leader_contact(self.node);
        let mut lease_grantor = self.lease_grantor.lock();
        // Use the record of granted leases only if it is from the current term, because other leaders may have granted
        // leases since.
        let lease_grantor = lease_grantor.as_mut().filter(|(leadership, _)| *leadership == control.leadership());
        let (leadership, lease_grantor) =
            lease_grantor.ok_or_else(|| not_leader_error("this node has only just become the leader"))?;
        if !is_renewal {
            // Judge expiry at the time of the request, because another leader may have granted leases since then.
            return Ok(Bytes::copy_from_slice(&[lease_grantor.has_ended(id, requested_at).into()]));
        }
        let now = self.clock.tick();
        let age = recent_proof.unwrap_or(0);
        // An unregistered process gets no lease, because subscription barriers do not wait for it.
        let granted = if is_registered {
            let proved = Tick(now.0.saturating_sub(age));
            let mut separation = self.unreachable_pairs.lock();
            lease_grantor.renew((from, &renewal), (self.node, &mut separation), proved, now)
        } else {
            Err(Denial::Fenced)
        };
        let answer = [age, leadership.term, lease_grantor.streak_start(from).unwrap_or(now).0];
        granted.map(|()| answer.into_iter().flat_map(u64::to_le_bytes).collect()).map_err(|denial| {
            let code = if denial == Denial::Fenced { error_code::LEASE_FENCED } else { error_code::LEASE_DENIED };
            RemoteError::new(code, denial.to_string())
        })
    }

    /// Stops granting leases to the process `incarnation` if it has been silent for `silence_ms` and its last lease has
    /// expired. Returns whether its lease is revoked, which is false unless this node leads the control group.
    #[must_use]
    pub(crate) fn revoke(&self, node: &Node, incarnation: IncarnationId, silence_ms: u64) -> bool {
        let mut lease_grantor = self.lease_grantor.lock();
        let now = self.clock.tick();
        lease_grantor
            .as_mut()
            .is_some_and(|(_, lease_grantor)| lease_grantor.revoke(node.id(), incarnation, silence_ms, now))
    }

    /// Whether `node` is denied a lease but still has clients. Always false unless this node leads the control group.
    #[must_use]
    pub(crate) fn is_stranded(&self, node: &Node) -> bool {
        let lease_grantor = self.lease_grantor.lock();
        let strands = |incarnation| {
            lease_grantor.as_ref().is_some_and(|(_, grantor)| grantor.is_stranded(node.id(), incarnation))
        };
        node.incarnation().is_some_and(strands)
    }

    /// Whether the lease of `node` is revoked, although it is not marked as down yet. Always false unless this node
    /// leads the control group.
    #[must_use]
    pub(crate) fn is_revoked(&self, node: &Node) -> bool {
        let lease_grantor = self.lease_grantor.lock();
        let revokes =
            |incarnation| lease_grantor.as_ref().is_some_and(|(_, grantor)| grantor.is_revoked(node.id(), incarnation));
        node.incarnation().is_some_and(revokes)
    }
}
