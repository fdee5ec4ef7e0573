//! The filters that convert between types. Their names and arguments are those of Home Assistant's templates.
//!
//! A conversion never invents a value. Without a default, a null becomes unknown, and unsuitable input is an error.

use super::environment::invalid_operation;
use crate::{payload, work};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use minijinja::value::{Kwargs, Rest, ValueKind, ValueOrKwargs, from_args};
use minijinja::{Error, State, Value, filters};

const TRUE_WORDS: [&str; 5] = ["true", "on", "yes", "enable", "1"];
const FALSE_WORDS: [&str; 6] = ["false", "off", "no", "disable", "0", ""];

/// Applies `convert`, which returns `None` for unsuitable input. `expected` describes suitable input. The default is the
/// first argument. It is read here because an `Option` parameter cannot tell `none` from no argument.
fn convert_or_default(
    value: &Value,
    arguments: &[Value],
    named: &Kwargs,
    expected: &str,
    convert: impl FnOnce() -> Option<Value>,
) -> Result<Value, Error> {
    let default = if named.has("default") { Some(named.get::<Value>("default")?) } else { arguments.first().cloned() };
    let converted = convert();
    named.assert_all_used()?;
    if value.is_none() || value.is_undefined() {
        return Ok(default.unwrap_or_default());
    }
    // The message omits the value, because a bridge's status shows it to accounts that may not see payloads.
    let error = || format!("cannot convert this {} to {expected}: give the filter a default", value.kind());
    converted.or(default).ok_or_else(|| invalid_operation(error()))
}

fn finite_number(value: &Value) -> Option<f64> {
    let number = match value.kind() {
        ValueKind::String => value.as_str()?.trim().parse().ok(),
        ValueKind::Bool => Some(f64::from(value.is_true())),
        ValueKind::Number => f64::try_from(value.clone()).ok(),
        _ => None,
    };
    number.filter(|number| number.is_finite())
}

pub(crate) fn to_float(value: &Value, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    let (arguments, named): (&[Value], Kwargs) = from_args(&arguments)?;
    convert_or_default(value, arguments, &named, "a number", || finite_number(value).map(Value::from))
}

pub(crate) fn to_integer(state: &State, value: &Value, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    let (arguments, named): (&[Value], Kwargs) = from_args(&arguments)?;
    let base = arguments.get(1).cloned().map(u32::try_from).transpose()?.or(named.get("base")?);
    convert_or_default(value, arguments, &named, "an integer", || {
        let integer = filters::int(state, value, None, base, Kwargs::from_iter([] as [(&str, Value); 0])).ok()?;
        // MiniJinja turns NaN into 0, and larger numbers than it can hold into the extremes.
        let is_nan = value.as_str().is_some_and(|text| text.parse().is_ok_and(f64::is_nan));
        let is_extreme = matches!(i128::try_from(integer.clone()), Ok(i128::MIN | i128::MAX));
        (!is_nan && !is_extreme).then_some(integer)
    })
}

pub(crate) fn to_boolean(value: &Value, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    let (arguments, named): (&[Value], Kwargs) = from_args(&arguments)?;
    convert_or_default(value, arguments, &named, "true or false", || {
        let Some(text) = value.as_str() else { return Some(value.is_true().into()) };
        let is_one_of = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text.trim()));
        (is_one_of(&TRUE_WORDS) || is_one_of(&FALSE_WORDS)).then(|| is_one_of(&TRUE_WORDS).into())
    })
}

pub(crate) fn to_text(state: &State, value: &Value) -> Result<Value, Error> {
    match value.kind() {
        ValueKind::None => Ok(Value::UNDEFINED),
        ValueKind::Bytes => require_text(value).map(Value::from),
        _ => work::charge_printing(state, value).and_then(|()| filters::string(state, value)),
    }
}

/// The content of text, or of bytes in UTF-8.
pub(crate) fn require_text(value: &Value) -> Result<&str, Error> {
    value.as_str().ok_or_else(|| {
        invalid_operation(match value.kind() {
            ValueKind::Bytes => "the bytes are not text in UTF-8: add `| base64_encode`".to_owned(),
            kind => format!("expected text, found {kind}"),
        })
    })
}

pub(crate) fn encode_base64(value: &Value) -> Result<String, Error> {
    let error = || format!("expected text or bytes, found {}: use `bytes` for the whole payload", value.kind());
    Ok(STANDARD.encode(value.as_bytes().ok_or_else(|| invalid_operation(error()))?))
}

/// Decodes to text, or to bytes if the encoding is `none`. Padding is optional, and the URL-safe alphabet is accepted.
pub(crate) fn decode_base64(value: &Value, encoding: Rest<Value>) -> Result<Value, Error> {
    let text = require_text(value)?.trim_end_matches(['=', '\r', '\n']).replace(['\r', '\n'], "");
    let bytes = STANDARD_NO_PAD.decode(text.replace('-', "+").replace('_', "/"));
    let bytes = bytes.map_err(|_| invalid_operation("the text is not base64".to_owned()))?;
    match &encoding[..] {
        [encoding] if encoding.is_none() => Ok(Value::from_bytes(bytes)),
        [] => String::from_utf8(bytes).map(Value::from).map_err(|_| {
            invalid_operation("the result is not text in UTF-8: write `base64_decode(none)` for bytes".to_owned())
        }),
        _ => Err(invalid_operation("the only argument of base64_decode is `none`, for bytes".to_owned())),
    }
}

pub(crate) fn parse_json(state: &State, value: &Value) -> Result<Value, Error> {
    // `payload | from_json` is the usual way to read JSON in Home Assistant, but `payload` is already parsed.
    if value.as_bytes().is_none() {
        return Ok(value.clone());
    }
    let text = require_text(value)?;
    // A parsed value needs much more memory than its text.
    state.consume_fuel(nightjar_base::JsonSize::of(text.as_bytes()).memory() / 64)?;
    let long_numbers = state.lookup(super::scope::LONG_NUMBERS_NAME);
    let long_numbers = long_numbers.as_ref().and_then(Value::downcast_object_ref);
    let parsed = payload::parse_json(text, long_numbers.unwrap_or(&payload::LongNumbers::default()));
    parsed.map_err(|error| invalid_operation(payload::describe_json_error(error).to_owned()))
}
