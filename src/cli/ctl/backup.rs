//! `nightjar ctl backup`: downloads a full backup to one file.

use super::super::interrupt::on_interrupt;
use super::super::progress::Progress;
use super::{AdminSession, Failure};
use hyper::Method;
use nightjar_backup::{BackupError, NewFile, Source, Summary, inspect_from};
use nightjar_broker::inspect::Time;
use serde_json::{Value, json};
use std::fs;
use std::io::{self, IsTerminal as _, Write};
use std::path::Path;

const BACKUP_API_PATH: &str = "/api/v1/backup";
const EXPECTED_BYTES_HEADER: &str = "nightjar-expected-bytes";

impl AdminSession {
    pub(super) fn download_backup(&self, path: &Path) -> Result<(), Failure> {
        let failed = |error: io::Error| Failure::Other(format!("{}: {error}", path.display()).into());
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(Failure::Input(
                    "cannot write a backup to a terminal: specify a file or redirect the output".into(),
                ));
            }
            return self.stream_backup(&mut io::stdout().lock(), &failed);
        }
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            // Write directly to a pipe or device. Replacing it with a file would break its other users.
            let mut out = fs::OpenOptions::new().write(true).open(path).map_err(failed)?;
            return self.stream_backup(&mut out, &failed);
        }
        let mut file = NewFile::create(path).map_err(failed)?;
        let part = file.part().to_owned();
        on_interrupt(move || drop(fs::remove_file(part)))?;
        let (progress, mut done) = (Progress::bytes("backup"), 0);
        let downloaded = self.client.download(BACKUP_API_PATH, EXPECTED_BYTES_HEADER, |bytes, expected| {
            done += bytes.len() as u64;
            progress.set(done, expected.max(done));
            file.write_all(bytes).map_err(failed)
        });
        progress.clear();
        let inspected = inspect_from(&mut Source::from_path(file.part()), &mut |_, _| {});
        if let Err(BackupError::Unfinished { why, .. }) = inspected {
            return Err(Failure::Other(format!("the broker aborted the backup: {why}").into()));
        }
        downloaded?;
        let summary = inspected.map_err(|error| match error {
            BackupError::Damaged { .. } => {
                Failure::Other("the connection closed before the backup was complete".into())
            }
            error => error.into(),
        })?;
        file.finish().map_err(failed)?;
        let response = backup_summary_json(path, &summary);
        self.print(&response, |_| format!("{}: a backup {summary}{}\n", path.display(), self.describe_streams()))
    }

    /// The backup file does not count the messages of streams, so the count comes from the broker.
    fn describe_streams(&self) -> String {
        let streams = self.client.call(Method::GET, "/api/v1/streams", None).unwrap_or_default();
        let counts = streams["items"].as_array().into_iter().flatten().filter_map(|stream| stream["messages"].as_u64());
        Some(counts.sum::<u64>())
            .filter(|count| *count > 0)
            .map_or_else(String::new, |count| format!("; the streams now hold {count} messages"))
    }

    fn stream_backup(&self, out: &mut dyn Write, failed: &dyn Fn(io::Error) -> Failure) -> Result<(), Failure> {
        self.client
            .download(BACKUP_API_PATH, EXPECTED_BYTES_HEADER, |bytes, _| out.write_all(bytes).map_err(failed))?;
        out.flush().map_err(failed)
    }
}

fn backup_summary_json(path: &Path, summary: &Summary) -> Value {
    let totals = summary.totals;
    json!({
        "file": path.display().to_string(),
        "bytes": summary.bytes,
        "created_at": Time(summary.created),
        "sessions": totals.sessions,
        "queued": totals.queued,
        "retained": totals.retained,
    })
}
