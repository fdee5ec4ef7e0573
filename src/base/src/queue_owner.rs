//! The owners of queues, and their names. The names are stored formats, and only this module parses them.

use std::fmt;

/// The prefix of bridges' client IDs. Other clients may not use it.
pub const BRIDGE_PREFIX: &str = "$bridge/";
const INCOMING_SUFFIX: &str = "/in";
const DELAYED_PREFIX: &str = "$delayed/";
// No client ID contains a zero byte [MQTT-1.5.4-2].
const STORED_GROUP_PREFIX: &str = "\0";
const STORED_LOG_PREFIX: &str = "\0\0";

/// The owner of a queue, or the original destination of dead letters. `Display` gives the name that operators see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// The client with this ID, including any namespace.
    Client(&'a str),
    /// The shared subscription `$share/GROUP/FILTER`.
    Group(&'a str),
    /// The bridge or sink with this name.
    Bridge(&'a str),
    /// The incoming messages of the bridge with this name. They have only dead letters.
    BridgeIncoming(&'a str),
    /// The delayed messages of the client with this ID. They have only dead letters.
    Delayed(&'a str),
    /// A stream, or a part of the audit log.
    Log(&'a str),
}

impl<'a> Owner<'a> {
    /// The inverse of [`Self::client_id`]. Every ID that a client may use gives [`Self::Client`].
    #[inline]
    #[must_use]
    pub fn of_client_id(id: &'a str) -> Self {
        if let Some(name) = id.strip_prefix(BRIDGE_PREFIX) {
            Self::Bridge(name)
        } else if let Some(name) = id.strip_prefix(STORED_LOG_PREFIX) {
            Self::Log(name)
        } else {
            id.strip_prefix(STORED_GROUP_PREFIX).map_or(Self::Client(id), Self::Group)
        }
    }

    /// Parses a name that operators see. A client may have the same name as a [`Self::Group`] or [`Self::Delayed`], so
    /// use [`Self::of_client_id`] for a session.
    #[must_use]
    pub fn of_name(name: &'a str) -> Self {
        match Self::of_client_id(name) {
            Self::Bridge(name) => name.strip_suffix(INCOMING_SUFFIX).map_or(Self::Bridge(name), Self::BridgeIncoming),
            _ if name.starts_with("$share/") => Self::Group(name),
            _ => name.strip_prefix(DELAYED_PREFIX).map_or(Self::Client(name), Self::Delayed),
        }
    }

    /// The client ID under which the owner's queue is stored.
    #[must_use]
    pub fn client_id(self) -> String {
        match self {
            Self::Group(share) => format!("{STORED_GROUP_PREFIX}{share}"),
            Self::Log(name) => format!("{STORED_LOG_PREFIX}{name}"),
            _ => self.to_string(),
        }
    }

    /// The name of the bridge that has this client ID, if any.
    #[inline]
    #[must_use]
    pub fn bridge_name(client_id: &str) -> Option<&str> {
        client_id.strip_prefix(BRIDGE_PREFIX)
    }
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(name) | Self::Group(name) | Self::Log(name) => f.write_str(name),
            Self::Bridge(name) => write!(f, "{BRIDGE_PREFIX}{name}"),
            Self::BridgeIncoming(name) => write!(f, "{BRIDGE_PREFIX}{name}{INCOMING_SUFFIX}"),
            Self::Delayed(client_id) => write!(f, "{DELAYED_PREFIX}{client_id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Owner::{self, Bridge, BridgeIncoming, Client, Delayed, Group, Log};

    #[test]
    fn client_ids_keep_their_stored_form() {
        let clients = ["", "a", "$share/g/a", "$delayed/a", "$audit/changes", "$bridge", "a/in", "$tenant/t:$bridge/b"];
        let others =
            [(Group("$share/g/a"), "\0$share/g/a"), (Log("stream 7"), "\0\0stream 7"), (Bridge("b"), "$bridge/b")];
        for (owner, id) in clients.map(|id| (Client(id), id)).into_iter().chain(others) {
            assert_eq!((Owner::of_client_id(id), owner.client_id().as_str()), (owner, id));
        }
    }

    #[test]
    fn destinations_keep_their_stored_form() {
        for (owner, name) in [
            (Client("a/in"), "a/in"),
            (Group("$share/g/a"), "$share/g/a"),
            (Bridge("in"), "$bridge/in"),
            (BridgeIncoming("in"), "$bridge/in/in"),
            (Delayed("$bridge/b"), "$delayed/$bridge/b"),
        ] {
            assert_eq!((Owner::of_name(name), owner.to_string().as_str()), (owner, name));
        }
    }
}
