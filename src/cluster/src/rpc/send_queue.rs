//! The bounded send queue of a connection. Each write batches the queued items into one message, up to a size limit.

use crate::rpc::proto;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;
use tokio_stream::Stream;

/// The target size of a batch. It is large enough to amortize the cost per message, and small enough that the receiver
/// can handle the first items while the rest are in transit.
const BATCH_BYTES: usize = 256 * 1024;

/// An item of a [`SendQueue`].
pub(crate) trait Item: Send + Unpin + 'static {
    /// The message that holds several items.
    type Message;
    /// The approximate size on the wire.
    fn wire_bytes(&self) -> usize;
    /// Puts items into one message.
    fn batch(items: Vec<Self>) -> Self::Message
    where
        Self: Sized;
}

/// The reason why a queue rejected an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushError {
    /// The queue has reached its size limit.
    Full,
    /// The connection is closed.
    Closed,
}

/// The items that wait to be written to a connection.
#[derive(Debug)]
pub(crate) struct SendQueue<T> {
    state: Mutex<QueueState<T>>,
    /// Notified after each write, and when the queue is closed.
    written: Notify,
}

#[derive(Debug)]
struct QueueState<T> {
    waiting: VecDeque<T>,
    bytes: usize,
    writer: Option<Waker>,
    phase: QueuePhase,
}

#[derive(Debug, PartialEq, Eq)]
enum QueuePhase {
    /// The handshake is not complete, so queued items are not written yet.
    BeforeHandshake,
    Open,
    Closed,
}

impl<T: Item> SendQueue<T> {
    /// A queue from which nothing is written before [`Self::open`].
    pub(crate) fn new() -> Arc<Self> {
        let state = QueueState { waiting: VecDeque::new(), bytes: 0, writer: None, phase: QueuePhase::BeforeHandshake };
        Arc::new(Self { state: Mutex::new(state), written: Notify::new() })
    }

    /// Appends `item`, unless the queue is not empty and would exceed `max_bytes`.
    pub(crate) fn push(&self, item: T, max_bytes: usize) -> Result<(), PushError> {
        let bytes = item.wire_bytes();
        let writer = {
            let mut state = self.state.lock();
            if state.phase == QueuePhase::Closed {
                return Err(PushError::Closed);
            }
            if !state.waiting.is_empty() && state.bytes + bytes > max_bytes {
                return Err(PushError::Full);
            }
            state.waiting.push_back(item);
            state.bytes += bytes;
            state.writer.take()
        };
        if let Some(writer) = writer {
            writer.wake();
        }
        Ok(())
    }

    /// Lets the connection write the queued items.
    pub(crate) fn open(&self) {
        self.set_phase(QueuePhase::Open);
    }

    /// Drops all items and rejects new ones.
    pub(crate) fn close(&self) {
        self.set_phase(QueuePhase::Closed);
        self.written.notify_one();
    }

    fn set_phase(&self, phase: QueuePhase) {
        let (dropped, writer) = {
            let mut state = self.state.lock();
            if state.phase == QueuePhase::Closed {
                return;
            }
            state.phase = phase;
            let is_closed = state.phase == QueuePhase::Closed;
            (if is_closed { std::mem::take(&mut state.waiting) } else { VecDeque::new() }, state.writer.take())
        };
        drop(dropped);
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Waits until at most `max_bytes` are queued, or the queue is closed. Only one task may wait at a time.
    pub(crate) async fn wait_below(&self, max_bytes: usize) {
        loop {
            {
                let state = self.state.lock();
                if state.bytes <= max_bytes || state.phase == QueuePhase::Closed {
                    return;
                }
            }
            self.written.notified().await;
        }
    }

    fn poll_message(&self, context: &mut Context<'_>) -> Poll<Option<T::Message>> {
        let mut items = Vec::new();
        {
            let mut state = self.state.lock();
            if state.phase == QueuePhase::Closed {
                return Poll::Ready(None);
            }
            let mut batch_bytes = 0;
            while state.phase == QueuePhase::Open {
                let Some(next) = state.waiting.front() else { break };
                let bytes = next.wire_bytes();
                // An item that does not fit starts the next batch, even if it exceeds the limit alone.
                if batch_bytes > 0 && batch_bytes + bytes > BATCH_BYTES {
                    break;
                }
                batch_bytes += bytes;
                items.extend(state.waiting.pop_front());
            }
            state.bytes -= batch_bytes;
            if items.is_empty() {
                state.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        self.written.notify_one();
        Poll::Ready(Some(T::batch(items)))
    }
}

/// The stream that a connection writes: the handshake, then the queue. Dropping it closes the queue.
#[derive(Debug)]
pub(crate) struct Writer<T: Item> {
    hello: Option<T::Message>,
    queue: Arc<SendQueue<T>>,
}

impl<T: Item> Writer<T> {
    pub(crate) fn new(hello: T::Message, queue: Arc<SendQueue<T>>) -> Self {
        Self { hello: Some(hello), queue }
    }
}

impl<T: Item<Message: Unpin>> Stream for Writer<T> {
    type Item = T::Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.hello.take() {
            Some(hello) => Poll::Ready(Some(hello)),
            None => self.queue.poll_message(context),
        }
    }
}

impl<T: Item> Drop for Writer<T> {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// An upper bound for the encoding overhead of one item, in bytes.
const ITEM_OVERHEAD: usize = 24;

impl Item for proto::Request {
    type Message = proto::Requests;

    fn wire_bytes(&self) -> usize {
        self.payload.len() + ITEM_OVERHEAD
    }

    fn batch(requests: Vec<Self>) -> proto::Requests {
        proto::Requests { hello: None, requests }
    }
}
