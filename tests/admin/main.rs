//! Tests the admin API of a real broker over real sockets.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod access;
mod accounts;
mod accounts_in_a_cluster;
mod audit;
mod bridges;
mod client_events;
mod ctl;
mod devices;
mod document;
mod everyday;
mod explain;
mod headline;
mod history;
mod http;
mod https;
mod lists;
mod memory;
mod metrics;
mod monitor;
mod notifications;
mod parameters;
mod queues;
mod recovery;
mod secrets;
mod single_sign_on;
mod stream_readers;
mod stream_replays;
mod streams;
mod team;
mod troubleshooting;

use nightjar_test_support as support;
