//! Subscriptions and their clients.

use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes;
use crate::operator::OperatorHandle;
use crate::operator::inspect::order::columns;
use crate::operator::inspect::page::PageCollector;
use crate::operator::inspect::{Order, Page, SortValue, Sorting};
use nightjar_mqtt::{RetainHandling, SubscriptionOptions, topic};
use nightjar_shard::Session;
use serde::Serialize;
use std::sync::Arc;

/// The separator of client identifier and filter in a cursor. No client identifier contains it [MQTT-1.5.4-2].
const CURSOR_SEPARATOR: char = '\0';

/// One subscription of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionOfClient {
    /// The topic filter as the client sent it, including any `$share/…/` prefix.
    pub filter: String,
    /// The group name of a shared subscription. `null` if the subscription is not shared.
    pub share: Option<String>,
    /// The maximum QoS level at which messages are delivered: 0, 1 or 2.
    pub qos: u8,
    /// The No Local option. If `true`, the client does not receive its own messages.
    pub no_local: bool,
    /// The Retain As Published option. If `true`, delivered messages keep the publisher's retain flag.
    pub retain_as_published: bool,
    /// The Retain Handling option, which controls whether retained messages are sent on subscribing: 0 always, 1 only
    /// for a new subscription, 2 never.
    pub retain_handling: u8,
    /// The MQTT 5 subscription identifier. `null` if the client did not set one.
    pub identifier: Option<u32>,
}

/// The schema of a summary that is flattened into its details. There, `subscriptions` is serialized twice, as a count
/// and then as a list, and JSON parsers keep the last value.
#[cfg(feature = "openapi")]
pub(super) struct WithoutSubscriptionCount<T>(std::marker::PhantomData<T>);

#[cfg(feature = "openapi")]
impl<T: schemars::JsonSchema> schemars::JsonSchema for WithoutSubscriptionCount<T> {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        T::schema_name()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let mut schema = T::json_schema(generator);
        if let Some(fields) = schema.get_mut("properties").and_then(|fields| fields.as_object_mut()) {
            fields.remove("subscriptions");
        }
        if let Some(required) = schema.get_mut("required").and_then(|names| names.as_array_mut()) {
            required.retain(|name| name != "subscriptions");
        }
        schema
    }
}

/// A subscription and its client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionSummary {
    /// The client ID.
    pub client_id: String,
    /// The subscription.
    #[serde(flatten)]
    pub subscription: SubscriptionOfClient,
    /// The name of the cluster node that the client is connected to. `null` if the client is offline, and on a
    /// standalone node.
    pub node: Option<String>,
}

impl SubscriptionOfClient {
    /// Whether the filter matches the topic `name`. `None` matches every filter.
    fn matches(&self, name: Option<&str>) -> bool {
        name.is_none_or(|name| {
            topic::parse_filter(&self.filter).is_ok_and(|parsed| topic::matches(parsed.filter, name))
        })
    }

    pub(super) fn new(filter: &str, options: SubscriptionOptions) -> Self {
        let share = topic::parse_filter(filter).ok().and_then(|parsed| parsed.share.map(str::to_owned));
        Self {
            filter: filter.to_owned(),
            share,
            qos: options.qos as u8,
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
            retain_handling: match options.retain_handling {
                RetainHandling::Always => 0,
                RetainHandling::IfNew => 1,
                RetainHandling::Never => 2,
            },
            identifier: options.identifier,
        }
    }
}

// The sortable columns. The OpenAPI document lists them.
columns! {
    ClientId = "client_id",
    Filter = "filter",
    Qos = "qos",
    Node = "node",
}

impl OperatorHandle {
    /// Subscriptions, sorted by client identifier and filter: all, those of one client, or those that match a topic.
    #[must_use]
    pub fn subscriptions(
        &self,
        client: Option<&str>,
        topic: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<SubscriptionSummary> {
        let mut paging = PageCollector::new(cursor, limit);
        // Skip the clients that sort before the cursor.
        let cursor_client = cursor.and_then(|cursor| cursor.split(CURSOR_SEPARATOR).next()).unwrap_or_default();
        for subscriber in self.subscribers_for_query(client, topic) {
            let client_id = &subscriber.client_id;
            if **client_id < *cursor_client {
                continue;
            }
            for subscription in self.subscriptions_of(&subscriber) {
                if !subscription.matches(topic) {
                    continue;
                }
                let key = format!("{client_id}{CURSOR_SEPARATOR}{}", subscription.filter);
                if paging.may_include(&key) {
                    let node = self.node_of_subscriber(&subscriber);
                    let summary = SubscriptionSummary { client_id: client_id.to_string(), subscription, node };
                    paging.offer(&key.into(), summary);
                }
            }
        }
        paging.into_page()
    }

    /// The columns that [`Self::subscriptions_by`] sorts by.
    pub const SUBSCRIPTION_COLUMNS: &[&str] = Column::NAMES;

    /// Like [`Self::subscriptions`], but sorted by a column.
    #[must_use]
    pub fn subscriptions_by(
        &self,
        order: &Order,
        client: Option<&str>,
        topic: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<SubscriptionSummary> {
        let column = Column::for_order(order);
        let mut sorting = Sorting::new(order, cursor, limit);
        for subscriber in self.subscribers_for_query(client, topic) {
            let client_id = &subscriber.client_id;
            let node = if column == Column::Node { self.node_of_subscriber(&subscriber) } else { None };
            for subscription in self.subscriptions_of(&subscriber) {
                if !subscription.matches(topic) {
                    continue;
                }
                let value = match column {
                    Column::Filter => SortValue::Text(subscription.filter.clone()),
                    Column::Qos => SortValue::Number(subscription.qos.into()),
                    Column::Node => SortValue::Text(node.clone().unwrap_or_default()),
                    Column::ClientId => SortValue::Text(client_id.to_string()),
                };
                // The key must not contain NUL, which the cursor uses as its own separator.
                let key = format!("{client_id}\n{}", subscription.filter);
                sorting.offer(value, key, || (Arc::clone(&subscriber), subscription));
            }
        }
        sorting.page().map(|(subscriber, subscription)| SubscriptionSummary {
            client_id: subscriber.client_id.to_string(),
            subscription,
            node: self.node_of_subscriber(&subscriber),
        })
    }

    /// Counts the subscriptions that the list would contain. If `persistent` is set, counts those of persistent
    /// sessions, and otherwise those of this node's transient sessions.
    #[must_use]
    pub fn count_subscriptions(&self, client: Option<&str>, topic: Option<&str>, persistent: bool) -> usize {
        let count = |subscriber: &Arc<Subscriber>| match (topic, subscriber.session) {
            (Some(_), _) => self.subscriptions_of(subscriber).iter().filter(|filter| filter.matches(topic)).count(),
            (None, Some((shard, id))) => {
                self.broker.store.lock(shard).session(id).map_or(0, Session::subscription_count)
            }
            (None, None) => subscriber.filters().len(),
        };
        let all = self.subscribers_for_query(client, topic);
        all.iter().filter(|subscriber| subscriber.session.is_some() == persistent).map(count).sum()
    }

    /// The subscribers that a query must examine.
    pub(super) fn subscribers_for_query(&self, client: Option<&str>, topic: Option<&str>) -> Vec<Arc<Subscriber>> {
        let broker = &*self.broker;
        if let Some(client) = client {
            return self.subscriber_of(client).into_iter().collect();
        }
        if let Some(topic) = topic {
            let plan = broker.routes.router().plan(topic, 0);
            let members = plan.groups.iter().flat_map(|group| group.members.iter());
            let mut found: Vec<Arc<Subscriber>> =
                plan.receivers.iter().chain(members).map(|receiver| Arc::clone(&receiver.handle)).collect();
            found.sort_by_key(|subscriber| subscriber.id);
            found.dedup_by_key(|subscriber| subscriber.id);
            return found;
        }
        routes::all_subscribers(broker)
    }

    /// The subscriber of a client, connected or not.
    pub(crate) fn subscriber_of(&self, client: &str) -> Option<Arc<Subscriber>> {
        let broker = &*self.broker;
        if let Some(subscriber) = broker.registry.find(client).and_then(|client| client.subscriber.upgrade()) {
            return Some(subscriber);
        }
        let shard = broker.store.shard_of(client);
        let session = broker.store.lock(shard).session_id_by_client(client)?;
        broker.routes.subscriber(shard, session)
    }

    /// The subscriptions of one subscriber, sorted by filter.
    pub(super) fn subscriptions_of(&self, subscriber: &Arc<Subscriber>) -> Vec<SubscriptionOfClient> {
        if let Some((shard, session)) = subscriber.session {
            let store = self.broker.store.lock(shard);
            let session = store.session(session);
            let all = session.into_iter().flat_map(Session::subscriptions);
            return all.map(|(filter, state)| SubscriptionOfClient::new(filter, state.options)).collect();
        }
        let filters = subscriber.filters();
        let mut all: Vec<_> =
            filters.iter().map(|(filter, options)| SubscriptionOfClient::new(filter, *options)).collect();
        all.sort_by(|one, other| one.filter.cmp(&other.filter));
        all
    }
}
