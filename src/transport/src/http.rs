//! The WebSocket handshake (RFC 6455 section 4.2), and readable errors for other HTTP requests.

use crate::accept::WebSocket;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

/// Size limit for the request head. Browsers include the site's cookies, each of which may have 4 KiB.
pub(super) const MAX_HEAD_BYTES: usize = 32 * 1024;
/// Maximum number of header fields.
const MAX_HEADER_FIELDS: usize = 64;
/// The maximum number of logged characters of a rejected origin.
const MAX_SHOWN_ORIGIN_CHARS: usize = 128;

/// Accepted subprotocols in order of preference: the standard's, that of MQTT 3.1, and non-standard ones of other
/// brokers.
const MQTT_SUBPROTOCOLS: [&str; 5] = ["mqtt", "mqttv3.1", "mqtt-v5", "mqtt-v3.1.1", "mqtt-v3"];

/// HTTP headers, besides `X-Forwarded-For`, in which a proxy names the client or itself.
const PROXY_CLIENT_HEADERS: [&str; 3] = ["forwarded", "via", "x-real-ip"];
/// Other HTTP headers that proxies add.
const OTHER_PROXY_HEADERS: [&str; 2] = ["x-forwarded-host", "x-forwarded-proto"];

/// The result of parsing a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// The request is incomplete.
    Partial,
    /// A WebSocket handshake, with the response and the length of the request. `forwarded` has the `X-Forwarded-For`
    /// entries, nearest proxy last, with `None` for an invalid address. `is_relayed` is set if the request comes from
    /// another machine through a proxy, or from a web page of another site.
    Upgrade { response: String, length: usize, forwarded: Vec<Option<IpAddr>>, is_relayed: bool },
    /// A refused request, with the HTTP response to send and the reason. `origin` is set if the origin was not allowed.
    Refused { response: String, why: &'static str, origin: Option<String> },
}

/// Parses the start of an HTTP request. `websocket` has the restrictions, or is `None` if WebSocket is disabled.
pub(super) fn parse_request(bytes: &[u8], websocket: Option<&WebSocket>) -> Request {
    let mut fields = [httparse::EMPTY_HEADER; MAX_HEADER_FIELDS];
    let mut request = httparse::Request::new(&mut fields);
    let length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return Request::Partial,
        Ok(httparse::Status::Partial) => return refused_request(431, "the request's header is too long"),
        Err(_) => return refused_request(400, "malformed HTTP request; this port speaks MQTT"),
    };
    let Some(websocket) = websocket else {
        return refused_request(400, "this port speaks MQTT, not HTTP; WebSocket is disabled on this listener");
    };
    let field = |name: &str| {
        let mut all = request.headers.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        all.next().and_then(|field| std::str::from_utf8(field.value).ok())
    };
    let has = |name: &str, token: &str| {
        let has_name = |field: &httparse::Header<'_>| field.name.eq_ignore_ascii_case(name);
        let values = request
            .headers
            .iter()
            .filter(|field| has_name(field))
            .filter_map(|field| std::str::from_utf8(field.value).ok());
        values.flat_map(|value| value.split(',')).any(|one| one.trim().eq_ignore_ascii_case(token))
    };
    if !has("upgrade", "websocket") || !has("connection", "upgrade") {
        return refused_request(
            400,
            "this port speaks MQTT and MQTT over WebSocket; the request is not a WebSocket upgrade",
        );
    }
    if request.method != Some("GET") || request.version != Some(1) {
        return refused_request(400, "a WebSocket handshake requires GET and HTTP/1.1");
    }
    if field("sec-websocket-version") != Some("13") {
        return refused_request(426, "only WebSocket version 13 is supported");
    }
    let key = field("sec-websocket-key").filter(|key| STANDARD.decode(key).is_ok_and(|key| key.len() == 16));
    let Some(key) = key else { return refused_request(400, "Sec-WebSocket-Key is missing, or is not 16 bytes") };
    let path = request.path.unwrap_or("/").split(['?', '#']).next().unwrap_or("/");
    if websocket.paths.as_ref().is_some_and(|paths| !paths.iter().any(|allowed| allowed == path)) {
        return refused_request(404, "WebSocket is not enabled at this path");
    }
    // Only browsers send the `Origin` header reliably.
    let origin = field("origin");
    let has_origin = request.headers.iter().any(|field| field.name.eq_ignore_ascii_case("origin"));
    let is_named = |origin: &str, all: &Vec<String>| all.iter().any(|one| is_same_origin(one, origin));
    if let Some(origin) = origin.filter(|origin| websocket.origins.as_ref().is_some_and(|all| !is_named(origin, all))) {
        let why = "this origin is not allowed";
        let origin = Some(origin.chars().take(MAX_SHOWN_ORIGIN_CHARS).collect());
        return Request::Refused { response: error_response(403, why), why, origin };
    }
    // A client that offers only unknown subprotocols is accepted without one. Browsers then close the connection
    // themselves, and other clients speak MQTT regardless of the name.
    let subprotocol = MQTT_SUBPROTOCOLS.into_iter().find(|name| has("sec-websocket-protocol", name));
    let mut answer = String::from("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n");
    let _ = write!(answer, "Sec-WebSocket-Accept: {}\r\n", tungstenite::handshake::derive_accept_key(key.as_bytes()));
    if let Some(subprotocol) = subprotocol {
        // The response must name the selected subprotocol [MQTT-6.0.0-4].
        let _ = write!(answer, "Sec-WebSocket-Protocol: {subprotocol}\r\n");
    }
    answer.push_str("\r\n");
    let hops = request.headers.iter().filter(|field| field.name.eq_ignore_ascii_case("x-forwarded-for"));
    let forwarded: Vec<_> = hops.flat_map(|field| field.value.split(|byte| *byte == b',')).map(parse_hop).collect();
    let is_loopback = |hop: &Option<IpAddr>| hop.is_some_and(|ip| ip.is_loopback());
    // With several proxies, `X-Forwarded-For` may name only the previous proxy, which has named the client in another
    // header.
    let has_any = |names: &[&str]| {
        let is_listed = |field: &httparse::Header<'_>| names.iter().any(|name| field.name.eq_ignore_ascii_case(name));
        request.headers.iter().any(|field| is_listed(field) && !is_loopback(&parse_hop(field.value)))
    };
    let is_forwarded = !forwarded.iter().all(is_loopback)
        || has_any(&PROXY_CLIENT_HEADERS)
        || (forwarded.is_empty() && has_any(&OTHER_PROXY_HEADERS));
    // An origin that the operator has allowed explicitly does not count as another site.
    let is_foreign_page = websocket.origins.is_none() && has_origin && !origin.is_some_and(is_local_origin);
    Request::Upgrade { response: answer, length, forwarded, is_relayed: is_forwarded || is_foreign_page }
}

/// Whether two origins are equal in the form that browsers send: lower case, without a trailing slash or the default
/// port (RFC 6454 section 6.2).
fn is_same_origin(one: &str, other: &str) -> bool {
    let plain = |origin: &str| {
        let origin = origin.trim_end_matches('/').to_ascii_lowercase();
        let usual =
            [("https://", ":443"), ("http://", ":80")].into_iter().find(|(scheme, _)| origin.starts_with(scheme));
        usual.and_then(|(_, port)| origin.strip_suffix(port)).unwrap_or(&origin).to_owned()
    };
    plain(one) == plain(other)
}

/// Whether the origin belongs to a page served by this machine. The opaque origin "null" does not, because any site can
/// embed such a page.
fn is_local_origin(origin: &str) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    let host = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    };
    let host = host.to_ascii_lowercase();
    // RFC 6761 section 6.3: these names mean the machine itself.
    host == "localhost" || host.ends_with(".localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Parses one address in an `X-Forwarded-For` header. Some proxies add the port, and put IPv6 in brackets.
#[must_use]
pub fn parse_hop(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?.trim().trim_matches('"');
    let bracketed = || text.strip_circumfix('[', ']')?.parse().ok();
    let ip: Option<IpAddr> = text.parse().ok().or_else(bracketed);
    ip.or_else(|| text.parse::<SocketAddr>().ok().map(|address| address.ip())).map(|ip| ip.to_canonical())
}

fn refused_request(status: u16, why: &'static str) -> Request {
    Request::Refused { response: error_response(status, why), why, origin: None }
}

fn error_response(status: u16, why: &str) -> String {
    let phrase = match status {
        403 => "Forbidden",
        404 => "Not Found",
        426 => "Upgrade Required",
        431 => "Request Header Fields Too Large",
        _ => "Bad Request",
    };
    let version = if status == 426 { "Sec-WebSocket-Version: 13\r\n" } else { "" };
    format!(
        "HTTP/1.1 {status} {phrase}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n{version}\r\n{why}\n",
        why.len() + 1
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNRESTRICTED_WEBSOCKET: WebSocket = WebSocket { origins: None, paths: None };

    fn upgrade_request(line: &str, more: &str) -> String {
        format!(
            "{line} HTTP/1.1\r\nHost: x\r\nUpgrade: WebSocket\r\nConnection: keep-alive, Upgrade\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{more}\r\n"
        )
    }

    fn response_to(request: &str, websocket: &WebSocket) -> String {
        match super::parse_request(request.as_bytes(), Some(websocket)) {
            Request::Upgrade { response: answer, length, .. } => {
                assert_eq!(length, request.len());
                answer
            }
            Request::Refused { response: answer, .. } => answer,
            Request::Partial => "partial".to_owned(),
        }
    }

    #[test]
    fn the_best_subprotocol_is_chosen() {
        for (offer, chosen) in [
            ("Sec-WebSocket-Protocol: mqttv3.1, mqtt\r\n", Some("mqtt")),
            ("Sec-WebSocket-Protocol: foo\r\nSec-WebSocket-Protocol: mqttv3.1\r\n", Some("mqttv3.1")),
            ("Sec-WebSocket-Protocol: mqtt-v3.1.1\r\n", Some("mqtt-v3.1.1")),
            ("Sec-WebSocket-Protocol: foo\r\n", None),
            ("", None),
        ] {
            let answer = response_to(&upgrade_request("GET /any/path?clientId=x", offer), &UNRESTRICTED_WEBSOCKET);
            assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
            assert!(answer.contains("Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"), "{answer}");
            let line = answer.lines().find_map(|line| line.strip_prefix("Sec-WebSocket-Protocol: "));
            assert_eq!(line, chosen);
        }
    }

    #[test]
    fn origins_are_normalized_before_comparison() {
        for named in ["https://a.example/", "https://a.example:443", "HTTPS://A.example"] {
            assert!(is_same_origin(named, "https://a.example"), "{named}");
        }
        for named in ["http://a.example", "https://a.example:80", "https://a.example:8443", "https://b.a.example"] {
            assert!(!is_same_origin(named, "https://a.example"), "{named}");
        }
    }

    #[test]
    fn paths_and_origins_can_be_restricted() {
        let bounded = WebSocket { origins: Some(vec!["https://a".into()]), paths: Some(vec!["/mqtt".into()]) };
        for (line, more, status) in [
            ("GET /mqtt?x=1", "", "101"),
            ("GET /mqtt", "Origin: https://a\r\n", "101"),
            ("GET /mqtt", "Origin: https://b\r\n", "403"),
            ("GET /other", "", "404"),
            ("POST /mqtt", "", "400"),
        ] {
            let answer = response_to(&upgrade_request(line, more), &bounded);
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{line} {more}: {answer}");
        }
    }

    #[test]
    fn other_requests_get_a_readable_response() {
        let plain = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";
        assert!(response_to(plain, &UNRESTRICTED_WEBSOCKET).contains("this port speaks MQTT"));
        let Request::Refused { response: response_text, .. } = parse_request(plain.as_bytes(), None) else {
            panic!("it is refused")
        };
        assert!(response_text.contains("WebSocket is disabled"));
        assert!(
            response_to(&upgrade_request("GET /", "").replace("Version: 13", "Version: 8"), &UNRESTRICTED_WEBSOCKET)
                .contains("426")
        );
        assert!(
            response_to(&upgrade_request("GET /", "").replace("b25jZQ==", ""), &UNRESTRICTED_WEBSOCKET)
                .starts_with("HTTP/1.1 400")
        );
        assert_eq!(parse_request(b"GET / HTTP/1.1\r\nHost", Some(&UNRESTRICTED_WEBSOCKET)), Request::Partial);
        let endless = format!("GET / HTTP/1.1\r\nX: {}", "a".repeat(MAX_HEAD_BYTES));
        assert!(response_to(&endless, &UNRESTRICTED_WEBSOCKET).contains("431"));
        assert!(response_to("NICK x\r\nUSER y\r\n", &UNRESTRICTED_WEBSOCKET).starts_with("HTTP/1.1 400"));
    }

    #[test]
    fn proxies_and_pages_of_other_sites_are_recognized() {
        let named = WebSocket { origins: Some(vec!["https://a.example".into()]), paths: None };
        for (fields, websocket, expected) in [
            ("", &UNRESTRICTED_WEBSOCKET, false),
            ("Origin: http://localhost:8080\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("Origin: http://[::1]:8080\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("Origin: https://127.0.0.1\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("Origin: http://app.localhost\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("Origin: https://a.example\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Origin: https://localhost.a.example\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Origin: https://127.0.0.1.a.example\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Origin: null\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Origin: \u{e4}\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Origin: https://a.example\r\n", &named, false),
            ("X-Forwarded-For: 127.0.0.1\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("X-Forwarded-For: 127.0.0.1\r\nX-Forwarded-Proto: http\r\n", &UNRESTRICTED_WEBSOCKET, false),
            ("X-Forwarded-For: 192.0.2.7, 127.0.0.1\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("X-Forwarded-For: unknown\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("X-Real-IP: 192.0.2.7\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("X-Forwarded-For: 127.0.0.1\r\nX-Real-IP: 10.1.1.1\r\n", &UNRESTRICTED_WEBSOCKET, true),
            ("Via: 1.1 proxy\r\n", &UNRESTRICTED_WEBSOCKET, true),
        ] {
            let Request::Upgrade { is_relayed, .. } =
                parse_request(upgrade_request("GET /", fields).as_bytes(), Some(websocket))
            else {
                panic!("an upgrade: {fields}")
            };
            assert_eq!(is_relayed, expected, "{fields}");
        }
    }

    #[test]
    fn all_forwarded_addresses_are_read() {
        let fields =
            "X-Forwarded-For: 1.2.3.4, unknown\r\nX: y\r\nx-forwarded-for: [fd00::1]:80,10.0.0.9:4711 ,fd00::2\r\n";
        let request = upgrade_request("GET /", fields);
        let Request::Upgrade { forwarded, .. } = parse_request(request.as_bytes(), Some(&UNRESTRICTED_WEBSOCKET))
        else {
            panic!("an upgrade")
        };
        let expected = ["1.2.3.4", "", "fd00::1", "10.0.0.9", "fd00::2"].map(|ip| ip.parse().ok());
        assert_eq!(forwarded, expected);
    }
}
