//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Member, NodeReload};
use futures_util::TryFutureExt as _;
use nightjar_broker::BoxFuture;
use std::sync::Arc;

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
