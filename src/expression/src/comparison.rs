//! Compares values. MiniJinja orders values of different types by their type, so `'unavailable' > 80` would be true,
//! and `1 == '1'` false.

use super::environment::invalid_operation;
use super::work::{BYTES_PER_STEP, charge_examining, charge_printing};
use minijinja::value::ValueKind;
use minijinja::{Error, State, Value};
use std::cmp::Ordering;

/// The number in a text such as `'21.5'`.
fn number_in_text(value: &Value) -> Option<Value> {
    let text = value.as_str().filter(|_| value.kind() == ValueKind::String)?.trim();
    let fraction = || text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Value::from);
    text.parse::<i128>().ok().map(Value::from).or_else(fraction)
}

/// Charges for examining `value`, as MiniJinja's own comparisons do.
fn charge(state: &State, value: &Value) -> Result<(), Error> {
    let steps = value.as_bytes().map_or_else(|| value.len().unwrap_or(0), |bytes| bytes.len() / BYTES_PER_STEP);
    state.consume_fuel(steps as u64)
}

/// Devices and users write numbers and flags both with and without quotes, so text equals the value that it spells.
pub(crate) fn is_equal(state: &State, a: &Value, b: &Value) -> Result<bool, Error> {
    Ok(match (a.kind(), b.kind()) {
        (ValueKind::Number | ValueKind::Bool, ValueKind::String) => return is_equal(state, b, a),
        (ValueKind::String, ValueKind::Number) => {
            charge(state, a)?;
            number_in_text(a).is_some_and(|number| number == *b)
        }
        (ValueKind::String, ValueKind::Bool) => {
            a.as_str().is_some_and(|text| text.eq_ignore_ascii_case(if b.is_true() { "true" } else { "false" }))
        }
        (ValueKind::String | ValueKind::Bytes, ValueKind::String | ValueKind::Bytes) => {
            let have_same_length = a.as_bytes().map(<[u8]>::len) == b.as_bytes().map(<[u8]>::len);
            have_same_length && charge(state, a).map(|()| a.as_bytes() == b.as_bytes())?
        }
        _ if a.as_object().is_some() => is_identical(state, a, b)?,
        _ => a == b,
    })
}

/// Like `a == b`, but charges for each value that it visits, at any depth.
fn is_identical(state: &State, a: &Value, b: &Value) -> Result<bool, Error> {
    let (Some(left), Some(right)) = (a.as_object(), b.as_object()) else {
        let shorter = a.as_bytes().zip(b.as_bytes()).map_or(0, |(a, b)| a.len().min(b.len()));
        return state.consume_fuel((shorter / BYTES_PER_STEP) as u64).map(|()| a == b);
    };
    let is_map = a.kind() == ValueKind::Map;
    if is_map != (b.kind() == ValueKind::Map) || a.is_tuple() != b.is_tuple() || (is_map && a.len() != b.len()) {
        return Ok(false);
    }
    let matches = |one: &Value, other: Option<Value>| {
        state.consume_fuel(1).and_then(|()| other.map_or(Ok(false), |other| is_identical(state, one, &other)))
    };
    if is_map {
        for (key, member) in left.try_iter_pairs().into_iter().flatten() {
            charge_examining(state, &key)?;
            if !matches(&member, right.get_value(&key))? {
                return Ok(false);
            }
        }
        return Ok(true);
    }
    let mut others = b.try_iter()?;
    for item in a.try_iter()? {
        if !matches(&item, others.next())? {
            return Ok(false);
        }
    }
    Ok(others.next().is_none())
}

/// The order of two numbers or two texts, or `None` if a value is missing or null.
pub(crate) fn order(state: &State, a: &Value, b: &Value) -> Result<Option<Ordering>, Error> {
    charge(state, a).and_then(|()| charge(state, b))?;
    let ordering = match (a.kind(), b.kind()) {
        (ValueKind::Undefined | ValueKind::None, _) | (_, ValueKind::Undefined | ValueKind::None) => return Ok(None),
        (ValueKind::Number, ValueKind::Number) => Some(a.cmp(b)),
        (ValueKind::String, ValueKind::String) => {
            Some(number_in_text(a).zip(number_in_text(b)).map_or_else(|| a.cmp(b), |(a, b)| a.cmp(&b)))
        }
        (ValueKind::String, ValueKind::Number) => number_in_text(a).map(|a| a.cmp(b)),
        (ValueKind::Number, ValueKind::String) => number_in_text(b).map(|b| a.cmp(&b)),
        _ => None,
    };
    let error = || format!("cannot compare {} with {}: test `is number` first", a.kind(), b.kind());
    ordering.map(Some).ok_or_else(|| invalid_operation(error()))
}

/// Whether `value` is an item of a list, a key of a map or a part of a text.
pub(crate) fn is_in(state: &State, value: &Value, container: &Value) -> Result<bool, Error> {
    if let Some(text) = container.as_str() {
        charge(state, container).and(charge(state, value)).and(charge_printing(state, value))?;
        return Ok(value.as_str().map_or_else(|| text.contains(&value.to_string()), |part| text.contains(part)));
    }
    if container.as_object().is_none() {
        return Err(invalid_operation(format!("`in` needs text, a list or a map, found {}", container.kind())));
    }
    if container.kind() == ValueKind::Map {
        charge_examining(state, value)?;
        let has_key = |key: &Value| container.get_item(key).is_ok_and(|member| !member.is_undefined());
        let other_spelling = if value.is_number() { Some(value.to_string().into()) } else { number_in_text(value) };
        return Ok(has_key(value) || other_spelling.as_ref().is_some_and(has_key));
    }
    for item in container.try_iter()? {
        state.consume_fuel(1)?;
        if is_equal(state, value, &item)? {
            return Ok(true);
        }
    }
    Ok(false)
}
