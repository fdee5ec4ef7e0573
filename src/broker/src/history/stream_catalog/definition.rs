//! Defines what a stream records, and how long it keeps its messages. This module does no I/O.
//!
//! Each node stores the settings of its own configuration, and the most generous ones apply. Nodes that differ therefore
//! never overwrite each other, and never delete what one of them wants to keep.

use crate::core::time::GRACE_PERIOD_MS;
use nightjar_base::{Wall, millis};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The announced time of lowered limits is corrected when it is wrong by more than this many milliseconds.
const MAX_ANNOUNCEMENT_ERROR_MS: u64 = 60_000;
/// The maximum number of a stream's former topic filters that are remembered, so that queries for them still find the
/// stream.
const MAX_RECORDED_TOPICS: usize = 256;

/// The limits of a stream. This is a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamLimits {
    /// The age in milliseconds at which messages are deleted, or `u64::MAX` for no limit.
    pub max_age_ms: u64,
    /// The maximum total size of the stream's messages, counted in the same way as for a queue.
    pub max_bytes: u64,
}

impl StreamLimits {
    pub(crate) fn max(self, other: Self) -> Self {
        Self { max_age_ms: self.max_age_ms.max(other.max_age_ms), max_bytes: self.max_bytes.max(other.max_bytes) }
    }
}

/// The settings of a stream. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSettings {
    /// The filters of the recorded topics.
    pub topics: Vec<String>,
    /// The limits on the age and the total size of the stream's messages.
    pub limits: StreamLimits,
}

impl StreamSettings {
    /// The settings of a configured stream.
    #[must_use]
    pub(crate) fn of(stream: &nightjar_config::Stream) -> Self {
        let limits = StreamLimits { max_age_ms: stream.max_age.map_or(u64::MAX, millis), max_bytes: stream.max_bytes };
        Self { topics: stream.topics.clone(), limits }
    }

    /// The inverse of [`Self::of`].
    #[must_use]
    pub(crate) fn to_config(&self, name: &str) -> nightjar_config::Stream {
        let StreamLimits { max_age_ms, max_bytes } = self.limits;
        let max_age = (max_age_ms != u64::MAX).then(|| Duration::from_millis(max_age_ms));
        nightjar_config::Stream { name: name.to_owned(), topics: self.topics.clone(), max_age, max_bytes }
    }

    pub(super) fn merge(mut self, other: &Self) -> Self {
        add_missing_topics(&mut self.topics, &other.topics);
        Self { limits: self.limits.max(other.limits), ..self }
    }
}

fn add_missing_topics(topics: &mut Vec<String>, others: &[String]) {
    for other in others {
        if !topics.contains(other) {
            topics.push(other.clone());
        }
    }
}

/// Whether a stream is recording, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamState {
    /// The stream is in the configuration of at least one node.
    Configured,
    /// An operator has created or resumed the stream at run time.
    Managed,
    /// An operator has stopped the stream.
    #[default]
    Stopped,
    /// The stream has disappeared from the configuration.
    Unconfigured,
}

/// The replicated definition of a stream. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// Why the stream is recording, or is not.
    pub state: StreamState,
    /// The requested settings. A stream that does not record keeps its last ones.
    pub settings: StreamSettings,
    /// The limits in effect. After the requested limits are lowered, the higher limits stay in effect for the
    /// grace period, so that an operator can correct a wrong unit.
    pub limits: StreamLimits,
    /// The time at which lowered limits are expected to take effect, if any are pending.
    pub lowers_at: Option<Wall>,
    /// The running time at which lowered limits take effect, once their grace period has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grace_ends_ms: Option<u64>,
    /// The topic filters that the stream records now, or has recorded in the past.
    pub recorded_topics: Vec<String>,
    /// The settings in each node's configuration, by the node's name.
    configured: BTreeMap<String, StreamSettings>,
}

impl Definition {
    /// A definition whose first limits wait for the grace period, like any lowered limits.
    pub(crate) fn unlimited() -> Self {
        Self { limits: StreamLimits { max_age_ms: u64::MAX, max_bytes: u64::MAX }, ..Self::default() }
    }

    /// Whether new messages are recorded.
    #[must_use]
    pub(crate) fn is_recording(&self) -> bool {
        matches!(self.state, StreamState::Configured | StreamState::Managed)
    }

    /// Applies the configuration of `node`, and forgets the configurations of former members.
    pub(crate) fn apply_node_configuration(
        &mut self,
        node: &str,
        own: Option<&StreamSettings>,
        is_member: impl Fn(&str) -> bool,
        now: Wall,
    ) {
        self.configured.retain(|other, _| other != node && is_member(other));
        self.configured.extend(own.map(|own| (node.to_owned(), own.clone())));
        if !self.configured.is_empty() {
            let merged = self.configured.values().fold(StreamSettings::default(), StreamSettings::merge);
            self.start_recording(StreamState::Configured, merged, now);
        } else if self.state == StreamState::Configured {
            self.stop(StreamState::Unconfigured);
        }
    }

    pub(crate) fn start_recording(&mut self, state: StreamState, settings: StreamSettings, now: Wall) {
        self.limits = self.limits.max(settings.limits);
        if self.lowers_at.is_none() || settings.limits != self.settings.limits {
            self.lowers_at = (self.limits != settings.limits).then_some(Wall(now.0 + GRACE_PERIOD_MS));
            self.grace_ends_ms = None;
        }
        add_missing_topics(&mut self.recorded_topics, &settings.topics);
        let former = self.recorded_topics.iter().filter(|topic| !settings.topics.contains(topic)).count();
        let mut surplus = former.saturating_sub(MAX_RECORDED_TOPICS);
        self.recorded_topics.retain(|topic| {
            let is_dropped = surplus > 0 && !settings.topics.contains(topic);
            surplus -= usize::from(is_dropped);
            !is_dropped
        });
        (self.state, self.settings) = (state, settings);
    }

    /// Stops recording. The messages no longer age, because they must be kept until the stream is removed.
    pub(crate) fn stop(&mut self, state: StreamState) {
        (self.state, self.limits.max_age_ms, self.lowers_at, self.grace_ends_ms) = (state, u64::MAX, None, None);
    }

    /// Begins or ends the grace period of lowered limits. Only running time counts, so neither a downtime nor a clock
    /// can shorten it.
    pub(crate) fn advance_grace_period(&mut self, now: Wall, running_ms: u64) {
        let Some(announced) = self.lowers_at else { return };
        let remaining_ms = self.grace_ends_ms.get_or_insert(running_ms + GRACE_PERIOD_MS).saturating_sub(running_ms);
        if remaining_ms == 0 {
            self.apply_lowered_limits();
        } else if announced.0.abs_diff(now.0 + remaining_ms) > MAX_ANNOUNCEMENT_ERROR_MS {
            self.lowers_at = Some(Wall(now.0 + remaining_ms));
        }
    }

    /// Applies lowered limits.
    pub(crate) fn apply_lowered_limits(&mut self) {
        self.grace_ends_ms = None;
        if self.lowers_at.take().is_some() {
            self.limits = self.settings.limits;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(topic: &str, max_age_ms: u64) -> StreamSettings {
        StreamSettings { topics: vec![topic.to_owned()], limits: StreamLimits { max_age_ms, max_bytes: 1 } }
    }

    #[test]
    fn nodes_that_differ_get_the_most_generous_settings_in_any_order() {
        let configurations = [("a", Some(settings("x", 70))), ("b", Some(settings("y", 7))), ("c", None)];
        let mut definition = Definition::default();
        for (node, own) in &configurations {
            definition.apply_node_configuration(node, own.as_ref(), |_| true, Wall(0));
        }
        assert_eq!((definition.settings.topics.len(), definition.limits.max_age_ms), (2, 70));
        for (node, own) in configurations.iter().rev() {
            let before = definition.clone();
            definition.apply_node_configuration(node, own.as_ref(), |_| true, Wall(5));
            assert_eq!(definition, before);
        }
        definition.apply_node_configuration("c", None, |node| node == "c", Wall(9));
        assert_eq!((definition.state, definition.limits.max_age_ms), (StreamState::Unconfigured, u64::MAX));
    }

    #[test]
    fn a_lowered_limit_waits_and_can_be_corrected() {
        let mut definition = Definition::default();
        let mut set = |max_age_ms, now| {
            definition.start_recording(StreamState::Managed, settings("x", max_age_ms), Wall(now));
            (definition.limits.max_age_ms, definition.lowers_at.map(|at| at.0 - GRACE_PERIOD_MS))
        };
        let steps = [set(70, 0), set(7, 1), set(7, 2), set(6, 3), set(70, 4), set(7, 5)];
        assert_eq!(steps, [(70, None), (70, Some(1)), (70, Some(1)), (70, Some(3)), (70, None), (70, Some(5))]);
        definition.apply_lowered_limits();
        assert_eq!((definition.limits.max_age_ms, definition.lowers_at), (7, None));
    }

    #[test]
    fn a_grace_period_counts_only_running_time() {
        let mut definition = Definition::unlimited();
        definition.start_recording(StreamState::Managed, settings("x", 7), Wall(0));
        let mut check = |now, running_ms| {
            definition.advance_grace_period(Wall(now), running_ms);
            (definition.limits.max_age_ms, definition.lowers_at)
        };
        let later = 100 * GRACE_PERIOD_MS;
        assert_eq!(check(0, 50), (u64::MAX, Some(Wall(GRACE_PERIOD_MS))));
        assert_eq!(check(later, GRACE_PERIOD_MS), (u64::MAX, Some(Wall(later + 50))));
        assert_eq!(check(0, GRACE_PERIOD_MS + 50), (7, None));
    }

    #[test]
    fn a_resumed_stream_keeps_its_old_messages_for_the_grace_period() {
        let mut definition = Definition::default();
        definition.start_recording(StreamState::Managed, settings("x", 70), Wall(0));
        definition.stop(StreamState::Stopped);
        definition.start_recording(StreamState::Managed, settings("y", 70), Wall(9));
        assert_eq!((definition.limits.max_age_ms, definition.lowers_at), (u64::MAX, Some(Wall(9 + GRACE_PERIOD_MS))));
        assert_eq!(definition.recorded_topics, ["x", "y"]);
    }
}
