//! Grants and revokes the leases of all nodes while this node leads the control group.

use crate::health::timeouts::RETRY_INTERVAL;
use crate::raft::Leadership;
use crate::replication::barrier::{Barriers, malformed, not_leader};
use crate::replication::leases::{MAX_PROOF_AGE_MS, RENEW_TIMEOUT};
use crate::replication::read_index::MEMBERS_ASKED_SINCE_PROTOCOL;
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

/// The time for a voter to say when it last heard from an earlier leader.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(100);

impl Barriers {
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
