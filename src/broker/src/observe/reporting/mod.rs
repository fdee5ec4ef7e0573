//! The one place where the broker reports what happens to clients.
//!
//! The code that handles a client describes an occurrence as a [`ClientEvent`], and calls [`report`]. That function passes
//! it to the consumers, each of which keeps only what it needs:
//!
//! | Consumer | Purpose |
//! | --- | --- |
//! | [`log`] | The log lines |
//! | [`trace`] | The live trace of `ctl trace` |
//! | [`incidents`](crate::observe::incidents) | Recent problems of each client, for `explain` and the alerts |
//! | [`events`](crate::observe::events) | The queue of messages for `$events` |
//!
//! Packets and deliveries are too frequent to be events, so their code calls [`trace`] directly.

mod log;

use crate::Broker;
use crate::core::disconnect::DisconnectCause;
use crate::core::drop_reason::DropReason;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::drops::{DropRun, RecentDrops};
use crate::core::outbound::send_state::AckReason;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::refusal::ConnectRefused;
use crate::observe::events::IntendedReceiver;
use crate::observe::events::event::{EventKind, RequestedAction};
use crate::observe::trace;
use nightjar_base::{IncarnationId, SessionId, ShardId};
use nightjar_mqtt::SubscriptionOptions;
use nightjar_transport::ClientAddress;

/// Something that happened to a client or to its queue. A `queue` is a client ID or the filter of a shared subscription.
#[derive(Clone, Copy)]
pub(crate) enum ClientEvent<'a> {
    /// The broker rejected a connection. `claimed_user` is the user name in its CONNECT.
    ConnectRefused {
        address: ClientAddress,
        listener: &'a str,
        refusal: &'a ConnectRefused,
        claimed_user: Option<&'a str>,
    },
    /// The broker queued CONNACK, and has sent nothing else yet. `keep_alive` is the value that the client requested.
    Accepted {
        client: &'a ClientHandle,
        keep_alive: u16,
    },
    /// The client's subscriptions are active, so it can receive its own event.
    Connected {
        client: &'a ClientHandle,
    },
    /// The client connected to another node.
    ConnectedElsewhere {
        client_id: &'a str,
    },
    Subscribed {
        client: &'a ClientHandle,
        filter: &'a str,
        options: SubscriptionOptions,
    },
    Unsubscribed {
        client: &'a ClientHandle,
        filter: &'a str,
    },
    /// The broker answered a request with an error, and the connection continues.
    RequestRefused {
        client: &'a ClientHandle,
        action: RequestedAction,
        topic: &'a str,
        reason: AckReason,
    },
    /// A PUBLISH violates the settings, and the connection will be closed for it.
    PublishViolation {
        client: &'a ClientHandle,
        topic: &'a [u8],
        cause: &'a DisconnectCause,
    },
    /// The connection is ending. Its session is still attached, so the client cannot have connected elsewhere yet.
    Disconnecting {
        client: &'a ClientHandle,
        cause: &'a DisconnectCause,
    },
    /// The connection is cleaned up, and its client ID is about to be released.
    Disconnected {
        client: &'a ClientHandle,
        cause: &'a DisconnectCause,
    },
    /// The connection of a persistent session ended because its node failed.
    LostWithNode {
        client_id: &'a str,
        node: IncarnationId,
    },
    /// Messages in memory were dropped. `client` is `None` for a shared subscription.
    Dropped {
        queue: &'a str,
        client: Option<&'a ClientHandle>,
        run: &'a DropRun,
    },
    /// A queue in the store dropped messages. Every node applies the same drops.
    DroppedFromStore {
        queue: &'a str,
        session: (ShardId, SessionId),
        reason: DropReason,
        count: u64,
    },
    /// A message was not submitted to a session's full queue.
    NotQueued {
        subscriber: &'a Subscriber,
        topic: &'a [u8],
    },
    /// A publisher was refused because this queue was full.
    QueueRefusedPublisher {
        queue: &'a str,
    },
}

/// Passes an event to its consumers. It never waits for I/O.
pub(crate) fn report(broker: &Broker, event: ClientEvent<'_>) {
    let (incidents, events) = (&broker.incidents, &broker.client_events);
    let now = || broker.clock.now();
    match event {
        ClientEvent::ConnectRefused { address, listener, refusal, claimed_user } => {
            if trace::is_enabled() {
                trace::record_refused_connection(now(), &address, refusal.to_string());
            }
            if !refusal.is_port_probe() {
                incidents.record_connect_refused(&address, refusal, now());
                events.record_login_refused(address, refusal, claimed_user, now());
            }
            log::log_connect_refused(broker, &address, listener, refusal);
        }
        ClientEvent::Accepted { client, keep_alive } => {
            client.activity.inherit_last_message_time(incidents.record_connected(&client.client_id));
            log::log_connected(client, keep_alive);
            if trace::is_enabled() {
                trace::record_connected(now(), client.trace_info(), client.info.session_present);
            }
        }
        ClientEvent::Connected { client } => events.record_connected(client),
        ClientEvent::ConnectedElsewhere { client_id } => {
            incidents.record_connected(client_id);
        }
        ClientEvent::Subscribed { client, filter, options } => events.record_subscribed(client, filter, options, now()),
        ClientEvent::Unsubscribed { client, filter } => events.record_unsubscribed(client, filter, now()),
        ClientEvent::RequestRefused { client, action, topic, reason } => {
            events.record_request_refused(client, action, topic, reason.code, now());
            incidents.record_request_refused(client, action, topic, reason, now());
            log::log_request_refused(broker, client, action, topic, reason);
        }
        ClientEvent::PublishViolation { client, topic, cause } => {
            incidents.record_publish_violation(client, &String::from_utf8_lossy(topic), cause, now());
        }
        ClientEvent::Disconnecting { client, cause } => {
            incidents.record_disconnected(client, cause, now());
            if events.is_enabled() {
                // Report the client's dropped messages first, so that those events precede the disconnection event.
                report_client_drops(broker, client);
                events.record_disconnected(client, cause, now());
            }
        }
        ClientEvent::Disconnected { client, cause } => {
            if trace::is_enabled() {
                trace::record_disconnected(now(), client.trace_info(), cause.describe());
            }
            log::log_disconnected(client, cause);
        }
        ClientEvent::LostWithNode { client_id, node } => incidents.record_lost_with_node(client_id, node, now()),
        ClientEvent::Dropped { queue, client, run } => {
            let Some(streak) = run.unreported_drops else { return };
            let receiver =
                client.map_or(IntendedReceiver::Queue { name: queue, user: None }, IntendedReceiver::Connected);
            events.record_dropped(receiver, &run.topic, run.reason, streak.count, streak.last.0);
            incidents.record_dropped(queue, client, &run.topic, run.reason, streak);
        }
        ClientEvent::DroppedFromStore { queue, session: (shard, session), reason, count } => {
            incidents.record_dropped_from_store(queue, reason, count, now());
            // Only the leader publishes the event, so that subscribers get it once.
            if events.is_recording(EventKind::Dropped) && broker.cluster.leads_shard(shard) {
                let user = broker.store.lock(shard).session(session).and_then(|session| session.user().cloned());
                let client = broker.registry.find(queue);
                let offline = IntendedReceiver::Queue { name: queue, user: user.as_deref() };
                events.record_dropped(
                    client.as_deref().map_or(offline, IntendedReceiver::Connected),
                    "",
                    reason,
                    count,
                    now(),
                );
            }
        }
        ClientEvent::NotQueued { subscriber, topic } => {
            if events.is_recording(EventKind::Dropped) {
                let user = subscriber.user();
                let receiver = IntendedReceiver::Queue { name: &subscriber.client_id, user: user.as_deref() };
                events.record_dropped(receiver, &String::from_utf8_lossy(topic), DropReason::QueueFull, 1, now());
            }
        }
        ClientEvent::QueueRefusedPublisher { queue } => incidents.record_queue_refused(queue, now()),
    }
}

/// Reports the new drops of all connections. A connection only counts its drops, to avoid shared locks per message.
pub(crate) fn report_connection_drops(broker: &Broker) {
    let dropped: u64 = broker.counters.totals().dropped().map(|(_, count)| count).sum();
    if broker.incidents.has_new_drops(dropped) {
        broker.registry.clients().iter().for_each(|client| report_client_drops(broker, client));
    }
}

/// Reports the messages that one connection has dropped since the previous call.
pub(crate) fn report_client_drops(broker: &Broker, client: &ClientHandle) {
    let runs = client.lock().drops.take_unreported();
    for run in &runs {
        report(broker, ClientEvent::Dropped { queue: &client.client_id, client: Some(client), run });
    }
}

/// Reports the messages that the in-memory queue of a shared subscription has dropped.
#[inline]
pub(crate) fn report_group_drops(broker: &Broker, share: &str, mut drops: RecentDrops) {
    if !drops.is_empty() {
        drops
            .take_unreported()
            .iter()
            .for_each(|run| report(broker, ClientEvent::Dropped { queue: share, client: None, run }));
    }
}

/// Counts and reports one dropped message of a shared subscription.
pub(crate) fn report_group_drop(broker: &Broker, share: &str, reason: DropReason, topic: &[u8]) {
    let mut drops = RecentDrops::default();
    drops.record(reason, topic);
    report_group_drops(broker, share, drops);
}
