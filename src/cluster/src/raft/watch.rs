//! The watch channel of openraft's tasks. It behaves like `tokio::sync::watch`.
//!
//! openraft sends and polls these channels dozens of times for each entry, and each has only a few receivers. tokio's
//! channel is designed for many receivers: each send locks eight lists of waiters. This one has a single list.

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker, ready};

pub(super) struct RaftWatch;

struct Shared<T> {
    value: RwLock<T>,
    /// Changes only while `value` is locked for writing.
    version: AtomicU64,
    senders: AtomicU64,
    receivers: AtomicU64,
    next_receiver_id: AtomicU64,
    /// At most one waker for each receiver ID.
    waiters: Mutex<SmallVec<(u64, Waker), 4>>,
}

impl<T> Shared<T> {
    fn wake_receivers(&self) {
        let waiters = std::mem::take(&mut *self.waiters.lock());
        waiters.into_iter().for_each(|(_, waker)| waker.wake());
    }

    fn new_receiver(self: &Arc<Self>, seen_version: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, SeqCst);
        Receiver { shared: Arc::clone(self), id: self.next_receiver_id.fetch_add(1, SeqCst), seen_version }
    }
}

pub(super) struct Sender<T>(Arc<Shared<T>>);

pub(super) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    seen_version: u64,
}

impl Watch for RaftWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let (version, receivers, next_receiver_id, waiters) = Default::default();
        let shared =
            Arc::new(Shared { value: value.into(), version, senders: 1.into(), receivers, next_receiver_id, waiters });
        let receiver = shared.new_receiver(0);
        (Sender(shared), receiver)
    }
}

impl<T: Send + Sync> WatchSender<RaftWatch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        let is_modified = modify(&mut value);
        if is_modified {
            self.0.version.fetch_add(1, SeqCst);
            drop(value);
            self.0.wake_receivers();
        }
        is_modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.new_receiver(self.0.version.load(SeqCst))
    }
}

impl<T> Receiver<T> {
    fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<Result<(), RecvError>> {
        // A sender takes this lock after its change, so it either finds the waker or has already made that change.
        let mut waiters = self.shared.waiters.lock();
        // Read the version last, so that the final value precedes the error.
        let is_open = self.shared.senders.load(SeqCst) > 0;
        let version = self.shared.version.load(SeqCst);
        if is_open && version == self.seen_version {
            match waiters.iter_mut().find(|(id, _)| *id == self.id) {
                Some((_, waker)) => waker.clone_from(context.waker()),
                None => waiters.push((self.id, context.waker().clone())),
            }
            return Poll::Pending;
        }
        drop(waiters);
        // A loop over a channel that is always ready must let other tasks run.
        ready!(tokio::task::coop::poll_proceed(context)).made_progress();
        let has_changed = std::mem::replace(&mut self.seen_version, version) != version;
        Poll::Ready(if has_changed { Ok(()) } else { Err(RecvError(())) })
    }
}

impl<T: Send + Sync> WatchReceiver<RaftWatch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        std::future::poll_fn(|context| self.poll_changed(context))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen_version = self.shared.version.load(SeqCst);
        value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.wake_receivers();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.new_receiver(self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, SeqCst);
        self.shared.waiters.lock().retain(|(id, _)| *id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::run;
    use futures_util::FutureExt as _;

    type Suite = openraft::testing::runtime::Suite<crate::raft::runtime::RaftRuntime>;

    #[test]
    fn the_channel_passes_the_conformance_tests_of_openraft() {
        run(async {
            tokio::time::pause();
            Suite::test_watch_init_value().await;
            Suite::test_watch_overwrite_init_value().await;
            Suite::test_watch_send_error_no_receiver().await;
            Suite::test_watch_send_if_modified().await;
            Suite::test_watch_wait_until_ge().await;
            Suite::test_watch_wait_until().await;
            Suite::test_watch_changed_marks_as_seen().await;
            Suite::test_watch_borrow_and_update_marks_seen().await;
            Suite::test_watch_changed_returns_immediately_when_unseen().await;
            Suite::test_watch_changed_reports_final_value_before_close().await;
            Suite::test_watch_multiple_borrow_then_changed().await;
            Suite::test_watch_wait_loop_pattern().await;
            Suite::test_watch_multiple_receivers().await;
            Suite::test_watch_subscribe().await;
            Suite::test_watch_send_if_different().await;
            Suite::test_watch_send_if_greater().await;
        });
    }

    #[test]
    fn no_wakeup_is_lost_between_threads() {
        let [(ping, mut pings), (pong, mut pongs)] = [0_u32; 2].map(RaftWatch::channel);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                run(async {
                    while pings.changed().await.is_ok() {
                        pong.send(*pings.borrow_and_update()).expect("the other thread waits");
                    }
                })
            });
            run(async move {
                for number in 1..2_000 {
                    ping.send(number).expect("the other thread waits");
                    assert_eq!(pongs.wait_until_ge(&number).await, Ok(number));
                }
            });
        });
    }

    #[test]
    fn cancelled_waits_do_not_accumulate() {
        let (sender, mut receiver) = RaftWatch::channel(());
        for _ in 0..10 {
            assert!(receiver.changed().now_or_never().is_none());
            assert!(sender.subscribe().changed().now_or_never().is_none());
        }
        assert_eq!(sender.0.waiters.lock().len(), 1);
    }
}
