//! The table of reasons for which a message is dropped.
//!
//! Each row defines the counter in [`Totals`](crate::Totals), the metric label, the API value, the line in the manual,
//! the text for `explain`, and the alert. [`stats::count_dropped`](crate::core::stats::count_dropped) counts a drop. A
//! dashboard test requires a text for each reason, and `make config-docs` regenerates the manual.

use crate::observe::trouble::Trouble;

/// Invokes the macro `$with` with the tokens `$before`, followed by the table of drop reasons. The names in the table
/// are metric labels and API values, so they must not change.
macro_rules! drop_reasons {
    ($with:ident $(, $before:tt)*) => {
        $with! {
            $($before)*
            // Columns: variant, counter, name, alert (`None` if the drop is intended), description, explanation for one
            // client.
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
        /// The reason why a message was dropped for a receiver.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum DropReason {
            $(#[doc = $meaning] $variant,)*
        }

        impl DropReason {
            /// All reasons, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in the API and in metric labels.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The description of this drop reason in the manual.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)* }
            }

            /// The alert that drops for this reason raise, if any.
            pub(crate) fn alert_kind(self) -> Option<Trouble> {
                match self { $(Self::$variant => $trouble,)* }
            }

            /// The explanation that an operator sees for one client's dropped messages.
            pub(crate) fn explanation(self) -> &'static str {
                match self { $(Self::$variant => $why,)* }
            }
        }
    };
}

drop_reasons!(define);
