//! From an accepted socket to a stream of MQTT bytes: PROXY protocol, TLS and WebSocket.
//!
//! ```text
//! accept ─> PROXY header ─> first byte ─┬─ 0x16 ─> TLS ─> first byte ─┐
//!                                       └─────────────────────────────┴─ 0x10 ──> MQTT
//!                                                                     └─ letter ─> HTTP ─> WebSocket ─> MQTT
//! ```
//!
//! | file | what it does |
//! | --- | --- |
//! | `acceptor`, `accept` | listening sockets; the steps above, which end in a [`Socket`] |
//! | `proxy`, `http` | the PROXY header; the WebSocket handshake, and readable errors for other protocols |
//! | `socket`, `layers`, `frames`, `handshake` | reading and writing through TLS and WebSocket |
//! | `dial`, `dial_tls` | outgoing connections |
//! | `tls`, `certificate`, `dev_certificates` | a listener's TLS; parses certificates; issues certificates |
//! | `client_verifier`, `chain` | verifies client certificates; verifies formats that rustls rejects |
//! | `certificate_resolver`, `certificate_names` | selects the server certificate; the subject of a client certificate |
//! | `cluster_secret` | derives the certificates of cluster nodes from a shared secret |
//! | `tls_files`, `file_versions` | reads PEM files; detects changed files |
//! | `client_hello` | reads the client's record size limit |
//! | `client_address` | the client's address and transport |

mod accept;
mod acceptor;
pub mod certificate;
mod certificate_names;
mod certificate_resolver;
mod chain;
mod client_address;
mod client_hello;
mod client_verifier;
pub mod cluster_secret;
pub mod dev_certificates;
mod dial;
mod dial_tls;
mod file_versions;
mod frames;
mod handshake;
mod http;
mod layers;
mod proxy;
mod socket;
#[cfg(test)]
mod tests;
mod tls;
mod tls_files;

pub use crate::accept::{AcceptError, Accepted, Options, WebSocket, accept_within};
pub use crate::client_address::{ClientAddress, TransportKind};
pub use acceptor::{Acceptor, Bound, NewSocket};
pub(crate) use certificate_names::CertificateNames;
pub use dial::{DialError, Target, dial, dial_with};
pub use dial_tls::{DialTls, DialTlsSettings};
pub use file_versions::{FileVersions, files_at};
pub use http::parse_hop;
pub use socket::Socket;
pub use tls::{CertificateUser, Renewal, Tls, TlsInfo, TlsSettings, unreadable_files};
pub use tls_files::{TlsProblem, certificates, expiry, private_key, problem};
