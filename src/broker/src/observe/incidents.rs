//! Recent refusals, drops and disconnections of each client, for `explain`, the alerts and the list of disconnected clients.
//!
//! Nothing is recorded for a message that is delivered normally. Each client has a few examples, in which repetitions are
//! counted, and one tally per kind of trouble and cause. A client that keeps retrying therefore uses no more memory than one that
//! tried once, and evicts no other client's records.

use crate::core::disconnect::DisconnectCause;
use crate::core::drop_reason::DropReason;
use crate::core::names::{is_assigned_client_id, shorten};
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::send_state::AckReason;
use crate::core::refusal::{CLIENT_DISCONNECTED, ConnectRefused, cause_of_violation};
use crate::core::time::streak::Streak;
use crate::observe::events::event::RequestedAction;
use crate::observe::trouble::Trouble;
use nightjar_auth::shown_user;
use nightjar_base::{IncarnationId, Wall};
use nightjar_diagnostics::{Cause, IncidentKind as Kind, Reason};
use nightjar_mqtt::ReasonCode;
use nightjar_transport::{AcceptError, ClientAddress};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of example incidents for one client or refused address. At the limit, a new example replaces the
/// oldest.
const MAX_EXAMPLES_PER_CLIENT: usize = 16;
/// The maximum number of example refusals and drops for all clients together. The least recently active client is
/// evicted first.
const MAX_RECORDED_REFUSALS: usize = 8_192;
/// The maximum number of recorded disconnections. They have their own table, so that a network outage does not evict
/// the refusals.
const MAX_RECORDED_DISCONNECTIONS: usize = 16_384;
/// The maximum number of recorded refused connections. They have their own table, so that password guessing evicts
/// nothing else.
const MAX_REFUSED_CONNECTIONS: usize = 2_048;

/// The reason for an incident, in a form that is cheap to record and compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IncidentReason {
    Refused(AckReason),
    Dropped(DropReason),
    /// A stored queue dropped messages. Every node of a cluster records this.
    DroppedFromStore(DropReason),
    /// A queue was full, so a publisher was refused.
    QueueRefused,
    /// The process with the client's connection was fenced. Every node of a cluster records this.
    NodeLost(IncarnationId),
    /// An error, with its log message.
    Logged(Cause, Box<str>),
}

impl IncidentReason {
    pub(crate) fn alert_category(&self) -> Cause {
        match self {
            Self::Refused(AckReason { limit: Some(_), .. }) => Cause::Quota,
            Self::Refused(AckReason { code, .. }) => cause_of_violation(*code),
            Self::Logged(cause, _) => *cause,
            Self::Dropped(_) | Self::DroppedFromStore(_) | Self::QueueRefused | Self::NodeLost(_) => Cause::Other,
        }
    }
}

/// Incidents in a row with the same kind, topic, reason, user and address.
#[derive(Clone, Debug)]
pub(crate) struct IncidentSeries {
    pub(crate) kind: Kind,
    pub(crate) reason: IncidentReason,
    /// The topic or filter; empty if there is none.
    pub(crate) topic: Box<str>,
    /// The user name, in a form that is safe to display.
    pub(crate) user: Option<Box<str>>,
    pub(crate) address: Option<ClientAddress>,
    pub(crate) streak: Streak,
}

/// The count of a client's incidents that have the same kind of trouble and the same cause.
#[derive(Debug)]
pub(crate) struct IncidentTally {
    pub(crate) trouble: Trouble,
    pub(crate) streak: Streak,
    /// The most recent incident.
    pub(crate) last_incident: IncidentSeries,
    /// Whether all incidents had the same topic. For refused connections, the topic field holds the claimed client ID.
    pub(crate) is_one_topic: bool,
    pub(crate) is_one_user: bool,
}

/// A new incident, which borrows its text until it must be stored.
struct Incident<'a> {
    kind: Kind,
    reason: IncidentReason,
    topic: Cow<'a, str>,
    user: Option<Cow<'a, str>>,
    address: Option<ClientAddress>,
    streak: Streak,
}

impl<'a> Incident<'a> {
    fn new(kind: Kind, reason: IncidentReason, topic: &'a str, streak: Streak) -> Self {
        Self { kind, reason, topic: shorten(topic), user: None, address: None, streak }
    }

    fn with_client(self, client: Option<&'a ClientHandle>) -> Self {
        let Some(info) = client.map(|client| &client.info) else { return self };
        let user = info.identity.user.as_deref().map(|user| shorten(shown_user(user)));
        Self { user, address: Some(info.ingress.client_address), ..self }
    }

    fn is_repetition_of(&self, run: &IncidentSeries) -> bool {
        let ip = |address: Option<ClientAddress>| address.and_then(|address| address.ip());
        // Compare the strings last, because that is slowest.
        (run.kind, ip(run.address)) == (self.kind, ip(self.address))
            && (&run.reason, &*run.topic, run.user.as_deref()) == (&self.reason, &*self.topic, self.user.as_deref())
    }

    fn to_series(&self) -> IncidentSeries {
        let topic = Box::from(&*self.topic);
        let user = self.user.as_deref().map(Box::from);
        IncidentSeries {
            kind: self.kind,
            reason: self.reason.clone(),
            topic,
            user,
            address: self.address,
            streak: self.streak,
        }
    }
}

/// The recent incidents of this node.
pub(crate) struct Incidents {
    refusals: Mutex<IncidentTable>,
    disconnections: Mutex<IncidentTable>,
    /// Refused connections by address, because their client IDs are not trustworthy.
    refused_connections: Mutex<IncidentTable>,
    /// The number of messages that were dropped from stored queues.
    stored_queue_drop_count: AtomicU64,
    /// The node's total number of dropped messages at the time when the connections' drops were last collected.
    drop_total_at_collection: AtomicU64,
}

fn reason_from_log_message(cause: Cause, message: &str) -> IncidentReason {
    IncidentReason::Logged(cause, shorten(message).into())
}

fn disconnect_reason(end: &DisconnectCause) -> IncidentReason {
    reason_from_log_message(end.alert_category(), &end.describe())
}

/// Whether the broker closed the connection because of the client's behaviour. Denied requests are excluded, because
/// they are already counted as refusals.
fn is_client_fault(end: &DisconnectCause) -> bool {
    match end {
        DisconnectCause::Violation(reason, _) => *reason != ReasonCode::NotAuthorized,
        DisconnectCause::Decode(_) | DisconnectCause::PacketTimeout | DisconnectCause::WriteTimeout => true,
        DisconnectCause::ClosedByBroker(reason) => {
            matches!(reason, CloseReason::TooSlow | CloseReason::MaxPacketTooSmall | CloseReason::OutOfMemory)
        }
        _ => false,
    }
}

impl Incidents {
    pub(crate) fn new() -> Self {
        let table = |capacity| Mutex::new(IncidentTable::new(capacity));
        let refusals = table(MAX_RECORDED_REFUSALS);
        let disconnections = table(MAX_RECORDED_DISCONNECTIONS);
        let refused_connections = table(MAX_REFUSED_CONNECTIONS);
        Self {
            refusals,
            disconnections,
            refused_connections,
            stored_queue_drop_count: AtomicU64::new(0),
            drop_total_at_collection: AtomicU64::new(0),
        }
    }

    /// Records a refused PUBLISH or SUBSCRIBE.
    pub(crate) fn record_request_refused(
        &self,
        client: &ClientHandle,
        action: RequestedAction,
        topic: &str,
        reason: AckReason,
        now: Wall,
    ) {
        let (kind, trouble) = match action {
            RequestedAction::Publish => (Kind::PublishRefused, Trouble::Publish),
            RequestedAction::Subscribe => (Kind::SubscribeRefused, Trouble::Subscribe),
            RequestedAction::Unsubscribe => return,
        };
        let incident =
            Incident::new(kind, IncidentReason::Refused(reason), topic, Streak::new(1, now)).with_client(Some(client));
        self.refusals.lock().record(&client.client_id, &incident, Some(trouble));
    }

    /// Records a PUBLISH that violates the settings and so ends its connection.
    pub(crate) fn record_publish_violation(
        &self,
        client: &ClientHandle,
        topic: &str,
        end: &DisconnectCause,
        now: Wall,
    ) {
        let incident = Incident::new(Kind::PublishRefused, disconnect_reason(end), topic, Streak::new(1, now))
            .with_client(Some(client));
        self.refusals.lock().record(&client.client_id, &incident, None);
    }

    /// Records that a stored queue dropped `count` messages.
    pub(crate) fn record_dropped_from_store(&self, name: &str, reason: DropReason, count: u64, now: Wall) {
        self.stored_queue_drop_count.fetch_add(count, Ordering::Relaxed);
        let incident =
            Incident::new(Kind::Dropped, IncidentReason::DroppedFromStore(reason), "", Streak::new(count, now));
        self.refusals.lock().record(name, &incident, reason.alert_kind());
    }

    /// Records that a publisher was refused because the queue of this client or shared subscription was full.
    pub(crate) fn record_queue_refused(&self, name: &str, now: Wall) {
        let incident = Incident::new(Kind::QueueRefused, IncidentReason::QueueRefused, "", Streak::new(1, now));
        self.refusals.lock().record(name, &incident, Some(Trouble::QueueFull));
    }

    /// Records messages that were dropped in memory, for a client or a shared subscription.
    pub(crate) fn record_dropped(
        &self,
        queue: &str,
        client: Option<&ClientHandle>,
        topic: &str,
        reason: DropReason,
        streak: Streak,
    ) {
        let incident = Incident::new(Kind::Dropped, IncidentReason::Dropped(reason), topic, streak).with_client(client);
        self.refusals.lock().record(queue, &incident, reason.alert_kind());
    }

    /// Whether the node's total of dropped messages has changed since the previous call.
    pub(crate) fn has_new_drops(&self, dropped: u64) -> bool {
        self.drop_total_at_collection.swap(dropped, Ordering::Relaxed) != dropped
    }

    /// The number of messages dropped from stored queues. Every node of a cluster counts these same drops.
    pub(crate) fn stored_queue_drop_count(&self) -> u64 {
        self.stored_queue_drop_count.load(Ordering::Relaxed)
    }

    /// Records the end of a connection.
    pub(crate) fn record_disconnected(&self, client: &ClientHandle, end: &DisconnectCause, now: Wall) {
        if client.info.identity.is_operator() {
            return;
        }
        let incident = Incident::new(Kind::Disconnected, disconnect_reason(end), "", Streak::new(1, now))
            .with_client(Some(client));
        let trouble = (end.alert_category() == Cause::DuplicateClientId).then_some(Trouble::TakenOver);
        // Do not list a one-off client such as `mosquitto_pub` as a missing device after it has finished.
        let is_finished = end.alert_category() == Cause::ClientDisconnected && is_assigned_client_id(&client.client_id);
        self.disconnections.lock().update(&client.client_id, |entries| {
            if is_client_fault(end) {
                entries.add_to_tally(&incident, Trouble::ThrownOut);
            }
            entries.record(&incident, trouble);
            (entries.is_offline, entries.last_published_at) =
                (trouble.is_none() && !is_finished, client.activity.last_message_time());
        });
    }

    /// Records that a persistent session lost its connection because its node failed.
    pub(crate) fn record_lost_with_node(&self, client_id: &str, incarnation: IncarnationId, now: Wall) {
        let incident =
            Incident::new(Kind::Disconnected, IncidentReason::NodeLost(incarnation), "", Streak::new(1, now));
        self.disconnections.lock().update(client_id, |entries| {
            entries.record(&incident, None);
            (entries.is_offline, entries.last_published_at) = (true, None);
        });
    }

    /// Marks a client as connected, to any node. Returns the time of its last message on an earlier connection.
    pub(crate) fn record_connected(&self, client_id: &str) -> Option<Wall> {
        let mut disconnections = self.disconnections.lock();
        let entries = disconnections.entries.get_mut(&*shorten(client_id))?;
        entries.is_offline = false;
        entries.last_published_at.take()
    }

    /// When a client last published, if it has disconnected from this node and not returned.
    pub(crate) fn last_message_time(&self, client_id: &str) -> Option<Wall> {
        self.disconnections.lock().entries.get(&*shorten(client_id))?.last_published_at
    }

    /// The clients that have not reconnected, each with its last disconnection and the time of its last message.
    pub(crate) fn offline_clients(&self) -> Vec<(Arc<str>, IncidentSeries, Option<Wall>)> {
        let disconnections = self.disconnections.lock();
        let offline = disconnections.entries.iter().filter(|(_, entries)| entries.is_offline);
        let with_last_run = offline.filter_map(|(client_id, entries)| {
            let run = entries.example_series.iter().max_by_key(|run| run.streak.last)?;
            Some((Arc::clone(client_id), run.clone(), entries.last_published_at))
        });
        with_last_run.collect()
    }

    /// Records a refused connection.
    pub(crate) fn record_connect_refused(&self, address: &ClientAddress, refusal: &ConnectRefused, now: Wall) {
        let reason = reason_from_log_message(refusal.alert_category(), &refusal.reason_without_timestamp());
        let client_id = refusal.client_id().unwrap_or_default();
        let mut incident = Incident::new(Kind::ConnectRefused, reason, client_id, Streak::new(1, now));
        (incident.user, incident.address) = (refusal.user().map(|user| shorten(shown_user(user))), Some(*address));
        // A peer that closes or stays silent was not refused: load balancers probe ports in this way.
        let is_probe = matches!(
            refusal,
            ConnectRefused::Timeout
                | ConnectRefused::Io(_)
                | ConnectRefused::Transport(AcceptError::Io(_) | AcceptError::Closed)
        );
        // The node's own alerts report these conditions, and end with them. A ban is intended, and needs no attention.
        let needs_no_alert = matches!(refusal.alert_category(), Cause::NoQuorum | Cause::Maintenance)
            || matches!(
                refusal,
                ConnectRefused::ForClient { error: CLIENT_DISCONNECTED, .. } | ConnectRefused::Banned { .. }
            );
        self.refused_connections.lock().record(
            &address_without_port(address),
            &incident,
            (!is_probe && !needs_no_alert).then_some(Trouble::Connect),
        );
    }

    /// Visits all example incidents, grouped by client. The callback gets the client ID, which may be shortened. For a
    /// refused connection, it gets the client ID that the connection claimed.
    pub(crate) fn for_each_example(&self, mut visit: impl FnMut(&str, &IncidentSeries)) {
        for table in [&self.refusals, &self.disconnections] {
            table.lock().for_each(|key, entries| entries.example_series.iter().for_each(|run| visit(key, run)));
        }
        self.refused_connections
            .lock()
            .for_each(|_, entries| entries.example_series.iter().for_each(|run| visit(&run.topic, run)));
    }

    /// Visits all incident tallies, grouped by client. The client ID is empty if the refused connections of an address
    /// claimed no ID, or several different IDs.
    pub(crate) fn for_each_tally(&self, mut visit: impl FnMut(&str, &IncidentTally)) {
        for table in [&self.refusals, &self.disconnections] {
            table.lock().for_each(|key, entries| entries.tallies.iter().for_each(|tally| visit(key, tally)));
        }
        self.refused_connections.lock().for_each(|_, entries| {
            entries
                .tallies
                .iter()
                .for_each(|tally| visit(if tally.is_one_topic { &tally.last_incident.topic } else { "" }, tally));
        });
    }
}

/// Formats a client's address without its port.
pub(crate) fn address_without_port(address: &ClientAddress) -> String {
    address.ip().map_or_else(|| "unix".to_owned(), |ip| ip.to_string())
}

/// An LRU table of incidents, by client ID or address.
#[derive(Debug)]
struct IncidentTable {
    capacity: usize,
    used_capacity: usize,
    entries: HashMap<Arc<str>, ClientIncidents, foldhash::fast::RandomState>,
    lru_order: BTreeMap<u64, Arc<str>>,
    next_lru_key: u64,
}

#[derive(Debug, Default)]
struct ClientIncidents {
    /// This entry's key in the table's `lru_order`.
    lru_key: u64,
    example_series: Vec<IncidentSeries>,
    tallies: Vec<IncidentTally>,
    /// Whether the client is listed as offline, which ends when it reconnects. Used only in the table of
    /// disconnections.
    is_offline: bool,
    /// When the disconnected client last published, if known. Used only in the table of disconnections.
    last_published_at: Option<Wall>,
}

impl ClientIncidents {
    fn record(&mut self, incident: &Incident<'_>, trouble: Option<Trouble>) {
        self.add_example_incident(incident);
        if let Some(trouble) = trouble {
            self.add_to_tally(incident, trouble);
        }
    }

    /// How much this client's entries count against the table's capacity.
    fn capacity_cost(&self) -> usize {
        self.example_series.len().max(self.tallies.len())
    }

    fn add_example_incident(&mut self, incident: &Incident<'_>) {
        let same =
            |run: &&mut IncidentSeries| incident.is_repetition_of(run) && run.streak.reaches(incident.streak.since.0);
        if let Some(run) = self.example_series.iter_mut().rev().find(same) {
            run.streak.add(incident.streak);
            run.address = incident.address;
            return;
        }
        if self.example_series.len() >= MAX_EXAMPLES_PER_CLIENT
            && let Some(oldest) =
                (0..self.example_series.len()).min_by_key(|index| self.example_series[*index].streak.last)
        {
            self.example_series.remove(oldest);
        }
        // Most clients have only one example incident, so avoid spare capacity.
        self.example_series.reserve_exact(1);
        self.example_series.push(incident.to_series());
    }

    fn add_to_tally(&mut self, incident: &Incident<'_>, trouble: Trouble) {
        let key = (trouble, incident.reason.alert_category());
        let is_same = |tally: &IncidentTally| (tally.trouble, tally.last_incident.reason.alert_category()) == key;
        self.tallies.retain(|tally| !is_same(tally) || tally.streak.reaches(incident.streak.since.0));
        let Some(tally) = self.tallies.iter_mut().find(|tally| is_same(tally)) else {
            let streak = incident.streak;
            let last = incident.to_series();
            self.tallies.reserve_exact(1);
            return self.tallies.push(IncidentTally {
                trouble,
                streak,
                last_incident: last,
                is_one_topic: true,
                is_one_user: true,
            });
        };
        tally.streak.add(incident.streak);
        if !incident.is_repetition_of(&tally.last_incident) {
            tally.is_one_topic &= *tally.last_incident.topic == *incident.topic;
            tally.is_one_user &= tally.last_incident.user.as_deref() == incident.user.as_deref();
            tally.last_incident = incident.to_series();
        }
    }
}

impl IncidentTable {
    fn new(capacity: usize) -> Self {
        Self { capacity, used_capacity: 0, entries: HashMap::default(), lru_order: BTreeMap::new(), next_lru_key: 0 }
    }

    fn record(&mut self, key: &str, incident: &Incident<'_>, trouble: Option<Trouble>) {
        self.update(key, |entries| entries.record(incident, trouble));
    }

    /// Changes the incidents of the client ID or address `key`, and marks them as most recently used.
    fn update(&mut self, key: &str, change: impl FnOnce(&mut ClientIncidents)) {
        let key = shorten(key);
        let (key, is_new) = match self.entries.get_key_value(&*key) {
            Some((key, _)) => (Arc::clone(key), false),
            None => (Arc::from(&*key), true),
        };
        let entries = self.entries.entry(Arc::clone(&key)).or_default();
        self.used_capacity -= entries.capacity_cost();
        change(entries);
        self.used_capacity += entries.capacity_cost();
        if is_new || entries.lru_key + 1 != self.next_lru_key {
            if !is_new {
                self.lru_order.remove(&entries.lru_key);
            }
            entries.lru_key = self.next_lru_key;
            self.lru_order.insert(self.next_lru_key, key);
            self.next_lru_key += 1;
        }
        while self.used_capacity > self.capacity {
            let Some((_, key)) = self.lru_order.pop_first() else { break };
            self.used_capacity -= self.entries.remove(&key).map_or(0, |evicted| evicted.capacity_cost());
        }
    }

    /// Visits the entries, most recently used first.
    fn for_each(&self, mut visit: impl FnMut(&str, &ClientIncidents)) {
        for key in self.lru_order.values().rev() {
            self.entries.get(key).into_iter().for_each(|entries| visit(key, entries));
        }
    }
}

impl IncidentSeries {
    pub(crate) fn reason(&self) -> Reason {
        let dropped = |reason: DropReason| Reason::Logged(Cause::Other, reason.explanation().into());
        match &self.reason {
            IncidentReason::Refused(AckReason { limit: Some(limit), .. }) => Reason::Limit(limit.setting_name()),
            IncidentReason::Refused(AckReason { delay_error: Some(error), .. }) => {
                Reason::Logged(self.reason.alert_category(), error.text().into())
            }
            IncidentReason::Refused(AckReason { stream_refusal: Some(refusal), .. }) => {
                Reason::Logged(self.reason.alert_category(), refusal.text().into())
            }
            IncidentReason::Refused(AckReason { code, .. }) => match code {
                ReasonCode::NotAuthorized if self.kind == Kind::PublishRefused => Reason::PublishDenied,
                ReasonCode::NotAuthorized => Reason::SubscribeDenied,
                ReasonCode::PayloadFormatInvalid => Reason::InvalidPayload,
                ReasonCode::TopicFilterInvalid => Reason::InvalidFilter,
                code => Reason::Logged(self.reason.alert_category(), code.to_string().into()),
            },
            IncidentReason::Logged(cause, message) => Reason::Logged(*cause, message.clone()),
            IncidentReason::NodeLost(_) => Reason::NodeFailed(None),
            IncidentReason::Dropped(reason) | IncidentReason::DroppedFromStore(reason) => dropped(*reason),
            IncidentReason::QueueRefused => dropped(DropReason::QueueFull),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::time::streak::STREAK_TIMEOUT_MS;

    fn record_incident(table: &mut IncidentTable, key: &str, topic: &str, now: u64) {
        let incident = Incident::new(Kind::Dropped, IncidentReason::QueueRefused, topic, Streak::new(1, Wall(now)));
        table.record(key, &incident, Some(Trouble::QueueFull));
    }

    fn recorded_examples(table: &IncidentTable) -> Vec<(String, String, u64)> {
        let mut examples = Vec::new();
        table.for_each(|key, entries| {
            examples.extend(
                entries.example_series.iter().map(|run| (key.to_owned(), run.topic.to_string(), run.streak.count)),
            );
        });
        examples
    }

    #[test]
    fn repetitions_are_counted_until_there_is_a_pause() {
        let mut table = IncidentTable::new(100);
        for now in [1, 2, 3, 3 + STREAK_TIMEOUT_MS] {
            record_incident(&mut table, "a", "t", now);
        }
        record_incident(&mut table, "b", "t", 4);
        let row = |key: &str, count| (key.into(), "t".into(), count);
        assert_eq!(recorded_examples(&table), [row("b", 1), row("a", 3), row("a", 1)]);
        assert_eq!(table.entries["a"].tallies[0].streak.count, 1);
    }

    #[test]
    fn a_client_evicts_only_its_own_examples_and_keeps_its_tally() {
        let mut table = IncidentTable::new(64);
        record_incident(&mut table, "quiet", "t", 1);
        for number in 0..1000 {
            record_incident(&mut table, "loud", &number.to_string(), 2 + number);
        }
        let all = recorded_examples(&table);
        assert_eq!(all.len(), MAX_EXAMPLES_PER_CLIENT + 1);
        assert!(all.iter().any(|(key, ..)| key == "quiet") && all.iter().any(|(_, topic, _)| topic == "999"));
        assert_eq!(table.entries["loud"].tallies[0].streak.count, 1000);
        for number in 0..1000 {
            record_incident(&mut table, &format!("{number}"), "t", 5_000);
        }
        assert_eq!(
            (recorded_examples(&table).len(), table.used_capacity, table.entries.len(), table.lru_order.len()),
            (64, 64, 64, 64)
        );
    }

    #[test]
    fn long_names_are_shortened() {
        let mut table = IncidentTable::new(8);
        let long = "x".repeat(60_000);
        record_incident(&mut table, &long, &long, 1);
        record_incident(&mut table, &long, &long, 2);
        let [(key, topic, count)] = &recorded_examples(&table)[..] else { panic!("one entry") };
        assert!(key.len() <= 256 && topic.len() <= 256 && *count == 2);
    }
}
