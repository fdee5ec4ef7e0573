//! Requests between the nodes of a cluster, over gRPC.
//!
//! ```text
//!  node A                                                         node B
//!  call ───────> PeerConnection (A to B, one class) ─ requests ─> RpcServer ─> RpcHandler
//!                    PendingCalls                   <─ answers ──  SendQueue <────┘
//! ```
//!
//! A node connects to every other node once for each [`ConnectionClass`], so heartbeats never wait behind bulk data.
//! Requests that queue up during one write are batched into the next.
//!
//! | file | what it does |
//! | --- | --- |
//! | `api` | the traits of caller and callee ([`RpcClient`], [`RpcHandler`]), requests and errors |
//! | `grpc` | [`GrpcNetwork`]: connections to all nodes |
//! | `connection`, `pending_calls`, `send_queue` | one connection, reconnected when it is lost; calls that wait for an answer; the bounded queue |
//! | `listener`, `server`, `dial` | accepting and opening connections |
//! | `handshake` | protocol version and identity |
//! | `stream`, `tls` | plain or encrypted byte streams; certificates |
//! | `secret_mismatch` | explains handshakes that fail because of the cluster secret |
//! | `source_addresses` | the IP addresses that replace outdated DNS answers |
//! | `sim_network` | [`SimNetwork`]: a network within one process, with faults, for tests |

mod api;
mod connection;
mod dial;
mod grpc;
mod handshake;
mod listener;
mod pending_calls;
mod secret_mismatch;
mod send_queue;
mod server;
#[cfg(any(test, feature = "simulation"))]
mod sim_network;
mod source_addresses;
mod stream;
#[cfg(test)]
mod tests;
mod tls;

#[allow(missing_docs, unreachable_pub, clippy::pedantic, reason = "made from cluster.proto by `make proto`")]
#[rustfmt::skip]
mod proto;

pub use crate::rpc::api::{BoxFuture, Peer, Request};
pub(crate) use crate::rpc::api::{
    CallError, ConnectionClass, Network, RemoteError, RpcClient, RpcHandler, payload_time_allowance,
};
pub(crate) use crate::rpc::grpc::{GrpcNetwork, RpcSettings};
pub use crate::rpc::handshake::PROTOCOL;
pub(crate) use crate::rpc::handshake::{OLD_PEER_ADVICE, version_to_register};
#[cfg(any(test, feature = "simulation"))]
pub(crate) use crate::rpc::sim_network::LinkConditions;
#[cfg(any(test, feature = "simulation"))]
pub(crate) use crate::rpc::sim_network::SimEndpoint;
#[cfg(any(test, feature = "simulation"))]
pub(crate) use crate::rpc::sim_network::SimNetwork;
pub(crate) use crate::rpc::source_addresses::SourceAddresses;
pub use crate::rpc::tls::{Security, Tls, TlsFiles};
