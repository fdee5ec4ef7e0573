//! The replicated data of the admin API. It is stored in the same shard as the users.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `records` | A key-value table for accounts, API keys, logins and webhooks |
//! | `audit` | The audit log |

pub(crate) mod audit;
mod records;

use crate::Broker;
use crate::dead_letters::{commit_ops, ensure_dead_letters_enabled};
use crate::users::USERS_SHARD;
use nightjar_shard::internal::Op;

const OLD_NODES_ERROR: &str = "a node runs an older release, or the cluster has not formed yet: try again afterwards";

/// Submits operations to the shard of the admin data, and waits until they are durable. On a full disk, it waits for
/// space.
async fn submit_and_wait(broker: &Broker, ops: impl IntoIterator<Item = Op>) -> Result<(), String> {
    let mut all = Vec::new();
    if !ensure_dead_letters_enabled(broker, USERS_SHARD, &mut all) {
        return Err(OLD_NODES_ERROR.to_owned());
    }
    all.extend(ops.into_iter().map(|op| (USERS_SHARD, op)));
    commit_ops(broker, all).await
}
