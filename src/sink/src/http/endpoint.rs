//! Builds the requests for an endpoint.

use super::body::RequestBody;
use crate::http::signature::Signer;
use crate::record::batch_id;
use crate::{Record, SettingError, load_password, read_setting_file};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION, USER_AGENT};
use hyper::{Method, Request, Response, Uri};
use nightjar_base::Wall;
use nightjar_config::{Bridge, Sink, SinkAddress, SinkFormat, SinkKind, access, mask_http_paths};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::time::Duration;

/// The ASCII characters of a topic that are percent-encoded in a header.
const ENCODED_IN_HEADER: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// Query and header values shorter than this are not masked as secrets in responses, because they occur in ordinary
/// words.
const MIN_MASKED_SECRET_BYTES: usize = 8;

/// The settings and headers that all requests to an endpoint share.
pub(crate) struct Endpoint {
    pub(super) bridge_name: String,
    pub(super) format: SinkFormat,
    pub(super) connect_timeout: Duration,
    pub(super) ack_timeout: Duration,
    address: SinkAddress,
    uri: Uri,
    headers: HeaderMap,
    is_batched: bool,
    signer: Option<Signer>,
    /// The credentials to mask if a response repeats them.
    secrets: Vec<String>,
}

impl Endpoint {
    /// Creates the endpoint, and reads the files with secrets.
    pub(crate) fn new(bridge: &Bridge, settings: &Sink) -> Result<Self, SettingError> {
        let address = &settings.address;
        let read_signer = |path: &_| Signer::new(&access::read_password(path)?);
        let signer = settings.signing_secret.as_ref().map(|secret| Signer::new(secret.reveal()));
        let signer = signer.transpose().map_err(|problem| ("signing_secret", problem))?;
        let decoded = |(_, value)| percent_decode_str(value).decode_utf8_lossy().into_owned();
        let mut endpoint = Self {
            bridge_name: bridge.name.clone(),
            format: settings.format,
            connect_timeout: bridge.connect_timeout,
            ack_timeout: bridge.ack_timeout,
            address: address.clone(),
            uri: address.resource.parse().map_err(|error| ("address", format!("the URL is invalid: {error}")))?,
            headers: HeaderMap::new(),
            is_batched: settings.batch_size() > 1,
            signer: read_setting_file("signing_secret_file", settings.signing_secret_file.as_deref(), read_signer)?
                .or(signer),
            secrets: address.query().map(|(_, value)| value.to_owned()).chain(address.query().map(decoded)).collect(),
        };
        let (authority, default_port) = (address.authority(), if address.tls { ":443" } else { ":80" });
        endpoint.set_header("address", HOST.as_str(), authority.trim_suffix(default_port))?;
        endpoint.headers.insert(USER_AGENT, HeaderValue::from_static(concat!("nightjar/", env!("CARGO_PKG_VERSION"))));
        for (name, value) in settings.headers.iter().filter_map(|line| line.split_once(':')) {
            endpoint.set_header("headers", name, value)?;
            endpoint.secrets.push(value.trim().to_owned());
        }
        let path = endpoint.uri.path();
        for part in path.split('/').chain([path]).rev() {
            endpoint.secrets.extend([part.to_owned(), percent_decode_str(part).decode_utf8_lossy().into_owned()]);
        }
        endpoint.secrets.retain(|value| value.len() >= MIN_MASKED_SECRET_BYTES);
        // InfluxDB 1 takes its password, of any length, in the parameter `p`.
        endpoint.secrets.extend(address.query().filter(|(name, _)| matches!(*name, "p" | "password")).map(decoded));
        endpoint.secrets.extend(bridge.substitutions.values().map(str::to_owned));
        endpoint.set_credentials(bridge, settings)?;
        endpoint.secrets.retain(|secret| !secret.is_empty());
        Ok(endpoint)
    }

    fn set_credentials(&mut self, bridge: &Bridge, settings: &Sink) -> Result<(), SettingError> {
        if let Some(user) = &bridge.username {
            let password = load_password(bridge)?.unwrap_or_default();
            let encoded = STANDARD.encode(format!("{user}:{password}"));
            self.set_header("username", AUTHORIZATION.as_str(), &format!("Basic {encoded}"))?;
            self.secrets.extend([encoded, password]);
        }
        let inline = settings.token.as_ref().map(|token| token.reveal().trim().to_owned());
        let setting = if inline.is_some() { "token" } else { "token_file" };
        if let Some(token) =
            read_setting_file("token_file", settings.token_file.as_deref(), access::read_secret)?.or(inline)
        {
            // InfluxDB 1.8, 2 and 3 all accept `Token`, but not all of them accept `Bearer`.
            let default =
                if self.format == SinkFormat::Influx { "Authorization: Token" } else { "Authorization: Bearer" };
            let header = settings.token_header.as_deref().unwrap_or(default);
            let (name, prefix) = header.split_once(':').unwrap_or((header, ""));
            self.set_header(setting, name, &format!("{} {token}", prefix.trim()))?;
            self.secrets.push(token);
        }
        Ok(())
    }

    fn set_header(&mut self, setting: &'static str, name: &str, value: &str) -> Result<(), SettingError> {
        // Unlike text, bytes may be outside ASCII.
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.trim().as_bytes()).ok());
        let (name, value) =
            header.ok_or((setting, "contains a character that HTTP headers do not allow".to_owned()))?;
        self.headers.insert(name, value);
        Ok(())
    }

    pub(super) fn encode_body(&self, batch: &[&Record]) -> Vec<u8> {
        let is_array = self.format == SinkFormat::Json && self.is_batched;
        let mut body = Vec::with_capacity(batch.iter().map(|record| record.body().len() + 1).sum::<usize>() + 2);
        body.extend(is_array.then_some(b'['));
        for (index, record) in batch.iter().enumerate() {
            body.extend((is_array && index > 0).then_some(b','));
            body.extend_from_slice(record.body());
        }
        body.extend(is_array.then_some(b']'));
        body
    }

    /// The request for a record as text, without credentials.
    pub(crate) fn preview(&self, record: &Record, now: Wall) -> String {
        let body = Bytes::from(self.encode_body(&[record]));
        let mut text = format!("POST {}\n", mask_http_paths(&self.address.to_string()));
        for (name, value) in self.build_request(&[record], body.clone(), now).headers() {
            let is_configured = self.headers.contains_key(name) && ![HOST, USER_AGENT, CONTENT_TYPE].contains(name);
            let value = if is_configured || name == "webhook-signature" { b"***" } else { value.as_bytes() };
            text += &format!("{name}: {}\n", String::from_utf8_lossy(value));
        }
        format!("{text}\n{}", crate::trial::readable(&body).trim_end_matches('\n'))
    }

    /// The request for a batch, signed for an attempt at `now`.
    pub(super) fn build_request(&self, batch: &[&Record], body: Bytes, now: Wall) -> Request<RequestBody> {
        let id = match batch {
            [record] if !self.is_batched => record.id(),
            _ => batch_id(batch),
        };
        let (timestamp, mut headers) = (now.0 / 1_000, self.headers.clone());
        let mut set = |name: &'static str, value: &str| {
            headers.insert(name, HeaderValue::try_from(value).expect("the value is printable ASCII"));
        };
        set("webhook-id", &id);
        set("idempotency-key", &id);
        set("webhook-timestamp", &timestamp.to_string());
        if let Some(signer) = &self.signer {
            set("webhook-signature", &signer.sign(&id, timestamp, &body));
        }
        if let (SinkFormat::Raw, [record]) = (self.format, batch) {
            set("mqtt-topic", &utf8_percent_encode(&record.topic, ENCODED_IN_HEADER).to_string());
            set("mqtt-time", &record.rfc3339_time());
            set("mqtt-retain", &record.message.retain.to_string());
        }
        headers.entry(CONTENT_TYPE).or_insert_with(|| self.content_type(batch));
        let mut request = Request::new(RequestBody(body));
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, self.uri.clone(), headers);
        request
    }

    /// `OPTIONS /` without credentials, which has no effect on the server.
    pub(super) fn build_ping(&self) -> Request<RequestBody> {
        let mut request = Request::<RequestBody>::default();
        *request.method_mut() = Method::OPTIONS;
        request.headers_mut().insert(HOST, self.headers[HOST].clone());
        request
    }

    fn content_type(&self, batch: &[&Record]) -> HeaderValue {
        match self.format {
            SinkFormat::Json => HeaderValue::from_static("application/json"),
            SinkFormat::Influx => HeaderValue::from_static("text/plain; charset=utf-8"),
            _ => batch
                .iter()
                .filter_map(|record| record.content_type().filter(|text| (1..=256).contains(&text.len())))
                .find_map(|text| HeaderValue::from_bytes(text.as_bytes()).ok())
                .unwrap_or(HeaderValue::from_static("application/octet-stream")),
        }
    }

    /// The target of a redirect that may be followed. It must keep the method, which only 307 and 308 do. It must also
    /// keep the origin, so that no other server receives the credentials or the messages.
    pub(super) fn redirect_target(&self, response: &Response<Vec<u8>>) -> Option<Uri> {
        let location = response.headers().get(LOCATION).filter(|_| matches!(response.status().as_u16(), 307 | 308))?;
        let location = location.to_str().ok()?;
        if location.starts_with('/') && !location.starts_with("//") {
            return location.parse().ok();
        }
        let (new, old) = (location.parse::<SinkAddress>().ok()?, &self.address);
        let is_same_origin = (new.kind, new.tls, new.port) == (SinkKind::Http, old.tls, old.port)
            && new.host.eq_ignore_ascii_case(&old.host);
        is_same_origin.then(|| new.resource.parse().ok())?
    }

    /// Masks the credentials in a text from the server.
    pub(super) fn mask_secrets(&self, text: &str) -> String {
        let query = self.uri.query().filter(|query| !query.is_empty());
        let text = query.map_or_else(|| text.to_owned(), |query| text.replace(query, "***"));
        self.secrets.iter().fold(text, |text, secret| text.replace(secret, "***"))
    }
}
