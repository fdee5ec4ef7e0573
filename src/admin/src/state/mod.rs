//! The state that all requests share, and the queries between nodes.
//!
//! | file | contents |
//! | --- | --- |
//! | `rates`, `history`, `traces`, `alert_cache`, `alert_history`, `denials`, `outbox`, `local_file` | the parts of the state |
//! | `shared` | [`AdminState`], which holds the parts |
//! | `public_paths`, `body_limits` | request rules that depend on the settings |
//! | `peers` | queries to and from other nodes |
//! | `records`, `accounts`, `logins` | replicated records; accounts and API keys; logins |
//! | `credentials`, `audit` | finds the owner of a credential; writes the audit log |
//! | `webhook_delivery` | sends notices to one webhook, and retries them |
//! | `attention`, `notifier` | collects the inputs of the alerts from all nodes; sends notifications |

pub(crate) mod accounts;
mod alert_cache;
pub(crate) mod alert_history;
pub(crate) mod attention;
pub(crate) mod audit;
pub(crate) mod body_limits;
pub(crate) mod credentials;
mod denials;
pub(crate) mod history;
mod local_file;
pub(crate) mod logins;
pub(crate) mod notifier;
pub(crate) mod outbox;
pub(crate) mod peers;
pub(crate) mod public_paths;
pub(crate) mod rates;
pub(crate) mod records;
mod shared;
pub(crate) mod traces;
pub(crate) mod webhook_delivery;

pub(crate) use shared::AdminState;
