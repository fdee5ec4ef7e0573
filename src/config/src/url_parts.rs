//! Splits the URLs of bridges, sinks and databases.

use url::{Host, Url};

const MAX_HOST_BYTES: usize = 253;

/// The parts of `SCHEME://[CREDENTIALS@]HOST[:PORT][,...][RESOURCE]`, as they were written.
///
/// [`Url`] parses only the hosts. It accepts no list of them, and it rewrites paths, which a server may compare
/// exactly.
pub(crate) struct UrlParts<'a, T> {
    pub(crate) scheme: T,
    pub(crate) credentials: Option<&'a str>,
    /// Each host with its port, IPv6 without brackets. `None` if one is invalid.
    pub(crate) hosts: Option<Vec<(String, u16)>>,
    /// The path and the query.
    pub(crate) resource: &'a str,
}

impl<'a, T: Copy> UrlParts<'a, T> {
    /// Returns `None` unless `schemes` has the URL's scheme. Each entry is a name, its default port and its meaning.
    pub(crate) fn split(text: &'a str, schemes: &[(&str, u16, T)]) -> Option<Self> {
        let (name, rest) = text.split_once("://")?;
        let &(_, port, scheme) = schemes.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name))?;
        let (authority, resource) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (credentials, hosts) = authority.rsplit_once('@').map_or((None, authority), |(user, at)| (Some(user), at));
        let hosts = hosts.split(',').map(|host| parse_host(host, port)).collect();
        Some(Self { scheme, credentials, hosts, resource })
    }
}

/// Keeps the host's spelling, because a bridge recognizes its stored session by the address.
fn parse_host(text: &str, default_port: u16) -> Option<(String, u16)> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c)) && !text.ends_with(':');
    // `Url` normalizes host names only for the schemes of the web.
    let url = Url::parse(&format!("any://{text}")).ok().filter(|_| is_plain)?;
    let host = if let Host::Domain(name) = url.host()? { name } else { text[1..].split_once(']')?.0 };
    let port = url.port().unwrap_or(default_port);
    (host.len() <= MAX_HOST_BYTES && port != 0).then(|| (host.to_owned(), port))
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_is_normalized() {
        let url = UrlParts::split("WS://a:b@c@Hub,010.1:80,[FD00:0::1]:2/a/../{b}?c='d'", &[("ws", 1, ())]);
        let url = url.expect("the scheme is known");
        assert_eq!((url.credentials, url.resource), (Some("a:b@c"), "/a/../{b}?c='d'"));
        assert_eq!(url.hosts, Some(vec![("Hub".into(), 1), ("010.1".into(), 80), ("FD00:0::1".into(), 2)]));
    }

    #[test]
    fn invalid_hosts_are_rejected() {
        for text in ["", ":1", "hub:", "hub:1:2", "h\tub", "hub#a", "h%75b", "hüb", "[hub]", "[::1]2", &"a".repeat(254)]
        {
            assert_eq!(parse_host(text, 1), None, "{text}");
        }
    }
}
