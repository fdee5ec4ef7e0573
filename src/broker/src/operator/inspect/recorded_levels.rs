//! The levels of the topic tree that have messages in a stream.

use crate::history::stream_catalog;
use crate::history::streams::pages::read_entry_headers;
use crate::operator::OperatorHandle;
use crate::operator::inspect::retained::preview;
use crate::operator::inspect::topic_tree::TreeSelection;
use nightjar_base::{SessionId, TablesError, Wall};
use nightjar_shard::{ShardAccess, TopicQuery};
use std::collections::BTreeMap;

/// The number of topics that are counted together. If they all belong to one level, the rest of it is not counted.
const TOPICS_PER_QUERY: usize = 20_000;
/// The limit of the index entries and messages that are examined in one stream, because the dashboard asks repeatedly.
const MAX_EXAMINED: usize = 2_000_000;

/// The recorded messages at and below one level of the tree.
#[derive(Clone, Debug, Default)]
pub struct RecordedLevel {
    /// The number of topics in the stream that has the most.
    pub topics: usize,
    /// When the newest message arrived.
    pub last: Wall,
    /// The last message on exactly this topic.
    pub message: Option<RecordedValue>,
}

/// The last recorded message of a topic.
#[derive(Clone, Debug)]
pub struct RecordedValue {
    /// When the message arrived.
    pub at: Wall,
    /// The payload's size and preview, unless the message is large.
    pub preview: Option<(usize, Option<String>)>,
}

/// A page of the recorded levels.
#[derive(Debug, Default)]
pub struct RecordedLevels {
    /// The levels, by name. There can be more than the page holds.
    pub levels: BTreeMap<String, RecordedLevel>,
    /// Whether some topics were not examined.
    pub is_partial: bool,
}

/// The number of topics of a level, the offset of its newest message, and that of the last one on the level itself.
#[derive(Default)]
struct LevelOffsets {
    topics: usize,
    newest: u64,
    own: Option<u64>,
}

/// Returns up to one level more than the selection asks for, and whether some topics were not examined.
fn find_levels(
    access: &dyn ShardAccess,
    stream: SessionId,
    selection: &TreeSelection<'_>,
) -> Result<(BTreeMap<String, LevelOffsets>, bool), TablesError> {
    let (mut levels, mut is_partial, mut budget) = (BTreeMap::<String, LevelOffsets>::new(), false, MAX_EXAMINED);
    let (filter, mut after) = (selection.covering_filter(), selection.after_level.map(str::to_owned));
    loop {
        let query = TopicQuery {
            stream,
            offsets: 0..u64::MAX,
            filter: &filter,
            is_wanted: &|name| selection.selected_level_of(name).is_some(),
            after: after.as_deref(),
            max_topics: if selection.is_search() { selection.max_levels + 1 } else { TOPICS_PER_QUERY },
            max_examined: budget,
        };
        let list = query.run(access)?;
        is_partial |= list.is_partial;
        budget = budget.saturating_sub(list.examined);
        for (name, &offset) in &list.last_offsets {
            let Some((level, is_topic)) = selection.selected_level_of(name) else { continue };
            let level = levels.entry(level.to_owned()).or_default();
            (level.topics, level.newest) = (level.topics + 1, level.newest.max(offset));
            level.own = level.own.or(is_topic.then_some(offset));
        }
        let Some(next) = list.next.filter(|_| levels.len() <= selection.max_levels) else {
            return Ok((levels.into_iter().take(selection.max_levels + 1).collect(), is_partial));
        };
        let level_of = |name| selection.selected_level_of(name).map(|(level, _)| level);
        let first = list.last_offsets.first_key_value().and_then(|(name, _)| level_of(name));
        let huge_level = first.filter(|first| level_of(&next) == Some(first));
        is_partial |= huge_level.is_some();
        after = Some(huge_level.map_or_else(|| next.clone(), |level| format!("{level}/{}", char::MAX)).max(next));
    }
}

fn read_levels(
    access: &dyn ShardAccess,
    stream: SessionId,
    selection: &TreeSelection<'_>,
) -> Result<RecordedLevels, TablesError> {
    let read = |offset: u64| -> Result<_, TablesError> {
        let entry = read_entry_headers(access, (stream, offset..offset + 1), false, 1)?.pop();
        Ok(entry.map(|entry| {
            let payload = (!entry.message.topic_bytes().is_empty()).then(|| entry.message.payload());
            let at = entry.arrived.map_or(Wall(0), |arrived| arrived.wall());
            RecordedValue { at, preview: payload.map(|payload| (payload.len(), preview(payload))) }
        }))
    };
    let (offsets, is_partial) = find_levels(access, stream, selection)?;
    let mut levels = BTreeMap::new();
    for (name, LevelOffsets { topics, newest, own }) in offsets {
        let Some(last) = read(newest)? else { continue };
        let message = if own == Some(newest) { Some(last.clone()) } else { own.map_or(Ok(None), read)? };
        levels.insert(name, RecordedLevel { topics, last: last.at, message });
    }
    Ok(RecordedLevels { levels, is_partial })
}

impl OperatorHandle {
    /// The levels that contain recorded messages. The arguments are those of [`TreeSelection::new`].
    pub async fn recorded_levels(
        &self,
        under: Option<&str>,
        search: &str,
        after: Option<&str>,
        limit: usize,
    ) -> RecordedLevels {
        let mut all = RecordedLevels::default();
        for name in self.broker.stream_catalog.all().keys() {
            let (shard, stream) = stream_catalog::id_of(&self.broker, name);
            let (under, search, after) = (under.map(str::to_owned), search.to_owned(), after.map(str::to_owned));
            let read = self.broker.store.read_in_steps(shard, false, move |access| {
                read_levels(access, stream, &TreeSelection::new(under.as_deref(), &search, after.as_deref(), limit))
            });
            // An unreadable stream must not hide the live and retained topics.
            let found = read.await.unwrap_or(RecordedLevels { is_partial: true, ..RecordedLevels::default() });
            all.is_partial |= found.is_partial;
            for (name, new) in found.levels {
                let level = all.levels.entry(name).or_default();
                (level.topics, level.last) = (level.topics.max(new.topics), level.last.max(new.last));
                level.message = level.message.take().into_iter().chain(new.message).max_by_key(|message| message.at);
            }
        }
        all
    }
}
