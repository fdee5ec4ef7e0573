//! Exchanges access rules with the other nodes, so that no node discards a message that another one would deliver.
//!
//! A node sends its rules when they change and when a peer comes up, and receives the peer's rules in the response. The
//! broker uses them only to decide what to queue. Each delivery is still authorized by the delivering node's own rules.

use super::files::{FileContents, digest};
use super::{NodeState, peers};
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

/// How often this node checks for peers that have not received its access rules.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shorter poll interval while a reload waits for the peers to receive the new access rules.
const WAITING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polls after which an unreachable peer's access rules are forgotten. The rules must outlast a restart
/// of the peer, but a lost peer must not keep messages queued under a revoked permission.
const MAX_POLLS_WHILE_DOWN: u32 = 300;
/// The maximum time that a reload or startup waits for the peers to receive this node's access rules.
const RULES_ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Access rules above this size are not sent. A peer with different rules then assumes that this node allows
/// everything.
const MAX_SENT_RULES_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(super) struct PeerRules {
    known_rules: Mutex<KnownRules>,
    wake_announcer: Notify,
    announcement_progress: watch::Sender<AnnouncementProgress>,
}

/// Which peers have been sent this node's current rules.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AnnouncementProgress {
    #[default]
    NotYet,
    ToReachable,
    /// All peers have been sent the rules, including those that currently seem unreachable. This matters because a peer
    /// that has just started can acknowledge messages before this node notices that the peer is up.
    ToAll,
}

#[derive(Default)]
struct KnownRules {
    /// This node's access rules in the form that is sent to peers. Null on a witness node, which delivers no messages.
    own_rules: Value,
    /// Whether a reload is replacing this node's rules. The rules of every peer then count as different, because each
    /// session may have either the old or the new rules.
    is_changing: bool,
    peers: BTreeMap<String, PeerRuleState>,
    /// The parsed access rules of the peers whose rules differ from this node's, by digest. The broker holds a copy of
    /// these policies.
    parsed_policies: BTreeMap<u64, Arc<Policy>>,
}

#[derive(Default)]
struct PeerRuleState {
    rules: Value,
    /// The number of requests received from this peer. The rules in the peer's response are outdated if this number has
    /// changed while waiting for it.
    requests_received: u64,
    has_our_rules: bool,
    polls_while_down: u32,
}

/// Parses a peer's rules. The peer is assumed to allow everything if its rules cannot be parsed, or if its tokens or
/// listeners can bypass the rules and this node's cannot.
fn parse_peer_rules(rules: &Value, own_rules: &Value) -> Policy {
    let parsed = match rules["setting"].as_str().zip(rules["text"].as_str()) {
        _ if rules["grants_more"] == true && own_rules["grants_more"] == false => None,
        Some(("access.rules", text)) => Rules::parse("", text).map(Policy::Rules).ok(),
        Some(("access.mosquitto_acl", text)) => Acl::parse("", text).map(Policy::Mosquitto).ok(),
        _ => None,
    };
    parsed.unwrap_or(Policy::Open)
}

impl KnownRules {
    fn update_broker_policies(&mut self, broker: &Broker) {
        let differs = |rules: &&Value| self.is_changing || rules["digest"] != self.own_rules["digest"];
        let differing = self.peers.values().map(|peer| &peer.rules).filter(differs);
        let wanted: BTreeMap<u64, &Value> =
            differing.filter_map(|rules| Some((rules["digest"].as_u64()?, rules))).collect();
        if !wanted.keys().eq(self.parsed_policies.keys()) {
            self.parsed_policies = wanted
                .into_iter()
                .map(|(digest, rules)| (digest, Arc::new(parse_peer_rules(rules, &self.own_rules))))
                .collect();
            broker.set_other_policies(self.parsed_policies.values().cloned().collect());
        }
    }
}

/// A node's access rules in the form that is sent to peers.
fn describe_rules(files: &FileContents, access: &Access) -> Value {
    let (setting, text) = files.rules.as_ref().map_or(("", ""), |(setting, text)| (setting, text));
    let sent = Some(text).filter(|text| text.len() <= MAX_SENT_RULES_BYTES);
    let grants_more = access.auth.may_grant() || !access.exempt_listeners.is_empty();
    let digest = digest([setting, text, &grants_more.to_string()]);
    json!({"digest": digest, "setting": setting, "text": sent, "grants_more": grants_more})
}

impl PeerRules {
    /// Gives the broker the peers' rules before a reload applies new rules. Otherwise this node would not queue the
    /// messages that only its peers still allow. [`Self::set_own_rules`] ends the change.
    pub(super) fn begin_change(&self, broker: &Broker, files: &FileContents, access: &Access) {
        let mut known = self.known_rules.lock();
        if !known.peers.is_empty() && known.own_rules != describe_rules(files, access) {
            known.is_changing = true;
            known.update_broker_policies(broker);
        }
    }

    pub(super) fn set_own_rules(&self, state: &NodeState, access: &Access) {
        let own_rules = describe_rules(&state.file_contents, access);
        let mut known = self.known_rules.lock();
        known.is_changing = false;
        if !state.is_witness() && known.own_rules != own_rules {
            known.own_rules = own_rules;
            known.peers.values_mut().for_each(|peer| peer.has_our_rules = false);
            self.announce_own_rules();
        }
    }

    /// Starts sending this node's access rules to the peers without waiting for the next poll.
    pub(super) fn announce_own_rules(&self) {
        self.announcement_progress.send_replace(AnnouncementProgress::NotYet);
        self.wake_announcer.notify_one();
    }

    /// Waits until the peers that `wanted` selects have this node's access rules, or until
    /// [`RULES_ANNOUNCEMENT_TIMEOUT`].
    pub(super) fn wait_until_announced(&self, wanted: AnnouncementProgress) -> impl Future<Output = ()> + Send + use<> {
        let mut announced = self.announcement_progress.subscribe();
        async move {
            let _ = task::timeout(RULES_ANNOUNCEMENT_TIMEOUT, async {
                announced.wait_for(|to| *to >= wanted).await.is_ok()
            })
            .await;
        }
    }

    /// Records the rules that a peer has sent, and returns this node's.
    pub(super) fn exchange_rules(&self, broker: &Broker, node: &str, rules: &Value) -> Value {
        let mut known = self.known_rules.lock();
        let peer = known.peers.entry(node.to_owned()).or_default();
        peer.rules = rules.clone();
        peer.requests_received += 1;
        known.update_broker_policies(broker);
        known.own_rules.clone()
    }

    /// Sends this node's rules to the peers that lack them. Never returns.
    pub(super) async fn run(&self, member: Option<&Arc<Member>>, broker: &Broker) {
        let Some(member) = member else { return std::future::pending().await };
        loop {
            let interval = if self.announcement_progress.receiver_count() > 0 {
                WAITING_POLL_INTERVAL
            } else {
                PEER_POLL_INTERVAL
            };
            let _ = task::timeout(interval, self.wake_announcer.notified()).await;
            let others = member.status().nodes.into_iter().filter(|node| !node.this);
            let (nodes, unreachable): (Vec<_>, Vec<_>) = others.partition(|node| node.up);
            let digest = {
                let mut known = self.known_rules.lock();
                known.peers.retain(|id, peer| {
                    peer.polls_while_down =
                        if nodes.iter().any(|node| node.id == *id) { 0 } else { peer.polls_while_down + 1 };
                    peer.polls_while_down < MAX_POLLS_WHILE_DOWN
                });
                known.update_broker_policies(broker);
                known.own_rules["digest"].clone()
            };
            tokio::select! {
                _ = join_all(nodes.iter().map(|node| self.send_rules(member, broker, node))) => {}
                // Start over if the rules have changed, so that a stalled peer does not delay them for the other peers.
                () = self.wake_announcer.notified() => {
                    self.wake_announcer.notify_one();
                    continue;
                }
            }
            let known = self.known_rules.lock();
            let has_our_rules = |node: &NodeStatus| known.peers.get(&node.id).is_some_and(|peer| peer.has_our_rules);
            self.announcement_progress.send_replace(match known.own_rules["digest"] == digest {
                false => AnnouncementProgress::NotYet,
                true if unreachable.iter().all(has_our_rules) => AnnouncementProgress::ToAll,
                true => AnnouncementProgress::ToReachable,
            });
        }
    }

    async fn send_rules(&self, member: &Arc<Member>, broker: &Broker, node: &NodeStatus) {
        let (requests_received, own_rules) = {
            let mut known = self.known_rules.lock();
            let peer = known.peers.entry(node.id.clone()).or_default();
            if peer.has_our_rules {
                return;
            }
            (peer.requests_received, known.own_rules.clone())
        };
        let request = json!({"kind": "rules", "node": member.status().node, "rules": own_rules});
        let Some(rules) = peers::send_config_request(member, node, &request).await else { return };
        let known = &mut *self.known_rules.lock();
        let peer = known.peers.entry(node.id.clone()).or_default();
        peer.has_our_rules = known.own_rules["digest"] == own_rules["digest"];
        if peer.requests_received == requests_received {
            peer.rules = rules;
        }
        known.update_broker_policies(broker);
    }
}
