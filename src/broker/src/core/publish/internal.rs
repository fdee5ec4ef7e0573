//! Publishes messages that do not come from a connection: from the broker itself, bridges and operators.

use crate::bridging::loops;
use crate::core::commit::{CommitError, Committer, POLL_INTERVAL};
use crate::core::delays::Delay;
use crate::core::limits::reached::LimitReached;
use crate::core::message::MessageView;
use crate::core::outbound::send_state::AckReason;
use crate::core::publish;
use crate::core::publish::{Origin, RoutingOutcome, delayed};
use crate::observe::topics::API_CLIENT_ID;
use crate::{Broker, Handle};
use nightjar_base::{ShardId, Wall, fnv1a};
use nightjar_mqtt::{Message, QoS, ReasonCode};
use nightjar_platform::task;
use nightjar_proposals::Publication;
use nightjar_shard::Op;
use std::sync::Arc;

/// How long a message of an API waits for a checkpoint or a delivery to make room for it.
const MAX_DISK_SPACE_WAIT_MS: u64 = 2_000;

/// The options of a message that the broker itself publishes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InternalPublishOptions {
    /// Identifies the publication if it may be published again through another node.
    pub(crate) publication: Option<Publication>,
    pub(crate) origin: Origin,
    /// The hash of the client ID on whose behalf the broker publishes.
    pub(crate) client_id_hash: Option<u64>,
}

/// Publishes a message on the broker's own behalf, and appends the resulting store operations to `ops`.
pub(crate) fn publish(
    broker: &Broker,
    message: &Arc<Message>,
    options: InternalPublishOptions,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> RoutingOutcome {
    publish_without_stamping(broker, &loops::stamp_if_needed(broker, message), options, ops, now)
}

/// Like [`publish`], for a message that already has its loop-detection stamp or needs none.
pub(crate) fn publish_without_stamping(
    broker: &Broker,
    message: &Arc<Message>,
    options: InternalPublishOptions,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> RoutingOutcome {
    let mut source = MessageView::from_message(message, now);
    source.publication = options.publication;
    let route = publish::route_with_hashed_members(broker, message.topic(), 0, options.client_id_hash);
    source.is_retained_by_policy = route.options.forces_retain(message.retain, message.payload());
    publish::accept(broker, &mut source, &route, options.origin, ops, now)
}

/// Like [`publish`], but stores a message for `$delayed/…` until it is due.
pub(crate) fn publish_or_delay(
    broker: &Broker,
    message: &Arc<Message>,
    author: Option<delayed::OriginalPublisher<'_>>,
    options: InternalPublishOptions,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> AckReason {
    let name = broker.limits.load().topic_resolver(None).topic(message.topic());
    let target = name.topic();
    let Some(delay) = Delay::from_name(&name) else {
        let options = InternalPublishOptions {
            client_id_hash: author.map(|author| fnv1a(author.client_id.as_bytes())),
            ..options
        };
        return publish(broker, message, options, ops, now).ack_reason();
    };
    if delayed::is_reserved_target_topic(broker, target) {
        return ReasonCode::NotAuthorized.into();
    }
    let mut delayed = Message::new(target, message.properties(), message.payload());
    (delayed.qos, delayed.retain, delayed.expires) = (message.qos, message.retain, message.expires);
    let delayed = Arc::new(delayed);
    let mut source = MessageView::from_message(&delayed, now);
    (source.publication, source.skip_full_queues) = (options.publication, options.origin == Origin::Broker);
    match delay.and_then(|delay| delay.due_time(now)) {
        Ok(due) => {
            delayed::accept_delayed_message(broker, &source, &publish::find_route(broker, target, 0), due, author, ops)
        }
        Err(error) => error.into(),
    }
}

/// Holds back a message that would be stored, as a connection would. Returns false if the disk stays too full, because
/// the caller of an API expects an answer.
async fn wait_for_disk_space(broker: &Broker, message: &Message) -> bool {
    let store = &broker.store;
    let has_space = || !store.is_full() && store.has_space_for_message(message.size());
    let is_stored = || {
        let route = publish::find_route(broker, message.topic(), 0);
        (message.retain && !message.payload().is_empty())
            || Delay::from_name(&broker.limits.load().topic_resolver(None).topic(message.topic())).is_some()
            || publish::record::is_stored(broker, &route, message.qos, message.payload())
    };
    if has_space() || !is_stored() {
        return true;
    }
    let started = broker.clock.tick();
    while !has_space() && broker.clock.tick().since(started) < MAX_DISK_SPACE_WAIT_MS {
        task::sleep(POLL_INTERVAL).await;
    }
    !store.lacks_space() && store.has_space_for_message(message.size())
}

impl Handle {
    /// Checks a topic against the node's current limits, which [`publish`](Self::publish) does not apply.
    ///
    /// # Errors
    /// Names the limit that the topic exceeds.
    pub fn check_topic(&self, topic: &str) -> Result<(), String> {
        self.broker.limits.load().check_topic(topic)
    }

    /// Checks a topic filter against the node's current limits.
    ///
    /// # Errors
    /// Names the limit that the filter exceeds.
    pub fn check_filter(&self, filter: &str) -> Result<(), String> {
        self.broker.limits.load().check_filter(filter)
    }

    /// Publishes `message` and waits for the durability that a PUBACK guarantees. Returns the PUBACK's reason code, or
    /// *Server unavailable* if a client would be redirected to another node.
    pub async fn publish(&self, message: Message) -> ReasonCode {
        self.publish_with_options(message, InternalPublishOptions::default()).await
    }

    pub(crate) async fn publish_with_options(&self, message: Message, options: InternalPublishOptions) -> ReasonCode {
        if self.broker.client_events.reserves_topic(message.topic()) {
            return ReasonCode::NotAuthorized;
        }
        if !wait_for_disk_space(&self.broker, &message).await {
            LimitReached::Disk.count_refused_message();
            return ReasonCode::QuotaExceeded;
        }
        // Without its lease this node may not know all subscriptions.
        let committer = match message.qos {
            QoS::AtMostOnce => Ok(Committer::without_lease(&self.broker)),
            _ => Committer::with_lease(&self.broker).await,
        };
        let Ok(committer) = committer else { return CommitError::NoQuorum.reason_code() };
        let message = Arc::new(message);
        let now = self.broker.clock.now();
        let mut ops = Vec::new();
        let code = publish_or_delay(&self.broker, &message, None, options, &mut ops, now).code;
        if !code.is_error() {
            self.broker.topic_activity.record_internal_message(&message, API_CLIENT_ID, now);
        }
        crate::core::outbound::flush::flush();
        let position =
            if ops.is_empty() { self.broker.store.submitted() } else { self.broker.store.submit(&mut ops, None) };
        // A topic policy may have retained the message, even if the topic has no subscribers.
        if message.retain || code == ReasonCode::Success || !self.broker.limits.load().topic_policies.is_empty() {
            return committer.confirm(position).await.map_or_else(CommitError::reason_code, |()| code);
        }
        code
    }
}
