//! Pagination of lists.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Page_{T}"))]
pub struct Page<T> {
    /// The items on this page.
    pub items: Vec<T>,
    /// The `cursor` value for the next page. `null` on the last page.
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// Converts the items, and keeps the cursor.
    pub(super) fn map<U>(self, convert: impl FnMut(T) -> U) -> Page<U> {
        Page { items: self.items.into_iter().map(convert).collect(), next: self.next }
    }
}

/// Builds the page that follows a key from items that arrive in any order. It needs memory for only one page.
pub(super) struct PageCollector<T> {
    cursor_key: Option<String>,
    page_size: usize,
    /// The items with the smallest keys so far. It holds one more item than the page, which shows whether another page
    /// follows.
    items: BTreeMap<Arc<str>, T>,
}

impl<T> PageCollector<T> {
    pub(super) fn new(after: Option<&str>, limit: usize) -> Self {
        Self { cursor_key: after.map(str::to_owned), page_size: limit.max(1), items: BTreeMap::new() }
    }

    /// Whether an item with this key may be on the page.
    pub(super) fn may_include(&self, key: &str) -> bool {
        let is_after_cursor = self.cursor_key.as_deref().is_none_or(|after| key > after);
        let full = self.items.len() > self.page_size;
        is_after_cursor && !(full && self.items.last_key_value().is_some_and(|(last, _)| key >= &**last))
    }

    pub(super) fn offer(&mut self, key: &Arc<str>, item: T) {
        self.items.insert(Arc::clone(key), item);
        if self.items.len() > self.page_size + 1 {
            self.items.pop_last();
        }
    }

    /// Returns the collected page. The cursor for the next page is the last key on this page.
    pub(super) fn into_page(mut self) -> Page<T> {
        let more = self.items.len() > self.page_size;
        if more {
            self.items.pop_last();
        }
        let last = self.items.last_key_value().map(|(key, _)| key.to_string());
        Page { items: self.items.into_values().collect(), next: last.filter(|_| more) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unordered_items_yield_contiguous_pages() {
        let keys: Vec<Arc<str>> = ["d", "a", "e", "c", "b"].map(Arc::from).to_vec();
        let mut after: Option<String> = None;
        let mut seen = Vec::new();
        loop {
            let mut paging = PageCollector::new(after.as_deref(), 2);
            for key in &keys {
                if paging.may_include(key) {
                    paging.offer(key, key.to_string());
                }
            }
            let page = paging.into_page();
            seen.push(page.items);
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(seen, [vec!["a", "b"], vec!["c", "d"], vec!["e"]]);
    }

    #[test]
    fn a_full_last_page_has_no_next() {
        let mut paging = PageCollector::new(None, 1);
        paging.offer(&Arc::from("a"), ());
        assert_eq!(paging.into_page(), Page { items: vec![()], next: None });
    }
}
