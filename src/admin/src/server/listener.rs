//! The sockets of the admin API and their limits.

use crate::api::history;
use crate::http::caller::{CallerAddress, PeerPort};
use crate::http::cookie::ArrivedOverTls;
use crate::http::response::ApiError;
use crate::http::write_timeout::TimedWriter;
use crate::model::access::AccessSettings;
use crate::model::{AdminSettings, NodeApi, ReloadableSettings};
use crate::server::origin::HEALTH_PATHS;
use crate::server::revocable::is_trace_response;
use crate::server::routes::{peer_router, public_router};
use crate::state::peers::{self, PendingQuery};
use crate::state::{AdminState, attention, audit, credentials, notifier};
use axum::Router;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use nightjar_base::Tick;
use nightjar_broker::{AuditEntry, AuditLog, AuditResult, Handle};
use nightjar_cluster::QueryHandler;
use nightjar_platform::net::{self, TcpListener, TcpStream, UnixListener};
use nightjar_platform::{clock, task};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_rustls::TlsAcceptor;

/// The maximum number of open connections, counted separately for TCP and the Unix socket. Further connections wait to
/// be accepted.
const MAX_CONNECTIONS: usize = 128;
/// Keep-alive is disabled for new connections once fewer than this many slots are free. Browsers keep connections open,
/// and health probes must get a slot even if many dashboards are open.
const NO_KEEP_ALIVE_CONNECTIONS: usize = 64;
/// The maximum number of concurrent traces, counted separately for TCP and the Unix socket. It is below
/// [`NO_KEEP_ALIVE_CONNECTIONS`], so that traces cannot occupy all the slots that are reserved for short requests.
const MAX_TRACES: usize = NO_KEEP_ALIVE_CONNECTIONS - 16;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_FIRST_BYTE: u8 = 0x16;
/// The time limit for a TLS handshake, and for saving the audit entries at shutdown.
const HANDSHAKE_AND_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the kernel's accept queue.
const ACCEPT_BACKLOG: i32 = 64;
/// The time limit for receiving a request's headers, counted from the start of the connection or from the previous
/// request.
const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for receiving a request's headers on a connection without keep-alive. It is short, because browsers
/// open connections speculatively.
const NO_KEEP_ALIVE_HEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit for a request's headers, and for the buffered part of its body.
const MAX_BUFFER_BYTES: usize = 64 * 1024;
/// The delay before retrying after `accept` has failed, which is usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often rates are sampled.
const RATE_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The running admin API.
pub struct Server {
    state: Arc<AdminState>,
    address: Option<SocketAddr>,
    socket: Option<PathBuf>,
    queries: Mutex<Option<QueryHandler>>,
    stop: watch::Sender<bool>,
    thread: JoinHandle<()>,
}

/// Starts the admin API. `directory` holds the files that must survive a restart.
///
/// # Errors
/// Fails if the address or the socket cannot be bound. The error names the setting to change.
pub fn start(
    settings: AdminSettings,
    access: AccessSettings,
    directory: Option<&Path>,
    handle: Handle,
    node: Arc<dyn NodeApi>,
) -> io::Result<Server> {
    let explain = |what: String, key: &str, error: &io::Error| {
        let text = format!("cannot open the admin API on {what}: {error} (the setting is admin.{key})");
        io::Error::new(error.kind(), text)
    };
    let tcp = match settings.address {
        None => None,
        Some(address) => {
            let bound =
                net::bind_only(address, false).and_then(|socket| net::listen(&socket, ACCEPT_BACKLOG).map(|()| socket));
            Some(bound.map_err(|error| explain(address.to_string(), "address", &error))?)
        }
    };
    let unix = match &settings.socket {
        None => None,
        Some(path) => {
            let bound =
                net::bind_unix(path, 0o600).and_then(|socket| net::listen(&socket, ACCEPT_BACKLOG).map(|()| socket));
            Some(bound.map_err(|error| explain(path.display().to_string(), "socket", &error))?)
        }
    };
    let address = tcp.as_ref().and_then(|socket| socket.local_addr().ok());
    let loopback = address.is_some_and(|address| address.ip().is_loopback());
    let state = Arc::new(AdminState::new(handle, node, settings.reloadable, access, directory, loopback, peer_router));
    let (stop, stopped) = watch::channel(false);
    state.add_chart_event("started".to_owned());
    let (queries, pending_queries) = peers::peer_query_channel();
    let thread = {
        let state = Arc::clone(&state);
        task::thread("admin", move || run(&state, tcp, unix, pending_queries, stopped))?
    };
    if let Some(address) = address {
        tracing::info!(%address, "the admin API is listening");
    }
    Ok(Server { state, address, socket: settings.socket, queries: Mutex::new(Some(queries)), stop, thread })
}

impl Server {
    /// The bound TCP address.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Takes the handler for queries from other nodes. Only the first call returns it.
    pub fn take_query_handler(&self) -> Option<QueryHandler> {
        self.queries.lock().take()
    }

    /// Adds an event to the dashboard's charts, to explain a change in the statistics.
    pub fn mark(&self, what: String) {
        self.state.add_chart_event(what);
    }

    /// Applies settings that a reload can change.
    pub fn replace(&self, rules: ReloadableSettings) {
        self.state.update_settings(rules);
    }

    /// The settings for HTTPS, proxies and single sign-on that are in use.
    #[must_use]
    pub fn access(&self) -> Arc<AccessSettings> {
        self.state.access.load_full()
    }

    /// Replaces the settings for HTTPS, proxies and single sign-on. Open connections keep their certificates.
    pub fn replace_access(&self, access: AccessSettings) {
        self.state.access.store(Arc::new(access));
    }

    /// Audits an action that was not requested through the API. `outcome` has the details or the error.
    pub fn audit_system_action(&self, action: &str, trigger: &str, outcome: Result<String, String>) {
        let result = if outcome.is_ok() { AuditResult::Ok } else { AuditResult::Failed };
        let detail = Some(outcome.unwrap_or_else(|error| error)).filter(|text| !text.is_empty());
        let entry = self.state.handle.operator().new_audit_entry(trigger, "system", "local", action);
        self.state.audit(AuditLog::Changes, AuditEntry { result, detail, ..entry }, None);
    }

    /// Stops the admin API. Responses in progress are cut off.
    pub fn stop(self) {
        // Ignore a send error, which only means that the admin thread has already ended.
        let _ = self.stop.send(true);
        let _ = self.thread.join();
        if let Some(path) = self.socket {
            let _ = std::fs::remove_file(path);
        }
    }
}

fn run(
    state: &Arc<AdminState>,
    tcp: Option<std::net::TcpListener>,
    unix: Option<StdUnixListener>,
    pending_queries: mpsc::Receiver<PendingQuery>,
    mut stopped: watch::Receiver<bool>,
) {
    state.handle.enter_thread();
    let runtime = match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "the admin API cannot start its runtime"),
    };
    runtime.block_on(async {
        let router = public_router(Arc::clone(state));
        // Give each listener its own connection limit, so that a full TCP listener leaves the Unix socket usable.
        let new_permits = || Arc::new(Semaphore::new(MAX_CONNECTIONS));
        if let Some(socket) = tcp.and_then(|socket| TcpListener::from_std(socket).ok()) {
            task::spawn(accept_tcp(Arc::clone(state), socket, router.clone(), new_permits()));
        }
        if let Some(socket) = unix.and_then(|socket| UnixListener::from_std(socket).ok()) {
            task::spawn(accept_unix(socket, router, new_permits()));
        }
        task::spawn(sample_rates(Arc::clone(state)));
        task::spawn(history::sync_histories_periodically(Arc::clone(state)));
        task::spawn(attention::record_alerts_periodically(Arc::clone(state)));
        task::spawn(attention::remove_presence_when_disabled(Arc::clone(state)));
        task::spawn(credentials::catch_up_on_accounts(Arc::clone(state)));
        task::spawn(audit::replicate_outbox(Arc::clone(state)));
        task::spawn(notifier::run(Arc::clone(state)));
        task::spawn(peers::serve_queries(Arc::clone(state), pending_queries));
        let _ = stopped.wait_for(|stopped| *stopped).await;
        state.record_merged_denials(Tick(u64::MAX));
        let _ = task::timeout(HANDSHAKE_AND_SHUTDOWN_TIMEOUT, state.outbox.save()).await;
    });
    runtime.shutdown_background();
}

async fn sample_rates(state: Arc<AdminState>) {
    let mut seconds = task::interval(RATE_SAMPLE_INTERVAL);
    loop {
        let (now, totals) = state.handle.operator().totals();
        state.counter_samples.lock().add(now, totals);
        if state.history.lock().is_sample_due(state.handle.now().0) {
            let snapshot = state.handle.operator().snapshot();
            state.history.lock().record_sample(
                &snapshot,
                state.handle.operator().stored_drops(),
                clock::processor_time(),
            );
        }
        state.sample_counters();
        state.record_merged_denials(now);
        state.traces.lock().drop_abandoned(now);
        state.handle.operator().rest_from_topics();
        seconds.tick().await;
    }
}

async fn accept_tcp(state: Arc<AdminState>, socket: TcpListener, router: Router, permits: Arc<Semaphore>) {
    let trace_permits = Arc::new(Semaphore::new(MAX_TRACES));
    // The semaphore is never closed.
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match socket.accept().await {
            Ok((stream, address)) => {
                let from = CallerAddress::Address(address);
                let connection =
                    Connection { from, router: router.clone(), permit, trace_permits: Arc::clone(&trace_permits) };
                task::spawn_isolated(serve_tcp(stream, Arc::clone(&state), connection));
            }
            Err(error) => {
                tracing::warn!(%error, "the admin API cannot accept");
                task::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn accept_unix(socket: UnixListener, router: Router, permits: Arc<Semaphore>) {
    let trace_permits = Arc::new(Semaphore::new(MAX_TRACES));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match socket.accept().await {
            Ok((stream, _)) => match net::peer_uid(&stream) {
                Ok(uid) => {
                    let from = CallerAddress::User(uid);
                    let connection =
                        Connection { from, router: router.clone(), permit, trace_permits: Arc::clone(&trace_permits) };
                    task::spawn_isolated(serve_http_connection(
                        TokioIo::new(stream),
                        ArrivedOverTls(false),
                        connection,
                    ));
                }
                Err(error) => tracing::warn!(%error, "cannot identify the caller on the admin socket"),
            },
            Err(error) => {
                tracing::warn!(%error, "the admin API cannot accept");
                task::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Replaces a trace response with an error if too many traces are running. Otherwise the trace's connection holds a
/// permit until it closes.
fn limit_traces(
    response: Response,
    trace_permits: Arc<Semaphore>,
    trace_permit: &OnceLock<OwnedSemaphorePermit>,
) -> Response {
    if !is_trace_response(&response)
        || trace_permit.get().is_some()
        || trace_permits.try_acquire_owned().is_ok_and(|free| trace_permit.set(free).is_ok())
    {
        return response;
    }
    ApiError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("{MAX_TRACES} traces and subscriptions are running: end one"),
    )
    .into_response()
}

/// The context of an accepted connection: the caller's address, the router and the permits. The socket is passed
/// separately.
struct Connection {
    from: CallerAddress,
    router: Router,
    permit: OwnedSemaphorePermit,
    trace_permits: Arc<Semaphore>,
}

impl Connection {
    fn is_single_request(&self) -> bool {
        self.permit.semaphore().available_permits() < NO_KEEP_ALIVE_CONNECTIONS
    }

    fn head_timeout(&self) -> Duration {
        if self.is_single_request() { NO_KEEP_ALIVE_HEAD_TIMEOUT } else { REQUEST_HEAD_TIMEOUT }
    }
}

/// Serves one TCP connection. If HTTPS is enabled, the first byte selects TLS or plain HTTP, so that health checks can
/// keep using plain HTTP.
async fn serve_tcp(stream: TcpStream, state: Arc<AdminState>, connection: Connection) {
    let Some(tls) = state.access.load().tls.clone() else {
        return serve_http_connection(TokioIo::new(stream), ArrivedOverTls(false), connection).await;
    };
    let mut first = [0];
    let Ok(Ok(_)) = task::timeout(connection.head_timeout(), stream.peek(&mut first)).await else { return };
    if first != [TLS_HANDSHAKE_FIRST_BYTE] {
        return serve_http_connection(TokioIo::new(stream), ArrivedOverTls(false), connection).await;
    }
    match task::timeout(HANDSHAKE_AND_SHUTDOWN_TIMEOUT, TlsAcceptor::from(tls.server_config()).accept(stream)).await {
        Ok(Ok(stream)) => serve_http_connection(TokioIo::new(stream), ArrivedOverTls(true), connection).await,
        Ok(Err(error)) => {
            tracing::debug!(%error, from = %connection.from, "the TLS handshake of an admin connection failed")
        }
        Err(_) => tracing::debug!(from = %connection.from, "the TLS handshake of an admin connection timed out"),
    }
}

async fn serve_http_connection<I>(io: I, encrypted: ArrivedOverTls, connection: Connection)
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (is_single_request, head_timeout) = (connection.is_single_request(), connection.head_timeout());
    let Connection { from, router, permit, trace_permits } = connection;
    let (inner, trace_permit) = (TowerToHyperService::new(router), Arc::new(OnceLock::new()));
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(from);
        request.extensions_mut().insert(encrypted);
        if let CallerAddress::Address(peer) = from {
            request.extensions_mut().insert(PeerPort(peer.port()));
        }
        // HAProxy probes with OPTIONS by default.
        if request.method() == Method::OPTIONS && HEALTH_PATHS.contains(&request.uri().path()) {
            *request.method_mut() = Method::GET;
        }
        let (response, trace_permits, trace_permit) =
            (inner.call(request), Arc::clone(&trace_permits), Arc::clone(&trace_permit));
        async move { response.await.map(|response| limit_traces(response, trace_permits, &trace_permit)) }
    });
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(MAX_BUFFER_BYTES)
        .keep_alive(!is_single_request);
    if let Err(error) = server.serve_connection(TimedWriter::new(io), service).with_upgrades().await {
        tracing::debug!(%error, %from, "an admin connection ended");
    }
    drop(permit);
}
