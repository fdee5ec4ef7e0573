//! Runs queries on MySQL and MariaDB.

use super::MAX_ROWS;
use super::connections::{Failure, describe_error, sql_key_pair, tls_config};
use super::query::Dialect;
use super::sql::{Driver, NO_TLS_ERROR, Row, too_many_rows};
use crate::FileError;
use mysql_async::prelude::Queryable as _;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, OptsBuilder, Params, SslOpts, Value};
use nightjar_config::{self as config, DatabaseUrl};
use nightjar_transport::certificates;

/// The errors for a parameter that the character set of its column cannot represent.
const IMPOSSIBLE_VALUE_CODES: [u16; 3] = [1267, 1270, 3988];
/// The errors for a column that is ambiguous, missing, not grouped or not readable.
const UNUSABLE_COLUMN_CODES: [u16; 5] = [1052, 1054, 1055, 1140, 1143];
const SYNTAX_ERROR_CODE: u16 = 1064;

pub(super) struct Mysql(OptsBuilder);

impl Mysql {
    pub(super) fn new(
        settings: &config::Auth,
        DatabaseUrl { address, verifies_only_ca, .. }: &DatabaseUrl,
    ) -> Result<Self, FileError> {
        let password = settings.sql_password.as_ref().map(|secret| secret.reveal());
        let options = OptsBuilder::default()
            .user(address.user.as_deref())
            .pass(password.or(address.password.as_deref().map(String::as_str)))
            .db_name(Some(&address.resource).filter(|name| !name.is_empty()))
            // The driver would otherwise switch to a Unix socket that the server names.
            .prefer_socket(false)
            // Without autocommit, a connection would keep reading the snapshot of its first query.
            .init(vec!["SET autocommit = 1"])
            .ssl_opts(address.tls.then(|| tls_options(settings, *verifies_only_ca)).transpose()?);
        Ok(Self(options))
    }
}

fn tls_options(settings: &config::Auth, verifies_only_ca: bool) -> Result<SslOpts, FileError> {
    // The driver cannot use this configuration, but loading it reports unusable files at the start.
    let pair = sql_key_pair(settings)?;
    tls_config("auth.sql_ca", settings.sql_ca.as_deref(), pair.clone())?;
    // The driver uses the default provider of the process, and panics if there is none and rustls has two. An error
    // means that a default is already installed.
    let _ = (*nightjar_crypto::tls_provider()).clone().install_default();
    let roots = match &settings.sql_ca {
        Some(path) => {
            certificates("ca", path).map_err(|problem| FileError { key: "auth.sql_ca", text: problem.text })?
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    // The driver fails on a certificate that it cannot parse.
    let usable = roots.into_iter().filter(|root| rustls::RootCertStore::empty().add(root.clone()).is_ok());
    // The certificates that MySQL generates name no host. Anyone can get a certificate from a public CA, so the name is
    // always checked without a private one.
    let ignores_name = verifies_only_ca && settings.sql_ca.is_some();
    Ok(SslOpts::default()
        .with_danger_skip_domain_validation(ignores_name)
        // The driver skips an error whose text contains this word. rustls has reworded the error, but quotes the name.
        .with_danger_tls_hostname_override(ignores_name.then_some("NotValidForName"))
        .with_disable_built_in_roots(true)
        .with_root_certs(usable.map(|root| root.to_vec().into()).collect())
        .with_client_identity(pair.map(|(chain, key)| ClientIdentity::new(chain.into(), key.into()))))
}

impl Driver for Mysql {
    const DIALECT: Dialect = Dialect::Mysql;
    type Connection = Conn;

    async fn connect(&self, host: &str, port: u16) -> Result<Conn, String> {
        Conn::new(self.0.clone().ip_or_hostname(host).tcp_port(port)).await.map_err(|error| describe(&error))
    }

    async fn query(connection: &mut Conn, text: &str, values: &[Option<&str>]) -> Result<Vec<Row>, Failure> {
        let result = async {
            let parameters = Params::from(values.iter().map(|value| Value::from(*value)).collect::<Vec<_>>());
            let (mut result, mut rows) = (connection.exec_iter(text, parameters).await?, Vec::new());
            while let Some(row) = result.next().await? {
                if rows.len() == MAX_ROWS {
                    return Ok(None);
                }
                let columns = row.columns();
                let names = columns.iter().map(|column| column.name_str().to_ascii_lowercase());
                rows.push(Row(names.zip(row.unwrap_raw().into_iter().map(|value| to_text(value?))).collect()));
            }
            result.drop_result().await.map(|()| Some(rows))
        };
        match result.await {
            Ok(rows) => rows.ok_or_else(too_many_rows),
            // Every column can represent ASCII, so the error would then be a mistake in the query.
            Err(ref error @ Error::Server(ref cause))
                if IMPOSSIBLE_VALUE_CODES.contains(&cause.code)
                    && !values.iter().flatten().all(|text| text.is_ascii()) =>
            {
                Err(Failure::Value(describe(error)))
            }
            Err(ref error @ Error::Server(ref cause)) if UNUSABLE_COLUMN_CODES.contains(&cause.code) => {
                Err(Failure::Column(describe(error)))
            }
            // The classes 08 and 70 are lost or killed connections.
            Err(ref error @ Error::Server(ref cause)) if !matches!(cause.state.get(..2), Some("08" | "70")) => {
                Err(Failure::Query(describe(error)))
            }
            Err(error) => Err(Failure::Connection(describe(&error))),
        }
    }
}

fn to_text(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::NULL => None,
        // The values of `BIT(1)`.
        Value::Bytes(bytes) if matches!(bytes[..], [0 | 1]) => Some(vec![b'0' + bytes[0]]),
        Value::Bytes(bytes) => Some(bytes),
        other => Some(other.as_sql(true).into_bytes()),
    }
}

fn describe(error: &Error) -> String {
    match error {
        // This message quotes the rest of the query.
        Error::Server(error) if error.code == SYNTAX_ERROR_CODE => {
            let (_, rest) = error.message.split_once(" near '").unwrap_or_default();
            let word: String = rest.chars().take_while(char::is_ascii_alphabetic).collect();
            format!("MySQL error {}: syntax error near '{word}'", error.code)
        }
        Error::Server(error) => format!("MySQL error {}: {}", error.code, error.message),
        Error::Driver(DriverError::NoClientSslFlagFromServer) => NO_TLS_ERROR.to_owned(),
        _ => match describe_error(error, "auth.sql_ca") {
            why if why.contains("not valid for any names") => {
                format!("{why}; for a certificate that MySQL has generated, end the URL with ?sslmode=verify-ca")
            }
            why => why,
        },
    }
}
