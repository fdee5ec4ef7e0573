//! Verifies passwords on the hashing threads, and caches the results.
//!
//! Wrong passwords are cached too. Otherwise devices that retry with stale credentials would keep all threads busy.

use crate::Denied;
use crate::cache::{Digest, RecentMap, keyed_digest};
use crate::hash::{Hash, StoredHash};
use crate::pool::Pool;
use crate::throttle::Guess;
use nightjar_base::{Tick, millis};
use nightjar_platform::clock::Clock;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, LazyLock};
use zeroize::Zeroizing;

const CORRECT_CACHE_CAPACITY: usize = 100_000;
const WRONG_CACHE_CAPACITY: usize = 25_000;

/// A dummy hash that is verified for unknown users, so that the response time does not reveal which users exist.
static UNKNOWN_USER_HASH: LazyLock<Hash> = LazyLock::new(|| Hash::make(b""));

pub(crate) struct PasswordVerifier {
    pub(crate) pool: Arc<Pool>,
    cache: Arc<Mutex<VerificationCache>>,
    cache_ttl_millis: u64,
    clock: Clock,
}

struct VerificationCache {
    /// For each account, the digest of its correct password and the expiry time of this cache entry.
    correct_passwords: RecentMap<u64, (Digest, Tick)>,
    wrong_passwords: RecentMap<Digest, ()>,
}

impl VerificationCache {
    fn correct_password(&mut self, account: u64, now: Tick) -> Option<Digest> {
        self.correct_passwords.get(account).filter(|(_, expires)| *expires > now).map(|(password, _)| *password)
    }

    fn cached_result(&mut self, account: u64, password: Digest, now: Tick) -> Option<bool> {
        let is_correct = self.correct_password(account, now) == Some(password);
        (is_correct || self.wrong_passwords.get(password).is_some()).then_some(is_correct)
    }
}

impl PasswordVerifier {
    /// Creates a verifier that reuses the cache of `previous`, and also its threads unless their settings have changed.
    pub(crate) fn new(settings: &nightjar_config::Auth, clock: Clock, previous: Option<&Self>) -> io::Result<Self> {
        let pool = previous.map(|previous| &previous.pool);
        let empty = || VerificationCache {
            correct_passwords: RecentMap::new(CORRECT_CACHE_CAPACITY),
            wrong_passwords: RecentMap::new(WRONG_CACHE_CAPACITY),
        };
        Ok(Self {
            pool: Pool::reuse_or_start(pool, "auth-hash", settings.hash_threads, settings.hash_queue)?,
            cache: previous.map_or_else(|| Arc::new(Mutex::new(empty())), |previous| Arc::clone(&previous.cache)),
            cache_ttl_millis: millis(settings.verified_cache),
            clock,
        })
    }

    /// Whether `password` matches `hash`. `account` is a fingerprint of the user name and the hash. Without a hash, every
    /// password is wrong.
    pub(crate) async fn verify(
        &self,
        account: u64,
        hash: impl FnOnce() -> Option<StoredHash>,
        password: Option<&[u8]>,
        guess: &mut Guess,
    ) -> Result<bool, Denied> {
        // An empty password is always wrong, even if the file has a hash of it.
        let Some(password) = password.filter(|password| !password.is_empty()) else { return Ok(false) };
        let (key, now) = (keyed_digest(&[&account.to_le_bytes(), password]), self.clock.tick());
        guess.check_not_throttled()?;
        if let Some(result) = self.cache.lock().cached_result(account, key, now) {
            return Ok(result);
        }
        if self.cache.lock().correct_password(account, now).is_some_and(|correct| correct != key) {
            // Count the failure before hashing. The correct password is cached and would be accepted at once, so the
            // hashing delay alone tells the client that this password is wrong.
            guess.record_failure()?;
        }
        let (hash, password) = (hash(), Zeroizing::new(password.to_vec()));
        let (cache, guess, expires) = (Arc::clone(&self.cache), guess.clone(), now.plus_millis(self.cache_ttl_millis));
        let job = move || {
            // Check again: the jobs queued before this one may have reached a throttling limit, or verified the same
            // password.
            guess.check_not_throttled()?;
            if let Some(result) = cache.lock().cached_result(account, key, now) {
                return Ok(result);
            }
            if hash.is_none() {
                std::hint::black_box(UNKNOWN_USER_HASH.verify(&password));
            }
            let is_correct = hash.is_some_and(|hash| hash.verify(&password));
            match is_correct {
                true => cache.lock().correct_passwords.insert(account, (key, expires)),
                false => cache.lock().wrong_passwords.insert(key, ()),
            }
            Ok(is_correct)
        };
        self.pool.run(job).await.map_err(|_| Denied::Busy)?
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::throttle::{LoginSource, Throttle};
    use nightjar_base::Wall;

    #[tokio::test]
    async fn repeated_passwords_are_hashed_once() {
        let (settings, clock) = (nightjar_config::Auth::default(), Clock::manual(Wall(0)));
        let verifier = PasswordVerifier::new(&settings, clock.clone(), None).unwrap();
        let throttle = Arc::new(Throttle::new(&settings, clock.clone(), None));
        let (stored, mut hashed) = (Hash::make(b"right").to_text(), 0);
        for expected in [2, 3] {
            for password in [b"stale", b"right"].repeat(20) {
                let source = LoginSource { address: None, certificate: None, client_id: "c" };
                let mut guess = throttle.begin_attempt(source, None, Some(password));
                let hash = || {
                    hashed += 1;
                    StoredHash::parse(&stored).ok()
                };
                assert_eq!(verifier.verify(1, hash, Some(password), &mut guess).await, Ok(password == b"right"));
            }
            assert_eq!(hashed, expected, "only the correct password expires");
            clock.advance(settings.verified_cache);
        }
    }
}
