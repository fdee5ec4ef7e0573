//! Deadlines and timestamps. `nightjar-platform` reads the clocks themselves.
//!
//! | file | contents |
//! | --- | --- |
//! | `steps` | decides which deadlines have passed when the wall clock jumps |
//! | `timeline` | the stored history of the clock, which covers restarts |
//! | `timestamp` | human-readable timestamps |
//! | `streak` | counts a recurring event |

pub(crate) mod steps;
pub(crate) mod streak;
pub(crate) mod timeline;
pub(crate) mod timestamp;

/// The running time that an operator has to correct a clock, a limit or a permission before the broker discards data
/// because of it.
pub const GRACE_PERIOD_MS: u64 = 3_600_000;
