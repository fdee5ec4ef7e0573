//! Per-second rates, averaged over the last few seconds.

use nightjar_base::Tick;
use nightjar_broker::Totals;
use serde::Serialize;
use std::collections::VecDeque;

/// The number of seconds over which rates are averaged.
const RATE_WINDOW_SECONDS: usize = 10;

/// Recent samples of the counters, one per second.
#[derive(Default)]
pub(crate) struct CounterSamples(VecDeque<(Tick, Totals)>);

/// Per-second rates, averaged over the last 10 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Rates {
    /// PUBLISH packets received per second.
    pub(crate) publish_received: f64,
    /// PUBLISH packets sent per second.
    pub(crate) publish_sent: f64,
    /// Bytes received per second.
    pub(crate) bytes_received: f64,
    /// Bytes sent per second.
    pub(crate) bytes_sent: f64,
    /// Messages dropped per second.
    pub(crate) dropped: f64,
}

impl CounterSamples {
    pub(crate) fn add(&mut self, now: Tick, totals: Totals) {
        self.0.push_back((now, totals));
        if self.0.len() > RATE_WINDOW_SECONDS + 1 {
            self.0.pop_front();
        }
    }

    /// The rates between the oldest sample and now.
    pub(crate) fn rates(&self, now: Tick, totals: &Totals) -> Rates {
        let Some((since, oldest)) = self.0.front() else { return Rates::default() };
        let millis = now.since(*since);
        if millis == 0 {
            return Rates::default();
        }
        let dropped = |totals: &Totals| totals.dropped().map(|(_, count)| count).sum::<u64>();
        #[allow(clippy::cast_precision_loss, reason = "a rate of 2^53 a second is not measured to the last digit")]
        let rate = |now: u64, before: u64| {
            // Round to one decimal place, because the measurement is no more precise than that.
            (now.saturating_sub(before) as f64 * 10_000.0 / millis as f64).round() / 10.0
        };
        Rates {
            publish_received: rate(totals.publish_received, oldest.publish_received),
            publish_sent: rate(totals.publish_sent, oldest.publish_sent),
            bytes_received: rate(totals.bytes_received, oldest.bytes_received),
            bytes_sent: rate(totals.bytes_sent, oldest.bytes_sent),
            dropped: rate(dropped(totals), dropped(oldest)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_last_seconds() {
        let mut samples = CounterSamples::default();
        let at = |count| Totals { publish_received: count, dropped_slow: count / 10, ..Totals::default() };
        assert_eq!(samples.rates(Tick(0), &at(5)), Rates::default());
        for second in 0..100 {
            samples.add(Tick(second * 1000), at(second * second));
        }
        let rates = samples.rates(Tick(99_000), &at(99 * 99));
        assert!((rates.publish_received - 188.0).abs() < 0.01, "{rates:?}");
        assert!(rates.dropped > 18.0 && rates.dropped < 19.0, "{rates:?}");
    }
}
