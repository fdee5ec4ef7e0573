//! Authentication and access rules. A configuration reload replaces both together.

use crate::core::listener::{ConnectionIngress, Listener};
use nightjar_auth::{AllowedMethods, Auth, Denied, Identity};
use nightjar_config::AuthMethod;
use nightjar_dynsec::LoginMethod;
use nightjar_mqtt::QoS;
use nightjar_policy::{Grants, Name, Policy, Request, Rights, Subject, is_bridge, sent_client_id};
use nightjar_shard::Publisher;
use std::net::IpAddr;
use std::sync::Arc;

/// How to handle an unauthorized PUBLISH from a client older than MQTT 5, whose acknowledgements have no reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedPublish {
    /// Like [`Self::Drop`], but a QoS 1 or 2 message of a bridge becomes a dead letter.
    Auto,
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
    /// The authentication methods.
    pub auth: Auth,
    /// The access rules.
    pub policy: Policy,
    /// The listeners whose clients are exempt from the access rules.
    pub exempt_listeners: Vec<Arc<str>>,
    /// How to handle an unauthorized PUBLISH before MQTT 5.
    pub denied_publish: DeniedPublish,
    /// What happens to a session when another user connects with its client identifier.
    pub other_user: ForeignSession,
    /// Whether rules and mount points may depend on a user name that nothing has verified.
    pub allows_unverified_names: bool,
    /// The mount points that may contain those of other tenants.
    pub parent_mount_points: Vec<String>,
}

impl Access {
    /// The rights of a client whose IP address is unknown.
    pub(crate) fn rights_without_address(&self, client_id: &str, identity: &Identity) -> Rights {
        self.collect_rights(&self.policy, &subject_for_access_rules(client_id, identity), None, identity.method)
    }

    /// The rights of a connected client.
    pub(crate) fn rights_for_ingress(
        &self,
        ingress: &ConnectionIngress,
        client_id: &str,
        identity: &Identity,
        mount_point: Option<&Arc<str>>,
    ) -> Rights {
        self.rights_for_listener(&ingress.listener.name, ingress.client_address.ip(), client_id, identity, mount_point)
    }

    /// The rights of a client that connects to a listener from an address.
    pub(crate) fn rights_for_listener(
        &self,
        listener: &Arc<str>,
        address: Option<IpAddr>,
        client_id: &str,
        identity: &Identity,
        mount_point: Option<&Arc<str>>,
    ) -> Rights {
        let policy = if self.exempt_listeners.contains(listener) { &Policy::Open } else { &self.policy };
        let client = subject_for_access_rules(client_id, identity);
        let rights = self.collect_rights(policy, &client, address, identity.method);
        let client = Subject { client_id: sent_client_id(client_id), ..client };
        let rights =
            identity.restrictions().iter().fold(rights, |rights, grants| rights.restricted_by(grants, &client));
        match mount_point {
            Some(prefix) => rights.mounted_at(Arc::clone(prefix)),
            None => rights,
        }
    }

    /// The rights of an authenticated client.
    #[must_use]
    pub(crate) fn rights_of(&self, client: &Subject<'_>) -> Rights {
        self.rights_from(client, None)
    }

    /// Like [`Self::rights_of`], for a client at `address`.
    #[must_use]
    pub(crate) fn rights_from(&self, client: &Subject<'_>, address: Option<IpAddr>) -> Rights {
        self.collect_rights(&self.policy, client, address, "")
    }

    /// Collects a client's permissions from all sources. `method` is empty if it is unknown.
    fn collect_rights(&self, policy: &Policy, client: &Subject<'_>, address: Option<IpAddr>, method: &str) -> Rights {
        if method == Identity::operator().method {
            return Rights::open();
        }
        let fallback = policy.rights_from(&Subject { client_id: sent_client_id(client.client_id), ..*client }, address);
        self.rights_with_roles(fallback, client, Some(method).filter(|method| !method.is_empty()))
    }

    /// If dynamic security is on, returns rights that consult the client's roles first, and then `fallback`. In that
    /// case, a `fallback` without any rules grants nothing, unless the client [keeps its access](Self::keeps_unrestricted_access).
    fn rights_with_roles(&self, fallback: Rights, client: &Subject<'_>, method: Option<&str>) -> Rights {
        let user = client.user.filter(|_| !client.is_claimed);
        let Some(roles) = self.auth.role_rights(user, client.client_id) else { return fallback };
        let fallback = Some(fallback)
            .filter(|fallback| !fallback.is_open() || self.keeps_unrestricted_access(client.client_id, user, method));
        match is_bridge(client.client_id) {
            // A bridge has its user's rights, but is not bound to that user's client ID.
            true => Rights::with_roles(roles.unbound(), fallback).for_bridge(),
            false => Rights::with_roles(roles, fallback),
        }
    }

    /// Whether a client keeps the unrestricted access that it would have without dynamic security. The login `method`
    /// of an offline client is unknown, so any possible method counts. This is safe because the client's queue is
    /// authorized again when it connects.
    fn keeps_unrestricted_access(&self, client_id: &str, user: Option<&str>, method: Option<&str>) -> bool {
        let Some(directory) = self.auth.directory() else { return true };
        let state = directory.read();
        match method {
            _ if user.is_some_and(|user| state.user(user).is_some() || state.is_being_removed(user)) => false,
            Some(method) => LoginMethod::from_name(method).is_some_and(|method| state.keeps_access(method)),
            None => self.possible_login_methods(client_id, user).any(|method| state.keeps_access(method)),
        }
    }

    /// The methods other than dynamic security by which the owner of a session can log in.
    pub(crate) fn possible_login_methods(
        &self,
        client_id: &str,
        user: Option<&str>,
    ) -> impl Iterator<Item = LoginMethod> {
        LoginMethod::all().filter(move |&method| match user {
            _ if is_bridge(client_id) => method == LoginMethod::Bridge && user.is_some(),
            None => method == LoginMethod::Anonymous,
            Some(user) => {
                self.offers_login_method(method)
                    && (method != LoginMethod::Password || self.auth.has_password_user(user))
            }
        })
    }

    /// Whether an authentication method is configured, and is among the methods that logins are checked against.
    pub(crate) fn offers_login_method(&self, method: LoginMethod) -> bool {
        let belongs = |offered: &AuthMethod| match offered {
            AuthMethod::Certificate => method == LoginMethod::Certificate,
            AuthMethod::Password | AuthMethod::Scram => method == LoginMethod::Password,
            AuthMethod::Jwt => method == LoginMethod::Jwt,
            AuthMethod::Http => method == LoginMethod::Http,
            AuthMethod::Sql => method == LoginMethod::Sql,
            AuthMethod::Ldap => method == LoginMethod::Ldap,
            AuthMethod::Dynsec => false,
        };
        AuthMethod::ALL.into_iter().filter(belongs).any(|offered| self.auth.offers_method(offered, None))
    }

    /// Whether some clients are subject to no access rules.
    pub(crate) fn has_listener_without_rules(&self) -> bool {
        matches!(self.policy, Policy::Open) || !self.exempt_listeners.is_empty()
    }

    /// The rights of an offline session's owner. They exclude permissions from a token, which apply only while the
    /// client is connected.
    pub(crate) fn offline_rights(&self, client_id: &str, user: Option<&str>) -> Rights {
        subject_for_offline_client(client_id, user).map_or_else(Rights::open, |client| self.rights_of(&client))
    }

    /// The widest rights that the owner's next login could have, or `None` if they equal [`Self::offline_rights`].
    /// `may_have_grants` is false if the last login is known to have carried no permissions.
    pub(crate) fn widest_next_login_rights(
        &self,
        client_id: &str,
        user: Option<&str>,
        may_have_grants: bool,
    ) -> Option<Rights> {
        let client = subject_for_offline_client(client_id, user).filter(|_| !is_bridge(client_id))?;
        let may_be_exempt = !self.exempt_listeners.is_empty() && self.keeps_unrestricted_access(client_id, user, None);
        if may_be_exempt
            || (may_have_grants && self.credentials_may_grant(user))
            || self.may_have_unverified_name(&self.policy, user)
        {
            return Some(self.rights_from_roles_only(&client));
        }
        let widest = || self.widest_rights(&self.policy, client_id, user, false);
        if self.exempt_listeners.is_empty() {
            self.policy.names_addresses().then(widest)
        } else {
            Some(widest().or_exempt())
        }
    }

    /// The widest rights that another node's rules could give the owner of a session.
    pub(crate) fn possible_rights_under(&self, policy: &Policy, client_id: &str, user: Option<&str>) -> Rights {
        match subject_for_offline_client(client_id, user) {
            None => Rights::open(),
            Some(client) if self.may_have_unverified_name(policy, user) => self.rights_from_roles_only(&client),
            Some(_) => self.widest_rights(policy, client_id, user, self.credentials_may_grant(user)),
        }
    }

    fn widest_rights(&self, policy: &Policy, client_id: &str, user: Option<&str>, any_group: bool) -> Rights {
        let client = Subject { user, client_id, ..Subject::default() };
        self.rights_with_roles(
            policy.widest_rights(&Subject { client_id: sent_client_id(client_id), ..client }, any_group),
            &client,
            None,
        )
    }

    /// Allows everything that dynamic security does not deny.
    fn rights_from_roles_only(&self, client: &Subject<'_>) -> Rights {
        let roles = self.auth.role_rights(client.user, client.client_id);
        roles.map_or_else(Rights::open, |roles| Rights::with_roles(roles, Some(Rights::open())))
    }

    /// Whether a token or the login service can give this user permissions. Neither can authenticate a user that
    /// dynamic security manages.
    pub(crate) fn credentials_may_grant(&self, user: Option<&str>) -> bool {
        match (self.auth.directory(), user) {
            _ if !self.auth.may_grant() => false,
            (None, _) => true,
            (Some(_), None) => self.auth.asks_about_anonymous(None),
            (Some(directory), Some(user)) => directory.read().user(user).is_none(),
        }
    }

    /// Whether an ownerless session may belong to a client that claimed an unverified user name, which the access rules
    /// would take into account.
    fn may_have_unverified_name(&self, policy: &Policy, owner: Option<&str>) -> bool {
        owner.is_none()
            && self.auth.leaves_names_unchecked()
            && policy.names_users()
            && self.keeps_unrestricted_access("", None, None)
    }

    /// The publisher details that are stored with a will or a delayed message. `is_granted` means that the client's
    /// credentials allowed the message.
    pub(crate) fn publisher_to_store(
        &self,
        ingress: &ConnectionIngress,
        identity: &Identity,
        is_granted: bool,
    ) -> Box<Publisher> {
        Box::new(Publisher {
            user: identity.user.clone(),
            method: identity.method.into(),
            groups: identity.groups.as_slice().into(),
            address: ingress.client_address.ip(),
            is_exempt: self.exempt_listeners.contains(&ingress.listener.name),
            is_granted,
        })
    }

    /// The current rights of the client that published a stored will or delayed message. They apply only to that
    /// message.
    pub(crate) fn rights_of_publisher(&self, policy: &Policy, client_id: &str, publisher: &Publisher) -> Rights {
        let grants = publisher.is_granted.then(Grants::superuser);
        let client = Subject {
            user: publisher.user.as_deref(),
            is_claimed: &*publisher.method == LoginMethod::Anonymous.name(),
            client_id,
            groups: &publisher.groups,
            grants: grants.as_ref(),
        };
        self.collect_rights(
            if publisher.is_exempt { &Policy::Open } else { policy },
            &client,
            publisher.address,
            &publisher.method,
        )
    }

    /// Whether the user would be allowed to publish this message after some possible login. Used when the actual login
    /// is unknown.
    pub(crate) fn any_login_could_publish(
        &self,
        client_id: &str,
        user: Option<&str>,
        topic: &str,
        qos: QoS,
        retain: bool,
    ) -> bool {
        let rights = self
            .widest_next_login_rights(client_id, user, true)
            .unwrap_or_else(|| self.offline_rights(client_id, user));
        let is_denied_by_name = |client| !rights.has_roles() && self.policy.withdraws(&client, topic, qos, retain);
        rights.allows(Request::Publish { qos, retain }, &Name::routed(topic))
            && !subject_for_offline_client(sent_client_id(client_id), user).is_some_and(is_denied_by_name)
    }

    /// Whether dynamic security is on and has this user.
    pub(crate) fn is_dynsec_user(&self, user: &str) -> bool {
        self.auth.directory().is_some_and(|directory| directory.read().user(user).is_some())
    }

    /// Whether the user is missing from the password file, and has not moved to dynamic security either.
    pub(crate) fn lacks_password_user(&self, user: &str) -> bool {
        self.offers_login_method(LoginMethod::Password)
            && !self.auth.has_password_user(user)
            && !self.is_dynsec_user(user)
    }

    /// Whether an anonymous client is accepted through `ingress`.
    pub(crate) fn accepts_anonymous(&self, ingress: &ConnectionIngress) -> bool {
        let is_open =
            ingress.listener.settings().accepts_anonymous(ingress.is_local) && !ingress.is_remote_on_local_listener();
        is_open && !self.auth.closes(&ingress.listener.name)
    }

    /// Checks that a client that has logged in earlier would still be accepted under these settings.
    pub(crate) fn recheck_login(
        &self,
        identity: &Identity,
        client_id: &str,
        ingress: &ConnectionIngress,
    ) -> Result<(), Denied> {
        if let Some(why) = self.auth.keeps_out(identity, client_id) {
            return Err(Denied::KeptOut(why));
        }
        self.check_claimed_name(identity, &ingress.listener).map_err(|_| Denied::NoCredentials)?;
        let settings = ingress.listener.settings().clone();
        let allowed =
            AllowedMethods { anonymous: self.accepts_anonymous(ingress), methods: settings.methods.as_deref() };
        match self.auth.still_stands(identity, &allowed) {
            true => Ok(()),
            false if identity.owner().is_none() => Err(Denied::NoCredentials),
            false => Err(Denied::BadCredentials),
        }
    }

    /// Refuses a user name that would select permissions or a tenant, although nothing has verified it. A mosquitto ACL
    /// file trusts such a name, as mosquitto does.
    pub(crate) fn check_claimed_name(&self, identity: &Identity, listener: &Listener) -> Result<(), &'static str> {
        if identity.user.is_none() || identity.owner().is_some() || self.allows_unverified_names {
            return Ok(());
        }
        let has_rules = matches!(self.policy, Policy::Rules(_)) && !self.exempt_listeners.contains(&listener.name);
        let has_tenants = listener.limits().mount_point.as_ref().is_some_and(|template| template.contains("%u"));
        if has_tenants || (has_rules && self.policy.names_users()) {
            return Err("nothing verifies the user name for the rules or the mount point: set auth.password_file, or \
                 access.unverified_names = true");
        }
        Ok(())
    }

    /// Whether CONNECT is refused if the client has no right to publish its will. With a mosquitto ACL file, such a
    /// CONNECT is accepted.
    pub(crate) fn refuses_unauthorized_wills(&self) -> bool {
        !matches!(self.policy, Policy::Mosquitto(_))
    }
}

fn subject_for_access_rules<'a>(client_id: &'a str, identity: &'a Identity) -> Subject<'a> {
    Subject {
        user: identity.user.as_deref(),
        is_claimed: identity.owner().is_none(),
        client_id,
        groups: &identity.groups,
        grants: identity.grants.as_deref(),
    }
}

/// Describes an offline client for the access rules. Returns `None` for a bridge without a user, which is unrestricted.
fn subject_for_offline_client<'a>(client_id: &'a str, user: Option<&'a str>) -> Option<Subject<'a>> {
    let is_unrestricted = user.is_none() && is_bridge(client_id);
    (!is_unrestricted).then(|| Subject { user, client_id, ..Subject::default() })
}

/// The rights of one publisher on one topic: a bit for each QoS, with and without the retain flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicPublishRights(u8);

impl TopicPublishRights {
    pub(crate) const ALL: Self = Self(0b11_1111);

    pub(crate) fn for_topic(rights: &Rights, name: &Name<'_>) -> Self {
        if rights.is_open() {
            return Self::ALL;
        }
        let mut bits = 0;
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
            for retain in [false, true] {
                bits |= u8::from(rights.allows(Request::Publish { qos, retain }, name))
                    << Self::permission_bit(qos, retain);
            }
        }
        Self(bits)
    }

    #[inline]
    pub(crate) fn allows(self, qos: QoS, retain: bool) -> bool {
        self.0 >> Self::permission_bit(qos, retain) & 1 == 1
    }

    fn permission_bit(qos: QoS, retain: bool) -> u8 {
        qos as u8 * 2 + u8::from(retain)
    }
}

/// Whether a session of `owner` belongs to another user than `user`. A session that an anonymous client left behind
/// belongs to no one.
pub(crate) fn belongs_to_another(owner: Option<&str>, user: Option<&str>) -> bool {
    owner.is_some() && owner != user
}
