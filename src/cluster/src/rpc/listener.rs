//! Accepts the connections of other nodes. TLS handshakes run concurrently, each with a timeout.

use crate::rpc::dial::{CONNECTION_WINDOW_BYTES, MAX_FRAME_BYTES, STREAM_WINDOW_BYTES};
use crate::rpc::grpc::{MAX_MESSAGE_BYTES, SharedRpcState};
use crate::rpc::handshake::LoggedFailureCauses;
use crate::rpc::proto::cluster_server::ClusterServer;
use crate::rpc::server::RpcServer;
use crate::rpc::stream::{ConnectError, Socket};
use nightjar_platform::net::{TcpListener, TcpStream};
use nightjar_platform::task::{self, Task};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

/// The maximum number of inbound connections, authenticated or not. Further connections wait in the backlog. Each node
/// needs three, so this is enough for large clusters.
const MAX_INBOUND_CONNECTIONS: usize = 1024;
/// The maximum number of connections that have completed TLS but are not served yet.
const ACCEPT_QUEUE_CAPACITY: usize = 16;
/// The timeout for a TLS handshake.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The server's keep-alive interval. Callers send their own pings more often, so the server's pings only remove the
/// connections of dead callers.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after accepting has failed, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of concurrent HTTP/2 streams on a connection. A node needs only one.
const MAX_STREAMS_PER_CONNECTION: u32 = 8;

/// The open cluster port. Dropping this closes it.
#[derive(Debug)]
pub(crate) struct RpcListener {
    accept_task: Task<()>,
    /// Dropping this sender stops the server. Running requests still complete.
    _shutdown_on_drop: oneshot::Sender<Infallible>,
}

impl RpcListener {
    /// Serves the connections of `listener`.
    pub(crate) fn open(listener: TcpListener, shared: Arc<SharedRpcState>, rpc_server: RpcServer) -> Self {
        let (accepted, sockets) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
        let accept_task = task::spawn(accept_connections(listener, shared, accepted));
        let (until_dropped, stopped) = oneshot::channel();
        let service = ClusterServer::new(rpc_server)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let server = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .max_concurrent_streams(MAX_STREAMS_PER_CONNECTION)
            .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT));
        let sockets = ReceiverStream::new(sockets).map(Ok::<Socket, Infallible>);
        task::spawn(async move {
            let stopped = async {
                let _: Result<Infallible, _> = stopped.await;
            };
            if let Err(error) = server.serve_with_incoming_shutdown(service, sockets, stopped).await {
                tracing::error!(%error, "the cluster port is closed");
            }
        });
        Self { accept_task, _shutdown_on_drop: until_dropped }
    }
}

impl Drop for RpcListener {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn accept_connections(listener: TcpListener, shared: Arc<SharedRpcState>, accepted: mpsc::Sender<Socket>) {
    let permits = Arc::new(Semaphore::new(MAX_INBOUND_CONNECTIONS));
    let logged_causes = Arc::new(Mutex::new(LoggedFailureCauses::default()));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let shared = Arc::clone(&shared);
                let accepted = accepted.clone();
                let logged_causes = Arc::clone(&logged_causes);
                task::spawn_isolated(async move {
                    let why =
                        match task::timeout(TLS_HANDSHAKE_TIMEOUT, secure_connection(&shared, stream, permit)).await {
                            Ok(Ok(socket)) => return drop(accepted.send(socket).await),
                            Ok(Err(error)) => error.to_string(),
                            Err(_) => "the handshake took too long".to_owned(),
                        };
                    if logged_causes.lock().insert_if_new(&why) {
                        tracing::warn!(why, "rejected a connection on the cluster port");
                    }
                });
            }
            Err(error) => {
                if logged_causes.lock().insert_if_new(&error.to_string()) {
                    tracing::warn!(%error, "cannot accept connections from other nodes");
                }
                task::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn secure_connection(
    shared: &SharedRpcState,
    stream: TcpStream,
    permit: OwnedSemaphorePermit,
) -> Result<Socket, ConnectError> {
    stream.set_nodelay(true)?;
    Socket::accept(stream, shared.security.subscribe(), permit).await
}
