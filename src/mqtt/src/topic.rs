//! Topic names and topic filters (v5 sections 4.7 and 4.8).

use crate::{DecodeError, wire};

/// The longest topic name or filter in bytes [MQTT-4.7.3-3].
pub const MAX_LENGTH: usize = 65_535;

const SHARE_PREFIX: &str = "$share/";

/// A topic filter, split into its share name and the filter proper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filter<'a> {
    /// The share name, if it is a shared subscription.
    pub share: Option<&'a str>,
    /// The filter that topics are matched against, without any `$share` prefix.
    pub filter: &'a str,
}

/// Validates a topic name: UTF-8 without U+0000, not empty [MQTT-4.7.3-1], and without wildcards [MQTT-3.3.2-2].
pub fn validate_name(bytes: &[u8]) -> Result<&str, DecodeError> {
    let name = wire::validate_text(bytes)?;
    if name.is_empty() {
        return Err(DecodeError::invalid_topic_name("empty topic name", "MQTT-4.7.3-1"));
    }
    if name.len() > MAX_LENGTH {
        return Err(DecodeError::invalid_topic_name("topic name longer than 65,535 bytes", "MQTT-4.7.3-3"));
    }
    if has_wildcard(name) {
        return Err(DecodeError::invalid_topic_name("wildcard in a topic name", "MQTT-3.3.2-2"));
    }
    Ok(name)
}

/// Rejects an empty filter, which makes the whole packet malformed. Any other invalid filter only gets a reason code in
/// the reply.
pub(crate) fn require_nonempty(filter: &str) -> Result<&str, DecodeError> {
    if filter.is_empty() {
        return Err(DecodeError::malformed("empty topic filter", "MQTT-4.7.3-1"));
    }
    Ok(filter)
}

/// Validates a topic filter. The rules for `$share` are checked by [`parse_filter`].
pub fn validate_filter(filter: &str) -> Result<(), DecodeError> {
    if filter.is_empty() {
        return Err(DecodeError::invalid_topic_filter("empty topic filter", "MQTT-4.7.3-1"));
    }
    if filter.len() > MAX_LENGTH {
        return Err(DecodeError::invalid_topic_filter("topic filter longer than 65,535 bytes", "MQTT-4.7.3-3"));
    }
    if filter.as_bytes().contains(&0) {
        return Err(DecodeError::invalid_topic_filter("U+0000 in a topic filter", "MQTT-4.7.3-2"));
    }
    let bytes = filter.as_bytes();
    for (at, wildcard) in bytes.iter().enumerate().filter(|(_, byte)| matches!(byte, b'#' | b'+')) {
        let next = bytes.get(at + 1);
        let fills_level = matches!((bytes[..at].last(), next), (None | Some(b'/'), None | Some(b'/')));
        match (wildcard, fills_level) {
            (b'#', false) => {
                return Err(DecodeError::invalid_topic_filter("# must occupy a whole topic level", "MQTT-4.7.1-1"));
            }
            (_, false) => {
                return Err(DecodeError::invalid_topic_filter("+ must occupy a whole topic level", "MQTT-4.7.1-2"));
            }
            (b'#', true) if next.is_some() => {
                return Err(DecodeError::invalid_topic_filter("# must be the last topic level", "MQTT-4.7.1-1"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Splits `text` into share name and filter, and validates both. The prefix `$share/` must be followed by a non-empty
/// share name without wildcards, and then by a filter [MQTT-4.8.2-1], [MQTT-4.8.2-2]. Text with that prefix is never
/// treated as a plain filter.
pub fn parse_filter(text: &str) -> Result<Filter<'_>, DecodeError> {
    let Some(shared) = text.strip_prefix(SHARE_PREFIX) else {
        validate_filter(text)?;
        return Ok(Filter { share: None, filter: text });
    };
    let Some((share, filter)) = shared.split_once('/') else {
        return Err(DecodeError::invalid_topic_filter("shared subscription without a filter", "MQTT-4.8.2-2"));
    };
    if share.is_empty() {
        return Err(DecodeError::invalid_topic_filter("empty share name", "MQTT-4.8.2-1"));
    }
    if has_wildcard(share) {
        return Err(DecodeError::invalid_topic_filter("wildcard in a share name", "MQTT-4.8.2-2"));
    }
    if text.len() > MAX_LENGTH {
        return Err(DecodeError::invalid_topic_filter("topic filter longer than 65,535 bytes", "MQTT-4.7.3-3"));
    }
    if share.as_bytes().contains(&0) {
        return Err(DecodeError::invalid_topic_filter("U+0000 in a share name", "MQTT-1.5.4-2"));
    }
    validate_filter(filter)?;
    Ok(Filter { share: Some(share), filter })
}

/// Whether `text` starts with the prefix of a shared subscription, even if the rest is malformed.
#[must_use]
pub fn is_shared(text: &str) -> bool {
    text.starts_with(SHARE_PREFIX)
}

/// Whether a `+` or `#` is anywhere in `text`.
#[must_use]
#[inline]
pub fn has_wildcard(text: &str) -> bool {
    wire::has_wildcard(text.as_bytes())
}

/// Whether `topic` is matched by `filter`, which is well-formed and has no `$share` prefix.
///
/// `#` also matches its parent level, so `a/#` matches `a`. A filter that begins with a wildcard matches no topic that
/// begins with `$` [MQTT-4.7.2-1].
#[must_use]
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let (filter, topic) = (filter.as_bytes(), topic.as_bytes());
    // At the start of each iteration, both offsets are at the beginning of a level.
    let (mut at, mut name) = (0, 0);
    loop {
        match filter.get(at) {
            Some(b'#') => return true,
            Some(b'+') => {
                at += 1;
                name += topic[name..].iter().take_while(|&&byte| byte != b'/').count();
            }
            _ => {
                let same = filter[at..].iter().zip(&topic[name..]).take_while(|(a, b)| a == b && **a != b'/').count();
                at += same;
                name += same;
            }
        }
        match (filter.get(at), topic.get(name)) {
            (None, None) => return true,
            (Some(b'/'), Some(b'/')) => {
                at += 1;
                name += 1;
            }
            (Some(b'/'), None) => return filter[at..] == *b"/#",
            _ => return false,
        }
    }
}

/// The levels of a topic name or filter, including empty levels.
#[inline]
pub fn levels(topic: &str) -> std::str::Split<'_, char> {
    topic.split('/')
}

/// The number of [`levels`], computed without splitting.
#[must_use]
#[inline]
pub fn depth(topic: &str) -> usize {
    1 + topic.bytes().filter(|&byte| byte == b'/').count()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ReasonCode;

    #[test]
    fn filters_match_as_in_section_4_7() {
        for (filter, topic) in [
            ("a/#", "a"),
            ("a/#", "a/b/c"),
            ("#", "a/b"),
            ("#", "/"),
            ("+", "a"),
            ("a/+/c", "a/b/c"),
            ("a/+/c", "a//c"),
            ("+/+", "/a"),
            ("/+", "/a"),
            ("a/+/#", "a/b"),
            ("$SYS/#", "$SYS/broker"),
            ("$SYS/+", "$SYS/x"),
            ("a/$b/#", "a/$b"),
            ("+/$b", "a/$b"),
            ("a/", "a/"),
        ] {
            assert!(matches(filter, topic), "{filter} {topic}");
        }
        for (filter, topic) in [
            ("a", "b"),
            ("a/+", "a"),
            ("+", "/a"),
            ("a/#", "ab"),
            ("a", "A"),
            ("a", "a/"),
            ("a/b", "a"),
            ("#", "$SYS/x"),
            ("+/x", "$SYS/x"),
            ("+/+", "$foo/x"),
            ("a/+/#", "a"),
        ] {
            assert!(!matches(filter, topic), "{filter} {topic}");
        }
    }

    #[test]
    fn the_deepest_topic_does_not_overflow_the_stack() {
        let topic = "/".repeat(MAX_LENGTH);
        assert!(matches("#", &topic));
        assert!(matches(&format!("{}#", "+/".repeat(MAX_LENGTH / 2)), &topic));
        assert_eq!(levels(&topic).count(), MAX_LENGTH + 1);
    }

    #[test]
    fn wildcards_are_valid_only_as_whole_levels_of_filters() {
        for name in ["a", "/", " ", "$x", "a//b", "\u{1F99C}"] {
            assert_eq!(validate_name(name.as_bytes()).unwrap(), name);
        }
        for name in ["", "+", "a/#", "a+b"] {
            assert_eq!(validate_name(name.as_bytes()).unwrap_err().reason, ReasonCode::TopicNameInvalid);
        }
        assert_eq!(validate_name(b"a\0b").unwrap_err().reason, ReasonCode::MalformedPacket);
        for filter in ["#", "+", "a/+/#", "/", "+/+", "$share", "$SYS/#"] {
            assert!(validate_filter(filter).is_ok(), "{filter}");
        }
        for filter in ["", "#/a", "a#", "a/#b", "##", "+a", "a/b+/c", "++", "a\0"] {
            assert_eq!(validate_filter(filter).unwrap_err().reason, ReasonCode::TopicFilterInvalid, "{filter}");
        }
    }

    #[test]
    fn f27_shared_filters_need_a_name_and_a_filter() {
        assert_eq!(parse_filter("$share/g/t").unwrap(), Filter { share: Some("g"), filter: "t" });
        assert_eq!(parse_filter("$share/g//").unwrap(), Filter { share: Some("g"), filter: "/" });
        assert_eq!(parse_filter("$share/g/a/#").unwrap(), Filter { share: Some("g"), filter: "a/#" });
        assert_eq!(parse_filter("$shared/g").unwrap(), Filter { share: None, filter: "$shared/g" });
        for text in
            ["$share/g", "$share//t", "$share/g+/t", "$share/#/t", "$share/g/", "$share/", "$share//", "$share/g/a#"]
        {
            assert_eq!(parse_filter(text).unwrap_err().reason, ReasonCode::TopicFilterInvalid, "{text}");
        }
    }

    #[test]
    fn validation_of_every_short_filter_matches_a_per_level_check() {
        let mut filters = vec![String::new()];
        for _ in 0..6 {
            filters = filters.iter().flat_map(|start| "é/+#".chars().map(move |end| format!("{start}{end}"))).collect();
            for filter in &filters {
                let all: Vec<&str> = levels(filter).collect();
                let is_right = |(at, level): (usize, &&str)| {
                    *level == "+" || (*level == "#" && at + 1 == all.len()) || !level.contains(['+', '#'])
                };
                assert_eq!(validate_filter(filter).is_ok(), all.iter().enumerate().all(is_right), "{filter}");
                assert_eq!(depth(filter), all.len(), "{filter}");
            }
        }
    }
}
