//! The commands `join` and `form`, for a node that belongs to no cluster yet. They leave a request for discovery, and wait for
//! its outcome.

use crate::health::timeouts::{MULTI_STEP_OPERATION_TIMEOUT, RETRY_INTERVAL};
use crate::identity::IdentityFile;
use crate::local_node::LocalNode;
use crate::operator::error::CommandError;
use crate::operator::pending::{BootstrapRequest, OperatorRequests};
use crate::settings::InitialMembers;
use nightjar_base::millis;
use nightjar_platform::task;

/// The components needed by the commands `join` and `form`.
pub(crate) struct SetupCommands<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) identity: &'a IdentityFile,
    pub(crate) requests: &'a OperatorRequests,
}

impl SetupCommands<'_> {
    /// Tells the discovery task to join or form a cluster. Fails if this node already has a cluster or configured
    /// members.
    fn set_bootstrap_request(&self, request: BootstrapRequest) -> Result<(), CommandError> {
        if let Some(identity) = &*self.identity.lock() {
            return Err(CommandError::Belongs(identity.name()));
        }
        if self.node.settings.initial_members != InitialMembers::ByOperator {
            return Err(CommandError::Configured);
        }
        self.requests.request_bootstrap(request);
        Ok(())
    }

    pub(crate) async fn join(&self, address: String) -> Result<(), CommandError> {
        if !is_host_and_port(&address) {
            return Err(CommandError::Address(address));
        }
        self.set_bootstrap_request(BootstrapRequest::Join(address.clone()))?;
        let begin = self.node.clock.tick();
        while self.node.clock.tick().since(begin) < millis(MULTI_STEP_OPERATION_TIMEOUT) {
            if self.identity.lock().is_some() {
                return Ok(());
            }
            if let Some(why) = self.requests.last_join_refusal() {
                return Err(CommandError::NotLetIn(why));
            }
            task::sleep(RETRY_INTERVAL).await;
        }
        Err(CommandError::Silent(address))
    }

    pub(crate) async fn form(&self) -> Result<(), CommandError> {
        if let Some(former) = self.identity.former() {
            return Err(CommandError::Belongs(former.name()));
        }
        self.set_bootstrap_request(BootstrapRequest::Form)?;
        let begin = self.node.clock.tick();
        while self.node.clock.tick().since(begin) < millis(MULTI_STEP_OPERATION_TIMEOUT) {
            if self.node.control.lock().settings().is_some() {
                return Ok(());
            }
            task::sleep(RETRY_INTERVAL).await;
        }
        Err(CommandError::NoAgreement)
    }
}

/// Whether `text` is a host and a port.
fn is_host_and_port(text: &str) -> bool {
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && !host.contains(char::is_whitespace) && is_port(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_a_host_and_a_port() {
        for (text, good) in [("a:1", true), ("[::1]:7883", true), ("a", false), (":1", false), ("a:0", false)] {
            assert_eq!(is_host_and_port(text), good, "{text}");
        }
    }
}
