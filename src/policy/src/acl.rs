//! Mosquitto's ACL file, with mosquitto's semantics.
//!
//! A client uses the lines of its user, or those before the first `user` line if it has no user name. Deny lines are
//! checked first, then the others in the order of the file. The first match decides. After that the `pattern` lines are
//! checked in the same way. A request that no line allows is denied.

use crate::filter_sets::{covers, overlaps};
use crate::lines::parse_lines;
use crate::lint::{FilterUse, suspicious_text_warning, topic_filter_warning};
use crate::rights::{Entry, File, RuleSource, bits};
use crate::{FileError, Subject};
use nightjar_mqtt::topic;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many deny lines of each list are compared with the allow lines to produce warnings. The limit keeps that check
/// linear.
const MAX_COMPARED_DENY_LINES: usize = 64;

/// A parsed ACL file.
#[derive(Clone, Debug, Default)]
pub struct Acl {
    file: Arc<str>,
    lines_by_user: BTreeMap<String, Vec<Entry>>,
    anonymous_lines: Vec<Entry>,
    pattern_lines: Vec<Entry>,
    /// Warnings about probable typos.
    typo_warnings: Vec<FileError>,
}

impl Acl {
    pub(crate) fn names_users(&self) -> bool {
        !self.lines_by_user.is_empty() || self.pattern_lines.iter().any(|line| line.filter.contains("%u"))
    }

    /// The user and the filter of each `topic` line that allows writing.
    pub fn writable_topics(&self) -> impl Iterator<Item = (Option<&str>, &str)> {
        let by_user = self.lines_by_user.iter().map(|(user, lines)| (Some(user.as_str()), lines));
        let lists = [(None, &self.anonymous_lines)].into_iter().chain(by_user);
        lists.flat_map(|(user, lines)| writable_filters(lines).map(move |filter| (user, filter)))
    }

    /// The filter of each `pattern` line that allows writing.
    pub fn writable_patterns(&self) -> impl Iterator<Item = &str> {
        writable_filters(&self.pattern_lines)
    }

    /// The filters of all lines that apply to a client.
    #[must_use]
    pub fn filters_for(&self, subject: &Subject<'_>) -> Vec<String> {
        let File::Mosquitto(lines) = self.entries_for_client(subject) else { return Vec::new() };
        lines.iter().map(|line| line.filter.to_string()).collect()
    }

    /// Whether a `pattern` line would allow this client something if its ID had no slash.
    #[must_use]
    pub fn skips_patterns_for(&self, client_id: &str) -> bool {
        client_id.contains('/') && self.pattern_lines.iter().any(|line| line.allow && line.filter.contains("%c"))
    }

    /// Parses `text`, the content of `file`.
    ///
    /// # Errors
    /// Returns an error for each line that mosquitto would reject.
    pub fn parse(file: &str, text: &str) -> Result<Self, Vec<FileError>> {
        let mut acl = Self { file: file.into(), ..Self::default() };
        let mut user: Option<String> = None;
        parse_lines(text, |number, line| acl.add_line(number, without_comment(line), &mut user))?;
        // Deny lines first. The sort is stable, so the others keep their order.
        let lists = acl.lines_by_user.values_mut().chain([&mut acl.anonymous_lines, &mut acl.pattern_lines]);
        lists.for_each(|list| list.sort_by_key(|line| line.allow));
        Ok(acl)
    }

    fn add_line(&mut self, number: usize, text: &str, user: &mut Option<String>) -> Result<(), String> {
        let (keyword, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        let typo = |problem| FileError { line: number, problem };
        let rest = rest.trim();
        match keyword {
            "user" if rest.is_empty() => Err("expected a name after user".to_owned()),
            "user" => {
                self.lines_by_user.entry(rest.to_owned()).or_default();
                self.typo_warnings.extend(suspicious_text_warning(rest).map(typo));
                *user = Some(rest.to_owned());
                Ok(())
            }
            "topic" | "pattern" => {
                let (allow, actions, filter) = parse_access(rest)?;
                topic::validate_filter(filter)
                    .map_err(|error| format!("{filter:?} is not a valid topic filter: {error}"))?;
                self.typo_warnings.extend(topic_filter_warning(filter, FilterUse::Rule).map(typo));
                if keyword == "topic" && (filter.contains("%u") || filter.contains("%c")) {
                    let problem = format!("{filter:?} is matched literally: %u and %c need a pattern line");
                    self.typo_warnings.push(FileError { line: number, problem });
                }
                let source = Arc::new(RuleSource { file: Arc::clone(&self.file), line: number, text: text.into() });
                let line = Entry {
                    allow,
                    actions,
                    qos_mask: bits::ANY_QOS,
                    filter: filter.into(),
                    exact: false,
                    is_relative: false,
                    share_group: None,
                    source,
                };
                let list = match (keyword, user) {
                    ("pattern", _) => &mut self.pattern_lines,
                    (_, Some(user)) => self.lines_by_user.entry(user.clone()).or_default(),
                    (_, None) => &mut self.anonymous_lines,
                };
                list.push(line);
                Ok(())
            }
            other => Err(format!("expected user, topic or pattern, found {other:?}")),
        }
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = &Entry> {
        self.lines_by_user.values().flatten().chain(&self.anonymous_lines).chain(&self.pattern_lines)
    }

    /// Warnings about typos, and about lines that have no effect because of mosquitto's evaluation order.
    pub(crate) fn warnings(&self) -> Vec<FileError> {
        fn compared_deny_lines(list: &[Entry]) -> impl Iterator<Item = &Entry> {
            list.iter().take_while(|line| !line.allow).take(MAX_COMPARED_DENY_LINES)
        }
        let mut warnings = self.typo_warnings.clone();
        let topic_lists = || self.lines_by_user.values().chain([&self.anonymous_lines]);
        for list in topic_lists().chain([&self.pattern_lines]) {
            warnings.extend(list.iter().filter(|line| line.allow).filter_map(|allow| {
                let deny = compared_deny_lines(list).find(|deny| covers(&deny.filter, &allow.filter))?.source.line;
                let problem =
                    format!("this line never matches: line {deny} denies its topics, and deny lines are checked first");
                Some(FileError { line: allow.source.line, problem })
            }));
        }
        warnings.extend(compared_deny_lines(&self.pattern_lines).filter_map(|deny| {
            let exposed = topic_lists().filter(|list| !compared_deny_lines(list).any(|own| covers(&own.filter, &deny.filter)));
            let allow = exposed.flatten().find(|line| line.allow && overlaps(&line.filter, &deny.filter))?.source.line;
            let problem = format!("line {allow} overrides this deny, because topic lines are checked before pattern lines; add a `topic deny` line there");
            Some(FileError { line: deny.source.line, problem })
        }));
        warnings.sort_by_key(|warning| warning.line);
        warnings
    }

    pub(crate) fn entries_for_client(&self, subject: &Subject<'_>) -> File {
        let list = match subject.user {
            Some(user) => self.lines_by_user.get(user).map_or(&[][..], Vec::as_slice),
            None => &self.anonymous_lines,
        };
        // A wildcard in a name would change the meaning of the pattern (CVE-2017-7650).
        let is_unsafe = |name: &str| name.contains(['+', '#']);
        let unsafe_name = is_unsafe(subject.client_id) || subject.user.is_some_and(is_unsafe);
        let filled = |line: &Entry| {
            Some(Entry { filter: substitute_placeholders(&line.filter, subject)?.into(), ..line.clone() })
        };
        // A client chooses its ID. With a slash, it could reach below the topics of another client.
        let stays_in_place = |line: &&Entry| {
            let leaves = (line.filter.contains("%c") && subject.client_id.contains('/'))
                || (line.filter.starts_with("%c") && subject.client_id.starts_with('$'));
            !(line.allow && leaves)
        };
        let patterns = self.pattern_lines.iter().filter(|_| !unsafe_name).filter(stays_in_place).filter_map(filled);
        File::Mosquitto(list.iter().cloned().chain(patterns).collect())
    }
}

fn writable_filters(lines: &[Entry]) -> impl Iterator<Item = &str> {
    lines.iter().filter(|line| line.allow && line.actions & bits::PUBLISH != 0).map(|line| &*line.filter)
}

/// Removes a trailing comment: a `#` between white space, after the name or filter. Names and filters may contain
/// spaces.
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

/// Substitutes the client's names into the filter of a `pattern` line. As in mosquitto 2.0, `%u` and `%c` may appear
/// anywhere, and a name that contains slashes expands to several levels.
pub(crate) fn substitute_placeholders(filter: &str, subject: &Subject<'_>) -> Option<String> {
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

/// Parses the arguments of a `topic` or `pattern` line into `(allow, actions, filter)`. The access type may be omitted
/// if the filter has no spaces.
fn parse_access(rest: &str) -> Result<(bool, u8, &str), String> {
    const READ_WRITE: u8 = bits::RECEIVE | bits::PUBLISH;
    if rest.is_empty() {
        return Err("expected a topic filter".to_owned());
    }
    let Some((word, filter)) = rest.split_once([' ', '\t']) else { return Ok((true, READ_WRITE, rest)) };
    let filter = filter.trim_start();
    match word {
        "read" => Ok((true, bits::RECEIVE, filter)),
        "write" => Ok((true, bits::PUBLISH, filter)),
        "readwrite" => Ok((true, READ_WRITE, filter)),
        "deny" => Ok((false, READ_WRITE, filter)),
        other => Err(format!("expected read, write, readwrite or deny before the filter, found {other:?}")),
    }
}
