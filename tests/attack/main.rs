//! Attacks on a real broker process while honest clients use it.
//!
//! Each test is one attack against a broker with the limits that an operator would set for it. At the same time twenty
//! honest clients with passwords and rules send messages to each other at QoS 1. At the end none of their messages is
//! lost or out of order, their latency has hardly changed, the broker's memory has grown by no more than the test
//! allows, the process is the same, and the attacker was disconnected or has got a reason code, or the log names it.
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
