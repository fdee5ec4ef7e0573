//! Topic aliases for messages that the broker sends (v5 section 3.3.2.3.4).

use std::collections::HashMap;

/// The outbound topic aliases of one connection.
///
/// Aliases go to the first topics that are sent. An alias is never reassigned, so packets that are already encoded
/// remain valid.
#[derive(Debug, Default)]
pub struct Aliases {
    alias_maximum: u16,
    by_topic: HashMap<Box<[u8]>, u16>,
}

impl Aliases {
    /// Creates an empty table for a client that allows `maximum` aliases. 0 disables aliases [MQTT-3.1.2-26],
    /// [MQTT-3.1.2-27].
    #[must_use]
    pub fn new(maximum: u16) -> Self {
        Self { alias_maximum: maximum, by_topic: HashMap::new() }
    }

    /// Whether the client knows an alias for `topic`.
    #[must_use]
    pub fn knows(&self, topic: &[u8]) -> bool {
        self.by_topic.contains_key(topic)
    }

    /// Returns the alias for `topic`, assigning one if possible. The flag in the result is true if the client already
    /// knows the alias, in which case the topic may be omitted.
    #[must_use]
    pub fn get(&mut self, topic: &[u8]) -> Option<(u16, bool)> {
        if self.alias_maximum == 0 {
            return None;
        }
        if let Some(alias) = self.by_topic.get(topic) {
            return Some((*alias, true));
        }
        // An alias property takes three bytes, so it saves nothing for a topic of up to three bytes.
        if self.by_topic.len() >= usize::from(self.alias_maximum) || topic.len() <= 3 {
            return None;
        }
        let alias = u16::try_from(self.by_topic.len() + 1).expect("fewer aliases are known than the 16-bit maximum");
        self.by_topic.insert(topic.into(), alias);
        Some((alias, false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_topics_get_aliases_and_keep_them() {
        let mut aliases = Aliases::new(2);
        assert_eq!(aliases.get(b"sensors/1"), Some((1, false)));
        assert_eq!(aliases.get(b"sensors/1"), Some((1, true)));
        assert_eq!(aliases.get(b"a"), None);
        assert_eq!(aliases.get(b"sensors/2"), Some((2, false)));
        assert_eq!(aliases.get(b"sensors/3"), None);
        assert_eq!(Aliases::new(0).get(b"sensors/1"), None);
    }
}
