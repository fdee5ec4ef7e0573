//! The in-process API: bridges, the admin API and tests use it instead of a socket.

use crate::Broker;
use crate::publish::{InternalPublish, Outcome};
use crate::topics::BY_API;
use nightjar_mqtt::{Message, ReasonCode};
use std::sync::Arc;

/// A handle of the broker for code that lives in the same process.
#[derive(Clone)]
pub struct Handle {
    pub(super) broker: Arc<Broker>,
}

impl Handle {
    /// A handle of `broker`.
    #[must_use]
    pub fn new(broker: Arc<Broker>) -> Self {
        Self { broker }
    }

    /// Registers counters for this thread. Called once, by each thread that uses a handle.
    pub fn enter_thread(&self) {
        super::stats::set_thread_counters(self.broker.counters.register_thread());
    }

    /// Publishes `message` and waits until that is as durable as a PUBACK would say. The reason code is PUBACK's.
    pub async fn publish(&self, message: Message) -> ReasonCode {
        self.publish_with(message, InternalPublish::default()).await
    }

    pub(crate) async fn publish_with(&self, message: Message, options: InternalPublish) -> ReasonCode {
        // If it changes, the cluster has fenced this process meanwhile, and dropped what was not committed.
        let incarnation = self.broker.cluster.incarnation();
        let (message, now) = (Arc::new(message), self.broker.clock.now());
        let mut ops = Vec::new();
        let outcome = self.broker.publish_message(&message, options, &mut ops, now);
        if !matches!(outcome, Outcome::Refused(_)) {
            self.broker.topics.published_inside(&message, BY_API, now);
        }
        crate::outbound::flush::flush();
        let position =
            if ops.is_empty() { self.broker.store.submitted() } else { self.broker.store.submit(&mut ops, None) };
        if message.retain || outcome == Outcome::Matched {
            self.broker.store.wait(position).await;
        }
        if incarnation == self.broker.cluster.incarnation() {
            outcome.reason().code
        } else {
            ReasonCode::UnspecifiedError
        }
    }
}
