//! Authentication and access rules. A reload replaces them as a whole.

use super::Broker;
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::session::bridge::is_bridge;
use crate::session::subscriber::Subscriber;
use nightjar_auth::{AllowedMethods, Auth, Identity};
use nightjar_base::ClientId;
use nightjar_dynsec::{Concerned, Directory};
use nightjar_mqtt::{Message, QoS};
use nightjar_policy::{Policy, Rights, Subject};
use std::sync::Arc;

/// What happens when a client before MQTT 5 publishes without the right to: there is no reason code for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedPublish {
    /// The message is acknowledged and dropped.
    Drop,
    /// The connection is closed.
    Disconnect,
}

/// What happens to a session when another user connects with its client identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignSession {
    /// The new connection is refused, and the session stays.
    Refuse,
    /// The session ends with its queue, and the new connection gets a new one.
    End,
}

/// Authentication and access rules.
pub struct Access {
    /// Authentication.
    pub auth: Auth,
    /// The access rules.
    pub policy: Policy,
    /// The names of the listeners whose clients the rules do not apply to.
    pub exempt_listeners: Vec<Arc<str>>,
    /// What happens when a client before MQTT 5 publishes without the right to.
    pub denied_publish: DeniedPublish,
    /// What happens to a session when another user connects with its client identifier.
    pub other_user: ForeignSession,
}

impl Access {
    /// The rights of a client.
    pub(crate) fn rights(&self, client_id: &str, identity: &Identity) -> Rights {
        self.rights_by(&self.policy, client_id, identity)
    }

    /// The rights of a client of this listener.
    pub(crate) fn rights_at(&self, listener: &Arc<str>, client_id: &str, identity: &Identity) -> Rights {
        let policy = if self.exempt_listeners.contains(listener) { &Policy::Open } else { &self.policy };
        self.rights_by(policy, client_id, identity)
    }

    fn rights_by(&self, policy: &Policy, client_id: &str, identity: &Identity) -> Rights {
        if identity.is_operator() {
            return Rights::open();
        }
        let rest = policy.rights(&Subject {
            user: identity.user.as_deref(),
            is_claimed: identity.owner().is_none(),
            client_id,
            groups: &identity.groups,
            grants: identity.grants.as_deref(),
        });
        self.behind_roles(rest, identity.owner().map(|owner| &**owner), client_id)
    }

    /// The rights of a client that has shown who it is.
    #[must_use]
    pub fn rights_of(&self, client: &Subject<'_>) -> Rights {
        self.behind_roles(self.policy.rights(client), client.user, client.client_id)
    }

    /// The rights by roles, if they count, with `rest` behind them. Where no rules are set, nobody allows what no role
    /// allows.
    fn behind_roles(&self, rest: Rights, user: Option<&str>, client_id: &str) -> Rights {
        match self.auth.directory().and_then(|directory| directory.read().rights(user, client_id)) {
            Some(roles) => Rights::with_roles(roles, Some(rest).filter(|rest| !rest.is_open())),
            None => rest,
        }
    }

    /// The rights of a session's owner while it is not connected. What a token granted counts only while the client
    /// shows it.
    pub(crate) fn rights_of_absent(&self, client_id: &str, user: Option<&str>) -> Rights {
        absent(client_id, user).map_or_else(Rights::open, |client| self.rights_of(&client))
    }

    /// Whether credentials may grant this user more than rules and roles do: a token, which it shows when it connects. Users
    /// that are known by their roles have none. A listener without rules may grant more, too.
    pub(crate) fn may_be_granted_more(&self, user: Option<&str>) -> bool {
        let is_unknown = |directory: &Directory| user.is_some_and(|user| directory.read().user(user).is_none());
        self.exempts_some() || (self.auth.may_grant() && self.auth.directory().is_none_or(is_unknown))
    }

    /// Whether the rules deny to some clients what they are allowed at another listener. Beside roles, rules only allow.
    fn exempts_some(&self) -> bool {
        !self.exempt_listeners.is_empty() && self.auth.directory().is_none()
    }

    /// Warns if the rules distinguish users, and any client can claim to be any of them.
    pub fn warn_of_unproved_names(&self) {
        if self.auth.is_empty() && self.policy.names_users() {
            tracing::warn!(
                "the access rules name users, but nothing proves who a client is: whoever claims a user's name has that \
                 user's rights (set auth.password_file or another method)"
            );
        }
    }

    /// Whether CONNECT is refused if the client has no right to publish its will. Mosquitto's rules accept it.
    pub(crate) fn refuses_wills(&self) -> bool {
        !matches!(self.policy, Policy::Mosquitto(_))
    }
}

impl Broker {
    /// Replaces authentication and access rules, for connected clients too. Clients whose credentials are no longer
    /// valid are disconnected.
    pub fn replace_access(&self, access: Access) {
        access.auth.use_directory(self.dynsec.directory.clone());
        let access = Arc::new(access);
        self.access.store(Arc::clone(&access));
        for sessions in &self.subscribers {
            let all: Vec<_> = sessions.lock().values().cloned().collect();
            for subscriber in all {
                let user = subscriber.user();
                if access.exempts_some() {
                    subscriber.expect_more_rights();
                }
                subscriber.set_rights_while_away(access.rights_of_absent(&subscriber.client_id, user.as_deref()));
            }
        }
        for client in self.registry.clients() {
            hold_to(&access, &client);
        }
        self.groups.look_again();
        self.routes_changed();
        if self.dynsec.directory.is_on() {
            // What no role decides about, the new rules may.
            self.dynsec.look_at(Concerned::everyone());
        }
    }

    /// Applies a reload that happened while this client connected with `used`.
    pub(crate) fn catch_up(&self, client: &ClientHandle, used: &Arc<Access>) {
        let mut access = self.access.load_full();
        // With access rules, a reload may have treated the session as one without a connection.
        let has_users = self.dynsec.directory.is_on();
        if let Some(subscriber) = client.subscriber.upgrade().filter(|_| has_users) {
            self.dynsec.note_owner(&subscriber);
        }
        if !Arc::ptr_eq(&access, used) || !matches!(access.policy, Policy::Open) || has_users {
            loop {
                hold_to(&access, client);
                let now = self.access.load_full();
                if Arc::ptr_eq(&access, &now) {
                    break;
                }
                access = now;
            }
        }
        drop_if_revoked(client);
    }

    /// The present authentication and access rules.
    #[must_use]
    pub fn access(&self) -> Arc<Access> {
        self.access.load_full()
    }

    /// Disconnects clients whose certificates have been revoked.
    pub fn drop_revoked(&self) {
        self.registry.clients().iter().for_each(|client| drop_if_revoked(client));
    }

    /// Whether the will of a session without a connection may still be published. The right to it was checked at
    /// CONNECT, and may have been withdrawn since.
    pub(crate) fn will_is_allowed(&self, client_id: &ClientId, user: Option<&str>, will: &Message) -> bool {
        let access = self.access.load();
        if access.auth.directory().is_some() && !access.may_be_granted_more(user) {
            return access.rights_of_absent(client_id, user).publish(will.topic(), will.qos, will.retain);
        }
        let is_denied = |client: &Subject<'_>| access.policy.withdraws(client, will.topic(), will.qos, will.retain);
        !absent(client_id, user).is_some_and(|client| is_denied(&client))
    }
}

/// A client that is away, as the rules see it; `None` for a bridge without a user, which may do everything.
fn absent<'a>(client_id: &'a str, user: Option<&'a str>) -> Option<Subject<'a>> {
    let is_free = user.is_none() && is_bridge(client_id);
    (!is_free).then(|| Subject { user, client_id, ..Subject::default() })
}

/// Gives a connected client its present rights, and disconnects it if its credentials are no longer valid.
pub(crate) fn hold_to(access: &Access, client: &ClientHandle) {
    let settings = client.info.ingress.listener.settings().clone();
    let anonymous = settings.takes_anonymous(client.info.ingress.is_local);
    let here = AllowedMethods { anonymous, methods: settings.methods.as_deref() };
    let identity = &client.info.identity;
    if !access.auth.still_stands(identity, &here) || !access.auth.admits(identity, &client.client_id) {
        client.close(CloseReason::Revoked);
    }
    set_rights(access, client);
}

/// Gives a connected client its present rights.
pub(crate) fn set_rights(access: &Access, client: &ClientHandle) {
    let rights = access.rights_at(&client.info.ingress.listener.name, &client.client_id, &client.info.identity);
    if let Some(subscriber) = client.subscriber.upgrade() {
        client.lock().set_rights(&rights);
        subscriber.set_rights(rights);
    }
}

/// Disconnects a client whose certificate has been revoked.
fn drop_if_revoked(client: &ClientHandle) {
    let certificate = client.info.tls.as_ref().and_then(|tls| tls.certificate.as_ref());
    if let (Some(certificate), Some(tls)) = (certificate, client.info.ingress.listener.tls())
        && !tls.still_accepts(certificate)
    {
        client.close(CloseReason::Revoked);
    }
}

/// The rights of one publisher on one topic: a bit for each QoS, with and without the retain flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MayPublish(u8);

impl MayPublish {
    pub(crate) const ALL: Self = Self(0b11_1111);

    pub(crate) fn of(rights: &Rights, topic: &str) -> Self {
        if rights.is_open() {
            return Self::ALL;
        }
        let mut bits = 0;
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
            for retain in [false, true] {
                bits |= u8::from(rights.publish(topic, qos, retain)) << Self::bit(qos, retain);
            }
        }
        Self(bits)
    }

    #[inline]
    pub(crate) fn allows(self, qos: QoS, retain: bool) -> bool {
        self.0 >> Self::bit(qos, retain) & 1 == 1
    }

    fn bit(qos: QoS, retain: bool) -> u8 {
        qos as u8 * 2 + u8::from(retain)
    }
}

/// Whether to route messages on `topic` to `subscriber`. The credentials of an absent owner may grant more than the
/// rules, which is unknown until it connects. So the message is queued, and the right is checked again when it is sent.
pub(crate) fn is_for(subscriber: &Subscriber, topic: &str) -> bool {
    may_receive(subscriber, topic) || subscriber.may_have_more_rights()
}

/// Whether `subscriber` may receive messages on `topic`.
pub(crate) fn may_receive(subscriber: &Subscriber, topic: &str) -> bool {
    subscriber.may_receive(topic)
}

/// Whether a session of `owner` belongs to another user than `user`. A session that an anonymous client left behind
/// belongs to no one.
pub(crate) fn belongs_to_another(owner: Option<&str>, user: Option<&str>) -> bool {
    owner.is_some() && owner != user
}
