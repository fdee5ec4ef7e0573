//! The kinds of remote that a bridge can forward to, behind the interface that the task uses.

use crate::mqtt::MqttRemote;
use crate::queue::Queue;
use crate::sink::SinkRemote;
use crate::task::Commands;
use nightjar_broker::{BridgeQueue, BridgeSessionState};

/// How a connection attempt ended.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// How long the connection lasted. `None` if it was not established.
    pub(crate) uptime_ms: Option<u64>,
    /// Why the connection failed. Without an error, the task may connect again immediately.
    pub(crate) error: Option<String>,
}

/// What the last connection has shown about the delay before the next one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryHint {
    /// The remote has accepted messages, so the backoff starts again.
    pub(crate) has_progressed: bool,
    /// The delay that the remote has asked for.
    pub(crate) min_delay_ms: u64,
}

/// The remote of a bridge, with the state that outlives a connection.
pub(crate) enum Destination {
    /// Another MQTT broker.
    Mqtt(Box<MqttRemote>),
    /// An HTTP endpoint, a database or Kafka.
    Sink(Box<SinkRemote>),
}

impl Destination {
    pub(crate) fn new(queue: &Queue, session: &BridgeSessionState) -> Self {
        match &queue.config.bridge.sink {
            Some(settings) => Self::Sink(Box::new(SinkRemote::new(&queue.config.bridge, settings))),
            None => Self::Mqtt(Box::new(MqttRemote::restore(queue, session))),
        }
    }

    /// Applies the queue's changed settings.
    pub(crate) async fn reconfigure(&mut self, queue: &Queue, session: &BridgeSessionState) {
        match self {
            Self::Mqtt(remote) if queue.config.bridge.sink.is_none() => return remote.reconfigure(queue),
            // The saved state refers to messages that the sink will remove from the queue.
            Self::Mqtt(_) => MqttRemote::remove(queue).await,
            Self::Sink(_) => {}
        }
        *self = Self::new(queue, session);
    }

    /// Connects and forwards messages until the connection ends or there is another command.
    pub(crate) async fn run(&mut self, queue: &mut Queue, commands: Commands) -> Outcome {
        match self {
            Self::Mqtt(remote) => remote.run(queue, commands).await,
            Self::Sink(remote) => remote.run(queue, commands).await,
        }
    }

    /// The retry hint from the last call of [`Self::run`].
    pub(crate) fn retry_hint(&self) -> RetryHint {
        match self {
            Self::Mqtt(_) => RetryHint::default(),
            Self::Sink(remote) => remote.retry_hint(),
        }
    }

    /// Reports the queue's state between connections.
    pub(crate) async fn observe(&mut self, queue: &mut Queue, state: &BridgeQueue) {
        match self {
            Self::Mqtt(remote) => remote.observe(queue, state).await,
            Self::Sink(_) => {}
        }
    }

    /// Whether the remote has nothing more to deliver to a draining bridge.
    pub(crate) fn is_drained(&self) -> bool {
        match self {
            Self::Mqtt(remote) => remote.is_drained(),
            Self::Sink(_) => true,
        }
    }

    /// Saves the state that the next owner of the bridge needs.
    pub(crate) async fn stop(&mut self, queue: &mut Queue) {
        match self {
            Self::Mqtt(remote) => remote.stop(queue).await,
            Self::Sink(_) => {}
        }
    }

    /// Deletes the saved state.
    pub(crate) async fn remove(&self, queue: &Queue) {
        // A sink has no saved state, but it may have been an MQTT bridge before a restart.
        MqttRemote::remove(queue).await;
    }
}
