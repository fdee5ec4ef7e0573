//! Reads from a client. Reading continues while output is pending, so two clients that publish to each other cannot
//! deadlock.
//!
//! There is one backpressure mechanism: a publisher's packets are *held back*, in order and up to a limit, until the
//! store or its rate limit allows them. Its acknowledgements and pings overtake the held packets.

use crate::access::bans;
use crate::core::connection::results::ReadResults;
use crate::core::connection::{Connection, unfinished};
use crate::core::disconnect::DisconnectCause;
use crate::core::limits::overload::AllocationKind;
use crate::core::limits::quotas::{PublishThrottle, RateLimit};
use crate::core::limits::reached::LimitReached;
use crate::core::limits::{Limits, overload};
use crate::core::outbound::client::CloseReason;
use crate::core::stats;
use nightjar_base::Wall;
use nightjar_config::RatePolicy;
use nightjar_mqtt::{Frame, PacketType, ReasonCode, frame};
use nightjar_platform::task;
use nightjar_telemetry::LogThrottle;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The size of the read buffer that all connections of a thread share.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// The number of consecutive socket reads after which the connection's task yields to other tasks.
const READS_PER_PASS: usize = 4;
/// The number of packets in one read above which the task yields. A read can contain very many small packets.
const PACKETS_PER_PASS: u64 = 1000;
/// The size of a read during a [`PacketLoad::Flood`]. A full buffer would hold 32,768 pings, and the thread's other
/// clients would wait for all of them.
const FLOOD_READ_BYTES: usize = 4 * 1024;
/// The size of a ping or an acknowledgement.
const TINY_PACKET_BYTES: u64 = 4;
/// When the pending operations of one read exceed this size, they are submitted before the read is finished. A short
/// message can fan out to thousands of queues.
const OP_BYTES_PER_PASS: usize = 1 << 20;
/// A smaller message fits into the margin of the store's allowance.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;
/// How long a publisher of durable messages is held back while the store is congested.
const STORE_CONGESTION_PAUSE: Duration = Duration::from_millis(5);
/// The number of held-back bytes at which the broker stops reading from a client.
const MAX_HELD_BYTES: usize = 64 * 1024;
/// The same for a bridge that waits for a subscriber. The acknowledgements for the other direction follow a whole window of
/// its messages.
const MAX_HELD_BRIDGE_BYTES: usize = 512 * 1024;
/// How long a closing connection waits for more input between two reads.
const REMAINING_INPUT_GAP: Duration = Duration::from_millis(20);
/// The total time after which a closing connection stops reading its remaining input, in milliseconds.
const REMAINING_INPUT_TIMEOUT_MS: u64 = 500;
/// How often a client that is paused for lack of a quorum checks whether the quorum is back.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    pub(super) static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BUFFER_BYTES]);
}

/// How much work the client's last read has caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketLoad {
    Light,
    /// The read contained so many packets that the task must yield.
    Heavy,
    /// A heavy read, and every read since, contained only tiny packets.
    Flood,
}

impl PacketLoad {
    #[inline]
    fn after_read(self, packets: u64, bytes: u64) -> Self {
        let (is_heavy, are_tiny) = (packets > PACKETS_PER_PASS, packets > 0 && bytes <= packets * TINY_PACKET_BYTES);
        if are_tiny && (is_heavy || self == Self::Flood) {
            Self::Flood
        } else if is_heavy {
            Self::Heavy
        } else {
            Self::Light
        }
    }
}

impl Connection {
    /// Waits while the client's packets are held back.
    pub(super) fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if self.pauses_on_store_congestion && self.backpressure_pause.is_none() {
                self.pauses_on_store_congestion = overload::applies_backpressure(&self.broker);
                if self.pauses_on_store_congestion {
                    self.backpressure_pause = Some(Box::pin(task::sleep(STORE_CONGESTION_PAUSE)));
                }
            }
            let Some(pause) = &mut self.backpressure_pause else { return Poll::Ready(()) };
            if pause.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            self.backpressure_pause = None;
        }
    }

    /// Whether the broker may keep reading from a paused client, so that its acknowledgements and pings are still
    /// handled.
    pub(super) fn may_read_ahead(&self) -> bool {
        let is_slowed_bridge = self.bridge_inflow.as_ref().is_some_and(|inflow| inflow.is_slowed());
        self.input_buffer.len() < if is_slowed_bridge { MAX_HELD_BRIDGE_BYTES } else { MAX_HELD_BYTES }
    }

    pub(super) fn read(&mut self) -> Result<(), DisconnectCause> {
        self.read_repeatedly_with(|connection, buffer| connection.client.read(buffer))
    }

    /// Reads the bytes that have arrived, even if the runtime has not reported them yet.
    pub(super) fn read_available_bytes(&mut self) -> Result<(), DisconnectCause> {
        self.read_repeatedly_with(|connection, buffer| connection.client.stream.try_read_unannounced(buffer))
    }

    fn read_repeatedly_with(
        &mut self,
        receive: impl Fn(&Self, &mut [u8]) -> io::Result<usize>,
    ) -> Result<(), DisconnectCause> {
        for _ in 0..READS_PER_PASS {
            if self.backpressure_pause.is_some() && !self.may_read_ahead() {
                break;
            }
            let count = self.read_once(&receive)?;
            if count < READ_BUFFER_BYTES || self.packet_load != PacketLoad::Light {
                break;
            }
        }
        Ok(())
    }

    /// Reads bytes with `receive`, and handles them. Returns the number of bytes read.
    fn read_once(
        &mut self,
        receive: impl FnOnce(&Self, &mut [u8]) -> io::Result<usize>,
    ) -> Result<usize, DisconnectCause> {
        READ_BUFFER.with(|buffer| {
            let length = if self.packet_load == PacketLoad::Flood { FLOOD_READ_BYTES } else { READ_BUFFER_BYTES };
            let buffer = &mut buffer.borrow_mut()[..length];
            let count = match receive(self, buffer) {
                Ok(0) => return Err(DisconnectCause::Closed),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                Err(error) => return Err(DisconnectCause::Io(error)),
            };
            stats::add(|s| &s.bytes_received, count as u64);
            self.received_bytes = self.received_bytes.wrapping_add(count as u32);
            if count > 0 {
                self.process_input(&buffer[..count])?;
                self.charge_partial_input();
                if let Some(route) = self.route_cache.last_used_route() {
                    self.client.activity.set_last_topic(&route.topic);
                }
            }
            self.track_partial_packet();
            Ok(count)
        })
    }

    /// Charges the unhandled input against the memory limit for the partial packets of all clients.
    fn charge_partial_input(&mut self) {
        // This broker's bridges are exempt from the limit, which their unlimited memory watermark indicates.
        if self.limits.memory_watermark != u64::MAX {
            let bytes = self.input_buffer.len() + self.client.stream.unfinished();
            unfinished::record_partial_packet(&self.broker, &mut self.partial_packet_charge, &self.client, bytes);
        }
    }

    /// Tracks the progress of a partial packet for its timeout, including bytes buffered in a transport layer.
    fn track_partial_packet(&mut self) {
        let unfinished = self.client.stream.unfinished();
        if self.input_buffer.len() > self.held_back_bytes || unfinished > 0 {
            if self
                .liveness
                .partial_packet(self.received_bytes.wrapping_add(unfinished as u32), self.broker.clock.tick())
            {
                self.schedule_deadline();
            }
        } else if self.liveness.has_partial_packet() {
            self.liveness.packet(self.broker.clock.tick());
        }
    }

    /// Handles the bytes of one read. Complete packets are handled or held back, and an incomplete packet is buffered.
    pub(super) fn process_input(&mut self, bytes: &[u8]) -> Result<(), DisconnectCause> {
        if self.backpressure_pause.is_some() {
            self.input_buffer.extend_from_slice(bytes);
            return self.hold_back_packets();
        }
        let mut combined = std::mem::take(&mut self.input_buffer);
        let buffered = !combined.is_empty();
        if buffered {
            combined.extend_from_slice(bytes);
        }
        let input = if buffered { &combined[..] } else { bytes };
        let (consumed, result) = self.collect_and_submit_results(|this, results| this.handle_all(results, input));
        if consumed > 0 {
            self.liveness.packet(self.broker.clock.tick());
        }
        self.held_back_bytes = self.held_back_bytes.saturating_sub(consumed);
        let rest = &input[consumed..];
        if !rest.is_empty() {
            // Copy the remainder, to free the buffer of a large packet that was handled.
            self.input_buffer = if consumed == 0 && buffered { combined } else { rest.to_vec() };
        }
        if result.is_ok() && self.backpressure_pause.is_some() { self.hold_back_packets() } else { result }
    }

    /// Handles held-back packets until the client is paused again.
    pub(super) fn handle_held_back_packets(&mut self) -> Result<(), DisconnectCause> {
        if !self.input_buffer.is_empty() {
            self.process_input(&[])?;
        }
        self.charge_partial_input();
        self.track_partial_packet();
        Ok(())
    }

    /// Handles the held-back packets of a lost connection. Returns the disconnect cause, which is `end` unless those
    /// packets include a DISCONNECT.
    pub(super) fn handle_held_at_close(&mut self, end: DisconnectCause) -> DisconnectCause {
        use DisconnectCause::{Closed, Disconnected, Io, KeepAlive, PacketTimeout, WithWill, WriteTimeout};
        if self.held_back_bytes == 0 || !matches!(end, Closed | Io(_) | KeepAlive | PacketTimeout | WriteTimeout) {
            return end;
        }
        (self.backpressure_pause, self.is_closing) = (None, true);
        match self.process_input(&[]) {
            Err(client_cause @ (Disconnected | WithWill)) => client_cause,
            _ => end,
        }
    }

    /// Holds back the packets that arrive while the client is paused. Packets that depend on no earlier packet are
    /// handled immediately.
    fn hold_back_packets(&mut self) -> Result<(), DisconnectCause> {
        if !self.collect_and_submit_results(Self::handle_acks_and_pings_while_paused)? {
            return Ok(());
        }
        // After a DISCONNECT, the earlier packets are handled at once, and any later ones are ignored.
        self.backpressure_pause = None;
        self.process_input(&[])
    }

    /// Handles the new acknowledgements and pings, and holds back the other packets. Returns whether it found a
    /// DISCONNECT.
    fn handle_acks_and_pings_while_paused(&mut self, results: &mut ReadResults) -> Result<bool, DisconnectCause> {
        let version = self.client.version;
        let new = self.input_buffer.split_off(self.held_back_bytes);
        let mut offset = 0;
        while let Ok(Some(header)) = frame::peek(&new[offset..], self.limits.max_packet_bytes, version) {
            let packet = &new[offset..offset + header.size];
            offset += header.size;
            if matches!(
                header.kind,
                PacketType::PingReq | PacketType::PubAck | PacketType::PubRec | PacketType::PubComp
            ) {
                self.handle_all(results, packet).1?;
            } else {
                self.input_buffer.extend_from_slice(packet);
            }
            if header.kind == PacketType::Disconnect {
                self.is_closing = true;
                return Ok(true);
            }
            self.liveness.packet(self.broker.clock.tick());
        }
        self.held_back_bytes = self.input_buffer.len();
        self.input_buffer.extend_from_slice(&new[offset..]);
        Ok(false)
    }

    /// Calls `handle`, which handles packets, and then submits the resulting operations and responses.
    #[inline]
    fn collect_and_submit_results<T>(&mut self, handle: impl FnOnce(&mut Self, &mut ReadResults) -> T) -> T {
        ReadResults::with_reused_buffers(self.broker.clock.now(), |results| {
            let result = handle(self, results);
            self.finish_read(results);
            result
        })
    }

    /// Reloads routes, rights and limits if they have changed.
    #[inline]
    pub(super) fn refresh_routes(&mut self) {
        if self.route_cache.clear_if_outdated(self.broker.routes.version()) {
            self.refresh_limits();
        }
    }

    fn handle_all(&mut self, results: &mut ReadResults, input: &[u8]) -> (usize, Result<(), DisconnectCause>) {
        self.refresh_routes();
        self.pending_group_queues.remove_applied(|| self.broker.store.applied());
        let version = self.client.version;
        let max_packet = self.limits.max_packet_bytes;
        let is_resuming = self.broker.cluster.is_resuming();
        let (mut consumed, mut packets, mut op_bytes) = (0, 0, 0);
        let mut is_store_full = self.broker.store.is_full();
        let result = loop {
            match frame::peek(&input[consumed..], max_packet, version) {
                Ok(None) => break Ok(()),
                Ok(Some(frame)) => {
                    if self.pause_if_no_quorum(&frame, is_resuming) {
                        break Ok(());
                    }
                    let is_too_large = frame.size >= LARGE_MESSAGE_BYTES && !self.has_disk_space_for(&frame);
                    if (is_store_full || is_too_large) && self.adds_to_store(&frame) {
                        if self.pause_for_store(is_too_large) {
                            break Ok(());
                        }
                        is_store_full = false;
                    }
                    consumed += frame.size;
                    packets += 1;
                    if self.drops_remaining_messages && frame.kind == PacketType::Publish {
                        LimitReached::Memory.count_refused_message();
                        continue;
                    }
                    let ops = results.ops.len();
                    if let Err(end) = self.handle(results, &frame).and_then(|()| self.enforce_rate_limit()) {
                        break Err(end);
                    }
                    op_bytes += results.ops.iter().skip(ops).map(|(_, op)| op.weight()).sum::<usize>();
                    if op_bytes > OP_BYTES_PER_PASS {
                        self.finish_read(results);
                        (op_bytes, is_store_full) = (0, self.broker.store.is_full());
                    }
                    if self.backpressure_pause.is_some() {
                        break Ok(());
                    }
                }
                Err(error) => break Err(DisconnectCause::Decode(error)),
            }
        };
        self.is_closing |= result.is_err();
        stats::add(|s| &s.packets_received, packets);
        self.packet_load = self.packet_load.after_read(packets, consumed as u64);
        (consumed, result)
    }

    /// Reads the remaining input before a takeover, drain or shutdown closes the connection. The client expects its
    /// packets to be handled, and a DISCONNECT among those packets decides whether the will is published.
    pub(super) async fn read_remaining_input(&mut self, cause: DisconnectCause) -> DisconnectCause {
        if !matches!(
            cause,
            DisconnectCause::ClosedByBroker(CloseReason::TakenOver | CloseReason::ShuttingDown | CloseReason::Draining)
        ) {
            // Free the input now, because the final writes may take a while.
            (self.input_buffer, self.held_back_bytes) = (Vec::new(), 0);
            self.charge_partial_input();
            return cause;
        }
        let started_at = self.broker.clock.tick();
        (self.backpressure_pause, self.is_closing) = (None, true);
        let mut read = self.handle_held_back_packets().and_then(|()| self.read_available_bytes());
        loop {
            match read {
                Err(end @ (DisconnectCause::Disconnected | DisconnectCause::WithWill)) => return end,
                // The connection is closing anyway, so keep the original cause.
                Err(_) => return cause,
                Ok(()) => {}
            }
            let stream = &self.client.stream;
            let more = task::timeout(REMAINING_INPUT_GAP, poll_fn(|context| stream.poll_read_ready(context))).await;
            // Yields, so that a client that never stops sending does not block others.
            task::yield_now().await;
            if more.is_err() || self.broker.clock.tick().since(started_at) > REMAINING_INPUT_TIMEOUT_MS {
                return cause;
            }
            read = self.read();
        }
    }

    /// Reloads the limits if they have changed.
    fn refresh_limits(&mut self) {
        let limits = self.client.info.ingress.listener.limits();
        let rate = bans::publish_rate(&self.broker, &self.client, limits.client_publish_rate);
        let old_rate = self.publish_throttle.as_ref().map(|throttle| throttle.connection_limit).unwrap_or_default();
        if (rate, limits.user_publish_rate) != (old_rate, self.limits.user_publish_rate) {
            self.refresh_rate_limits(rate, &limits);
        }
        if !Arc::ptr_eq(&limits, &self.limits) {
            self.limits = limits.for_existing_connection(&self.limits);
        }
    }

    fn refresh_rate_limits(&mut self, rate: RateLimit, limits: &Limits) {
        match &self.user_quota {
            Some(quota) => quota.set_publish_rate(limits.user_publish_rate),
            // User quotas were off when this client connected. Count it now, even if its user has too many connections.
            None => {
                let quota = self.broker.connection_counts.count_existing_connection(
                    &self.client.info.identity,
                    limits,
                    &self.broker.clock,
                );
                self.user_quota = quota.map(Box::new);
            }
        }
        let user = self.user_quota.as_ref().map(|quota| (limits.user_publish_rate, &quota.publish_rates));
        self.publish_throttle = PublishThrottle::new(rate, user);
    }

    /// Pauses or disconnects a client that exceeds its rate limit.
    #[inline]
    fn enforce_rate_limit(&mut self) -> Result<(), DisconnectCause> {
        let Some(throttle) = &mut self.publish_throttle else { return Ok(()) };
        let wait = throttle.charge_recorded_messages(self.broker.clock.tick());
        if wait == 0 || self.is_closing {
            return Ok(());
        }
        stats::add(|s| &s.throttled, 1);
        if self.limits.rate_policy == RatePolicy::Disconnect {
            return Err(DisconnectCause::Violation(
                ReasonCode::MessageRateTooHigh,
                "the client exceeded its publish rate limit",
            ));
        }
        self.client.activity.record_throttled(Wall(self.broker.clock.now().0.saturating_add(wait)));
        self.backpressure_pause = Some(Box::pin(task::sleep(Duration::from_millis(wait))));
        Ok(())
    }

    /// Whether the disk could store a large message. Logs the reason if only such messages wait, because no alert does.
    #[cold]
    fn has_disk_space_for(&mut self, frame: &Frame<'_>) -> bool {
        static WARNINGS: LogThrottle = LogThrottle::new(Duration::from_secs(60));
        let has_space = self.broker.store.has_space_for_message(frame.size);
        if !has_space
            && !self.broker.store.is_full()
            && self.adds_to_store(frame)
            && WARNINGS.admit(self.broker.clock.tick()).is_some()
        {
            tracing::warn!(bytes = frame.size, "a large message waits until five times its size is free on the disk");
        }
        has_space
    }

    /// Holds back a message that would add data to a full store, even if it is the connection's first message. Returns
    /// true if the message must wait. A closing connection cannot wait, so its remaining unacknowledged messages are
    /// dropped if disk space or memory is short.
    #[cold]
    fn pause_for_store(&mut self, is_too_large: bool) -> bool {
        if self.is_closing {
            overload::update_memory_pressure(&self.broker);
            self.drops_remaining_messages |= is_too_large
                || self.broker.store.lacks_space()
                || !overload::has_memory_for(&self.broker, AllocationKind::RetainedTopic, 0);
            return false;
        }
        self.pauses_on_store_congestion = true;
        self.backpressure_pause = Some(Box::pin(task::sleep(STORE_CONGESTION_PAUSE)));
        true
    }

    /// Holds back a client while this node may not acknowledge, usually until the cluster has a new leader. A refusal
    /// would make the client discard its message. Returns true if `frame` must wait.
    #[inline]
    fn pause_if_no_quorum(&mut self, frame: &Frame<'_>, is_resuming: bool) -> bool {
        let needs_lease =
            frame.kind == PacketType::Subscribe || (frame.kind == PacketType::Publish && frame.flags & 6 != 0);
        // After this process was suspended, even a QoS 0 message must wait, because it could be sent to the old
        // connections of clients that have moved to other nodes.
        let waits = (is_resuming && frame.kind == PacketType::Publish)
            || (needs_lease && self.broker.cluster.is_lease_suspended());
        if !waits || self.is_closing {
            return false;
        }
        self.backpressure_pause = Some(Box::pin(task::sleep(QUORUM_CHECK_INTERVAL)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::PacketLoad::{Flood, Heavy, Light};

    #[test]
    fn a_flood_lasts_until_a_read_contains_a_larger_packet() {
        let (mut load, reads) = (Light, [(1, 2), (2_000, 60_000), (30_000, 60_000), (10, 20), (0, 0), (10, 20)]);
        let loads = reads.map(|(packets, bytes)| {
            load = load.after_read(packets, bytes);
            load
        });
        assert_eq!(loads, [Light, Heavy, Flood, Flood, Light, Light]);
    }
}
