//! The filters and operators that expressions can use.

use super::time;
use minijinja::machinery::Instruction;
use minijinja::value::{Kwargs, Rest, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, UndefinedBehavior, Value, filters, tests};
use nightjar_base::Wall;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The limit on the work of expressions for one message. MiniJinja charges one unit for an instruction, or for 64 bytes
/// that it creates or examines.
pub(super) const MAX_FUEL_PER_MESSAGE: u64 = 500_000;
/// Tells MiniJinja not to cache the lookup of a test or filter.
const UNCACHED_LOOKUP_ID: u8 = u8::MAX;

pub(super) static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_fuel(Some(MAX_FUEL_PER_MESSAGE));
    let mut add_comparison = |names: &[&'static str], holds: fn(Ordering) -> bool| {
        for name in names {
            environment.add_test(*name, move |a: &Value, b: &Value| compare(a, b).map(holds));
        }
    };
    add_comparison(&["<", "lt", "lessthan"], Ordering::is_lt);
    add_comparison(&["<=", "le"], Ordering::is_le);
    add_comparison(&[">", "gt", "greaterthan"], Ordering::is_gt);
    add_comparison(&[">=", "ge"], Ordering::is_ge);
    environment.add_filter("-", negate);
    // These filters are wrapped, because MiniJinja's own versions do not report a missing value as undefined.
    environment.add_filter("length", |value: &Value| filters::length(require_value(value)?));
    environment.add_filter("count", |value: &Value| filters::length(require_value(value)?));
    environment.add_filter("round", |value: &Value, digits: Option<i32>, method: Option<&str>, named: Kwargs| {
        filters::round(require_value(value)?.clone(), digits, method, named)
    });
    environment.add_filter("min", |state: &State, value: &Value, named: Kwargs| {
        filters::min(state, require_value(value)?.clone(), named)
    });
    environment.add_filter("max", |state: &State, value: &Value, named: Kwargs| {
        filters::max(state, require_value(value)?.clone(), named)
    });
    environment.add_filter("abs", |value: &Value| filters::abs(require_value(value)?.clone()));
    environment.add_filter("as_timestamp", |value: &Value| to_unix_nanos(value).map(time::nanos_to_seconds));
    environment.add_filter("timestamp_utc", |value: &Value| {
        to_unix_nanos(value).map(|at| Wall(at / 1_000_000).to_date_time())
    });
    environment
        .add_filter("pick", |state: &State, map: &Value, keys: Rest<Value>| select_keys(state, map, &keys, true));
    environment
        .add_filter("omit", |state: &State, map: &Value, keys: Rest<Value>| select_keys(state, map, &keys, false));
    environment
});

pub(super) fn is_known_filter(name: &str) -> bool {
    tests::is_filter(&ENVIRONMENT.empty_state(), name)
}

pub(super) fn is_known_test(name: &str) -> bool {
    tests::is_test(&ENVIRONMENT.empty_state(), name)
}

/// Replaces comparisons and negation with stricter versions. MiniJinja orders values of different types by their type,
/// so `"unavailable" > 80` and `none < 10` would be true. Its negation does not report a missing value as such.
pub(super) fn replace_operator(instruction: &mut Instruction<'_>) {
    let test = |name| Instruction::PerformTest(name, Some(2), UNCACHED_LOOKUP_ID);
    *instruction = match instruction {
        Instruction::Lt => test("<"),
        Instruction::Lte => test("<="),
        Instruction::Gt => test(">"),
        Instruction::Gte => test(">="),
        Instruction::Neg => Instruction::ApplyFilter("-", Some(1), UNCACHED_LOOKUP_ID),
        _ => return,
    };
}

fn negate(value: &Value) -> Result<Value, Error> {
    match require_value(value)?.as_i64().filter(|_| value.is_integer()).and_then(i64::checked_neg) {
        Some(integer) => Ok(integer.into()),
        None => Ok((-f64::try_from(value.clone())?).into()),
    }
}

fn compare(a: &Value, b: &Value) -> Result<Ordering, Error> {
    match (require_value(a)?.kind(), require_value(b)?.kind()) {
        (ValueKind::Number, ValueKind::Number) | (ValueKind::String, ValueKind::String) => Ok(a.cmp(b)),
        (a, b) => {
            Err(invalid_operation(format!("cannot compare {a} with {b}: add `| float`, or test `is number` first")))
        }
    }
}

fn to_unix_nanos(value: &Value) -> Result<u64, Error> {
    time::to_unix_nanos(require_value(value)?).map_err(invalid_operation)
}

fn select_keys(state: &State, map: &Value, keys: &[Value], keeps_listed: bool) -> Result<Value, Error> {
    let pairs = map.as_object().filter(|_| map.kind() == ValueKind::Map).and_then(|map| map.try_iter_pairs());
    let pairs = pairs.ok_or(ErrorKind::UndefinedError)?;
    let keys: BTreeSet<Value> = match keys {
        [list] if list.kind() == ValueKind::Seq => {
            list.try_iter()?.map(|key| state.consume_fuel(1).map(|()| key)).collect::<Result<_, _>>()?
        }
        keys => keys.iter().cloned().collect(),
    };
    if keeps_listed {
        // A missing key stays in the result as undefined, so that a typo is noticed.
        return Ok(Value::from_pairs(keys.iter().map(|key| (key.clone(), map.get_item(key).unwrap_or_default()))));
    }
    Ok(Value::from_pairs(pairs.filter(|(key, _)| !keys.contains(key))))
}

fn require_value(value: &Value) -> Result<&Value, Error> {
    if value.is_undefined() || value.is_none() { Err(ErrorKind::UndefinedError.into()) } else { Ok(value) }
}

fn invalid_operation(why: String) -> Error {
    Error::new(ErrorKind::InvalidOperation, why)
}

/// Whether a missing field or a null has caused the error. Arithmetic and some filters report only the operand's type.
pub(super) fn is_missing_value_error(error: &Error) -> bool {
    let names_type = |detail: &str| {
        detail
            .split_once(" type")
            .is_some_and(|(_, types)| types.split(' ').any(|word| matches!(word, "undefined" | "none")))
    };
    error.kind() == ErrorKind::UndefinedError || error.detail().is_some_and(names_type)
}
