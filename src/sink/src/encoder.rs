//! Applies the expressions of a sink to a message, and encodes the results in the sink's format.

use crate::format::influx::{self, Series};
use crate::format::{json, lines};
use crate::record::{MappedOutput, Reading};
use crate::{Record, SettingError};
use minijinja::Value;
use minijinja::value::ValueKind;
use nightjar_config::{Sink, SinkFormat, SinkKind};
use nightjar_expression::{EvaluationError, EvaluationScope, Expression, Input, Selector, payload, time};

const MAX_EACH_ITEMS: usize = 10_000;

/// Why a message is not written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotWritten {
    /// `exclude` or `filter` has discarded the message, for this reason.
    Filtered(&'static str),
    /// The message contains nothing to write.
    NoValues,
    /// An expression has failed.
    Expression(String),
    /// The format cannot represent the message.
    Format(&'static str),
    /// The parsed or the encoded message exceeds the memory limit.
    TooLarge(String),
}

impl NotWritten {
    fn too_large(max_bytes: usize) -> Self {
        Self::TooLarge(format!(
            "the parsed or encoded message exceeds {max_bytes} bytes, an eighth of limits.memory_high_watermark: give \
             the broker more memory, and replay the message"
        ))
    }
}

/// An encoding error before it is converted to a [`NotWritten`]. The conversion of a failed expression depends on the
/// payload.
enum EncodeError {
    Expression(EvaluationError),
    Other(NotWritten),
}

impl From<EvaluationError> for EncodeError {
    fn from(failure: EvaluationError) -> Self {
        Self::Expression(failure)
    }
}

impl From<&'static str> for EncodeError {
    fn from(why: &'static str) -> Self {
        Self::Other(NotWritten::Format(why))
    }
}

/// Encodes the records of one sink.
pub(crate) struct Encoder {
    kind: SinkKind,
    format: SinkFormat,
    influx_topic: Option<String>,
    /// Whether any of the following expressions, which transform a message, is set.
    has_mappings: bool,
    each_expression: Option<Expression>,
    time_expression: Option<Expression>,
    /// The expression of the setting `body` or `fields`.
    content_expression: Option<Expression>,
    measurement_expression: Option<Expression>,
    tags_expression: Option<Expression>,
    key_expression: Option<Expression>,
}

impl Encoder {
    pub(crate) fn new(settings: &Sink) -> Result<Self, SettingError> {
        if let Some(template) = &settings.influx_topic {
            influx::check_topic_template(template).map_err(|problem| ("influx_topic", problem))?;
        }
        let per_item =
            |name, source: &Option<String>| Expression::compile(name, source.as_deref(), settings.each.is_some());
        let kind = settings.address.kind;
        let Sink { each, time, body, fields, measurement, tags, kafka_key, .. } = settings;
        Ok(Self {
            kind,
            format: match kind {
                SinkKind::Kafka => SinkFormat::Raw,
                SinkKind::Http | SinkKind::Postgres => settings.format,
            },
            influx_topic: settings.influx_topic.clone(),
            has_mappings: [each, time, body, fields, measurement, tags, kafka_key].into_iter().any(Option::is_some),
            each_expression: Expression::compile("each", each.as_deref(), false)?,
            time_expression: per_item("time", time)?,
            content_expression: per_item("body", body)?.or(per_item("fields", fields)?),
            measurement_expression: per_item("measurement", measurement)?,
            tags_expression: per_item("tags", tags)?,
            key_expression: Expression::compile("kafka_key", kafka_key.as_deref(), false)?,
        })
    }

    pub(crate) fn encode(
        &self,
        record: &mut Record,
        selector: Option<&Selector>,
        max_bytes: usize,
    ) -> Result<(), NotWritten> {
        if selector.is_some() || self.has_mappings {
            self.filter_and_map(record, selector, max_bytes)?;
        }
        let too_large = || NotWritten::too_large(max_bytes);
        match (self.kind, self.format, &record.encoded_body) {
            (SinkKind::Http, SinkFormat::Json, None) => {
                record.encoded_body = Some(json::encode_object(record, max_bytes).ok_or_else(too_large)?);
            }
            (SinkKind::Http, SinkFormat::Influx, None) => {
                check_parsed_size(record, max_bytes)?;
                let payload = influx::parse(record.message.payload()).map_err(NotWritten::Format)?;
                let line = influx::encode_line(&self.influx_series(record), &payload, record.time_ns)
                    .map_err(NotWritten::Format)?;
                if line.is_empty() {
                    return Err(NotWritten::NoValues);
                }
                record.encoded_body = Some(line.into_bytes());
            }
            (SinkKind::Kafka, ..) => record.overhead_bytes = crate::kafka::overhead_bytes(record),
            (SinkKind::Http | SinkKind::Postgres, ..) => {}
        }
        if record.size() > max_bytes {
            (record.encoded_body, record.mapped_output) = (None, None);
            return Err(too_large());
        }
        Ok(())
    }

    #[inline(never)]
    fn filter_and_map(
        &self,
        record: &mut Record,
        selector: Option<&Selector>,
        max_bytes: usize,
    ) -> Result<(), NotWritten> {
        self.try_filter_and_map(record, selector, max_bytes).map_err(|error| match error {
            EncodeError::Expression(failure) if failure.exceeds_memory_limit => NotWritten::too_large(max_bytes),
            // An empty payload usually deletes a retained message, so its missing fields are not reported as an error.
            EncodeError::Expression(failure)
                if failure.is_field_missing
                    && matches!(payload::trimmed_text(record.message.payload()), Some("" | "null")) =>
            {
                NotWritten::NoValues
            }
            EncodeError::Expression(failure) => NotWritten::Expression(failure.to_string()),
            EncodeError::Other(other) => other,
        })
    }

    fn try_filter_and_map(
        &self,
        record: &mut Record,
        selector: Option<&Selector>,
        max_bytes: usize,
    ) -> Result<(), EncodeError> {
        let mut scope = EvaluationScope::new(record.expression_input()).with_memory_limit(max_bytes);
        if let Some(why) = selector.map_or(Ok(None), |selector| selector.rejection_reason(&mut scope))? {
            return Err(EncodeError::Other(NotWritten::Filtered(why)));
        }
        if !self.has_mappings {
            return Ok(());
        }
        if self.format == SinkFormat::Influx && self.content_expression.is_none() && self.each_expression.is_none() {
            check_parsed_size(record, max_bytes).map_err(EncodeError::Other)?;
        }
        let mut mapped = self.apply_mappings(record, &mut scope)?;
        drop(scope);
        let first = mapped.readings.first().ok_or(EncodeError::Other(NotWritten::NoValues))?;
        if matches!(self.kind, SinkKind::Http) {
            record.time_ns = first.time_ns;
            let bodies: Option<Vec<_>> = mapped.readings.drain(..).map(|reading| reading.body).collect();
            record.encoded_body = bodies.map(|bodies| match <[_; 1]>::try_from(bodies) {
                Ok([body]) => body,
                Err(points) => {
                    let joined = points.concat();
                    drop(points);
                    lines::make_timestamps_distinct(&String::from_utf8_lossy(&joined)).into_bytes()
                }
            });
        }
        record.mapped_output = Some(Box::new(mapped));
        Ok(())
    }

    fn influx_series<'a>(&'a self, record: &'a Record) -> Series<'a> {
        Series::from_topic(self.influx_topic.as_deref(), &record.topic)
    }

    fn apply_mappings(&self, record: &Record, scope: &mut EvaluationScope<'_>) -> Result<MappedOutput, EncodeError> {
        let mut mapped = MappedOutput::default();
        if let Some(key) = &self.key_expression {
            let value = scope.evaluate(key)?;
            mapped.key = Some((!value.is_none()).then(|| scope.convert_to_name(key, &value)).transpose()?);
        }
        let Some(each) = &self.each_expression else {
            return self.add_reading(record, scope, None, &mut mapped).map(|()| mapped);
        };
        let list = scope.evaluate(each)?;
        let is_list = matches!(list.kind(), ValueKind::Seq | ValueKind::Iterable | ValueKind::None);
        let items = list.try_iter().ok().filter(|_| is_list);
        let items = items.ok_or_else(|| each.error(&format!("expected a list, found {}", list.kind())))?;
        // Every item's point, row or record repeats the topic, properties and key, so they count toward the output
        // limit.
        let repeated = record.topic.len()
            + record.message.properties().len()
            + mapped.key.iter().flatten().map(String::len).sum::<usize>();
        for (index, item) in items.enumerate() {
            if index == MAX_EACH_ITEMS {
                return Err(each.error(&format!("the list has more than {MAX_EACH_ITEMS} items")).into());
            }
            if !item.is_none() {
                scope.charge_output(each, repeated)?;
                scope.set_item(item.clone());
                self.add_reading(record, scope, Some((each, item)), &mut mapped)?;
            }
        }
        Ok(mapped)
    }

    fn add_reading(
        &self,
        record: &Record,
        scope: &mut EvaluationScope<'_>,
        item: Option<(&Expression, Value)>,
        mapped: &mut MappedOutput,
    ) -> Result<(), EncodeError> {
        let content = match &self.content_expression {
            Some(content) => Some((content, scope.evaluate(content)?)),
            None => item,
        };
        if content.as_ref().is_some_and(|(_, value)| value.is_none()) {
            return Ok(());
        }
        let time_ns = match &self.time_expression {
            Some(expression) => {
                time::to_unix_nanos(&scope.evaluate(expression)?).map_err(|why| expression.error(&why))?
            }
            None => record.time_ns,
        };
        let (body, content_type) = match content {
            _ if self.format == SinkFormat::Influx => match self.encode_point(record, scope, content, time_ns)? {
                line if line.is_empty() => return Ok(()),
                line => (Some(line.into_bytes()), None),
            },
            Some((expression, value)) => Some(encode_body(self.format, scope, expression, &value)?).unzip(),
            None => (None, None),
        };
        mapped.content_type = content_type;
        mapped.readings.push(Reading { time_ns, body });
        Ok(())
    }

    fn encode_point(
        &self,
        record: &Record,
        scope: &mut EvaluationScope<'_>,
        fields: Option<(&Expression, Value)>,
        time_ns: u64,
    ) -> Result<String, EncodeError> {
        let name = |expression| scope.evaluate(expression).and_then(|value| scope.convert_to_name(expression, &value));
        let measurement = self.measurement_expression.as_ref().map(name).transpose()?.filter(|name| !name.is_empty());
        let tags =
            self.tags_expression.as_ref().map_or(Ok(Vec::new()), |expression| evaluate_tags(scope, expression))?;
        let mut series = self.influx_series(record);
        series.measurement = measurement.as_deref().unwrap_or(series.measurement);
        series.tags.extend(tags.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        // InfluxDB line protocol does not allow empty tag values.
        series.tags.retain(|_, value| !value.is_empty());
        let Some((expression, fields)) = fields else {
            return Ok(influx::encode_line(&series, &influx::parse(record.message.payload())?, time_ns)?);
        };
        let line = influx::encode_line(&series, &scope.convert_to_fields(expression, &fields)?, time_ns)?;
        scope.charge_output(expression, line.len())?;
        // Devices differ in their fields, so single fields may be missing. If a message lacks all of them, the
        // expression probably has a typo.
        let is_missing = |key| fields.get_item(&key).is_ok_and(|value| value.is_undefined());
        if line.is_empty()
            && fields.kind() == ValueKind::Map
            && fields.is_true()
            && fields.try_iter().is_ok_and(|mut keys| keys.all(is_missing))
        {
            return Err(scope.missing_field_error(expression).into());
        }
        Ok(line)
    }
}

fn check_parsed_size(record: &Record, max_bytes: usize) -> Result<(), NotWritten> {
    let fits = payload::parsed_bytes(record.message.payload(), max_bytes) <= max_bytes;
    if fits { Ok(()) } else { Err(NotWritten::too_large(max_bytes)) }
}

/// Evaluates the `tags` expression. A missing tag is an error, because the points of different devices could otherwise
/// overwrite each other.
fn evaluate_tags(
    scope: &mut EvaluationScope<'_>,
    expression: &Expression,
) -> Result<Vec<(String, String)>, EvaluationError> {
    let tags = scope.evaluate(expression)?;
    let pairs = tags.as_object().filter(|_| tags.kind() == ValueKind::Map).and_then(|map| map.try_iter_pairs());
    let pairs = pairs.ok_or_else(|| expression.error("expected a map, such as {'room': payload.room}"))?;
    let tag = |(name, value): (Value, Value)| {
        let name = scope.convert_to_name(expression, &name)?;
        let value = if value.is_none() { String::new() } else { scope.convert_to_name(expression, &value)? };
        Ok((if influx::is_reserved_name(&name) { name + "_" } else { name }, value))
    };
    pairs.map(tag).collect()
}

/// Converts a result of `expression` to a body and its content type.
fn encode_body(
    format: SinkFormat,
    scope: &mut EvaluationScope<'_>,
    expression: &Expression,
    value: &Value,
) -> Result<(Vec<u8>, &'static str), EvaluationError> {
    let Some(bytes) = value.as_bytes().filter(|_| format == SinkFormat::Raw) else {
        let mut json = Vec::new();
        return scope.write_json(expression, value, &mut json).map(|()| (json, "application/json"));
    };
    scope.charge_output(expression, bytes.len())?;
    let is_text = value.kind() == ValueKind::String;
    Ok((bytes.to_vec(), if is_text { "text/plain; charset=utf-8" } else { "application/octet-stream" }))
}

/// A `body` expression outside a sink. Its results are encoded as with `format = "raw"`.
pub struct BodyExpression(Expression);

impl BodyExpression {
    /// Compiles the expression, if there is one.
    ///
    /// # Errors
    /// When the expression is invalid.
    pub fn compile(source: Option<&str>) -> Result<Option<Self>, String> {
        Ok(Expression::compile("body", source, false)
            .map_err(|(name, problem)| format!("{name}: {problem}"))?
            .map(Self))
    }

    /// The body and its content type, or `None` if the result is `none`.
    ///
    /// # Errors
    /// When the expression fails.
    pub fn evaluate(&self, input: Input<'_>) -> Result<Option<(Vec<u8>, &'static str)>, String> {
        let mut scope = EvaluationScope::new(input);
        let value = scope.evaluate(&self.0).map_err(|error| error.to_string())?;
        let body = (!value.is_none()).then(|| encode_body(SinkFormat::Raw, &mut scope, &self.0, &value));
        body.transpose().map_err(|error| error.to_string())
    }
}
