//! Formats and parses wall-clock time as RFC 3339, in UTC.

use crate::Wall;
use chrono::{DateTime, Datelike as _, NaiveDate, TimeDelta, Timelike as _};

/// The Gregorian calendar repeats every 400 years, which have 146,097 days.
const CALENDAR_CYCLE_YEARS: u64 = 400;
const CALENDAR_CYCLE_MILLIS: u64 = 146_097 * 86_400_000;

impl Wall {
    /// Formats the time as RFC 3339 with milliseconds: `2027-01-31T12:00:00.000Z`.
    #[must_use]
    pub fn to_date_time(self) -> String {
        // chrono supports only years up to 262,142, so whole 400-year calendar cycles are counted separately.
        let time = DateTime::UNIX_EPOCH + TimeDelta::milliseconds((self.0 % CALENDAR_CYCLE_MILLIS).cast_signed());
        let year = u64::from(time.year().unsigned_abs()) + self.0 / CALENDAR_CYCLE_MILLIS * CALENDAR_CYCLE_YEARS;
        let (month, day) = (time.month(), time.day());
        let (hour, minute, second) = (time.hour(), time.minute(), time.second());
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", self.0 % 1000)
    }

    /// The inverse of [`to_date_time`](Self::to_date_time). A date without a time means midnight. Fractional seconds
    /// are optional.
    #[must_use]
    pub fn from_date_time(text: &str) -> Option<Self> {
        let (date, time) = text.split_once('T').unwrap_or((text, "00:00:00Z"));
        let mut parts = date.split('-').map(parse_digits);
        let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
        let (clock, fraction) = match time.strip_suffix('Z')?.split_once('.') {
            Some((clock, fraction)) if fraction.len() <= 3 => (clock, parse_digits(&format!("{fraction:0<3}"))?),
            Some(_) => return None,
            None => (time.strip_suffix('Z')?, 0),
        };
        let mut time_parts = clock.split(':').map(parse_digits);
        let (hour, minute, second) = (time_parts.next()??, time_parts.next()??, time_parts.next()??);
        if parts.next().is_some() || time_parts.next().is_some() || !(1970..=9999).contains(&year) {
            return None;
        }
        let date = NaiveDate::from_ymd_opt(year.cast_signed(), month, day)?;
        let time = date.and_hms_milli_opt(hour, minute, second, fraction)?;
        time.and_utc().timestamp_millis().try_into().ok().map(Self)
    }

    /// Parses a date, or a time with any UTC offset. Beyond RFC 3339, it accepts the forms that people and databases
    /// write: without seconds, and with an offset in whole hours, without a colon or after a space.
    #[must_use]
    pub fn from_zoned_date_time(text: &str) -> Option<Self> {
        let text = text.to_ascii_uppercase();
        let Some((date, time)) = text.split_once(['T', ' ']) else { return Self::from_date_time(&text) };
        let (clock, zone) = time.split_at(time.find(['Z', '+', '-'])?);
        let (clock, fraction) = clock.trim_end().split_once('.').unwrap_or((clock.trim_end(), "0"));
        let fraction = Some(fraction).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))?;
        let seconds = if clock.matches(':').count() == 1 { ":00" } else { "" };
        let local = Self::from_date_time(&format!("{date}T{clock}{seconds}.{fraction:.3}Z"))?.0;
        let offset_millis = |offset: &str| {
            let (hours, minutes) = match offset.split_once(':') {
                Some(parts) => parts,
                None if offset.len() == "00".len() => (offset, "00"),
                None => offset.split_at_checked(2).filter(|(_, minutes)| minutes.len() == 2)?,
            };
            Some(Self::from_date_time(&format!("1970-01-01T{hours}:{minutes}:00Z"))?.0)
        };
        match zone.split_at(1) {
            ("Z", "") => Some(Self(local)),
            ("+", offset) => local.checked_sub(offset_millis(offset)?).map(Self),
            ("-", offset) => local.checked_add(offset_millis(offset)?).map(Self),
            _ => None,
        }
    }
}

fn parse_digits(text: &str) -> Option<u32> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_times_survive_a_round_trip() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_102_444_799_000, "2099-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(Wall(millis).to_date_time(), text);
            assert_eq!(Wall::from_date_time(text), Some(Wall(millis)), "{text}");
        }
        assert_eq!(Wall::from_date_time("2000-02-29"), Some(Wall(951_782_400_000)));
        assert_eq!(Wall::from_date_time("1970-01-01T00:00:01Z"), Some(Wall(1_000)));
        for wrong in [
            "",
            "2027",
            "2027-02-30",
            "2027-13-01",
            "2027-00-10",
            "2027-01-01T25:00:00Z",
            "2027-01-01T00:00:00",
            "+2027-01-01",
            "1969-12-31",
            "2027-01-01T00:00:00.1234Z",
            "2027-01-01-01",
            "2016-12-31T23:59:60Z",
            "10000-01-01",
            "2027-18446744073709551615-01",
        ] {
            assert_eq!(Wall::from_date_time(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn formats_years_beyond_9999() {
        assert_eq!(Wall(253_402_300_799_999).to_date_time(), "9999-12-31T23:59:59.999Z");
        assert_eq!(Wall(253_402_300_800_000).to_date_time(), "10000-01-01T00:00:00.000Z");
        assert_eq!(Wall(u64::MAX).to_date_time(), "584556019-04-03T14:25:51.615Z");
    }
}
