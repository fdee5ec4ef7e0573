//! Runs a node on its own thread, which starts it, serves and stops it. The program and the embedding API both use this.
//!
//! Nothing here changes process-wide state, such as signal handlers. The caller's thread only waits, so it may belong
//! to any async runtime.

use super::{ConfigSource, Error, FINAL_CHECKPOINT_TIMEOUT, Node, NodeResources, NodeShared};
use nightjar_config::{Config, Loaded};
use nightjar_platform::supervisor::Scope;
use nightjar_platform::task;
use nightjar_store::Fatal;
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

/// How long a failed start waits for the started parts to stop, beyond `node.shutdown_timeout`.
const FAILED_START_MARGIN: Duration = Duration::from_secs(30);

/// The phases of a node, in order. A node may skip `Serving`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Starting,
    Serving,
    Stopping,
    Stopped,
}

#[derive(Debug, Default)]
struct LifecycleStatus {
    phase: Phase,
    /// The reason for the node's first failure, if it has failed.
    failure: Option<String>,
}

/// A shared handle to a node's current [`Phase`] and its failure reason.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lifecycle(watch::Sender<LifecycleStatus>);

impl Lifecycle {
    /// Moves to `phase`, unless the node is past it. Moving to `Stopping` makes the node stop.
    pub(super) fn advance(&self, phase: Phase) {
        self.0.send_modify(|status| status.phase = status.phase.max(phase));
    }

    /// Records a failure, and makes the node stop.
    fn fail(&self, reason: String) {
        self.0.send_modify(|status| {
            status.failure.get_or_insert(reason);
            status.phase = status.phase.max(Phase::Stopping);
        });
    }

    pub(crate) fn phase(&self) -> Phase {
        self.0.borrow().phase
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.0.borrow().failure.clone()
    }

    /// Waits until the node is in `phase` or past it.
    pub(crate) async fn wait_for_phase(&self, phase: Phase) {
        // This cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(|status| status.phase >= phase).await;
    }
}

/// Why a node did not stop cleanly.
#[derive(Debug)]
pub(crate) enum StopError {
    /// The node could not continue.
    Node(Error),
    /// The node is still stopping after this time.
    TimedOut(Duration),
}

/// A node that runs until [`Self::stop`], or until it fails.
pub(crate) struct RunningNode {
    pub(crate) lifecycle: Lifecycle,
    /// The bound address of the first TCP listener.
    pub(crate) address: Option<SocketAddr>,
    /// The node's shared state. The reference is weak, so that a failed node frees its resources while this handle
    /// still exists.
    pub(crate) shared: Weak<NodeShared>,
    /// The tokio runtime of one of the event loop threads.
    pub(crate) event_loop: Handle,
    pub(super) scope: Scope,
    /// The thread that runs the node, or `None` after the node was stopped.
    thread: parking_lot::Mutex<Option<NodeThread>>,
    shutdown_timeout: Duration,
}

struct NodeThread {
    handle: JoinHandle<()>,
    result_receiver: Receiver<Result<(), Error>>,
}

type StartedNode = (Arc<NodeShared>, Option<SocketAddr>);

impl RunningNode {
    /// Starts a node. Returns when a standalone node accepts clients, or when a cluster node begins to wait for a quorum.
    ///
    /// If the store fails, or a thread or task that the node depends on panics, that thread calls `on_fault`. The node stops if
    /// `on_fault` returns.
    pub(crate) fn start(source: ConfigSource, loaded: Loaded, on_fault: fn()) -> Result<Self, Error> {
        let (lifecycle, shutdown_timeout) = (Lifecycle::default(), loaded.config.node.shutdown_timeout);
        let scope = Scope::new({
            let lifecycle = lifecycle.clone();
            move |source, panic| {
                log_panic(source, panic);
                on_fault();
                lifecycle.fail(format!("{source} panicked: {panic}"));
            }
        });
        let fatal: Fatal = Arc::new({
            let lifecycle = lifecycle.clone();
            move |reason| {
                tracing::error!(
                    reason,
                    "the store has failed: the broker is stopping and acknowledges no more messages"
                );
                on_fault();
                lifecycle.fail(format!("the store has failed: {reason}"));
            }
        });
        let ((started_sender, started), (outcome_sender, outcome)) = (sync_channel(1), sync_channel(1));
        let handle = task::isolated_thread("node", {
            let (scope, lifecycle) = (scope.clone(), lifecycle.clone());
            move || {
                let mut resources = NodeResources::default();
                let run = || start_and_serve(source, loaded, fatal, &mut resources, &lifecycle, started_sender);
                let result = scope.run("thread node", run).unwrap_or(Ok(()));
                // After a fault, an orderly stop could wait for the part that has failed. Like a crash, an abrupt stop loses
                // nothing that was acknowledged.
                let is_abrupt = lifecycle.failure().is_some() || result.as_ref().is_err_and(Error::asks_for_restart);
                let (client_time, checkpoint_time) = match is_abrupt {
                    true => (Duration::ZERO, Duration::ZERO),
                    false => (shutdown_timeout, FINAL_CHECKPOINT_TIMEOUT),
                };
                if let Err(error) = &result {
                    lifecycle.fail(error.to_string());
                }
                scope.run("thread node", || resources.stop(client_time, checkpoint_time));
                lifecycle.advance(Phase::Stopped);
                // Sending fails if the caller has timed out and stopped waiting.
                let _ = outcome_sender.send(result);
            }
        })?;
        let thread = NodeThread { handle, result_receiver: outcome };
        let Ok((shared, address)) = started.recv() else {
            let failure = || io::Error::other(lifecycle.failure().unwrap_or_default()).into();
            return Err(match thread.join(stop_timeout(shutdown_timeout) + FAILED_START_MARGIN) {
                Err(StopError::Node(error)) => error,
                _ => failure(),
            });
        };
        let (event_loop, shared) = (shared.event_loop.clone(), Arc::downgrade(&shared));
        Ok(Self { lifecycle, address, shared, event_loop, scope, thread: Some(thread).into(), shutdown_timeout })
    }

    /// Stops the node, and waits for at most `margin` beyond the shutdown timeout. Later calls return `Ok`.
    pub(crate) fn stop(&self, margin: Duration) -> Result<(), StopError> {
        self.lifecycle.advance(Phase::Stopping);
        // The lock is held while waiting, so a concurrent call also waits for the node to stop.
        let mut thread = self.thread.lock();
        thread.take().map_or(Ok(()), |thread| thread.join(stop_timeout(self.shutdown_timeout) + margin))
    }
}

/// The time allowed for stopping the node: `node.shutdown_timeout`, but at least its default. A low setting must
/// shorten only the clients' time to disconnect.
fn stop_timeout(shutdown_timeout: Duration) -> Duration {
    shutdown_timeout.max(Config::default().node.shutdown_timeout)
}

impl NodeThread {
    fn join(self, timeout: Duration) -> Result<(), StopError> {
        let result = match self.result_receiver.recv_timeout(timeout) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => return Err(StopError::TimedOut(timeout)),
            Err(RecvTimeoutError::Disconnected) => Err(io::Error::other("the shutdown failed").into()),
        };
        // The thread has sent its result, so this join returns promptly.
        let _ = self.handle.join();
        result.map_err(StopError::Node)
    }
}

pub(super) fn log_panic(source: &str, panic: &str) {
    tracing::error!(source, panic, "a background task panicked: stopping the node; this is a bug, please report it");
}

/// Runs the node until it has to stop. `started` receives nothing if the start fails.
fn start_and_serve(
    source: ConfigSource,
    loaded: Loaded,
    fatal: Fatal,
    resources: &mut NodeResources,
    lifecycle: &Lifecycle,
    started: SyncSender<StartedNode>,
) -> Result<(), Error> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut node = Node::start(source, loaded, fatal, resources)?;
    let (shared, address) = (Arc::clone(&node.shared), node.address);
    let report_start = async {
        if shared.member.is_none() {
            lifecycle.wait_for_phase(Phase::Serving).await;
        }
        if lifecycle.phase() < Phase::Stopping {
            // This unblocks `RunningNode::start`.
            let _ = started.send((shared, address));
        }
        lifecycle.wait_for_phase(Phase::Stopping).await;
    };
    runtime.block_on(async {
        tokio::select! {
            biased;
            () = report_start => Ok(()),
            result = node.serve(resources.membership.as_mut(), lifecycle) => result,
        }
    })
}
