//! The journal's format follows the active protocol version.

use super::*;
use crate::recovery::list_segments;
use crate::segment::{Header, file_name};
use crate::{Batch, Content, DiscardEffects, EntryId, LogEntry, Replication};
use nightjar_control::Control;
use nightjar_proposals::encode_batch;
use nightjar_shard::{BASE_PROTOCOL, NEWEST_PROTOCOL};

fn open_simulated() -> RecoveredStore {
    let disk = SimDisk::new(1);
    let config = StoreConfig { checkpoint_interval: Duration::from_secs(3600), ..small_config(Durability::Sync) };
    open(config, &disk, &Arc::new(SimTables::new(&disk, 0))).unwrap()
}

fn protocol_of_last_segment(store: &Store) -> u16 {
    let files = &*store.core.files;
    let name = file_name(*list_segments(files).unwrap().last().unwrap());
    Header::parse(&files.open(&name).unwrap().read_all().unwrap(), name.as_ref()).unwrap().protocol
}

#[test]
fn a_standalone_store_changes_its_format_only_when_it_is_finalized() {
    let store = open_simulated().start_standalone(Box::new(DiscardEffects)).unwrap();
    store.apply_blocking(&mut vec![retain_topic_op(&store, "topic", &[1; 100_000])]).unwrap();
    assert_eq!([store.active_protocol(), protocol_of_last_segment(&store)], [BASE_PROTOCOL; 2]);
    assert!(store.wait_blocking(store.activate_protocol(NEWEST_PROTOCOL).unwrap(), WAIT_TIMEOUT));
    assert_eq!([store.active_protocol(), protocol_of_last_segment(&store)], [NEWEST_PROTOCOL; 2]);
    assert_eq!(store.activate_protocol(NEWEST_PROTOCOL), None);
    store.stop();
}

#[test]
fn a_follower_changes_its_format_before_it_appends_a_newer_operation() {
    let control = Arc::new(Mutex::new(Control::new(3)));
    let replication = Replication { control, submitted: Box::new(|| {}), most_held: 2000, founding: None };
    let (store, ..) = open_simulated().start_replica(Box::new(DiscardEffects), replication).unwrap();
    let newer = Op::ActivateProtocol { version: NEWEST_PROTOCOL };
    for (index, op, protocol) in [(1, Op::EnableLedger, BASE_PROTOCOL), (2, newer, NEWEST_PROTOCOL)] {
        let mut payload = Vec::new();
        encode_batch(Batch { incarnation: 8, sequence: index }, &[Op::EnableLedger], &mut payload);
        encode_batch(Batch { incarnation: 9, sequence: index }, &[Op::EnableLedger, op], &mut payload);
        let entry = LogEntry { point: EntryId { term: 1, index }, content: Content::Batches, payload: payload.into() };
        let (sender, durable) = std::sync::mpsc::channel();
        store.group_log(ShardId(0)).append(vec![entry], Box::new(move || sender.send(()).unwrap())).unwrap();
        durable.recv().unwrap();
        assert_eq!((store.active_protocol(), protocol_of_last_segment(&store)), (BASE_PROTOCOL, protocol));
    }
    store.stop();
}
