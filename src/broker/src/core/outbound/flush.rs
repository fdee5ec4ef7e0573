//! Batches socket writes. A delivery only appends to the client's outbox and schedules the client here.
//!
//! At the end of each event-loop pass, the thread writes every scheduled outbox with one system call per client, even
//! for clients of other threads. If one pass schedules very many clients, each is transferred to its own thread
//! instead.

use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::event_loop::EventLoop;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// If a thread has more clients than this to flush, it transfers the clients of other threads to those threads.
const MAX_CLIENTS_BEFORE_TRANSFER: usize = 32;
/// The maximum number of outbox buffers that a thread keeps for reuse.
const MAX_POOLED_BUFFERS: usize = 64;
const MAX_POOLED_CAPACITY: usize = 64 * 1024;

/// The clients that other threads have transferred to this thread for flushing.
#[derive(Default)]
pub(crate) struct FlushInbox {
    transferred_clients: Mutex<Vec<Arc<ClientHandle>>>,
    flusher_waker: Mutex<Option<Waker>>,
}

impl FlushInbox {
    fn add_clients(&self, clients: Vec<Arc<ClientHandle>>) {
        self.transferred_clients.lock().extend(clients);
        if let Some(waker) = &*self.flusher_waker.lock() {
            waker.wake_by_ref();
        }
    }
}

#[derive(Default)]
struct FlushQueue {
    scheduled_clients: Vec<Arc<ClientHandle>>,
    buffer_pool: Vec<Vec<u8>>,
    event_loop: Option<Arc<EventLoop>>,
}

thread_local! {
    static THREAD_FLUSH_QUEUE: RefCell<FlushQueue> = RefCell::default();
}

/// Takes an outbox buffer from this thread's pool.
pub(super) fn take_pooled_buffer() -> Vec<u8> {
    THREAD_FLUSH_QUEUE.with(|queue| queue.borrow_mut().buffer_pool.pop()).unwrap_or_else(|| Vec::with_capacity(512))
}

/// Gives a buffer back to this thread's pool.
pub(super) fn return_buffer_to_pool(mut buffer: Vec<u8>) {
    if buffer.capacity() == 0 || buffer.capacity() > MAX_POOLED_CAPACITY {
        return;
    }
    buffer.clear();
    THREAD_FLUSH_QUEUE.with(|queue| {
        let pool = &mut queue.borrow_mut().buffer_pool;
        if pool.len() < MAX_POOLED_BUFFERS {
            pool.push(buffer);
        }
    });
}

/// Schedules a write of `client`'s outbox at the end of this event-loop pass. The caller must have set the client's
/// `is_flush_scheduled` flag.
pub(super) fn schedule_flush(client: &Arc<ClientHandle>) {
    THREAD_FLUSH_QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        queue.scheduled_clients.push(Arc::clone(client));
        if queue.scheduled_clients.len() == 1
            && let Some(event_loop) = &queue.event_loop
            && let Some(waker) = &*event_loop.flush_inbox.flusher_waker.lock()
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
    let mut scheduled = THREAD_FLUSH_QUEUE.with(|queue| std::mem::take(&mut queue.borrow_mut().scheduled_clients));
    if scheduled.len() > MAX_CLIENTS_BEFORE_TRANSFER {
        scheduled = transfer_to_owners(scheduled);
    }
    for client in scheduled.drain(..) {
        client.flush();
    }
    let rescheduled = THREAD_FLUSH_QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        if queue.scheduled_clients.is_empty() {
            queue.scheduled_clients = scheduled;
        } else if queue.event_loop.is_none() {
            return std::mem::take(&mut queue.scheduled_clients);
        }
        Vec::new()
    });
    if !rescheduled.is_empty() {
        transfer_to_owners(rescheduled);
    }
}

/// Transfers each client to the thread that owns it. Returns the clients of this thread.
fn transfer_to_owners(scheduled: Vec<Arc<ClientHandle>>) -> Vec<Arc<ClientHandle>> {
    let own = THREAD_FLUSH_QUEUE.with(|queue| queue.borrow().event_loop.clone());
    let is_own = |client: &Arc<ClientHandle>| own.as_ref().is_some_and(|own| Arc::ptr_eq(own, &client.event_loop));
    let (mine, mut others): (Vec<_>, Vec<_>) = scheduled.into_iter().partition(is_own);
    while let Some(owner) = others.first().map(|client| Arc::clone(&client.event_loop)) {
        let (theirs, rest) =
            others.into_iter().partition(|client: &Arc<ClientHandle>| Arc::ptr_eq(&owner, &client.event_loop));
        owner.flush_inbox.add_clients(theirs);
        others = rest;
    }
    mine
}

/// The task that flushes the scheduled outboxes at the end of each event-loop pass. It is woken when the first client
/// is scheduled, so it runs after all tasks that are already ready.
pub(crate) async fn run_flusher(event_loop: Arc<EventLoop>) {
    THREAD_FLUSH_QUEUE.with(|queue| queue.borrow_mut().event_loop = Some(Arc::clone(&event_loop)));
    let inbox = &event_loop.flush_inbox;
    poll_fn(|context| {
        {
            let mut waker = inbox.flusher_waker.lock();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
        }
        let handed_over = std::mem::take(&mut *inbox.transferred_clients.lock());
        for client in handed_over {
            client.flush();
        }
        flush();
        Poll::<()>::Pending
    })
    .await;
}
