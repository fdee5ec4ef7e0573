//! Decides which messages a bridge forwards.

use super::field::Field;
use super::{EvaluationError, EvaluationScope, Expression, Input};
use nightjar_config::{Bridge, SettingError};
use nightjar_mqtt::topic;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

const MISSING_FIELD_REASON: &str = "the message lacks a field that the filter needs";
/// A field is probably misspelled if this many rejected messages have lacked it, and no message has had it.
const MISSES_BEFORE_WARNING: u64 = 20;
/// The value in `miss_counts` once a message has had the field.
const FIELD_FOUND: u64 = u64::MAX;

/// Applies a bridge's `exclude` and `filter` settings to messages.
pub struct Selector {
    bridge_name: String,
    exclude: Vec<String>,
    filter: Option<Expression>,
    /// For each field of the filter, the number of rejected messages that lacked it, or [`FIELD_FOUND`]. Only one
    /// thread at a time evaluates messages.
    miss_counts: Vec<AtomicU64>,
}

impl Selector {
    /// Compiles the bridge's `exclude` and `filter`. Returns `None` if neither is set.
    ///
    /// # Errors
    /// When the filter is invalid.
    pub fn new(bridge: &Bridge) -> Result<Option<Self>, SettingError> {
        let filter = Expression::compile("filter", bridge.filter.as_deref(), false)?;
        let is_flag = matches!(bridge.filter.as_deref(), Some("true" | "false"));
        if !is_flag && filter.as_ref().is_some_and(|filter| filter.traits.variable_indexes.is_empty()) {
            return Err(("filter", "the result does not depend on the message: remove any extra quotes".to_owned()));
        }
        let misses = filter.iter().flat_map(|filter| &filter.required_fields).map(|_| AtomicU64::new(0)).collect();
        let is_needed = filter.is_some() || !bridge.exclude.is_empty();
        Ok(is_needed.then(|| Self {
            bridge_name: bridge.name.clone(),
            exclude: bridge.exclude.clone(),
            filter,
            miss_counts: misses,
        }))
    }

    /// Turns off the warnings about misspelled fields, for a filter that is no longer in effect.
    #[must_use]
    pub fn without_warnings(self) -> Self {
        Self { miss_counts: Vec::new(), ..self }
    }

    /// Returns why an MQTT bridge must not forward the message, or `None` if it may.
    ///
    /// # Errors
    /// When the filter fails for a reason other than a missing field.
    pub fn check(&self, input: Input<'_>) -> Result<Option<&'static str>, String> {
        let rejection_reason =
            self.rejection_reason(&mut EvaluationScope::new(input)).map_err(|failure| failure.to_string())?;
        // The deletion of a retained message has no fields, but is forwarded so that the other broker does not keep
        // that message forever.
        let is_deletion = input.retain && input.payload.is_empty();
        Ok(rejection_reason.filter(|why| !(is_deletion && *why == MISSING_FIELD_REASON)))
    }

    /// The name of a field that at least `min_misses` rejected messages have lacked, and that no message has had.
    #[must_use]
    pub fn absent_field(&self, min_misses: u64) -> Option<&str> {
        let is_absent = |misses: &AtomicU64| (min_misses..FIELD_FOUND).contains(&misses.load(Relaxed));
        self.fields_with_miss_counts().find(|(_, misses)| is_absent(misses)).map(|(field, _)| field.name.as_str())
    }

    /// A warning if the filter reads a field that is probably misspelled.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let field = self.absent_field(MISSES_BEFORE_WARNING)?;
        Some(format!("the filter discards messages that lack {field}, and no message has had that field"))
    }

    /// Why the message of `scope` is not selected, if it is not.
    pub fn rejection_reason(&self, scope: &mut EvaluationScope<'_>) -> Result<Option<&'static str>, EvaluationError> {
        if self.exclude.iter().any(|filter| topic::matches(filter, scope.input.topic)) {
            return Ok(Some("the topic is excluded"));
        }
        let Some(filter) = &self.filter else { return Ok(None) };
        let result = match scope.evaluate(filter) {
            Err(failure) if failure.is_field_missing => Ok(Some(MISSING_FIELD_REASON)),
            result => result.map(|value| (!value.is_true()).then_some("the filter is false")),
        };
        if !scope.input.payload.is_empty() {
            self.count_missing_fields(scope, *result.as_ref().unwrap_or(&None));
        }
        result
    }

    fn fields_with_miss_counts(&self) -> impl Iterator<Item = (&Field, &AtomicU64)> {
        self.filter.iter().flat_map(|filter| &filter.required_fields).zip(&self.miss_counts)
    }

    fn count_missing_fields(&self, scope: &EvaluationScope<'_>, rejection_reason: Option<&str>) {
        // Only the first missing field is counted, because `and` skips the later ones.
        let mut is_missing_field_pending = rejection_reason == Some(MISSING_FIELD_REASON);
        for (field, misses) in self.fields_with_miss_counts() {
            let count = misses.load(Relaxed);
            if count == FIELD_FOUND && !is_missing_field_pending {
                continue;
            }
            if scope.has_field(field) {
                misses.store(FIELD_FOUND, Relaxed);
            } else if (std::mem::take(&mut is_missing_field_pending)
                || (field.starts_expression && rejection_reason.is_some()))
                && count != FIELD_FOUND
            {
                misses.store(count + 1, Relaxed);
                if count + 1 == MISSES_BEFORE_WARNING {
                    let (bridge, field) = (&self.bridge_name, &field.name);
                    tracing::warn!(bridge, field, "no message has had this field, so the filter discards them");
                }
            }
        }
    }
}
