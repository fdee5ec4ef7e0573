//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{AdminSettings, NodeApi, Server, internal};
use nightjar_broker::Handle;
use std::io;
use std::sync::Arc;

/// Starts the admin API, without HTTPS or single sign-on.
///
/// # Errors
/// Fails if the address or the socket cannot be bound. The error names the setting to change.
pub fn start(settings: AdminSettings, handle: Handle, node: Arc<dyn NodeApi>) -> io::Result<Server> {
    internal::start(settings, internal::AccessSettings::default(), None, handle, node)
}
