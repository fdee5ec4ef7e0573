//! A subscription of the host program.

use super::{Error, Message, block_on};
use crate::node::{Lifecycle, LocalListener, Phase};
use nightjar_broker::{LocalClient, LocalClientError};
use nightjar_mqtt::{Publish, QoS, SubscriptionOptions, topic};
use nightjar_platform::task;
use std::convert::Infallible;
use std::io;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The number of messages that are read ahead for the host program. Further messages stay in the broker, within the
/// limits of the session.
const READ_AHEAD_MESSAGES: usize = 16;

/// The messages that match a topic filter, from [`Broker::subscribe`](super::Broker::subscribe). Dropping it unsubscribes.
///
/// A reader that falls behind does not slow publishers down. The broker queues its QoS 1 and 2 messages in memory, up to
/// `session.transient_queue_messages` and `transient_queue_bytes`, and then applies `session.queue_overflow`. It drops QoS 0
/// messages as `limits.outbox_high` describes.
#[derive(Debug)]
#[must_use = "dropping the subscription unsubscribes"]
pub struct Subscription {
    messages: Receiver<Result<Message, Error>>,
    lifecycle: Lifecycle,
}

impl Subscription {
    /// Waits for the next message. Cancelling the call loses no message.
    ///
    /// # Errors
    /// When the broker has stopped, or has ended the subscription. No message follows an error.
    pub async fn recv(&mut self) -> Result<Message, Error> {
        match self.messages.recv().await {
            Some(Ok(message)) => Ok(message),
            _ if self.lifecycle.phase() >= Phase::Stopping => Err(Error::stopped_or_failed(&self.lifecycle)),
            Some(Err(error)) => Err(error),
            None => Err(Error::Disconnected(io::ErrorKind::NotConnected.into())),
        }
    }

    /// Like [`recv`](Self::recv), but blocks this thread.
    ///
    /// # Errors
    /// See [`recv`](Self::recv).
    pub fn blocking_recv(&mut self) -> Result<Message, Error> {
        block_on(self.recv())
    }

    /// Subscribes, and starts the task that forwards messages. Runs on one of the broker's event loop threads.
    pub(super) async fn open(listener: LocalListener, filter: String, lifecycle: Lifecycle) -> Result<Self, Error> {
        let invalid = |problem: String| Error::Invalid(format!("cannot subscribe to {filter:?}: {problem}"));
        let parsed = topic::validate_filter(&filter).and_then(|()| topic::parse_filter(&filter));
        parsed.map_err(|error| invalid(error.to_string()))?;
        listener.limits().check_filter(&filter).map_err(invalid)?;
        let socket = listener.connect().await.map_err(Error::Disconnected)?;
        let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
        let mut connection = LocalClient::subscribe(socket, "", vec![(filter, options)]).await.map_err(client_error)?;
        let (sender, messages) = channel(READ_AHEAD_MESSAGES);
        let subscription = Self { messages, lifecycle: lifecycle.clone() };
        task::spawn(async move {
            let error = tokio::select! {
                Err(error) = forward_messages(&mut connection, &sender) => error,
                () = sender.closed() => return,
                // Stop forwarding, or the shutdown would wait for a host program that does not read its messages.
                () = lifecycle.wait_for_phase(Phase::Stopping) => return,
            };
            drop(connection);
            // Sending fails only if the host program has dropped the subscription.
            let _ = sender.send(Err(error)).await;
        });
        Ok(subscription)
    }
}

fn client_error(error: LocalClientError) -> Error {
    match error {
        LocalClientError::Rejected(reason) => Error::Rejected(reason),
        LocalClientError::Closed(error) => Error::Disconnected(error),
    }
}

/// Forwards messages to the host program, reading from the broker only as fast as the host receives them.
async fn forward_messages(
    client: &mut LocalClient,
    host: &Sender<Result<Message, Error>>,
) -> Result<Infallible, Error> {
    loop {
        let Publish { topic, payload, qos, retain, packet_id, .. } =
            client.next_message().await.map_err(client_error)?;
        host.send(Ok(Message { topic, payload, qos, retain })).await.map_err(|_| Error::Stopped)?;
        client.acknowledge(qos, packet_id).await;
    }
}
