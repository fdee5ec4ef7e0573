//! The only code that reads clocks and random numbers, opens sockets, and starts threads and tasks.
//!
//! All other crates take time and randomness from here, so that tests can replace them. The deterministic crates do not
//! use them directly.
//!
//! All differences between operating systems are here too: see the `os` module.

#![allow(clippy::disallowed_methods, reason = "the bans point to these functions")]

pub mod access;
pub mod atomic_file;
pub mod clock;
pub mod collections;
pub mod disk;
pub mod entropy;
pub mod memory;
pub mod mounts;
pub mod net;
pub mod open_files;
mod os;
pub mod place;
pub mod process;
pub mod signal;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod supervisor;
pub mod task;
pub mod thread;
pub mod user;
