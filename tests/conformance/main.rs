//! Tests, against a broker process, of the normative statements of MQTT 3.1.1 and 5.0 that no other suite covers.
//!
//! Each test is named after the first statement that it covers. The numbers refer to MQTT 5.0 unless the name contains
//! `v311`. The `document` module checks `docs/dev/conformance.md`, which lists every statement with its tests.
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
