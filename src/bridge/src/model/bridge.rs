//! A bridge of the model. What becomes of each packet, what is remembered and what is due are the real parts; the sockets and the
//! waiting around them (`task`, `resume`, `opening`, `relay`, `leave`) are told here once more, on the model's clock.

use super::broker::Broker;
use super::{Fault, Random, Time};
use crate::memory::{RemoteMemory, RemoteSession};
use crate::opening::Filters;
use crate::progress::{Inflow, Oldest, Ping, Position};
use crate::replay::{Replay, Unmarked};
use crate::retained_sync::RetainedHere;
use crate::splice::{Buffers, Handover, Leaving, LocalLimits, Overlaps, Proven, RemoteLimits, Splice, SpliceEvent};
use crate::{Counts, filters};
use nightjar_base::Wall;
use nightjar_broker::BridgeSessionState;
use nightjar_mqtt::{MAX_PACKET_SIZE, Packet, QoS, Subscribe, Unsubscribe, Version, encode};
use nightjar_policy::{Direction, TopicRules, overlaps};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Shorter than a large message takes on a slow line.
const ACK_TIMEOUT: u64 = 5_000;
/// How long messages wait for the answers to SUBSCRIBE, and when the connection is given up without them.
const OPENING_WAIT: u64 = 1_000;
const OPENING_TIMEOUT: u64 = 30_000;
const CHECK_INTERVAL: u64 = 500;

/// One direction of a connection.
#[derive(Default)]
struct Line {
    waiting: Vec<u8>,
    written: u64,
}

impl Line {
    fn carry(&mut self, most: usize) -> Vec<u8> {
        let count = most.min(self.waiting.len());
        self.written += count as u64;
        self.waiting.drain(..count).collect()
    }
}

struct Connection {
    /// The client identifier at the remote.
    name: String,
    splice: Splice,
    buffers: Buffers,
    lines: [Line; 2],
    /// What has arrived from this broker, and from the remote.
    input: [Vec<u8>; 2],
    filters: Filters,
    replaced: Vec<String>,
    /// For each SUBSCRIBE without an answer the filter, if it overlaps others.
    unanswered: VecDeque<Option<String>>,
    is_open: bool,
    oldest: Oldest,
    ping: Ping,
    inflow: Inflow,
    began_at: u64,
    checked_at: u64,
}

pub(super) struct Bridge {
    /// Its broker, and the remote.
    pub(super) ends: [usize; 2],
    pub(super) version: Version,
    /// Bytes a millisecond.
    pub(super) rate: usize,
    pub(super) is_up: bool,
    /// The subscriptions at the remote are not yet those of its rules and its name alone.
    pub(super) is_switching: bool,
    /// Its client identifiers, here and at the remote.
    own: String,
    name: String,
    rules: Arc<TopicRules>,
    fault: Fault,
    memory: RemoteMemory,
    subscribed: BTreeSet<String>,
    unmarked: Unmarked,
    leaving: Option<String>,
    handover: Handover,
    has_new_rules: bool,
    connection: Option<Connection>,
}

impl Bridge {
    pub(super) fn new(number: usize, ends: [usize; 2], fault: Fault) -> Self {
        Self {
            ends,
            version: Version::V5,
            rate: 1_000_000,
            is_up: true,
            is_switching: true,
            own: format!("${number}"),
            name: number.to_string(),
            rules: Arc::new(TopicRules::new(Vec::new()).expect("none make no loop")),
            fault,
            memory: RemoteMemory::default(),
            subscribed: BTreeSet::new(),
            unmarked: Unmarked::default(),
            leaving: None,
            handover: Handover::new(),
            has_new_rules: false,
            connection: None,
        }
    }

    /// The client identifier that the remote has to have a session of.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn set_rules(&mut self, lines: &[&str], brokers: &mut [Broker], time: Time) {
        self.disconnect(brokers);
        time.tell(format_args!("bridge {} has the rules {lines:?}", self.name));
        self.has_new_rules = !self.rules.rules().is_empty();
        let rules = lines.iter().map(|line| line.parse().expect("a rule")).collect();
        (self.rules, self.is_switching) = (Arc::new(TopicRules::new(rules).expect("they make no loop")), true);
        let (here, wanted) = (&mut brokers[self.ends[0]], filters(&self.rules, Direction::Out, QoS::ExactlyOnce));
        let before = std::mem::replace(&mut here.session(&self.own).filters, wanted.iter().cloned().collect());
        let new = wanted.iter().filter(|(filter, _)| !before.contains_key(filter));
        new.for_each(|(filter, _)| here.replay(&self.own, filter, time));
    }

    /// Gives it another client identifier, if it is done with the last one.
    pub(super) fn rename(&mut self, brokers: &mut [Broker]) {
        if !self.is_switching {
            self.disconnect(brokers);
            self.name.push('+');
            self.is_switching = true;
        }
    }

    pub(super) fn disconnect(&mut self, brokers: &mut [Broker]) {
        let Some(Connection { name, mut splice, .. }) = self.connection.take() else { return };
        brokers[self.ends[0]].disconnect(&self.own);
        brokers[self.ends[1]].disconnect(&name);
        self.unmarked = splice.take_unfinished();
        splice.retained.end_connection();
        self.handover = splice.handover;
        self.handover.extend(splice.leaving.map(Leaving::into_handover).unwrap_or_default());
        let memory = &mut self.memory;
        (memory.identifiers, memory.values, memory.gaps) = (splice.identifiers, splice.retained.values, splice.gaps);
    }

    /// Whether it has nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        let is_idle = |connection: &Connection| {
            let Connection { splice, lines, buffers, .. } = connection;
            let has_gaps = splice.gaps.has_lost || (splice.gaps.has_dropped && !splice.replay.has_filled_again);
            let is_empty = lines.iter().all(|line| line.waiting.is_empty()) && buffers.local.is_empty();
            is_empty && !splice.replay.backlog.is_watched() && !has_gaps
        };
        !self.is_up || self.connection.as_ref().is_some_and(is_idle)
    }

    /// Subscribes under a new name, so that the session of the old one can be left.
    fn begin_to_leave(&mut self, there: &mut Broker, time: Time) {
        let last = self.memory.session.as_ref().map(|session| &session.client_id);
        let old = last.filter(|old| !old.is_empty() && **old != self.name && self.fault != Fault::OldSessionStays);
        if old.is_none() || self.leaving.is_some() {
            return;
        }
        self.leaving = old.cloned();
        let (mut wanted, mut bytes) = (filters(&self.rules, Direction::In, QoS::ExactlyOnce), Vec::new());
        if self.version != Version::V5 {
            self.unmarked.expect(wanted.iter().map(|(filter, _)| filter));
        }
        let overlaps = if self.version == Version::V5 { Overlaps::take_from(&mut wanted) } else { Overlaps::default() };
        for (filter, identifier) in overlaps.list() {
            let all = filters(&self.rules, Direction::In, QoS::ExactlyOnce).into_iter();
            subscribe(all.filter(|(of, _)| *of == filter).collect(), Some(identifier), self.version, &mut bytes);
        }
        if !wanted.is_empty() {
            subscribe(wanted, None, self.version, &mut bytes);
        }
        there.connect(&self.name, self.version, time);
        there.receive(&self.name, &bytes, time);
        there.disconnect(&self.name);
    }

    fn connect(&mut self, here: &mut Broker, there: &mut Broker, time: Time) -> Connection {
        self.begin_to_leave(there, time);
        let name = self.leaving.clone().unwrap_or_else(|| self.name.clone());
        let is_present = there.connect(&name, self.version, time);
        time.tell(format_args!("bridge {name} connects {} to {}, present: {is_present}", here.id, there.id));
        here.connect(&self.own, Version::V5, time);
        let (queue, first_unsent) = (here.session(&self.own).queue(), here.session(&self.own).first_unsent());
        let session =
            RemoteSession { address: String::new(), node: None, client_id: name.clone(), user: None, place: None };
        let state = BridgeSessionState { head: queue.head, first_unsent };
        let continues = self.memory.connected(session, is_present, false, state);
        let mut splice = self.splice(here, there.id != 0);
        splice.replay = Replay::new(is_present, !is_present && self.version != Version::V5, time.tick());
        splice.retained.values.expect_replay();
        splice.retained.has_other_ways = here.ways > 1;
        if is_present {
            let queued_since = if queue.messages == 0 { time.wall() } else { Wall(0) };
            splice.expect_backlog(queued_since, std::mem::take(&mut self.unmarked));
        } else {
            self.send_values(here, time);
        }
        let mut buffers = Buffers::default();
        if continues.releases_inbound && self.fault != Fault::SessionsShareIdentifiers {
            splice.release_inbound(&Vec::from_iter(here.session(&self.own).inbound.keys().copied()), &mut buffers);
        }
        if self.has_new_rules && self.fault == Fault::AllIdentifiersAreReleased {
            // Only the bytes count: as many as 65,535 PUBRELs have.
            let filters = vec!["x".repeat(65_535); 4];
            let packet = Unsubscribe { packet_id: 1, user_properties: Vec::new(), filters };
            encode(&Packet::Unsubscribe(packet), self.version, &mut buffers.remote);
        }
        let mut connection = Connection {
            name,
            splice,
            buffers,
            lines: Default::default(),
            input: Default::default(),
            filters: Vec::new(),
            replaced: Vec::new(),
            unanswered: VecDeque::new(),
            is_open: false,
            oldest: Oldest::default(),
            ping: Ping::new(time.tick()),
            inflow: Inflow::new(time.tick()),
            began_at: time.0,
            checked_at: time.0,
        };
        self.open(&mut connection, is_present, time);
        connection
    }

    fn splice(&mut self, here: &Broker, is_nightjar: bool) -> Splice {
        if matches!(self.fault, Fault::ValuesAreForgotten | Fault::RemoteIsRight) {
            self.memory.values.clear();
        }
        let (lookup, is_blind) = (here.lookup(), self.fault == Fault::RemoteIsRight);
        let lookup = Box::new(move |topic: &str| lookup(topic).filter(|_| !is_blind));
        let retained = RetainedHere::new(lookup, here.id, std::mem::take(&mut self.memory.values));
        let remote = RemoteLimits {
            version: self.version,
            max_packet: MAX_PACKET_SIZE,
            max_qos: QoS::ExactlyOnce,
            takes_pubrel: true,
            retain: true,
            knows_order: is_nightjar,
            proven: Proven::default(),
            max_topic_length: usize::MAX,
            max_topic_levels: usize::MAX,
            echo_window_ms: None,
        };
        let local = LocalLimits { max_packet: MAX_PACKET_SIZE, retain: true };
        let counts = Arc::new(Counts::new(self.rules.rules().len()));
        let mut splice = Splice::new(Arc::clone(&self.rules), counts, remote, local, retained);
        (splice.identifiers, splice.gaps) = (std::mem::take(&mut self.memory.identifiers), self.memory.gaps);
        splice.leaving = self.leaving.as_ref().map(|_| Leaving::default());
        if self.fault != Fault::BothSessionsDeliver {
            splice.handover = std::mem::take(&mut self.handover);
        }
        splice
    }

    fn open(&mut self, connection: &mut Connection, is_present: bool, time: Time) {
        let all = filters(&self.rules, Direction::In, QoS::ExactlyOnce);
        let mut wanted = if self.leaving.is_some() { Vec::new() } else { all.clone() };
        connection.filters.clone_from(&wanted);
        let known = self.subscribed.clone();
        self.subscribed.extend(all.into_iter().map(|(filter, _)| filter));
        let unwanted = self.subscribed.iter().filter(|filter| !wanted.iter().any(|(wanted, _)| wanted == *filter));
        let is_replaced = |filter: &String| {
            self.fault != Fault::OldFiltersGoFirst && wanted.iter().any(|(wanted, _)| overlaps(wanted, filter))
        };
        let (replaced, others) = unwanted.cloned().partition(is_replaced);
        connection.replaced = replaced;
        connection.unsubscribe(others);
        if self.version == Version::V5 {
            connection.splice.overlaps = Overlaps::take_from(&mut wanted);
            self.memory.note_list(connection.splice.overlaps.list());
            if self.fault != Fault::OldListsAreForgotten {
                connection.splice.overlaps.remember(self.memory.lists.iter().cloned());
            }
        } else {
            wanted.retain(|(filter, _)| !is_present || self.is_switching || !known.contains(filter));
            connection.splice.replay.unmarked.expect(wanted.iter().map(|(filter, _)| filter));
        }
        connection.subscribe(wanted, connection.splice.overlaps.plain_identifier(), None);
        connection.subscribe_next();
        connection.ping(time);
    }

    /// Has this broker send all its retained messages.
    fn send_values(&self, here: &mut Broker, time: Time) {
        let all = filters(&self.rules, Direction::Out, QoS::ExactlyOnce);
        all.iter().for_each(|(filter, _)| here.replay(&self.own, filter, time));
    }

    /// So many milliseconds have passed.
    pub(super) fn step(&mut self, brokers: &mut [Broker], (time, passed): (Time, usize), random: &mut Random) {
        if !self.is_up {
            return;
        }
        let [here, there] = brokers.get_disjoint_mut(self.ends).expect("two brokers");
        let mut connection = self.connection.take().unwrap_or_else(|| self.connect(here, there, time));
        // Now and then nothing moves, or a packet is cut.
        let mut most = || [0, 1 + random.below(60), usize::MAX, usize::MAX][random.below(4)].min(self.rate * passed);
        connection.lines[0].waiting.append(&mut connection.buffers.remote);
        there.receive(&connection.name, &connection.lines[0].carry(most()), time);
        connection.lines[1].waiting.append(&mut there.send(&connection.name, time));
        let arrived = connection.lines[1].carry(most());
        connection.inflow.add(arrived.len());
        connection.input[1].extend(arrived);
        if random.below(4) > 0 {
            here.receive(&self.own, &std::mem::take(&mut connection.buffers.local), time);
        }
        connection.input[0].append(&mut here.send(&self.own, time));
        self.relay(&mut connection, here, time);
        let has_left = self.has_left(&connection, here, time);
        let goes_on = !has_left && self.check(&mut connection, here, time);
        self.connection = Some(connection);
        if !goes_on {
            self.disconnect(brokers);
        }
        if let Some(old) = self.leaving.take_if(|_| has_left) {
            brokers[self.ends[1]].sessions.remove(&old);
            self.memory.left(true);
        }
    }

    /// Passes on what has arrived.
    fn relay(&mut self, connection: &mut Connection, here: &mut Broker, time: Time) {
        let Connection { splice, input: [local, remote], buffers, .. } = connection;
        (splice.now, splice.wall) = (time.tick(), time.wall());
        remote.drain(..splice.handle_remote(remote, buffers).expect("valid packets"));
        if connection.is_open || time.0 - connection.began_at >= OPENING_WAIT {
            local.drain(..splice.handle_local(local, buffers).expect("valid packets"));
        }
        splice.round_trip_ms.take().into_iter().for_each(|round_trip| here.record_round_trip(round_trip, time));
        for event in std::mem::take(&mut connection.splice.events) {
            match event {
                SpliceEvent::Pong => connection.ping.answered(),
                SpliceEvent::Outdated { topic, stamp } => {
                    time.tell(format_args!("bridge {} sends its value on {topic} again", self.name));
                    here.send_again(&self.own, topic, stamp, time);
                }
                SpliceEvent::Subscribed(_) => {
                    if let Some(filter) = connection.unanswered.pop_front().flatten() {
                        connection.splice.overlaps.on_answer(&filter, true);
                        connection.subscribe_next();
                        connection.ping(time);
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        if !connection.is_open && connection.unanswered.is_empty() && !connection.ping.is_pending() {
            (connection.is_open, self.has_new_rules) = (true, false);
        }
        if connection.is_open && connection.splice.replay.backlog.wants_ping(time.tick()) {
            connection.ping(time);
        }
        if self.leaving.is_none() && connection.splice.replay.is_asked() && connection.unanswered.is_empty() {
            self.subscribed = connection.filters.iter().map(|(filter, _)| filter.clone()).collect();
            self.is_switching = false;
        }
    }

    fn has_left(&self, connection: &Connection, here: &mut Broker, time: Time) -> bool {
        let is_queue_empty = here.session(&self.own).queue().messages == 0;
        let is_early = self.fault == Fault::OldSessionEndsEarly && connection.splice.in_flight() == 0;
        let has_left = is_early || connection.splice.has_left(is_queue_empty, time.tick(), 60_000);
        self.leaving.is_some() && connection.is_open && connection.input[1].is_empty() && has_left
    }

    /// Does what is due. False if the connection has to end.
    fn check(&mut self, connection: &mut Connection, here: &mut Broker, time: Time) -> bool {
        let now = time.tick();
        if time.0 - connection.checked_at < CHECK_INTERVAL {
            return true;
        }
        connection.checked_at = time.0;
        connection.inflow.check(now);
        let is_busy = connection.inflow.was_busy(now, ACK_TIMEOUT) && self.fault != Fault::AnswersOvertake;
        if !connection.is_open && !is_busy && time.0 - connection.began_at >= OPENING_TIMEOUT {
            return false;
        }
        if connection.is_open && connection.unanswered.is_empty() && self.leaving.is_none() {
            let queue = here.session(&self.own).queue();
            let due = connection.splice.check_replay(Some(&queue), (now, time.wall()));
            if due.asks {
                let has_identifiers = self.version == Version::V5;
                let all = connection.splice.replay_subscriptions(&connection.filters, has_identifiers, now);
                all.into_iter().for_each(|(filters, identifier)| connection.subscribe(filters, identifier, None));
            }
            if due.has_gone_back {
                connection.splice.remote_has_gone_back(queue.next);
            }
            if due.fills && self.fault != Fault::MissingValuesStayAway {
                self.send_values(here, time);
            }
        }
        let mut position = connection.position();
        if self.fault == Fault::TimeCountsFromQueueing {
            position.written = position.queued;
        }
        if !connection.oldest.is_overdue(connection.splice.oldest_unacknowledged(), position, now, ACK_TIMEOUT) {
            return true;
        }
        connection.ping(time);
        is_busy && !connection.oldest.is_passed_by(&connection.ping)
    }
}

fn subscribe(filters: Filters, identifier: Option<u32>, version: Version, out: &mut Vec<u8>) {
    let mut packet = Subscribe { packet_id: 1, properties: Default::default(), filters };
    packet.properties.identifier = identifier;
    encode(&Packet::Subscribe(packet), version, out);
}

impl Connection {
    fn position(&self) -> Position {
        let Line { waiting, written } = &self.lines[0];
        Position { written: *written, queued: written + (waiting.len() + self.buffers.remote.len()) as u64 }
    }

    fn ping(&mut self, time: Time) {
        if !self.ping.is_pending() {
            encode(&Packet::PingReq, self.splice.version(), &mut self.buffers.remote);
            self.ping.sent(self.position().queued);
            self.splice.replay.backlog.ping_sent(time.tick());
        }
    }

    fn subscribe(&mut self, filters: Filters, identifier: Option<u32>, overlapping: Option<String>) {
        if !filters.is_empty() {
            subscribe(filters, identifier, self.splice.version(), &mut self.buffers.remote);
            self.unanswered.push_back(overlapping);
        }
    }

    fn subscribe_next(&mut self) {
        if let Some((filter, identifier)) = self.splice.overlaps.next() {
            self.subscribe(vec![filter.clone()], Some(identifier), Some(filter.0));
        }
        if !self.splice.overlaps.has_more() {
            let replaced = std::mem::take(&mut self.replaced);
            self.unsubscribe(replaced);
        }
    }

    fn unsubscribe(&mut self, filters: Vec<String>) {
        if !filters.is_empty() {
            let packet = Unsubscribe { packet_id: 1, user_properties: Vec::new(), filters };
            encode(&Packet::Unsubscribe(packet), self.splice.version(), &mut self.buffers.remote);
        }
    }
}
