//! Queues and dead letters.

#[cfg(feature = "openapi")]
use super::meanings::*;
use crate::api::{dead_letters, queues};

operations! {
    "/api/v1/queues/{queue}" in sessions {
        /// Returns what has become of the messages of a session, a bridge or a shared subscription.
        get queue = queues::message_counts {
            role = Monitor;
            200 => "The counts of accepted, delivered, queued, dead and discarded messages.",
            404 => "No stored queue has this name.",
        }
    }
    "/api/v1/queues/{queue}/messages" in sessions {
        /// Lists the queued messages of a session, a bridge or a shared subscription, without consuming them.
        get queue_messages = queues::list_messages {
            role = Viewer;
            200 => "A page of queued and in-flight messages, oldest first.",
            404 => "No stored queue has this name.",
            422 => "`cursor` is not from a previous response.",
            503 => "The messages cannot be read.",
        }
    }
    "/api/v1/dead-letters" in sessions {
        /// Lists the dead letters, grouped into queues by destination, reason and hour.
        get dead_letters = dead_letters::list_dead_letter_queues {
            role = Monitor;
            200 => "A page of dead-letter queues.",
            422 => "A condition is invalid.",
        }
        /// Deletes the selected dead letters permanently.
        delete discard_dead_letters = dead_letters::discard_dead_letters {
            role = Operator, audit = "discard dead letters";
            200 => "The number of deleted messages.",
            422 => "A condition is invalid, or there is none.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/dead-letters/budget" in sessions {
        /// Returns the size of the dead letters, and the room for more.
        get dead_letter_budget = dead_letters::show_budget {
            role = Monitor;
            200 => "The size and its limit. Beyond the limit, the broker evicts dead letters within seconds.",
        }
    }
    "/api/v1/dead-letters/messages" in sessions {
        /// Lists the selected dead letters.
        get dead_letter_messages = dead_letters::list_dead_letters {
            role = Viewer;
            200 => "A page of messages. A short or empty page can still have a `next`.",
            422 => "A condition is invalid.",
            503 => "The messages cannot be read.",
        }
    }
    "/api/v1/dead-letters/replay" in sessions {
        /// Returns the selected dead letters to their original destinations, or to another one.
        post replay_dead_letters = dead_letters::replay_dead_letters {
            role = Operator, audit = "replay dead letters";
            200 => "The number of queued messages, and of those that remain dead letters.",
            422 => "A condition is invalid, or there is none.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
}
