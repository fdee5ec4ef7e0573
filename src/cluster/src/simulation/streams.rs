//! A stream that records the topics of the random clients, and a persistent QoS 2 reader of it.

use super::client::parse;
use super::history::payload_text;
use super::node::SimulatedNode;
use super::quiescence;
use super::scripted_client::{Client, SUBACK_TIMEOUT, WORKLOAD_RETRY_INTERVAL, with_session};
use super::world::World;
use nightjar_base::ShardId;
use nightjar_broker::Handle;
use nightjar_platform::task;
use nightjar_shard::{Shard, StoredEntry, stream_id};
use nightjar_store::simulated_disk::Random;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "history";
/// The stream's settings. The message age is unlimited, so that a wrong clock cannot remove messages that the checks
/// expect.
const STREAM_SETTINGS: &str = r#"{"topics": ["common/+", "own/+", "shared", "will", "brief"], "max_age": "unlimited"}"#;
/// How many times the reader may reconnect to read the rest of the stream after all faults have ended.
const MAX_FINAL_CONNECTIONS: usize = 10;

/// Creates the stream, and waits until all nodes know it.
pub(super) async fn create_stream(world: &World) -> Result<(), String> {
    let node = Arc::clone(&world.running_nodes()[0]);
    let handle = Handle::new(Arc::clone(&node.broker));
    node.process.spawn(async move {
        while handle.history().set_stream(NAME, &STREAM_SETTINGS.parse().unwrap()).await.is_err() {
            task::sleep(WORKLOAD_RETRY_INTERVAL).await;
        }
    });
    let lacks_stream = |node: &Arc<SimulatedNode>| Handle::new(Arc::clone(&node.broker)).history().streams().is_empty();
    quiescence::wait_until(|| {
        world.running_nodes().into_iter().find(lacks_stream).map(|node| format!("{} has no stream", node.id))
    })
    .await
}

/// Returns the entries of the stream if this shard stores it, and otherwise none.
pub(super) fn stream_entries(node: &SimulatedNode, state: &Shard) -> Vec<StoredEntry> {
    let (id, mut entries) = (stream_id(NAME), Vec::new());
    let mut from = state.stream_offsets(id).start;
    loop {
        let (before, mut page) = (entries.len(), Vec::<StoredEntry>::new());
        from = state.read_stored(node.store.tables(), id, from, 100, 1 << 20, &mut page).unwrap();
        entries.extend(page);
        if entries.len() == before {
            return entries;
        }
    }
}

/// The state of the reader that outlives its connections.
pub(super) struct StreamReader {
    random: Random,
    received: Vec<String>,
    ids_awaiting_pubrel: BTreeSet<u16>,
}

impl StreamReader {
    /// Reads at one node after the other, until the world stops its clients.
    pub(super) async fn run(world: Arc<World>, random: Random) -> Self {
        let mut reader = Self { random, received: Vec::new(), ids_awaiting_pubrel: BTreeSet::new() };
        while !world.clients_must_stop() {
            let duration = Duration::from_millis(reader.random.below(1_500));
            reader.connect_and_read(&world, duration).await;
        }
        reader
    }

    /// Connects to any node, repeats the SUBSCRIBE as client libraries do, and reads for a while.
    async fn connect_and_read(&mut self, world: &World, duration: Duration) {
        task::sleep(Duration::from_millis(5 + self.random.below(200))).await;
        let Some(node) = world.random_running_node(&mut self.random) else { return };
        let Some(mut client) = Client::connect(&node, "stream reader", with_session).await else { return };
        client.ids_awaiting_pubrel = std::mem::take(&mut self.ids_awaiting_pubrel);
        if client.subscribe(&format!("$stream/{NAME}"), SUBACK_TIMEOUT).await {
            client.receive_for(duration).await;
        }
        world.history.record_event(|| format!("the stream reader leaves {}, and got {:?}", node.id, client.received));
        self.received.append(&mut client.received);
        self.ids_awaiting_pubrel = client.ids_awaiting_pubrel;
    }

    /// Compares the stream with what was published and read. The cluster must be quiescent, so its replicas are equal.
    pub(super) async fn check_stream(mut self, world: &World) {
        let node = Arc::clone(&world.running_nodes()[0]);
        let shards = (0..node.store.shard_count()).map(ShardId);
        let stored: Vec<_> = shards.flat_map(|shard| stream_entries(&node, &node.store.lock(shard))).collect();
        world.history.record_stream_length(stored.len());
        find_violations(world, &stored).into_iter().for_each(|what| world.history.record_violation(what));
        // Connect at least once even if the reader has all messages, to detect a repetition at the end of the stream.
        for _ in 0..MAX_FINAL_CONNECTIONS {
            self.connect_and_read(world, Duration::from_secs(2)).await;
            if self.received.len() >= stored.len() {
                break;
            }
        }
        let expected: Vec<_> = stored.iter().map(|entry| payload_text(&entry.message)).collect();
        if self.received != expected {
            let at = self.received.iter().zip(&expected).take_while(|(one, other)| one == other).count();
            let found = self.received.get(at);
            let expected = expected.get(at);
            let offset = at + 1;
            world
                .history
                .record_violation(format!("the stream reader gets {found:?} for {expected:?} at offset {offset}"));
        }
    }
}

fn find_violations(world: &World, stored: &[StoredEntry]) -> Vec<String> {
    world.history.with_records(|published, _| {
        let (mut violations, mut recorded) = (Vec::new(), BTreeSet::new());
        if !stored.iter().map(|entry| entry.sequence).eq(1..=stored.len() as u64) {
            violations.push("the offsets of the stream have a gap".to_owned());
        }
        for entry in stored {
            let publication = parse(entry.message.payload());
            let is_repeated = !recorded.insert(publication);
            match published.get(&publication).filter(|message| message.topic.name() == entry.message.topic()) {
                None => violations.push(format!("the stream has {publication:?}, which nobody has published")),
                Some(message) if message.exactly_once && is_repeated => {
                    violations.push(format!("the stream has {publication:?} twice: {message:?}"));
                }
                Some(_) => {}
            }
        }
        for (publication, message) in published {
            if message.acknowledged.is_some() && !recorded.contains(publication) {
                violations.push(format!("the stream lacks {publication:?}, which was acknowledged: {message:?}"));
            }
        }
        violations
    })
}
