//! Reports what has become of a backlog that a command turns into dead letters.
//!
//! The broker evicts dead letters in the background, so a command waits for the eviction and counts what is left.

use super::{AdminSession, path_with_query};
use crate::cli::Failure;
use hyper::Method;
use serde_json::Value;
use std::time::Duration;

const BUDGET_PATH: &str = "/api/v1/dead-letters/budget";
const LIMIT: &str = "limits.dead_letter_bytes";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polls without an eviction after which a command stops waiting.
const MAX_IDLE_POLLS: u32 = 50;

/// The API's dead-letter budget.
struct Budget(Value);

impl Budget {
    fn get(&self, field: &str) -> u64 {
        self.0[field].as_u64().unwrap_or_default()
    }

    /// Whether the dead letters have grown beyond their limit since `before`.
    fn is_exceeded_since(&self, before: &Self) -> bool {
        self.get("bytes") > before.get("bytes") && self.get("bytes") > self.get("max_bytes")
    }
}

impl AdminSession {
    fn dead_letter_budget(&self) -> Budget {
        Budget(self.client.call(Method::GET, BUDGET_PATH, None).unwrap_or_default())
    }

    /// Names the limit that a backlog of this size would exceed as dead letters, if any.
    pub(super) fn limit_exceeded_by(&self, bytes: u64) -> Option<&'static str> {
        let budget = self.dead_letter_budget();
        (bytes > budget.0["free_bytes"].as_u64()?).then_some(LIMIT)
    }

    /// Runs a command that creates dead letters, and warns if they cause an eviction. Also returns whether they did.
    pub(super) fn watch_eviction<T>(&self, command: impl FnOnce() -> Result<T, Failure>) -> Result<(T, bool), Failure> {
        let before = self.dead_letter_budget();
        let result = command()?;
        let (mut now, mut idle_polls) = (self.dead_letter_budget(), 0);
        while now.is_exceeded_since(&before) && idle_polls < MAX_IDLE_POLLS {
            nightjar_platform::thread::sleep(POLL_INTERVAL);
            let previous = std::mem::replace(&mut now, self.dead_letter_budget());
            idle_polls = if now.get("bytes") < previous.get("bytes") { 0 } else { idle_polls + 1 };
        }
        let evicted = now.get("evicted").saturating_sub(before.get("evicted"));
        if evicted > 0 {
            eprintln!("warning: the dead letters exceeded {LIMIT}, so the broker evicted some (messages: {evicted})");
        }
        if now.is_exceeded_since(&before) {
            eprintln!(
                "warning: the dead letters exceed {LIMIT}, so the broker may evict some: export or replay them now"
            );
        }
        Ok((result, evicted > 0))
    }

    /// Deletes a session or bridge that has `queued` messages, and prints how many of them remain as dead letters.
    pub(super) fn delete_with_backlog(
        &self,
        (destination, reason): (&str, &str),
        queued: u64,
        done: &str,
        delete: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<(), Failure> {
        let selection = [("destination", Some(destination.to_owned())), ("reason", Some(reason.to_owned()))];
        let list = || {
            let mut page = self.fetch_all_pages(&path_with_query("/api/v1/dead-letters", &selection)).ok()?;
            page["items"].as_array_mut().map(std::mem::take)
        };
        let earlier = list();
        let (response, has_evicted) = self.watch_eviction(delete)?;
        // The backlog becomes a dead-letter queue of its own.
        let kept = earlier.zip(list()).map(|(earlier, queues)| {
            let new = queues.iter().filter(|queue| earlier.iter().all(|other| other["id"] != queue["id"]));
            new.filter_map(|queue| queue["messages"].as_u64()).sum::<u64>()
        });
        let fate = match kept {
            Some(kept) if has_evicted && kept < queued => {
                format!(
                    "; the broker evicted {} of {queued} queued messages, and {kept} remain as dead letters",
                    queued - kept
                )
            }
            Some(kept @ 1..) => format!("; the backlog is kept as dead letters (messages: {kept})"),
            None if queued > 0 => "; see `nightjar ctl dead-letters list` for the backlog".to_owned(),
            _ => String::new(),
        };
        self.print(&response, |_| format!("{done}{fate}\n"))
    }
}
