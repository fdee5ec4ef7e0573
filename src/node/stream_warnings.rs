//! Warnings about what a reload does to streams and dead letters.

use nightjar_broker::DeadLetterLimits;
use nightjar_config::{Config, Stream};
use nightjar_policy::covers;

const LOWERED_LIMIT: &str = "the lower limit deletes messages after one hour, unless it is raised again";

/// Warns about each stream that `new` removes, and about the topic filters and retention limits that `new` reduces.
pub(super) fn stream_warnings(old: &Config, new: &Config) -> Vec<String> {
    let warnings_for = |old: &Stream| {
        let problems = match new.streams.iter().find(|new| new.name == old.name) {
            Some(new) => data_loss_warnings(old, new),
            None => vec!["recording stops, and the messages are kept until the stream is removed".to_owned()],
        };
        problems.iter().map(|problem| format!("streams.{}: {problem}", old.name)).collect::<Vec<_>>()
    };
    let dead_letters = DeadLetterLimits::new(new)
        .is_stricter_than(DeadLetterLimits::new(old))
        .then(|| format!("limits.dead_letter_age or limits.dead_letter_bytes: {LOWERED_LIMIT}"));
    old.streams.iter().flat_map(warnings_for).chain(dead_letters).collect()
}

fn data_loss_warnings(old: &Stream, new: &Stream) -> Vec<String> {
    let dropped = old.topics.iter().filter(|old| !new.topics.iter().any(|new| covers(new, old)));
    let dropped = dropped.map(|filter| format!("the stream no longer records all of {}", filter.escape_debug()));
    let is_shorter = new.max_age.is_some_and(|new| old.max_age.is_none_or(|old| new < old));
    let lowered = (is_shorter || new.max_bytes < old.max_bytes).then(|| LOWERED_LIMIT.to_owned());
    dropped.chain(lowered).collect()
}
