//! Runs queries on PostgreSQL. Statements are unnamed, so they also work through PgBouncer.

use super::MAX_ROWS;
use super::connections::{Failure, authority, describe_error, sql_key_pair, tls_config};
use super::query::{Dialect, Query};
use super::sql::{Driver, NO_TLS_ERROR, Row, too_many_rows};
use crate::FileError;
use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use nightjar_base::hex;
use nightjar_config::internal::{self as config, DatabaseUrl};
use nightjar_platform::{net, task};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::error::Error;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::Severity;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, Config, NoTls};
use tokio_rustls::TlsConnector;

/// The protocol's SSLRequest message: its length and its code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
/// The errors for a parameter that no value of its column can equal, such as a name that is compared with a UUID.
const IMPOSSIBLE_VALUE_CODES: [&str; 5] = ["22P02", "22P05", "22001", "22003", "22021"];

type AnyError = Box<dyn Error + Send + Sync>;

pub(super) struct Postgres {
    config: Config,
    tls: Option<Arc<ClientConfig>>,
}

impl Postgres {
    pub(super) fn new(settings: &config::Auth, DatabaseUrl { address, .. }: &DatabaseUrl) -> Result<Self, FileError> {
        let mut config = Config::new();
        // The driver gets a stream that already uses TLS.
        config.application_name("nightjar logins").user(address.user.as_deref().unwrap_or_default());
        config.ssl_mode(SslMode::Disable);
        if !address.resource.is_empty() {
            config.dbname(&address.resource);
        }
        if let Some(options) = &address.options {
            config.options(options);
        }
        let password = settings.sql_password.as_ref().map(|secret| secret.reveal());
        if let Some(password) = password.or(address.password.as_deref().map(String::as_str)) {
            config.password(password);
        }
        let tls = address.tls.then(|| tls_config("auth.sql_ca", settings.sql_ca.as_deref(), sql_key_pair(settings)?));
        Ok(Self { config, tls: tls.transpose()? })
    }

    async fn open(&self, host: &str, authority: &str) -> Result<Client, AnyError> {
        let mut stream = net::connect(authority).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return self.log_in(stream).await };
        stream.write_all(&SSL_REQUEST).await?;
        if stream.read_u8().await? != b'S' {
            return Err(NO_TLS_ERROR.into());
        }
        let name = ServerName::try_from(host.to_owned())?;
        self.log_in(TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?).await
    }

    async fn log_in(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Client, AnyError> {
        let (client, connection) = self.config.connect_raw(stream, NoTls).await?;
        task::spawn(connection);
        Ok(client)
    }
}

impl Driver for Postgres {
    const DIALECT: Dialect = Dialect::Postgres;
    /// The client, and the address of its server.
    type Connection = (Client, String);

    async fn connect(&self, host: &str, port: u16) -> Result<Self::Connection, String> {
        let authority = authority(host, port);
        match self.open(host, &authority).await.map_err(|error| describe(&*error)) {
            Ok(client) => Ok((client, authority)),
            Err(why) if why == "password missing" => {
                Err("the server requires a password: set auth.sql_password".into())
            }
            Err(why) => Err(why),
        }
    }

    async fn query(
        (client, _): &mut Self::Connection,
        query: &Query,
        values: &[Option<&str>],
    ) -> Result<Vec<Row>, Failure> {
        let result = async {
            // The server infers the type of each parameter from the query.
            let parameters = values.iter().map(|value| (value.map(Untyped), Type::UNKNOWN));
            let mut stream = std::pin::pin!(client.query_typed_raw(&query.text, parameters).await?);
            let mut rows = Vec::new();
            while let Some(row) = stream.try_next().await? {
                if rows.len() == MAX_ROWS {
                    return Ok(None);
                }
                let cell = |(at, column): (usize, &tokio_postgres::Column)| {
                    Ok((column.name().to_ascii_lowercase(), row.try_get::<_, Option<Cell>>(at)?.map(|cell| cell.0)))
                };
                rows.push(Row(row
                    .columns()
                    .iter()
                    .enumerate()
                    .map(cell)
                    .collect::<Result<_, tokio_postgres::Error>>()?));
            }
            Ok::<_, tokio_postgres::Error>(Some(rows))
        };
        let error = match result.await {
            Ok(rows) => return rows.ok_or_else(too_many_rows),
            Err(error) => error,
        };
        match error.as_db_error().filter(|error| error.parsed_severity() == Some(Severity::Error)) {
            // Only a parameter's error has a context. The others are mistakes in the query or in the table.
            Some(error) if IMPOSSIBLE_VALUE_CODES.contains(&error.code().code()) && error.where_().is_some() => {
                Ok(Vec::new())
            }
            Some(_) => Err(Failure::Query(describe(&error))),
            None => Err(Failure::Connection(describe(&error))),
        }
    }

    /// A server process that waits for a lock does not notice that its connection is closed.
    async fn cancel((client, authority): &Self::Connection) {
        if let Ok(stream) = net::connect(authority).await {
            let _ = client.cancel_token().cancel_query_raw(stream, NoTls).await;
        }
    }
}

/// Leaves out PostgreSQL's DETAIL field, which can quote entire rows.
fn describe(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref().and_then(tokio_postgres::Error::as_db_error) {
        Some(error) => format!("PostgreSQL error {}: {}", error.code().code(), error.message()),
        None => describe_error(error, "auth.sql_ca"),
    }
}

/// A parameter in the text format, which every type accepts.
struct Untyped<'a>(&'a str);

impl std::fmt::Debug for Untyped<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl ToSql for Untyped<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, AnyError> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

/// A value of any type as text. The binary format of the string types, of JSON and of enums is already their text.
struct Cell(Vec<u8>);

impl FromSql<'_> for Cell {
    fn from_sql(kind: &Type, raw: &[u8]) -> Result<Self, AnyError> {
        let text = match *kind {
            Type::BOOL => bool::from_sql(kind, raw)?.to_string(),
            Type::INT2 => i16::from_sql(kind, raw)?.to_string(),
            Type::INT4 => i32::from_sql(kind, raw)?.to_string(),
            Type::INT8 => i64::from_sql(kind, raw)?.to_string(),
            Type::UUID if raw.len() == 16 => [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex(&raw[part])).join("-"),
            Type::INET | Type::CIDR => format!("{}/{}", std::net::IpAddr::from_sql(kind, raw)?, raw[1]),
            Type::BPCHAR => return Ok(Self(raw.trim_ascii_end().to_vec())),
            // The first byte is the version of the format.
            Type::JSONB => return Ok(Self(raw.get(1..).unwrap_or_default().to_vec())),
            _ => return Ok(Self(raw.to_vec())),
        };
        Ok(Self(text.into_bytes()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}
