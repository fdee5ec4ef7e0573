//! Evaluates expressions for one message, within its limits on work and memory.

use super::environment::{ENVIRONMENT, MAX_FUEL_PER_MESSAGE, is_missing_value_error};
use super::field::Field;
use super::{EvaluationError, Expression, time};
use crate::format::payload;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use minijinja::value::{Object, ValueKind};
use minijinja::{AutoEscape, ErrorKind, Value, machinery};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_policy::Direction;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const VARIABLE_NAMES: [&str; 9] =
    ["payload", "text", "topic", "levels", "properties", "retain", "arrival", "direction", "item"];
const PAYLOAD_VARIABLE_INDEX: usize = 0;
const ITEM_VARIABLE_INDEX: usize = VARIABLE_NAMES.len() - 1;

/// The output of expressions for a message is limited relative to its size, because a sink encodes many messages at
/// once.
const BASE_OUTPUT_BYTES: usize = 64 << 10;
const OUTPUT_PER_INPUT_BYTE: usize = 64;
const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// The bytes that each value converted to JSON counts toward the output limit, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 32;

/// The parts of a message that expressions can read.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// The local topic.
    pub topic: &'a str,
    /// The payload.
    pub payload: &'a [u8],
    /// The encoded MQTT 5 properties.
    pub properties: &'a [u8],
    /// The retain flag.
    pub retain: bool,
    /// The arrival time in nanoseconds since 1970.
    pub arrival_ns: u64,
    /// Whether the bridge sends or receives the message.
    pub direction: Direction,
}

impl Input<'_> {
    fn compute_variable(&self, name: &str) -> Result<Value, &'static str> {
        Ok(match name {
            "payload" => match payload::trimmed_text(self.payload) {
                Some(text) => payload::parse(text)?,
                None => Value::from_bytes(self.payload.to_vec()),
            },
            "text" => payload::trimmed_text(self.payload).map_or(Value::UNDEFINED, Value::from),
            "topic" => self.topic.into(),
            "levels" => self.topic.split('/').map(Value::from).collect::<Vec<_>>().into(),
            "properties" => properties_to_value(self.properties),
            "retain" => self.retain.into(),
            "arrival" => time::nanos_to_seconds(self.arrival_ns).into(),
            "direction" => if self.direction == Direction::In { "in" } else { "out" }.into(),
            _ => Value::UNDEFINED,
        })
    }
}

fn properties_to_value(encoded: &[u8]) -> Value {
    let (mut all, mut user) = (Vec::<(_, Value)>::new(), Vec::new());
    for property in forwarded_in(encoded) {
        match property {
            Forwarded::PayloadFormat(_) => {}
            Forwarded::ContentType(text) => all.push(("content_type", text.into())),
            Forwarded::ResponseTopic(topic) => all.push(("response_topic", topic.into())),
            Forwarded::CorrelationData(data) => all.push(("correlation_data", STANDARD.encode(data).into())),
            Forwarded::User(name, value) => user.push((name, value)),
        }
    }
    all.push(("user", Value::from_pairs(user)));
    Value::from_pairs(all)
}

/// The values of [`VARIABLE_NAMES`] for one message. Each is computed when an expression first needs it.
#[derive(Clone, Debug, Default)]
struct VariableValues([Option<Value>; VARIABLE_NAMES.len()]);

impl Object for VariableValues {
    fn get_value_by_str(self: &Arc<Self>, name: &str) -> Option<Value> {
        self.0[VARIABLE_NAMES.iter().position(|known| *known == name)?].clone()
    }
}

/// How to treat a missing field inside a result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingFieldHandling {
    Error,
    Null,
}

/// The variables and the used resources of all expression evaluations for one message.
pub(crate) struct EvaluationScope<'a> {
    pub(crate) input: Input<'a>,
    variables: Arc<VariableValues>,
    used_fuel: u64,
    remaining_output_bytes: usize,
}

impl<'a> EvaluationScope<'a> {
    pub(crate) fn new(input: Input<'a>) -> Self {
        let size = input.topic.len() + input.properties.len() + input.payload.len();
        let remaining_output_bytes =
            size.saturating_mul(OUTPUT_PER_INPUT_BYTE).min(MAX_OUTPUT_BYTES) + BASE_OUTPUT_BYTES;
        Self { input, variables: Arc::default(), used_fuel: 0, remaining_output_bytes }
    }

    pub(crate) fn set_item(&mut self, item: Value) {
        Arc::make_mut(&mut self.variables).0[ITEM_VARIABLE_INDEX] = Some(item);
    }

    /// Evaluates an expression. The result is never undefined.
    pub(crate) fn evaluate(&mut self, expression: &Expression) -> Result<Value, EvaluationError> {
        for &index in &expression.variable_indexes {
            if self.variables.0[index].is_none() {
                let value = self.input.compute_variable(VARIABLE_NAMES[index]).map_err(|why| expression.error(why))?;
                Arc::make_mut(&mut self.variables).0[index] = Some(value);
            }
        }
        let too_much_work = || expression.error("the message needs more work or memory than expressions may use");
        let (blocks, mut unused) = (BTreeMap::new(), String::new());
        let (value, state) = machinery::eval(
            &ENVIRONMENT,
            expression.program.borrow_dependent(),
            Value::from_dyn_object(Arc::clone(&self.variables)),
            &blocks,
            &mut machinery::make_string_output(&mut unused),
            AutoEscape::None,
        )
        .map_err(|error| match error.kind() {
            ErrorKind::OutOfFuel => too_much_work(),
            _ if is_missing_value_error(&error) => self.missing_field_error(expression),
            kind => expression.error(error.detail().unwrap_or(&kind.to_string())),
        })?;
        self.used_fuel += state.fuel_levels().map_or(0, |(used, _)| used);
        if self.used_fuel > MAX_FUEL_PER_MESSAGE {
            return Err(too_much_work());
        }
        value.filter(|value| !value.is_undefined()).ok_or_else(|| self.missing_field_error(expression))
    }

    /// Whether the message has `field`. The field's expression must already have been evaluated.
    pub(super) fn has_field(&self, field: &Field) -> bool {
        self.variables.0[field.variable_index].as_ref().is_some_and(|variable| field.exists_in(variable))
    }

    /// Builds the error for an expression that has read a missing field, and names that field if possible.
    pub(crate) fn missing_field_error(&self, expression: &Expression) -> EvaluationError {
        let field = expression.required_fields.iter().find(|field| !self.has_field(field));
        let payload = self.variables.0[PAYLOAD_VARIABLE_INDEX]
            .as_ref()
            .filter(|_| expression.variable_indexes.contains(&PAYLOAD_VARIABLE_INDEX));
        let is_text = payload.is_some_and(|payload| matches!(payload.kind(), ValueKind::String | ValueKind::Bytes));
        let why = if is_text && field.is_none_or(|field| field.variable_index == PAYLOAD_VARIABLE_INDEX) {
            "the payload is not a valid JSON object, so it has no fields".to_owned()
        } else {
            let field = field.map_or("a field that the expression needs", |field| &field.name);
            format!("the message lacks {field}: check its name, or add `| default(VALUE)`")
        };
        EvaluationError { setting_name: expression.setting_name, why, is_field_missing: true }
    }

    /// Counts output of `expression` towards the message's limit.
    pub(crate) fn charge_output(&mut self, expression: &Expression, bytes: usize) -> Result<(), EvaluationError> {
        let rest = self.remaining_output_bytes.checked_sub(bytes);
        self.remaining_output_bytes =
            rest.ok_or_else(|| expression.error("the result is too large for a message of this size"))?;
        Ok(())
    }

    /// Converts a result of `expression` to JSON, and counts it toward the output limit. MiniJinja's fuel limit does
    /// not bound its size, because lists can be lazy or share their items.
    pub(crate) fn convert_to_json(
        &mut self,
        expression: &Expression,
        value: &Value,
        missing: MissingFieldHandling,
    ) -> Result<Json, EvaluationError> {
        self.charge_output(expression, VALUE_OVERHEAD_BYTES + value.as_bytes().map_or(0, <[u8]>::len))?;
        let items = || value.try_iter().map_err(|error| expression.error(&error.to_string()));
        Ok(match value.kind() {
            ValueKind::Undefined if missing == MissingFieldHandling::Error => {
                return Err(self.missing_field_error(expression));
            }
            ValueKind::Bytes => STANDARD.encode(value.as_bytes().unwrap_or_default()).into(),
            ValueKind::Seq | ValueKind::Iterable => Json::Array(
                items()?.map(|item| self.convert_to_json(expression, &item, missing)).collect::<Result<_, _>>()?,
            ),
            ValueKind::Map => {
                let member = |key: Value| {
                    let member =
                        self.convert_to_json(expression, &value.get_item(&key).unwrap_or_default(), missing)?;
                    Ok((self.convert_to_name(expression, &key)?, member))
                };
                Json::Object(items()?.map(member).collect::<Result<_, _>>()?)
            }
            ValueKind::Invalid => return Err(expression.error(&value.to_string())),
            _ => serde_json::to_value(value).map_err(|error| expression.error(&error.to_string()))?,
        })
    }

    /// Converts a result of `expression` to text that serves as a name, a tag or a key.
    pub(crate) fn convert_to_name(
        &mut self,
        expression: &Expression,
        value: &Value,
    ) -> Result<String, EvaluationError> {
        let name = match value.kind() {
            ValueKind::String | ValueKind::Number => value.to_string(),
            ValueKind::Bool => value.is_true().to_string(),
            ValueKind::Undefined | ValueKind::None => return Err(self.missing_field_error(expression)),
            kind => return Err(expression.error(&format!("expected text or a number, found {kind}"))),
        };
        self.charge_output(expression, name.len()).map(|()| name)
    }
}
