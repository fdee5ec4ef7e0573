//! The HTTP server.
//!
//! | file | contents |
//! | --- | --- |
//! | `origin`, `access` | middleware: the client's address and page; authentication and roles |
//! | `audited`, `revocable`, `masking` | what `access` adds: audit entries; the end of revoked streams; hidden URLs |
//! | `forward` | middleware: forwarding to another node |
//! | `assets`, `console` | the dashboard's files and its MQTT connection |
//! | `operations` | the table of API paths, with their handlers and status codes |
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
mod revocable;
pub(crate) mod routes;
