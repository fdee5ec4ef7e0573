//! Topic activity, traces, explanations and tests of access rules.

use crate::api::{explain, node, support_bundle, topic_history, topic_tree, topics, trace};
#[cfg(feature = "openapi")]
use crate::openapi::{Lines, TraceEvent};

operations! {
    "/api/v1/topics" in watch {
        /// Lists the active topic levels below a topic. Topics are recorded for five minutes after each request.
        get topics = topics::list_active_topics {
            role = Viewer;
            200 => "A page of topic levels from all nodes. Topics are recorded only while they are being viewed, \
                 so the first response may be empty.",
        }
    }
    "/api/v1/topic-tree" in watch {
        /// Lists or searches the retained and live topics. Live topics are recorded for five minutes after each request.
        get topic_tree = topic_tree::show_topic_tree {
            role = Viewer;
            200 => "A page of the levels below `under`, or of the whole topics that match `search`.",
        }
    }
    "/api/v1/topic-history/{topic}" in watch {
        /// Returns the recent messages of a topic. They are recorded for five minutes after each request.
        get topic_history = topic_history::show_topic_history {
            role = Viewer;
            200 => "The retained message, and up to 1,000 messages or 1 MiB of payloads from each node.",
            422 => "The topic is not a valid topic name.",
        }
    }
    "/api/v1/rules/test" in operate {
        /// Checks whether a client is authorized for an action, and shows the deciding rule.
        get test_rule = node::test_access_rule {
            role = Monitor;
            200 => "The authorization decision: allow or deny.",
            422 => "`action` is unknown, `qos` is above 2, or `topic` or `address` is invalid.",
        }
    }
    "/api/v1/trace" in watch {
        /// Streams this node's events in real time. An event must match all of the given conditions.
        /// With `nodes=all` or `node=`, each event also has the name of its node in `node`, and the events `tracing` and
        /// `not_tracing` report which nodes are covered.
        get trace = trace::stream_trace_events {
            role = Viewer;
            200: Lines<TraceEvent> => "One JSON object per line, until the trace ends. Empty lines keep the connection alive.",
            404 => "`node` is not a node of the cluster.",
            422 => "None of `client`, `topic` and `address` is given, or `topic`, `address` or `nodes` is invalid.",
            503 => "The maximum number of concurrent traces has been reached.",
        }
    }
    "/api/v1/support-bundle" in operate {
        /// Collects the state of all nodes for a bug report. It has no secrets or payloads, whatever the caller's role.
        get support_bundle = support_bundle::collect_support_bundle {
            role = Monitor;
            200 => "The configuration, status, alerts and bridges of each node, and the state that they share.",
        }
    }
    "/api/v1/explain" in watch {
        /// Diagnoses a client, user, address or topic across all nodes. With `client` and `topic`, explains whether
        /// the client would receive a message on that topic.
        get explain = explain::explain {
            role = Viewer;
            200 => "`Explanation` for `client` with `topic`, otherwise `Answers`.",
            404 => "No connection, session or recent event matches the name.",
            422 => "No parameter is given, `about` is combined with another parameter, or `client` is given with \
                 an invalid `topic`.",
        }
    }
}
