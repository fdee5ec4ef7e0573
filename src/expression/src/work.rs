//! Charges for the work that MiniJinja's fuel does not cover.
//!
//! MiniJinja charges for the top level of a list or map, although comparing or printing one visits all of its levels.
//! It also charges for most results only after it has allocated them.

use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{Error, State, Value};

/// The bytes that one step may create or examine.
pub(crate) const BYTES_PER_STEP: usize = 64;
/// The same for a text within a printed list or map, which escaping can make six times as large.
const PRINTED_BYTES_PER_STEP: usize = BYTES_PER_STEP / 6;
/// The same for the vectorized loops that count characters or fold their case.
const SCANNED_BYTES_PER_STEP: usize = 1_024;
const SKIPPED_ITEMS_PER_STEP: usize = 32;
/// What MiniJinja charges for each item of a list that it creates.
const BYTES_PER_ITEM: usize = 32;

/// The names under which the compiler applies the filters that need [`charge_filter`].
pub(crate) const CHARGED_FILTERS: [&str; 18] = [
    "?min",
    "?max",
    "?sort",
    "?unique",
    "?groupby",
    "?dictsort",
    "?join",
    "?split",
    "?lines",
    "?trim",
    "?format",
    "?escape",
    "?e",
    "?upper",
    "?title",
    "?pprint",
    "?safe",
    "?map",
];

fn byte_length(value: &Value) -> usize {
    value.as_bytes().map_or(0, <[u8]>::len)
}

fn charge(state: &State, steps: usize) -> Result<(), Error> {
    state.consume_fuel(steps as u64)
}

/// The size of the largest result that the remaining fuel pays for.
fn affordable_bytes(state: &State) -> usize {
    state.fuel_levels().map_or(0, |(_, remaining)| (remaining as usize + 1) * BYTES_PER_STEP)
}

/// Fails if a result is too large, before MiniJinja allocates it. `exact` is called only if `at_most` is too large.
fn check_result(state: &State, at_most: usize, exact: impl FnOnce() -> usize) -> Result<(), Error> {
    let affordable = affordable_bytes(state);
    if at_most > affordable && exact() > affordable { state.consume_fuel(u64::MAX) } else { Ok(()) }
}

fn charge_contents(state: &State, value: &Value, bytes_per_step: usize) -> Result<(), Error> {
    let Some(object) = value.as_object() else { return charge(state, byte_length(value) / bytes_per_step) };
    let visit = |item: &Value| charge_contents(state, item, bytes_per_step);
    if value.kind() == ValueKind::Map {
        let mut members = object.try_iter_pairs().into_iter().flatten();
        return members.try_for_each(|(key, member)| charge(state, 1).and(visit(&key)).and_then(|()| visit(&member)));
    }
    object.try_iter().into_iter().flatten().try_for_each(|item| charge(state, 1).and_then(|()| visit(&item)))
}

/// Charges for examining all levels of `value`.
pub(crate) fn charge_examining(state: &State, value: &Value) -> Result<(), Error> {
    charge_contents(state, value, BYTES_PER_STEP)
}

/// Charges for converting a list or map to text.
pub(crate) fn charge_printing(state: &State, value: &Value) -> Result<(), Error> {
    if value.as_object().is_some() { charge_contents(state, value, PRINTED_BYTES_PER_STEP) } else { Ok(()) }
}

/// Charges for finding a position in a text, which counts its characters.
pub(crate) fn charge_indexing(state: &State, value: &Value) -> Result<(), Error> {
    if value.kind() == ValueKind::String { charge(state, byte_length(value) / SCANNED_BYTES_PER_STEP) } else { Ok(()) }
}

/// Charges for a slice, which skips the items before its start one by one. Returns the operands in the order in which
/// `UnpackList` restores them to the stack.
pub(crate) fn charge_slicing(
    state: &State,
    value: &Value,
    start: &Value,
    stop: &Value,
    step: &Value,
) -> Result<Value, Error> {
    charge_indexing(state, value)?;
    if let Some((length, start)) = value.as_object().and_then(|_| value.len()).zip(start.as_i64()) {
        let distance = usize::try_from(start.unsigned_abs()).unwrap_or(usize::MAX).min(length);
        charge(state, if start < 0 { length - distance } else { distance } / SKIPPED_ITEMS_PER_STEP)?;
    }
    Ok(Vec::from([step, stop, start, value].map(Value::clone)).into())
}

/// Charges for the filter `name`, and applies it.
pub(crate) fn apply_charged(state: &mut State, name: &str, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    if let [input, arguments @ ..] = &arguments[..] {
        charge_filter(state, name, input, arguments)?;
    }
    state.apply_filter(name, &arguments)
}

/// The items of a list, which may be lazy and huge. The filter itself pays for them, and cannot get further.
fn affordable_items(state: &State, list: &Value) -> impl Iterator<Item = Value> {
    let items = list.as_object().and_then(|list| list.try_iter());
    items.into_iter().flatten().take(affordable_bytes(state) / BYTES_PER_ITEM)
}

/// The member that a filter's argument `attribute` selects, or `item` itself.
fn member_at(item: Value, path: Option<&str>) -> Value {
    path.into_iter().flat_map(|path| path.split('.')).fold(item, |parent, key| {
        key.parse().map_or_else(|_| parent.get_attr(key), |index| parent.get_item_by_index(index)).unwrap_or_default()
    })
}

fn charge_filter(state: &State, name: &str, input: &Value, arguments: &[Value]) -> Result<(), Error> {
    let named = |name| arguments.last().filter(|last| last.is_kwargs())?.get_attr(name).ok();
    let attribute = |position: Option<usize>| {
        let positional = position.and_then(|position| arguments.get(position)?.as_str().map(str::to_owned));
        positional.or_else(|| named("attribute")?.as_str().map(str::to_owned))
    };
    let (length, text) = (byte_length(input), || input.as_str().unwrap_or_default());
    let first_text = arguments.first().and_then(Value::as_str);
    match name {
        "min" | "max" | "sort" | "unique" | "groupby" => {
            let paths = attribute((name == "groupby").then_some(0));
            let paths: Vec<_> = paths.as_ref().map_or(vec![None], |all| all.split(',').map(Some).collect());
            let keys = |item: Value| paths.iter().map(move |path| member_at(item.clone(), path.map(str::trim)));
            charge_ordering(state, affordable_items(state, input).flat_map(keys))
        }
        "dictsort" => {
            let is_by_value = named("by").is_some_and(|by| by.as_str() == Some("value"));
            let sorted = |key: Value| if is_by_value { input.get_item(&key).unwrap_or_default() } else { key };
            charge_ordering(state, affordable_items(state, input).map(sorted))
        }
        "join" => {
            let (path, mut bytes) = (attribute(Some(1)), 0_usize);
            for item in affordable_items(state, input).map(|item| member_at(item, path.as_deref())) {
                charge_printing(state, &item)?;
                bytes = bytes.saturating_add(byte_length(&item));
            }
            check_result(state, bytes, || bytes)
        }
        "map" => {
            let (Some(name), [_, arguments @ ..]) = (first_text, arguments) else { return Ok(()) };
            affordable_items(state, input).try_for_each(|item| charge_filter(state, name, &item, arguments))
        }
        "split" | "lines" => check_result(state, length.saturating_mul(BYTES_PER_ITEM), || {
            let parts = match first_text {
                _ if name == "lines" => text().lines().count(),
                Some(separator) => text().split(separator).count(),
                None => text().split_whitespace().count(),
            };
            let max_splits = arguments.get(1).and_then(Value::as_usize).unwrap_or(usize::MAX);
            parts.min(max_splits).saturating_mul(BYTES_PER_ITEM)
        }),
        "format" => {
            // Each `%(name)s` can repeat the largest member of a map.
            let members = arguments.iter().filter_map(Value::as_object).filter_map(|map| map.try_iter_pairs());
            let largest = members.flatten().map(|(_, member)| byte_length(&member)).max().unwrap_or(0);
            let repeated = if largest == 0 { 0 } else { largest.saturating_mul(text().matches("%(").count()) };
            let bytes = arguments.iter().map(byte_length).fold(repeated, usize::saturating_add);
            check_result(state, bytes, || bytes)
        }
        "trim" => charge(state, length.saturating_mul(first_text.map_or(0, str::len)) / SCANNED_BYTES_PER_STEP),
        "escape" | "e" => check_result(state, length.saturating_mul(6), || {
            length + 4 * text().matches(['<', '>', '&', '"', '\'', '/']).count()
        }),
        "upper" | "title" => check_result(state, length.saturating_mul(3), || {
            text().chars().flat_map(char::to_uppercase).map(char::len_utf8).sum()
        }),
        "pprint" => charge_contents(state, input, PRINTED_BYTES_PER_STEP),
        "safe" => charge_printing(state, input),
        _ => Ok(()),
    }
}

/// Charges for ordering `keys`. MiniJinja copies both texts in each comparison, and may compare the longest one with
/// all others.
fn charge_ordering(state: &State, keys: impl Iterator<Item = Value>) -> Result<(), Error> {
    let (mut count, mut longest) = (0_usize, 0);
    for key in keys {
        charge_examining(state, &key)?;
        (count, longest) = (count + 1, longest.max(byte_length(&key)));
    }
    charge(state, count.saturating_mul(longest) / SCANNED_BYTES_PER_STEP)
}
