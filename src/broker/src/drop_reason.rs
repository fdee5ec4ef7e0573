//! Why a receiver does not get a message: the one table of reasons.
//!
//! A row gives the counter in [`Totals`](crate::Totals), the label of the metric, the value in the API, the line in the manual,
//! the words of `explain`, and the alert. [`stats::dropped`](crate::stats::dropped) counts one. A test of the dashboard asks for its text,
//! and `make config-docs` writes the manual.

use crate::trouble::Trouble;

/// Hands the table to the macro `$with`, behind `$before`. The names are values of a label and of the API: they stay.
macro_rules! drop_reasons {
    ($with:ident $(, $before:tt)*) => {
        $with! {
            $($before)*
            // variant, counter, name, the alert unless somebody wants it so; what it means; why, as it is said of one client
            Slow, dropped_slow, "slow", Some(Trouble::Dropped),
                "The subscriber reads too slowly (QoS 0), or its cluster node is slow or unreachable.",
                "the subscriber read too slowly";
            QueueFull, dropped_queue_full, "queue_full", Some(Trouble::QueueFull),
                "The subscriber's queue is full.",
                "the queue was full";
            TooLarge, dropped_too_large, "too_large", Some(Trouble::Dropped),
                "The message exceeds the subscriber's Maximum Packet Size.",
                "larger than the client's Maximum Packet Size";
            Expired, dropped_expired, "expired", None,
                "The message expired before it could be sent.",
                "expired before delivery";
            Denied, dropped_denied, "denied", None,
                "The subscriber is not authorized to receive the message.",
                "not authorized to receive";
            Loop, dropped_loop, "loop", None,
                "The message had already reached this broker by another route.",
                "already received by another route";
        }
    };
}
pub(crate) use drop_reasons;

macro_rules! define {
    ($($variant:ident, $counter:ident, $name:literal, $trouble:expr, $meaning:literal, $why:literal;)*) => {
        /// Why a receiver does not get a message.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum DropReason {
            $(#[doc = $meaning] $variant,)*
        }

        impl DropReason {
            /// All reasons, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name in the API and as a label of the metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// What it means, for the manual.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)* }
            }

            /// What needs attention then, if anything.
            pub(crate) fn trouble(self) -> Option<Trouble> {
                match self { $(Self::$variant => $trouble,)* }
            }

            /// Why one client did not get a message, as an operator reads it.
            pub(crate) fn why(self) -> &'static str {
                match self { $(Self::$variant => $why,)* }
            }
        }
    };
}

drop_reasons!(define);
