//! Decides which messages a bridge forwards.

use super::{Expression, Failure, Input, Scope};
use crate::SettingError;
use nightjar_config::internal::Bridge;
use nightjar_mqtt::topic;

const MISSING_FIELD: &str = "the message lacks a field that the filter needs";

/// The settings `exclude` and `filter` of a bridge.
pub struct Selector {
    exclude: Vec<String>,
    filter: Option<Expression>,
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
        Ok((filter.is_some() || !bridge.exclude.is_empty()).then(|| Self { exclude: bridge.exclude.clone(), filter }))
    }

    /// Why an MQTT bridge does not forward the message. `None` if it does.
    ///
    /// # Errors
    /// When the filter fails for another reason than a missing field.
    pub fn check(&self, input: Input<'_>) -> Result<Option<&'static str>, String> {
        let objection = self.objection(&mut Scope::new(input)).map_err(|failure| failure.to_string())?;
        // A deletion has no fields, but the other broker must not keep the retained value forever.
        let is_deletion = input.retain && input.payload.is_empty();
        Ok(objection.filter(|why| !(is_deletion && *why == MISSING_FIELD)))
    }

    pub(crate) fn objection(&self, scope: &mut Scope<'_>) -> Result<Option<&'static str>, Failure> {
        if self.exclude.iter().any(|filter| topic::matches(filter, scope.input.topic)) {
            return Ok(Some("the topic is excluded"));
        }
        match self.filter.as_ref().map(|filter| scope.evaluate(filter)).transpose() {
            Err(failure) if failure.is_missing => Ok(Some(MISSING_FIELD)),
            result => Ok(result?.is_some_and(|value| !value.is_true()).then_some("the filter is false")),
        }
    }
}
