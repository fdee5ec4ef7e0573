//! The wire format of health reports.

use crate::health::report::{HealthReport, LeaderSlowness, ReportedClusterTime, StorageReport};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_broker::Shortage;
use nightjar_store::{Allowance, ProgressMark};

// Optional fields of a report are encoded as tags within its list of the groups that the node leads. No group has a
// tag's number, so older releases ignore a tag that has no value after it.
/// Marks a node that is draining and has no clients left.
const TAG_NO_CLIENTS_LEFT: u16 = u16::MAX;
/// Precedes the cluster time in an encoded report.
const TAG_CLUSTER_TIME: u16 = u16::MAX - 1;
/// Precedes the duration of the node's last disk sync.
const TAG_SYNC_MS: u16 = u16::MAX - 2;
/// Marks a node that has no lease at the moment.
const TAG_LACKS_LEASE: u16 = u16::MAX - 3;
/// Marks a node that has had no lease for a while.
const TAG_LACKS_QUORUM: u16 = u16::MAX - 4;
/// Precedes the ID of a shard in which the node's proposed batches are overdue.
const TAG_LATE_SHARD: u16 = u16::MAX - 5;
/// Precedes the node's shortage of memory or disk space, as an index into [`SHORTAGES_BY_CODE`].
const TAG_SHORTAGE: u16 = u16::MAX - 6;
/// Precedes the milliseconds by which timeouts are extended while a large log entry is replicated.
const TAG_LARGE_ENTRY_MS: u16 = u16::MAX - 7;
/// Precedes the [`StorageReport`] and the padding. Older releases ignore all of that, and send only zeros there.
const TAG_STORAGE: u16 = u16::MAX - 8;
/// Marks a node that has recently committed slowly as a leader.
const TAG_SLOW_LEADER: u16 = u16::MAX - 9;
/// Marks a node whose checkpoints have recently caused backpressure.
const TAG_CHECKPOINTS_LAG: u16 = u16::MAX - 10;
/// Marks a node that has recently led a group to which the other nodes' proposals were overdue.
const TAG_AWAITED_LEADER: u16 = u16::MAX - 11;
/// Marks a node that has high latency to most voters.
const TAG_HIGH_LATENCY: u16 = u16::MAX - 12;
/// Marks a node that is a witness.
const TAG_WITNESS: u16 = u16::MAX - 13;
/// Marks a node whose publishers are blocked by backpressure.
const TAG_BLOCKS_PUBLISHERS: u16 = u16::MAX - 14;
/// Marks a node that is short of disk space.
const TAG_DISK_SHORT: u16 = u16::MAX - 15;

const SHORTAGES_BY_CODE: [Shortage; 4] =
    [Shortage::RetainedTopics, Shortage::Subscriptions, Shortage::Messages, Shortage::Connections];
/// The size of a heartbeat's padding. It equals the Ethernet MTU, so a padded heartbeat fills at least one packet.
const PADDING_BYTES: usize = 1_500;

/// Pads an encoded report, so that it crosses only links that carry full-size packets.
pub(super) fn pad_report(report: Bytes) -> Bytes {
    let mut out = BytesMut::from(report);
    out.put_bytes(0, PADDING_BYTES);
    out.freeze()
}

pub(super) fn encode(report: &HealthReport) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + 2 + 8 * report.suspected_nodes.len() + 2 * report.led_groups.len());
    out.put_u64_le(report.system_clock.0);
    out.put_u16_le(u16::try_from(report.suspected_nodes.len()).unwrap_or(u16::MAX));
    report.suspected_nodes.iter().take(usize::from(u16::MAX)).for_each(|node| out.put_u64_le(node.0));
    report.led_groups.iter().for_each(|group| out.put_u16_le(group.0));
    if report.has_no_clients_left {
        out.put_u16_le(TAG_NO_CLIENTS_LEFT);
    }
    if report.is_witness {
        out.put_u16_le(TAG_WITNESS);
    }
    if let Some(ReportedClusterTime { now, untrusted_jump_ms }) = report.cluster_time {
        out.put_u16_le(TAG_CLUSTER_TIME);
        out.put_u64_le(now.0);
        out.put_u64_le(untrusted_jump_ms);
    }
    if report.lacks_lease {
        out.put_u16_le(TAG_LACKS_LEASE);
    }
    match report.slowness {
        Some(LeaderSlowness::Commits) => out.put_u16_le(TAG_SLOW_LEADER),
        Some(LeaderSlowness::Awaited) => out.put_u16_le(TAG_AWAITED_LEADER),
        Some(LeaderSlowness::Distant) => out.put_u16_le(TAG_HIGH_LATENCY),
        None => {}
    }
    if report.sync_ms > 0 {
        out.put_u16_le(TAG_SYNC_MS);
        out.put_u32_le(report.sync_ms);
    }
    if report.condition.lacks_quorum {
        out.put_u16_le(TAG_LACKS_QUORUM);
    }
    for shard in &report.condition.late_shards {
        out.put_u16_le(TAG_LATE_SHARD);
        out.put_u16_le(shard.0);
    }
    if report.condition.blocks_publishers {
        out.put_u16_le(TAG_BLOCKS_PUBLISHERS);
    }
    if report.condition.is_disk_short {
        out.put_u16_le(TAG_DISK_SHORT);
    }
    if report.condition.checkpoints_lag {
        out.put_u16_le(TAG_CHECKPOINTS_LAG);
    }
    if let Some((index, _)) = (0..).zip(SHORTAGES_BY_CODE).find(|(_, shortage)| *shortage == report.condition.shortage)
    {
        out.put_u16_le(TAG_SHORTAGE);
        out.put_u8(index);
    }
    if report.large_entry_ms > 0 {
        out.put_u16_le(TAG_LARGE_ENTRY_MS);
        out.put_u16_le(report.large_entry_ms);
    }
    let StorageReport { allowance, data_bytes, progress, receiver_progress } = report.storage;
    out.put_u16_le(TAG_STORAGE);
    out.put_u8(allowance.is_exhausted.into());
    // The allowance is inverted, so that zeros mean no limit.
    for number in [!allowance.bytes, !allowance.max_bytes, data_bytes, progress.0, receiver_progress.0] {
        out.put_u64_le(number);
    }
    out.freeze()
}

fn decode_storage(bytes: &mut Bytes) -> Option<StorageReport> {
    let is_exhausted = bytes.try_get_u8().ok()? != 0;
    let mut number = || bytes.try_get_u64_le().ok();
    Some(StorageReport {
        allowance: Allowance { bytes: !number()?, max_bytes: !number()?, is_exhausted },
        data_bytes: number()?,
        progress: ProgressMark(number()?),
        receiver_progress: ProgressMark(number()?),
    })
}

pub(super) fn decode(mut bytes: Bytes) -> Option<HealthReport> {
    let mut report = HealthReport { system_clock: Wall(bytes.try_get_u64_le().ok()?), ..HealthReport::default() };
    for _ in 0..bytes.try_get_u16_le().ok()? {
        report.suspected_nodes.insert(NodeId(bytes.try_get_u64_le().ok()?));
    }
    while !bytes.is_empty() {
        match bytes.try_get_u16_le().ok()? {
            TAG_NO_CLIENTS_LEFT => report.has_no_clients_left = true,
            TAG_WITNESS => report.is_witness = true,
            TAG_CLUSTER_TIME => {
                let now = Wall(bytes.try_get_u64_le().ok()?);
                report.cluster_time =
                    Some(ReportedClusterTime { now, untrusted_jump_ms: bytes.try_get_u64_le().ok()? });
            }
            TAG_LACKS_LEASE => report.lacks_lease = true,
            TAG_SLOW_LEADER => report.slowness = Some(LeaderSlowness::Commits),
            TAG_AWAITED_LEADER => report.slowness = Some(LeaderSlowness::Awaited),
            TAG_HIGH_LATENCY => report.slowness = Some(LeaderSlowness::Distant),
            TAG_SYNC_MS => report.sync_ms = bytes.try_get_u32_le().ok()?,
            TAG_LACKS_QUORUM => report.condition.lacks_quorum = true,
            TAG_LATE_SHARD => drop(report.condition.late_shards.insert(ShardId(bytes.try_get_u16_le().ok()?))),
            TAG_BLOCKS_PUBLISHERS => report.condition.blocks_publishers = true,
            TAG_DISK_SHORT => report.condition.is_disk_short = true,
            TAG_CHECKPOINTS_LAG => report.condition.checkpoints_lag = true,
            TAG_SHORTAGE => {
                report.condition.shortage = *SHORTAGES_BY_CODE.get(usize::from(bytes.try_get_u8().ok()?))?
            }
            TAG_LARGE_ENTRY_MS => report.large_entry_ms = bytes.try_get_u16_le().ok()?,
            TAG_STORAGE => return Some(HealthReport { storage: decode_storage(&mut bytes)?, ..report }),
            group => drop(report.led_groups.insert(ShardId(group))),
        }
    }
    Some(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::ServingCondition;

    #[test]
    fn the_padding_of_an_older_release_sets_no_limit() {
        let padded = pad_report([&[0; 10][..], &TAG_STORAGE.to_le_bytes()].concat().into());
        assert_eq!(decode(padded), Some(HealthReport::default()));
    }

    #[test]
    fn health_reports_are_encoded_exactly() {
        let basic = HealthReport {
            suspected_nodes: [NodeId(7), NodeId(u64::MAX)].into(),
            led_groups: [ShardId(0), ShardId(16)].into(),
            system_clock: Wall(3),
            ..HealthReport::default()
        };
        let time = Some(ReportedClusterTime { now: Wall(4), untrusted_jump_ms: 5 });
        let with_time = HealthReport { cluster_time: time, ..basic.clone() };
        let slow = HealthReport {
            sync_ms: 1_500,
            lacks_lease: true,
            slowness: Some(LeaderSlowness::Commits),
            ..with_time.clone()
        };
        let storage = StorageReport {
            allowance: Allowance { bytes: 0, max_bytes: 7, is_exhausted: true },
            data_bytes: 8,
            progress: ProgressMark(9),
            receiver_progress: ProgressMark(10),
        };
        let emptied = HealthReport { has_no_clients_left: true, is_witness: true, storage, ..basic.clone() };
        let large = HealthReport { large_entry_ms: 700, slowness: Some(LeaderSlowness::Awaited), ..slow.clone() };
        let unhealthy = SHORTAGES_BY_CODE.map(|shortage| HealthReport {
            condition: ServingCondition {
                lacks_quorum: true,
                late_shards: [ShardId(1), ShardId(2)].into(),
                checkpoints_lag: true,
                blocks_publishers: true,
                shortage,
                is_disk_short: true,
            },
            ..basic.clone()
        });
        for report in [HealthReport::default(), emptied, basic, with_time, slow, large].into_iter().chain(unhealthy) {
            let bytes = encode(&report);
            assert_eq!(decode(pad_report(bytes.clone())).as_ref(), Some(&report));
            assert_eq!(decode(bytes.clone()).as_ref(), Some(&report));
            assert_eq!(decode(bytes.slice(..bytes.len() - 1)), None);
        }
    }
}
