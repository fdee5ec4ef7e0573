//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::member::Member;
use crate::operator::reload::NodeReload;
use crate::replication::replicator::{ControlListener, ReplicatorState};
use crate::rpc::{GrpcNetwork, Peer, RpcHandler, RpcSettings, Security, SourceAddresses};
use futures_util::TryFutureExt as _;
use nightjar_base::IncarnationId;
use nightjar_broker::BoxFuture;
use nightjar_control::Control;
use nightjar_platform::clock::Clock;
use nightjar_platform::net::TcpListener;
use nightjar_store::SubmissionQueue;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::Notify;

/// Reloads this node, or returns the reason for the failure.
pub type ReloadHandler = Box<dyn Fn() -> BoxFuture<Result<(), String>> + Send + Sync>;

impl Member {
    /// Sets how this node is reloaded when another node asks for it.
    pub fn on_reload(&self, handler: ReloadHandler) {
        self.on_reload_with_warnings(move || Box::pin(handler().map_ok(|()| Vec::new())));
    }

    /// [`Self::reload_others_with_warnings`] without the warnings.
    pub async fn reload_others(self: Arc<Self>, ask: bool) -> Vec<NodeReload> {
        self.reload_others_with_warnings(ask).await.into_iter().map(|(node, _)| node).collect()
    }
}

impl GrpcNetwork {
    /// Starts to listen within the current runtime, until [`Network::stop`](crate::rpc::Network::stop) is called.
    #[must_use]
    pub fn start(
        socket: TcpListener,
        me: Peer,
        security: Security,
        settings: RpcSettings,
        handler: Arc<dyn RpcHandler>,
    ) -> Self {
        Self::start_with_sources(socket, me, security, settings, handler, SourceAddresses::default())
    }
}

impl ReplicatorState {
    /// The state for the process `incarnation`. `wake` is notified when the broker has submitted operations.
    #[must_use]
    pub fn new(
        incarnation: IncarnationId,
        shards: u16,
        submissions: SubmissionQueue,
        control: Arc<Mutex<Control>>,
        control_listener: Arc<dyn ControlListener>,
        wake: Arc<Notify>,
        clock: Clock,
    ) -> Arc<Self> {
        let incarnation = Arc::new(AtomicU64::new(incarnation.0));
        Self::with_shared_incarnation(incarnation, shards, submissions, control, control_listener, wake, clock)
    }
}
