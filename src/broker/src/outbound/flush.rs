//! Batches socket writes. A delivery only appends to the client's outbox and schedules the client here.
//!
//! At the end of each event-loop pass, the thread writes every scheduled outbox with one system call per client, even
//! for clients of other threads. If one pass schedules very many clients, each is transferred to its own thread
//! instead.

use crate::outbound::client::ClientHandle;
use crate::outbound::event_loop::EventLoop;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// If a thread has more clients than this to flush, it transfers the clients of other threads to those threads.
const TRANSFER_THRESHOLD: usize = 32;
/// The maximum number of pooled buffers, and the maximum capacity of each.
const POOL_SIZE: usize = 64;
const MAX_POOLED_CAPACITY: usize = 64 * 1024;

/// The clients that other threads have transferred to this thread for flushing.
#[derive(Default)]
pub(crate) struct FlushInbox {
    handed_over: Mutex<Vec<Arc<ClientHandle>>>,
    flusher: Mutex<Option<Waker>>,
}

impl FlushInbox {
    fn add_clients(&self, clients: Vec<Arc<ClientHandle>>) {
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
pub(super) fn take_buffer() -> Vec<u8> {
    QUEUE.with(|queue| queue.borrow_mut().pool.pop()).unwrap_or_else(|| Vec::with_capacity(512))
}

/// Gives a buffer back to this thread's pool.
pub(super) fn return_buffer(mut buffer: Vec<u8>) {
    if buffer.capacity() == 0 || buffer.capacity() > MAX_POOLED_CAPACITY {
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

/// Flushes the clients that this thread has scheduled. Threads without an event loop call it after each unit of work.
///
/// Each client is flushed once, so an outbox that refills continuously cannot block the thread. Such a client is
/// scheduled again and flushed in the next pass, or by its own thread if this one has no event loop.
pub fn flush() {
    let mut scheduled = QUEUE.with(|queue| std::mem::take(&mut queue.borrow_mut().scheduled));
    if scheduled.len() > TRANSFER_THRESHOLD {
        scheduled = transfer_to_owners(scheduled);
    }
    for client in scheduled.drain(..) {
        client.flush();
    }
    let rescheduled = QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        if queue.scheduled.is_empty() {
            queue.scheduled = scheduled;
        } else if queue.event_loop.is_none() {
            return std::mem::take(&mut queue.scheduled);
        }
        Vec::new()
    });
    if !rescheduled.is_empty() {
        transfer_to_owners(rescheduled);
    }
}

/// Transfers each client to the thread that owns it. Returns the clients of this thread.
fn transfer_to_owners(scheduled: Vec<Arc<ClientHandle>>) -> Vec<Arc<ClientHandle>> {
    let own = QUEUE.with(|queue| queue.borrow().event_loop.clone());
    let is_own = |client: &Arc<ClientHandle>| own.as_ref().is_some_and(|own| Arc::ptr_eq(own, &client.event_loop));
    let (mine, mut others): (Vec<_>, Vec<_>) = scheduled.into_iter().partition(is_own);
    while let Some(owner) = others.first().map(|client| Arc::clone(&client.event_loop)) {
        let (theirs, rest) =
            others.into_iter().partition(|client: &Arc<ClientHandle>| Arc::ptr_eq(&owner, &client.event_loop));
        owner.inbox.add_clients(theirs);
        others = rest;
    }
    mine
}

/// The task that ends each event-loop pass. Scheduling the first client wakes it, so it runs after all tasks that are
/// already ready.
pub(crate) async fn run_flusher(event_loop: Arc<EventLoop>) {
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
