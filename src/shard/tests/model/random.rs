//! Generates random operations, biased towards sessions and entries that exist.

use super::naive::{Batch, NaiveShard};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use nightjar_shard::{
    FIRST_UNSENT_IS_EXACT, GroupTarget, Holder, NEVER, Op, Overflow, PublicationId, PublishDetails, QueueLimits,
    RetainedDelivery, STANDALONE, Subscription, Target, Will,
};
use std::sync::Arc;

/// A small deterministic random number generator.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    pub fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }
}

const CLIENT_COUNT: u64 = 6;
const TOPICS: [&str; 9] = ["a", "a/b", "a/b/c", "a!", "$SYS/x", "b/1/t", "b/2/t", "b/2/u", "/"];
pub const FILTERS: [&str; 9] = ["#", "a/#", "+/b", "a/b", "$SYS/#", "b/+/t", "+", "/+", "b/2/+"];

fn random_message(rng: &mut Rng) -> Message {
    let topic = TOPICS[rng.below(TOPICS.len() as u64) as usize];
    // Most payloads are small. Some are too large to copy into the queue of each recipient, and a few are so large that
    // they span several rows or are encoded in several steps.
    let length = match rng.below(40) {
        0 => 13_000 + rng.below(80_000),
        1..=4 => 1_200,
        5 => 0,
        _ => rng.below(100),
    };
    let mut payload = vec![0; length as usize];
    payload.iter_mut().take(16).for_each(|byte| *byte = rng.below(256) as u8);
    let mut message = Message::new(topic, &[9; 3][..rng.below(4) as usize], &payload);
    if rng.one_in(5) {
        message.expires = Some(Wall(rng.below(1_000_000)));
    }
    message
}

fn random_qos(rng: &mut Rng) -> QoS {
    QoS::from_bits(rng.below(3) as u8).unwrap()
}

fn random_subscription_ids(rng: &mut Rng) -> Vec<u32> {
    (0..rng.below(5).saturating_sub(2)).map(|_| rng.below(1000) as u32 + 1).collect()
}

fn random_session_id(rng: &mut Rng, state: &NaiveShard) -> SessionId {
    let at = rng.below(state.sessions.len() as u64 + 1) as usize;
    SessionId(state.sessions.keys().nth(at).copied().unwrap_or_else(|| rng.below(50)))
}

fn random_sequences(rng: &mut Rng, state: &NaiveShard, session: SessionId) -> Vec<u64> {
    let Some(found) = state.sessions.get(&session.0) else { return vec![1] };
    let open: Vec<u64> = found.queue.keys().chain(&found.received).copied().collect();
    let count = if rng.one_in(4) { rng.below(20) } else { rng.below(3) };
    let near = |rng: &mut Rng| {
        let reach = if rng.one_in(10) { open.len() } else { 8.min(open.len()) };
        rng.below(reach as u64) as usize
    };
    (0..count).map(|_| if open.is_empty() { rng.below(found.next_sequence + 2) } else { open[near(rng)] }).collect()
}

fn random_queue_limits(rng: &mut Rng) -> QueueLimits {
    let policies = [Overflow::DropOldest, Overflow::DropNewest, Overflow::Refuse, Overflow::ReplaceOldest];
    let policy = policies[rng.below(4) as usize];
    match rng.below(4) {
        0 => QueueLimits { messages: rng.below(12), bytes: u64::MAX, policy },
        // The model and the shard agree only on the sizes of small messages, so choose a byte limit that no large
        // message fits.
        1 => QueueLimits { messages: u64::MAX, bytes: rng.below(1_200), policy },
        _ => QueueLimits::UNLIMITED,
    }
}

/// Picks the incarnation of a broker process, usually one that is not fenced. The candidates change whenever one is
/// fenced.
fn random_incarnation(rng: &mut Rng, state: &NaiveShard) -> u64 {
    if rng.one_in(10) {
        return STANDALONE;
    }
    let generation =
        state.fenced.last().map_or(0, |&(index, _)| index).saturating_sub(if rng.one_in(10) { 1 } else { 0 });
    // Scramble the number, so that numeric order differs from creation order.
    (generation * 3 + rng.below(3) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn random_holder(rng: &mut Rng, state: &NaiveShard) -> Holder {
    Holder {
        incarnation: random_incarnation(rng, state),
        connection: rng.below(4),
        session: rng.one_in(2).then(|| (ShardId(rng.below(2) as u16), SessionId(rng.below(4)))),
        packet_id: rng.below(9) as u16,
        qos: random_qos(rng),
        left: false,
    }
}

/// A random operation on shared subscriptions, send windows, limits, packet identifiers or message expiry.
fn random_queue_op(rng: &mut Rng, state: &NaiveShard, session: SessionId, now: Wall) -> Op {
    let groups: Vec<u64> =
        state.sessions.iter().filter(|(_, session)| session.group.is_some()).map(|(id, _)| *id).collect();
    let queue = groups.get(rng.below(3) as usize).copied().map_or(session, SessionId);
    match rng.below(16) {
        0..=3 => {
            let group = |rng: &mut Rng| GroupTarget {
                share: ["$share/g/a", "$share/h/a/#"][rng.below(2) as usize].into(),
                qos: random_qos(rng),
                limits: random_queue_limits(rng),
                holder: rng.one_in(2).then(|| random_holder(rng, state)),
                incarnation: 0,
            };
            let target = Target {
                session,
                qos: random_qos(rng),
                retain: false,
                identifiers: random_subscription_ids(rng),
                share: None,
            };
            let details = PublishDetails {
                publication: rng.one_in(3).then(|| (random_publication_id(rng), rng.below(3))),
                variants: (0..rng.below(2)).map(|_| (Arc::new(random_message(rng)), vec![target.clone()])).collect(),
                groups: (0..rng.below(4)).map(|_| group(rng)).collect(),
                reservation_token: rng.below(2),
            };
            let targets = if rng.one_in(2) { vec![target] } else { Vec::new() };
            Op::Publish { message: Arc::new(random_message(rng)), targets, details: Box::new(details), now }
        }
        4 | 5 => {
            let entries =
                random_sequences(rng, state, queue).into_iter().map(|at| (at, rng.below(9) as u16, random_qos(rng)));
            let entries = entries.collect();
            Op::Take { queue, share: "$share/g/a".into(), holder: Box::new(random_holder(rng, state)), entries }
        }
        6 => {
            let held = state.sessions.get(&queue.0).and_then(|group| group.group.as_ref()?.values().next());
            let holder = held.map_or((1, 1), |entry| (entry.incarnation, entry.connection));
            Op::Return { queue, holder, sequences: random_sequences(rng, state, queue), maybe_sent: rng.one_in(2) }
        }
        7 => Op::RemoveEntries { session: queue, sequences: random_sequences(rng, state, queue) },
        8 => Op::PubrecReceived { session: queue, sequences: random_sequences(rng, state, queue) },
        9 => {
            let existing = state.sessions.get(&session.0);
            let (client_id, epoch) =
                existing.map_or(("client0".into(), 1), |existing| (existing.client_id.clone(), existing.epoch));
            Op::SetWindow { client_id, epoch, window: rng.below(12) as u16 }
        }
        10 => Op::SetLimits { sessions: vec![session, queue], limits: random_queue_limits(rng) },
        11 => Op::Leave { queue, session: (ShardId(rng.below(2) as u16), SessionId(rng.below(4))) },
        12 => {
            let next = state.sessions.get(&queue.0).map_or(1, |existing| existing.next_sequence);
            Op::EndGroup { queue, next: next - u64::from(rng.one_in(4)) }
        }
        13 => Op::InboundAccepted { session, packet_id: rng.below(20) as u16, digest: rng.below(3) },
        14 => {
            let next = state.sessions.get(&session.0).map_or(1, |existing| existing.next_sequence);
            let mut sequences = random_sequences(rng, state, session);
            sequences.push(next + rng.below(3));
            Op::SetPacketIds {
                session,
                packet_ids: sequences.into_iter().map(|at| (at, rng.below(9) as u16)).collect(),
            }
        }
        _ => Op::DropExpired { session: queue, now },
    }
}

fn random_publication_id(rng: &mut Rng) -> PublicationId {
    PublicationId { session: (ShardId(rng.below(2) as u16), SessionId(rng.below(3))), number: rng.below(4) }
}

/// A random batch at the time `now`. It usually has the next sequence number that the shard expects from its proposer.
pub fn random_batch(rng: &mut Rng, state: &NaiveShard, now: Wall) -> Batch {
    let incarnation = random_incarnation(rng, state);
    let expected = state.last_batch_sequences.get(&incarnation).copied().unwrap_or(0) + 1;
    let sequence = if rng.one_in(4) { (expected + rng.below(4)).saturating_sub(rng.below(4)) } else { expected };
    let ops = (0..rng.below(4)).map(|_| random_op(rng, state, now)).collect();
    Batch { incarnation, sequence, ops }
}

/// A random operation at the time `now`.
#[expect(clippy::too_many_lines, reason = "one arm for each operation")]
pub fn random_op(rng: &mut Rng, state: &NaiveShard, now: Wall) -> Op {
    let session = random_session_id(rng, state);
    let epoch = state.sessions.get(&session.0).map_or(7, |session| session.epoch);
    match rng.below(44) {
        0 => Op::AttachFrom {
            incarnation: random_incarnation(rng, state),
            client_id: format!("client{}", rng.below(CLIENT_COUNT)).into(),
            user: rng.one_in(2).then(|| "user".into()),
            clean_start: rng.one_in(8),
            expiry: [0, 5, 100, NEVER, NEVER, NEVER][rng.below(6) as usize],
            epoch: rng.below(1000),
            will: rng
                .one_in(2)
                .then(|| Box::new(Will { message: Arc::new(random_message(rng)), delay: rng.below(4) as u32 * 4 })),
            limits: random_queue_limits(rng),
            now,
        },
        1 => Op::Attach {
            client_id: format!("client{}", rng.below(CLIENT_COUNT)).into(),
            user: rng.one_in(2).then(|| "user".into()),
            clean_start: rng.one_in(8),
            expiry: [0, 5, 100, NEVER, NEVER, NEVER][rng.below(6) as usize],
            epoch: rng.below(1000),
            will: rng
                .one_in(2)
                .then(|| Will { message: Arc::new(random_message(rng)), delay: rng.below(4) as u32 * 4 }),
            limits: random_queue_limits(rng),
            now,
        },
        2 => Op::Detach {
            session,
            epoch: epoch + u64::from(rng.one_in(5)),
            expiry: rng.one_in(4).then(|| rng.below(20) as u32),
            discard_will: rng.one_in(3),
            first_unsent: rng.below(50) | if rng.one_in(2) { FIRST_UNSENT_IS_EXACT } else { 0 },
            now,
        },
        3 if rng.one_in(3) => Op::DetachIncarnation { incarnation: random_incarnation(rng, state), now },
        3 if rng.one_in(8) => Op::End { session },
        3 => Op::Expire { session, now },
        4 => Op::WillDone { session, epoch },
        5 => {
            let mut new = || Subscription {
                filter: FILTERS[rng.below(FILTERS.len() as u64) as usize].into(),
                options: SubscriptionOptions { qos: random_qos(rng), ..SubscriptionOptions::default() },
                replay: rng.one_in(2),
            };
            Op::Subscribe { session, subscriptions: vec![new(), new()], now }
        }
        6 => Op::Unsubscribe { session, filters: vec![FILTERS[rng.below(FILTERS.len() as u64) as usize].into()] },
        7..=16 => {
            let count = if rng.one_in(3) { 1 + rng.below(4) } else { 1 };
            let target = |rng: &mut Rng| Target {
                session: random_session_id(rng, state),
                qos: random_qos(rng),
                retain: rng.one_in(4),
                identifiers: random_subscription_ids(rng),
                share: rng.one_in(5).then(|| "$share/g/a".into()),
            };
            let targets = (0..count).map(|_| target(rng)).collect();
            Op::Enqueue { message: Arc::new(random_message(rng)), targets, now }
        }
        17..=21 => Op::RemoveEntries { session, sequences: random_sequences(rng, state, session) },
        22 | 23 => Op::PubrecReceived { session, sequences: random_sequences(rng, state, session) },
        24 => Op::InboundReceived { session, packet_id: rng.below(20) as u16 },
        25 => Op::InboundReleased { session, packet_id: rng.below(20) as u16 },
        26 | 27 => Op::Retain { message: Arc::new(random_message(rng)), now },
        28 => {
            let topic = TOPICS[rng.below(TOPICS.len() as u64) as usize];
            let index = state.retained.get(topic).map_or(1, |&(_, index)| index);
            Op::RemoveRetained { topic: topic.into(), index: index + u64::from(rng.one_in(3)) }
        }
        29 | 30 => {
            let target = Target {
                session,
                qos: random_qos(rng),
                retain: false,
                identifiers: random_subscription_ids(rng),
                share: None,
            };
            let variants =
                (0..rng.below(3).saturating_sub(1)).map(|_| (Arc::new(random_message(rng)), vec![target.clone()]));
            let variants = variants.collect();
            let (id, digest, message) = (random_publication_id(rng), rng.below(3), Arc::new(random_message(rng)));
            let targets = if rng.one_in(3) { Vec::new() } else { vec![target] };
            Op::EnqueueOnce { id, digest, message, targets, variants, now }
        }
        31 => Op::RetainOnce {
            id: random_publication_id(rng),
            digest: rng.below(3),
            message: Arc::new(random_message(rng)),
            now,
        },
        32 => {
            let numbers = if rng.one_in(3) { vec![] } else { vec![rng.below(4), rng.below(4)] };
            Op::ForgetPublications { session: random_publication_id(rng).session, numbers }
        }
        33..=42 => random_queue_op(rng, state, session, now),
        _ => {
            let known = state.sessions.get(&session.0).and_then(|session| session.subscriptions.keys().next());
            let filter = known.cloned().unwrap_or_else(|| "a/#".into());
            let entry = |rng: &mut Rng| RetainedDelivery {
                message: Arc::new(random_message(rng)),
                qos: random_qos(rng),
                identifiers: random_subscription_ids(rng),
            };
            let entries = (0..rng.below(4)).map(|_| entry(rng)).collect();
            Op::QueueRetained { session, filter, entries, after: rng.one_in(2).then(|| "a/b".into()) }
        }
    }
}
