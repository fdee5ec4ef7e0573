//! Time as the broker judges it and shows it. The clocks themselves are read by `nightjar-platform`.
//!
//! | file | what it has |
//! | --- | --- |
//! | `steps` | which deadlines have passed, although the clock may be set |
//! | `timestamp` | a moment as people read it |
//! | `streak` | something that happens again and again |

pub(crate) mod steps;
pub(crate) mod streak;
pub(crate) mod timestamp;
