//! Reads the retained messages that an MQTT server has on given topics.
//!
//! MQTT does not say that a topic has no retained message, or that the last one was sent. Servers answer subscriptions
//! in order, however. The lookup therefore subscribes last to a *marker*, which is a topic that is known to have a
//! retained message. When the marker's message arrives, the topics without an answer have none.

use super::{Connection, Response, Server, ServerError};
use nightjar_base::fnv1a;
use nightjar_mqtt::{Packet, Publish, Subscribe, SubscriptionOptions, Unsubscribe};
use nightjar_platform::task;
use std::collections::HashMap;
use std::time::Duration;

/// The number of topics in one lookup. Some servers allow only 50 subscriptions, and the marker needs one.
pub(super) const MAX_TOPICS_PER_LOOKUP: usize = 49;
/// How long a lookup without a marker waits for any retained message.
pub(super) const SILENCE: Duration = Duration::from_secs(2);

/// What the server has on a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// A retained message whose payload has this hash.
    Value(u64),
    /// The server has rejected the subscription for this reason.
    Denied(&'static str),
}

struct Marker {
    topic: String,
    /// Whether the message can expire, and the size of its payload. The lowest rank is the best.
    rank: (bool, usize),
}

/// A connection that only reads. It is separate from the publishing connection, because a server may close it for a
/// subscription that is not allowed.
pub(super) struct Lookup {
    connection: Connection,
    /// How long to wait for the marker's message.
    marker_timeout: Duration,
    marker: Option<Marker>,
    /// The subscribed topics. The packet identifier of each SUBSCRIBE is the topic's index plus 1.
    subscribed: Vec<String>,
    answers: HashMap<String, Answer>,
    unacknowledged_requests: usize,
    /// The topic whose message ends the current wait. It is reset when that message arrives.
    awaited_marker: Option<String>,
}

impl Lookup {
    pub(super) async fn open(server: &Server, marker_timeout: Duration) -> Result<Self, ServerError> {
        Ok(Self {
            connection: Connection::open(server, nightjar_mqtt::MAX_PACKET_SIZE).await?,
            marker_timeout,
            marker: None,
            subscribed: Vec::new(),
            answers: HashMap::new(),
            unacknowledged_requests: 0,
            awaited_marker: None,
        })
    }

    pub(super) fn has_marker(&self) -> bool {
        self.marker.is_some()
    }

    /// Notes that `topic` has a retained message. The marker is read often, so a small and lasting one is preferred.
    pub(super) fn offer_marker(&mut self, topic: &str, can_expire: bool, payload_bytes: usize) {
        let rank = (can_expire, payload_bytes);
        if self.marker.as_ref().is_none_or(|marker| rank < marker.rank) {
            self.marker = Some(Marker { topic: topic.to_owned(), rank });
        }
    }

    /// Returns the answers for those `topics` that have one. If there is no marker afterwards, only the server's
    /// silence suggests that the other topics have no retained message.
    pub(super) async fn read(&mut self, topics: &[&str]) -> Result<HashMap<String, Answer>, ServerError> {
        // Messages for the previous subscriptions can arrive until their UNSUBACK.
        self.receive_until(|lookup| lookup.unacknowledged_requests == 0).await?;
        self.answers.clear();
        topics.iter().for_each(|topic| self.subscribe(topic, true));
        self.receive_until(|lookup| lookup.unacknowledged_requests == 0).await?;
        let is_complete = |lookup: &Self| topics.iter().all(|topic| lookup.answers.contains_key(*topic));
        self.wait_for(SILENCE, |lookup| lookup.has_marker() || is_complete(lookup)).await?;
        // A server may postpone messages while it sends a large one, so repeat until the marker brings nothing new.
        while !is_complete(self) && self.has_marker() {
            let known = self.answers.len();
            self.wait_for_marker().await?;
            if self.answers.len() == known {
                break;
            }
        }
        let mut filters = std::mem::take(&mut self.subscribed);
        filters.dedup();
        for (packet_id, filter) in (1..).zip(filters) {
            let request = Unsubscribe { packet_id, user_properties: Vec::new(), filters: vec![filter] };
            self.connection.buffer_packet(&Packet::Unsubscribe(request));
            self.unacknowledged_requests += 1;
        }
        self.connection.flush().await?;
        Ok(std::mem::take(&mut self.answers))
    }

    async fn wait_for_marker(&mut self) -> Result<(), ServerError> {
        let Some(topic) = self.marker.as_ref().map(|marker| marker.topic.clone()) else { return Ok(()) };
        // A live message must not be mistaken for the marker's retained message.
        self.subscribe(&topic, false);
        self.awaited_marker = Some(topic);
        self.wait_for(self.marker_timeout, |lookup| lookup.awaited_marker.is_none()).await?;
        match self.awaited_marker.take() {
            Some(topic) => Err(ServerError::Unreadable(nightjar_telemetry::escape(&topic).to_string())),
            None => self.receive_until(|lookup| lookup.unacknowledged_requests == 0).await,
        }
    }

    /// Subscribes at QoS 0. `retain_as_published` also reveals the messages that are retained during the lookup.
    fn subscribe(&mut self, topic: &str, retain_as_published: bool) {
        self.subscribed.push(topic.to_owned());
        let packet_id = u16::try_from(self.subscribed.len()).expect("each wait for the marker needs a new answer");
        let options = SubscriptionOptions { retain_as_published, ..SubscriptionOptions::default() };
        let request = Subscribe { packet_id, properties: Default::default(), filters: vec![(topic.into(), options)] };
        self.connection.buffer_packet(&Packet::Subscribe(request));
        self.unacknowledged_requests += 1;
    }

    /// Receives packets until `is_done` holds or the time is over.
    async fn wait_for(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Result<(), ServerError> {
        self.connection.flush().await?;
        if let Ok(received) = task::timeout(limit, self.receive_until(is_done)).await {
            return received;
        }
        // On a slow link, an answer may still be in transit. It precedes the PINGRESP.
        self.connection.buffer_packet(&Packet::PingReq);
        self.unacknowledged_requests += 1;
        self.receive_until(|lookup| lookup.unacknowledged_requests == 0).await
    }

    async fn receive_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), ServerError> {
        self.connection.flush().await?;
        while !is_done(self) {
            match self.connection.receive().await? {
                Response::Packet(Packet::Publish(publish)) => self.record_message(publish),
                Response::Packet(Packet::Disconnect(disconnect)) => {
                    return Err(ServerError::Refused(disconnect.reason));
                }
                Response::Packet(Packet::SubAck(ack)) => {
                    let topic = self.subscribed.get(usize::from(ack.packet_id) - 1);
                    if let Some((topic, code)) = topic.zip(ack.codes.iter().find(|code| code.is_error())) {
                        self.answers.entry(topic.clone()).or_insert(Answer::Denied(code.text()));
                    }
                    self.unacknowledged_requests = self.unacknowledged_requests.saturating_sub(1);
                }
                Response::Packet(Packet::UnsubAck(_) | Packet::PingResp) => {
                    self.unacknowledged_requests = self.unacknowledged_requests.saturating_sub(1);
                }
                Response::Packet(other) => return Err(ServerError::Unexpected("SUBSCRIBE", other.kind().name())),
                Response::Rejection { .. } => return Err(ServerError::Unexpected("SUBSCRIBE", "an acknowledgement")),
            }
        }
        Ok(())
    }

    fn record_message(&mut self, Publish { retain, topic, payload, message_expiry, .. }: Publish) {
        if retain && !payload.is_empty() && self.subscribed.contains(&topic) {
            self.awaited_marker.take_if(|marker| *marker == topic);
            self.offer_marker(&topic, message_expiry.is_some(), payload.len());
            self.answers.insert(topic, Answer::Value(fnv1a(&payload)));
        }
    }

    pub(super) async fn close(mut self) {
        // All answers have arrived, so a failure here does not affect the import.
        let _ = self.receive_until(|lookup| lookup.unacknowledged_requests == 0).await;
        let _ = self.connection.close().await;
    }
}
