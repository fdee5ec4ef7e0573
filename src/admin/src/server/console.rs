//! The dashboard's MQTT console: accepts a WebSocket on the admin API and hands it to the broker.

use crate::http::caller::{Caller, PeerPort};
use crate::http::response::ApiError;
use crate::server::audited::PUBLISH_ACTION;
use crate::state::AdminState;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, Response, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use nightjar_broker::{AdoptedSocket, AuditEntry, AuditLog, AuditResult, ConsolePublish};
use nightjar_platform::{net, task};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tungstenite::handshake::derive_accept_key;

/// How long a console connection stays open after its access is revoked, so that the browser receives the DISCONNECT
/// packet.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts a dashboard WebSocket as an MQTT client. Access rules do not apply.
pub(crate) async fn accept_console_websocket(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    port: Option<Extension<PeerPort>>,
    mut request: Request,
) -> Result<Response<Body>, ApiError> {
    let (Some(ip), Some(Extension(PeerPort(port)))) = (caller.from.ip(), port) else {
        return Err(ApiError::invalid("WebSockets require admin.address and are not supported on the Unix socket"));
    };
    // A proxy reports no client port. The port of the proxy's connection distinguishes the consoles of one host.
    let address = SocketAddr::new(ip.to_canonical(), port);
    let key = websocket_key(request.headers()).ok_or_else(|| ApiError::invalid("expected a WebSocket handshake"))?;
    let Some(upgrade) = request.extensions_mut().remove::<OnUpgrade>() else {
        return Err(ApiError::invalid("this connection cannot be upgraded to a WebSocket"));
    };
    caller.audit_target("MQTT connection");
    task::spawn_isolated(async move {
        // The upgrade completes after the response is sent. It fails if the client does not read the response.
        let Ok(upgraded) = upgrade.await else { return };
        let result = relay_websocket_frames(state, caller, upgraded, address).await;
        tracing::debug!(?result, %address, "a console connection ended");
    });
    Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::UPGRADE, "websocket")
        .header(header::CONNECTION, "Upgrade")
        .header(header::SEC_WEBSOCKET_ACCEPT, derive_accept_key(&key))
        .header(header::SEC_WEBSOCKET_PROTOCOL, "mqtt")
        .body(Body::empty())
        .map_err(|error| ApiError::internal(&error))
}

/// Returns the request's `Sec-WebSocket-Key`, or `None` if the request is not a WebSocket handshake for MQTT.
fn websocket_key(headers: &HeaderMap) -> Option<Vec<u8>> {
    let has = |name: HeaderName, token: &str| {
        let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|one| one.trim().eq_ignore_ascii_case(token))
    };
    let upgrades = has(header::UPGRADE, "websocket") && has(header::CONNECTION, "upgrade");
    // [MQTT-6.0.0-3]
    let mqtt = has(header::SEC_WEBSOCKET_PROTOCOL, "mqtt") && has(header::SEC_WEBSOCKET_VERSION, "13");
    let key = headers.get(header::SEC_WEBSOCKET_KEY).map(|key| key.as_bytes().to_vec());
    key.filter(|_| upgrades && mqtt)
}

/// Copies the WebSocket frames between the browser and the broker, until either side closes the connection or the
/// caller's access is revoked. The browser's socket stays on this thread, which has its TLS state.
async fn relay_websocket_frames(
    state: Arc<AdminState>,
    caller: Caller,
    upgraded: Upgraded,
    address: SocketAddr,
) -> io::Result<()> {
    let (mut ours, theirs) = net::socket_pair()?;
    // `AdoptedSocket::WebSocket` takes a `TcpStream`, but this is a Unix socket. The broker only reads and writes the
    // stream, so the address family does not matter.
    let stream = OwnedFd::from(theirs).into();
    let observer = {
        let (state, caller) = (Arc::clone(&state), caller.clone());
        move |publish: ConsolePublish<'_>| audit_console_publish(&state, &caller, publish)
    };
    let _guard = state.handle.operator().observe_console(address, observer);
    state.node.adopt(AdoptedSocket::WebSocket { stream, address, rest: Vec::new() });
    let (mut from_browser, mut to_browser) = tokio::io::split(TokioIo::new(upgraded));
    let (mut from_broker, mut to_broker) = ours.split();
    let relayed = async {
        let mut outgoing = pin!(tokio::io::copy(&mut from_broker, &mut to_browser));
        tokio::select! {
            result = tokio::io::copy(&mut from_browser, &mut to_broker) => return result,
            result = &mut outgoing => return result,
            () = Arc::clone(&state).wait_until_revoked(caller) => state.handle.operator().close_console(address),
        }
        task::timeout(DISCONNECT_TIMEOUT, outgoing).await.unwrap_or(Ok(0))
    }
    .await;
    // The broker may still have messages to read, and the observer must see them. It closes its end afterwards.
    drop((from_browser, to_browser));
    to_broker.shutdown().await?;
    tokio::io::copy(&mut from_broker, &mut tokio::io::sink()).await.and(relayed).map(drop)
}

fn audit_console_publish(state: &AdminState, caller: &Caller, publish: ConsolePublish<'_>) {
    let ConsolePublish { topic, is_will, deletes_retained, code } = publish;
    let notes = [
        Some(if is_will { "as the will of the console" } else { "in the console" }),
        deletes_retained.then_some("deletes the retained message"),
        code.is_error().then(|| code.text()),
    ];
    let entry = AuditEntry {
        target: topic.to_owned(),
        result: if code.is_error() { AuditResult::Failed } else { AuditResult::Ok },
        detail: Some(notes.into_iter().flatten().collect::<Vec<_>>().join(": ")),
        ..state.new_audit_entry(caller, PUBLISH_ACTION)
    };
    state.audit(AuditLog::Publishes, entry, Some(caller));
}
