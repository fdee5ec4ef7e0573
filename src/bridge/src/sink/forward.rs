//! The event loop of one connection to a sink. It reads the next batches while earlier ones are being written.

use crate::destination::ConnectionOutcome;
use crate::edits::FILTER_CHANGED;
use crate::queue::Queue;
use crate::sink::SinkRemote;
use crate::sink::batches::{Batches, DeadLetter, PendingMessage};
use crate::sink::failures::{SUFFICIENT_EVIDENCE, evidence_against_message};
use crate::sink::memory::{Turn, max_message_bytes};
use crate::sink::reader::Reader;
use crate::status::BridgeState;
use crate::task::CommandReceiver;
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use nightjar_base::{Tick, millis};
use nightjar_broker::{RateLimit, Rates, Reason, StoredEntry};
use nightjar_config::{Mode, SinkKind, Start, mask_http_paths};
use nightjar_platform::task;
use nightjar_policy::Direction;
use nightjar_sink::{Connection, Interruption, NotWritten, Record, WriteError, Writer};
use std::time::Duration;

/// How often the queue's state is sampled.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long writes in flight may take when the connection ends. A completed write is not sent again.
const FINISH_WRITES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long rejected messages are held, waiting for a later message that shows whether the endpoint works.
const REJECTED_HOLD_MS: u64 = 2_000;
/// How long the search for messages that cause errors continues after it has begun or has found such a message.
const FAILURE_SEARCH_MS: u64 = 10_000;
/// The time for sending a request whose response is not awaited, in addition to the round trips.
const MIN_SEND_MS: u64 = 20;
const CONTROL_MESSAGES_PER_CONNECTION: usize = 16;
/// The burst size of a rate limit is the rate per second divided by this number.
const RATE_TO_BURST_DIVISOR: u64 = 10;
/// A connection may keep buffers for a batch of the memory limit of one message divided by this number.
const KEPT_BUFFER_DIVISOR: usize = 16;
/// Kafka accepts records of this size by default.
const KAFKA_DEFAULT_LIMIT_BYTES: usize = 1_000_000;

/// The result of writing one batch to the sink, together with the batch and its writer.
struct WriteOutcome {
    lane: usize,
    writer: Writer,
    batch: Vec<PendingMessage>,
    /// The write was a trial that the sink did not commit.
    is_probe: bool,
    result: Result<(), WriteError>,
    /// The write has remained unanswered repeatedly, although the server was responding.
    is_confirmed: bool,
}

pub(super) struct Forwarder<'a> {
    remote: &'a mut SinkRemote,
    queue: &'a mut Queue,
    connection: Connection,
    /// The writer for each lane (topic partition), or `None` while it is writing.
    idle_writers: Vec<Option<Writer>>,
    writes_in_flight: FuturesUnordered<LocalBoxFuture<'static, WriteOutcome>>,
    batches: Batches,
    reader: Reader,
    turn: Turn,
    rate_limits: Rates,
    /// The rate limit allows the next write at this time.
    next_write_at: Tick,
    /// When the bridge was reported as connected.
    connected_at: Option<Tick>,
    last_activity: Tick,
    held_since: Option<Tick>,
    /// Until this time, an error response continues the search for a failing message instead of ending the connection.
    failure_search_until: Tick,
}

impl<'a> Forwarder<'a> {
    pub(super) fn new(
        remote: &'a mut SinkRemote,
        queue: &'a mut Queue,
        reader: Reader,
        mut connection: Connection,
    ) -> Self {
        let (bridge, settings) = (&queue.config.bridge, remote.sink.settings());
        let limit = RateLimit { messages: bridge.publish_rate, bytes: bridge.publish_bytes };
        let within_burst = |size: usize, rate: u64| match rate {
            0 => size,
            rate => size.min(usize::try_from(rate / RATE_TO_BURST_DIVISOR).unwrap_or(size)).max(1),
        };
        let idle: Vec<_> = connection.writers.drain(..).map(Some).collect();
        let max_bytes = within_burst(settings.batch_bytes as usize, limit.bytes);
        let mut batches = Batches::new(idle.len(), within_burst(settings.batch_size(), limit.messages), max_bytes);
        if settings.address.kind == SinkKind::Kafka {
            batches.min_expected_limit_bytes = KAFKA_DEFAULT_LIMIT_BYTES;
        }
        let now = queue.node.clock.tick();
        Self {
            remote,
            queue,
            connection,
            idle_writers: idle,
            writes_in_flight: FuturesUnordered::new(),
            batches,
            reader,
            turn: Turn::default(),
            rate_limits: Rates::with_burst(limit, RATE_TO_BURST_DIVISOR),
            next_write_at: now,
            connected_at: None,
            last_activity: now,
            held_since: None,
            failure_search_until: now,
        }
    }

    /// Forwards messages until there is an error or a command, or the bridge has no reason to stay connected.
    pub(super) async fn run(mut self, commands: CommandReceiver) -> ConnectionOutcome {
        let error = self.forward_messages(commands).await.err();
        self.turn = Turn::default();
        let finish = async {
            while let Some(written) = self.writes_in_flight.next().await {
                // Errors of the remaining writes are ignored, because the first error is the one to report.
                let _ = self.on_write_finished(written);
            }
        };
        let _ = task::timeout(FINISH_WRITES_TIMEOUT, finish).await;
        self.writes_in_flight.clear();
        let uptime_ms = self.connected_at.map(|at| self.now().since(at));
        self.queue.node.handle.bridging().count_missed_qos0(&self.queue.client_id, self.batches.unqueued_count);
        self.reader.close().await;
        self.queue.status.update_activity(|status| status.in_flight = 0);
        ConnectionOutcome { uptime_ms, error }
    }

    async fn forward_messages(&mut self, mut commands: CommandReceiver) -> Result<(), String> {
        let mut poll = task::interval(QUEUE_POLL_INTERVAL);
        let mut has_written = false;
        loop {
            // The settings may have changed while the session was opened, and an outdated filter would discard
            // messages.
            if commands.has_changed().unwrap_or(true) {
                return Ok(());
            }
            // A full batch is sent first, so that the server works on it while the next one is read.
            if !(std::mem::take(&mut has_written) && self.batches.has_full_batch()) {
                self.read_into_batches().await?;
            }
            let stall = self
                .batches
                .error_if_search_exhausted(self.remote.failures.max_failed_messages())
                .or_else(|| self.resolve_held_messages());
            if let Some(why) = stall.as_ref().filter(|_| self.writes_in_flight.is_empty()) {
                self.remote.is_failing = tokio::select! {
                    _ = commands.changed() => return Ok(()),
                    is_accepted = self.try_control_messages() => !is_accepted?,
                };
                if self.remote.is_failing {
                    return Err(why.clone());
                }
                continue;
            }
            // Dead letters are stored first, because the next batch moves the sink's recorded progress past them.
            self.store_dead_letters().await?;
            if stall.is_none() {
                self.start_writes();
            }
            self.queue.status.update_activity(|status| status.in_flight = self.batches.len());
            if self.connected_at.is_none() && !self.remote.is_failing {
                self.report_connected().await;
            }
            let (now, has_buffer_room) = (self.now(), self.free_message_slots() > 0);
            // A write reports a lost connection itself, together with its batch.
            let lost = self.connection.lost.as_mut().filter(|_| self.writes_in_flight.is_empty());
            tokio::select! {
                biased;
                _ = commands.changed() => return Ok(()),
                Some(mut written) = self.writes_in_flight.next() => {
                    if self.is_unanswered_suspect(&written) {
                        tokio::select! {
                            _ = commands.changed() => return Ok(()),
                            () = self.repeat_unanswered_write(&mut written) => {}
                        }
                    }
                    if self.has_enlarged_buffers(&written) {
                        tokio::select! {
                            _ = commands.changed() => {}
                            () = self.renew_connection(&mut written) => {}
                        }
                    }
                    has_written = written.result.is_ok();
                    self.on_write_finished(written)?;
                }
                Some(why) = async { lost?.await.ok() } => return Err(why),
                _ = poll.tick() => if self.sample_queue_and_check_done() {
                    return Ok(());
                },
                () = task::sleep_until(now, self.next_write_at), if now < self.next_write_at => {}
                () = self.turn.wait(), if self.turn.is_waiting() => {}
                () = self.reader.wait_until_ready(), if has_buffer_room => {
                    // A long backlog is always readable, and must not starve the tasks of the sink's connections.
                    task::yield_now().await;
                }
            }
        }
    }

    /// How many more messages may be read from the queue and buffered for the sink.
    fn free_message_slots(&self) -> usize {
        let window = usize::from(self.queue.config.bridge.max_inflight);
        if self.batches.has_buffer_room() && !self.turn.is_waiting() {
            window.saturating_sub(self.batches.len())
        } else {
            0
        }
    }

    async fn read_into_batches(&mut self) -> Result<(), String> {
        let room = self.free_message_slots();
        if room == 0 {
            return Ok(());
        }
        let (mut filtered, mut without_values) = (Vec::new(), Vec::new());
        let (node, session) = (&self.queue.node, self.reader.session());
        let (selector, max_bytes) = (self.queue.config.selector.as_deref(), max_message_bytes(node));
        // An edit can replace the history while the queue is read.
        let mut history_and_time = None;
        let add = |mut item: PendingMessage| {
            let (history, wall) =
                history_and_time.get_or_insert_with(|| (self.queue.status.filter_history(), node.clock.now()));
            let (prepared, wall) = (self.remote.sink.prepare(&mut item.record, selector, max_bytes), *wall);
            let bytes = item.memory_bytes() + item.record.message.size();
            item.reservation.shrink_to(node, bytes);
            if let Err(NotWritten::Filtered(_)) = prepared {
                let message = &item.record.message;
                history.record_rejected(selector, (Direction::Out, message.topic(), message, wall), node.clock.tick());
            } else {
                history.record_accepted(Direction::Out);
            }
            let is_protected = |entry: &StoredEntry| history.protects_queued(session, entry, wall);
            match prepared {
                Ok(()) => self.batches.push(item, Ok(())),
                Err(NotWritten::Format(why)) => self.batches.push(item, Err((Reason::Rejected, why.to_owned()))),
                Err(NotWritten::Expression(why)) => self.batches.push(item, Err((Reason::Expression, why))),
                Err(NotWritten::TooLarge(why)) => self.batches.push(item, Err((Reason::TooLarge, why))),
                Err(NotWritten::NoValues) => without_values.extend(item.sequence()),
                Err(NotWritten::Filtered(_)) if item.entry.as_ref().is_some_and(is_protected) => {
                    self.batches.push(item, Err((Reason::Expression, FILTER_CHANGED.to_owned())));
                }
                Err(NotWritten::Filtered(_)) => {
                    self.queue.status.filtered_count.add(1);
                    filtered.extend(item.sequence());
                }
            }
            !self.batches.is_overfull()
        };
        self.reader.read(self.queue, room, &mut self.turn, add).await?;
        self.reader.discard(Reason::Filtered, filtered);
        self.reader.discard(Reason::NoValues, without_values);
        Ok(())
    }

    async fn store_dead_letters(&mut self) -> Result<(), String> {
        let (mut letters, mut reservations) = (Vec::new(), Vec::new());
        while let Some(DeadLetter { item, why, reason }) = self.batches.take_dead_letter() {
            self.queue.announce_dead_letter(reason, &why, Some(&item.record.message)).await?;
            let counts = self.queue.status.counts();
            let count = if reason == Reason::TooLarge { &counts.too_large } else { &counts.refused };
            count.add(1);
            if item.is_last_attempt {
                self.failure_search_until = self.now().plus_millis(FAILURE_SEARCH_MS);
            }
            // Storing a dead letter copies it, so its memory stays reserved until then.
            reservations.push(item.reservation);
            letters.extend(item.entry.map(|entry| (entry, reason, why)));
        }
        if letters.is_empty() {
            Ok(())
        } else {
            self.queue
                .node
                .handle
                .history()
                .set_aside(&self.queue.client_id, letters)
                .await
                .map_err(|error| error.to_string())
        }
    }

    fn start_writes(&mut self) {
        let (now, limit) = (self.now(), self.remote.batch_limit.bytes);
        // Until the sink has accepted something, it gets one request at a time.
        while now >= self.next_write_at
            && (self.remote.retry_hint.has_accepted_messages || self.writes_in_flight.is_empty())
        {
            let Some((lane, batch)) = self.batches.take_next_batch(limit, |lane| self.idle_writers[lane].is_some())
            else {
                return;
            };
            let mut writer = self.idle_writers[lane].take().expect("the lane is idle");
            let (counts, mut bytes) = (self.queue.status.counts(), 0);
            for item in &batch {
                counts.rules[item.rule_index].sent.add(item.record.message.payload().len());
                bytes += item.record.size() as u64;
            }
            self.next_write_at = now.plus_millis(self.rate_limits.take(batch.len() as u64, bytes, now));
            // While messages are held, the write is only a trial: a commit would move the sink's progress past them.
            let is_probe = writer.is_ordered() && self.batches.has_held_messages();
            self.writes_in_flight.push(Box::pin(async move {
                let result = write_batch(&mut writer, &batch, is_probe).await;
                WriteOutcome { lane, writer, batch, is_probe, result, is_confirmed: false }
            }));
        }
    }

    fn on_batch_stored(&mut self, batch: &[PendingMessage]) {
        let acknowledged = self.reader.acknowledge(batch);
        self.queue.status.counts().acknowledged.add(acknowledged as u64);
        if batch.iter().any(|item| item.has_failed_alone) {
            // A message that had failed is now stored, so the endpoint was at fault and the search ends.
            self.failure_search_until = self.last_activity;
        }
        self.batches.record_accepted(batch);
        self.remote.batch_limit.record_success(batch_bytes(batch));
        self.record_success();
    }

    fn on_write_finished(&mut self, written: WriteOutcome) -> Result<(), String> {
        let has_timed_out_overtaking = self.has_timed_out_overtaking(&written);
        let WriteOutcome { lane, writer, mut batch, is_probe, result, is_confirmed } = written;
        self.last_activity = self.now();
        let shrinks = batch.len() > 1 && result.as_ref().is_err_and(WriteError::suggests_smaller_batch);
        if shrinks {
            self.remote.batch_limit.shrink(batch_bytes(&batch));
        }
        if let Err(WriteError { is_stored, .. }) = &result
            && is_stored.contains(&true)
        {
            let mut is_stored = is_stored.iter();
            self.on_batch_stored(&batch.extract_if(.., |_| is_stored.next() == Some(&true)).collect::<Vec<_>>());
        }
        match result {
            Ok(()) if is_probe => self.batches.record_probe_accepted(lane, batch),
            Ok(()) => self.on_batch_stored(&batch),
            Err(WriteError { blamed, rejection: Some(rejection), .. }) if !blamed.is_empty() => {
                self.batches.record_rejected_messages(lane, batch, rejection, blamed)
            }
            Err(WriteError { why, rejection: Some(rejection), .. }) => {
                self.batches.record_rejected(lane, batch, rejection, why)
            }
            Err(WriteError { why, .. }) if is_confirmed => {
                let why = format!(
                    "the remote is reachable, but never answers this message of {} bytes: {why}",
                    batch_bytes(&batch)
                );
                self.batches.record_failed(lane, batch, why, true);
            }
            Err(WriteError { why, .. }) if has_timed_out_overtaking => {
                self.batches.record_failed(lane, batch, why, false)
            }
            Err(WriteError { why, is_response: true, retry_after: None, .. }) if self.may_blame_batch(&batch) => {
                self.batches.record_failed(lane, batch, why, true);
            }
            Err(WriteError { why, retry_after, .. }) => {
                let hint = &mut self.remote.retry_hint;
                hint.has_accepted_messages |= shrinks;
                hint.min_delay_ms = hint.min_delay_ms.max(retry_after.map_or(0, millis));
                self.remote.is_failing = true;
                return Err(why);
            }
        }
        self.held_since = self.batches.has_held_messages().then(|| self.held_since.unwrap_or(self.last_activity));
        self.idle_writers[lane] = Some(writer);
        Ok(())
    }

    /// Whether the connection keeps a notable part of the memory. PostgreSQL's library copies the parameters of a
    /// statement to buffers that it never shrinks.
    fn has_enlarged_buffers(&self, written: &WriteOutcome) -> bool {
        written.writer.is_ordered()
            && written.result.as_ref().err().is_none_or(|error| error.rejection.is_some())
            && batch_bytes(&written.batch) > max_message_bytes(&self.queue.node) / KEPT_BUFFER_DIVISOR
    }

    /// Replaces the connection of a finished write. If that fails, the old one stays in use.
    async fn renew_connection(&mut self, written: &mut WriteOutcome) {
        if let Ok(Connection { mut writers, lost, .. }) = self.remote.connect(self.queue).await
            && writers[0].can_replace(&written.writer).await
        {
            (written.writer, self.connection.lost) = (writers.swap_remove(0), lost);
        }
    }

    /// Whether a single queued message keeps getting no response, and may be the cause.
    fn is_unanswered_suspect(&mut self, written: &WriteOutcome) -> bool {
        self.suspicious_interruption(written).is_some()
            && !self.has_timed_out_overtaking(written)
            && matches!(&written.batch[..], [item] if item.sequence().is_some())
            && self.may_blame_batch(&written.batch)
    }

    /// Whether a message has timed out while it was overtaking a held message of its topic. It is not repeated, because
    /// an outage may well end during a series of timeouts, which would reorder the topic.
    fn has_timed_out_overtaking(&self, written: &WriteOutcome) -> bool {
        self.suspicious_interruption(written) == Some(Interruption::TimedOut)
            && !written.is_probe
            && matches!(&written.batch[..], [item] if !item.is_last_attempt && self.batches.holds_topic_of(item))
    }

    fn suspicious_interruption(&self, written: &WriteOutcome) -> Option<Interruption> {
        // A gateway reports its own network failures in a response, so one such response must not make a dead letter.
        let is_last_attempt = written.batch.first().is_some_and(|item| item.is_last_attempt);
        let error = written
            .result
            .as_ref()
            .err()
            .filter(|error| (!error.is_response || is_last_attempt) && error.retry_after.is_none())?;
        // A timeout at Kafka concerns a partition, whose messages must wait although other partitions work.
        let is_kafka = self.remote.sink.settings().address.kind == SinkKind::Kafka;
        error.interruption.filter(|interruption| !is_kafka || *interruption == Interruption::Closed)
    }

    /// Distinguishes a message that the server never answers from an unreliable network. Repeats the write on new
    /// connections, and confirms the failure only if the server responds before and after every attempt.
    async fn repeat_unanswered_write(&mut self, written: &mut WriteOutcome) {
        let (bytes, mut evidence) = (batch_bytes(&written.batch), 0);
        loop {
            let began_at = self.now();
            let Ok(Connection { mut writers, lost, .. }) = self.remote.connect(self.queue).await else { return };
            if !writers[0].can_replace(&written.writer).await {
                return;
            }
            (written.writer, self.connection.lost) = (writers.swap_remove(0), lost);
            if evidence >= SUFFICIENT_EVIDENCE {
                // The server may have recovered during the last timeout. It then gets this message before a later one.
                if !written.writer.is_ordered() && self.suspicious_interruption(written) == Some(Interruption::TimedOut)
                {
                    let time = Duration::from_millis(MIN_SEND_MS + 2 * self.now().since(began_at));
                    if let Ok(result) =
                        task::timeout(time, write_batch(&mut written.writer, &written.batch, false)).await
                    {
                        written.result = result;
                        return;
                    }
                }
                written.is_confirmed = true;
                return;
            }
            let connected_at = self.now();
            written.result = write_batch(&mut written.writer, &written.batch, written.is_probe).await;
            let Some(interruption) = self.suspicious_interruption(written) else { return };
            let (request_ms, connect_ms) = (self.now().since(connected_at), connected_at.since(began_at));
            let Some(more) = evidence_against_message(interruption, bytes, request_ms, connect_ms) else { return };
            evidence += more;
        }
    }

    /// Records that writing `batch` has failed. Returns whether one of its messages may be the cause.
    fn may_blame_batch(&mut self, batch: &[PendingMessage]) -> bool {
        let now = self.now();
        if self.batches.is_searching_for_culprit(batch) {
            return true;
        }
        if now >= self.failure_search_until
            && self.remote.failures.record_failure(batch.first().and_then(PendingMessage::sequence), now)
        {
            self.failure_search_until = now.plus_millis(FAILURE_SEARCH_MS);
        }
        now < self.failure_search_until
    }

    /// Records the queue's state in the status. Returns whether to disconnect, because the bridge is idle or drained.
    fn sample_queue_and_check_done(&mut self) -> bool {
        let (state, now) = (self.queue.state(), self.now());
        self.queue.status.record_queue_sample(&state, now);
        if state.messages > 0 || self.batches.len() > 0 {
            return false;
        }
        self.remote.is_failing = false;
        let bridge = &self.queue.config.bridge;
        let is_idle = bridge.start == Start::Lazy && now.since(self.last_activity) >= millis(bridge.idle_timeout);
        is_idle || bridge.mode == Mode::Draining
    }

    /// Resolves held messages when no other message has followed within [`REJECTED_HOLD_MS`]. A single rejection is
    /// blamed on the message. Several in a row are blamed on the endpoint, and the error is returned.
    fn resolve_held_messages(&mut self) -> Option<String> {
        self.held_since.filter(|since| self.now().since(*since) >= REJECTED_HOLD_MS)?;
        let (count, why) = self.batches.held_if_nothing_else()?;
        if std::mem::replace(&mut self.remote.is_rejecting, true) || count > 1 {
            return Some(format!(
                "the remote rejects every message, so they stay queued (check address and format or statement, or set \
                 hold_rejected = false to make them dead letters): {why}"
            ));
        }
        self.batches.dead_letter_held();
        self.held_since = None;
        None
    }

    /// Tests the sink with messages from further back in the queue, on topics that were not tried yet. Returns whether
    /// the sink accepts one.
    async fn try_control_messages(&mut self) -> Result<bool, String> {
        self.batches.topic_hashes().for_each(|topic| self.remote.look_ahead.record_failed_topic(topic));
        self.remote.look_ahead.allow_control_repeats(CONTROL_MESSAGES_PER_CONNECTION);
        for _ in 0..CONTROL_MESSAGES_PER_CONNECTION {
            if self.send_control_message().await? {
                return Ok(true);
            }
            task::yield_now().await;
        }
        Ok(false)
    }

    async fn send_control_message(&mut self) -> Result<bool, String> {
        let (handle, client_id) = (&self.queue.node.handle, &self.queue.client_id);
        let unread = self.reader.first_unread_sequence();
        let Some(entry) = self.remote.look_ahead.find_control_message(|from| handle.peek(client_id, from.max(unread)))
        else {
            return Ok(false);
        };
        let (Some(mut item), Some(writer)) =
            (self.reader.control_message(self.queue, &entry), self.idle_writers[0].as_mut())
        else {
            return Ok(false);
        };
        let is_probe = writer.is_ordered();
        if self
            .remote
            .sink
            .prepare(&mut item.record, self.queue.config.selector.as_deref(), max_message_bytes(&self.queue.node))
            .is_err()
            || write_batch(writer, &[item], is_probe).await.is_err()
        {
            return Ok(false);
        }
        if !is_probe {
            handle.bridging().acknowledge_peeked(client_id, entry.sequence).await.map_err(|error| error.to_string())?;
            self.queue.status.counts().acknowledged.add(1);
        }
        self.batches.blame_held_topics();
        self.held_since = None;
        self.record_success();
        Ok(true)
    }

    fn record_success(&mut self) {
        (self.remote.is_failing, self.remote.is_rejecting, self.remote.look_ahead) = Default::default();
        self.remote.retry_hint.has_accepted_messages = true;
    }

    async fn report_connected(&mut self) {
        self.connected_at = Some(self.now());
        let is_draining = self.queue.config.bridge.mode == Mode::Draining;
        self.queue.status.counts().connects.add(1);
        self.queue.status.update_activity(|status| status.protocol = Some(self.connection.protocol.to_owned()));
        self.queue.set_bridge_state(if is_draining { BridgeState::Draining } else { BridgeState::Connected });
        let bridge = &self.queue.config.bridge.name;
        let address = mask_http_paths(&self.remote.sink.settings().address.to_string());
        tracing::info!(bridge, %address, "sink connected");
        self.queue.publish_state(true).await;
    }

    fn now(&self) -> Tick {
        self.queue.node.clock.tick()
    }
}

/// Writes a batch. With `is_probe`, only tests whether the sink would accept it.
async fn write_batch(writer: &mut Writer, batch: &[PendingMessage], is_probe: bool) -> Result<(), WriteError> {
    let records: Vec<&Record> = batch.iter().map(|item| &item.record).collect();
    if is_probe { writer.probe(&records).await } else { writer.write(&records).await }
}

fn batch_bytes(batch: &[PendingMessage]) -> usize {
    batch.iter().map(|item| item.record.size()).sum()
}
