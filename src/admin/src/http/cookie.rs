//! Reads and writes the dashboard's login cookie.

use axum::http::{HeaderMap, HeaderValue, header};

/// The start of the cookie's name. The port number follows it.
const COOKIE_NAME_PREFIX: &str = "nightjar";

/// Whether a request arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArrivedOverTls(pub(crate) bool);

/// The cookie's name, which includes the port that the browser sees. Browsers share cookies between all ports of a host
/// (RFC 6265 section 8.5), so logging in to one broker would otherwise overwrite the cookie of another.
fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    match host.rsplit_once(':') {
        Some((_, port)) if !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("{COOKIE_NAME_PREFIX}-{port}")
        }
        _ => COOKIE_NAME_PREFIX.to_owned(),
    }
}

/// The value of the cookie in a request.
pub(crate) fn read_login_cookie(headers: &HeaderMap) -> Option<&str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let name = cookie_name(headers);
    all.flat_map(|value| value.split(';')).find_map(|pair| pair.trim().strip_prefix(&*name)?.strip_prefix('='))
}

/// The response header that sets the cookie. A lifetime of 0 seconds deletes it.
pub(crate) fn set_cookie_header(
    request: &HeaderMap,
    ArrivedOverTls(is_encrypted): ArrivedOverTls,
    value: &str,
    seconds: u64,
) -> HeaderMap {
    // These proxy headers are accepted from any sender, because a forged header only adds `Secure` to the sender's own
    // cookie.
    let says_https = |name| request.get(name).is_some_and(|value| value.as_bytes().starts_with(b"https"));
    let secure = if is_encrypted || says_https("x-forwarded-proto") || says_https("origin") { "; Secure" } else { "" };
    let cookie =
        format!("{}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}", cookie_name(request));
    HeaderValue::from_str(&cookie).map(|cookie| (header::SET_COOKIE, cookie)).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cookie_is_found_among_others() {
        let mut headers = HeaderMap::new();
        headers.append(header::COOKIE, "a=b; nightjar=xyz; c=d".parse().expect("it is a header"));
        assert_eq!(read_login_cookie(&headers), Some("xyz"));
        headers.insert(header::COOKIE, "nightjars=xyz".parse().expect("it is a header"));
        assert_eq!(read_login_cookie(&headers), None);
        headers.insert(header::COOKIE, "nightjar-9881=one; nightjar-9882=two".parse().expect("it is a header"));
        for (host, expected) in [("localhost:9882", Some("two")), ("[::1]:9881", Some("one")), ("[::1]", None)] {
            headers.insert(header::HOST, host.parse().expect("it is a header"));
            assert_eq!(read_login_cookie(&headers), expected, "{host}");
        }
    }
}
