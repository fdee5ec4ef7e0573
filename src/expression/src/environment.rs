//! The filters and tests that expressions can use, and those that the compiler inserts.

use super::{comparison, conversion, time, work};
use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, UndefinedBehavior, Value, tests};
use nightjar_base::Wall;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The limit on the work of one evaluation. MiniJinja charges one unit for an instruction, or for 64 bytes that it
/// creates or examines.
const MAX_FUEL_PER_EVALUATION: u64 = 500_000;

// Expressions cannot call the following names, because they are not identifiers.
pub(crate) const AND_FILTER: &str = "?and";
pub(crate) const OR_FILTER: &str = "?or";
pub(crate) const SLICE_FILTER: &str = "?slice";
pub(crate) const IN_TEST: &str = "?in";
pub(crate) const NOT_IN_TEST: &str = "?not-in";

/// The names of the tests that compare by order, and the orderings for which they hold.
type OrderTest = (&'static [&'static str], fn(Ordering) -> bool);
const ORDER_TESTS: [OrderTest; 4] = [
    (&["<", "lt", "lessthan"], Ordering::is_lt),
    (&["<=", "le"], Ordering::is_le),
    (&[">", "gt", "greaterthan"], Ordering::is_gt),
    (&[">=", "ge"], Ordering::is_ge),
];

/// A test that the compiler applies to an operand.
#[derive(Clone, Copy)]
pub(crate) enum Guard {
    Known,
    /// Like `Known`, for a value whose item is read.
    Indexed,
    /// Accepts every key of an item, and charges for looking it up.
    Key,
    /// Known and not null.
    NotNull,
    /// Like `NotNull`. Text and lists are errors, because MiniJinja would repeat them.
    Factor,
    /// Not unknown and not null, which MiniJinja would print as `None`. Bytes that are not text are errors, because
    /// MiniJinja would replace them.
    Printable,
    /// A list that is not only made of unknown items. Single gaps are skipped, as in SQL's aggregates.
    AnyKnown,
    /// Like `AnyKnown`, for a list without nulls.
    Joinable,
    /// Like `NotNull`. A list of both text and numbers is an error, because MiniJinja would order it by type.
    Sortable,
    True,
    NotTrue,
    NotFalse,
}

impl Guard {
    const ALL: [Self; 12] = [
        Self::Known,
        Self::Indexed,
        Self::Key,
        Self::NotNull,
        Self::Factor,
        Self::Printable,
        Self::AnyKnown,
        Self::Joinable,
        Self::Sortable,
        Self::True,
        Self::NotTrue,
        Self::NotFalse,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Known => "?known",
            Self::Indexed => "?indexed",
            Self::Key => "?key",
            Self::NotNull => "?not-null",
            Self::Factor => "?factor",
            Self::Printable => "?printable",
            Self::AnyKnown => "?any-known",
            Self::Joinable => "?joinable",
            Self::Sortable => "?sortable",
            Self::True => "?true",
            Self::NotTrue => "?not-true",
            Self::NotFalse => "?not-false",
        }
    }

    fn passes(self, state: &State, value: &Value) -> Result<bool, Error> {
        Ok(match (self, value.kind()) {
            (Self::True, _) => value.is_true(),
            (Self::Key, _) => work::charge_examining(state, value).map(|()| true)?,
            (Self::Indexed, ValueKind::String) => work::charge_indexing(state, value).map(|()| true)?,
            (Self::NotTrue, _) => !value.is_true(),
            (Self::NotFalse, _) => value.is_true() || is_unknown(state, value),
            (Self::NotNull | Self::Factor | Self::Sortable, ValueKind::Undefined) => false,
            (_, ValueKind::Undefined) => !is_unknown(state, value),
            (_, ValueKind::None) => matches!(self, Self::Known | Self::Indexed),
            (Self::Factor, kind) if !matches!(kind, ValueKind::Number | ValueKind::Bool) => {
                let advice = "add `| float` for a number in quotes, or pad it with `'%06d' | format(…)`";
                return Err(invalid_operation(format!("cannot multiply {kind}: {advice}")));
            }
            (Self::Printable, ValueKind::Bytes) => conversion::require_text(value).map(|_| true)?,
            (Self::Printable, _) => work::charge_printing(state, value).map(|()| true)?,
            (Self::AnyKnown | Self::Joinable | Self::Sortable, ValueKind::Seq) => self.passes_list(state, value)?,
            _ => true,
        })
    }

    fn passes_list(self, state: &State, list: &Value) -> Result<bool, Error> {
        state.consume_fuel(list.len().unwrap_or(0) as u64 / 2)?;
        let has = |kind| list.try_iter().is_ok_and(|mut items| items.any(|item| item.kind() == kind));
        if matches!(self, Self::Sortable) && has(ValueKind::String) && has(ValueKind::Number) {
            return Err(invalid_operation("cannot order text among numbers: add `| map('float')`".to_owned()));
        }
        let is_all_unknown = list.is_true() && list.try_iter()?.all(|item| is_unknown(state, &item));
        Ok(!(is_all_unknown || matches!(self, Self::Joinable) && has(ValueKind::None)))
    }
}

/// The value of `a if condition` without `else`, for a false condition. It is undefined, but MiniJinja accepts it as
/// empty text, as in `topic ~ (' hot' if payload.t > 80)`. Only MiniJinja's own compiler can create it.
pub(crate) static OMITTED_BRANCH: LazyLock<Value> = LazyLock::new(|| {
    let environment = Environment::empty();
    environment.compile_expression("0 if false").and_then(|branch| branch.eval(())).expect("the expression is valid")
});

/// Whether `value` is undefined, and not the [`OMITTED_BRANCH`]. MiniJinja's strict mode rejects only such values.
fn is_unknown(state: &State, value: &Value) -> bool {
    value.is_undefined() && minijinja::filters::bool(state, value).is_err()
}

/// The guard for the input of a filter. `None` if the filter handles unknown values itself.
pub(crate) fn guard_of_filter(name: &str) -> Option<Guard> {
    match name {
        "default" | "d" => None,
        "sum" => Some(Guard::AnyKnown),
        "join" => Some(Guard::Joinable),
        "min" | "max" | "sort" => Some(Guard::Sortable),
        "upper" | "lower" | "title" | "capitalize" | "trim" | "replace" | "split" | "lines" | "indent" | "escape"
        | "e" | "format" => Some(Guard::Printable),
        "length" | "count" | "round" | "abs" | "first" | "last" | "as_timestamp" | "timestamp_utc" | "from_json"
        | "base64_encode" | "base64_decode" => Some(Guard::NotNull),
        _ => Some(Guard::Known),
    }
}

/// The guard for the input of a test. The other tests, such as `is number`, are false for an unknown value.
pub(crate) fn guard_of_test(name: &str) -> Option<Guard> {
    let compares = ORDER_TESTS.iter().any(|(names, _)| names.contains(&name));
    (compares || matches!(name, "startingwith" | "endingwith" | "lower" | "upper")).then_some(Guard::NotNull)
}

pub(crate) static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_fuel(Some(MAX_FUEL_PER_EVALUATION));
    for guard in Guard::ALL {
        environment.add_test(guard.name(), move |state: &State, value: &Value| guard.passes(state, value));
    }
    // These filters run only if the left operand has not decided the result.
    environment.add_filter(AND_FILTER, |state: &State, left: &Value, right: &Value| {
        if is_unknown(state, left) && right.is_true() { left.clone() } else { right.clone() }
    });
    environment.add_filter(OR_FILTER, |state: &State, left: &Value, right: &Value| {
        if is_unknown(state, left) && !right.is_true() { left.clone() } else { right.clone() }
    });
    add_comparisons(&mut environment);
    add_charges(&mut environment);
    environment.add_filter("float", conversion::to_float);
    environment.add_filter("int", conversion::to_integer);
    environment.add_filter("bool", conversion::to_boolean);
    environment.add_filter("string", conversion::to_text);
    environment.add_filter("base64_encode", conversion::encode_base64);
    environment.add_filter("base64_decode", conversion::decode_base64);
    environment.add_filter("from_json", conversion::parse_json);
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

/// Adds the filters and tests that charge for their work before they call MiniJinja's own.
fn add_charges(environment: &mut Environment<'static>) {
    environment.add_filter(SLICE_FILTER, work::charge_slicing);
    for name in work::CHARGED_FILTERS {
        environment.add_filter(name, move |state: &mut State, arguments: Rest<ValueOrKwargs>| {
            work::apply_charged(state, &name[1..], arguments)
        });
    }
    let (starts, ends) = (Value::from_function(tests::is_startingwith), Value::from_function(tests::is_endingwith));
    for (name, test) in [("startingwith", starts), ("endingwith", ends)] {
        environment.add_test(name, move |state: &mut State, text: &Value, part: &Value| {
            // Only one end of a text is examined, but any other value is converted to text first.
            if text.kind() != ValueKind::String {
                work::charge_printing(state, text).and(work::charge_examining(state, text))?;
            }
            work::charge_printing(state, part).and(work::charge_examining(state, part))?;
            test.call(state, &[text.clone(), part.clone()]).map(|result| result.is_true())
        });
    }
    for (name, test) in [("lower", tests::is_lower as fn(&Value) -> bool), ("upper", tests::is_upper)] {
        environment.add_test(name, move |state: &State, text: &Value| {
            work::charge_examining(state, text).map(|()| test(text))
        });
    }
    environment.add_test("sameas", |state: &State, a: &Value, b: &Value| {
        work::charge_indexing(state, a).map(|()| tests::is_sameas(a, b))
    });
}

/// Replaces MiniJinja's tests, so that `selectattr` compares like the operators.
fn add_comparisons(environment: &mut Environment<'static>) {
    for (names, holds) in ORDER_TESTS {
        for name in names {
            environment.add_test(*name, move |state: &State, a: &Value, b: &Value| {
                comparison::order(state, a, b).map(|ordering| ordering.is_some_and(holds))
            });
        }
    }
    for name in ["==", "eq", "equalto"] {
        environment.add_test(name, comparison::is_equal);
    }
    for name in ["!=", "ne"] {
        environment
            .add_test(name, |state: &State, a: &Value, b: &Value| comparison::is_equal(state, a, b).map(|same| !same));
    }
    environment.add_test("in", |state: &State, a: &Value, b: &Value| comparison::is_in(state, a, b).unwrap_or(false));
    environment.add_test(IN_TEST, comparison::is_in);
    environment
        .add_test(NOT_IN_TEST, |state: &State, a: &Value, b: &Value| comparison::is_in(state, a, b).map(|is| !is));
}

pub(crate) fn is_known_filter(name: &str) -> bool {
    tests::is_filter(&ENVIRONMENT.empty_state(), name)
}

pub(crate) fn is_known_test(name: &str) -> bool {
    tests::is_test(&ENVIRONMENT.empty_state(), name)
}

fn to_unix_nanos(value: &Value) -> Result<u64, Error> {
    time::to_unix_nanos(value).map_err(invalid_operation)
}

fn select_keys(state: &State, map: &Value, keys: &[Value], keeps_listed: bool) -> Result<Value, Error> {
    let pairs = map.as_object().filter(|_| map.kind() == ValueKind::Map).and_then(|map| map.try_iter_pairs());
    let Some(pairs) = pairs else { return Ok(Value::UNDEFINED) };
    let keys: BTreeSet<Value> = match keys {
        [list] if list.kind() == ValueKind::Seq => {
            work::charge_examining(state, list)?;
            list.try_iter()?.collect()
        }
        keys => {
            keys.iter().map(|key| work::charge_examining(state, key).map(|()| key.clone())).collect::<Result<_, _>>()?
        }
    };
    if keeps_listed {
        // A missing key stays in the result as undefined, so that a typo is noticed.
        return Ok(Value::from_pairs(keys.iter().map(|key| (key.clone(), map.get_item(key).unwrap_or_default()))));
    }
    Ok(Value::from_pairs(pairs.filter(|(key, _)| !keys.contains(key))))
}

pub(crate) fn invalid_operation(why: String) -> Error {
    Error::new(ErrorKind::InvalidOperation, why)
}

/// Whether a missing field or a null has caused the error. The guards leave such errors only inside filters, such as
/// `map`, and some of those report only the operand's type.
pub(crate) fn is_missing_value_error(error: &Error) -> bool {
    let names_type = |detail: &str| {
        detail
            .split_once(" type")
            .is_some_and(|(_, types)| types.split(' ').any(|word| matches!(word, "undefined" | "none")))
    };
    error.kind() == ErrorKind::UndefinedError || error.detail().is_some_and(names_type)
}
