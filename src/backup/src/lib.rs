//! Backup, restore, export and import of a broker's state.
//!
//! ```text
//! backup, restore (an exact copy):    running broker ─► one file ─► an empty data directory
//! export, import (editable subsets):  data directory ─► JSON Lines ─► a data directory, or any MQTT server
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `format` | the backup file format, specified in `docs/backup-format.md` |
//! | `service`, `schedule` | on-demand and scheduled backups of the running broker |
//! | `new_file` | atomic creation of a file |
//! | `restore` | verifies a backup and restores it into a data directory |
//! | `bridges` | finds and pauses the bridges in a backup |
//! | `source` | the file that a restore or an import reads |
//! | `lines` | exports and imports |

mod bridges;
mod error;
mod format;
mod lines;
mod new_file;
mod restore;
mod schedule;
mod service;
mod source;
mod space;

pub use crate::bridges::StoredBridge;
pub use crate::lines::conflicts::{Conflicts, ImportMode};
pub use crate::lines::export::export;
pub use crate::lines::import::import;
pub use crate::lines::publish::publish;
pub use crate::lines::stream::{export_stream, stream_names};
pub use crate::restore::{inspect, restore};
pub use error::BackupError;
pub use format::Summary;
pub use lines::export::Exported;
pub use lines::import::Imported;
pub use lines::publish::{Published, Server};
pub(crate) use lines::read::LineError;
pub use lines::{Counts, ImportError, Selection};
pub use new_file::NewFile;
pub use restore::{Restored, inspect_from};
pub use schedule::Schedule;
pub use service::{BackupStatus, Backups};
pub use source::Source;
