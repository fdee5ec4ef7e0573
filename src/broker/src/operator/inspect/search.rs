//! Free-text search in the lists.

use std::collections::BTreeSet;

/// The words of a search. An item matches if each word occurs in one of its fields, ignoring case.
#[derive(Clone, Debug, Default)]
pub struct Search(BTreeSet<String>);

impl Search {
    /// Splits `text` at whitespace. A search without words matches everything.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.split_whitespace().map(str::to_lowercase).collect())
    }

    /// Whether the search has no words.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether each word occurs in one of `fields`.
    #[must_use]
    pub fn matches(&self, fields: &[&str]) -> bool {
        self.0.iter().all(|word| fields.iter().any(|field| field.to_lowercase().contains(word)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_must_occur_in_some_field() {
        let fields = ["Kühlraum-7", "plant", "192.0.2.7:5000"];
        for (text, expected) in [("", true), (" KÜHL ", true), ("0.2.7 plant", true), ("7plant", false), ("7 x", false)]
        {
            assert_eq!(Search::new(text).matches(&fields), expected, "{text}");
        }
    }
}
