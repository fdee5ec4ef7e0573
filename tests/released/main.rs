//! Compatibility with earlier releases: their data opens without loss, and the interface of the last one still exists.
//!
//! `data/COMMIT.tar.zst` has the directories and backups that the release of that commit has written. Each module
//! describes the contents of its parts. A release has the parts of all earlier ones.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod archive;
mod bridges;
mod interface;
mod sessions;
mod streams;

use nightjar_test_support as support;
