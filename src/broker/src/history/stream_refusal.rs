//! Why a subscription to a stream is refused.

use nightjar_mqtt::ReasonCode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamRefusal {
    Denied,
    Unknown,
    NoFilter,
    InvalidStart,
    BeyondEnd,
    Shared,
    TooMany,
}

impl StreamRefusal {
    pub(crate) fn code(self) -> ReasonCode {
        match self {
            Self::Denied => ReasonCode::NotAuthorized,
            Self::Unknown | Self::NoFilter | Self::InvalidStart | Self::BeyondEnd => ReasonCode::TopicFilterInvalid,
            Self::Shared => ReasonCode::SharedSubscriptionsNotSupported,
            Self::TooMany => ReasonCode::QuotaExceeded,
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Denied => "not authorized: reading a stream needs permission to subscribe to $stream/NAME",
            Self::Unknown => "no such stream: see `nightjar ctl stream`",
            Self::NoFilter => "a topic filter must follow the stream's name, as in $history/NAME/#",
            Self::InvalidStart => {
                "invalid start: expected earliest, latest, an offset, or a time such as -1h or 2027-01-31T08:00:00Z"
            }
            Self::BeyondEnd => "the offset is beyond the end of the stream; a Unix time must be in microseconds",
            Self::Shared => "a stream cannot be read through a shared subscription",
            Self::TooMany => "a client can have at most 16 subscriptions to streams",
        }
    }
}
