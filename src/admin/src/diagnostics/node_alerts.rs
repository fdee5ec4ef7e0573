//! The alerts that a node detects locally, as a pure function from [`NodeFacts`] to [`Alert`]s.

use crate::diagnostics::alerts::{Alert, alert, shell_quote, sort_by_severity};
use crate::diagnostics::disk_alerts::{add_disk_alert, disk_space_alert};
use crate::diagnostics::queue_alerts::{self, QueueFacts};
use crate::diagnostics::trends::Trends;
use crate::diagnostics::{stream_alerts, topic_alerts};
use crate::model::catch_up::CatchUpReport;
use crate::model::{BridgeStatus, Concern, ListenerStatus, Validity};
use nightjar_base::{ClientId, Wall};
use nightjar_broker::StreamStatus;
use nightjar_broker::inspect::{FullLimit, Memory, Notice, PrefixNotice, Time};
use nightjar_cluster::Status;
use nightjar_diagnostics::{messages, named};
use nightjar_store::{DiskUsage, Health, SpaceUsage};
use nightjar_telemetry::{escape, plain};
use std::collections::BTreeMap;

const STATISTICS_COMMAND: &str = "nightjar ctl status --figures";
const LONGEST_QUEUES_LINK: &str = "#/sessions?sort=queued&order=desc";

/// The inputs from which a node's alerts are computed.
#[derive(Debug)]
pub(crate) struct NodeFacts {
    /// The node's name, or `None` on a standalone node.
    pub(crate) node: Option<String>,
    pub(crate) now: Wall,
    pub(crate) durability: &'static str,
    pub(crate) health: Health,
    pub(crate) has_backpressure: bool,
    pub(crate) event_loops_running: bool,
    pub(crate) is_stopping: bool,
    pub(crate) disk_free_bytes: Option<u64>,
    pub(crate) disk: DiskUsage,
    pub(crate) is_disk_short: bool,
    pub(crate) space: SpaceUsage,
    pub(crate) checkpoint_waits_for_space: bool,
    pub(crate) queued_bytes: u64,
    /// Hours until the disk is full, at the growth rate of the last few hours.
    pub(crate) hours_until_disk_full: Option<f64>,
    pub(crate) memory: Memory,
    pub(crate) full_limits: Vec<FullLimit>,
    pub(crate) listeners: Vec<ListenerStatus>,
    pub(crate) bridges: Vec<BridgeStatus>,
    pub(crate) catch_ups: BTreeMap<String, CatchUpReport>,
    /// The client ID of an incoming bridge that is being slowed, and the subscriber for which it waits.
    pub(crate) slowed_bridge: Option<(String, String)>,
    pub(crate) cluster: Option<Status>,
    /// When this node's cluster certificate expires.
    pub(crate) node_certificate_expires: Option<Time>,
    /// Certificate validity periods, by configuration section.
    pub(crate) certificate_validities: BTreeMap<String, Validity>,
    /// The connected clients whose certificates need renewal, the most urgent first.
    pub(crate) expiring_clients: Vec<(Wall, ClientId)>,
    pub(crate) trends: Trends,
    pub(crate) concerns: Vec<Concern>,
    /// Why certificates or keys cannot be refreshed, by configuration section.
    pub(crate) credential_errors: BTreeMap<String, String>,
    /// Why the last request to a login service has failed, by the name of its method.
    pub(crate) login_service_errors: BTreeMap<&'static str, String>,
    /// Why the cluster secret prevents a connection, by the other node's address.
    pub(crate) secret_mismatches: BTreeMap<String, String>,
    /// When and why the most recent scheduled backup failed.
    pub(crate) failed_backup: Option<(Time, String)>,
    pub(crate) queues: QueueFacts,
    pub(crate) streams: Vec<StreamStatus>,
    pub(crate) retention: nightjar_broker::RetentionStatus,
    /// For each affected bridge, the reason why the permissions of its `local_user` prevent forwarding.
    pub(crate) denied_bridges: BTreeMap<String, String>,
    /// By bridge name: a warning that the bridge's `filter` refers to a field that no message has, which is probably a
    /// typo.
    pub(crate) filter_warnings: BTreeMap<String, String>,
    pub(crate) foreign_prefixes: Vec<PrefixNotice>,
    pub(crate) control_character_publishers: Vec<Notice>,
}

/// Returns the alerts of a node and of the cluster as that node sees it, most severe first.
pub(crate) fn compute_node_alerts(facts: &NodeFacts) -> Vec<Alert> {
    let mut own = Vec::new();
    for rule in [
        add_store_alerts,
        add_availability_alerts,
        add_disk_alert,
        add_memory_alert,
        add_node_limit_alerts,
        add_certificate_alerts,
        add_credential_alerts,
        add_concern_alerts,
        add_bridge_alerts,
        add_remote_drop_alerts,
        add_slow_subscriber_alert,
        add_backup_alert,
    ] {
        rule(facts, &mut own);
    }
    own.extend(super::retention_alerts::unset_clock_alert(&facts.retention));
    topic_alerts::add_foreign_prefix_alerts(facts, &mut own);
    topic_alerts::add_control_character_alert(facts, &mut own);
    let mut found: Vec<Alert> = own.into_iter().map(|alert| alert.at_node(facts.node.as_deref())).collect();
    found.extend(facts.full_limits.iter().filter(|limit| limit.is_of_cluster).map(limit_reached_alert));
    found.extend(queue_alerts::compute_queue_alerts(&facts.queues));
    found.extend(stream_alerts::cluster_wide_stream_alerts(&facts.streams));
    found.extend(super::retention_alerts::cluster_wide_retention_alerts(&facts.retention));
    if let Some(status) = &facts.cluster {
        add_cluster_node_alerts(status, &mut found);
        add_shard_alerts(status, &mut found);
    }
    sort_by_severity(&mut found);
    found
}

fn add_store_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    match &facts.health {
        Health::Failed { why } => {
            let text = format!("Messages are not acknowledged because a journal write failed ({}).", escape(why));
            let next =
                "Repair the disk, then restart the broker. Publishers keep their unacknowledged QoS 1 and 2 messages.";
            found.push(alert("not_durable", text, next).command(STATISTICS_COMMAND));
        }
        Health::Stalled { why, .. } => {
            let text = format!(
                "Messages are not acknowledged because the journal is temporarily unwritable ({}).",
                escape(why)
            );
            found.push(disk_space_alert("not_durable", &text, facts));
        }
        Health::Writable if facts.has_backpressure && facts.checkpoint_waits_for_space => {
            let place = if facts.node.is_some() { " of this node or most nodes" } else { "" };
            let text = format!(
                "Publishers are blocked: the remaining disk space{place} is reserved for delivering stored messages."
            );
            found.push(disk_space_alert("publishers_held_back", &text, facts));
        }
        Health::Writable if facts.has_backpressure => {
            let text = "Publishers are under backpressure because storage cannot keep up.";
            let next = "Check the disk's sync latency and the busiest topics.";
            found.push(alert("publishers_held_back", text, next).command(STATISTICS_COMMAND).link("#/topics"));
        }
        Health::Writable => {}
    }
    if facts.disk.is_volatile {
        let text = "The data directory is on a file system in memory: a reboot loses all stored messages and sessions.";
        let next = "Set node.data to a directory on a disk.";
        return found.push(alert("acknowledged_early", text, next).command("nightjar ctl config").link("#/config"));
    }
    let text = match facts.durability {
        "memory" => "Acknowledgements are not durable: all data is kept only in memory.",
        "interval" => {
            "Messages are acknowledged before they are synced to disk, so a power failure can lose recent messages."
        }
        _ => return,
    };
    let next = format!(
        "store.durability is \"{}\". Set it to \"sync\" to make every acknowledgement durable.",
        facts.durability
    );
    found.push(alert("acknowledged_early", text, next).command("nightjar ctl config").link("#/config"));
}

fn add_availability_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    // A node that starts while it is drained opens its listeners when it is resumed.
    let is_draining = facts.cluster.as_ref().is_some_and(|cluster| cluster.state == "draining");
    if !facts.event_loops_running {
        let next = "Check the log. Restart the broker if it does not recover.";
        found.push(
            alert("not_serving", "The node is not serving clients: an event loop is stalled.", next)
                .command(STATISTICS_COMMAND),
        );
    } else if facts.listeners.is_empty() && !facts.is_stopping && !is_draining {
        let next = "Check that a majority of the nodes is reachable and has free disk space. A cluster node opens its \
             listeners only after it has quorum and has caught up.";
        found.push(
            alert("not_serving", "Clients cannot connect: no listener is open.", next).command(STATISTICS_COMMAND),
        );
    }
    if let Some(why) = facts.cluster.as_ref().filter(|_| !is_draining).and_then(Status::unready) {
        let text = format!("This node cannot acknowledge messages: {}.", plain(&why));
        let next = "Start any offline nodes, and check the network and the free disk space of each node. This node \
             disconnects its clients after cluster.grace_period.";
        found.push(alert("not_acknowledging", text, next).command("nightjar ctl cluster status").link("#/nodes"));
    }
}

fn add_memory_alert(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let Memory { resident_bytes, mark_bytes, .. } = facts.memory;
    // The broker starts rejecting new retained topics at three quarters of the watermark.
    if resident_bytes > mark_bytes - mark_bytes / 4 {
        let text = "Memory use is near or above the high watermark. The broker rejects new retained topics \
             first, then subscriptions and connections.";
        let next = "Check for slow consumers, or raise limits.memory_high_watermark.";
        let alert = alert("memory_high", text, next).command("nightjar ctl clients list");
        found.push(alert.link("#/clients?sort=queued&order=desc"));
    }
}

fn limit_reached_alert(limit: &FullLimit) -> Alert {
    let FullLimit { setting, consequence, .. } = *limit;
    let (list, link) = match setting {
        _ if setting.contains("retained") => ("retained", "#/retained"),
        _ if setting.contains("delayed") => ("delayed", "#/"),
        _ if setting.contains("subscriptions") => ("subscriptions", "#/subscriptions"),
        _ => ("sessions", LONGEST_QUEUES_LINK),
    };
    let alert = alert(
        "limit_reached",
        format!("{setting} has been reached: {consequence}."),
        "Reduce usage, or change the limit.",
    );
    alert.subject(setting).command(format!("nightjar ctl {list} list")).link(link)
}

fn add_node_limit_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    found.extend(facts.full_limits.iter().filter(|limit| !limit.is_of_cluster).map(limit_reached_alert));
    if let Some(closed) = facts.trends.refused_connections.active_streak(facts.now) {
        let text = format!(
            "{} connections were rejected by a connection limit or rate limit, most recently at {}.",
            closed.count, closed.last
        );
        let next = "Compare each listener's connection count with its limits and with the file descriptor limit.";
        let alert = alert("limit_reached", text, next).subject("connections").since(closed.since);
        found.push(alert.command("nightjar ctl listeners").link("#/"));
    }
}

fn add_certificate_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let next = "Replace the certificate and key files. The broker loads them automatically.";
    let check = |section: &str, until: Option<Time>, name: String| {
        // A certificate of unknown lifetime gets the longest warning period.
        let validity =
            facts.certificate_validities.get(section).copied().or(until.map(|until| Validity::new(Wall(0), until.0)))?;
        if validity.until <= facts.now {
            let text = format!("The certificate of {name} has expired.");
            return Some(alert("certificate_expired", text, next).since(Time(validity.until)));
        }
        let text = format!("The certificate of {name} expires in {}.", validity.remaining(facts.now));
        validity.needs_renewal(facts.now).then(|| alert("certificate_expiring", text, next))
    };
    for ListenerStatus { name, certificate_expires, .. } in &facts.listeners {
        let alert = check(&format!("listeners.{name}"), *certificate_expires, format!("the listener {}", named(name)));
        found.extend(alert.map(|alert| alert.subject(name).command("nightjar ctl listeners").link("#/")));
    }
    for BridgeStatus { name, certificate_expires, .. } in &facts.bridges {
        let alert = check(&format!("bridges.{name}"), *certificate_expires, format!("the bridge {}", named(name)));
        found.extend(alert.map(|alert| alert.for_bridge(name)));
    }
    let admin = facts.certificate_validities.get("admin").map(|validity| Time(validity.until));
    let alert = check("admin", admin, "the dashboard (admin.certificate)".to_owned());
    found.extend(alert.map(|alert| alert.subject("admin.certificate").command("nightjar ctl config")));
    let alert = check("cluster", facts.node_certificate_expires, "this node (cluster.certificate)".to_owned());
    found.extend(alert.map(|alert| alert.subject("cluster.certificate").command("nightjar ctl config")));
    found.extend(expiring_clients_alert(facts));
}

fn expiring_clients_alert(facts: &NodeFacts) -> Option<Alert> {
    let (until, first) = facts.expiring_clients.first()?;
    let (first, remaining) = (named(first), Validity::new(Wall(0), *until).remaining(facts.now));
    let text = match facts.expiring_clients.len() {
        1 => format!("The certificate of the client {first} expires in {remaining}."),
        count => format!("The certificates of {count} connected clients expire soon, that of {first} in {remaining}."),
    };
    let next =
        "Install renewed certificates on these devices. The broker disconnects a client when its certificate expires.";
    let alert = alert("certificate_expiring", text, next).subject("client certificates");
    Some(alert.command("nightjar ctl clients list --expiring").link("#/clients?expiring=90"))
}

fn add_credential_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    found.extend(facts.secret_mismatches.iter().map(|(address, cause)| {
        let text = format!("This node cannot connect to {}: {cause}.", named(address));
        let next = "Compare the secrets of both nodes. A node loads a changed cluster.secret_file automatically.";
        alert("node_refused", text, next).subject(address).command("nightjar ctl cluster status").link("#/nodes")
    }));
    found.extend(facts.credential_errors.iter().map(|(section, error)| {
        let stale = || format!("The credentials of [{section}] cannot be refreshed: {}.", plain(error));
        let (text, next) = match section.as_str() {
            "node.watch_config" => (
                format!("The changed configuration was not applied: {}.", plain(error)),
                "Fix the files. The previous configuration remains in effect until then.",
            ),
            "auth" => {
                (stale(), "Fix the files or the connection to the identity provider. The broker retries automatically.")
            }
            _ => (stale(), "Fix the files. The broker retries automatically."),
        };
        alert("credentials_stale", text, next).subject(section).command("nightjar ctl config").link("#/config")
    }));
    found.extend(facts.login_service_errors.iter().map(|(method, error)| {
        let text = format!("The login method {method} fails: {}.", plain(error));
        let next =
            "Repair the service or its settings. Logins that need it fail, and connected clients keep their permissions.";
        alert("login_service_failing", text, next).subject(*method).command("nightjar ctl config").link("#/config")
    }));
}

fn add_concern_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let crl_alert = |listener: &str, what: String, next: &str| {
        let text = format!("A revocation list of the listener {} {what}.", named(listener));
        alert("revocation_list", text, next).subject(listener).command("nightjar ctl config").link("#/config")
    };
    found.extend(facts.concerns.iter().map(|concern| match concern {
        Concern::RestartPending(settings) => {
            let text = format!("Changes to these settings require a restart: {}.", settings.join(", "));
            let alert = alert("restart_pending", text, "Restart the broker, or revert the changes and reload.");
            alert.command("nightjar ctl config").link("#/config")
        }
        Concern::ListEnded { listener, at } => {
            let next = "Install a current CRL. The broker loads it automatically.";
            crl_alert(listener, "has expired, so recently revoked certificates are still accepted".to_owned(), next)
                .since(*at)
        }
        Concern::ForeignList { listener, issuer } => {
            let next = "Install the correct CRL. If its issuer is an intermediate CA of your clients, add that CA to \
                 intermediates.";
            crl_alert(listener, format!("was issued by {}, which is not in client_ca", plain(issuer)), next)
        }
        Concern::AuthorityExpiring { setting, subject, validity } => {
            let state = match validity.until <= facts.now {
                true => "has expired".to_owned(),
                false => format!("expires in {}", validity.remaining(facts.now)),
            };
            let text = format!("The CA certificate {} in {setting} {state}.", plain(subject));
            let next = "Renew it, here and on every device that trusts it. If it is no longer in use, remove it from the file.";
            alert("certificate_expiring", text, next).subject(setting).command("nightjar ctl config").link("#/config")
        }
        Concern::OtherShards { address, shards } => {
            let own = facts.cluster.as_ref().map_or(0, |cluster| cluster.shards);
            let text = format!("{} cannot join: it has {shards} shards, and the cluster has {own}.", named(address));
            let next = format!("Set store.shards = {own} on that node, and start it with an empty data directory.");
            alert("node_refused", text, next).subject(address).command("nightjar ctl cluster status").link("#/nodes")
        }
    }));
}

fn add_cluster_node_alerts(cluster: &Status, found: &mut Vec<Alert>) {
    // Also count the nodes that are up, because `has_quorum` stays true for a moment after the other nodes fail.
    let can_replace = cluster.has_quorum && cluster.nodes_up() * 2 > cluster.nodes.len();
    for node in &cluster.nodes {
        let (name, quoted) = (named(&node.name), shell_quote(&node.name));
        let alert = if !node.up && !node.this {
            let next = if can_replace {
                format!("Start the node. If it is permanently lost, run: nightjar ctl cluster replace {quoted}.")
            } else {
                "Start the node, or repair the network. If most nodes are permanently lost, see docs/cluster.md."
                    .to_owned()
            };
            alert("node_missing", format!("{name} does not answer."), next).since(node.last_seen.unwrap_or(node.since))
        } else if node.stage == "draining" {
            let mut text = format!("{name} is drained and does not accept clients.");
            if cluster.replicas == 1 {
                text += " Each shard has a single voter, so an acknowledged message may be on only one disk.";
            }
            let next = format!(
                "Return the node to service (nightjar ctl cluster resume {quoted}), \
                 or remove it (nightjar ctl cluster leave {quoted})."
            );
            alert("node_drained", text, next)
        } else {
            continue;
        };
        found.push(alert.subject(&node.name).command("nightjar ctl cluster status").link("#/nodes"));
    }
}

fn add_shard_alerts(cluster: &Status, found: &mut Vec<Alert>) {
    let mut add =
        |alert: Alert| found.push(alert.command("nightjar ctl cluster status").link("#/nodes").subject("shards"));
    let (leaderless, under_replicated) = (cluster.shards_without_leader.len(), cluster.shards_missing_replicas.len());
    let shards = cluster.shards;
    if leaderless > 0 {
        let text = format!("{leaderless} of {shards} shards have no leader, so their messages are not acknowledged.");
        let next =
            "An election takes about two seconds. If the alert persists, start the offline nodes to restore quorum.";
        add(alert("shard_without_leader", text, next));
    }
    if under_replicated > 0 {
        let text = format!("{under_replicated} of {shards} shards are under-replicated.");
        let next = "Start any offline nodes. Do not stop another node until all replicas are restored.";
        add(alert("shard_without_replica", text, next));
    }
}

fn add_bridge_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    for bridge in &facts.bridges {
        let (name, trends) = (named(&bridge.name), facts.trends.bridges.get(&bridge.name));
        let is_sink = bridge.is_sink();
        if bridge.is_down() {
            let why = plain(bridge.last_error.as_deref().unwrap_or("no error was reported"));
            let advice = match bridge.state {
                "ended" => "The bridge is configured to connect only once. To reconnect, pause it and then resume it.",
                _ if is_sink => "Check the sink's settings and the log of its endpoint or database.",
                _ => "Check the connection settings and the remote broker's log.",
            };
            let drops = facts.queues.describe_bridge_drops(&bridge.name);
            let next = format!("The bridge has {} queued.{drops} {advice}", messages(bridge.queue.messages));
            let problem = if is_sink { "cannot write to its sink" } else { "is not connected" };
            let alert = alert("bridge_down", format!("The bridge {name} {problem}: {why}."), next);
            found.push(
                alert
                    .for_bridge(&bridge.name)
                    .since(trends.and_then(|trends| trends.down_since).unwrap_or(bridge.since)),
            );
        }
        let denied = facts.denied_bridges.get(&bridge.name);
        let misspelled = facts.filter_warnings.get(&bridge.name);
        let mut problems =
            Vec::from_iter(denied.into_iter().chain(misspelled).map(|problem| plain(problem).to_string()));
        if bridge.suspect.is_some() && bridge.is_connected() {
            problems.extend(bridge.last_error.as_deref().map(|error| plain(error).to_string()));
        }
        if let Some(filter) = bridge.refused_filters.first().filter(|_| bridge.is_connected()) {
            problems.push(format!("the remote broker rejected the subscription to {}", named(filter)));
        }
        for (counter, what) in trends.iter().flat_map(|trends| {
            [
                (&trends.undeliverable_outgoing, "it could not deliver"),
                (&trends.rejected_incoming, "the local broker rejected"),
            ]
        }) {
            let streak = counter.active_streak(facts.now);
            problems.extend(
                streak.map(|streak| format!("{what} {}, most recently at {}", messages(streak.count), streak.last)),
            );
        }
        if !problems.is_empty() {
            let text = format!("The bridge {name} is not forwarding all messages: {}.", problems.join("; "));
            let next = if denied.is_some() {
                "Allow that user to subscribe to these topics, or change local_user."
            } else if misspelled.is_some() {
                "Correct the filter. If the field is only rare, test it with `is defined` first."
            } else if is_sink {
                "The log has examples with their reasons. Check any expressions, and what the sink accepts."
            } else {
                "The log lists the affected topics and reasons. Check any filter, and the access rules and limits on both brokers."
            };
            found.push(alert("bridge_refused", text, next).for_bridge(&bridge.name));
        }
    }
}

fn add_remote_drop_alerts(facts: &NodeFacts, found: &mut Vec<Alert>) {
    for (name, report) in facts.catch_ups.iter().filter(|(_, report)| report.remote_dropped > 0) {
        let dropped = messages(report.remote_dropped);
        let text = format!("The remote broker dropped {dropped} while the bridge {} sent its backlog.", named(name));
        let next = format!(
            "A subscriber there is slow or offline. Raise the remote's max_queued_messages. For a slow subscriber, you can \
             instead lower bridges.{name}.catch_up_rate."
        );
        found.push(alert("bridge_remote_dropped", text, next).for_bridge(name));
    }
}

fn add_slow_subscriber_alert(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let Some((bridge, subscriber)) = &facts.slowed_bridge else { return };
    let text =
        format!("The subscriber {} is behind, so the incoming bridge {} is slowed.", named(subscriber), named(bridge));
    let next = "Other subscribers get that bridge's messages late. Speed up the subscriber, or raise its queue limit.";
    found.push(alert("subscriber_slows_bridge", text, next).link("#/clients"));
}

fn add_backup_alert(facts: &NodeFacts, found: &mut Vec<Alert>) {
    let Some((at, why)) = &facts.failed_backup else { return };
    let text = format!("The scheduled backup failed: {}.", plain(why));
    let next = "Fix the cause. The broker retries every minute.";
    found.push(alert("backup_failed", text, next).command(STATISTICS_COMMAND).since(*at));
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_cluster::NodeStatus;

    const DAY_MILLIS: u64 = 86_400_000;

    /// Returns the facts of a node that has no problems.
    fn healthy_facts() -> NodeFacts {
        let listener = ListenerStatus {
            name: "main".into(),
            address: "127.0.0.1:1883".into(),
            transports: vec!["mqtt"],
            tls: false,
            anonymous: false,
            connections: 0,
            max_connections: 1,
            certificate_expires: None,
            anonymous_only_local: false,
        };
        NodeFacts {
            node: None,
            now: Wall(100 * DAY_MILLIS),
            durability: "sync",
            health: Health::Writable,
            has_backpressure: false,
            event_loops_running: true,
            is_stopping: false,
            disk_free_bytes: Some(100 << 30),
            disk: DiskUsage::default(),
            is_disk_short: false,
            space: SpaceUsage::default(),
            checkpoint_waits_for_space: false,
            queued_bytes: 0,
            hours_until_disk_full: None,
            memory: Memory { resident_bytes: 1, maximum_bytes: 2, mark_bytes: 3 },
            full_limits: Vec::new(),
            listeners: vec![listener],
            bridges: Vec::new(),
            catch_ups: BTreeMap::new(),
            slowed_bridge: None,
            cluster: None,
            node_certificate_expires: None,
            expiring_clients: Vec::new(),
            certificate_validities: BTreeMap::new(),
            trends: Trends::default(),
            concerns: Vec::new(),
            credential_errors: BTreeMap::new(),
            login_service_errors: BTreeMap::new(),
            secret_mismatches: BTreeMap::new(),
            failed_backup: None,
            queues: QueueFacts::default(),
            streams: Vec::new(),
            retention: nightjar_broker::RetentionStatus::default(),
            denied_bridges: BTreeMap::new(),
            filter_warnings: BTreeMap::new(),
            foreign_prefixes: Vec::new(),
            control_character_publishers: Vec::new(),
        }
    }

    /// A healthy cluster of `count` nodes, as seen by the first.
    fn healthy_cluster(count: usize) -> Status {
        let node = |number: usize| NodeStatus {
            id: number.to_string(),
            name: format!("n{number}"),
            address: String::new(),
            clients: None,
            this: number == 1,
            stage: "active",
            up: true,
            since: Time(Wall(0)),
            last_seen: None,
            version: 1,
            control: "voter",
            leads: 0,
            votes: 1,
            drained: false,
            replaceable: false,
        };
        Status {
            cluster: Some("c".into()),
            node: "1".into(),
            name: "n1".into(),
            address: String::new(),
            state: "active",
            waiting_for: None,
            has_quorum: true,
            control_leader: None,
            replicas: 3,
            shards: 1,
            protocol: 1,
            nodes: (1..=count).map(node).collect(),
            shards_led: 0,
            shards_without_leader: Vec::new(),
            shards_missing_replicas: Vec::new(),
            advice: Vec::new(),
            behind_entries: 0,
            forward_waiting_bytes: 0,
            cannot_acknowledge: None,
            lack_of_room: None,
        }
    }

    #[test]
    fn drops_at_the_remote_raise_an_alert_for_that_bridge() {
        let report = |name: &str, remote_dropped| (name.to_owned(), CatchUpReport { catch_up: None, remote_dropped });
        let catch_ups = [report("cloud", 0), report("hub", 7)].into();
        let [alert] = &compute_node_alerts(&NodeFacts { catch_ups, ..healthy_facts() })[..] else {
            panic!("one alert")
        };
        assert_eq!((&*alert.kind, alert.subject.as_deref()), ("bridge_remote_dropped", Some("hub")));
    }

    #[test]
    fn replacing_a_node_is_advised_only_with_a_majority() {
        for (count, up, has_quorum, expected) in
            [(3, 2, true, true), (3, 1, false, false), (3, 1, true, false), (5, 3, false, false)]
        {
            let mut status = Status { has_quorum, shards_missing_replicas: vec![0], ..healthy_cluster(count) };
            status.nodes[up..].iter_mut().for_each(|node| node.up = false);
            let found = compute_node_alerts(&NodeFacts { cluster: Some(status), ..healthy_facts() });
            assert_eq!(found[0].kind, "node_missing");
            assert_eq!(found.iter().any(|alert| alert.next.contains("replace")), expected, "{found:#?}");
        }
    }

    #[test]
    fn a_drained_node_warns_of_single_voters() {
        for (count, replicas, expected) in [(3, 1, true), (4, 3, false)] {
            let mut status = Status { replicas, ..healthy_cluster(count) };
            status.nodes[2].stage = "draining";
            let found = compute_node_alerts(&NodeFacts { cluster: Some(status), ..healthy_facts() });
            assert_eq!(found[0].kind, "node_drained");
            assert_eq!(found[0].text.contains("single voter"), expected, "{found:#?}");
        }
    }

    #[test]
    fn alerts_are_sorted_by_severity_and_have_commands() {
        assert_eq!(compute_node_alerts(&healthy_facts()), []);
        let mut facts = healthy_facts();
        facts.health = Health::Failed { why: "No space\nleft".into() };
        facts.disk_free_bytes = Some(5 << 20);
        facts.durability = "interval";
        facts.memory.resident_bytes = 4;
        facts.failed_backup = Some((Time(Wall(0)), "the folder is not there".into()));
        facts.listeners[0].certificate_expires = Some(Time(facts.now));
        facts.node_certificate_expires = Some(Time(Wall(facts.now.0 + 3 * DAY_MILLIS)));
        let found = compute_node_alerts(&facts);
        let kinds: Vec<&str> = found.iter().map(|alert| alert.kind.as_str()).collect();
        let expected = [
            "not_durable",
            "certificate_expired",
            "disk_filling",
            "certificate_expiring",
            "backup_failed",
            "memory_high",
            "acknowledged_early",
        ];
        assert_eq!(kinds, expected);
        assert!(found.iter().all(|alert| alert.command.is_some() && alert.text.ends_with('.')), "{found:#?}");
        assert!(!found[0].text.contains('\n'), "{}", found[0].text);
    }

    #[test]
    fn the_disk_alert_fits_the_capacity_and_the_queues() {
        let mut facts = NodeFacts { disk_free_bytes: Some(400 << 20), ..healthy_facts() };
        facts.disk.capacity_bytes = Some(1 << 30);
        assert_eq!(compute_node_alerts(&facts), []);
        (facts.checkpoint_waits_for_space, facts.has_backpressure) = (true, true);
        assert!(compute_node_alerts(&facts)[0].text.contains("disk space"));
        assert!(!compute_node_alerts(&facts)[1].next.contains("queued"));
        (facts.checkpoint_waits_for_space, facts.disk_free_bytes, facts.queued_bytes) =
            (false, Some(300 << 20), 400 << 20);
        facts.space.other_live_data = facts.queued_bytes;
        assert!(compute_node_alerts(&facts)[1].next.contains("queued"));
    }

    #[test]
    fn a_short_disk_raises_an_alert_that_names_its_uses_by_size() {
        let space = SpaceUsage { backups: 5 << 20, quarantine: 9 << 20, journal: 1, ..SpaceUsage::default() };
        let [alert] = &compute_node_alerts(&NodeFacts { is_disk_short: true, space, ..healthy_facts() })[..] else {
            panic!("one alert")
        };
        assert!(alert.text.ends_with("In use: quarantine 9 MiB, backups 5 MiB."), "{alert:?}");
    }

    #[test]
    fn disk_alert_is_raised_before_the_disk_is_full() {
        const LOW_DISK_BYTES: u64 = 1 << 30;
        for (free, hours, expected) in [
            (LOW_DISK_BYTES - 1, None, 1),
            (LOW_DISK_BYTES, None, 0),
            (LOW_DISK_BYTES, Some(23.0), 1),
            (LOW_DISK_BYTES, Some(25.0), 0),
        ] {
            let facts = NodeFacts { disk_free_bytes: Some(free), hours_until_disk_full: hours, ..healthy_facts() };
            assert_eq!(compute_node_alerts(&facts).len(), expected, "{free} {hours:?}");
        }
    }
}
