//! The deadlines of one connection.

use crate::core::connection::Connection;
use crate::core::disconnect::DisconnectCause;
use crate::core::outbound::client::CloseReason;
use nightjar_base::Tick;
use nightjar_flow::Overdue;

impl Connection {
    fn next_deadline(&self) -> Option<Tick> {
        let credentials = self.credentials_expire_at.map(|at| {
            let remaining_ms = at.0.saturating_sub(self.broker.clock.now().0);
            self.broker.clock.tick().plus_millis(remaining_ms)
        });
        self.liveness.deadline(&self.limits.transfer).into_iter().chain(credentials).min()
    }

    pub(crate) fn schedule_deadline(&mut self) {
        // Schedule a check even if there is no other deadline, so that a socket that stays full is detected.
        let latest = self.broker.clock.tick().plus_millis(self.limits.transfer.write_millis);
        self.schedule_deadline_check_at(self.next_deadline().map_or(latest, |deadline| deadline.min(latest)));
    }

    fn schedule_deadline_check_at(&mut self, deadline: Tick) {
        self.cancel_deadline();
        self.timer_slot = self.client.event_loop.timers.schedule(&self.client, deadline);
    }

    pub(crate) fn cancel_deadline(&self) {
        self.client.event_loop.timers.cancel(&self.client, self.timer_slot);
    }

    /// Ends the connection if a deadline has passed, unless input that has already arrived meets that deadline. Time
    /// during which the broker was not reading, or was suspended, does not count towards a deadline.
    pub(crate) fn check_deadlines(&mut self) -> Result<(), DisconnectCause> {
        self.liveness.excuse(self.client.event_loop.timers.thread_resumed_at());
        if self.liveness.deadline(&self.limits.transfer).is_some_and(|deadline| deadline <= self.broker.clock.tick()) {
            self.read_available_bytes()?;
        }
        if let Some(overdue) = self.overdue_deadline() {
            return Err(overdue.into());
        }
        if self.credentials_expired(self.broker.clock.now()) {
            return Err(DisconnectCause::ClosedByBroker(CloseReason::Expired));
        }
        self.schedule_deadline();
        Ok(())
    }

    fn overdue_deadline(&mut self) -> Option<Overdue> {
        let now = self.broker.clock.tick();
        if self.backpressure_pause.is_some() && !self.may_read_ahead() {
            // A client that is blocked in a write may be unable to read, so its write timeout is extended too. The
            // exception is a client with so many unread responses that it evidently never reads.
            if self.client.lock().has_too_many_responses() {
                self.liveness.excuse_sender(now);
            } else {
                self.liveness.excuse(now);
            }
        }
        let written = self.client.retry_blocked_write();
        self.liveness.waits_for_reader(written, now);
        let received = self.received_bytes.wrapping_add(self.client.stream.unfinished() as u32);
        self.liveness.overdue(received, written.unwrap_or(0), now, &self.limits.transfer)
    }
}
