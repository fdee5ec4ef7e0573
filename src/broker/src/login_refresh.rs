//! Disconnects the clients whose account in an SQL database or an LDAP directory has changed.

use crate::Broker;
use crate::outbound::client::{ClientHandle, CloseReason};
use futures_util::{StreamExt as _, stream};
use nightjar_auth::internal::LoginChange;
use nightjar_platform::task;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The longest sleep, after which a reload that adds a database or shortens its interval takes effect.
const MAX_SLEEP: Duration = Duration::from_secs(5);

pub(crate) async fn run(broker: Arc<Broker>) {
    loop {
        let pace = broker.access.load().auth.refresh_pace();
        if let Some((_, concurrency)) = pace {
            // A weak reference does not keep the socket of a closed connection open during a long pass.
            let due: Vec<_> = {
                let (access, clients) = (broker.access.load(), broker.registry.clients());
                clients
                    .iter()
                    .filter(|client| access.auth.needs_refresh(&client.info.identity))
                    .map(Arc::downgrade)
                    .collect()
            };
            stream::iter(due).for_each_concurrent(concurrency, |client| refresh(&broker, client)).await;
        }
        task::sleep(pace.map_or(MAX_SLEEP, |(interval, _)| interval.min(MAX_SLEEP))).await;
    }
}

async fn refresh(broker: &Broker, client: Weak<ClientHandle>) {
    let Some(identity) = client.upgrade().map(|client| Arc::clone(&client.info.identity)) else { return };
    let reason = match broker.access.load_full().auth.refresh(&identity).await {
        None => return,
        Some(LoginChange::Revoked) => CloseReason::Revoked,
        Some(LoginChange::Permissions) => CloseReason::RightsChanged,
    };
    client.upgrade().iter().for_each(|client| client.close(reason));
}
