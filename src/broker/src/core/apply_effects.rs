//! Passes the effects of durable operations on to connected clients.

use crate::Broker;
use crate::access::dynsec::enforce;
use crate::access::{bans, dynsec};
use crate::bridging::slow_subscribers::WatchedQueue;
use crate::core::drop_reason::DropReason;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::flush;
use crate::core::outbound::local_group::LocalGroup;
use crate::core::outbound::send_state::{BacklogReadState, EntryOfferResult, queue_entries};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::session::takeover::AttachedSession;
use crate::core::session::{shard_replacement, takeover};
use crate::core::{groups, routes, stats};
use crate::history::stream_catalog;
use crate::observe::reporting::{ClientEvent, report};
use nightjar_base::{ClientId, IncarnationId, Owner, Position, SessionId, ShardId, Wall};
use nightjar_mqtt::topic::is_shared;
use nightjar_mqtt::{PacketType, ReasonCode, SubscriptionOptions};
use nightjar_platform::collections::HashMap;
use nightjar_shard::{DropReason as StoreDrop, Effect, Entry, Holder, Op, PublicationId};
use nightjar_store::EffectHandler;
use nightjar_telemetry::escape;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Handles the effects of applied operations. It runs on the journal's thread, or the cluster's, so it must never wait.
pub(crate) struct EffectApplier {
    broker: Arc<Broker>,
    /// Caches the last session lookup, because a batch often has many messages for one session.
    last_subscriber: Option<(ShardId, SessionId, Arc<Subscriber>)>,
    pending_ops: Vec<(ShardId, Op)>,
    /// The shared subscriptions that have messages to dispatch to their members on this node.
    groups_to_dispatch: BTreeMap<u64, Arc<LocalGroup>>,
    /// The connected subscribers that could not take a message of this batch at once.
    lagging_subscribers: BTreeMap<u64, Arc<Subscriber>>,
    logged_overflows: HashSet<(ShardId, SessionId)>,
    /// The numbers of dropped messages, by queue and reason. They are reported once per batch of effects, because
    /// reporting takes a contended lock.
    drop_counts: HashMap<(ShardId, SessionId, DropReason), u64>,
    has_thread_counters: bool,
}

/// The maximum number of sessions in `logged_overflows`, which keeps a queue overflow from being logged repeatedly. The
/// set is cleared when it is full.
const MAX_LOGGED_OVERFLOWS: usize = 10_000;

impl EffectApplier {
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        let (last_subscriber, pending_ops, groups_to_dispatch, logged_overflows, drop_counts) = Default::default();
        Self {
            broker,
            last_subscriber,
            pending_ops,
            groups_to_dispatch,
            logged_overflows,
            drop_counts,
            lagging_subscribers: BTreeMap::new(),
            has_thread_counters: false,
        }
    }

    fn cached_subscriber(&mut self, shard: ShardId, session: SessionId) -> Option<&Arc<Subscriber>> {
        if !matches!(&self.last_subscriber, Some((s, id, _)) if (*s, *id) == (shard, session)) {
            let subscriber = self.broker.routes.subscriber(shard, session)?;
            self.last_subscriber = Some((shard, session, subscriber));
        }
        self.last_subscriber.as_ref().map(|(_, _, subscriber)| subscriber)
    }

    fn on_queued(&mut self, shard: ShardId, session: SessionId, entry: &Entry, now: Wall) {
        let now = self.broker.trusted_time.now_for_expiry(entry.message.expires, now);
        let Some(subscriber) = self.cached_subscriber(shard, session) else { return };
        if let Some(policy) = subscriber.bridge_queue_policy() {
            policy.on_queued.notify_one();
        }
        let offered = subscriber.client().as_ref().map(|client| offer_live(client, entry, now));
        let client = if offered == Some(EntryOfferResult::PacketIdInUse) { subscriber.client().clone() } else { None };
        if let Some(EntryOfferResult::Undeliverable(reason)) = offered {
            self.broker.undeliverable_entries.add((shard, session), entry.sequence, reason);
        }
        // This broker's bridges have their own queues for a slow remote, and so slow no other bridge.
        if offered == Some(EntryOfferResult::Later)
            && let Some((_, _, subscriber)) = &self.last_subscriber
            && subscriber.bridge_queue_policy().is_none()
        {
            self.lagging_subscribers.entry(subscriber.id).or_insert_with(|| Arc::clone(subscriber));
        }
        if offered == Some(EntryOfferResult::Done) {
            let sequences = vec![entry.sequence];
            self.pending_ops.push((shard, Op::RemoveEntries { session, sequences }));
        }
        if let Some(client) = client {
            queue_entries::reassign_packet_id(&self.broker, &client, &mut client.lock());
        }
    }

    fn on_replayed(&mut self, shard: ShardId, session: SessionId, count: u64) {
        if let Some(client) = self.cached_subscriber(shard, session).and_then(|subscriber| subscriber.client().clone())
        {
            client.lock().catch_up.iter().for_each(|catch_up| catch_up.pace.lock().record_replayed(count));
        }
    }

    fn schedule_group_dispatch(&mut self, group: Option<Arc<LocalGroup>>) {
        self.groups_to_dispatch.extend(group.map(|group| (group.local_id, group)));
    }

    /// Sends PUBREL to the member of a shared subscription whose PUBREC has become durable.
    fn on_member_pubrec(&self, holder: &Holder) {
        let client = self.broker.groups.member(holder.connection);
        let Some(client) = client.filter(|_| holder.incarnation == self.broker.cluster.incarnation()) else { return };
        let mut state = client.lock();
        if state.outbound.released_shared(holder.packet_id) {
            state.append_ack(PacketType::PubRel, holder.packet_id, ReasonCode::Success);
            client.schedule_flush(&mut state);
        }
    }

    fn on_pubrec(&mut self, shard: ShardId, session: SessionId, sequence: u64) {
        let Some(subscriber) = self.cached_subscriber(shard, session) else { return };
        let client = subscriber.client();
        let Some(client) = &*client else { return };
        let mut state = client.lock();
        if let Some(packet_id) = state.outbound.released(sequence) {
            state.append_ack(PacketType::PubRel, packet_id, ReasonCode::Success);
            client.schedule_flush(&mut state);
        }
    }

    /// In a cluster, schedules a check of the client's presence topics, because the client's own node may be unable to
    /// update them.
    fn schedule_presence_check(&self, client_id: &ClientId) {
        if !self.broker.cluster.is_standalone() {
            self.broker.presence.schedule_delayed_check(client_id, &self.broker.clock);
        }
    }

    /// Counts a message that a full queue has dropped, and records the drop for the `explain` command.
    fn record_queue_overflow(&mut self, shard: ShardId, session: SessionId) {
        let subscriber = self.cached_subscriber(shard, session).map(Arc::clone);
        if let Some(policy) = subscriber.as_ref().and_then(|subscriber| subscriber.bridge_queue_policy()) {
            policy.count_overflow();
        }
        *self.drop_counts.entry((shard, session, DropReason::QueueFull)).or_default() += 1;
        let client = subscriber.and_then(|subscriber| subscriber.client().clone());
        match client {
            Some(client) => client.lock().drops.record(DropReason::QueueFull, b""),
            None => stats::count_dropped(DropReason::QueueFull),
        }
    }

    /// Adds the route for a persistent session's subscription, which may have been made on any node.
    fn on_subscribed(&mut self, shard: ShardId, session: SessionId, filter: &str, options: SubscriptionOptions) {
        let subscriber = self.broker.routes.subscriber(shard, session).or_else(|| {
            let store = self.broker.store.lock(shard);
            let session = store.session(session)?;
            let subscriber =
                routes::add_subscriber(&self.broker, shard, session.id(), session.client_id(), session.user());
            subscriber.set_remote_incarnation(self.broker.cluster.remote_incarnation(session));
            Some(subscriber)
        });
        if let Some(subscriber) = subscriber {
            crate::bridging::bridge_sessions::apply_stored_options(&self.broker, &subscriber);
            routes::add(&self.broker, &subscriber, filter, options);
        }
        if is_shared(filter) {
            // Move this node's in-memory queue of the shared subscription to the store, before other nodes add newer
            // messages to the stored queue.
            self.schedule_group_dispatch(self.broker.groups.get(filter));
        }
    }

    /// The name of the client or shared subscription that owns a queue.
    fn queue_owner_name(&self, shard: ShardId, session: SessionId) -> Option<String> {
        Some(self.broker.store.lock(shard).session(session)?.owner().to_string())
    }

    fn on_queue_overflow(&mut self, shard: ShardId, session: SessionId, reason: StoreDrop) {
        self.record_queue_overflow(shard, session);
        if self.logged_overflows.len() >= MAX_LOGGED_OVERFLOWS {
            self.logged_overflows.clear();
        }
        if !self.logged_overflows.insert((shard, session)) {
            return;
        }
        let Some(name) = self.queue_owner_name(shard, session) else { return };
        let client = escape(&name);
        if reason == StoreDrop::TooLarge {
            tracing::warn!(%client, "message dropped: it is larger than the queue's size limit (session.queue_bytes)");
        } else {
            tracing::warn!(%client, "queue full: dropping messages according to the queue's overflow policy");
        }
    }
}

/// Sends a newly queued message to a connected client, unless older messages are still waiting for that client.
fn offer_live(client: &Arc<ClientHandle>, entry: &Entry, now: Wall) -> EntryOfferResult {
    let mut state = client.lock();
    state.catch_up.iter().for_each(|catch_up| catch_up.record_queued(entry, now));
    if state.has_unoffered_entries || state.backlog_read_state != BacklogReadState::Idle {
        state.has_unoffered_entries = true;
        return EntryOfferResult::Later;
    }
    let offered = state.offer_queue_entry(entry, now);
    match offered {
        EntryOfferResult::Later | EntryOfferResult::PacketIdInUse => state.has_unoffered_entries = true,
        EntryOfferResult::Sent | EntryOfferResult::Done | EntryOfferResult::Undeliverable(_) => {
            client.schedule_flush(&mut state)
        }
    }
    offered
}

impl EffectHandler for EffectApplier {
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>) {
        if !self.has_thread_counters {
            self.has_thread_counters = true;
            stats::set_thread_counters(self.broker.counters.register_thread());
        }
        let now = self.broker.clock.now();
        for effect in effects.drain(..) {
            match effect {
                Effect::Queued { session, entry } => self.on_queued(shard, session, &entry, now),
                Effect::Replayed { session, count } => self.on_replayed(shard, session, count),
                Effect::PubrecReceived { holder: Some(holder), .. } => self.on_member_pubrec(&holder),
                Effect::PubrecReceived { session, sequence, .. } => self.on_pubrec(shard, session, sequence),
                Effect::Dropped { session, reason: StoreDrop::Expired, .. } => {
                    stats::count_dropped(DropReason::Expired);
                    *self.drop_counts.entry((shard, session, DropReason::Expired)).or_default() += 1;
                }
                Effect::Dropped { session, reason, .. } => self.on_queue_overflow(shard, session, reason),
                Effect::QueuedForGroup(queued) => {
                    let group = groups::on_queued_for_group(&self.broker, shard, *queued, &mut self.pending_ops);
                    self.schedule_group_dispatch(group);
                }
                Effect::Taken(taken) => {
                    let group = groups::on_take_result(&self.broker, shard, &taken, &mut self.pending_ops);
                    self.schedule_group_dispatch(group);
                }
                Effect::Returned { share, sequence } => {
                    let group = self.broker.groups.get(&share);
                    group.iter().for_each(|group| group.record_returned_message(sequence));
                    self.schedule_group_dispatch(group);
                }
                Effect::Ended { ref client_id, .. } if let Owner::Group(share) = Owner::of_client_id(client_id) => {
                    groups::on_queue_ended(&self.broker, share);
                }
                Effect::Ended { session, client_id, subscriptions } => {
                    self.schedule_presence_check(&client_id);
                    self.last_subscriber = None;
                    self.logged_overflows.remove(&(shard, session));
                    let shares = subscriptions.iter().filter(|filter| is_shared(filter));
                    groups::on_session_ended(&self.broker, (shard, session), shares, &mut self.pending_ops);
                    routes::remove_subscriber(&self.broker, shard, session, &subscriptions);
                }
                Effect::Attached { session, client_id, incarnation, epoch, present } => {
                    let client_id = &client_id;
                    if nightjar_policy::is_bridge(client_id) {
                        // Routes depend on the queue's overflow policy, which the new connection may have changed.
                        self.broker.routes.invalidate();
                    }
                    if incarnation != self.broker.cluster.incarnation() {
                        report(&self.broker, ClientEvent::ConnectedElsewhere { client_id });
                    }
                    takeover::on_attached(
                        &self.broker,
                        &AttachedSession {
                            shard,
                            session,
                            client_id,
                            incarnation,
                            connection_epoch: epoch,
                            session_present: present,
                        },
                    );
                }
                Effect::NotAttached { incarnation, epoch } => {
                    takeover::on_attach_refused(&self.broker, incarnation, epoch)
                }
                Effect::Detached { session, client_id, incarnation, .. } => {
                    self.schedule_presence_check(&client_id);
                    takeover::on_detached(&self.broker, shard, session, incarnation);
                    if !self.broker.cluster.is_standalone() && self.broker.store.lock(shard).is_fenced(incarnation) {
                        takeover::on_process_fenced(&self.broker, &client_id, incarnation);
                        self.broker.cluster.recent_publications.record_process_loss();
                        // A node that is catching up with the log does not know when the client's node failed, so it
                        // reports nothing.
                        if !self.broker.cluster.has_lost_quorum() {
                            let node = IncarnationId(incarnation);
                            report(&self.broker, ClientEvent::LostWithNode { client_id: &client_id, node });
                        }
                    }
                }
                Effect::Subscribed { session, filter, options } => self.on_subscribed(shard, session, &filter, options),
                Effect::Unsubscribed { session, filter } => {
                    if let Some(subscriber) = self.broker.routes.subscriber(shard, session) {
                        routes::remove(&self.broker, &subscriber, &filter);
                    }
                }
                Effect::Orphaned { session, entry } => {
                    groups::redistribute_late_message(&self.broker, (shard, session), *entry, &mut self.pending_ops);
                }
                Effect::Recorded { stream, offset, message } => {
                    self.broker.stream_catalog.watchers.announce(stream, offset, message.topic_bytes());
                }
                Effect::RecordsChanged(keys) => {
                    stream_catalog::on_records_changed(&self.broker, &keys);
                    bans::on_records_changed(&self.broker, &keys);
                }
                Effect::UsersChanged(applied) => dynsec::on_users_changed(&self.broker, *applied),
                Effect::InboundReleased { session, packet_id } if !self.broker.cluster.is_standalone() => {
                    let id = PublicationId { session: (shard, session), number: packet_id.into() };
                    self.broker.cluster.recent_publications.record_exchange_completed(id);
                }
                // The PUBCOMP is already queued and waits for this operation to be durable, so there is nothing to do.
                Effect::InboundReleased { .. } => {}
            }
        }
    }

    fn replacing(&mut self, shard: ShardId) {
        self.last_subscriber = None;
        self.broker.cluster.recent_publications.record_process_loss();
        shard_replacement::begin_shard_replacement(&self.broker, shard);
    }

    fn replaced(&mut self, shard: ShardId) {
        shard_replacement::end_shard_replacement(&self.broker, shard);
        enforce::on_shard_replaced(&self.broker, shard);
        groups::on_shard_replaced(&self.broker, shard, &mut self.pending_ops);
        stream_catalog::reload_catalog(&self.broker);
        bans::reload(&self.broker);
        self.broker.stream_catalog.watchers.wake_all();
    }

    fn applied(&mut self, _position: Position) {
        self.last_subscriber = None;
        for group in std::mem::take(&mut self.groups_to_dispatch).into_values() {
            groups::hand_out_backlog(&self.broker, &group);
            WatchedQueue::Group(group).check(&self.broker);
        }
        for subscriber in std::mem::take(&mut self.lagging_subscribers).into_values() {
            WatchedQueue::Client(subscriber).check(&self.broker);
        }
        for ((shard, session, reason), count) in std::mem::take(&mut self.drop_counts) {
            if let Some(name) = self.queue_owner_name(shard, session) {
                let session = (shard, session);
                report(&self.broker, ClientEvent::DroppedFromStore { queue: &name, session, reason, count });
            }
        }
        if !self.pending_ops.is_empty() {
            self.broker.store.submit(&mut self.pending_ops, None);
        }
        flush::flush();
    }
}
