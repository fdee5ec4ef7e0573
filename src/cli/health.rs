//! `nightjar health`: readiness and liveness checks for containers and scripts.

use super::Failure;
use super::ctl::BrokerArgs;
use clap::Args;
use hyper::Method;
use serde_json::Value;
use std::ffi::OsString;
use std::fmt::Write as _;

/// The arguments of `nightjar health`.
#[derive(Debug, Args)]
pub(super) struct Health {
    #[command(flatten)]
    broker: BrokerArgs,
    /// Check liveness instead of readiness
    #[arg(long)]
    live: bool,
}

/// Prints each check of the broker; fails if one of them fails.
pub(super) fn run(health: Health, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    let path = if health.live { "/livez" } else { "/readyz" };
    let (status, body) = health.broker.connect(environment)?.request_status_and_body(Method::GET, path, None)?;
    let response: Value = serde_json::from_slice(&body).unwrap_or(Value::Null);
    let mut text = String::new();
    for check in response["checks"].as_array().into_iter().flatten() {
        let mark = if check["ok"] == true { "ok" } else { "NO" };
        let _ = writeln!(
            text,
            "{mark}  {}: {}",
            check["name"].as_str().unwrap_or_default(),
            check["detail"].as_str().unwrap_or_default()
        );
    }
    if let Some(attention) = response["attention"].as_str().filter(|text| text.starts_with("needs")) {
        let _ = writeln!(text, "--  {attention} (nightjar ctl status)");
    }
    super::print(&text)?;
    if status.is_success() { Ok(()) } else { Err(Failure::Other("the health check failed".into())) }
}
