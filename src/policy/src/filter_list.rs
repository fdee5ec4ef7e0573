//! Separates the topic filters of a rule from a trailing comment.
//!
//! `#` starts a comment, and is also the filter for all topics. As a filter it makes every other filter redundant,
//! except those that begin with `$`. So `#` is read as a filter only if all other filters begin with `$`. An ambiguous
//! line is an error.

use crate::tokens::{Word, first_word};

const AMBIGUOUS_HASH_ERROR: &str = "this # could be a comment or the filter for all topics: expected \"#\" in double \
                                    quotes for the filter, or ## for a comment";

/// Words that, after a filter, show that the author meant the rule to continue, as in `on a/# except a/b`.
const RULE_CONTINUATION_WORDS: [&str; 12] =
    ["allow", "and", "at", "but", "deny", "except", "if", "not", "on", "qos", "to", "unless"];

/// Splits the text after `on` into filters and the comment, which may be empty.
pub(crate) fn split_filters(mut rest: &str) -> Result<(Vec<Word>, &str), String> {
    let mut filters: Vec<Word> = Vec::new();
    while !starts_comment(&filters, rest)? {
        let Some((word, after)) = first_word(rest)? else { break };
        if word.is_keyword(",") {
            return Err("expected topic filters separated by white space; quote a filter that has a comma".to_owned());
        }
        if !word.quoted && ["//", "/*", ";", "--"].iter().any(|marker| word.text.starts_with(marker)) {
            return Err(format!("expected # before a comment, found {:?}; quote it if it is a filter", word.text));
        }
        if !filters.is_empty() && RULE_CONTINUATION_WORDS.iter().any(|keyword| word.is_keyword(keyword)) {
            return Err(format!(
                "expected only topic filters after \"on\", found {:?}; quote it if it is a filter",
                word.text
            ));
        }
        // `on # lobby display` may be a rule whose filter is missing.
        if filters.first().is_some_and(|first| first.is_keyword("#")) && !word.quoted && !selects_dollar_topics(&word) {
            return Err(AMBIGUOUS_HASH_ERROR.to_owned());
        }
        filters.push(word);
        rest = after;
    }
    Ok((filters, rest))
}

/// Whether `rest`, which follows the filters `before`, is a comment.
fn starts_comment(before: &[Word], rest: &str) -> Result<bool, String> {
    let Some(text) = rest.strip_prefix('#') else { return Ok(false) };
    if text.starts_with(|next: char| !next.is_whitespace()) {
        // `#/a` and `#, a` are mistyped filters, which the caller reports.
        return Ok(!text.starts_with(['/', ',']));
    }
    if before.is_empty() || (text.is_empty() && before.iter().all(selects_dollar_topics)) {
        return Ok(false);
    }
    let has_all_topics = before.iter().any(|filter| filter.text == "#");
    // A second `#` may start the real comment.
    let mut following = text.split_whitespace().take_while(|word| !word.starts_with('#'));
    if has_all_topics || !following.all(resembles_filter) { Ok(true) } else { Err(AMBIGUOUS_HASH_ERROR.to_owned()) }
}

/// Whether a filter selects `$` topics, which `#` does not match. `$SYS/` does not count, because `$SYS/ #` is a
/// mistyped `$SYS/#`.
fn selects_dollar_topics(filter: &Word) -> bool {
    filter.text.trim_start_matches('=').starts_with('$') && !filter.text.ends_with('/')
}

fn resembles_filter(word: &str) -> bool {
    word.starts_with('$') || word == "+" || (word.contains('/') && !word.contains("://"))
}
