//! When the remote is asked for its retained messages, and which of its messages are the answer.
//!
//! It is asked when it has acknowledged everything that waited here, and has sent what waited there, or after some seconds. If
//! a message may have been older than the answer, it is asked once more when its backlog is through. What the answer does not show
//! the remote lacks: then it gets that again.

use crate::backlog::{Backlog, MAY_BE_FULL};
use crate::connect_local;
use crate::opening::Filters;
use crate::relay::Relay;
use crate::splice::Splice;
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::{BridgeQueue, RETAINED_WITHIN_PROPERTY};
use nightjar_config::Mode;
use nightjar_mqtt::{QoS, RetainHandling, SubscriptionOptions, topic};
use nightjar_policy::{Direction, Stamp};
use std::collections::{HashMap, HashSet};

/// The subscription identifier by which the remote sends its retained messages once more. No other subscription has it.
pub(super) const REPLAY_IDENTIFIER: u32 = 268_435_455;
/// Without a message for so many milliseconds a replay is over.
const QUIET_MS: u64 = 10_000;
/// How much more than the time since the last sign of a Nightjar is asked for, in seconds.
const MARGIN: u64 = 10;
/// After an outage of so many milliseconds a Nightjar is asked for everything: it may have come back with older data.
const MAX_OUTAGE_MS: u64 = 30_000;
/// For how many milliseconds the first question waits for the remote's backlog.
const FIRST_WAIT_MS: u64 = 3_000;
/// A remote that is never quiet has sent its answer after so many milliseconds, and its backlog after the longer time.
const ANSWER_MS: u64 = 30_000;
const BACKLOG_MS: u64 = 600_000;
/// Without subscription identifiers a replay can only be told by its place: it follows SUBSCRIBE without such a pause.
const UNMARKED_QUIET_MS: u64 = 2_000;
/// How many topics of such replays are remembered, and how many filters.
const MAX_TOPICS: usize = 1_000_000;
const MAX_FILTERS: usize = 1_024;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    /// This broker queues its own retained messages for the remote.
    #[default]
    AfterOurs,
    /// The remote is asked when it has acknowledged everything before this sequence of the queue.
    After(u64),
    /// It was asked at that time, and the answer or messages that have waited there may still come.
    Asked(Tick),
    /// It has answered what it was asked at that time.
    Done(Tick),
}

/// What is to be done now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// Ask the remote: [`Splice::replay_subscriptions`].
    pub(crate) asks: bool,
    /// The remote has come back with older data.
    pub(crate) has_gone_back: bool,
    /// Have this broker send what is retained here, of which the remote gets what it lacks.
    pub(crate) fills: bool,
}

/// Replays without a subscription identifier that are expected. One that is interrupted goes on with the next connection.
#[derive(Debug, Default)]
pub(crate) struct Unmarked {
    /// Each of these filters brings a topic once.
    filters: Vec<String>,
    /// How often they have brought each topic.
    brought: HashMap<u64, usize>,
    /// Some were asked for on an earlier connection, so they are not behind all that waits.
    pub(crate) is_carried_over: bool,
    /// Hashes of the topics whose values the remote has got since.
    sent: HashSet<u64>,
}

impl Unmarked {
    pub(crate) fn expect<'a>(&mut self, filters: impl Iterator<Item = &'a String>) {
        if self.filters.len() >= MAX_FILTERS {
            *self = Self::default();
        }
        self.filters.extend(filters.cloned());
    }
}

/// The replays of one connection.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    step: Step,
    pub(crate) backlog: Backlog,
    began_at: Tick,
    /// When the last message of a replay came.
    pub(crate) last_at: Tick,
    /// How many messages have come since the remote was last asked.
    pub(crate) answers: usize,
    /// It has got what the queue has dropped since the replay.
    pub(crate) has_filled_again: bool,
    /// Messages may have waited at the remote.
    is_present: bool,
    pub(crate) unmarked: Unmarked,
}

impl Replay {
    /// `is_present`: the remote has kept the session. `is_asked`: the first SUBSCRIBE brings the retained messages.
    pub(crate) fn new(is_present: bool, is_asked: bool, now: Tick) -> Self {
        let (step, backlog) =
            (if is_asked { Step::Asked(now) } else { Step::AfterOurs }, Backlog::new(is_present, now));
        Self { step, backlog, began_at: now, last_at: now, is_present, ..Self::default() }
    }

    /// Whether the remote was asked.
    pub(crate) fn is_asked(&self) -> bool {
        matches!(self.step, Step::Asked(_) | Step::Done(_))
    }

    /// Whether a retained message without the identifier of replays may belong to one all the same. `is_repeated`: it
    /// has the DUP flag, so it may have been counted.
    pub(crate) fn may_be_unmarked(&mut self, name: &str, is_repeated: bool, now: Tick) -> bool {
        let Unmarked { filters, brought, .. } = &self.unmarked;
        if filters.is_empty() {
            return false;
        }
        let is_over = !self.backlog.is_watched() && now.since(self.last_at) >= UNMARKED_QUIET_MS;
        if is_over || brought.len() >= MAX_TOPICS {
            self.unmarked = Unmarked::default();
            return false;
        }
        let brought = brought.get(&fnv1a(name.as_bytes())).copied().unwrap_or(0);
        (is_repeated && brought > 0) || brought < filters.iter().filter(|filter| topic::matches(filter, name)).count()
    }

    /// Whether such replays may still come.
    pub(crate) fn expects_unmarked(&self) -> bool {
        !self.unmarked.filters.is_empty()
    }

    /// Such a message has come. If it `is_news`, it may as well have waited at the remote, with the replay still behind it.
    pub(crate) fn record_unmarked(&mut self, name: &str, is_news: bool) {
        if !(is_news && self.is_present) {
            *self.unmarked.brought.entry(fnv1a(name.as_bytes())).or_default() += 1;
        }
    }

    fn is_answered(&self, asked_at: Tick, now: Tick) -> bool {
        let limit = if self.backlog.is_running() { BACKLOG_MS } else { ANSWER_MS };
        let has_ended = now.since(asked_at) >= limit && now.since(self.last_at) >= UNMARKED_QUIET_MS;
        self.backlog.is_through() || has_ended || now.since(asked_at) >= BACKLOG_MS
    }
}

impl Splice {
    /// Begins a connection on which the remote has kept the session. `queued_since` is that of
    /// [`RetainedHere::expect_backlog`](crate::retained_sync::RetainedHere::expect_backlog).
    pub(crate) fn expect_backlog(&mut self, queued_since: Wall, mut unfinished: Unmarked) {
        self.retained.expect_backlog(queued_since, std::mem::take(&mut unfinished.sent));
        self.replay.unmarked = unfinished;
    }

    /// What is still expected at the end of the connection.
    pub(crate) fn take_unfinished(&mut self) -> Unmarked {
        let mut unfinished = Unmarked::default();
        if self.replay.backlog.is_watched() && self.replay.expects_unmarked() {
            let sent = self.retained.take_sent();
            unfinished = Unmarked { is_carried_over: true, sent, ..std::mem::take(&mut self.replay.unmarked) };
        }
        unfinished.sent.extend(self.retained.take_incomplete());
        unfinished
    }

    /// What is due. `queue`: that of this broker, or `None` while its own retained messages are not all in it.
    pub(crate) fn check_replay(&mut self, queue: Option<&BridgeQueue>, (now, wall): (Tick, Wall)) -> Due {
        // It loses no value unnoticed, and may be asked only for what has changed.
        let is_nightjar = self.knows_order();
        let (replay, retained, mut due) = (&mut self.replay, &mut self.retained, Due::default());
        queue.into_iter().for_each(|queue| self.gaps.record_overflow(queue.overflowed));
        if let (Step::AfterOurs, Some(queue)) = (replay.step, queue) {
            replay.step = Step::After(queue.next);
            retained.record_queued_until(wall);
        }
        match replay.step {
            // Not again and again: a small queue may drop some of these too.
            Step::Done(_) if self.gaps.has_dropped && !replay.has_filled_again => {
                replay.has_filled_again = queue.is_some_and(|queue| queue.messages == 0);
                due.fills = replay.has_filled_again;
            }
            Step::After(sequence) if queue.is_some_and(|queue| queue.head >= sequence) => {
                due.asks = !replay.backlog.is_running() || now.since(replay.began_at) >= FIRST_WAIT_MS;
            }
            Step::Asked(at) if replay.is_answered(at, now) => {
                (due.asks, due.has_gone_back) = retained.end_backlog();
                self.gaps.has_lost |= due.has_gone_back;
                if !due.asks {
                    replay.step = Step::Done(at);
                    // A replay passes the remote's queue, which drops what does not fit, and says nothing. Sending those values
                    // again would replace newer ones.
                    let is_short = replay.backlog.length() + replay.answers < MAY_BE_FULL;
                    let is_whole = !is_nightjar && is_short && replay.backlog.is_through();
                    replay.backlog.stop();
                    self.handover.clear();
                    let lacks = retained.values.end_replay(self.gaps.has_lost, is_whole);
                    due.fills = lacks || self.gaps.has_lost || self.gaps.has_dropped;
                }
            }
            _ => {}
        }
        if due.asks {
            (replay.step, replay.answers) = (Step::Asked(now), 0);
            replay.backlog.moved(now);
            retained.begin_replay();
        }
        if due.fills {
            (self.is_filling, self.gaps.has_lost, self.gaps.has_dropped) = (true, false, false);
            self.overlapping_values.clear();
        }
        due
    }

    /// The SUBSCRIBE packets that ask for the retained messages of `filters`, each with its subscription identifier. If the
    /// remote `has_identifiers`, the replay has one of its own, which a second SUBSCRIBE takes back.
    pub(crate) fn replay_subscriptions(
        &mut self,
        filters: &Filters,
        has_identifiers: bool,
        now: Tick,
    ) -> Vec<(Filters, Option<u32>)> {
        let with = |filters: &[(String, SubscriptionOptions)], retain_handling| -> Filters {
            let changed = |options: &SubscriptionOptions| SubscriptionOptions { retain_handling, ..*options };
            filters.iter().map(|(filter, options)| (filter.clone(), changed(options))).collect()
        };
        if !has_identifiers {
            self.replay.unmarked.expect(filters.iter().map(|(filter, _)| filter));
            self.replay.last_at = now;
            return vec![(with(filters, RetainHandling::Always), None)];
        }
        let overlapping = self.overlaps.granted();
        let is_plain = |filter: &String| !overlapping.iter().any(|((other, _), _)| other == filter);
        let plain: Filters = filters.iter().filter(|(filter, _)| is_plain(filter)).cloned().collect();
        let mut all = vec![
            (with(&plain, RetainHandling::Always), Some(REPLAY_IDENTIFIER)),
            (with(&plain, RetainHandling::Never), None),
        ];
        for (filter, identifier) in overlapping {
            let filter = [filter];
            all.push((with(&filter, RetainHandling::Always), Some(crate::splice::of_replay(identifier))));
            all.push((with(&filter, RetainHandling::Never), Some(identifier)));
        }
        all
    }
}

impl Relay {
    /// Asks the remote for its retained messages when it is time.
    pub(super) fn check_replay(&mut self, now: Tick) {
        if self.opening.is_pending() || !self.pending_subscribes.is_empty() || self.leaves() {
            return;
        }
        let is_queued = self.handle.bridge_replays(&self.client_id).is_empty();
        let queue = is_queued.then(|| self.handle.bridge_queue(&self.client_id));
        let due = self.splice.check_replay(queue.as_ref(), (now, self.clock.now()));
        if due.asks {
            self.request_replay(now);
        }
        if due.has_gone_back {
            let bridge = &self.config.bridge.name;
            tracing::warn!(bridge, "the remote has reverted to older data: resending retained messages");
            self.splice.remote_has_gone_back(self.handle.bridge_queue(&self.client_id).next);
        }
        if due.fills && self.config.bridge.mode != Mode::Draining {
            connect_local::request_retained(&self.config, |_| true, &mut self.buffers.local);
        }
    }

    /// Sends what is retained here on `topic` to the remote again, if a rule carries it.
    pub(super) fn send_retained_again(&self, topic: &str, older: Option<Stamp>) {
        let Some((number, _)) = self.config.rules.map(Direction::Out, topic) else { return };
        let qos = self.config.rules.rules()[number].qos().max(QoS::AtLeastOnce);
        self.handle.send_retained_again(&self.client_id, topic, qos, older);
    }

    fn request_replay(&mut self, now: Tick) {
        let outage = self.synced_at.map(|at| now.since(at)).filter(|outage| *outage < MAX_OUTAGE_MS);
        let within = outage.map(|outage| (RETAINED_WITHIN_PROPERTY.to_owned(), (outage / 1_000 + MARGIN).to_string()));
        for (filters, identifier) in self.splice.replay_subscriptions(&self.opening.filters, self.has_identifiers, now)
        {
            for filters in self.in_packets(filters, |(filter, _)| filter) {
                if filters.iter().all(|(_, options)| options.retain_handling == RetainHandling::Never) {
                    self.subscribe(filters, identifier, Vec::new());
                    continue;
                }
                let names = filters.iter().map(|(filter, _)| filter.clone()).collect();
                let packet_id = self.subscribe(filters, identifier, within.iter().cloned().collect());
                self.pending_subscribes.push((packet_id, names));
            }
        }
    }

    /// Until when this broker has all retained messages of the remote, as far as one can tell.
    pub(super) fn synced_until(&self) -> Option<Tick> {
        let (Step::Asked(asked_at) | Step::Done(asked_at)) = self.splice.replay.step else { return self.synced_at };
        let last = self.splice.replay.last_at.max(asked_at);
        if self.received_at.since(last) >= QUIET_MS { Some(self.received_at) } else { self.synced_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expecting(filters: &[&str], is_present: bool) -> Replay {
        let mut replay = Replay::new(is_present, false, Tick(0));
        let filters: Vec<String> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        replay.unmarked.expect(filters.iter());
        replay
    }

    /// Whether a message is taken for one of a replay.
    fn comes(replay: &mut Replay, name: &str, is_news: bool, now: u64) -> bool {
        replay.may_be_unmarked(name, false, Tick(now)) && {
            replay.record_unmarked(name, is_news);
            true
        }
    }

    #[test]
    fn a_replay_without_identifiers_brings_each_topic_once_for_each_filter() {
        assert!(!comes(&mut expecting(&[], false), "a", true, 0));
        let mut replay = expecting(&["#", "a"], false);
        assert_eq!([1, 2, 3].map(|now| comes(&mut replay, "a", true, now)), [true, true, false]);
        assert_eq!([4, 5].map(|now| comes(&mut replay, "b", true, now)), [true, false]);
        assert!(comes(&mut replay, "c", true, UNMARKED_QUIET_MS), "the line may be slow");
        replay.backlog.stop();
        assert!(!comes(&mut replay, "d", true, UNMARKED_QUIET_MS));
    }

    #[test]
    fn what_has_waited_does_not_take_the_place_of_the_replay() {
        let mut replay = expecting(&["#"], true);
        assert!(comes(&mut replay, "a", true, 1) && comes(&mut replay, "a", true, 2));
        assert!(comes(&mut replay, "a", false, 3) && !comes(&mut replay, "a", false, 4));
    }
}
