//! The HTTP server.
//!
//! | file | contents |
//! | --- | --- |
//! | `origin`, `access` | middleware: the client's address and origin; authentication and roles |
//! | `audited`, `revocable`, `masking` | helpers of `access`: write audit entries; end revoked streams; mask responses |
//! | `parameters`, `forward` | middleware: parameters that a handler would ignore; forwarding to another node |
//! | `assets`, `console` | the dashboard's files and its MQTT connection |
//! | `operations` | the tables of API paths, with their handlers and status codes |
//! | `routes` | the routers |
//! | `listener` | the thread, the sockets and their limits |

mod access;
mod assets;
mod audited;
mod console;
pub(crate) mod forward;
pub(crate) mod listener;
mod masking;
pub(crate) mod operations;
mod origin;
mod parameters;
mod revocable;
pub(crate) mod routes;
