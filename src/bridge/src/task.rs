//! The life cycle of one bridge: follows commands and the configured mode, and connects again after a failure.
//!
//! This file knows nothing about the protocol of the remote. A [`Destination`] runs one connection at a time.

use crate::BridgeConfig;
use crate::destination::{ConnectionOutcome, Destination};
use crate::edits::FilterHistory;
use crate::queue::Queue;
use crate::status::BridgeState;
use nightjar_base::{Wall, backoff_delay_ms, millis};
use nightjar_broker::BridgeQueue;
use nightjar_config::{Mode, Start};
use nightjar_platform::{entropy, task};
use nightjar_telemetry::escape;
use std::time::Duration;
use tokio::sync::watch;

/// How often a bridge without a connection checks its queue.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Held by a bridge until its session at this broker exists. A starting node waits until all guards are dropped.
pub(crate) type StartupGuard = std::sync::mpsc::SyncSender<()>;

/// A command from the manager to a bridge task.
#[derive(Clone)]
pub(crate) enum BridgeCommand {
    /// Run with this configuration.
    Run(Box<BridgeConfig>),
    /// Delete the session and its queue, then stop.
    Remove,
    /// Stop and keep the session: the node stops, or another node takes over.
    Stop,
}

/// The latest command for a bridge.
pub(crate) type CommandReceiver = watch::Receiver<BridgeCommand>;

/// Runs one bridge until it is stopped or removed.
pub(crate) struct BridgeTask {
    queue: Queue,
    destination: Destination,
    commands: CommandReceiver,
    /// How many consecutive connections have failed.
    consecutive_failures: u32,
    /// Whether an established connection to the remote has been lost.
    was_connection_lost: bool,
}

impl BridgeTask {
    /// Creates the bridge's session, so that it queues messages from now on.
    pub(crate) async fn start(queue: Queue, commands: CommandReceiver) -> Self {
        let session = queue.prepare_session().await;
        FilterHistory::update(&queue).await;
        let destination = Destination::new(&queue, &session);
        Self { queue, destination, commands, consecutive_failures: 0, was_connection_lost: false }
    }

    /// Runs until the bridge is stopped or removed.
    pub(crate) async fn run(mut self) {
        self.queue.publish_state(false).await;
        loop {
            let command = self.commands.borrow_and_update().clone();
            match command {
                BridgeCommand::Stop => return self.destination.stop(&mut self.queue).await,
                BridgeCommand::Remove => {
                    self.queue.remove().await;
                    return self.destination.delete_saved_state(&self.queue).await;
                }
                BridgeCommand::Run(config) => self.reconfigure(*config).await,
            }
            while !self.commands.has_changed().unwrap_or(true) {
                self.connect_or_wait().await;
            }
        }
    }

    async fn reconfigure(&mut self, config: BridgeConfig) {
        if let Some(session) = self.queue.reconfigure(config).await {
            (self.consecutive_failures, self.was_connection_lost) = (0, false);
            self.destination.reconfigure(&self.queue, &session).await;
        }
    }

    /// Connects and forwards until the connection ends, or waits for a moment if the bridge has no reason to connect.
    async fn connect_or_wait(&mut self) {
        let queue = self.sample_queue_state().await;
        let bridge = &self.queue.config.bridge;
        let state = match (bridge.mode, bridge.start) {
            (Mode::Paused, _) => BridgeState::Paused,
            (Mode::Draining, _) if queue.messages == 0 && self.destination.is_drained() => BridgeState::Drained,
            (_, Start::Once) if self.was_connection_lost => BridgeState::Ended,
            (_, Start::Lazy) if queue.messages < bridge.lazy_threshold => BridgeState::Idle,
            _ => return self.connect_and_forward().await,
        };
        self.queue.set_bridge_state(state);
        self.sleep_until_command(QUEUE_POLL_INTERVAL).await;
    }

    async fn connect_and_forward(&mut self) {
        self.queue.set_bridge_state(BridgeState::Connecting);
        let ConnectionOutcome { uptime_ms, error } = self.destination.run(&mut self.queue, self.commands.clone()).await;
        if let Some(uptime_ms) = uptime_ms {
            self.queue.publish_state(false).await;
            self.queue.status.update_activity(|status| status.in_flight = 0);
            if self.queue.config.bridge.clean_local && !matches!(*self.commands.borrow(), BridgeCommand::Stop) {
                self.queue.discard_session().await;
            }
            if uptime_ms >= millis(self.queue.config.bridge.retry_reset) {
                self.consecutive_failures = 0;
            }
        }
        if self.destination.retry_hint().has_accepted_messages {
            self.consecutive_failures = 0;
        }
        let Some(error) = error else { return };
        self.report_failure(&error);
        self.was_connection_lost |= uptime_ms.is_some();
        if !(self.was_connection_lost && self.queue.config.bridge.start == Start::Once) {
            self.back_off().await;
        }
    }

    fn report_failure(&self, why: &str) {
        let (bridge, status) = (&self.queue.config.bridge.name, &self.queue.status);
        status.counts().failures.add(1);
        let is_sink = self.queue.config.bridge.sink.is_some();
        let message = if is_sink { "cannot write to the sink" } else { "cannot reach the remote broker" };
        // A new failure reason is logged as a warning. Repetitions are logged at debug level.
        if self.consecutive_failures == 0 || status.activity().last_error.as_deref() != Some(why) {
            tracing::warn!(bridge, why = %escape(why), "{message}");
        } else {
            tracing::debug!(bridge, why = %escape(why), "{message}");
        }
        status.set_error(why, self.queue.node.clock.now());
    }

    /// Waits before the next attempt, or until there is another command.
    async fn back_off(&mut self) {
        let (bridge, clock) = (&self.queue.config.bridge, self.queue.node.clock.clone());
        // The delay grows only after all addresses have failed.
        let round = self.consecutive_failures / u32::try_from(bridge.address.len()).unwrap_or(u32::MAX).max(1);
        let delay = backoff_delay_ms(millis(bridge.retry_base), millis(bridge.retry_cap), round, entropy::u64());
        let delay = delay.max(self.destination.retry_hint().min_delay_ms);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.queue.set_bridge_state(BridgeState::Waiting);
        self.queue.status.update_activity(|status| status.retry_at = Some(Wall(clock.now().0.saturating_add(delay))));
        let deadline = clock.tick().plus_millis(delay);
        while clock.tick() < deadline && !self.commands.has_changed().unwrap_or(true) {
            self.sample_queue_state().await;
            self.sleep_until_command(Duration::from_millis(deadline.since(clock.tick())).min(QUEUE_POLL_INTERVAL))
                .await;
        }
    }

    /// Reads the queue's state. The status derives the age of the oldest message from these samples.
    async fn sample_queue_state(&mut self) -> BridgeQueue {
        let state = self.queue.state();
        self.queue.status.record_queue_sample(&state, self.queue.node.clock.tick());
        self.destination.observe_queue_state(&mut self.queue, &state).await;
        state
    }

    /// Sleeps, but returns early if a command arrives. The command stays unread.
    async fn sleep_until_command(&self, duration: Duration) {
        let _ = task::timeout(duration, self.commands.clone().changed()).await;
    }
}
