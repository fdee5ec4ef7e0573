//! When and how a bridge connects again: the next address, an older version of MQTT, and how long it waits.

use super::connect_remote::ConnectError;
use super::remote_traits::ConnectForm;
use super::status::BridgeState;
use super::task::{BridgeTask, POLL_INTERVAL};
use nightjar_base::{Tick, Wall, millis};
use nightjar_platform::{entropy, task};
use std::time::Duration;

/// For how many milliseconds after a connection a remote that closes at the same CONNECT counts as starting.
const STARTING_MS: u64 = 30_000;

/// The variant of the protocol that is tried.
#[derive(Debug, Default)]
pub(super) struct ProtocolChoice {
    /// Its place among the variants, preferred one first.
    pub(super) index: usize,
    /// It was chosen, or CONNECT was simplified, because the remote closed the connection at others without an answer. It may
    /// only have been starting.
    pub(super) is_guess: bool,
    /// The preferred variant was tried again after that.
    pub(super) is_rechecked: bool,
    /// What the remote has accepted before that.
    working: Option<(usize, ConnectForm)>,
    /// The address that has last taken the preferred variant in its complete form, and when that connection ended.
    pub(super) last_complete: Option<(String, Tick)>,
}

impl ProtocolChoice {
    /// Begins with the preferred variant once more. False if that was done before.
    pub(super) fn recheck(&mut self, form: &mut ConnectForm) -> bool {
        if std::mem::replace(&mut self.is_rechecked, true) {
            return false;
        }
        self.working = Some((self.index, *form));
        (self.index, *form) = (0, ConnectForm::Complete);
        true
    }

    /// Whether a close without an answer may be due to what CONNECT says. A guess that meets the remote as it returns takes a
    /// second connection, and what the first has brought with QoS 0 is lost.
    pub(super) fn may_guess(&self, address: &str, now: Tick) -> bool {
        self.last_complete.as_ref().is_none_or(|(at, ended)| at != address || now.since(*ended) >= STARTING_MS)
    }

    /// Returns to what has worked before the recheck, if there was one.
    pub(super) fn use_working(&mut self, form: &mut ConnectForm) -> bool {
        let Some(working) = self.working.take() else { return false };
        ((self.index, *form), self.is_guess) = (working, true);
        true
    }
}

impl BridgeTask {
    /// Chooses the protocol variant for the next round of attempts.
    pub(super) fn next_protocol(&mut self, error: &ConnectError, variants: usize) {
        match error {
            ConnectError::Version(_) => self.protocol.index = (self.protocol.index + 1) % variants,
            ConnectError::Silent => {
                (self.protocol.index, self.protocol.is_guess) = ((self.protocol.index + 1) % variants, true);
                self.traits.silent(self.protocol.index == 0, self.clock.tick());
            }
            // All variants were tried: the remote may only be starting.
            ConnectError::NoAnswer => (self.protocol.index, self.protocol.is_guess) = (0, false),
            _ => {}
        }
    }

    /// Switches to the next address.
    pub(super) fn next_address(&mut self) {
        self.address_index = (self.address_index + 1) % self.config.bridge.address.len();
    }

    /// Switches to the first address. What another one speaks says nothing about it.
    pub(super) fn return_to_primary(&mut self) {
        if std::mem::take(&mut self.address_index) != 0 {
            self.protocol = ProtocolChoice::default();
        }
    }

    /// Waits before the next attempt. True if there is another command.
    pub(super) async fn back_off(&mut self) -> bool {
        let bridge = &self.config.bridge;
        // The delay grows only after all addresses have failed.
        let round = self.failures / u32::try_from(bridge.address.len()).unwrap_or(u32::MAX).max(1);
        let wait = backoff(millis(bridge.retry_base), millis(bridge.retry_cap), round, entropy::u64());
        self.failures = self.failures.saturating_add(1);
        self.set_state(BridgeState::Waiting);
        let until = self.clock.now().0.saturating_add(wait);
        self.status.update(|status| status.retry_at = Some(Wall(until)));
        let deadline = self.clock.tick().plus_millis(wait);
        while self.clock.tick() < deadline {
            self.queue_state().await;
            let remaining = deadline.since(self.clock.tick()).min(millis(POLL_INTERVAL));
            tokio::select! {
                _ = self.commands.changed() => return true,
                () = task::sleep(Duration::from_millis(remaining)) => {}
            }
        }
        false
    }
}

/// Milliseconds to wait after `failures` in a row: doubled after each, up to `cap`, then varied by up to a half with
/// `random`, so that many bridges that lost the same remote do not reconnect at the same time.
fn backoff(base: u64, cap: u64, failures: u32, random: u64) -> u64 {
    let wait = base.saturating_mul(1 << failures.min(20)).min(cap);
    wait / 2 + random % (wait + 1)
}

#[cfg(test)]
mod tests {
    use super::backoff;

    #[test]
    fn backoff_grows_to_its_cap_with_jitter() {
        for (failures, wait) in [(0, 1_000), (1, 2_000), (5, 32_000), (6, 60_000), (1_000, 60_000)] {
            assert_eq!(backoff(1_000, 60_000, failures, 0), wait / 2, "{failures}");
            assert_eq!(backoff(1_000, 60_000, failures, wait), wait / 2 + wait, "{failures}");
        }
        assert_eq!(backoff(u64::MAX, u64::MAX - 1, 3, 0), (u64::MAX - 1) / 2);
    }
}
