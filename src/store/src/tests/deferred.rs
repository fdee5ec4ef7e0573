//! Deferred and unsynced submissions, which share writes and syncs with other submissions.

use super::*;
use crate::DEFERRAL;
use nightjar_platform::clock::Clock;
use nightjar_shard::BASE_PROTOCOL;

fn start() -> Store {
    start_store_on(SimDisk::new(1), Clock::machine())
}

fn start_store_on(disk: SimDisk, clock: Clock) -> Store {
    let checkpoint_interval = Duration::from_secs(3600);
    let config = StoreConfig { checkpoint_interval, clock, ..small_config(Durability::Sync) };
    let tables = Arc::new(crate::table_engine::MemoryEngine::default());
    let opened = RecoveredStore::open_with(config, Arc::new(disk), tables, None, BASE_PROTOCOL);
    opened.unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap()
}

#[test]
fn deferred_submissions_are_stored_without_later_submissions() {
    let store = start();
    let (began, mut last) = (Instant::now(), Position::default());
    for number in 0..500_u16 {
        last = store.submit_deferred(&mut vec![retain_topic_op(&store, "t", &number.to_be_bytes())]);
        std::thread::sleep(Duration::from_micros(100));
    }
    wait_until("the last one is applied", || store.applied() == last);
    assert_eq!(retained_payload(&store, "t").unwrap(), 499_u16.to_be_bytes());
    // Expect one write per deferral period: at its end, or at its start if the previous period was idle.
    let max_writes = 2 + began.elapsed().as_micros() / DEFERRAL.as_micros();
    assert!(u128::from(store.stats().batches) <= max_writes, "{} writes, not {max_writes}", store.stats().batches);
    wait_until("the journal sleeps without a timer", || !store.core.queue.lock().is_being_polled);
    store.stop();
}

#[test]
fn a_stop_writes_deferred_submissions() {
    let store = start();
    for payload in [b"1", b"2", b"3"] {
        let position = store.submit_deferred(&mut vec![retain_topic_op(&store, "t", payload)]);
        wait_until("it is taken or deferred", || payload != b"1" || store.applied() == position);
    }
    store.clone().stop();
    assert_eq!(retained_payload(&store, "t").unwrap(), b"3");
}

#[test]
fn unsynced_submissions_are_synced_when_a_caller_waits_or_time_has_passed() {
    let clock = Clock::manual(Wall(1));
    let store = start_store_on(SimDisk::new(1), clock.clone());
    let apply = |payload: &[u8]| {
        let position = store.submit_unsynced(&mut vec![retain_topic_op(&store, "t", payload)]);
        wait_until("it is applied", || store.applied() == position);
        assert_eq!(retained_payload(&store, "t").unwrap(), payload);
        position
    };
    apply(b"1");
    let position = apply(b"2");
    assert_eq!(store.stats().syncs, 0);
    assert!(store.wait_blocking(position, WAIT_TIMEOUT));
    assert_eq!(store.stats().syncs, 1);

    apply(b"3");
    clock.advance(Duration::from_secs(5));
    wait_until("the journal is synced without another submission", || store.stats().syncs == 2);
    store.stop();
}
