//! Runs queries on PostgreSQL.
//!
//! A query is one exchange with an unnamed statement and results as text, so it works with every column type and
//! through PgBouncer. tokio-postgres cannot do that: it looks up an enum or `citext` column with a named statement,
//! which waits forever behind a large result. This module therefore uses that library's protocol layer.

use super::MAX_ROWS;
use super::connections::{Failure, authority, describe_error, sql_key_pair, tls_config};
use super::query::Dialect;
use super::sql::{Driver, NO_TLS_ERROR, Row, too_many_rows};
use crate::FileError;
use bytes::BytesMut;
use data_encoding::HEXLOWER;
use fallible_iterator::FallibleIterator as _;
use nightjar_config::{self as config, DatabaseUrl};
use nightjar_platform::net;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use postgres_protocol::{IsNull, Oid};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

/// The errors for a parameter that no value of its column can equal, such as a name that is compared with a UUID.
const IMPOSSIBLE_VALUE_CODES: [&str; 5] = ["22P02", "22P05", "22001", "22003", "22021"];
/// The errors for a column that is missing, ambiguous, not grouped or not readable.
const UNUSABLE_COLUMN_CODES: [&str; 4] = ["42703", "42702", "42803", "42501"];
const MAX_MESSAGE_BYTES: i32 = 16 << 20;

// The types whose text needs a conversion.
const BOOL: Oid = 16;
const BYTEA: Oid = 17;
const PADDED_TEXT: Oid = 1042;

pub(super) struct Postgres {
    user: String,
    password: Option<Zeroizing<String>>,
    /// The optional parameters of the startup message.
    parameters: Vec<(&'static str, String)>,
    tls: Option<Arc<ClientConfig>>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    received: BytesMut,
    authority: String,
    /// The process ID and the secret with which a query is cancelled.
    cancel_key: (i32, i32),
}

/// The parts of an error that are safe to show. The field DETAIL is left out, because it can quote entire rows.
#[derive(Default)]
struct ServerError {
    is_fatal: bool,
    code: String,
    message: String,
    has_context: bool,
}

impl ServerError {
    fn read(body: &ErrorResponseBody) -> io::Result<Self> {
        body.fields().fold(Self::default(), |mut error, field| {
            let text = String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'V' => error.is_fatal = text != "ERROR",
                b'C' => error.code = text,
                b'M' => error.message = text,
                b'W' => error.has_context = true,
                _ => {}
            }
            Ok(error)
        })
    }

    fn describe(&self) -> String {
        format!("PostgreSQL error {}: {}", self.code, self.message)
    }

    fn into_failure(self) -> Failure {
        match &*self.code {
            // Only a parameter's error has a context. The others are mistakes in the query or in the table.
            code if IMPOSSIBLE_VALUE_CODES.contains(&code) && self.has_context => Failure::Value(self.describe()),
            code if UNUSABLE_COLUMN_CODES.contains(&code) => Failure::Column(self.describe()),
            _ => Failure::Query(self.describe()),
        }
    }
}

impl Connection {
    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        write(&mut bytes)?;
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }

    async fn receive(&mut self) -> io::Result<Message> {
        loop {
            if Header::parse(&self.received)?.is_some_and(|header| header.len() > MAX_MESSAGE_BYTES) {
                return Err(io::Error::other("the response exceeds 16 MiB, or the server is not PostgreSQL"));
            }
            if let Some(message) = Message::parse(&mut self.received)? {
                return Ok(message);
            }
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::Error::other("the server has closed the connection"));
            }
        }
    }

    /// The outer error means that the connection is lost.
    async fn query(&mut self, text: &str, values: &[Option<&str>]) -> io::Result<Result<Vec<Row>, Failure>> {
        self.send(|bytes| {
            // The server infers the type of each parameter from the query.
            frontend::parse("", text, [], bytes)?;
            let write = |value: &Option<&str>, bytes: &mut BytesMut| {
                bytes.extend_from_slice(value.unwrap_or_default().as_bytes());
                Ok(if value.is_some() { IsNull::No } else { IsNull::Yes })
            };
            frontend::bind("", "", [], values, write, [], bytes)
                .map_err(|_| io::Error::other("too many parameters"))?;
            frontend::describe(b'P', "", bytes)?;
            frontend::execute("", 0, bytes)?;
            frontend::sync(bytes);
            Ok(())
        })
        .await?;
        let (mut columns, mut rows, mut failure) = (Vec::new(), Vec::new(), None);
        loop {
            match self.receive().await? {
                Message::RowDescription(body) => {
                    columns = body
                        .fields()
                        .map(|field| Ok((field.name().to_ascii_lowercase(), field.type_oid())))
                        .collect()?;
                }
                Message::DataRow(_) if rows.len() == MAX_ROWS => return Ok(Err(too_many_rows())),
                Message::DataRow(body) => {
                    let ranges: Vec<_> = body.ranges().collect()?;
                    let cells = columns.iter().zip(ranges).map(|((name, kind), range)| {
                        (name.clone(), range.map(|range| convert(*kind, &body.buffer()[range])))
                    });
                    rows.push(Row(cells.collect()));
                }
                Message::ErrorResponse(body) => match ServerError::read(&body)? {
                    error if error.is_fatal => return Err(io::Error::other(error.describe())),
                    error => failure = Some(error.into_failure()),
                },
                Message::ReadyForQuery(_) => return Ok(failure.map_or(Ok(rows), Err)),
                _ => {}
            }
        }
    }
}

fn convert(kind: Oid, text: &[u8]) -> Vec<u8> {
    match kind {
        BOOL => (text == b"t").to_string().into_bytes(),
        BYTEA => text.strip_prefix(b"\\x").and_then(|hex| HEXLOWER.decode(hex).ok()).unwrap_or_else(|| text.to_vec()),
        PADDED_TEXT => text.trim_ascii_end().to_vec(),
        _ => text.to_vec(),
    }
}

impl Postgres {
    pub(super) fn new(settings: &config::Auth, DatabaseUrl { address, .. }: &DatabaseUrl) -> Result<Self, FileError> {
        let database = Some(address.resource.clone()).filter(|name| !name.is_empty());
        let parameters = [("database", database), ("options", address.options.clone())];
        let password = settings.sql_password.as_ref().map(|secret| secret.reveal());
        let password = password.or(address.password.as_deref().map(String::as_str));
        let tls = address.tls.then(|| tls_config("auth.sql_ca", settings.sql_ca.as_deref(), sql_key_pair(settings)?));
        Ok(Self {
            user: address.user.clone().unwrap_or_default(),
            password: password.map(|text| text.to_owned().into()),
            parameters: parameters.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
            tls: tls.transpose()?,
        })
    }

    async fn open(&self, host: &str, authority: String) -> io::Result<Connection> {
        let mut socket = net::connect(&authority).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(socket),
            Some(tls) => {
                let mut request = BytesMut::new();
                frontend::ssl_request(&mut request);
                socket.write_all(&request).await?;
                if socket.read_u8().await? != b'S' {
                    return Err(io::Error::other(NO_TLS_ERROR));
                }
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(Arc::clone(tls)).connect(name, socket).await?)
            }
        };
        let mut connection = Connection { stream, received: BytesMut::new(), authority, cancel_key: (0, 0) };
        self.log_in(&mut connection).await?;
        Ok(connection)
    }

    async fn log_in(&self, connection: &mut Connection) -> io::Result<()> {
        let fixed = [("user", &*self.user), ("application_name", "nightjar logins"), ("client_encoding", "UTF8")];
        let parameters = fixed.into_iter().chain(self.parameters.iter().map(|(name, value)| (*name, &**value)));
        connection.send(|bytes| frontend::startup_message(parameters, bytes)).await?;
        let password = || {
            let missing = || io::Error::other("the server requires a password: set auth.sql_password");
            self.password.as_deref().map(String::as_bytes).ok_or_else(missing)
        };
        // Set until the server has proved that it knows the password too.
        let mut scram: Option<ScramSha256> = None;
        loop {
            match (connection.receive().await?, &mut scram) {
                (Message::AuthenticationCleartextPassword, None) => {
                    connection.send(|bytes| frontend::password_message(password()?, bytes)).await?;
                }
                (Message::AuthenticationMd5Password(body), None) => {
                    let hash = md5_hash(self.user.as_bytes(), password()?, body.salt());
                    connection.send(|bytes| frontend::password_message(hash.as_bytes(), bytes)).await?;
                }
                (Message::AuthenticationSasl(_), None) => {
                    let first = scram.insert(ScramSha256::new(password()?, ChannelBinding::unsupported())).message();
                    connection.send(|bytes| frontend::sasl_initial_response(SCRAM_SHA_256, first, bytes)).await?;
                }
                (Message::AuthenticationSaslContinue(body), Some(exchange)) => {
                    exchange.update(body.data())?;
                    connection.send(|bytes| frontend::sasl_response(exchange.message(), bytes)).await?;
                }
                (Message::AuthenticationSaslFinal(body), Some(exchange)) => {
                    exchange.finish(body.data())?;
                    scram = None;
                }
                (Message::BackendKeyData(body), None) => connection.cancel_key = (body.process_id(), body.secret_key()),
                (Message::AuthenticationOk | Message::ParameterStatus(_) | Message::NoticeResponse(_), None) => {}
                (Message::ReadyForQuery(_), None) => return Ok(()),
                (Message::ErrorResponse(body), _) => {
                    return Err(io::Error::other(ServerError::read(&body)?.describe()));
                }
                _ => {
                    return Err(io::Error::other(
                        "the server's login method is not supported: use scram-sha-256 or cert",
                    ));
                }
            }
        }
    }
}

impl Driver for Postgres {
    const DIALECT: Dialect = Dialect::Postgres;
    type Connection = Connection;

    async fn connect(&self, host: &str, port: u16) -> Result<Connection, String> {
        self.open(host, authority(host, port)).await.map_err(|error| describe_error(&error, "auth.sql_ca"))
    }

    async fn query(connection: &mut Connection, text: &str, values: &[Option<&str>]) -> Result<Vec<Row>, Failure> {
        let result = connection.query(text, values).await;
        result.map_err(|error| Failure::Connection(describe_error(&error, "auth.sql_ca")))?
    }

    /// A server process that waits for a lock does not notice that its connection is closed.
    async fn cancel(connection: &mut Connection) {
        let (mut request, (process, secret)) = (BytesMut::new(), connection.cancel_key);
        frontend::cancel_request(process, secret, &mut request);
        if let Ok(mut socket) = net::connect(&connection.authority).await {
            let _ = socket.write_all(&request).await;
            // PgBouncer drops a request whose connection is already closed.
            let _ = socket.read_u8().await;
        }
    }
}
