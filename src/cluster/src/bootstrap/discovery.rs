//! Finds the cluster of a node, or forms it, and lets other nodes join.
//!
//! One node forms the cluster alone and the others join it, so there is only one way in. It is the node with data, else the
//! one with the lowest id. No other node can do so, because all must see the same members first.

use crate::bootstrap::identity::ClusterIdentity;
use crate::bootstrap::{rejoin, replacement};
use crate::control_group;
use crate::health::timeouts::{CHECK_INTERVAL, OPERATION_TIMEOUT, REQUEST_TIMEOUT};
use crate::member::Member;
use crate::operator::commands;
use crate::requests::error_code;
use crate::rpc::{CallError, Network, RemoteError, registered_version, version_for_older};
use crate::settings::InitialMembers;
use bincode::Options;
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_control::{self as control, ControlOp};
use nightjar_platform::{net, task};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// Asks for the state of a node and the nodes that it sees.
const PROBE: u8 = 1;
/// Asks a member to let this node join its cluster.
const JOIN: u8 = 2;

/// The longest message of this module.
const MAX_MESSAGE_BYTES: u64 = 64 << 10;

/// The state of a node, for other nodes that look for their cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProbeReply {
    pub(super) node: u64,
    has_state: bool,
    pub(super) cluster: Option<u128>,
    /// The first members, if the node sees all of them.
    visible_members: Vec<u64>,
}

/// The request of a node to join a cluster.
#[derive(Debug, Serialize, Deserialize)]
struct JoinRequest {
    registration: control::NodeRegistration,
    shards: u16,
    /// The id that the node had before its data was damaged.
    former: Option<NodeId>,
}

/// The cluster that a node has joined.
#[derive(Debug, Serialize, Deserialize)]
struct JoinResponse {
    cluster: u128,
    nodes: Vec<(u64, String)>,
}

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().reject_trailing_bytes().with_limit(MAX_MESSAGE_BYTES)
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    options().serialize(value).expect("a few names of bounded length are below the limit").into()
}

fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, RemoteError> {
    options().deserialize(bytes).map_err(|error| RemoteError::new(error_code::JOIN_MALFORMED, error.to_string()))
}

/// Finds the cluster of this node, or forms it.
pub(super) async fn find_cluster(member: &Arc<Member>, network: &dyn Network) -> io::Result<ClusterIdentity> {
    let former = rejoin::former_identity(&member.settings.folder).map_err(io::Error::other)?;
    let mut reported = String::new();
    let mut report = |what: String| {
        if reported != what {
            tracing::info!("{what}");
            member.operator_requests.record_waiting(&what);
            reported = what;
        }
    };
    loop {
        let (addresses, expected) = match &former {
            None => first_members(member).await,
            // A node with damaged data never forms a cluster: its own has all that it had.
            Some(former) => (former.others().cloned().chain(first_members(member).await.0).collect(), 0),
        };
        let asked = addresses.iter().map(|address| probe(member, network, address));
        let (mut others, mut refused) = (Vec::new(), None);
        for (address, answer) in addresses.iter().zip(join_all(asked).await) {
            match answer {
                Ok(reply) if reply.node != member.node.0 => others.push((address, reply)),
                Err(CallError::Refused(why)) => refused = Some(format!("{address} refuses this node: {}", why.text)),
                Ok(_) | Err(_) => {}
            }
        }
        keep_one_address(&mut others);
        // Each member is asked, because an operator may have told only one of them to accept this node.
        for (address, _) in others.iter().filter(|(_, reply)| reply.cluster.is_some()) {
            match join(member, network, address, former.as_ref()).await {
                Ok(identity) => return save_identity(member, identity),
                Err(why) => refused = Some(format!("cannot join through {address}: {why}")),
            }
        }
        if let Some(why) = refused {
            member.operator_requests.record_refused(&why);
            report(why);
        } else if others.len() + 1 >= expected && expected > 0 {
            if let Some(identity) = try_bootstrap(member, &others)? {
                return save_identity(member, identity);
            }
        } else {
            member.visible_members.lock().clear();
            match expected {
                0 => report(
                    former.as_ref().map_or_else(|| member.operator_requests.waiting_reason(), rejoin::waiting_reason),
                ),
                _ => report(format!("waiting for the initial members: {} of {expected} found", others.len() + 1)),
            }
        }
        task::sleep(CHECK_INTERVAL / 2).await;
    }
}

/// Keeps one reply of each node, since a node may have several addresses.
fn keep_one_address(replies: &mut Vec<(&String, ProbeReply)>) {
    let mut nodes = BTreeSet::new();
    replies.retain(|(_, reply)| nodes.insert(reply.node));
}

/// The addresses of the first members, and their number.
pub(super) async fn first_members(member: &Member) -> (Vec<String>, usize) {
    match &member.settings.initial_members {
        InitialMembers::Listed(nodes) => {
            let others = nodes.iter().filter(|address| ***address != *member.settings.address);
            (others.cloned().collect(), nodes.len())
        }
        InitialMembers::Dns { name, count } => {
            // The name may not be known yet. The next round asks again.
            let addresses = net::resolve(name).await.unwrap_or_default();
            (addresses.iter().map(ToString::to_string).collect(), *count)
        }
        InitialMembers::ByOperator => member.operator_requests.first_members(),
    }
}

pub(super) async fn probe(member: &Member, network: &dyn Network, address: &str) -> Result<ProbeReply, CallError> {
    let answer = network.probe(address, PROBE, encode(&probe_reply(member)), REQUEST_TIMEOUT).await?;
    decode(&answer).map_err(CallError::Refused)
}

fn probe_reply(member: &Member) -> ProbeReply {
    let cluster = member.identity.lock().as_ref().map(|identity| identity.cluster);
    // A node that has not joined completely accepts no other.
    let cluster = cluster.filter(|_| member.control.lock().settings().is_some());
    let knows = member.visible_members.lock().iter().map(|node| node.0).collect();
    ProbeReply { node: member.node.0, has_state: member.has_state, cluster, visible_members: knows }
}

/// Forms the cluster, if all first members are there, see each other, and this node is the one to form it.
fn try_bootstrap(member: &Member, others: &[(&String, ProbeReply)]) -> io::Result<Option<ClusterIdentity>> {
    let mut all: Vec<u64> = others.iter().map(|(_, reply)| reply.node).chain([member.node.0]).collect();
    all.sort_unstable();
    all.dedup();
    *member.visible_members.lock() = all.iter().copied().map(NodeId).collect();
    let mut with_state: Vec<u64> =
        others.iter().filter(|(_, reply)| reply.has_state).map(|(_, reply)| reply.node).collect();
    with_state.extend(member.has_state.then_some(member.node.0));
    if with_state.len() > 1 && member.has_state {
        return Err(io::Error::other(
            "several initial members have standalone sessions or messages: all but one must start \
             with an empty data directory",
        ));
    }
    let founder = with_state.first().or(all.first()).copied();
    let all_agree = others.iter().all(|(_, reply)| reply.visible_members == all);
    if founder != Some(member.node.0) || !all_agree {
        return Ok(None);
    }
    tracing::info!(members = all.len(), "founding the cluster");
    let cluster = ClusterIdentity::new_cluster_id(member.node.0);
    let nodes = BTreeMap::from([(member.node, member.settings.address.to_string())]);
    Ok(Some(ClusterIdentity { cluster, founder: true, own: stored_identity(member), nodes }))
}

/// The node and its number of shards, as the data folder stores them.
fn stored_identity(member: &Member) -> Option<(NodeId, u16)> {
    Some((member.node, member.store.shard_count()))
}

async fn join(
    member: &Member,
    network: &dyn Network,
    address: &str,
    former: Option<&ClusterIdentity>,
) -> Result<ClusterIdentity, String> {
    if member.has_state {
        return Err(
            "this node has standalone sessions or messages, which only the founding node of a cluster can keep"
                .to_owned(),
        );
    }
    let former = former.and_then(|former| former.own).map(|(node, _)| node);
    let registration = member.registration();
    let mut request = JoinRequest { registration, shards: member.store.shard_count(), former };
    let mut answer = network.probe(address, JOIN, encode(&request), OPERATION_TIMEOUT).await;
    if let Err(CallError::Refused(_)) = answer {
        // A node of an older program does not choose the version by itself. If it refuses for another reason, the first
        // answer says it.
        request.registration.version = version_for_older(member.settings.protocol);
        let older = network.probe(address, JOIN, encode(&request), OPERATION_TIMEOUT).await;
        answer = older.or(answer);
    }
    let answer = answer.map_err(|error| match error {
        CallError::Refused(refusal) => refusal.text,
        error => error.to_string(),
    })?;
    let JoinResponse { cluster, nodes } = decode(&answer).map_err(|refusal| refusal.text)?;
    let mut nodes: BTreeMap<NodeId, String> = nodes.into_iter().map(|(node, at)| (NodeId(node), at)).collect();
    nodes.insert(member.node, member.settings.address.to_string());
    Ok(ClusterIdentity { cluster, founder: false, own: stored_identity(member), nodes })
}

fn save_identity(member: &Member, identity: ClusterIdentity) -> io::Result<ClusterIdentity> {
    identity.write(&member.settings.folder)?;
    *member.identity.lock() = Some(identity.clone());
    Ok(identity)
}

/// Answers a node that may not belong to the cluster yet.
pub(crate) async fn handle_probe(member: Arc<Member>, kind: u8, payload: Bytes) -> Result<Bytes, RemoteError> {
    match kind {
        PROBE => {
            let _: ProbeReply = decode(&payload)?;
            Ok(encode(&probe_reply(&member)))
        }
        JOIN => {
            let request: JoinRequest = decode(&payload)?;
            let response = admit(&member, request).await;
            response.map(|response| encode(&response)).map_err(|why| RemoteError::new(error_code::JOIN_REFUSED, why))
        }
        _ => Err(RemoteError::new(error_code::JOIN_MALFORMED, "unknown request")),
    }
}

async fn admit(
    member: &Member,
    JoinRequest { mut registration, shards, former }: JoinRequest,
) -> Result<JoinResponse, String> {
    let identity = member.identity.lock().clone().ok_or("this node is not in a cluster yet")?;
    let lost = replacement::lost_member(member, &registration.address).await;
    let replaced = {
        let control = member.control.lock();
        let settings = control.settings().ok_or("this node is still starting")?;
        if settings.shards != shards {
            member.operator_requests.record_other_shards(member.clock.tick(), registration.address.to_string(), shards);
            return Err(format!(
                "the cluster has {} shards, but the node's data directory has {shards}",
                settings.shards
            ));
        }
        registration.version = registered_version(registration.version, control.protocol());
        control.admits(registration.version).map_err(|refusal| refusal.to_string())?;
        let is_replaceable = |id| lost == Some(id) || member.operator_requests.is_replaceable(id);
        let is_automatic = member.options().replace_after.is_some();
        rejoin::former_slots(&control, &registration, former, is_replaceable, is_automatic)?
    };
    let (id, incarnation) = (registration.id, registration.incarnation);
    let now = member.clock.now();
    if !control_group::commit(member, &ControlOp::NodeJoined { start: registration, now }).await {
        return Err("the cluster cannot commit the change now".to_owned());
    }
    for old in replaced {
        commands::take_slots(member, old, id).await.map_err(|refused| refused.to_string())?;
        if lost == Some(old) {
            tracing::warn!(%old, new = %id, "a new node has replaced a node that was down for cluster.replace_after");
        }
    }
    let control = member.control.lock();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_two_addresses_counts_once() {
        let addresses = ["a:1", "b:1", "b:2"].map(str::to_owned);
        let reply = |node| ProbeReply { node, has_state: false, cluster: None, visible_members: Vec::new() };
        let mut replies: Vec<_> = addresses.iter().zip([1, 2, 2].map(reply)).collect();
        keep_one_address(&mut replies);
        assert!(replies.iter().map(|(address, reply)| (address.as_str(), reply.node)).eq([("a:1", 1), ("b:1", 2)]));
    }
}
