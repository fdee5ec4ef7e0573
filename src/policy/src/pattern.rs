//! Topic filters with placeholders for user name and client identifier.

use crate::Subject;
use crate::acl::substitute_placeholders;
use nightjar_dynsec::filter_for_deny;
use nightjar_mqtt::topic;
use std::sync::Arc;

/// A topic filter that may contain `%u` for the user name and `%c` for the client identifier.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern {
    text: Arc<str>,
    /// Whether `text` has placeholders to substitute.
    has_placeholders: bool,
    /// Whether `%%` stands for a percent sign.
    has_escapes: bool,
}

impl Pattern {
    /// Parses a pattern. The error describes the mistake.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if topic::is_shared(text) {
            return Err(format!(
                "expected a filter without $share: rules are matched against the filter after the share name; \
                 write {:?}",
                text.splitn(3, '/').nth(2).unwrap_or("#")
            ));
        }
        topic::validate_filter(text).map_err(|error| format!("{text:?} is not a valid topic filter: {error}"))?;
        Ok(Self { text: text.into(), has_placeholders: text.contains("%u") || text.contains("%c"), has_escapes: false })
    }

    /// The same text, in which `%%` stands for a percent sign.
    pub(crate) fn with_escapes(self) -> Self {
        Self { has_placeholders: self.text.contains('%'), has_escapes: true, ..self }
    }

    /// The same text, with `%u` and `%c` as ordinary characters.
    pub(crate) fn without_placeholders(self) -> Self {
        Self { has_placeholders: false, ..self }
    }

    /// The pattern as it was written.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Like [`Self::for_subject`] for an allow rule. A deny rule also applies to a name that does not fit into one
    /// level, as [`filter_for_deny`] describes.
    pub(crate) fn for_rule(&self, subject: &Subject<'_>, allow: bool) -> Option<Arc<str>> {
        let for_deny = || filter_for_deny(&self.text, |level| substitute_placeholders(level, subject)).map(Arc::from);
        self.for_subject(subject).or_else(|| (!allow).then(for_deny)?)
    }

    /// The filter with a client's user name and client ID substituted. `None` if it needs a name that the client does
    /// not have, or if the name would change the structure of the filter.
    pub(crate) fn for_subject(&self, subject: &Subject<'_>) -> Option<Arc<str>> {
        if !self.has_placeholders {
            return Some(Arc::clone(&self.text));
        }
        let mut filter = String::with_capacity(self.text.len() + 32);
        let mut rest = &*self.text;
        while let Some(at) = rest.find('%') {
            filter.push_str(&rest[..at]);
            let value = match rest.as_bytes().get(at + 1) {
                Some(b'u') => subject.user?,
                Some(b'c') => subject.client_id,
                next => {
                    filter.push('%');
                    rest = &rest[at + 1 + usize::from(self.has_escapes && next == Some(&b'%'))..];
                    continue;
                }
            };
            // A name must not act as a wildcard, add levels, or begin a reserved topic.
            let reserved = filter.is_empty() && value.starts_with('$');
            if value.contains(['+', '#', '/', '\0']) || reserved {
                return None;
            }
            filter.push_str(value);
            rest = &rest[at + 2..];
        }
        filter.push_str(rest);
        topic::validate_filter(&filter).is_ok().then(|| filter.into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn subject<'a>(user: Option<&'a str>, client_id: &'a str) -> Subject<'a> {
        Subject { user, client_id, ..Subject::default() }
    }

    #[test]
    fn names_are_inserted_literally() {
        for (pattern, user, client, expected) in [
            ("a/%u/#", Some("u1"), "c1", Some("a/u1/#")),
            ("a/%u/%c", Some("%c"), "c1", Some("a/%c/c1")),
            ("a/%u", None, "c1", None),
            ("%c/x", None, "$SYS", None),
            ("a%c/x", None, "$SYS", Some("a$SYS/x")),
            ("a/%c", None, "x/y", None),
            ("a/%c", None, "+", None),
            ("a/%c", None, "", Some("a/")),
            ("50%/%x", None, "c", Some("50%/%x")),
        ] {
            let filter = Pattern::parse(pattern).unwrap().for_subject(&subject(user, client));
            assert_eq!(filter.as_deref(), expected, "{pattern} {user:?} {client}");
        }
    }

    #[test]
    fn an_escaped_percent_sign_begins_no_placeholder() {
        let filter = Pattern::parse("caf%%c3/%%%c").unwrap().with_escapes().for_subject(&subject(None, "id"));
        assert_eq!(filter.as_deref(), Some("caf%c3/%id"));
    }

    #[test]
    fn f63_a_rule_for_a_share_is_rejected_with_the_correct_form() {
        let problem = Pattern::parse("$share/g1/ibm/#").unwrap_err();
        assert!(problem.contains("\"ibm/#\""), "{problem}");
    }

    proptest! {
        #[test]
        fn no_name_widens_a_filter(user in "[a+#/$%uc]{0,6}", client in "[a+#/$%uc]{0,6}", topic in "[a+#/$%uc]{1,8}") {
            prop_assume!(!topic::has_wildcard(&topic));
            let subject = subject(Some(&user), &client);
            if let Some(filter) = Pattern::parse("x/%u/%c").unwrap().for_subject(&subject) {
                // The filter matches only the topic that contains the user name and client ID literally.
                prop_assert_eq!(topic::matches(&filter, &topic), *topic == format!("x/{user}/{client}"));
            }
        }
    }
}
