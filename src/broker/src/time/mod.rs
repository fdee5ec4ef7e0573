//! Deadlines and timestamps. `nightjar-platform` reads the clocks themselves.
//!
//! | file | contents |
//! | --- | --- |
//! | `steps` | decides which deadlines have passed when the wall clock jumps |
//! | `timestamp` | human-readable timestamps |
//! | `streak` | counts a recurring event |

pub(crate) mod steps;
pub(crate) mod streak;
pub(crate) mod timestamp;
