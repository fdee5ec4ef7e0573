//! Client timeouts. Time counts only while the broker is waiting for the client:
//!
//! | The broker waits for | Limit |
//! | --- | --- |
//! | the next packet | 1.5 times the keep alive since the last packet [MQTT-3.1.2-22] |
//! | the rest of a packet | bytes must arrive in each period of [`TransferLimits::packet_millis`] |
//! | the client to read | bytes must be read in each period of [`TransferLimits::write_millis`] |
//!
//! A client that is sending or reading a packet is not idle, however long the transfer takes [section 3.1.2.10]. The
//! transfer must sustain a minimum rate, however.

use nightjar_base::Tick;

/// The limits on slow transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferLimits {
    /// How long a partly received packet may make no progress.
    pub packet_millis: u64,
    /// How long a client may go without reading pending output.
    pub write_millis: u64,
    /// The minimum rate that counts as progress, in bytes per second.
    pub min_rate: u64,
}

/// The timeout that a client has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overdue {
    /// No packet arrived within 1.5 times the keep alive.
    KeepAlive,
    /// The rest of a partly received packet did not arrive.
    Packet,
    /// The client did not read its pending output in time.
    Write,
}

/// The progress of a read or write for which the broker is waiting on the client.
#[derive(Clone, Copy, Debug)]
struct TransferProgress {
    period_start: Tick,
    /// The connection's byte counter at `period_start`.
    bytes_at_start: u32,
}

impl TransferProgress {
    /// Whether a period of `millis` has ended in which the client transferred fewer bytes than `min_rate` requires.
    /// Starts the next period if the current period has ended.
    fn has_stalled(&mut self, bytes: u32, now: Tick, millis: u64, min_rate: u64) -> bool {
        let elapsed = now.since(self.period_start);
        if elapsed < millis {
            return false;
        }
        let moved = u64::from(bytes.wrapping_sub(self.bytes_at_start));
        let has_stalled = moved == 0 || moved.saturating_mul(1_000) < min_rate.saturating_mul(elapsed);
        *self = Self { period_start: now, bytes_at_start: bytes };
        has_stalled
    }
}

/// The timeout state of one connection.
#[derive(Clone, Debug)]
pub struct Liveness {
    /// The keep alive in seconds, or 0 if it is disabled.
    keep_alive_seconds: u16,
    last_packet_at: Tick,
    /// The progress of the unfinished read and write. `None` unless a packet is partly received or output is blocked.
    transfers: Option<Box<PendingTransfers>>,
}

#[derive(Clone, Debug, Default)]
struct PendingTransfers {
    incoming: Option<TransferProgress>,
    outgoing: Option<TransferProgress>,
}

impl Liveness {
    /// Creates the state of a connection that starts at `now` with a keep alive of `seconds`. 0 disables the keep alive
    /// (section 3.1.2.10).
    #[must_use]
    pub fn new(seconds: u16, now: Tick) -> Self {
        Self { keep_alive_seconds: seconds, last_packet_at: now, transfers: None }
    }

    /// Records that a complete packet has arrived, with no partial packet after it.
    #[inline]
    pub fn packet(&mut self, now: Tick) {
        self.last_packet_at = now;
        if self.transfers.is_some() {
            self.set_transfers(None, self.outgoing_transfer());
        }
    }

    /// Records that part of a packet has arrived. `received` is the connection's wrapping count of received bytes.
    /// Returns true if this starts the wait for the rest of the packet.
    pub fn partial_packet(&mut self, received: u32, now: Tick) -> bool {
        let begins = !self.has_partial_packet();
        if begins {
            self.set_transfers(
                Some(TransferProgress { period_start: now, bytes_at_start: received }),
                self.outgoing_transfer(),
            );
        }
        begins
    }

    /// Whether the client has sent only part of a packet.
    #[must_use]
    pub fn has_partial_packet(&self) -> bool {
        self.incoming_transfer().is_some()
    }

    /// Records whether output is blocked until the client reads. `written` is the connection's wrapping count of
    /// written bytes if output is blocked, and otherwise `None`.
    pub fn waits_for_reader(&mut self, written: Option<u32>, now: Tick) {
        let outgoing = written.map(|bytes| {
            self.outgoing_transfer().unwrap_or(TransferProgress { period_start: now, bytes_at_start: bytes })
        });
        self.set_transfers(self.incoming_transfer(), outgoing);
    }

    /// Excludes the time before `until` from all timeouts, because the broker was not running.
    pub fn excuse(&mut self, until: Tick) {
        self.excuse_sender(until);
        if let Some(outgoing) = self.transfers.as_deref_mut().and_then(|transfers| transfers.outgoing.as_mut()) {
            outgoing.period_start = outgoing.period_start.max(until);
        }
    }

    /// Excludes the time before `until` from the receive timeouts, because the broker was not reading.
    pub fn excuse_sender(&mut self, until: Tick) {
        self.last_packet_at = self.last_packet_at.max(until);
        if let Some(incoming) = self.transfers.as_deref_mut().and_then(|transfers| transfers.incoming.as_mut()) {
            incoming.period_start = incoming.period_start.max(until);
        }
    }

    /// The earliest time at which a timeout can expire.
    #[must_use]
    pub fn deadline(&self, limits: &TransferLimits) -> Option<Tick> {
        let incoming = self.incoming_transfer().map(|transfer| transfer.period_start.plus_millis(limits.packet_millis));
        let outgoing = self.outgoing_transfer().map(|transfer| transfer.period_start.plus_millis(limits.write_millis));
        [self.keep_alive_deadline(), incoming, outgoing].into_iter().flatten().min()
    }

    /// The timeout that has expired at `now`, if any. `received` and `written` are the connection's wrapping byte
    /// counters.
    pub fn overdue(&mut self, received: u32, written: u32, now: Tick, limits: &TransferLimits) -> Option<Overdue> {
        if self.keep_alive_deadline().is_some_and(|deadline| deadline <= now) {
            return Some(Overdue::KeepAlive);
        }
        let PendingTransfers { incoming, outgoing } = self.transfers.as_deref_mut()?;
        let stalled = |transfer: &mut Option<TransferProgress>, bytes, millis| {
            transfer.as_mut().is_some_and(|transfer| transfer.has_stalled(bytes, now, millis, limits.min_rate))
        };
        // A WebSocket frame's header is counted only until the frame is complete, so the counter may decrease slightly.
        let before = incoming.map_or(0, |transfer| transfer.bytes_at_start);
        let received = if received.wrapping_sub(before) > u32::MAX / 2 { before } else { received };
        if stalled(incoming, received, limits.packet_millis) {
            return Some(Overdue::Packet);
        }
        stalled(outgoing, written, limits.write_millis).then_some(Overdue::Write)
    }

    /// When the keep alive expires. `None` if it is disabled, or while a packet is partly received.
    fn keep_alive_deadline(&self) -> Option<Tick> {
        let counts = self.keep_alive_seconds > 0 && !self.has_partial_packet();
        counts.then(|| self.last_packet_at.plus_millis(u64::from(self.keep_alive_seconds) * 1_500))
    }

    fn incoming_transfer(&self) -> Option<TransferProgress> {
        self.transfers.as_ref().and_then(|transfers| transfers.incoming)
    }

    fn outgoing_transfer(&self) -> Option<TransferProgress> {
        self.transfers.as_ref().and_then(|transfers| transfers.outgoing)
    }

    fn set_transfers(&mut self, incoming: Option<TransferProgress>, outgoing: Option<TransferProgress>) {
        if incoming.is_none() && outgoing.is_none() {
            self.transfers = None;
        } else {
            **self.transfers.get_or_insert_default() = PendingTransfers { incoming, outgoing };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: TransferLimits = TransferLimits { packet_millis: 20_000, write_millis: 10_000, min_rate: 1_000 };

    #[test]
    fn silence_is_allowed_for_one_and_a_half_intervals_from_the_last_packet() {
        let mut client = Liveness::new(4, Tick(1_000));
        assert_eq!(client.deadline(&LIMITS), Some(Tick(7_000)));
        client.packet(Tick(6_500));
        assert_eq!(client.deadline(&LIMITS), Some(Tick(12_500)));
        assert_eq!(client.overdue(0, 0, Tick(12_499), &LIMITS), None);
        assert_eq!(client.overdue(0, 0, Tick(12_500), &LIMITS), Some(Overdue::KeepAlive));
        assert_eq!(Liveness::new(0, Tick(0)).deadline(&LIMITS), None);
    }

    #[test]
    fn a_partial_packet_times_out_only_below_the_minimum_rate() {
        for (rate, verdict) in [(2_000, None), (1, Some(Overdue::Packet)), (0, Some(Overdue::Packet))] {
            let mut client = Liveness::new(2, Tick(0));
            assert!(client.partial_packet(0, Tick(0)) && !client.partial_packet(5, Tick(1)));
            let found =
                (1..=100).find_map(|second| client.overdue(second * rate, 0, Tick(u64::from(second) * 1_000), &LIMITS));
            assert_eq!(found, verdict, "{rate} bytes a second");
        }
    }

    #[test]
    fn a_reader_times_out_only_below_the_minimum_rate() {
        let mut client = Liveness::new(0, Tick(0));
        client.waits_for_reader(Some(0), Tick(0));
        assert_eq!(client.overdue(0, 10_000, Tick(10_000), &LIMITS), None);
        client.waits_for_reader(Some(10_001), Tick(10_001));
        assert_eq!(client.overdue(0, 10_001, Tick(19_999), &LIMITS), None);
        assert_eq!(client.overdue(0, 10_001, Tick(20_000), &LIMITS), Some(Overdue::Write));
        client.waits_for_reader(None, Tick(20_000));
        assert_eq!(client.deadline(&LIMITS), None);
    }

    #[test]
    fn broker_pauses_do_not_count_towards_timeouts() {
        let mut client = Liveness::new(2, Tick(0));
        client.partial_packet(0, Tick(100));
        client.waits_for_reader(Some(0), Tick(100));
        client.excuse(Tick(60_000));
        assert_eq!(client.overdue(0, 0, Tick(60_000), &LIMITS), None);
        assert_eq!(client.deadline(&LIMITS), Some(Tick(70_000)));
        client.packet(Tick(60_001));
        client.excuse(Tick(5));
        assert_eq!(client.overdue(0, 0, Tick(62_000), &LIMITS), None, "it excuses nothing that came later");
    }

    /// An action of the client or the broker.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Packet,
        PartialPacket,
        Read,
        BrokerPauses,
    }

    fn steps_strategy() -> impl Strategy<Value = Vec<(Step, u64)>> {
        let step =
            prop_oneof![Just(Step::Packet), Just(Step::PartialPacket), Just(Step::Read), Just(Step::BrokerPauses)];
        proptest::collection::vec((step, 1..900_u64), 1..60)
    }

    proptest! {
        /// The client sends or reads faster than the minimum rate, at least every 900 ms, and then stops.
        #[test]
        fn only_a_client_that_stops_times_out(steps in steps_strategy()) {
            let limits = TransferLimits { packet_millis: 1_000, write_millis: 1_000, min_rate: 500 };
            let (mut client, mut now, mut received, mut written) = (Liveness::new(1, Tick(0)), Tick(0), 0, 0);
            for (step, gap) in steps {
                now = now.plus_millis(gap);
                // Any partial packet and any pending output keep making progress.
                received += 1_000;
                written += 1_000;
                client.waits_for_reader(matches!(step, Step::Read).then_some(written), now);
                match step {
                    Step::Packet | Step::Read => client.packet(now),
                    Step::PartialPacket => drop(client.partial_packet(received, now)),
                    Step::BrokerPauses => {
                        now = now.plus_millis(10_000);
                        client.excuse(now);
                    }
                }
                prop_assert_eq!(client.overdue(received, written, now, &limits), None);
            }
            let stopped = now;
            let mut found = None;
            while found.is_none() {
                now = client.deadline(&limits).expect("a client with a keep alive has one").max(now.plus_millis(1));
                found = client.overdue(received, written, now, &limits);
            }
            prop_assert!(now.since(stopped) <= 2_000, "found after {} ms", now.since(stopped));
        }
    }
}
