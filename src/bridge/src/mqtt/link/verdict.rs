//! Applies the procedure of [`capabilities`](crate::mqtt::capabilities) to a connection in the relay phase: plans what
//! the connection tests, and evaluates how it ended.

use super::relay::Relay;
use super::{EndReason, Link, LinkContext};
use crate::mqtt::DROP_COUNTER_TOPIC;
use crate::mqtt::capabilities::{ConnectionFailure, ConnectionStage, FailureVerdict, Feature};
use crate::mqtt::splice::{DeadLetterReason, NetworkTest, Splice, SuspectTrial};
use crate::status::Suspect;
use nightjar_base::Tick;
use nightjar_flow::{packet_id, sequence_of};
use nightjar_mqtt::QoS;
use nightjar_telemetry::escape;
use std::collections::HashSet;

/// After this many failures at a packet that the bridge itself creates, such as SUBSCRIBE, the suspected feature is
/// omitted. One failure may be chance.
const OWN_PACKET_FAILURE_THRESHOLD: u32 = 2;
/// After this many failed connections, a message is suspected of causing them, if the remote blames a packet or does
/// not respond.
const EVIDENT_FAILURE_THRESHOLD: u32 = 3;
/// After this many failed connections, a message is suspected of causing them, if the remote itself could equally be at
/// fault.
const AMBIGUOUS_FAILURE_THRESHOLD: u32 = 5;
/// After this many failures, a message is named in the status and sent alone, so that no other message is blamed.
pub(super) const FAILURES_BEFORE_ISOLATION: u32 = 2;
/// A network test has this many times the duration and the size of the failed transfers.
const NETWORK_TEST_FACTOR: u64 = 3;
/// The further confirmations that an unexplained failure needs after each suspicion that has proved wrong.
const CONFIRMATIONS_PER_WRONG_SUSPICION: u32 = 4;
const MAX_WRONG_SUSPICIONS: u32 = 5;
/// How long the network is considered unreliable after a wrong suspicion.
const UNRELIABLE_NETWORK_MS: u64 = 600_000;
/// How many topics of failed test messages are remembered. Beyond that, all topics are tried again.
const MAX_FAILED_TOPICS: usize = 4_096;

/// How a connection tests whether a particular message causes the connection failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SuspectProbe {
    None,
    /// The connection sends one message at a time, and ends when the remote has acknowledged the suspected ones.
    SuspectAlone,
    /// The connection skips the suspected message and sends another one.
    OtherMessage,
}

/// What the link knows about a message that is suspected of causing failures, besides its status as a [`Feature`].
#[derive(Debug, Default)]
pub(super) struct MessageSuspicion {
    /// The dead letter reason that describes the last failure of the suspected message.
    reason: Option<DeadLetterReason>,
    /// Hashes of the topics whose messages failed when sent instead of the suspected one. The remote may reject more
    /// than one topic.
    failed_topics: HashSet<u64>,
    /// How many messages were in flight when the remote closed the connection. A reset discards acknowledgements, so any
    /// of them may be the cause.
    pub(super) failed_window: u64,
    /// Whether a message has failed while it was the only one in flight, and no cause has been found since.
    has_failed_alone: bool,
    /// Whether the last connection was a test on which the remote acknowledged a message.
    has_progressed: bool,
    /// Set if the network may have caused the failures of the suspected message.
    network_test: Option<NetworkTest>,
    /// How often the network has caused repeated failures at one message, and when it last did.
    wrong_suspicions: (u32, Tick),
}

impl MessageSuspicion {
    /// Plans to rule out the network, if it may have ended a connection that sent only the suspected message. Returns
    /// how many further confirmations the message then needs.
    fn plan_network_test(&mut self, relay: &Relay, end: &EndReason, now: Tick) -> u32 {
        let duration_factor = match end {
            _ if relay.probe != SuspectProbe::SuspectAlone => return 0,
            EndReason::Closed { is_explained: false, .. } => NETWORK_TEST_FACTOR,
            // The duration already includes a long timeout.
            EndReason::Silent(_) => 1,
            _ => return 0,
        };
        let test = self.network_test.get_or_insert_default();
        test.duration_ms = test.duration_ms.max(duration_factor * now.since(relay.began_at));
        test.bytes = NETWORK_TEST_FACTOR as usize * relay.splice.oldest_unacked_bytes();
        // A Nightjar broker explains its rejections, so only a proxy could be rejecting the message.
        let is_nightjar = relay.remote.nightjar_broker_id.is_some();
        let doubts = if is_nightjar { MAX_WRONG_SUSPICIONS } else { self.recent_wrong_suspicions(now) };
        CONFIRMATIONS_PER_WRONG_SUSPICION * doubts
    }

    fn recent_wrong_suspicions(&self, now: Tick) -> u32 {
        let (count, at) = self.wrong_suspicions;
        if now.since(at) < UNRELIABLE_NETWORK_MS { count } else { 0 }
    }

    fn record_wrong_suspicion(&mut self, now: Tick) {
        self.wrong_suspicions = ((self.recent_wrong_suspicions(now) + 1).min(MAX_WRONG_SUSPICIONS), now);
        self.has_failed_alone = false;
    }
}

impl LinkContext {
    /// Describes, for the bridge's status, a message that is suspected of causing connection failures.
    pub(super) fn describe_suspect(&self, packet_id: u16, failures: u32) -> Suspect {
        Suspect { topic: self.broker.queued_message(packet_id).map(|message| message.topic().to_owned()), failures }
    }
}

impl Link {
    /// Whether the search for a failing message is advancing, so that the reconnect delay starts over.
    pub(crate) fn take_search_progress(&mut self) -> bool {
        std::mem::take(&mut self.transient.suspicion.has_progressed)
    }

    /// Decides how the connection tests the suspected message, if that is still queued, and configures `splice` for the
    /// test. `head` is the queue's oldest sequence number.
    pub(super) fn plan_suspect_probe(&mut self, splice: &mut Splice, head: u64) -> SuspectProbe {
        let (sequence, failures) = self.capabilities().failure_streak(ConnectionStage::Publish);
        if sequence < head {
            self.capabilities_mut().reset_suspicion(ConnectionStage::Publish);
            self.cx.status.update_activity(|status| status.suspect = None);
            return SuspectProbe::None;
        }
        let (capabilities, message, id) = (self.capabilities(), Feature::Message(sequence), packet_id(sequence));
        if capabilities.is_missing(&message) {
            splice.schedule_dead_letter(
                id,
                self.transient.suspicion.reason.unwrap_or(DeadLetterReason::CausedDisconnect),
            );
            return SuspectProbe::None;
        }
        if !capabilities.should_use(&message) {
            let trial =
                splice.suspect_trial.insert(SuspectTrial::new(id, self.transient.suspicion.failed_topics.clone()));
            trial.network_test = self.transient.suspicion.network_test;
            return SuspectProbe::OtherMessage;
        }
        let is_unconfirmed = capabilities.is_unconfirmed(&message);
        splice.pacer.suspect_packet_id = (failures > 0 || is_unconfirmed).then_some(id);
        if failures >= FAILURES_BEFORE_ISOLATION || is_unconfirmed {
            SuspectProbe::SuspectAlone
        } else {
            SuspectProbe::None
        }
    }

    /// Updates the remote's capabilities from the outcome of a connection.
    pub(super) fn evaluate_connection(&mut self, relay: &Relay, end: &EndReason) {
        self.record_connect_features_work(&relay.remote);
        self.transient.suspicion.has_progressed =
            relay.probe != SuspectProbe::None && relay.splice.has_remote_acknowledged();
        self.record_working_features(relay, end);
        if !end.may_be_packet_related() {
            return;
        }
        let failure = match relay.opening.unanswered_features() {
            // Only a packet that was sent alone can be blamed.
            Some([feature]) => {
                ConnectionFailure::new(ConnectionStage::Opening, vec![feature.clone()], OWN_PACKET_FAILURE_THRESHOLD)
            }
            Some(_) => ConnectionFailure::new(ConnectionStage::Opening, Vec::new(), OWN_PACKET_FAILURE_THRESHOLD),
            None if relay.splice.reconciler.is_verifying() => ConnectionFailure::new(
                ConnectionStage::Verification,
                vec![Feature::Verification],
                OWN_PACKET_FAILURE_THRESHOLD,
            ),
            None => return self.evaluate_message_failure(relay, end),
        };
        self.record_failure(&failure);
    }

    fn record_working_features(&mut self, relay: &Relay, end: &EndReason) {
        let (now, splice) = (self.cx.now.tick, &relay.splice);
        if relay.opening.unanswered_features().is_some() {
            return;
        }
        let capabilities = &mut self.transient.capabilities[self.transient.address_index];
        capabilities.record_success(ConnectionStage::Opening);
        relay
            .opening
            .sent_features
            .iter()
            .for_each(|feature| capabilities.mark_working(ConnectionStage::Opening, feature, now));
        if splice.reconciler.has_finished_verification() {
            capabilities.record_success(ConnectionStage::Verification);
        }
        for (stage, feature, has_worked) in [
            (
                ConnectionStage::Verification,
                Feature::Verification,
                splice.reconciler.has_finished_verification() && relay.may_verify_retained,
            ),
            (ConnectionStage::Publish, Feature::Qos2, splice.proven_features().qos2),
            (ConnectionStage::Publish, Feature::Retain, splice.proven_features().retain),
            (
                ConnectionStage::Publish,
                Feature::StateTopic,
                splice.has_remote_acknowledged() && relay.state_topic.is_some(),
            ),
        ] {
            if has_worked {
                capabilities.mark_working(stage, &feature, now);
            }
        }
        if splice.remote_lacks_qos2() {
            capabilities.mark_missing(ConnectionStage::Publish, &Feature::Qos2, now);
        }
        if relay.opening.is_probe {
            return;
        }
        capabilities.expire_missing_features(true, now);
        match (end, relay.probe) {
            (EndReason::ProbePassed, SuspectProbe::OtherMessage) => {
                capabilities.record_success(ConnectionStage::Publish)
            }
            (EndReason::ProbePassed, SuspectProbe::SuspectAlone) => {
                if !capabilities.is_omitting_suspect(ConnectionStage::Publish) {
                    self.transient.suspicion.record_wrong_suspicion(now);
                }
                capabilities.record_success(ConnectionStage::Publish);
                capabilities.reset_suspicion(ConnectionStage::Publish);
                self.transient.suspicion.failed_topics.clear();
                self.cx.status.update_activity(|status| status.suspect = None);
            }
            (EndReason::NothingToProbe, _) => capabilities.reset_suspicion(ConnectionStage::Publish),
            _ => {}
        }
    }

    fn evaluate_message_failure(&mut self, relay: &Relay, end: &EndReason) {
        let (splice, head, now) = (&relay.splice, self.cx.broker.queue().head, self.cx.now.tick);
        if let Some(trial) = &splice.suspect_trial {
            // The test failed too, so the suspected message is not to blame.
            if trial.is_accepted {
                self.transient.suspicion.record_wrong_suspicion(now);
            }
            let topics = &mut self.transient.suspicion.failed_topics;
            if topics.len() >= MAX_FAILED_TOPICS {
                topics.clear();
            }
            topics.extend(trial.test_topic_hash().filter(|_| !trial.is_accepted));
            return self.capabilities_mut().reset_suspicion(ConnectionStage::Publish);
        }
        // The CONNACK of a Nightjar broker lists everything that it lacks.
        let may_lack_features = matches!(end, EndReason::Closed { .. }) && relay.remote.nightjar_broker_id.is_none();
        if may_lack_features && splice.may_not_support_pubrel() {
            // The message was sent with QoS 1 before a restart, and this broker now completes it as QoS 2.
            let failure =
                ConnectionFailure::new(ConnectionStage::Publish, vec![Feature::Qos2], AMBIGUOUS_FAILURE_THRESHOLD);
            self.record_failure(&ConnectionFailure { subject_id: head, ..failure });
            return;
        }
        let refused = if let EndReason::Refused { packet_id, .. } = end { *packet_id } else { None };
        let Some(id) = refused.or(splice.oldest_unacked_packet_id()) else { return };
        let Some(subject) = sequence_of(id, head) else { return };
        let (qos, is_retained) = splice.oldest_unacked_qos_and_retain().unwrap_or_default();
        // Some remotes stop processing messages after the state topic, although they still answer PINGREQ.
        let is_stalled =
            matches!(end, EndReason::Silent(_)) && !splice.has_remote_acknowledged() && relay.state_topic.is_some();
        let suspects = [
            (Feature::StateTopic, is_stalled),
            (Feature::Qos2, may_lack_features && qos == QoS::ExactlyOnce),
            (Feature::Retain, may_lack_features && is_retained),
            (Feature::Message(subject), true),
        ];
        let suspects = suspects.into_iter().filter_map(|(feature, applies)| applies.then_some(feature)).collect();
        let (threshold, confirmations, reason) = match end {
            // The remote may have had room for the test message only by chance, so the suspected message must fail
            // twice more.
            EndReason::Refused { reason, .. } => (AMBIGUOUS_FAILURE_THRESHOLD, 2, DeadLetterReason::Refused(*reason)),
            EndReason::Closed { is_explained: false, .. } => {
                (AMBIGUOUS_FAILURE_THRESHOLD, 1, DeadLetterReason::CausedDisconnect)
            }
            _ => (EVIDENT_FAILURE_THRESHOLD, 1, DeadLetterReason::CausedDisconnect),
        };
        let is_new = self.capabilities().failure_streak(ConnectionStage::Publish).0 != subject;
        let suspicion = &mut self.transient.suspicion;
        suspicion.reason = Some(reason);
        if is_new {
            suspicion.network_test = None;
            if suspicion.has_failed_alone {
                suspicion.record_wrong_suspicion(now);
            }
        }
        let confirmations = confirmations + if is_new { 0 } else { suspicion.plan_network_test(relay, end, now) };
        suspicion.has_failed_alone |= may_lack_features && relay.probe == SuspectProbe::SuspectAlone;
        suspicion.failed_window = if may_lack_features { splice.in_flight_count() as u64 } else { 0 };
        self.record_failure(&ConnectionFailure {
            stage: ConnectionStage::Publish,
            subject_id: subject,
            suspected_features: suspects,
            failure_threshold: threshold,
            required_confirmations: confirmations,
        });
        if matches!(end, EndReason::Silent(_)) && splice.has_overtaken_oldest() {
            // The remote has acknowledged later messages, which no network failure explains.
            self.capabilities_mut().mark_unconfirmed(ConnectionStage::Publish, &Feature::Message(subject));
        }
        let (_, failures) = self.capabilities().failure_streak(ConnectionStage::Publish);
        if is_new || failures >= FAILURES_BEFORE_ISOLATION {
            let suspect = (!is_new || refused.is_some()).then(|| self.cx.describe_suspect(id, failures));
            self.cx.status.update_activity(|status| status.suspect = suspect);
        }
    }

    fn record_failure(&mut self, failure: &ConnectionFailure) {
        let now = self.cx.now.tick;
        let verdict = self.capabilities_mut().record_failure(failure, now);
        self.transient.suspicion.has_failed_alone &= !matches!(verdict, FailureVerdict::Missing(_));
        let what = match verdict {
            FailureVerdict::Missing(Feature::StateTopic) => "the bridge's state".to_owned(),
            FailureVerdict::Missing(Feature::Filter(filter)) => format!("the subscription to {filter}"),
            FailureVerdict::Missing(Feature::DropCounter) => format!("the subscription to {DROP_COUNTER_TOPIC}"),
            FailureVerdict::Missing(Feature::Verification) => {
                "the subscription that verifies retained messages".to_owned()
            }
            FailureVerdict::Missing(Feature::Retain) => {
                let bridge = &self.cx.config.bridge.name;
                tracing::warn!(
                    bridge,
                    "the remote disconnects on retained messages: forwarding without the retain flag"
                );
                return;
            }
            // A QoS downgrade and a dead letter are logged later, when they take effect.
            _ => return,
        };
        let bridge = &self.cx.config.bridge.name;
        tracing::warn!(bridge, what = %escape(&what), "the connection fails after this packet: the bridge will omit the packet");
    }
}
