//! Refuses a tenant whose mount point contains another tenant's, or lies inside it. The clients of the outer mount point
//! could otherwise read and write the topics of the inner one.
//!
//! A tenant's first login stores a record, because its retained messages and history outlast its sessions.

use crate::Broker;
use crate::access::rules::Access;
use crate::access::tenant::expand_mount_point;
use crate::access::users::USERS_SHARD;
use crate::core::commit::check_writable;
use crate::core::names::shorten;
use crate::core::outbound::client::CloseReason;
use crate::core::records::{Records, StoredRecord};
use nightjar_auth::Identity;
use nightjar_base::Tick;
use nightjar_platform::task;
use nightjar_policy::sent_client_id;
use nightjar_shard::{Expected, Session};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// For how long a refusal is reported.
const REPORT_MS: u64 = 600_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RECORDS_PER_COMMIT: usize = 256;

/// The record of a tenant. Its name is the mount point.
#[derive(Serialize, Deserialize)]
struct Tenant {}

impl StoredRecord for Tenant {
    const KEY_PREFIX: &'static str = "tenant/";
    const KIND_NAME: &'static str = "tenant";
}

#[derive(Default)]
pub(crate) struct Tenants {
    /// The tenants that may lack a record: those of the sessions that an older release or an import has stored, and
    /// those that logged in while the store was not writable.
    unrecorded: OnceLock<Mutex<BTreeSet<Arc<str>>>>,
    last_refusal: Mutex<Option<(Tick, String)>>,
}

/// Whether the client's mount point separates it from other tenants. A mount point that the operator has written out, or
/// that the client chooses with its ID, does not.
pub(crate) fn is_tenant(access: &Access, identity: &Identity, template: Option<&str>) -> bool {
    identity.assignment().is_some_and(|assignment| assignment.mount_point.is_some())
        || (access.auth.may_assign_mount_points() && template.is_some_and(depends_only_on_user))
}

fn depends_only_on_user(template: &str) -> bool {
    template.contains("%u") && !template.contains("%c")
}

/// The tenants' mount points in the stored sessions.
fn scan_sessions(broker: &Broker) -> BTreeSet<Arc<str>> {
    let listeners = broker.listeners.all();
    let templates = listeners.iter().filter_map(|listener| listener.limits().mount_point.clone());
    let templates: Vec<_> = templates.filter(|template| !depends_only_on_user(template)).collect();
    let tenant_of = |session: &Session| {
        let (own, user) = (session.login()?.mount_point.as_ref()?, session.user().map(|user| &**user));
        let expand = |template: &String| expand_mount_point(template, user, sent_client_id(session.client_id())).ok();
        templates.iter().filter_map(expand).all(|other| other != *own).then(|| Arc::clone(own))
    };
    let mut found = BTreeSet::new();
    broker.shard_ids().for_each(|shard| found.extend(broker.store.lock(shard).sessions().filter_map(tenant_of)));
    found
}

fn unrecorded(broker: &Broker) -> &Mutex<BTreeSet<Arc<str>>> {
    broker.tenants.unrecorded.get_or_init(|| Mutex::new(scan_sessions(broker)))
}

/// The task that gives every known tenant a record, so that all nodes know it. It also disconnects an outer tenant that
/// was admitted before that, or under another configuration.
pub(crate) async fn run(broker: Arc<Broker>) {
    let (records, mut has_scanned) = (Records::<Tenant>::new(&broker, USERS_SHARD), false);
    loop {
        task::sleep(CHECK_INTERVAL).await;
        if !broker.access.load().auth.may_assign_mount_points() {
            continue;
        }
        if !has_scanned && records.prepare_change().await.is_ok() {
            // A node of the previous release may have stored sessions since an earlier scan.
            broker.cluster.subscription_barrier(&broker.store).await;
            let found = scan_sessions(&broker);
            unrecorded(&broker).lock().extend(found);
            has_scanned = true;
        }
        while store_some_records(&broker).await {}
        disconnect_outer_tenants(&broker);
    }
}

/// Returns whether any tenants have left [`Tenants::unrecorded`].
async fn store_some_records(broker: &Broker) -> bool {
    let records = Records::<Tenant>::new(broker, USERS_SHARD);
    let names: Vec<_> = unrecorded(broker).lock().iter().take(RECORDS_PER_COMMIT).cloned().collect();
    let missing = names.iter().filter(|name| records.get(name).is_none());
    let changes: Vec<_> = missing.map(|name| records.change(name, Expected::Any, Some(&Tenant {}))).collect();
    let is_stored =
        changes.is_empty() || (check_writable(broker).is_ok() && records.commit(vec![changes]).await.is_ok());
    if is_stored {
        let mut unrecorded = unrecorded(broker).lock();
        for name in &names {
            unrecorded.remove(name);
        }
    }
    is_stored && !names.is_empty()
}

fn disconnect_outer_tenants(broker: &Broker) {
    let access = broker.access.load_full();
    let outer: BTreeSet<String> = {
        let shard = broker.store.lock(USERS_SHARD);
        let names = || shard.records(Tenant::KEY_PREFIX).map(|(key, _)| &key[Tenant::KEY_PREFIX.len()..]);
        let nested = names().zip(names().skip(1)).filter(|(name, next)| next.starts_with(name));
        nested.filter(|(name, _)| !may_contain(&access, name)).map(|(name, _)| name.to_owned()).collect()
    };
    for client in if outer.is_empty() { Vec::new() } else { broker.registry.clients() } {
        let info = &client.info;
        if info.mount_point.as_deref().is_some_and(|own| outer.contains(own))
            && is_tenant(&access, &info.identity, info.ingress.listener.limits().mount_point.as_deref())
        {
            client.close(CloseReason::Revoked);
        }
    }
}

fn may_contain(access: &Access, outer: &str) -> bool {
    access.parent_mount_points.iter().any(|parent| parent.trim_suffix('/') == outer.trim_suffix('/'))
}

/// Finds the outer and the inner mount point of a forbidden pair. Of two tenants that are both in use, the inner one
/// is admitted.
fn find_nesting(broker: &Broker, access: &Access, own: &str, is_in_use: bool) -> Option<(String, String)> {
    let (unrecorded, key) = (unrecorded(broker).lock(), [Tenant::KEY_PREFIX, own].concat());
    let shard = broker.store.lock(USERS_SHARD);
    let recorded = shard.records(&key).map(|(key, _)| &key[Tenant::KEY_PREFIX.len()..]);
    let following = unrecorded.range::<str, _>((Excluded(own), Unbounded)).next().map(|other| &**other);
    let inner = recorded.chain(following).find(|other| *other != own && other.starts_with(own));
    if let Some(inner) = inner.filter(|_| !may_contain(access, own)) {
        return Some((own.to_owned(), inner.to_owned()));
    }
    let is_tenant = |outer: &&str| {
        unrecorded.contains(*outer) || shard.record(&key[..Tenant::KEY_PREFIX.len() + outer.len()]).is_some()
    };
    let prefixes = (1..own.len()).filter(|_| !is_in_use).filter_map(|end| own.get(..end));
    prefixes.filter(is_tenant).find(|outer| !may_contain(access, outer)).map(|outer| (outer.to_owned(), own.to_owned()))
}

/// Records a tenant, or returns the reason for refusing its client.
pub(crate) async fn admit(broker: &Broker, access: &Access, mount_point: &Arc<str>) -> Result<(), String> {
    let records = Records::<Tenant>::new(broker, USERS_SHARD);
    let is_recorded = records.get(mount_point).is_some();
    let is_in_use = is_recorded || unrecorded(broker).lock().contains(mount_point);
    let mut nesting = find_nesting(broker, access, mount_point, is_in_use);
    if nesting.is_none() && !is_recorded {
        let store = async |tenant| {
            check_writable(broker)?;
            records.commit(vec![vec![records.change(mount_point, Expected::Any, tenant)]]).await
        };
        if store(Some(&Tenant {})).await.is_err() {
            unrecorded(broker).lock().insert(Arc::clone(mount_point));
        }
        // If two tenants log in at the same time, the one whose record is committed later sees the other's.
        nesting = find_nesting(broker, access, mount_point, is_in_use);
        if nesting.is_some() {
            unrecorded(broker).lock().remove(mount_point);
            // A record that stays only keeps the outer tenant out.
            let _ = store(None).await;
        }
    }
    let Some((outer, inner)) = nesting else { return Ok(()) };
    let (outer, inner) = (shorten(&outer), shorten(&inner));
    let reason = format!(
        "the mount point '{outer}' contains '{inner}': rename a tenant, or allow that with \
         access.parent_mount_points = ['{outer}']"
    );
    *broker.tenants.last_refusal.lock() = Some((broker.clock.tick(), reason.clone()));
    Err(reason)
}

/// The reason for the last refusal, if it was recent.
pub(crate) fn recent_refusal(broker: &Broker) -> Option<String> {
    let (at, reason) = broker.tenants.last_refusal.lock().clone()?;
    (broker.clock.tick().since(at) < REPORT_MS).then_some(reason)
}
