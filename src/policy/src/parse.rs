//! Parses a rules file.
//!
//! ```text
//! group NAME = USER, USER, …
//! allow|deny  WHO [and WHO]…  to  ACTION[, ACTION]…  [at qos N|N-M]  on  FILTER…
//! ```

use crate::FileError;
use crate::filter_list::split_filters;
use crate::lines::parse_lines;
use crate::lint::{FilterUse, suspicious_text_warning, topic_filter_warning};
use crate::pattern::Pattern;
use crate::rights::{RuleSource, bits};
use crate::rules::{Condition, Group, Name, Rule, Rules};
use crate::tokens::{Word, first_word};
use core::net::IpAddr;
use ipnet::IpNet;
use std::sync::Arc;

const CONDITIONS_HELP: &str = "everyone, anonymous, authenticated, user NAME, client ID, group NAME or address NETWORK";
const ACTION_KEYWORDS: &[(&str, u8)] = &[
    ("publish", bits::PUBLISH),
    ("subscribe", bits::SUBSCRIBE),
    ("receive", bits::RECEIVE),
    ("retain", bits::RETAIN),
    ("share", bits::SHARE),
    ("all", bits::ALL),
];

pub(crate) fn parse_rules(file: &str, text: &str) -> Result<Rules, Vec<FileError>> {
    let file: Arc<str> = file.into();
    let mut rules = Rules::default();
    parse_lines(text, |number, line| parse_line(&file, number, line, &mut rules))?;
    Ok(rules)
}

fn parse_line(file: &Arc<str>, number: usize, line: &str, rules: &mut Rules) -> Result<(), String> {
    let mut words = Words { line, rest: line, warnings: Vec::new() };
    match words.take_keyword()?.as_str() {
        "group" => parse_group(&mut words, number, rules)?,
        verb @ ("allow" | "deny") => rules.rules.push(parse_rule(verb == "allow", &mut words, file, number)?),
        _ => return Err("expected a line that begins with allow, deny, group or #".to_owned()),
    }
    rules.typo_warnings.extend(words.warnings.into_iter().map(|problem| FileError { line: number, problem }));
    Ok(())
}

/// The words of a line. They are read on demand, because a comment may contain unbalanced quotes.
struct Words<'l> {
    line: &'l str,
    rest: &'l str,
    warnings: Vec<String>,
}

impl Words<'_> {
    fn next(&mut self) -> Result<Option<Word>, String> {
        let Some((word, rest)) = first_word(self.rest)? else { return Ok(None) };
        self.rest = rest;
        Ok(Some(word))
    }

    /// Consumes the next word as a keyword. Returns an empty string if the word is missing or quoted.
    fn take_keyword(&mut self) -> Result<String, String> {
        Ok(self.next()?.filter(|word| !word.quoted).map(|word| word.text).unwrap_or_default())
    }

    /// Skips the next word if it is this keyword.
    fn skip_keyword(&mut self, keyword: &str) -> bool {
        let found = first_word(self.rest).ok().flatten().filter(|(word, _)| word.is_keyword(keyword));
        found.map(|(_, rest)| self.rest = rest).is_some()
    }

    fn take_name_word(&mut self, after: &str) -> Result<Word, String> {
        let word = self.next()?.filter(|word| !word.is_keyword(",") && !word.is_keyword("#"));
        word.ok_or_else(|| format!("expected a name after {after}"))
    }

    fn take_name(&mut self, after: &str) -> Result<String, String> {
        let word = self.take_name_word(after)?;
        self.warn_about_name(&word);
        Ok(word.text)
    }

    fn take_name_or_prefix(&mut self, after: &str) -> Result<Name, String> {
        let mut word = self.take_name_word(after)?;
        let is_prefix = !word.quoted && word.text.ends_with('*');
        word.text.truncate(word.text.len() - usize::from(is_prefix));
        self.warn_about_name(&word);
        Ok(if is_prefix { Name::Prefix(word.text) } else { Name::Whole(word.text) })
    }

    fn take_group_member(&mut self, after: &str) -> Result<String, String> {
        if self.rest.starts_with('#') {
            return Err(format!("expected a name after {after}, found a comment; quote a name that begins with #"));
        }
        self.take_name(after)
    }

    fn warn_about_name(&mut self, word: &Word) {
        if !word.quoted && matches!(&*word.text, "%u" | "%c") {
            self.warnings.push(format!("{:?} is matched literally: placeholders work only in filters", word.text));
        }
        self.check_for_typos(word, suspicious_text_warning);
    }

    /// Warns about a probable typo in `word`, unless double quotes show that it is meant literally.
    fn check_for_typos(&mut self, word: &Word, lint: fn(&str) -> Option<String>) {
        self.warnings.extend(lint(&word.text).filter(|_| !word.quoted));
    }
}

fn parse_group(words: &mut Words<'_>, line: usize, rules: &mut Rules) -> Result<(), String> {
    let name = words.take_name("group")?;
    if !words.skip_keyword("=") {
        return Err(format!("expected = and the members of group {name:?}"));
    }
    let mut members = vec![words.take_group_member("=")?];
    while words.skip_keyword(",") {
        members.push(words.take_group_member("the comma")?);
    }
    if !words.rest.starts_with('#')
        && let Some(word) = words.next()?
    {
        return Err(format!("expected a comma before {:?}", word.text));
    }
    // Further lines with the same name extend the group, which keeps long groups readable.
    rules.groups.entry(name).or_insert(Group { line, members: Vec::new() }).members.append(&mut members);
    Ok(())
}

fn parse_rule(allow: bool, words: &mut Words<'_>, file: &Arc<str>, line: usize) -> Result<Rule, String> {
    let mut conditions = vec![parse_condition(words)?];
    while words.skip_keyword("and") {
        conditions.push(parse_condition(words)?);
    }
    if !words.skip_keyword("to") {
        return Err(format!(
            "expected \"and\" with another condition, or \"to\" with the actions that are {}",
            allowed_or_denied(allow)
        ));
    }
    let mut actions = parse_action(words)?;
    while words.skip_keyword(",") {
        actions |= parse_action(words)?;
    }
    let qos = if words.skip_keyword("at") { parse_qos_levels(words)? } else { bits::ANY_QOS };
    let actions = bits::actions_at_qos(actions, allow, qos);
    if !words.skip_keyword("on") {
        return Err("expected \"on\" and topic filters".to_owned());
    }
    let (written, comment) = split_filters(words.rest)?;
    let mut filters = Vec::new();
    for word in written {
        words.check_for_typos(&word, |filter| topic_filter_warning(filter, FilterUse::Rule));
        let literal = word.text.strip_prefix('=');
        filters.push((literal.is_some(), Pattern::parse(literal.unwrap_or(&word.text))?));
    }
    if filters.is_empty() {
        return Err("expected at least one topic filter after \"on\"".to_owned());
    }
    let text = words.line[..words.line.len() - comment.len()].trim_end().to_owned();
    let source = RuleSource { file: Arc::clone(file), line, text };
    Ok(Rule { allow, conditions, actions, qos_mask: qos, filters, source: Arc::new(source) })
}

fn allowed_or_denied(allow: bool) -> &'static str {
    if allow { "allowed" } else { "denied" }
}

fn parse_condition(words: &mut Words<'_>) -> Result<Condition, String> {
    match words.take_keyword()?.as_str() {
        "everyone" => Ok(Condition::Everyone),
        "anonymous" => Ok(Condition::Anonymous),
        "authenticated" => Ok(Condition::Authenticated),
        "user" => words.take_name_or_prefix("user").map(Condition::User),
        "client" => words.take_name_or_prefix("client").map(Condition::Client),
        "group" => words.take_name("group").map(Condition::Group),
        "address" => parse_networks(words).map(Condition::Address),
        "" => Err(format!("expected {CONDITIONS_HELP}")),
        other => Err(format!("expected {CONDITIONS_HELP}, found {other:?}")),
    }
}

fn parse_networks(words: &mut Words<'_>) -> Result<Vec<IpNet>, String> {
    let mut networks = Vec::new();
    while networks.is_empty() || words.skip_keyword(",") {
        let text = words.next()?.map(|word| word.text).unwrap_or_default();
        let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        let network: IpNet =
            network.ok_or_else(|| format!("expected an IP address or a network such as 10.0.0.0/8, found {text:?}"))?;
        if network.addr() != network.addr().to_canonical() {
            return Err(format!("{text:?} never matches: write the IPv4 address {}", network.addr().to_canonical()));
        }
        networks.push(network);
    }
    Ok(networks)
}

fn parse_action(words: &mut Words<'_>) -> Result<u8, String> {
    let word = words.take_keyword()?;
    let bits = ACTION_KEYWORDS.iter().find(|(name, _)| *name == word).map(|(_, bits)| *bits);
    bits.ok_or_else(|| {
        let names: Vec<_> = ACTION_KEYWORDS.iter().map(|(name, _)| *name).collect();
        format!("expected one of {}, found {word:?}", names.join(", "))
    })
}

fn parse_qos_levels(words: &mut Words<'_>) -> Result<u8, String> {
    let invalid = || "expected \"at qos\" and 0, 1, 2 or a range such as 0-1".to_owned();
    if !words.skip_keyword("qos") {
        return Err(invalid());
    }
    let range = words.take_keyword()?;
    let (from, to) = range.split_once('-').unwrap_or((&range, &range));
    let level = |text: &str| text.parse::<u8>().ok().filter(|level| *level <= 2).ok_or_else(invalid);
    let (from, to) = (level(from)?, level(to)?);
    if from > to {
        return Err(invalid());
    }
    Ok((from..=to).fold(0, |bits, level| bits | 1 << level))
}
