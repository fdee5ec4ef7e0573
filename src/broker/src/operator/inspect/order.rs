//! Sorts and paginates lists by any column.

use super::Page;
use nightjar_base::Wall;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

/// Separates the parts of a cursor. No MQTT string contains it [MQTT-1.5.4-2].
const CURSOR_SEPARATOR: char = '\0';

/// The order of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The column to sort by.
    pub column: String,
    /// Whether the largest values come first.
    pub descending: bool,
}

/// Defines the enum of a list's columns. An exhaustive `match` then ensures that every column has a sort value.
macro_rules! columns {
    ($($variant:ident = $name:literal,)+) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum Column { $($variant,)+ }

        impl Column {
            const NAMES: &[&str] = &[$($name,)+];

            /// The column that `order` names, or the first column if it names none.
            fn for_order(order: &Order) -> Self {
                [$(Self::$variant,)+][Self::NAMES.iter().position(|name| *name == order.column).unwrap_or(0)]
            }
        }
    };
}
pub(super) use columns;

/// An item's value in the sorted column.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SortValue {
    /// A number or a time.
    Number(u64),
    /// A text. A missing value is empty.
    Text(String),
}

impl SortValue {
    /// Converts a time to a sort value. A missing time gets the largest value.
    #[must_use]
    pub fn of_time(time: Option<Wall>) -> Self {
        Self::Number(time.map_or(u64::MAX, |at| at.0))
    }

    /// Converts a rate to a sort value, with a precision of six decimal places.
    #[must_use]
    #[expect(clippy::cast_sign_loss, reason = "a rate is not negative")]
    pub fn of_rate(rate: f64) -> Self {
        Self::Number((rate * 1e6).round() as u64)
    }
}

/// The position of an item in a sorted list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SortPosition {
    /// The value of the column.
    pub value: SortValue,
    /// The item's unique key, which breaks ties.
    pub key: String,
    /// Whether the largest values come first.
    pub descending: bool,
}

impl Ord for SortPosition {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_value = self.value.cmp(&other.value);
        let by_value = if self.descending { by_value.reverse() } else { by_value };
        by_value.then_with(|| self.key.cmp(&other.key))
    }
}

impl PartialOrd for SortPosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Formats the cursor for the items after this position.
impl fmt::Display for SortPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = if self.descending { 'd' } else { 'a' };
        match &self.value {
            SortValue::Number(number) => write!(f, "{order}n{number}{CURSOR_SEPARATOR}{}", self.key),
            SortValue::Text(text) => write!(f, "{order}t{text}{CURSOR_SEPARATOR}{}", self.key),
        }
    }
}

impl SortPosition {
    /// Parses a cursor. Returns `None` if it is invalid, or was created for the opposite direction.
    #[must_use]
    fn parse(cursor: &str, descending: bool) -> Option<Self> {
        let rest = cursor.strip_prefix(if descending { 'd' } else { 'a' })?;
        let (value, key) = rest.split_once(CURSOR_SEPARATOR)?;
        let value = match value.strip_prefix('n') {
            Some(number) => SortValue::Number(number.parse().ok()?),
            None => SortValue::Text(value.strip_prefix('t')?.to_owned()),
        };
        Some(Self { value, key: key.to_owned(), descending })
    }
}

/// Builds the sorted page that follows a cursor from items that arrive in any order. It needs memory for only one page.
pub struct Sorting<T> {
    cursor_position: Option<SortPosition>,
    descending: bool,
    page_size: usize,
    items: BTreeMap<SortPosition, T>,
}

impl<T> Sorting<T> {
    /// Starts the page after `cursor`. A cursor that is invalid or for the opposite direction selects the first page.
    #[must_use]
    pub fn new(order: &Order, cursor: Option<&str>, limit: usize) -> Self {
        let after = cursor.and_then(|cursor| SortPosition::parse(cursor, order.descending));
        Self { cursor_position: after, descending: order.descending, page_size: limit.max(1), items: BTreeMap::new() }
    }

    /// Keeps an item if it may belong on the page.
    pub fn offer(&mut self, value: SortValue, key: String, item: impl FnOnce() -> T) {
        let position = SortPosition { value, key, descending: self.descending };
        let is_full = self.items.len() > self.page_size;
        if self.cursor_position.as_ref().is_some_and(|after| position <= *after)
            || (is_full && self.items.last_key_value().is_some_and(|(last, _)| position >= *last))
        {
            return;
        }
        self.items.insert(position, item());
        if self.items.len() > self.page_size + 1 {
            self.items.pop_last();
        }
    }

    /// Returns the page. Its cursor is the position of its last item.
    #[must_use]
    pub(crate) fn page(self) -> Page<T> {
        self.page_of_parts(false)
    }

    /// Like [`Self::page`]. `has_more` says that further items follow the offered ones.
    #[must_use]
    pub fn page_of_parts(mut self, has_more: bool) -> Page<T> {
        let more = self.items.len() > self.page_size;
        if more {
            self.items.pop_last();
        }
        let last = self.items.last_key_value().map(|(position, _)| position.to_string());
        Page { items: self.items.into_values().collect(), next: last.filter(|_| more || has_more) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_contiguous_in_both_directions() {
        let items = [("a", 3), ("b", 1), ("c", 2), ("d", 3), ("e", 10)];
        for (descending, expected) in [(false, "bcade"), (true, "eadcb")] {
            let order = Order { column: "n".into(), descending };
            let (mut cursor, mut seen): (Option<String>, String) = (None, String::new());
            loop {
                let mut sorting = Sorting::new(&order, cursor.as_deref(), 2);
                items.iter().for_each(|(key, n)| sorting.offer(SortValue::Number(*n), (*key).to_owned(), || *key));
                let page = sorting.page();
                assert!(page.items.len() <= 2);
                seen.extend(page.items);
                cursor = page.next;
                if cursor.is_none() {
                    break;
                }
            }
            assert_eq!(seen, expected);
        }
    }

    #[test]
    fn a_cursor_round_trips_its_position() {
        for value in [SortValue::Number(7), SortValue::Text("n7 ä".into()), SortValue::Text(String::new())] {
            let position = SortPosition { value, key: "a b".into(), descending: true };
            assert_eq!(SortPosition::parse(&position.to_string(), true), Some(position.clone()));
            assert_eq!(SortPosition::parse(&position.to_string(), false), None);
        }
        assert_eq!(SortPosition::parse("", false), None);
    }
}
