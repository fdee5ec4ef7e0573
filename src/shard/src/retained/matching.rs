//! Matches a filter against topics in byte order, and computes how far a scan can skip after a mismatch.

/// The result of comparing a topic with a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MatchResult {
    /// The topic matches.
    Match,
    /// The topic does not match, but the next one may.
    Mismatch,
    /// The topic does not match, and the scan can skip to the first topic at or after this string.
    Seek(String),
    /// Neither the topic nor any later topic matches.
    End,
}

/// A lower bound for the topics that match `filter`.
pub(super) fn topic_lower_bound(filter: &str) -> &str {
    let wildcard = filter.find(['+', '#']).unwrap_or(filter.len());
    // "a/#" matches "a" as well [MQTT-4.7.1-2].
    if filter[wildcard..].starts_with('#') { filter[..wildcard].trim_end_matches('/') } else { &filter[..wildcard] }
}

/// Whether `filter` has wildcards.
pub(super) fn has_wildcard(filter: &str) -> bool {
    filter.contains(['+', '#'])
}

/// Compares `topic` with `filter`, which must be valid and have no `$share` prefix.
pub(super) fn match_topic(filter: &str, topic: &str) -> MatchResult {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        // No filter that begins with a wildcard matches a topic that begins with $ [MQTT-4.7.2-1].
        return MatchResult::Seek("%".to_owned());
    }
    // `stem` is the length of the leading levels that matched, including their trailing slash.
    let mut stem = 0;
    let mut wanted = filter.split('/');
    let mut levels = topic.split('/');
    loop {
        match (wanted.next(), levels.next()) {
            (Some("#"), _) | (None, None) => return MatchResult::Match,
            (Some("+"), Some(level)) => stem += level.len() + 1,
            (Some(want), Some(level)) if want == level => stem += level.len() + 1,
            (Some(want), Some(_)) => return seek_to_level(topic, stem, want),
            // Do not skip ahead: another topic may match before this one's children, as "a!" sorts between "a" and
            // "a/".
            (Some(_), None) => return MatchResult::Mismatch,
            (None, Some(_)) => return skip_common_prefix(topic, stem),
        }
    }
}

/// Computes where a scan continues when the topic's level at the offset `stem` is not `want`. Topics that share their
/// first `stem` bytes are adjacent.
fn seek_to_level(topic: &str, stem: usize, want: &str) -> MatchResult {
    let rest = &topic[stem..];
    if rest < want {
        return MatchResult::Seek(format!("{}{want}", &topic[..stem]));
    }
    match rest.strip_prefix(want) {
        // Topics such as "b!" sort between "b" and "b/", so the children of `want` are still ahead.
        Some(more) if more < "/" => MatchResult::Seek(format!("{}{want}/", &topic[..stem])),
        _ => skip_common_prefix(topic, stem),
    }
}

/// Skips all remaining topics that share the first `stem` bytes of `topic`. '0' is the character after '/'.
fn skip_common_prefix(topic: &str, stem: usize) -> MatchResult {
    match stem.checked_sub(1) {
        Some(slash) => MatchResult::Seek(format!("{}0", &topic[..slash])),
        None => MatchResult::End,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches_naively(filter: &[&str], topic: &[&str]) -> bool {
        match (filter.first(), topic.first()) {
            (Some(&"#"), _) | (None, None) => true,
            (Some(want), Some(level)) => (*want == "+" || want == level) && matches_naively(&filter[1..], &topic[1..]),
            _ => false,
        }
    }

    fn matches(filter: &str, topic: &str) -> bool {
        let dollar = topic.starts_with('$') && filter.starts_with(['+', '#']);
        !dollar && matches_naively(&filter.split('/').collect::<Vec<_>>(), &topic.split('/').collect::<Vec<_>>())
    }

    /// Checks each filter against every topic of up to four characters. The alphabet has characters on both sides of
    /// '/'.
    #[test]
    fn matching_and_seeking_agree_with_a_naive_matcher() {
        let mut topics = vec![String::new()];
        let mut from = 0;
        for _ in 0..4 {
            let to = topics.len();
            for at in from..to {
                for letter in ['$', '!', '/', '0', 'a'] {
                    let topic = format!("{}{letter}", topics[at]);
                    topics.push(topic);
                }
            }
            from = to;
        }
        topics.sort();
        let filters = [
            "#", "+", "a", "a/#", "a/+", "+/a", "+/#", "/#", "/+", "+/+", "a/+/a", "+//+", "$/#", "!/#", "$a/+", "0/a",
            "+/+/#", "a!", "a/", "//#", "+/0/+",
        ];
        for filter in filters {
            for (at, topic) in topics.iter().enumerate() {
                let result = match_topic(filter, topic);
                assert_eq!(result == MatchResult::Match, matches(filter, topic), "{filter} {topic}");
                let skipped = |other: &&String| match &result {
                    MatchResult::Seek(to) => *other < to,
                    MatchResult::End => true,
                    _ => false,
                };
                if let MatchResult::Seek(to) = &result {
                    assert!(to > topic, "{filter} {topic} {to}");
                }
                for other in topics[at..].iter().take_while(skipped) {
                    assert!(!matches(filter, other), "{filter}: {other} was lost behind {topic}");
                }
                if matches(filter, topic) {
                    assert!(topic.as_str() >= topic_lower_bound(filter), "{filter} {topic}");
                }
            }
        }
    }
}
