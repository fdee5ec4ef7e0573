//! openraft's network to the other members of a group.

use super::types::{RaftDecodeError, RaftLogId, RaftSnapshot, RaftVote, Types};
use crate::raft::append_pace::AppendPace;
use crate::raft::commit_notices::{self, Proposers};
use crate::raft::snapshot_sender::SnapshotSendError;
use crate::raft::state_machine::SnapshotData;
use crate::raft::timing::DiskTiming;
use crate::raft::trust::{LogTrust, Standing};
use crate::raft::{append_pipeline, codec};
use crate::requests::{ClusterRequest, RaftRpc};
use crate::rpc::{CallError, ConnectionClass, RpcClient};
use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::BoxStream;
use nightjar_base::{NodeId, ShardId};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, EmptyNode, OptionalSend};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The maximum timeout of an append request on fast disks. openraft would allow far longer in groups with rare
/// heartbeats, and a lost request would block replication for that long.
const MAX_FAST_APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates openraft's network clients, one for each other member of a group and class of connection.
pub(super) struct RaftNetworkClients {
    pub(super) rpc_client: Arc<dyn RpcClient>,
    pub(super) group: ShardId,
    pub(super) is_shard_group: bool,
    pub(super) disk_timing: Arc<DiskTiming>,
    pub(super) proposers: Arc<Proposers>,
    pub(super) trust: Arc<LogTrust>,
}

impl RaftNetworkClients {
    fn new_peer_client(&self, to: u64, class: ConnectionClass) -> RaftPeer {
        RaftPeer {
            rpc_client: Arc::clone(&self.rpc_client),
            group: self.group,
            to: NodeId(to),
            class,
            disk_timing: Arc::clone(&self.disk_timing),
            is_shard_group: self.is_shard_group,
            proposers: Arc::clone(&self.proposers),
            trust: Arc::clone(&self.trust),
            pace: AppendPace::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for RaftNetworkClients {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> RaftPeer {
        self.new_peer_client(target, ConnectionClass::Bulk)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &EmptyNode) -> RaftPeer {
        self.new_peer_client(target, ConnectionClass::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, _: &EmptyNode) -> RaftPeer {
        self.new_peer_client(target, ConnectionClass::Snapshot)
    }
}

/// The responses to a stream of append requests.
type AppendStream<'s> = Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>;

/// The client that sends Raft requests to one other member of a group, over one class of connection.
pub(super) struct RaftPeer {
    rpc_client: Arc<dyn RpcClient>,
    group: ShardId,
    to: NodeId,
    class: ConnectionClass,
    disk_timing: Arc<DiskTiming>,
    is_shard_group: bool,
    proposers: Arc<Proposers>,
    trust: Arc<LogTrust>,
    pub(super) pace: AppendPace,
}

/// The reason why a request to another member of the group got no usable answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Malformed(#[from] RaftDecodeError),
    /// The member rejected a pipelined request, which may have overtaken the previous one. This does not prove a log
    /// conflict.
    #[error("a request arrived out of order")]
    Overtaken,
}

impl From<PeerError> for RPCError<Types> {
    fn from(error: PeerError) -> Self {
        match error {
            // openraft pauses before it retries an `Unreachable` error, and retries all other errors at once.
            PeerError::Call(CallError::Unreachable | CallError::Refused(_)) => Unreachable::new(&error).into(),
            _ => NetworkError::new(&error).into(),
        }
    }
}

impl From<PeerError> for StreamingError<Types> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Call(CallError::Unreachable | CallError::Refused(_)) => Unreachable::new(&error).into(),
            _ => NetworkError::new(&error).into(),
        }
    }
}

impl RaftPeer {
    fn call(
        &self,
        class: ConnectionClass,
        rpc: RaftRpc,
        payload: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        // A node that has lost entries must neither lead nor ask for votes.
        if self.trust.standing(self.group) != Standing::Complete {
            return Either::Left(std::future::ready(Err(CallError::Unreachable)));
        }
        let request = ClusterRequest::Raft(rpc).request_for_group(self.group, payload);
        Either::Right(self.rpc_client.call(self.to, class, request, timeout))
    }

    /// The timeout for an append request. It allows for the disk writes that the follower already has in progress.
    fn append_timeout(&self, option: &RPCOption) -> Duration {
        option.soft_ttl().min(MAX_FAST_APPEND_TIMEOUT).max(self.disk_timing.replicated_write_timeout())
    }

    /// The sync time of the slowest disk. `None` if the disks are fast, or for the control group, which publishers do
    /// not wait for.
    pub(super) fn sync_time_if_slow(&self) -> Option<Duration> {
        self.disk_timing.sync_time_if_slow().filter(|_| self.is_shard_group)
    }

    /// Sends an encoded append request whose entries follow `prev` and end with `last`.
    pub(super) fn send_append(
        &self,
        request: Bytes,
        (prev, last): (Option<RaftLogId>, Option<RaftLogId>),
        timeout: Duration,
    ) -> impl Future<Output = Result<AppendResult<Types>, PeerError>> + use<> {
        let answer = self.call(self.class, RaftRpc::Append, request, timeout);
        async move { Ok(codec::decode_append_response(answer.await?, prev, last)?) }
    }

    async fn request_vote(
        &self,
        rpc: RaftRpc,
        request: &VoteRequest<Types>,
        timeout: Duration,
    ) -> Result<VoteResponse<Types>, PeerError> {
        if !self.trust.wait_until_checked(self.to).await {
            return Err(CallError::Unreachable.into());
        }
        let answer = self.call(ConnectionClass::Heartbeat, rpc, codec::encode_vote_request(request), timeout).await?;
        Ok(codec::decode_vote_response(answer)?)
    }

    async fn send_snapshot(
        &self,
        vote: RaftVote,
        snapshot: RaftSnapshot,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData::Offered(offer) = snapshot.snapshot else {
            let what = AnyError::error("only a local snapshot can be sent");
            return Err(NetworkError::<Types>::new(&what).into());
        };
        let call = |rpc, payload, timeout| self.call(ConnectionClass::Snapshot, rpc, payload, timeout);
        offer.send(self.to, &vote, call).await.map_err(|error| match error {
            SnapshotSendError::Call(error) => StreamingError::<Types>::from(PeerError::from(error)),
            error => NetworkError::new(&error).into(),
        })
    }
}

impl RaftNetworkV2<Types> for RaftPeer {
    type SnapshotData = SnapshotData;

    /// Required by the trait. openraft sends both entries and heartbeats with [`Self::stream_append`].
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let range = append_pipeline::log_range(&request);
        Ok(self.send_append(codec::encode_append_request(request), range, self.append_timeout(&option)).await?)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, AppendStream<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let client = Arc::clone(&self.rpc_client);
        let to = self.to;
        let class = self.class;
        let group = self.group;
        let send_notice = move |notice| {
            client.notify(
                to,
                class,
                ClusterRequest::Raft(RaftRpc::Append).request_for_group(group, codec::encode_append_request(notice)),
            );
        };
        let input = commit_notices::divert_commit_notices(input, self.proposers.for_node(to).subscribe(), send_notice);
        let timeout = self.append_timeout(&option);
        Box::pin(async move { Ok(append_pipeline::send_pipelined(self, input, timeout)) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.request_vote(RaftRpc::Vote, &request, option.soft_ttl()).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.request_vote(RaftRpc::PreVote, &request, option.soft_ttl()).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        match select(pin!(self.send_snapshot(vote, snapshot)), pin!(cancel)).await {
            Either::Left((sent, _)) => sent,
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let payload = codec::encode_leadership_transfer(&request);
        self.call(ConnectionClass::Heartbeat, RaftRpc::Transfer, payload, option.soft_ttl())
            .await
            .map_err(PeerError::from)?;
        Ok(Ok(()))
    }
}
