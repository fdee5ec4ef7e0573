//! Verifies a backup, and restores it into an empty data directory.

use crate::bridges::{OVERRIDES_FILE_NAME, StoredBridges};
use crate::format::{End, PartKind, Reader, ShardEnd, Summary};
use crate::{BackupError, Source};
use nightjar_base::{Owner, ShardId, Wall};
use nightjar_broker::LASTING;
use nightjar_platform::entropy;
use nightjar_shard::Shard;
use nightjar_store::{Restoration, RestoredShard, ShardTotals, StoreError};
use std::collections::HashSet;
use std::path::Path;

/// A callback that receives the numbers of processed and total bytes.
pub(crate) type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// A summary of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The totals of the restored data.
    pub totals: ShardTotals,
    /// The number of subscriptions of all sessions.
    pub subscriptions: u64,
}

/// The files in a data directory that a backup may hold.
const RESTORABLE_FILE_NAMES: &[&str] = &[OVERRIDES_FILE_NAME];

/// The decoded content of a backup part.
enum Part<'a> {
    Rows(ShardId, &'a [u8]),
    Shard(ShardEnd),
    File(&'a str, &'a [u8]),
}

/// Calls `visit` with every part, and returns the final [`End`] part.
fn read_parts(
    reader: &mut Reader,
    progress: Progress<'_>,
    visit: &mut dyn FnMut(Part<'_>, &Reader) -> Result<(), BackupError>,
) -> Result<End, BackupError> {
    let mut shards = 0;
    loop {
        let part = match reader.read_next_part()? {
            PartKind::Rows => reader.current_part_rows().map(|(shard, rows)| Part::Rows(ShardId(shard), rows))?,
            PartKind::Shard => match reader.parse_json::<ShardEnd>()? {
                end if end.shard == shards && shards < reader.header.shards => {
                    shards += 1;
                    Part::Shard(end)
                }
                _ => return Err(reader.damage_error(reader.bytes_read(), "the preceding part ends a different shard")),
            },
            PartKind::File => match reader.current_part_file()? {
                (name, content) if RESTORABLE_FILE_NAMES.contains(&name) => Part::File(name, content),
                (name, _) => return Err(reader.newer_format_error(format!("the part {name:?}"))),
            },
            PartKind::End if shards == reader.header.shards => return reader.parse_json(),
            _ => return Err(reader.damage_error(reader.bytes_read(), "the preceding part is out of order")),
        };
        visit(part, reader)?;
        progress(reader.bytes_read(), reader.file_length());
    }
}

/// Reads a whole backup and summarizes its contents.
///
/// # Errors
/// When the file is not a backup, or is damaged, incomplete or of a newer format.
pub fn inspect_from(source: &mut Source, progress: Progress<'_>) -> Result<Summary, BackupError> {
    Ok(inspect(source, progress)?.0)
}

/// Like [`inspect_from`], but also finds the backup's bridges.
///
/// # Errors
/// The same as those of [`inspect_from`].
pub fn inspect(source: &mut Source, progress: Progress<'_>) -> Result<(Summary, StoredBridges), BackupError> {
    let mut reader = Reader::open(source)?;
    let (mut files, mut bridges) = (Vec::new(), StoredBridges::default());
    let End { held } = read_parts(&mut reader, progress, &mut |part, _| {
        match part {
            Part::Rows(_, rows) => bridges.add_rows(rows),
            Part::Shard(_) => {}
            Part::File(name, content) => {
                files.push(name.to_owned());
                if name == OVERRIDES_FILE_NAME {
                    bridges.set_overrides(content);
                }
            }
        }
        Ok(())
    })?;
    let summary = Summary {
        created: Wall(reader.header.created),
        version: reader.header.version.clone(),
        shards: reader.header.shards,
        totals: held,
        files,
        bytes: reader.file_length(),
    };
    Ok((summary, bridges))
}

/// Restores a backup into the empty directory `directory`, for a node that starts at `now` or later. Without `now`, the
/// restore assumes that no time has passed since the backup. `bridge_overrides` replace the backup's run-time
/// changes to bridges. Also returns the time at which the backup was complete.
///
/// # Errors
/// When the directory is in use or not empty, or the backup cannot be read. The directory is then unchanged.
pub fn restore(
    source: &mut Source,
    directory: &Path,
    now: Option<Wall>,
    bridge_overrides: Option<&str>,
    progress: Progress<'_>,
) -> Result<(Restored, Wall), BackupError> {
    let mut reader = Reader::open(source)?;
    let previous_id = u64::from_str_radix(&reader.header.broker, 16).unwrap_or_default();
    // Keep the bits of the broker ID by which remote brokers recognize this broker's bridges, so that the bridges can
    // resume their remote sessions.
    let node = previous_id & LASTING | entropy::u64() & !LASTING;
    let mut restoration = Restoration::begin(directory, node, reader.header.shards)?;
    let (mut restored, mut backed_up_at) = (Restored::default(), Wall(0));
    read_parts(&mut reader, progress, &mut |part, reader| {
        match part {
            Part::Rows(shard, rows) => restoration.write_rows(shard, rows)?,
            Part::Shard(ShardEnd { shard, copied, .. }) => {
                let loaded = restoration.load_shard(ShardId(shard));
                let RestoredShard { totals, subscriptions } = loaded.map_err(|error| match error {
                    StoreError::NewerFormat { found, .. } => {
                        reader.newer_format_error(format!("rows of format {found}"))
                    }
                    error => error.into(),
                })?;
                restored.totals = restored.totals.plus(totals);
                restored.subscriptions += subscriptions;
                backed_up_at = backed_up_at.max(Wall(copied));
                let state = &mut restoration.shards()[usize::from(shard)];
                state.resume_copy(Wall(copied), now.unwrap_or(Wall(copied)));
                state.widen_gaps(entropy::u64(), &|client_id| Owner::bridge_name(client_id).is_some());
                restoration.save()?;
            }
            Part::File(name, content) => restoration.add_file(name, content)?,
        }
        Ok(())
    })?;
    if let Some(text) = bridge_overrides {
        restoration.add_file(OVERRIDES_FILE_NAME, text.as_bytes())?;
    }
    let open: HashSet<_> = restoration.shards().iter().flat_map(Shard::open_publications).collect();
    restoration.shards().iter_mut().for_each(|shard| shard.keep_publications(&|id| open.contains(&id)));
    if let Some(now) = now {
        restoration.stop_time(now)?;
    }
    restoration.finish()?;
    Ok((restored, backed_up_at))
}
