//! Enforces the bans and rate limits of single devices. They are replicated records, and each node keeps an index.
//!
//! A ban only refuses and closes connections, so the session and its queue stay.

pub(crate) mod table;

use crate::Broker;
use crate::access::AccessHandle;
use crate::access::users::USERS_SHARD;
use crate::core::limits::quotas::RateLimit;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::records::{Records, StoredRecord as _};
use arc_swap::ArcSwap;
use nightjar_auth::Identity;
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use table::{Ban, BanTable, BanTarget, Device};
use tokio::sync::Notify;

/// How often the ends of bans are compared with the clock, which may jump.
const END_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Bans {
    table: ArcSwap<BanTable>,
    changed: Notify,
}

/// Describes a client for the bans. Bridges and the dashboard's console are not devices, and no ban matches them.
pub(crate) fn device<'a>(client_id: &'a str, identity: &'a Identity, address: Option<IpAddr>) -> Device<'a> {
    if identity.is_operator() || is_bridge(client_id) {
        return Device::default();
    }
    Device { client_id: Some(client_id), user: identity.user.as_deref(), address }
}

fn device_of(client: &ClientHandle) -> Device<'_> {
    device(&client.client_id, &client.info.identity, client.info.ingress.client_address.ip())
}

/// Describes the ban that keeps a device out, if there is one.
pub(crate) fn refusal(broker: &Broker, device: Device<'_>) -> Option<String> {
    let table = broker.bans.table.load();
    if table.is_empty() {
        return None;
    }
    table.ban_of(device, broker.clock.now()).map(|(target, ban)| ban.describe(target))
}

pub(crate) fn disconnect_if_banned(broker: &Broker, client: &ClientHandle) {
    if refusal(broker, device_of(client)).is_some() {
        client.close(CloseReason::Banned);
    }
}

/// The publish rate of a connection whose listener allows `configured`.
pub(crate) fn publish_rate(broker: &Broker, client: &ClientHandle, configured: RateLimit) -> RateLimit {
    let table = broker.bans.table.load();
    if table.is_empty() { configured } else { table.publish_rate(device_of(client), configured, broker.clock.now()) }
}

pub(crate) fn on_records_changed(broker: &Broker, keys: &[Arc<str>]) {
    if keys.iter().any(|key| key.starts_with(Ban::KEY_PREFIX)) {
        reload(broker);
    }
}

fn stored_bans(broker: &Broker) -> impl Iterator<Item = (BanTarget, Ban)> {
    let records = Records::<Ban>::new(broker, USERS_SHARD).list("");
    records.into_iter().filter_map(|(name, ban)| Some((BanTarget::from_record_name(&name)?, ban)))
}

/// Reads the bans again. They apply to new connections when this function returns.
pub(crate) fn reload(broker: &Broker) {
    let table: Arc<BanTable> = Arc::new(stored_bans(broker).collect());
    if !broker.bans.table.swap(Arc::clone(&table)).is_empty() || !table.is_empty() {
        broker.bans.changed.notify_one();
    }
}

/// Applies changes and ends of bans to the connected clients.
pub(crate) async fn run(broker: Arc<Broker>) {
    let ended = || broker.bans.table.load().ends.range(..=broker.clock.now()).count();
    loop {
        let (ended_before, changed) = (ended(), broker.bans.changed.notified());
        // A connection reads its limits again when the routes have changed.
        broker.routes.invalidate();
        broker.registry.clients().iter().for_each(|client| disconnect_if_banned(&broker, client));
        let has_ended = async {
            while ended() == ended_before {
                if broker.bans.table.load().ends.is_empty() {
                    std::future::pending::<()>().await;
                }
                task::sleep(END_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = has_ended => {}
        }
    }
}

impl AccessHandle {
    /// All stored bans and limits, including those that have ended.
    #[must_use]
    pub fn bans(&self) -> Vec<(BanTarget, Ban)> {
        stored_bans(&self.broker).collect()
    }

    /// The number of clients on this node to which a ban of `target` applies.
    #[must_use]
    pub fn count_ban_matches(&self, target: BanTarget) -> usize {
        let (table, now) = (BanTable::from_iter([(target, Ban::default())]), self.broker.clock.now());
        self.broker.registry.clients().iter().filter(|client| table.ban_of(device_of(client), now).is_some()).count()
    }

    /// The bans and limits that apply to the client, user or address `subject`. For a client, these include the bans
    /// of its user and address, as far as this node knows them.
    #[must_use]
    pub fn bans_of(&self, subject: &BanTarget) -> Vec<(BanTarget, Ban)> {
        let matching = |device: Device<'_>| {
            self.broker.bans.table.load().matching(device, self.broker.clock.now()).cloned().collect()
        };
        match subject {
            BanTarget::Client(id) => match self.broker.registry.find(id) {
                Some(client) => matching(device_of(&client)),
                None => {
                    let user =
                        self.operator().subscriber_of(id).filter(|_| !is_bridge(id)).and_then(|session| session.user());
                    matching(Device { client_id: Some(id), user: user.as_deref(), address: None })
                }
            },
            BanTarget::User(name) => matching(Device { user: Some(name), ..Device::default() }),
            BanTarget::Address(network) => matching(Device { address: Some(network.addr()), ..Device::default() }),
        }
    }
}
