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
const TARGET_BATCH_BYTES: usize = 256 * 1024;

/// An item of a [`SendQueue`].
pub(crate) trait Item: Send + Unpin + 'static {
    /// The gRPC message that carries a batch of items.
    type Message;
    /// The approximate size of the item on the wire, in bytes.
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
    batch_written: Notify,
}

#[derive(Debug)]
struct QueueState<T> {
    queued_items: VecDeque<T>,
    queued_bytes: usize,
    writer_waker: Option<Waker>,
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
    /// Creates an empty queue, which writes nothing until [`Self::open`] is called.
    pub(crate) fn new() -> Arc<Self> {
        let state = QueueState {
            queued_items: VecDeque::new(),
            queued_bytes: 0,
            writer_waker: None,
            phase: QueuePhase::BeforeHandshake,
        };
        Arc::new(Self { state: Mutex::new(state), batch_written: Notify::new() })
    }

    /// Appends `item`, unless the queue is not empty and would exceed `max_bytes`.
    pub(crate) fn push(&self, item: T, max_bytes: usize) -> Result<(), PushError> {
        let bytes = item.wire_bytes();
        let writer = {
            let mut state = self.state.lock();
            if state.phase == QueuePhase::Closed {
                return Err(PushError::Closed);
            }
            if !state.queued_items.is_empty() && state.queued_bytes + bytes > max_bytes {
                return Err(PushError::Full);
            }
            state.queued_items.push_back(item);
            state.queued_bytes += bytes;
            state.writer_waker.take()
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
        self.batch_written.notify_one();
    }

    fn set_phase(&self, phase: QueuePhase) {
        let (dropped, writer) = {
            let mut state = self.state.lock();
            if state.phase == QueuePhase::Closed {
                return;
            }
            state.phase = phase;
            let is_closed = state.phase == QueuePhase::Closed;
            (
                if is_closed { std::mem::take(&mut state.queued_items) } else { VecDeque::new() },
                state.writer_waker.take(),
            )
        };
        drop(dropped);
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Waits until at most `max_bytes` are queued, or the queue is closed. Only one task may wait at a time.
    pub(crate) async fn wait_until_size_below(&self, max_bytes: usize) {
        loop {
            {
                let state = self.state.lock();
                if state.queued_bytes <= max_bytes || state.phase == QueuePhase::Closed {
                    return;
                }
            }
            self.batch_written.notified().await;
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
                let Some(next) = state.queued_items.front() else { break };
                let bytes = next.wire_bytes();
                // An item that does not fit into this batch starts the next one. A batch's first item is always taken,
                // even if it exceeds the limit.
                if batch_bytes > 0 && batch_bytes + bytes > TARGET_BATCH_BYTES {
                    break;
                }
                batch_bytes += bytes;
                items.extend(state.queued_items.pop_front());
            }
            state.queued_bytes -= batch_bytes;
            if items.is_empty() {
                state.writer_waker = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        self.batch_written.notify_one();
        Poll::Ready(Some(T::batch(items)))
    }
}

/// The stream that a connection writes: the handshake, then the queue. Dropping it closes the queue.
#[derive(Debug)]
pub(crate) struct OutgoingStream<T: Item> {
    hello: Option<T::Message>,
    queue: Arc<SendQueue<T>>,
}

impl<T: Item> OutgoingStream<T> {
    pub(crate) fn new(hello: T::Message, queue: Arc<SendQueue<T>>) -> Self {
        Self { hello: Some(hello), queue }
    }
}

impl<T: Item<Message: Unpin>> Stream for OutgoingStream<T> {
    type Item = T::Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.hello.take() {
            Some(hello) => Poll::Ready(Some(hello)),
            None => self.queue.poll_message(context),
        }
    }
}

impl<T: Item> Drop for OutgoingStream<T> {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// An upper bound for the encoding overhead of one item, in bytes.
const ITEM_OVERHEAD_BYTES: usize = 24;

impl Item for proto::Request {
    type Message = proto::Requests;

    fn wire_bytes(&self) -> usize {
        self.payload.len() + ITEM_OVERHEAD_BYTES
    }

    fn batch(requests: Vec<Self>) -> proto::Requests {
        proto::Requests { hello: None, requests }
    }
}
