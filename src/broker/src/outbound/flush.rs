//! Batches socket writes. A delivery only appends to the client's outbox and schedules the client here.
//!
//! At the end of each event-loop pass, the thread writes every scheduled outbox with one system call per client,
//! whichever thread the client lives on. If very many were scheduled in one pass, those of other threads are
//! transferred to these.

use crate::outbound::client::ClientHandle;
use crate::outbound::event_loop::EventLoop;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// From this many scheduled clients on, those of other threads are transferred.
const TRANSFER_FROM: usize = 32;
/// Buffers that are pooled, and the largest one.
const POOL_SIZE: usize = 64;
const POOL_BUFFER: usize = 64 * 1024;

/// Where other threads leave clients for this thread to write to.
#[derive(Default)]
pub(crate) struct FlushInbox {
    handed_over: Mutex<Vec<Arc<ClientHandle>>>,
    flusher: Mutex<Option<Waker>>,
}

impl FlushInbox {
    fn take_over(&self, clients: Vec<Arc<ClientHandle>>) {
        self.handed_over.lock().extend(clients);
        if let Some(waker) = &*self.flusher.lock() {
            waker.wake_by_ref();
        }
    }
}

#[derive(Default)]
struct FlushQueue {
    scheduled: Vec<Arc<ClientHandle>>,
    pool: Vec<Vec<u8>>,
    event_loop: Option<Arc<EventLoop>>,
}

thread_local! {
    static QUEUE: RefCell<FlushQueue> = RefCell::default();
}

/// A buffer from this thread's pool.
pub(super) fn buffer() -> Vec<u8> {
    QUEUE.with(|queue| queue.borrow_mut().pool.pop()).unwrap_or_else(|| Vec::with_capacity(512))
}

/// Gives a buffer back to this thread's pool.
pub(super) fn return_buffer(mut buffer: Vec<u8>) {
    if buffer.capacity() == 0 || buffer.capacity() > POOL_BUFFER {
        return;
    }
    buffer.clear();
    QUEUE.with(|queue| {
        let pool = &mut queue.borrow_mut().pool;
        if pool.len() < POOL_SIZE {
            pool.push(buffer);
        }
    });
}

/// Schedules `client` to be written to at the end of this pass. The caller has set its `scheduled` mark.
pub(super) fn schedule_flush(client: &Arc<ClientHandle>) {
    QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        queue.scheduled.push(Arc::clone(client));
        if queue.scheduled.len() == 1
            && let Some(event_loop) = &queue.event_loop
            && let Some(waker) = &*event_loop.inbox.flusher.lock()
        {
            waker.wake_by_ref();
        }
    });
}

/// Writes to the clients that this thread has scheduled. Threads without an event loop call it after each piece of
/// work.
///
/// Each client is written to once, so one that is filled as fast as it is written to does not block the thread. It is
/// scheduled again meanwhile, and written to in the next pass, or by its own thread if this one has no event loop.
pub fn flush() {
    let mut scheduled = QUEUE.with(|queue| std::mem::take(&mut queue.borrow_mut().scheduled));
    if scheduled.len() > TRANSFER_FROM {
        scheduled = transfer_to_owners(scheduled);
    }
    for client in scheduled.drain(..) {
        client.flush();
    }
    let left = QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        if queue.scheduled.is_empty() {
            queue.scheduled = scheduled;
        } else if queue.event_loop.is_none() {
            return std::mem::take(&mut queue.scheduled);
        }
        Vec::new()
    });
    if !left.is_empty() {
        transfer_to_owners(left);
    }
}

/// Transfers the clients of other threads to these. Returns this thread's own.
fn transfer_to_owners(scheduled: Vec<Arc<ClientHandle>>) -> Vec<Arc<ClientHandle>> {
    let own = QUEUE.with(|queue| queue.borrow().event_loop.clone());
    let is_own = |client: &Arc<ClientHandle>| own.as_ref().is_some_and(|own| Arc::ptr_eq(own, &client.event_loop));
    let (mine, mut others): (Vec<_>, Vec<_>) = scheduled.into_iter().partition(is_own);
    while let Some(owner) = others.first().map(|client| Arc::clone(&client.event_loop)) {
        let (theirs, rest) =
            others.into_iter().partition(|client: &Arc<ClientHandle>| Arc::ptr_eq(&owner, &client.event_loop));
        owner.inbox.take_over(theirs);
        others = rest;
    }
    mine
}

/// The task that ends each pass of an event loop. The first scheduled client wakes it. It then stands behind the tasks
/// that are ready, so it runs after all of them.
pub(crate) async fn flusher(event_loop: Arc<EventLoop>) {
    QUEUE.with(|queue| queue.borrow_mut().event_loop = Some(Arc::clone(&event_loop)));
    let inbox = &event_loop.inbox;
    poll_fn(|context| {
        {
            let mut waker = inbox.flusher.lock();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
        }
        let handed_over = std::mem::take(&mut *inbox.handed_over.lock());
        for client in handed_over {
            client.flush();
        }
        flush();
        Poll::<()>::Pending
    })
    .await;
}
