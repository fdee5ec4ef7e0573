//! Checks the history of a run, when every client has received all that was queued for it.
//!
//! | promise | check |
//! | --- | --- |
//! | PUBACK, PUBREC, SUBACK | [`check_acknowledged_delivered`] |
//! | wills: one for each connection that ended without DISCONNECT | [`check_acknowledged_delivered`] and [`check_exactly_once`] |
//! | exactly once | [`check_exactly_once`] |
//! | shared subscriptions | [`check_shared_subscription`] |
//! | order | [`check_delivery_order`] |
//! | retained messages | [`check_retained_messages`] |
//! | session present, expiry | `client` |
//! | SUBACK of a transient session | `reachability` |
//! | streams and their readers | `streams` |
//! | equal replicas | `replicas`, `quiescence` |

use super::history::{ClientRecord, History, Publication, PublishedMessage, Topic, payload_text};
use super::node::SimulatedNode;
use super::streams;
use super::world::FaultProfile;
use nightjar_base::ShardId;
use nightjar_shard::{Overflow, Session, Shard};
use std::collections::{BTreeMap, BTreeSet};

/// Compares what clients sent with what they received, and with the stored state of `node`. All replicas must be equal
/// at this point.
pub(super) fn check_history(history: &History, node: &SimulatedNode, profile: &FaultProfile) {
    let mut violations = Vec::new();
    history.with_records(|published, clients| {
        check_acknowledged_delivered(published, clients, profile, &mut violations);
        check_exactly_once(published, clients, &mut violations);
        check_shared_subscription(published, clients, profile, &mut violations);
        check_delivery_order(published, clients, profile, &mut violations);
        check_retained_messages(published, clients.len(), node, &mut violations);
    });
    violations.into_iter().for_each(|what| history.record_violation(what));
}

type PublishedMessages = BTreeMap<Publication, PublishedMessage>;

fn check_acknowledged_delivered(
    published: &PublishedMessages,
    clients: &[ClientRecord],
    profile: &FaultProfile,
    violations: &mut Vec<String>,
) {
    if profile.may_drop_messages() {
        return;
    }
    // A full queue drops a will, because there is no publisher to which it could return an error.
    let may_be_dropped = |topic| match topic {
        Topic::Expiring | Topic::Shared => true,
        Topic::Will => profile.queue_overflow.is_some(),
        Topic::Common(_) | Topic::Own(_) => false,
    };
    for (client, client_record) in clients.iter().enumerate() {
        let received: BTreeSet<&Publication> = client_record.received.iter().collect();
        let durable = published.iter().filter(|(_, message)| !may_be_dropped(message.topic));
        for (publication, message) in durable.filter(|(_, message)| message.acknowledged.is_some()) {
            if must_receive(client_record, message) && !received.contains(publication) {
                violations
                    .push(format!("client {client} never gets {publication:?}, which was acknowledged: {message:?}"));
            }
        }
    }
}

/// Whether a client was certainly subscribed to a message's topic from its first PUBLISH until its acknowledgement, and
/// so must receive it.
fn must_receive(client_record: &ClientRecord, message: &PublishedMessage) -> bool {
    let acknowledged = message.acknowledged.unwrap_or(u64::MAX);
    client_record.subscribed.iter().any(|(topic, from, until)| {
        *topic == message.topic && *from < message.first_sent && until.is_none_or(|until| acknowledged < until)
    })
}

fn check_exactly_once(published: &PublishedMessages, clients: &[ClientRecord], violations: &mut Vec<String>) {
    for (client, client_record) in clients.iter().enumerate() {
        let mut known = BTreeSet::new();
        for publication in &client_record.received {
            let Some(message) = published.get(publication) else {
                violations.push(format!("client {client} gets {publication:?}, which nobody has published"));
                continue;
            };
            if message.exactly_once && !known.insert(publication) {
                violations.push(format!("client {client} gets {publication:?} twice: {message:?}"));
            }
        }
    }
}

fn check_shared_subscription(
    published: &PublishedMessages,
    clients: &[ClientRecord],
    profile: &FaultProfile,
    violations: &mut Vec<String>,
) {
    for (publication, message) in published.iter().filter(|(_, message)| message.topic == Topic::Shared) {
        let received = |client_record: &&ClientRecord| client_record.received.contains(publication);
        let count = clients.iter().filter(received).count();
        let is_due =
            message.acknowledged.is_some() && clients.iter().any(|client_record| must_receive(client_record, message));
        // A republished message may go to a shared subscriber in another shard, which cannot recognize the duplicate.
        let may_be_twice = profile.shards > 1 && message.last_sent != message.first_sent;
        if (count > 1 && !may_be_twice) || (is_due && count == 0 && !profile.may_drop_messages()) {
            violations.push(format!("{count} of those who share a subscription get {publication:?}: {message:?}"));
        }
    }
}

fn check_delivery_order(
    published: &PublishedMessages,
    clients: &[ClientRecord],
    profile: &FaultProfile,
    violations: &mut Vec<String>,
) {
    // Ignore the order of expiring messages if clocks differ, because one node may skip a message that another still
    // delivers.
    let has_order = |topic| match topic {
        Topic::Will | Topic::Shared => false,
        Topic::Expiring => profile.clocks_agree,
        Topic::Common(_) | Topic::Own(_) => true,
    };
    for (client, client_record) in clients.iter().enumerate() {
        let (mut newest, mut known) = (BTreeMap::new(), BTreeSet::new());
        // At QoS 1, only the first delivery counts.
        for publication in client_record.received.iter().filter(|publication| known.insert(**publication)) {
            let Some(message) = published.get(publication) else { continue };
            // A republished message arrives after newer ones at clients that subscribed in between. The same happens if
            // the first attempt was rejected and the publisher never learned of that.
            let may_be_late = profile.queue_overflow == Some(Overflow::Refuse) || !must_receive(client_record, message);
            let is_late = message.last_sent != message.first_sent && may_be_late;
            if is_late || !has_order(message.topic) {
                continue;
            }
            let (publisher, number) = *publication;
            let newest = newest.entry((publisher, message.topic, message.exactly_once)).or_insert(0);
            if number < *newest && !may_have_been_skipped(client_record, *publication, message, *newest) {
                let qos = if message.exactly_once { 2 } else { 1 };
                violations.push(format!("client {client} gets {publication:?} at QoS {qos} behind {newest}"));
            }
            *newest = number.max(*newest);
        }
    }
}

/// Whether it is legitimate that the message `older` arrived after the same publisher's message number `newer`. A node
/// may have skipped `older` as expired. If that node is lost, the next one must assume that both were sent, and repeats
/// `older` (see docs/durability.md).
fn may_have_been_skipped(client: &ClientRecord, older: Publication, message: &PublishedMessage, newer: u64) -> bool {
    let (Some(late), Some(early)) = (client.arrivals.get(&older), client.arrivals.get(&(older.0, newer))) else {
        return false;
    };
    message.may_expire_at.is_some_and(|expiry| expiry <= early.at) && late.connection != early.connection
}

/// Checks that each retained topic holds the last acknowledged message of its only publisher, or a later one.
fn check_retained_messages(
    published: &PublishedMessages,
    clients: usize,
    node: &SimulatedNode,
    violations: &mut Vec<String>,
) {
    for client in 0..clients {
        let topic = Topic::Own(client);
        let name = topic.name();
        let found = node.store.lock(node.store.shard_of(&name)).retained(node.store.tables(), &name).unwrap();
        let number = |text: String| text.split(' ').nth(1).and_then(|number| number.parse::<u64>().ok());
        let found = found.and_then(|(message, _)| number(payload_text(&message)));
        let own = published.iter().filter(|(_, message)| message.topic == topic && message.acknowledged.is_some());
        let newest = own.map(|((_, number), _)| *number).max();
        if newest.is_some() && found < newest {
            violations.push(format!("client {client}: {newest:?} was retained, and {found:?} is"));
        }
    }
}

/// Formats the replicated state of a node as text, so that equal replicas produce equal text.
pub(super) fn describe_replica_state(node: &SimulatedNode) -> String {
    use std::fmt::Write as _;
    let (store, mut out) = (&node.store, String::new());
    for shard in (0..store.shard_count()).map(ShardId) {
        let point = store.applied_state(shard).point;
        let state = store.lock(shard);
        writeln!(out, "shard {shard} at {point:?}, {} incarnations", state.proposer_count()).unwrap();
        for session in state.sessions() {
            let (attached, incarnation, epoch) = (session.attached(), session.incarnation(), session.epoch());
            let (next, head, inbound) = (session.next_sequence(), session.first_unfinished(), session.inbound());
            let subscriptions: Vec<_> = session.subscriptions().map(|(filter, _)| filter).collect();
            let received: Vec<u64> = session.received().collect();
            let will = session.will().map(|will| payload_text(&will.message));
            writeln!(
                out,
                "{} {attached} {incarnation} {epoch} {head}-{next} {inbound:?} {received:?} {will:?} {subscriptions:?}",
                session.client_id()
            )
            .unwrap();
            describe_queue(node, &state, session, &mut out);
        }
        let mut groups: Vec<_> = state.groups().collect();
        groups.sort_unstable_by_key(|(share, _)| *share);
        for (share, queue) in groups {
            writeln!(out, "{share} {:?} {:?}", queue.limits(), queue.held().collect::<Vec<_>>()).unwrap();
            describe_queue(node, &state, queue, &mut out);
        }
        for entry in streams::stream_entries(node, &state) {
            let text = payload_text(&entry.message);
            let arrived = entry.arrived.map(|arrived| arrived.wall());
            writeln!(out, "stream {} {} {text} {arrived:?}", entry.sequence, entry.message.topic()).unwrap();
        }
        for publisher in state.publishers() {
            writeln!(out, "origins of {publisher:?}").unwrap();
        }
        let mut found = Vec::new();
        state.retained_page(store.tables(), "#", None, usize::MAX, usize::MAX, &mut found).unwrap();
        for retained in found {
            let text = payload_text(&retained.message);
            writeln!(out, "retained {} {text} {:?}", retained.message.topic(), retained.at).unwrap();
        }
    }
    let control = node.member.node.control.lock();
    writeln!(out, "control at {}", control.applied()).unwrap();
    for node in control.nodes() {
        writeln!(out, "{node:?}").unwrap();
    }
    out
}

fn describe_queue(node: &SimulatedNode, state: &Shard, session: &Session, out: &mut String) {
    use std::fmt::Write as _;
    let (mut from, mut queue) = (0, Vec::new());
    loop {
        let before = queue.len();
        from = state.read_queue(node.store.tables(), session.id(), from, 100, 1 << 20, &mut queue).unwrap();
        if queue.len() == before {
            break;
        }
    }
    for entry in queue {
        let text = payload_text(&entry.message);
        writeln!(out, "  {} {text} {:?} {}", entry.sequence, entry.qos, entry.pubrec_received).unwrap();
    }
}
