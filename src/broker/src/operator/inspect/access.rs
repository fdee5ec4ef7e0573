//! Implements `acl test`, which authorizes a request with the same steps as a real connection.

use crate::Listener;
use crate::access::bans::table::Device;
use crate::access::bans::{self};
use crate::access::tenant;
use crate::core::delays::Delay;
use crate::core::outbound::client::ClientHandle;
use crate::core::publish::delayed;
use crate::operator::OperatorHandle;
use nightjar_auth::{ConnectionDetails, Credentials, Identity, Refusal};
use nightjar_config::ClientIdNamespace;
use nightjar_dynsec::Act;
use nightjar_mqtt::topic;
use nightjar_policy::{Prefix, Request, Resolver, Rights, STREAM_PREFIX, Verdict, is_bridge, sent_client_id};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

/// A client's request whose authorization is to be tested. The client need not be connected.
pub struct AccessTest<'a> {
    /// The user name.
    pub user: Option<&'a str>,
    /// The client ID.
    pub client_id: &'a str,
    /// The groups in the client's credentials.
    pub groups: &'a [Arc<str>],
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The name of the client's listener.
    pub listener: Option<&'a str>,
    /// The action to authorize, such as publishing or subscribing.
    pub request: Request,
    /// The topic or filter as the client sees it.
    pub topic: &'a str,
}

fn denied_verdict(why: impl Into<String>) -> Verdict {
    Verdict { allowed: false, rule: None, why: why.into() }
}

impl OperatorHandle {
    /// Authorizes a request. Returns the verdict, and the request's topic including the mount point. If the client is
    /// connected to this node, its connection supplies the values that `test` omits. Otherwise its account is looked up
    /// in the databases.
    ///
    /// # Errors
    /// If the topic is invalid, or the listener is unknown.
    pub async fn test_access(&self, test: &AccessTest<'_>) -> Result<(Verdict, String), String> {
        let connected = self.connection_for_access_test(test)?;
        let address = test.address.or_else(|| connected.as_ref()?.info.ingress.client_address.ip());
        let listeners = self.listeners_for_access_test(test, connected.as_deref())?;
        let stored = match listeners.first().filter(|_| connected.is_none() && test.groups.is_empty()) {
            Some(listener) => self.look_up_in_database(listener, test).await,
            None => None,
        };
        let identity = match &stored {
            Some(Ok(Some(identity))) => Some(identity),
            Some(Err(refusal)) => {
                let why = format!("the client could not log in now: {refusal}");
                return Ok((denied_verdict(why), test.topic.to_owned()));
            }
            _ => connected.as_ref().filter(|_| test.groups.is_empty()).map(|client| &*client.info.identity),
        };
        let test_listener = |listener: Option<&Arc<Listener>>| {
            self.test_on_listener(listener.map(Arc::as_ref), &AccessTest { address, ..*test }, identity)
        };
        let (mut verdict, topic) = test_listener(listeners.first())?;
        for listener in listeners.iter().skip(1) {
            if let Some((other, _)) =
                test_listener(Some(listener)).ok().filter(|(other, _)| other.allowed != verdict.allowed)
            {
                let result = if other.allowed { "allows" } else { "denies" };
                let _ = write!(verdict.why, "; but listener {} {result} it ({})", listener.name, other.why);
            }
        }
        let user = identity.map_or(test.user, |identity| identity.user.as_deref());
        if let Some(ban) = bans::refusal(&self.broker, Device { client_id: Some(test.client_id), user, address }) {
            let _ = write!(verdict.why, "; the client cannot connect, because {ban}");
        }
        if connected.is_some() && test.groups.is_empty() {
            verdict.why.push_str("; tested with the login of the connected client");
        } else if let Some(Ok(found)) = &stored {
            verdict.why.push_str(match found {
                Some(_) => "; tested with the client's permissions in the database",
                None => "; no database has an account for this client",
            });
        } else if self.broker.access.load().credentials_may_grant(test.user) {
            verdict.why.push_str("; a token or the login service may assign other permissions");
        }
        if address.is_none() && self.has_address_rules() {
            verdict.why.push_str("; address rules were skipped, because no address was given");
        }
        Ok((verdict, topic))
    }

    /// The tested client's identity, if a database has an account or permissions for it. Returns `None` if a login
    /// would not ask a database.
    async fn look_up_in_database(
        &self,
        listener: &Listener,
        test: &AccessTest<'_>,
    ) -> Option<Result<Option<Identity>, Refusal>> {
        let (access, settings) = (self.broker.access.load_full(), listener.settings().clone());
        let (methods, mut other) = (settings.methods.as_deref(), self.identity_for_access_test(Some(listener), test));
        let user = test.user.filter(|user| access.auth.asks_database(user, methods));
        if user.is_none() && !access.auth.reads_database_rules(&other) {
            return None;
        }
        let attempt = Credentials::without_secrets(sent_client_id(test.client_id), &listener.name, test.address);
        let attempt = Credentials { user, methods, ..attempt };
        let mut details = ConnectionDetails::default();
        details.mount_point.clone_from(&listener.limits().mount_point);
        let found = async {
            let mut account = if user.is_some() { access.auth.look_up(&attempt, &details).await? } else { None };
            access.auth.add_database_rules(account.as_mut().unwrap_or(&mut other), &attempt, &details).await?;
            Ok(account.or(Some(other).filter(Identity::has_database_rules)))
        };
        Some(found.await)
    }

    fn connection_for_access_test(&self, test: &AccessTest<'_>) -> Result<Option<Arc<ClientHandle>>, String> {
        let is_match = |client: &Arc<ClientHandle>| {
            [&client.client_id, sent_client_id(&client.client_id)].contains(&test.client_id)
                && client.info.identity.user.as_deref() == test.user
                && test.listener.is_none_or(|name| *client.info.ingress.listener.name == *name)
        };
        let registry = &self.broker.registry;
        let candidates =
            registry.find(test.client_id).filter(is_match).map_or_else(|| registry.clients(), |client| vec![client]);
        let mut matching = candidates.into_iter().filter(is_match);
        match (matching.next(), matching.next()) {
            (Some(one), Some(_)) => {
                Err(format!("client: several tenants use this ID; give the full ID, such as {}", one.client_id))
            }
            (client, _) => Ok(client),
        }
    }

    /// The listeners through which the tested client may connect. The verdict for the first listener is the result of
    /// the test.
    fn listeners_for_access_test(
        &self,
        test: &AccessTest<'_>,
        connected: Option<&ClientHandle>,
    ) -> Result<Vec<Arc<Listener>>, String> {
        if let Some(client) = connected {
            return Ok(vec![Arc::clone(&client.info.ingress.listener)]);
        }
        let mut all = self.broker.listeners.all();
        all.retain(|listener| listener.settings().known.is_none());
        if let Some(name) = test.listener {
            let names: Vec<&str> = all.iter().map(|listener| &*listener.name).collect();
            let found = all.iter().find(|listener| *listener.name == *name);
            return Ok(vec![Arc::clone(
                found.ok_or_else(|| format!("listener: expected one of {}", names.join(", ")))?,
            )]);
        }
        let access = self.broker.access.load();
        let has_namespace = sent_client_id(test.client_id) != test.client_id;
        all.sort_by_key(|listener| {
            (
                has_namespace && listener.limits().client_id_namespace == ClientIdNamespace::Global,
                access.exempt_listeners.contains(&listener.name),
                ignores_user_names(listener),
                listener.limits().mount_point.is_some(),
            )
        });
        Ok(if is_bridge(test.client_id) { Vec::new() } else { all })
    }

    /// The identity that a successful login would give the client.
    fn identity_for_access_test(&self, listener: Option<&Listener>, test: &AccessTest<'_>) -> Identity {
        let mut identity = Identity::anonymous(test.user.filter(|_| !listener.is_some_and(ignores_user_names)));
        if is_bridge(test.client_id) {
            identity = Identity::bridge(test.user);
        } else if identity.user.is_some() && !self.broker.access.load().auth.is_empty() {
            identity.method = "";
        }
        identity.groups = test.groups.to_vec();
        identity
    }

    fn test_on_listener(
        &self,
        listener: Option<&Listener>,
        test: &AccessTest<'_>,
        known: Option<&Identity>,
    ) -> Result<(Verdict, String), String> {
        let access = self.broker.access.load();
        let limits = listener.map_or_else(|| self.broker.limits.load_full(), Listener::limits);
        let listener_name = listener.map(|listener| Arc::clone(&listener.name)).unwrap_or_default();
        let identity = known.cloned().unwrap_or_else(|| self.identity_for_access_test(listener, test));
        let sent_id = test.user.filter(|_| limits.uses_user_as_client_id).unwrap_or(sent_client_id(test.client_id));
        let tenant::TenantPlacement { mount_point, client_id } = match listener
            .map_or(Ok(()), |listener| access.check_claimed_name(&identity, listener))
            .and_then(|()| tenant::determine_tenant_placement(&access, &limits, &identity, sent_id))
        {
            Ok(placement) => placement,
            Err(why) => {
                return Ok((
                    denied_verdict(format!("listener {listener_name} rejects the client: {why}")),
                    test.topic.to_owned(),
                ));
            }
        };
        if sent_client_id(test.client_id) != test.client_id && *client_id != *test.client_id {
            let why = format!(
                "listener {listener_name} gives this client the ID {client_id}; if its credentials assign the mount point, connect it and test again"
            );
            return Ok((denied_verdict(why), test.topic.to_owned()));
        }
        let rights =
            access.rights_for_listener(&listener_name, test.address, &client_id, &identity, mount_point.as_ref());
        let streams = self.broker.stream_catalog.all();
        let resolver =
            self.broker.stream_catalog.resolver_for(test.topic, limits.topic_resolver(mount_point.as_deref()));
        let valid = topic::validate_name(test.topic.as_bytes());
        let name = match test.request {
            Request::Publish { .. } => valid.map(|sent| resolver.topic(sent)),
            Request::Receive => valid.map(|sent| Resolver { delayed_publish: false, ..resolver }.topic(sent)),
            Request::Subscribe(_) | Request::Unsubscribe => resolver.filter(test.topic),
        };
        let name = name.map_err(|error| format!("topic: {error}"))?;
        if let (Request::Subscribe(_), Some((stream, _))) = (test.request, name.stream()) {
            let mut verdict = rights.decide_stream(stream, Rights::verdict);
            if verdict.allowed && !streams.contains_key(stream) {
                verdict = denied_verdict("there is no stream with this name");
            } else if verdict.allowed {
                verdict.why.push_str("; each message also needs permission for its own topic");
            }
            return Ok((verdict, format!("{STREAM_PREFIX}{stream}")));
        }
        let is_control_request = name.prefix() == Prefix::None
            && self.broker.dynsec.is_reserved_control_topic(name.topic())
            && rights.allows_by_name(Act::Send, name.topic());
        let mut verdict = rights.verdict(test.request, &name);
        if let Some(Err(error)) = Delay::from_name(&name).map(|delay| delay?.due_time(self.broker.clock.now())) {
            verdict = denied_verdict(error.text());
        } else if verdict.allowed
            && matches!(test.request, Request::Publish { .. })
            && delayed::is_reserved_target_topic(&self.broker, name.topic())
            && !is_control_request
        {
            verdict = denied_verdict("the topic is reserved for the broker");
        }
        if mount_point.is_some() {
            let _ = write!(
                verdict.why,
                "; on listener {listener_name}, the client's mount point makes it {}",
                name.topic()
            );
        }
        Ok((verdict, name.topic().to_owned()))
    }
}

fn ignores_user_names(listener: &Listener) -> bool {
    listener.settings().methods.as_ref().is_some_and(Vec::is_empty)
}
