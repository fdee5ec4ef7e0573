//! Publishes delayed wills and messages, and removes expired sessions and messages. Runs every 200 ms.

use crate::Broker;
use crate::core::commit::submit_housekeeping;
use crate::core::limits::overload;
use crate::core::outbound::flush;
use crate::core::publish::delayed;
use crate::core::session::wills;
use crate::core::session::wills::is_will_due_before;
use crate::core::time::timeline::TRUSTED_DOWNTIME_MS;
use crate::core::{groups, stats};
use nightjar_base::{ClientId, SessionId, ShardId, Wall};
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use nightjar_shard::{Due, Op, Reason, Session};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The time between two checks for passed deadlines.
pub(crate) const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The number of ticks between two checks of memory and disk space. That is one second.
const TICKS_PER_OVERLOAD_CHECK: u64 = 5;
/// The number of ticks (10 s) between two sweeps, which remove old deduplication entries and unused shared-subscription
/// queues. Sweeps must not be more frequent, because another node may still be publishing the will of an ended session.
const TICKS_PER_SWEEP: u64 = 50;
/// How many milliseconds the shards keep deduplicating a will after it was due. After that time, every process that
/// could still publish the will has left the cluster.
const WILL_DEDUP_MS: u64 = 300_000;
/// The maximum number of wills and expiries that are processed concurrently.
const MAX_CONCURRENT_DEADLINES: usize = 256;
/// The maximum number of queue entries that are checked for expiry at a time. Each dropped entry briefly uses memory.
pub(super) const MAX_EXPIRY_SCAN_ENTRIES: u64 = 16_384;

/// The task that handles deadlines that have passed.
pub(crate) async fn run(broker: Arc<Broker>) {
    let mut interval = task::interval(DEADLINE_CHECK_INTERVAL);
    let mut due = Vec::new();
    let mut ended = EndedSessions::default();
    let mut ticks: u64 = 0;
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_DEADLINES));
    loop {
        interval.tick().await;
        if ticks.is_multiple_of(TICKS_PER_OVERLOAD_CHECK) {
            check_watermarks(&broker);
        }
        if ticks.is_multiple_of(TICKS_PER_SWEEP) {
            expire_deduplication_entries(&broker, &mut ended);
            groups::sweep_group_queues(&broker).await;
        }
        ticks += 1;
        groups::hand_out_all(&broker);
        flush::flush();
        let now = broker.trusted_time.bounds().now;
        for shard in 0..broker.store.shard_count() {
            let shard = ShardId(shard);
            delayed::start_publishing_due_messages(&broker, shard);
            if !may_have_due_deadline(&broker, shard, now) || !is_current_leader(&broker, shard).await {
                continue;
            }
            take_due_deadlines(&broker, shard, &mut due);
            for due in due.drain(..) {
                // Deadlines are handled concurrently, so that they share syncs. The semaphore bounds their number.
                let Ok(permit) =
                    Arc::clone(&permits).acquire_many_owned(permits_needed_for_deadline(&broker, shard, &due)).await
                else {
                    return;
                };
                let broker = Arc::clone(&broker);
                task::spawn(async move { handle_deadline(&broker, shard, due, Some(permit)).await });
            }
        }
    }
}

/// The ended sessions that still had deduplication entries at the last sweep. Each session is paired with the shard
/// that stores those entries.
type EndedSessions = HashSet<(ShardId, (ShardId, SessionId))>;

/// How many of the [`MAX_CONCURRENT_DEADLINES`] semaphore permits are needed to handle a deadline. Scanning a long
/// queue needs more.
fn permits_needed_for_deadline(broker: &Broker, shard: ShardId, due: &Due) -> u32 {
    let Due::Messages { session } = due else { return 1 };
    let queued = broker.store.lock(shard).session(*session).map_or(0, Session::queued);
    (queued.min(MAX_EXPIRY_SCAN_ENTRIES) * MAX_CONCURRENT_DEADLINES as u64 / MAX_EXPIRY_SCAN_ENTRIES).max(1) as u32
}

/// Whether any deadline in the shard may have passed.
fn may_have_due_deadline(broker: &Broker, shard: ShardId, now: Wall) -> bool {
    broker.store.lock(shard).next_deadline().is_some_and(|deadline| deadline <= now)
}

/// Whether this node leads the shard and has applied all its committed entries. Otherwise this node could treat a
/// reconnected client as offline.
async fn is_current_leader(broker: &Broker, shard: ShardId) -> bool {
    let cluster = &broker.cluster;
    cluster.leads_shard(shard) && cluster.may_acknowledge() && cluster.read_barrier(shard).await
}

/// Collects the deadlines that have passed. A forward jump or a long downtime neither deletes anything nor delays a will.
fn take_due_deadlines(broker: &Broker, shard: ShardId, due: &mut Vec<Due>) {
    let (steps, earliest) = (broker.trusted_time.observe_clocks(), broker.trusted_time.bounds().earliest);
    let mut store = broker.store.lock(shard);
    store.due(earliest, due);
    store.due_wills(earliest, steps.expired_before(), due);
    if let Some((set, now)) = steps.range_since_untrusted_jump() {
        store.due_wills(set, now, due);
    }
}

/// Removes the deduplication entries of sessions that had already ended at the last sweep. Also removes the entries of
/// wills and delayed messages that were due more than five minutes ago. Only the leader of the session's shard does
/// this.
fn expire_deduplication_entries(broker: &Broker, ended: &mut EndedSessions) {
    if !broker.cluster.may_acknowledge() {
        return;
    }
    let mut newly_ended = EndedSessions::default();
    let mut ops = Vec::new();
    let leads = |shard| broker.cluster.leads_shard(shard);
    let cutoff = Wall(broker.clock.now().0.saturating_sub(WILL_DEDUP_MS));
    for dedup_shard in broker.shard_ids() {
        let publishers: Vec<_> = {
            let state = broker.store.lock(dedup_shard);
            let expired_wills = |session| {
                state
                    .publication_numbers(session)
                    .filter(|number| is_will_due_before(*number, cutoff))
                    .collect::<Vec<_>>()
            };
            let led_publishers = state.publishers().filter(|(shard, _)| leads(*shard));
            led_publishers.map(|session| (session, expired_wills(session))).collect()
        };
        for (session, numbers) in publishers {
            let has_ended = {
                let state = broker.store.lock(session.0);
                state.session(session.1).is_none() && !state.may_repeat_delayed(session.1, cutoff)
            };
            if has_ended && !ended.contains(&(dedup_shard, session)) {
                newly_ended.insert((dedup_shard, session));
            } else if has_ended {
                // An empty list removes all entries of the session.
                ops.push((dedup_shard, Op::ForgetPublications { session, numbers: Vec::new() }));
            } else if !numbers.is_empty() {
                ops.push((dedup_shard, Op::ForgetPublications { session, numbers }));
            }
        }
    }
    *ended = newly_ended;
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
}

async fn handle_deadline(broker: &Broker, shard: ShardId, due: Due, mut permit: Option<OwnedSemaphorePermit>) {
    match due {
        Due::Will { session, client_id, epoch, .. } => {
            wills::publish_delayed_will(broker, shard, session, &client_id, epoch, &mut permit).await
        }
        Due::Expired { session, client_id, expires } => {
            end_expired_session(broker, shard, session, &client_id, expires).await
        }
        Due::Messages { session } => {
            let now = broker.trusted_time.bounds().earliest;
            if report_expired_of_bridge(broker, shard, session, now) {
                return;
            }
            submit_housekeeping(broker, vec![(shard, Op::DropExpired { session, now })]).await;
        }
        Due::Retained { topic, index } => {
            broker.store.submit(&mut vec![(shard, Op::RemoveRetained { topic, index })], None);
        }
    }
}

/// Reports the expired messages of a bridge's session, or returns false for any other session. A bridge's expired
/// messages must be read, because those older than `queue_age` become dead letters.
fn report_expired_of_bridge(broker: &Broker, shard: ShardId, id: SessionId, now: Wall) -> bool {
    let state = broker.store.lock(shard);
    let Some(session) = state.session(id).filter(|session| is_bridge(session.client_id())) else { return false };
    if broker.undeliverable_entries.entry_count((shard, id)) > MAX_EXPIRY_SCAN_ENTRIES {
        // Listing a long backlog at every tick would stall the shard. A later deadline or the delivery finds the rest.
        return true;
    }
    for sequence in session.expired_entries(now) {
        if broker.undeliverable_entries.add((shard, id), sequence, Reason::Expired) {
            stats::count_dropped(crate::core::drop_reason::DropReason::Expired);
        }
    }
    true
}

/// Ends an expired session, unless its client has reconnected. First redistributes its shared-subscription messages to
/// other members.
async fn end_expired_session(broker: &Broker, shard: ShardId, session: SessionId, client_id: &ClientId, expires: Wall) {
    let _client_lock = broker.registry.lock_client(client_id).await;
    let expired_epoch = |session: &Session| session.is_expired(expires).then(|| session.epoch());
    let Some(epoch) = broker.store.lock(shard).session(session).and_then(expired_epoch) else { return };
    groups::redistribute_queue(broker, shard, session, true).await;
    // The age of the dead letters counts from this time.
    let now = expires.max(broker.trusted_time.bounds().latest);
    // A deadline that is long past may come from a wrong clock, so the messages are kept even if the client has chosen
    // the expiry interval.
    let op = match now.0 - expires.0 > TRUSTED_DOWNTIME_MS {
        true => Op::Retire { session, epoch: Some(epoch), reason: Reason::SessionExpired, now },
        false => Op::Expire { session, now },
    };
    submit_housekeeping(broker, vec![(shard, op)]).await;
    stats::add(|s| &s.sessions_expired, 1);
    tracing::info!(client = %nightjar_telemetry::escape(client_id), "session expired");
}

/// Checks memory, disk and store, and logs when memory or disk crosses its watermark. Called once a second.
fn check_watermarks(broker: &Broker) {
    overload::applies_backpressure(broker);
    overload::update_memory_pressure(broker);
    if broker.resource_pressure.is_memory_low() {
        broker.backlog_reader.request_memory_measurement();
    }
    overload::update_disk_pressure(broker);
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{Access, DeniedPublish, ForeignSession, Limits};
    use nightjar_auth::Auth;
    use nightjar_config::Config;
    use nightjar_mqtt::Message;
    use nightjar_platform::clock::Clock;
    use nightjar_policy::Policy;
    use nightjar_shard::Will;
    use nightjar_store::{Store, StoreConfig};

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    /// Admits every client to every topic.
    pub(crate) fn open_access(clock: &Clock) -> Access {
        Access {
            auth: Auth::new(&nightjar_config::Auth::default(), false, clock.clone(), None).unwrap(),
            policy: Policy::Open,
            exempt_listeners: Vec::new(),
            denied_publish: DeniedPublish::Drop,
            other_user: ForeignSession::Refuse,
            allows_unverified_names: false,
            parent_mount_points: Vec::new(),
        }
    }

    /// Creates a broker with one shard, no listeners and a manual clock.
    pub(crate) fn new_test_broker(directory: &std::path::Path) -> (Arc<Broker>, Clock) {
        let clock = Clock::manual(Wall(1_700_000_000_000));
        let access = open_access(&clock);
        let opened = Store::open(StoreConfig { shards: 1, ..StoreConfig::new(directory) }).unwrap();
        let limits = Limits::for_clients(&Config::default(), None);
        let broker = Broker::new(opened.store().clone(), clock.clone(), limits, access, None);
        opened.start_standalone(broker.effect_applier()).unwrap();
        (broker, clock)
    }

    /// Connects and disconnects a client. Its session expires after `expiry` seconds, and its will is due after half of
    /// them.
    pub(crate) fn connect_and_disconnect(broker: &Broker, client_id: &str, expiry: u32) {
        let shard = ShardId(0);
        let now = broker.clock.now();
        let epoch = broker.ids.new_connection_epoch();
        let will = Will { delay: expiry / 2, message: Arc::new(Message::new("gone", &[], client_id.as_bytes())) };
        let limits = broker.limits.load().queue();
        let client_id = client_id.into();
        let attach =
            Op::Attach { client_id, user: None, clean_start: false, expiry, epoch, will: Some(will), limits, now };
        let position = broker.store.submit(&mut vec![(shard, attach)], None);
        assert!(broker.store.wait_blocking(position, TEST_TIMEOUT));
        let session = broker.store.lock(shard).sessions().find(|session| session.epoch() == epoch).unwrap().id();
        let detach = Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: 0, now };
        let position = broker.store.submit(&mut vec![(shard, detach)], None);
        assert!(broker.store.wait_blocking(position, TEST_TIMEOUT));
    }

    /// Describes the deadlines that have passed.
    fn describe_due_deadlines(broker: &Broker) -> Vec<String> {
        let mut due = Vec::new();
        take_due_deadlines(broker, ShardId(0), &mut due);
        let describe = |due| match due {
            Due::Will { client_id, .. } => format!("will of {client_id}"),
            Due::Expired { client_id, .. } => format!("end of {client_id}"),
            Due::Retained { topic, .. } => format!("retained {topic}"),
            Due::Messages { session } => format!("messages of {session}"),
        };
        due.into_iter().map(describe).collect()
    }

    #[test]
    fn a_queue_is_browsed_from_a_sequence_or_a_time() {
        use crate::core::consumer::Start;
        let directory = tempfile::tempdir().unwrap();
        let (broker, _) = new_test_broker(directory.path());
        connect_and_disconnect(&broker, "reader", 600);
        let handle = crate::Handle::new(Arc::clone(&broker));
        let (shard, session) = handle.queue_id("reader").unwrap();
        let target = nightjar_shard::Target {
            session,
            qos: nightjar_mqtt::QoS::AtLeastOnce,
            retain: false,
            identifiers: Vec::new(),
            share: None,
        };
        let enqueue = |time| Op::Enqueue {
            message: Arc::new(Message::new("t", &[], &[])),
            targets: vec![target.clone()],
            now: Wall(time),
        };
        let ops = [Op::EnableLedger, enqueue(10), enqueue(20), enqueue(30)];
        broker.store.apply_blocking(&mut ops.map(|op| (shard, op)).into()).unwrap();
        let starts = [Start::Sequence(3), Start::Time(Wall(20)), Start::Time(Wall(31)), Start::Time(Wall(0))];
        assert_eq!(starts.map(|start| handle.browse("reader", start, 9).unwrap().len()), [1, 2, 0, 3]);
        broker.store.clone().stop();
    }

    #[test]
    fn a_forward_clock_jump_ends_no_session() {
        let directory = tempfile::tempdir().unwrap();
        let (broker, clock) = new_test_broker(directory.path());
        connect_and_disconnect(&broker, "before", 600);
        clock.jump(Wall(clock.now().0 + 1_000 * 3_600_000));
        assert_eq!(describe_due_deadlines(&broker), [""; 0]);
        connect_and_disconnect(&broker, "after", 100);
        clock.advance(Duration::from_secs(50));
        assert_eq!(describe_due_deadlines(&broker), ["will of after"], "the will is not delayed");
        clock.advance(Duration::from_secs(549));
        assert_eq!(describe_due_deadlines(&broker), ["will of before"]);
        clock.advance(Duration::from_secs(1));
        assert_eq!(describe_due_deadlines(&broker), ["end of before"]);
        clock.advance(Duration::from_secs(3_000));
        assert_eq!(describe_due_deadlines(&broker), ["end of after"], "the new time is trusted");
        broker.store.clone().stop();
    }
}
