//! Topic filters as sets of topics.

use nightjar_mqtt::topic::levels;

/// Whether `outer` matches every topic that `inner` matches. Both must be valid and without `$share`.
#[must_use]
pub fn covers(outer: &str, inner: &str) -> bool {
    // A leading wildcard does not match topics that begin with `$` [MQTT-4.7.2-1].
    if inner.starts_with('$') && outer.starts_with(['+', '#']) {
        return false;
    }
    // Every topic has at least one level, so `+/#` equals `#`.
    let outer = match outer {
        "+/#" => "#",
        // Topics cannot be empty, so `/+/#` equals `/#`.
        "/+/#" => "/#",
        other => other,
    };
    let inner = if inner == "/#" { "/+/#" } else { inner };
    let (mut outer, mut inner) = (levels(outer), levels(inner));
    loop {
        match (outer.next(), inner.next()) {
            (Some("#"), _) => return true,
            (None, None) => return true,
            // `a/#` matches `a` and everything below, so only another `#` covers it.
            (_, Some("#")) => return false,
            (Some("+"), Some(_)) => {}
            (Some(one), Some(other)) if one == other => {}
            (_, _) => return false,
        }
    }
}

/// Whether some topic matches both filters. They must be valid and without `$share`.
#[must_use]
pub fn overlaps(one: &str, other: &str) -> bool {
    let reserved = |filter: &str| filter.starts_with('$');
    let wild = |filter: &str| filter.starts_with(['+', '#']);
    if (reserved(one) && wild(other)) || (reserved(other) && wild(one)) {
        return false;
    }
    // Only the empty topic would match both `+` and `/#`, and it is invalid.
    if matches!((one, other), ("+", "/#") | ("/#", "+")) {
        return false;
    }
    let (mut one, mut other) = (levels(one), levels(other));
    loop {
        match (one.next(), other.next()) {
            (None, None) => return true,
            // `#` also matches its parent level, where the other filter may end.
            (Some("#"), _) | (_, Some("#")) => return true,
            (None, Some(_)) | (Some(_), None) => return false,
            (Some(a), Some(b)) if a == "+" || b == "+" || a == b => {}
            (Some(_), Some(_)) => return false,
        }
    }
}

/// A topic that matches both filters, if there is one. They must be valid and without `$share`.
#[must_use]
pub fn common_topic(one: &str, other: &str) -> Option<String> {
    /// The filter's level at `index`. A trailing `#` also stands for all deeper levels.
    fn level_at<'a>(filter: &[&'a str], index: usize) -> Option<&'a str> {
        filter.get(index).or_else(|| filter.last().filter(|last| **last == "#")).copied()
    }
    if !overlaps(one, other) {
        return None;
    }
    let (one, other): (Vec<_>, Vec<_>) = (levels(one).collect(), levels(other).collect());
    let mut topic = Vec::new();
    loop {
        let level = match (level_at(&one, topic.len()), level_at(&other, topic.len())) {
            // Topics cannot be empty, so `#` adds another level while the topic is still empty.
            (Some("#"), Some("#")) if topic.concat() != "" || topic.len() > 1 => break,
            (Some("+" | "#"), Some(level)) | (Some(level), Some("+" | "#")) => level,
            (Some(level), Some(_)) => level,
            (None, _) | (_, None) => break,
        };
        topic.push(if matches!(level, "+" | "#") { "x" } else { level });
    }
    Some(topic.join("/"))
}

/// The filter that matches exactly the topics that both filters match, if there are any. They must be valid and without
/// `$share`.
#[must_use]
pub fn intersection(one: &str, other: &str) -> Option<String> {
    if !overlaps(one, other) {
        return None;
    }
    let (mut one, mut other, mut common) = (levels(one), levels(other), Vec::new());
    loop {
        match (one.next(), other.next()) {
            (Some("#"), level) => common.extend(level.into_iter().chain(other.by_ref())),
            (level, Some("#")) => common.extend(level.into_iter().chain(one.by_ref())),
            (Some("+"), Some(level)) | (Some(level), Some(_)) => common.push(level),
            _ => return Some(common.join("/")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_mqtt::topic::matches;
    use proptest::prelude::*;

    #[test]
    fn intersection_matches_examples() {
        for (one, other, expected) in [
            ("#", "a/+/#", Some("a/+/#")),
            ("a/#", "+/b", Some("a/b")),
            ("a/#", "a", Some("a")),
            ("+/+", "+/#", Some("+/+")),
            ("a/#", "b/#", None),
            ("#", "$SYS/#", None),
        ] {
            assert_eq!(intersection(one, other).as_deref(), expected);
            assert_eq!(intersection(other, one).as_deref(), expected);
        }
    }

    #[test]
    fn covers_matches_examples() {
        for (outer, inner, expected) in [
            ("#", "a/b", true),
            ("#", "#", true),
            ("#", "$SYS/#", false),
            ("+/#", "a", true),
            ("a/#", "a", true),
            ("a/#", "a/#", true),
            ("a/+", "a/#", false),
            ("a/+", "a/b", true),
            ("a/+", "a/+", true),
            ("a/b", "a/+", false),
            ("+", "$SYS", false),
            ("$SYS/#", "$SYS/a", true),
        ] {
            assert_eq!(covers(outer, inner), expected, "{outer} covers {inner}");
        }
    }

    #[test]
    fn overlaps_matches_examples() {
        for (one, other, expected) in [
            ("#", "a/b", true),
            ("#", "$SYS/#", false),
            ("a/+", "+/b", true),
            ("a/b/#", "a/+", true),
            ("a/b/#", "a", false),
            ("a/#", "a", true),
            ("a", "b", false),
            ("+/+", "a", false),
        ] {
            assert_eq!(overlaps(one, other), expected, "{one} overlaps {other}");
            assert_eq!(overlaps(other, one), expected, "{other} overlaps {one}");
        }
    }

    /// Filters and topics of up to three levels over a small alphabet, including `$` and empty levels.
    fn filter_strategy() -> impl Strategy<Value = String> {
        let level = prop::sample::select(vec!["a", "b", "", "+", "$x"]);
        (prop::collection::vec(level, 1..4), any::<bool>()).prop_filter_map("not empty", |(mut levels, hash)| {
            if hash {
                levels.push("#");
            }
            let filter = levels.join("/");
            (!filter.is_empty()).then_some(filter)
        })
    }

    /// All topics of up to five levels, with one letter more than the filters use.
    fn all_topics() -> Vec<String> {
        let alphabet = ["a", "b", "", "$x", "z"];
        let mut all: Vec<String> = alphabet.iter().map(|&level| level.to_owned()).collect();
        let mut last = all.clone();
        for _ in 0..4 {
            last = last.iter().flat_map(|head| alphabet.iter().map(move |level| format!("{head}/{level}"))).collect();
            all.extend(last.iter().cloned());
        }
        all.retain(|topic| !topic.is_empty());
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(96))]
        #[test]
        fn set_operations_agree_with_matching(one in filter_strategy(), other in filter_strategy()) {
            let topics = all_topics();
            let both = topics.iter().any(|topic| matches(&one, topic) && matches(&other, topic));
            prop_assert_eq!(overlaps(&one, &other), both);
            let found = common_topic(&one, &other);
            prop_assert_eq!(found.is_some(), both);
            prop_assert!(found.is_none_or(|topic| matches(&one, &topic) && matches(&other, &topic)));
            let all = topics.iter().filter(|topic| matches(&other, topic)).all(|topic| matches(&one, topic));
            // `covers` may miss that one filter covers the other, but it must never be true if some topic disproves it.
            prop_assert!(!covers(&one, &other) || all);
            prop_assert!(covers(&one, &one));
        }

        #[test]
        fn a_covered_filter_is_recognized(one in filter_strategy(), other in filter_strategy()) {
            let topics = all_topics();
            let matched: Vec<_> = topics.iter().filter(|topic| matches(&other, topic)).collect();
            let all = !matched.is_empty() && matched.iter().all(|topic| matches(&one, topic));
            prop_assert_eq!(covers(&one, &other), all);
        }
    }
}
