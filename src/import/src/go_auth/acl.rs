//! Converts go-auth's ACL file to Nightjar's access rules. Whatever these cannot express is denied and reported.
//!
//! go-auth's ACLs differ from mosquitto's:
//! - `topic` lines above the first `user` apply to all users, and expand `%u` and `%c`.
//! - Any matching `deny` wins, including a `pattern`.
//! - SUBSCRIBE is checked, including its `$share/group/`. `read` allows it, except for the filter `#`.
//! - `subscribe` allows a SUBSCRIBE but no delivery.
//! - Wildcards match topics that begin with `$`.

use super::passwords::HashesByUser;
use super::{ConversionProblem, numbered_lines, record_problem};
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
struct AclLine<'t> {
    /// `None` if the line applies to all users.
    user: Option<&'t str>,
    access: Access,
    filter: String,
    /// Whether the line's topic began with `$share/`, which has been removed from `filter`.
    is_shared: bool,
}

/// Converts go-auth's ACL file to the text of an access rules file. `users` are the users in go-auth's password file,
/// if it has one. `deny_special_chars` is mosquitto's `auth_plugin_deny_special_chars`.
///
/// # Errors
/// Returns the first line that would prevent go-auth from starting.
pub(crate) fn convert(
    text: &str,
    users: Option<&HashesByUser<'_>>,
    deny_special_chars: bool,
    problems: &mut Vec<ConversionProblem>,
) -> Result<String, ConversionProblem> {
    let entries = parse(text, users, problems)?;
    let first_levels = entries.iter().filter_map(|entry| entry.filter.split('/').next());
    let reserved = first_levels.filter(|level| level.starts_with('$')).chain(["$SYS"]).collect();
    let mut rules = RuleWriter { text: String::new(), reserved_first_levels: reserved };
    if deny_special_chars {
        for name in users.into_iter().flat_map(HashesByUser::keys).filter(|name| name.contains(['+', '#'])) {
            rules.write_deny(Some(name), "all", "#");
        }
    }
    rules.write_denials(&entries);
    rules.write_shared_subscriptions(&entries);
    rules.write_grants(&entries);
    Ok(rules.text)
}

fn parse<'t>(
    text: &'t str,
    users: Option<&HashesByUser<'t>>,
    problems: &mut Vec<ConversionProblem>,
) -> Result<Vec<AclLine<'t>>, ConversionProblem> {
    let is_unknown = |name: &str| users.is_some_and(|users| !users.contains_key(name));
    // Nightjar's access rules do not substitute user names with special characters for `%u`. Give these users their own
    // entries, so that deny rules still apply to them.
    let is_unexpanded = |name: &&str| name.contains(['+', '#', '/']) || name.starts_with('$');
    let unexpanded: Vec<&str> = users.into_iter().flat_map(HashesByUser::keys).copied().filter(is_unexpanded).collect();
    let (mut entries, mut section) = (Vec::new(), None);
    for (number, line) in numbered_lines(text) {
        let invalid = |expected| ConversionProblem { line: number, text: format!("expected {expected}") };
        let (user, rest) = match split_first_word(line.trim()) {
            Some(("user", name)) => {
                section = Some(name);
                continue;
            }
            Some(("topic", rest)) => (section, rest),
            Some(("pattern", rest)) => (None, rest),
            _ => return Err(invalid("user, topic or pattern, followed by a value")),
        };
        let (access, filter) = match split_first_word(rest) {
            None => (Access::ReadWrite, rest),
            Some(("readwrite", filter)) => (Access::ReadWrite, filter),
            Some(("read", filter)) => (Access::Read, filter),
            Some(("write", filter)) => (Access::Write, filter),
            Some(("subscribe", filter)) => (Access::Subscribe, filter),
            Some(("deny", filter)) => (Access::Deny, filter),
            Some(_) => return Err(invalid("read, write, readwrite, subscribe or deny before the topic")),
        };
        // go-auth ignores the lines of a user who is not in its password file, even if another backend knows the user.
        if user.is_some_and(is_unknown) {
            continue;
        }
        let mut add = |user, filter: &str| {
            entries.extend(AclLine::new(user, access, filter, |text| record_problem(problems, number, text)))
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

fn split_first_word(text: &str) -> Option<(&str, &str)> {
    text.split_once(char::is_whitespace).map(|(word, rest)| (word, rest.trim_start()))
}

impl<'t> AclLine<'t> {
    /// Creates an entry for the filter `written`. If access rules cannot express the filter, an allow line is omitted
    /// and a deny line is widened.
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
        Some(Self { user, access, filter, is_shared: share.is_some() })
    }
}

/// Writes access rules in such an order that the first matching rule gives go-auth's decision.
struct RuleWriter<'e> {
    text: String,
    /// The first topic levels beginning with `$` that the rules may allow. Deny rules must list them, because a leading
    /// wildcard does not match them.
    reserved_first_levels: BTreeSet<&'e str>,
}

impl RuleWriter<'_> {
    fn write_denials(&mut self, entries: &[AclLine<'_>]) {
        for AclLine { user, filter, is_shared: shared, .. } in
            entries.iter().filter(|entry| entry.access == Access::Deny)
        {
            if *shared {
                self.write_deny(*user, "share", filter);
            } else {
                // Deny only SUBSCRIBE with exactly this filter. A wider subscription is accepted, and receives the
                // topics that are not denied.
                self.write_deny(*user, "subscribe", &format!("={filter}"));
                self.write_deny(*user, "publish, receive", filter);
            }
        }
    }

    fn write_shared_subscriptions(&mut self, entries: &[AclLine<'_>]) {
        let readers = || entries.iter().filter(|entry| !matches!(entry.access, Access::Deny | Access::Write));
        for entry in readers().filter(|entry| entry.is_shared) {
            self.write_read_allow(entry.user, "share", &entry.filter);
        }
        // Deny all other shared subscriptions. By default, a client that may subscribe to a filter may also share it.
        if readers().any(|entry| entry.filter != "#")
            && !readers().any(|entry| entry.filter == "#" && entry.user.is_none())
        {
            for entry in readers().filter(|entry| !entry.is_shared && entry.filter == "#") {
                self.write_read_allow(entry.user, "share", "#");
            }
            self.write_deny(None, "share", "#");
        }
    }

    fn write_grants(&mut self, entries: &[AclLine<'_>]) {
        let plain = || entries.iter().filter(|entry| !entry.is_shared);
        let with = |access| plain().filter(move |entry| entry.access == access);
        let all: HashSet<_> = plain().map(|entry| (entry.user, entry.access, entry.filter.as_str())).collect();
        let also_has = |entry: &AclLine<'_>, access| {
            let mut users = [entry.user, None].into_iter();
            users.any(|user| {
                [access, Access::ReadWrite].iter().any(|access| all.contains(&(user, *access, &entry.filter)))
            })
        };
        for entry in with(Access::ReadWrite).chain(with(Access::Write)) {
            self.write_rule("allow", entry.user, "publish", [entry.filter.clone()]);
            if entry.access == Access::ReadWrite {
                self.write_read_allow(entry.user, "subscribe", &entry.filter);
            }
        }
        for entry in with(Access::Subscribe).filter(|entry| entry.filter == "#") {
            self.write_read_allow(entry.user, "subscribe", "=#");
        }
        for entry in with(Access::Read) {
            if entry.filter == "#" && !also_has(entry, Access::Subscribe) {
                self.write_deny(entry.user, "subscribe", "=#");
            }
            self.write_read_allow(entry.user, "subscribe", &entry.filter);
        }
        for entry in with(Access::Subscribe).filter(|entry| !also_has(entry, Access::Read)) {
            // In Nightjar's rules `subscribe` includes `receive`, but in go-auth it does not. The deliveries that
            // go-auth allows are already granted above.
            self.write_deny(entry.user, "receive", &entry.filter);
            self.write_read_allow(entry.user, "subscribe", &entry.filter);
        }
    }

    fn write_deny(&mut self, user: Option<&str>, actions: &str, filter: &str) {
        let reserved: Vec<_> =
            self.reserved_first_levels.iter().filter_map(|level| with_first_level(level, filter)).collect();
        self.write_rule("deny", user, actions, [filter.to_owned()].into_iter().chain(reserved));
    }

    fn write_read_allow(&mut self, user: Option<&str>, actions: &str, filter: &str) {
        self.write_rule(
            "allow",
            user,
            actions,
            [filter.to_owned()].into_iter().chain(with_first_level("$SYS", filter)),
        );
    }

    fn write_rule(&mut self, verb: &str, user: Option<&str>, actions: &str, filters: impl IntoIterator<Item = String>) {
        let who = user.map_or_else(|| "authenticated".to_owned(), |name| format!("user {}", quote(name)));
        let filters: Vec<_> = filters.into_iter().map(|filter| quote(&filter)).collect();
        let _ = writeln!(self.text, "{verb} {who} to {actions} on {}", filters.join(" "));
    }
}

/// Narrows a filter that begins with a wildcard to the topics whose first level is `level`. Returns `None` for other
/// filters.
fn with_first_level(level: &str, filter: &str) -> Option<String> {
    let rest = if filter == "#" { "/#" } else { filter.strip_prefix('+')? };
    Some(format!("{level}{rest}"))
}

fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}
