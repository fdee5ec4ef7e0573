//! Decides which messages a bridge forwards.

use super::field::Field;
use super::{Expression, Failure, Input, Scope};
use crate::SettingError;
use nightjar_config::internal::Bridge;
use nightjar_mqtt::topic;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const MISSING_FIELD: &str = "the message lacks a field that the filter needs";
/// A field is probably misspelled if this many rejected messages have lacked it, and no message has had it.
const SUSPICIOUS_MISSES: u64 = 20;
/// The value in `misses` once a message has had the field.
const FOUND: u64 = u64::MAX;

/// The settings `exclude` and `filter` of a bridge.
pub struct Selector {
    bridge: String,
    exclude: Vec<String>,
    filter: Option<Expression>,
    /// For each field of the filter, the number of rejected messages that lacked it, or [`FOUND`]. Only one thread at a
    /// time evaluates messages.
    misses: Vec<AtomicU64>,
}

impl Selector {
    /// Returns `None` if the bridge forwards all messages.
    ///
    /// # Errors
    /// When the filter is invalid.
    pub fn new(bridge: &Bridge) -> Result<Option<Self>, SettingError> {
        let filter = Expression::compile("filter", bridge.filter.as_deref(), false)?;
        let is_flag = matches!(bridge.filter.as_deref(), Some("true" | "false"));
        if !is_flag && filter.as_ref().is_some_and(|filter| filter.variables.is_empty()) {
            return Err(("filter", "the result does not depend on the message: remove any extra quotes".to_owned()));
        }
        let misses = filter.iter().flat_map(|filter| &filter.fields).map(|_| AtomicU64::new(0)).collect();
        let is_needed = filter.is_some() || !bridge.exclude.is_empty();
        Ok(is_needed.then(|| Self { bridge: bridge.name.clone(), exclude: bridge.exclude.clone(), filter, misses }))
    }

    /// Returns why an MQTT bridge must not forward the message, or `None` if it may.
    ///
    /// # Errors
    /// When the filter fails for a reason other than a missing field.
    pub fn check(&self, input: Input<'_>) -> Result<Option<&'static str>, String> {
        let rejection_reason = self.rejection_reason(&mut Scope::new(input)).map_err(|failure| failure.to_string())?;
        // A deletion has no fields, but the other broker must not keep the retained value forever.
        let is_deletion = input.retain && input.payload.is_empty();
        Ok(rejection_reason.filter(|why| !(is_deletion && *why == MISSING_FIELD)))
    }

    /// The name of a field that at least `min_misses` rejected messages have lacked, and that no message has had.
    #[must_use]
    pub fn absent_field(&self, min_misses: u64) -> Option<&str> {
        let is_absent = |misses: &AtomicU64| (min_misses..FOUND).contains(&misses.load(Relaxed));
        self.fields().find(|(_, misses)| is_absent(misses)).map(|(field, _)| field.name.as_str())
    }

    /// Reports a field that is probably misspelled.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let field = self.absent_field(SUSPICIOUS_MISSES)?;
        Some(format!("the filter discards messages that lack {field}, and no message has had that field"))
    }

    pub(crate) fn rejection_reason(&self, scope: &mut Scope<'_>) -> Result<Option<&'static str>, Failure> {
        if self.exclude.iter().any(|filter| topic::matches(filter, scope.input.topic)) {
            return Ok(Some("the topic is excluded"));
        }
        let Some(filter) = &self.filter else { return Ok(None) };
        let result = match scope.evaluate(filter) {
            Err(failure) if failure.is_missing => Ok(Some(MISSING_FIELD)),
            result => result.map(|value| (!value.is_true()).then_some("the filter is false")),
        };
        if !scope.input.payload.is_empty() {
            self.count_misses(scope, *result.as_ref().unwrap_or(&None));
        }
        result
    }

    fn fields(&self) -> impl Iterator<Item = (&Field, &AtomicU64)> {
        self.filter.iter().flat_map(|filter| &filter.fields).zip(&self.misses)
    }

    fn count_misses(&self, scope: &Scope<'_>, rejection_reason: Option<&str>) {
        // The evaluation ends at the first missing field.
        let mut is_missing_field_pending = rejection_reason == Some(MISSING_FIELD);
        for (field, misses) in self.fields() {
            let count = misses.load(Relaxed);
            if count == FOUND && !is_missing_field_pending {
                continue;
            }
            if scope.has(field) {
                misses.store(FOUND, Relaxed);
            } else if (std::mem::take(&mut is_missing_field_pending) || (field.is_first && rejection_reason.is_some()))
                && count != FOUND
            {
                misses.store(count + 1, Relaxed);
                if count + 1 == SUSPICIOUS_MISSES {
                    let (bridge, field) = (&self.bridge, &field.name);
                    tracing::warn!(bridge, field, "no message has had this field, so the filter discards them");
                }
            }
        }
    }
}
