//! Writes the logs of a cluster's groups, on the journal thread.
//!
//! All groups share one journal and one sync. The jobs queued during the previous sync form one record, in request
//! order.

use super::core::{Core, DurableCallback, LogJob, LogWrite};
use super::journal::{AppendError, Journal};
use super::record::{EntryKind, RecordBuilder};
use super::writer::RECORD_TARGET_BYTES;
use crate::group_log::{DiskLocation, EntryId, Log};
use nightjar_base::ShardId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Deref;

/// The Raft log writes in the journal record that is being built.
#[derive(Default)]
pub(crate) struct LogJobs {
    on_durable_callbacks: Vec<DurableCallback>,
    /// The group, ID and offset within the record of each log entry.
    entry_offsets: Vec<(ShardId, EntryId, usize)>,
    segment_preamble: RecordBuilder,
}

impl LogJobs {
    /// Moves jobs into the record until it is full. Returns whether the record must be synced.
    pub(crate) fn encode(
        &mut self,
        jobs: &mut VecDeque<LogJob>,
        builder: &mut RecordBuilder,
        touched: &mut Vec<(ShardId, u64)>,
    ) -> bool {
        let mut must_sync = false;
        while let Some(job) = jobs.pop_front() {
            must_sync |= job.write.must_sync();
            self.on_durable_callbacks.extend(job.on_durable);
            self.encode_job(job.group, &job.write, builder, touched);
            if jobs.front().is_some_and(|next| builder.len() + next.write.encoded_size() > RECORD_TARGET_BYTES) {
                break;
            }
        }
        must_sync
    }

    fn encode_job(
        &mut self,
        group: ShardId,
        write: &LogWrite,
        builder: &mut RecordBuilder,
        touched: &mut Vec<(ShardId, u64)>,
    ) {
        let entries = match write {
            LogWrite::Append(entries) => entries,
            LogWrite::Truncate(index) => {
                return add_log_metadata(builder, group, EntryKind::Truncate, &index.to_le_bytes());
            }
            LogWrite::Vote(vote) => return add_log_metadata(builder, group, EntryKind::Vote, vote),
            LogWrite::Purge(point) => return add_log_metadata(builder, group, EntryKind::Purged, &point.encode()),
            LogWrite::Install(install) => {
                return add_log_metadata(builder, group, EntryKind::Install, &install.encode());
            }
        };
        for entry in entries {
            let EntryId { term, index } = entry.point;
            let write = |out: &mut Vec<u8>| out.extend_from_slice(&entry.payload);
            let offset = builder.add_entry(group, entry.content.to_entry_kind(), index, term, write);
            self.entry_offsets.push((group, entry.point, offset));
            touched.push((group, index));
        }
    }

    /// Appends the record. A new segment begins with the log state that must outlive older segments: votes, and where
    /// the logs begin.
    pub(crate) fn append_record(
        &mut self,
        core: &Core,
        journal: &mut Journal,
        builder: &mut RecordBuilder,
        touched: &[(ShardId, u64)],
        small_segment: bool,
    ) -> Result<DiskLocation, AppendError> {
        let size = builder.len() as u64;
        if let Some(replicated) = core.replicated.get().filter(|_| journal.would_be_first_in_segment(size)) {
            self.segment_preamble.reset();
            write_segment_preamble(replicated.logs.iter().map(Mutex::lock), &mut self.segment_preamble);
            journal.append(&mut self.segment_preamble, &[], small_segment, size)?;
        }
        journal.append(builder, touched, small_segment, 0)
    }

    /// Stores the disk location of each log entry in the just-written journal record in its group's log.
    pub(crate) fn record_entry_locations(&mut self, core: &Core, record: DiskLocation) {
        let Some(replicated) = core.replicated.get() else { return };
        for (group, point, offset) in self.entry_offsets.drain(..) {
            let mut log = replicated.logs[usize::from(group.0)].lock();
            log.set_location(point, DiskLocation { offset: record.offset + offset as u64, ..record });
            log.evict_payloads(replicated.max_cached_bytes / replicated.logs.len());
        }
    }

    /// Calls the jobs' callbacks. Call this once the record is as durable as the durability setting requires.
    pub(crate) fn call_durable_callbacks(&mut self) {
        self.on_durable_callbacks.drain(..).for_each(|done| done());
    }
}

/// Writes the state of all logs at the start of a segment, so that older segments can be deleted. Only durable purges
/// are included, because a crash can undo a purge for a snapshot that is not in the journal yet.
pub(crate) fn write_segment_preamble(
    logs: impl IntoIterator<Item = impl Deref<Target = Log>>,
    builder: &mut RecordBuilder,
) {
    for (number, log) in logs.into_iter().enumerate() {
        let group = ShardId(u16::try_from(number).expect("there are at most 1025 groups"));
        if let Some(vote) = log.vote() {
            add_log_metadata(builder, group, EntryKind::Vote, vote);
        }
        if log.last_durably_purged() != EntryId::default() {
            add_log_metadata(builder, group, EntryKind::Purged, &log.last_durably_purged().encode());
        }
    }
}

/// Adds log metadata, such as a vote or a purge, to the record.
fn add_log_metadata(builder: &mut RecordBuilder, group: ShardId, kind: EntryKind, payload: &[u8]) {
    builder.add_entry(group, kind, 0, 0, |out| out.extend_from_slice(payload));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preamble_contains_only_durable_purges() {
        let (mut log, mut builder) = (Log::default(), RecordBuilder::default());
        let (before, point) = (EntryId { term: 1, index: 2 }, EntryId { term: 3, index: 9 });
        let mut preamble_length = |log: &Log| {
            builder.reset();
            write_segment_preamble([log], &mut builder);
            builder.len()
        };
        let empty = preamble_length(&log);
        log.purge(before);
        assert_eq!(preamble_length(&log), empty);
        log.record_durable_purge(before);
        let length_with_purge = preamble_length(&log);
        log.purge(point);
        log.record_durable_purge(before);
        assert_eq!((log.last_durably_purged(), preamble_length(&log)), (before, length_with_purge));
        log.record_durable_purge(point);
        assert_eq!(log.last_durably_purged(), point);
    }
}
