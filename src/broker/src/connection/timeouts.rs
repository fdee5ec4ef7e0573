//! Deadlines and publish rates of one connection.

use crate::connection::timers;
use crate::connection::{Connection, DisconnectCause};
use crate::limits::Limits;
use crate::limits::quotas::Throttle;
use crate::outbound::client::CloseReason;
use crate::stats;
use nightjar_base::Tick;
use nightjar_config::RatePolicy;
use nightjar_flow::Overdue;
use nightjar_mqtt::{Frame, PacketType, ReasonCode};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// How often a client that waits for a quorum looks for one.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Connection {
    /// Reloads the limits if they have changed.
    pub(crate) fn refresh_limits(&mut self) {
        let limits = self.client.info.ingress.listener.limits();
        if !Arc::ptr_eq(&limits, &self.limits) {
            let limits = limits.after(&self.limits);
            if (limits.rate, limits.user_rate) != (self.limits.rate, self.limits.user_rate) {
                self.refresh_rates(&limits);
            }
            self.limits = limits;
        }
    }

    fn refresh_rates(&mut self, limits: &Limits) {
        match &self.user_quota {
            Some(quota) => quota.set_rate(limits.user_rate),
            // Users were not counted when this client connected. Count it now, even if there are too many.
            None => self.user_quota = self.broker.count_late(&self.client.info.identity, limits).map(Box::new),
        }
        let user = self.user_quota.as_ref().map(|quota| (limits.user_rate, &quota.rates));
        self.throttle = Throttle::new(limits.rate, user);
    }

    /// Holds a client back that publishes too much, or ends its connection.
    #[inline]
    pub(crate) fn throttle(&mut self) -> Result<(), DisconnectCause> {
        let Some(throttle) = &mut self.throttle else { return Ok(()) };
        let wait = throttle.charge(self.broker.clock.tick());
        if wait == 0 || self.ending {
            return Ok(());
        }
        stats::add(|s| &s.throttled, 1);
        if self.limits.rate_policy == RatePolicy::Disconnect {
            return Err(DisconnectCause::Violation(
                ReasonCode::MessageRateTooHigh,
                "published more in a second than it may",
            ));
        }
        self.pause = Some(Box::pin(task::sleep(Duration::from_millis(wait))));
        Ok(())
    }

    /// Holds a client back while this node may not acknowledge, which mostly lasts until the cluster has a new leader.
    /// A refused client would discard its message. Returns true if `frame` has to wait.
    #[inline]
    pub(crate) fn waits_for_quorum(&mut self, frame: &Frame<'_>, is_resuming: bool) -> bool {
        let is_promise =
            frame.kind == PacketType::Subscribe || (frame.kind == PacketType::Publish && frame.flags & 6 != 0);
        // After a pause of the process even a message of QoS 0 could reach clients that have moved.
        let waits = (is_resuming && frame.kind == PacketType::Publish)
            || (is_promise && self.broker.cluster.lacks_quorum_for_now());
        if !waits || self.ending {
            return false;
        }
        self.pause = Some(Box::pin(task::sleep(QUORUM_CHECK_INTERVAL)));
        true
    }

    fn deadline(&self) -> Option<Tick> {
        let credentials = self.credentials_expire.map(|at| {
            let left = at.0.saturating_sub(self.broker.clock.now().0);
            self.broker.clock.tick().plus_millis(left)
        });
        self.liveness.deadline(&self.limits.transfer).into_iter().chain(credentials).min()
    }

    pub(crate) fn schedule_deadline(&mut self) {
        // A blocked socket must be checked even without another deadline.
        let latest = self.broker.clock.tick().plus_millis(self.limits.transfer.write_millis);
        self.schedule_at(self.deadline().map_or(latest, |deadline| deadline.min(latest)));
    }

    fn schedule_at(&mut self, deadline: Tick) {
        self.cancel_deadline();
        self.timer_slot = Some(timers::schedule(&self.client, deadline));
    }

    pub(crate) fn cancel_deadline(&mut self) {
        if let Some(slot) = self.timer_slot.take() {
            timers::cancel(&self.client, slot);
        }
    }

    /// Ends the connection if its client is late, after reading everything that it has sent. Time in which the broker
    /// did not read, or did not run, does not count.
    pub(crate) fn check_deadlines(&mut self) -> Result<(), DisconnectCause> {
        self.liveness.excuse(timers::resumed_at());
        if self.liveness.deadline(&self.limits.transfer).is_some_and(|deadline| deadline <= self.broker.clock.tick()) {
            self.read_available()?;
        }
        if let Some(overdue) = self.is_late() {
            return Err(overdue.into());
        }
        if self.credentials_expired(self.broker.clock.now()) {
            return Err(DisconnectCause::Told(CloseReason::Expired));
        }
        self.schedule_deadline();
        Ok(())
    }

    fn is_late(&mut self) -> Option<Overdue> {
        let now = self.broker.clock.tick();
        if self.pause.is_some() && !self.may_read_ahead() {
            // A client that is stuck writing to us may not read meanwhile. But one that leaves this many answers unread
            // never reads.
            if self.client.lock().has_many_answers() {
                self.liveness.excuse_sender(now);
            } else {
                self.liveness.excuse(now);
            }
        }
        let written = self.client.write_blocked();
        self.liveness.waits_for_reader(written, now);
        let received = self.received.wrapping_add(self.client.stream.unfinished() as u32);
        self.liveness.overdue(received, written.unwrap_or(0), now, &self.limits.transfer)
    }
}

impl From<Overdue> for DisconnectCause {
    fn from(overdue: Overdue) -> Self {
        match overdue {
            Overdue::KeepAlive => Self::KeepAlive,
            Overdue::Packet => Self::PacketTimeout,
            Overdue::Write => Self::WriteTimeout,
        }
    }
}
