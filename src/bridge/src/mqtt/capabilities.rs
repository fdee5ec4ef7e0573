//! Detects which features a remote lacks.
//!
//! Many remotes close the connection, or stop responding, when they receive something that they do not support. A
//! network failure looks the same, so one procedure tests every such guess:
//!
//! 1. **Suspect.** A connection fails repeatedly at the same point. The features in use there are the suspects.
//! 2. **Retry without.** Each further failure omits one more suspect. If none is left, the remote itself is at fault.
//! 3. **Confirm.** After a success, the bridge uses the omitted features again. One that then fails is missing.
//! 4. **Expire.** A missing feature is tried again later, because the remote may have changed.
//!
//! A message that the remote never accepts is detected in the same way, and becomes a dead letter.

use nightjar_base::Tick;

/// How long a feature stays marked as missing, and how long an acknowledged message proves that its QoS and retain flag
/// are supported.
const FINDING_EXPIRY_MS: u64 = 3_600_000;
/// How long a remote that rejects a previously accepted CONNECT is assumed to be starting. Retrying without a feature
/// costs an extra connection, on which queued QoS 0 messages are lost.
const REMOTE_STARTUP_MS: u64 = 30_000;

/// A protocol feature or message that a bridge can omit if it makes connections to the remote fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    Mqtt5,
    /// mosquitto's bridge flag in an MQTT 3 CONNECT.
    BridgeFlag,
    /// The retain flag of the will.
    RetainedWill,
    Will,
    /// The user property that identifies a Nightjar bridge.
    Identity,
    /// Publishing the bridge's state, and subscribing to the states of the remote's bridges.
    StateTopic,
    /// Subscribing to the remote's count of dropped messages.
    DropCounter,
    /// The subscription of an incoming rule.
    Filter(String),
    /// Subscribing to outgoing topics to verify their retained messages.
    Verification,
    Qos2,
    Retain,
    /// The queued message with this sequence number.
    Message(u64),
}

/// The phase of a connection in which a failure or success is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionStage {
    Connect,
    /// The packets that the bridge sends after CONNACK.
    Opening,
    Publish,
    Verification,
}

/// Describes a failed connection to the remote, and the features that may have caused the failure.
#[derive(Debug)]
pub(super) struct ConnectionFailure {
    pub(super) stage: ConnectionStage,
    /// Identifies what failed within the stage, such as a message's sequence number. Only consecutive failures with the
    /// same subject count toward `failure_threshold`.
    pub(super) subject_id: u64,
    /// The features that may have caused the failure, in the order in which to omit them.
    pub(super) suspected_features: Vec<Feature>,
    /// After this many consecutive failures, the bridge starts to omit suspected features.
    pub(super) failure_threshold: u32,
    /// How often a suspected feature must fail again, after a success without it, to be marked as missing.
    pub(super) required_confirmations: u32,
}

impl ConnectionFailure {
    pub(super) fn new(stage: ConnectionStage, suspects: Vec<Feature>, threshold: u32) -> Self {
        Self {
            stage,
            subject_id: 0,
            suspected_features: suspects,
            failure_threshold: threshold,
            required_confirmations: 1,
        }
    }
}

/// What the bridge concludes about the remote's features from a failed connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FailureVerdict {
    /// No feature is blamed. The next connection is unchanged, or restarts the search for the cause.
    Inconclusive,
    /// The next connection omits one more feature.
    Omit,
    /// The remote lacks this feature.
    Missing(Feature),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FeatureStatus {
    /// The next connection does not use the feature.
    Omitted,
    /// A connection succeeded without the feature. The bridge uses the feature again to confirm that it fails.
    Unconfirmed,
    Missing(Tick),
    /// The remote was last seen to support the feature at this time.
    Proven(Tick),
}

#[derive(Debug)]
struct FeatureFinding {
    feature: Feature,
    stage: ConnectionStage,
    status: FeatureStatus,
    /// How often the feature has failed while it was unconfirmed.
    confirmation_count: u32,
}

/// Counts the consecutive connections that have failed at the same [`ConnectionStage`].
#[derive(Clone, Copy, Debug, Default)]
struct FailureStreak {
    subject_id: u64,
    failures: u32,
}

/// Which features the remote at one address is known or suspected to lack.
#[derive(Debug, Default)]
pub(super) struct Capabilities {
    findings: Vec<FeatureFinding>,
    /// The consecutive failures of each [`ConnectionStage`], indexed by the stage.
    failure_streaks: [FailureStreak; 4],
}

impl Capabilities {
    /// Whether the next connection uses `feature`.
    pub(super) fn should_use(&self, feature: &Feature) -> bool {
        !self.has_status(feature, |status| matches!(status, FeatureStatus::Omitted | FeatureStatus::Missing(_)))
    }

    pub(super) fn is_missing(&self, feature: &Feature) -> bool {
        self.has_status(feature, |status| matches!(status, FeatureStatus::Missing(_)))
    }

    /// Whether a connection has succeeded without `feature`, so that another failure with it confirms that it is
    /// missing.
    pub(super) fn is_unconfirmed(&self, feature: &Feature) -> bool {
        self.has_status(feature, |status| status == FeatureStatus::Unconfirmed)
    }

    fn has_status(&self, feature: &Feature, is_match: impl Fn(FeatureStatus) -> bool) -> bool {
        self.findings.iter().any(|finding| finding.feature == *feature && is_match(finding.status))
    }

    /// Whether the next connection omits a suspected feature at `stage`.
    pub(super) fn is_omitting_suspect(&self, stage: ConnectionStage) -> bool {
        self.findings.iter().any(|finding| finding.stage == stage && finding.status == FeatureStatus::Omitted)
    }

    /// The subject of the last failure at `stage`, and the number of its consecutive failures.
    pub(super) fn failure_streak(&self, stage: ConnectionStage) -> (u64, u32) {
        let FailureStreak { subject_id: subject, failures } = self.failure_streaks[stage as usize];
        (subject, failures)
    }

    /// Records a failed connection. Returns whether a feature is to be omitted, or is known to be missing.
    pub(super) fn record_failure(&mut self, failure: &ConnectionFailure, now: Tick) -> FailureVerdict {
        let ConnectionFailure {
            stage,
            subject_id: subject,
            suspected_features: ref suspects,
            failure_threshold: threshold,
            required_confirmations: confirmations,
        } = *failure;
        if self.failure_streaks[stage as usize].subject_id != subject {
            self.reset_suspicion(stage);
        }
        let streak = &mut self.failure_streaks[stage as usize];
        *streak = FailureStreak { subject_id: subject, failures: streak.failures.saturating_add(1) };
        let is_persistent = streak.failures >= threshold;
        // If a connection succeeded after omitting features, the feature that was omitted last is the likely cause.
        let is_unconfirmed = |feature: &&Feature| self.status(stage, feature) == Some(FeatureStatus::Unconfirmed);
        if let Some(feature) = suspects.iter().rfind(is_unconfirmed) {
            let finding = self.set_status(stage, feature, FeatureStatus::Missing(now));
            finding.confirmation_count += 1;
            if finding.confirmation_count >= confirmations {
                return FailureVerdict::Missing(feature.clone());
            }
            finding.status = FeatureStatus::Omitted;
            return FailureVerdict::Omit;
        }
        if !is_persistent {
            return FailureVerdict::Inconclusive;
        }
        let Some(feature) = suspects.iter().find(|feature| !self.is_recently_proven(stage, feature, now)) else {
            self.reset_suspicion(stage);
            if suspects.is_empty() {
                // The stage fails even without any optional feature, so earlier failures may have been blamed on a
                // feature by mistake.
                self.findings
                    .retain(|finding| finding.stage != stage || !matches!(finding.status, FeatureStatus::Missing(_)));
            }
            return FailureVerdict::Inconclusive;
        };
        if matches!(feature, Feature::Message(_)) {
            // Omitting features such as QoS 2 did not help this message, so other messages use them again.
            self.findings.retain(|finding| finding.stage != stage || finding.status != FeatureStatus::Omitted);
        }
        self.set_status(stage, feature, FeatureStatus::Omitted);
        FailureVerdict::Omit
    }

    /// Records that `stage` has succeeded. The next connection uses its omitted features again.
    pub(super) fn record_success(&mut self, stage: ConnectionStage) {
        self.failure_streaks[stage as usize].failures = 0;
        for finding in self.findings.iter_mut().filter(|finding| finding.stage == stage) {
            if finding.status == FeatureStatus::Omitted {
                finding.status = FeatureStatus::Unconfirmed;
            }
        }
    }

    /// Records that `feature` has worked.
    pub(super) fn mark_working(&mut self, stage: ConnectionStage, feature: &Feature, now: Tick) {
        self.set_status(stage, feature, FeatureStatus::Proven(now));
    }

    /// Records that `stage` is known to succeed without `feature`, so no retry is needed to show that.
    pub(super) fn mark_unconfirmed(&mut self, stage: ConnectionStage, feature: &Feature) {
        self.set_status(stage, feature, FeatureStatus::Unconfirmed);
    }

    /// Records that the remote has explicitly rejected `feature`.
    pub(super) fn mark_missing(&mut self, stage: ConnectionStage, feature: &Feature, now: Tick) {
        self.set_status(stage, feature, FeatureStatus::Missing(now));
    }

    /// Resets the failure count of `stage`, and stops omitting its suspected features and messages.
    pub(super) fn reset_suspicion(&mut self, stage: ConnectionStage) {
        self.failure_streaks[stage as usize].failures = 0;
        self.findings.retain(|finding| {
            finding.stage != stage
                || !(finding.status == FeatureStatus::Omitted || matches!(finding.feature, Feature::Message(_)))
        });
    }

    /// Schedules another try of the features that were marked as missing long ago. Omitting a filter or the will's
    /// retain flag loses data, so these are also retried after every connection that `has_worked`.
    pub(super) fn expire_missing_features(&mut self, has_worked: bool, now: Tick) {
        for finding in &mut self.findings {
            let is_urgent = has_worked && matches!(finding.feature, Feature::Filter(_) | Feature::RetainedWill);
            if matches!(finding.status, FeatureStatus::Missing(since) if is_urgent || now.since(since) >= FINDING_EXPIRY_MS)
            {
                finding.status = FeatureStatus::Unconfirmed;
            }
        }
    }

    fn is_recently_proven(&self, stage: ConnectionStage, feature: &Feature, now: Tick) -> bool {
        let valid_ms = match feature {
            Feature::Qos2 | Feature::Retain => FINDING_EXPIRY_MS,
            _ if stage == ConnectionStage::Connect => REMOTE_STARTUP_MS,
            // Other features depend on the remote's permissions, which can change at any time.
            _ => 0,
        };
        matches!(self.status(stage, feature), Some(FeatureStatus::Proven(at)) if now.since(at) < valid_ms)
    }

    fn finding_index(&self, stage: ConnectionStage, feature: &Feature) -> Option<usize> {
        self.findings.iter().position(|finding| finding.stage == stage && finding.feature == *feature)
    }

    fn status(&self, stage: ConnectionStage, feature: &Feature) -> Option<FeatureStatus> {
        self.finding_index(stage, feature).map(|index| self.findings[index].status)
    }

    fn set_status(&mut self, stage: ConnectionStage, feature: &Feature, status: FeatureStatus) -> &mut FeatureFinding {
        let index = self.finding_index(stage, feature).unwrap_or_else(|| {
            self.findings.push(FeatureFinding { feature: feature.clone(), stage, status, confirmation_count: 0 });
            self.findings.len() - 1
        });
        self.findings[index].status = status;
        &mut self.findings[index]
    }
}

#[cfg(test)]
mod tests {
    use super::Feature::{BridgeFlag, Identity, Message, Mqtt5, Qos2, Retain, RetainedWill, Will};
    use super::*;

    const CONNECT_FEATURES: [Feature; 5] = [Mqtt5, BridgeFlag, RetainedWill, Will, Identity];

    /// The features that the next CONNECT would use.
    fn offered_features(capabilities: &Capabilities) -> Vec<Feature> {
        let applies = |feature: &Feature| match feature {
            BridgeFlag => !capabilities.should_use(&Mqtt5),
            Identity => capabilities.should_use(&Mqtt5),
            RetainedWill => capabilities.should_use(&Will),
            _ => true,
        };
        CONNECT_FEATURES.into_iter().filter(|feature| capabilities.should_use(feature) && applies(feature)).collect()
    }

    /// Connects until a connection stays open. Returns its features and the number of attempts.
    fn connect_until_accepted(
        capabilities: &mut Capabilities,
        now: Tick,
        mut closes: impl FnMut(&[Feature]) -> bool,
    ) -> (Vec<Feature>, usize) {
        capabilities.expire_missing_features(false, now);
        for attempt in 1..=30 {
            let features = offered_features(capabilities);
            if closes(&features) {
                capabilities.record_failure(&ConnectionFailure::new(ConnectionStage::Connect, features, 1), now);
                continue;
            }
            let is_retry = capabilities.is_omitting_suspect(ConnectionStage::Connect);
            capabilities.record_success(ConnectionStage::Connect);
            features.iter().for_each(|feature| capabilities.mark_working(ConnectionStage::Connect, feature, now));
            if !is_retry {
                return (features, attempt);
            }
        }
        panic!("no connection stays open: {capabilities:?}");
    }

    #[test]
    fn only_the_features_that_the_remote_lacks_are_disabled() {
        for (lacks, expected) in [
            (&[][..], &[Mqtt5, RetainedWill, Will, Identity][..]),
            (&[Mqtt5], &[BridgeFlag, RetainedWill, Will]),
            (&[Mqtt5, BridgeFlag], &[RetainedWill, Will]),
            (&[RetainedWill], &[Mqtt5, Will, Identity]),
            (&[Will], &[Mqtt5, Identity]),
            (&[Mqtt5, Will], &[BridgeFlag]),
        ] {
            let mut capabilities = Capabilities::default();
            let closes = |features: &[Feature]| features.iter().any(|feature| lacks.contains(feature));
            assert_eq!(connect_until_accepted(&mut capabilities, Tick(0), closes).0, expected, "{lacks:?}");
            assert_eq!(
                connect_until_accepted(&mut capabilities, Tick(FINDING_EXPIRY_MS - 1), closes).1,
                1,
                "{lacks:?}"
            );
            let (features, attempts) = connect_until_accepted(&mut capabilities, Tick(FINDING_EXPIRY_MS), closes);
            assert_eq!((&features[..], attempts), (expected, lacks.len() + 1), "one failure confirms each again");
            assert_eq!(
                connect_until_accepted(&mut capabilities, Tick(2 * FINDING_EXPIRY_MS), |_| false).0.len(),
                4,
                "after an upgrade"
            );
        }
    }

    #[test]
    fn a_remote_that_is_starting_loses_no_feature() {
        for closed in 0..15 {
            let mut attempts = 0..;
            let (features, _) =
                connect_until_accepted(&mut Capabilities::default(), Tick(0), |_| attempts.next() < Some(closed));
            assert_eq!(features.len(), 4, "{closed}");
        }
    }

    #[test]
    fn a_feature_that_has_just_worked_is_not_suspected() {
        let mut capabilities = Capabilities::default();
        let (features, _) = connect_until_accepted(&mut capabilities, Tick(0), |_| false);
        let failure = ConnectionFailure::new(ConnectionStage::Connect, features, 1);
        assert_eq!(capabilities.record_failure(&failure, Tick(REMOTE_STARTUP_MS - 1)), FailureVerdict::Inconclusive);
        assert_eq!(capabilities.record_failure(&failure, Tick(REMOTE_STARTUP_MS)), FailureVerdict::Omit);
    }

    /// Records a failure of the message with this sequence number, which is retained and has QoS 2.
    fn record_message_failure(capabilities: &mut Capabilities, sequence: u64, confirmations: u32) -> FailureVerdict {
        let suspects = [Qos2, Retain, Message(sequence)].into_iter().filter(|feature| capabilities.should_use(feature));
        let failure = ConnectionFailure::new(ConnectionStage::Publish, suspects.collect(), 2);
        capabilities.record_failure(
            &ConnectionFailure { subject_id: sequence, required_confirmations: confirmations, ..failure },
            Tick(0),
        )
    }

    #[test]
    fn a_message_is_blamed_only_after_others_have_succeeded_in_each_round() {
        let mut capabilities = Capabilities::default();
        assert_eq!(record_message_failure(&mut capabilities, 7, 2), FailureVerdict::Inconclusive);
        for omitted in [Qos2, Retain, Message(7)] {
            assert_eq!(record_message_failure(&mut capabilities, 7, 2), FailureVerdict::Omit);
            assert!(!capabilities.should_use(&omitted));
        }
        assert!(
            capabilities.should_use(&Qos2) && capabilities.should_use(&Retain),
            "the other messages are sent unchanged"
        );
        for verdict in [FailureVerdict::Omit, FailureVerdict::Missing(Message(7))] {
            capabilities.record_success(ConnectionStage::Publish);
            assert_eq!(record_message_failure(&mut capabilities, 7, 2), verdict);
        }
    }

    #[test]
    fn a_failure_of_another_message_restarts_the_count() {
        let mut capabilities = Capabilities::default();
        assert!(
            (0..100)
                .all(|sequence| record_message_failure(&mut capabilities, sequence, 1) == FailureVerdict::Inconclusive)
        );
    }
}
