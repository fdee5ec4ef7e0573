//! Retained messages, delayed messages, publishing and subscribing.

use crate::api::{delayed, publish, retained, subscribe};
#[cfg(feature = "openapi")]
use {super::meanings::*, crate::openapi::Lines, nightjar_broker::OperatorHandle};

operations! {
    "/api/v1/retained" in retained {
        /// Lists retained messages. Without `sort`, the order is arbitrary but stable.
        get list = retained::list_retained_messages {
            role = Viewer;
            sort = OperatorHandle::RETAINED_COLUMNS;
            200 => "A page of matching messages. Each request scans a limited number of topics, so a short or \
                 empty page can still have a `next`.",
            422 => "`filter` is invalid or matches too many messages to sort, or `sort` or `order` has an unknown value.",
        }
        /// Deletes all retained messages that a filter matches.
        delete forget_all = retained::delete_matching_retained {
            role = Operator, audit = "remove retained messages";
            200 => "The number of deleted messages. If `more` is true, repeat the request to delete the rest.",
            409 => "A limit prevented the deletion of a message. Other messages may have been deleted.",
            422 => "`filter` is missing, is invalid, or names reserved topics.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/retained/{topic}" in retained {
        /// Returns the retained message of a topic.
        get read = retained::show_retained_message {
            role = Viewer;
            200 => "The message, with its full payload and properties.",
            404 => RETAINED_MESSAGE_NOT_FOUND,
        }
        /// Replaces the payload of a retained message. Its other fields are kept, and subscribers receive the update.
        put edit = retained::edit_retained_message {
            role = Operator, audit = "edit retained message";
            200 => "The payload was updated. The response contains a PUBACK reason code.",
            404 => RETAINED_MESSAGE_NOT_FOUND,
            409 => "A limit was reached. The message is unchanged.",
            422 => "The payload is empty, given twice or not valid base64, or the topic is reserved.",
            503 => LOST_CLUSTER_CONTACT,
        }
        /// Deletes the retained message of a topic. Subscribers are notified only with `notify=true`.
        delete forget = retained::delete_retained_message {
            role = Operator, audit = "remove retained message";
            204 => "The retained message was deleted.",
            404 => RETAINED_MESSAGE_NOT_FOUND,
            409 => "A limit prevented the deletion. The message is unchanged.",
            422 => "The topic is a presence topic, or `notify` is set for a reserved topic.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/delayed" in publish {
        /// Lists pending delayed messages, in the order in which they are due.
        get delayed = delayed::list_delayed_messages {
            role = Viewer;
            200 => "A page of matching messages. Each request scans a limited number of messages, so a short or \
                 empty page can still have a `next`.",
            422 => "`filter` is not a valid topic filter.",
        }
        /// Cancels all delayed messages whose topics match a filter.
        delete cancel_all_delayed = delayed::cancel_matching_messages {
            role = Operator, audit = "cancel delayed messages";
            200 => "The number of cancelled messages. If `next` is set, repeat the request with that value as `after`.",
            422 => "`filter` is missing or invalid.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/delayed/{id}" in publish {
        /// Cancels a delayed message. A message that is already due may still be published.
        delete cancel_delayed = delayed::cancel_delayed_message {
            role = Operator, audit = "cancel delayed message";
            204 => "The message was cancelled.",
            404 => "No pending message has this ID.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/publish" in publish {
        /// Publishes a message. Access rules do not apply.
        post publish = publish::publish_message {
            role = Operator, audit = "publish";
            200 => "The result of the publish, with the same timing and durability as a PUBACK. `code` indicates \
                 whether the message was accepted.",
            422 => "The topic is invalid, reserved, or exceeds `mqtt.max_topic_length` or `mqtt.max_topic_levels`; the \
                    payload is given twice or is not base64; `qos` is above 2; or a property is invalid.",
        }
    }
    "/api/v1/request" in publish {
        /// Publishes a request with a response topic and correlation data, and returns the first reply. A reply with
        /// other correlation data is ignored. Access rules do not apply.
        post request = subscribe::send_request {
            role = Operator, audit = "publish";
            200 => "The first message that answers the request.",
            404 => "No client subscribes to the topic.",
            409 => "A limit prevented the request from being published.",
            422 => "The message, `reply_topic` or `timeout` is invalid, `retain` is set, or a field is unknown.",
            503 => "Too many consoles, subscriptions and requests are open, or this node does not serve clients.",
            504 => "No reply arrived in time. The device may have got the request.",
        }
    }
    "/api/v1/subscribe" in publish {
        /// Streams the messages that match topic filters, from all nodes. Access rules do not apply.
        post subscribe = subscribe::stream_messages {
            role = Operator, audit = "subscribe";
            200: Lines<subscribe::SubscriptionEvent> => "One JSON object per line. Empty lines keep the connection alive.",
            422 => "A filter is invalid or is a shared subscription.",
            503 => "Too many consoles, subscriptions and requests are open, or this node does not serve clients.",
        }
    }
}
