//! Warns about mistakes in roles, credentials and bridge users. `check-config` cannot find these mistakes, because only
//! a running broker has the data.

use crate::Broker;
use crate::access::AccessHandle;
use nightjar_auth::Identity;
use nightjar_base::{ClientId, Owner};
use nightjar_dynsec::{Role, User};
use nightjar_policy::{Bucket, Policy, Rights, RuleRef, mount_point_warning};
use nightjar_telemetry::{LogThrottle, escape, escape_whole};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const MAX_WARNINGS: usize = 20;
/// The maximum number of users that are searched for distinct sets of roles.
const MAX_SEARCHED_USERS: usize = 10_000;
const MAX_ROLE_SETS: usize = 32;

/// Limits how many logins are checked for mistakes in their permissions, so that the checks do not slow a reconnect
/// storm.
pub(crate) struct CredentialChecks {
    check_rate_limiter: Mutex<Bucket>,
    log_throttle: LogThrottle,
}

impl Default for CredentialChecks {
    fn default() -> Self {
        Self {
            check_rate_limiter: Mutex::new(Bucket::new(10, 10)),
            log_throttle: LogThrottle::new(Duration::from_secs(60)),
        }
    }
}

/// Logs a likely mistake in the permissions or the mount point that a token or the login service has assigned.
pub(crate) fn warn_of_credential_mistakes(broker: &Broker, client_id: &str, identity: &Identity, rights: &Rights) {
    let CredentialChecks { check_rate_limiter: rate, log_throttle: log } = &broker.credential_checks;
    let mount_point = identity.assignment().and_then(|assignment| assignment.mount_point.as_deref());
    let mut all_grants = identity.grants.iter().chain(identity.restrictions()).peekable();
    if (mount_point.is_none() && all_grants.peek().is_none()) || !rate.lock().try_take(1, broker.clock.tick()) {
        return;
    }
    let problem = (mount_point.and_then(mount_point_warning))
        .or_else(|| all_grants.find_map(|grants| grants.notes().first().cloned()))
        .or_else(|| broker.limits.load().reachable_topics.credentials_warning(rights))
        .or_else(|| {
            rights.overridden_denies().first().map(|(deny, why)| describe_overridden_deny(deny, "this client", why))
        });
    if let Some(problem) = problem
        && let Some(held_back) = log.admit(broker.clock.tick())
    {
        tracing::warn!(
            client = %escape(client_id), method = identity.method, problem = %escape_whole(&problem), held_back,
            "the client's credentials probably do not do what was intended"
        );
    }
}

/// Logs that a client ID gets nothing from the `%c` lines of a mosquitto ACL file. mosquitto 2.0 applies them.
pub(crate) fn warn_of_skipped_patterns(broker: &Broker, policy: &Policy, client_id: &str) {
    if matches!(policy, Policy::Mosquitto(acl) if acl.skips_patterns_for(client_id))
        && let Some(held_back) = broker.credential_checks.log_throttle.admit(broker.clock.tick())
    {
        tracing::warn!(
            client = %escape(client_id), held_back,
            "a pattern with %c allows nothing to a client ID with a slash; allow its topics with a `topic` line"
        );
    }
}

fn describe_overridden_deny(deny: &RuleRef, who: &str, why: &str) -> String {
    format!("{}:{}: this deny is overridden for {who}: {why}", deny.file, deny.line)
}

/// Warnings about each ACL of `role` that can never match.
pub(crate) fn role_warnings(broker: &Broker, role: &Role) -> Vec<String> {
    let limits = broker.limits.load();
    let problems: BTreeSet<_> =
        role.acls.iter().filter_map(|acl| limits.reachable_topics.acl_warning(acl)).take(MAX_WARNINGS).collect();
    problems.iter().map(|problem| format!("role {}: {problem}", role.name)).collect()
}

/// One user for each distinct set of roles and groups.
pub(crate) fn one_user_per_role_set<'u>(users: impl Iterator<Item = &'u User>) -> Vec<User> {
    let mut seen = BTreeSet::new();
    let is_new =
        |user: &&User| seen.insert(user.roles.iter().chain(&user.groups).map(|held| held.id).collect::<Vec<_>>());
    users.take(MAX_SEARCHED_USERS).filter(is_new).take(MAX_ROLE_SETS).cloned().collect()
}

/// Warnings about the deny rules in the rules file that these users' roles override. The caller must not hold the lock
/// of the user directory.
pub(crate) fn overridden_deny_warnings(broker: &Broker, users: &[User]) -> Vec<String> {
    let access = broker.access.load();
    let warnings_for = |user: &User| {
        let rights = access.offline_rights(user.client_id.as_deref().unwrap_or("CLIENT"), Some(&user.name));
        let who = format!("user {}", user.name);
        rights.overridden_denies().into_iter().map(move |(deny, why)| describe_overridden_deny(&deny, &who, &why))
    };
    users.iter().flat_map(warnings_for).take(MAX_WARNINGS).collect()
}

pub(crate) fn all_role_warnings(broker: &Broker) -> Vec<String> {
    if !broker.dynsec.directory.is_on() {
        return Vec::new();
    }
    let roles: Vec<_> = broker.dynsec.directory.read().roles().cloned().collect();
    let users = one_user_per_role_set(broker.dynsec.directory.read().users().map(|user| &**user));
    roles
        .iter()
        .flat_map(|role| role_warnings(broker, role))
        .take(MAX_WARNINGS)
        .chain(overridden_deny_warnings(broker, &users))
        .collect()
}

/// The bridges, by name, that have an outgoing rule for which their `local_user` may receive nothing.
pub(crate) fn denied_bridges(broker: &Broker) -> BTreeMap<String, String> {
    let describe = |client_id: ClientId| {
        let (user, filters): (Arc<str>, Vec<Arc<str>>) = {
            let shard = broker.store.lock(broker.store.shard_of(&client_id));
            let session = shard.session_by_client(&client_id)?;
            (Arc::clone(session.user()?), session.subscriptions().map(|(filter, _)| Arc::clone(filter)).collect())
        };
        let rights = broker.access.load().offline_rights(&client_id, Some(&user));
        let (filter, verdict) = filters.iter().find_map(|filter| Some((filter, rights.withholds_all(filter)?)))?;
        let problem = format!("its local_user {user} may receive no topic of {filter} ({})", verdict.why);
        Some((Owner::bridge_name(&client_id)?.to_owned(), problem))
    };
    broker.expected_bridges.client_ids_with_sessions().into_iter().filter_map(describe).collect()
}

impl AccessHandle {
    /// For each affected bridge, by name, the reason why its `local_user` prevents forwarding.
    #[must_use]
    pub fn denied_bridges(&self) -> BTreeMap<String, String> {
        denied_bridges(&self.broker)
    }
}
