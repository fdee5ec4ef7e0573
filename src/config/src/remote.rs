//! The address of a remote broker.

use crate::url_parts::{UrlParts, authority};
use crate::value::network::{StringList, shown_address};
use crate::value::{RawValue, ValueType, quote};
use std::fmt;

/// The transport layers that carry MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scheme {
    /// Whether to use TLS.
    pub tls: bool,
    /// Whether to use WebSocket.
    pub websocket: bool,
}

/// The URL scheme names, each with its default port and its transport layers. If several names mean the same layers,
/// the first name is displayed.
const MQTT_URL_SCHEMES: &[(&str, u16, Scheme)] = &[
    ("mqtt", 1883, Scheme { tls: false, websocket: false }),
    ("mqtts", 8883, Scheme { tls: true, websocket: false }),
    ("ws", 80, Scheme { tls: false, websocket: true }),
    ("wss", 443, Scheme { tls: true, websocket: true }),
    ("tcp", 1883, Scheme { tls: false, websocket: false }),
    ("ssl", 8883, Scheme { tls: true, websocket: false }),
    ("tls", 8883, Scheme { tls: true, websocket: false }),
];

/// The default path for WebSockets, which most brokers use.
const DEFAULT_WEBSOCKET_PATH: &str = "/mqtt";

/// The address of a remote broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The transport layers that carry MQTT.
    pub scheme: Scheme,
    /// Host name or IP address, IPv6 without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The WebSocket path; empty without WebSocket.
    pub path: String,
}

impl Remote {
    /// The `HOST:PORT` address to connect to.
    #[must_use]
    pub fn authority(&self) -> String {
        authority(&self.host, self.port)
    }

    fn parse(text: &str) -> Option<Self> {
        let UrlParts { scheme, credentials: None, hosts, resource } = UrlParts::split(text, MQTT_URL_SCHEMES)? else {
            return None;
        };
        let [(host, port)] = hosts?.try_into().ok()?;
        let path = match resource {
            "" if scheme.websocket => DEFAULT_WEBSOCKET_PATH,
            "/" if !scheme.websocket => "",
            path => path,
        };
        let fits = path.is_empty() || (scheme.websocket && path.starts_with('/'));
        (fits && path.chars().all(|c| c.is_ascii_graphic())).then(|| Self { scheme, host, port, path: path.to_owned() })
    }
}

impl std::str::FromStr for Remote {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| format!("expected {}", RemoteAddressList.expected()))
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name =
            MQTT_URL_SCHEMES.iter().find(|(.., scheme)| *scheme == self.scheme).map_or("mqtt", |(name, ..)| name);
        // The URL's query string is masked, because it may contain a token.
        f.write_str(&shown_address(&format!("{name}://{}{}", self.authority(), self.path)))
    }
}

/// The value type for one or several addresses of remote brokers.
pub(super) struct RemoteAddressList;

impl ValueType<Vec<Remote>> for RemoteAddressList {
    fn read(&self, found: &RawValue) -> Option<Vec<Remote>> {
        StringList::split(found)?.iter().map(|text| Remote::parse(text)).collect()
    }

    fn show(&self, value: &Vec<Remote>) -> String {
        let shown: Vec<_> = value.iter().map(|remote| quote(&remote.to_string())).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "an address, or a list of addresses, such as \"mqtt://hub.example\", \"mqtts://10.0.0.1:8883\" or \
         \"wss://hub.example/mqtt\""
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_every_scheme_are_parsed() {
        for (text, shown) in [
            ("mqtt://hub", Some("mqtt://hub:1883")),
            ("MQTTS://hub:9", Some("mqtts://hub:9")),
            ("ssl://10.0.0.1", Some("mqtts://10.0.0.1:8883")),
            ("ws://hub", Some("ws://hub:80/mqtt")),
            ("wss://[::1]:8443/a?b=c", Some("wss://[::1]:8443/a?***")),
            ("mqtt://hub/", Some("mqtt://hub:1883")),
            ("mqtt://hub/a", None),
            ("hub:1883", None),
            ("mqtt://", None),
            ("mqtt://hub:0", None),
            ("mqtt://hub:70000", None),
            ("mqtt://user:word@hub", None),
            ("mqtt://[::1", None),
            ("mqtt://::1", None),
            ("http://hub", None),
            ("mqtt://a b", None),
        ] {
            assert_eq!(Remote::parse(text).map(|remote| remote.to_string()).as_deref(), shown, "{text}");
        }
    }
}
