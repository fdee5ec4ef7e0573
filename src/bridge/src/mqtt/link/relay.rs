//! The relay phase: passes packets through the splice, and checks keep alive, timeouts and completion.

use super::handshake::RemoteInfo;
use super::io::consume;
use super::leave::Role;
use super::opening::{Opening, RemoteState};
use super::verdict::{ISOLATION_THRESHOLD, Probe};
use super::{Action, Context, EndReason, Io};
use crate::mqtt::progress::{Inflow, OldestUnacked, Ping, max_transit_ms};
use crate::mqtt::splice::{Splice, SpliceEvent};
use crate::queue::LOG_INTERVAL;
use nightjar_base::{Tick, millis};
use nightjar_broker::internal::StoredEntry;
use nightjar_config::{Mode, Start};
use nightjar_mqtt::PacketType;
use nightjar_telemetry::{LogThrottle, escape};
use std::ops::Range;
use std::sync::Arc;

/// The interval of the periodic checks.
const CHECK_INTERVAL_MS: u64 = 500;
/// How long a message waits for the copy that the remote's own bridge has forwarded: milliseconds, plus round trips.
const REVERSE_WAIT_MS: u64 = 2_000;
const REVERSE_ROUND_TRIPS: u64 = 4;
/// How long the existing session of a new client ID gets to start delivering. The remote may load it from disk.
const BACKLOG_WAIT_MS: u64 = 2_000;

/// The state of one connection in the relay phase.
pub(super) struct Relay {
    pub(super) remote: RemoteInfo,
    pub(super) role: Role,
    pub(super) probe: Probe,
    pub(super) splice: Splice,
    pub(super) opening: Opening,
    /// The state topic at the remote, if the bridge publishes its state there.
    pub(super) state: Option<RemoteState>,
    /// The packet identifiers and filters of SUBSCRIBE packets that await SUBACK.
    pub(super) pending_subscribes: Vec<(u16, Vec<String>)>,
    /// Counts SUBSCRIBE and UNSUBSCRIBE packets.
    pub(super) own_packets: u64,
    /// The state topic reports the bridge as connected.
    pub(super) is_announced: bool,
    /// This broker was asked to replay its retained messages and has not responded yet.
    pub(super) awaits_replay: bool,
    /// Until when this broker has all retained messages of the remote, if that remote can replay only later changes.
    pub(super) synced_at: Option<Tick>,
    /// Whether the remote tolerates subscriptions to outgoing topics.
    pub(super) may_verify: bool,
    /// The sequences of messages whose exchanges were open when the bridge last used this session.
    pub(super) unfinished: Vec<Range<u64>>,
    /// The bridge returns to its first address when the open exchanges are complete, or at this time.
    pub(super) finish_by: Option<Tick>,
    /// When the remote's values are next saved, and when its QoS 0 values are next looked up.
    pub(super) save_values_at: Tick,
    pub(super) confirm_values_at: Tick,
    pub(super) began_at: Tick,
    pub(super) received_at: Tick,
    pub(super) ping: Ping,
    pub(super) inflow: Inflow,
    oldest: OldestUnacked,
    /// The status names a paced message as the suspect.
    reports_paced_suspect: bool,
    /// The status says that the remote rejects every message.
    reports_rejections: bool,
    /// The next sequence of the queue at the last two checks, older one first.
    queue_ends: [u64; 2],
    /// 0 if keep alive is off.
    keep_alive_ms: u64,
    sent_at: Tick,
    traffic_at: Tick,
    checked_at: Tick,
    /// The bytes of an incomplete packet that the last poll left in the remote's input.
    partial_bytes: usize,
    pub(super) log_throttle: LogThrottle,
}

impl Relay {
    pub(super) fn new(remote: RemoteInfo, splice: Splice, cx: &Context) -> Self {
        let keep_alive = remote.connack.properties.server_keep_alive.unwrap_or(cx.config.bridge.keep_alive);
        let now = cx.now.tick;
        Self {
            role: remote.role,
            remote,
            probe: Probe::None,
            splice,
            opening: Opening::default(),
            state: None,
            pending_subscribes: Vec::new(),
            own_packets: 0,
            is_announced: false,
            awaits_replay: false,
            synced_at: None,
            may_verify: false,
            unfinished: Vec::new(),
            finish_by: None,
            save_values_at: now,
            confirm_values_at: now.plus_millis(super::retained::CONFIRM_INTERVAL_MS),
            began_at: now,
            received_at: now,
            ping: Ping::new(now),
            inflow: Inflow::new(now),
            oldest: OldestUnacked::default(),
            reports_paced_suspect: false,
            reports_rejections: false,
            queue_ends: [0; 2],
            keep_alive_ms: u64::from(keep_alive) * 1_000,
            sent_at: now,
            traffic_at: now,
            checked_at: now,
            partial_bytes: 0,
            log_throttle: LogThrottle::new(LOG_INTERVAL),
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context, io: &mut Io) -> Result<(), EndReason> {
        let now = cx.now.tick;
        (self.splice.now, self.splice.wall) = (now, cx.now.wall);
        // Events that precede an error are still valid.
        let received = self.handle_remote(now, io);
        let has_response = self.handle_events(cx, io);
        received?;
        self.poll_opening(cx, io)?;
        let sent = self.handle_local(cx, io);
        self.handle_events(cx, io);
        sent?;
        self.check_completion(now)?;
        if !self.is_announced {
            self.announce_if_ready(cx, io);
        }
        let is_check_due = now >= self.next_check();
        if is_check_due {
            self.checked_at = now;
            self.run_checks(cx, io)?;
        }
        self.look_ahead(cx, io)?;
        if is_check_due || has_response {
            self.poll_replay(cx, io);
        }
        if let Some(task) = self.splice.reconciler.poll_verification(now) {
            self.perform(task, cx, io);
        }
        // The response to PINGREQ may show that the remote's backlog has ended.
        if self.splice.reconciler.backlog.wants_ping(now)
            && !self.ping.is_pending()
            && self.opening.unanswered().is_none()
        {
            self.ping(cx, io);
        }
        if !io.output.remote.is_empty() {
            self.sent_at = now;
        }
        Ok(())
    }

    fn handle_remote(&mut self, now: Tick, io: &mut Io) -> Result<(), EndReason> {
        let new_bytes = io.input.remote.len() - self.partial_bytes;
        if new_bytes == 0 {
            return Ok(());
        }
        self.received_at = now;
        self.inflow.add(new_bytes);
        let output = |io: &Io| io.output.local.len() + io.output.remote.len();
        let before = output(io);
        let consumed = self.splice.handle_remote(&io.input.remote, &mut io.output)?;
        consume(&mut io.input.remote, consumed);
        self.partial_bytes = io.input.remote.len();
        if output(io) > before {
            self.traffic_at = now;
        }
        if let Some(time) = self.splice.round_trip_ms.take() {
            self.remote.round_trip_ms = time;
            io.actions.push_back(Action::RecordRoundTrip(time));
        }
        Ok(())
    }

    /// Retries paced messages, then handles the packets of this broker.
    fn handle_local(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        self.splice.is_opening = self.opening.is_pending();
        while let Some(due) = self.splice.next_paced() {
            let Some(message) = cx.broker.message(due.packet_id) else {
                return Err(EndReason::Lost("cannot read a queued message from this broker".to_owned()));
            };
            self.splice.send_paced(due, &message, &mut io.output)?;
        }
        let consumed = self.splice.handle_local(&io.input.local, &mut io.output)?;
        if consumed > 0 {
            self.traffic_at = cx.now.tick;
            consume(&mut io.input.local, consumed);
        }
        Ok(())
    }

    /// Handles the events of the splice. Returns whether the remote has responded to a packet of the bridge.
    fn handle_events(&mut self, cx: &Context, io: &mut Io) -> bool {
        let (bridge, mut has_response) = (&cx.config.bridge.name, false);
        for event in std::mem::take(&mut self.splice.events) {
            has_response |= matches!(event, SpliceEvent::PingResponse | SpliceEvent::Subscribed(_));
            match event {
                SpliceEvent::ControlAccepted { sequence } => io.actions.push_back(Action::Acknowledge { sequence }),
                SpliceEvent::PingResponse => self.ping.answered(),
                SpliceEvent::Subscribed(response) => self.on_suback(&response, cx),
                SpliceEvent::Unsubscribed(packet_id) => {
                    self.on_unsuback(packet_id);
                    self.resend_unverified(packet_id, cx, io);
                }
                SpliceEvent::ReplayStarted => self.awaits_replay = false,
                SpliceEvent::RemoteBridge { client_id, connected } => {
                    io.actions.push_back(Action::RecordReverseBridge { client_id, is_connected: connected });
                }
                SpliceEvent::RemoteValueOutdated { topic, stamp } => cx.resend_retained(topic, stamp, io),
                SpliceEvent::DeadLetter { packet_id, qos, why, message } => {
                    let message = message.or_else(|| cx.broker.message(packet_id));
                    if let Some(message) = message.as_ref().filter(|_| why.is_rejection()) {
                        self.splice.reconciler.on_rejected(&cx.config.rules, message);
                    }
                    io.actions.push_back(Action::DeadLetter { packet_id, qos, why, message });
                }
                SpliceEvent::Unmatched { packet_id, message } => {
                    io.actions.push_back(Action::KeepUnmatched { packet_id, message })
                }
                SpliceEvent::Qos2Unsupported => {
                    tracing::warn!(bridge, "the remote does not support QoS 2: messages are sent with QoS 1");
                    cx.status.update(|status| status.add_limitation("QoS 2 (messages are sent with QoS 1)"));
                }
                SpliceEvent::Throttled { packet_id, reason } => {
                    if let Some(held_back) = self.log_throttle.admit(cx.now.tick) {
                        let message = cx.broker.message(packet_id);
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
    pub(super) fn ping(&mut self, cx: &Context, io: &mut Io) {
        io.output.remote.extend_from_slice(&[(PacketType::PingReq as u8) << 4, 0]);
        self.ping.sent(io.position().queued);
        self.splice.reconciler.backlog.ping_sent(cx.now.tick);
    }

    /// Starts checking each message against the copy that the remote's own bridge may forward.
    pub(super) fn watch_reverse_bridge(&mut self, cx: &Context) {
        let (broker, timeout) =
            (Arc::clone(&cx.broker), REVERSE_WAIT_MS + REVERSE_ROUND_TRIPS * self.remote.round_trip_ms);
        self.splice.reverse_bridge = Some(Box::new(move |topic, payload, comes_back| {
            broker.other_way((topic, payload), comes_back.then_some(timeout))
        }));
    }

    pub(super) fn next_wake(&self, now: Tick) -> Tick {
        let paced = self.splice.next_paced_at();
        let timers = [self.splice.paused_until, paced, self.opening.until(), self.splice.reconciler.wake_at(now)];
        timers.into_iter().flatten().fold(self.next_check(), Tick::min).max(now)
    }

    fn next_check(&self) -> Tick {
        let periodic = self.checked_at.plus_millis(CHECK_INTERVAL_MS);
        if self.keep_alive_ms == 0 || self.ping.is_pending() {
            return periodic;
        }
        periodic.min(self.sent_at.plus_millis(self.keep_alive_ms))
    }

    /// Ends the connection if it has fulfilled its purpose.
    fn check_completion(&self, now: Tick) -> Result<(), EndReason> {
        let splice = &self.splice;
        // A QoS 2 message that was sent with QoS 1 must be released first, because only this connection knows that.
        let has_passed = self.probe == Probe::SuspectAlone && splice.has_acknowledged() && splice.is_released();
        if has_passed || splice.trial.as_ref().is_some_and(|trial| trial.is_accepted) {
            return Err(EndReason::ProbePassed);
        }
        if self.finish_by.is_some_and(|at| splice.is_finished() || now >= at) {
            return Err(EndReason::PrimaryRecovered);
        }
        if self.role == Role::Subscribe && self.opening.unanswered().is_none() {
            return Err(EndReason::Finished);
        }
        Ok(())
    }

    fn run_checks(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        let (now, bridge, queue) = (cx.now.tick, &cx.config.bridge, cx.broker.queue());
        cx.status.record_queue(&queue, now);
        cx.status.update(|status| status.in_flight = self.splice.in_flight());
        self.queue_ends = [self.queue_ends[1], queue.next];
        self.report_paced(cx);
        self.check_rejections(cx, io);
        self.inflow.check(now);
        self.check_keep_alive(cx, io)?;
        self.maintain_values(cx, io);
        self.check_trial(cx, io)?;
        if self.has_emptied_session(queue.messages == 0, cx) {
            return Err(EndReason::Finished);
        }
        self.check_acknowledgements(cx, io)?;
        if queue.messages > 0 || self.splice.in_flight() > 0 {
            return Ok(());
        }
        let (backlog, idle_ms) = (&self.splice.reconciler.backlog, now.since(self.traffic_at));
        let is_quiet = self.partial_bytes == 0 && idle_ms >= CHECK_INTERVAL_MS;
        if bridge.mode == Mode::Draining && is_quiet && (backlog.has_ended() || !backlog.is_watched()) {
            return Err(EndReason::Drained);
        }
        if bridge.start == Start::Lazy && idle_ms >= millis(bridge.idle_timeout) {
            return Err(EndReason::Idle);
        }
        Ok(())
    }

    /// Sends a control message if only rejected messages remain in the window.
    fn look_ahead(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        let is_idle = self.splice.in_flight() == 0 && io.input.local.is_empty();
        let rejections = &mut self.splice.rejections;
        // A newer message may be in transit from this broker, and would be sent twice.
        let limit = self.queue_ends[0];
        let settled = |(mut page, end): (Vec<StoredEntry>, u64)| {
            page.retain(|entry| entry.sequence < limit);
            (page, end.min(limit))
        };
        if let Some(held) = rejections.blocking_message().filter(|_| is_idle)
            && let Some(entry) =
                rejections.look_ahead.find(|from| cx.broker.peek(from).filter(|_| from < limit).map(settled))
        {
            self.splice.send_control(held, &entry, &mut io.output)?;
        }
        Ok(())
    }

    /// Retries rejected messages, or turns them into dead letters.
    fn check_rejections(&mut self, cx: &Context, io: &mut Io) {
        let is_idle = self.splice.in_flight() == 0;
        let rejections = &mut self.splice.rejections;
        if !rejections.is_waiting() && std::mem::take(&mut self.reports_rejections) {
            cx.status.update(|status| status.suspect = None);
        }
        if !is_idle || !rejections.is_stalled() {
            return;
        }
        if let Some((packet_id, reason)) = rejections.poll(cx.now.tick, millis(cx.config.bridge.retry_cap)) {
            let error =
                format!("the remote rejects every message, so they stay queued (check its access rules): {reason}");
            if !std::mem::replace(&mut self.reports_rejections, true) {
                tracing::warn!(bridge = cx.config.bridge.name, "{error}");
            }
            cx.status.set_error(&error, cx.now.wall);
            let suspect = cx.suspect(packet_id, ISOLATION_THRESHOLD);
            cx.status.update(|status| status.suspect = Some(suspect));
        }
        self.splice.collect_rejected();
        self.handle_events(cx, io);
    }

    /// Reports in the status the message that the remote keeps refusing, until its topic flows again.
    fn report_paced(&mut self, cx: &Context) {
        let refused = self.splice.pacer.most_refused().filter(|(_, refusals)| *refusals >= ISOLATION_THRESHOLD);
        if std::mem::replace(&mut self.reports_paced_suspect, refused.is_some()) || refused.is_some() {
            let suspect = refused.map(|(packet_id, failures)| cx.suspect(packet_id, failures));
            cx.status.update(|status| status.suspect = suspect);
        }
    }

    fn check_keep_alive(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        let (now, keep_alive) = (cx.now.tick, self.keep_alive_ms);
        if keep_alive == 0 {
            return Ok(());
        }
        let transit_ms = max_transit_ms(self.splice.oldest_size());
        if self.ping.is_overdue(io.position(), self.received_at, now, (keep_alive, transit_ms)) {
            return Err(EndReason::Silent("the remote stopped responding".to_owned()));
        }
        if !self.ping.is_pending() && now.since(self.sent_at.min(self.received_at)) >= keep_alive {
            self.ping(cx, io);
        }
        Ok(())
    }

    /// Whether a session that is not the current one has delivered its backlog and completed its exchanges.
    fn has_emptied_session(&self, is_queue_empty: bool, cx: &Context) -> bool {
        let (now, timeout, backlog) =
            (cx.now.tick, millis(cx.config.bridge.ack_timeout), &self.splice.reconciler.backlog);
        if self.opening.unanswered().is_some() {
            return false;
        }
        match self.role {
            // On a slow network, a message may be half received.
            Role::DrainOld => self.partial_bytes == 0 && self.splice.can_end_old_session(is_queue_empty, now, timeout),
            // That session may still be subscribed, so it need not become idle.
            Role::ReceiveBacklog => {
                let is_complete = !backlog.is_running() && !backlog.has_open_exchanges();
                now.since(self.began_at) >= if is_complete { BACKLOG_WAIT_MS } else { timeout }
            }
            Role::Subscribe | Role::Forward => false,
        }
    }

    /// Ends the connection if an acknowledgement is overdue. MQTT allows a resend only on a new connection.
    fn check_acknowledgements(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        let (now, timeout) = (cx.now.tick, millis(cx.config.bridge.ack_timeout));
        if let Some(reason) = self.splice.refusals.timed_out(now) {
            return Err(EndReason::Lost(format!("this broker temporarily refuses a message: {reason}")));
        }
        let (oldest, transit) = (self.splice.oldest_unacknowledged(), max_transit_ms(self.splice.oldest_size()));
        if !self.oldest.is_overdue(oldest, io.position(), now, timeout + transit) {
            return Ok(());
        }
        if !self.inflow.was_busy(now, timeout) || self.oldest.is_overtaken_by(&self.ping) {
            return Err(EndReason::Silent("the remote does not acknowledge a message".to_owned()));
        }
        if !self.ping.is_pending() {
            self.ping(cx, io);
        }
        Ok(())
    }

    /// While the suspect is skipped: sends a message of its own topic if there is no other, or waits for one.
    fn check_trial(&mut self, cx: &Context, io: &mut Io) -> Result<(), EndReason> {
        let Some(trial) = &self.splice.trial else { return Ok(()) };
        if !trial.lacks_test_message() {
            return Ok(self.splice.send_fallback(&mut io.output)?);
        }
        let has_timed_out = cx.now.tick.since(self.began_at) >= millis(cx.config.bridge.retry_cap);
        if has_timed_out { Err(EndReason::NothingToProbe) } else { Ok(()) }
    }
}
