//! Remembers the settings before an edit, so that a mistake destroys no backlog and does not go unnoticed.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `storage` | Keeps the records of the other modules |
//! | `watch` | Detects that an edit has stopped the messages for a destination |
//! | `bridges` | The earlier topics and filters of a bridge |
//! | `readers` | The earlier permissions of a stream reader |

pub(crate) mod bridges;
pub(crate) mod readers;
mod storage;
pub(crate) mod watch;

use crate::Broker;
use crate::history::HistoryHandle;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Records without an owner are removed once in this many checks, because finding them visits every record.
const CHECKS_PER_CLEANUP: u64 = 60;

/// This node's state about edits.
#[derive(Default)]
pub(crate) struct Edits {
    pub(crate) watches: watch::Watches,
    /// Signals that the permissions of one of this broker's bridges may have changed.
    pub(crate) bridge_rights_changes: tokio::sync::watch::Sender<()>,
}

/// The task that updates the watches and maintains the records.
pub(crate) async fn run(broker: Arc<Broker>) {
    watch::watch_revoked_subscriptions(&broker).await;
    for check in (1..=CHECKS_PER_CLEANUP).cycle() {
        bridges::watch_lost_topics(&broker);
        broker.edits.watches.update(&broker);
        if check == CHECKS_PER_CLEANUP {
            storage::remove_orphans(&broker);
        }
        task::sleep(CHECK_INTERVAL).await;
    }
}

impl HistoryHandle {
    /// A receiver that is notified whenever the permissions of a bridge may have changed.
    #[must_use]
    pub fn bridge_rights_changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.broker.edits.bridge_rights_changes.subscribe()
    }
}
