//! Logs who changed what, and from which address. Every node that applies a change logs it, regardless of the log
//! level. Passwords are never logged.

use super::requests::Origin;
use nightjar_base::Tick;
use nightjar_dynsec::{Applied, Audit};
use nightjar_telemetry::{AUDIT, LogThrottle, escape, escape_whole};
use std::time::Duration;

/// Throttles the log of denied requests, because any connected client can cause them.
static DENIED_REQUEST_LOG_THROTTLE: LogThrottle = LogThrottle::new(Duration::from_secs(1));

/// Logs one line for each command of an applied dynamic security request.
pub(super) fn log_applied_commands(applied: &Applied) {
    let Some(Audit { asker, commands }) = &applied.audit else { return };
    let who = escape(&asker.who);
    let address = escape(&asker.address);
    let at = asker.at.to_date_time();
    let request = format!("{:016x}", applied.request);
    // The first outcome belongs to `Command::AskedBy`, which only identifies the requester.
    for ((command, subject), outcome) in commands.iter().zip(applied.outcomes.iter().skip(1)) {
        let subject = escape_whole(subject);
        match outcome {
            Ok(()) => tracing::info!(target: AUDIT, %who, %address, command, %subject, %at, %request, "users changed"),
            Err(why) => {
                tracing::info!(target: AUDIT, %who, %address, command, %subject, %why, %at, %request, "users not changed");
            }
        }
    }
}

/// Logs a request from an unauthorized client.
pub(crate) fn log_denied_request(origin: &Origin, now: Tick) {
    if let Some(held_back) = DENIED_REQUEST_LOG_THROTTLE.admit(now) {
        let (who, address) = (escape(&origin.who), escape(&origin.address));
        tracing::info!(target: AUDIT, %who, %address, held_back, "dynamic security request denied");
    }
}

/// Logs a request that was not committed in time. If it is committed later, its commands are logged then.
pub(super) fn log_request_timeout(origin: &Origin, request: u64) {
    let who = escape(&origin.who);
    let address = escape(&origin.address);
    let request = format!("{request:016x}");
    tracing::info!(
        target: AUDIT, %who, %address, %request,
        "dynamic security request timed out, but may still be applied"
    );
}
