//! Sends a login to the HTTP authentication service.

use super::format::{self, Verdict};
use crate::{ConnectionDetails, Credentials, FileError, MethodResult, Refusal, http};
use nightjar_config::{HttpBody, HttpFormat, shown_address};
use nightjar_platform::clock::Clock;
use nightjar_telemetry::LogThrottle;
use serde_json::{Map, Value};
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::time::Duration;
use ureq::Agent;

/// The maximum size of the HTTP authentication service's response.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;
const NOT_FOUND_MESSAGE: &str = "the authentication service returned 404: auth.http_url is probably wrong";

pub(super) struct Endpoint {
    agent: Agent,
    pub(super) url: String,
    authorization_header: Option<String>,
    pub(super) format: HttpFormat,
    body_encoding: HttpBody,
    mount_point_field: Option<String>,
    not_found_log: LogThrottle,
}

impl Endpoint {
    pub(super) fn new(settings: &nightjar_config::Auth, url: &str) -> Result<Self, FileError> {
        let hint = if url.contains('@') { "; set secrets in auth.http_token" } else { "" };
        http::check_url(url).map_err(|cause| FileError { key: "auth.http_url", text: cause + hint })?;
        Ok(Self {
            agent: http::build_agent(url, settings.http_timeout, "auth.http_ca", settings.http_ca.as_deref())?,
            url: url.to_owned(),
            authorization_header: settings.http_token.as_ref().map(|token| format!("Bearer {}", token.reveal())),
            format: settings.http_format,
            body_encoding: settings.http_body,
            mount_point_field: settings.http_mount_point_field.clone(),
            not_found_log: LogThrottle::new(Duration::from_secs(600)),
        })
    }

    pub(super) fn request_fields(&self, attempt: &Credentials<'_>, details: &ConnectionDetails) -> Map<String, Value> {
        format::build_request_fields(self.format, attempt, details)
    }

    /// Sends a request, and blocks until the response arrives.
    pub(super) fn ask(&self, fields: &Map<String, Value>, clock: &Clock) -> Result<Verdict, String> {
        let (status, body) = self.post(fields)?;
        if status == 404 && self.not_found_log.admit(clock.tick()).is_some() {
            tracing::warn!(url = shown_address(&self.url), "{NOT_FOUND_MESSAGE}");
        }
        format::interpret_response(self.format, self.mount_point_field.as_deref(), status, &body, clock.now())
    }

    fn post(&self, fields: &Map<String, Value>) -> Result<(u16, Vec<u8>), String> {
        let send = || {
            let mut request = self.agent.post(&self.url);
            if let Some(bearer) = &self.authorization_header {
                request = request.header("Authorization", bearer);
            }
            if matches!(self.format, HttpFormat::VerneMq | HttpFormat::Auto) {
                request = request.header("vernemq-hook", "auth_on_register");
            }
            if self.body_encoding == HttpBody::Json {
                return request.send_json(fields);
            }
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            request
                .send_form(fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name, text(value))))
        };
        let response = match send() {
            // Retry once, because the service may close an idle connection just as it is reused.
            Err(ureq::Error::Io(error)) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                send()
            }
            response => response,
        };
        http::read_response(response, &self.url, MAX_RESPONSE_BYTES)
    }
}

/// The result of a login for which the service has given `verdict`.
pub(super) fn result_of(verdict: Verdict) -> MethodResult {
    match verdict {
        Verdict::Allow(identity) => MethodResult::Accepted(identity),
        Verdict::Deny => {
            MethodResult::Rejected(Refusal::bad_credentials("the authentication service refused the credentials"))
        }
        Verdict::UnknownUser => MethodResult::Unknown(None),
        Verdict::NotFound => MethodResult::Unknown(Some(NOT_FOUND_MESSAGE)),
    }
}
