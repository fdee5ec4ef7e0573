//! Streams full backups and reports the backup status.

use crate::http::response::{ApiError, Json};
use crate::state::AdminState;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use nightjar_backup::{BackupError, BackupStatus};
use nightjar_platform::task;
use std::io::{self, Write};
use std::sync::Arc;
use tokio::sync::mpsc::{Sender, channel};

/// The maximum number of backup chunks that are buffered while the HTTP client is slower than the disk.
const MAX_BUFFERED_CHUNKS: usize = 4;
/// The header that gives the approximate size of the backup, for progress bars.
const EXPECTED_BYTES_HEADER: &str = "nightjar-expected-bytes";

/// Returns the backup status.
pub(crate) async fn backup_status(State(state): State<Arc<AdminState>>) -> Json<BackupStatus> {
    Json(state.node.backups().status())
}

/// Creates a backup and streams it.
pub(crate) async fn create_backup(State(state): State<Arc<AdminState>>) -> Result<Response, ApiError> {
    let backup = state.node.backups().begin().await.map_err(|error| match error {
        BackupError::Busy => ApiError::new(StatusCode::CONFLICT, error.to_string()),
        error => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    })?;
    let expected = backup.expected_bytes().to_string();
    let (sender, mut chunks) = channel(MAX_BUFFERED_CHUNKS);
    let write = move || {
        if let Err(error) = backup.write(ChunkWriter(sender.clone())) {
            tracing::error!(%error, "backup did not complete");
            // Abort the response, so that the receiver cannot mistake it for a complete backup.
            let _ = sender.blocking_send(Err(io::Error::other(error.to_string())));
        }
    };
    // The thread is not joined. It exits when the backup is complete or the receiver disconnects.
    drop(task::isolated_thread("backup", write).map_err(|error| ApiError::internal(&error))?);
    let headers = [
        (header::CONTENT_TYPE.as_str(), "application/octet-stream"),
        (header::CACHE_CONTROL.as_str(), "no-store"),
        (header::CONTENT_DISPOSITION.as_str(), "attachment; filename=\"nightjar.backup\""),
        (EXPECTED_BYTES_HEADER, expected.as_str()),
    ];
    let body = stream::poll_fn(move |context| chunks.poll_recv(context));
    Ok((headers, Body::from_stream(body)).into_response())
}

/// Forwards written bytes to the response body.
struct ChunkWriter(Sender<io::Result<Bytes>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver disconnected"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
