//! Applies the procedure of [`capabilities`](crate::mqtt::capabilities) to a connection in the relay phase: plans what
//! the connection tests, and evaluates how it ended.

use super::relay::Relay;
use super::{Context, EndReason, Link};
use crate::mqtt::capabilities::{Failure, Feature, Stage, Verdict};
use crate::mqtt::splice::{DeadLetterReason, Splice, SuspectTrial};
use crate::status::Suspect;
use nightjar_flow::{packet_id, sequence_of};
use nightjar_mqtt::QoS;
use nightjar_telemetry::escape;
use std::collections::HashSet;

/// After this many failures at one of the bridge's own packets, a suspect is omitted. One failure may be chance.
const OWN_PACKET_THRESHOLD: u32 = 2;
/// The threshold for a message, if the remote blames a packet or does not respond.
const EVIDENT_THRESHOLD: u32 = 3;
/// The threshold for a message, if the remote itself could equally be at fault.
const AMBIGUOUS_THRESHOLD: u32 = 5;
/// After this many failures, a message is named in the status and sent alone, so that no other message is blamed.
pub(super) const ISOLATION_THRESHOLD: u32 = 2;
/// How many failed topics are remembered. Beyond that, all are tried again.
const MAX_FAILED_TOPICS: usize = 4_096;

/// How a connection tests a suspected message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    None,
    /// The connection sends one message, and ends when the remote has acknowledged it.
    SuspectAlone,
    /// The connection skips the suspect and sends another message.
    OtherMessage,
}

/// What the link knows about a suspected message besides its [`Feature`].
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    /// How the message last failed.
    reason: Option<DeadLetterReason>,
    /// Hashes of the topics that failed in place of a suspect. The remote may reject more than one topic.
    failed_topics: HashSet<u64>,
}

impl Context {
    /// Describes a suspected message for the status.
    pub(super) fn suspect(&self, packet_id: u16, failures: u32) -> Suspect {
        Suspect { topic: self.broker.message(packet_id).map(|message| message.topic().to_owned()), failures }
    }
}

impl Link {
    /// Prepares `splice` for the suspected message, if the queue still has one. `head` is the queue's oldest sequence.
    pub(super) fn plan_probe(&mut self, splice: &mut Splice, head: u64) -> Probe {
        let (sequence, failures) = self.capabilities().failures(Stage::Publish);
        if sequence < head {
            self.capabilities_mut().restart(Stage::Publish);
            self.cx.status.update(|status| status.suspect = None);
            return Probe::None;
        }
        let (capabilities, message, id) = (self.capabilities(), Feature::Message(sequence), packet_id(sequence));
        if capabilities.is_missing(&message) {
            splice.schedule_dead_letter(
                id,
                self.transient.suspicion.reason.unwrap_or(DeadLetterReason::CausedDisconnect),
            );
            return Probe::None;
        }
        if !capabilities.uses(&message) {
            splice.trial = Some(SuspectTrial::new(id, self.transient.suspicion.failed_topics.clone()));
            return Probe::OtherMessage;
        }
        let is_unconfirmed = capabilities.is_unconfirmed(&message);
        splice.pacer.suspect = (failures > 0 || is_unconfirmed).then_some(id);
        if failures >= ISOLATION_THRESHOLD || is_unconfirmed { Probe::SuspectAlone } else { Probe::None }
    }

    /// Updates the remote's capabilities from the outcome of a connection.
    pub(super) fn evaluate_connection(&mut self, relay: &Relay, end: &EndReason) {
        self.prove_connect(&relay.remote);
        self.record_successes(relay, end);
        if !end.is_suspicious() {
            return;
        }
        let failure = match relay.opening.unanswered() {
            // Only a packet that was sent alone can be blamed.
            Some([feature]) => Failure::new(Stage::Opening, vec![feature.clone()], OWN_PACKET_THRESHOLD),
            Some(_) => Failure::new(Stage::Opening, Vec::new(), OWN_PACKET_THRESHOLD),
            None if relay.splice.reconciler.is_verifying() => {
                Failure::new(Stage::Verification, vec![Feature::Verification], OWN_PACKET_THRESHOLD)
            }
            None => return self.evaluate_message_failure(relay, end),
        };
        self.record_failure(&failure);
    }

    fn record_successes(&mut self, relay: &Relay, end: &EndReason) {
        let (now, splice) = (self.cx.now.tick, &relay.splice);
        if relay.opening.unanswered().is_some() {
            return;
        }
        let capabilities = &mut self.transient.capabilities[self.transient.address_index];
        capabilities.passed(Stage::Opening);
        relay.opening.features.iter().for_each(|feature| capabilities.prove(Stage::Opening, feature, now));
        if splice.reconciler.has_verified() {
            capabilities.passed(Stage::Verification);
        }
        for (stage, feature, has_worked) in [
            (Stage::Verification, Feature::Verification, splice.reconciler.has_verified() && relay.may_verify),
            (Stage::Publish, Feature::Qos2, splice.proven().qos2),
            (Stage::Publish, Feature::Retain, splice.proven().retain),
            (Stage::Publish, Feature::StateTopic, splice.has_acknowledged() && relay.state.is_some()),
        ] {
            if has_worked {
                capabilities.prove(stage, &feature, now);
            }
        }
        if splice.lacks_qos2() {
            capabilities.reject(Stage::Publish, &Feature::Qos2, now);
        }
        if relay.opening.is_probe {
            return;
        }
        capabilities.expire(true, now);
        match (end, relay.probe) {
            (EndReason::ProbePassed, Probe::OtherMessage) => capabilities.passed(Stage::Publish),
            (EndReason::ProbePassed, Probe::SuspectAlone) => {
                capabilities.passed(Stage::Publish);
                capabilities.restart(Stage::Publish);
                self.transient.suspicion = Suspicion::default();
                self.cx.status.update(|status| status.suspect = None);
            }
            (EndReason::NothingToProbe, _) => capabilities.restart(Stage::Publish),
            _ => {}
        }
    }

    fn evaluate_message_failure(&mut self, relay: &Relay, end: &EndReason) {
        let (splice, head) = (&relay.splice, self.cx.broker.queue().head);
        if let Some(trial) = &splice.trial {
            // The remote accepts no other message either, so the suspect is not to blame.
            let topics = &mut self.transient.suspicion.failed_topics;
            if topics.len() >= MAX_FAILED_TOPICS {
                topics.clear();
            }
            topics.extend(trial.offered_topic());
            return self.capabilities_mut().restart(Stage::Publish);
        }
        // The CONNACK of a Nightjar broker lists everything that it lacks.
        let may_lack_features = matches!(end, EndReason::Closed { .. }) && relay.remote.nightjar.is_none();
        if may_lack_features && splice.may_lack_pubrel() {
            // The message was sent with QoS 1 before a restart, and this broker now completes it as QoS 2.
            let failure = Failure::new(Stage::Publish, vec![Feature::Qos2], AMBIGUOUS_THRESHOLD);
            self.record_failure(&Failure { subject: head, ..failure });
            return;
        }
        let refused = if let EndReason::Refused { packet_id, .. } = end { *packet_id } else { None };
        let Some(id) = refused.or(splice.oldest_unacknowledged()) else { return };
        let Some(subject) = sequence_of(id, head) else { return };
        let (qos, is_retained) = splice.oldest_delivery().unwrap_or_default();
        // Some remotes stop processing messages after the state topic, although they still answer PINGREQ.
        let is_stalled = matches!(end, EndReason::Silent(_)) && !splice.has_acknowledged() && relay.state.is_some();
        let suspects = [
            (Feature::StateTopic, is_stalled),
            (Feature::Qos2, may_lack_features && qos == QoS::ExactlyOnce),
            (Feature::Retain, may_lack_features && is_retained),
            (Feature::Message(subject), true),
        ];
        let suspects = suspects.into_iter().filter_map(|(feature, applies)| applies.then_some(feature)).collect();
        let (threshold, confirmations, reason) = match end {
            // The remote may have had room only for a moment, so one comparison is not enough.
            EndReason::Refused { reason, .. } => (AMBIGUOUS_THRESHOLD, 2, DeadLetterReason::Refused(*reason)),
            EndReason::Closed { is_explained: false, .. } => {
                (AMBIGUOUS_THRESHOLD, 1, DeadLetterReason::CausedDisconnect)
            }
            _ => (EVIDENT_THRESHOLD, 1, DeadLetterReason::CausedDisconnect),
        };
        let is_new = self.capabilities().failures(Stage::Publish).0 != subject;
        self.transient.suspicion.reason = Some(reason);
        self.record_failure(&Failure { stage: Stage::Publish, subject, suspects, threshold, confirmations });
        if matches!(end, EndReason::Silent(_)) && splice.has_overtaken_oldest() {
            // The remote has acknowledged later messages, which no network failure explains.
            self.capabilities_mut().mark_unconfirmed(Stage::Publish, &Feature::Message(subject));
        }
        let (_, failures) = self.capabilities().failures(Stage::Publish);
        if is_new || failures >= ISOLATION_THRESHOLD {
            let suspect = (!is_new || refused.is_some()).then(|| self.cx.suspect(id, failures));
            self.cx.status.update(|status| status.suspect = suspect);
        }
    }

    fn record_failure(&mut self, failure: &Failure) {
        let now = self.cx.now.tick;
        let what = match self.capabilities_mut().failed(failure, now) {
            Verdict::Missing(Feature::StateTopic) => "the bridge's state".to_owned(),
            Verdict::Missing(Feature::Filter(filter)) => format!("the subscription to {filter}"),
            Verdict::Missing(Feature::Verification) => "the subscription that verifies retained messages".to_owned(),
            Verdict::Missing(Feature::Retain) => {
                let bridge = &self.cx.config.bridge.name;
                tracing::warn!(
                    bridge,
                    "the remote disconnects on retained messages: forwarding without the retain flag"
                );
                return;
            }
            // A lower QoS and a dead letter are logged when they take effect.
            _ => return,
        };
        let bridge = &self.cx.config.bridge.name;
        tracing::warn!(bridge, what = %escape(&what), "the connection fails after this packet: the bridge will omit the packet");
    }
}
