//! Computes when a message that was published to `$delayed/NUMBER/TOPIC` is due.

use nightjar_base::Wall;
use nightjar_mqtt::ReasonCode;
use nightjar_policy::{Name, Prefix};

/// The longest delay in seconds, as in EMQX. A larger number is a Unix timestamp.
const MAX_DELAY_SECONDS: u64 = 42_949_669;

/// Why a message for `$delayed` is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DelayError {
    Malformed,
    OutOfRange,
    ExpiresFirst,
}

impl DelayError {
    pub(crate) fn code(self) -> ReasonCode {
        match self {
            Self::Malformed | Self::OutOfRange => ReasonCode::TopicNameInvalid,
            Self::ExpiresFirst => ReasonCode::ImplementationSpecificError,
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Malformed => "expected $delayed/SECONDS/TOPIC, with a whole number of seconds",
            Self::OutOfRange => "the delay must be at most 42949669 seconds, or a Unix timestamp within that range",
            Self::ExpiresFirst => "the message expiry interval ends before the delay does",
        }
    }
}

/// The number in `$delayed/NUMBER/TOPIC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delay(u64);

impl Delay {
    /// The delay in a topic name, if the name has the `$delayed` prefix.
    pub(crate) fn from_name(name: &Name<'_>) -> Option<Result<Self, DelayError>> {
        match name.prefix() {
            Prefix::Delay(number) => Some(Ok(Self(number))),
            Prefix::MalformedDelay => Some(Err(DelayError::Malformed)),
            Prefix::None | Prefix::Share | Prefix::Queue | Prefix::Stream => None,
        }
    }

    /// When a message that arrives at `now` is due.
    pub(crate) fn due_time(self, now: Wall) -> Result<Wall, DelayError> {
        if self.0 <= MAX_DELAY_SECONDS {
            Ok(now.plus_seconds(self.0))
        } else if self.0.abs_diff(now.0 / 1_000) <= MAX_DELAY_SECONDS {
            Ok(now.max(Wall(self.0 * 1_000)))
        } else {
            Err(DelayError::OutOfRange)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_policy::Resolver;

    #[test]
    fn a_delay_is_an_interval_or_a_timestamp() {
        let resolver = Resolver { delayed_publish: true, ..Resolver::default() };
        let now = Wall(1_800_000_000_500);
        let due =
            |name| Delay::from_name(&resolver.topic(name)).map(|delay| delay.and_then(|delay| delay.due_time(now)));
        assert_eq!(due("$delayed/0/a"), Some(Ok(now)));
        assert_eq!(due("$delayed/42949669//"), Some(Ok(now.plus_seconds(MAX_DELAY_SECONDS))));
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
}
