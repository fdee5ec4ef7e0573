//! Nightjar: an MQTT broker that acknowledges a message when it is durable.
//!
//! [`Builder`] starts a broker inside your program. The manual has a guide in `docs/embedding.md`.
//!
//! Each layer is a crate, re-exported here. A message passes through them in this order: [`transport`] turns a socket
//! into MQTT bytes, [`auth`] identifies the client, [`broker`] routes and queues the message, [`store`] makes it
//! durable, [`cluster`] replicates it, and [`bridge`] forwards it to other brokers. [`node`] builds the layers from a
//! [`config`] and runs them, and [`cli`] is the command-line program.

pub mod cli;
mod embed;
pub mod node;

pub use crate::embed::{Broker, Builder, Error, Message, Subscription};
pub use nightjar_mqtt::{QoS, ReasonCode};
pub use nightjar_store::install_recovery_guard;

pub use nightjar_admin as admin;
pub use nightjar_auth as auth;
pub use nightjar_bridge as bridge;
pub use nightjar_broker as broker;
pub use nightjar_cluster as cluster;
pub use nightjar_config as config;
pub use nightjar_import as import;
pub use nightjar_platform as platform;
#[doc(hidden)]
pub use nightjar_platform as env;
pub use nightjar_store as store;
pub use nightjar_telemetry as telemetry;
pub use nightjar_transport as transport;
