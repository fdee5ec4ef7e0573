//! Value types for addresses, networks, secrets and lists.

use crate::value::{AnyString, RawValue, ValueType, quote};
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The address of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl ListenAddress {
    /// The IP address and port, or `None` for a Unix socket.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }

    /// Whether the address is reachable only from this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Ip(address) => address.ip().is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// The value type of a listener's address: an IP address and port, or a Unix socket path.
pub(crate) struct ListenAddressValue;

impl ValueType<ListenAddress> for ListenAddressValue {
    fn read(&self, found: &RawValue) -> Option<ListenAddress> {
        let text = found.text()?;
        match text.strip_prefix("unix:") {
            Some("") => None,
            Some(path) => Some(ListenAddress::Unix(path.into())),
            None => text.parse().ok().map(ListenAddress::Ip),
        }
    }

    fn show(&self, value: &ListenAddress) -> String {
        quote(&value.to_string())
    }

    fn expected(&self) -> String {
        "an IP address and a port, such as \"127.0.0.1:1883\" or \"[::1]:1883\", or \"unix:/path\"".to_owned()
    }
}

/// The value type of an IP address with a port. Error messages and the manual show `example_port`.
pub(crate) struct IpAddress {
    pub(crate) example_port: u16,
}

impl ValueType<SocketAddr> for IpAddress {
    fn read(&self, found: &RawValue) -> Option<SocketAddr> {
        found.text()?.parse().ok()
    }

    fn show(&self, value: &SocketAddr) -> String {
        quote(&value.to_string())
    }

    fn expected(&self) -> String {
        format!("an IP address and a port, such as \"127.0.0.1:{}\"", self.example_port)
    }
}

/// Formats the address of another service for display. Masks the user information and the query, which often contain
/// passwords and tokens.
#[must_use]
pub fn shown_address(address: &str) -> String {
    let (scheme, rest) = address.find("://").map_or(("", address), |at| address.split_at(at + 3));
    // A password may contain unescaped special characters, so the user information ends at the last `@`.
    let (user, rest) = match rest.rsplit_once('@') {
        // This `@` may be part of the query. The text after it is then either the host or a secret, so mask everything.
        Some((before, _)) if before.contains(['?', '#']) => return format!("{scheme}***"),
        Some((_, rest)) => ("***@", rest),
        None => ("", rest),
    };
    let (place, query) = rest.find(['?', '#']).map_or((rest, ""), |at| (&rest[..at], "?***"));
    format!("{scheme}{user}{place}{query}")
}

/// The value type of an HTTP service's URL.
pub(crate) struct ServiceUrl;

impl ValueType<String> for ServiceUrl {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<String> {
        AnyString.read(found)
    }

    fn show(&self, value: &String) -> String {
        quote(&shown_address(value))
    }

    fn expected(&self) -> String {
        "a string".to_owned()
    }

    fn masked_text(&self, value: &String) -> Option<String> {
        Some(value.clone())
    }
}

/// The value type of a user name for another service. The name is masked for display if it looks like a JWT.
pub(crate) struct UserName;

impl ValueType<String> for UserName {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<String> {
        AnyString.read(found)
    }

    fn show(&self, value: &String) -> String {
        // `eyJ` is the start of a JSON object in base64, such as a JWT header.
        quote(if value.starts_with("eyJ") && value.contains('.') { "***" } else { value })
    }

    fn expected(&self) -> String {
        AnyString.expected()
    }

    fn masked_text(&self, value: &String) -> Option<String> {
        Some(value.clone())
    }
}

/// A secret string that is never displayed, and whose memory is zeroed when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(zeroize::Zeroizing<String>);

impl Secret {
    pub(crate) fn new(text: &str) -> Self {
        Self(text.to_owned().into())
    }

    /// The secret as plain text.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The value type of a secret. `SecretString(min)` requires at least `min` bytes.
pub(crate) struct SecretString(pub(crate) usize);

impl ValueType<Secret> for SecretString {
    const IS_SECRET: bool = true;

    fn read(&self, found: &RawValue) -> Option<Secret> {
        found.text().filter(|text| text.len() >= self.0).map(Secret::new)
    }

    fn show(&self, _: &Secret) -> String {
        quote("***")
    }

    fn expected(&self) -> String {
        match self.0 {
            1 => "a non-empty secret".to_owned(),
            length => format!("a secret of at least {length} characters"),
        }
    }

    fn masked_text(&self, value: &Secret) -> Option<String> {
        Some(value.reveal().to_owned())
    }
}

/// A list of strings that are validated individually. In the environment and after `--set`, the list is comma-separated
/// or written as an array.
pub(crate) struct StringList {
    pub(crate) is_valid: fn(&str) -> bool,
    pub(crate) description: &'static str,
}

impl StringList {
    pub(crate) fn split(found: &RawValue) -> Option<Vec<String>> {
        match found {
            RawValue::List(list) => Some(list.clone()),
            RawValue::Untyped(text) if text.is_empty() => Some(Vec::new()),
            // Use the JSON parser, because an array of strings has the same syntax in TOML and in JSON.
            RawValue::Untyped(text) => Some(
                serde_json::from_str(text)
                    .unwrap_or_else(|_| text.split(',').map(|part| part.trim().to_owned()).collect()),
            ),
            RawValue::Text(text) => Some(vec![text.clone()]),
            _ => None,
        }
    }
}

impl ValueType<Vec<String>> for StringList {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<Vec<String>> {
        Self::split(found).filter(|list| list.iter().all(|text| (self.is_valid)(text)))
    }

    fn show(&self, value: &Vec<String>) -> String {
        let shown: Vec<_> = value.iter().map(|text| quote(text)).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        format!("a list of {}", self.description)
    }
}

/// The value type of a list of paths.
pub(crate) struct PathList;

impl ValueType<Vec<PathBuf>> for PathList {
    fn read(&self, found: &RawValue) -> Option<Vec<PathBuf>> {
        let list = StringList::split(found)?;
        list.iter().all(|path| !path.is_empty()).then(|| list.into_iter().map(PathBuf::from).collect())
    }

    fn show(&self, value: &Vec<PathBuf>) -> String {
        let shown: Vec<_> = value.iter().map(|path| quote(&path.to_string_lossy())).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "a path, or a list of paths".to_owned()
    }

    fn paths(&self, value: &Vec<PathBuf>) -> Vec<PathBuf> {
        value.clone()
    }
}

/// The value type of a list of IP addresses and networks.
pub(crate) struct NetworkList;

impl ValueType<Vec<IpNet>> for NetworkList {
    fn read(&self, found: &RawValue) -> Option<Vec<IpNet>> {
        let net = |text: &String| text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        StringList::split(found)?.iter().map(net).collect()
    }

    fn show(&self, value: &Vec<IpNet>) -> String {
        let shown: Vec<_> = value.iter().map(|net| quote(&net.to_string())).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "a list of addresses and networks, such as [\"10.0.0.1\", \"192.168.0.0/16\"]".to_owned()
    }
}

/// The value type of a file's permission bits, written in octal.
pub(crate) struct FileMode;

impl ValueType<u32> for FileMode {
    fn read(&self, found: &RawValue) -> Option<u32> {
        u32::from_str_radix(found.text()?, 8).ok().filter(|mode| *mode <= 0o777)
    }

    fn show(&self, value: &u32) -> String {
        quote(&format!("{value:04o}"))
    }

    fn expected(&self) -> String {
        "a file mode in octal digits, such as \"0660\"".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_can_be_ip_or_unix() {
        let text = |text: &str| ListenAddressValue.read(&RawValue::Text(text.to_owned()));
        assert_eq!(text("[::1]:1883"), Some(ListenAddress::Ip("[::1]:1883".parse().expect("an address"))));
        assert_eq!(text("unix:/run/x"), Some(ListenAddress::Unix("/run/x".into())));
        assert_eq!((text("unix:"), text("localhost:1883")), (None, None));
    }

    #[test]
    fn lists_are_parsed_from_arrays_and_untyped_text() {
        let list = StringList { is_valid: |text| !text.is_empty(), description: "texts" };
        let found = RawValue::List(vec!["a".into(), "b".into()]);
        assert_eq!(list.read(&found), list.read(&RawValue::Untyped("a, b".into())));
        assert_eq!(list.read(&found), list.read(&RawValue::Untyped("[\"a\", \"b\"]".into())));
        assert_eq!(list.read(&RawValue::Untyped(String::new())), Some(Vec::new()));
        assert_eq!(list.read(&RawValue::List(vec![String::new()])), None);
        let nets =
            NetworkList.read(&RawValue::Untyped("10.0.0.1,fe80::/10".into())).map(|nets| NetworkList.show(&nets));
        assert_eq!(nets.as_deref(), Some("[\"10.0.0.1/32\", \"fe80::/10\"]"));
        assert_eq!(NetworkList.read(&RawValue::Untyped("10.0.0.1/33".into())), None);
    }

    #[test]
    fn a_token_is_not_shown_as_a_user_name() {
        let shown = |name: &str| UserName.show(&name.to_owned());
        assert_eq!([shown("ann.b"), shown("eyJhbGciOiJIUzI1NiJ9.e30.canary")], ["\"ann.b\"", "\"***\""]);
    }

    #[test]
    fn displayed_addresses_mask_credentials_and_queries() {
        for (address, shown) in [
            ("mqtts://hub.example:8883", "mqtts://hub.example:8883"),
            ("https://auth.example/a/b", "https://auth.example/a/b"),
            ("https://auth.example/a?key=canary", "https://auth.example/a?***"),
            ("wss://ann:canary@hub.example/mqtt", "wss://***@hub.example/mqtt"),
            ("wss://ann:can@a/ry@hub.example/mqtt?x=canary#canary", "wss://***@hub.example/mqtt?***"),
            ("wss://ann:can?ary@hub.example/mqtt", "wss://***"),
            ("ann:canary@hub.example", "***@hub.example"),
            ("https://auth.example/a?mail=ann@b.example&key=canary", "https://***"),
            ("hub", "hub"),
        ] {
            assert_eq!(shown_address(address), shown, "{address}");
        }
    }

    #[test]
    fn a_secret_is_never_shown() {
        let secret = SecretString(4).read(&RawValue::Text("canary".into())).expect("long enough");
        assert_eq!((format!("{secret:?}"), SecretString(4).show(&secret)), ("***".to_owned(), "\"***\"".to_owned()));
        assert_eq!(SecretString(16).read(&RawValue::Text("short".into())), None);
    }
}
