//! Descriptions shared by several operations.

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

pub(crate) const CLIENT_NOT_CONNECTED: &str =
    "No such client is connected. `missing` lists unreachable nodes that the client may be connected to.";
pub(crate) const INVALID_BAN: &str = "A field is invalid. The error names it.";
pub(crate) const SESSION_NOT_FOUND: &str = "No session exists for this client ID.";
pub(crate) const RETAINED_MESSAGE_NOT_FOUND: &str = "The topic has no retained message.";
pub(crate) const BRIDGE_NOT_FOUND: &str = "There is no such bridge.";
pub(crate) const NODE_NOT_FOUND: &str = "The cluster has no such node, or this is a standalone node.";
pub(crate) const ACCOUNT_NOT_FOUND: &str = "There is no such account.";
pub(crate) const STREAM_NOT_FOUND: &str = "There is no such stream.";
pub(crate) const STREAM_DEFINED_IN_CONFIG: &str = "The stream is in the configuration of a node.";
pub(crate) const TOPICS_NOT_RECORDED: &str = "No stream records these topics, or the named stream does not exist.";
pub(crate) const NOTHING_TO_REPLAY: &str =
    "There is no such bridge or persistent session, or no stream records these topics.";
pub(crate) const INVALID_PERIOD: &str = "The filter or a time is invalid, or several streams record these topics.";
pub(crate) const INVALID_ERASURE: &str = "The filter is invalid or reserved, or the cursor belongs to another request.";
pub(crate) const UNREADABLE_STREAM: &str = "This node cannot read the stream.";
pub(crate) const WEBHOOK_NOT_FOUND: &str = "There is no such webhook.";
pub(crate) const TOO_MANY_WRONG_PASSWORDS: &str =
    "There were too many wrong passwords. The error says how long to wait.";
pub(crate) const CHANGE_NOT_STORED: &str = "The node has no quorum, or its disk is full.";
pub(crate) const USER_NOT_FOUND: &str = "There is no such user.";
pub(crate) const GROUP_NOT_FOUND: &str = "There is no such group.";
pub(crate) const ROLE_NOT_FOUND: &str = "There is no such role.";
pub(crate) const NODE_IS_STANDALONE: &str = "This is a standalone node: `cluster.listen` is not set.";
pub(crate) const INVALID_NODES_PARAMETER: &str = "`nodes` is not `all`.";
pub(crate) const INVALID_BRIDGE_CONFIG: &str =
    "The resulting configuration is invalid, so nothing was changed. `mistakes` lists the errors.";
pub(crate) const INVALID_FIELDS: &str = "A field is unknown, is invalid or refers to an object that does not exist, or the change \
     cannot be committed now.";
pub(crate) const CHANGE_REFUSED: &str =
    "The cluster rejected the change, for example because this node has not joined yet.";
pub(crate) const CHANGE_NOT_COMMITTED: &str = "The change cannot be committed now.";
pub(crate) const COMMIT_TIMED_OUT: &str =
    "The cluster did not commit the change in time. The change may still be applied.";
pub(crate) const LOST_CLUSTER_CONTACT: &str =
    "The node lost contact with the cluster during the request. The change may not have been applied.";
