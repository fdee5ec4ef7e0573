//! A reader that waits for a slow disk must not block other operations.

use super::*;
use crate::table_engine::{EngineError, MemoryEngine, TableEngine};
use nightjar_shard::{BASE_PROTOCOL, Change, RowVisitor, Tables, TablesError};
use parking_lot::Condvar;
use std::sync::atomic::Ordering;

/// Mock tables whose reads can be blocked, to simulate a slow disk.
#[derive(Default)]
struct SlowTables {
    rows: MemoryEngine,
    /// Whether reads are blocked, and the number of waiting reads.
    state: Mutex<(bool, usize)>,
    changed: Condvar,
}

impl SlowTables {
    fn set_blocked(&self, is_blocked: bool) {
        self.state.lock().0 = is_blocked;
        self.changed.notify_all();
    }

    fn waiting_read_count(&self) -> usize {
        self.state.lock().1
    }
}

impl Tables for SlowTables {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        let mut state = self.state.lock();
        state.1 += 1;
        while state.0 {
            self.changed.wait(&mut state);
        }
        state.1 -= 1;
        drop(state);
        self.rows.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
        self.rows.range(from, to, each)
    }
}

impl TableEngine for SlowTables {
    fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.rows.write(chunk)
    }

    fn reopen(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

#[test]
fn a_slow_read_does_not_block_other_operations() {
    let tables = Arc::new(SlowTables::default());
    let disk = Arc::new(SimDisk::new(1));
    let opened =
        RecoveredStore::open_with(small_config(Durability::Sync), disk, Arc::clone(&tables) as _, None, BASE_PROTOCOL);
    let store = opened.unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap();
    submit_and_wait(&store, vec![attach_op(&store, "reader")]);
    let shard = store.shard_of("reader");
    let session = store.lock(shard).session_id_by_client("reader").unwrap();
    let large = vec![7; 40_000];
    for payload in [b"old".as_slice(), &large] {
        submit_and_wait(&store, vec![enqueue_op(shard, session, payload), retain_topic_op(&store, "large", payload)]);
    }
    for shard in [shard, store.shard_of("large")] {
        let checkpointed = &store.core.checkpointed_indexes[usize::from(shard.0)];
        wait_until("all is in the tables", || checkpointed.load(Ordering::Acquire) == store.lock(shard).applied());
    }

    tables.set_blocked(true);
    let reader = {
        let store = store.clone();
        std::thread::spawn(move || {
            let mut page = Vec::new();
            let read = store.read(shard, |shard, tables| {
                page.clear();
                shard.read_queue(tables, session, 0, 10, 1 << 20, &mut page)
            });
            let retained = store.read(store.shard_of("large"), |shard, tables| shard.retained(tables, "large"));
            (read.unwrap(), page, retained.unwrap().unwrap().0)
        })
    };
    wait_until("the reader waits for the disk", || tables.waiting_read_count() > 0);
    submit_and_wait(&store, vec![enqueue_op(shard, session, b"new")]);
    assert!(!reader.is_finished());

    // A waiting task does not block its thread.
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let read = store.read_in_task(store.shard_of("large"), |shard, tables| shard.retained(tables, "large"));
    let unblock = async {
        wait_until("the task waits for the disk", || tables.waiting_read_count() > 1);
        tables.set_blocked(false);
    };
    let (read, ()) = runtime.block_on(async { tokio::join!(biased; read, unblock) });
    assert_eq!(read.unwrap().unwrap().0.payload(), large);
    let (end, page, retained) = reader.join().unwrap();
    let payloads: Vec<&[u8]> = page.iter().map(|entry| entry.message.payload()).collect();
    assert_eq!((end, payloads), (4, vec![b"old".as_slice(), &large, b"new"]));
    assert_eq!(retained.payload(), large);
    store.stop();
}
