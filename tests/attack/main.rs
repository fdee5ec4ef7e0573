//! Attacks on a real broker process while honest clients use it.
//!
//! Each test runs one attack against a broker with the limits that an operator would set. Meanwhile, twenty honest
//! clients with passwords and access rules exchange QoS 1 messages. Each test then checks that:
//!
//! - no honest message was lost or reordered, and their latency has hardly changed;
//! - the broker is still running, and its memory has grown by no more than the test allows;
//! - the attacker was disconnected, got a reason code, or appears in the log.
//!
//! `NIGHTJAR_ATTACK_SECONDS=n` sets the duration of every attack; the default is a few seconds.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::disallowed_methods)]

mod flood;
mod honest_clients;
mod login;
mod packets;
mod target;
mod websocket;

use nightjar_test_support as support;
