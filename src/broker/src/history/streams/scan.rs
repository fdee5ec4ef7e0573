//! Selects the messages of a stream by topic and time.

use super::arrival_time;
use super::pages::{MAX_PAGE_ENTRIES, PageReader, read_entry_headers, unreadable_stream_error};
use crate::Broker;
use crate::core::request_error::RequestError;
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::{QueueId, Wall};
use nightjar_mqtt::topic;
use nightjar_policy::{covers, overlaps};
use nightjar_shard::{StoredEntry, StreamRead};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// How many milliseconds a stream's arrival times can be out of order in a cluster. Each node batches QoS 0 messages
/// for up to a second.
const CLUSTER_MAX_REORDERING_MS: u64 = 1_500;
/// A search by time checks this many messages next to its result for wrong timestamps.
const MAX_CHECKED_ENTRIES: u64 = 64;

pub(crate) fn stream_offset_range(broker: &Broker, (shard, id): QueueId) -> Range<u64> {
    broker.store.lock(shard).stream_offsets(id)
}

/// Reads the arrival times of up to `limit` messages, from the first one at or after the offset `from`.
async fn read_arrivals(
    broker: &Broker,
    stream: QueueId,
    from: u64,
    limit: usize,
) -> Result<Vec<StoredEntry>, RequestError> {
    let read = broker.store.read_in_steps(stream.0, true, move |access| {
        read_entry_headers(access, (stream.1, from..u64::MAX), false, limit)
    });
    let page = read.await.map_err(unreadable_stream_error);
    // A read from memory never suspends, so yield to keep a search from monopolizing the thread.
    tokio::task::yield_now().await;
    page
}

/// The arrival time of the stream's newest message.
pub(super) async fn newest_arrival_time(broker: &Broker, stream: QueueId) -> Result<Option<Wall>, RequestError> {
    let offsets = stream_offset_range(broker, stream);
    let read = broker
        .store
        .read_in_steps(stream.0, true, move |access| read_entry_headers(access, (stream.1, offsets.clone()), true, 1));
    Ok(read.await.map_err(unreadable_stream_error)?.first().map(arrival_time))
}

/// The topic of the stream's first message at or after `offset`.
pub(crate) async fn topic_at_offset(
    broker: &Broker,
    stream: QueueId,
    offset: u64,
) -> Result<Option<String>, RequestError> {
    let read = broker.store.read_in_steps(stream.0, true, move |access| {
        StreamRead::new(stream.1, "#".into(), offset..u64::MAX).next_page(access, 1, 1)
    });
    Ok(read.await.map_err(unreadable_stream_error)?.first().map(|entry| entry.message.topic().to_owned()))
}

/// The arrival time of the stream's first message at or after `offset`.
pub(crate) async fn arrival_time_at_offset(
    broker: &Broker,
    stream: QueueId,
    offset: u64,
) -> Result<Option<Wall>, RequestError> {
    Ok(read_arrivals(broker, stream, offset, 1).await?.first().map(arrival_time))
}

/// The message that a search by time must not miss.
#[derive(Clone, Copy, PartialEq)]
enum Sought {
    /// The first message that arrived at or after the time.
    FirstLater,
    /// The last message that arrived before the time.
    LastEarlier,
}

/// Returns the offset of the first later message, or the offset after the last earlier one.
///
/// Arrival times increase, except around messages that a wrong clock has stamped. Those can mislead a binary search, so
/// the search checks the part that it has excluded, and continues there if it finds a sought message.
async fn search_by_time(
    broker: &Broker,
    stream: QueueId,
    mut offsets: Range<u64>,
    (sought, time): (Sought, Wall),
) -> Result<u64, RequestError> {
    let (bounds, is_first) = (broker.trusted_time.bounds(), sought == Sought::FirstLater);
    let is_sought = |arrived: Wall| bounds.can_compare(arrived, time) && (arrived >= time) == is_first;
    'search: loop {
        let Range { start: mut low, end: mut high } = offsets;
        while low < high {
            let middle = u64::midpoint(low, high);
            match arrival_time_at_offset(broker, stream, middle).await? {
                Some(arrived) if is_sought(arrived) != is_first => low = middle + 1,
                _ => high = middle,
            }
        }
        let (excluded, adjacent) = match sought {
            Sought::FirstLater => (offsets.start..low, low.saturating_sub(MAX_CHECKED_ENTRIES).max(offsets.start)..low),
            Sought::LastEarlier => (low..offsets.end, low..offsets.end.min(low + MAX_CHECKED_ENTRIES)),
        };
        let samples = offsets_near_ends(&excluded).filter(|offset| !adjacent.contains(offset));
        let parts: Vec<_> = std::iter::once(adjacent.clone()).chain(samples.map(|offset| offset..offset + 1)).collect();
        for mut part in parts {
            while !part.is_empty() {
                let page = read_arrivals(broker, stream, part.start, (part.end - part.start) as usize).await?;
                let mut entries = page.iter().filter(|entry| part.contains(&entry.sequence));
                if let Some(found) = entries.find(|entry| is_sought(arrival_time(entry))) {
                    offsets = if is_first { offsets.start..found.sequence } else { found.sequence + 1..offsets.end };
                    continue 'search;
                }
                part.start = page.last().map_or(part.end, |entry| entry.sequence + 1);
            }
        }
        return Ok(low);
    }
}

/// The offsets at doubling distances from both ends of `range`.
fn offsets_near_ends(range: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    let Range { start, end } = *range;
    let distances = (0..u64::BITS).map(|power| 1 << power).take_while(move |distance| *distance <= end - start);
    distances.flat_map(move |distance: u64| [start + distance - 1, end - distance])
}

/// Finds the first offset whose message arrived at or after `time`.
pub(super) async fn binary_search_time(broker: &Broker, stream: QueueId, time: Wall) -> Result<u64, RequestError> {
    search_by_time(broker, stream, stream_offset_range(broker, stream), (Sought::FirstLater, time)).await
}

/// Finds the offset before which all messages have certainly arrived before `time`. A message with a wrong timestamp
/// is included only if a later message is old enough.
pub(crate) async fn find_end_of_older_messages(
    broker: &Broker,
    stream: QueueId,
    time: Wall,
) -> Result<u64, RequestError> {
    let first = stream_offset_range(broker, stream).start;
    let is_later = |arrived| arrived >= time && broker.trusted_time.bounds().can_compare(arrived, time);
    if arrival_time_at_offset(broker, stream, first).await?.is_none_or(is_later) {
        return Ok(first);
    }
    let first_later = binary_search_time(broker, stream, time).await?;
    search_by_time(broker, stream, first..first_later, (Sought::LastEarlier, time)).await
}

fn max_reordering_ms(broker: &Broker) -> u64 {
    if broker.cluster.is_standalone() { 0 } else { CLUSTER_MAX_REORDERING_MS }
}

/// Returns the offset of the first message that arrived at or after `time`, or the end of the stream if there is none.
pub(super) async fn find_offset_by_time(broker: &Broker, stream: QueueId, time: Wall) -> Result<u64, RequestError> {
    let end = stream_offset_range(broker, stream).end;
    let mut offset = binary_search_time(broker, stream, Wall(time.0.saturating_sub(max_reordering_ms(broker)))).await?;
    while offset < end && max_reordering_ms(broker) > 0 {
        let page = read_arrivals(broker, stream, offset, MAX_PAGE_ENTRIES).await?;
        match (page.iter().find(|entry| arrival_time(entry) >= time), page.last()) {
            (Some(first), _) => return Ok(first.sequence),
            (None, Some(last)) => offset = last.sequence + 1,
            (None, None) => break,
        }
    }
    Ok(offset)
}

/// The messages that a query or replay selects, and its progress. This is a stored format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scan {
    /// The stream's name.
    pub stream: String,
    /// Selects only the messages whose topics match this filter.
    pub filter: String,
    /// Selects only the messages that arrived at or after this time.
    pub from: Wall,
    /// Selects only the messages that arrived before this time.
    pub to: Wall,
    /// The next offset to read.
    pub next: u64,
    /// The offset at which the scan ends.
    pub end: u64,
    /// The number of messages, on any topic, that were trimmed before the scan reached them.
    pub skipped: u64,
    /// Whether the scan reads backwards, which lowers `end` instead of raising `next`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_newest_first: bool,
    #[serde(skip)]
    pages: PageReader,
}

impl Scan {
    /// Whether all offsets have been read.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.next >= self.end
    }

    /// Makes the next page begin with the message at `offset`, which the last page has returned.
    pub fn resume_at(&mut self, offset: u64) {
        if self.is_newest_first { self.end = offset + 1 } else { self.next = offset }
    }

    /// Reads the next page, and returns its selected messages. The result may be empty.
    pub(super) async fn read_page(&mut self, broker: &Broker) -> Result<Vec<StoredEntry>, RequestError> {
        let stream = stream_catalog::id_of(broker, &self.stream);
        let selection = StreamRead::new(stream.1, self.filter.as_str().into(), self.next..self.end);
        let selection = StreamRead { is_newest_first: self.is_newest_first, ..selection };
        let (progress, mut page) = self.pages.read_when_possible(broker, stream, selection).await?;
        (self.next, self.end) = (progress.offsets.start, progress.offsets.end);
        self.skipped += progress.trimmed;
        page.retain(|entry| (self.from..self.to).contains(&arrival_time(entry)));
        Ok(page)
    }
}

/// Chooses the only stream that overlaps `filter`, or else the only stream that covers it completely.
fn choose_stream(broker: &Broker, filter: &str) -> Result<String, RequestError> {
    let known = broker.stream_catalog.all();
    let recorded = |name: &str, relates: fn(&str, &str) -> bool| {
        known[name].recorded_filters().any(|topics| relates(topics, filter))
    };
    let candidates: Vec<&str> = known.keys().map(String::as_str).filter(|name| recorded(name, overlaps)).collect();
    match candidates[..] {
        [] => Err(RequestError::NotFound(
            "no stream records this filter: see `nightjar ctl stream`, and `nightjar ctl stream set` to create one"
                .to_owned(),
        )),
        [only] => Ok(only.to_owned()),
        _ => match candidates.iter().filter(|name| recorded(name, covers)).collect::<Vec<_>>()[..] {
            [only] => Ok((*only).to_owned()),
            _ => Err(RequestError::Invalid(format!(
                "stream: several streams record this filter; choose one of {}",
                candidates.join(", ")
            ))),
        },
    }
}

impl HistoryHandle {
    /// Begins a scan of the messages that arrived in `times`. It ends with the messages that exist now.
    ///
    /// # Errors
    /// If the filter or the range is invalid, no single stream has the messages, or the stream cannot be read.
    pub async fn begin_scan(
        &self,
        stream: Option<&str>,
        filter: &str,
        times: Range<Wall>,
    ) -> Result<Scan, RequestError> {
        let broker = &*self.broker;
        match topic::parse_filter(filter) {
            Err(error) => return Err(RequestError::Invalid(format!("filter: {error}"))),
            Ok(_) if times.is_empty() => {
                return Err(RequestError::Invalid("from: expected a time before `to`".to_owned()));
            }
            Ok(_) => {}
        }
        let stream = match stream {
            Some(name) if broker.stream_catalog.all().contains_key(name) => name.to_owned(),
            Some(_) => return Err(super::manage::unknown_stream_error(broker)),
            None => choose_stream(broker, filter)?,
        };
        let id = stream_catalog::id_of(broker, &stream);
        // Without a quorum, the node answers from its own copy.
        if broker.cluster.may_acknowledge() {
            broker.cluster.read_barrier(id.0).await;
        }
        let next = match times.start {
            Wall(0) => stream_offset_range(broker, id).start,
            start => find_offset_by_time(broker, id, start).await?,
        };
        let end = match times.end {
            Wall(u64::MAX) => stream_offset_range(broker, id).end,
            end => {
                let sought = (Sought::LastEarlier, Wall(end.0.saturating_add(max_reordering_ms(broker))));
                search_by_time(broker, id, next..stream_offset_range(broker, id).end.max(next), sought).await?
            }
        };
        Ok(Scan {
            stream,
            filter: filter.to_owned(),
            from: times.start,
            to: times.end,
            next,
            end,
            skipped: 0,
            is_newest_first: false,
            pages: PageReader::default(),
        })
    }

    /// Continues a scan. A page can be empty before the scan is finished.
    ///
    /// # Errors
    /// When the stream cannot be read.
    pub async fn scan_page(&self, scan: &mut Scan) -> Result<Vec<StoredEntry>, RequestError> {
        scan.read_page(&self.broker).await
    }
}
