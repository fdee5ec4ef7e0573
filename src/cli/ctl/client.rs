//! The HTTP client of the admin API. It connects to the Unix socket, or over TCP or TLS with a token.

use super::super::Failure;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use nightjar_admin::WARNING_HEADER;
use nightjar_config::{Config, Sources, shown_address};
use nightjar_platform::{net, task};
use nightjar_telemetry::percent_encode;
use nightjar_transport::{DialTls, DialTlsSettings};
use rustls_pki_types::ServerName;
use serde_json::Value;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::{TlsConnector, rustls};

/// The exit code when the requested object does not exist.
pub(super) const EXIT_NOT_FOUND: u8 = 5;
/// The exit code when the broker rejects the credentials, denies the request or rejects a published message.
pub(super) const EXIT_REFUSED: u8 = 6;
/// The exit code when the broker or a required node cannot be reached, or a response is incomplete.
pub(super) const EXIT_UNREACHABLE: u8 = 7;

/// The timeout for a complete response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for changes to users, which is longer because each new password must be hashed.
const USER_CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The idle timeout of a download. It is long because a backup waits for checkpoints, which may wait for a slow disk.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a request to a device, which exceeds the broker's limit.
const REPLY_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum length of a line in a streamed response. It fits the largest message with every character escaped.
const MAX_LINE_BYTES: usize = 3 * nightjar_mqtt::MAX_PACKET_SIZE;
/// The configuration file of the Debian package.
const DEBIAN_CONFIG_PATH: &str = "/etc/nightjar/nightjar.toml";
/// The admin socket of the Debian package. It is the last socket that is tried, and is skipped if the user has
/// specified a data directory or a configuration file other than `DEBIAN_CONFIG_PATH`.
const DEBIAN_SOCKET_PATH: &str = "/var/lib/nightjar/admin.sock";

/// The address of the admin API.
#[derive(Clone, Debug)]
enum AdminAddress {
    Unix(PathBuf),
    Tcp(Url, Option<String>),
}

/// The URL of an admin API.
#[derive(Clone, Debug)]
struct Url {
    /// The value of the `Host` header.
    host: String,
    /// The host with its port.
    authority: String,
    /// The path prefix under which a reverse proxy serves the API, without a trailing slash.
    prefix: String,
    tls: Option<(DialTls, ServerName<'static>)>,
}

impl Url {
    fn parse(text: &str, ca: Option<&Path>) -> Result<Self, Failure> {
        let invalid = || {
            failure_with_exit_code(
                2,
                format!("--url: expected http://HOST:PORT or https://HOST:PORT, found {:?}", shown_address(text)),
            )
        };
        let has_scheme = text.contains("://");
        let uri: Uri =
            if has_scheme { text.parse() } else { format!("http://{text}").parse() }.map_err(|_| invalid())?;
        let is_https = uri.scheme_str() == Some("https");
        let host = uri.authority().filter(|_| !text.contains(['@', '?', '#'])).ok_or_else(invalid)?;
        // Plain HTTP needs an explicit port, because the admin API is rarely on port 80.
        let port = uri.port_u16().or(is_https.then_some(443)).filter(|_| is_https || uri.scheme_str() == Some("http"));
        let authority = format!("{}:{}", host.host(), port.ok_or_else(invalid)?);
        let tls = match (is_https, ca) {
            (false, None) => None,
            (false, Some(_)) => return Err(failure_with_exit_code(2, "--ca: the URL must begin with https://")),
            (true, _) => {
                let name =
                    ServerName::try_from(host.host().trim_matches(['[', ']']).to_owned()).map_err(|_| invalid())?;
                let settings = DialTlsSettings { ca: ca.map(Path::to_owned), ..DialTlsSettings::default() };
                Some((
                    DialTls::new(&settings).map_err(|problem| failure_with_exit_code(2, format!("--ca: {problem}")))?,
                    name,
                ))
            }
        };
        Ok(Self { host: host.to_string(), authority, prefix: uri.path().trim_end_matches('/').to_owned(), tls })
    }
}

/// A client of the admin API.
pub(crate) struct Client {
    address: AdminAddress,
    runtime: Runtime,
    /// The cluster node to which requests are forwarded (`--node`), if any.
    pub(super) node: Option<String>,
}

/// The command-line arguments that locate the admin API.
pub(crate) struct AdminEndpoint<'a> {
    pub(crate) sources: &'a Sources,
    pub(crate) url: Option<&'a str>,
    pub(crate) ca: Option<&'a Path>,
    pub(crate) token: Option<String>,
}

fn failure_with_exit_code(code: u8, text: impl Into<String>) -> Failure {
    Failure::Answered { code, text: text.into() }
}

impl Client {
    /// Creates a client for the broker at `endpoint`. Each request opens its own connection.
    pub(crate) fn new(endpoint: AdminEndpoint<'_>) -> Result<Self, Failure> {
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(|error| Failure::Other(error.into()))?;
        Ok(Self { address: resolve_address(endpoint, &runtime)?, runtime, node: None })
    }

    /// Sends a request and returns the JSON body of the response.
    pub(crate) fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
        self.call_raw(method, path, body.map(|body| body.to_string().into()))
    }

    /// Like [`call`](Self::call), with a body that is already JSON text.
    pub(super) fn call_raw(&self, method: Method, path: &str, body: Option<Bytes>) -> Result<Value, Failure> {
        parse_json_response(self.send_and_read_body(method, &with_node_parameter(self.node.as_deref(), path), body)?)
    }

    /// Fetches JSON from `node`, ignoring `--node`. With `None`, the node that receives the request answers it.
    pub(super) fn get_from_node(&self, node: Option<&str>, path: &str) -> Result<Value, Failure> {
        parse_json_response(self.send_and_read_body(Method::GET, &with_node_parameter(node, path), None)?)
    }

    /// Sends a request and returns the status and body of the response, even for an error status.
    pub(crate) fn request_status_and_body(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Bytes), Failure> {
        self.send_and_read_body(
            method,
            &with_node_parameter(self.node.as_deref(), path),
            body.map(|body| body.to_string().into()),
        )
    }

    fn send_and_read_body(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<(StatusCode, Bytes), Failure> {
        let limit = match path {
            "/api/v1/request" => REPLY_TIMEOUT,
            _ if path.starts_with("/api/v1/dynsec") && body.is_some() => USER_CHANGE_TIMEOUT,
            _ => RESPONSE_TIMEOUT,
        };
        self.runtime.block_on(async {
            let round_trip = async {
                let response = self.send(method, path, body).await?;
                let status = response.status();
                for warning in response.headers().get_all(WARNING_HEADER) {
                    eprintln!("warning: {}", warning.to_str().unwrap_or_default());
                }
                let bytes = response.into_body().collect().await.map_err(|error| self.incomplete_response(&error))?;
                Ok((status, bytes.to_bytes()))
            };
            task::timeout(limit, round_trip)
                .await
                .unwrap_or_else(|_| Err(failure_with_exit_code(EXIT_UNREACHABLE, "the request timed out")))
        })
    }

    /// Sends a request, and calls `each` for every line of the response as it arrives, while `each` returns true.
    /// Returns whether the response has ended first. The method is POST if there is a body.
    pub(super) fn read_lines(
        &self,
        path: &str,
        body: Option<&Value>,
        mut each: impl FnMut(&str) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        self.runtime.block_on(async {
            let method = if body.is_some() { Method::POST } else { Method::GET };
            let mut response = self.begin_stream(method, path, body.map(|body| body.to_string().into())).await?;
            let mut line = Vec::new();
            while let Some(frame) = response.body_mut().frame().await {
                let frame = frame.map_err(|error| self.incomplete_response(&error))?;
                for part in frame.data_ref().into_iter().flat_map(|data| data.split_inclusive(|byte| *byte == b'\n')) {
                    line.extend_from_slice(part);
                    if line.len() > MAX_LINE_BYTES {
                        return Err(failure_with_exit_code(1, "the broker's response contains an unterminated line"));
                    }
                    if part.ends_with(b"\n") && !each(String::from_utf8_lossy(&std::mem::take(&mut line)).trim_end())? {
                        return Ok(false);
                    }
                }
            }
            Ok(true)
        })
    }

    /// Sends a POST request, and passes each chunk of the response to `each`, with the total size from the header
    /// `size_header`.
    pub(crate) fn download(
        &self,
        path: &str,
        size_header: &str,
        mut each: impl FnMut(&[u8], u64) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.runtime.block_on(async {
            let mut response = self.begin_stream(Method::POST, path, None).await?;
            let expected = response.headers().get(size_header).and_then(|number| number.to_str().ok()?.parse().ok());
            let expected = expected.unwrap_or_default();
            loop {
                let frame = task::timeout(STREAM_IDLE_TIMEOUT, response.body_mut().frame()).await;
                let Some(frame) = frame.map_err(|_| {
                    failure_with_exit_code(EXIT_UNREACHABLE, "timed out waiting for more data from the broker")
                })?
                else {
                    return Ok(());
                };
                let frame = frame.map_err(|error| self.incomplete_response(&error))?;
                each(frame.data_ref().map_or(&[][..], |data| data), expected)?;
            }
        })
    }

    /// Sends a request and returns the response with its body unread. Fails for an error status.
    async fn begin_stream(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Response<Incoming>, Failure> {
        let response = self.send(method, &with_node_parameter(self.node.as_deref(), path), body).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let bytes = response.into_body().collect().await.map_err(|error| self.incomplete_response(&error))?.to_bytes();
        Err(failure_from_response(status, &serde_json::from_slice(&bytes).unwrap_or(Value::Null)))
    }

    async fn send(&self, method: Method, path: &str, body: Option<Bytes>) -> Result<Response<Incoming>, Failure> {
        let mut request = Request::builder().method(method);
        match &self.address {
            AdminAddress::Unix(_) => request = request.uri(path).header("Host", "localhost"),
            AdminAddress::Tcp(url, token) => {
                request = request.uri(format!("{}{path}", url.prefix)).header("Host", &url.host);
                if let Some(token) = token {
                    request = request.header("Authorization", format!("Bearer {token}").into_bytes());
                }
            }
        }
        let bytes = match body {
            Some(body) => {
                request = request.header("Content-Type", "application/json");
                body
            }
            None => Bytes::new(),
        };
        let request = request.body(Full::new(bytes)).map_err(|error| Failure::Other(error.into()))?;
        match &self.address {
            AdminAddress::Unix(path) => {
                let stream = net::connect_unix(path).await.map_err(|error| self.connect_failure(&error))?;
                self.send_over_connection(TokioIo::new(stream), request).await
            }
            AdminAddress::Tcp(Url { authority, tls, .. }, _) => {
                let stream = net::connect(authority).await.map_err(|error| self.connect_failure(&error))?;
                let Some((tls, name)) = tls else {
                    return self.send_over_connection(TokioIo::new(stream), request).await;
                };
                let stream = TlsConnector::from(tls.client_config()).connect(name.clone(), stream).await;
                self.send_over_connection(
                    TokioIo::new(stream.map_err(|error| tls_failure(authority, &error))?),
                    request,
                )
                .await
            }
        }
    }

    async fn send_over_connection<I>(&self, io: I, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, Failure>
    where
        I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    {
        let (mut sender, connection) = http1::handshake(io).await.map_err(|error| self.incomplete_response(&error))?;
        // The connection's task exits when the request is complete.
        task::spawn(connection);
        sender.send_request(request).await.map_err(|error| self.incomplete_response(&error))
    }

    fn connect_failure(&self, error: &io::Error) -> Failure {
        let address = match &self.address {
            AdminAddress::Unix(path) => path.display().to_string(),
            AdminAddress::Tcp(url, _) => url.authority.clone(),
        };
        let hint = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                "run this command with sudo or as the broker's user, or use --url with a token"
            }
            _ => {
                "is the broker running? Specify its data directory with --data or --config, or its admin address with --url"
            }
        };
        failure_with_exit_code(EXIT_UNREACHABLE, format!("cannot reach the broker at {address}: {error}; {hint}"))
    }

    fn incomplete_response(&self, error: &dyn std::error::Error) -> Failure {
        failure_with_exit_code(EXIT_UNREACHABLE, format!("the broker's response is incomplete: {error}"))
    }
}

fn tls_failure(authority: &str, error: &io::Error) -> Failure {
    let hint = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => {
            "name the server's CA with --ca, and use a host name that is in its certificate"
        }
        _ => "if the broker has no admin.certificate, use http://",
    };
    failure_with_exit_code(EXIT_UNREACHABLE, format!("the TLS handshake with {authority} failed: {error}; {hint}"))
}

/// Adds the query parameter that forwards the request to `node`.
fn with_node_parameter(node: Option<&str>, path: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    node.map_or_else(|| path.to_owned(), |node| format!("{path}{separator}node={}", percent_encode(node)))
}

fn parse_json_response((status, bytes): (StatusCode, Bytes)) -> Result<Value, Failure> {
    let value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
    if status.is_success() { Ok(value) } else { Err(failure_from_response(status, &value)) }
}

/// Converts an error response to a failure with its exit code.
fn failure_from_response(status: StatusCode, value: &Value) -> Failure {
    let mut text = value.get("error").and_then(Value::as_str).unwrap_or_default().to_owned();
    for mistake in value.get("mistakes").and_then(Value::as_array).into_iter().flatten() {
        text += &format!("\n{}", mistake.as_str().unwrap_or_default());
    }
    if text.is_empty() {
        text = format!("the broker returned HTTP {status}");
    }
    if status == StatusCode::UNAUTHORIZED {
        text += "\nPass an API key, or this node's admin token, with --token-file";
    }
    let code = match status {
        StatusCode::NOT_FOUND => EXIT_NOT_FOUND,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => EXIT_REFUSED,
        _ => 1,
    };
    failure_with_exit_code(code, text)
}

fn resolve_address(endpoint: AdminEndpoint<'_>, runtime: &Runtime) -> Result<AdminAddress, Failure> {
    let AdminEndpoint { sources, url, ca, token } = endpoint;
    if let Some(url) = url {
        return Ok(AdminAddress::Tcp(Url::parse(url, ca)?, token));
    }
    // Tolerate configuration errors, because the file may have become invalid since the broker loaded it.
    let (config, mistakes) = match Config::load_partly(sources) {
        Ok((loaded, mistakes)) => (Some(loaded.config), mistakes),
        Err(mistakes) => (None, mistakes),
    };
    let sockets = candidate_socket_paths(sources, config.as_ref());
    let mut forbidden = None;
    for socket in &sockets {
        match runtime.block_on(net::connect_unix(socket)).map_err(|error| error.kind()) {
            // `WouldBlock` means that a broker is listening, but its accept backlog is full.
            Ok(_) | Err(io::ErrorKind::WouldBlock) => return Ok(AdminAddress::Unix(socket.clone())),
            Err(io::ErrorKind::PermissionDenied) => forbidden = forbidden.or(Some(socket)),
            Err(_) => {}
        }
    }
    if let (Some(admin), Some(token)) = (config.map(|config| config.admin), token)
        && let Some(address) = admin.address
    {
        let scheme = if admin.certificate.is_empty() { "http" } else { "https" };
        return Ok(AdminAddress::Tcp(Url::parse(&format!("{scheme}://{address}"), ca)?, Some(token)));
    }
    // No socket is reachable. Return one anyway, so that the first request fails with a specific error.
    let fallback_socket = forbidden.or(sockets.first().filter(|_| mistakes.0.is_empty()));
    let invalid_config =
        || Failure::Input(format!("{mistakes}\nthe configuration is invalid, and no running broker was found").into());
    fallback_socket.map(|socket| AdminAddress::Unix(socket.clone())).ok_or_else(invalid_config)
}

/// The possible paths of the broker's admin socket, most likely first.
fn candidate_socket_paths(sources: &Sources, config: Option<&Config>) -> Vec<PathBuf> {
    let configured = config.and_then(|config| config.admin.socket.as_deref()).filter(|path| *path != "off");
    let data = config.map(|config| &config.node.data).or(sources.data.as_ref());
    let is_package = sources.data.is_none() && sources.file().is_none_or(|file| file == Path::new(DEBIAN_CONFIG_PATH));
    let all = [configured.map(PathBuf::from), data.map(|data| data.join("admin.sock"))];
    all.into_iter().flatten().chain(is_package.then(|| DEBIAN_SOCKET_PATH.into())).collect()
}
