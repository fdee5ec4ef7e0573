//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{AcceptError, Accepted, NewSocket, Options, accept_within};

/// [`accept_within`] without a limit on memory, for programs that embed the broker.
///
/// # Errors
/// When a handshake fails.
#[doc(hidden)]
pub async fn accept(new_socket: NewSocket, options: &Options) -> Result<Accepted, AcceptError> {
    accept_within(new_socket, options, &|_| true, None).await
}
