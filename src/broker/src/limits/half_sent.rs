//! Memory for handshakes and CONNECT packets that have not arrived as a whole, of all clients that have not been let in.
//!
//! Each may begin a CONNECT as large as its limit allows, and very many can do so at once. So these bytes have a limit of
//! their own: a part of `limits.memory_high_watermark`. For clients that are connected see
//! `connection::unfinished`.

use crate::Broker;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The first bytes of each client are not counted: they hold nearly every packet as a whole, and a CONNECT.
const FREE_BYTES: usize = 4 * 1024;
/// The part of the mark that all of them together may take beyond that.
const ARRIVING_PART: u64 = 16;

/// The bytes of all half-sent packets, without the first ones of each client.
#[derive(Debug, Default)]
pub(crate) struct HalfSent(AtomicUsize);

impl HalfSent {
    /// Bytes now.
    fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed) as u64
    }

    /// Replaces a client's `share` by what it holds now, `bytes`. Returns whether it has grown.
    fn update(&self, share: &mut usize, bytes: usize) -> bool {
        let (before, now) = (*share, bytes.saturating_sub(FREE_BYTES));
        *share = now;
        if now > before {
            self.0.fetch_add(now - before, Ordering::Relaxed);
        } else if now < before {
            self.0.fetch_sub(before - now, Ordering::Relaxed);
        }
        now > before
    }
}

/// What a client that has not been let in holds of handshakes and CONNECT, until it is dropped.
pub(crate) struct ArrivingShare<'b> {
    broker: &'b Broker,
    share: parking_lot::Mutex<usize>,
}

impl<'b> ArrivingShare<'b> {
    pub(crate) fn new(broker: &'b Broker) -> Self {
        Self { broker, share: parking_lot::Mutex::default() }
    }

    /// Notes that it holds `bytes` now. Returns false if that is more than the first few, and memory is above its mark or
    /// all of these clients together hold too much.
    pub(crate) fn may_hold(&self, bytes: usize) -> bool {
        let (broker, mut share) = (self.broker, self.share.lock());
        if !broker.half_sent.update(&mut share, bytes) {
            return true;
        }
        let mark = broker.limits.load().memory_mark;
        !(broker.pressure.memory() && mark != u64::MAX) && broker.half_sent.total() <= mark / ARRIVING_PART
    }
}

impl Drop for ArrivingShare<'_> {
    fn drop(&mut self) {
        self.broker.half_sent.update(self.share.get_mut(), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_beyond_the_first_bytes_is_counted() {
        let (all, mut one, mut other) = (HalfSent::default(), 0, 0);
        assert!(!all.update(&mut one, FREE_BYTES));
        assert!(all.update(&mut one, FREE_BYTES + 10) && all.update(&mut other, FREE_BYTES + 5));
        assert_eq!(all.total(), 15);
        assert!(!all.update(&mut one, FREE_BYTES + 3) && !all.update(&mut other, 0));
        assert_eq!((all.total(), one, other), (3, 3, 0));
    }
}
