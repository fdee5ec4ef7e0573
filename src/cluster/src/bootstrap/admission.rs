//! Admits other nodes to this node's cluster.

use crate::bootstrap::messages::{JoinRequest, JoinResponse, decode, encode};
use crate::bootstrap::{rejoin, replacement};
use crate::control_group::ControlClient;
use crate::identity::IdentityFile;
use crate::local_node::LocalNode;
use crate::operator::commands;
use crate::operator::pending::OperatorRequests;
use crate::requests::error_code;
use crate::rpc::{RemoteError, version_to_register};
use bytes::Bytes;
use nightjar_control::ControlOp;
use std::time::Duration;

/// The state and settings that this node needs to answer another node's request to join.
pub(crate) struct Admission<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) identity: &'a IdentityFile,
    pub(crate) requests: &'a OperatorRequests,
    /// How long a member must be down before a new node at its address replaces it (`cluster.replace_after`).
    pub(crate) replace_after: Option<Duration>,
    /// The client of the control group. `None` until the Raft groups have started.
    pub(crate) control: Option<&'a ControlClient>,
}

impl Admission<'_> {
    pub(super) async fn handle_join(&self, payload: &[u8]) -> Result<Bytes, RemoteError> {
        let response = self.admit_node(decode(payload)?).await;
        response.map(|response| encode(&response)).map_err(|why| RemoteError::new(error_code::JOIN_REFUSED, why))
    }

    async fn admit_node(&self, request: JoinRequest) -> Result<JoinResponse, String> {
        let JoinRequest { mut registration, shards, former } = request;
        let identity = self.identity.lock().clone().ok_or("this node is not in a cluster yet")?;
        let lost = match self.control.zip(self.replace_after) {
            Some((control, delay)) => {
                replacement::find_lost_member(&self.local.clock, control, delay, &registration.address).await
            }
            None => None,
        };
        let replaced = {
            let control = self.local.control.lock();
            let settings = control.settings().ok_or("this node is still starting")?;
            if settings.shards != shards {
                self.requests.record_shard_mismatch(self.local.clock.tick(), registration.address.to_string(), shards);
                return Err(format!(
                    "the cluster has {} shards, but the node's data directory has {shards}",
                    settings.shards
                ));
            }
            registration.version = version_to_register(registration.version, control.protocol());
            control.admits(registration.version).map_err(|refusal| refusal.to_string())?;
            let is_replaceable = |id| lost == Some(id) || self.requests.is_replaceable(id);
            let is_automatic = self.replace_after.is_some();
            rejoin::nodes_to_replace(&control, &registration, former, is_replaceable, is_automatic)?
        };
        let id = registration.id;
        let incarnation = registration.incarnation;
        let now = self.local.clock.now();
        let op = ControlOp::NodeJoined { start: registration, now };
        let client = match self.control {
            Some(client) if client.commit(&op).await => client,
            _ => return Err("the cluster cannot commit the change now".to_owned()),
        };
        for old in replaced {
            commands::replace_node(client, self.requests, &self.local.clock, old, id)
                .await
                .map_err(|refused| refused.to_string())?;
            if lost == Some(old) {
                tracing::warn!(%old, new = %id, "a new node has replaced a node that was down for cluster.replace_after");
            }
        }
        let control = self.local.control.lock();
        match control.node(id) {
            Some(node) if node.incarnation() == Some(incarnation) => {
                let nodes = control.members().map(|node| (node.id().0, node.address().to_string())).collect();
                Ok(JoinResponse { cluster: identity.cluster, nodes })
            }
            Some(_) => {
                Err("the node has left the cluster or was replaced: use an empty data directory to join as a new node"
                    .to_owned())
            }
            None => Err("the cluster rejected the node: too many nodes, or an unsupported protocol version".to_owned()),
        }
    }
}
