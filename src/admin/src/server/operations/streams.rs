//! Streams, their recorded messages, and replays.

use crate::api::{erasure, replays, stream_messages, stream_topics, streams};
#[cfg(feature = "openapi")]
use {super::meanings::*, crate::openapi::MessagePage};

operations! {
    "/api/v1/streams" in streams {
        /// Lists the streams, which record the history of topics.
        get streams = streams::list_streams {
            role = Monitor;
            200 => "The streams, sorted by name.",
        }
    }
    "/api/v1/streams/{stream}" in streams {
        /// Returns the settings and the size of a stream.
        get stream = streams::show_stream {
            role = Monitor;
            200 => "The stream as this node has it.",
            404 => STREAM_NOT_FOUND,
        }
        /// Creates a stream, changes the given settings, or resumes recording. A lowered limit applies after an hour.
        put set_stream = streams::create_or_update_stream {
            role = Administrator, audit = "set stream";
            200 => "Every node records the stream's topics.",
            409 => "The stream is in the configuration, or there are too many streams.",
            422 => "The name or a setting is invalid.",
            503 => CHANGE_NOT_STORED,
        }
        /// Removes a stream, and deletes its messages permanently.
        delete remove_stream = streams::remove_stream {
            role = Administrator, audit = "remove stream";
            204 => "The stream and its messages were removed.",
            404 => STREAM_NOT_FOUND,
            409 => STREAM_DEFINED_IN_CONFIG,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/streams/{stream}/stop" in streams {
        /// Stops recording. The stream keeps its messages, whatever their age.
        post stop_stream = streams::stop_stream {
            role = Administrator, audit = "stop stream";
            200 => "No node records the stream any longer.",
            404 => STREAM_NOT_FOUND,
            409 => STREAM_DEFINED_IN_CONFIG,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/streams/{stream}/trim" in streams {
        /// Applies a stream's lowered limits now.
        post trim_stream = streams::trim_stream {
            role = Administrator, audit = "trim stream";
            200 => "The messages beyond the limits were deleted.",
            404 => STREAM_NOT_FOUND,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/stream-messages" in streams {
        /// Lists recorded messages by topic filter and arrival time.
        get stream_messages = stream_messages::list_messages {
            role = Viewer;
            200: MessagePage => "A page of recorded messages. A short or empty page can still have a `next`.",
            404 => TOPICS_NOT_RECORDED,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/stream-topics" in streams {
        /// Lists the last recorded message of each topic, or of each topic that has become silent.
        get stream_topics = stream_topics::list_last_messages {
            role = Viewer;
            200: stream_topics::LastMessages => "A page of topics. A short or empty page can still have a `next`.",
            404 => TOPICS_NOT_RECORDED,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/erasure" in streams {
        /// Counts the recorded messages, dead letters and retained messages that match a topic filter.
        get preview_erasure = erasure::preview_erasure {
            role = Monitor;
            200 => "The counts of this request.",
            422 => INVALID_ERASURE,
            503 => "This node has no quorum, or cannot read the messages.",
        }
        /// Permanently erases the recorded messages, dead letters and retained messages that match a topic filter.
        delete erase = erasure::erase {
            role = Administrator, audit = "erase topics";
            200 => "The counts of this request. After the last one, every running node has erased the messages.",
            422 => INVALID_ERASURE,
            503 => "The node has no quorum, or its disk is full.",
        }
    }
    "/api/v1/stream-plot/{topic}" in streams {
        /// Returns the numbers in a topic's recorded messages, reduced to the extremes of each interval.
        get stream_plot = stream_messages::plot_topic_values {
            role = Viewer;
            200 => "The points of a plot, for the period or for its first part.",
            404 => TOPICS_NOT_RECORDED,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/replays" in streams {
        /// Lists the replays of streams into bridges, sinks and sessions.
        get replays = replays::list_replays {
            role = Monitor;
            200 => "The running and recent replays, newest first.",
        }
        /// Starts a replay. It continues in the background, also after a restart or failover.
        post start_replay = replays::start_replay {
            role = Operator, audit = "start replay";
            200 => "The replay is stored, and begins within a second.",
            404 => NOTHING_TO_REPLAY,
            409 => "Too many replays are running, or the session has no subscriptions.",
            422 => INVALID_PERIOD,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/replays/preview" in streams {
        /// Counts the messages that a replay would queue.
        post preview_replay = replays::preview_replay {
            role = Operator;
            200 => "The counts, and the period as absolute times.",
            404 => NOTHING_TO_REPLAY,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/replays/{replay}" in streams {
        /// Cancels a replay. The messages that it has queued are still delivered.
        delete cancel_replay = replays::cancel_replay {
            role = Operator, audit = "cancel replay";
            200 => "The replay is no longer running.",
            404 => "There is no such replay.",
            503 => CHANGE_NOT_STORED,
        }
    }
}
