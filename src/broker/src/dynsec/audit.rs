//! The log of changes: who, from where, what. Every node that applies a change writes its line, at every level of the log.
//! Passwords are in none of these.

use super::requests::Origin;
use nightjar_base::Tick;
use nightjar_dynsec::{Applied, Audit};
use nightjar_telemetry::{AUDIT, LogThrottle, escape, escape_whole};
use std::time::Duration;

/// Anybody who is let in can cause these.
static DENIED: LogThrottle = LogThrottle::new(Duration::from_secs(1));

/// Writes a line for each command of a request.
pub(super) fn log(applied: &Applied) {
    let Some(Audit { asker, commands }) = &applied.audit else { return };
    let (who, address, at) = (escape(&asker.who), escape(&asker.address), asker.at.to_date_time());
    let request = format!("{:016x}", applied.request);
    // The first command only says who asks.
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

/// A request came from a client that may not send any.
pub(crate) fn log_denied(origin: &Origin, now: Tick) {
    if let Some(held_back) = DENIED.admit(now) {
        let (who, address) = (escape(&origin.who), escape(&origin.address));
        tracing::info!(target: AUDIT, %who, %address, held_back, "dynamic security request denied");
    }
}

/// The log has not taken a request in time. If it does later, that has its lines.
pub(super) fn log_undecided(origin: &Origin, request: u64) {
    let (who, address, request) = (escape(&origin.who), escape(&origin.address), format!("{request:016x}"));
    tracing::info!(
        target: AUDIT, %who, %address, %request,
        "dynamic security request timed out, but may still be applied"
    );
}
