//! Runs a [`Link`] on sockets: moves its bytes, keeps its timer and performs its actions at this broker.

use crate::connection::{ConnectionError, MqttConnection};
use crate::destination::{ConnectionOutcome, RetryHint};
use crate::edits::FILTER_CHANGED;
use crate::mqtt::ack_coalescer::AckCoalescer;
use crate::mqtt::dial::{self, Dialer};
use crate::mqtt::link::{BrokerIdentity, DriverAction, EndReason, Link, LocalBroker, Now, StateRecord};
use crate::mqtt::selection::exclusion_reason;
use crate::mqtt::splice::LocalLimits;
use crate::queue::{NodeContext, Queue};
use crate::task::{BridgeCommand, CommandReceiver};
use nightjar_broker::{
    BridgeQueue, BridgeSessionState, Listener, OtherWay, Reason, RetainedValue, StoredEntry, bridge_session_topic,
    bridge_subscriptions_topic, bridge_values_topic,
};
use nightjar_mqtt::{Message, Version};
use nightjar_platform::task;
use nightjar_policy::Direction;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// When this many bytes wait to be written to one broker, the bridge stops reading from the other broker.
const HIGH_WATERMARK_BYTES: usize = 256 * 1024;
/// The limit on unsent bytes for this broker while the remote is also at [`HIGH_WATERMARK_BYTES`]. Each broker may be
/// waiting for the other, so the bridge keeps reading from the remote up to this limit.
const MAX_BUFFERED_BYTES: usize = 16 * HIGH_WATERMARK_BYTES;
/// With this many messages in flight, acknowledgements are read in batches. The remote has enough work, and the
/// bridge's thread wakes up less often.
const MIN_IN_FLIGHT_FOR_BATCHED_READS: usize = 128;
/// Average size below which messages are written in small segments, see [`MqttConnection::set_writes_in_segments`].
const SMALL_MESSAGE_BYTES: usize = 512;
/// The size in bytes of a PUBACK, PUBREC or PUBCOMP without properties.
const ACK_PACKET_BYTES: usize = 4;
/// The timeout for disconnecting cleanly from both this broker and the remote.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A destination that is another MQTT broker. It drives the [`Link`] to that broker.
pub(crate) struct MqttRemote {
    link: Link,
    pub(crate) retry_hint: RetryHint,
}

/// The bridge's sockets to this broker and to the remote, for one connection.
#[derive(Default)]
struct Sockets {
    local: Option<MqttConnection>,
    remote: Option<MqttConnection>,
    /// How many messages this broker may have in flight to the bridge.
    local_send_window: usize,
    ack_coalescer: AckCoalescer,
}

impl MqttRemote {
    /// Creates the link from the bridge's saved state. That state was written by this node, or by the node that ran the
    /// bridge before.
    pub(crate) fn restore(queue: &Queue, session: &BridgeSessionState) -> Self {
        let (node, listener) = (queue.node.clone(), Arc::clone(&queue.listener));
        let broker = Arc::new(ThisBroker { node, listener, client_id: queue.client_id.clone() });
        let mut link = Link::new(
            queue.config.clone(),
            Arc::clone(&queue.status),
            broker,
            Arc::clone(&queue.node.parallel_bridges),
        );
        for record in StateRecord::all() {
            if let Some(payload) = queue.retained_payload(&topic_for_state_record(queue, record)) {
                link.restore_state_record(record, &payload, session);
            }
        }
        Self { link, retry_hint: RetryHint::default() }
    }

    pub(crate) fn reconfigure(&mut self, queue: &Queue) {
        self.link.reconfigure(queue.config.clone());
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.link.is_drained()
    }

    pub(crate) async fn observe_queue_state(&mut self, queue: &mut Queue, state: &BridgeQueue) {
        self.link.observe_queue_state(state);
        self.save_state(queue).await;
    }

    pub(crate) async fn stop(&mut self, queue: &mut Queue) {
        // If the bridge has moved to another node, this node must not overwrite the state that the other node saves.
        if queue.node.host.runs_bridge(&queue.config.bridge.name) == Some(true) {
            self.link.compact_state_records();
            self.save_state(queue).await;
        }
    }

    pub(crate) async fn delete_saved_state(queue: &Queue) {
        for topic in StateRecord::all()
            .map(|record| topic_for_state_record(queue, record))
            .filter(|topic| queue.retained_payload(topic).is_some())
        {
            queue.publish_retained(&topic, b"").await;
        }
    }

    /// The topics on which the bridge `name` may have saved its state.
    pub(crate) fn state_record_topics(name: &str) -> Vec<String> {
        StateRecord::all().map(|record| state_record_topic(name, record)).collect()
    }

    /// Connects to the remote and forwards messages until the connection ends or the manager sends another command.
    pub(crate) async fn run(&mut self, queue: &mut Queue, mut commands: CommandReceiver) -> ConnectionOutcome {
        let interrupted = async {
            let _ = commands.changed().await;
            if matches!(*commands.borrow(), BridgeCommand::Remove) { EndReason::Removed } else { EndReason::Stopped }
        };
        let outcome = self.run_connection(queue, interrupted).await;
        self.retry_hint.has_accepted_messages = self.link.take_search_progress();
        if self.link.must_end_session() {
            let is_removed = matches!(*commands.borrow(), BridgeCommand::Remove);
            let timeout = if is_removed { DISCONNECT_TIMEOUT } else { queue.config.bridge.connect_timeout };
            let timed_out = async {
                task::sleep(timeout).await;
                EndReason::Stopped
            };
            self.run_connection(queue, timed_out).await;
        }
        outcome
    }

    async fn run_connection(
        &mut self,
        queue: &mut Queue,
        interrupted: impl Future<Output = EndReason>,
    ) -> ConnectionOutcome {
        let mut sockets = Sockets::default();
        let Err(end) = self.run_event_loop(queue, &mut sockets, interrupted).await;
        // Acknowledgements and dead letters from before the connection ended are still valid.
        let _ = self.perform_actions(queue, &mut sockets).await;
        let before = self.link.io.output.remote.len();
        let outcome = self.link.close(end, current_time(queue));
        let sends_disconnect = self.link.io.output.remote.len() > before;
        sockets.ack_coalescer.release_held_acks();
        self.move_output_to_sockets(&mut sockets);
        let _ = sockets.local.as_mut().map(MqttConnection::flush);
        self.save_state(queue).await;
        if let Some(remote) = sockets.remote.as_mut().filter(|_| sends_disconnect) {
            // Errors do not matter: the next connection resumes or replaces both sessions.
            let _ = task::timeout(DISCONNECT_TIMEOUT, async {
                if let Some(local) = &mut sockets.local {
                    let _ = local.flush_all().await;
                }
                remote.flush_and_await_close().await
            })
            .await;
        }
        outcome
    }

    /// The event loop of one connection.
    async fn run_event_loop(
        &mut self,
        queue: &mut Queue,
        sockets: &mut Sockets,
        interrupted: impl Future<Output = EndReason>,
    ) -> Result<std::convert::Infallible, EndReason> {
        let password = dial::load_password(&queue.config.bridge);
        let (address, version) = self.link.connect(password.clone().unwrap_or_default(), current_time(queue));
        password.map_err(EndReason::Lost)?;
        let (dialer, mut interrupted) = (Dialer::new(queue), pin!(interrupted));
        sockets.remote = Some(tokio::select! {
            end = &mut interrupted => return Err(end),
            dialed = dialer.dial(&address, version) => dialed.map_err(EndReason::Lost)?,
        });
        let primary = self.link.primary_address_probe();
        let mut primary_is_back = pin!(async {
            let Some((address, interval)) = primary else { return pending().await };
            loop {
                task::sleep(interval).await;
                if dialer.dial(&address, Version::V311).await.is_ok() {
                    return;
                }
            }
        });
        let mut probes_primary = true;
        let (mut rights_changes, history) =
            (queue.node.handle.history().bridge_rights_changes(), queue.status.filter_history());
        loop {
            if history.take_unsaved_backlog_end() {
                queue.node.handle.history().record_remote_backlog_end(&queue.client_id).await;
            }
            if self.link.has_pending_actions() {
                self.perform_actions(queue, sockets).await?;
                // An action may have unblocked input that has already been read.
                self.link.poll(current_time(queue))?;
                continue;
            }
            self.flush(queue, sockets)?;
            if let Some(pause) = sockets.ack_coalescer.take_read_pause() {
                std::thread::sleep(pause);
            }
            let tick = queue.node.clock.tick();
            let wake_at = sockets.ack_coalescer.hold_acks_until().into_iter().fold(self.link.next_wake_at(), Ord::min);
            let (reads_local, reads_remote) = self.sides_to_read(sockets);
            let (local, remote) = (sockets.local.as_ref(), sockets.remote.as_ref());
            let writes_local =
                local.filter(|local| local.wants_write() && sockets.ack_coalescer.hold_acks_until().is_none());
            tokio::select! {
                end = &mut interrupted => return Err(end),
                () = &mut primary_is_back, if probes_primary => probes_primary = false,
                () = task::sleep_until(tick, wake_at) => {}
                _ = rights_changes.changed(), if local.is_some() && queue.config.bridge.local_user.is_some() => {
                    publish_incoming_dead_letters(queue).await.map_err(EndReason::Lost)?;
                }
                ready = wait_readable(remote.filter(|_| reads_remote)) => {
                    ready.map_err(|error| EndReason::from_socket_error(&error))?;
                }
                ready = wait_readable(local.filter(|_| reads_local)) => ready.map_err(|error| local_broker_error(&error))?,
                ready = wait_writable(remote.filter(|remote| remote.wants_write())) => {
                    ready.map_err(|error| EndReason::from_socket_error(&error))?;
                }
                ready = wait_writable(writes_local) => ready.map_err(|error| local_broker_error(&error))?,
            }
            if !probes_primary {
                self.link.return_to_primary(current_time(queue));
            }
            // Input is read before timeouts are checked, so a pause of this process is not blamed on the remote.
            let has_received = self.read_sockets(sockets, (reads_local, reads_remote))?;
            self.link.poll(current_time(queue))?;
            if has_received && self.link.in_flight_count() >= MIN_IN_FLIGHT_FOR_BATCHED_READS {
                sockets.ack_coalescer.schedule_read_pause(self.link.io.output.local.len() / ACK_PACKET_BYTES);
            }
        }
    }

    /// Whether to read from this broker, and from the remote. A side is not read while the other side is congested.
    fn sides_to_read(&self, sockets: &Sockets) -> (bool, bool) {
        let pending = |side: &Option<MqttConnection>| side.as_ref().map_or(0, MqttConnection::unwritten_bytes);
        let (local, remote) = (pending(&sockets.local), pending(&sockets.remote));
        let local_limit = if remote < HIGH_WATERMARK_BYTES { HIGH_WATERMARK_BYTES } else { MAX_BUFFERED_BYTES };
        (remote < HIGH_WATERMARK_BYTES && self.link.accepts_local_input(), local < local_limit)
    }

    /// Reads the available input. Returns whether the remote has sent any.
    fn read_sockets(
        &mut self,
        sockets: &mut Sockets,
        (reads_local, reads_remote): (bool, bool),
    ) -> Result<bool, EndReason> {
        let input = &mut self.link.io.input;
        if let Some(local) = sockets.local.as_mut().filter(|_| reads_local) {
            local.read(&mut input.local).map_err(|error| local_broker_error(&error))?;
        }
        let before = input.remote.len();
        match sockets.remote.as_mut().filter(|_| reads_remote).map(|remote| remote.read(&mut input.remote)) {
            Some(Err(ConnectionError::Io(error))) => Err(EndReason::from_socket_error(&error)),
            Some(Err(_)) => Err(EndReason::closed_without_disconnect()),
            _ => Ok(input.remote.len() > before),
        }
    }

    fn move_output_to_sockets(&mut self, sockets: &mut Sockets) {
        if let Some(local) = &mut sockets.local {
            local.output.append(&mut self.link.io.output.local);
        }
        if let Some(remote) = sockets.remote.as_mut().filter(|_| !self.link.io.output.remote.is_empty()) {
            self.link.io.take_remote_output(&mut remote.output);
            remote.set_writes_in_segments(
                remote.unwritten_bytes() / self.link.in_flight_count().max(1) < SMALL_MESSAGE_BYTES,
            );
        }
    }

    fn flush(&mut self, queue: &mut Queue, sockets: &mut Sockets) -> Result<(), EndReason> {
        let (tick, bytes) = (queue.node.clock.tick(), self.link.io.output.local.len());
        if bytes > 0 {
            let has_new_messages = self.link.take_has_new_messages();
            sockets.ack_coalescer.record_output(bytes, !has_new_messages, tick);
            if has_new_messages {
                queue.incoming_activity.record_message(tick);
            }
        }
        self.move_output_to_sockets(sockets);
        if self.link.in_flight_count() == 0
            || !sockets.ack_coalescer.should_hold_acks(sockets.local_send_window / 8 * ACK_PACKET_BYTES, tick)
        {
            sockets.ack_coalescer.release_held_acks();
            sockets.local.as_mut().map_or(Ok(()), MqttConnection::flush).map_err(|error| local_broker_error(&error))?;
        }
        if let Some(remote) = &mut sockets.remote {
            remote.flush().map_err(|error| EndReason::from_socket_error(&error))?;
            self.link.io.written_bytes = remote.total_written_bytes();
        }
        Ok(())
    }

    /// Performs the link's pending actions while it is disconnected. Such actions only save the bridge's state, which
    /// cannot fail.
    async fn save_state(&mut self, queue: &mut Queue) {
        let _ = self.perform_actions(queue, &mut Sockets::default()).await;
    }

    /// Performs the consecutive [`DriverAction::DeadLetter`]s at the front of the action queue: stores their messages
    /// with one disk sync, and then acknowledges them.
    async fn store_dead_letters(&mut self, queue: &mut Queue) -> Result<(), String> {
        let (mut letters, mut filtered) = (Vec::new(), Vec::new());
        let mut finished = Vec::new();
        let (history, session) =
            (queue.status.filter_history(), queue.node.handle.bridging().bridge_session_id(&queue.client_id));
        while let Some(DriverAction::DeadLetter { packet_id, qos, why, message }) =
            self.link.io.actions.pop_front_if(|action| matches!(action, DriverAction::DeadLetter { .. }))
        {
            let reason = why.to_stored_reason();
            // The action does not carry the text of a filter error, so the filter runs again to produce it.
            let (selector, now) = (queue.config.selector.as_deref(), queue.node.clock.now());
            let failed = message.as_ref().filter(|_| reason == Reason::Expression);
            let error = failed
                .and_then(|message| exclusion_reason(selector, Direction::Out, message.topic(), message, now).err());
            let detail = error.unwrap_or_else(|| why.describe());
            if why.is_rejection() || failed.is_some() {
                queue.announce_dead_letter(reason, &detail, message.as_ref()).await?;
            }
            if qos > nightjar_mqtt::QoS::AtMostOnce {
                let is_protected =
                    |entry: &StoredEntry| session.is_some_and(|session| history.protects_queued(session, entry, now));
                match queue.node.handle.bridging().bridge_entry(&queue.client_id, packet_id)? {
                    Some(entry) if reason == Reason::Filtered && is_protected(&entry) => {
                        queue.status.counts().refused.add(1);
                        queue.announce_dead_letter(Reason::Expression, FILTER_CHANGED, message.as_ref()).await?;
                        letters.push((entry, Reason::Expression, FILTER_CHANGED.to_owned()));
                    }
                    Some(entry) if reason == Reason::Filtered => filtered.push(entry.sequence),
                    entry => letters.extend(entry.map(|entry| (entry, reason, detail))),
                }
            }
            finished.push((packet_id, qos));
        }
        queue.status.filtered_count.add(filtered.len() as u64);
        queue.node.handle.history().discard_filtered(&queue.client_id, filtered);
        queue.node.handle.history().set_aside(&queue.client_id, letters).await.map_err(|error| error.to_string())?;
        finished.into_iter().for_each(|(packet_id, qos)| self.link.on_dead_letter_stored(packet_id, qos));
        Ok(())
    }

    /// Performs all pending [`DriverAction::KeepUnmatched`] actions: stores their messages with one disk sync, and then
    /// acknowledges them.
    async fn store_unmatched_messages(&mut self, queue: &mut Queue) -> Result<(), String> {
        let (mut finished, mut messages) = (Vec::new(), Vec::new());
        for action in std::mem::take(&mut self.link.io.actions) {
            if let DriverAction::KeepUnmatched { packet_id, message } = action {
                finished.push((packet_id, message.qos));
                messages.push(Arc::new(message));
            } else {
                self.link.io.actions.push_back(action);
            }
        }
        let handle = &queue.node.handle;
        handle.history().keep_unmatched(&queue.client_id, messages.clone()).await.map_err(|error| error.to_string())?;
        finished.into_iter().for_each(|(packet_id, qos)| self.link.on_unmatched_stored(packet_id, qos));
        // The permissions may have been corrected after this broker denied a message, and before it was stored.
        let is_allowed = |message: &Arc<Message>| {
            local_topic(queue, message)
                .is_some_and(|topic| handle.history().may_bridge_publish(&queue.client_id, &topic, message))
        };
        if messages.iter().any(is_allowed) { publish_incoming_dead_letters(queue).await } else { Ok(()) }
    }

    /// Performs the pending actions. After an error, the remaining ones stay pending.
    async fn perform_actions(&mut self, queue: &mut Queue, sockets: &mut Sockets) -> Result<(), EndReason> {
        let handle = queue.node.handle.clone();
        while let Some(action) = self.link.io.actions.pop_front() {
            match action {
                DriverAction::PrepareSession => {
                    let session = queue.prepare_session().await;
                    self.link.resume(session, current_time(queue));
                }
                DriverAction::Attach { window, nightjar } => {
                    let connected = queue.connect(window, nightjar, &mut self.link.io.input.local).await;
                    (sockets.local, sockets.local_send_window) =
                        (Some(connected.map_err(EndReason::Lost)?), window.into());
                    publish_incoming_dead_letters(queue).await.map_err(EndReason::Lost)?;
                }
                DriverAction::Save(record @ StateRecord::Values(_), payload) => {
                    handle.bridging().note(&topic_for_state_record(queue, record), &payload)
                }
                DriverAction::Save(record, payload) => {
                    queue.publish_retained(&topic_for_state_record(queue, record), &payload).await
                }
                DriverAction::Announce(state) => {
                    queue.set_bridge_state(state);
                    queue.publish_state(true).await;
                }
                DriverAction::DeadLetter { .. } => {
                    self.link.io.actions.push_front(action);
                    if let Err(error) = self.store_dead_letters(queue).await {
                        // The remaining messages also stay in the queue, which preserves their order.
                        self.link.io.actions.retain(|action| !matches!(action, DriverAction::DeadLetter { .. }));
                        return Err(EndReason::Lost(error));
                    }
                }
                DriverAction::KeepUnmatched { .. } => {
                    self.link.io.actions.push_front(action);
                    self.store_unmatched_messages(queue).await.map_err(EndReason::Lost)?;
                }
                DriverAction::ResendRetained { topic, qos, older } => {
                    handle.bridging().send_retained_again(&queue.client_id, &topic, qos, older);
                }
                DriverAction::Acknowledge { sequence } => handle
                    .bridging()
                    .acknowledge_peeked(&queue.client_id, sequence)
                    .await
                    .map_err(|error| EndReason::Lost(error.to_string()))?,
                DriverAction::ObserveClock(clock) => handle.bridging().observe_clock(&clock),
                DriverAction::RecordRemoteDrops(count) => {
                    handle.bridging().record_remote_drops(&queue.config.bridge.name, count)
                }
                DriverAction::RecordRoundTrip(time) => handle.bridging().record_round_trip(time),
                DriverAction::RecordReverseBridge { client_id, is_connected } => {
                    let address = sockets.remote.as_ref().and_then(|remote| remote.socket.peer_ip());
                    handle.bridging().record_reverse_bridge(&queue.client_id, &client_id, is_connected, address);
                    if is_connected && handle.bridging().has_reverse_bridge(&queue.client_id) {
                        self.link.watch_reverse_bridge();
                    }
                }
            }
        }
        Ok(())
    }
}

/// The local topic of an incoming message, if the bridge's rules and filter accept the message.
fn local_topic(queue: &Queue, message: &Message) -> Option<String> {
    let (_, local) = queue.config.rules.map(Direction::In, message.topic())?;
    let (selector, now) = (queue.config.selector.as_deref(), queue.node.clock.now());
    (exclusion_reason(selector, Direction::In, &local, message, now) == Ok(None)).then_some(local)
}

/// Publishes the incoming dead letters that the bridge's rules, filter and permissions accept now.
async fn publish_incoming_dead_letters(queue: &Queue) -> Result<(), String> {
    let published =
        queue.node.handle.history().publish_unmatched(&queue.client_id, |message| local_topic(queue, message)).await;
    published.map_err(|error| error.to_string())
}

fn current_time(queue: &Queue) -> Now {
    Now { tick: queue.node.clock.tick(), wall: queue.node.clock.now() }
}

fn local_broker_error(error: &impl std::fmt::Display) -> EndReason {
    EndReason::Lost(format!("local broker error: {error}"))
}

async fn wait_readable(connection: Option<&MqttConnection>) -> io::Result<()> {
    match connection {
        Some(connection) => connection.socket.readable().await,
        None => pending().await,
    }
}

async fn wait_writable(connection: Option<&MqttConnection>) -> io::Result<()> {
    match connection {
        Some(connection) => connection.socket.writable().await,
        None => pending().await,
    }
}

/// The topic on which a record of the bridge's state is saved as a retained message. That makes the record durable, and
/// available to another cluster node that takes over the bridge.
fn topic_for_state_record(queue: &Queue, record: StateRecord) -> String {
    state_record_topic(&queue.config.bridge.name, record)
}

fn state_record_topic(name: &str, record: StateRecord) -> String {
    match record {
        StateRecord::Session => bridge_session_topic(name),
        StateRecord::Subscriptions => bridge_subscriptions_topic(name),
        StateRecord::Values(number) => bridge_values_topic(name, number),
    }
}

/// Gives the link read access to this broker, by implementing [`LocalBroker`].
struct ThisBroker {
    node: NodeContext,
    listener: Arc<Listener>,
    client_id: String,
}

impl LocalBroker for ThisBroker {
    fn peek_queue(&self, from: u64) -> Option<(Vec<StoredEntry>, u64)> {
        self.node.handle.peek(&self.client_id, from)
    }

    fn identity(&self) -> BrokerIdentity {
        let handle = &self.node.handle;
        BrokerIdentity {
            id: handle.bridging().broker_id(),
            id_hex: handle.operator().broker_id_hex().to_string(),
            stable_id: handle.operator().lasting_id().to_string(),
            data_directory_id: self.node.host.place(),
        }
    }

    fn limits(&self) -> LocalLimits {
        let limits = &self.listener.settings().limits;
        LocalLimits { max_packet_bytes: limits.largest_packet(), supports_retain: limits.retain_available() }
    }

    fn queue(&self) -> BridgeQueue {
        self.node.handle.bridging().bridge_queue(&self.client_id)
    }

    fn queued_message(&self, packet_id: u16) -> Option<Message> {
        self.node.handle.bridging().bridge_message(&self.client_id, packet_id)
    }

    fn unreleased_packet_ids(&self) -> Vec<u16> {
        self.node.handle.bridging().bridge_inbound(&self.client_id)
    }

    fn pending_replay_filters(&self) -> Vec<String> {
        self.node.handle.bridging().bridge_replays(&self.client_id)
    }

    fn retained(&self, topic: &str) -> Option<RetainedValue> {
        self.node.handle.bridging().retained_value(topic)
    }

    fn retained_topics(&self, filter: &str, cursor: Option<&str>, limit: usize) -> (Vec<String>, Option<String>) {
        // The store reports a failed read itself, and stops the node.
        let Ok(page) = self.node.handle.operator().retained(filter, cursor, limit) else { return Default::default() };
        (page.items.into_iter().map(|item| item.topic).collect(), page.next)
    }

    fn has_several_bridges(&self) -> bool {
        self.node.handle.bridging().has_several_bridges()
    }

    fn check_reverse_bridge(&self, content: (&str, &[u8]), timeout_ms: Option<u64>) -> OtherWay {
        self.node.handle.bridging().other_way(&self.client_id, content, timeout_ms)
    }
}
