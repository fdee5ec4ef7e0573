//! Random ops that meet the state often enough to matter.

use super::naive::{Batch, Naive};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use nightjar_shard::internal::Op;
use nightjar_shard::{
    FIRST_UNSENT_IS_EXACT, GroupTarget, Holder, NEVER, Overflow, PublicationId, PublishDetails, QueueLimits,
    RetainedDelivery, STANDALONE, Subscription, Target, Will,
};
use std::sync::Arc;

/// A small generator of numbers: the same seed, the same run.
pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % sides
    }

    pub fn one_in(&mut self, sides: u64) -> bool {
        self.roll(sides) == 0
    }
}

const CLIENTS: u64 = 6;
const TOPICS: [&str; 9] = ["a", "a/b", "a/b/c", "a!", "$SYS/x", "b/1/t", "b/2/t", "b/2/u", "/"];
pub const FILTERS: [&str; 9] = ["#", "a/#", "+/b", "a/b", "$SYS/#", "b/+/t", "+", "/+", "b/2/+"];

fn message(dice: &mut Dice) -> Message {
    let topic = TOPICS[dice.roll(TOPICS.len() as u64) as usize];
    // Mostly small; some beyond what is stored inline with several receivers; a few beyond a row's part, or
    // beyond what is encoded at once.
    let length = match dice.roll(40) {
        0 => 13_000 + dice.roll(80_000),
        1..=4 => 1_200,
        5 => 0,
        _ => dice.roll(100),
    };
    let mut payload = vec![0; length as usize];
    payload.iter_mut().take(16).for_each(|byte| *byte = dice.roll(256) as u8);
    let mut message = Message::new(topic, &[9; 3][..dice.roll(4) as usize], &payload);
    if dice.one_in(5) {
        message.expires = Some(Wall(dice.roll(1_000_000)));
    }
    message
}

fn qos(dice: &mut Dice) -> QoS {
    QoS::from_bits(dice.roll(3) as u8).unwrap()
}

fn identifiers(dice: &mut Dice) -> Vec<u32> {
    (0..dice.roll(5).saturating_sub(2)).map(|_| dice.roll(1000) as u32 + 1).collect()
}

fn session(dice: &mut Dice, state: &Naive) -> SessionId {
    let at = dice.roll(state.sessions.len() as u64 + 1) as usize;
    SessionId(state.sessions.keys().nth(at).copied().unwrap_or_else(|| dice.roll(50)))
}

fn sequences(dice: &mut Dice, state: &Naive, session: SessionId) -> Vec<u64> {
    let Some(found) = state.sessions.get(&session.0) else { return vec![1] };
    let open: Vec<u64> = found.queue.keys().chain(&found.received).copied().collect();
    let count = if dice.one_in(4) { dice.roll(20) } else { dice.roll(3) };
    let near = |dice: &mut Dice| {
        let reach = if dice.one_in(10) { open.len() } else { 8.min(open.len()) };
        dice.roll(reach as u64) as usize
    };
    (0..count).map(|_| if open.is_empty() { dice.roll(found.next + 2) } else { open[near(dice)] }).collect()
}

fn limits(dice: &mut Dice) -> QueueLimits {
    let policies = [Overflow::DropOldest, Overflow::DropNewest, Overflow::Refuse, Overflow::ReplaceOldest];
    let policy = policies[dice.roll(4) as usize];
    match dice.roll(4) {
        0 => QueueLimits { messages: dice.roll(12), bytes: u64::MAX, policy },
        // The model knows weights exactly only where they are: bounds on bytes are small, so large messages never fit.
        1 => QueueLimits { messages: u64::MAX, bytes: dice.roll(1_200), policy },
        _ => QueueLimits::UNLIMITED,
    }
}

/// Mostly of a process that lives: each that dies makes room for another.
fn incarnation(dice: &mut Dice, state: &Naive) -> u64 {
    if dice.one_in(10) {
        return STANDALONE;
    }
    let born = state.gone.last().map_or(0, |&(index, _)| index).saturating_sub(if dice.one_in(10) { 1 } else { 0 });
    // Spread, so that their order is not that of their births.
    (born * 3 + dice.roll(3) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn holder(dice: &mut Dice, state: &Naive) -> Holder {
    Holder {
        incarnation: incarnation(dice, state),
        connection: dice.roll(4),
        session: dice.one_in(2).then(|| (ShardId(dice.roll(2) as u16), SessionId(dice.roll(4)))),
        packet_id: dice.roll(9) as u16,
        qos: qos(dice),
        left: false,
    }
}

/// Of shared subscriptions and of windows.
fn newer_op(dice: &mut Dice, state: &Naive, session: SessionId, now: Wall) -> Op {
    let groups: Vec<u64> = state.sessions.iter().filter(|(_, of)| of.group.is_some()).map(|(id, _)| *id).collect();
    let queue = groups.get(dice.roll(3) as usize).copied().map_or(session, SessionId);
    match dice.roll(16) {
        0..=3 => {
            let group = |dice: &mut Dice| GroupTarget {
                share: ["$share/g/a", "$share/h/a/#"][dice.roll(2) as usize].into(),
                qos: qos(dice),
                limits: limits(dice),
                holder: dice.one_in(2).then(|| holder(dice, state)),
                incarnation: 0,
            };
            let target = Target { session, qos: qos(dice), retain: false, identifiers: identifiers(dice), share: None };
            let details = PublishDetails {
                publication: dice.one_in(3).then(|| (id(dice), dice.roll(3))),
                variants: (0..dice.roll(2)).map(|_| (Arc::new(message(dice)), vec![target.clone()])).collect(),
                groups: (0..dice.roll(4)).map(|_| group(dice)).collect(),
                reservation_token: dice.roll(2),
            };
            let targets = if dice.one_in(2) { vec![target] } else { Vec::new() };
            Op::Publish { message: Arc::new(message(dice)), targets, details: Box::new(details), now }
        }
        4 | 5 => {
            let entries = sequences(dice, state, queue).into_iter().map(|at| (at, dice.roll(9) as u16, qos(dice)));
            let entries = entries.collect();
            Op::Take { queue, share: "$share/g/a".into(), holder: Box::new(holder(dice, state)), entries }
        }
        6 => {
            let held = state.sessions.get(&queue.0).and_then(|of| of.group.as_ref()?.values().next());
            let holder = held.map_or((1, 1), |of| (of.incarnation, of.connection));
            Op::Return { queue, holder, sequences: sequences(dice, state, queue), maybe_sent: dice.one_in(2) }
        }
        7 => Op::RemoveEntries { session: queue, sequences: sequences(dice, state, queue) },
        8 => Op::PubrecReceived { session: queue, sequences: sequences(dice, state, queue) },
        9 => {
            let of = state.sessions.get(&session.0);
            let (client_id, epoch) = of.map_or(("client0".into(), 1), |of| (of.client_id.clone(), of.epoch));
            Op::SetWindow { client_id, epoch, window: dice.roll(12) as u16 }
        }
        10 => Op::SetLimits { sessions: vec![session, queue], limits: limits(dice) },
        11 => Op::Leave { queue, session: (ShardId(dice.roll(2) as u16), SessionId(dice.roll(4))) },
        12 => {
            let next = state.sessions.get(&queue.0).map_or(1, |of| of.next);
            Op::EndGroup { queue, next: next - u64::from(dice.one_in(4)) }
        }
        13 => Op::InboundAccepted { session, packet_id: dice.roll(20) as u16, digest: dice.roll(3) },
        14 => {
            let next = state.sessions.get(&session.0).map_or(1, |of| of.next);
            let mut sequences = sequences(dice, state, session);
            sequences.push(next + dice.roll(3));
            Op::SetPacketIds {
                session,
                packet_ids: sequences.into_iter().map(|at| (at, dice.roll(9) as u16)).collect(),
            }
        }
        _ => Op::DropExpired { session: queue, now },
    }
}

fn id(dice: &mut Dice) -> PublicationId {
    PublicationId { session: (ShardId(dice.roll(2) as u16), SessionId(dice.roll(3))), number: dice.roll(4) }
}

/// Some ops at the time `now`, mostly those that are next for their incarnation.
pub fn batch(dice: &mut Dice, state: &Naive, now: Wall) -> Batch {
    let incarnation = incarnation(dice, state);
    let expected = state.proposed.get(&incarnation).copied().unwrap_or(0) + 1;
    let sequence = if dice.one_in(4) { (expected + dice.roll(4)).saturating_sub(dice.roll(4)) } else { expected };
    let ops = (0..dice.roll(4)).map(|_| op(dice, state, now)).collect();
    Batch { incarnation, sequence, ops }
}

/// An op at the time `now`.
pub fn op(dice: &mut Dice, state: &Naive, now: Wall) -> Op {
    let session = session(dice, state);
    let epoch = state.sessions.get(&session.0).map_or(7, |session| session.epoch);
    match dice.roll(44) {
        0 => Op::AttachFrom {
            incarnation: incarnation(dice, state),
            client_id: format!("client{}", dice.roll(CLIENTS)).into(),
            user: dice.one_in(2).then(|| "user".into()),
            clean_start: dice.one_in(8),
            expiry: [0, 5, 100, NEVER, NEVER, NEVER][dice.roll(6) as usize],
            epoch: dice.roll(1000),
            will: dice
                .one_in(2)
                .then(|| Box::new(Will { message: Arc::new(message(dice)), delay: dice.roll(4) as u32 * 4 })),
            limits: limits(dice),
            now,
        },
        1 => Op::Attach {
            client_id: format!("client{}", dice.roll(CLIENTS)).into(),
            user: dice.one_in(2).then(|| "user".into()),
            clean_start: dice.one_in(8),
            expiry: [0, 5, 100, NEVER, NEVER, NEVER][dice.roll(6) as usize],
            epoch: dice.roll(1000),
            will: dice.one_in(2).then(|| Will { message: Arc::new(message(dice)), delay: dice.roll(4) as u32 * 4 }),
            limits: limits(dice),
            now,
        },
        2 => Op::Detach {
            session,
            epoch: epoch + u64::from(dice.one_in(5)),
            expiry: dice.one_in(4).then(|| dice.roll(20) as u32),
            discard_will: dice.one_in(3),
            first_unsent: dice.roll(50) | if dice.one_in(2) { FIRST_UNSENT_IS_EXACT } else { 0 },
            now,
        },
        3 if dice.one_in(3) => Op::DetachIncarnation { incarnation: incarnation(dice, state), now },
        3 if dice.one_in(8) => Op::End { session },
        3 => Op::Expire { session, now },
        4 => Op::WillDone { session, epoch },
        5 => {
            let mut new = || Subscription {
                filter: FILTERS[dice.roll(FILTERS.len() as u64) as usize].into(),
                options: SubscriptionOptions { qos: qos(dice), ..SubscriptionOptions::default() },
                replay: dice.one_in(2),
            };
            Op::Subscribe { session, subscriptions: vec![new(), new()], now }
        }
        6 => Op::Unsubscribe { session, filters: vec![FILTERS[dice.roll(FILTERS.len() as u64) as usize].into()] },
        7..=16 => {
            let count = if dice.one_in(3) { 1 + dice.roll(4) } else { 1 };
            let target = |dice: &mut Dice| Target {
                session: self::session(dice, state),
                qos: qos(dice),
                retain: dice.one_in(4),
                identifiers: identifiers(dice),
                share: dice.one_in(5).then(|| "$share/g/a".into()),
            };
            let targets = (0..count).map(|_| target(dice)).collect();
            Op::Enqueue { message: Arc::new(message(dice)), targets, now }
        }
        17..=21 => Op::RemoveEntries { session, sequences: sequences(dice, state, session) },
        22 | 23 => Op::PubrecReceived { session, sequences: sequences(dice, state, session) },
        24 => Op::InboundReceived { session, packet_id: dice.roll(20) as u16 },
        25 => Op::InboundReleased { session, packet_id: dice.roll(20) as u16 },
        26 | 27 => Op::Retain { message: Arc::new(message(dice)), now },
        28 => {
            let topic = TOPICS[dice.roll(TOPICS.len() as u64) as usize];
            let index = state.retained.get(topic).map_or(1, |&(_, index)| index);
            Op::RemoveRetained { topic: topic.into(), index: index + u64::from(dice.one_in(3)) }
        }
        29 | 30 => {
            let target = Target { session, qos: qos(dice), retain: false, identifiers: identifiers(dice), share: None };
            let variants = (0..dice.roll(3).saturating_sub(1)).map(|_| (Arc::new(message(dice)), vec![target.clone()]));
            let variants = variants.collect();
            let (id, digest, message) = (id(dice), dice.roll(3), Arc::new(message(dice)));
            let targets = if dice.one_in(3) { Vec::new() } else { vec![target] };
            Op::EnqueueOnce { id, digest, message, targets, variants, now }
        }
        31 => Op::RetainOnce { id: id(dice), digest: dice.roll(3), message: Arc::new(message(dice)), now },
        32 => {
            let numbers = if dice.one_in(3) { vec![] } else { vec![dice.roll(4), dice.roll(4)] };
            Op::ForgetPublications { session: id(dice).session, numbers }
        }
        33..=42 => newer_op(dice, state, session, now),
        _ => {
            let known = state.sessions.get(&session.0).and_then(|session| session.subscriptions.keys().next());
            let filter = known.cloned().unwrap_or_else(|| "a/#".into());
            let entry = |dice: &mut Dice| RetainedDelivery {
                message: Arc::new(message(dice)),
                qos: qos(dice),
                identifiers: identifiers(dice),
            };
            let entries = (0..dice.roll(4)).map(|_| entry(dice)).collect();
            Op::QueueRetained { session, filter, entries, after: dice.one_in(2).then(|| "a/b".into()) }
        }
    }
}
