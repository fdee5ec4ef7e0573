//! Why a client was refused or disconnected, and what the operator should do about it.

use serde::{Deserialize, Serialize};

/// The class of a refusal or disconnection. Each class has its own remedy.
///
/// Nodes exchange the variant names, so the names must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The credentials are missing, wrong or no longer valid, or logins are throttled after repeated failures.
    Credentials,
    /// Too many logins are waiting for their credentials to be verified.
    LoginBacklog,
    /// The external authentication service failed.
    AuthService,
    /// The client certificate has expired.
    CertificateExpired,
    /// The client certificate is not valid yet.
    CertificateNotYetValid,
    /// The client certificate is missing, revoked or not trusted.
    CertificateInvalid,
    /// The client aborted the TLS handshake.
    TlsRejectedByClient,
    /// The client and the listener disagree about TLS, WebSocket or the PROXY protocol.
    WrongTransport,
    /// The listener does not allow the origin of a web page.
    Origin,
    /// The node has reached its connection limit.
    NodeConnections,
    /// The listener has reached its connection limit.
    ListenerConnections,
    /// The client's address has reached its connection limit.
    AddressConnections,
    /// The client's user has reached its connection limit.
    UserConnections,
    /// The client's address connects too often.
    ConnectRate,
    /// The node is low on memory or disk space.
    Resources,
    /// The node is draining or shutting down.
    Maintenance,
    /// The node is a witness, which votes in the cluster but serves no clients.
    Witness,
    /// The node has no quorum.
    NoQuorum,
    /// Another connection uses the same client ID.
    DuplicateClientId,
    /// The session belongs to another user.
    ForeignSession,
    /// An access rule or role denies the request.
    NotAuthorized,
    /// A queue, storage or subscription limit was reached.
    Quota,
    /// A setting forbids the request.
    Setting,
    /// The client violated the protocol.
    Protocol,
    /// The client sends or reads too slowly.
    SlowClient,
    /// The client sent DISCONNECT.
    ClientDisconnected,
    /// Any other cause, including one that a node of another release reports.
    #[default]
    #[serde(other)]
    Other,
}

impl Cause {
    /// What the operator should do if clients are repeatedly refused or disconnected for this cause.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::Credentials => "Check the client's credentials and the broker's authentication settings.",
            Self::LoginBacklog => "The node is busy with other logins. Make clients retry with a backoff.",
            Self::AuthService => "Check that the authentication service is running and reachable from the broker.",
            Self::CertificateExpired => "Renew the client's certificate.",
            Self::CertificateNotYetValid => "Check the broker's clock and the start date of the client's certificate.",
            Self::CertificateInvalid => "Give the client a valid certificate from a CA in the listener's client_ca.",
            Self::TlsRejectedByClient => {
                "The client rejected the TLS handshake. Check the listener's certificate and the client's trusted CAs."
            }
            Self::WrongTransport => {
                "Check that the client's port and its TLS, WebSocket and proxy settings match the listener."
            }
            Self::Origin => "Add the web page's origin to the listener's origins setting.",
            Self::NodeConnections => "Close unused connections, or raise limits.max_connections.",
            Self::ListenerConnections => "Close unused connections, or raise the listener's max_connections.",
            Self::AddressConnections => "Close unused connections, or raise limits.connections_per_address.",
            Self::UserConnections => "Close unused connections, or raise limits.connections_per_user.",
            Self::ConnectRate => "Make the client connect less often, or raise limits.connect_rate_per_address.",
            Self::Resources => "Free memory or disk space on the node, or raise its limits.",
            Self::Maintenance => "Direct clients to another node until this one is back in service.",
            Self::Witness => "Give the client the address of a server. A witness accepts no clients.",
            Self::NoQuorum => "The node had no quorum. Check that it has recovered: nightjar ctl cluster status.",
            Self::DuplicateClientId => "Give each client a unique client ID.",
            Self::ForeignSession => "Give the client a different client ID, or delete the other user's session.",
            Self::NotAuthorized => {
                "Allow the topic in the access rules, or in the client's roles, token or database rows, or fix the client."
            }
            Self::Quota => "Reduce the usage, or raise the limit named in this alert.",
            Self::Setting => "Fix the client, or change the setting that it violates.",
            Self::Protocol => "Fix the client, or update its MQTT library.",
            Self::SlowClient => "Check the client's network connection, and that the client reads fast enough.",
            Self::ClientDisconnected | Self::Other => "Check the client's settings and the broker's log.",
        }
    }
}

/// The reason for one incident.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// An access rule or role denies publishing on the topic.
    PublishDenied,
    /// An access rule or role denies the subscription.
    SubscribeDenied,
    /// The limit with this setting name was reached.
    Limit(&'static str),
    /// The payload is marked as UTF-8 but is not.
    InvalidPayload,
    /// The topic filter is malformed or exceeds a limit.
    InvalidFilter,
    /// The client's node failed. Contains the node's name, if it is known.
    NodeFailed(Option<String>),
    /// An error from another component, with its cause and the message that was logged for it.
    Logged(Cause, Box<str>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_from_a_later_release_is_accepted() {
        let read = |name: &str| serde_json::from_value::<Cause>(name.into()).expect("any name is a cause");
        assert_eq!([read("no_quorum"), read("solar_flare")], [Cause::NoQuorum, Cause::Other]);
    }
}
