//! Connects bridges to the node, and converts their state for the admin API.

use super::NodeShared;
use nightjar_admin::{
    BRIDGE_DROP_REASONS, BridgeChangeError, BridgeQueue, BridgeRule, BridgeStatus, BridgeTest, BridgeTested, Carried,
    Mapped, MappedTopic, NotTaken, SetAside,
};
use nightjar_base::Wall;
use nightjar_bridge::{BridgeActivity, BridgeConfig, BridgeHost, BridgeSnapshot, BridgeState, Sample, Trial};
use nightjar_broker::inspect::Time;
use nightjar_broker::{AdoptedSocket, Listener, Reason};
use nightjar_config::{Mode, Origin};
use nightjar_policy::{Direction, TopicRule};
use nightjar_transport::{DialTls, DialTlsSettings};
use std::sync::{Arc, Weak};

/// Gives the bridges access to the node, which owns them.
struct NodeBridgeHost(Weak<NodeShared>);

impl BridgeHost for NodeBridgeHost {
    fn adopt(&self, client: AdoptedSocket, listener: &Arc<Listener>) {
        if let Some(shared) = self.0.upgrade() {
            shared.state.lock().listeners.adopt_bridge_connection(client, listener);
        }
    }

    fn runs_bridge(&self, bridge: &str) -> Option<bool> {
        let member = self.0.upgrade().and_then(|shared| shared.member.clone());
        member.map_or(Some(true), |member| member.runs_bridge(bridge))
    }

    fn last_valid_tls(&self, settings: &DialTlsSettings) -> Option<DialTls> {
        self.0.upgrade()?.state.lock().credential_watcher.bridge_tls(settings)
    }

    fn place(&self) -> Option<u32> {
        let shared = self.0.upgrade().filter(|shared| shared.member.is_none())?;
        let data = shared.state.lock().startup_config.node.data.clone();
        nightjar_platform::place::of(&data)
    }
}

/// Creates the handle through which bridges access this node.
pub(super) fn bridge_host(shared: &Weak<NodeShared>) -> Arc<dyn BridgeHost> {
    Arc::new(NodeBridgeHost(Weak::clone(shared)))
}

impl NodeShared {
    pub(super) fn bridge_statuses(&self) -> Vec<BridgeStatus> {
        let (changed, now) = (self.overridden_settings(), self.clock.now());
        self.bridges.inspect_all().iter().map(|snapshot| bridge_status(snapshot, &changed, now)).collect()
    }

    pub(super) fn bridge_status(&self, name: &str) -> Option<BridgeStatus> {
        self.bridges
            .inspect(name)
            .map(|snapshot| bridge_status(&snapshot, &self.overridden_settings(), self.clock.now()))
    }

    pub(super) async fn test_bridge(&self, name: &str, test: BridgeTest) -> Result<BridgeTested, BridgeChangeError> {
        let config = self.candidate_bridge(name, &test.settings)?;
        let sample = test.given.map(Sample::Given).or(test.stored.map(Sample::Stored));
        let trial = self.bridges.test(config, sample, test.sends).await;
        let Trial { connection, preview, is_sent } =
            trial.map_err(|error| BridgeChangeError::Failed(error.to_string()))?;
        let (outcome, preview) = preview.map(|preview| (preview.outcome, preview.text)).unzip();
        Ok(BridgeTested {
            credentials_checked: connection == Ok(true),
            error: connection.err(),
            outcome,
            preview,
            sent: is_sent,
        })
    }

    /// The bridge settings that were overridden at run time, as pairs of bridge name and setting name.
    fn overridden_settings(&self) -> Vec<(String, String)> {
        let state = self.state.lock();
        let path = state.overrides_store.path();
        let is_override = |origin: &Origin| matches!(origin, Origin::File { path: file, .. } if *file == path);
        let bridges =
            state.loaded.origins.iter().filter(|(key, origin)| key.starts_with("bridges.") && is_override(origin));
        let split_key = |key: &str| {
            let (bridge, field) = key.strip_prefix("bridges.")?.rsplit_once('.')?;
            Some((bridge.to_owned(), field.to_owned()))
        };
        bridges.filter_map(|(key, _)| split_key(key)).collect()
    }
}

/// The bridge's topic rules as the configuration spells them. A duplicate rule is listed once.
fn topic_rule_lines(bridge_config: &BridgeConfig) -> Vec<String> {
    let mut written = bridge_config.bridge.topics.iter();
    let mut line = |rule: &TopicRule| written.find(|line| line.parse().as_ref() == Ok(rule)).cloned();
    bridge_config.rules.rules().iter().map(|rule| line(rule).unwrap_or_else(|| rule.to_string())).collect()
}

fn bridge_status(snapshot: &BridgeSnapshot, changed: &[(String, String)], time: Wall) -> BridgeStatus {
    let BridgeSnapshot { config: bridge_config, activity, counts, queue, oldest_ms: oldest, loop_drops, .. } = snapshot;
    // The ledger is durable. This process's counts are higher only for messages that the ledger lacks, such as unqueued
    // QoS 0 messages.
    let ledger = |reasons: &[Reason]| reasons.iter().filter_map(|reason| snapshot.undelivered.get(reason)).sum::<u64>();
    let rejected = ledger(&[Reason::Rejected, Reason::Expression]).saturating_sub(counts.closed_at.get());
    let settings = &bridge_config.bridge;
    let is_connected = matches!(activity.state, BridgeState::Connected | BridgeState::Draining);
    let rule = |(number, line): (usize, String)| {
        // A rule that was just added has no counter yet.
        let count = |select: fn(&nightjar_bridge::RuleCounts) -> &nightjar_bridge::Traffic| {
            let counted = counts.rules.get(number).map(select);
            counted.map_or_else(Carried::default, |counted| Carried {
                messages: counted.messages.get(),
                bytes: counted.bytes.get(),
            })
        };
        BridgeRule { line, sent: count(|rule| &rule.sent), received: count(|rule| &rule.received) }
    };
    BridgeStatus {
        name: settings.name.clone(),
        state: activity.state.name(),
        // A bridge that was just added has no time of its last state change yet, so use the current time.
        since: Time(if activity.since == Wall::default() { time } else { activity.since }),
        mode: match settings.mode {
            Mode::Running => "running",
            Mode::Paused => "paused",
            Mode::Draining => "draining",
        },
        address: activity.address.clone(),
        addresses: match &settings.sink {
            Some(sink) => vec![sink.address.to_string()],
            None => settings.address.iter().map(|address| settings.substitutions.mask_in_path(address)).collect(),
        },
        speaks: activity.protocol.clone().filter(|_| is_connected),
        certificate_expires: settings.certificate.as_deref().and_then(nightjar_transport::expiry).map(Time),
        last_error: activity.last_error.clone(),
        last_error_at: activity.last_error_at.map(Time),
        retry_at: activity.retry_at.map(Time),
        queue: BridgeQueue {
            messages: queue.messages,
            bytes: queue.bytes,
            oldest_ms: *oldest,
            waits_for: (queue.messages > 0).then(|| queue_wait_reason(snapshot)),
            under_way: activity.in_flight,
            dropped: ledger(&BRIDGE_DROP_REASONS).max(queue.overflowed),
        },
        set_aside: SetAside {
            too_large: ledger(&[Reason::TooLarge]).max(counts.too_large.get()),
            refused: rejected.max(counts.refused.get()),
            closed_at: counts.closed_at.get(),
        },
        not_taken: NotTaken { too_large: counts.too_large_here.get(), refused: counts.refused_here.get() },
        acknowledged: counts.acknowledged.get(),
        unmatched: ledger(&[Reason::Unmatched]).max(counts.unmatched.get()),
        echoes: counts.echoes.get(),
        loops: loop_drops.messages,
        loop_topic: (loop_drops.messages > 0).then(|| loop_drops.topic.clone()),
        suspect: activity.suspect.as_ref().and_then(|suspect| suspect.topic.clone()),
        connects: counts.connects.get(),
        failures: counts.failures.get(),
        refused_filters: activity.refused_filters.clone(),
        limitations: activity.limitations.clone(),
        rules: topic_rule_lines(bridge_config).into_iter().enumerate().map(rule).collect(),
        changed: changed
            .iter()
            .filter(|(bridge, _)| *bridge == settings.name)
            .map(|(_, field)| field.clone())
            .collect(),
    }
}

/// Describes what the bridge's queued messages are waiting for.
fn queue_wait_reason(bridge: &BridgeSnapshot) -> String {
    let BridgeActivity { state, last_error, in_flight, .. } = &bridge.activity;
    match state {
        BridgeState::Connecting | BridgeState::Waiting => match last_error {
            Some(error) => format!("a connection: {error}"),
            None => "a connection".to_owned(),
        },
        BridgeState::Connected | BridgeState::Draining if *in_flight > 0 => "the remote's acknowledgements".to_owned(),
        BridgeState::Connected | BridgeState::Draining => "earlier messages to be sent".to_owned(),
        BridgeState::Idle => {
            format!("more messages: the bridge connects when {} are queued", bridge.config.bridge.lazy_threshold)
        }
        BridgeState::Paused => "`resume`: the bridge is paused".to_owned(),
        BridgeState::Drained => "`resume`: the bridge is drained".to_owned(),
        BridgeState::Ended => "a restart: the bridge is configured to connect only once".to_owned(),
        BridgeState::Elsewhere => "the node that runs the bridge".to_owned(),
    }
}

/// Shows how the bridge's rules would map `topic`, both outbound and inbound.
pub(super) fn map_topic(bridge_config: &BridgeConfig, topic: &str) -> MappedTopic {
    let lines = topic_rule_lines(bridge_config);
    let mapped = |direction| {
        let (number, name) = bridge_config.rules.map(direction, topic)?;
        Some(Mapped { topic: name, rule: number + 1, line: lines.get(number).cloned().unwrap_or_default() })
    };
    MappedTopic { topic: topic.to_owned(), out: mapped(Direction::Out), inward: mapped(Direction::In) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_config::Config;

    #[test]
    fn every_state_has_its_name_in_the_metrics() {
        assert_eq!(BridgeState::ALL.map(BridgeState::name), nightjar_admin::BRIDGE_STATES);
    }

    #[test]
    fn topic_mapping_reports_the_rule_in_both_directions() {
        let config = Config::default();
        let topics = ["a/#  out 1", "a/# OUT 1", "b/# both 1 here/ there/"].map(str::to_owned).to_vec();
        let bridge = nightjar_config::Bridge { topics, ..nightjar_config::Bridge::default() };
        let bridge_config = crate::node::build::build_bridge(&bridge, &config).expect("the bridge is valid");
        assert_eq!(topic_rule_lines(&bridge_config), ["a/#  out 1", "b/# both 1 here/ there/"]);
        let name = |mapped: Option<Mapped>| mapped.map(|mapped| (mapped.rule, mapped.topic, mapped.line));
        let expected = |name: &str| Some((2, name.to_owned(), "b/# both 1 here/ there/".to_owned()));
        let mapped = map_topic(&bridge_config, "here/b/1");
        assert_eq!((name(mapped.out), name(mapped.inward)), (expected("there/b/1"), None));
        let mapped = map_topic(&bridge_config, "there/b/1");
        assert_eq!((name(mapped.out), name(mapped.inward)), (None, expected("here/b/1")));
    }
}
