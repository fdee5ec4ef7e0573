//! Translates the topics and filters that a client sends into those that the broker routes.
//!
//! | sent | routed, with the mount point `m/` |
//! | --- | --- |
//! | `a` | `m/a` |
//! | `$share/g/a` | `$share/g/m/a` |
//! | `$queue/a`, with `mqtt.queue_prefix` | `$share/$queue/m/a` |
//! | `$delayed/5/a`, with `mqtt.delayed_publish` | `m/a`, after five seconds |

use crate::limits::Limits;
use nightjar_base::Wall;
use nightjar_mqtt::{ReasonCode, disallowed, topic};
use std::borrow::Cow;
use std::sync::Arc;

/// The longest delay in seconds, as in EMQX. A larger number is a Unix timestamp.
const MAX_DELAY: u64 = 42_949_669;

/// Why a message for `$delayed` is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DelayError {
    Malformed,
    OutOfRange,
    ExpiresFirst,
    OlderNodes,
}

impl DelayError {
    pub(crate) fn code(self) -> ReasonCode {
        match self {
            Self::Malformed | Self::OutOfRange => ReasonCode::TopicNameInvalid,
            Self::ExpiresFirst | Self::OlderNodes => ReasonCode::ImplementationSpecificError,
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Malformed => "expected $delayed/SECONDS/TOPIC, with a whole number of seconds",
            Self::OutOfRange => "the delay must be at most 42949669 seconds, or a Unix timestamp within that range",
            Self::ExpiresFirst => "the message expiry interval ends before the delay does",
            Self::OlderNodes => "delayed publishing requires an upgrade of all cluster nodes",
        }
    }
}

/// The number in `$delayed/NUMBER/TOPIC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delay(u64);

impl Delay {
    /// When a message that arrives at `now` is due.
    pub(crate) fn due(self, now: Wall) -> Result<Wall, DelayError> {
        if self.0 <= MAX_DELAY {
            Ok(now.plus_seconds(self.0))
        } else if self.0.abs_diff(now.0 / 1_000) <= MAX_DELAY {
            Ok(now.max(Wall(self.0 * 1_000)))
        } else {
            Err(DelayError::OutOfRange)
        }
    }
}

/// Splits a topic into its delay, if it has one, and its target. An invalid delay leaves the topic whole.
pub(crate) fn split_delay<'t>(limits: &Limits, name: &'t str) -> (Option<Result<Delay, DelayError>>, &'t str) {
    let Some(rest) = name.strip_prefix("$delayed/").filter(|_| limits.delayed_publish) else { return (None, name) };
    let parsed = rest.split_once('/').and_then(|(number, target)| {
        let is_valid =
            number.bytes().all(|byte| byte.is_ascii_digit()) && !target.is_empty() && !target.starts_with("$delayed/");
        Some((Delay(number.parse().ok().filter(|_| is_valid)?), target))
    });
    parsed.map_or((Some(Err(DelayError::Malformed)), name), |(delay, target)| (Some(Ok(delay)), target))
}

/// The topic that a message for `name` is published to in the end, and to which access rules apply.
pub(crate) fn target<'t>(limits: &Limits, name: &'t str) -> &'t str {
    split_delay(limits, name).1
}

/// Inserts the mount point into `text`, in front of its suffix `mounted`.
pub(crate) fn mount<'t>(mount_point: Option<&str>, text: &'t str, mounted: &str) -> Cow<'t, str> {
    mount_point.map_or(text.into(), |prefix| [&text[..text.len() - mounted.len()], prefix, mounted].concat().into())
}

/// The filter that a subscription to `sent` has without a mount point.
pub(crate) fn without_queue_prefix<'f>(limits: &Limits, sent: &'f str) -> Cow<'f, str> {
    if limits.queue_prefix && sent.starts_with("$queue/") { format!("$share/{sent}").into() } else { sent.into() }
}

/// The filter that the broker routes for `sent`. An invalid filter stays invalid.
pub(crate) fn routed_filter<'f>(limits: &Limits, mount_point: Option<&str>, sent: &'f str) -> Cow<'f, str> {
    let filter = without_queue_prefix(limits, sent);
    match mount_point.and_then(|_| topic::parse_filter(&filter).ok()) {
        Some(parsed) => mount(mount_point, &filter, parsed.filter).into_owned().into(),
        None => filter,
    }
}

/// Whether a routed filter can be that of a client with this mount point.
pub(crate) fn is_below(mount_point: &str, routed: &str) -> bool {
    topic::parse_filter(routed).is_ok_and(|parsed| parsed.filter.starts_with(mount_point))
}

/// Fills in the placeholders of a listener's mount point. A value must not reach beyond its topic level.
///
/// # Errors
/// Returns the message for the log if the client cannot have a mount point of its own.
pub(crate) fn expand_mount_point(
    template: &str,
    user: Option<&str>,
    client_id: &str,
) -> Result<Arc<str>, &'static str> {
    let mut pieces = template.split('%');
    let mut prefix = pieces.next().unwrap_or_default().to_owned();
    // The configuration allows `%` only in `%u/` and `%c/`.
    for piece in pieces {
        let (value, rest) = match piece.strip_prefix('u') {
            Some(rest) => {
                (user.ok_or("the listener's mount_point contains %u, which requires a verified user name")?, rest)
            }
            None => (client_id, piece.strip_prefix('c').unwrap_or(piece)),
        };
        let is_reserved = prefix.is_empty() && value.starts_with('$');
        if value.is_empty() || is_reserved || value.contains(['/', '+', '#']) || disallowed::in_text(value.as_bytes()) {
            return Err("the user name or client ID is not a valid topic level for the listener's mount_point");
        }
        prefix.extend([value, rest]);
    }
    Ok(prefix.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_config::internal::Config;

    fn limits() -> Limits {
        Limits { delayed_publish: true, queue_prefix: true, ..Limits::for_clients(&Config::default(), None) }
    }

    #[test]
    fn a_delay_is_an_interval_or_a_timestamp() {
        let (limits, now) = (limits(), Wall(1_800_000_000_500));
        let due = |name| split_delay(&limits, name).0.map(|delay| delay.and_then(|delay| delay.due(now)));
        assert_eq!(due("$delayed/0/a"), Some(Ok(now)));
        assert_eq!(due("$delayed/42949669//"), Some(Ok(now.plus_seconds(MAX_DELAY))));
        assert_eq!(due("$delayed/1800000060/a"), Some(Ok(Wall(1_800_000_060_000))));
        assert_eq!(due("$delayed/1799999999/a"), Some(Ok(now)));
        for name in ["$delayed/42949670/a", "$delayed/1800000060000/a", "$delayed/18446744073709551615/a"] {
            assert_eq!(due(name), Some(Err(DelayError::OutOfRange)), "{name}");
        }
        for name in
            ["$delayed/", "$delayed/5", "$delayed/5/", "$delayed//a", "$delayed/-1/a", "$delayed/1/$delayed/1/a"]
        {
            assert_eq!(due(name), Some(Err(DelayError::Malformed)), "{name}");
        }
        assert_eq!((due("a/$delayed/5/a"), due("$delayed")), (None, None));
    }

    #[test]
    fn the_mount_point_follows_the_share_name() {
        let routed = |sent| routed_filter(&limits(), Some("m/"), sent);
        assert_eq!(
            ["#", "$SYS/#", "$share/g/+", "$queue/a"].map(routed),
            ["m/#", "m/$SYS/#", "$share/g/m/+", "$share/$queue/m/a"]
        );
        assert!(
            ["$share/g", "$share/g/", "$queue/", "a#"].iter().all(|sent| topic::parse_filter(&routed(sent)).is_err())
        );
    }

    #[test]
    fn a_name_cannot_leave_its_level_of_a_mount_point() {
        assert_eq!(expand_mount_point("t/%u/%c/", Some("%c"), "$x").as_deref(), Ok("t/%c/$x/"));
        for user in [None, Some(""), Some("a/b"), Some("+"), Some("#"), Some("$SYS"), Some("a\r")] {
            assert!(expand_mount_point("%u/", user, "c").is_err(), "{user:?}");
        }
    }
}
