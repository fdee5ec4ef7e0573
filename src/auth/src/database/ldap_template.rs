//! Fills the placeholders of LDAP filters and DNs. Each of the two has its own escaping.

use super::placeholders::{Client, Placeholder};
use crate::FileError;
use std::borrow::Cow;

/// A filter or DN with placeholders.
pub(super) struct Template {
    /// The setting that contains the template.
    pub(super) key: &'static str,
    /// Each placeholder, with the text before it.
    parts: Vec<(String, Placeholder)>,
    end: String,
    escape: fn(Cow<'_, str>) -> Cow<'_, str>,
}

impl Template {
    pub(super) fn dn(key: &'static str, text: &str) -> Result<Self, FileError> {
        Self::parse(key, text, |value| ldap3::dn_escape(value))
    }

    pub(super) fn filter(key: &'static str, text: &str) -> Result<Self, FileError> {
        // EMQX allows spaces between the parts of a filter. mosquitto-go-auth writes the user name as `%s`.
        let parts: Vec<_> = text
            .split_inclusive(['(', ')'])
            .map(|part| match part.ends_with('(') {
                true => part.replace(char::is_whitespace, ""),
                false => part.trim_start().to_owned(),
            })
            .collect();
        let template =
            Self::parse(key, &parts.concat().replace("%s", "${username}"), |value| ldap3::ldap_escape(value))?;
        let sample: String = template.parts.iter().map(|(before, _)| format!("{before}x")).collect();
        match ldap3::parse_filter(sample + &template.end) {
            Ok(_) => Ok(template),
            Err(()) => Err(FileError { key, text: "expected an LDAP filter, such as (uid=${username})".to_owned() }),
        }
    }

    fn parse(key: &'static str, mut text: &str, escape: fn(Cow<'_, str>) -> Cow<'_, str>) -> Result<Self, FileError> {
        let mut parts = Vec::new();
        while let Some((at, found)) = text.find("${").and_then(|at| Some((at, Placeholder::strip(&text[at..])?))) {
            let (placeholder, rest) = found.map_err(|text| FileError { key, text })?;
            if placeholder == Placeholder::Password {
                return Err(FileError {
                    key,
                    text: "remove ${password}: the broker verifies it with a bind".to_owned(),
                });
            }
            parts.push((text[..at].to_owned(), placeholder));
            text = rest;
        }
        Ok(Self { key, parts, end: text.to_owned(), escape })
    }

    pub(super) fn has_placeholders(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Whether the filter has an OR.
    pub(super) fn has_alternatives(&self) -> bool {
        self.parts.iter().any(|(before, _)| before.contains("(|"))
    }

    /// The attributes whose whole value is compared with `wanted`.
    pub(super) fn attributes_for(&self, wanted: Placeholder) -> impl Iterator<Item = String> {
        let following = self.parts.iter().skip(1).map(|(before, _)| before).chain([&self.end]);
        self.parts.iter().zip(following).filter_map(move |((before, placeholder), after)| {
            let attribute = before.strip_suffix('=')?.rsplit(['(', ',']).next()?.trim();
            let is_name =
                !attribute.is_empty() && attribute.chars().all(|one| one.is_ascii_alphanumeric() || one == '-');
            let is_whole = after.is_empty() || after.starts_with([')', ',']);
            (*placeholder == wanted && is_name && is_whole).then(|| attribute.to_owned())
        })
    }

    /// Returns `None` if the client lacks a value. An empty value could turn `(uid=${username}*)` into a filter for all
    /// entries.
    pub(super) fn fill(&self, client: &Client) -> Option<String> {
        let fill = |(before, placeholder): &(String, Placeholder)| {
            let value = client.value(*placeholder).filter(|value| !value.is_empty())?;
            Some(format!("{before}{}", (self.escape)(value)))
        };
        Some(self.parts.iter().map(fill).collect::<Option<String>>()? + &self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_change_the_structure() {
        let client = Client::default().named("*)(uid=a,ou=b");
        let filter = Template::filter("key", "(& (objectClass=mqtt User) (uid=%s) )").expect("a filter");
        assert_eq!(filter.fill(&client).as_deref(), Some("(&(objectClass=mqtt User)(uid=\\2a\\29\\28uid=a,ou=b))"));
        let dn = Template::dn("key", "uid=${username},dc=org").expect("a DN");
        assert_eq!(dn.fill(&client).as_deref(), Some("uid=*)(uid\\3da\\2cou\\3db,dc=org"));
        assert_eq!((filter.fill(&Client::default()), dn.fill(&Client::default().named(""))), (None, None));
    }

    #[test]
    fn only_an_attribute_that_equals_the_name_is_the_stored_name() {
        for (text, expected) in [
            ("(|(mail=${username}@example.org)(sAMAccountName=${username}))", Some("sAMAccountName")),
            ("(member=uid=${username},dc=org)", None),
            ("(uid~=${username})", None),
        ] {
            let attribute = Template::filter("key", text).expect(text).attributes_for(Placeholder::User).next();
            assert_eq!(attribute.as_deref(), expected);
        }
    }
}
