//! CONNECT: binding a connection to its session.
//!
//! ```text
//!  lock the client id -> close the old connection -> Attach durable -> CONNACK -> queue resumes
//! ```
//! On a standalone node a transient session without a will stores nothing, so it waits for nothing.

use crate::Broker;
use crate::access::bans::table::Device;
use crate::access::bans::{self};
use crate::access::{nested_tenants, replaced_users, rule_warnings, tenant};
use crate::core::connect::acquire_session::AuthenticatedClient;
use crate::core::connect::handshake::ConnectRequest;
use crate::core::connect::negotiate::generate_client_id;
use crate::core::connect::permits::{AddressPermit, ConnectionPermits};
use crate::core::connect::refuse::{self, ConnectingClient};
use crate::core::connect::{acquire_session, authenticate, establish, handshake, permits};
use crate::core::connection::Connection;
use crate::core::listener::{ConnectionIngress, HalfOpenPermit};
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::event_loop::EventLoop;
use crate::core::refusal::{ConnectError, ConnectRefused, SHUTTING_DOWN};
use crate::core::session::takeover::NO_QUORUM;
use crate::core::session::wills::interval_as_expiry;
use crate::core::stats;
use crate::core::topic_policies::TopicOptions;
use nightjar_auth::shown_user;
use nightjar_base::ClientId;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{Message, ReasonCode, Version};
use nightjar_platform::task;
use nightjar_policy::{Name, Request, Rights, is_bridge};
use nightjar_shard::{Login, PasswordEntry, Will};
use nightjar_transport::{Socket, TlsInfo};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a client waits for [`separate_from_others`], which may need a quorum and disk space.
const SEPARATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles a CONNECT: authenticates the client, binds it to its session, and creates its connection.
pub(super) async fn handle_connect(
    broker: &Arc<Broker>,
    socket: Socket,
    ingress: ConnectionIngress,
    tls: Option<TlsInfo>,
    event_loop: &Arc<EventLoop>,
    mut request: ConnectRequest,
    half_open: (HalfOpenPermit, AddressPermit),
) -> Result<(Connection, ConnectionPermits), ConnectRefused> {
    refuse::wait_until_node_serves(broker, &socket, &ingress, &request).await?;
    let limits = ingress.listener.limits();
    let access = broker.access.load_full();
    let checked = handshake::check_connect(broker, &request.connect, &limits);
    let reserved = is_bridge(&request.connect.client_id) && !ingress.listener.settings().bridge;
    let checked = match reserved {
        true => Err(ConnectError::new(
            ReasonCode::ClientIdentifierNotValid,
            Cause::Protocol,
            "the client ID prefix $bridge/ is reserved for bridges",
        )),
        false => checked,
    };
    let checked = match checked {
        Ok(()) => wait_for_current_users(broker).await,
        refused => refused,
    };
    let connecting = ConnectingClient { socket: &socket, ingress: &ingress, connect: &request.connect };
    if let Err(refused) = checked {
        return Err(connecting.refuse(refused).await);
    }
    // A banned address must not cost a password check. The client ID and the user are known only after the login.
    let address = ingress.client_address.ip().filter(|_| ingress.listener.settings().known.is_none());
    connecting.refuse_if_banned(broker, Device { address, ..Device::default() }).await?;
    let needs_assigned_id = request.connect.client_id.is_empty();
    let authenticated =
        authenticate::authenticate_client(broker, &access, &socket, &ingress, tls.as_ref(), &mut request).await?;
    let ConnectRequest { connect, bytes_after_connect: rest } = request;
    socket.allow_frames(limits.max_packet_bytes);
    let client = AuthenticatedClient {
        authenticated_at: broker.clock.tick(),
        socket,
        ingress,
        tls,
        event_loop: Arc::clone(event_loop),
        connect,
        bytes_after_connect: rest,
        limits,
        access,
        authentication: authenticated,
        needs_assigned_id,
        login: Login::default(),
    };
    start_session(broker, client, half_open).await
}

/// Binds an authenticated client to its session.
async fn start_session(
    broker: &Arc<Broker>,
    mut client: AuthenticatedClient,
    half_open: (HalfOpenPermit, AddressPermit),
) -> Result<(Connection, ConnectionPermits), ConnectRefused> {
    let authorized = authorize_client(broker, &mut client);
    let connecting = ConnectingClient { socket: &client.socket, ingress: &client.ingress, connect: &client.connect };
    let (client_id, rights, will) = match authorized {
        Ok(authorized) => authorized,
        Err(refused) => return Err(connecting.refuse(refused).await),
    };
    let device = bans::device(&client_id, &client.authentication.identity, client.ingress.client_address.ip());
    connecting.refuse_if_banned(broker, device).await?;
    if client.login.mount_point.is_some() || client.access.auth.database_methods().next().is_some() {
        // The box keeps the future of other clients small.
        Box::pin(separate_from_others(broker, &client, &client_id)).await?;
    }
    let client_lock = match acquire_session::wait_unless_disconnected(
        broker,
        &client.socket,
        broker.registry.lock_client(&client_id),
    )
    .await
    {
        Ok(client_lock) => client_lock,
        Err(refused) => return Err(connecting.refuse(refused).await),
    };
    let allowed =
        wait_for_current_users(broker).await.and_then(|()| acquire_session::check_login_still_valid(broker, &client));
    let old = client_lock.current_connection();
    let allowed = allowed.and_then(|()| check_local_takeover(broker, old.as_deref(), &client_id, &client));
    let (permits, user_quota) =
        match allowed.and_then(|()| permits::acquire_connection_permits(broker, half_open, &client, old.as_deref())) {
            Ok(start) => start,
            Err(refused) => return Err(connecting.refuse(refused).await),
        };
    if let Some(old) = old {
        old.close(CloseReason::TakenOver);
        old.wait_closed().await;
    }
    if broker.drain.is_stopping() {
        return Err(connecting.refuse(SHUTTING_DOWN).await);
    }
    let start = match acquire_session::find_or_create_session(broker, &client, &client_id, will.clone()).await {
        Ok(start) => start,
        Err(NO_QUORUM) if !broker.cluster.may_acknowledge() => {
            return Err(connecting.refuse_without_lease(broker).await);
        }
        Err(refused) => return Err(connecting.refuse(refused).await),
    };
    Ok((establish::establish_connection(broker, client, &client_lock, rights, will, start, user_quota), permits))
}

/// Ensures that the client reaches neither another tenant's topics, nor the messages of a former user with its name.
async fn separate_from_others(
    broker: &Broker,
    client: &AuthenticatedClient,
    client_id: &str,
) -> Result<(), ConnectRefused> {
    let AuthenticatedClient { socket, ingress, connect, limits, access, .. } = client;
    let (connecting, identity) = (ConnectingClient { socket, ingress, connect }, &client.authentication.identity);
    let is_tenant = nested_tenants::is_tenant(access, identity, limits.mount_point.as_deref());
    let may_store = limits.session_expiry_for(connect) > 0 || limits.is_delayed_publish_enabled;
    let work = async {
        if let Some(mount_point) = client.login.mount_point.as_ref().filter(|_| is_tenant) {
            nested_tenants::admit(broker, access, mount_point).await?;
        }
        Ok(replaced_users::admit(broker, identity, client_id, may_store).await)
    };
    let why = match task::timeout(SEPARATION_TIMEOUT, work).await {
        Ok(Ok(Ok(()))) => return Ok(()),
        Ok(Err(reason)) => {
            let user = identity.user.as_deref().map(shown_user).unwrap_or_default();
            return Err(connecting.refuse_for_setting(user, reason).await);
        }
        Ok(Ok(Err(_))) => "the user's row has just changed, or its former sessions cannot be ended now",
        Err(_) => "the record of the client's tenant or user was not stored in time",
    };
    Err(connecting.refuse(ConnectError::new(ReasonCode::ServerUnavailable, NO_QUORUM.cause, why)).await)
}

/// Fills in the client's login. Returns its client ID including any namespace, its rights and its will.
fn authorize_client(
    broker: &Broker,
    client: &mut AuthenticatedClient,
) -> Result<(ClientId, Rights, Option<Will>), ConnectError> {
    let identity = &client.authentication.identity;
    let refused = |why| ConnectError::new(ReasonCode::NotAuthorized, Cause::Setting, why);
    client.access.check_claimed_name(identity, &client.ingress.listener).map_err(refused)?;
    let generated = client.connect.client_id.is_empty().then(generate_client_id);
    let sent_id = generated.as_deref().unwrap_or(&client.connect.client_id);
    let tenant::TenantPlacement { mount_point, client_id } =
        tenant::determine_tenant_placement(&client.access, &client.limits, identity, sent_id).map_err(refused)?;
    handshake::check_new_session(broker, &client.connect, &client.limits, &client_id)?;
    let rights = client.access.rights_for_ingress(&client.ingress, &client_id, identity, mount_point.as_ref());
    rule_warnings::warn_of_skipped_patterns(broker, &client.access.policy, sent_id);
    if mount_point.is_some() || identity.grants.is_some() || !identity.restrictions().is_empty() {
        broker.routes.has_restricted_clients.store(true, Ordering::SeqCst);
        rule_warnings::warn_of_credential_mistakes(broker, &client_id, identity, &rights);
    }
    client.login =
        Login { mount_point, password_entry: identity.password_entry().map(PasswordEntry::Used), will: None };
    let will = authorize_will(broker, client, &rights)?;
    Ok((client_id, rights, will))
}

fn authorize_will(
    broker: &Broker,
    client: &mut AuthenticatedClient,
    rights: &Rights,
) -> Result<Option<Will>, ConnectError> {
    let Some(will) = &client.connect.will else { return Ok(None) };
    let name = client.limits.topic_resolver(rights.mount_point()).topic(&will.topic);
    handshake::check_will_topic(broker, &client.limits, &name)
        .map_err(|(reason, message)| ConnectError::new(reason, Cause::Setting, message))?;
    let request = Request::Publish { qos: will.qos, retain: will.retain };
    if rights.allows(request, &name) {
        let is_granted = rights.credentials_allow(request, &name);
        client.login.will =
            Some(client.access.publisher_to_store(&client.ingress, &client.authentication.identity, is_granted));
        return Ok(Some(to_stored_will(will, &name, client)));
    }
    stats::add(|s| &s.denied_publish, 1);
    // With roles or its ACL file, mosquitto accepts the client and does not publish the will.
    if rights.has_roles() || !client.access.refuses_unauthorized_wills() {
        return Ok(None);
    }
    Err(ConnectError::new(ReasonCode::NotAuthorized, Cause::NotAuthorized, "not authorized to publish the last will"))
}

/// Waits until this node has a lease, and so knows every acknowledged change to users, groups and roles.
async fn wait_for_current_users(broker: &Broker) -> Result<(), ConnectError> {
    let is_behind = broker.dynsec.directory.has_been_on() && !broker.cluster.wait_for_lease().await;
    if is_behind { Err(NO_QUORUM) } else { Ok(()) }
}

/// Checks that the client may take over the local connection that has the same client ID. On a standalone node, this
/// also checks that the client may take over the session. In a cluster, this node's state may be stale, so
/// [`take_over_remote_session`](crate::core::session::takeover::take_over_remote_session) checks the session after a
/// read barrier.
fn check_local_takeover(
    broker: &Broker,
    connected: Option<&ClientHandle>,
    client_id: &ClientId,
    client: &AuthenticatedClient,
) -> Result<(), ConnectError> {
    if broker.cluster.is_standalone() {
        let store = broker.store.lock(broker.store.shard_of(client_id));
        let owner = store.session_by_client(client_id).and_then(|session| session.user().cloned());
        drop(store);
        acquire_session::check_session_owner(client, owner.as_deref())?;
    }
    let Some(connected) = connected else { return Ok(()) };
    acquire_session::check_session_owner(client, connected.info.identity.owner().map(|owner| &**owner))?;
    acquire_session::check_takeover_rate(broker, client, client_id, &connected.info.ingress.client_address)
}

/// Converts the will of a CONNECT to its stored form.
fn to_stored_will(will: &nightjar_mqtt::Will, name: &Name<'_>, client: &AuthenticatedClient) -> Will {
    let mut message = Message::new(name.stored(), &will.properties, &will.payload);
    message.qos = will.qos;
    message.retain = will.retain;
    // [MQTT-3.3.2-6]: the will's expiry interval counts from its publication, see `wills::with_expiry_from_now`.
    let default = TopicOptions::for_topic(&client.limits, &will.topic)
        .default_expiry_seconds
        .filter(|_| client.connect.version != Version::V5);
    message.expires = will.message_expiry.or(default).map(interval_as_expiry);
    Will { message: Arc::new(message), delay: will.delay }
}
