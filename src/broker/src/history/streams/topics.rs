//! Finds the last message of each recorded topic.

use super::arrival_time;
use super::pages::{MAX_PAGE_BYTES, read_entry_headers, unreadable_stream_error};
use super::scan::{Scan, find_offset_by_time};
use crate::core::request_error::RequestError;
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::Wall;
use nightjar_mqtt::topic;
use nightjar_shard::{StoredEntry, StreamRead, TopicQuery};
use serde::{Deserialize, Serialize};

/// A page of last messages ends when it has this size.
const MAX_LIST_BYTES: usize = 4 * MAX_PAGE_BYTES;

/// The position in a list of last messages. This is the format of the API's cursors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopicCursor {
    /// The last topic that has been examined.
    after: Option<String>,
    /// Topics with a message at or after this offset are left out.
    silent_from: Option<u64>,
    /// Whether all topics have been examined.
    pub is_finished: bool,
}

impl HistoryHandle {
    /// Begins a list of last messages. With `silent_since`, it has only the topics without a message since that time.
    ///
    /// # Errors
    /// When the stream cannot be read.
    pub async fn begin_topic_list(&self, scan: &Scan, silent_since: Option<Wall>) -> Result<TopicCursor, RequestError> {
        let Some(time) = silent_since else { return Ok(TopicCursor::default()) };
        let offset = find_offset_by_time(&self.broker, stream_catalog::id_of(&self.broker, &scan.stream), time).await?;
        Ok(TopicCursor { silent_from: Some(offset), ..TopicCursor::default() })
    }

    /// Examines up to `max_topics` further topics of a scan in alphabetical order, and returns up to `limit` of their
    /// last messages.
    ///
    /// # Errors
    /// When the stream cannot be read.
    pub async fn last_messages(
        &self,
        scan: &Scan,
        cursor: &mut TopicCursor,
        max_topics: usize,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, RequestError> {
        let (shard, stream) = stream_catalog::id_of(&self.broker, &scan.stream);
        let (filter, offsets, TopicCursor { after, silent_from, .. }) =
            (scan.filter.clone(), scan.next..scan.end, cursor.clone());
        let read = self.broker.store.read_in_steps(shard, false, move |access| {
            let is_wanted = |name: &str| topic::matches(&filter, name);
            let query = TopicQuery {
                stream,
                offsets: offsets.clone(),
                filter: &filter,
                is_wanted: &is_wanted,
                after: after.as_deref(),
                max_topics,
                max_examined: usize::MAX,
            };
            let (list, mut entries, mut bytes) = (query.run(access)?, Vec::new(), 0);
            let mut previous = None;
            for (name, offset) in list.last_offsets {
                if bytes >= MAX_LIST_BYTES || entries.len() == limit {
                    return Ok((entries, previous));
                }
                if silent_from.is_none_or(|from| offset < from) {
                    let page = StreamRead::new(stream, "#".into(), offset..offset + 1).next_page(access, 1, 1)?;
                    bytes += page.iter().map(|entry| entry.message.size()).sum::<usize>();
                    entries.extend(page);
                }
                previous = Some(name);
            }
            Ok((entries, list.next))
        });
        let (entries, next) = read.await.map_err(unreadable_stream_error)?;
        (cursor.is_finished, cursor.after) = (next.is_none(), next);
        Ok(entries)
    }

    /// The stream with the newest message on a topic, and the arrival time of that message. Unreadable streams are
    /// ignored.
    pub async fn last_recording(&self, name: &str) -> Option<(Wall, String)> {
        let mut newest = None;
        for stream_name in self.broker.stream_catalog.streams_that_recorded(name) {
            let ((shard, stream), name) = (stream_catalog::id_of(&self.broker, &stream_name), name.to_owned());
            let read = self.broker.store.read_in_steps(shard, false, move |access| {
                let query = TopicQuery {
                    stream,
                    offsets: 0..u64::MAX,
                    filter: &name,
                    is_wanted: &|topic| topic == name,
                    after: None,
                    max_topics: 1,
                    max_examined: usize::MAX,
                };
                let Some((_, offset)) = query.run(access)?.last_offsets.pop_first() else { return Ok(None) };
                Ok(read_entry_headers(access, (stream, offset..offset + 1), false, 1)?.first().map(arrival_time))
            });
            newest = newest.max(read.await.ok().flatten().map(|time| (time, stream_name)));
        }
        newest
    }
}
