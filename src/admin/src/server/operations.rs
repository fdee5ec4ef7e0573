//! The table of all public API operations. The router, the role checks and the OpenAPI document are generated from it.
//!
//! ```text
//! "/path/{parameter}" in tag {
//!     /// The summary. Further sentences are the description.
//!     method operation_id = handler {
//!         role = the lowest role that may call it, audit = "its action in the audit log, if it changes anything";
//!         sort = the columns that `?sort=` takes, if it does;
//!         status => what it means,
//!         status: type of the body => what it means,
//!     }
//! }
//! ```
//!
//! Query parameters and the request body are derived from the handler's arguments. The body of a 200 response is the
//! handler's return type, and is named here only if that type is a bare `Response`. Errors use `ErrorBody`. `openapi`
//! adds the responses common to all operations, such as 401. After a change, run `make openapi`.

use crate::api::{
    accounts, alerts, audit, backup, bridge_test, bridges, clients, cluster, config, counts, dead_letters, delayed,
    explain, health, history, login, node, nodes, openmetrics, publish, queues, replays, retained, status, store,
    stream_messages, streams, subscriptions, topic_history, topic_tree, topics, trace, users, webhooks,
};
use crate::model::Role;
use crate::state::AdminState;
use axum::Router;
use axum::http::Method;
use axum::routing::MethodRouter;
use std::sync::Arc;
#[cfg(feature = "openapi")]
use {
    crate::api::{health::HealthReport, login::LoggedIn, sorting::Listed},
    crate::model::{BridgeStatus, ListenerStatus},
    crate::openapi::{AtNode, Binary, Document, Lines, MessagePage, MetricsText, TraceEvent},
    meanings::*,
    nightjar_broker::Handle,
    nightjar_broker::inspect::{ClientDetail, ClientSummary, DisconnectedClient, SubscriptionSummary, WithActivity},
    nightjar_dynsec::{GroupView, RoleView, UserView},
};

/// The path of the console's WebSocket, which is not in the table.
pub(crate) const CONSOLE: &str = "/mqtt";

/// Who may call an operation, and how it is recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirement {
    /// `None` if the operation is public.
    pub(crate) role: Option<Role>,
    /// The action in the audit log.
    pub(crate) action: Option<&'static str>,
}

impl Requirement {
    /// The requirement for a method and the pattern of a route. It fails closed for a change that the table lacks.
    pub(crate) fn of(method: &Method, route: &str) -> Self {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let is_this =
            |(name, path, _): &&(&str, &str, Self)| *path == route && method.as_str().eq_ignore_ascii_case(name);
        match REQUIREMENTS.iter().find(is_this) {
            Some((.., requirement)) => *requirement,
            None if route == CONSOLE => Self { role: Some(Role::Operator), action: Some("console") },
            None if method == Method::GET => Self { role: Some(Role::Viewer), action: None },
            None => Self { role: Some(Role::Administrator), action: None },
        }
    }
}

macro_rules! requirement {
    (Anyone) => {
        Requirement { role: None, action: None }
    };
    ($role:ident) => {
        Requirement { role: Some(Role::$role), action: None }
    };
    ($role:ident $action:literal) => {
        Requirement { role: Some(Role::$role), action: Some($action) }
    };
}

macro_rules! operations {
    ($($path:literal in $tag:ident {$(
        $(#[doc = $about:literal])+
        $method:ident $id:ident = $handler:path {
            role = $role:ident $(, audit = $action:literal)?;
            $(sort = $columns:expr;)?
            $($status:literal $(: $body:ty)? => $meaning:expr,)+
        }
    )+})+) => {
        /// The method, route and requirement of each operation.
        const REQUIREMENTS: &[(&str, &str, Requirement)] =
            &[$($((stringify!($method), $path, requirement!($role $($action)?)),)+)+];

        /// Builds the router from the table.
        pub(crate) fn routes() -> Router<Arc<AdminState>> {
            Router::new()$(.route($path, MethodRouter::new()$(.$method($handler))+))+
        }

        /// Adds the table to the OpenAPI document.
        #[cfg(feature = "openapi")]
        pub(crate) fn describe(document: &mut Document) {$($(
            let mut operation = document.operation(stringify!($method), $path, $handler);
            $(operation.sorts_by($columns);)?
            $(operation.add_response($status, $meaning); $(operation.with_body::<$body>($status);)?)+
            operation.finish(stringify!($id), stringify!($tag), concat!($($about),+));
        )+)+}
    };
}

operations! {
    "/livez" in health {
        /// Liveness probe. Restart the process if this request fails or times out.
        get livez = health::livez {
            role = Anyone;
            200: HealthReport => "The process is responding, and all event loops are running.",
            503: HealthReport => "An event loop is stalled.",
        }
    }
    "/readyz" in health {
        /// Readiness probe. Direct clients to other nodes if this request fails.
        get readyz = health::readyz {
            role = Anyone;
            200: HealthReport => "Clients can connect, and their messages are acknowledged.",
            503: HealthReport => "The node is not ready to serve clients. The checks with `ok: false` give the reason.",
        }
    }
    "/startupz" in health {
        /// Startup probe. The admin API opens only after the store has been recovered.
        get startupz = health::startupz {
            role = Anyone;
            200: HealthReport => "The listeners are open.",
            503: HealthReport => "No listener is open yet.",
        }
    }
    "/metrics" in health {
        /// Returns this node's Prometheus metrics. A token is required only with `admin.open_metrics = false`.
        get metrics = openmetrics::metrics {
            role = Viewer;
            200: MetricsText => "The metrics as OpenMetrics 1.0, or in Prometheus's text format 0.0.4 if `Accept` prefers that.",
        }
    }

    "/api/v1/login" in login {
        /// Returns the caller's permissions.
        get who = login::current_login {
            role = Anyone;
            200 => "The caller's account and role.",
        }
        /// Logs in. The response sets a cookie that every node accepts for twelve hours.
        post login = login::login {
            role = Anyone;
            200: LoggedIn => "The credentials are valid. `Set-Cookie` contains the login cookie.",
            429 => THROTTLED,
            503 => "Too many passwords are being checked.",
        }
        /// Logs out. The login and its open streams end on every node.
        delete logout = login::logout {
            role = Anyone;
            204 => "`Set-Cookie` deletes the cookie.",
        }
    }

    "/api/v1/login/password" in login {
        /// Changes the caller's own password. The account's other logins end.
        post change_password = login::change_password {
            role = Viewer, audit = "change password";
            204 => "The password was changed. `Set-Cookie` contains a new login cookie.",
            403 => "The current password is wrong.",
            422 => "The new password is too short, or the caller did not log in with a password.",
            429 => THROTTLED,
            503 => NOT_STORED,
        }
    }
    "/api/v1/accounts" in accounts {
        /// Lists the personal accounts of the dashboard.
        get accounts = accounts::accounts {
            role = Administrator;
            200 => "All accounts, sorted by name.",
        }
        /// Creates a personal account.
        post add_account = accounts::add_account {
            role = Administrator, audit = "add account";
            200 => "The account exists on all nodes.",
            409 => "The account already exists, or there are too many.",
            422 => "The name is invalid, or the password is too short.",
            503 => NOT_STORED,
        }
    }
    "/api/v1/accounts/{account}" in accounts {
        /// Changes the role or password of an account, or disables it.
        patch change_account = accounts::change_account {
            role = Administrator, audit = "change account";
            200 => "The account was changed on all nodes.",
            404 => NO_ACCOUNT,
            422 => "The password is too short.",
            503 => NOT_STORED,
        }
        /// Removes an account and ends its logins.
        delete remove_account = accounts::remove_account {
            role = Administrator, audit = "remove account";
            200 => "The account was removed on all nodes.",
            404 => NO_ACCOUNT,
            503 => NOT_STORED,
        }
    }
    "/api/v1/accounts/{account}/logins" in accounts {
        /// Ends all logins of an account.
        delete end_logins = accounts::end_logins {
            role = Administrator, audit = "end logins";
            204 => "The logins have ended on all nodes.",
            404 => NO_ACCOUNT,
            503 => NOT_STORED,
        }
    }
    "/api/v1/api-keys" in accounts {
        /// Lists the API keys, without their secrets.
        get api_keys = accounts::api_keys {
            role = Administrator;
            200 => "All API keys, sorted by name.",
        }
        /// Creates an API key. Send it as a bearer token.
        post add_api_key = accounts::add_api_key {
            role = Administrator, audit = "add API key";
            200 => "The key works on all nodes. No later response contains `key`.",
            409 => "The key already exists, or there are too many.",
            422 => "The name or the lifetime is invalid.",
            503 => NOT_STORED,
        }
    }
    "/api/v1/api-keys/{key}" in accounts {
        /// Removes an API key and ends its open streams.
        delete remove_api_key = accounts::remove_api_key {
            role = Administrator, audit = "remove API key";
            204 => "The key was removed on all nodes.",
            404 => "There is no such API key.",
            503 => NOT_STORED,
        }
    }
    "/api/v1/audit" in accounts {
        /// Lists the audit log of the whole cluster.
        get audit = audit::entries {
            role = Viewer;
            200 => "A page of entries, newest first. A short or empty page can still have a `next`.",
            422 => "`cursor` is not from a previous response.",
            503 => "The log cannot be read.",
        }
    }

    "/api/v1/status" in status {
        /// Returns the status of this node.
        get status = status::status {
            role = Viewer;
            200 => "The node's current statistics, and its counters since startup.",
        }
    }
    "/api/v1/alerts" in broker {
        /// Lists the active alerts of the whole cluster.
        get attention = alerts::attention {
            role = Viewer;
            200 => "The active alerts, most severe first, each with a recommended action.",
        }
    }
    "/api/v1/alerts/history" in broker {
        /// Lists when the alerts of the whole cluster began and cleared. The history is lost when this node restarts.
        get alert_history = alerts::history {
            role = Viewer;
            200 => "The active alerts, followed by up to 200 cleared alerts with the most recent first.",
        }
    }
    "/api/v1/alert-webhooks" in broker {
        /// Lists the webhooks that receive alert notifications.
        get webhooks = webhooks::list {
            role = Viewer;
            200 => "All webhooks, each with the result of its last request.",
        }
    }
    "/api/v1/alert-webhooks/{webhook}" in broker {
        /// Creates or replaces a webhook for alert notifications.
        put put_webhook = webhooks::put {
            role = Administrator, audit = "set webhook";
            200 => "The webhook was stored on all nodes.",
            409 => "There are too many webhooks.",
            422 => "The name, the URL or the authorization is invalid.",
            503 => NOT_STORED,
        }
        /// Removes a webhook for alert notifications.
        delete remove_webhook = webhooks::remove {
            role = Administrator, audit = "remove webhook";
            204 => "The webhook was removed on all nodes.",
            404 => NO_WEBHOOK,
            503 => NOT_STORED,
        }
    }
    "/api/v1/alert-webhooks/{webhook}/test" in broker {
        /// Sends a test notification from this node.
        post test_webhook = webhooks::test {
            role = Operator, audit = "test webhook";
            200 => "The result, also if the webhook rejected the request.",
            404 => NO_WEBHOOK,
        }
    }
    "/api/v1/counts" in broker {
        /// Counts the clients, sessions, subscriptions, and retained and queued messages of the whole cluster.
        get counts = counts::counts {
            role = Viewer;
            200 => "The `total` of each of these lists, without filters and with `nodes=all`.",
        }
    }
    "/api/v1/nodes" in cluster {
        /// Lists all nodes with their statistics.
        get nodes = nodes::nodes {
            role = Viewer;
            200 => "One item per node, including unreachable nodes. A standalone node returns one item.",
        }
    }
    "/api/v1/history" in broker {
        /// Returns cluster-wide statistics for the last few hours.
        get history = history::history {
            role = Viewer;
            200 => "A time series for each statistic, oldest value first.",
        }
    }
    "/api/v1/listeners" in status {
        /// Lists the open listeners.
        get listeners = status::listeners {
            role = Viewer;
            200: Vec<AtNode<ListenerStatus>> => "The listeners of this node, or of every reachable node with `nodes=all`.",
            422 => BAD_NODES,
        }
    }

    "/api/v1/clients" in clients {
        /// Lists connected clients.
        get clients = clients::clients {
            role = Viewer;
            sort = Handle::CLIENT_COLUMNS;
            200: Listed<WithActivity<ClientSummary>> => "A page of matching clients, sorted by client ID unless `sort` is given.",
            422 => "`sort`, `order` or `nodes` has an unknown value.",
        }
    }
    "/api/v1/clients/{client_id}" in clients {
        /// Returns the details of a client that is connected to any node.
        get client = clients::client {
            role = Viewer;
            200: WithActivity<ClientDetail> => "The client's connection, session, limits and subscriptions.",
            404 => NO_CLIENT,
        }
        /// Disconnects a client from any node. MQTT 5 clients receive reason code 0x98 (administrative action).
        delete kick = clients::kick {
            role = Operator, audit = "disconnect client";
            204 => "The connection is being closed. The session is kept, and the last will is published.",
            404 => NO_CLIENT,
        }
    }
    "/api/v1/disconnected-clients" in clients {
        /// Lists the clients that have disconnected from any node and not returned. Each node keeps its last 16,384
        /// disconnections in memory.
        get disconnected_clients = clients::disconnected {
            role = Viewer;
            sort = Handle::DISCONNECTED_COLUMNS;
            200: Listed<DisconnectedClient> => "A page of matching clients, most recent first unless `sort` is given.",
            422 => "`sort` or `order` has an unknown value.",
        }
    }
    "/api/v1/sessions" in sessions {
        /// Lists online and offline persistent sessions. Every node has the complete list.
        get sessions = clients::sessions {
            role = Viewer;
            sort = Handle::SESSION_COLUMNS;
            200 => "A page of matching sessions, sorted by client ID unless `sort` is given.",
            422 => "`sort` or `order` has an unknown value.",
        }
    }
    "/api/v1/sessions/{client_id}" in sessions {
        /// Returns the details of a persistent session.
        get session = clients::session {
            role = Viewer;
            200 => "The session's queue, subscriptions and last will.",
            404 => NO_SESSION,
        }
        /// Deletes a session permanently. A connected client is disconnected.
        delete end_session = clients::end_session {
            role = Operator, audit = "end session";
            204 => "The session was deleted. Its queued messages are dead letters.",
            404 => NO_SESSION,
            409 => "The session belongs to a bridge. Remove the bridge instead.",
        }
    }
    "/api/v1/queues/{queue}" in sessions {
        /// Returns what has become of the messages of a session, a bridge or a shared subscription.
        get queue = queues::account {
            role = Viewer;
            200 => "The counts of accepted, delivered, queued, dead and discarded messages.",
            404 => "No stored queue has this name.",
        }
    }
    "/api/v1/queues/{queue}/messages" in sessions {
        /// Lists the queued messages of a session, a bridge or a shared subscription, without consuming them.
        get queue_messages = queues::messages {
            role = Viewer;
            200 => "A page of queued and in-flight messages, oldest first.",
            404 => "No stored queue has this name.",
            422 => "`cursor` is not from a previous response.",
            503 => "The messages cannot be read.",
        }
    }
    "/api/v1/streams" in streams {
        /// Lists the streams, which record the history of topics.
        get streams = streams::list {
            role = Viewer;
            200 => "The streams, sorted by name.",
        }
    }
    "/api/v1/streams/{stream}" in streams {
        /// Returns the settings and the size of a stream.
        get stream = streams::show {
            role = Viewer;
            200 => "The stream as this node has it.",
            404 => NO_STREAM,
        }
        /// Creates a stream, changes the given settings, or resumes recording. A lowered limit applies after an hour.
        put set_stream = streams::set {
            role = Administrator, audit = "set stream";
            200 => "Every node records the stream's topics.",
            409 => "The stream is in the configuration, or there are too many streams.",
            422 => "The name or a setting is invalid.",
            503 => NOT_STORED,
        }
        /// Removes a stream, and deletes its messages permanently.
        delete remove_stream = streams::remove {
            role = Administrator, audit = "remove stream";
            204 => "The stream and its messages were removed.",
            404 => NO_STREAM,
            409 => CONFIGURED_STREAM,
            503 => NOT_STORED,
        }
    }
    "/api/v1/streams/{stream}/stop" in streams {
        /// Stops recording. The stream keeps its messages, whatever their age.
        post stop_stream = streams::stop {
            role = Administrator, audit = "stop stream";
            200 => "No node records the stream any longer.",
            404 => NO_STREAM,
            409 => CONFIGURED_STREAM,
            503 => NOT_STORED,
        }
    }
    "/api/v1/streams/{stream}/trim" in streams {
        /// Applies a stream's lowered limits now.
        post trim_stream = streams::trim {
            role = Administrator, audit = "trim stream";
            200 => "The messages beyond the limits were deleted.",
            404 => NO_STREAM,
            503 => NOT_STORED,
        }
    }
    "/api/v1/stream-messages" in streams {
        /// Lists recorded messages by topic filter and arrival time.
        get stream_messages = stream_messages::messages {
            role = Viewer;
            200: MessagePage => "A page of messages, oldest first. A short or empty page can still have a `next`.",
            404 => NOT_RECORDED,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/stream-plot/{topic}" in streams {
        /// Returns the numbers in a topic's recorded messages, reduced to the extremes of each interval.
        get stream_plot = stream_messages::plot {
            role = Viewer;
            200 => "The points of a plot, for the period or for its first part.",
            404 => NOT_RECORDED,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/replays" in streams {
        /// Lists the replays of streams into bridges and sinks.
        get replays = replays::list {
            role = Viewer;
            200 => "The running and recent replays, newest first.",
        }
        /// Starts a replay. It continues in the background, also after a restart or failover.
        post start_replay = replays::start {
            role = Operator, audit = "start replay";
            200 => "The replay is stored, and begins within a second.",
            404 => NOTHING_TO_REPLAY,
            409 => "Too many replays are running.",
            422 => INVALID_PERIOD,
            503 => NOT_STORED,
        }
    }
    "/api/v1/replays/preview" in streams {
        /// Counts the messages that a replay would queue.
        post preview_replay = replays::preview {
            role = Operator;
            200 => "The counts, and the period as absolute times.",
            404 => NOTHING_TO_REPLAY,
            422 => INVALID_PERIOD,
            503 => UNREADABLE_STREAM,
        }
    }
    "/api/v1/replays/{replay}" in streams {
        /// Cancels a replay. The messages that it has queued are still delivered.
        delete cancel_replay = replays::cancel {
            role = Operator, audit = "cancel replay";
            200 => "The replay is no longer running.",
            404 => "There is no such replay.",
            503 => NOT_STORED,
        }
    }

    "/api/v1/dead-letters" in sessions {
        /// Lists the dead letters, grouped into queues by destination, reason and hour.
        get dead_letters = dead_letters::list {
            role = Viewer;
            200 => "A page of dead-letter queues.",
            422 => "A condition is invalid.",
        }
        /// Deletes the selected dead letters permanently.
        delete discard_dead_letters = dead_letters::discard {
            role = Operator, audit = "discard dead letters";
            200 => "The number of deleted messages.",
            422 => "A condition is invalid, or there is none.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/dead-letters/messages" in sessions {
        /// Lists the selected dead letters.
        get dead_letter_messages = dead_letters::messages {
            role = Viewer;
            200 => "A page of messages. A short or empty page can still have a `next`.",
            422 => "A condition is invalid.",
            503 => "The messages cannot be read.",
        }
    }
    "/api/v1/dead-letters/replay" in sessions {
        /// Returns the selected dead letters to their original destinations, or to another one.
        post replay_dead_letters = dead_letters::replay {
            role = Operator, audit = "replay dead letters";
            200 => "The number of queued messages, and of those that remain dead letters.",
            422 => "A condition is invalid, or there is none.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/subscriptions" in subscriptions {
        /// Lists the subscriptions of persistent sessions and of this node's clients.
        get subscriptions = subscriptions::subscriptions {
            role = Viewer;
            sort = Handle::SUBSCRIPTION_COLUMNS;
            200: Listed<SubscriptionSummary> =>
                "A page of matching subscriptions, sorted by client ID and filter unless `sort` is given.",
            422 => "`topic` is not a valid topic name, or `sort`, `order` or `nodes` has an unknown value.",
        }
    }

    "/api/v1/topics" in watch {
        /// Lists the active topic levels below a topic. Topics are recorded for five minutes after each request.
        get topics = topics::topics {
            role = Viewer;
            200 => "A page of topic levels from all nodes. Topics are recorded only while they are being viewed, \
                 so the first response may be empty.",
        }
    }
    "/api/v1/topic-tree" in watch {
        /// Lists or searches the retained and live topics. Live topics are recorded for five minutes after each request.
        get topic_tree = topic_tree::tree {
            role = Viewer;
            200 => "A page of the levels below `under`, or of the whole topics that match `search`.",
        }
    }
    "/api/v1/topic-history/{topic}" in watch {
        /// Returns the recent messages of a topic. They are recorded for five minutes after each request.
        get topic_history = topic_history::history {
            role = Viewer;
            200 => "The retained message, and up to 1,000 messages or 1 MiB of payloads from each node.",
            422 => "The topic is not a valid topic name.",
        }
    }
    "/api/v1/retained" in retained {
        /// Lists retained messages. Without `sort`, the order is arbitrary but stable.
        get list = retained::list {
            role = Viewer;
            sort = Handle::RETAINED_COLUMNS;
            200 => "A page of matching messages. Each request scans a limited number of topics, so a short or \
                 empty page can still have a `next`.",
            422 => "`filter` is invalid or matches too many messages to sort, or `sort` or `order` has an unknown value.",
        }
        /// Deletes all retained messages that a filter matches.
        delete forget_all = retained::delete_all {
            role = Operator, audit = "remove retained messages";
            200 => "The number of deleted messages. If `more` is true, repeat the request to delete the rest.",
            409 => "A limit prevented the deletion of a message. Other messages may have been deleted.",
            422 => "`filter` is missing, is invalid, or names reserved topics.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/retained/{topic}" in retained {
        /// Returns the retained message of a topic.
        get read = retained::read {
            role = Viewer;
            200 => "The message, with its full payload and properties.",
            404 => NO_RETAINED,
        }
        /// Replaces the payload of a retained message. Its other fields are kept, and subscribers receive the update.
        put edit = retained::edit {
            role = Operator, audit = "edit retained message";
            200 => "The payload was updated. The response contains a PUBACK reason code.",
            404 => NO_RETAINED,
            409 => "A limit was reached. The message is unchanged.",
            422 => "The payload is empty, given twice or not valid base64, or the topic is reserved.",
            503 => LOST_TOUCH,
        }
        /// Deletes the retained message of a topic. Subscribers are notified only with `notify=true`.
        delete forget = retained::delete {
            role = Operator, audit = "remove retained message";
            204 => "The retained message was deleted.",
            404 => NO_RETAINED,
            409 => "A limit prevented the deletion. The message is unchanged.",
            422 => "The topic is a presence topic, or `notify` is set for a reserved topic.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/delayed" in publish {
        /// Lists pending delayed messages, in the order in which they are due.
        get delayed = delayed::list {
            role = Viewer;
            200 => "A page of matching messages. Each request scans a limited number of messages, so a short or \
                 empty page can still have a `next`.",
            422 => "`filter` is not a valid topic filter.",
        }
        /// Cancels all delayed messages whose topics match a filter.
        delete cancel_all_delayed = delayed::cancel_all {
            role = Operator, audit = "cancel delayed messages";
            200 => "The number of cancelled messages. If `next` is set, repeat the request with that value as `after`.",
            422 => "`filter` is missing or invalid.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/delayed/{id}" in publish {
        /// Cancels a delayed message. A message that is already due may still be published.
        delete cancel_delayed = delayed::cancel {
            role = Operator, audit = "cancel delayed message";
            204 => "The message was cancelled.",
            404 => "No pending message has this ID.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/publish" in publish {
        /// Publishes a message. Access rules do not apply.
        post publish = publish::publish {
            role = Operator, audit = "publish";
            200 => "The result of the publish, with the same timing and durability as a PUBACK. `code` indicates \
                 whether the message was accepted.",
            422 => "The topic is invalid, reserved, or exceeds `mqtt.max_topic_length` or `mqtt.max_topic_levels`; the \
                    payload is given twice or is not base64; or `qos` is above 2.",
        }
    }

    "/api/v1/bridges" in bridges {
        /// Lists all bridges. With `nodes=all`, each status comes from the node that runs the bridge.
        get bridges = bridges::bridges {
            role = Viewer;
            200: Vec<AtNode<BridgeStatus>> => "The status of each bridge, sorted by name.",
            422 => BAD_NODES,
        }
    }
    "/api/v1/bridges/{bridge}" in bridges {
        /// Returns the status of a bridge.
        get bridge = bridges::bridge {
            role = Viewer;
            200 => "The bridge's status on this node.",
            404 => NO_BRIDGE,
        }
        /// Adds a bridge. The bridge is stored in the data directory and overrides the configuration file.
        put add = bridges::add {
            role = Administrator, audit = "change bridge";
            200 => "The bridge was added. It may not be connected yet.",
            409 => "The name belongs to an existing bridge or to a removed bridge in the configuration file, or \
                 the cluster rejected the change.",
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
        /// Changes the given settings of a bridge. `null` restores the value from the configuration file.
        patch set = bridges::set {
            role = Administrator, audit = "change bridge";
            200 => "The settings were stored and applied. `changed` lists all settings that were changed at run time.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
        /// Removes a bridge. A bridge from the configuration file stays removed until its settings are reset.
        delete remove = bridges::remove {
            role = Administrator, audit = "change bridge";
            204 => "The bridge was removed. Its queued messages are dead letters.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/settings" in bridges {
        /// Lists the settings of a bridge on this node.
        get bridge_settings = bridges::settings {
            role = Viewer;
            200 => "The settings that apply to this kind of bridge, with secrets masked.",
            404 => NO_BRIDGE,
        }
        /// Reverts all run-time changes to a bridge, including its removal.
        delete reset = bridges::reset {
            role = Administrator, audit = "change bridge";
            200 => "The bridge was reset to its settings in the configuration file.",
            404 => NO_BRIDGE,
            409 => "The configuration file has no bridge with this name, or the cluster rejected the change.",
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/settings/{setting}" in bridges {
        /// Reverts the run-time change to one bridge setting.
        delete reset_one = bridges::reset_setting {
            role = Administrator, audit = "change bridge";
            200 => "The setting was reset to its value in the configuration file, or to its default if the file \
                 has none.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/pause" in bridges {
        /// Pauses a bridge. The bridge disconnects, and outgoing messages are queued.
        post pause = bridges::pause {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `paused`.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/resume" in bridges {
        /// Reconnects a bridge that is paused or draining.
        post resume = bridges::resume {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `running`; `state` indicates whether it is connected.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/drain" in bridges {
        /// Drains a bridge. The bridge stops accepting messages, forwards its backlog and then disconnects.
        post drain = bridges::drain {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `draining`; its `state` becomes `drained` when the queue is empty.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/rename" in bridges {
        /// Renames a bridge and moves its backlog. Delete the old bridge afterwards.
        post rename_bridge = dead_letters::rename_bridge {
            role = Administrator, audit = "rename bridge";
            200 => "The number of moved messages, and of those that remain in the old queue.",
            404 => "No bridge with this name has a queue.",
            409 => "The new name cannot be used, or the nodes differ.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/bridges/{bridge}/test" in bridges {
        /// Checks a bridge's connection from this node, and shows what it would write for a message.
        post test_bridge = bridge_test::test {
            role = Operator, audit = "test bridge";
            200 => "The result, also if the connection failed. The bridge and its queue are unchanged.",
            403 => "Only an administrator may pass `settings`.",
            404 => "There is no such bridge, queued message or dead letter.",
            422 => "The settings or the message are invalid.",
        }
    }
    "/api/v1/bridges/{bridge}/map" in bridges {
        /// Shows how a bridge's current rules map a topic.
        get map = bridges::map_topic {
            role = Viewer;
            200 => "The mapped topic name for each direction in which a rule forwards the topic.",
            404 => NO_BRIDGE,
            422 => "`topic` is not a valid topic name.",
        }
    }

    "/api/v1/store" in operate {
        /// Returns the disk usage of this node.
        get store_status = store::status {
            role = Viewer;
            200 => "Live and allocated bytes, and the state of the compaction.",
        }
    }
    "/api/v1/store/compact" in operate {
        /// Starts a compaction of this node's database, unless one is running. Clients are served meanwhile.
        post compact_store = store::compact {
            role = Operator, audit = "compact store";
            200 => "The compaction was requested. Poll `GET /api/v1/store` until `compacting` is false.",
        }
    }
    "/api/v1/backup" in operate {
        /// Returns the backup status of this node.
        get backup_status = backup::status {
            role = Viewer;
            200 => "Whether a backup is running, the schedule, and the result of the last backup.",
        }
        /// Creates and streams a full backup. The backup contains all stored messages and bridge passwords.
        post backup = backup::create {
            role = Administrator, audit = "make a backup";
            200: Binary => "A backup file for `nightjar store restore`, which verifies that the file is complete. The \
                 `nightjar-expected-bytes` header gives the approximate size.",
            409 => "Another backup is in progress.",
            503 => "This cluster node may be missing data that other nodes have acknowledged.",
        }
    }

    "/api/v1/cluster" in cluster {
        /// Returns the cluster status as seen by this node.
        get cluster = cluster::cluster {
            role = Viewer;
            200 => "The cluster's nodes and shards, with recommended actions. Also available while the node is \
                 waiting for its cluster.",
            404 => STANDALONE,
        }
    }
    "/api/v1/cluster/join" in cluster {
        /// Joins the cluster at an address. This node must be waiting for manual cluster formation.
        post join = cluster::join {
            role = Administrator, audit = "join cluster";
            200 => "The cluster accepted this node. `state` shows its progress.",
            404 => STANDALONE,
            409 => "This node already belongs to a cluster or is configured for one, or the cluster rejected it. \
                 A rejected node keeps retrying.",
            422 => "`address` is not a valid host and port.",
            503 => "No cluster node responds at the address. This node keeps retrying.",
        }
    }
    "/api/v1/cluster/form" in cluster {
        /// Forms a new cluster with this node's data. This node must be waiting for manual cluster formation.
        post form = cluster::form {
            role = Administrator, audit = "form cluster";
            200 => "The cluster was formed, and other nodes can join.",
            404 => STANDALONE,
            409 => "This node already belongs to a cluster or is configured for one.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/replicas" in cluster {
        /// Sets how many nodes vote on each shard.
        post replicas = cluster::replicas {
            role = Administrator, audit = "set replicas";
            200 => "The replica count was committed. Voters are reassigned in the background.",
            404 => STANDALONE,
            409 => "This node does not belong to a cluster yet, or a concurrent change was committed first.",
            422 => "`replicas` is not between 1 and 7.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/drain" in cluster {
        /// Drains a node. Its leader roles, votes and clients move to other nodes.
        post drain_node = cluster::drain {
            role = Operator, audit = "drain node";
            200 => "The node's `stage` is `draining`. The drain is complete when `drained` is true.",
            404 => NO_NODE,
            409 => "The node cannot be drained, for example because it is still joining or is the last active \
                 node online.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/resume" in cluster {
        /// Cancels a drain and returns the node to service.
        post resume_node = cluster::resume {
            role = Operator, audit = "resume node";
            200 => "The node's `stage` is `active`.",
            404 => NO_NODE,
            409 => "The node cannot become active, for example because it is down or still joining.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/leave" in cluster {
        /// Permanently removes a drained or offline node from the cluster.
        post leave = cluster::leave {
            role = Administrator, audit = "remove node";
            200 => "The node has left the cluster and is no longer listed in `nodes`.",
            404 => NO_NODE,
            409 => "The node cannot leave, for example because it is online and not drained, or the cluster \
                 would lose quorum.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/replace" in cluster {
        /// Permanently replaces an offline node with another node.
        post replace = cluster::replace {
            role = Administrator, audit = "replace node";
            200 => "With `by`, the old node was removed. Otherwise, it is marked `replaceable`, and the next new \
                 node at its address replaces it.",
            404 => NO_NODE,
            409 => "The node cannot be replaced, for example because it is online, or the node named in `by` is \
                 down or draining.",
            503 => NOT_AGREED,
        }
    }

    "/api/v1/dynsec" in users {
        /// Returns the status of dynamic security.
        get dynsec = users::summary {
            role = Viewer;
            200 => "Whether dynamic security is enabled, and the number of users, groups and roles.",
        }
        /// Runs `$CONTROL/dynamic-security/v1` commands.
        post dynsec_request = users::request {
            role = Administrator, audit = "change users";
            200 => "One entry per command, in order. The entry of a failed command contains `error`.",
        }
        /// Enables or disables dynamic security. Existing users, groups and roles are kept.
        patch dynsec_switch = users::switch {
            role = Administrator, audit = "switch dynamic security";
            200 => "The setting was applied on all nodes.",
            422 => "No user exists yet, or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/init" in users {
        /// Enables dynamic security and creates the initial administrator with the role `admin`.
        post dynsec_init = users::initialize {
            role = Administrator, audit = "initialize dynamic security";
            200 => "Dynamic security is enabled, and the administrator can log in.",
            409 => "Dynamic security is already enabled, or the user already exists.",
            422 => "The name or password is invalid, an existing `admin` role lacks administrative permissions, \
                 or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/preview" in users {
        /// Shows who would keep or lose access if dynamic security were enabled.
        get dynsec_preview = users::preview {
            role = Viewer;
            200 => "The clients that would be affected.",
            409 => "`username` is given, but dynamic security is already on or the user exists.",
            422 => "A parameter is invalid, or dynamic security cannot be enabled this way.",
        }
        /// Checks a `dynamic-security.json` and shows who would keep or lose access, without importing it.
        post dynsec_preview_import = users::preview_import {
            role = Administrator;
            200 => "The clients that would be affected, and notes on the file.",
            422 => "The file or `keep` is invalid.",
        }
    }
    "/api/v1/dynsec/limits" in users {
        /// Returns the size limit for imports.
        get dynsec_limits = users::limits {
            role = Viewer;
            200 => "The limit on this node.",
        }
    }
    "/api/v1/dynsec/file" in users {
        /// Exports all users, groups and roles as mosquitto's `dynamic-security.json`.
        get dynsec_export = users::export {
            role = Administrator, audit = "export users";
            200 => "The exported file, with notes on anything that mosquitto would interpret differently.",
            422 => "`mosquitto` is neither `2.0` nor `2.1`.",
        }
        /// Imports a `dynamic-security.json`. Atomically replaces all users, groups and roles, and enables them.
        put dynsec_import = users::import {
            role = Administrator, audit = "import users";
            200 => "The file was imported. The notes list entries that were skipped or are interpreted differently.",
            422 => "The file is invalid and nothing was changed, or the change cannot be committed now.",
        }
    }
    "/api/v1/users" in users {
        /// Lists users.
        get users = users::users {
            role = Viewer;
            200 => "A page of the users, sorted by name.",
        }
    }
    "/api/v1/users/{user}" in users {
        /// Returns the details of a user.
        get user = users::user {
            role = Viewer;
            200: UserView => "The user, with its roles, groups and connections.",
            404 => NO_USER,
        }
        /// Creates a user, or updates the given fields of an existing user.
        put put_user = users::put_user {
            role = Administrator, audit = "change user";
            200: UserView => "The created or updated user.",
            422 => BAD_FIELDS,
        }
        /// Removes a user.
        delete delete_user = users::delete_user {
            role = Administrator, audit = "remove user";
            200 => "The user was removed on all nodes.",
            404 => NO_USER,
            422 => NOT_COMMITTED,
        }
    }
    "/api/v1/groups" in users {
        /// Lists groups.
        get groups = users::groups {
            role = Viewer;
            200 => "A page of the groups, sorted by name.",
        }
    }
    "/api/v1/groups/{group}" in users {
        /// Returns the details of a group.
        get group = users::group {
            role = Viewer;
            200: GroupView => "The group, with its members and roles.",
            404 => NO_GROUP,
        }
        /// Creates a group, or updates the given fields of an existing group.
        put put_group = users::put_group {
            role = Administrator, audit = "change group";
            200: GroupView => "The created or updated group.",
            422 => BAD_FIELDS,
        }
        /// Removes a group.
        delete delete_group = users::delete_group {
            role = Administrator, audit = "remove group";
            200 => "The group was removed on all nodes. Its users were kept.",
            404 => NO_GROUP,
            422 => "The group is assigned to anonymous clients, or the change cannot be committed now.",
        }
    }
    "/api/v1/roles" in users {
        /// Lists roles.
        get roles = users::roles {
            role = Viewer;
            200 => "A page of the roles, sorted by name.",
        }
    }
    "/api/v1/roles/{role}" in users {
        /// Returns the details of a role.
        get role = users::role {
            role = Viewer;
            200: RoleView => "The role, with its rules.",
            404 => NO_ROLE,
        }
        /// Creates a role, or updates the given fields of an existing role.
        put put_role = users::put_role {
            role = Administrator, audit = "change role";
            200: RoleView => "The created or updated role.",
            422 => BAD_FIELDS,
        }
        /// Removes a role.
        delete delete_role = users::delete_role {
            role = Administrator, audit = "remove role";
            200 => "The role was removed on all nodes, and from every user and group.",
            404 => NO_ROLE,
            422 => NOT_COMMITTED,
        }
    }

    "/api/v1/rules/test" in operate {
        /// Checks whether a client is authorized for an action, and shows the deciding rule.
        get test_rule = node::test_rule {
            role = Viewer;
            200 => "The authorization decision: allow or deny.",
            422 => "`action` is unknown, `qos` is above 2, or `topic` or `address` is invalid.",
        }
    }
    "/api/v1/config" in operate {
        /// Returns the active configuration.
        get config = node::effective_config {
            role = Viewer;
            200 => "The settings of this node, in configuration file format.",
        }
    }
    "/api/v1/config/diff" in operate {
        /// Compares the configurations of the nodes with each other and with their files.
        get config_diff = config::diff {
            role = Viewer;
            200 => "The differences. Secrets and the contents of files are never included.",
        }
    }
    "/api/v1/reload/preview" in operate {
        /// Reports what a reload would do, without changing anything.
        post preview_reload = config::preview {
            role = Operator;
            200 => "The changes or errors of each node.",
        }
    }
    "/api/v1/reload" in operate {
        /// Reloads the configuration and the files that it references. A failed reload changes nothing.
        post reload = node::reload {
            role = Operator, audit = "reload";
            200 => "This node reloaded its configuration. The lists name the changed settings, and `others` \
                 gives the result for each other node.",
            422 => "Nothing was changed. Either `nodes` is not `all`, or `mistakes` gives the cause: a \
                 configuration error, an address in use, or a node that is not ready.",
        }
    }
    "/api/v1/log" in operate {
        /// Returns the log level.
        get level = node::log_level {
            role = Viewer;
            200 => "The current log level of this node.",
        }
        /// Sets the log level until the next reload or restart.
        put set_level = node::set_level {
            role = Operator, audit = "set log level";
            200 => "The new log level was applied.",
            422 => "The log level is unknown.",
        }
    }
    "/api/v1/trace" in watch {
        /// Streams this node's events in real time. An event must match all of the given conditions.
        /// With `nodes=all` or `node=`, each event also has the name of its node in `node`, and the events `tracing` and
        /// `not_tracing` report which nodes are covered.
        get trace = trace::trace {
            role = Viewer;
            200: Lines<TraceEvent> => "One JSON object per line, until the trace ends. Empty lines keep the connection alive.",
            404 => "`node` is not a node of the cluster.",
            422 => "None of `client`, `topic` and `address` is given, or `topic`, `address` or `nodes` is invalid.",
            503 => "The maximum number of concurrent traces has been reached.",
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

/// Descriptions shared by several operations.
#[cfg(feature = "openapi")]
pub(crate) mod meanings {
    /// Descriptions of the path parameters.
    pub(crate) const PATH_PARAMETERS: &[(&str, &str)] = &[
        ("client_id", "The client ID."),
        ("topic", "The topic, with `/` written as `%2F`."),
        ("id", "The ID of the delayed message, from the list."),
        ("queue", "A client ID, `$bridge/NAME` or `$share/GROUP/FILTER`, with `/` written as `%2F`."),
        ("bridge", "The name of the bridge."),
        ("setting", "The key of the setting, such as `keep_alive`."),
        ("node", "The ID, name or address of the node."),
        ("account", "The name of the account."),
        ("key", "The name of the API key."),
        ("webhook", "The name of the webhook."),
        ("stream", "The name of the stream."),
        ("replay", "The ID of the replay."),
        ("user", "The name of the user."),
        ("group", "The name of the group."),
        ("role", "The name of the role."),
    ];

    pub(crate) const NO_CLIENT: &str =
        "No such client is connected. `missing` lists unreachable nodes that the client may be connected to.";
    pub(crate) const NO_SESSION: &str = "No session exists for this client ID.";
    pub(crate) const NO_RETAINED: &str = "The topic has no retained message.";
    pub(crate) const NO_BRIDGE: &str = "There is no such bridge.";
    pub(crate) const NO_NODE: &str = "The cluster has no such node, or this is a standalone node.";
    pub(crate) const NO_ACCOUNT: &str = "There is no such account.";
    pub(crate) const NO_STREAM: &str = "There is no such stream.";
    pub(crate) const CONFIGURED_STREAM: &str = "The stream is in the configuration of a node.";
    pub(crate) const NOT_RECORDED: &str = "No stream records these topics, or the named stream does not exist.";
    pub(crate) const NOTHING_TO_REPLAY: &str = "There is no such bridge, or no stream records these topics.";
    pub(crate) const INVALID_PERIOD: &str = "The filter or a time is invalid, or several streams record these topics.";
    pub(crate) const UNREADABLE_STREAM: &str = "This node cannot read the stream.";
    pub(crate) const NO_WEBHOOK: &str = "There is no such webhook.";
    pub(crate) const THROTTLED: &str = "There were too many wrong passwords. The error says how long to wait.";
    pub(crate) const NOT_STORED: &str = "The node has no quorum, its disk is full, or a node runs an older release.";
    pub(crate) const NO_USER: &str = "There is no such user.";
    pub(crate) const NO_GROUP: &str = "There is no such group.";
    pub(crate) const NO_ROLE: &str = "There is no such role.";
    pub(crate) const STANDALONE: &str = "This is a standalone node: `cluster.listen` is not set.";
    pub(crate) const BAD_NODES: &str = "`nodes` is not `all`.";
    pub(crate) const BAD_BRIDGE: &str =
        "The resulting configuration is invalid, so nothing was changed. `mistakes` lists the errors.";
    pub(crate) const BAD_FIELDS: &str = "A field is unknown, is invalid or refers to an object that does not exist, or the change \
         cannot be committed now.";
    pub(crate) const CHANGE_REFUSED: &str =
        "The cluster rejected the change, for example because this node has not joined yet.";
    pub(crate) const NOT_COMMITTED: &str = "The change cannot be committed now.";
    pub(crate) const NOT_AGREED: &str =
        "The cluster did not commit the change in time. The change may still be applied.";
    pub(crate) const LOST_TOUCH: &str =
        "The node lost contact with the cluster during the request. The change may not have been applied.";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::public_paths::PUBLIC_PATHS;

    #[test]
    fn every_change_needs_an_operator_and_is_audited() {
        for (method, path, Requirement { role, action }) in REQUIREMENTS {
            assert_eq!(role.is_none(), PUBLIC_PATHS.contains(path), "{method} {path}");
            // Logins write their own entries.
            if *method != "get" && role.is_some() {
                assert!(action.is_some() || path.ends_with("/preview"), "{method} {path} needs an audit action");
                assert!(*role > Some(Role::Viewer) || *path == "/api/v1/login/password", "{method} {path}");
            }
        }
    }
}
