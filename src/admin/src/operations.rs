//! All paths for operators' programs, in one table: the router and the OpenAPI document are both made of it.
//!
//! ```text
//! "/path/{parameter}" in tag {
//!     /// The summary. Further sentences are the description.
//!     method operation_id = handler {
//!         sort = the columns that `?sort=` takes, if it does;
//!         status => what it means,
//!         status: type of the body => what it means,
//!     }
//! }
//! ```
//!
//! Query parameters and the request's body are those of the handler's arguments. The body of a 200 is what the handler returns,
//! and is named here only if that is a bare `Response`; an error has `ErrorBody`. What any request may be answered, such as 401,
//! is added by `openapi`. After a change, run `make openapi`.

use crate::routes::AdminState;
use crate::{
    attention, backup, bridges, clients, cluster, explain, health, history, login, node, nodes, openmetrics, publish,
    retained, status, store, subscriptions, topics, trace, users,
};
use axum::Router;
use axum::routing::MethodRouter;
use std::sync::Arc;
#[cfg(feature = "openapi")]
use {
    crate::openapi::{AtNode, Binary, Document, Lines, MetricsText, TraceEvent},
    crate::{BridgeStatus, ListenerStatus, health::HealthReport, login::LoggedIn, peers::Merged},
    meanings::*,
    nightjar_broker::Handle,
    nightjar_broker::inspect::{ClientDetail, ClientSummary, SubscriptionSummary},
    nightjar_dynsec::{GroupView, RoleView, UserView},
};

macro_rules! operations {
    ($($path:literal in $tag:ident {$(
        $(#[doc = $about:literal])+
        $method:ident $id:ident = $handler:path {
            $(sort = $columns:expr;)?
            $($status:literal $(: $body:ty)? => $meaning:expr,)+
        }
    )+})+) => {
        /// The router of the table.
        pub(super) fn routes() -> Router<Arc<AdminState>> {
            Router::new()$(.route($path, MethodRouter::new()$(.$method($handler))+))+
        }

        /// Adds the table to the OpenAPI document.
        #[cfg(feature = "openapi")]
        pub(super) fn describe(document: &mut Document) {$($(
            let mut operation = document.operation(stringify!($method), $path, $handler);
            $(operation.sorts_by($columns);)?
            $(operation.answers($status, $meaning); $(operation.with_body::<$body>($status);)?)+
            operation.finish(stringify!($id), stringify!($tag), concat!($($about),+));
        )+)+}
    };
}

operations! {
    "/livez" in health {
        /// Whether the process lives. If this fails or is not answered, it is to be restarted.
        get livez = health::livez {
            200: HealthReport => "The process answers, and all its event loops run.",
            503: HealthReport => "An event loop stands still.",
        }
    }
    "/readyz" in health {
        /// Whether clients can be served. If not, they are to be sent to other nodes.
        get readyz = health::readyz {
            200: HealthReport => "Clients can connect, and their messages are acknowledged.",
            503: HealthReport => "Clients are not served now: the checks with `ok: false` say why.",
        }
    }
    "/startupz" in health {
        /// Whether the start is over. The store is recovered before the admin API opens.
        get startupz = health::startupz {
            200: HealthReport => "The listeners are open.",
            503: HealthReport => "No listener is open yet.",
        }
    }
    "/metrics" in health {
        /// All metrics of this node, for Prometheus. They need a token only with `admin.open_metrics = false`.
        get metrics = openmetrics::metrics {
            200: MetricsText => "The metrics as OpenMetrics 1.0, or in Prometheus's text format 0.0.4 if `Accept` prefers that.",
        }
    }

    "/api/v1/login" in login {
        /// What the caller may do.
        get who = login::current_login {
            200 => "The scope of the caller's token or cookie.",
        }
        /// Logs in. The answer sets a cookie that stands for the token.
        post login = login::login {
            200: LoggedIn => "The token is right, and `Set-Cookie` has the cookie.",
        }
        /// Logs out. A copy of the cookie stays valid until the login expires.
        delete logout = login::logout {
            204 => "`Set-Cookie` deletes the cookie.",
        }
    }

    "/api/v1/status" in status {
        /// The state of this node.
        get status = status::status {
            200 => "Its figures at this moment, and its counters since the start.",
        }
    }
    "/api/v1/alerts" in broker {
        /// What needs attention in the whole cluster.
        get attention = attention::attention {
            200 => "The alerts, the worst first, each with its next step; none if all is well.",
        }
    }
    "/api/v1/nodes" in cluster {
        /// All nodes with their figures.
        get nodes = nodes::nodes {
            200 => "One item for each node, those that do not answer too. A standalone node is the only one.",
        }
    }
    "/api/v1/history" in broker {
        /// Figures over the last hours, of all nodes together.
        get history = history::history {
            200 => "A series of values for each figure, the oldest first.",
        }
    }
    "/api/v1/listeners" in status {
        /// The open listeners.
        get listeners = status::listeners {
            200: Vec<AtNode<ListenerStatus>> => "Those of this node; with `nodes=all` those of every node that answers.",
            422 => BAD_NODES,
        }
    }

    "/api/v1/clients" in clients {
        /// Connected clients.
        get clients = clients::clients {
            sort = Handle::CLIENT_COLUMNS;
            200: Merged<ClientSummary> => "A page of the clients that match, by client identifier unless `sort` is given.",
            422 => "`sort`, `order` or `nodes` has an unknown value.",
        }
    }
    "/api/v1/clients/{client_id}" in clients {
        /// All about one connected client. It may be at any node.
        get client = clients::client {
            200: ClientDetail => "The client's connection, session, limits and subscriptions.",
            404 => NO_CLIENT,
        }
        /// Disconnects a client. It may be at any node. MQTT 5 clients are told 0x98 (administrative action).
        delete kick = clients::kick {
            204 => "The connection is being closed. The session stays, and the will is published.",
            404 => NO_CLIENT,
        }
    }
    "/api/v1/sessions" in sessions {
        /// Persistent sessions, connected or not. Each node has all of them.
        get sessions = clients::sessions {
            sort = Handle::SESSION_COLUMNS;
            200 => "A page of the sessions that match, by client identifier unless `sort` is given.",
            422 => "`sort` or `order` has an unknown value.",
        }
    }
    "/api/v1/sessions/{client_id}" in sessions {
        /// All about one persistent session.
        get session = clients::session {
            200 => "The session's queue, subscriptions and will.",
            404 => NO_SESSION,
        }
        /// Ends a session for good. A connected client is disconnected.
        delete end_session = clients::end_session {
            204 => "The session is gone, with its queue and its subscriptions.",
            404 => NO_SESSION,
            409 => "It is the session of a bridge: remove the bridge instead.",
        }
    }
    "/api/v1/subscriptions" in subscriptions {
        /// Subscriptions of persistent sessions, and of this node's clients.
        get subscriptions = subscriptions::subscriptions {
            sort = Handle::SUBSCRIPTION_COLUMNS;
            200: Merged<SubscriptionSummary> =>
                "A page of the subscriptions that match, by client identifier and filter unless `sort` is given.",
            422 => "`topic` is no topic name, or `sort`, `order` or `nodes` has an unknown value.",
        }
    }

    "/api/v1/topics" in watch {
        /// The levels below a topic on which something is published. They are collected for 15 seconds after each request.
        get topics = topics::topics {
            200 => "A page of the levels that all nodes have seen while somebody looked. The first answer may be empty.",
        }
    }
    "/api/v1/retained" in retained {
        /// Retained messages. Without `sort`, their order is the same each time, and has no meaning.
        get list = retained::list {
            sort = Handle::RETAINED_COLUMNS;
            200 => "A page of the messages that match. It may be short or empty and still have a `next`: only so many topics \
                    are looked at for one answer.",
            422 => "`filter` is no topic filter or matches too many messages to sort, or `sort` or `order` has an unknown value.",
        }
        /// Deletes all retained messages that a filter matches.
        delete forget_all = retained::delete_all {
            200 => "So many messages are deleted. With `more: true` some are left: ask again.",
            409 => "A limit has refused the deletion of a message. Others may be deleted.",
            422 => "`filter` is missing, is no topic filter, or names the broker's own topics.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/retained/{topic}" in retained {
        /// The retained message of a topic.
        get read = retained::read {
            200 => "The message, with its whole payload and its properties.",
            404 => NO_RETAINED,
        }
        /// Replaces the payload of a retained message. Subscribers get it; everything else of the message stays.
        put edit = retained::edit {
            200 => "The message has the new payload. The reason code is that of a PUBACK.",
            404 => NO_RETAINED,
            409 => "A limit leaves no room: the message stays as it was.",
            422 => "The payload is empty, given twice or no base64, or the topic is the broker's own.",
            503 => LOST_TOUCH,
        }
        /// Deletes the retained message of a topic. Subscribers are told only with `notify=true`.
        delete forget = retained::delete {
            204 => "The topic has no retained message any more.",
            404 => NO_RETAINED,
            409 => "A limit has refused the deletion: the message stays.",
            422 => "The topic is the broker's own, and is one of presence or `notify` is set.",
            503 => LOST_TOUCH,
        }
    }
    "/api/v1/publish" in publish {
        /// Publishes a message. Access rules do not apply.
        post publish = publish::publish {
            200 => "What a PUBACK would say, when it would come: what it says is durable. `code` tells whether the message \
                    was accepted.",
            422 => "The topic is invalid, reserved, or exceeds `mqtt.max_topic_length` or `mqtt.max_topic_levels`; the \
                    payload is given twice or is not base64; or `qos` is above 2.",
        }
    }

    "/api/v1/bridges" in bridges {
        /// All bridges. Each runs at one node of a cluster: with `nodes=all` that node tells how it is.
        get bridges = bridges::bridges {
            200: Vec<AtNode<BridgeStatus>> => "The status of each bridge, sorted by name.",
            422 => BAD_NODES,
        }
    }
    "/api/v1/bridges/{bridge}" in bridges {
        /// One bridge.
        get bridge = bridges::bridge {
            200 => "The bridge's status at this node.",
            404 => NO_BRIDGE,
        }
        /// Adds a bridge. It is stored in the data folder, and overrides the config file.
        put add = bridges::add {
            200 => "The bridge is added. Its status may not show a connection yet.",
            409 => "There is a bridge of this name, or the config file has one that was removed, or the cluster refuses \
                    the change.",
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
        /// Changes settings of a bridge. The others stay, and `null` restores the value of the config file.
        patch set = bridges::set {
            200 => "The settings are stored and in force; `changed` names all that were changed at run time.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
        /// Removes a bridge. One of the config file stays removed until its settings are reset.
        delete remove = bridges::remove {
            204 => "The bridge is removed, with all that waited for its remote.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/settings" in bridges {
        /// Undoes all changes of a bridge, its removal too.
        delete reset = bridges::reset {
            200 => "The bridge is as the config file has it.",
            404 => NO_BRIDGE,
            409 => "The config file has no bridge of this name, or the cluster refuses the change.",
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/settings/{setting}" in bridges {
        /// Undoes the change of one setting of a bridge.
        delete reset_one = bridges::reset_setting {
            200 => "The setting has the value of the config file, or else its default.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/pause" in bridges {
        /// Disconnects a bridge. What is published meanwhile waits.
        post pause = bridges::pause {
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
            200 => "The bridge's `mode` is `running`; `state` tells whether it is connected yet.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/drain" in bridges {
        /// Sends what waits for the remote of a bridge and takes nothing new; then it disconnects.
        post drain = bridges::drain {
            200 => "The bridge's `mode` is `draining`; its `state` becomes `drained` when the queue is empty.",
            404 => NO_BRIDGE,
            409 => CHANGE_REFUSED,
            422 => BAD_BRIDGE,
            503 => NOT_AGREED,
        }
    }
    "/api/v1/bridges/{bridge}/map" in bridges {
        /// What becomes of a topic, by the rules of a bridge that are in force.
        get map = bridges::map_topic {
            200 => "The topic's name on the other side, for each direction in which a rule carries it.",
            404 => NO_BRIDGE,
            422 => "`topic` is no topic name.",
        }
    }

    "/api/v1/store" in operate {
        /// The disk usage of this node.
        get store_status = store::status {
            200 => "Live and allocated bytes, and the state of the compaction.",
        }
    }
    "/api/v1/store/compact" in operate {
        /// Starts a compaction of this node's database, unless one is running. Clients are served meanwhile.
        post compact_store = store::compact {
            200 => "The compaction was requested. Poll `GET /api/v1/store` until `compacting` is false.",
        }
    }
    "/api/v1/backup" in operate {
        /// The state of this node's backups.
        get backup_status = backup::status {
            200 => "Whether one is being made, the schedule, and how the last one ended.",
        }
        /// Makes a backup of the whole state, and streams it. It holds all messages, and the passwords of bridges.
        post backup = backup::make {
            200: Binary => "The file that `nightjar store restore` takes; it is whole if that command says so. The header \
                            `nightjar-expected-bytes` says about how long it is.",
            409 => "Another backup is being made.",
            503 => "This node of a cluster may lack what others have acknowledged.",
        }
    }

    "/api/v1/cluster" in cluster {
        /// The cluster as this node sees it.
        get cluster = cluster::cluster {
            200 => "Its nodes and shards, and what an operator can do. A node that waits for its cluster answers too.",
            404 => STANDALONE,
        }
    }
    "/api/v1/cluster/join" in cluster {
        /// Has this node, which waits to be told, join the cluster of the node at an address.
        post join = cluster::join {
            200 => "The cluster has let this node in; `state` tells how far it is.",
            404 => STANDALONE,
            409 => "This node belongs to a cluster, or its configuration names one; or the cluster refuses it, and it goes on \
                    asking.",
            422 => "`address` is no host with a port.",
            503 => "No node of a cluster answers at the address. This node goes on asking.",
        }
    }
    "/api/v1/cluster/form" in cluster {
        /// Makes this node, which waits to be told, the first of a cluster. It keeps its data.
        post form = cluster::form {
            200 => "The cluster is formed, and other nodes can join.",
            404 => STANDALONE,
            409 => "This node belongs to a cluster, or its configuration names one.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/replicas" in cluster {
        /// Sets how many nodes vote on each shard.
        post replicas = cluster::replicas {
            200 => "The cluster has agreed on the number. The votes move afterwards.",
            404 => STANDALONE,
            409 => "This node belongs to no cluster yet, or another change came first.",
            422 => "`replicas` is not from 1 to 7.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/drain" in cluster {
        /// Has a node give up what it leads, what it votes for, and its clients.
        post drain_node = cluster::drain {
            200 => "The node's `stage` is `draining`. It has nothing left when its `drained` is true.",
            404 => NO_NODE,
            409 => "The node cannot be drained: it is still joining, say, or the last active one that is up.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/resume" in cluster {
        /// Has a node that is being drained stay after all.
        post resume_node = cluster::resume {
            200 => "The node's `stage` is `active`.",
            404 => NO_NODE,
            409 => "The node cannot become active: it is down, say, or still joining.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/leave" in cluster {
        /// Takes a node that is drained or down out of the cluster, for good.
        post leave = cluster::leave {
            200 => "The node has left, and is not among `nodes` any more.",
            404 => NO_NODE,
            409 => "The node cannot leave: it is up and not drained, say, or the others would have no majority.",
            503 => NOT_AGREED,
        }
    }
    "/api/v1/cluster/nodes/{node}/replace" in cluster {
        /// Has another node take the place of one that is down, for good.
        post replace = cluster::replace {
            200 => "With `by`, the old node is gone. Without, it is `replaceable` by the next new node at its address.",
            404 => NO_NODE,
            409 => "The node cannot be replaced: it is up, say, or the node of `by` is down or draining.",
            503 => NOT_AGREED,
        }
    }

    "/api/v1/dynsec" in users {
        /// Whether users, groups and roles count.
        get dynsec = users::summary {
            200 => "Whether they are on, and how many there are.",
        }
        /// Does any commands of `$CONTROL/dynamic-security/v1`.
        post dynsec_request = users::request {
            200 => "An entry for each command, in order. Those that have failed have `error`.",
        }
        /// Switches users, groups and roles on or off. All that there is stays.
        patch dynsec_switch = users::switch {
            200 => "The switch is set at all nodes.",
            422 => "There is no user yet, or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/init" in users {
        /// Switches users, groups and roles on, with a first administrator, who has the role `admin`.
        post dynsec_init = users::initialize {
            200 => "They are on, and the administrator can log in.",
            409 => "They are on already, or there is such a user.",
            422 => "The name or the password is not allowed, a role `admin` lacks the right to administer, or the change cannot \
                    be committed now.",
        }
    }
    "/api/v1/dynsec/preview" in users {
        /// Shows who would keep or lose access if dynamic security were enabled.
        get dynsec_preview = users::preview {
            200 => "The clients that would be affected.",
            409 => "`username` is given, but dynamic security is already on or the user exists.",
            422 => "A parameter is invalid, or dynamic security cannot be enabled this way.",
        }
        /// Checks a `dynamic-security.json` and shows who would keep or lose access, without importing it.
        post dynsec_preview_import = users::preview_import {
            200 => "The clients that would be affected, and notes on the file.",
            422 => "The file or `keep` is invalid.",
        }
    }
    "/api/v1/dynsec/limits" in users {
        /// The size limit of an import.
        get dynsec_limits = users::limits {
            200 => "The limit at this node.",
        }
    }
    "/api/v1/dynsec/file" in users {
        /// All users, groups and roles as mosquitto's `dynamic-security.json`. Needs the full token.
        get dynsec_export = users::export {
            200 => "The file, and notes on what mosquitto would take differently.",
            403 => "The token is read-only, and the file holds hashes of passwords.",
            422 => "`mosquitto` is neither `2.0` nor `2.1`.",
        }
        /// Replaces all users, groups and roles by those of mosquitto's `dynamic-security.json`, at once, and switches them on.
        put dynsec_import = users::import {
            200 => "The file's content is in force, with notes on what was left out or means something else.",
            422 => "It is no such file, and nothing has changed; or the change cannot be committed now.",
        }
    }
    "/api/v1/users" in users {
        /// All users.
        get users = users::users {
            200 => "A page of the users, sorted by name.",
        }
    }
    "/api/v1/users/{user}" in users {
        /// All about a user.
        get user = users::user {
            200: UserView => "The user, with its roles, groups and connections.",
            404 => NO_USER,
        }
        /// Makes a user, or changes the given fields of one.
        put put_user = users::put_user {
            200: UserView => "The user as it is now.",
            422 => BAD_FIELDS,
        }
        /// Removes a user.
        delete delete_user = users::delete_user {
            200 => "The user is removed at all nodes.",
            404 => NO_USER,
            422 => NOT_COMMITTED,
        }
    }
    "/api/v1/groups" in users {
        /// All groups.
        get groups = users::groups {
            200 => "A page of the groups, sorted by name.",
        }
    }
    "/api/v1/groups/{group}" in users {
        /// All about a group.
        get group = users::group {
            200: GroupView => "The group, with its members and roles.",
            404 => NO_GROUP,
        }
        /// Makes a group, or changes the given fields of one.
        put put_group = users::put_group {
            200: GroupView => "The group as it is now.",
            422 => BAD_FIELDS,
        }
        /// Removes a group.
        delete delete_group = users::delete_group {
            200 => "The group is removed at all nodes. Its members stay users.",
            404 => NO_GROUP,
            422 => "It is the group of anonymous clients, or the change cannot be committed now.",
        }
    }
    "/api/v1/roles" in users {
        /// All roles.
        get roles = users::roles {
            200 => "A page of the roles, sorted by name.",
        }
    }
    "/api/v1/roles/{role}" in users {
        /// All about a role.
        get role = users::role {
            200: RoleView => "The role, with its rules.",
            404 => NO_ROLE,
        }
        /// Makes a role, or changes the given fields of one.
        put put_role = users::put_role {
            200: RoleView => "The role as it is now.",
            422 => BAD_FIELDS,
        }
        /// Removes a role.
        delete delete_role = users::delete_role {
            200 => "The role is removed at all nodes, and no user or group has it any more.",
            404 => NO_ROLE,
            422 => NOT_COMMITTED,
        }
    }

    "/api/v1/rules/test" in operate {
        /// Whether a client may do something, and by which rule.
        get test_rule = node::test_rule {
            200 => "The verdict, whether it allows or denies.",
            422 => "`action` is unknown, `qos` is above 2, or `topic` is no topic name or filter.",
        }
    }
    "/api/v1/config" in operate {
        /// The configuration in force.
        get config = node::effective_config {
            200 => "The settings of this node, as the text of a config file.",
        }
    }
    "/api/v1/reload" in operate {
        /// Reads the configuration and the files that it names again, and puts them in force: all of it or nothing.
        post reload = node::reload {
            200 => "This node has reloaded. The lists name the settings that have changed, and `others` the nodes that \
                    have reloaded too, or have not.",
            422 => "Everything stays as it was, for the `mistakes`: in the configuration, an address that is taken, or a node \
                    that is not ready. Or `nodes` is not `all`.",
        }
    }
    "/api/v1/log" in operate {
        /// How much is logged.
        get level = node::log_level {
            200 => "The log level in force at this node.",
        }
        /// Sets the log level, until the next reload or start.
        put set_level = node::set_level {
            200 => "The new level is in force.",
            422 => "There is no such level.",
        }
    }
    "/api/v1/trace" in watch {
        /// What happens at this node, as it happens. An event must meet all conditions that are given.
        /// With `nodes=all` or `node=`, each event also has the name of its node in `node`, and the events `tracing` and
        /// `not_tracing` report which nodes are covered.
        get trace = trace::trace {
            200: Lines<TraceEvent> => "One JSON object a line, until the time is over. Empty lines keep the connection alive.",
            404 => "`node` is not a node of the cluster.",
            422 => "None of `client`, `topic` and `address` is given, or `topic`, `address` or `nodes` is invalid.",
            503 => "As many traces are running as may: one has to end first.",
        }
    }
    "/api/v1/explain" in watch {
        /// What all nodes know of a client, a user, an address or a topic; or whether, and why, a client would receive a
        /// message on a topic.
        get explain = explain::explain {
            200 => "`Explanation` for `client` with `topic`, otherwise `Answers`.",
            404 => "Nothing of that name is connected, has a session or was heard of lately.",
            422 => "No parameter is given, `about` is not alone, or the `topic` of a `client` is no topic name.",
        }
    }
}

/// What several operations say alike.
#[cfg(feature = "openapi")]
pub(super) mod meanings {
    /// The parameters in the paths.
    pub(crate) const PATH_PARAMETERS: &[(&str, &str)] = &[
        ("client_id", "The client identifier."),
        ("topic", "The topic, with `/` written as `%2F`."),
        ("bridge", "The name of the bridge."),
        ("setting", "The key of the setting, such as `keep_alive`."),
        ("node", "The id, name or address of the node."),
        ("user", "The name of the user."),
        ("group", "The name of the group."),
        ("role", "The name of the role."),
    ];

    pub(super) const NO_CLIENT: &str =
        "No such client is connected; `missing` names nodes that are down and may have it.";
    pub(super) const NO_SESSION: &str = "There is no session of this client identifier.";
    pub(super) const NO_RETAINED: &str = "The topic has no retained message.";
    pub(super) const NO_BRIDGE: &str = "There is no such bridge.";
    pub(super) const NO_NODE: &str = "The cluster has no such node, or this is a standalone node.";
    pub(super) const NO_USER: &str = "There is no such user.";
    pub(super) const NO_GROUP: &str = "There is no such group.";
    pub(super) const NO_ROLE: &str = "There is no such role.";
    pub(super) const STANDALONE: &str = "This is a standalone node: `cluster.listen` is not set.";
    pub(super) const BAD_NODES: &str = "`nodes` is not `all`.";
    pub(super) const BAD_BRIDGE: &str = "The configuration would have `mistakes`: everything stays as it was.";
    pub(super) const BAD_FIELDS: &str =
        "A field is unknown, is wrong or names something that there is not; or the change cannot be committed now.";
    pub(super) const CHANGE_REFUSED: &str = "The cluster refuses the change: this node belongs to none yet, say.";
    pub(super) const NOT_COMMITTED: &str = "The change cannot be committed now.";
    pub(super) const NOT_AGREED: &str = "The cluster has not agreed on it in time. It may still be done.";
    pub(super) const LOST_TOUCH: &str = "The node has lost touch with its cluster meanwhile: it may not be done.";
}
