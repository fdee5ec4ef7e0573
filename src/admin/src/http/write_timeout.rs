//! A socket with a write timeout, so that a client that does not read cannot hold a connection indefinitely.

use hyper::rt::{Read, ReadBufCursor, Write};
use nightjar_platform::task;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// How long a write may make no progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// Wraps a socket and fails if a write makes no progress.
pub(crate) struct TimedWriter<I> {
    inner: I,
    /// Set while a write is pending.
    deadline: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    timeout: Duration,
}

impl<I> TimedWriter<I> {
    pub(crate) fn new(inner: I) -> Self {
        Self { inner, deadline: None, timeout: WRITE_TIMEOUT }
    }

    /// Returns the result of a write, or an error if it has been pending for too long.
    fn apply_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.deadline = None;
            return written;
        }
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(task::sleep(self.timeout)));
        deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<I: Read + Unpin> Read for TimedWriter<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<I: Write + Unpin> Write for TimedWriter<I> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.apply_write_timeout(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(context);
        self.apply_write_timeout(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.inner).poll_shutdown(context);
        self.apply_write_timeout(context, shut)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.apply_write_timeout(context, written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper_util::rt::TokioIo;
    use std::future::poll_fn;

    #[tokio::test]
    async fn writing_to_a_stalled_reader_times_out() {
        let (here, _there) = tokio::io::duplex(64);
        let mut writer = TimedWriter::new(TokioIo::new(here));
        writer.timeout = Duration::from_millis(1);
        let chunk = [0; 1000];
        let error = loop {
            match poll_fn(|context| Pin::new(&mut writer).poll_write(context, &chunk)).await {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
