//! Registers this process with the control group after a start.

use crate::bootstrap::NODE_REMOVED_MESSAGE;
use crate::cluster_time::ClusterTime;
use crate::control_group::ControlClient;
use crate::health::timeouts::{PERIODIC_CHECK_INTERVAL, REQUEST_TIMEOUT};
use crate::identity::ClusterIdentity;
use crate::local_node::LocalNode;
use crate::raft::Groups;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RpcClient, version_to_register};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_control::{ControlOp, Settings, Stage};
use nightjar_platform::task;
use std::io;

/// The components needed to register this process with the control group.
pub(crate) struct ProcessRegistrar<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) identity: &'a ClusterIdentity,
    pub(crate) rpc_client: &'a dyn RpcClient,
    pub(crate) groups: &'a Groups,
    pub(crate) control: &'a ControlClient,
    pub(crate) time: &'a ClusterTime,
    /// The protocol version of the cluster, if this node forms it.
    pub(crate) initial_protocol: u16,
}

impl ProcessRegistrar<'_> {
    /// Forms the cluster if this node is the founder. Then registers this process with the control group.
    pub(crate) async fn run(&self) -> io::Result<()> {
        if self.identity.founder && self.control.state().settings().is_none() {
            let alone = [self.node.id].into();
            for group in self.groups.all() {
                group.initialize(&alone).await.map_err(io::Error::other)?;
            }
        }
        let version = self.node.settings.protocol;
        let mut is_logged = false;
        loop {
            let (is_formed, registered, admitted) = {
                let control = self.control.state();
                let registered = control.node(self.node.id).map(|node| (node.stage(), node.incarnation()));
                (
                    control.settings().is_some(),
                    registered,
                    control.admits(version_to_register(version, control.protocol())),
                )
            };
            // The operations below need the cluster time. A removed node must not wait for that time, because the other
            // nodes report it only to members.
            let is_member = registered.is_some_and(|(stage, _)| stage != Stage::Gone) && admitted.is_ok();
            if (is_member || !is_formed && self.identity.founder) && !self.time.wait_until_known().await {
                if self.was_removed().await {
                    return Err(io::Error::other(NODE_REMOVED_MESSAGE));
                }
                continue;
            }
            let registration = self.node.registration();
            let now = self.node.clock.now();
            let op = match registered {
                Some((Stage::Gone, _)) => return Err(io::Error::other(NODE_REMOVED_MESSAGE)),
                Some((_, incarnation)) if incarnation == Some(registration.incarnation) => return Ok(()),
                Some(_) => match admitted {
                    Ok(()) => ControlOp::NodeStarted { start: registration, now },
                    // The cluster has finalized an upgrade to a newer release.
                    Err(why) => {
                        return Err(io::Error::other(format!("this binary is incompatible with the cluster: {why}")));
                    }
                },
                None if is_formed || !self.identity.founder => {
                    // The local replica has not applied this node's join yet. If the node was removed in the meantime,
                    // the replica receives no more entries.
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::info!("waiting for the cluster's state");
                    }
                    if self.was_removed().await {
                        return Err(io::Error::other(NODE_REMOVED_MESSAGE));
                    }
                    task::sleep(PERIODIC_CHECK_INTERVAL / 2).await;
                    continue;
                }
                None => {
                    let settings = Settings {
                        cluster: self.identity.cluster,
                        shards: self.node.store.shard_count(),
                        replicas: self.node.settings.replicas,
                    };
                    ControlOp::Form { settings, protocol: self.initial_protocol, members: vec![registration], now }
                }
            };
            // The commit may fail because this node was removed, which its own replica may not show yet.
            if !self.control.commit(&op).await && self.was_removed().await {
                return Err(io::Error::other(NODE_REMOVED_MESSAGE));
            }
        }
    }

    /// Whether this node was removed, according to the other nodes' responses to a lease request.
    async fn was_removed(&self) -> bool {
        let incarnation = Bytes::copy_from_slice(&self.node.incarnation().0.to_le_bytes());
        let requests = self.identity.nodes.keys().filter(|node| **node != self.node.id).map(|&node| {
            let request = ClusterRequest::RenewLease.request_for_group(self.groups.control().id(), incarnation.clone());
            self.rpc_client.call(node, ConnectionClass::Bulk, request, REQUEST_TIMEOUT)
        });
        let answers = join_all(requests).await;
        let is_removed =
            |error: &CallError| matches!(error, CallError::Refused(why) if why.code == error_code::CALLER_REMOVED);
        answers.iter().any(|answer| answer.as_ref().is_err_and(is_removed))
    }
}
