//! HTTP building blocks that do not depend on `AdminState`: callers, tokens, cookies and responses.

pub(crate) mod caller;
pub(crate) mod cookie;
pub(crate) mod response;
pub(crate) mod streamed;
pub(crate) mod token;
pub(crate) mod write_timeout;
