//! The connections to one database.
//!
//! Lookups run on the callout's threads, and each uses one connection. The number of threads therefore bounds the
//! number of connections. A connection has its own runtime, so that a driver never delays an event loop.

use super::{Account, Client, Database, FoundPermissions};
use crate::FileError;
use nightjar_base::Tick;
use nightjar_config::{self as config, DatabaseUrl};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_transport::{DialTls, DialTlsSettings};
use parking_lot::Mutex;
use rustls::{CertificateError, ClientConfig};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// For how long lookups fail at once after a connection has failed. The pause empties the queue of waiting logins, and
/// spares a server that is starting.
const PAUSE_AFTER_FAILURE_MS: u64 = 500;
/// A connection that was idle for longer is closed.
const MAX_IDLE_MS: u64 = 120_000;
/// A connection that was idle for longer is tested first, because a firewall may have dropped it silently.
const MAX_UNTESTED_IDLE_MS: u64 = 100;
/// The test may take this fraction of the timeout.
const TEST_TIMEOUT_DIVISOR: u32 = 5;
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a lookup has failed.
pub(super) enum Failure {
    /// The connection is no longer usable.
    Connection(String),
    /// The server has rejected a query, or the result has the wrong form.
    Query(String),
    /// The server has rejected a query, because one of the client's values does not fit its column.
    Value(String),
    /// The server has rejected a query, because a column is missing or cannot be read.
    Column(String),
}

impl Failure {
    pub(super) fn text_mut(&mut self) -> &mut String {
        let (Self::Connection(why) | Self::Query(why) | Self::Value(why) | Self::Column(why)) = self;
        why
    }
}

/// The protocol and the queries of a database.
pub(super) trait Source: Send + Sync {
    type Connection: Send;

    async fn connect(&self, host: &str, port: u16) -> Result<Self::Connection, String>;

    /// See [`Database::look_up`].
    async fn look_up(
        &self,
        connection: &mut Self::Connection,
        client: &Client,
        password: Option<&[u8]>,
    ) -> Result<Vec<Account>, Failure>;

    /// See [`Database::permissions`].
    async fn permissions(
        &self,
        connection: &mut Self::Connection,
        client: &Client,
    ) -> Result<FoundPermissions, Failure>;

    /// Whether the server still answers on this connection.
    async fn is_alive(&self, connection: &mut Self::Connection) -> bool;

    /// Stops a query that has timed out, if closing the connection does not.
    async fn cancel(&self, _: &mut Self::Connection) {}

    /// See [`Database::has_permissions`].
    fn has_permissions(&self) -> bool;

    /// See [`Database::needs_password`].
    fn needs_password(&self) -> bool {
        false
    }
}

/// A runtime that can be dropped inside another runtime.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.0.as_ref().expect("only drop takes the runtime").block_on(work)
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

struct OpenConnection<C> {
    connection: C,
    runtime: OwnRuntime,
    last_used: Tick,
}

pub(super) struct Connections<S: Source> {
    source: S,
    hosts: Vec<(String, u16)>,
    timeout: Duration,
    clock: Clock,
    idle: Mutex<Vec<OpenConnection<S::Connection>>>,
    last_failure: Mutex<Option<(Tick, String)>>,
}

impl<S: Source> Connections<S> {
    pub(super) fn new(source: S, url: &DatabaseUrl, settings: &config::Auth, clock: &Clock) -> Self {
        let (hosts, timeout, clock) = (url.address.hosts(), settings.http_timeout, clock.clone());
        Self { source, hosts, timeout, clock, idle: Mutex::default(), last_failure: Mutex::default() }
    }

    /// Connects to the first host that accepts the connection.
    fn open(&self) -> Result<OpenConnection<S::Connection>, String> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
        let (runtime, mut errors) = (OwnRuntime(Some(runtime)), Vec::new());
        let timeout = self.timeout / u32::try_from(self.hosts.len()).unwrap_or(u32::MAX);
        for (host, port) in &self.hosts {
            let opened = runtime.block_on(task::timeout(timeout, self.source.connect(host, *port)));
            match opened.unwrap_or_else(|_| Err("timeout (auth.http_timeout)".to_owned())) {
                Ok(connection) => return Ok(OpenConnection { connection, runtime, last_used: self.clock.tick() }),
                Err(why) => errors.push(format!("cannot connect to {}: {why}", authority(host, *port))),
            }
        }
        Err(errors.join("; "))
    }

    /// Runs a lookup, and keeps the connection unless it has failed. Returns `None` after a timeout.
    fn run<T>(
        &self,
        mut open: OpenConnection<S::Connection>,
        lookup: &impl AsyncFn(&mut S::Connection) -> Result<T, Failure>,
    ) -> Option<Result<T, Failure>> {
        let result = open.runtime.block_on(task::timeout(self.timeout, lookup(&mut open.connection))).ok();
        match result {
            // If the cancellation fails too, the server is unreachable.
            None => {
                drop(open.runtime.block_on(task::timeout(CANCEL_TIMEOUT, self.source.cancel(&mut open.connection))))
            }
            Some(Err(Failure::Connection(_))) => {}
            Some(_) => self.idle.lock().push(OpenConnection { last_used: self.clock.tick(), ..open }),
        }
        result
    }

    fn take_idle(&self) -> Option<OpenConnection<S::Connection>> {
        let now = self.clock.tick();
        let mut open = {
            let mut idle = self.idle.lock();
            idle.retain(|open| now.since(open.last_used) < MAX_IDLE_MS);
            idle.pop()?
        };
        let is_alive = now.since(open.last_used) < MAX_UNTESTED_IDLE_MS || {
            let test = self.source.is_alive(&mut open.connection);
            open.runtime.block_on(task::timeout(self.timeout / TEST_TIMEOUT_DIVISOR, test)).unwrap_or(false)
        };
        if !is_alive {
            // The others have been idle for even longer.
            self.idle.lock().clear();
        }
        is_alive.then_some(open)
    }

    /// Starts the pause, and closes the idle connections, which have probably failed too.
    fn record_failure(&self, why: String) -> String {
        *self.last_failure.lock() = Some((self.clock.tick(), why.clone()));
        self.idle.lock().clear();
        why
    }

    fn ask<T>(&self, lookup: impl AsyncFn(&mut S::Connection) -> Result<T, Failure>) -> Result<T, String> {
        let is_recent = |(at, _): &(Tick, String)| self.clock.tick().since(*at) < PAUSE_AFTER_FAILURE_MS;
        if let Some((_, why)) = self.last_failure.lock().clone().filter(is_recent) {
            return Err(why);
        }
        let result = match self.take_idle().map(|open| self.run(open, &lookup)) {
            // Only the failure of a new connection shows that the server has failed.
            None | Some(None | Some(Err(Failure::Connection(_)))) => {
                self.run(self.open().map_err(|why| self.record_failure(why))?, &lookup)
            }
            Some(result) => result,
        };
        match result {
            Some(result) => result.map_err(|mut failure| std::mem::take(failure.text_mut())),
            None => Err(self.record_failure("the query has timed out (auth.http_timeout)".to_owned())),
        }
    }
}

impl<S: Source> Database for Connections<S> {
    fn look_up(&self, client: &Client, password: Option<&[u8]>) -> Result<Vec<Account>, String> {
        self.ask(async |connection| self.source.look_up(connection, client, password).await)
    }

    fn permissions(&self, client: &Client) -> Result<FoundPermissions, String> {
        self.ask(async |connection| self.source.permissions(connection, client).await)
    }

    fn has_permissions(&self) -> bool {
        self.source.has_permissions()
    }

    fn needs_password(&self) -> bool {
        self.source.needs_password()
    }
}

/// `HOST:PORT`, with an IPv6 address in brackets.
pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The client certificate and the key for the SQL database.
pub(super) fn sql_key_pair(settings: &config::Auth) -> Result<Option<(PathBuf, PathBuf)>, FileError> {
    if settings.sql_certificate.is_some() != settings.sql_key.is_some() {
        let text = "expected both auth.sql_certificate and auth.sql_key, or neither".to_owned();
        return Err(FileError { key: "auth.sql_key", text });
    }
    Ok(settings.sql_certificate.clone().zip(settings.sql_key.clone()))
}

/// Loads the files for verified TLS. `ca_key` is the setting that names `ca`.
pub(super) fn tls_config(
    ca_key: &'static str,
    ca: Option<&Path>,
    pair: Option<(PathBuf, PathBuf)>,
) -> Result<Arc<ClientConfig>, FileError> {
    // The clients of PostgreSQL and OpenLDAP also accept the common name of a certificate without alternative names.
    let settings = DialTlsSettings { ca: ca.map(Into::into), pair, common_name: true, ..DialTlsSettings::default() };
    let tls = DialTls::new(&settings).map_err(|problem| {
        let key = match problem.key {
            "ca" => ca_key,
            "key" => "auth.sql_key",
            _ => "auth.sql_certificate",
        };
        FileError { key, text: problem.text }
    })?;
    Ok(tls.client_config())
}

/// Describes an error of a driver by its innermost cause. `ca_key` is the setting with the trusted certificates.
pub(super) fn describe_error(error: &(dyn Error + 'static), ca_key: &str) -> String {
    // `io::Error::source` skips the error that it wraps.
    let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    if let Some(cause) = wrapped.map(|cause| cause as &dyn Error).or_else(|| error.source()) {
        return describe_error(cause, ca_key);
    }
    let why = match error.downcast_ref() {
        // The rest of these messages is advice about the settings of bridges.
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(why))) => {
            why.to_string().split([':', ';']).next().unwrap_or_default().to_owned()
        }
        Some(rustls::Error::InvalidCertificate(why)) => format!("invalid server certificate: {why}"),
        _ => return error.to_string(),
    };
    format!("TLS: {why}; check {ca_key} and the host name in the URL")
}
