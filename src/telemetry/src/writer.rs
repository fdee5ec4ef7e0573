//! Writes log lines on a dedicated thread, so that a slow or stalled reader of standard error cannot block the threads
//! that serve connections.
//!
//! Lines that do not fit into the queue are dropped and counted, and the count is logged as soon as possible. Only an
//! error line blocks until it is written, because the process may exit next. After one timeout, error lines stop
//! blocking until the writer thread finishes a write.

use nightjar_platform::task;
use parking_lot::{Condvar, Mutex};
use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum number of lines in the queue.
const MAX_QUEUED_LINES: usize = 8_192;
/// Audit lines may fill the queue to this multiple of its limit, because one request may contain thousands of commands.
const AUDIT_QUEUE_FACTOR: usize = 32;
/// How often [`written`] checks whether the queued lines have been written.
const WRITTEN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_WRITTEN_POLLS: usize = 500;
/// How long lines are collected before they are written together. Waking the thread and writing for each line would
/// cost more than the connection that the line is about.
const WRITE_BATCH_DELAY: Duration = Duration::from_millis(10);
/// The maximum time that a flush waits, in case the reader of the log has stopped reading.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static GLOBAL_LOG_SENDER: OnceLock<Sender> = OnceLock::new();

#[derive(Clone, Debug)]
pub(super) struct Sender(Arc<WriterState>);

#[derive(Debug)]
struct WriterState {
    max_lines: usize,
    /// Whether lines begin with a priority prefix for journald (sd-daemon(3)).
    has_journald_prefixes: bool,
    queue: Mutex<Queue>,
    /// Wakes the writer thread when there are lines to write.
    lines_queued: Condvar,
    /// Wakes the threads that wait for a flush, after a batch of lines was written.
    lines_written: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    text: Vec<u8>,
    line_count: usize,
    /// The number of lines that were dropped because the queue was full, and whose loss is not logged yet.
    lost_line_count: u64,
    /// The total number of lines ever queued.
    total_lines_queued: u64,
    total_lines_written: u64,
    /// Whether a flush is waiting, so that the queued lines should be written without the batching delay.
    is_flushing: bool,
    /// Whether a flush has timed out, and nothing was written since.
    has_timed_out: bool,
}

/// Formats the line that reports how many lines were lost.
pub(super) type LostLinesFormatter = fn(u64) -> String;

/// Starts the writer thread.
pub(super) fn start(
    out: Box<dyn Write + Send>,
    has_journald_prefixes: bool,
    lost: LostLinesFormatter,
) -> io::Result<Sender> {
    let sender = start_writer_thread(out, (MAX_QUEUED_LINES, has_journald_prefixes), lost)?;
    // A process has only one log. If it exists already, the caller's setup fails, and [`flush`] keeps using the
    // existing log.
    let _ = GLOBAL_LOG_SENDER.set(sender.clone());
    Ok(sender)
}

/// Waits until all lines so far are written, or until the writer thread has made no progress for [`FLUSH_TIMEOUT`].
pub fn flush() {
    if let Some(log) = GLOBAL_LOG_SENDER.get() {
        log.flush();
    }
}

/// The async version of [`flush`]. It gives up after `MAX_WRITTEN_POLLS` checks, which take at least half a second.
pub async fn written() {
    let Some(Sender(log)) = GLOBAL_LOG_SENDER.get() else { return };
    let wanted = log.queue.lock().total_lines_queued;
    for _ in 0..MAX_WRITTEN_POLLS {
        {
            let mut queue = log.queue.lock();
            if queue.total_lines_written >= wanted {
                return;
            }
            queue.is_flushing = true;
            log.lines_queued.notify_one();
        }
        task::sleep(WRITTEN_POLL_INTERVAL).await;
    }
}

fn start_writer_thread(
    out: Box<dyn Write + Send>,
    (max_lines, has_journald_prefixes): (usize, bool),
    lost: LostLinesFormatter,
) -> io::Result<Sender> {
    let (queue, lines_queued, lines_written) = (Mutex::default(), Condvar::new(), Condvar::new());
    let shared = WriterState { max_lines, has_journald_prefixes, queue, lines_queued, lines_written };
    let sender = Sender(Arc::new(shared));
    let shared = Arc::clone(&sender.0);
    task::thread("log", move || run(out, &shared, lost))?;
    Ok(sender)
}

fn run(mut out: Box<dyn Write + Send>, shared: &WriterState, format_lost: LostLinesFormatter) {
    let mut text = Vec::new();
    loop {
        let mut queue = shared.queue.lock();
        while queue.line_count == 0 && queue.lost_line_count == 0 {
            shared.lines_queued.wait(&mut queue);
        }
        if !queue.is_flushing {
            shared.lines_queued.wait_for(&mut queue, WRITE_BATCH_DELAY);
        }
        std::mem::swap(&mut text, &mut queue.text);
        let lost = std::mem::take(&mut queue.lost_line_count);
        let accepted = queue.total_lines_queued;
        queue.line_count = 0;
        drop(queue);
        // Ignore write errors, because there is nowhere to report a failure of the log itself.
        let _ = out.write_all(&text);
        if lost > 0 {
            let priority = if shared.has_journald_prefixes { journald_priority_prefix(Level::WARN) } else { "" };
            let _ = writeln!(out, "{priority}{}", format_lost(lost));
        }
        let _ = out.flush();
        text.clear();
        let mut queue = shared.queue.lock();
        (queue.total_lines_written, queue.is_flushing, queue.has_timed_out) =
            (accepted, queue.total_lines_queued > accepted && queue.is_flushing, false);
        shared.lines_written.notify_all();
    }
}

/// The line prefix from which journald reads the priority.
pub(super) fn journald_priority_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

impl Sender {
    fn push(&self, line: &[u8], is_audit: bool) {
        let mut queue = self.0.queue.lock();
        if queue.line_count >= self.0.max_lines * if is_audit { AUDIT_QUEUE_FACTOR } else { 1 } {
            queue.lost_line_count += 1;
            return;
        }
        queue.text.extend_from_slice(line);
        queue.line_count += 1;
        queue.total_lines_queued += 1;
        if queue.line_count == 1 {
            self.0.lines_queued.notify_one();
        }
    }

    fn flush(&self) {
        let mut queue = self.0.queue.lock();
        let wanted = queue.total_lines_queued;
        while queue.total_lines_written < wanted && !queue.has_timed_out {
            queue.is_flushing = true;
            self.0.lines_queued.notify_one();
            if self.0.lines_written.wait_for(&mut queue, FLUSH_TIMEOUT).timed_out() {
                queue.has_timed_out = true;
            }
        }
    }
}

/// The text of one event, which is queued when this is dropped.
pub(super) struct Event<'a> {
    sender: &'a Sender,
    line: Vec<u8>,
    is_error: bool,
    is_audit: bool,
}

impl<'a> MakeWriter<'a> for Sender {
    type Writer = Event<'a>;

    fn make_writer(&'a self) -> Event<'a> {
        Event { sender: self, line: Vec::new(), is_error: false, is_audit: false }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Event<'a> {
        let line =
            if self.0.has_journald_prefixes { journald_priority_prefix(*event.level()).into() } else { Vec::new() };
        Event { sender: self, line, is_error: *event.level() == Level::ERROR, is_audit: event.target() == crate::AUDIT }
    }
}

impl Write for Event<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.line.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Event<'_> {
    fn drop(&mut self) {
        if !self.line.is_empty() {
            self.sender.push(&self.line, self.is_audit);
            if self.is_error {
                self.sender.flush();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::Mutex;

    /// A writer that blocks while the test holds its `gate` lock, like a stalled reader of the log.
    #[derive(Clone, Default)]
    struct GatedWriter {
        gate: Arc<Mutex<()>>,
        output: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for GatedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _open = self.gate.lock().unwrap();
            self.output.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn format_lost(lost: u64) -> String {
        format!("lost {lost}")
    }

    #[test]
    fn lines_are_written_complete_and_in_order() {
        let out = GatedWriter::default();
        let log = start_writer_thread(Box::new(out.clone()), (8, false), format_lost).unwrap();
        for line in ["one\n", "two\n"] {
            let mut event = log.make_writer();
            let (start, rest) = line.split_at(2);
            event.write_all(start.as_bytes()).unwrap();
            event.write_all(rest.as_bytes()).unwrap();
        }
        log.flush();
        assert_eq!(*out.output.lock().unwrap(), b"one\ntwo\n");
    }

    #[test]
    fn lines_are_dropped_and_counted_while_the_reader_is_blocked() {
        let out = GatedWriter::default();
        let log = start_writer_thread(Box::new(out.clone()), (4, false), format_lost).unwrap();
        let closed_gate = out.gate.lock().unwrap();
        // At most one batch is being written and four lines wait; no call blocks.
        for _ in 0..100 {
            log.make_writer().write_all(b"line\n").unwrap();
        }
        drop(closed_gate);
        while !String::from_utf8_lossy(&out.output.lock().unwrap()).contains("lost") {
            std::thread::yield_now();
        }
        let text = String::from_utf8(out.output.lock().unwrap().clone()).unwrap();
        assert!(text.contains("lost 9"), "{text}");
    }
}
