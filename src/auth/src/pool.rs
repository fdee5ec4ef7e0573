//! A thread pool for slow credential checks. When its bounded queue is full, new jobs fail at once.

use nightjar_platform::task;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use tokio::sync::oneshot;

type Job = Box<dyn FnOnce() + Send>;

/// A thread pool. Its threads exit when the pool is dropped.
pub(super) struct Pool {
    jobs: SyncSender<Job>,
    pub(super) thread_count: usize,
    queue_capacity: usize,
}

/// The error for a job that cannot be submitted because the pool's queue is full.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PoolFull;

impl Pool {
    /// Returns `previous` if it has the requested size, or else starts a new pool.
    pub(super) fn reuse_or_start(
        previous: Option<&Arc<Self>>,
        name: &str,
        threads: usize,
        queue: usize,
    ) -> io::Result<Arc<Self>> {
        match previous {
            Some(pool) if (pool.thread_count, pool.queue_capacity) == (threads, queue) => Ok(Arc::clone(pool)),
            _ => Self::new(name, threads, queue).map(Arc::new),
        }
    }

    fn new(name: &str, threads: usize, queue: usize) -> io::Result<Self> {
        let (jobs, receiver) = sync_channel::<Job>(queue);
        let receiver = Arc::new(parking_lot::Mutex::new(receiver));
        for number in 0..threads {
            let receiver = Arc::clone(&receiver);
            task::thread(&format!("{name}-{number}"), move || run_jobs(&receiver))?;
        }
        Ok(Self { jobs, thread_count: threads, queue_capacity: queue })
    }

    /// Runs `job` on a thread of the pool.
    pub(super) async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, PoolFull> {
        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || {
            if !sender.is_closed() {
                // Ignore a failed send, because the caller may have stopped waiting for the result.
                let _ = sender.send(job());
            }
        });
        self.jobs.try_send(job).map_err(|_| PoolFull)?;
        // A job that panicked sends no result. Report it like a full queue.
        receiver.await.map_err(|_| PoolFull)
    }
}

fn run_jobs(jobs: &parking_lot::Mutex<Receiver<Job>>) {
    loop {
        let job = jobs.lock().recv();
        let Ok(job) = job else { return };
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)).is_err() {
            tracing::error!("a credentials check panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_full_queue_fails_at_once_and_a_panic_stops_no_thread() {
        let pool = Arc::new(Pool::new("test", 1, 1).unwrap());
        let (hold, held) = sync_channel::<()>(1);
        let first = {
            let pool = Arc::clone(&pool);
            task::spawn(async move { pool.run(move || held.recv().is_ok()).await })
        };
        // The thread dequeues the first job at an unknown time, so submit jobs until the queue is full.
        let mut waiting = Vec::new();
        loop {
            tokio::task::yield_now().await;
            let pool = Arc::clone(&pool);
            let next = task::spawn(async move { pool.run(|| 2).await });
            tokio::task::yield_now().await;
            if next.is_finished() {
                assert_eq!(next.await.unwrap(), Err(PoolFull));
                break;
            }
            waiting.push(next);
        }
        hold.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(true));
        for next in waiting {
            assert_eq!(next.await.unwrap(), Ok(2));
        }
        let failed = pool.run(|| panic!("deliberate test panic")).await;
        assert_eq!(failed, Err::<(), _>(PoolFull));
        assert_eq!(pool.run(|| 3).await, Ok(3));
    }
}
