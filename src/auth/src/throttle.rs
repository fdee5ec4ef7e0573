//! Limits password guessing without locking out valid clients that share an address with failing ones.
//!
//! A device with stale credentials repeats one wrong password, and a guesser needs new ones. So only distinct credentials
//! count. The limit that applies depends on the client's last login from its address:
//!
//! | last login | limit for the user name at the address | limit for the address |
//! | --- | --- | --- |
//! | succeeded | none | none |
//! | unknown | hourly budget | hourly budget |
//! | failed | exponential backoff | a second hourly budget |
//!
//! Clients that keep failing therefore cannot use up the budget of new clients. The limits for the address do not apply to
//! user names that have logged in from it.

use crate::Denied;
use crate::cache::RecentMap;
use nightjar_base::{Tick, millis};
use nightjar_platform::clock::Clock;
use nightjar_platform::net::network;
use parking_lot::Mutex;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

/// The capacity of each map in [`ThrottleTables`].
const THROTTLE_TABLE_CAPACITY: usize = 50_000;
const HOUR_MILLIS: u64 = 3_600_000;
/// The failures allowed per hour for a user name, as a multiple of `auth.backoff_after`.
const USER_BUDGET_MULTIPLIER: u64 = 25;
/// The failures allowed per hour for an address, as a multiple of `auth.backoff_after`.
const ADDRESS_BUDGET_MULTIPLIER: u64 = 100;

/// A keyed hash of an address, user name or client ID. The names themselves are not stored, because clients control
/// their size.
type HashedKey = u64;

#[derive(Clone, Copy)]
enum LastLogin {
    Succeeded,
    Failed(Tick),
}

/// The recent login failures that count against one [`ThrottleLimit`], and the time until which that limit blocks
/// logins.
#[derive(Clone, Copy, Default)]
struct FailureCounter {
    /// For backoff, the number of failures. For a budget, the amount used, where one failure adds `HOUR_MILLIS`.
    failure_level: u64,
    updated_at: u64,
    blocked_until: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ThrottleLimit {
    User(HashedKey),
    Address(HashedKey),
    UserRetries(HashedKey),
    AddressRetries(HashedKey),
}

/// The throttling state. It is split into separate bounded maps, so that successful logins cannot evict failure
/// counters.
struct ThrottleTables {
    last_logins: RecentMap<HashedKey, LastLogin>,
    accepted_users: RecentMap<HashedKey, ()>,
    counted_credentials: RecentMap<HashedKey, ()>,
    counters: RecentMap<ThrottleLimit, FailureCounter>,
}

/// Limits password guessing. A reload replaces the throttling settings, but keeps the failure counters.
pub(crate) struct Throttle {
    failures_before_backoff: u64,
    first_delay_millis: u64,
    max_delay_millis: u64,
    clock: Clock,
    hasher: RandomState,
    tables: Arc<Mutex<ThrottleTables>>,
}

/// Where a login comes from. A client certificate cannot be forged, so each one gets its own limits.
#[derive(Clone, Copy)]
pub(crate) struct LoginSource<'a> {
    pub(crate) address: Option<IpAddr>,
    pub(crate) certificate: Option<&'a str>,
    pub(crate) client_id: &'a str,
}

impl Throttle {
    pub(crate) fn new(settings: &nightjar_config::Auth, clock: Clock, previous: Option<&Self>) -> Self {
        let empty = || ThrottleTables {
            last_logins: RecentMap::new(THROTTLE_TABLE_CAPACITY),
            accepted_users: RecentMap::new(THROTTLE_TABLE_CAPACITY),
            counted_credentials: RecentMap::new(THROTTLE_TABLE_CAPACITY),
            counters: RecentMap::new(THROTTLE_TABLE_CAPACITY),
        };
        Self {
            failures_before_backoff: settings.backoff_after.max(1).into(),
            first_delay_millis: millis(settings.backoff_first),
            max_delay_millis: millis(settings.backoff_max),
            clock,
            hasher: previous.map(|previous| previous.hasher.clone()).unwrap_or_default(),
            tables: previous.map_or_else(|| Arc::new(Mutex::new(empty())), |previous| Arc::clone(&previous.tables)),
        }
    }

    /// Starts tracking one login.
    pub(crate) fn begin_attempt(
        self: &Arc<Self>,
        source: LoginSource<'_>,
        user: Option<&str>,
        secret: Option<&[u8]>,
    ) -> Guess {
        let address = self.hasher.hash_one((source.address.map(network), source.certificate));
        let user = self.hasher.hash_one((address, user.unwrap_or_default()));
        // Clients without a client ID are indistinguishable, so treat each as one that has not logged in before.
        let client = (!source.client_id.is_empty()).then(|| self.hasher.hash_one((user, source.client_id)));
        let credentials = self.hasher.hash_one((user, secret));
        Guess {
            throttle: Arc::clone(self),
            address_key: address,
            user_key: user,
            client_key: client,
            credentials_key: credentials,
            is_exempt: false,
        }
    }

    /// How long failures are remembered, in milliseconds.
    fn retention_millis(&self) -> u64 {
        HOUR_MILLIS.max(2 * self.max_delay_millis)
    }

    /// Returns `counter` updated for one more failed login, including how long `limit` now blocks logins.
    fn add_failure(&self, limit: ThrottleLimit, counter: FailureCounter, Tick(now): Tick) -> FailureCounter {
        let elapsed = now.saturating_sub(counter.updated_at);
        let budget = |multiple: u64| {
            let per_hour = multiple * self.failures_before_backoff;
            let level = counter.failure_level.saturating_sub(elapsed.saturating_mul(per_hour)) + HOUR_MILLIS;
            (level, level.saturating_sub((per_hour - 1) * HOUR_MILLIS).div_ceil(per_hour))
        };
        let (level, delay) = match limit {
            ThrottleLimit::User(_) => budget(USER_BUDGET_MULTIPLIER),
            ThrottleLimit::Address(_) | ThrottleLimit::AddressRetries(_) => budget(ADDRESS_BUDGET_MULTIPLIER),
            ThrottleLimit::UserRetries(_) => {
                let failures = if elapsed > self.retention_millis() { 1 } else { counter.failure_level + 1 };
                let doubled =
                    |times: u64| self.first_delay_millis.saturating_mul(1 << times.min(32)).min(self.max_delay_millis);
                (failures, failures.checked_sub(self.failures_before_backoff).map_or(0, doubled))
            }
        };
        FailureCounter { failure_level: level, updated_at: now, blocked_until: now + delay }
    }
}

/// One login attempt, tracked because it might be a password guess.
///
/// Each method fails with [`Denied::Banned`] if a limit has been reached. The client then must not learn whether its
/// credentials were correct. This keeps the limits exact for logins that are verified concurrently.
#[derive(Clone)]
pub(crate) struct Guess {
    throttle: Arc<Throttle>,
    address_key: HashedKey,
    user_key: HashedKey,
    client_key: Option<HashedKey>,
    credentials_key: HashedKey,
    is_exempt: bool,
}

impl Guess {
    /// Exempts this login from all throttling limits.
    pub(crate) fn exempt_from_limits(&mut self) {
        self.is_exempt = true;
    }

    /// Fails if a throttling limit forbids verifying the credentials now.
    pub(crate) fn check_not_throttled(&self) -> Result<(), Denied> {
        self.check_limits(&mut self.throttle.tables.lock(), self.throttle.clock.tick()).map(drop)
    }

    /// Records that the credentials are correct. Failure counters stay unchanged, so that a valid client does not reset
    /// them for an attacker at the same address.
    pub(crate) fn record_success(&self) -> Result<(), Denied> {
        let mut tables = self.throttle.tables.lock();
        self.check_limits(&mut tables, self.throttle.clock.tick())?;
        tables.accepted_users.insert(self.user_key, ());
        if let Some(client) = self.client_key {
            tables.last_logins.insert(client, LastLogin::Succeeded);
        }
        Ok(())
    }

    /// Records that the credentials are wrong. Further calls have no effect.
    pub(crate) fn record_failure(&mut self) -> Result<(), Denied> {
        let (mut tables, now) = (self.throttle.tables.lock(), self.throttle.clock.tick());
        let limits = self.check_limits(&mut tables, now)?;
        if std::mem::replace(&mut self.is_exempt, true)
            || tables.counted_credentials.get(self.credentials_key).is_some()
        {
            return Ok(());
        }
        tables.counted_credentials.insert(self.credentials_key, ());
        if let Some(client) = self.client_key {
            tables.last_logins.insert(client, LastLogin::Failed(now));
        }
        for limit in limits.into_iter().flatten() {
            let counter = tables.counters.get(limit).copied().unwrap_or_default();
            tables.counters.insert(limit, self.throttle.add_failure(limit, counter, now));
        }
        Ok(())
    }

    /// Returns the limits that apply to this login, or fails if one of them has been reached.
    fn check_limits(&self, tables: &mut ThrottleTables, now: Tick) -> Result<[Option<ThrottleLimit>; 2], Denied> {
        let (user, address) = match self.client_key.and_then(|client| tables.last_logins.get(client)) {
            _ if self.is_exempt => return Ok([None; 2]),
            Some(LastLogin::Succeeded) => return Ok([None; 2]),
            Some(LastLogin::Failed(at)) if now.since(*at) <= self.throttle.retention_millis() => {
                (ThrottleLimit::UserRetries(self.user_key), ThrottleLimit::AddressRetries(self.address_key))
            }
            _ => (ThrottleLimit::User(self.user_key), ThrottleLimit::Address(self.address_key)),
        };
        let limits = [Some(user), tables.accepted_users.get(self.user_key).is_none().then_some(address)];
        let blocked = limits.into_iter().filter_map(|limit| Some(tables.counters.get(limit?)?.blocked_until));
        match blocked.max().map_or(0, |until| until.saturating_sub(now.0)) {
            0 => Ok(limits),
            millis => Err(Denied::Banned { millis }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::Wall;
    use std::time::Duration;

    fn new_throttle() -> Arc<Throttle> {
        Arc::new(Throttle::new(&nightjar_config::Auth::default(), Clock::manual(Wall(0)), None))
    }

    fn begin_guess(throttle: &Arc<Throttle>, client_id: &str, user: &str, password: usize) -> Guess {
        // All addresses are in one /64 network.
        let address = Some(IpAddr::from([0xfd00, 0, 0, 1, 0, 0, 0, password as u16]));
        throttle.begin_attempt(
            LoginSource { address, certificate: None, client_id },
            Some(user),
            Some(&password.to_le_bytes()),
        )
    }

    /// Maps the number of a guess to the client identifier and user name that the attacker sends.
    type NameGenerator = fn(usize) -> (String, String);

    /// Simulates an attacker for two hours. Returns how many guesses were verified rather than throttled in each hour.
    fn guesses_per_hour(names: &[NameGenerator]) -> [usize; 2] {
        let (throttle, mut answered, mut counts) = (new_throttle(), [0; 2], vec![0; names.len()]);
        for second in 0..7_200 {
            for (names, count) in names.iter().zip(&mut counts) {
                while let (client_id, user) = names(*count)
                    && begin_guess(&throttle, &client_id, &user, answered[0] + answered[1]).record_failure().is_ok()
                {
                    *count += 1;
                    answered[second / 3_600] += 1;
                }
            }
            throttle.clock.advance(Duration::from_secs(1));
        }
        answered
    }

    /// docs/authentication.md states the limits that this test asserts, rounded up.
    #[test]
    fn guesses_per_hour_are_bounded() {
        let one_client = |_| ("client".to_owned(), "ann".to_owned());
        let new_clients = |n: usize| (n.to_string(), "ann".to_owned());
        let new_users = |n: usize| ("client".to_owned(), n.to_string());
        assert_eq!(guesses_per_hour(&[one_client]), [75, 60]);
        assert_eq!(guesses_per_hour(&[one_client, new_clients]), [573, 310]);
        assert_eq!(guesses_per_hour(&[new_users, new_users]), [3_998, 2_000]);
    }

    #[test]
    fn stale_devices_do_not_lock_out_valid_clients() {
        // SCRAM proofs and time-based passwords differ in every attempt.
        for (shared_user, new_id, new_password) in
            [(true, true, false), (true, false, true), (false, true, false), (false, false, true)]
        {
            let throttle = new_throttle();
            let user = |device: usize| if shared_user { "fleet".to_owned() } else { device.to_string() };
            for round in 1..=360 {
                for device in 0..200 {
                    let number = |is_new| if is_new { 200 * round + device } else { device };
                    let _ = begin_guess(&throttle, &number(new_id).to_string(), &user(device), number(new_password))
                        .record_failure();
                }
                let valid = begin_guess(&throttle, &format!("valid{round}"), &user(200 + round), usize::MAX);
                assert_eq!(valid.record_success(), Ok(()), "{shared_user} {new_id} {new_password}, round {round}");
                throttle.clock.advance(Duration::from_secs(30));
            }
        }
    }

    #[test]
    fn a_guesser_does_not_lock_out_known_clients_and_users() {
        let throttle = new_throttle();
        let login = |client_id, user| begin_guess(&throttle, client_id, user, usize::MAX).record_success().is_ok();
        assert!(login("pump", "ann") && login("lamp", "bob"));
        for number in 0..2_000 {
            let _ = begin_guess(&throttle, "", "ann", number).record_failure();
            let _ = begin_guess(&throttle, "", &number.to_string(), number).record_failure();
        }
        assert!(login("pump", "ann") && login("new", "bob"));
        assert!(!login("new", "ann") && !login("new", "cid"), "the logins above reset no limit");
    }

    #[test]
    fn concurrent_guesses_beyond_the_limit_get_no_result() {
        let throttle = new_throttle();
        let mut guesses: Vec<_> = (0..100).map(|number| begin_guess(&throttle, "client", "ann", number)).collect();
        assert!(guesses.iter().all(|guess| guess.check_not_throttled().is_ok()));
        assert_eq!(guesses[1..].iter_mut().flat_map(Guess::record_failure).count(), 11);
        assert_eq!(guesses[0].record_success(), Err(Denied::Banned { millis: 1_000 }));
    }
}
