//! What a change does to those who are connected, and to those who are away.
//!
//! A connection ends if its user, or a role or group of the user, has changed: devices rely on that, since one that was refused
//! a SUBSCRIBE tries again when it reconnects. All other rights hold at once. Subscriptions that are not allowed any more lose
//! their routes, and have them again with the right.

use super::requests::NOBODY;
use crate::Broker;
use crate::access::{Access, hold_to, set_rights};
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::session::subscriber::Subscriber;
use nightjar_dynsec::Concerned;
use nightjar_mqtt::SubscriptionOptions;
use nightjar_platform::task;
use std::sync::Arc;

/// Up to so many users are looked up one by one; for more it is quicker to look at every session.
const MAX_LISTED: usize = 10_000;
/// Sessions that are looked at before others have their turn.
const AT_A_TIME: usize = 64;

/// Connections that a change is to end. They have their new rights already, all but the one that asked for the change: that one
/// is to get its answer first.
#[derive(Default)]
pub(crate) struct Leaving {
    clients: Vec<Arc<ClientHandle>>,
    asker: Option<Arc<Subscriber>>,
}

/// The task that sees to those whom changes concern.
pub(crate) async fn run(broker: Arc<Broker>) {
    loop {
        broker.dynsec.changed.notified().await;
        let concerned = std::mem::take(&mut *broker.dynsec.concerned.lock());
        let leaving = broker.follow(&concerned, NOBODY).await;
        broker.end(leaving);
    }
}

impl Broker {
    /// Gives those whom a change concerns at this node their new rights, and tells whose connection is to end.
    pub(crate) async fn follow(&self, concerned: &Concerned, asker: u64) -> Leaving {
        let mut leaving = Leaving::default();
        if concerned.is_empty() {
            return leaving;
        }
        let users = concerned.users(&self.dynsec.directory.read(), MAX_LISTED);
        let subscribers = match users {
            Some(users) => users.iter().flat_map(|user| self.dynsec.owners.of(user.clone()..=user.clone())).collect(),
            None => self.all_subscribers(),
        };
        let mut has_changed = concerned.concerns_everyone();
        for some in subscribers.chunks(AT_A_TIME) {
            for subscriber in some {
                has_changed |= self.hold_to_roles(subscriber, concerned, asker, &mut leaving);
            }
            task::yield_now().await;
        }
        if has_changed {
            self.groups.look_again();
            self.routes_changed();
        }
        leaving
    }

    /// Ends connections, once whoever asked for it has been answered.
    pub(crate) fn end(&self, leaving: Leaving) {
        for client in &leaving.clients {
            client.close(CloseReason::RightsChanged);
        }
        if let Some(asker) = leaving.asker {
            self.set_rights_again(&asker, set_rights);
            self.groups.look_again();
            self.routes_changed();
        }
    }

    /// Gives a session the rights of its owner, and notes its connection if that is to end. Returns whether it is concerned.
    fn hold_to_roles(
        &self,
        subscriber: &Arc<Subscriber>,
        concerned: &Concerned,
        asker: u64,
        leaving: &mut Leaving,
    ) -> bool {
        let (user, client) = (subscriber.user(), subscriber.client().clone());
        let method = client.as_ref().map_or("", |client| client.info.identity.method);
        // Operators have no user name either.
        let is_concerned = method != "admin" && concerned.ends(&self.dynsec.directory.read(), user.as_deref());
        if !is_concerned && !concerned.concerns_everyone() {
            return false;
        }
        // A bridge of our own with the rights of a user goes on with its new ones.
        let ends = is_concerned && method != "bridge";
        if let Some(client) = client.filter(|_| ends) {
            let is_asker = client.id == asker;
            leaving.clients.push(client);
            if is_asker {
                leaving.asker = Some(Arc::clone(subscriber));
                return true;
            }
        }
        self.set_rights_again(subscriber, if ends { set_rights } else { hold_to });
        true
    }

    /// Gives a session the present rights of its owner, connected or not.
    fn set_rights_again(&self, subscriber: &Arc<Subscriber>, set_rights: fn(&Access, &ClientHandle)) {
        let access = self.access.load();
        let client = subscriber.client().clone();
        match &client {
            Some(client) => set_rights(&access, client),
            None => {
                let rights = access.rights_of_absent(&subscriber.client_id, subscriber.user().as_deref());
                subscriber.set_rights_while_away(rights);
            }
        }
        self.dynsec.note_owner(subscriber);
        self.correct_routes(subscriber);
    }

    /// Whether a subscription brings nothing, since it is not allowed any more. What a token allows is unknown while its owner
    /// is away.
    pub(crate) fn mutes(&self, subscriber: &Subscriber, filter: &str) -> bool {
        subscriber.rights().mutes(filter)
            && !(subscriber.may_have_more_rights()
                && self.access.load().may_be_granted_more(subscriber.user().as_deref()))
    }

    /// Removes the routes of subscriptions that are not allowed any more, and adds those of others.
    fn correct_routes(&self, subscriber: &Arc<Subscriber>) {
        let correct = |filter: &str, options: SubscriptionOptions| match self.mutes(subscriber, filter) {
            true => self.remove_route(subscriber, filter),
            false => self.add_route(subscriber, filter, options),
        };
        let is_connected = subscriber.client().is_some();
        {
            // UNSUBSCRIBE removes a filter here first and its route then, so none comes back.
            let filters = subscriber.filters();
            filters.iter().for_each(|(filter, options)| correct(filter, *options));
        }
        let Some((shard, session)) = subscriber.session else { return };
        let store = self.store.lock(shard);
        for (filter, of) in store.session(session).into_iter().flat_map(|session| session.subscriptions()) {
            if self.mutes(subscriber, filter) {
                self.remove_route(subscriber, filter);
            } else if !is_connected {
                self.add_route(subscriber, filter, of.options);
                // It may have come back meanwhile, and unsubscribed.
                if subscriber.client().is_some() && !subscriber.filters().contains_key(filter) {
                    self.remove_route(subscriber, filter);
                }
            }
        }
    }
}
