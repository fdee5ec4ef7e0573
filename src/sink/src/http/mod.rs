//! The HTTP sink: one POST request per batch, on persistent connections.
//!
//! It always connects to the configured host. It uses no proxy, and follows redirects only within the same origin.

mod body;
mod endpoint;
mod names;
mod report;
mod response;
mod signature;

pub(crate) use endpoint::Endpoint;
pub(crate) use names::FieldRenamer;
pub use response::{classify_status, quote_response};

use crate::activity::Activity;
use crate::format::lines;
use crate::stream::Stream;
use crate::{Dialer, Interruption, Record, Sink, WriteError, format_with_causes, one_line_excerpt};
use body::RequestBody;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use nightjar_config::SinkFormat;
use nightjar_platform::clock::Clock;
use nightjar_platform::task::{self, AbortOnDrop};
use nightjar_transport::{Target, dial};
use parking_lot::Mutex;
use report::ServerError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const MAX_REDIRECTS: usize = 3;
/// The limit for a response body, in which InfluxDB 3 lists every rejected line. A longer body is not read to its end,
/// and its connection is closed.
const MAX_RESPONSE_BODY_BYTES: usize = 1 << 20;
/// The maximum number of times that one batch is resent with renamed fields. Most servers report one conflict per
/// response.
const MAX_RESENDS_AFTER_RENAME: usize = 100;
/// InfluxDB's error mentions one of these words if the address lacks a query parameter.
const MISSING_PARAMETER_WORDS: [&str; 5] = ["database", "bucket", "orgID", "'db'", "precision"];
/// The timeout for a response body. The status alone shows whether the batch was accepted, so a slow body must not
/// delay the sink.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends one request at a time. The clients of a sink share their connections, and open one only if none is idle.
#[derive(Clone)]
pub(crate) struct Client {
    endpoint: Arc<Endpoint>,
    target: Target,
    clock: Clock,
    idle_connections: Arc<Mutex<Vec<HttpConnection>>>,
    field_renamer: Arc<Mutex<FieldRenamer>>,
}

struct HttpConnection {
    sender: SendRequest<RequestBody>,
    activity: Activity,
    _driver: AbortOnDrop,
}

/// Creates a client after checking that the endpoint is reachable.
pub(crate) async fn connect(sink: &Sink, dialer: &Dialer, clock: &Clock) -> Result<Client, String> {
    let (endpoint, address, names) =
        (sink.new_http_endpoint()?, &sink.settings.address, Arc::clone(&sink.field_renamer));
    let target = dialer.target(&address.host, address.port);
    let client = Client {
        endpoint: Arc::new(endpoint),
        target,
        clock: clock.clone(),
        idle_connections: Arc::default(),
        field_renamer: names,
    };
    // This connection is not kept, because a single-threaded server would wait for its request and serve no other
    // client.
    client.dial().await?;
    Ok(client)
}

impl Client {
    pub(crate) async fn write(&self, batch: &[&Record]) -> Result<(), WriteError> {
        let encode = || Bytes::from(self.field_renamer.lock().rename_fields(self.endpoint.encode_body(batch)));
        let (mut body, mut renames, mut has_set_types) = (encode(), 0, false);
        loop {
            let response = self.post_following_redirects(batch, body.clone()).await?;
            let error = match response::classify_response(&response, &self.endpoint, self.clock.now()) {
                Err(error) if self.endpoint.format == SinkFormat::Influx => error,
                result => return result,
            };
            let reports = report::parse_errors(response.body());
            self.learn_field_conflicts(&reports, &body, renames == 0);
            // Resending is safe, because points that a partial write has stored are overwritten with the same values.
            let renamed = encode();
            // InfluxDB 1 and 2 do not name a new field that has several types within the request. Writing only the
            // lines with its first type fixes that type, so that the next error names the field.
            if renamed == body
                && !has_set_types
                && reports.iter().any(|report| report.text.contains("field type conflict"))
                && let Some(first) = lines::without_type_conflicts(&String::from_utf8_lossy(&body))
            {
                self.post_following_redirects(batch, first.into()).await?;
                has_set_types = true;
                continue;
            }
            if renamed == body || renames == MAX_RESENDS_AFTER_RENAME {
                let blamed = if renamed == body { self.rejected_records(batch, &reports) } else { BTreeMap::new() };
                return Err(WriteError { blamed, ..error });
            }
            (body, renames, has_set_types) = (renamed, renames + 1, false);
        }
    }

    /// Checks the credentials and the address with an empty write. Returns false if the format has no such request.
    pub(crate) async fn check_credentials(&self) -> Result<bool, WriteError> {
        if self.endpoint.format != SinkFormat::Influx {
            return Ok(false);
        }
        match self.write(&[]).await {
            Err(error)
                if error.rejection.is_none() || MISSING_PARAMETER_WORDS.iter().any(|part| error.why.contains(part)) =>
            {
                Err(error)
            }
            // Some servers reject an empty body, after they have accepted the credentials.
            _ => Ok(true),
        }
    }

    /// Whether the server responds with any status. A connection alone may have reached only a proxy.
    pub(crate) async fn is_responding(&self) -> bool {
        self.send_request(&self.endpoint.build_ping(), &[]).await.is_ok()
    }

    fn learn_field_conflicts(&self, reports: &[ServerError], body: &[u8], may_log: bool) {
        let (body, mut names) = (String::from_utf8_lossy(body), self.field_renamer.lock());
        let lines: Vec<&str> = body.split_terminator('\n').collect();
        let fields: Vec<String> = reports.iter().filter_map(|report| names.learn_conflict(report, &lines)).collect();
        if may_log && !fields.is_empty() {
            let (bridge, fields) = (&self.endpoint.bridge_name, one_line_excerpt(&fields.join(" ")));
            tracing::info!(bridge, fields, "fields exist with another type: the sink appends the type to their names");
        }
    }

    /// The indexes of the records whose lines the server has rejected, with its error messages.
    fn rejected_records(&self, batch: &[&Record], reports: &[ServerError]) -> BTreeMap<usize, String> {
        let lines = |index: usize| batch[index].body().iter().filter(|byte| **byte == b'\n').map(move |_| index);
        let records: Vec<usize> = (0..batch.len()).flat_map(lines).collect();
        let blame = |report: &ServerError| {
            Some((*records.get(report.line_index?)?, one_line_excerpt(&self.endpoint.mask_secrets(&report.text))))
        };
        reports.iter().filter_map(blame).collect()
    }

    async fn post_following_redirects(&self, batch: &[&Record], body: Bytes) -> Result<Response<Vec<u8>>, WriteError> {
        let mut request = self.endpoint.build_request(batch, body, self.clock.now());
        let mut redirects = 0;
        loop {
            let response = self.send_request(&request, batch).await?;
            match self.endpoint.redirect_target(&response).filter(|_| redirects < MAX_REDIRECTS) {
                Some(uri) => *request.uri_mut() = uri,
                None => return Ok(response),
            }
            redirects += 1;
        }
    }

    async fn send_request(
        &self,
        request: &Request<RequestBody>,
        batch: &[&Record],
    ) -> Result<Response<Vec<u8>>, WriteError> {
        // A server may close an idle connection at any moment, so a request that fails on one is retried on a new
        // connection.
        let idle = self.idle_connections.lock().pop();
        if let Some(connection) = idle {
            match self.send_on_connection(connection, request, batch).await {
                Err(WriteError { interruption: Some(Interruption::Closed), .. }) => {}
                result => return result,
            }
        }
        self.send_on_connection(self.dial().await.map_err(WriteError::retry)?, request, batch).await
    }

    async fn send_on_connection(
        &self,
        mut connection: HttpConnection,
        request: &Request<RequestBody>,
        batch: &[&Record],
    ) -> Result<Response<Vec<u8>>, WriteError> {
        let closed = |error: hyper::Error| {
            WriteError::interrupted(Interruption::Closed, format!("the request failed: {}", format_with_causes(&error)))
        };
        let exchange = async {
            connection.sender.ready().await.map_err(closed)?;
            connection.sender.send_request(request.clone()).await.map_err(closed)
        };
        let (head, incoming) =
            connection.activity.watch(self.endpoint.ack_timeout, batch, exchange).await?.into_parts();
        let mut body = Vec::new();
        if task::timeout(RESPONSE_BODY_TIMEOUT, read_body(incoming, &mut body)).await == Ok(true) {
            self.idle_connections.lock().push(connection);
        }
        Ok(Response::from_parts(head, body))
    }

    async fn dial(&self) -> Result<HttpConnection, String> {
        let dialed = task::timeout(self.endpoint.connect_timeout, dial(&self.target)).await;
        let socket = dialed.map_err(|_| "connection timed out".to_owned())?.map_err(|error| error.to_string())?;
        let activity = Activity::default();
        let (sender, connection) = handshake(TokioIo::new(Stream(socket, activity.clone())))
            .await
            .map_err(|error| format_with_causes(&error))?;
        // A failure of the connection is ignored here, because the next request reports it.
        Ok(HttpConnection { sender, activity, _driver: task::spawn_owned(async move { drop(connection.await) }) })
    }
}

/// Reads up to [`MAX_RESPONSE_BODY_BYTES`] of a response into `body`. Returns whether the body is complete.
async fn read_body(mut incoming: Incoming, body: &mut Vec<u8>) -> bool {
    while body.len() < MAX_RESPONSE_BODY_BYTES {
        match incoming.frame().await {
            Some(Ok(frame)) => body.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
            end => return end.is_none(),
        }
    }
    false
}
