//! Finds the route for the topic of a PUBLISH. Everything that depends only on the topic is decided here, and cached.

use crate::access::rules::TopicPublishRights;
use crate::core::connection::Connection;
use crate::core::delays::Delay;
use crate::core::disconnect::DisconnectCause;
use crate::core::limits::overload::{self, AllocationKind};
use crate::core::limits::reached::LimitReached;
use crate::core::publish;
use crate::core::publish::delayed;
use crate::core::routes::route::Route;
use crate::observe::notices;
use crate::observe::notices::prefixes::{self, TopicUsage};
use nightjar_base::fnv1a;
use nightjar_config::ControlCharacters;
use nightjar_flow::Violation;
use nightjar_mqtt::{PublishRef, ReasonCode, disallowed, topic};
use nightjar_policy::Resolver;
use std::sync::Arc;

/// An alias may be set for a topic up to this length even while memory use is above its watermark.
const MAX_UNCHECKED_ALIAS_TOPIC_BYTES: usize = 256;

impl Connection {
    pub(super) fn topic_resolver(&self) -> Resolver<'_> {
        self.limits.topic_resolver(self.client.info.mount_point.as_deref())
    }

    /// The route of the message's topic, by name or by alias.
    #[inline(always)]
    pub(super) fn resolve_route(&mut self, publish: &PublishRef<'_>) -> Result<Arc<Route>, DisconnectCause> {
        match publish.properties.topic_alias {
            None => self.route_for_topic(publish.topic),
            Some(alias) => self.route_for_alias(publish, alias),
        }
    }

    fn route_for_alias(&mut self, publish: &PublishRef<'_>, alias: u16) -> Result<Arc<Route>, DisconnectCause> {
        if publish.topic.is_empty() {
            let topic = self.inbound.alias(alias).map_err(|violation| topic_alias_error(violation, publish.dup))?;
            return self.route_for_topic(topic.as_bytes());
        }
        let route = self.route_for_topic(publish.topic)?;
        let bytes = publish.topic.len();
        if bytes > MAX_UNCHECKED_ALIAS_TOPIC_BYTES
            && !overload::has_memory_for(&self.broker, AllocationKind::Subscription, bytes)
        {
            return Err(DisconnectCause::LimitReached(LimitReached::Memory));
        }
        self.inbound.set_alias(alias, &route.topic_as_sent)?;
        Ok(route)
    }

    #[inline(always)]
    fn route_for_topic(&mut self, sent: &[u8]) -> Result<Arc<Route>, DisconnectCause> {
        self.route_cache.get(sent).map_or_else(|| self.compute_and_cache_route(sent), Ok)
    }

    #[inline(never)]
    fn compute_and_cache_route(&mut self, sent: &[u8]) -> Result<Arc<Route>, DisconnectCause> {
        let route = Arc::new(self.new_route(topic::validate_name(sent)?)?);
        self.route_cache.insert(&route);
        Ok(route)
    }

    fn new_route(&self, sent: &str) -> Result<Route, DisconnectCause> {
        let broker = &*self.broker;
        let client_id = &self.client.client_id;
        let invalid = |why| Err(DisconnectCause::Violation(ReasonCode::TopicNameInvalid, why));
        let resolved = self.topic_resolver().topic(sent);
        let delay = Delay::from_name(&resolved);
        let name = resolved.topic();
        if name.len() > topic::MAX_LENGTH || !self.limits.accepts_topic(name) {
            return invalid("the topic exceeds mqtt.max_topic_length or mqtt.max_topic_levels");
        }
        let has_control_characters = disallowed::in_text(sent.as_bytes());
        if has_control_characters && self.limits.control_characters == ControlCharacters::Reject {
            self.report_control_character(sent);
            return invalid("the topic contains a control character (mqtt.control_characters)");
        }
        let mut route =
            publish::route_with_hashed_members(broker, name, self.subscriber.id, Some(fnv1a(client_id.as_bytes())));
        if name != sent {
            route.topic_as_sent = sent.into();
        }
        (route.delay, route.has_control_characters) = (delay, has_control_characters);
        route.foreign_prefix =
            prefixes::find_foreign_prefix(broker, &self.limits, TopicUsage::Publish, sent).map(Box::new);
        route.is_reserved_topic |= broker.client_events.reserves_topic(name)
            || (delay.is_some() && delayed::is_reserved_target_topic(broker, name));
        route.publish_rights = TopicPublishRights::for_topic(&self.subscriber.rights(), &resolved);
        route.publisher_hashes = broker.topic_activity.hash_topic_and_publisher(&route.topic, client_id);
        Ok(route)
    }

    /// Reports in an alert that the client has published a control character, unless its listener allows control
    /// characters.
    #[cold]
    pub(super) fn report_control_character(&self, topic: &str) {
        if self.limits.control_characters != ControlCharacters::Allow {
            notices::record_control_character_use(&self.broker, &self.client, topic);
        }
    }
}

/// Converts an invalid topic alias to a disconnect cause. After every reconnect, Paho Java retransmits messages with
/// the aliases of its previous connection, contrary to [MQTT-3.3.2-7]. Paho Java has no option to disable aliases, so
/// the error names the broker's setting.
#[cold]
fn topic_alias_error(violation: Violation, is_retransmission: bool) -> DisconnectCause {
    if violation == Violation::AliasUnknown && is_retransmission {
        let why = "unknown topic alias in a retransmission; set mqtt.topic_alias_maximum = 0, clear the client's store";
        return DisconnectCause::Violation(ReasonCode::ProtocolError, why);
    }
    violation.into()
}
