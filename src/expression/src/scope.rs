//! Evaluates expressions for one message, within its limits on work and memory.

use super::environment::{ENVIRONMENT, is_missing_value_error};
use super::field::Field;
use super::{EvaluationError, Expression, time};
use crate::payload::{self, LongNumbers};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use minijinja::value::{Object, ValueIter, ValueKind};
use minijinja::{AutoEscape, ErrorKind, Value, machinery};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_policy::Direction;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const VARIABLE_NAMES: [&str; 10] =
    ["payload", "text", "bytes", "topic", "levels", "properties", "retain", "arrival", "direction", "item"];
const PAYLOAD_VARIABLE_INDEX: usize = 0;
const ITEM_VARIABLE_INDEX: usize = VARIABLE_NAMES.len() - 1;
/// The name under which `from_json` finds the message's [`LongNumbers`]. Expressions cannot read it.
pub(crate) const LONG_NUMBERS_NAME: &str = "?numbers";

/// The limit on the work of all evaluations for one message, in MiniJinja's units of fuel.
const MAX_FUEL_PER_MESSAGE: u64 = 1_500_000;

/// The output of expressions for a message is limited relative to its size, because a sink encodes many messages at
/// once.
const BASE_OUTPUT_BYTES: usize = 64 << 10;
const OUTPUT_PER_INPUT_BYTE: usize = 64;
const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// The bytes that each value converted to JSON counts toward the output limit, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 32;
/// The memory of the B-tree node that each map allocates.
const MAP_OVERHEAD_BYTES: usize = 512;
/// A number whose shortest form is longer than this is not the result of `round`.
const MAX_ROUNDED_BYTES: usize = 15;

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
    fn parse_payload(&self, long_numbers: &LongNumbers) -> Result<Value, &'static str> {
        let Some(text) = payload::trimmed_text(self.payload) else {
            return Ok(Value::from_bytes(self.payload.to_vec()));
        };
        // Binary data can be valid UTF-8 by chance, and its outer bytes can look like white space.
        let is_binary = text.len() < self.payload.len()
            && (text.is_empty() || text.bytes().any(|byte| byte.is_ascii_control() && !b"\t\n\r".contains(&byte)));
        if is_binary { Ok(String::from_utf8_lossy(self.payload).into()) } else { payload::parse(text, long_numbers) }
    }

    fn compute_variable(&self, name: &str, long_numbers: &LongNumbers) -> Result<Value, &'static str> {
        Ok(match name {
            "payload" => self.parse_payload(long_numbers)?,
            "bytes" => Value::from_bytes(self.payload.to_vec()),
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

fn as_fraction(value: &Value) -> Option<f64> {
    (value.is_number() && !value.is_integer()).then(|| f64::try_from(value.clone()).ok())?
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
struct VariableValues {
    values: [Option<Value>; VARIABLE_NAMES.len()],
    long_numbers: Arc<LongNumbers>,
}

impl Object for VariableValues {
    fn get_value_by_str(self: &Arc<Self>, name: &str) -> Option<Value> {
        match VARIABLE_NAMES.iter().position(|known| *known == name) {
            Some(index) => self.values[index].clone(),
            None => (name == LONG_NUMBERS_NAME).then(|| Value::from_dyn_object(Arc::clone(&self.long_numbers))),
        }
    }
}

/// The variables and the used resources of all expression evaluations for one message.
pub struct EvaluationScope<'a> {
    /// The message.
    pub input: Input<'a>,
    variables: Arc<VariableValues>,
    pub(crate) used_fuel: u64,
    remaining_output_bytes: usize,
    /// What the memory limit leaves for the variables, and for the encoded results.
    remaining_variable_memory: usize,
    remaining_result_memory: usize,
}

impl<'a> EvaluationScope<'a> {
    /// The scope of a message for which nothing has been evaluated.
    pub fn new(input: Input<'a>) -> Self {
        let size = input.topic.len() + input.properties.len() + input.payload.len();
        let remaining_output_bytes =
            size.saturating_mul(OUTPUT_PER_INPUT_BYTE).min(MAX_OUTPUT_BYTES) + BASE_OUTPUT_BYTES;
        Self {
            input,
            variables: Arc::default(),
            used_fuel: 0,
            remaining_output_bytes,
            remaining_variable_memory: usize::MAX,
            remaining_result_memory: usize::MAX,
        }
    }

    /// Limits the memory of the parsed message, and that of the encoded results, to `bytes` each.
    #[must_use]
    pub fn with_memory_limit(self, bytes: usize) -> Self {
        Self { remaining_variable_memory: bytes, remaining_result_memory: bytes, ..self }
    }

    /// Sets the variable `item`.
    pub fn set_item(&mut self, item: Value) {
        Arc::make_mut(&mut self.variables).values[ITEM_VARIABLE_INDEX] = Some(item);
    }

    /// Evaluates an expression. The result is never undefined.
    pub fn evaluate(&mut self, expression: &Expression) -> Result<Value, EvaluationError> {
        for &index in &expression.traits.variable_indexes {
            if self.variables.values[index].is_none() {
                let remaining = self.remaining_variable_memory;
                let bytes = match VARIABLE_NAMES[index] {
                    "payload" => payload::parsed_bytes(self.input.payload, remaining),
                    "text" | "bytes" => self.input.payload.len(),
                    "properties" => self.input.properties.len(),
                    _ => 0,
                };
                self.remaining_variable_memory =
                    remaining.checked_sub(bytes).ok_or_else(|| expression.memory_error())?;
                let value = self.input.compute_variable(VARIABLE_NAMES[index], &self.variables.long_numbers);
                let value = value.map_err(|why| expression.error(why))?;
                Arc::make_mut(&mut self.variables).values[index] = Some(value);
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
            // The evaluation has ended early, so the result is unknown only if no other branch could have decided it.
            _ if is_missing_value_error(&error) => {
                let mut error = self.missing_field_error(expression);
                error.is_field_missing &= !expression.traits.has_alternatives;
                error
            }
            kind => expression.error_at(error.detail().unwrap_or(&kind.to_string()), error.line()),
        })?;
        self.used_fuel += state.fuel_levels().map_or(0, |(used, _)| used);
        if self.used_fuel > MAX_FUEL_PER_MESSAGE {
            return Err(too_much_work());
        }
        value.filter(|value| !value.is_undefined()).ok_or_else(|| self.missing_field_error(expression))
    }

    /// Whether the message has `field`. The field's expression must already have been evaluated.
    pub(crate) fn has_field(&self, field: &Field) -> bool {
        self.value_of(field).is_some()
    }

    fn value_of(&self, field: &Field) -> Option<Value> {
        field.value_in(self.variables.values[field.variable_index].as_ref()?)
    }

    /// Builds the error for an expression whose result is unknown, and names the responsible field if possible.
    pub fn missing_field_error(&self, expression: &Expression) -> EvaluationError {
        let fields = || expression.required_fields.iter();
        let missing = fields().find(|field| !self.has_field(field));
        let null = fields().find(|field| self.value_of(field).is_some_and(|value| value.is_none()));
        let payload = self.variables.values[PAYLOAD_VARIABLE_INDEX].as_ref();
        let payload = payload.filter(|_| expression.reads_variable("payload"));
        let is_text = payload.is_some_and(|payload| matches!(payload.kind(), ValueKind::String | ValueKind::Bytes));
        let why = match (missing, null) {
            _ if is_text && missing.is_none_or(|field| field.variable_index == PAYLOAD_VARIABLE_INDEX) => {
                "the payload is not a valid JSON object, so it has no fields".to_owned()
            }
            (None, Some(field)) => format!(
                "{} is null: test `is not none`, or give a conversion a default, as in `| float(0)`",
                field.name
            ),
            _ => {
                let field = missing.map_or("a field that the expression needs", |field| &field.name);
                format!("the message lacks {field}: check its name, or add `| default(VALUE)`")
            }
        };
        let at = missing.or(null).and_then(|field| expression.program.borrow_owner().find(&field.name));
        // A broken object, such as one with `NaN`, may well have the field. A filter must not discard it.
        let is_broken_object = payload.and_then(Value::as_str).is_some_and(|text| text.starts_with("{\""));
        EvaluationError { is_field_missing: !is_broken_object, ..expression.error_at(&why, at) }
    }

    /// Counts output of `expression` towards the message's limit.
    pub fn charge_output(&mut self, expression: &Expression, bytes: usize) -> Result<(), EvaluationError> {
        let rest = self.remaining_output_bytes.checked_sub(bytes);
        self.remaining_output_bytes =
            rest.ok_or_else(|| expression.error("the result is too large for a message of this size"))?;
        self.charge_memory(expression, bytes)
    }

    fn charge_memory(&mut self, expression: &Expression, bytes: usize) -> Result<(), EvaluationError> {
        let rest = self.remaining_result_memory.checked_sub(bytes);
        self.remaining_result_memory = rest.ok_or_else(|| expression.memory_error())?;
        Ok(())
    }

    /// Appends `text` as a JSON string. The text is already counted, but its escapes are not.
    fn write_text(&mut self, expression: &Expression, text: &str, out: &mut Vec<u8>) -> Result<(), EvaluationError> {
        let (start, remaining) = (out.len(), self.remaining_result_memory);
        if text.len().saturating_mul(payload::MAX_ESCAPE_BYTES) > remaining
            && payload::escaped_length(text.as_bytes()) - text.len() > remaining
        {
            return Err(expression.memory_error());
        }
        serde_json::to_writer(&mut *out, text).map_err(|error| expression.error(&error.to_string()))?;
        self.charge_memory(expression, out.len() - start - text.len())
    }

    /// Counts a part of a result toward the output limit, and returns its items or keys. MiniJinja's fuel limit does not
    /// bound the size of a result, because lists can be lazy or share their items.
    fn visit(&mut self, expression: &Expression, value: &Value) -> Result<Option<ValueIter>, EvaluationError> {
        self.charge_output(expression, VALUE_OVERHEAD_BYTES + value.as_bytes().map_or(0, <[u8]>::len))?;
        match value.kind() {
            ValueKind::Seq | ValueKind::Iterable | ValueKind::Map => {
                value.try_iter().map(Some).map_err(|error| expression.error(&error.to_string()))
            }
            ValueKind::Invalid => Err(expression.error(&value.to_string())),
            _ if as_fraction(value).is_some_and(|number| !number.is_finite()) => {
                Err(expression.error("a result is infinite or not a number"))
            }
            _ => Ok(None),
        }
    }

    /// Converts a result of `expression` to InfluxDB fields. Unknown values become null.
    pub fn convert_to_fields(&mut self, expression: &Expression, value: &Value) -> Result<Json, EvaluationError> {
        Ok(match (self.visit(expression, value)?, value.kind()) {
            (Some(keys), ValueKind::Map) => {
                self.charge_memory(expression, MAP_OVERHEAD_BYTES)?;
                let member = |key: Value| {
                    let member = self.convert_to_fields(expression, &value.get_item(&key).unwrap_or_default())?;
                    Ok((self.convert_to_name(expression, &key)?, member))
                };
                Json::Object(keys.map(member).collect::<Result<_, _>>()?)
            }
            (Some(items), _) => {
                items.map(|item| self.convert_to_fields(expression, &item)).collect::<Result<_, _>>()?
            }
            (None, ValueKind::Bytes) => STANDARD.encode(value.as_bytes().unwrap_or_default()).into(),
            // The sink writes every number as a float.
            (None, ValueKind::Number) => f64::try_from(value.clone()).ok().into(),
            (None, _) => serde_json::to_value(value).map_err(|error| expression.error(&error.to_string()))?,
        })
    }

    /// Appends a result of `expression` to `out` as JSON. An unknown value is an error.
    pub fn write_json(
        &mut self,
        expression: &Expression,
        value: &Value,
        out: &mut Vec<u8>,
    ) -> Result<(), EvaluationError> {
        let Some(items) = self.visit(expression, value)? else {
            let written = match (value.kind(), self.copied_digits(expression, value)?) {
                (ValueKind::Undefined, _) => return Err(self.missing_field_error(expression)),
                (ValueKind::Bytes, _) => {
                    let bytes = value.as_bytes().unwrap_or_default();
                    self.charge_memory(expression, bytes.len() / 3)?;
                    return self.write_text(expression, &STANDARD.encode(bytes), out);
                }
                (ValueKind::String, _) => return self.write_text(expression, value.as_str().unwrap_or_default(), out),
                (_, Some(digits)) => {
                    out.extend_from_slice(digits.as_bytes());
                    return self.charge_output(expression, digits.len());
                }
                (_, None) => serde_json::to_writer(out, value),
            };
            return written.map_err(|error| expression.error(&error.to_string()));
        };
        let is_map = value.kind() == ValueKind::Map;
        out.push(if is_map { b'{' } else { b'[' });
        for (index, mut item) in items.enumerate() {
            out.extend((index > 0).then_some(b','));
            if is_map {
                let name = self.convert_to_name(expression, &item)?;
                self.write_text(expression, &name, out)?;
                out.push(b':');
                item = value.get_item(&item).unwrap_or_default();
            }
            self.write_json(expression, &item, out)?;
        }
        out.push(if is_map { b'}' } else { b']' });
        Ok(())
    }

    /// The payload's text for `value`, if that is a number with more digits than an `f64` holds.
    fn copied_digits(&self, expression: &Expression, value: &Value) -> Result<Option<String>, EvaluationError> {
        let Some(number) = as_fraction(value) else { return Ok(None) };
        let digits = self.variables.long_numbers.text_of(number).map_err(|why| expression.error(why))?;
        // Some libraries print 21.4 as 21.399999999999999. Rounding that number gives the same `f64`, and is no copy.
        Ok(digits.filter(|_| !expression.applies_filter("round") || number.to_string().len() > MAX_ROUNDED_BYTES))
    }

    /// Converts a result of `expression` to text that serves as a name, a tag or a key.
    pub fn convert_to_name(&mut self, expression: &Expression, value: &Value) -> Result<String, EvaluationError> {
        let name = match value.kind() {
            ValueKind::String | ValueKind::Number => {
                self.copied_digits(expression, value)?.unwrap_or_else(|| value.to_string())
            }
            ValueKind::Bool => value.is_true().to_string(),
            ValueKind::Undefined | ValueKind::None => return Err(self.missing_field_error(expression)),
            kind => return Err(expression.error(&format!("expected text or a number, found {kind}"))),
        };
        self.charge_output(expression, name.len()).map(|()| name)
    }
}
