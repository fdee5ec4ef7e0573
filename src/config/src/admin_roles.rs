//! The value types of settings that name a role of the admin API.

use crate::topics::format_toml_list;
use crate::value::network::StringList;
use crate::value::{OneOf, RawValue, ValueType};

/// A role of the admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminRole {
    /// Reads the state of the broker, without payloads and the audit log.
    Monitor,
    /// Also reads payloads and the audit log.
    Viewer,
    /// Also manages clients and messages.
    Operator,
    /// May do everything.
    Administrator,
}

pub(crate) const READ_ROLE_KEYWORDS: OneOf<AdminRole> =
    OneOf(&[("monitor", AdminRole::Monitor), ("viewer", AdminRole::Viewer)]);
const ROLE_KEYWORDS: OneOf<AdminRole> = OneOf(&[
    ("monitor", AdminRole::Monitor),
    ("viewer", AdminRole::Viewer),
    ("operator", AdminRole::Operator),
    ("administrator", AdminRole::Administrator),
]);

/// The value type of a list of `USER=ROLE` entries.
pub(crate) struct UserRoles;

impl ValueType<Vec<(String, AdminRole)>> for UserRoles {
    fn read(&self, found: &RawValue) -> Option<Vec<(String, AdminRole)>> {
        let entry = |text: &String| {
            let (user, role) = text.rsplit_once('=').filter(|(user, _)| !user.trim().is_empty())?;
            Some((user.trim().to_owned(), ROLE_KEYWORDS.read(&RawValue::Text(role.trim().to_owned()))?))
        };
        StringList::split(found)?.iter().map(entry).collect()
    }

    fn show(&self, value: &Vec<(String, AdminRole)>) -> String {
        format_toml_list(value.iter().map(|(user, role)| format!("{user}={}", ROLE_KEYWORDS.keyword(role))))
    }

    fn expected(&self) -> String {
        "a list of users, each with `monitor`, `viewer`, `operator` or `administrator`, such as \
         [\"ann@example.org=operator\"]"
            .to_owned()
    }
}
