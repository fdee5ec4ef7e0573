//! Keeps each session's owner, rights and routes up to date.
//!
//! While the client is connected to this node, they derive from its login. Otherwise, they derive from the stored
//! session, and are the same on every node. Every change goes through [`refresh_rights`].

use crate::Broker;
use crate::access::rules::Access;
use crate::access::{bans, tenant};
use crate::core::listener::{ConnectionIngress, Listener};
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::send_state::MutedFilters;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes;
use crate::history::edits;
use nightjar_auth::Denied;
use nightjar_config::AuthMethod;
use nightjar_dynsec::KeptOut;
use nightjar_mqtt::{Message, SubscriptionOptions};
use nightjar_policy::{Name, Policy, Request, Rights, sent_client_id};
use nightjar_shard::Publisher;
use parking_lot::Mutex;
use std::sync::Arc;

/// Locks that serialize the recomputation of each subscriber's rights, so that old rights never replace newer ones.
/// Take such a lock before any other lock.
#[derive(Default)]
pub(crate) struct RightsUpdateLocks([Mutex<()>; 32]);

/// Recomputes a session's rights and routes, whether or not it is connected.
fn refresh_rights(broker: &Broker, subscriber: &Arc<Subscriber>) {
    let locks = &broker.rights_update_locks.0;
    let _guard = locks[(subscriber.id % locks.len() as u64) as usize].lock();
    let client = subscriber.client().clone();
    match client {
        Some(client) => refresh_connected_rights(broker, subscriber, &client),
        None => refresh_offline_rights(broker, subscriber),
    }
    // Only dynamic-security roles can suspend an existing subscription.
    if broker.dynsec.directory.has_been_on() {
        update_routes(broker, subscriber);
    }
}

fn refresh_connected_rights(broker: &Broker, subscriber: &Arc<Subscriber>, client: &Arc<ClientHandle>) {
    let identity = &client.info.identity;
    // Index the owner first, so that a concurrent change to the user either finds this session or is visible below.
    broker.dynsec.index_session_by_owner(identity.owner(), subscriber);
    let mount_point = client.info.mount_point.as_ref();
    let rights =
        broker.access.load().rights_for_ingress(&client.info.ingress, &client.client_id, identity, mount_point);
    let muted = snapshot_muted_filters(broker, subscriber, &rights);
    client.lock().set_rights(&rights, muted);
    subscriber.set_rights_of(client, rights);
}

fn refresh_offline_rights(broker: &Broker, subscriber: &Arc<Subscriber>) {
    let user = stored_session_owner(broker, subscriber);
    broker.dynsec.index_session_by_owner(user.as_ref(), subscriber);
    let access = broker.access.load();
    let rights = access.offline_rights(&subscriber.client_id, user.as_deref());
    let possible =
        access.widest_next_login_rights(&subscriber.client_id, user.as_deref(), subscriber.may_have_grants());
    subscriber.set_offline_rights(user, rights, possible);
}

fn stored_session_owner(broker: &Broker, subscriber: &Subscriber) -> Option<Arc<str>> {
    let stored = |(shard, id)| Some(broker.store.lock(shard).session(id)?.user().cloned());
    subscriber.session.and_then(stored).unwrap_or_else(|| subscriber.user())
}

/// Updates a session's rights after a connection was attached to it. `is_here` means that the client logged in on this
/// node.
pub(crate) fn on_login(broker: &Broker, subscriber: &Arc<Subscriber>, is_here: bool) {
    let had_login = !is_here && subscriber.forget_local_login();
    if had_login || stored_session_owner(broker, subscriber) != subscriber.user() {
        let was_open = subscriber.rights().is_open();
        refresh_rights(broker, subscriber);
        if !was_open || !subscriber.rights().is_open() {
            broker.routes.invalidate();
        }
    }
}

/// A snapshot of a connected session's subscriptions, if `rights` suspend any of them.
fn snapshot_muted_filters(broker: &Broker, subscriber: &Subscriber, rights: &Rights) -> Option<MutedFilters> {
    let (shard, id) = subscriber.session.filter(|_| rights.has_roles())?;
    let (muted, others): (Vec<_>, Vec<_>) =
        subscriber.filters().keys().cloned().partition(|filter| rights.mutes(filter));
    if muted.is_empty() {
        return None;
    }
    Some(MutedFilters {
        unauthorized_filters: muted,
        authorized_filters: others,
        next_sequence_at_snapshot: broker.store.lock(shard).session(id)?.next_sequence(),
    })
}

/// Removes the routes of subscriptions that are no longer allowed, and restores those that are allowed again.
fn update_routes(broker: &Broker, subscriber: &Arc<Subscriber>) {
    let update = |filter: &str, options: SubscriptionOptions| match subscriber.is_subscription_suspended(filter) {
        true => routes::remove(broker, subscriber, filter),
        false => routes::add(broker, subscriber, filter, options),
    };
    // UNSUBSCRIBE removes the filter before its route, so this cannot restore an unsubscribed route.
    subscriber.filters().iter().for_each(|(filter, options)| update(filter, *options));
    let Some((shard, session)) = subscriber.session else { return };
    // If the client reconnects meanwhile, its packets are not read until its rights are recomputed, which waits for
    // this call.
    let is_offline = subscriber.client().is_none();
    let store = broker.store.lock(shard);
    let stored = store.session(session).filter(|_| broker.routes.is_current_subscriber(subscriber));
    for (filter, subscription) in stored.into_iter().flat_map(|session| session.subscriptions()) {
        if is_offline || subscriber.is_subscription_suspended(filter) {
            update(filter, subscription.options);
        }
    }
}

/// Replaces authentication and access rules, for connected clients too. Clients whose credentials are no longer
/// valid are disconnected.
pub(crate) fn replace_access(broker: &Broker, access: Access) {
    access.auth.use_directory(broker.dynsec.directory.clone());
    broker.access.store(Arc::new(access));
    routes::all_subscribers(broker).iter().for_each(|subscriber| apply_edited_rights(broker, subscriber));
    invalidate_routes_and_scans(broker);
}

/// Renews a session's rights after an edit of the rules or roles, and watches it if it has lost topics.
pub(crate) fn apply_edited_rights(broker: &Broker, subscriber: &Arc<Subscriber>) {
    let before = (subscriber.rights(), subscriber.routing_rights());
    refresh_and_enforce_rights(broker, subscriber);
    edits::watch::on_rights_edited(broker, subscriber, (&before.0, &before.1));
}

/// Renews a session's rights, and disconnects its client if it could no longer log in.
fn refresh_and_enforce_rights(broker: &Broker, subscriber: &Arc<Subscriber>) {
    let client = subscriber.client().clone();
    if let Some(client) = client {
        recheck_credentials(broker, &client);
    }
    refresh_rights(broker, subscriber);
}

/// Disconnects the client if its credentials are no longer valid.
pub(crate) fn recheck_credentials(broker: &Broker, client: &ClientHandle) {
    match broker.access.load().recheck_login(&client.info.identity, &client.client_id, &client.info.ingress) {
        Ok(()) => {}
        Err(Denied::KeptOut(KeptOut::Ended(_))) => broker.dynsec.close_after_response(client, CloseReason::Expired),
        Err(_) => broker.dynsec.close_after_response(client, CloseReason::Revoked),
    }
}

/// Applies the changes to authentication and access rules that occurred while this client was connecting. `used` holds
/// the settings under which the client was admitted.
pub(crate) fn apply_changes_since_login(
    broker: &Broker,
    client: &ClientHandle,
    subscriber: &Arc<Subscriber>,
    used: &Arc<Access>,
) {
    let is_reloaded = !Arc::ptr_eq(&broker.access.load(), used);
    // The session may have been treated as offline while the client was connecting.
    if is_reloaded || !subscriber.has_login_rights() || broker.dynsec.directory.has_been_on() {
        refresh_and_enforce_rights(broker, subscriber);
    } else if client.info.identity.method == AuthMethod::Jwt.name() {
        // Signing keys change without a reload.
        recheck_credentials(broker, client);
    }
    disconnect_if_listener_rejects(broker, client);
    bans::disconnect_if_banned(broker, client);
}

/// Disconnects clients whose certificates are no longer accepted, and clients of closed listeners that no open listener
/// would accept.
pub(crate) fn disconnect_revoked_clients(broker: &Broker) {
    broker.registry.clients().iter().for_each(|client| disconnect_if_listener_rejects(broker, client));
}

/// Disconnects a client that its listener no longer accepts. A reload cannot change a closed listener, so the clients
/// of a closed listener are checked against the open listeners.
fn disconnect_if_listener_rejects(broker: &Broker, client: &ClientHandle) {
    let own = &client.info.ingress;
    let access = broker.access.load();
    let stays = match own.listener.is_closed() {
        true => broker
            .listeners
            .all()
            .into_iter()
            .any(|listener| listener_would_accept(&access, client, &ConnectionIngress { listener, ..own.clone() })),
        false => {
            (own.listener.tls().is_none() || listener_accepts_certificate(client, &own.listener))
                && has_same_placement(&access, client, &own.listener)
        }
    };
    if !stays {
        client.close(CloseReason::Revoked);
    }
}

/// Whether the listener of `ingress` would accept a connected client as it is.
pub(crate) fn listener_would_accept(access: &Access, client: &ClientHandle, ingress: &ConnectionIngress) -> bool {
    listener_accepts_certificate(client, &ingress.listener)
        && has_same_placement(access, client, &ingress.listener)
        && !ingress.is_remote_on_local_listener()
        && access.recheck_login(&client.info.identity, &client.client_id, ingress).is_ok()
}

/// Whether `listener` would give the client its current mount point and client ID namespace.
pub(crate) fn has_same_placement(access: &Access, client: &ClientHandle, listener: &Listener) -> bool {
    let wanted = tenant::determine_tenant_placement(
        access,
        &listener.limits(),
        &client.info.identity,
        sent_client_id(&client.client_id),
    );
    wanted.is_ok_and(|wanted| wanted.mount_point == client.info.mount_point && wanted.client_id == client.client_id)
}

/// Whether a listener accepts the client's certificate, or its lack of one.
fn listener_accepts_certificate(client: &ClientHandle, listener: &Listener) -> bool {
    let certificate = client.info.tls.as_ref().and_then(|tls| tls.certificate.as_ref());
    match certificate.filter(|certificate| certificate.proxied_name().is_none()) {
        Some(certificate) => listener.tls().is_some_and(|tls| tls.still_accepts(certificate)),
        None => listener.tls().is_none_or(|tls| !tls.requires_certificate()),
    }
}

/// Whether a node with different access rules would deliver `topic` to a persistent session.
pub(crate) fn may_receive_on_other_node(broker: &Broker, subscriber: &Subscriber, topic: &str) -> bool {
    let allows = |policy: &Arc<Policy>| {
        broker
            .access
            .load()
            .possible_rights_under(policy, &subscriber.client_id, subscriber.user().as_deref())
            .receive(topic)
    };
    subscriber.session.is_some() && broker.other_node_policies.load().iter().any(allows)
}

/// Authorizes a will or a delayed message again. Any node may have accepted the message, so it is allowed if the rules
/// of any node allow it.
pub(crate) fn may_still_publish(
    broker: &Broker,
    client_id: &str,
    publisher: &Publisher,
    message: &Message,
    name: &Name<'_>,
) -> bool {
    let access = broker.access.load();
    let request = Request::Publish { qos: message.qos, retain: message.retain };
    let allows = |policy: &Policy| access.rights_of_publisher(policy, client_id, publisher).allows(request, name);
    // Ignore another node's `Policy::Open`. That value also represents rules that this node could not read, and no
    // later check would stop a wrongly allowed message.
    allows(&access.policy)
        || broker.other_node_policies.load().iter().any(|policy| !matches!(**policy, Policy::Open) && allows(policy))
}

/// Invalidates the cached routes, and makes members of shared subscriptions rescan their queues, after rights have
/// changed.
pub(crate) fn invalidate_routes_and_scans(broker: &Broker) {
    broker.groups.reset_backlog_scans();
    broker.routes.invalidate();
}
