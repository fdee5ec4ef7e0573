//! Authentication of a CONNECT: by password, certificate or token, or by MQTT 5's exchange of AUTH packets.

use crate::Broker;
use crate::access::rules::Access;
use crate::core::connect::handshake::{ConnectRequest, read_more_bytes};
use crate::core::connect::handshake_memory::HandshakeMemory;
use crate::core::connect::refuse::ConnectingClient;
use crate::core::connection::reauthentication::encode_auth_packet;
use crate::core::listener::ConnectionIngress;
use crate::core::refusal::{ConnectRefused, cause_of_denial};
use crate::core::stats;
use nightjar_auth::{ConnectionDetails, Credentials, Denied, Identity, Refusal, Step};
use nightjar_base::millis;
use nightjar_config::AuthMethod;
use nightjar_diagnostics::Cause;
use nightjar_dynsec::KeptOut;
use nightjar_mqtt::{ConnAck, Connect, Packet, ReasonCode, Version, decode, frame};
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use nightjar_transport::{ClientAddress, Socket, TlsInfo};
use std::sync::Arc;

/// The message that explains why a client without credentials is refused by a listener that does not set `anonymous`.
const ANONYMOUS_NOT_LOCAL_MESSAGE: &str = "no credentials: this listener accepts anonymous clients only from this host, and not through a \
    proxy or from a foreign web page (set listeners.NAME.anonymous = true to accept all)";
/// The maximum number of steps in an AUTH exchange.
const MAX_AUTH_STEPS: usize = 16;

/// A client's identity, and the authentication method and data for its CONNACK.
pub(crate) struct AuthenticationResult {
    pub(crate) identity: Arc<Identity>,
    pub(crate) auth_method: Option<String>,
    pub(crate) auth_data: Option<Vec<u8>>,
}

/// Authenticates a CONNECT.
pub(super) async fn authenticate_client(
    broker: &Broker,
    access: &Access,
    socket: &Socket,
    ingress: &ConnectionIngress,
    tls: Option<&TlsInfo>,
    request: &mut ConnectRequest,
) -> Result<AuthenticationResult, ConnectRefused> {
    let connect = &request.connect;
    let result = match &connect.properties.authentication_method {
        Some(method) => authenticate_by_auth_exchange(broker, access, socket, ingress, method.clone(), request).await,
        None => authenticate_by_credentials(access, socket, ingress, tls, connect).await,
    };
    let result = result.and_then(|authenticated| {
        if let Some(assigned) =
            authenticated.identity.assignment().and_then(|assignment| assignment.client_id.as_deref())
        {
            if is_bridge(assigned) || assigned.contains('\0') {
                return Err(AuthFailure::Denied(
                    Denied::Unavailable("the assigned client ID is not valid".to_owned()).into(),
                ));
            }
            assigned.clone_into(&mut request.connect.client_id);
        }
        if ingress.listener.settings().limits.uses_user_as_client_id {
            let user = authenticated.identity.user.as_deref().filter(|user| !user.is_empty() && !is_bridge(user));
            user.ok_or(AuthFailure::NoUserName)?.clone_into(&mut request.connect.client_id);
        }
        Ok(authenticated)
    });
    let connect = &request.connect;
    // A user that is disabled or bound to another client ID is refused with every authentication method.
    let result =
        result.and_then(|authenticated| match access.auth.keeps_out(&authenticated.identity, &connect.client_id) {
            None => Ok(authenticated),
            Some(why) => Err(AuthFailure::Denied(Denied::KeptOut(why).into())),
        });
    let result = match result {
        Ok(authenticated) if access.auth.reads_database_rules(&authenticated.identity) => {
            Box::pin(add_database_rules(access, authenticated, ConnectingClient { socket, ingress, connect }, tls))
                .await
        }
        other => other,
    };
    let connecting = ConnectingClient { socket, ingress, connect };
    match result {
        Ok(authenticated) => Ok(authenticated),
        Err(AuthFailure::Denied(refusal)) => {
            let code = denial_reason_code(&refusal.denied, connect.version);
            Err(refuse_failed_authentication(
                access,
                connecting,
                code,
                cause_of_denial(&refusal.denied),
                refusal.reason,
            )
            .await)
        }
        Err(AuthFailure::NotLocal) => Err(refuse_failed_authentication(
            access,
            connecting,
            ReasonCode::NotAuthorized,
            Cause::Credentials,
            ANONYMOUS_NOT_LOCAL_MESSAGE.to_owned(),
        )
        .await),
        Err(AuthFailure::NoUserName) => {
            let why = "no usable user name: this listener has use_username_as_clientid".to_owned();
            Err(refuse_failed_authentication(access, connecting, ReasonCode::NotAuthorized, Cause::Credentials, why)
                .await)
        }
        Err(AuthFailure::Method) => {
            let refused = ConnAck::new(false, ReasonCode::BadAuthenticationMethod);
            connecting.send_refusal(&refused).await;
            Err(build_login_refusal(
                access,
                connect,
                Cause::Credentials,
                "unsupported authentication method".to_owned(),
            ))
        }
        Err(AuthFailure::Socket(refusal)) => Err(refusal),
    }
}

async fn authenticate_by_credentials(
    access: &Access,
    socket: &Socket,
    ingress: &ConnectionIngress,
    tls: Option<&TlsInfo>,
    connect: &Connect,
) -> Result<AuthenticationResult, AuthFailure> {
    let settings = ingress.listener.settings().clone();
    if let Some(known) = &settings.known {
        return Ok(AuthenticationResult { identity: Arc::clone(known), auth_method: None, auth_data: None });
    }
    let certificate_user = tls.and_then(|tls| tls.certificate_user.as_deref());
    let effective_client_id =
        certificate_user.or(connect.username.as_deref()).filter(|_| settings.limits.uses_user_as_client_id);
    let attempt = Credentials {
        client_id: effective_client_id.unwrap_or(&connect.client_id),
        user: connect.username.as_deref(),
        password: connect.password.as_deref(),
        address: ingress.client_address.ip(),
        listener: &ingress.listener.name,
        certificate_user,
        anonymous: access.accepts_anonymous(ingress),
        methods: settings.methods.as_deref(),
    };
    let asks_service =
        AuthMethod::SERVICES.into_iter().any(|method| access.auth.offers_method(method, attempt.methods));
    let details = match asks_service {
        true => connection_details(ConnectingClient { socket, ingress, connect }, tls),
        false => ConnectionDetails::default(),
    };
    let identity = access.auth.login(&attempt, &details).await.map_err(|refusal| match refusal.denied {
        Denied::NoCredentials if settings.anonymous && !access.auth.closes(&ingress.listener.name) => {
            AuthFailure::NotLocal
        }
        _ => AuthFailure::Denied(refusal),
    })?;
    Ok(AuthenticationResult { identity: identity.shared(), auth_method: None, auth_data: None })
}

fn connection_details(
    ConnectingClient { socket, ingress, connect }: ConnectingClient<'_>,
    tls: Option<&TlsInfo>,
) -> ConnectionDetails {
    let mut details = ConnectionDetails::default();
    details.mount_point.clone_from(&ingress.listener.limits().mount_point);
    if let Some(names) = socket.client_certificate_names(tls) {
        (details.certificate_subject, details.certificate_common_name) = (names.subject, names.common_name);
    }
    if let ClientAddress::Ip(address) = ingress.client_address {
        details.port = address.port();
    }
    details.clean_start = connect.clean_start;
    details
}

/// Adds the permissions that a database has for a client that it has not authenticated.
async fn add_database_rules(
    access: &Access,
    authenticated: AuthenticationResult,
    connecting: ConnectingClient<'_>,
    tls: Option<&TlsInfo>,
) -> Result<AuthenticationResult, AuthFailure> {
    let ConnectingClient { ingress, connect, .. } = connecting;
    let attempt = Credentials::without_secrets(&connect.client_id, &ingress.listener.name, ingress.client_address.ip());
    let mut identity = Arc::unwrap_or_clone(authenticated.identity);
    let added = access.auth.add_database_rules(&mut identity, &attempt, &connection_details(connecting, tls)).await;
    added.map_err(AuthFailure::Denied)?;
    Ok(AuthenticationResult { identity: Arc::new(identity), ..authenticated })
}

/// Enhanced authentication (v5 section 4.12): exchanges AUTH packets until the method succeeds or fails.
async fn authenticate_by_auth_exchange(
    broker: &Broker,
    access: &Access,
    socket: &Socket,
    ingress: &ConnectionIngress,
    method: String,
    ConnectRequest { connect, bytes_after_connect: rest }: &mut ConnectRequest,
) -> Result<AuthenticationResult, AuthFailure> {
    let mut data = connect.properties.authentication_data.take().unwrap_or_default();
    let exchange = access.auth.start_exchange(&method, ingress.listener.settings().methods.as_deref());
    let mut exchange = exchange.ok_or(AuthFailure::Method)?.for_client(&connect.client_id);
    let limits = ingress.listener.limits();
    let deadline = broker.clock.tick().plus_millis(millis(limits.connect_timeout));
    for _ in 0..MAX_AUTH_STEPS {
        match access
            .auth
            .continue_exchange(&mut exchange, ingress.client_address.ip(), &data)
            .map_err(|denied| AuthFailure::Denied(denied.into()))?
        {
            Step::Done(identity, data) => {
                return Ok(AuthenticationResult {
                    identity: Arc::new(identity),
                    auth_method: Some(method),
                    auth_data: data,
                });
            }
            Step::Failed => break,
            Step::Continue(challenge) => {
                let packet = encode_auth_packet(ReasonCode::ContinueAuthentication, &method, Some(challenge));
                // A new socket's send buffer has room for this small AUTH packet.
                socket.writable().await.map_err(|error| AuthFailure::Socket(error.into()))?;
                let sent = socket.try_write(&packet).and_then(|_| socket.try_flush());
                sent.map_err(|error| AuthFailure::Socket(error.into()))?;
                stats::add(|s| &s.packets_sent, 1);
                let remaining_ms = deadline.since(broker.clock.tick());
                let memory = HandshakeMemory::new(broker);
                let answer = read_auth_packet(socket, rest, &method, limits.max_connect_bytes, &memory);
                let answer = task::timeout(std::time::Duration::from_millis(remaining_ms), answer).await;
                data = answer.unwrap_or(Err(ConnectRefused::Timeout)).map_err(AuthFailure::Socket)?;
            }
        }
    }
    Err(AuthFailure::Denied(Denied::BadCredentials.into()))
}

/// Why authentication failed.
enum AuthFailure {
    Denied(Refusal),
    /// The client has no credentials, and only local clients may be anonymous.
    NotLocal,
    /// The listener uses the user name as the client ID, but the client has no usable user name.
    NoUserName,
    Method,
    Socket(ConnectRefused),
}

/// Refuses a client whose authentication has failed, and counts the refusal.
async fn refuse_failed_authentication(
    access: &Access,
    connecting: ConnectingClient<'_>,
    reason: ReasonCode,
    cause: Cause,
    why: String,
) -> ConnectRefused {
    stats::add(|s| &s.refused_credentials, 1);
    connecting.send_refusal(&ConnAck::new(false, reason)).await;
    build_login_refusal(access, connecting.connect, cause, why)
}

/// Builds the refusal of a login. It names the client ID, and also the user unless the user name may be a token.
fn build_login_refusal(access: &Access, connect: &Connect, cause: Cause, why: String) -> ConnectRefused {
    let client_id = connect.client_id.clone();
    let user = connect.username.as_deref().map(|user| access.auth.shown_refused(user));
    ConnectRefused::Denied { client_id, user: user.unwrap_or_default().to_owned(), cause, reason: why }
}

pub(super) fn denial_reason_code(denied: &Denied, version: Version) -> ReasonCode {
    match denied {
        // The removal of the previous user with this name finishes soon, so the client should retry.
        Denied::KeptOut(KeptOut::BeingRemoved) => ReasonCode::ServerBusy,
        // Before v5, "bad user name or password" means malformed credentials (3.1.1 table 3.1).
        Denied::BadCredentials | Denied::KeptOut(_) if version != Version::V5 => ReasonCode::NotAuthorized,
        Denied::BadCredentials | Denied::KeptOut(_) => ReasonCode::BadUserNameOrPassword,
        Denied::NoCredentials => ReasonCode::NotAuthorized,
        Denied::Banned { .. } => ReasonCode::Banned,
        Denied::Busy => ReasonCode::ServerBusy,
        Denied::Unavailable(_) => ReasonCode::ServerUnavailable,
    }
}

/// Reads the client's next AUTH, which must continue with `method` [MQTT-4.12.0-5].
async fn read_auth_packet(
    socket: &Socket,
    rest: &mut Vec<u8>,
    method: &str,
    max_packet: usize,
    memory: &HandshakeMemory<'_>,
) -> Result<Vec<u8>, ConnectRefused> {
    loop {
        if let Some(frame) = frame::peek(rest, max_packet, Version::V5)? {
            let size = frame.size;
            stats::add(|s| &s.packets_received, 1);
            let Packet::Auth(auth) = decode(&frame, Version::V5)? else {
                return Err(ConnectRefused::Protocol("expected AUTH before CONNACK [MQTT-3.1.2-30]"));
            };
            let is_same_method = auth.properties.authentication_method.as_deref() == Some(method);
            if auth.reason != ReasonCode::ContinueAuthentication || !is_same_method {
                return Err(ConnectRefused::Protocol("AUTH does not continue the method of CONNECT [MQTT-4.12.0-5]"));
            }
            rest.drain(..size);
            return Ok(auth.properties.authentication_data.unwrap_or_default());
        }
        read_more_bytes(socket, rest, memory).await?;
    }
}
