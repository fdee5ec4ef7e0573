//! The normative statements of MQTT 3.1.1 and 5.0 that no other suite shows, on a real broker process.
//!
//! A test is named after the first statement that it shows; the numbers are those of MQTT 5.0 unless the name says
//! `v311`. `document` keeps `docs/dev/conformance.md`, which lists every statement with its tests, true.
// Tests read the clock directly.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod connect;
mod document;
mod flow;
mod format;
mod ping_disconnect_auth;
mod publish;
mod raw;
mod sessions_and_topics;
mod subscribe;

use nightjar_test_support as support;
