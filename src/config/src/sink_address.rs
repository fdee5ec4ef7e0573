//! The address of a sink: an HTTP endpoint, a PostgreSQL database or a Kafka topic.

use crate::remote::{Remote, RemoteAddressList};
use crate::url_parts::{UrlParts, authority};
use crate::value::network::{StringList, shown_address};
use crate::value::{RawValue, ValueType};
use percent_encoding::percent_decode_str;
use std::fmt;
use zeroize::Zeroizing;

/// The protocol of a sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkKind {
    /// Messages are sent in POST requests.
    Http,
    /// Messages are written as rows to a PostgreSQL database.
    Postgres,
    /// Messages become records of a Kafka topic.
    Kafka,
}

/// The URL scheme names of sinks, each with its default port, its protocol and whether it uses TLS by default.
const SINK_URL_SCHEMES: &[(&str, u16, (SinkKind, bool))] = &[
    ("http", 80, (SinkKind::Http, false)),
    ("https", 443, (SinkKind::Http, true)),
    ("postgres", 5432, (SinkKind::Postgres, true)),
    ("postgresql", 5432, (SinkKind::Postgres, true)),
    ("kafka", 9092, (SinkKind::Kafka, false)),
    ("kafkas", 9093, (SinkKind::Kafka, true)),
];

/// Whether PostgreSQL's SCRAM authentication also verifies the TLS connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChannelBinding {
    /// Never uses channel binding, which suits proxies that terminate TLS.
    #[default]
    Disable,
    /// Uses channel binding if the server supports it.
    Prefer,
    /// Requires channel binding.
    Require,
}

/// The address of a sink. `Display` and `Debug` mask the query, which may contain a token.
#[derive(Clone, PartialEq, Eq)]
pub struct SinkAddress {
    /// The sink's protocol: HTTP, PostgreSQL or Kafka.
    pub kind: SinkKind,
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// Host name or IP address, IPv6 without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// For HTTP, the path and the query. For PostgreSQL, the database name, which may be empty. For Kafka, the topic.
    pub resource: String,
    /// The PostgreSQL user.
    pub user: Option<String>,
    other_hosts: Vec<(String, u16)>,
    /// The password in a PostgreSQL URL.
    pub password: Option<Zeroizing<String>>,
    /// The parameter `options` of a PostgreSQL URL.
    pub options: Option<String>,
    /// The parameter `channel_binding` of a PostgreSQL URL.
    pub channel_binding: ChannelBinding,
    shown: String,
}

impl SinkAddress {
    /// The `HOST:PORT` address to connect to.
    #[must_use]
    pub fn authority(&self) -> String {
        authority(&self.host, self.port)
    }

    /// All hosts with their ports.
    #[must_use]
    pub fn hosts(&self) -> Vec<(String, u16)> {
        [&[(self.host.clone(), self.port)][..], &self.other_hosts].concat()
    }

    /// The `name=value` pairs in the query of an HTTP address, still percent-encoded.
    pub fn query(&self) -> impl Iterator<Item = (&str, &str)> {
        query_parameters(self.resource.split_once('?').map_or("", |(_, query)| query))
    }

    /// The URL in the `address` setting `found`, if it is a single URL with the scheme of a sink.
    pub(super) fn extract_sink_url(found: &RawValue) -> Option<String> {
        // A URL may contain commas, so it is not split like a list.
        let whole = found.text().filter(|text| is_sink_url(text));
        let [text] = whole.map(|text| [text.to_owned()]).or_else(|| StringList::split(found)?.try_into().ok())?;
        is_sink_url(&text).then_some(text)
    }

    /// The parts of the address that are masked for display, as text for detecting changes.
    pub(super) fn masked_parts(&self) -> String {
        let Self { resource, tls, user, password, options, channel_binding, .. } = self;
        format!("{:?}", (resource, tls, user, password.as_deref(), options, channel_binding))
    }

    fn parse_url_credentials(&mut self, credentials: &str) -> Result<(), String> {
        let (user, password) =
            credentials.split_once(':').map_or((credentials, None), |(user, rest)| (user, Some(rest)));
        match (self.kind, password) {
            (SinkKind::Postgres, _) => {}
            (_, Some(_)) => return Err("the URL must not contain a password: remove it and set password_file".into()),
            (SinkKind::Http, None) => {
                return Err("the URL must not contain credentials: set username or token_file".into());
            }
            (SinkKind::Kafka, None) => return Err("the URL must not contain a user: set username".into()),
        }
        self.user = Some(percent_decode(user)?).filter(|user| !user.is_empty());
        self.password = password.map(percent_decode).transpose()?.map(Into::into);
        Ok(())
    }

    fn parse_postgres_resource(&mut self, resource: &str) -> Result<(), String> {
        let (path, query) = resource.split_once('?').unwrap_or((resource, ""));
        self.resource = percent_decode(path.trim_start_matches('/'))?;
        for parameter in query_parameters(query) {
            match parameter {
                ("sslmode", "disable") => self.tls = false,
                ("sslmode", "require" | "verify-ca" | "verify-full") | ("ssl", "true") => self.tls = true,
                ("sslmode", _) => return Err("expected sslmode=verify-full (the default) or sslmode=disable".into()),
                ("channel_binding", "disable") => self.channel_binding = ChannelBinding::Disable,
                ("channel_binding", "prefer") => self.channel_binding = ChannelBinding::Prefer,
                ("channel_binding", "require") => self.channel_binding = ChannelBinding::Require,
                ("channel_binding", _) => return Err("expected channel_binding=require, prefer or disable".into()),
                ("user", user) => self.user = Some(percent_decode(user)?),
                ("password", password) => self.password = Some(percent_decode(password)?.into()),
                ("options", options) => self.options = Some(percent_decode(options)?),
                // Ignore these parameters: the sink sets its own application name and timeout, and always selects a
                // writable server.
                ("application_name" | "connect_timeout", _)
                | ("target_session_attrs", "any" | "read-write" | "primary")
                | ("sslrootcert", "system") => {}
                ("target_session_attrs", _) => return Err("expected target_session_attrs=read-write".into()),
                ("sslrootcert" | "sslcert" | "sslkey", _) => {
                    return Err(
                        "remove sslrootcert, sslcert and sslkey, and set ca, certificate and key instead".into()
                    );
                }
                _ => {
                    return Err("the URL has an unsupported parameter: remove all except sslmode, channel_binding, \
                                options, target_session_attrs, user and password"
                        .into());
                }
            }
        }
        if self.channel_binding == ChannelBinding::Require && !self.tls {
            return Err("channel_binding=require needs TLS: remove it or sslmode=disable".into());
        }
        Ok(())
    }

    fn parse_kafka_resource(&mut self, resource: &str) -> Result<(), String> {
        let topic = resource.trim_matches('/');
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if matches!(topic, "" | "." | "..") || topic.len() > MAX_KAFKA_TOPIC_BYTES || !topic.bytes().all(is_allowed) {
            return Err("expected a Kafka topic after the hosts, as in \"kafka://HOST:9092/TOPIC\", with at most 249 \
                        letters, digits, `.`, `_` and `-`"
                .into());
        }
        topic.clone_into(&mut self.resource);
        Ok(())
    }
}

const MAX_KAFKA_TOPIC_BYTES: usize = 249;

impl std::str::FromStr for SinkAddress {
    /// A description of the problem and its fix that never quotes the URL.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = UrlParts::split(text, SINK_URL_SCHEMES).ok_or("expected an HTTP, PostgreSQL or Kafka URL")?;
        Self::from_parts(text, url.scheme, url)
    }
}

impl SinkAddress {
    /// Interprets the parts of the URL `text`.
    pub(crate) fn from_parts<T>(text: &str, (kind, tls): (SinkKind, bool), url: UrlParts<T>) -> Result<Self, String> {
        if !text.chars().all(|character| character.is_ascii_graphic() && !"#\"<>`".contains(character)) {
            return Err("the URL contains a space, `#` or another special character: percent-encode it".to_owned());
        }
        let UrlParts { credentials, hosts, resource, .. } = url;
        let mut hosts =
            hosts.filter(|hosts| kind != SinkKind::Http || hosts.len() == 1).ok_or(if resource.contains('@') {
                "the password in the URL contains `/` or `?`: percent-encode it, or set password_file"
            } else {
                "expected a host name or IP address in the URL, and optionally a port from 1 to 65535"
            })?;
        let (host, port) = hosts.remove(0);
        let mut address = Self {
            kind,
            tls,
            host,
            port,
            other_hosts: hosts,
            resource: if resource.starts_with('/') { resource.to_owned() } else { format!("/{resource}") },
            user: None,
            password: None,
            options: None,
            channel_binding: ChannelBinding::default(),
            shown: shown_address(text),
        };
        credentials.map_or(Ok(()), |credentials| address.parse_url_credentials(credentials))?;
        match kind {
            SinkKind::Http => {}
            SinkKind::Postgres => address.parse_postgres_resource(resource)?,
            SinkKind::Kafka => address.parse_kafka_resource(resource)?,
        }
        Ok(address)
    }
}

impl fmt::Display for SinkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

impl fmt::Debug for SinkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

/// Whether `text` has the URL scheme of a sink.
#[must_use]
pub fn is_sink_url(text: &str) -> bool {
    UrlParts::split(text, SINK_URL_SCHEMES).is_some()
}

fn query_parameters(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn percent_decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8().ok().filter(|decoded| !decoded.contains('\0'));
    decoded.map(Into::into).ok_or_else(|| "a percent-encoded part of the URL is not valid UTF-8 text".to_owned())
}

/// The value type of a bridge's `address`. A sink URL is also valid, and yields an empty list of MQTT addresses.
pub(super) struct BridgeAddresses;

impl ValueType<Vec<Remote>> for BridgeAddresses {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<Vec<Remote>> {
        if SinkAddress::extract_sink_url(found).is_some() { Some(Vec::new()) } else { RemoteAddressList.read(found) }
    }

    fn show(&self, value: &Vec<Remote>) -> String {
        RemoteAddressList.show(value)
    }

    fn expected(&self) -> String {
        format!(
            "{}, or a single \"https://\", \"postgres://\" or \"kafka://\" URL for a sink",
            RemoteAddressList.expected()
        )
    }

    fn masked_text(&self, value: &Vec<Remote>) -> Option<String> {
        Some(value.iter().map(|remote| remote.path.as_str()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split_into_their_parts() {
        for (text, tls, authority, resource, user) in [
            ("http://hook", false, "hook:80", "/", None),
            ("HTTPS://[::1]:8443?a=b,c", true, "[::1]:8443", "/?a=b,c", None),
            ("postgres://a%40b@db/plant%201", true, "db:5432", "plant 1", Some("a@b")),
            ("postgres://a:b@one,two:2/db?sslmode=require&channel_binding=require", true, "one:5432", "db", Some("a")),
            ("kafkas://one,[::1]:2/a.b", true, "one:9093", "a.b", None),
            ("postgresql://db:1?sslmode=disable", false, "db:1", "", None),
        ] {
            let address: SinkAddress = text.parse().expect(text);
            let found = (address.tls, address.authority(), address.resource.as_str(), address.user.as_deref());
            assert_eq!(found, (tls, authority.to_owned(), resource, user));
        }
    }

    #[test]
    fn secrets_appear_in_no_text() {
        let address: SinkAddress = "https://hook/a?token=secret".parse().expect("valid");
        assert_eq!(format!("{address} {address:?}"), "https://hook/a?*** https://hook/a?***");
        for text in [
            "https://user:secret@hook",
            "https://secret@hook",
            "kafka://user:secret@host/t",
            "postgres://user:secret/x@db",
            "postgres://db?secret=secret",
            "postgres://db?sslmode=prefer",
            "https://hook/#secret",
        ] {
            assert!(text.parse::<SinkAddress>().is_err_and(|problem| !problem.contains("secret")), "{text}");
        }
    }
}
