//! Response bodies that are sent while they are encoded. Escaping can make a payload six times as large.

use crate::http::response::Json;
use axum::body::{Body, Bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use nightjar_platform::task;
use serde::Serialize;
use std::future::ready;
use std::io::{self, BufWriter, Write};
use tokio::sync::mpsc;

/// Messages of up to this size in total are encoded at once, which needs no thread.
pub(crate) const MAX_BUFFERED_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 64 << 10;

struct ChunkWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0.blocking_send(Ok(Bytes::copy_from_slice(chunk))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The output of `write`, which runs in a thread, and no faster than the caller reads. A failure aborts the response.
pub(crate) fn chunks(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> BoxStream<'static, io::Result<Bytes>> {
    let (sender, mut receiver) = mpsc::channel(2);
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender));
    let encode = task::blocking("api-encode", move || write(&mut out).and_then(|()| out.flush()));
    let failure = stream::once(encode).filter_map(|written| ready(written.flatten().err().map(Err)));
    stream::select(stream::poll_fn(move |context| receiver.poll_recv(context)), failure).boxed()
}

/// A JSON response for a page whose messages have `message_bytes` in total.
pub(crate) fn json_page(page: impl Serialize + Send + 'static, message_bytes: usize) -> Response {
    if message_bytes <= MAX_BUFFERED_BYTES {
        return Json(page).into_response();
    }
    let body = Body::from_stream(chunks(move |out| Ok(serde_json::to_writer(out, &page)?)));
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], body).into_response()
}
