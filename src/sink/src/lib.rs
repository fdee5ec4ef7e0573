//! Sinks: write batches of messages to an HTTP endpoint or a PostgreSQL database.
//!
//! This crate knows nothing about queues. The bridge reads its queue, calls [`Writer::write`], and acknowledges the
//! messages of a batch only after that has succeeded.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `record` | A message with its stable time and ID |
//! | `format` | JSON and InfluxDB line protocol, without I/O |
//! | `http` | Requests, credentials, signatures and the meaning of responses |
//! | `postgres` | Transactions, the progress table and the meaning of errors |
//! | `stream` | Lets the client libraries use the broker's TCP and TLS sockets |

mod compat;
mod format;
mod http;
mod postgres;
mod record;
mod stream;

pub use postgres::Progress;
pub use record::{Origin, Record};

use format::Encoder;
use nightjar_config::internal::Bridge;
use nightjar_config::{SinkKind, access};
use nightjar_platform::clock::Clock;
use nightjar_transport::{DialTls, Target};
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;

/// The longest text from a server that an error quotes, in characters.
const MAX_QUOTED_CHARS: usize = 300;

/// An invalid setting: its name and the problem.
pub type SettingError = (&'static str, String);

/// A configured endpoint or database.
pub struct Sink {
    bridge: Bridge,
    settings: nightjar_config::Sink,
    encoder: Encoder,
    /// The table existed at an earlier connection. If it is missing now, the operator has dropped it.
    has_seen_table: bool,
}

/// An established connection to a sink.
#[non_exhaustive]
pub struct Connection {
    /// At least one writer. Different writers can work concurrently.
    pub writers: Vec<Writer>,
    /// What the database has stored already.
    pub progress: Option<Progress>,
    /// Reports why the connection has ended. HTTP writers reconnect by themselves, and have none.
    pub lost: Option<oneshot::Receiver<String>>,
    /// The protocol, for the bridge's status.
    pub protocol: &'static str,
}

/// Writes one batch at a time.
pub struct Writer(WriterKind);

enum WriterKind {
    Http(http::Client),
    Postgres(Box<postgres::Client>),
}

/// Why a batch was not committed, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteError {
    /// The description, without secrets.
    pub why: String,
    /// Set if the server has rejected the batch's content. Otherwise the same batch must be retried later.
    pub rejection: Option<Rejection>,
    /// How long the server asks the sink to wait.
    pub retry_after: Option<Duration>,
    /// The server has responded with this error, so the writer remains usable.
    #[doc(hidden)]
    pub is_response: bool,
}

/// What is known about a rejected batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// It contains an invalid message.
    Invalid,
    /// It is too large.
    TooLarge,
    /// It contains an invalid message, or the endpoint rejects every request.
    Ambiguous,
}

impl WriteError {
    /// An error after which the batch must be retried.
    #[must_use]
    pub fn retry(why: impl Into<String>) -> Self {
        Self { why: why.into(), rejection: None, retry_after: None, is_response: false }
    }
}

impl Sink {
    /// Prepares the sink of `bridge`, whose settings are `settings`.
    #[must_use]
    #[doc(hidden)]
    pub fn for_bridge(bridge: &Bridge, settings: &nightjar_config::Sink) -> Self {
        let encoder = Encoder::new(settings);
        Self { bridge: bridge.clone(), settings: settings.clone(), encoder, has_seen_table: false }
    }

    /// Checks the settings that the configuration cannot check by itself, and reads the files with secrets.
    ///
    /// # Errors
    /// With the first setting that cannot be used.
    pub fn check(&self) -> Result<(), SettingError> {
        if let Some(template) = &self.settings.influx_topic {
            format::influx::check_template(template).map_err(|problem| ("influx_topic", problem))?;
        }
        if self.settings.address.kind == SinkKind::Http {
            http::Endpoint::new(&self.bridge, &self.settings)?;
        }
        Ok(())
    }

    /// The settings that only sinks have.
    #[must_use]
    pub fn settings(&self) -> &nightjar_config::Sink {
        &self.settings
    }

    /// Encodes a record in the sink's format. This must precede [`Writer::write`].
    ///
    /// # Errors
    /// When the format cannot represent the message.
    pub fn encode(&self, record: &mut Record) -> Result<(), &'static str> {
        record.encoded = self.encoder.encode(record)?;
        Ok(())
    }

    /// Connects, and reads the files with secrets again. `broker` distinguishes the brokers that share a database. The
    /// caller limits the time.
    ///
    /// # Errors
    /// With a description that contains no secrets.
    pub async fn connect(&mut self, tls: Option<DialTls>, broker: u64, clock: &Clock) -> Result<Connection, String> {
        let address = &self.settings.address;
        let target = Target {
            authority: address.authority(),
            server_name: self.bridge.server_name.clone().unwrap_or_else(|| address.host.clone()),
            tls,
            path: None,
            subprotocol: "",
            max_frame: 0,
        };
        if address.kind == SinkKind::Postgres {
            let connection = postgres::connect(self, &target, broker).await?;
            self.has_seen_table = true;
            return Ok(connection);
        }
        let endpoint = http::Endpoint::new(&self.bridge, &self.settings).map_err(|(_, problem)| problem)?;
        let client = http::connect(endpoint, target, clock).await?;
        let writers = (0..self.settings.connection_count()).map(|_| Writer(WriterKind::Http(client.clone()))).collect();
        Ok(Connection { writers, progress: None, lost: None, protocol: "HTTP/1.1" })
    }
}

impl Writer {
    /// Writes the records in order, and returns when the server has committed them. The caller limits the time. If it
    /// cancels the call, it must drop the writer.
    ///
    /// # Errors
    /// When the batch was rejected, or its result is unknown. The writer remains usable only after a rejection.
    pub async fn write(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        match &mut self.0 {
            WriterKind::Http(client) => client.write(batch).await,
            WriterKind::Postgres(client) => client.write(batch, true).await,
        }
    }

    /// Whether the sink records a position, so that it must commit the messages in the order of the queue.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        matches!(self.0, WriterKind::Postgres(_))
    }

    /// Tests whether an [ordered](Self::is_ordered) sink would accept the records, without storing them.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub async fn probe(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        match &mut self.0 {
            WriterKind::Http(_) => Err(WriteError::retry("an HTTP request cannot be rolled back")),
            WriterKind::Postgres(client) => client.write(batch, false).await,
        }
    }
}

fn password(bridge: &Bridge) -> Result<Option<String>, SettingError> {
    match &bridge.password {
        Some(password) => Ok(Some(password.reveal().to_owned())),
        None => read_file("password_file", bridge.password_file.as_deref(), access::read_password),
    }
}

fn read_file<T>(
    setting: &'static str,
    path: Option<&Path>,
    read: impl Fn(&Path) -> Result<T, String>,
) -> Result<Option<T>, SettingError> {
    path.map(|path| read(path).map_err(|problem| (setting, format!("{}: {problem}", path.display())))).transpose()
}

/// A server's text on one line and with a bounded length.
fn excerpt(text: &str) -> String {
    let printable = |character: char| if character.is_control() { ' ' } else { character };
    text.trim().chars().map(printable).take(MAX_QUOTED_CHARS).collect()
}

/// An error with its causes. The client libraries put the useful part there.
fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
