//! The public types, the interface to the node, and payload formats.

pub(crate) mod access;
mod bridge;
pub(crate) mod bridge_test;
pub(crate) mod catch_up;
pub(crate) mod columns;
pub(crate) mod config;
pub(crate) mod message;
mod missing;
mod node_api;
pub(crate) mod numbers;
mod role;
mod settings;
pub(crate) mod sparkplug;
pub(crate) mod upgrade;
mod validity;

pub use bridge::{
    BRIDGE_DROP_REASONS, BRIDGE_STATES, BridgeChange, BridgeChangeError, BridgeQueue, BridgeRule, BridgeStatus,
    Carried, Mapped, MappedTopic, NotTaken, SetAside,
};
pub(crate) use missing::Missing;
pub use node_api::{Concern, ListenerStatus, NodeApi, Reloaded};
pub(crate) use role::Role;
pub use settings::{AdminSettings, ReloadableSettings};
pub use validity::Validity;
