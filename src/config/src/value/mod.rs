//! Value types: integers, sizes and durations with units, keywords and paths.
//!
//! A type parses a value, describes the values that it expects, and formats a value as TOML. In a configuration, zero
//! never means "unlimited", which is a separate keyword.

pub(crate) mod network;

use nightjar_base::{
    AMBIGUOUS_UNIT_ADVICE, DURATION_UNITS, DurationError, SIZE_UNITS, millis, parse_duration, parse_size,
};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// A value before validation. Values from a file have a type, and values from the environment or `--set` are untyped
/// text.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RawValue {
    Flag(bool),
    Number(i128),
    Fraction(f64),
    Text(String),
    /// Untyped text, which may be parsed as any type.
    Untyped(String),
    /// A list; elements that are not strings are converted to text.
    List(Vec<String>),
    Table,
}

impl RawValue {
    /// Formats the value for an error message: one line without control characters.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Flag(flag) => flag.to_string(),
            Self::Number(number) => number.to_string(),
            Self::Fraction(number) => number.to_string(),
            Self::Text(text) | Self::Untyped(text) => {
                // A `#` alone is a topic wildcard, not part of a URL.
                let shown = if text.contains("://") || text.contains(['@', '?']) {
                    crate::masking::mask_http_paths(&network::shown_address(text))
                } else {
                    text.clone()
                };
                quote(&shown.chars().take(80).collect::<String>())
            }
            Self::List(_) => "a list".to_owned(),
            Self::Table => "a table".to_owned(),
        }
    }

    /// Like [`Self::describe`], for an invalid address. Masks most of a text without `://`, which may be a secret
    /// webhook path or a connection string.
    pub(crate) fn describe_address(&self) -> String {
        let cut = self.text().filter(|text| !text.contains("://")).and_then(|text| {
            let shown = network::shown_address(text);
            Some(format!("{}***", &shown[..=shown.find(['/', '=', ' '])?]))
        });
        cut.map_or_else(|| self.describe(), |text| Self::Text(text).describe())
    }

    /// Advice for an invalid value that has the ambiguous unit `M`, as the end of an error message.
    pub(crate) fn unit_advice(&self) -> String {
        let is_ambiguous = |text: &String| {
            matches!(parse_duration(text.rsplit('=').next().unwrap_or(text)), Err(DurationError::Ambiguous(_)))
        };
        if self.texts().iter().any(is_ambiguous) { format!("; {AMBIGUOUS_UNIT_ADVICE}") } else { String::new() }
    }

    /// The text, or the entries of the list.
    pub(crate) fn texts(&self) -> &[String] {
        match self {
            Self::Text(text) | Self::Untyped(text) => std::slice::from_ref(text),
            Self::List(entries) => entries,
            _ => &[],
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Untyped(text) => Some(text),
            _ => None,
        }
    }

    fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Untyped(text) => text.replace('_', "").parse().ok(),
            _ => None,
        }
    }
}

/// Parses, formats and describes the values of a setting.
pub(crate) trait ValueType<T> {
    /// Whether the whole value is secret, so that even an error message must not quote it.
    const IS_SECRET: bool = false;
    /// Whether the value is arbitrary text, so that a variable in it may hold a secret.
    const IS_FREE_TEXT: bool = false;
    /// Parses a value; `None` if it is invalid.
    fn read(&self, found: &RawValue) -> Option<T>;
    /// The value as TOML.
    fn show(&self, value: &T) -> String;
    /// Describes the valid values, as a phrase that follows "expected" in an error message.
    fn expected(&self) -> String;
    /// The text that `show` may mask, for detecting changes. Nodes compare its digest, so releases must agree on it.
    fn masked_text(&self, _: &T) -> Option<String> {
        None
    }
    /// The files or directories that the value names.
    fn paths(&self, _: &T) -> Vec<PathBuf> {
        Vec::new()
    }
}

/// The value type of a boolean setting: `true` or `false`.
pub(crate) struct Flag;

impl ValueType<bool> for Flag {
    fn read(&self, found: &RawValue) -> Option<bool> {
        match found {
            RawValue::Flag(flag) => Some(*flag),
            RawValue::Untyped(text) => text.parse().ok(),
            _ => None,
        }
    }

    fn show(&self, value: &bool) -> String {
        value.to_string()
    }

    fn expected(&self) -> String {
        "true or false".to_owned()
    }
}

/// The value type of a whole number within a range.
pub(crate) struct Count<T>(pub(crate) RangeInclusive<T>);

/// Error messages omit a range's upper bound if it is larger than this.
const MAX_SHOWN_BOUND: i128 = 1_000_000_000_000;

impl<T> ValueType<T> for Count<T>
where
    T: Copy + PartialOrd + Display + TryFrom<i128> + TryInto<i128>,
{
    fn read(&self, found: &RawValue) -> Option<T> {
        T::try_from(found.as_integer()?).ok().filter(|number| self.0.contains(number))
    }

    fn show(&self, value: &T) -> String {
        value.to_string()
    }

    fn expected(&self) -> String {
        if (*self.0.end()).try_into().is_ok_and(|end: i128| end > MAX_SHOWN_BOUND) {
            return format!("an integer of at least {}", self.0.start());
        }
        format!("an integer from {} to {}", self.0.start(), self.0.end())
    }
}

/// The value type of a size within a range: `"64KiB"`, `"1.5MB"`, or a bare number of bytes.
pub(crate) struct Size<T>(pub(crate) RangeInclusive<T>);

impl<T> ValueType<T> for Size<T>
where
    T: Copy + PartialOrd + TryFrom<u64> + TryInto<u64>,
{
    fn read(&self, found: &RawValue) -> Option<T> {
        let bytes = match found.as_integer() {
            Some(number) => u64::try_from(number).ok()?,
            None => parse_size(found.text()?)?,
        };
        T::try_from(bytes).ok().filter(|size| self.0.contains(size))
    }

    fn show(&self, value: &T) -> String {
        quote(&show_size((*value).try_into().unwrap_or(u64::MAX)))
    }

    fn expected(&self) -> String {
        let [from, to] = [self.0.start(), self.0.end()].map(|end| show_size((*end).try_into().unwrap_or(u64::MAX)));
        format!("a size from {from} to {to}, such as \"64KiB\", \"2MB\" or a number of bytes")
    }
}

/// The value type of a time of day, `"HH:MM"`. The value is the time since midnight.
pub(crate) struct TimeOfDay;

impl ValueType<Duration> for TimeOfDay {
    fn read(&self, found: &RawValue) -> Option<Duration> {
        let time = nightjar_base::Wall::from_date_time(&format!("1970-01-01T{}:00Z", found.text()?))?;
        Some(Duration::from_millis(time.0))
    }

    fn show(&self, value: &Duration) -> String {
        let minutes = value.as_secs() / 60;
        quote(&format!("{:02}:{:02}", minutes / 60, minutes % 60))
    }

    fn expected(&self) -> String {
        r#"a time of day from "00:00" to "23:59""#.to_owned()
    }
}

/// The factor by which a month of 30 days is longer than a minute.
const MINUTES_PER_MONTH: u32 = 30 * 24 * 60;
/// The duration that error messages and the manual show as an example.
const EXAMPLE_DURATION: Duration = Duration::from_secs(5);

/// `DurationRange(min, max)` accepts a duration within these bounds, such as `"500ms"`, `"1h30m"` or `"7d"`. The unit is
/// required, since a bare number would be ambiguous. `M` means minutes only if as many months would exceed `max`.
pub(crate) struct DurationRange(pub(crate) Duration, pub(crate) Duration);

impl ValueType<Duration> for DurationRange {
    fn read(&self, found: &RawValue) -> Option<Duration> {
        let duration = match parse_duration(found.text()?) {
            Ok(duration) => duration,
            Err(DurationError::Ambiguous(minutes))
                if minutes.is_zero() || minutes.saturating_mul(MINUTES_PER_MONTH) > self.1 =>
            {
                minutes
            }
            Err(_) => return None,
        };
        (self.0 <= duration && duration <= self.1).then_some(duration)
    }

    fn show(&self, value: &Duration) -> String {
        quote(&show_duration(*value))
    }

    fn expected(&self) -> String {
        format!(
            "a duration from {} to {} with a unit, such as {}",
            show_duration(self.0),
            show_duration(self.1),
            self.show(&EXAMPLE_DURATION.clamp(self.0, self.1))
        )
    }
}

/// The value type of an MQTT keep alive interval: a duration in whole seconds that fits in two bytes.
pub(crate) struct KeepAlive;

const KEEP_ALIVE_RANGE: DurationRange = DurationRange(Duration::from_secs(1), Duration::from_secs(u16::MAX as u64));

impl ValueType<u16> for KeepAlive {
    fn read(&self, found: &RawValue) -> Option<u16> {
        let duration = KEEP_ALIVE_RANGE.read(found).filter(|duration| duration.subsec_nanos() == 0)?;
        u16::try_from(duration.as_secs()).ok()
    }

    fn show(&self, value: &u16) -> String {
        KEEP_ALIVE_RANGE.show(&Duration::from_secs(u64::from(*value)))
    }

    fn expected(&self) -> String {
        "a duration of whole seconds from 1s to 65535s, such as \"60s\"".to_owned()
    }
}

/// An optional setting. `OrKeyword(keyword, inner)` reads `keyword` as `None`, and anything else with the value type
/// `inner`.
pub(crate) struct OrKeyword<Inner>(pub(crate) &'static str, pub(crate) Inner);

impl<T, Inner: ValueType<T>> ValueType<Option<T>> for OrKeyword<Inner> {
    const IS_SECRET: bool = Inner::IS_SECRET;
    const IS_FREE_TEXT: bool = Inner::IS_FREE_TEXT;

    fn read(&self, found: &RawValue) -> Option<Option<T>> {
        if found.text() == Some(self.0) { Some(None) } else { self.1.read(found).map(Some) }
    }

    fn show(&self, value: &Option<T>) -> String {
        value.as_ref().map_or_else(|| quote(self.0), |value| self.1.show(value))
    }

    fn expected(&self) -> String {
        format!("{}, or \"{}\"", self.1.expected(), self.0)
    }

    fn masked_text(&self, value: &Option<T>) -> Option<String> {
        self.1.masked_text(value.as_ref()?)
    }

    fn paths(&self, value: &Option<T>) -> Vec<PathBuf> {
        value.iter().flat_map(|value| self.1.paths(value)).collect()
    }
}

/// A limit that can be turned off. `OrUnlimited(sentinel, inner)` reads `"unlimited"` as the number `sentinel`, so that
/// callers need no `Option`, and anything else with the value type `inner`.
pub(crate) struct OrUnlimited<Sentinel, Inner>(pub(crate) Sentinel, pub(crate) Inner);

impl<T: Copy + PartialEq, Inner: ValueType<T>> ValueType<T> for OrUnlimited<T, Inner> {
    fn read(&self, found: &RawValue) -> Option<T> {
        if found.text() == Some("unlimited") { Some(self.0) } else { self.1.read(found) }
    }

    fn show(&self, value: &T) -> String {
        if *value == self.0 { quote("unlimited") } else { self.1.show(value) }
    }

    fn expected(&self) -> String {
        format!("{}, or \"unlimited\"", self.1.expected())
    }
}

/// The value type of a setting that takes one of several keywords, each of which maps to a value.
pub(crate) struct OneOf<T: 'static>(pub(crate) &'static [(&'static str, T)]);

impl<T: PartialEq> OneOf<T> {
    /// The keyword for a value.
    pub(crate) fn keyword(&self, value: &T) -> &'static str {
        self.0.iter().find(|(_, known)| known == value).map_or("", |(keyword, _)| *keyword)
    }
}

impl<T: Copy + PartialEq> ValueType<T> for OneOf<T> {
    fn read(&self, found: &RawValue) -> Option<T> {
        let text = found.text()?;
        self.0.iter().find(|(keyword, _)| *keyword == text).map(|(_, value)| *value)
    }

    fn show(&self, value: &T) -> String {
        quote(self.keyword(value))
    }

    fn expected(&self) -> String {
        let keywords: Vec<String> = self.0.iter().map(|(keyword, _)| quote(keyword)).collect();
        format!("one of {}", keywords.join(", "))
    }
}

/// The value type of a file or directory path.
pub(crate) struct FilePath;

impl ValueType<PathBuf> for FilePath {
    fn read(&self, found: &RawValue) -> Option<PathBuf> {
        found.text().filter(|text| !text.is_empty() && !text.contains('\0')).map(PathBuf::from)
    }

    fn show(&self, value: &PathBuf) -> String {
        quote(&value.to_string_lossy())
    }

    fn expected(&self) -> String {
        "a path".to_owned()
    }

    fn paths(&self, value: &PathBuf) -> Vec<PathBuf> {
        vec![value.clone()]
    }
}

/// The value type of any non-empty string.
pub(crate) struct AnyString;

impl ValueType<String> for AnyString {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<String> {
        found.text().filter(|text| !text.is_empty()).map(str::to_owned)
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }

    fn expected(&self) -> String {
        "a string".to_owned()
    }
}

/// The value type of a topic name prefix.
pub(crate) struct TopicPrefix;

impl ValueType<String> for TopicPrefix {
    fn read(&self, found: &RawValue) -> Option<String> {
        let is_prefix = |text: &&str| !text.is_empty() && text.len() <= 1024 && !text.contains(['+', '#', '\0']);
        found.text().filter(is_prefix).map(str::to_owned)
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }

    fn expected(&self) -> String {
        "a topic prefix without wildcards".to_owned()
    }
}

/// The value type of a certificate's SHA-256 fingerprint, as `openssl x509 -fingerprint -sha256` prints it.
pub(crate) struct Sha256;

impl ValueType<[u8; 32]> for Sha256 {
    fn read(&self, found: &RawValue) -> Option<[u8; 32]> {
        let text = found.text()?;
        let digits = text.rsplit('=').next()?.trim().replace([':', ' '], "");
        data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?.try_into().ok()
    }

    fn show(&self, value: &[u8; 32]) -> String {
        let bytes: Vec<String> = value.iter().map(|byte| format!("{byte:02X}")).collect();
        quote(&bytes.join(":"))
    }

    fn expected(&self) -> String {
        "32 bytes in hexadecimal, as `openssl x509 -fingerprint -sha256` prints them".to_owned()
    }
}

/// Formats `text` as a quoted TOML string.
#[must_use]
pub fn quote(text: &str) -> String {
    toml_writer::ToTomlValue::to_toml_value(&toml_writer::TomlStringBuilder::new(text).as_basic())
}

pub(crate) fn show_size(bytes: u64) -> String {
    show_quantity(bytes, &SIZE_UNITS[..4], "B")
}

pub(crate) fn show_duration(duration: Duration) -> String {
    show_quantity(millis(duration), &DURATION_UNITS[1..5], "ms")
}

fn show_quantity(value: u64, units: &[(&str, u64)], smallest: &str) -> String {
    match units.iter().find(|(_, factor)| value > 0 && value.is_multiple_of(*factor)) {
        Some((unit, factor)) => format!("{}{unit}", value / factor),
        None => format!("{value}{smallest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_value(text: &str) -> RawValue {
        RawValue::Text(text.to_owned())
    }

    #[test]
    fn sizes_accept_binary_and_decimal_units() {
        let size = Size(1..=1_u64 << 40);
        for (written, bytes) in [
            ("64KiB", Some(65_536)),
            ("64 KiB", Some(65_536)),
            ("2MB", Some(2_000_000)),
            ("2mb", Some(2_000_000)),
            ("1_000B", Some(1_000)),
            ("1GiB", Some(1 << 30)),
            ("0B", None),
            ("2TiB", None),
            ("MB", None),
            ("-1MB", None),
            ("1.5MB", Some(1_500_000)),
            ("1.5 MiB", Some(1_572_864)),
            ("4.1MB", Some(4_100_000)),
            ("0.05KiB", Some(51)),
            ("1.5B", None),
            ("1.5", None),
            ("1.MB", None),
            (".5MB", None),
            ("1.2.3MB", None),
            ("-0.5MB", None),
            ("99999999999.5TiB", None),
            ("2", Some(2)),
            ("99999999999999999999KiB", None),
            ("99999999999TiB", None),
            ("", None),
        ] {
            assert_eq!(size.read(&text_value(written)), bytes, "{written}");
        }
        assert_eq!(size.read(&RawValue::Number(512)), Some(512));
        assert_eq!(size.read(&RawValue::Untyped("512".to_owned())), Some(512));
        assert_eq!(size.read(&RawValue::Number(-512)), None);
    }

    #[test]
    fn durations_need_a_unit() {
        let duration = DurationRange(Duration::ZERO, Duration::from_secs(1 << 32));
        for (written, millis) in [
            ("500ms", Some(500)),
            ("30s", Some(30_000)),
            ("5m", Some(300_000)),
            ("2h", Some(7_200_000)),
            ("7d", Some(604_800_000)),
            ("2w", Some(1_209_600_000)),
            ("30", None),
            ("1.5s", None),
            ("s", None),
            ("99999999999999d", None),
        ] {
            assert_eq!(duration.read(&text_value(written)), millis.map(Duration::from_millis), "{written}");
        }
        assert_eq!(duration.read(&RawValue::Number(30)), None);
    }

    #[test]
    fn a_capital_m_means_minutes_only_if_months_are_out_of_range() {
        let year = DurationRange(Duration::ZERO, Duration::from_secs(365 * 86_400));
        assert_eq!(year.read(&text_value("6M")), None);
        assert_eq!(year.read(&text_value("30M")), Some(Duration::from_secs(1_800)));
    }

    #[test]
    fn only_untyped_text_is_converted_to_the_expected_type() {
        let count = Count(0..=10_u8);
        assert_eq!(count.read(&RawValue::Number(7)), Some(7));
        assert_eq!(count.read(&text_value("7")), None);
        assert_eq!(count.read(&RawValue::Untyped("7".to_owned())), Some(7));
        assert_eq!(count.read(&RawValue::Number(11)), None);
        assert_eq!(count.read(&RawValue::Number(263)), None);
        assert_eq!(count.read(&RawValue::Fraction(7.0)), None);
        assert_eq!(Flag.read(&RawValue::Number(1)), None);
        assert_eq!(Flag.read(&text_value("true")), None);
        assert_eq!(Flag.read(&RawValue::Untyped("yes".to_owned())), None);
        assert_eq!(Flag.read(&RawValue::Untyped("true".to_owned())), Some(true));
    }

    #[test]
    fn unlimited_is_a_keyword_and_zero_is_rejected() {
        let limit = OrUnlimited(u64::MAX, Count(1..=u64::MAX - 1));
        assert_eq!(limit.read(&text_value("unlimited")), Some(u64::MAX));
        assert_eq!(limit.read(&RawValue::Number(0)), None);
        assert_eq!(limit.show(&u64::MAX), "\"unlimited\"");
        let keep_alive = OrKeyword("none", KeepAlive);
        assert_eq!(keep_alive.read(&text_value("none")), Some(None));
        assert_eq!(keep_alive.read(&text_value("60s")), Some(Some(60)));
        assert_eq!(keep_alive.read(&text_value("1500ms")), None);
        assert_eq!(keep_alive.read(&text_value("65536s")), None);
    }

    #[test]
    fn values_are_shown_in_the_largest_unit_that_is_exact() {
        for (bytes, shown) in
            [(0, "0B"), (1_000, "1000B"), (65_536, "64KiB"), (1 << 30, "1GiB"), ((1 << 30) + 1, "1073741825B")]
        {
            assert_eq!(show_size(bytes), shown);
        }
        for (millis, shown) in [(0, "0ms"), (1_500, "1500ms"), (90_000, "90s"), (604_800_000, "7d")] {
            assert_eq!(show_duration(Duration::from_millis(millis)), shown);
        }
    }
}
