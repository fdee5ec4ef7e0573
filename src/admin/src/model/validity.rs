//! Decides when a certificate is about to expire, for both alerts and the log.

use nightjar_base::Wall;

const MINUTE_MILLIS: u64 = 60_000;
const HOUR_MILLIS: u64 = 60 * MINUTE_MILLIS;
const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;
/// The maximum time before a certificate's expiry at which the warning starts.
const MAX_WARNING_PERIOD_MILLIS: u64 = 14 * DAY_MILLIS;
/// The same for a CA or a device, whose replacement takes longer.
const MAX_FLEET_WARNING_PERIOD_MILLIS: u64 = 90 * DAY_MILLIS;
/// A device whose certificate has a shorter lifetime must be renewing it automatically.
const MIN_WATCHED_LIFETIME_MILLIS: u64 = 2 * DAY_MILLIS;

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// When the certificate becomes valid.
    pub from: Wall,
    /// When the certificate expires.
    pub until: Wall,
}

impl Validity {
    /// Creates a validity period.
    #[must_use]
    pub fn new(from: Wall, until: Wall) -> Self {
        Self { from, until }
    }

    /// Whether less than a quarter of the lifetime and less than 14 days remain.
    ///
    /// Automatic renewal usually runs when a third remains, so a warning means that it has failed.
    #[must_use]
    pub fn needs_renewal(self, now: Wall) -> bool {
        self.ends_within(MAX_WARNING_PERIOD_MILLIS, now)
    }

    /// Like [`Self::needs_renewal`], with 90 days, for the certificate of a CA or a device.
    #[must_use]
    pub fn needs_fleet_renewal(self, now: Wall) -> bool {
        self.until.0.saturating_sub(self.from.0) >= MIN_WATCHED_LIFETIME_MILLIS
            && self.ends_within(MAX_FLEET_WARNING_PERIOD_MILLIS, now)
    }

    fn ends_within(self, max_notice_millis: u64, now: Wall) -> bool {
        let notice = (self.until.0.saturating_sub(self.from.0) / 4).min(max_notice_millis);
        now.0.saturating_add(notice) >= self.until.0
    }

    /// The time until expiry as text, such as `3 days` or `20 hours`.
    #[must_use]
    pub fn remaining(self, now: Wall) -> String {
        let left = self.until.0.saturating_sub(now.0);
        let units = [(DAY_MILLIS, "days"), (HOUR_MILLIS, "hours"), (MINUTE_MILLIS, "minutes")];
        match units.into_iter().find(|(unit, _)| left >= 2 * unit) {
            Some((unit, name)) => format!("{} {name}", left / unit),
            None => "less than 2 minutes".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_period_scales_with_the_lifetime() {
        for (days, notice_hours, text) in
            [(825, 336, "14 days"), (90, 336, "14 days"), (45, 270, "11 days"), (6, 36, "36 hours")]
        {
            let validity = Validity::new(Wall(DAY_MILLIS), Wall((days + 1) * DAY_MILLIS));
            let start = Wall(validity.until.0 - notice_hours * HOUR_MILLIS);
            assert!(!validity.needs_renewal(Wall(start.0 - 1)) && validity.needs_renewal(start), "{days}");
            assert_eq!(validity.remaining(start), text);
        }
    }
}
