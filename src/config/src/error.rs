//! Configuration errors, and suggestions for misspelled keys.

use crate::reader::Origin;
use nightjar_platform::access;
use std::collections::{HashMap, HashSet};
use std::fmt;
use strsim::levenshtein;

/// An invalid setting of a bridge: its name and the problem.
pub type SettingError = (&'static str, String);

/// A configuration error with its location, key and description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// Where the value was set, or `None` if the setting is missing.
    pub origin: Option<Origin>,
    /// `section.key`; empty if the error is about a whole file.
    pub key: String,
    /// What is wrong and what was expected.
    pub problem: String,
}

impl ConfigError {
    /// The key that sorts errors by source: first the config file, then the environment, then flags.
    pub(super) fn sort_key(&self) -> (u8, usize, String) {
        match &self.origin {
            Some(Origin::File { line, .. }) => (0, line.unwrap_or(0), self.key.clone()),
            Some(Origin::Environment(name)) => (1, 0, name.clone()),
            Some(Origin::Flag(_)) => (2, 0, self.key.clone()),
            None => (3, 0, self.key.clone()),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key.escape_debug())?;
        }
        write!(f, "{}", self.problem)
    }
}

/// All errors in a configuration. `Display` prints their [`lines`](Self::lines).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl ConfigErrors {
    /// Adds errors that were found later. Skips settings that already have an error.
    pub fn add(&mut self, more: Self) {
        let known: HashSet<&str> = self.0.iter().map(|error| error.key.as_str()).collect();
        let more: Vec<_> = more.0.into_iter().filter(|error| !known.contains(error.key.as_str())).collect();
        self.0.extend(more);
        self.0.sort_by_key(ConfigError::sort_key);
    }

    /// The lines to show to a user: at most 20 errors per file, and a count of the rest.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        self.0.iter().for_each(|error| *counts.entry(&error.key).or_default() += 1);
        let file = |error: &ConfigError| match &error.origin {
            // Several errors for one setting come from the file that the setting points to, such as a rules file. Group
            // those by setting, and all others by config file.
            Some(Origin::File { path, .. }) if error.key.is_empty() || counts[error.key.as_str()] == 1 => {
                path.display().to_string()
            }
            _ => error.key.escape_debug().to_string(),
        };
        access::error_lines(self.0.iter().map(|error| (file(error), error)))
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines().join("\n"))
    }
}

/// An unknown key that is longer than this gets no spelling suggestion: it is not a typo, and comparing it would be
/// slow.
const MAX_COMPARED_BYTES: usize = 200;

/// Finds the key that was probably intended: a key with a small edit distance, or the same name in another section.
pub(super) fn closest_known_key<'k>(key: &str, known: &'k [String]) -> Option<&'k str> {
    if key.len() > MAX_COMPARED_BYTES {
        return None;
    }
    let last = |key: &str| key.rsplit('.').next().unwrap_or(key).to_owned();
    let distance = |known: &str| levenshtein(key, known).min(levenshtein(&last(key), &last(known)) + 1);
    let best = known.iter().min_by_key(|known| (distance(known), levenshtein(key, known)))?;
    (distance(best) <= (last(key).chars().count() / 3).max(2)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_matched_to_the_intended_key() {
        let known = ["store.shards", "store.durability", "node.data", "mqtt.max_qos"].map(str::to_owned);
        for (written, meant) in [
            ("store.shard", Some("store.shards")),
            ("stroe.shards", Some("store.shards")),
            ("node.shards", Some("store.shards")),
            ("data", Some("node.data")),
            ("node.data_dir", None),
            ("mqtt.maxqos", Some("mqtt.max_qos")),
            ("bridge.topics", None),
        ] {
            assert_eq!(closest_known_key(written, &known), meant, "{written}");
        }
    }
}
