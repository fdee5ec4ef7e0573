//! Authentication and access rules. A reload replaces them as a whole.

use crate::listener::Ingress;
use nightjar_auth::{AllowedMethods, Auth, Denied, Identity};
use nightjar_base::ClientId;
use nightjar_dynsec::{Directory, LoginMethod};
use nightjar_mqtt::{Message, QoS};
use nightjar_policy::{Policy, Rights, Subject, is_bridge};
use std::net::IpAddr;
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
    /// The rights of a client without an address.
    pub(crate) fn rights(&self, client_id: &str, identity: &Identity) -> Rights {
        self.rights_by(&self.policy, client_id, identity, None)
    }

    /// The rights of a connected client.
    pub(crate) fn rights_at(
        &self,
        ingress: &Ingress,
        client_id: &str,
        identity: &Identity,
        mount_point: Option<&Arc<str>>,
    ) -> Rights {
        let policy = if self.exempt_listeners.contains(&ingress.listener.name) { &Policy::Open } else { &self.policy };
        let rights = self.rights_by(policy, client_id, identity, ingress.client_address.ip());
        match mount_point {
            Some(prefix) => rights.mounted_at(Arc::clone(prefix)),
            None => rights,
        }
    }

    fn rights_by(&self, policy: &Policy, client_id: &str, identity: &Identity, address: Option<IpAddr>) -> Rights {
        if identity.is_operator() {
            return Rights::open();
        }
        let subject = Subject {
            user: identity.user.as_deref(),
            is_claimed: identity.owner().is_none(),
            client_id,
            groups: &identity.groups,
            grants: identity.grants.as_deref(),
        };
        let rest = policy.rights_from(&subject, address);
        self.behind_roles(rest, identity.owner().map(|owner| &**owner), client_id, Some(identity.method))
    }

    /// The rights of a client that has shown who it is.
    #[must_use]
    pub fn rights_of(&self, client: &Subject<'_>) -> Rights {
        self.rights_from(client, None)
    }

    /// The same for a client at `address`.
    #[must_use]
    pub fn rights_from(&self, client: &Subject<'_>, address: Option<IpAddr>) -> Rights {
        self.behind_roles(self.policy.rights_from(client, address), client.user, client.client_id, None)
    }

    /// The user name that selects a mount point. An unverified name counts only if the broker has no authentication at all.
    pub(crate) fn tenant<'i>(&self, identity: &'i Identity) -> Option<&'i str> {
        identity.user.as_deref().filter(|_| identity.owner().is_some() || self.auth.is_empty())
    }

    /// Puts the client's roles in front of `rest` if dynamic security is on. The absence of rules then grants nothing,
    /// unless the client [keeps its access](Self::keeps_access).
    fn behind_roles(&self, rest: Rights, user: Option<&str>, client_id: &str, method: Option<&str>) -> Rights {
        let Some(roles) = self.auth.role_rights(user, client_id) else { return rest };
        // A bridge has the rights of a user, and a client identifier of its own.
        let roles = if is_bridge(client_id) { roles.unbound() } else { roles };
        Rights::with_roles(
            roles,
            Some(rest).filter(|rest| !rest.is_open() || self.keeps_access(client_id, user, method)),
        )
    }

    /// Whether a client keeps the access it has without dynamic security. The `method` of an offline client is unknown, so
    /// any possible one counts: its queue is checked again when it connects.
    fn keeps_access(&self, client_id: &str, user: Option<&str>, method: Option<&str>) -> bool {
        let Some(directory) = self.auth.directory() else { return true };
        let state = directory.read();
        match method {
            _ if user.is_some_and(|user| state.user(user).is_some() || state.is_being_removed(user)) => false,
            Some(method) => LoginMethod::from_name(method).is_some_and(|method| state.keeps_access(method)),
            None => self.possible_logins(client_id, user).any(|method| state.keeps_access(method)),
        }
    }

    /// The methods other than dynamic security by which the owner of a session can log in.
    pub(crate) fn possible_logins(&self, client_id: &str, user: Option<&str>) -> impl Iterator<Item = LoginMethod> {
        LoginMethod::all().filter(move |&method| match user {
            _ if is_bridge(client_id) => method == LoginMethod::Bridge && user.is_some(),
            None => method == LoginMethod::Anonymous,
            Some(user) => self.offers(method) && (method != LoginMethod::Password || self.auth.has_password_user(user)),
        })
    }

    /// Whether an authentication method is configured and in the chain.
    pub(crate) fn offers(&self, method: LoginMethod) -> bool {
        self.auth.offers(method.name(), None) || (method == LoginMethod::Password && self.auth.offers("scram", None))
    }

    /// Whether some clients are subject to no access rules.
    pub(crate) fn has_listener_without_rules(&self) -> bool {
        matches!(self.policy, Policy::Open) || !self.exempt_listeners.is_empty()
    }

    /// The rights of a session's owner while it is not connected. What a token granted counts only while the client
    /// shows it.
    pub(crate) fn rights_of_absent(&self, client_id: &str, user: Option<&str>) -> Rights {
        absent(client_id, user).map_or_else(Rights::open, |client| self.rights_of(&client))
    }

    /// Whether the owner of a session may receive a topic under the rules of another node.
    pub(crate) fn receives_under(&self, policy: &Policy, client_id: &str, user: Option<&str>, topic: &str) -> bool {
        // The address, groups and unverified name of the client are unknown here.
        let may_have_name = user.is_none() && self.auth.leaves_names_unchecked() && policy.names_users();
        let rights = |client| self.behind_roles(policy.rights_from(&client, None), user, client_id, None);
        may_have_name
            || policy.names_addresses()
            || absent(client_id, user).is_none_or(|client| rights(client).receive(topic))
    }

    /// Whether credentials may grant this user more than rules and roles do: a token, which it shows when it connects. Users
    /// that are known by their roles have none. The way by which it comes may grant more, too.
    pub(crate) fn may_be_granted_more(&self, user: Option<&str>) -> bool {
        let is_unknown = |directory: &Directory| {
            let state = directory.read();
            user.is_some_and(|user| state.user(user).is_none() && !state.is_being_removed(user))
        };
        self.depends_on_entry(user) || (self.auth.may_grant() && self.auth.directory().is_none_or(is_unknown))
    }

    /// Whether the rights of a session with this owner follow from more than is stored with it: from its address, from a listener
    /// without rules, or from a name that nothing has checked. Beside roles, rules only allow.
    pub(crate) fn depends_on_entry(&self, owner: Option<&str>) -> bool {
        let may_have_name = || owner.is_none() && self.auth.leaves_names_unchecked() && self.policy.names_users();
        self.policy.names_addresses()
            || ((!self.exempt_listeners.is_empty() || may_have_name()) && self.keeps_access("", owner, None))
    }

    /// Whether a client that proves no name is let in where it has come.
    pub(crate) fn takes_anonymous(&self, ingress: &Ingress) -> bool {
        let is_open = ingress.listener.settings().takes_anonymous(ingress.is_local) && !ingress.is_left_behind();
        is_open && !self.auth.closes(&ingress.listener.name)
    }

    /// Checks that a login which has succeeded would succeed now.
    pub(crate) fn check_again(&self, identity: &Identity, client_id: &str, ingress: &Ingress) -> Result<(), Denied> {
        if let Some(why) = self.auth.keeps_out(identity, client_id) {
            return Err(Denied::KeptOut(why));
        }
        let settings = ingress.listener.settings().clone();
        let here = AllowedMethods { anonymous: self.takes_anonymous(ingress), methods: settings.methods.as_deref() };
        match self.auth.still_stands(identity, &here) {
            true => Ok(()),
            false if identity.owner().is_none() => Err(Denied::NoCredentials),
            false => Err(Denied::BadCredentials),
        }
    }

    /// Warns if the rules distinguish users, and any client can claim to be any of them.
    pub fn warn_of_unproved_names(&self) {
        if self.auth.is_empty() && self.policy.names_users() {
            tracing::warn!(
                "the access rules name users, but authentication is not configured, so any client can claim any user's \
                 permissions; set auth.password_file or another authentication method"
            );
        }
    }

    /// Whether CONNECT is refused if the client has no right to publish its will. Mosquitto's rules accept it.
    pub(crate) fn refuses_wills(&self) -> bool {
        !matches!(self.policy, Policy::Mosquitto(_))
    }

    /// Whether the will of a session without a connection may still be published. The right to it was checked at
    /// CONNECT, and may have been withdrawn since. `target` is the will's topic without a delay.
    pub(crate) fn allows_will(&self, client_id: &ClientId, user: Option<&str>, will: &Message, target: &str) -> bool {
        if self.auth.directory().is_some() && !self.may_be_granted_more(user) {
            return self.rights_of_absent(client_id, user).publish(target, will.qos, will.retain);
        }
        let is_denied = |client: &Subject<'_>| self.policy.withdraws(client, target, will.qos, will.retain);
        !absent(client_id, user).is_some_and(|client| is_denied(&client))
    }
}

/// A client that is away, as the rules see it; `None` for a bridge without a user, which may do everything.
fn absent<'a>(client_id: &'a str, user: Option<&'a str>) -> Option<Subject<'a>> {
    let is_free = user.is_none() && is_bridge(client_id);
    (!is_free).then(|| Subject { user, client_id, ..Subject::default() })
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

/// Whether a session of `owner` belongs to another user than `user`. A session that an anonymous client left behind
/// belongs to no one.
pub(crate) fn belongs_to_another(owner: Option<&str>, user: Option<&str>) -> bool {
    owner.is_some() && owner != user
}
