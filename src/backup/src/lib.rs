//! Copies of a broker's state.
//!
//! ```text
//! running broker ─► one file ─► an empty data folder      (backup, restore: everything, exactly)
//! data folder ─► lines of JSON ─► a data folder, or any MQTT server      (export, import: parts, to read and edit)
//! ```
//!
//! | file | what it does |
//! | --- | --- |
//! | `format` | the file of a backup, described in `docs/backup-format.md` |
//! | `service`, `schedule` | makes backups of the running broker, when asked and by itself |
//! | `new_file` | a file that appears when it is whole |
//! | `restore` | checks such a file, and puts it into a data folder |
//! | `source` | the file that a restore or an import reads |
//! | `lines` | exports and imports |

mod compat;
mod error;
mod format;
mod lines;
mod new_file;
mod restore;
mod schedule;
mod service;
mod source;

#[allow(deprecated)]
pub use compat::{import, import_from, inspect, publish, restore};
pub use error::BackupError;
pub use format::Summary;
pub use lines::export::{Exported, export};
pub use lines::import::Imported;
pub use lines::publish::{Published, Server, publish_from};
pub use lines::read::LineError;
pub use lines::{Counts, ImportError, Selection};
pub use new_file::NewFile;
pub use restore::{Restored, inspect_from, restore_from};
pub use schedule::Schedule;
pub use service::{Backup, BackupStatus, Backups, KeptFile};
pub use source::Source;

/// Unstable: for Nightjar's own crates only. Any release may change these items.
#[doc(hidden)]
pub mod internal {
    pub use crate::lines::import::import;
}
