//! Classifies an HTTP response as a success, a rejection or a reason to retry.

use crate::http::Endpoint;
use crate::{Interruption, Rejection, WriteError, one_line_excerpt};
use hyper::Response;
use hyper::header::{LOCATION, RETRY_AFTER};
use nightjar_base::Wall;
use nightjar_config::{SinkFormat, shown_address};
use percent_encoding::percent_decode_str;
use std::time::{Duration, UNIX_EPOCH};

/// The longest `Retry-After` that is honored, so that a wrong header or clock cannot stop the sink for days.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

pub(super) fn classify_response(
    response: &Response<Vec<u8>>,
    endpoint: &Endpoint,
    now: Wall,
) -> Result<(), WriteError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
    let body = String::from_utf8_lossy(response.body());
    let advice = match status.as_u16() {
        300..=399 => {
            let location =
                one_line_excerpt(&endpoint.mask_secrets(&shown_address(header(LOCATION).unwrap_or("another URL"))));
            format!(" (the sink does not follow this redirect to {location}: set address to the final URL)")
        }
        401 | 403 => " (check the credentials and their permissions)".to_owned(),
        404 | 405 | 410 => " (check address)".to_owned(),
        415 => " (check format)".to_owned(),
        _ => String::new(),
    };
    let quoted = one_line_excerpt(&endpoint.mask_secrets(&body));
    let why = format!("HTTP {status}{advice}{}{quoted}", if quoted.is_empty() { "" } else { ": " });
    let mut error = classify_status(status.as_u16(), header(RETRY_AFTER), why, now);
    // InfluxDB has understood the request, and has rejected individual points.
    if error.rejection == Some(Rejection::Ambiguous)
        && endpoint.format == SinkFormat::Influx
        && body.contains("partial write")
    {
        error.rejection = Some(Rejection::Invalid);
    }
    Err(error)
}

/// The meaning of an unsuccessful status and its `Retry-After` header.
#[must_use]
pub fn classify_status(status: u16, retry_after: Option<&str>, why: String, now: Wall) -> WriteError {
    let retry_after = retry_after.and_then(|value| parse_retry_after(value, now));
    WriteError {
        rejection: match status {
            413 => Some(Rejection::TooLarge),
            400 | 422 => Some(Rejection::Ambiguous),
            _ => None,
        },
        interruption: match status {
            408 | 504 => Some(Interruption::TimedOut),
            502 => Some(Interruption::Closed),
            _ => None,
        },
        is_response: true,
        // A rate limit asks the sender to wait even without the header, so no message is suspected.
        retry_after: retry_after.or((status == 429).then_some(Duration::ZERO)),
        ..WriteError::retry(why)
    }
}

/// An excerpt of a response body, without the `secrets` that it repeats verbatim or percent-decoded.
#[must_use]
pub fn quote_response<'a>(body: &[u8], secrets: impl Iterator<Item = &'a str>) -> String {
    let mask = |text: String, secret| {
        text.replace(secret, "***").replace(&*percent_decode_str(secret).decode_utf8_lossy(), "***")
    };
    one_line_excerpt(
        &secrets.filter(|secret| !secret.is_empty()).fold(String::from_utf8_lossy(body).into_owned(), mask),
    )
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn parse_retry_after(value: &str, now: Wall) -> Option<Duration> {
    let delay = match value.trim().parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH + Duration::from_millis(now.0)).ok()?
        }
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_bounded() {
        for (value, seconds) in [
            ("3", Some(3)),
            ("999999999999", Some(3_600)),
            ("Thu, 01 Jan 1970 00:01:10 GMT", Some(10)),
            ("Thu, 01 Jan 1970 00:00:10 GMT", None),
            ("-1", None),
        ] {
            assert_eq!(parse_retry_after(value, Wall(60_000)), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
