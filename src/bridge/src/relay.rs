//! Moves packets between the two connections while both are up; handles keep alive, timeouts and events of the splice.

use crate::BridgeConfig;
use crate::ack_coalescer::AckCoalescer;
use crate::connection::{ConnectionError, MqttConnection};
use crate::notes::{BridgeTopic, ValueNotes};
use crate::opening::{Opening, RemoteState};
use crate::progress::{Inflow, Oldest, Ping, Position, time_in_system};
use crate::relay_end::{RelayEnd, socket_error, splice_error};
use crate::splice::{Buffers, DeadLetterReason, Splice, SpliceEvent};
use crate::status::BridgeStatus;
use crate::task::BridgeCommand;
use nightjar_base::{Tick, millis};
use nightjar_broker::Handle;
use nightjar_config::Mode;
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_telemetry::{LogThrottle, escape};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Unsent bytes for one side at which the other side is no longer read.
const HIGH_WATERMARK: usize = 256 * 1024;
/// The limit if both sides are at [`HIGH_WATERMARK`]: one is read on, since each may wait for the other.
const MAX_BUFFERED: usize = 16 * HIGH_WATERMARK;
/// In-flight messages from which acknowledgements are read in batches: the remote has enough to work on, and the
/// thread, which serves this bridge only, wakes up less often.
const BUSY_IN_FLIGHT: usize = 128;
/// How often a draining or lazy bridge checks whether it is finished.
const CHECK_INTERVAL_MS: u64 = 500;
/// How often values of QoS 0 are looked for, in milliseconds.
const CONFIRM_INTERVAL_MS: u64 = 5_000;
/// How long a message waits for the copy that the remote's own bridge has carried: milliseconds, and round trips.
const REVERSE_WAIT_MS: u64 = 2_000;
const REVERSE_ROUND_TRIPS: u64 = 4;
/// Messages that were not relayed are logged once in this time, with a count.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The state of one pair of connections.
pub(super) struct Relay {
    pub(super) config: BridgeConfig,
    pub(super) handle: Handle,
    pub(super) clock: Clock,
    pub(super) status: Arc<BridgeStatus>,
    pub(super) client_id: String,
    pub(super) local: MqttConnection,
    pub(super) remote: MqttConnection,
    pub(super) splice: Splice,
    pub(super) buffers: Buffers,
    /// Keep alive in milliseconds; 0 if it is off.
    pub(super) keep_alive: u64,
    /// SUBSCRIBE packets without a SUBACK so far: packet identifier and filters.
    pub(super) pending_subscribes: Vec<(u16, Vec<String>)>,
    /// How many SUBSCRIBE and UNSUBSCRIBE packets were sent since the connection began.
    pub(super) own_packets: u64,
    /// The packet identifier of the last of them.
    pub(super) last_packet_id: u16,
    pub(super) opening: Opening,
    /// Whether the remote has subscription identifiers.
    pub(super) has_identifiers: bool,
    /// Until when this broker has the retained messages of the remote, if that knows what changed since.
    pub(super) synced_at: Option<Tick>,
    /// The state topic at the remote, if the bridge publishes its state there.
    pub(super) remote_state: Option<RemoteState>,
    /// The topic at this broker that holds the filters that the bridge has subscribed to at the remote.
    pub(super) subscriptions_topic: BridgeTopic,
    /// The remote turned out not to know QoS 2, or retain flags.
    pub(super) without_qos2: bool,
    pub(super) without_retain: bool,
    /// When the values of the remote are noted.
    pub(super) value_notes: ValueNotes,
    /// The state topic says that the bridge is connected.
    pub(super) is_announced: bool,
    /// This broker was asked to replay retained messages and has not answered yet.
    pub(super) awaits_replay: bool,
    /// The state topic at this broker, if the bridge publishes its state.
    pub(super) state_topic: Option<BridgeTopic>,
    /// Only one message is in flight at a time, since one is suspected to be a poison message.
    pub(super) one_at_a_time: bool,
    /// The sequences of messages whose exchanges were open when the bridge was last at this remote.
    pub(super) unfinished: Vec<Range<u64>>,
    /// The bridge returns to its first address when the open exchanges are complete, or at this time.
    pub(super) finish_by: Option<Tick>,
    pub(super) began_at: Tick,
    /// When values of QoS 0 were last looked for.
    pub(super) confirmed_at: Tick,
    /// The last round trip to the remote, in milliseconds.
    pub(super) round_trip_ms: u64,
    /// The oldest message that the remote has not acknowledged.
    pub(super) oldest: Oldest,
    pub(super) ping: Ping,
    pub(super) inflow: Inflow,
    pub(super) sent_at: Tick,
    pub(super) received_at: Tick,
    pub(super) last_traffic_at: Tick,
    pub(super) checked_at: Tick,
    pub(super) log_throttle: LogThrottle,
    /// How many messages this broker may have in flight to the bridge.
    pub(super) window: usize,
    pub(super) ack_coalescer: AckCoalescer,
}

/// What woke the event loop.
enum Wakeup {
    Command,
    PrimaryBack,
    Timer,
    Local(io::Result<()>),
    Remote(io::Result<()>),
    Writable(io::Result<()>),
}

/// Average size below which messages are written in small segments, see [`MqttConnection::set_in_segments`].
const SMALL_MESSAGE_BYTES: usize = 512;
/// Bytes of a PUBACK, PUBREC or PUBCOMP without properties.
const ACK_BYTES: usize = 4;

impl Relay {
    pub(super) fn new_log_throttle() -> LogThrottle {
        LogThrottle::new(LOG_INTERVAL)
    }

    /// Relays until the connection ends or there is a reason to end it. `primary_reachable` completes when the first
    /// address accepts connections again.
    pub(super) async fn run(
        &mut self,
        commands: &mut watch::Receiver<BridgeCommand>,
        primary_reachable: impl Future<Output = ()>,
    ) -> RelayEnd {
        tokio::pin!(primary_reachable);
        // Packets that arrived together with CONNACK are in the buffers already.
        if let Err(ending) = self.handle_remote().and_then(|()| self.handle_local()) {
            return ending;
        }
        if let Err(ending) = self.handle_events().await {
            return ending;
        }
        loop {
            if !self.is_announced {
                self.announce_if_ready().await;
            }
            self.ask_for_backlog();
            if let Err(ending) = self.flush() {
                return ending;
            }
            if let Some(rest) = self.ack_coalescer.take_pause() {
                std::thread::sleep(rest);
            }
            let now = self.clock.tick();
            if self.finish_by.is_some_and(|at| self.splice.is_finished() || now >= at) {
                return RelayEnd::PrimaryBack;
            }
            let holds_acks = self.ack_coalescer.hold_until().is_some();
            let (rate_limited, is_opening) = (self.splice.paused_until.is_some(), self.opening.is_pending());
            // Both buffers are full, and each side may wait until the other is read. Read the remote up to a higher
            // limit.
            let stuck = self.local.pending_bytes() >= HIGH_WATERMARK && self.remote.pending_bytes() >= HIGH_WATERMARK;
            let woken = {
                let (local, remote) = (&self.local, &self.remote);
                tokio::select! {
                    _ = commands.changed() => Wakeup::Command,
                    () = &mut primary_reachable, if self.finish_by.is_none() => Wakeup::PrimaryBack,
                    () = task::sleep_until(now, self.next_wake(now)) => Wakeup::Timer,
                    ready = remote.socket.readable(), if local.pending_bytes() < HIGH_WATERMARK || (stuck && local.pending_bytes() < MAX_BUFFERED) => Wakeup::Remote(ready),
                    ready = local.socket.readable(), if remote.pending_bytes() < HIGH_WATERMARK && !rate_limited && !is_opening => Wakeup::Local(ready),
                    ready = remote.socket.writable(), if remote.wants_write() => Wakeup::Writable(ready),
                    ready = local.socket.writable(), if local.wants_write() && !holds_acks => Wakeup::Writable(ready),
                }
            };
            let result = match woken {
                Wakeup::Command => return RelayEnd::Command,
                Wakeup::PrimaryBack => {
                    // The first address may be another broker, which knows nothing of them.
                    self.finish_by = Some(self.clock.tick().plus_millis(millis(self.config.bridge.ack_timeout)));
                    self.splice.is_finishing = true;
                    Ok(())
                }
                Wakeup::Timer => self.on_timer(),
                Wakeup::Remote(Ok(())) => self.read_remote(),
                Wakeup::Local(Ok(())) => self.read_local(),
                Wakeup::Writable(Ok(())) => Ok(()),
                Wakeup::Remote(Err(error)) | Wakeup::Local(Err(error)) | Wakeup::Writable(Err(error)) => {
                    Err(socket_error(&error))
                }
            };
            if let Err(ending) = result {
                // Acknowledgements that were decoded before the error are valid: pass them on.
                self.local.output.append(&mut self.buffers.local);
                let _ = self.local.flush();
                return ending;
            }
            if !self.splice.events.is_empty()
                && let Err(ending) = self.handle_events().await
            {
                return ending;
            }
        }
    }

    /// Sends PINGREQ if its answer may show that nothing waits at the remote any more.
    fn ask_for_backlog(&mut self) {
        let backlog = &self.splice.replay.backlog;
        let may_ping = backlog.is_watched() && !self.ping.is_pending() && self.opening.unanswered().is_none();
        if may_ping && backlog.wants_ping(self.clock.tick()) {
            self.ping();
        }
    }

    fn read_remote(&mut self) -> Result<(), RelayEnd> {
        let before = self.remote.input.len();
        match self.remote.read() {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            Err(ConnectionError::Closed) => {
                return Err(RelayEnd::Closed { why: "the remote closed the connection".to_owned(), explained: false });
            }
            Err(ConnectionError::Io(error)) => return Err(socket_error(&error)),
            Err(error) => return Err(RelayEnd::Lost(error.to_string())),
        }
        self.received_at = self.clock.tick();
        self.inflow.add(self.remote.input.len() - before);
        self.handle_remote()?;
        if self.splice.in_flight() >= BUSY_IN_FLIGHT {
            self.ack_coalescer.schedule_pause(self.buffers.local.len() / ACK_BYTES);
        }
        Ok(())
    }

    /// Handles packets from the remote.
    fn handle_remote(&mut self) -> Result<(), RelayEnd> {
        let now = self.clock.tick();
        self.splice.now = now;
        self.splice.wall = self.clock.now();
        let result = self.splice.handle_remote(&self.remote.input, &mut self.buffers);
        if !self.buffers.local.is_empty() || !self.buffers.remote.is_empty() {
            self.last_traffic_at = now;
        }
        if let Some(time) = self.splice.round_trip_ms.take() {
            self.round_trip_ms = time;
            self.handle.record_round_trip(time);
        }
        self.remote.consume(result.map_err(splice_error)?);
        match &self.splice.trial {
            Some(trial) if trial.is_taken => Err(RelayEnd::OthersTaken),
            _ => self.check_cleared(),
        }
    }

    /// Ends the connection when the suspect has passed. Not before its PUBREL: if it went with QoS 1, only this connection knows.
    fn check_cleared(&self) -> Result<(), RelayEnd> {
        let has_passed = self.one_at_a_time && self.splice.has_acknowledged() && self.splice.is_released();
        if has_passed { Err(RelayEnd::Cleared) } else { Ok(()) }
    }

    fn read_local(&mut self) -> Result<(), RelayEnd> {
        match self.local.read() {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            Err(error) => return Err(RelayEnd::Lost(format!("local broker error: {error}"))),
        }
        self.last_traffic_at = self.clock.tick();
        self.handle_local()
    }

    /// Handles packets from this broker, when the remote is ready for messages.
    fn handle_local(&mut self) -> Result<(), RelayEnd> {
        if self.opening.is_pending() {
            return Ok(());
        }
        (self.splice.now, self.splice.wall) = (self.clock.tick(), self.clock.now());
        let taken = self.splice.handle_local(&self.local.input, &mut self.buffers).map_err(splice_error)?;
        self.local.consume(taken);
        self.check_cleared()
    }

    fn flush(&mut self) -> Result<(), RelayEnd> {
        if !self.buffers.remote.is_empty() {
            self.sent_at = self.clock.tick();
            self.remote.output.append(&mut self.buffers.remote);
            let average = self.remote.pending_bytes() / self.splice.in_flight().max(1);
            self.remote.set_in_segments(average < SMALL_MESSAGE_BYTES);
        }
        if !self.buffers.local.is_empty() {
            let only_acks = !std::mem::take(&mut self.splice.has_new_messages);
            self.ack_coalescer.add(self.buffers.local.len(), only_acks, self.clock.tick());
            self.local.output.append(&mut self.buffers.local);
        }
        let max_held = self.window / 8 * ACK_BYTES;
        if self.splice.in_flight() > 0 && self.ack_coalescer.should_hold(max_held, self.clock.tick()) {
            return self.remote.flush().map_err(|error| socket_error(&error));
        }
        self.ack_coalescer.release();
        self.local.flush().map_err(|error| RelayEnd::Lost(format!("local broker error: {error}")))?;
        self.remote.flush().map_err(|error| socket_error(&error))
    }

    /// When the event loop has to wake up without input.
    fn next_wake(&self, now: Tick) -> Tick {
        let due = [
            Some(self.next_check(now)),
            self.ack_coalescer.hold_until(),
            self.splice.paused_until,
            self.opening.until(),
        ];
        due.into_iter().flatten().min().unwrap_or(now)
    }

    fn next_check(&self, now: Tick) -> Tick {
        let check = self.checked_at.plus_millis(CHECK_INTERVAL_MS).max(now);
        if self.keep_alive == 0 {
            return check;
        }
        let last =
            if self.ping.is_pending() { self.received_at.plus_millis(self.keep_alive / 2) } else { self.sent_at };
        check.min(last.plus_millis(self.keep_alive)).max(now)
    }

    /// Handles a timer that has expired.
    fn on_timer(&mut self) -> Result<(), RelayEnd> {
        let now = self.clock.tick();
        self.check_opening(now)?;
        // Messages held back by the rate limit may be due.
        self.handle_local()?;
        if self.next_check(now) > now {
            return Ok(());
        }
        self.checked_at = now;
        self.run_checks(now)
    }

    /// Runs the periodic checks: status, keep alive, acknowledgements, whether a draining or lazy bridge is finished.
    fn run_checks(&mut self, now: Tick) -> Result<(), RelayEnd> {
        let queue = self.handle.bridge_queue(&self.client_id);
        self.status.record_queue(&queue, now);
        self.status.update(|status| status.in_flight = self.splice.in_flight());
        self.inflow.check(now);
        self.splice.retained.has_other_ways = self.handle.has_several_bridges();
        let position = self.position();
        if self.keep_alive > 0 {
            let behind = time_in_system(self.splice.oldest_size());
            if self.ping.is_overdue(position, self.received_at, now, (self.keep_alive, behind)) {
                return Err(RelayEnd::Silent("the remote stopped responding".to_owned()));
            }
            let silent = now.since(self.received_at) >= self.keep_alive;
            if !self.ping.is_pending() && (now.since(self.sent_at) >= self.keep_alive || silent) {
                self.ping();
            }
        }
        if now.since(self.confirmed_at) >= CONFIRM_INTERVAL_MS {
            self.confirmed_at = now;
            self.splice.retained.confirm_values();
        }
        self.value_notes.write(&self.handle, &self.config.bridge.name, &mut self.splice.retained.values, now);
        self.check_trial(now)?;
        if self.has_left(queue.messages == 0, now) {
            return Err(RelayEnd::Left);
        }
        self.check_replay(now);
        self.check_acknowledgements(now)?;
        let empty = queue.messages == 0 && self.splice.in_flight() == 0;
        if self.config.bridge.mode == Mode::Draining && empty && self.has_all_of_remote(now) {
            return Err(RelayEnd::Drained);
        }
        let idle = millis(self.config.bridge.idle_timeout);
        if self.config.bridge.start == nightjar_config::Start::Lazy && empty && now.since(self.last_traffic_at) >= idle
        {
            return Err(RelayEnd::Idle);
        }
        Ok(())
    }

    /// Whether nothing waits at the remote any more, so that its session can be ended.
    fn has_all_of_remote(&self, now: Tick) -> bool {
        let backlog = &self.splice.replay.backlog;
        let is_quiet = self.remote.input.is_empty() && now.since(self.last_traffic_at) >= CHECK_INTERVAL_MS;
        is_quiet && (backlog.is_through() || !backlog.is_watched())
    }

    /// How much was written to the remote, and how much there is.
    pub(super) fn position(&self) -> Position {
        let (written, pending) = (self.remote.written(), self.remote.pending_bytes() + self.buffers.remote.len());
        Position { written, queued: written + pending as u64 }
    }

    /// Ends the connection if an acknowledgement is overdue. The remote gets the message again only on a new one.
    fn check_acknowledgements(&mut self, now: Tick) -> Result<(), RelayEnd> {
        if let Some(reason) = self.splice.refusals.timed_out(now) {
            return Err(RelayEnd::Lost(format!("this broker temporarily refuses a message: {reason}")));
        }
        let (oldest, timeout) = (self.splice.oldest_unacknowledged(), millis(self.config.bridge.ack_timeout));
        if !self.oldest.is_overdue(oldest, self.position(), now, timeout + time_in_system(self.splice.oldest_size())) {
            return Ok(());
        }
        if !self.inflow.was_busy(now, timeout) || self.oldest.is_passed_by(&self.ping) {
            return Err(RelayEnd::Silent("the remote does not acknowledge a message".to_owned()));
        }
        if !self.ping.is_pending() {
            self.ping();
        }
        Ok(())
    }

    /// While a suspected message is held back: offers one of the same topic if there is no other, or waits for one.
    fn check_trial(&mut self, now: Tick) -> Result<(), RelayEnd> {
        let Some(trial) = &self.splice.trial else { return Ok(()) };
        if !trial.lacks_others() {
            return self.splice.offer_spare(&mut self.buffers).map_err(splice_error);
        }
        let is_over = now.since(self.began_at) >= millis(self.config.bridge.retry_cap);
        if is_over { Err(RelayEnd::NoOthers) } else { Ok(()) }
    }

    async fn handle_events(&mut self) -> Result<(), RelayEnd> {
        while !self.splice.events.is_empty() {
            for event in std::mem::take(&mut self.splice.events) {
                self.handle_event(event).await?;
            }
        }
        Ok(())
    }

    async fn handle_event(&mut self, event: SpliceEvent) -> Result<(), RelayEnd> {
        match event {
            SpliceEvent::Pong => {
                self.ping.answered();
                self.continue_opening();
                self.check_replay(self.clock.tick());
                // What has waited for the end of the opening.
                self.handle_local()?;
            }
            SpliceEvent::RemoteBridge { client_id, connected: there } => {
                let address = self.remote.socket.peer_ip();
                self.handle.record_reverse_bridge(&self.client_id, &client_id, there, address);
                self.watch_reverse_bridge(there);
            }
            SpliceEvent::Subscribed(answer) => {
                self.on_suback(&answer);
                self.check_replay(self.clock.tick());
            }
            SpliceEvent::Unsubscribed(packet_id) => self.on_unsuback(packet_id),
            SpliceEvent::WithoutQos2 => {
                let bridge = &self.config.bridge.name;
                tracing::warn!(bridge, "the remote does not support QoS 2: messages are sent with QoS 1");
                self.status.update(|status| status.add_limitation("QoS 2 (messages are sent with QoS 1)"));
                self.without_qos2 = true;
            }
            SpliceEvent::WithoutRetain => {
                let bridge = &self.config.bridge.name;
                tracing::warn!(
                    bridge,
                    "the remote disconnects on retained messages: forwarding without the retain flag"
                );
                self.without_retain = true;
            }
            SpliceEvent::Outdated { topic, stamp } => self.send_retained_again(&topic, stamp),
            SpliceEvent::ReplayStarted => self.awaits_replay = false,
            SpliceEvent::Rejected { topic, why } => {
                if let Some(held_back) = self.log_throttle.admit(self.clock.tick()) {
                    let bridge = &self.config.bridge.name;
                    tracing::warn!(bridge, topic = %escape(&topic), why, held_back, "rejected a message from the remote");
                }
            }
            SpliceEvent::DeadLetter { packet_id, qos, why, message } => {
                let message = message.or_else(|| self.handle.bridge_message(&self.client_id, packet_id));
                if let Some(message) = &message {
                    self.splice.retained.record_refused(message.topic(), message.payload());
                }
                self.dead_letter(why, message).await?;
                self.status.update(|status| status.suspect = None);
                Splice::ack_dropped(packet_id, qos, &mut self.buffers);
            }
        }
        Ok(())
    }

    /// From now on each message asks whether a bridge of the remote carries it too, if one `is_connected` to this broker.
    fn watch_reverse_bridge(&mut self, is_connected: bool) {
        if is_connected && self.handle.has_reverse_bridge(&self.client_id) {
            let (handle, client_id) = (self.handle.clone(), self.client_id.clone());
            let patience = REVERSE_WAIT_MS + REVERSE_ROUND_TRIPS * self.round_trip_ms;
            self.splice.reverse_bridge = Some(Box::new(move |topic, payload, comes_back| {
                handle.other_way(&client_id, (topic, payload), comes_back.then_some(patience))
            }));
        }
    }

    /// Logs that the remote will never accept this message, and publishes it under the `dead_letter` prefix if there is
    /// one. If that is not possible at present, the connection ends, and the message stays in the queue.
    async fn dead_letter(&mut self, why: DeadLetterReason, message: Option<Message>) -> Result<(), RelayEnd> {
        if let Some(held_back) = self.log_throttle.admit(self.clock.tick()) {
            let (bridge, why) = (&self.config.bridge.name, why.describe());
            let topic = message.as_ref().map_or("?", Message::topic);
            tracing::warn!(bridge, topic = %escape(topic), why, held_back, "the remote permanently rejects this message: it becomes a dead letter");
        }
        let (Some(prefix), Some(message)) = (&self.config.bridge.dead_letter, message) else { return Ok(()) };
        let topic = format!("{prefix}{}", message.topic());
        // A dead letter that is refused itself is dropped.
        if message.topic().starts_with(prefix.as_str()) || topic.len() > 65_535 {
            return Ok(());
        }
        let mut letter = Message::new(&topic, message.properties(), message.payload());
        letter.qos = message.qos.max(QoS::AtLeastOnce);
        let reason = self.handle.publish(letter).await;
        if reason.is_error() {
            return Err(RelayEnd::Lost(format!("this broker cannot store a dead letter at present: {reason}")));
        }
        Ok(())
    }
}
