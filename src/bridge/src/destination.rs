//! A common interface for the kinds of remote that a bridge can forward to: MQTT brokers and sinks.

use crate::mqtt::MqttRemote;
use crate::queue::Queue;
use crate::sink::SinkRemote;
use crate::task::CommandReceiver;
use nightjar_broker::{BridgeQueue, BridgeSessionState};

/// How a connection attempt ended.
#[derive(Debug, Default)]
pub(crate) struct ConnectionOutcome {
    /// How long the connection lasted. `None` if it was not established.
    pub(crate) uptime_ms: Option<u64>,
    /// Why the connection failed. Without an error, the task may connect again immediately.
    pub(crate) error: Option<String>,
}

/// How the bridge's last connection affects the delay before its next connection attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryHint {
    /// The remote has accepted messages, or a sink will try smaller batches. The backoff is then reset.
    pub(crate) has_accepted_messages: bool,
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

    /// Applies the changed bridge settings in `queue.config`.
    pub(crate) async fn reconfigure(&mut self, queue: &Queue, session: &BridgeSessionState) {
        match self {
            Self::Mqtt(remote) if queue.config.bridge.sink.is_none() => return remote.reconfigure(queue),
            // The bridge becomes a sink. Its saved MQTT state refers to queued messages that the sink will remove.
            Self::Mqtt(_) => MqttRemote::delete_saved_state(queue).await,
            Self::Sink(_) => {}
        }
        *self = Self::new(queue, session);
    }

    /// Connects and forwards messages until the connection ends or the manager sends another command.
    pub(crate) async fn run(&mut self, queue: &mut Queue, commands: CommandReceiver) -> ConnectionOutcome {
        match self {
            Self::Mqtt(remote) => remote.run(queue, commands).await,
            Self::Sink(remote) => remote.run(queue, commands).await,
        }
    }

    /// The retry hint from the last call of [`Self::run`].
    pub(crate) fn retry_hint(&self) -> RetryHint {
        match self {
            Self::Mqtt(remote) => remote.retry_hint,
            Self::Sink(remote) => remote.retry_hint(),
        }
    }

    /// Tells the destination the queue's `state` while it is disconnected, so that it notices dropped messages.
    pub(crate) async fn observe_queue_state(&mut self, queue: &mut Queue, state: &BridgeQueue) {
        match self {
            Self::Mqtt(remote) => remote.observe_queue_state(queue, state).await,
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

    /// Saves the state that is needed to resume the bridge, on this node or another one.
    pub(crate) async fn stop(&mut self, queue: &mut Queue) {
        match self {
            Self::Mqtt(remote) => remote.stop(queue).await,
            Self::Sink(_) => {}
        }
    }

    /// Deletes the saved state.
    pub(crate) async fn delete_saved_state(&self, queue: &Queue) {
        // A sink has no saved state, but it may have been an MQTT bridge before a restart.
        MqttRemote::delete_saved_state(queue).await;
    }
}
