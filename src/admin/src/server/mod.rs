//! The HTTP server.
//!
//! | file | contents |
//! | --- | --- |
//! | `access`, `forward` | middleware: authorization, and forwarding to another node |
//! | `assets`, `console` | the dashboard's files and its MQTT connection |
//! | `operations` | the table of API paths, with their handlers and status codes |
//! | `routes` | the routers |
//! | `listener` | the thread, the sockets and their limits |

mod access;
mod assets;
mod console;
pub(crate) mod forward;
pub(crate) mod listener;
mod masking;
pub(crate) mod operations;
pub(crate) mod routes;
