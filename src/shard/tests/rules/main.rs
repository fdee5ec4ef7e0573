//! One test for each rule of the shard.
#![allow(clippy::unwrap_used, unreachable_pub, missing_docs)]

mod batches;
mod copies;
mod dead_letters;
mod delayed;
mod fixture;
mod format;
mod history;
mod incarnations;
mod logs;
mod publications;
mod queues;
mod records;
mod retained;
mod scale;
mod sessions;
mod steps;
mod streams;
mod tables;
mod users;
