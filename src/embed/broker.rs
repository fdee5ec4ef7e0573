//! The handle of an embedded broker.

use super::{Error, Message, Subscription, block_on};
use crate::node::{NodeShared, Phase, RunningNode, StopError};
use nightjar_broker::Handle;
use nightjar_mqtt::topic;
use nightjar_platform::task;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a shutdown waits beyond `node.shutdown_timeout`. Only a hung disk takes this long.
const SHUTDOWN_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);
/// How often a publish that waits because of backpressure checks whether the store accepts messages again.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running broker, from [`Builder::start`](super::Builder::start). Use an [`Arc`] to share it between threads or tasks.
///
/// Dropping the handle stops the broker like [`shutdown`](Self::shutdown), and ignores the result.
#[must_use = "dropping the handle stops the broker"]
pub struct Broker {
    node: RunningNode,
}

impl Broker {
    pub(super) fn new(node: RunningNode) -> Self {
        Self { node }
    }

    /// The address that the first TCP listener was bound to at the start. `None` if all listeners are Unix sockets.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.node.address
    }

    /// Publishes a message. Returns when the message is as durable as a PUBACK would report. Access rules do not apply.
    ///
    /// The call waits while the store applies backpressure. If it is cancelled, or the broker stops meanwhile, the message may
    /// or may not have been published.
    ///
    /// # Errors
    /// When the message is invalid, a quota rejects it, or the broker has stopped.
    pub async fn publish(&self, message: Message) -> Result<(), Error> {
        self.run_on_event_loop(|shared| publish(shared, message)).await
    }

    /// Like [`publish`](Self::publish), but blocks this thread.
    ///
    /// # Errors
    /// See [`publish`](Self::publish).
    pub fn blocking_publish(&self, message: Message) -> Result<(), Error> {
        block_on(self.publish(message))
    }

    /// Subscribes to a topic filter. The subscription receives the matching retained messages, and the matching messages that
    /// are published after this call returns. Access rules do not apply.
    ///
    /// # Errors
    /// When the filter is invalid, a limit rejects the subscription, or the broker has stopped.
    pub async fn subscribe(&self, filter: &str) -> Result<Subscription, Error> {
        let (filter, lifecycle) = (filter.to_owned(), self.node.lifecycle.clone());
        self.run_on_event_loop(|shared| Subscription::open(shared.local_listener.clone(), filter, lifecycle)).await
    }

    /// Like [`subscribe`](Self::subscribe), but blocks this thread.
    ///
    /// # Errors
    /// See [`subscribe`](Self::subscribe).
    pub fn blocking_subscribe(&self, filter: &str) -> Result<Subscription, Error> {
        block_on(self.subscribe(filter))
    }

    /// The reason for the broker's failure, if it has failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.node.lifecycle.failure()
    }

    /// Waits until the broker has stopped, and has released its ports and its data directory.
    ///
    /// # Errors
    /// [`Error::Failed`] if the broker has failed.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.node.lifecycle.wait_for_phase(Phase::Stopped).await;
        self.ensure_not_failed()
    }

    /// Disconnects the clients and stops the broker. Blocks until the broker has released its ports and its data directory.
    ///
    /// # Errors
    /// [`Error::Failed`] if the broker has failed, before or during the shutdown. [`Error::ShutdownTimedOut`] if it has not
    /// stopped 30 seconds after `node.shutdown_timeout`.
    pub fn shutdown(&self) -> Result<(), Error> {
        let result = self.node.stop(SHUTDOWN_TIMEOUT_MARGIN);
        self.ensure_not_failed()?;
        result.map_err(|error| match error {
            StopError::Node(error) => Error::Failed(error.to_string()),
            StopError::TimedOut(timeout) => Error::ShutdownTimedOut(timeout),
        })
    }

    fn ensure_not_failed(&self) -> Result<(), Error> {
        self.failure().map_or(Ok(()), |reason| Err(Error::Failed(reason)))
    }

    /// Runs a request on one of the broker's event loop threads, once the broker serves clients. The broker keeps
    /// counters and write queues in thread-local storage, so its code must not run on a thread of the host program.
    async fn run_on_event_loop<T, F>(&self, request: impl FnOnce(Arc<NodeShared>) -> F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let RunningNode { lifecycle, shared, event_loop, .. } = &self.node;
        lifecycle.wait_for_phase(Phase::Serving).await;
        let shared = shared.upgrade().filter(|_| lifecycle.phase() == Phase::Serving);
        let request = request(shared.ok_or_else(|| Error::stopped_or_failed(lifecycle))?);
        let (sender, result) = oneshot::channel();
        // Cancelling the call aborts the task.
        let _task = {
            let _runtime = event_loop.enter();
            task::spawn_owned(async move { drop(sender.send(request.await)) })
        };
        match result.await {
            Ok(result) => result,
            // The task has panicked, or its runtime has ended. In both cases the broker stops.
            Err(_) => {
                lifecycle.wait_for_phase(Phase::Stopping).await;
                Err(Error::stopped_or_failed(lifecycle))
            }
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        // Only a timeout is logged here. A broker failure was already logged when it happened.
        if let Err(error @ Error::ShutdownTimedOut(_)) = self.shutdown() {
            tracing::warn!(%error, "shutdown timed out: the next start will recover the data");
        }
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("local_addr", &self.node.address).finish_non_exhaustive()
    }
}

async fn publish(shared: Arc<NodeShared>, message: Message) -> Result<(), Error> {
    let Message { topic, payload, qos, retain } = message;
    let invalid = |problem: &dyn fmt::Display| Error::Invalid(format!("cannot publish to {topic:?}: {problem}"));
    let limits = shared.local_listener.limits();
    topic::validate_name(topic.as_bytes()).map_err(|error| invalid(&error))?;
    limits.check_topic(&topic).map_err(|problem| invalid(&problem))?;
    if let Some(level @ ("$SYS" | "$CONTROL")) = topic::levels(&topic).next() {
        return Err(invalid(&format_args!("{level} is reserved for the broker")));
    }
    if topic.len() + payload.len() > limits.largest_packet() {
        return Err(invalid(&"the message is larger than mqtt.max_packet_size"));
    }
    let mut message = nightjar_mqtt::Message::new(&topic, &[], &payload);
    (message.qos, message.retain) = (qos, retain);
    drop(payload);
    while shared.store.congested() {
        task::sleep(BACKPRESSURE_POLL_INTERVAL).await;
    }
    match Handle::new(Arc::clone(&shared.broker)).publish(message).await {
        reason if reason.is_error() => Err(Error::Rejected(reason)),
        _ => Ok(()),
    }
}
