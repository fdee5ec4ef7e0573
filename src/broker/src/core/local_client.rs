//! A subscriber inside this process: an MQTT 5 client with a transient session, connected through a socket pair.
//!
//! The broker treats it like any other client, so retained messages, queue limits and clusters need no code here.

use nightjar_mqtt::{
    Ack, Connect, MAX_PACKET_SIZE, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions, Version, decode,
    encode, frame,
};
use nightjar_platform::net::UnixStream;
use nightjar_platform::task;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Interval;

/// The Receive Maximum that the client sends in CONNECT. This many acknowledgements fit into the socket's buffer, so
/// writing one never waits for the broker.
const RECEIVE_MAXIMUM: u16 = 64;
const READ_CHUNK_BYTES: usize = 16 << 10;

/// Why a local client has no subscription.
#[derive(Debug, thiserror::Error)]
pub enum LocalClientError {
    /// The broker refused the connection or a filter, or ended the connection.
    #[error("{0}")]
    Rejected(ReasonCode),
    /// The connection was closed without a reason.
    #[error("{0}")]
    Closed(#[from] io::Error),
}

/// The connection of a local subscriber. Dropping it ends the session.
pub struct LocalClient {
    socket: UnixStream,
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that belong to packets that were already returned.
    consumed_bytes: usize,
    output: Vec<u8>,
    /// The messages that arrived before SUBACK, which MQTT 5 allows (section 3.8.4).
    early: VecDeque<Publish>,
    /// Set if the broker demands a keep alive.
    pings: Option<Interval>,
}

impl LocalClient {
    /// Connects and subscribes. The broker must have been given the other end of `socket`.
    ///
    /// # Errors
    /// When the broker refuses the connection or a filter.
    pub async fn subscribe(
        socket: UnixStream,
        client_id: &str,
        filters: Vec<(String, SubscriptionOptions)>,
    ) -> Result<Self, LocalClientError> {
        let (input, output, early) = (Vec::new(), Vec::new(), VecDeque::new());
        let mut client = Self { socket, input, consumed_bytes: 0, output, early, pings: None };
        let mut connect = Connect::new(Version::V5, client_id);
        (connect.clean_start, connect.keep_alive, connect.properties.receive_maximum) = (true, 0, RECEIVE_MAXIMUM);
        client.send(&Packet::Connect(Box::new(connect))).await;
        let subscribe = Packet::Subscribe(Subscribe { packet_id: 1, properties: Default::default(), filters });
        loop {
            match client.receive_packet().await? {
                Packet::ConnAck(connack) if connack.reason.is_error() => {
                    return Err(LocalClientError::Rejected(connack.reason));
                }
                Packet::ConnAck(connack) => {
                    let seconds = connack.properties.server_keep_alive.filter(|seconds| *seconds > 0);
                    client.pings = seconds.map(|seconds| task::interval(Duration::from_secs(seconds.into()) / 2));
                    client.send(&subscribe).await;
                }
                Packet::SubAck(suback) => {
                    let rejection = suback.codes.into_iter().find(|code| code.is_error());
                    return rejection.map_or(Ok(client), |code| Err(LocalClientError::Rejected(code)));
                }
                Packet::Publish(publish) => client.early.push_back(publish),
                _ => {}
            }
        }
    }

    /// Waits for the next message. Cancelling the call loses no message.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn next_message(&mut self) -> Result<Publish, LocalClientError> {
        if let Some(publish) = self.early.pop_front() {
            return Ok(publish);
        }
        loop {
            match self.receive_packet().await? {
                Packet::Publish(publish) => return Ok(publish),
                Packet::PubRel(Ack { packet_id, .. }) => {
                    self.send(&Packet::PubComp(Ack::new(packet_id, ReasonCode::Success))).await;
                }
                _ => {}
            }
        }
    }

    /// Acknowledges a message, so that the broker sends another.
    pub async fn acknowledge(&mut self, qos: QoS, packet_id: u16) {
        let ack = Ack::new(packet_id, ReasonCode::Success);
        match qos {
            QoS::AtMostOnce => {}
            QoS::AtLeastOnce => self.send(&Packet::PubAck(ack)).await,
            QoS::ExactlyOnce => self.send(&Packet::PubRec(ack)).await,
        }
    }

    /// Ends the connection normally, so that the broker does not report it as lost.
    pub async fn disconnect(mut self) {
        self.send(&Packet::Disconnect(nightjar_mqtt::Disconnect::new(ReasonCode::Success))).await;
    }

    /// Ignores a write error: if the broker has closed the connection, the next reads report the reason.
    async fn send(&mut self, packet: &Packet) {
        encode(packet, Version::V5, &mut self.output);
        // Unlike `write_all`, this loop keeps the rest of a packet if the call is cancelled.
        while !self.output.is_empty() {
            let written = self.socket.write(&self.output).await.unwrap_or(self.output.len());
            self.output.drain(..written);
        }
    }

    async fn receive_packet(&mut self) -> Result<Packet, LocalClientError> {
        let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        loop {
            if let Some(frame) =
                frame::peek(&self.input[self.consumed_bytes..], MAX_PACKET_SIZE, Version::V5).map_err(malformed)?
            {
                self.consumed_bytes += frame.size;
                return match decode(&frame, Version::V5).map_err(malformed)? {
                    Packet::Disconnect(disconnect) => Err(LocalClientError::Rejected(disconnect.reason)),
                    packet => Ok(packet),
                };
            }
            if self.consumed_bytes > 0 {
                self.input.drain(..std::mem::take(&mut self.consumed_bytes));
                // Release the buffer space that a large message needed.
                self.input.shrink_to(4 * READ_CHUNK_BYTES);
            }
            self.input.reserve(READ_CHUNK_BYTES);
            tokio::select! {
                biased;
                Some(_) = async { Some(self.pings.as_mut()?.tick().await) } => self.send(&Packet::PingReq).await,
                read = self.socket.read_buf(&mut self.input) => {
                    if read? == 0 {
                        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                    }
                }
            }
        }
    }
}
