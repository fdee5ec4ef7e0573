//! Mosquitto's ACL file, interpreted like mosquitto does.
//!
//! A client uses the lines of its user, or those before the first `user` line if it has no user name. Deny lines are
//! checked first, then the others in the order of the file. The first match decides. After that the `pattern` lines are
//! checked in the same way. What no line allows is denied.

use crate::lines::parse_lines;
use crate::lint::suspicious_text;
use crate::rights::{Entry, Rights, RuleRef, Verdict};
use crate::{FileError, Subject};
use nightjar_mqtt::topic;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The only topics below `$SYS` that a rule can allow to publish to; bridges publish their state there.
const WRITABLE_SYS: &str = "$SYS/broker/connection/+/state";

/// A parsed ACL file.
#[derive(Debug, Default)]
pub struct Acl {
    file: Arc<str>,
    users: BTreeMap<String, Vec<Line>>,
    anonymous: Vec<Line>,
    patterns: Vec<Line>,
    /// Warnings about probable typos.
    pub(crate) typos: Vec<FileError>,
}

#[derive(Clone, Debug)]
struct Line {
    access: Access,
    filter: Arc<str>,
    number: usize,
    text: Arc<str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Deny,
    Read,
    Write,
    ReadWrite,
}

impl Acl {
    pub(crate) fn names_users(&self) -> bool {
        !self.users.is_empty() || self.patterns.iter().any(|line| line.filter.contains("%u"))
    }

    /// Parses `text`, the content of `file`.
    ///
    /// # Errors
    /// With every line that mosquitto would refuse.
    pub fn parse(file: &str, text: &str) -> Result<Self, Vec<FileError>> {
        let mut acl = Self { file: file.into(), ..Self::default() };
        let mut user: Option<String> = None;
        parse_lines(text, |number, line| acl.add_line(number, without_comment(line), &mut user))?;
        // Deny lines first. The sort is stable, so the others keep their order.
        let lists = acl.users.values_mut().chain([&mut acl.anonymous, &mut acl.patterns]);
        lists.for_each(|list| list.sort_by_key(|line| line.access != Access::Deny));
        Ok(acl)
    }

    fn add_line(&mut self, number: usize, text: &str, user: &mut Option<String>) -> Result<(), String> {
        let (keyword, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        let typo = |text| suspicious_text(text).map(|problem| FileError { line: number, problem });
        let rest = rest.trim();
        match keyword {
            "user" if rest.is_empty() => Err("expected a name after user".to_owned()),
            "user" => {
                self.users.entry(rest.to_owned()).or_default();
                self.typos.extend(typo(rest));
                *user = Some(rest.to_owned());
                Ok(())
            }
            "topic" | "pattern" => {
                let (access, filter) = parse_access(rest)?;
                topic::validate_filter(filter)
                    .map_err(|error| format!("{filter:?} is not a valid topic filter: {error}"))?;
                self.typos.extend(typo(filter));
                if keyword == "topic" && (filter.contains("%u") || filter.contains("%c")) {
                    let problem = format!("{filter:?} is matched literally: %u and %c need a pattern line");
                    self.typos.push(FileError { line: number, problem });
                }
                let line = Line { access, filter: filter.into(), number, text: text.into() };
                let list = match (keyword, user) {
                    ("pattern", _) => &mut self.patterns,
                    (_, Some(user)) => self.users.entry(user.clone()).or_default(),
                    (_, None) => &mut self.anonymous,
                };
                list.push(line);
                Ok(())
            }
            other => Err(format!("expected user, topic or pattern, found {other:?}")),
        }
    }

    /// The filters of the deny lines for a client.
    pub(crate) fn denials(&self, subject: &Subject<'_>) -> Vec<Arc<str>> {
        let list = subject.user.map_or(Some(&self.anonymous), |user| self.users.get(user));
        let denies = |line: &&Line| line.access == Access::Deny;
        let own = list.into_iter().flatten().filter(denies).map(|line| Arc::clone(&line.filter));
        let patterns = self.patterns.iter().filter(denies).filter_map(|line| fill_in(&line.filter, subject));
        own.chain(patterns.map(Arc::from)).collect()
    }

    pub(crate) fn rights(&self, subject: &Subject<'_>) -> Rights {
        let list = match subject.user {
            Some(user) => self.users.get(user).map_or(&[][..], Vec::as_slice),
            None => &self.anonymous,
        };
        // A wildcard in a name would change the meaning of the pattern (CVE-2017-7650).
        let is_unsafe = |name: &str| name.contains(['+', '#']);
        let unsafe_name = is_unsafe(subject.client_id) || subject.user.is_some_and(is_unsafe);
        let of = |line: &Line| Some(Line { filter: fill_in(&line.filter, subject)?.into(), ..line.clone() });
        let patterns = if unsafe_name { Vec::new() } else { self.patterns.iter().filter_map(of).collect() };
        let grants = subject.grants.map_or_else(Vec::new, |grants| grants.entries(subject));
        Rights::from_acl(AclRights { grants, file: Arc::clone(&self.file), list: list.to_vec(), patterns })
    }
}

/// Removes a trailing comment: a `#` between white space, after the name or filter. Names and filters may contain spaces.
fn without_comment(line: &str) -> &str {
    let before_comment = |(at, _)| {
        let (before, after) = (&line[..at], &line[at + 1..]);
        if !before.ends_with(char::is_whitespace) || !after.starts_with(char::is_whitespace) {
            return None;
        }
        let words: Vec<_> = before.split_whitespace().take(3).collect();
        let lacks_value = matches!(words[..], [_] | ["topic" | "pattern", "read" | "write" | "readwrite" | "deny"]);
        (!lacks_value).then(|| before.trim_end())
    };
    line.match_indices('#').find_map(before_comment).unwrap_or(line)
}

/// The filter of a `pattern` line for a client. As in mosquitto 2.0, `%u` and `%c` may stand anywhere, and a name with a slash
/// for all of its levels.
pub(crate) fn fill_in(filter: &str, subject: &Subject<'_>) -> Option<String> {
    let mut parts = filter.split('%');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = match part.as_bytes().first() {
            Some(b'u') => (subject.user?, &part[1..]),
            Some(b'c') => (subject.client_id, &part[1..]),
            _ => ("%", part),
        };
        filled.extend([name, rest]);
    }
    Some(filled)
}

/// Parses access and filter of a `topic` or `pattern` line. The access may be omitted if the filter has no spaces.
fn parse_access(rest: &str) -> Result<(Access, &str), String> {
    if rest.is_empty() {
        return Err("expected a topic filter".to_owned());
    }
    let Some((word, filter)) = rest.split_once([' ', '\t']) else { return Ok((Access::ReadWrite, rest)) };
    let filter = filter.trim_start();
    match word {
        "read" => Ok((Access::Read, filter)),
        "write" => Ok((Access::Write, filter)),
        "readwrite" => Ok((Access::ReadWrite, filter)),
        "deny" => Ok((Access::Deny, filter)),
        other => Err(format!("expected read, write, readwrite or deny before the filter, found {other:?}")),
    }
}

/// The lines that apply to one client.
#[derive(Debug)]
pub(crate) struct AclRights {
    /// Permissions from the credentials, which are checked first.
    pub(crate) grants: Vec<Entry>,
    file: Arc<str>,
    list: Vec<Line>,
    patterns: Vec<Line>,
}

/// A verdict of the ACL.
pub(crate) struct AclVerdict<'r> {
    pub(crate) allowed: bool,
    file: &'r Arc<str>,
    line: Option<&'r Line>,
    why: &'static str,
}

impl AclVerdict<'_> {
    pub(crate) fn verdict(&self) -> Verdict {
        let rule = self.line.map(|line| RuleRef {
            file: Arc::clone(self.file),
            line: line.number,
            text: line.text.to_string(),
        });
        Verdict { allowed: self.allowed, rule, why: self.why.to_owned() }
    }
}

impl AclRights {
    pub(crate) fn filters(&self) -> Vec<&str> {
        self.list.iter().chain(&self.patterns).map(|line| &*line.filter).collect()
    }

    pub(crate) fn write(&self, topic: &str) -> AclVerdict<'_> {
        if topic.starts_with("$SYS/") && !topic::matches(WRITABLE_SYS, topic) {
            let why = "a mosquitto ACL file cannot allow publishing under $SYS";
            return AclVerdict { allowed: false, file: &self.file, line: None, why };
        }
        self.check(topic, Access::Write)
    }

    pub(crate) fn read(&self, topic: &str) -> AclVerdict<'_> {
        self.check(topic, Access::Read)
    }

    fn check(&self, topic: &str, wanted: Access) -> AclVerdict<'_> {
        let decides = |line: &&Line| {
            let access = line.access;
            (access == Access::Deny || access == Access::ReadWrite || access == wanted)
                && topic::matches(&line.filter, topic)
        };
        let found = [&self.list, &self.patterns].into_iter().find_map(|list| list.iter().find(decides));
        let allowed = found.is_some_and(|line| line.access != Access::Deny);
        let why = match found {
            Some(_) if allowed => "this line allows it",
            Some(_) => "this line denies it, and deny lines take precedence",
            None => "no line matches, so access is denied by default",
        };
        AclVerdict { allowed, file: &self.file, line: found, why }
    }
}
