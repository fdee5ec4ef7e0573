//! Exchanges access rules with the other nodes, so that no node discards a message that another one would deliver.
//!
//! A node sends its rules when they change and when a peer comes up, and receives the peer's rules in the response. The
//! broker uses them only to decide what to queue. Each delivery is still authorized by the delivering node's own rules.

use super::files::digest;
use super::{State, peers};
use futures_util::future::join_all;
use nightjar_broker::{Access, Broker};
use nightjar_cluster::{Member, NodeStatus};
use nightjar_platform::task;
use nightjar_policy::{Acl, Policy, Rules};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How often the node looks for peers that lack its rules.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while a reload is waiting.
const WAITING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The polls after which an unreachable peer's rules are forgotten. They must outlast a restart, but a lost node must
/// not keep messages queued under a revoked permission.
const MAX_POLLS_DOWN: u32 = 300;
/// A reload or a start does not wait longer than this for a stalled peer.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer rules are not sent. A peer whose rules differ then queues everything.
const MAX_TEXT_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(super) struct PeerRules {
    known: Mutex<KnownRules>,
    wake: Notify,
    announced: watch::Sender<Announced>,
}

/// Which peers have been sent this node's current rules.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Announced {
    #[default]
    NotYet,
    ToReachable,
    /// Unreachable peers have the rules too. A node that has just started can acknowledge messages before this node
    /// hears from it.
    ToAll,
}

#[derive(Default)]
struct KnownRules {
    /// This node's rules in the form that is sent to peers. Null on a witness, which delivers nothing.
    own: Value,
    peers: BTreeMap<String, Peer>,
    /// The differing rules that the broker has, by digest.
    parsed: BTreeMap<u64, Arc<Policy>>,
}

#[derive(Default)]
struct Peer {
    rules: Value,
    /// The number of requests from this peer. A response is outdated if a request has arrived meanwhile.
    requests: u64,
    has_ours: bool,
    polls_down: u32,
}

/// Parses a peer's rules. The peer is assumed to allow everything if its rules cannot be parsed, or if its tokens or
/// listeners can bypass the rules and this node's cannot.
fn parse(rules: &Value, own: &Value) -> Policy {
    let parsed = match rules["setting"].as_str().zip(rules["text"].as_str()) {
        _ if rules["grants_more"] == true && own["grants_more"] == false => None,
        Some(("access.rules", text)) => Rules::parse("", text).map(Policy::Rules).ok(),
        Some(("access.mosquitto_acl", text)) => Acl::parse("", text).map(Policy::Mosquitto).ok(),
        _ => None,
    };
    parsed.unwrap_or(Policy::Open)
}

impl KnownRules {
    fn apply(&mut self, broker: &Broker) {
        let differing =
            self.peers.values().map(|peer| &peer.rules).filter(|rules| rules["digest"] != self.own["digest"]);
        let wanted: BTreeMap<u64, &Value> =
            differing.filter_map(|rules| Some((rules["digest"].as_u64()?, rules))).collect();
        if !wanted.keys().eq(self.parsed.keys()) {
            self.parsed =
                wanted.into_iter().map(|(digest, rules)| (digest, Arc::new(parse(rules, &self.own)))).collect();
            broker.set_other_policies(self.parsed.values().cloned().collect());
        }
    }
}

impl PeerRules {
    pub(super) fn set_own(&self, state: &State, access: &Access) {
        let (setting, text) = state.files.rules.as_ref().map_or(("", ""), |(setting, text)| (setting, text));
        let sent = Some(text).filter(|text| text.len() <= MAX_TEXT_BYTES);
        let grants_more = access.auth.may_grant() || !access.exempt_listeners.is_empty();
        let digest = digest([setting, text, &grants_more.to_string()]);
        let own = json!({"digest": digest, "setting": setting, "text": sent, "grants_more": grants_more});
        let mut known = self.known.lock();
        if !state.is_witness() && known.own != own {
            known.own = own;
            known.peers.values_mut().for_each(|peer| peer.has_ours = false);
            self.announce();
        }
    }

    /// Starts an exchange without waiting for the next poll.
    pub(super) fn announce(&self) {
        self.announced.send_replace(Announced::NotYet);
        self.wake.notify_one();
    }

    /// Waits until these peers have this node's rules.
    pub(super) fn announced(&self, wanted: Announced) -> impl Future<Output = ()> + Send + use<> {
        let mut announced = self.announced.subscribe();
        async move {
            let _ =
                task::timeout(ANNOUNCE_TIMEOUT, async { announced.wait_for(|to| *to >= wanted).await.is_ok() }).await;
        }
    }

    /// Records the rules that a peer has sent, and returns this node's.
    pub(super) fn exchange(&self, broker: &Broker, node: &str, rules: &Value) -> Value {
        let mut known = self.known.lock();
        let peer = known.peers.entry(node.to_owned()).or_default();
        peer.rules = rules.clone();
        peer.requests += 1;
        known.apply(broker);
        known.own.clone()
    }

    /// Sends this node's rules to the peers that lack them. Never returns.
    pub(super) async fn run(&self, member: Option<&Arc<Member>>, broker: &Broker) {
        let Some(member) = member else { return std::future::pending().await };
        loop {
            let interval = if self.announced.receiver_count() > 0 { WAITING_POLL_INTERVAL } else { POLL_INTERVAL };
            let _ = task::timeout(interval, self.wake.notified()).await;
            let others = member.status().nodes.into_iter().filter(|node| !node.this);
            let (nodes, unreachable): (Vec<_>, Vec<_>) = others.partition(|node| node.up);
            let digest = {
                let mut known = self.known.lock();
                known.peers.retain(|id, peer| {
                    peer.polls_down = if nodes.iter().any(|node| node.id == *id) { 0 } else { peer.polls_down + 1 };
                    peer.polls_down < MAX_POLLS_DOWN
                });
                known.apply(broker);
                known.own["digest"].clone()
            };
            tokio::select! {
                _ = join_all(nodes.iter().map(|node| self.send(member, broker, node))) => {}
                // A stalled peer must not keep newer rules from the others.
                () = self.wake.notified() => {
                    self.wake.notify_one();
                    continue;
                }
            }
            let known = self.known.lock();
            let has_ours = |node: &NodeStatus| known.peers.get(&node.id).is_some_and(|peer| peer.has_ours);
            self.announced.send_replace(match known.own["digest"] == digest {
                false => Announced::NotYet,
                true if unreachable.iter().all(has_ours) => Announced::ToAll,
                true => Announced::ToReachable,
            });
        }
    }

    async fn send(&self, member: &Arc<Member>, broker: &Broker, node: &NodeStatus) {
        let (requests, own) = {
            let mut known = self.known.lock();
            let peer = known.peers.entry(node.id.clone()).or_default();
            if peer.has_ours {
                return;
            }
            (peer.requests, known.own.clone())
        };
        let request = json!({"kind": "rules", "node": member.status().node, "rules": own});
        let Some(rules) = peers::send_request(member, node, &request).await else { return };
        let known = &mut *self.known.lock();
        let peer = known.peers.entry(node.id.clone()).or_default();
        peer.has_ours = known.own["digest"] == own["digest"];
        if peer.requests == requests {
            peer.rules = rules;
        }
        known.apply(broker);
    }
}
