//! Logs in to the first writable server of an address.

use crate::activity::Activity;
use crate::postgres::errors::describe_error;
use crate::stream::Stream;
use crate::{Dialer, Sink, load_password};
use nightjar_config::ChannelBinding;
use nightjar_platform::net::{TcpStream, socket_pair};
use nightjar_platform::task::{self, AbortOnDrop};
use nightjar_transport::{Socket, Target, dial_with};
use std::future::{Ready, ready};
use std::io::{self, Read as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio_postgres::config::{self, SslMode, SslNegotiation};
use tokio_postgres::tls::{self, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config};

/// The protocol's SSLRequest message: its length and its code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// An authenticated connection.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) is_utf8: bool,
    /// The connection has its own server process, without a pooler in between.
    pub(super) is_direct: bool,
    pub(super) activity: Activity,
    /// Reports why the connection has ended.
    pub(super) close_reason: Option<oneshot::Receiver<String>>,
    _driver: AbortOnDrop,
}

impl Session {
    pub(super) async fn open(sink: &Sink, dialer: &Dialer, application: &str) -> Result<Self, String> {
        let (config, hosts) = (connection_config(sink, application)?, sink.settings.address.hosts());
        let timeout = sink.bridge.connect_timeout / u32::try_from(hosts.len()).unwrap_or(u32::MAX);
        let mut errors = Vec::new();
        for target in hosts.iter().map(|(host, port)| dialer.target(host, *port)) {
            let opened = task::timeout(timeout, Self::open_at(&config, &target)).await;
            match opened.unwrap_or_else(|_| Err("connection timed out".to_owned())) {
                Err(why) if hosts.len() > 1 => errors.push(format!("{}: {why}", target.authority)),
                result => return result,
            }
        }
        Err(errors.join("; "))
    }

    async fn open_at(config: &Config, target: &Target) -> Result<Self, String> {
        let negotiate =
            async |stream: &mut TcpStream| if target.tls.is_some() { request_tls(stream).await } else { Ok(()) };
        let socket = dial_with(target, negotiate).await.map_err(|error| error.to_string())?;
        let activity = Activity::default();
        let (client, connection) =
            config.connect_raw(Stream(socket, activity.clone()), ExistingTls).await.map_err(describe_error)?;
        let is_utf8 = connection.parameter("server_encoding").is_none_or(|encoding| encoding == "UTF8");
        let (report, lost) = oneshot::channel();
        let driver = task::spawn_owned(async move {
            let _ =
                report.send(connection.await.map_or_else(describe_error, |()| "the connection was closed".to_owned()));
        });
        let query = "select pg_backend_pid() where current_setting('transaction_read_only') <> 'on'";
        let row = client.query_typed_opt(query, &[]).await.map_err(describe_error)?;
        let row = row.ok_or("the server is read-only: the address must include the primary")?;
        let is_direct = announced_process_id(&client).await.is_some_and(|id| row.try_get(0).ok() == Some(id));
        Ok(Self { client, is_utf8, is_direct, activity, close_reason: Some(lost), _driver: driver })
    }
}

/// The process ID that the server has sent at login. A pooler invents one. tokio-postgres reveals the ID only in a
/// CancelRequest, so this function writes that message to a local socket.
async fn announced_process_id(client: &Client) -> Option<i32> {
    let (writer, mut reader) = socket_pair().ok()?;
    client
        .cancel_token()
        .cancel_query_raw(Stream(Socket::unix(writer), Activity::default()), ExistingTls)
        .await
        .ok()?;
    // The ID follows the message's length and code.
    let mut fields = [[0; 4]; 3];
    reader.read_exact(fields.as_flattened_mut()).ok()?;
    Some(i32::from_be_bytes(fields[2]))
}

fn connection_config(sink: &Sink, application: &str) -> Result<Config, String> {
    let (address, bridge, mut config) = (&sink.settings.address, &sink.bridge, Config::new());
    config
        .application_name(application)
        .user(address.user.as_deref().or(bridge.username.as_deref()).unwrap_or_default());
    config
        .ssl_mode(if address.tls { SslMode::Require } else { SslMode::Disable })
        .ssl_negotiation(SslNegotiation::Direct);
    config.channel_binding(match address.channel_binding {
        ChannelBinding::Disable => config::ChannelBinding::Disable,
        ChannelBinding::Prefer => config::ChannelBinding::Prefer,
        ChannelBinding::Require => config::ChannelBinding::Require,
    });
    if !address.resource.is_empty() {
        config.dbname(&address.resource);
    }
    if let Some(options) = &address.options {
        config.options(options);
    }
    if let Some(password) =
        load_password(bridge).map_err(|(_, problem)| problem)?.as_ref().or(address.password.as_deref())
    {
        config.password(password);
    }
    Ok(config)
}

async fn request_tls(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&SSL_REQUEST).await?;
    match stream.read_u8().await? {
        b'S' => Ok(()),
        _ => Err(io::Error::other(
            "the server does not support TLS: enable it there, or add ?sslmode=disable to the address",
        )),
    }
}

/// A no-op TLS connector. The socket already uses TLS, and tokio-postgres needs only its channel binding.
struct ExistingTls;

impl TlsConnect<Stream> for ExistingTls {
    type Stream = Stream;
    type Error = io::Error;
    type Future = Ready<io::Result<Stream>>;

    fn connect(self, stream: Stream) -> Self::Future {
        ready(Ok(stream))
    }
}

impl TlsStream for Stream {
    fn channel_binding(&self) -> tls::ChannelBinding {
        self.0.channel_binding().map_or_else(tls::ChannelBinding::none, tls::ChannelBinding::tls_server_end_point)
    }
}
