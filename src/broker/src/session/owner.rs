//! Whose a session is, what that one may do, and the routes that follow.
//!
//! While its client is connected to this node, all three follow from the login; otherwise from the stored session, the same on
//! every node. Whatever may change them ends in [`Broker::renew_rights`].

use crate::outbound::client::ClientHandle;
use crate::outbound::send_state::MutedFilters;
use crate::outbound::subscriber::Subscriber;
use crate::{Broker, routes};
use nightjar_mqtt::SubscriptionOptions;
use nightjar_policy::Rights;
use parking_lot::Mutex;
use std::sync::Arc;

/// One renewal of a subscriber at a time, so that old rights never replace newer ones. Taken before any other lock.
#[derive(Default)]
pub(crate) struct Renewals([Mutex<()>; 32]);

impl Broker {
    /// Gives a session the present rights of its owner, connected or not, and the routes that go with them.
    pub(crate) fn renew_rights(&self, subscriber: &Arc<Subscriber>) {
        let locks = &self.renewals.0;
        let _alone = locks[(subscriber.id % locks.len() as u64) as usize].lock();
        let client = subscriber.client().clone();
        match client {
            Some(client) => self.renew_connected(subscriber, &client),
            None => self.renew_absent(subscriber),
        }
        // Only roles mute subscriptions.
        if self.dynsec.directory.has_been_on() {
            self.correct_routes(subscriber);
        }
    }

    fn renew_connected(&self, subscriber: &Arc<Subscriber>, client: &Arc<ClientHandle>) {
        let identity = &client.info.identity;
        // First, so that a change of the user either finds it or is known below.
        self.dynsec.note_owner(identity.owner(), subscriber);
        let rights = self.access.load().rights_at(&client.info.ingress.listener.name, &client.client_id, identity);
        let muted = self.muted_filters(subscriber, &rights);
        client.lock().set_rights(&rights, muted);
        subscriber.set_rights_of(client, rights);
    }

    fn renew_absent(&self, subscriber: &Arc<Subscriber>) {
        let user = self.stored_owner(subscriber);
        self.dynsec.note_owner(user.as_ref(), subscriber);
        let access = self.access.load();
        let rights = access.rights_of_absent(&subscriber.client_id, user.as_deref());
        if access.depends_on_entry(user.as_deref()) {
            subscriber.expect_more_rights();
        }
        let may_be_granted_more = access.may_be_granted_more(user.as_deref());
        subscriber.set_rights_while_away(user, rights, may_be_granted_more);
    }

    fn stored_owner(&self, subscriber: &Subscriber) -> Option<Arc<str>> {
        let stored = |(shard, id)| Some(self.store.lock(shard).session(id)?.user().cloned());
        subscriber.session.and_then(stored).unwrap_or_else(|| subscriber.user())
    }

    /// A connection was attached to the session, with credentials that this node has not seen unless it `is_here`.
    pub(crate) fn follow_login(&self, subscriber: &Arc<Subscriber>, is_here: bool) {
        let had_login = !is_here && subscriber.forget_login();
        if had_login || self.stored_owner(subscriber) != subscriber.user() {
            let was_open = subscriber.rights().is_open();
            self.renew_rights(subscriber);
            if !was_open || !subscriber.rights().is_open() {
                self.routes.changed();
            }
        }
    }

    /// The subscriptions of a connected session, if `rights` mute any.
    fn muted_filters(&self, subscriber: &Subscriber, rights: &Rights) -> Option<MutedFilters> {
        let (shard, id) = subscriber.session.filter(|_| rights.has_roles())?;
        let (muted, others): (Vec<_>, Vec<_>) =
            subscriber.filters().keys().cloned().partition(|filter| rights.mutes(filter));
        if muted.is_empty() {
            return None;
        }
        Some(MutedFilters { muted, others, before: self.store.lock(shard).session(id)?.next_sequence() })
    }

    /// Removes the routes of subscriptions that are not allowed any more, and adds those of others.
    fn correct_routes(&self, subscriber: &Arc<Subscriber>) {
        let correct = |filter: &str, options: SubscriptionOptions| match subscriber.mutes(filter) {
            true => routes::remove(self, subscriber, filter),
            false => routes::add(self, subscriber, filter, options),
        };
        // UNSUBSCRIBE removes a filter here first and its route then, so none comes back.
        subscriber.filters().iter().for_each(|(filter, options)| correct(filter, *options));
        let Some((shard, session)) = subscriber.session else { return };
        // A client that comes back meanwhile is not read before its own renewal, which waits for this one.
        let is_away = subscriber.client().is_none();
        let store = self.store.lock(shard);
        let stored = store.session(session).filter(|_| self.routes.is_kept(subscriber));
        for (filter, of) in stored.into_iter().flat_map(|session| session.subscriptions()) {
            if is_away || subscriber.mutes(filter) {
                correct(filter, of.options);
            }
        }
    }
}
