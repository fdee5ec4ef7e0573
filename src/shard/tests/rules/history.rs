//! Indexed reads of a stream give the same results as a full scan, through trims, erasures, kills, snapshots and an
//! upgrade.

use crate::fixture::{Attach, Fixture, Rows, write_changes};
use nightjar_base::{RowVisitor, SessionId, ShardId, Tables, TablesError, Wall};
use nightjar_mqtt::{Message, QoS, topic};
use nightjar_shard::{NEWEST_PROTOCOL, Op, Reason, Shard, StoredEntry, StreamRead, Target, TopicQuery, stream_id};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The kinds of the rows of pages, large messages, their contents, and the index.
const MESSAGE_ROW_KINDS: [u8; 5] = [4, 5, 13, 15, 16];
const INDEX_ROW_KIND: u8 = 15;
const FILTERS: [&str; 9] = ["#", "a/#", "a/3", "a/3/#", "+/7/x", "b/+/x", "a/1/+", "unique/#", "absent"];

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn filter(&mut self) -> &'static str {
        FILTERS[self.below(FILTERS.len() as u64) as usize]
    }

    fn message(&mut self) -> Arc<Message> {
        let name = match self.below(40) {
            0 => format!("unique/{}", self.below(1 << 30)),
            // These topics differ only after the part that an index directory keeps, and fill several blocks.
            1 => format!("a/1/{}{}", "long".repeat(700), self.below(40)),
            _ => format!(
                "{}/{}{}",
                ["a", "b", "a-b"][self.below(3) as usize],
                self.below(9),
                ["", "/x"][self.below(2) as usize]
            ),
        };
        let payload = match self.below(300) {
            0 => vec![b'l'; 70_000],
            1..=3 => (0..3_000).map(|_| self.below(256) as u8).collect(),
            _ => format!(r#"{{"temperature":{},"status":"ok"}}"#, self.below(500)).into_bytes(),
        };
        let mut message = Message::new(&name, &[], &payload);
        message.expires = (self.below(4) == 0).then_some(Wall(1));
        Arc::new(message)
    }
}

fn enqueue_op(queue: SessionId, message: Arc<Message>) -> Op {
    let target = Target { session: queue, qos: QoS::AtLeastOnce, retain: false, identifiers: Vec::new(), share: None };
    Op::Enqueue { message, targets: vec![target], now: Wall(1) }
}

fn read_all(shard: &Shard, tables: &dyn Tables, mut read: StreamRead, page_entries: usize) -> Vec<StoredEntry> {
    let mut entries = Vec::new();
    while !read.offsets.is_empty() {
        let page = read.next_page(&(shard, tables), page_entries, 40_000).unwrap();
        assert!(page.len() <= page_entries);
        entries.extend(page);
    }
    entries
}

/// A shard with one stream, and the messages that the stream should have.
struct Recorder {
    fixture: Fixture,
    random: Random,
    expected: BTreeMap<u64, Arc<Message>>,
    /// All operations, by their log index minus 1.
    journal: Vec<Op>,
    stream: SessionId,
}

impl Recorder {
    fn new(seed: u64) -> Self {
        let (expected, journal) = Default::default();
        Self { fixture: Fixture::new(), random: Random(seed), expected, journal, stream: stream_id("s") }
    }

    fn apply(&mut self, op: Op) {
        self.journal.push(op.clone());
        self.fixture.apply(op);
    }

    fn offsets(&self) -> Range<u64> {
        self.fixture.shard.stream_offsets(self.stream)
    }

    fn publish(&mut self, message: Arc<Message>) {
        self.expected.insert(self.offsets().end, Arc::clone(&message));
        self.apply(enqueue_op(self.stream, message));
    }

    fn trim(&mut self, before: u64) {
        self.expected = self.expected.split_off(&before);
        self.apply(Op::TrimLog { log: self.stream, before });
    }

    /// Erases the oldest `count` messages that match.
    fn erase(&mut self, filter: &str, count: usize) {
        let matching = self.expected.iter().filter(|(_, message)| topic::matches(filter, message.topic()));
        let sequences: Vec<u64> = matching.map(|(offset, _)| *offset).take(count).collect();
        sequences.iter().for_each(|offset| drop(self.expected.remove(offset)));
        self.apply(Op::Erase { queue: self.stream, sequences });
    }

    /// Takes a few steps of a checkpoint, and completes it if they suffice.
    fn step_checkpoint(&mut self, steps: u64) {
        let Fixture { shard, tables, .. } = &mut self.fixture;
        shard.begin_freeze();
        for _ in 0..steps {
            if let Some(task) = shard.freeze_task().filter(|_| self.random.below(2) == 0) {
                task.run(&(&*shard, tables as &dyn Tables)).unwrap();
            }
            if let Some(rows) = shard.continue_freeze(tables, 1).unwrap() {
                write_changes(tables, &rows.to_changes());
                return shard.thaw();
            }
        }
    }

    /// Continues from the last checkpoint, as after a kill, or on a node that has received it as a snapshot.
    fn recover(&mut self) {
        let Fixture { shard, tables, .. } = &mut self.fixture;
        Shard::load_without_retained(ShardId(0), tables).expect("all rows are consistent");
        shard.reload(tables).unwrap();
        for (index, op) in (1..).zip(&self.journal).skip(shard.applied() as usize) {
            shard.apply(index, op.clone(), &mut Vec::new());
        }
    }

    fn check(&mut self) {
        let (all, filter) = (self.offsets(), self.random.filter());
        let mut bound = || all.start + self.random.below(all.end - all.start + 1);
        let (one, other) = (bound(), bound());
        let offsets = if self.random.below(2) == 0 { all.clone() } else { one.min(other)..one.max(other) };
        let (shard, tables) = (&self.fixture.shard, &self.fixture.tables as &dyn Tables);
        assert_eq!(shard.stream(self.stream).map_or(0, |log| log.queued()), self.expected.len() as u64);
        let matching =
            self.expected.range(offsets.clone()).filter(|(_, message)| topic::matches(filter, message.topic()));
        let mut expected: Vec<_> = matching.map(|(offset, message)| (*offset, Arc::clone(message))).collect();
        let last_offsets = expected.iter().map(|(offset, message)| (message.topic().to_owned(), *offset)).collect();

        let is_newest_first = self.random.below(2) == 0;
        if is_newest_first {
            expected.reverse();
        }
        let read = StreamRead { is_newest_first, ..StreamRead::new(self.stream, filter.into(), offsets.clone()) };
        let found = read_all(shard, tables, read, 30 + self.random.below(600) as usize);
        let found: Vec<_> = found.into_iter().map(|stored| (stored.sequence, stored.entry.message)).collect();
        assert!(found == expected, "{filter} at {offsets:?}: {} instead of {}", found.len(), expected.len());

        let (mut listed, mut after) = (BTreeMap::new(), None);
        loop {
            let query = TopicQuery {
                stream: self.stream,
                offsets: offsets.clone(),
                filter,
                is_wanted: &|name| topic::matches(filter, name),
                after: after.as_deref(),
                max_topics: 70,
                max_examined: usize::MAX,
            };
            let list = query.run(&(shard, tables)).unwrap();
            listed.extend(list.last_offsets);
            after = list.next;
            if after.is_none() {
                break;
            }
        }
        assert!(listed == last_offsets, "the topics of {filter} at {offsets:?}");
    }

    fn row_count(&self, kinds: &[u8]) -> usize {
        self.fixture.tables.keys().filter(|key| kinds.contains(&key[2])).count()
    }
}

#[test]
fn indexed_reads_equal_a_full_scan() {
    const STEPS: usize = 2_500;
    for seed in 1..=3 {
        println!("seed {seed}");
        let (mut recorder, mut indexed_checks) = (Recorder::new(seed), 0);
        for step in 0..STEPS {
            if step == STEPS / 4 {
                assert_eq!(recorder.row_count(&[INDEX_ROW_KIND]), 0, "an index needs the new protocol");
                recorder.apply(Op::ActivateProtocol { version: NEWEST_PROTOCOL });
            }
            let random = &mut recorder.random;
            let count = if random.below(100) == 0 { 500 } else { random.below(4) };
            let messages: Vec<_> = (0..count).map(|_| random.message()).collect();
            let (action, steps, filter, amount) =
                (random.below(200), random.below(30), random.filter(), random.below(150));
            messages.into_iter().for_each(|message| recorder.publish(message));
            match action {
                0..=1 => recorder.trim(recorder.offsets().start + amount),
                2..=5 if step > STEPS / 4 => recorder.erase(filter, amount as usize),
                6..=7 => recorder.recover(),
                8..=15 => {
                    indexed_checks += usize::from(recorder.row_count(&[INDEX_ROW_KIND]) > 1);
                    recorder.check();
                }
                _ => recorder.step_checkpoint(steps),
            }
        }
        assert!(indexed_checks > 20, "only {indexed_checks} checks have used several segments");
        recorder.erase("a/#", usize::MAX);
        recorder.fixture.checkpoint();
        recorder.fixture.checkpoint();
        recorder.recover();
        (0..10).for_each(|_| recorder.check());
        recorder.trim(u64::MAX);
        recorder.fixture.checkpoint();
        assert_eq!(recorder.row_count(&MESSAGE_ROW_KINDS), 0);
    }
}

/// Tables that count the bytes that are read.
struct CountingTables<'a>(&'a Rows, Cell<usize>);

impl Tables for CountingTables<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        Tables::get(self.0, key).inspect(|value| self.1.set(self.1.get() + value.as_ref().map_or(0, Vec::len)))
    }

    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
        Tables::range(self.0, from, to, each)
    }
}

fn telemetry(number: u64) -> Arc<Message> {
    let payload =
        format!(r#"{{"device":{0},"temperature":{1},"humidity":{0},"status":"ok"}}"#, number % 3_000, number * 7 % 400);
    Arc::new(Message::new(&format!("plant/{}/sensor-{}", number % 30, number % 3_000), &[], payload.as_bytes()))
}

fn table_bytes(tables: &Rows) -> usize {
    tables.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[test]
fn a_query_reads_only_the_pages_of_its_topics() {
    let mut recorder = Recorder::new(0);
    recorder.apply(Op::ActivateProtocol { version: NEWEST_PROTOCOL });
    (0..60_000).for_each(|number| recorder.publish(telemetry(number)));
    recorder.fixture.reload();
    let Fixture { shard, tables, .. } = &recorder.fixture;
    for filter in ["plant/7/sensor-7", "+/+/sensor-7"] {
        let counting = CountingTables(tables, Cell::new(0));
        let found =
            read_all(shard, &counting, StreamRead::new(recorder.stream, filter.into(), recorder.offsets()), 512);
        assert_eq!(found.len(), 20);
        assert!(
            counting.1.get() < table_bytes(tables) / 8,
            "{filter}: {} of {}",
            counting.1.get(),
            table_bytes(tables)
        );
    }
    let estimate = shard.stream_stored_bytes(shard.stream(recorder.stream).unwrap()) as usize;
    assert!(estimate.abs_diff(table_bytes(tables)) < estimate / 10, "{estimate} for {}", table_bytes(tables));
}

#[test]
fn expiry_times_in_a_stream_take_no_memory_after_a_restart() {
    // The pages of protocol 5 have the expiry times in their summaries.
    for version in [5, NEWEST_PROTOCOL] {
        let mut recorder = Recorder::new(0);
        recorder.apply(Op::ActivateProtocol { version });
        let mut message = Message::new("t", &[], b"value");
        message.expires = Some(Wall(1 << 40));
        (0..10_000).for_each(|_| recorder.publish(Arc::new(message.clone())));
        recorder.fixture.reload();
        let bytes = recorder.fixture.shard.stream(recorder.stream).unwrap().queue_memory();
        assert!(bytes < 40_000, "{bytes} bytes with protocol {version}");
    }
}

#[test]
fn a_long_queue_is_compressed_only_after_finalization() {
    let [before, after] = [false, true].map(|is_finalized| {
        let mut fixture = Fixture::new();
        fixture.apply(if is_finalized { Op::ActivateProtocol { version: NEWEST_PROTOCOL } } else { Op::EnableLedger });
        let (session, _) = fixture.attach(Attach::default());
        (0..5_000).for_each(|number| drop(fixture.apply(enqueue_op(session, telemetry(number)))));
        fixture.reload();
        assert!(fixture.entries(session, 0).into_iter().map(|entry| entry.message).eq((0..5_000).map(telemetry)));
        (table_bytes(&fixture.tables), fixture.shard.queued_bytes())
    });
    assert!(after.0 < before.0 / 3, "{after:?} and {before:?}");
    assert_eq!(after.1, before.1, "limits count the size before compression");
}

#[test]
fn random_payloads_are_not_compressed() {
    let mut recorder = Recorder::new(1);
    recorder.apply(Op::ActivateProtocol { version: NEWEST_PROTOCOL });
    for _ in 0..1_000 {
        let payload: Vec<u8> = (0..200).map(|_| recorder.random.below(256) as u8).collect();
        recorder.publish(Arc::new(Message::new("plant/7/sensor-00007/telemetry", &[], &payload)));
    }
    recorder.fixture.reload();
    assert!(table_bytes(&recorder.fixture.tables) > 250_000, "the topics and headers were compressed");
}

#[test]
fn erased_dead_letters_leave_the_rows() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.apply(Op::EnableLedger);
    for (name, length) in [("kept", 9), ("secret", 9), ("kept", 9), ("secret", 80_000), ("kept", 9)] {
        fixture.apply(enqueue_op(session, Arc::new(Message::new(name, &[], &vec![7; length]))));
    }
    fixture.apply(Op::Retire { session, epoch: None, reason: Reason::SessionDeleted, now: Wall(1) });
    fixture.reload();
    let has_secret = |tables: &Rows| tables.values().any(|value| value.windows(6).any(|bytes| bytes == b"secret"));
    assert!(has_secret(&fixture.tables));
    fixture.apply(Op::Erase { queue: session, sequences: vec![2, 4] });
    fixture.reload();
    let mut entries = Vec::<StoredEntry>::new();
    fixture.shard.read_stored(&fixture.tables, session, 0, usize::MAX, usize::MAX, &mut entries).unwrap();
    assert_eq!(entries.iter().map(|entry| entry.sequence).collect::<Vec<_>>(), [1, 3, 5]);
    assert!(!has_secret(&fixture.tables));
}
