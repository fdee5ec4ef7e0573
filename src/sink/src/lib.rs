//! Sinks: write batches of messages to an HTTP endpoint, a PostgreSQL database or a Kafka topic.
//!
//! This crate knows nothing about queues. The bridge reads its queue, calls [`Writer::write`], and acknowledges the
//! messages of a batch only after that has succeeded.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `record` | A message with its stable time and ID |
//! | `format` | JSON and InfluxDB line protocol, without I/O |
//! | `encoder` | Filters, maps and encodes a record |
//! | `http` | Requests, credentials, signatures and the meaning of responses |
//! | `postgres` | Transactions, the progress table and the meaning of errors |
//! | `kafka` | Records, partitions and their leaders |
//! | `parts` | Splits the results of `each` into several requests |
//! | `trial` | Previews and connection tests |
//! | `activity` | Times out a request on lack of progress |
//! | `stream` | Lets the client libraries use the broker's TCP and TLS sockets |

mod activity;
mod encoder;
mod format;
mod http;
mod kafka;
mod parts;
mod postgres;
mod record;
mod stream;
mod trial;

pub use crate::activity::slow_transit_time;
pub use crate::encoder::{BodyExpression, NotWritten};
pub use crate::http::{classify_status, quote_response};
pub use crate::trial::readable;
use nightjar_config::SettingError;
use nightjar_expression::Selector;
use nightjar_telemetry::one_line_excerpt;
pub use postgres::Progress;
pub use record::{Origin, Record};

use encoder::Encoder;
use nightjar_config::{Bridge, SinkKind, access};
use nightjar_platform::clock::Clock;
use nightjar_transport::{DialTls, Target};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A configured HTTP endpoint, database or Kafka topic to which a bridge writes.
pub struct Sink {
    bridge: Bridge,
    settings: nightjar_config::Sink,
    encoder: Result<Encoder, SettingError>,
    field_renamer: Arc<Mutex<http::FieldRenamer>>,
    /// The PostgreSQL table existed at an earlier connection. If it is missing now, the operator has dropped it.
    has_seen_table: bool,
}

/// An established connection to a sink.
pub struct Connection {
    /// At least one writer. Different writers can work concurrently.
    pub writers: Vec<Writer>,
    /// How much of the queue the database has already stored.
    pub progress: Option<Progress>,
    /// Receives the reason when the connection ends. `None` for writers that reconnect by themselves.
    pub lost: Option<oneshot::Receiver<String>>,
    /// The protocol, for the bridge's status.
    pub protocol: &'static str,
}

/// Writes batches to a sink, one at a time.
pub struct Writer {
    kind: WriterKind,
    /// The size above which the results of `each` are split. `None` if the sink does not split them.
    max_part_bytes: Option<usize>,
}

enum WriterKind {
    Http(http::Client),
    Postgres(Box<postgres::Client>),
    Kafka(Box<kafka::Client>),
}

/// Why a batch was not committed, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteError {
    /// The description of the error, without secrets.
    pub why: String,
    /// Set if the server has rejected the batch's content. Otherwise the same batch must be retried later.
    pub rejection: Option<Rejection>,
    /// How long the server asks the sink to wait.
    pub retry_after: Option<Duration>,
    /// The server has responded with this error, so the writer remains usable.
    pub is_response: bool,
    /// The indexes of the records that the server has rejected, with its reasons. Empty if it has named none.
    pub blamed: BTreeMap<usize, String>,
    /// Whether each record is committed despite the error. Empty if that is unknown.
    pub is_stored: Vec<bool>,
    /// Set if the request has begun, but the server has not completed it.
    pub interruption: Option<Interruption>,
}

/// Why a request was not completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The connection was closed.
    Closed,
    /// The sink, the server or a gateway has stopped waiting.
    TimedOut,
}

/// Why the server has rejected a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The batch contains an invalid message.
    Invalid,
    /// The batch is too large.
    TooLarge,
    /// The batch contains an invalid message, or the endpoint rejects every request.
    Ambiguous,
}

impl WriteError {
    /// An error after which the batch must be retried.
    #[must_use]
    pub fn retry(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            rejection: None,
            retry_after: None,
            is_response: false,
            blamed: BTreeMap::new(),
            is_stored: Vec::new(),
            interruption: None,
        }
    }

    fn interrupted(interruption: Interruption, why: impl Into<String>) -> Self {
        Self { interruption: Some(interruption), ..Self::retry(why) }
    }

    /// Whether the size of the batch may have caused the error.
    #[must_use]
    pub fn suggests_smaller_batch(&self) -> bool {
        self.interruption.is_some() || self.rejection == Some(Rejection::TooLarge)
    }
}

impl Sink {
    /// Prepares the sink of `bridge`, whose settings are `settings`.
    #[must_use]
    pub fn new(bridge: &Bridge, settings: &nightjar_config::Sink) -> Self {
        Self {
            bridge: bridge.clone(),
            settings: settings.clone(),
            encoder: Encoder::new(settings),
            field_renamer: Arc::default(),
            has_seen_table: false,
        }
    }

    /// Checks the settings that the configuration cannot check by itself, and reads the files with secrets.
    ///
    /// # Errors
    /// Returns the first unusable setting.
    pub fn check(&self) -> Result<(), SettingError> {
        self.encoder.as_ref().map_err(Clone::clone)?;
        match self.settings.address.kind {
            SinkKind::Http => http::Endpoint::new(&self.bridge, &self.settings).map(drop),
            SinkKind::Postgres | SinkKind::Kafka => Ok(()),
        }
    }

    /// The settings that only sinks have.
    #[must_use]
    pub fn settings(&self) -> &nightjar_config::Sink {
        &self.settings
    }

    /// Filters, maps and encodes a record. This must precede [`Writer::write`]. `max_bytes` limits the memory of the
    /// parsed payload, and that of the encoded record.
    ///
    /// # Errors
    /// When the message must not be written.
    pub fn prepare(
        &self,
        record: &mut Record,
        selector: Option<&Selector>,
        max_bytes: usize,
    ) -> Result<(), NotWritten> {
        let invalid = |(setting, problem): &SettingError| NotWritten::Expression(format!("{setting}: {problem}"));
        self.encoder.as_ref().map_err(invalid)?.encode(record, selector, max_bytes)
    }

    /// Connects, and reads the files with secrets again. `broker` distinguishes the brokers that share a database. The
    /// caller must apply a timeout.
    ///
    /// # Errors
    /// Returns a description that contains no secrets.
    pub async fn connect(&mut self, tls: Option<DialTls>, broker: u64, clock: &Clock) -> Result<Connection, String> {
        let dialer = self.new_dialer(tls);
        let max_part_bytes = self.settings.each.as_ref().map(|_| self.settings.batch_bytes as usize);
        let (writers, protocol) = match self.settings.address.kind {
            SinkKind::Postgres => {
                let connection = postgres::connect(self, &dialer, broker).await?;
                self.has_seen_table = true;
                return Ok(connection);
            }
            SinkKind::Kafka => {
                let client = kafka::Client::connect(self, dialer, true, clock).await?;
                (vec![Writer { kind: WriterKind::Kafka(Box::new(client)), max_part_bytes }], "Kafka")
            }
            SinkKind::Http => {
                let client = http::connect(self, &dialer, clock).await?;
                let writer = |_| Writer { kind: WriterKind::Http(client.clone()), max_part_bytes };
                ((0..self.settings.connection_count()).map(writer).collect(), "HTTP/1.1")
            }
        };
        Ok(Connection { writers, progress: None, lost: None, protocol })
    }

    fn new_dialer(&self, tls: Option<DialTls>) -> Dialer {
        Dialer { tls, server_name: self.bridge.server_name.clone() }
    }

    fn new_http_endpoint(&self) -> Result<http::Endpoint, String> {
        http::Endpoint::new(&self.bridge, &self.settings).map_err(|(_, problem)| problem)
    }
}

/// The transport settings for all hosts of a sink.
struct Dialer {
    tls: Option<DialTls>,
    server_name: Option<String>,
}

impl Dialer {
    fn target(&self, host: &str, port: u16) -> Target {
        Target {
            authority: if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") },
            server_name: self.server_name.as_deref().unwrap_or(host).to_owned(),
            tls: self.tls.clone(),
            path: None,
            subprotocol: "",
            max_frame: 0,
        }
    }
}

impl WriterKind {
    async fn write(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        match self {
            Self::Http(client) => client.write(batch).await,
            Self::Postgres(client) => client.write(batch, true).await,
            Self::Kafka(client) => client.write(batch).await,
        }
    }
}

impl Writer {
    /// Writes the records in order, and returns when the server has committed them. The call fails after `ack_timeout`
    /// without progress. The caller must drop the writer if it cancels the call.
    ///
    /// # Errors
    /// When the batch was rejected, or its result is unknown. The writer remains usable only after a rejection.
    pub async fn write(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        match (batch, self.max_part_bytes) {
            ([record], Some(max_bytes)) => self.kind.write_in_parts(record, max_bytes).await,
            _ => self.kind.write(batch).await,
        }
    }

    /// Whether this newly connected writer can repeat the failed write of `previous`: the server responds, and has
    /// recorded no further progress.
    pub async fn can_replace(&self, previous: &Self) -> bool {
        match (&self.kind, &previous.kind) {
            (WriterKind::Http(client), _) => client.is_responding().await,
            (WriterKind::Kafka(client), _) => client.check_leaders_reachable().is_ok(),
            (WriterKind::Postgres(new), WriterKind::Postgres(old)) => new.progress() == old.progress(),
            (WriterKind::Postgres(_), _) => false,
        }
    }

    /// Whether the sink records how far it has stored the queue. Such a sink must commit the messages in the order of
    /// the queue.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        match self.kind {
            WriterKind::Postgres(_) => true,
            WriterKind::Http(_) | WriterKind::Kafka(_) => false,
        }
    }

    /// Tests whether an [ordered](Self::is_ordered) sink would accept the records, without storing them.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub async fn probe(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        match &mut self.kind {
            WriterKind::Http(_) => Err(WriteError::retry("an HTTP request cannot be rolled back")),
            WriterKind::Kafka(_) => Err(WriteError::retry("a Kafka record cannot be rolled back")),
            WriterKind::Postgres(client) => client.write(batch, false).await,
        }
    }
}

fn load_password(bridge: &Bridge) -> Result<Option<String>, SettingError> {
    match &bridge.password {
        Some(password) => Ok(Some(password.reveal().to_owned())),
        None => read_setting_file("password_file", bridge.password_file.as_deref(), access::read_password),
    }
}

fn read_setting_file<T>(
    setting: &'static str,
    path: Option<&Path>,
    read: impl Fn(&Path) -> Result<T, String>,
) -> Result<Option<T>, SettingError> {
    path.map(|path| read(path).map_err(|problem| (setting, format!("{}: {problem}", path.display())))).transpose()
}

/// Formats an error with its causes, which often have the useful details in the client libraries.
fn format_with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
