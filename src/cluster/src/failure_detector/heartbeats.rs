//! Every node sends its health report to every other node, and gets theirs in return.
//!
//! Once a second, heartbeats are padded to a full-size packet until the peer answers a padded one. A link that drops
//! full-size packets, for example because of a wrong MTU, therefore counts as down.

use crate::failure_detector::FailureDetector;
use crate::failure_detector::monitor::HealthMonitor;
use crate::failure_detector::report_codec::{decode, encode, pad_report};
use crate::health::report::HealthReport;
use crate::health::timeouts::PERIODIC_CHECK_INTERVAL;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{NodeId, Wall};
use nightjar_control::Node;
use nightjar_platform::task;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

impl FailureDetector {
    /// Sends heartbeats to all other nodes, until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let interval = self.health.node.settings.timing.heartbeat;
        let mut heartbeat = task::interval(interval);
        self.request_heartbeat_round();
        let mut suspected = BTreeSet::new();
        loop {
            let is_due = tokio::select! {
                _ = heartbeat.tick() => true,
                () = self.heartbeat_requested.notified() => true,
                () = task::sleep(PERIODIC_CHECK_INTERVAL), if interval > PERIODIC_CHECK_INTERVAL => false,
            };
            let (nodes, marked_down) = self.all_and_down_nodes();
            let others: Vec<NodeId> = {
                let mut peers = self.health.peers.lock();
                peers.set_nodes(&nodes, &marked_down);
                peers.nodes().collect()
            };
            // Send to suspected nodes at every check, so that a restored link is noticed before the next regular
            // heartbeat.
            for peer in others.into_iter().filter(|peer| is_due || suspected.contains(peer)) {
                drop(task::spawn(Arc::clone(&self).send_heartbeat(peer)));
            }
            self.time.synchronize();
            self.check_own_health();
            let current = self.health.suspected_nodes();
            if current != suspected {
                // The set of suspected nodes has changed. Report that at once, because an election needs a majority to
                // suspect the leader.
                self.request_heartbeat_round();
                suspected = current;
                self.invalidate_routes();
            }
            self.start_due_elections();
        }
    }

    /// Invalidates the broker's cached routes, because routes to shared subscriptions avoid the nodes that are
    /// suspected to be down.
    ///
    /// A suspicion can begin and end between two periodic checks, so this must also be called when a heartbeat ends a
    /// suspicion.
    fn invalidate_routes(&self) {
        self.health.broker.routes_changed();
    }

    /// Returns all nodes of the cluster, and the subset of them that is marked as down.
    fn all_and_down_nodes(&self) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        let voters = self.health.groups.control().members().voters;
        let control = self.health.node.control.lock();
        // After a start, the control log may name voters that the control state lacks until a leader announces the
        // commit index. Watch those voters too, because electing that leader may need them.
        let only_in_log = voters.into_iter().map(NodeId).filter(|voter| control.node(*voter).is_none());
        (control.members().map(Node::id).chain(only_in_log).collect(), control.down_members().map(Node::id).collect())
    }

    async fn send_heartbeat(self: Arc<Self>, peer: NodeId) {
        let HealthMonitor { node, peers, replicator_state, .. } = &*self.health;
        let report = encode(&self.build_own_report(peer));
        let sent_at = node.clock.tick();
        let is_padded = Safeguard::PadHeartbeats.is_on() && peers.lock().needs_padding(peer, sent_at);
        let request = ClusterRequest::Heartbeat.request_for_node(if is_padded { pad_report(report) } else { report });
        let timeout = Duration::from_millis(self.health.timeouts().suspect_after_ms());
        let answer = self.rpc_client.call(peer, ConnectionClass::Heartbeat, request, timeout).await;
        let answer = answer.map(decode);
        let storage = answer.as_ref().ok().and_then(|report| Some(report.as_ref()?.storage));
        let has_changed = {
            let mut peers = peers.lock();
            let now = node.clock.tick();
            let suspected_before = peers.suspected_nodes(now);
            match answer {
                Ok(Some(report)) => {
                    replicator_state.large_entries.record_reported_extension(report.large_entry_ms, now);
                    peers.on_heartbeat_reply(peer, report, now);
                    peers.on_round_trip(peer, sent_at, now);
                    if is_padded {
                        peers.on_padded_reply(peer, now);
                    }
                }
                Err(CallError::Unreachable) => peers.connection_lost(peer),
                Err(CallError::TimedOut) => peers.on_heartbeat_timeout(peer, sent_at),
                Ok(None) | Err(_) => return,
            }
            peers.suspected_nodes(now) != suspected_before
        };
        storage.into_iter().for_each(|storage| self.record_storage_report(peer, storage));
        if has_changed {
            self.request_heartbeat_round();
            self.invalidate_routes();
        }
        self.time.synchronize();
        self.start_due_elections();
    }

    /// Handles the health report of another node, and returns this node's report.
    pub(crate) fn handle_heartbeat(&self, from: NodeId, payload: Bytes) -> Result<Bytes, RemoteError> {
        let malformed = || RemoteError::new(error_code::HEARTBEAT_MALFORMED, "malformed health report");
        let report = decode(payload).ok_or_else(malformed)?;
        self.record_storage_report(from, report.storage);
        let has_changed = {
            let mut peers = self.health.peers.lock();
            let now = self.health.node.clock.tick();
            let suspected_before = peers.suspected_nodes(now);
            peers.on_heartbeat_request(from, report, now);
            peers.suspected_nodes(now) != suspected_before
        };
        if has_changed {
            self.invalidate_routes();
        }
        self.time.synchronize();
        self.start_due_elections();
        Ok(encode(&self.build_own_report(from)))
    }

    /// The report to send to `peer`.
    fn build_own_report(&self, peer: NodeId) -> HealthReport {
        let HealthMonitor { node, broker, groups, replicator_state, .. } = &*self.health;
        let mut own = std::mem::take(&mut self.health.health_snapshot().node_mut(node.id).report);
        let now = node.clock.tick();
        let late_ms = self.health.timeouts().late_after_ms();
        let awaited = replicator_state.shards_with_pending_batches();
        own.condition.late_shards =
            awaited.into_iter().filter(|(_, waited_ms, _)| *waited_ms >= late_ms).map(|(shard, ..)| shard).collect();
        own.cluster_time = self.time.time_to_report();
        own.condition.blocks_publishers = broker.blocks_publishers();
        own.large_entry_ms = replicator_state.large_entries.own_allowance_ms(now);
        HealthReport {
            led_groups: groups.all().filter(|group| group.leads()).map(|group| group.id()).collect(),
            system_clock: Wall(node.clock.machine_start_time().0.saturating_add(now.0)),
            has_no_clients_left: broker.is_emptied(),
            storage: self.storage_report_for(peer),
            ..own
        }
    }
}
