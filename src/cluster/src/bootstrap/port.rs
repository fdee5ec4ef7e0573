//! Opens the cluster port, and keeps its certificates current.

use crate::local_node::LocalNode;
use crate::rpc::{GrpcNetwork, Network, RpcHandler, RpcSettings, Security, SourceAddresses};
use nightjar_platform::net;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

/// The number of connections from other nodes that may wait to be accepted.
const LISTEN_BACKLOG: i32 = 128;

/// The TCP port on which other nodes connect. Its certificates can be replaced before and after it is opened.
pub(crate) struct ClusterPort(Mutex<PortState>);

struct PortState {
    security: Security,
    /// The network that serves the port. `None` until the port is open.
    network: Option<Weak<dyn Network>>,
}

impl PortState {
    fn network(&self) -> Option<Arc<dyn Network>> {
        self.network.as_ref().and_then(Weak::upgrade)
    }
}

impl ClusterPort {
    pub(crate) fn new(security: Security) -> Self {
        Self(Mutex::new(PortState { security, network: None }))
    }

    /// Starts to listen, and passes the requests of other nodes to `handler`.
    pub(crate) fn open(&self, node: &LocalNode, handler: Arc<dyn RpcHandler>) -> io::Result<Arc<dyn Network>> {
        let address = node.settings.listen;
        let listener = net::bind(address, false, LISTEN_BACKLOG).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on {address} (cluster.listen): {error}"))
        })?;
        let own_peer = node.as_peer();
        let sources = SourceAddresses::open(&node.settings.folder);
        let network = {
            let mut state = self.0.lock();
            let network: Arc<dyn Network> = Arc::new(GrpcNetwork::start(
                listener,
                own_peer,
                state.security.clone(),
                RpcSettings::default(),
                handler,
                sources,
            ));
            state.network = Some(Arc::downgrade(&network));
            network
        };
        tracing::info!(%address, node = %node.id, "cluster port is open");
        Ok(network)
    }

    /// Replaces the certificates. A switch between TLS and plain connections is ignored.
    pub(crate) fn replace_certificates(&self, security: Security) {
        // A node that has not found its cluster yet may need the new certificate to join it.
        let mut state = self.0.lock();
        if let (Security::Tls(_), Security::Tls(_)) = (&state.security, &security) {
            state.security = security.clone();
            if let Some(network) = state.network() {
                network.secure(security);
            }
        }
    }

    /// See [`Network::secret_mismatches`].
    pub(crate) fn secret_mismatches(&self) -> BTreeMap<String, String> {
        let network = self.0.lock().network();
        network.map(|network| network.secret_mismatches()).unwrap_or_default()
    }
}
