//! The backup file format: a magic line, followed by parts that each have a checksum.
//!
//! ```text
//! "NIGHTJAR BACKUP\n" | part | part | …
//! part: kind u8 | length u32 | content | crc32 u32      little-endian
//! ```
//! The checksum also covers the part's position, which detects missing or reordered parts. In every format version, the
//! first part is JSON and names the release that wrote the file. `docs/backup-format.md` specifies the format.

use crate::{BackupError, Source};
use nightjar_base::Wall;
use nightjar_broker::inspect::Time;
use nightjar_store::{ShardTotals, quantity};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Write};
use std::path::PathBuf;

/// The current format version. Raise it for a new kind of part, or any change that an older reader would misinterpret.
const BACKUP_FORMAT_VERSION: u32 = 1;
pub(crate) const BACKUP_FILE_MAGIC: &[u8; 16] = b"NIGHTJAR BACKUP\n";
/// The maximum length of a part. A longer part is treated as damage, so that a corrupt length cannot exhaust memory.
const MAX_PART_BYTES: u32 = 256 << 20;
const READ_BUFFER_BYTES: usize = 256 << 10;

/// The kind of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum PartKind {
    /// The file header: a [`Begin`] value, encoded as JSON.
    Begin = 1,
    /// A shard number, followed by rows of that shard.
    Rows = 2,
    /// A [`ShardEnd`] value, encoded as JSON. It follows the last rows of a shard.
    Shard = 3,
    /// The name of a file in the data directory, a zero byte, and its content.
    File = 4,
    /// The last part of the file: an [`End`] value, encoded as JSON.
    End = 5,
    /// The reason why the broker aborted the backup. This part is written in place of all remaining parts.
    Failed = 6,
}

impl PartKind {
    fn from_u8(kind: u8) -> Option<Self> {
        [Self::Begin, Self::Rows, Self::Shard, Self::File, Self::End, Self::Failed]
            .into_iter()
            .find(|candidate| *candidate as u8 == kind)
    }
}

/// The header, which is the first part of a backup file. For compatibility, fields may be added but never changed or
/// removed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Begin {
    pub(crate) format: u32,
    /// The Nightjar version that wrote the file.
    pub(crate) version: String,
    /// The start time in milliseconds since the Unix epoch. The file contains everything acknowledged before then.
    #[serde(default)]
    pub(crate) created: u64,
    /// The ID of the broker or cluster, in hexadecimal.
    #[serde(default)]
    pub(crate) broker: String,
    #[serde(default)]
    pub(crate) shards: u16,
}

/// The serde definition of [`ShardTotals`], for one shard or for all shards.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ShardTotals")]
struct ShardTotalsDef {
    sessions: u64,
    queued: u64,
    queued_bytes: u64,
    retained: u64,
    retained_bytes: u64,
    #[serde(default)]
    users: u64,
}

/// The part of a backup file that follows the last rows of a shard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ShardEnd {
    pub(crate) shard: u16,
    /// The time at which the shard's state was copied, in milliseconds since the Unix epoch.
    pub(crate) copied: u64,
    #[serde(with = "ShardTotalsDef")]
    pub(crate) held: ShardTotals,
}

/// The last part of a backup file, with the totals of all shards.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct End {
    #[serde(with = "ShardTotalsDef")]
    pub(crate) held: ShardTotals,
}

/// A summary of a backup's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// When the backup was started.
    pub created: Wall,
    /// The Nightjar version that wrote the backup.
    pub version: String,
    /// The number of shards.
    pub shards: u16,
    /// The totals of all shards.
    pub totals: ShardTotals,
    /// The names of the included files, which hold settings changed at run time.
    pub files: Vec<String>,
    /// The size of the backup file.
    pub bytes: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { created, version, totals: ShardTotals { sessions, queued, retained, users, .. }, .. } = self;
        let (sessions, retained) = (quantity(*sessions, "session"), quantity(*retained, "retained message"));
        write!(f, "of {} by Nightjar {version}: {sessions}, {queued} queued and {retained}", Time(*created))?;
        if *users > 0 {
            write!(f, ", {users} administrative records (users, groups, roles, accounts, keys, webhooks and streams)")?;
        }
        if !self.files.is_empty() {
            write!(f, ", {}", self.files.join(", "))?;
        }
        Ok(())
    }
}

fn part_checksum(number: u64, head: &[u8], content: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(head);
    content.iter().for_each(|bytes| hasher.update(bytes));
    hasher.finalize()
}

/// Writes a backup.
pub(crate) struct Writer<W> {
    out: W,
    part_count: u64,
    bytes_written: u64,
}

impl<W: Write> Writer<W> {
    pub(crate) fn begin(mut out: W, created: Wall, broker: String, shards: u16) -> io::Result<Self> {
        out.write_all(BACKUP_FILE_MAGIC)?;
        let mut writer = Self { out, part_count: 0, bytes_written: BACKUP_FILE_MAGIC.len() as u64 };
        let version = env!("CARGO_PKG_VERSION").to_owned();
        writer.write_json(
            PartKind::Begin,
            &Begin { format: BACKUP_FORMAT_VERSION, version, created: created.0, broker, shards },
        )?;
        Ok(writer)
    }

    pub(crate) fn write_json(&mut self, kind: PartKind, content: &impl Serialize) -> io::Result<()> {
        self.write_part(kind, &[&serde_json::to_vec(content)?])
    }

    pub(crate) fn write_part(&mut self, kind: PartKind, content: &[&[u8]]) -> io::Result<()> {
        let length = content.iter().map(|bytes| bytes.len()).sum::<usize>();
        let length = u32::try_from(length).ok().filter(|length| *length <= MAX_PART_BYTES);
        let length = length.ok_or_else(|| io::Error::other("a part is longer than 256 MiB"))?;
        let mut head = [kind as u8, 0, 0, 0, 0];
        head[1..].copy_from_slice(&length.to_le_bytes());
        self.out.write_all(&head)?;
        content.iter().try_for_each(|bytes| self.out.write_all(bytes))?;
        self.out.write_all(&part_checksum(self.part_count, &head, content).to_le_bytes())?;
        self.part_count += 1;
        self.bytes_written += u64::from(length) + 9;
        Ok(())
    }

    /// Flushes the output and returns the size of the file.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        self.out.flush()?;
        Ok(self.bytes_written)
    }
}

/// Reads a backup, verifying each part's checksum before its content is used.
pub(crate) struct Reader {
    path: PathBuf,
    input: BufReader<File>,
    file_length: u64,
    /// The file offset at which the next part begins.
    next_part_offset: u64,
    part_count: u64,
    part_content: Vec<u8>,
    pub(crate) header: Begin,
}

impl Reader {
    pub(crate) fn open(source: &mut Source) -> Result<Self, BackupError> {
        let (file, path) = (source.open(), source.name());
        let failed = |error| BackupError::io(path, error);
        let file = file.map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if !metadata.is_file() {
            let why = "a backup is read twice, so it must be a regular file: save it to a file first";
            return Err(failed(io::Error::new(io::ErrorKind::InvalidInput, why)));
        }
        let length = metadata.len();
        let begin = Begin { format: 0, version: String::new(), created: 0, broker: String::new(), shards: 0 };
        let mut reader = Self {
            path: path.to_owned(),
            input: BufReader::with_capacity(READ_BUFFER_BYTES, file),
            file_length: length,
            next_part_offset: 0,
            part_count: 0,
            part_content: Vec::new(),
            header: begin,
        };
        let mut magic = [0; BACKUP_FILE_MAGIC.len()];
        if reader.input.read_exact(&mut magic).is_err() || magic != *BACKUP_FILE_MAGIC {
            return Err(BackupError::NoBackup(path.to_owned()));
        }
        reader.next_part_offset = BACKUP_FILE_MAGIC.len() as u64;
        if reader.read_next_part()? != PartKind::Begin {
            return Err(reader.damage_error(BACKUP_FILE_MAGIC.len() as u64, "the header is missing"));
        }
        reader.header = reader.parse_json()?;
        if reader.header.format > BACKUP_FORMAT_VERSION {
            return Err(reader.newer_format_error(format!("format {}", reader.header.format)));
        }
        Ok(reader)
    }

    /// Reads the next part.
    pub(crate) fn read_next_part(&mut self) -> Result<PartKind, BackupError> {
        let at = self.next_part_offset;
        let mut head = [0; 5];
        let remaining = self.file_length.saturating_sub(at);
        if remaining < head.len() as u64 {
            return Err(self.damage_error(at, "the file ends before its last part"));
        }
        self.input.read_exact(&mut head).map_err(|source| BackupError::io(&self.path, source))?;
        let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]);
        let size = u64::from(length) + 9;
        if size > remaining {
            return Err(self.damage_error(
                at,
                &format!("the part at that offset needs {size} bytes, but only {remaining} remain"),
            ));
        }
        if length > MAX_PART_BYTES {
            return Err(self.damage_error(at, "the part exceeds the maximum length"));
        }
        self.part_content.resize(length as usize, 0);
        let mut crc = [0; 4];
        let read = self.input.read_exact(&mut self.part_content).and_then(|()| self.input.read_exact(&mut crc));
        read.map_err(|source| BackupError::io(&self.path, source))?;
        if u32::from_le_bytes(crc) != part_checksum(self.part_count, &head, &[&self.part_content]) {
            return Err(self.damage_error(at, "the part has an invalid checksum"));
        }
        self.part_count += 1;
        self.next_part_offset += size;
        match PartKind::from_u8(head[0]) {
            Some(PartKind::Failed) => {
                let why = String::from_utf8_lossy(&self.part_content).into_owned();
                Err(BackupError::Unfinished { path: self.path.clone(), why })
            }
            Some(PartKind::End) if self.next_part_offset != self.file_length => {
                Err(self.damage_error(self.next_part_offset, "unexpected data follows the last part"))
            }
            Some(kind) => Ok(kind),
            None => Err(self.damage_error(at, &format!("unknown part kind {}", head[0]))),
        }
    }

    /// Parses the current part as JSON.
    pub(crate) fn parse_json<T: DeserializeOwned>(&self) -> Result<T, BackupError> {
        let parsed = serde_json::from_slice(&self.part_content);
        parsed.map_err(|error| {
            self.damage_error(self.next_part_offset - self.part_content.len() as u64 - 9, &error.to_string())
        })
    }

    /// The shard number and rows of the current part.
    pub(crate) fn current_part_rows(&self) -> Result<(u16, &[u8]), BackupError> {
        let rows = self.part_content.split_first_chunk().map(|(shard, rows)| (u16::from_le_bytes(*shard), rows));
        let rows = rows.filter(|(shard, _)| *shard < self.header.shards);
        rows.ok_or_else(|| self.damage_error(self.next_part_offset, "the preceding rows belong to no shard"))
    }

    /// The file name and content of the current part.
    pub(crate) fn current_part_file(&self) -> Result<(&str, &[u8]), BackupError> {
        let name = self.part_content.iter().position(|byte| *byte == 0).map(|end| self.part_content.split_at(end));
        let name = name.and_then(|(name, content)| Some((std::str::from_utf8(name).ok()?, &content[1..])));
        name.ok_or_else(|| self.damage_error(self.next_part_offset, "the preceding file has no name"))
    }

    /// The number of bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.next_part_offset
    }

    pub(crate) fn file_length(&self) -> u64 {
        self.file_length
    }

    pub(crate) fn damage_error(&self, offset: u64, what: &str) -> BackupError {
        BackupError::Damaged { path: self.path.clone(), offset, what: what.to_owned() }
    }

    pub(crate) fn newer_format_error(&self, what: String) -> BackupError {
        BackupError::Newer { path: self.path.clone(), version: self.header.version.clone(), what }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Writes a backup with a header of the given format, followed by `parts`.
    fn write_test_backup(path: &std::path::Path, format: u32, parts: &[(PartKind, &[u8])]) {
        let mut writer = Writer { out: File::create(path).unwrap(), part_count: 0, bytes_written: 0 };
        writer.out.write_all(BACKUP_FILE_MAGIC).unwrap();
        let begin = Begin { format, version: "7.8.9".to_owned(), created: 5, broker: "ab".to_owned(), shards: 0 };
        writer.write_json(PartKind::Begin, &begin).unwrap();
        parts.iter().for_each(|(kind, content)| writer.write_part(*kind, &[content]).unwrap());
        writer.finish().unwrap();
    }

    #[test]
    fn a_newer_file_names_the_version_that_reads_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        let end = serde_json::to_vec(&End { held: ShardTotals::default() }).unwrap();
        let read = || crate::inspect_from(&mut crate::Source::from_path(&path), &mut |_, _| {});
        write_test_backup(&path, BACKUP_FORMAT_VERSION, &[(PartKind::File, b"bridges.toml\0x"), (PartKind::End, &end)]);
        assert_eq!(read().unwrap().files, ["bridges.toml"]);
        for (format, named) in
            [(BACKUP_FORMAT_VERSION + 1, &b"bridges.toml\0x"[..]), (BACKUP_FORMAT_VERSION, b"users\0x")]
        {
            write_test_backup(&path, format, &[(PartKind::File, named), (PartKind::End, &end)]);
            let error = read().unwrap_err();
            assert!(matches!(&error, BackupError::Newer { version, .. } if version == "7.8.9"), "{error}");
            assert!(error.to_string().contains("use 7.8.9 or later"), "{error}");
        }
        write_test_backup(&path, BACKUP_FORMAT_VERSION, &[(PartKind::Failed, b"the disk is full")]);
        assert!(matches!(read(), Err(BackupError::Unfinished { why, .. }) if why == "the disk is full"));
        write_test_backup(&path, BACKUP_FORMAT_VERSION, &[]);
        assert!(matches!(read(), Err(BackupError::Damaged { .. })));
    }
}
