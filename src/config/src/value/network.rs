//! Value types for addresses, networks, secrets and lists.

use crate::value::{Plain, RawValue, ValueType, quote};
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
    /// The IP address and port, if it is one.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }

    /// Whether it can only be reached from this machine.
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

/// An address to listen on.
pub(crate) struct Address;

impl ValueType<ListenAddress> for Address {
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

/// An IP address and a port.
pub(crate) struct IpAddress;

impl ValueType<SocketAddr> for IpAddress {
    fn read(&self, found: &RawValue) -> Option<SocketAddr> {
        found.text()?.parse().ok()
    }

    fn show(&self, value: &SocketAddr) -> String {
        quote(&value.to_string())
    }

    fn expected(&self) -> String {
        "an IP address and a port, such as \"127.0.0.1:9883\"".to_owned()
    }
}

/// An address of another service as it may be shown, in the log and everywhere else: without its user part and its
/// query, which often hold passwords and tokens.
#[must_use]
pub fn shown_address(address: &str) -> String {
    let (scheme, rest) = address.find("://").map_or(("", address), |at| address.split_at(at + 3));
    // A password may contain any character, written wrongly, so the user part ends with the last `@`.
    let (user, rest) = match rest.rsplit_once('@') {
        // Or this one is in the query. What follows it is the host in one reading, and a secret in the other.
        Some((before, _)) if before.contains(['?', '#']) => return format!("{scheme}***"),
        Some((_, rest)) => ("***@", rest),
        None => ("", rest),
    };
    let (place, query) = rest.find(['?', '#']).map_or((rest, ""), |at| (&rest[..at], "?***"));
    format!("{scheme}{user}{place}{query}")
}

/// The address of an HTTP service.
pub(crate) struct WebAddress;

impl ValueType<String> for WebAddress {
    fn read(&self, found: &RawValue) -> Option<String> {
        Plain.read(found)
    }

    fn show(&self, value: &String) -> String {
        quote(&shown_address(value))
    }

    fn expected(&self) -> String {
        "a string".to_owned()
    }
}

/// A user name at another service, where it may be a token.
pub(crate) struct UserName;

impl ValueType<String> for UserName {
    fn read(&self, found: &RawValue) -> Option<String> {
        Plain.read(found)
    }

    fn show(&self, value: &String) -> String {
        // So begins a JSON object in base64, as the header of a token is.
        quote(if value.starts_with("eyJ") && value.contains('.') { "***" } else { value })
    }

    fn expected(&self) -> String {
        Plain.expected()
    }
}

/// A secret text that is never displayed, and is overwritten when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(zeroize::Zeroizing<String>);

impl Secret {
    /// The text.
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

/// A secret with a minimum length in bytes.
pub(crate) struct Hidden(pub(crate) usize);

impl ValueType<Secret> for Hidden {
    fn read(&self, found: &RawValue) -> Option<Secret> {
        found.text().filter(|text| text.len() >= self.0).map(|text| Secret(text.to_owned().into()))
    }

    fn show(&self, _: &Secret) -> String {
        quote("***")
    }

    fn expected(&self) -> String {
        format!("a secret of at least {} characters", self.0)
    }
}

/// A list of texts that are validated one by one. In the environment and after `--set` they are separated by commas, or
/// written as in the file.
pub(crate) struct Texts {
    pub(crate) each: fn(&str) -> bool,
    pub(crate) what: &'static str,
}

impl Texts {
    pub(crate) fn split(found: &RawValue) -> Option<Vec<String>> {
        match found {
            RawValue::List(list) => Some(list.clone()),
            RawValue::Bare(text) if text.is_empty() => Some(Vec::new()),
            // An array of strings is the same in TOML and in JSON.
            RawValue::Bare(text) => Some(
                serde_json::from_str(text)
                    .unwrap_or_else(|_| text.split(',').map(|part| part.trim().to_owned()).collect()),
            ),
            RawValue::Text(text) => Some(vec![text.clone()]),
            _ => None,
        }
    }
}

impl ValueType<Vec<String>> for Texts {
    fn read(&self, found: &RawValue) -> Option<Vec<String>> {
        Self::split(found).filter(|list| list.iter().all(|text| (self.each)(text)))
    }

    fn show(&self, value: &Vec<String>) -> String {
        let shown: Vec<_> = value.iter().map(|text| quote(text)).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        format!("a list of {}", self.what)
    }
}

/// A list of paths.
pub(crate) struct Paths;

impl ValueType<Vec<PathBuf>> for Paths {
    fn read(&self, found: &RawValue) -> Option<Vec<PathBuf>> {
        let list = Texts::split(found)?;
        list.iter().all(|path| !path.is_empty()).then(|| list.into_iter().map(PathBuf::from).collect())
    }

    fn show(&self, value: &Vec<PathBuf>) -> String {
        let shown: Vec<_> = value.iter().map(|path| quote(&path.to_string_lossy())).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "a path, or a list of paths".to_owned()
    }
}

/// A list of addresses and networks.
pub(crate) struct Networks;

impl ValueType<Vec<IpNet>> for Networks {
    fn read(&self, found: &RawValue) -> Option<Vec<IpNet>> {
        let net = |text: &String| text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        Texts::split(found)?.iter().map(net).collect()
    }

    fn show(&self, value: &Vec<IpNet>) -> String {
        let shown: Vec<_> = value.iter().map(|net| quote(&net.to_string())).collect();
        format!("[{}]", shown.join(", "))
    }

    fn expected(&self) -> String {
        "a list of addresses and networks, such as [\"10.0.0.1\", \"192.168.0.0/16\"]".to_owned()
    }
}

/// The mode of a file, in octal digits.
pub(crate) struct Mode;

impl ValueType<u32> for Mode {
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
        let text = |text: &str| Address.read(&RawValue::Text(text.to_owned()));
        assert_eq!(text("[::1]:1883"), Some(ListenAddress::Ip("[::1]:1883".parse().expect("an address"))));
        assert_eq!(text("unix:/run/x"), Some(ListenAddress::Unix("/run/x".into())));
        assert_eq!((text("unix:"), text("localhost:1883")), (None, None));
    }

    #[test]
    fn lists_come_from_files_and_from_bare_text() {
        let list = Texts { each: |text| !text.is_empty(), what: "texts" };
        let found = RawValue::List(vec!["a".into(), "b".into()]);
        assert_eq!(list.read(&found), list.read(&RawValue::Bare("a, b".into())));
        assert_eq!(list.read(&found), list.read(&RawValue::Bare("[\"a\", \"b\"]".into())));
        assert_eq!(list.read(&RawValue::Bare(String::new())), Some(Vec::new()));
        assert_eq!(list.read(&RawValue::List(vec![String::new()])), None);
        let nets = Networks.read(&RawValue::Bare("10.0.0.1,fe80::/10".into())).map(|nets| Networks.show(&nets));
        assert_eq!(nets.as_deref(), Some("[\"10.0.0.1/32\", \"fe80::/10\"]"));
        assert_eq!(Networks.read(&RawValue::Bare("10.0.0.1/33".into())), None);
    }

    #[test]
    fn a_token_is_not_shown_as_a_user_name() {
        let shown = |name: &str| UserName.show(&name.to_owned());
        assert_eq!([shown("ann.b"), shown("eyJhbGciOiJIUzI1NiJ9.e30.canary")], ["\"ann.b\"", "\"***\""]);
    }

    #[test]
    fn addresses_are_shown_without_what_may_be_secret() {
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
        let secret = Hidden(4).read(&RawValue::Text("canary".into())).expect("long enough");
        assert_eq!((format!("{secret:?}"), Hidden(4).show(&secret)), ("***".to_owned(), "\"***\"".to_owned()));
        assert_eq!(Hidden(16).read(&RawValue::Text("short".into())), None);
    }
}
