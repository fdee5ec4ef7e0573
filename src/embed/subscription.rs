//! A subscription of the host program: an MQTT 5 client with a transient session, connected through a socket pair.
//!
//! The broker treats it like any other client, so retained messages, queue limits and clusters need no code here.

use super::{Error, Message, block_on};
use crate::node::{Lifecycle, LocalListener, Phase};
use nightjar_mqtt::{
    Ack, Connect, MAX_PACKET_SIZE, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions, Version, decode,
    encode, frame, topic,
};
use nightjar_platform::net::UnixStream;
use nightjar_platform::task;
use std::convert::Infallible;
use std::io;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The number of messages that are read ahead for the host program. Further messages stay in the broker, within the
/// limits of the session.
const READ_AHEAD_MESSAGES: usize = 16;
/// The Receive Maximum that the subscription sends in CONNECT. This many acknowledgements fit into the socket's buffer,
/// so writing one never waits for the broker.
const RECEIVE_MAXIMUM: u16 = 64;
const READ_CHUNK_BYTES: usize = 16 << 10;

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
        let mut connection = Connection { socket, input: Vec::new(), consumed_bytes: 0 };
        let early = connection.subscribe(filter).await?;
        let (sender, messages) = channel(READ_AHEAD_MESSAGES);
        let subscription = Self { messages, lifecycle: lifecycle.clone() };
        task::spawn(async move {
            let error = tokio::select! {
                Err(error) = connection.forward_messages(early, &sender) => error,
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

/// The subscription's MQTT connection. Dropping it ends the session.
struct Connection {
    socket: UnixStream,
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that belong to packets that were already returned.
    consumed_bytes: usize,
}

impl Connection {
    /// Connects and subscribes. Returns the messages that arrive before SUBACK, which MQTT 5 allows (section 3.8.4).
    async fn subscribe(&mut self, filter: String) -> Result<Vec<Publish>, Error> {
        let mut connect = Connect::new(Version::V5, "");
        (connect.clean_start, connect.keep_alive, connect.properties.receive_maximum) = (true, 0, RECEIVE_MAXIMUM);
        self.send(&Packet::Connect(Box::new(connect))).await?;
        let mut early = Vec::new();
        loop {
            match self.receive_packet().await? {
                Packet::ConnAck(connack) if connack.reason.is_error() => return Err(Error::Rejected(connack.reason)),
                Packet::ConnAck(_) => {
                    let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
                    let filters = vec![(filter.clone(), options)];
                    self.send(&Packet::Subscribe(Subscribe { packet_id: 1, properties: Default::default(), filters }))
                        .await?;
                }
                Packet::SubAck(suback) => {
                    let rejection = suback.codes.into_iter().find(|code| code.is_error());
                    return rejection.map_or(Ok(early), |code| Err(Error::Rejected(code)));
                }
                Packet::Publish(publish) => early.push(publish),
                _ => {}
            }
        }
    }

    /// Forwards messages to the host program, reading from the broker only as fast as the host receives them.
    async fn forward_messages(
        &mut self,
        early: Vec<Publish>,
        host: &Sender<Result<Message, Error>>,
    ) -> Result<Infallible, Error> {
        let mut early = early.into_iter().map(Packet::Publish);
        loop {
            let packet = match early.next() {
                Some(packet) => packet,
                None => self.receive_packet().await?,
            };
            let Packet::Publish(Publish { topic, payload, qos, retain, packet_id, .. }) = packet else { continue };
            host.send(Ok(Message { topic, payload, qos, retain })).await.map_err(|_| Error::Stopped)?;
            if qos > QoS::AtMostOnce {
                // Ignore a write error: if the broker has closed the connection, the next reads report the reason.
                let _ = self.send(&Packet::PubAck(Ack::new(packet_id, ReasonCode::Success))).await;
            }
        }
    }

    async fn send(&mut self, packet: &Packet) -> Result<(), Error> {
        let mut bytes = Vec::new();
        encode(packet, Version::V5, &mut bytes);
        self.socket.write_all(&bytes).await.map_err(Error::Disconnected)
    }

    async fn receive_packet(&mut self) -> Result<Packet, Error> {
        let malformed = |error| Error::Disconnected(io::Error::new(io::ErrorKind::InvalidData, error));
        loop {
            if let Some(frame) =
                frame::peek(&self.input[self.consumed_bytes..], MAX_PACKET_SIZE, Version::V5).map_err(malformed)?
            {
                self.consumed_bytes += frame.size;
                return match decode(&frame, Version::V5).map_err(malformed)? {
                    Packet::Disconnect(disconnect) => Err(Error::Rejected(disconnect.reason)),
                    packet => Ok(packet),
                };
            }
            if self.consumed_bytes > 0 {
                self.input.drain(..std::mem::take(&mut self.consumed_bytes));
                // Release the buffer space that a large message needed.
                self.input.shrink_to(4 * READ_CHUNK_BYTES);
            }
            self.input.reserve(READ_CHUNK_BYTES);
            if self.socket.read_buf(&mut self.input).await.map_err(Error::Disconnected)? == 0 {
                return Err(Error::Disconnected(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}
