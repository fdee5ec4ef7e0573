//! Connection teardown: handles the will, detaches the session and removes routes.

use crate::Broker;
use crate::access::rights;
use crate::core::connection::Connection;
use crate::core::disconnect::DisconnectCause;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::subscriber::{Subscriber, SubscriptionsByFilter};
use crate::core::publish::delayed::OriginalPublisher;
use crate::core::session::{SessionBinding, takeover, wills};
use crate::core::{groups, routes, stats};
use crate::observe::reporting::report_client_drops;
use nightjar_base::{ShardId, Wall};
use nightjar_policy::Request;
use nightjar_shard::{FIRST_UNSENT_IS_EXACT, Op, Session, Will};
use std::sync::Arc;

impl Connection {
    /// Cleans up after the connection, without waiting for the store. On a standalone node that is safe, because the
    /// client's next connection submits its operations later. For a cluster, see [`submit_after_pending`].
    pub(crate) fn tear_down(&mut self, end: &DisconnectCause) {
        self.cancel_deadline();
        stats::add(|s| &s.disconnections, 1);
        if self.client.kind.is_bridge() {
            self.broker.loop_detection.record_bridge_disconnected(
                &self.client.client_id,
                self.subscriber.id,
                self.client.kind.is_own_bridge(),
            );
            self.broker.routes.invalidate();
        }
        let is_dropped = matches!(end, DisconnectCause::Closed | DisconnectCause::Io(_) | DisconnectCause::WithWill);
        self.broker.strict_clients.record_disconnect(&self.client, is_dropped, self.broker.clock.tick());
        if is_dropped {
            self.broker.size_searches.record_failure(&self.client);
        }
        let (shared, sent, is_exact, has_drops) = {
            let mut state = self.client.lock();
            let sent = state.outbound.sent();
            let has_drops = !state.drops.is_empty();
            (
                state.close_and_take_shared(),
                sent,
                sent <= state.outbound.next().max(state.certainly_sent_before),
                has_drops,
            )
        };
        // Return the unacknowledged shared-subscription messages to their groups before removing the routes. Removing a
        // group's last route forwards the group's queued messages, which must not overtake the returned messages.
        groups::return_to_groups(&self.broker, shared);
        if has_drops && !self.client.info.identity.is_operator() {
            report_client_drops(&self.broker, &self.client);
        }
        let filters = self.subscriber.detach_client(&self.client, sent);
        // Reset the rights that came from this connection's credentials. All nodes must queue the same messages for an
        // offline session, and other nodes do not know what those credentials grant. Another node may also have
        // accepted a new login for the session meanwhile.
        let must_reset_rights = |binding| {
            self.broker
                .access
                .load()
                .widest_next_login_rights(&self.client.client_id, self.subscriber.user().as_deref(), true)
                .is_some()
                || !takeover::still_owns_session(&self.broker, &binding, &self.subscriber)
        };
        if !self.broker.cluster.is_standalone()
            && self.session_binding.filter(|binding| binding.has_stored_queue).is_some_and(must_reset_rights)
        {
            rights::on_login(&self.broker, &self.subscriber, false);
        }
        if self.subscriber.session.is_some() && !self.subscriber.rights().is_open() {
            self.broker.routes.invalidate();
        }
        remove_connection_routes(&self.broker, &self.subscriber, &filters);
        let now = self.broker.clock.now();
        let mut ops = Vec::new();
        let session_continues =
            self.session_expiry_seconds > 0 && self.session_binding.is_some_and(|binding| binding.has_stored_queue);
        groups::leave_all_groups(&self.broker, &self.client, session_continues, &mut ops);
        let mut detach_ops = Vec::new();
        let is_stateless = self.will.is_none() && self.session_binding.is_some_and(|binding| !binding.has_stored_queue);
        if let Some(binding) = self.session_binding {
            // The send position is inexact if this connection has not resent everything that an earlier connection may
            // have sent.
            let certainty = if is_exact { FIRST_UNSENT_IS_EXACT } else { 0 };
            self.detach_session(binding, end, sent | certainty, &mut detach_ops, now);
            // The next login may bring other permissions, so a standalone broker forgets these too. This must follow
            // `detach_session`, which uses them to authorize the will.
            if self.broker.cluster.is_standalone()
                && session_continues
                && self.client.info.identity.has_external_permissions()
            {
                rights::on_login(&self.broker, &self.subscriber, false);
            }
        }
        let may_defer =
            is_stateless && matches!(end, DisconnectCause::Disconnected) && !self.broker.cluster.is_standalone();
        if let Some(detach) = detach_ops.pop_if(|_| may_defer && are_earlier_ops_ordered(&self.broker, &ops)) {
            self.broker.cluster.deferred_detaches.push(&self.broker.store, detach);
        }
        submit_after_pending(&self.broker, ops, detach_ops);
    }

    /// Allows the next connection with this client ID to proceed. Call it after [`Self::tear_down`].
    pub(super) fn release_client_id(&self, end: &DisconnectCause) {
        self.broker.registry.unregister(&self.client);
        self.broker.presence.on_disconnected(&self.client, end, &self.broker.clock);
        self.client.mark_cleaned_up();
    }

    /// Detaches the session. The will is discarded, published now, or kept until its delay has passed.
    fn detach_session(
        &mut self,
        binding: SessionBinding,
        end: &DisconnectCause,
        sent: u64,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) {
        let mut discard_will = self.discards_will(end);
        // In a cluster, the leader of the session's shard publishes the will, as it does after a node failure.
        if let Some(will) = self.will.take()
            && self.broker.cluster.is_standalone()
            && !discard_will
            && self.publishes_will_now(&will, end)
        {
            let message = &will.message;
            // The right to publish the will may have been revoked since CONNECT.
            let name = self.broker.limits.load().topic_resolver(None).topic(message.topic());
            let request = Request::Publish { qos: message.qos, retain: message.retain };
            if self.subscriber.rights().allows(request, &name) {
                let publisher = self.publisher_to_store(request, &name);
                wills::publish(
                    &self.broker,
                    OriginalPublisher { client_id: &self.client.client_id, publisher: Some(&publisher) },
                    message,
                    None,
                    ops,
                    now,
                );
            } else {
                stats::add(|s| &s.denied_publish, 1);
            }
            discard_will = true;
        }
        let SessionBinding { shard, session, connection_epoch: epoch, .. } = binding;
        ops.push((
            shard,
            Op::Detach {
                session,
                epoch,
                expiry: Some(self.session_expiry_seconds),
                discard_will,
                first_unsent: sent,
                now,
            },
        ));
    }

    /// Whether the will is discarded. As in mosquitto, a client that is disconnected because its user or roles have
    /// changed publishes no will.
    fn discards_will(&self, end: &DisconnectCause) -> bool {
        let identity = &self.client.info.identity;
        match end {
            DisconnectCause::Disconnected | DisconnectCause::ClosedByBroker(CloseReason::RightsChanged) => true,
            // The will would be authorized with the roles of a user that the client has not authenticated as.
            DisconnectCause::ClosedByBroker(CloseReason::Revoked)
                if self.broker.access.load().auth.has_borrowed_name(identity) =>
            {
                true
            }
            _ => self.broker.access.load().auth.keeps_out(identity, &self.client.client_id).is_some(),
        }
    }

    /// Whether the will is published as soon as the connection ends [MQTT-3.1.2-8].
    fn publishes_will_now(&self, will: &Will, end: &DisconnectCause) -> bool {
        // At a shutdown, the subscribers are being disconnected too, so by default the will waits for the restart.
        let waits_for_restart = matches!(end, DisconnectCause::ClosedByBroker(CloseReason::ShuttingDown))
            && !self.broker.limits.load().publishes_wills_at_shutdown;
        !waits_for_restart && will.due_after(self.session_expiry_seconds) == 0
    }
}

/// Removes the routes of a closed connection. Routes that the stored session keeps are not removed, and neither are any
/// routes while a snapshot is replacing the session.
fn remove_connection_routes(broker: &Broker, subscriber: &Arc<Subscriber>, filters: &SubscriptionsByFilter) {
    let is_replaced = |(shard, _)| broker.replaced_shards.contains(shard);
    if (broker.cluster.is_standalone() || subscriber.session.is_some_and(is_replaced))
        && broker.routes.is_current_subscriber(subscriber)
    {
        return;
    }
    let store = subscriber.session.map(|(shard, id)| (broker.store.lock(shard), id));
    // The session may have ended, or its shard may have been replaced, in the meantime.
    let session = store
        .as_ref()
        .filter(|_| broker.routes.is_current_subscriber(subscriber))
        .and_then(|(store, id)| store.session(*id));
    // In a cluster, a pending subscription may never be applied. If it is applied later, its route is added then.
    let is_stored = |filter| session.is_some_and(|session| session.subscription(filter).is_some());
    filters.keys().filter(|filter| !is_stored(filter)).for_each(|filter| routes::remove(broker, subscriber, filter));
    // Likewise, restore the stored subscription if an UNSUBSCRIBE or a change of options is still pending.
    for (filter, stored) in session.into_iter().flat_map(Session::subscriptions) {
        if filters.get(filter) != Some(&stored.options) {
            routes::add(broker, subscriber, filter, stored.options);
        }
    }
}

/// Submits `ops`, followed by `detach_ops`, which detaches the session.
///
/// In a cluster, each shard has its own leader, so one shard may commit later than another. Once its session is
/// detached, a client can connect to any node without involving this one. Its earlier messages could then be reordered
/// after its new ones, or be published twice. The session therefore stays attached until all operations submitted here
/// are applied.
fn submit_after_pending(broker: &Broker, mut ops: Vec<(ShardId, Op)>, mut detach_ops: Vec<(ShardId, Op)>) {
    if are_earlier_ops_ordered(broker, &ops) || detach_ops.is_empty() {
        ops.append(&mut detach_ops);
    }
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
    if !detach_ops.is_empty() {
        broker.store.submit_after_pending(detach_ops);
    }
}

/// Whether an operation that is submitted after `ops` is certain to be applied after all earlier operations.
fn are_earlier_ops_ordered(broker: &Broker, ops: &[(ShardId, Op)]) -> bool {
    broker.cluster.is_standalone() || (ops.is_empty() && broker.store.applied() >= broker.store.submitted())
}
