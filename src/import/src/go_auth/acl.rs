//! Converts go-auth's ACL file to access rules. What rules cannot express is denied and reported.
//!
//! Unlike in mosquitto:
//! - `topic` lines above the first `user` apply to all users, and expand `%u` and `%c`.
//! - Any matching `deny` wins, including a `pattern`.
//! - SUBSCRIBE is checked, including its `$share/group/`. `read` allows it, except for the filter `#`.
//! - `subscribe` allows a SUBSCRIBE but no delivery.
//! - Wildcards match topics that begin with `$`.

use super::passwords::Users;
use super::{Problem, numbered_lines, report};
use nightjar_mqtt::topic;
use std::collections::{BTreeSet, HashSet};
use std::fmt::Write as _;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Access {
    Deny,
    Read,
    Write,
    ReadWrite,
    Subscribe,
}

/// A `topic` or `pattern` line.
struct Entry<'t> {
    /// `None` if the line applies to all users.
    user: Option<&'t str>,
    access: Access,
    filter: String,
    /// Whether the line is about shared subscriptions to `filter`.
    shared: bool,
}

/// The text of a rules file. `users` are those of go-auth's password file, if it has one. `deny_special_chars` is
/// mosquitto's `auth_plugin_deny_special_chars`.
///
/// # Errors
/// With the first line that would prevent go-auth from starting.
pub(crate) fn convert(
    text: &str,
    users: Option<&Users<'_>>,
    deny_special_chars: bool,
    problems: &mut Vec<Problem>,
) -> Result<String, Problem> {
    let entries = parse(text, users, problems)?;
    let first_levels = entries.iter().filter_map(|entry| entry.filter.split('/').next());
    let reserved = first_levels.filter(|level| level.starts_with('$')).chain(["$SYS"]).collect();
    let mut rules = RuleWriter { text: String::new(), reserved };
    if deny_special_chars {
        for name in users.into_iter().flat_map(Users::keys).filter(|name| name.contains(['+', '#'])) {
            rules.deny(Some(name), "all", "#");
        }
    }
    rules.write_denials(&entries);
    rules.write_shared_subscriptions(&entries);
    rules.write_grants(&entries);
    Ok(rules.text)
}

fn parse<'t>(text: &'t str, users: Option<&Users<'t>>, problems: &mut Vec<Problem>) -> Result<Vec<Entry<'t>>, Problem> {
    let is_unknown = |name: &str| users.is_some_and(|users| !users.contains_key(name));
    // Rules do not expand `%u` for these names, which must not exempt them from a denial.
    let is_unexpanded = |name: &&str| name.contains(['+', '#', '/']) || name.starts_with('$');
    let unexpanded: Vec<&str> = users.into_iter().flat_map(Users::keys).copied().filter(is_unexpanded).collect();
    let (mut entries, mut section) = (Vec::new(), None);
    for (number, line) in numbered_lines(text) {
        let invalid = |expected| Problem { line: number, text: format!("expected {expected}") };
        let (user, rest) = match split_word(line.trim()) {
            Some(("user", name)) => {
                section = Some(name);
                continue;
            }
            Some(("topic", rest)) => (section, rest),
            Some(("pattern", rest)) => (None, rest),
            _ => return Err(invalid("user, topic or pattern, followed by a value")),
        };
        let (access, filter) = match split_word(rest) {
            None => (Access::ReadWrite, rest),
            Some(("readwrite", filter)) => (Access::ReadWrite, filter),
            Some(("read", filter)) => (Access::Read, filter),
            Some(("write", filter)) => (Access::Write, filter),
            Some(("subscribe", filter)) => (Access::Subscribe, filter),
            Some(("deny", filter)) => (Access::Deny, filter),
            Some(_) => return Err(invalid("read, write, readwrite, subscribe or deny before the topic")),
        };
        // go-auth ignores these lines, even for users of its other backends.
        if user.is_some_and(is_unknown) {
            continue;
        }
        let mut add = |user, filter: &str| {
            entries.extend(Entry::new(user, access, filter, |text| report(problems, number, text)))
        };
        add(user, filter);
        if user.is_none() && filter.contains("%u") {
            for name in &unexpanded {
                if !name.contains(['+', '#']) {
                    add(Some(name), &filter.replace("%u", name));
                } else if access == Access::Deny {
                    add(Some(name), "#");
                }
            }
        }
    }
    Ok(entries)
}

fn split_word(text: &str) -> Option<(&str, &str)> {
    text.split_once(char::is_whitespace).map(|(word, rest)| (word, rest.trim_start()))
}

impl<'t> Entry<'t> {
    /// If rules cannot express the filter, a grant is omitted and a denial is widened.
    fn new(user: Option<&'t str>, access: Access, written: &str, report: impl FnOnce(String)) -> Option<Self> {
        if let Err(error) = topic::validate_filter(written) {
            report(format!("not imported: {written:?} is not a topic filter: {error}"));
            return None;
        }
        let share = written.strip_prefix("$share/").map(|rest| rest.split_once('/').unwrap_or((rest, "#")));
        let inner = share.map_or(written, |(_, inner)| inner);
        let is_syntax = |at: usize, level: &str| {
            (at == 0 && level.starts_with('=')) || (user.is_some() && (level.contains("%u") || level.contains("%c")))
        };
        let levels = inner.split('/').enumerate().map(|(at, level)| if is_syntax(at, level) { "+" } else { level });
        let filter = levels.collect::<Vec<_>>().join("/");
        let obstacle = if share.is_some_and(|(group, _)| group != "+" && written != "$share/#") {
            Some("rules cannot name the group of a shared subscription")
        } else {
            (filter != inner).then_some("rules cannot match a literal %u, %c or leading =")
        };
        match obstacle {
            Some(why) if access == Access::Deny => report(format!("the deny rule now applies more broadly: {why}")),
            Some(why) => {
                report(format!("not imported: {why}"));
                return None;
            }
            None => {}
        }
        Some(Self { user, access, filter, shared: share.is_some() })
    }
}

/// Writes rules in the order in which the first match gives go-auth's result.
struct RuleWriter<'e> {
    text: String,
    /// The first levels with `$` that rules may grant. A leading wildcard in a rule does not match them.
    reserved: BTreeSet<&'e str>,
}

impl RuleWriter<'_> {
    fn write_denials(&mut self, entries: &[Entry<'_>]) {
        for Entry { user, filter, shared, .. } in entries.iter().filter(|entry| entry.access == Access::Deny) {
            if *shared {
                self.deny(*user, "share", filter);
            } else {
                // A wider subscription is accepted, and receives the other topics.
                self.deny(*user, "subscribe", &format!("={filter}"));
                self.deny(*user, "publish, receive", filter);
            }
        }
    }

    fn write_shared_subscriptions(&mut self, entries: &[Entry<'_>]) {
        let readers = || entries.iter().filter(|entry| !matches!(entry.access, Access::Deny | Access::Write));
        for entry in readers().filter(|entry| entry.shared) {
            self.allow_reading(entry.user, "share", &entry.filter);
        }
        // Otherwise, everybody who may subscribe may also share.
        if readers().any(|entry| entry.filter != "#")
            && !readers().any(|entry| entry.filter == "#" && entry.user.is_none())
        {
            for entry in readers().filter(|entry| !entry.shared && entry.filter == "#") {
                self.allow_reading(entry.user, "share", "#");
            }
            self.deny(None, "share", "#");
        }
    }

    fn write_grants(&mut self, entries: &[Entry<'_>]) {
        let plain = || entries.iter().filter(|entry| !entry.shared);
        let with = |access| plain().filter(move |entry| entry.access == access);
        let all: HashSet<_> = plain().map(|entry| (entry.user, entry.access, entry.filter.as_str())).collect();
        let also_has = |entry: &Entry<'_>, access| {
            let mut users = [entry.user, None].into_iter();
            users.any(|user| {
                [access, Access::ReadWrite].iter().any(|access| all.contains(&(user, *access, &entry.filter)))
            })
        };
        for entry in with(Access::ReadWrite).chain(with(Access::Write)) {
            self.write("allow", entry.user, "publish", [entry.filter.clone()]);
            if entry.access == Access::ReadWrite {
                self.allow_reading(entry.user, "subscribe", &entry.filter);
            }
        }
        for entry in with(Access::Subscribe).filter(|entry| entry.filter == "#") {
            self.allow_reading(entry.user, "subscribe", "=#");
        }
        for entry in with(Access::Read) {
            if entry.filter == "#" && !also_has(entry, Access::Subscribe) {
                self.deny(entry.user, "subscribe", "=#");
            }
            self.allow_reading(entry.user, "subscribe", &entry.filter);
        }
        for entry in with(Access::Subscribe).filter(|entry| !also_has(entry, Access::Read)) {
            // In rules, `subscribe` includes `receive`. All deliveries that go-auth allows are granted above.
            self.deny(entry.user, "receive", &entry.filter);
            self.allow_reading(entry.user, "subscribe", &entry.filter);
        }
    }

    fn deny(&mut self, user: Option<&str>, actions: &str, filter: &str) {
        let reserved: Vec<_> = self.reserved.iter().filter_map(|level| with_first_level(level, filter)).collect();
        self.write("deny", user, actions, [filter.to_owned()].into_iter().chain(reserved));
    }

    fn allow_reading(&mut self, user: Option<&str>, actions: &str, filter: &str) {
        self.write("allow", user, actions, [filter.to_owned()].into_iter().chain(with_first_level("$SYS", filter)));
    }

    fn write(&mut self, verb: &str, user: Option<&str>, actions: &str, filters: impl IntoIterator<Item = String>) {
        let who = user.map_or_else(|| "authenticated".to_owned(), |name| format!("user {}", quote(name)));
        let filters: Vec<_> = filters.into_iter().map(|filter| quote(&filter)).collect();
        let _ = writeln!(self.text, "{verb} {who} to {actions} on {}", filters.join(" "));
    }
}

/// The part of `filter` that has this first level, if the filter begins with a wildcard.
fn with_first_level(level: &str, filter: &str) -> Option<String> {
    let rest = if filter == "#" { "/#" } else { filter.strip_prefix('+')? };
    Some(format!("{level}{rest}"))
}

fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}
