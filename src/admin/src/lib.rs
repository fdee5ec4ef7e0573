//! The admin API: health, metrics, the HTTP API and the dashboard.
//!
//! The API runs on its own thread, so no request delays a client. It sees the broker only through
//! [`Handle`](nightjar_broker::Handle), and the rest of the node through [`NodeApi`].
//!
//! The modules, lowest first. Each uses only those before it.
//!
//! | module | contents |
//! | --- | --- |
//! | `model` | the public types, and the interface to the node |
//! | `page` | the dashboard's files |
//! | `http` | callers, tokens, cookies and responses |
//! | `diagnostics` | alerts, their notifications and `explain`, as pure functions |
//! | `state` | the state that all requests share, and the queries between nodes |
//! | `api` | the request handlers |
//! | `server` | sockets, middleware and routes |
//!
//! `openapi` is compiled only for `make openapi`. It generates `openapi.json` from the routes and the handlers' types.

mod api;
mod diagnostics;
mod http;
mod model;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod page;
mod server;
mod state;

pub use crate::http::response::WARNING_HEADER;
pub use crate::model::BRIDGE_DROP_REASONS;
pub use crate::model::access::AccessSettings;
pub use crate::model::bridge_test::{BridgeTest, BridgeTested};
pub use crate::model::catch_up::format_estimate;
pub use crate::model::columns::Fields;
pub use crate::model::config::{ComparedValue, ConfigReport, ReloadPreview};
pub use crate::model::upgrade::{FinalizeError, UpgradeStatus};
pub use crate::server::listener::start;
pub use crate::state::outbox::audit_offline_action;
pub use api::metrics::{METRICS, MetricKind, manual};
pub use diagnostics::alerts::{KINDS as ALERT_KINDS, Other, Severity};
pub use http::token::file_token;
pub use model::{
    AdminSettings, BRIDGE_STATES, BridgeChange, BridgeChangeError, BridgeQueue, BridgeRule, BridgeStatus, Carried,
    Concern, ListenerStatus, Mapped, MappedTopic, NodeApi, NotTaken, ReloadableSettings, Reloaded, SetAside, Validity,
};
pub use server::listener::Server;
pub use server::routes::document;
