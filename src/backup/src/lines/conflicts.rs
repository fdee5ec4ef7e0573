//! How an import treats the data that its destination already has, and the report of what it did.

/// The maximum number of replaced retained messages whose topics are listed.
const MAX_LISTED_TOPICS: usize = 100;

/// How an import treats existing data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportMode {
    /// Imported retained messages, sessions and shared queues replace existing ones.
    Replace,
    /// Existing sessions, queued messages and newer retained messages stay.
    Merge,
}

/// The effects of an import on existing data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conflicts {
    /// The number of imported messages that the destination already had.
    pub duplicates: u64,
    /// The number of queued messages that became dead letters.
    pub dead_letters: u64,
    /// The number of retained messages that were skipped, because the destination has another value.
    pub kept_retained: u64,
    /// The number of retained messages that replaced another value.
    pub replaced_retained: u64,
    /// The topics of the first replaced retained messages.
    pub replaced_topics: Vec<String>,
    /// Why the server's retained messages could not be read. The import may then have replaced more of them.
    pub unchecked: Option<String>,
}

impl Conflicts {
    pub(super) fn record_replaced(&mut self, topic: &str) {
        self.replaced_retained += 1;
        if self.replaced_topics.len() < MAX_LISTED_TOPICS {
            self.replaced_topics.push(topic.to_owned());
        }
    }
}
