//! Tests dynamic security over real sockets and with `mosquitto_ctrl`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod access;
mod cases;
mod client_events;
mod csv_import;
mod ctl;
mod effects;
mod enabling;
mod fixture;
mod measure;
mod mosquitto_ctrl;
mod requests;
mod revoked_rights;
mod sessions;

use nightjar_test_support as support;
