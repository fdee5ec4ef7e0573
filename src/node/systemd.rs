//! Notifies systemd when the node is ready, reloads or stops, and feeds its watchdog. The watchdog is fed only while
//! the journal makes progress and every event loop runs.

use nightjar_base::millis;
use nightjar_cluster::Member;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{Health, Store};
use sd_notify::NotifyState;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// How often each event loop records a heartbeat to show that it is still running.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Notifies systemd. Does nothing without systemd.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// The timeout extension that a starting node requests from systemd.
const START_TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);
/// The interval between two requests for a timeout extension.
const TIMEOUT_EXTENSION_INTERVAL: Duration = Duration::from_secs(5);

/// Tells systemd that the node is still starting, until this is dropped. Recovery may take longer than systemd waits.
pub(super) struct StartupNotifier {
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl StartupNotifier {
    /// Starts the notifications. `status` describes what the node is doing.
    pub(super) fn begin(status: impl Fn() -> String + Send + 'static) -> std::io::Result<Self> {
        let (guard, ended) = sync_channel(0);
        let thread = task::thread("starting", move || {
            let extension = u32::try_from(START_TIMEOUT_EXTENSION.as_micros()).unwrap_or(u32::MAX);
            loop {
                notify(&[NotifyState::ExtendTimeoutUsec(extension), NotifyState::Status(&first_line(&status()))]);
                if ended.recv_timeout(TIMEOUT_EXTENSION_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { thread: Some((guard, thread)) })
    }
}

impl Drop for StartupNotifier {
    /// Stops and joins the notifier thread, so that its "starting" status cannot overwrite a later status.
    fn drop(&mut self) {
        if let Some((guard, thread)) = self.thread.take() {
            drop(guard);
            let _ = thread.join();
        }
    }
}

/// The first line of `text`. systemd would read a second line as another message.
fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Reports why the node failed to start or to continue.
pub(crate) fn notify_failed(why: &str) {
    notify(&[NotifyState::Status(&first_line(why))]);
}

/// Reports that a started node is serving clients, or why it is not.
pub(super) fn notify_serving(obstacle: Option<&str>) {
    notify(&[NotifyState::Status(&first_line(obstacle.unwrap_or("serving")))]);
}

/// Reports that the node is ready for clients.
pub(super) fn notify_ready() {
    notify(&[NotifyState::Ready, NotifyState::Status("serving")]);
}

/// Reports the start of a reload. [`notify_ready`] reports its end.
pub(super) fn notify_reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => notify(&[NotifyState::Reloading, now, NotifyState::Status("reloading")]),
        Err(_) => notify(&[NotifyState::Reloading]),
    }
}

/// Reports that the node is shutting down.
pub(super) fn notify_stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// When each event loop last ran.
#[derive(Clone)]
pub(super) struct LoopHeartbeats {
    clock: Clock,
    last_ticks: Arc<Vec<AtomicU64>>,
}

impl LoopHeartbeats {
    pub(super) fn new(clock: Clock, loops: usize) -> Self {
        let now = clock.tick().0;
        Self { clock, last_ticks: Arc::new((0..loops).map(|_| AtomicU64::new(now)).collect()) }
    }

    /// Periodically records that this thread's event loop is running. Never returns.
    pub(super) async fn run(self, number: usize) {
        let mut ticks = task::interval(HEARTBEAT_INTERVAL);
        loop {
            self.last_ticks[number].store(self.clock.tick().0, Ordering::Relaxed);
            ticks.tick().await;
        }
    }

    /// Whether every loop has run within `span`.
    pub(super) fn have_all_run_within(&self, span: Duration) -> bool {
        let now = self.clock.tick().0;
        let span = millis(span);
        self.last_ticks.iter().all(|beat| now.saturating_sub(beat.load(Ordering::Relaxed)) <= span)
    }
}

/// Sends keep-alive notifications to the systemd watchdog, if one is configured.
pub(super) struct Watchdog {
    /// The interval within which systemd expects a notification.
    watchdog_timeout: Option<Duration>,
    store: Store,
    heartbeats: LoopHeartbeats,
    member: Option<Arc<Member>>,
}

impl Watchdog {
    pub(super) fn new(store: Store, beats: LoopHeartbeats, member: Option<Arc<Member>>) -> Self {
        Self { watchdog_timeout: sd_notify::watchdog_enabled(), store, heartbeats: beats, member }
    }

    /// Notifies systemd as long as the node is alive. Never returns.
    pub(super) async fn run(&self) {
        let Some(deadline) = self.watchdog_timeout else { return std::future::pending().await };
        let mut ticks = task::interval(deadline / 3);
        loop {
            if self.is_alive(deadline / 3).await {
                notify(&[NotifyState::Watchdog]);
            } else {
                tracing::error!("the journal or an event loop is stuck: the watchdog is not notified");
            }
            ticks.tick().await;
        }
    }

    /// Whether all event loops are running, and the journal either writes all pending data within `timeout` or is known
    /// to be stalled.
    async fn is_alive(&self, timeout: Duration) -> bool {
        if !self.heartbeats.have_all_run_within(timeout.max(HEARTBEAT_INTERVAL * 4)) {
            return false;
        }
        // A full disk is reported elsewhere and resolves by itself. A restart would not help.
        if matches!(self.store.health(), Health::Stalled { .. }) {
            return true;
        }
        let lacks_quorum = || self.member.as_ref().is_some_and(|member| !member.has_quorum());
        #[expect(clippy::disallowed_methods, reason = "it only checks for progress")]
        let progress = self.store.wait(self.store.submitted());
        // Without a cluster majority nothing becomes durable, but a restart would not help, so the node counts as
        // alive.
        lacks_quorum() || task::timeout(timeout, progress).await.is_ok() || lacks_quorum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::Wall;

    #[tokio::test]
    async fn a_blocked_loop_is_detected() {
        let clock = Clock::manual(Wall(0));
        let beats = LoopHeartbeats::new(clock.clone(), 2);
        assert!(beats.have_all_run_within(Duration::from_secs(1)));
        clock.advance(Duration::from_secs(2));
        assert!(!beats.have_all_run_within(Duration::from_secs(1)));
        for number in 0..2 {
            // A single poll is enough, because `run` records a heartbeat before it first waits.
            let _ = task::timeout(Duration::ZERO, beats.clone().run(number)).await;
        }
        assert!(beats.have_all_run_within(Duration::from_secs(1)));
    }
}
