//! The relay phase: forwards packets between the two brokers, and checks keep alive, timeouts and whether the
//! connection is done.

use super::handshake::RemoteInfo;
use super::io::consume_input;
use super::leave::ConnectionRole;
use super::opening::{Opening, RemoteStateTopic};
use super::verdict::{FAILURES_BEFORE_ISOLATION, SuspectProbe};
use super::{DriverAction, EndReason, LinkContext, LinkIo};
use crate::mqtt::progress::{InflowMeter, OldestUnacked, PingTracker, max_transit_ms};
use crate::mqtt::splice::{Splice, SpliceEvent, SuspectTrial};
use crate::queue::DROPPED_MESSAGE_LOG_INTERVAL;
use nightjar_base::{Tick, millis};
use nightjar_broker::StoredEntry;
use nightjar_config::{Mode, Start};
use nightjar_mqtt::PacketType;
use nightjar_telemetry::{LogThrottle, escape};
use std::ops::Range;
use std::sync::Arc;

/// How often timeouts, keep alive and the state of the queue are checked.
const CHECK_INTERVAL_MS: u64 = 500;
/// How long a message waits for the copy that the remote's own bridge has forwarded: `REVERSE_BRIDGE_WAIT_MS` plus
/// `REVERSE_BRIDGE_WAIT_ROUND_TRIPS` round trips.
const REVERSE_BRIDGE_WAIT_MS: u64 = 2_000;
const REVERSE_BRIDGE_WAIT_ROUND_TRIPS: u64 = 4;
/// After a client ID change, how long the bridge waits for an existing session of the new ID to start delivering. The
/// remote may have to load that session from disk.
const BACKLOG_START_WAIT_MS: u64 = 2_000;
/// The network is tested with UNSUBSCRIBE packets that have no effect, and are too small for any size limit.
const PADDING_FILTER_BYTES: usize = 200;
/// Each of these packets needs its own packet identifier.
const MAX_PADDING_PACKETS: usize = 16_000;

/// The state of one connection in the relay phase.
pub(super) struct Relay {
    pub(super) remote: RemoteInfo,
    pub(super) role: ConnectionRole,
    pub(super) probe: SuspectProbe,
    /// How many messages [`SuspectProbe::SuspectAlone`] must send.
    pub(super) suspect_count: u64,
    pub(super) splice: Splice,
    pub(super) opening: Opening,
    /// The state topic at the remote, if the bridge publishes its state there.
    pub(super) state_topic: Option<RemoteStateTopic>,
    /// The packet identifiers and filters of SUBSCRIBE packets that await SUBACK.
    pub(super) pending_subscribes: Vec<(u16, Vec<String>)>,
    /// Counts the bridge's SUBSCRIBE and UNSUBSCRIBE packets, to give each its own packet identifier.
    pub(super) own_packet_count: u64,
    /// The state topic reports the bridge as connected.
    pub(super) has_announced_connected: bool,
    /// This broker was asked to replay its retained messages and has not responded yet.
    pub(super) awaits_local_replay: bool,
    /// The time up to which this broker has received all retained messages of the remote. Set only if the remote can
    /// limit its replay to later changes.
    pub(super) retained_synced_at: Option<Tick>,
    /// Whether the remote tolerates subscriptions to outgoing topics.
    pub(super) may_verify_retained: bool,
    /// The sequence numbers of messages that were not fully acknowledged when the bridge last used this remote session.
    pub(super) unfinished_sequences: Vec<Range<u64>>,
    /// While returning to the first address: the connection ends when all messages are acknowledged, or at this time.
    pub(super) finish_deadline: Option<Tick>,
    /// When to next save the hashes of the remote's retained messages.
    pub(super) save_values_at: Tick,
    /// The time of the next check that this broker has stored the retained messages that arrived with QoS 0.
    pub(super) confirm_qos0_values_at: Tick,
    pub(super) began_at: Tick,
    pub(super) last_received_at: Tick,
    pub(super) ping: PingTracker,
    pub(super) inflow: InflowMeter,
    oldest_unacked: OldestUnacked,
    /// The number of dropped messages that the remote last reported.
    drop_counter: Option<u64>,
    /// Whether the bridge's status currently reports a message that the remote keeps refusing temporarily.
    status_names_delayed_message: bool,
    /// Whether the bridge's status currently reports that the remote rejects every message.
    status_reports_rejections: bool,
    /// The queue's next sequence number at each of the last two periodic checks, older one first.
    recent_queue_ends: [u64; 2],
    /// The keep alive interval, or 0 if keep alive is off.
    keep_alive_ms: u64,
    last_sent_at: Tick,
    last_traffic_at: Tick,
    last_checked_at: Tick,
    /// The bytes of an incomplete packet that the last poll left in the remote's input.
    partial_packet_bytes: usize,
    pub(super) log_throttle: LogThrottle,
}

impl Relay {
    pub(super) fn new(remote: RemoteInfo, splice: Splice, cx: &LinkContext) -> Self {
        let keep_alive = remote.connack.properties.server_keep_alive.unwrap_or(cx.config.bridge.keep_alive);
        let now = cx.now.tick;
        Self {
            role: remote.role,
            remote,
            probe: SuspectProbe::None,
            suspect_count: 0,
            splice,
            opening: Opening::default(),
            state_topic: None,
            pending_subscribes: Vec::new(),
            own_packet_count: 0,
            has_announced_connected: false,
            awaits_local_replay: false,
            retained_synced_at: None,
            may_verify_retained: false,
            unfinished_sequences: Vec::new(),
            finish_deadline: None,
            save_values_at: now,
            confirm_qos0_values_at: now.plus_millis(super::retained::QOS0_CONFIRM_INTERVAL_MS),
            began_at: now,
            last_received_at: now,
            ping: PingTracker::new(now),
            inflow: InflowMeter::new(now),
            oldest_unacked: OldestUnacked::default(),
            drop_counter: None,
            status_names_delayed_message: false,
            status_reports_rejections: false,
            recent_queue_ends: [0; 2],
            keep_alive_ms: u64::from(keep_alive) * 1_000,
            last_sent_at: now,
            last_traffic_at: now,
            last_checked_at: now,
            partial_packet_bytes: 0,
            log_throttle: LogThrottle::new(DROPPED_MESSAGE_LOG_INTERVAL),
        }
    }

    pub(super) fn poll(&mut self, cx: &mut LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let now = cx.now.tick;
        (self.splice.now, self.splice.wall) = (now, cx.now.wall);
        // The events from before an error are still valid, so they are handled before the error is returned.
        let received = self.handle_remote_input(now, io);
        let has_response = self.handle_splice_events(cx, io);
        received?;
        self.poll_opening(cx, io)?;
        let sent = self.handle_local_input(cx, io);
        self.handle_splice_events(cx, io);
        sent?;
        self.end_if_complete(now)?;
        if !self.has_announced_connected {
            self.announce_if_ready(cx, io);
        }
        let is_check_due = now >= self.next_check_at();
        if is_check_due {
            self.last_checked_at = now;
            self.run_periodic_checks(cx, io)?;
        }
        self.send_control_message_if_blocked(cx, io)?;
        if is_check_due || has_response {
            self.poll_replay(cx, io);
        }
        if let Some(task) = self.splice.reconciler.poll_verification(now) {
            self.perform_reconciler_task(task, cx, io);
        }
        // The response to PINGREQ may show that the remote's backlog has ended.
        if self.splice.reconciler.backlog.wants_ping(now)
            && !self.ping.is_pending()
            && self.opening.unanswered_features().is_none()
        {
            self.send_ping(cx, io);
        }
        if !io.output.remote.is_empty() {
            self.last_sent_at = now;
        }
        Ok(())
    }

    fn handle_remote_input(&mut self, now: Tick, io: &mut LinkIo) -> Result<(), EndReason> {
        let new_bytes = io.input.remote.len() - self.partial_packet_bytes;
        if new_bytes == 0 {
            return Ok(());
        }
        self.last_received_at = now;
        self.inflow.record_bytes(new_bytes);
        let output = |io: &LinkIo| io.output.local.len() + io.output.remote.len();
        let before = output(io);
        let consumed = self.splice.handle_remote_input(&io.input.remote, &mut io.output)?;
        consume_input(&mut io.input.remote, consumed);
        self.partial_packet_bytes = io.input.remote.len();
        if output(io) > before {
            self.last_traffic_at = now;
        }
        if let Some(time) = self.splice.round_trip_ms.take() {
            self.remote.round_trip_ms = time;
            io.actions.push_back(DriverAction::RecordRoundTrip(time));
        }
        Ok(())
    }

    /// Sends the delayed messages that are due, then handles the packets of this broker.
    fn handle_local_input(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        self.splice.awaits_opening_response = self.opening.is_pending();
        while let Some(due) = self.splice.take_delayed_message() {
            let Some(message) = cx.broker.queued_message(due.packet_id) else {
                return Err(EndReason::Lost("cannot read a queued message from this broker".to_owned()));
            };
            self.splice.send_delayed_message(due, &message, &mut io.output)?;
        }
        let consumed = self.splice.handle_local_input(&io.input.local, &mut io.output)?;
        if consumed > 0 {
            self.last_traffic_at = cx.now.tick;
            consume_input(&mut io.input.local, consumed);
        }
        Ok(())
    }

    /// Handles the events that forwarding has produced. Returns whether the remote has sent PINGRESP or SUBACK.
    fn handle_splice_events(&mut self, cx: &LinkContext, io: &mut LinkIo) -> bool {
        let (bridge, mut has_response) = (&cx.config.bridge.name, false);
        for event in std::mem::take(&mut self.splice.events) {
            has_response |= matches!(event, SpliceEvent::PingResponse | SpliceEvent::Subscribed(_));
            match event {
                SpliceEvent::ControlAccepted { sequence } => {
                    io.actions.push_back(DriverAction::Acknowledge { sequence })
                }
                SpliceEvent::DropCounter(total) => {
                    if let Some(earlier) = self.drop_counter.replace(total).filter(|earlier| *earlier < total) {
                        io.actions.push_back(DriverAction::RecordRemoteDrops(total - earlier));
                    }
                }
                SpliceEvent::PingResponse => self.ping.record_answer(),
                SpliceEvent::Subscribed(response) => self.on_suback(&response, cx),
                SpliceEvent::Unsubscribed(packet_id) => {
                    self.on_unsuback(packet_id);
                    self.resend_unverified_retained(packet_id, cx, io);
                }
                SpliceEvent::ReplayStarted => self.awaits_local_replay = false,
                SpliceEvent::RemoteBridge { client_id, connected } => {
                    io.actions.push_back(DriverAction::RecordReverseBridge { client_id, is_connected: connected });
                }
                SpliceEvent::RemoteValueOutdated { topic, stamp } => cx.resend_retained(topic, stamp, io),
                SpliceEvent::DeadLetter { packet_id, qos, why, message } => {
                    let message = message.or_else(|| cx.broker.queued_message(packet_id));
                    if let Some(message) = message.as_ref().filter(|_| why.is_rejection()) {
                        self.splice.reconciler.on_message_rejected(&cx.config.rules, message);
                    }
                    io.actions.push_back(DriverAction::DeadLetter { packet_id, qos, why, message });
                }
                SpliceEvent::Unmatched { packet_id, message } => {
                    io.actions.push_back(DriverAction::KeepUnmatched { packet_id, message })
                }
                SpliceEvent::Qos2Unsupported => {
                    tracing::warn!(bridge, "the remote does not support QoS 2: messages are sent with QoS 1");
                    cx.status.update_activity(|status| status.add_limitation("QoS 2 (messages are sent with QoS 1)"));
                }
                SpliceEvent::Throttled { packet_id, reason } => {
                    if let Some(held_back) = self.log_throttle.admit(cx.now.tick) {
                        let message = cx.broker.queued_message(packet_id);
                        let topic = escape(message.as_ref().map_or("?", |message| message.topic()));
                        tracing::warn!(bridge, %topic, %reason, held_back, "the remote temporarily refuses a message: retrying");
                        let error = format!("the remote temporarily refuses messages on {topic}: {reason}");
                        cx.status.set_error(&error, cx.now.wall);
                    }
                }
                SpliceEvent::Rejected { topic, why } => {
                    if let Some(held_back) = self.log_throttle.admit(cx.now.tick) {
                        tracing::warn!(bridge, topic = %escape(&topic), why, held_back, "rejected a message from the remote");
                    }
                }
            }
        }
        has_response
    }

    /// Sends PINGREQ.
    pub(super) fn send_ping(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        io.output.remote.extend_from_slice(&[(PacketType::PingReq as u8) << 4, 0]);
        self.ping.record_sent(io.stream_position().queued_bytes);
        self.splice.reconciler.backlog.record_ping_sent(cx.now.tick);
    }

    /// Starts checking, for each message, whether the remote's own bridge to this broker also forwards it.
    pub(super) fn watch_reverse_bridge(&mut self, cx: &LinkContext) {
        let (broker, timeout) = (
            Arc::clone(&cx.broker),
            REVERSE_BRIDGE_WAIT_MS + REVERSE_BRIDGE_WAIT_ROUND_TRIPS * self.remote.round_trip_ms,
        );
        self.splice.reverse_bridge = Some(Box::new(move |topic, payload, comes_back| {
            broker.check_reverse_bridge((topic, payload), comes_back.then_some(timeout))
        }));
    }

    pub(super) fn next_wake_at(&self, now: Tick) -> Tick {
        let paced = self.splice.next_delayed_at();
        let timers = [
            self.splice.paused_until,
            paced,
            self.opening.hold_messages_until(),
            self.splice.reconciler.verification_wake_at(now),
        ];
        timers.into_iter().flatten().fold(self.next_check_at(), Tick::min).max(now)
    }

    fn next_check_at(&self) -> Tick {
        let periodic = self.last_checked_at.plus_millis(CHECK_INTERVAL_MS);
        if self.keep_alive_ms == 0 || self.ping.is_pending() {
            return periodic;
        }
        periodic.min(self.last_sent_at.plus_millis(self.keep_alive_ms))
    }

    /// Ends the connection if it has fulfilled its purpose.
    fn end_if_complete(&self, now: Tick) -> Result<(), EndReason> {
        let splice = &self.splice;
        // A QoS 2 message that was sent with QoS 1 must be released first, because a later connection would not know
        // about the downgrade.
        let has_passed = self.probe == SuspectProbe::SuspectAlone
            && splice.has_remote_acknowledged()
            && splice.pacer.finished_count >= self.suspect_count
            && splice.are_qos2_messages_released();
        let is_done =
            |trial: &SuspectTrial| trial.is_accepted && trial.network_test.is_none() && !self.ping.is_pending();
        if has_passed || splice.suspect_trial.as_ref().is_some_and(is_done) {
            return Err(EndReason::ProbePassed);
        }
        if self.finish_deadline.is_some_and(|at| splice.are_all_exchanges_complete() || now >= at) {
            return Err(EndReason::PrimaryRecovered);
        }
        if self.role == ConnectionRole::Subscribe && self.opening.unanswered_features().is_none() {
            return Err(EndReason::Finished);
        }
        Ok(())
    }

    fn run_periodic_checks(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let (now, bridge, queue) = (cx.now.tick, &cx.config.bridge, cx.broker.queue());
        cx.status.record_queue_sample(&queue, now);
        cx.status.update_activity(|status| status.in_flight = self.splice.in_flight_count());
        self.recent_queue_ends = [self.recent_queue_ends[1], queue.next];
        self.report_refused_message(cx);
        self.resolve_rejected_messages(cx, io);
        self.inflow.update_rate(now);
        self.check_keep_alive(cx, io)?;
        self.maintain_remote_values(cx, io);
        self.check_suspect_trial(cx, io)?;
        if self.has_emptied_session(queue.messages == 0, cx) {
            return Err(EndReason::Finished);
        }
        self.check_ack_timeout(cx, io)?;
        if queue.messages > 0 || self.splice.in_flight_count() > 0 {
            return Ok(());
        }
        let (backlog, idle_ms) = (&self.splice.reconciler.backlog, now.since(self.last_traffic_at));
        let is_quiet = self.partial_packet_bytes == 0 && idle_ms >= CHECK_INTERVAL_MS;
        if bridge.mode == Mode::Draining && is_quiet && (backlog.has_ended() || !backlog.is_watched()) {
            return Err(EndReason::Drained);
        }
        if bridge.start == Start::Lazy && idle_ms >= millis(bridge.idle_timeout) {
            return Err(EndReason::Idle);
        }
        Ok(())
    }

    /// Sends a queued message of an untried topic if all in-flight messages were rejected, see [`crate::look_ahead`].
    fn send_control_message_if_blocked(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let is_idle = self.splice.in_flight_count() == 0 && io.input.local.is_empty();
        let rejections = &mut self.splice.rejections;
        // A newer message may be in transit from this broker, and would be sent twice.
        let limit = self.recent_queue_ends[0];
        let settled = |(mut page, end): (Vec<StoredEntry>, u64)| {
            page.retain(|entry| entry.sequence < limit);
            (page, end.min(limit))
        };
        if let Some(held) = rejections.message_with_reusable_packet_id().filter(|_| is_idle)
            && let Some(entry) = rejections
                .look_ahead
                .find_control_message(|from| cx.broker.peek_queue(from).filter(|_| from < limit).map(settled))
        {
            self.splice.send_control_message(held, &entry, &mut io.output)?;
        }
        Ok(())
    }

    /// Retries rejected messages, or turns them into dead letters.
    fn resolve_rejected_messages(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        let is_idle = self.splice.in_flight_count() == 0;
        let rejections = &mut self.splice.rejections;
        if !rejections.is_waiting_for_remote() && std::mem::take(&mut self.status_reports_rejections) {
            cx.status.update_activity(|status| status.suspect = None);
        }
        if !is_idle || !rejections.has_only_held_messages() {
            return;
        }
        if let Some((packet_id, reason)) = rejections.retry_if_due(cx.now.tick, millis(cx.config.bridge.retry_cap)) {
            let error =
                format!("the remote rejects every message, so they stay queued (check its access rules): {reason}");
            if !std::mem::replace(&mut self.status_reports_rejections, true) {
                tracing::warn!(bridge = cx.config.bridge.name, "{error}");
            }
            cx.status.set_error(&error, cx.now.wall);
            let suspect = cx.describe_suspect(packet_id, FAILURES_BEFORE_ISOLATION);
            cx.status.update_activity(|status| status.suspect = Some(suspect));
        }
        self.splice.emit_dead_letters();
        self.handle_splice_events(cx, io);
    }

    /// Reports in the bridge's status which message the remote keeps refusing. The report stays until the remote
    /// accepts a message on that topic again.
    fn report_refused_message(&mut self, cx: &LinkContext) {
        let refused =
            self.splice.pacer.most_refused_message().filter(|(_, refusals)| *refusals >= FAILURES_BEFORE_ISOLATION);
        if std::mem::replace(&mut self.status_names_delayed_message, refused.is_some()) || refused.is_some() {
            let suspect = refused.map(|(packet_id, failures)| cx.describe_suspect(packet_id, failures));
            cx.status.update_activity(|status| status.suspect = suspect);
        }
    }

    fn check_keep_alive(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let (now, keep_alive) = (cx.now.tick, self.keep_alive_ms);
        if keep_alive == 0 {
            return Ok(());
        }
        let transit_ms = max_transit_ms(self.splice.oldest_unacked_bytes());
        if self.ping.is_overdue(io.stream_position(), self.last_received_at, now, (keep_alive, transit_ms)) {
            return Err(EndReason::Silent("the remote stopped responding".to_owned()));
        }
        if !self.ping.is_pending() && now.since(self.last_sent_at.min(self.last_received_at)) >= keep_alive {
            self.send_ping(cx, io);
        }
        Ok(())
    }

    /// During a client ID change: whether the session being emptied has delivered its backlog and has nothing in
    /// flight.
    fn has_emptied_session(&self, is_queue_empty: bool, cx: &LinkContext) -> bool {
        let (now, timeout, backlog) =
            (cx.now.tick, millis(cx.config.bridge.ack_timeout), &self.splice.reconciler.backlog);
        if self.opening.unanswered_features().is_some() {
            return false;
        }
        match self.role {
            // On a slow network, a message may be half received.
            ConnectionRole::DrainOld => {
                self.partial_packet_bytes == 0 && self.splice.can_end_old_session(is_queue_empty, now, timeout)
            }
            // The session of the new client ID may still have subscriptions, so it may never become idle.
            ConnectionRole::ReceiveBacklog => {
                let is_complete = !backlog.is_arriving() && !backlog.has_open_exchanges();
                now.since(self.began_at) >= if is_complete { BACKLOG_START_WAIT_MS } else { timeout }
            }
            ConnectionRole::Subscribe | ConnectionRole::Forward => false,
        }
    }

    /// Ends the connection if an acknowledgement is overdue. MQTT allows a resend only on a new connection.
    fn check_ack_timeout(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let (now, timeout) = (cx.now.tick, millis(cx.config.bridge.ack_timeout));
        if let Some(reason) = self.splice.refusals.timed_out_refusal(now) {
            return Err(EndReason::Lost(format!("this broker temporarily refuses a message: {reason}")));
        }
        let (oldest, transit) =
            (self.splice.oldest_unacked_packet_id(), max_transit_ms(self.splice.oldest_unacked_bytes()));
        if !self.oldest_unacked.is_overdue(oldest, io.stream_position(), now, timeout + transit) {
            return Ok(());
        }
        if !self.inflow.was_busy(now, timeout) || self.oldest_unacked.is_overtaken_by(&self.ping) {
            return Err(EndReason::Silent("the remote does not acknowledge a message".to_owned()));
        }
        if !self.ping.is_pending() {
            self.send_ping(cx, io);
        }
        Ok(())
    }

    /// Continues the test of the remote while a message that is suspected of causing failures is skipped. If no other
    /// topic is queued, a message of the same topic is sent. Without any such message, the link waits up to `retry_cap`
    /// for one.
    fn check_suspect_trial(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let Some(trial) = &mut self.splice.suspect_trial else { return Ok(()) };
        if trial.is_accepted
            && !self.ping.is_pending()
            && let Some(test) = trial.network_test.take_if(|test| cx.now.tick.since(self.began_at) >= test.duration_ms)
        {
            // A remote that accepts the state topic has answered an UNSUBSCRIBE for it. Cloud services limit their rate.
            let packets = if self.state_topic.is_some() { test.bytes / PADDING_FILTER_BYTES } else { 0 };
            for _ in 0..packets.min(MAX_PADDING_PACKETS) {
                self.unsubscribe(vec![format!("{:-<PADDING_FILTER_BYTES$}", "nightjar-network-test")], cx, io);
            }
            self.send_ping(cx, io);
            return Ok(());
        }
        if !trial.lacks_test_message() {
            return Ok(self.splice.send_fallback_test_message(&mut io.output)?);
        }
        let has_timed_out = cx.now.tick.since(self.began_at) >= millis(cx.config.bridge.retry_cap);
        if has_timed_out { Err(EndReason::NothingToProbe) } else { Ok(()) }
    }
}
