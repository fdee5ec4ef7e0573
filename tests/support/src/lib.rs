//! Shared code for the integration tests: brokers and clusters to start and stop, and a scripted MQTT client.
//!
//! The client has its own codec, so that a bug in Nightjar's codec cannot cancel out on both sides.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests panic, read clocks and start threads")]

pub mod bounds;
pub mod broker;
pub mod burst;
pub mod client;
pub mod cluster;
pub mod command;
pub mod connect;
pub mod directory;
pub mod disk;
pub mod http_server;
pub mod links;
pub mod mariadb;
pub mod missing;
pub mod mosquitto;
pub mod namespaces;
pub mod persist;
pub mod proxy;
pub mod secrets;
pub mod service;
pub mod slapd;
pub mod stream;
pub mod wire;

use std::time::{Duration, Instant};

pub use broker::Broker;
pub use client::{Client, Read};
pub use connect::{Connect, Will};
pub use directory::{copy_directory, list_files};
pub use disk::Disk;
pub use missing::{missing, need};
pub use mosquitto::Mosquitto;
pub use proxy::Proxy;
pub use stream::Stream;
pub use wire::{Packet, Prop, Publish, V5, V31, V311, hex, prop};

/// The library that gives a process another wall clock.
pub const FAKETIME_LIBRARY: &str = if cfg!(target_arch = "aarch64") {
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1"
} else {
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1"
};
/// The protocol versions that most tests cover.
pub const VERSIONS: [u8; 3] = [V31, V311, V5];

/// The time limit for a condition; much more than a loaded machine needs.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a test waits to confirm that something does not happen.
pub const SILENCE_TIMEOUT: Duration = Duration::from_millis(150);

/// Polls until the condition is true. Panics with `what` after `limit`.
#[track_caller]
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < limit, "gave up after {limit:?} waiting: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The processor time that a process has used, which does not depend on the load of the machine.
pub fn processor_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("process status");
    let fields: Vec<&str> = stat.rsplit(')').next().expect("a part").split_whitespace().collect();
    let ticks = |at: usize| fields[at].parse::<u64>().expect("a number");
    ms((ticks(11) + ticks(12)) * 10)
}

/// Milliseconds as a duration.
pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Seconds as a duration.
pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// The name of the running test.
pub fn test_name() -> String {
    std::env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| std::thread::current().name().unwrap_or("test").to_owned())
}

/// The seed of a randomised test: `NIGHTJAR_SEED`, or 0.
pub fn seed() -> u64 {
    std::env::var("NIGHTJAR_SEED").map_or(0, |seed| seed.parse().expect("NIGHTJAR_SEED is a number"))
}

/// A small seeded generator (splitmix64), so that a failing run can be repeated by its seed.
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// The next value.
    #[expect(clippy::should_implement_trait, reason = "there is always a next one")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random value in `0..n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }
}
