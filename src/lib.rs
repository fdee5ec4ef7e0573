//! Nightjar: an MQTT broker that acknowledges a message when it is durable.
//!
//! [`Builder`] starts a broker inside your program. The manual has a guide in `docs/embedding.md`.

pub mod cli;
mod embed;
pub mod node;

pub use crate::embed::{Broker, Builder, Error, Message, Subscription};
pub use nightjar_config as config;
pub use nightjar_mqtt::{QoS, ReasonCode};
pub use nightjar_store::install_recovery_guard;

/// What a node gets from its machine.
pub mod platform {
    /// The clock for [`node::load`](crate::node::load).
    pub mod clock {
        pub use nightjar_platform::clock::Clock;
    }
}
