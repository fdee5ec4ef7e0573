//! Disconnects the clients whose account or permissions in an SQL database or an LDAP directory have changed.

use crate::Broker;
use crate::access::replaced_users;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use futures_util::{StreamExt as _, stream};
use nightjar_auth::{ConnectionDetails, Credentials, LoginChange};
use nightjar_platform::task;
use nightjar_policy::sent_client_id;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The longest sleep, after which a reload that adds a database or shortens its interval takes effect.
const MAX_SLEEP: Duration = Duration::from_secs(5);

pub(crate) async fn run(broker: Arc<Broker>) {
    // When the permissions of the clients that have logged in by other methods were last read.
    let mut rules_read_at = broker.clock.tick();
    loop {
        let access = broker.access.load_full();
        let (auth, pace) = (&access.auth, access.auth.refresh_pace());
        if let Some((_, concurrency)) = pace {
            let reads_rules = auth.is_refresh_due(rules_read_at);
            if reads_rules {
                rules_read_at = broker.clock.tick();
            }
            let is_due = |client: &&Arc<ClientHandle>| {
                let identity = &client.info.identity;
                auth.needs_refresh(identity) || (reads_rules && auth.reads_database_rules(identity))
            };
            // A weak reference does not keep the socket of a closed connection open during a long pass.
            let due: Vec<_> = broker.registry.clients().iter().filter(is_due).map(Arc::downgrade).collect();
            stream::iter(due).for_each_concurrent(concurrency, |client| refresh(&broker, client, reads_rules)).await;
        }
        drop(access);
        task::sleep(pace.map_or(MAX_SLEEP, |(interval, _)| interval.min(MAX_SLEEP))).await;
    }
}

async fn refresh(broker: &Broker, client: Weak<ClientHandle>, reads_rules: bool) {
    let Some(connected) = client.upgrade() else { return };
    let (identity, client_id) = (Arc::clone(&connected.info.identity), Arc::clone(&connected.client_id));
    let (listener, address) =
        (Arc::clone(&connected.info.ingress.listener), connected.info.ingress.client_address.ip());
    drop(connected);
    let access = broker.access.load_full();
    let auth = &access.auth;
    let row = identity.database_row();
    let mut change = if auth.needs_refresh(&identity) { auth.refresh(&identity).await } else { None };
    if let Some(before) = row {
        replaced_users::follow_row(broker, &identity, &client_id, before).await;
    }
    if change.is_none() && reads_rules && auth.reads_database_rules(&identity) {
        let attempt = Credentials::without_secrets(sent_client_id(&client_id), &listener.name, address);
        let mut details = ConnectionDetails::default();
        details.mount_point.clone_from(&listener.limits().mount_point);
        change =
            auth.have_database_rules_changed(&identity, &attempt, &details).await.then_some(LoginChange::Permissions);
    }
    let reason = match change {
        None => return,
        Some(LoginChange::Revoked) => CloseReason::Revoked,
        Some(LoginChange::Permissions) => CloseReason::RightsChanged,
    };
    client.upgrade().iter().for_each(|client| client.close(reason));
}
