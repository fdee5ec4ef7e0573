//! The values of the settings for logins from SQL databases and LDAP directories.

use crate::sink_address::{ChannelBinding, SinkAddress, SinkKind};
use crate::url_parts::UrlParts;
use crate::value::{AnyString, OneOf, RawValue, ValueType};

/// The settings whose values contain placeholders such as `${username}`.
const TEMPLATE_KEYS: [&str; 8] = [
    "auth.sql_login_query",
    "auth.sql_acl_query",
    "auth.sql_superuser_query",
    "auth.ldap_base_dn",
    "auth.ldap_filter",
    "auth.ldap_superuser_filter",
    "auth.ldap_group_dn",
    "auth.ldap_group_filter",
];

/// Protects the placeholders in a query or filter from the substitution of environment variables. The name of a
/// placeholder is in lower case.
pub(crate) fn escape_placeholders(key: &str, found: RawValue) -> RawValue {
    let Some(text) = found.text().filter(|_| TEMPLATE_KEYS.contains(&key)) else { return found };
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let name = text[at..].strip_prefix("${").filter(|_| !escaped.ends_with('$'));
        if name.is_some_and(|name| name.starts_with(|first: char| first.is_ascii_lowercase())) {
            escaped.push('$');
        }
        escaped.push(character);
    }
    RawValue::Text(escaped)
}

/// The value type of an SQL query. Its string literals are masked, because they may contain a key.
pub(crate) struct SqlText;

impl ValueType<String> for SqlText {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<String> {
        AnyString.read(found)
    }

    fn show(&self, value: &String) -> String {
        AnyString.show(&mask_sql_strings(value))
    }

    fn expected(&self) -> String {
        AnyString.expected()
    }

    fn masked_text(&self, value: &String) -> Option<String> {
        (mask_sql_strings(value) != *value).then(|| value.clone())
    }
}

/// Masks MySQL's hexadecimal strings, and everything from the first quote to the last. Pairing the quotes would fail for
/// an apostrophe in a comment, and for escapes, which differ between servers.
#[must_use]
pub fn mask_sql_strings(text: &str) -> String {
    let mask_digits = |rest: &str| format!("0x***{}", rest.trim_start_matches(|digit: char| digit.is_ascii_hexdigit()));
    let mut pieces = text.split("0x");
    let text = &(pieces.next().unwrap_or_default().to_owned() + &pieces.map(mask_digits).collect::<String>());
    let is_quote = |&(at, character): &(usize, char)| match character {
        '\'' | '"' => true,
        // PostgreSQL's `$$` and `$tag$`, but not a placeholder.
        '$' => !text[at + 1..].starts_with(|next: char| next == '{' || next.is_ascii_digit()),
        _ => false,
    };
    let mut quotes = text.char_indices().filter(is_quote).map(|(at, _)| at);
    match (quotes.next(), quotes.next_back()) {
        (Some(first), last) => format!("{}'***'{}", &text[..first], last.map_or("", |last| &text[last + 1..])),
        (None, _) => text.to_owned(),
    }
}

/// The broker for which the tables were made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SqlFormat {
    /// EMQX 5.
    Emqx,
    /// VerneMQ's `vmq_diversity` plugin.
    VerneMq,
    /// mosquitto-go-auth.
    GoAuth,
}

pub(crate) const SQL_FORMAT_KEYWORDS: OneOf<SqlFormat> =
    OneOf(&[("emqx", SqlFormat::Emqx), ("vernemq", SqlFormat::VerneMq), ("go-auth", SqlFormat::GoAuth)]);

/// How the password column is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SqlHash {
    /// The prefix or the length of each value identifies its algorithm.
    Auto,
    /// The column contains the password itself.
    Plain,
    /// PBKDF2 with HMAC-SHA-1, in hexadecimal.
    Pbkdf2Sha1,
    /// PBKDF2 with HMAC-SHA-256, in hexadecimal.
    Pbkdf2Sha256,
    /// PBKDF2 with HMAC-SHA-384, in hexadecimal.
    Pbkdf2Sha384,
    /// PBKDF2 with HMAC-SHA-512, in hexadecimal.
    Pbkdf2Sha512,
}

pub(crate) const SQL_HASH_KEYWORDS: OneOf<SqlHash> = OneOf(&[
    ("auto", SqlHash::Auto),
    ("plain", SqlHash::Plain),
    ("pbkdf2-sha1", SqlHash::Pbkdf2Sha1),
    ("pbkdf2-sha256", SqlHash::Pbkdf2Sha256),
    ("pbkdf2-sha384", SqlHash::Pbkdf2Sha384),
    ("pbkdf2-sha512", SqlHash::Pbkdf2Sha512),
]);

/// Where the salt is added to a password before it is hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaltPosition {
    /// Before the password.
    Prefix,
    /// After the password.
    Suffix,
    /// The salt is not used.
    Disable,
}

impl SaltPosition {
    /// The value of `auth.sql_salt_position`.
    #[must_use]
    pub fn keyword(self) -> &'static str {
        SALT_POSITION_KEYWORDS.keyword(&self)
    }
}

pub(crate) const SALT_POSITION_KEYWORDS: OneOf<SaltPosition> =
    OneOf(&[("prefix", SaltPosition::Prefix), ("suffix", SaltPosition::Suffix), ("disable", SaltPosition::Disable)]);

/// Where a directory keeps the permissions of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LdapPermissions {
    /// In EMQX's attributes of the user's entry.
    Emqx,
    /// In attributes of the user's groups, as for mosquitto-go-auth.
    GoAuth,
    /// The directory has no permissions.
    None,
}

pub(crate) const LDAP_PERMISSIONS_KEYWORDS: OneOf<LdapPermissions> =
    OneOf(&[("emqx", LdapPermissions::Emqx), ("go-auth", LdapPermissions::GoAuth), ("none", LdapPermissions::None)]);

/// The protocol of a [`DatabaseUrl`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseKind {
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
    /// LDAP, with StartTLS unless TLS is disabled.
    Ldap,
    /// LDAP inside TLS.
    Ldaps,
}

const SQL_SCHEMES: &[(&str, u16, DatabaseKind)] = &[
    ("postgres", 5432, DatabaseKind::Postgres),
    ("postgresql", 5432, DatabaseKind::Postgres),
    ("mysql", 3306, DatabaseKind::Mysql),
    ("mariadb", 3306, DatabaseKind::Mysql),
];
const LDAP_SCHEMES: &[(&str, u16, DatabaseKind)] =
    &[("ldap", 389, DatabaseKind::Ldap), ("ldaps", 636, DatabaseKind::Ldaps)];

/// The value of `auth.sql_url` or `auth.ldap_url`. All schemes have the syntax of a PostgreSQL sink's address.
#[derive(Clone, Debug)]
pub struct DatabaseUrl {
    /// The protocol.
    pub kind: DatabaseKind,
    /// The hosts, the credentials and the database.
    pub address: SinkAddress,
    /// Whether the URL has `sslmode=verify-ca`, which asks not to check the host name.
    pub verifies_only_ca: bool,
}

impl DatabaseUrl {
    /// Parses `auth.sql_url`.
    ///
    /// # Errors
    /// Returns a message that does not quote the URL.
    pub fn parse_sql(text: &str) -> Result<Self, String> {
        let url = Self::parse(text, SQL_SCHEMES).ok_or("expected a URL that begins with postgres:// or mysql://")??;
        if url.address.user.is_none() {
            return Err("expected a user in the URL, as in postgres://USER@HOST/DATABASE".to_owned());
        }
        Ok(url)
    }

    /// Parses `auth.ldap_url`.
    ///
    /// # Errors
    /// Returns a message that does not quote the URL.
    pub fn parse_ldap(text: &str) -> Result<Self, String> {
        let url = Self::parse(text, LDAP_SCHEMES).ok_or("expected a URL that begins with ldaps:// or ldap://")??;
        let SinkAddress { user, password, resource, tls, .. } = &url.address;
        if user.is_some() || password.is_some() || !resource.is_empty() {
            return Err("expected only hosts in the URL: set auth.ldap_bind_dn, ldap_password and ldap_base_dn".into());
        }
        if url.kind == DatabaseKind::Ldaps && !tls {
            return Err("ldaps:// always uses TLS: remove sslmode=disable, or use ldap://".to_owned());
        }
        Ok(url)
    }

    /// Returns `None` for an unknown scheme.
    fn parse(text: &str, schemes: &[(&str, u16, DatabaseKind)]) -> Option<Result<Self, String>> {
        let url = UrlParts::split(text, schemes)?;
        let (kind, address) = (url.scheme, SinkAddress::from_parts(text, (SinkKind::Postgres, true), url));
        let verifies_only_ca =
            text.split(['?', '&']).rfind(|part| part.starts_with("sslmode=")) == Some("sslmode=verify-ca");
        Some(address.and_then(|address| match (address.channel_binding, &address.options) {
            (ChannelBinding::Require, _) => Err("remove channel_binding=require, which logins do not support".into()),
            (_, Some(_)) if kind != DatabaseKind::Postgres => Err("remove options, which is for PostgreSQL".into()),
            _ => Ok(Self { kind, address, verifies_only_ca }),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_is_the_default_for_every_scheme() {
        for (text, kind, port) in [
            ("postgres://u@db/mqtt", DatabaseKind::Postgres, 5432),
            ("mariadb://u:p@db/mqtt", DatabaseKind::Mysql, 3306),
            ("ldap://directory", DatabaseKind::Ldap, 389),
            ("ldaps://one,two/", DatabaseKind::Ldaps, 636),
        ] {
            let url = DatabaseUrl::parse_sql(text).or_else(|_| DatabaseUrl::parse_ldap(text)).expect(text);
            assert_eq!((url.kind, url.address.port, url.address.tls), (kind, port, true));
        }
    }

    #[test]
    fn an_error_does_not_quote_the_url() {
        for text in ["sqlite://u:canary@db", "mysql://u:canary@db?tls=false", "mysql://:canary@db", "ldap://u:canary@h"]
        {
            for result in [DatabaseUrl::parse_sql(text), DatabaseUrl::parse_ldap(text)] {
                assert!(!result.expect_err(text).contains("canary"));
            }
        }
    }

    #[test]
    fn no_string_of_a_query_is_shown() {
        for (text, expected) in [
            ("select h from u where n = ${username} or n = $1", "select h from u where n = ${username} or n = $1"),
            ("select decrypt(h, 'key') from u", "select decrypt(h, '***') from u"),
            ("select -- it's\n decrypt(h, 'key') from u", "select -- it'***') from u"),
            ("select decrypt(h, $k$key$k$), \"key\" from u", "select decrypt(h, '***' from u"),
            ("select aes_decrypt(h, 0xDEADbeef) from u", "select aes_decrypt(h, 0x***) from u"),
            ("select decrypt(h, 'key", "select decrypt(h, '***'"),
        ] {
            assert_eq!(mask_sql_strings(text), expected);
        }
    }

    #[test]
    fn only_placeholders_are_protected_from_substitution() {
        let escaped = escape_placeholders("auth.ldap_filter", RawValue::Text("${username} ${SITE} $${x}".to_owned()));
        assert_eq!(escaped.text(), Some("$${username} ${SITE} $${x}"));
    }
}
