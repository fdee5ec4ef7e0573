//! Black-box tests that run the broker as a process and drive it with scripted clients over TCP.
//!
//! `field` holds inputs that broke other brokers, named by case number. Each other module covers one feature. All
//! modules share one binary, because linking dominates the build time.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod access;
mod bad_input;
mod denied_bridges;
mod field;
mod flow_control;
mod group_queues;
mod guards;
mod keepalive;
mod limits;
mod listeners;
mod log;
mod logins;
mod memory;
mod pace;
mod publish;
mod queue_model;
mod queues;
mod quotas;
mod reload;
mod response_information;
mod retained;
mod retained_replay;
mod rotation;
mod secrets;
mod server_certificates;
mod session;
mod shared_subscriptions;
mod subscribe;
mod sys;
mod systemd;
mod v5_properties;
mod will;
mod windows;

use nightjar_test_support as support;
