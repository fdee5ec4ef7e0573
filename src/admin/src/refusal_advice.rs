//! What to advise when a client's connections are refused repeatedly.
//!
//! Nodes report the reason as text, including nodes of older releases, so the advice is selected by phrase.

/// Phrases and their advice. The first match applies.
const ADVICE: &[(&[&str], &str)] = &[
    // The wording of rustls for an alert that the other side has sent.
    (
        &["received fatal alert"],
        "The client rejected the TLS handshake. Check the listener's certificate and the client's trusted CAs.",
    ),
    (&["certificate expired"], "Renew the client's certificate."),
    (
        &["new connections of this address"],
        "Make the client connect less often, or raise limits.connect_rate_per_address.",
    ),
    (&["connections of this address"], "Close unused connections, or raise limits.connections_per_address."),
    (&["connections of this user"], "Close unused connections, or raise limits.connections_per_user."),
    (&["connections of this listener"], "Close unused connections, or raise the listener's max_connections."),
    (&["too many connections"], "Close unused connections, or raise limits.max_connections."),
    (&["memory_high_watermark", "short of memory"], "Free memory or disk space on the node, or raise its limits."),
    (&["being drained", "the broker stops"], "Direct clients to another node until this one is back in service."),
    (
        &["cannot acknowledge", "rest of the cluster", "quorum"],
        "The node had no quorum. Check that it has recovered: nightjar ctl cluster status.",
    ),
    (&["to check at once"], "The node is busy with other logins: make clients retry with a backoff."),
    (&["too many failures"], "Correct the client's credentials, then wait until the throttling ends."),
    (&["taken over too often", "others use the client id"], "Give each client a unique client ID."),
    (&["mqtt.", "limits."], "Fix the client, or change the setting named in this alert."),
    (
        &["password", "credentials", "user", "token", "login", "certificate", "authenticat", "anonymous"],
        "Check the client's credentials and the broker's authentication settings.",
    ),
];

/// The next step for a connection that was refused for `reason`.
pub(super) fn for_reason(reason: &str) -> &'static str {
    let found = ADVICE.iter().find(|(phrases, _)| phrases.iter().any(|phrase| reason.contains(phrase)));
    found.map_or("Check the client's settings and the broker's log.", |(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_follows_the_reason() {
        for (reason, expected) in [
            ("too many connections", "limits.max_connections"),
            ("too many connections of this user", "limits.connections_per_user"),
            ("too many new connections of this address at once", "limits.connect_rate_per_address"),
            ("this node cannot acknowledge for now", "cluster status"),
            ("this node cannot reach the rest of the cluster", "cluster status"),
            ("this node is being drained", "another node"),
            ("memory is above limits.memory_high_watermark", "Free memory"),
            ("wrong password", "credentials"),
            ("a reason from a later release", "log"),
        ] {
            assert!(for_reason(reason).contains(expected), "{reason}: {}", for_reason(reason));
        }
    }
}
