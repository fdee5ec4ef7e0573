//! Warnings about what a reload does to streams.

use nightjar_config::internal::{Config, Stream};

/// Warns about each stream that `new` stops, or whose limits it lowers.
pub(super) fn stream_warnings(old: &Config, new: &Config) -> Vec<String> {
    let warning = |old: &Stream| {
        let name = &old.name;
        let Some(new) = new.streams.iter().find(|new| new.name == *name) else {
            return Some(format!(
                "streams.{name}: recording stops, and the messages are kept until the stream is removed"
            ));
        };
        let is_shorter = new.max_age.is_some_and(|new| old.max_age.is_none_or(|old| new < old));
        (is_shorter || new.max_bytes < old.max_bytes).then(|| {
            format!("streams.{name}: the lower limit deletes messages after one hour, unless it is raised again")
        })
    };
    old.streams.iter().filter_map(warning).collect()
}
