//! A broker inside another program. See `docs/embedding.md`.
//!
//! All work runs on the broker's own threads. The futures here only wait for channels, so any executor can poll them.

mod broker;
mod builder;
mod subscription;

pub use broker::Broker;
pub use builder::Builder;
pub use subscription::Subscription;

use crate::node::{self, Lifecycle};
use nightjar_mqtt::{QoS, ReasonCode};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

/// An application message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The topic name.
    pub topic: String,
    /// The payload.
    pub payload: Vec<u8>,
    /// The QoS level. A [`Subscription`] receives QoS 2 messages at QoS 1.
    pub qos: QoS,
    /// When publishing: whether to store the message as its topic's retained message. When receiving: whether the message was
    /// stored before the subscription began.
    pub retain: bool,
}

impl Message {
    /// Creates a QoS 1 message that is not retained.
    #[must_use]
    pub fn new(topic: impl Into<String>, payload: impl Into<Vec<u8>>) -> Self {
        Self { topic: topic.into(), payload: payload.into(), qos: QoS::AtLeastOnce, retain: false }
    }

    /// Sets the QoS level.
    #[must_use]
    pub fn with_qos(self, qos: QoS) -> Self {
        Self { qos, ..self }
    }

    /// Makes this the retained message of its topic. An empty payload deletes the retained message.
    #[must_use]
    pub fn retained(self) -> Self {
        Self { retain: true, ..self }
    }
}

/// An error of an embedded broker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker did not start. No port stays bound, and the data directory is not locked.
    #[error(transparent)]
    Start(#[from] node::Error),
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The broker rejected a message or a subscription, or ended a subscription, with this MQTT reason code.
    #[error("the broker rejected the request: {0}")]
    Rejected(ReasonCode),
    /// The connection between a subscription and the broker could not be opened, or was closed.
    #[error("the subscription has no connection to the broker: {0}")]
    Disconnected(#[source] std::io::Error),
    /// The broker was shut down.
    #[error("the broker has stopped")]
    Stopped,
    /// The broker failed for this reason, such as a disk error. Messages that it has acknowledged as durable are not
    /// lost.
    #[error("the broker has failed: {0}")]
    Failed(String),
    /// The broker's threads are still stopping after this time. They hold the data directory until they end.
    #[error("the broker did not stop within {} s", .0.as_secs())]
    ShutdownTimedOut(Duration),
}

impl Error {
    /// The error for a call to a broker that has stopped or failed.
    fn stopped_or_failed(lifecycle: &Lifecycle) -> Self {
        lifecycle.failure().map_or(Self::Stopped, Self::Failed)
    }
}

/// Runs `future` on this thread. Unlike the blocking functions of tokio, this does not panic within a runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct ThreadWaker(Thread);

    impl Wake for ThreadWaker {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
    // If the calling task has used up its cooperative budget, tokio's channels would wait for a yield that never comes.
    let mut future = std::pin::pin!(tokio::task::unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
