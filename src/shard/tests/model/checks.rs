//! Assertions that compare a replica with the model.

use super::naive::NaiveShard;
use super::random::{FILTERS, Rng};
use super::replica::Replica;
use super::session::{NaiveEntry, NaiveSession, entry_size_bytes};
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::Message;
use nightjar_shard::{Due, Entry, RetainedMessage};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Replica {
    pub fn check_all(&self, model: &NaiveShard, rng: &mut Rng) {
        let (groups, sessions): (Vec<_>, Vec<_>) =
            model.sessions.iter().partition(|(_, session)| session.group.is_some());
        assert_eq!(self.shard.session_count(), sessions.len());
        assert_eq!(self.shard.attached_count(), self.shard.sessions().filter(|session| session.attached()).count());
        let ids: Vec<u64> = self.shard.sessions().map(|session| session.id().0).collect();
        assert_eq!(ids, sessions.iter().map(|(id, _)| **id).collect::<Vec<_>>());
        assert_eq!(self.shard.groups().count(), groups.len());
        for (&id, session) in &model.sessions {
            self.check_session(id, session, rng);
        }
        let queued: u64 = model.sessions.values().map(|session| session.queue.len() as u64).sum();
        assert_eq!(self.shard.queued_messages(), queued);
        let all = self.shard.sessions().chain(self.shard.groups().map(|(_, queue)| queue));
        let bytes: u64 = all.map(nightjar_shard::Session::queued_bytes).sum();
        assert_eq!(self.shard.queued_bytes(), bytes);
        self.check_retained(model, rng);
        assert_eq!(self.shard.proposer_count(), model.last_batch_sequences.len());
        for (&incarnation, &last) in &model.last_batch_sequences {
            assert_eq!(self.shard.proposed(incarnation), last);
        }
        assert_eq!(self.shard.publication_count(), model.publications.len());
        let publishers: BTreeSet<_> = model.publications.keys().map(|(id, _)| id.session).collect();
        assert!(self.shard.publishers().eq(publishers));
    }

    pub fn check_random_session_and_retained(&self, model: &NaiveShard, rng: &mut Rng) {
        let at = rng.below(model.sessions.len() as u64 + 1) as usize;
        if let Some(&id) = model.sessions.keys().nth(at) {
            self.check_session(id, &model.sessions[&id], rng);
        }
        self.check_retained(model, rng);
    }

    fn check_session(&self, id: u64, model: &NaiveSession, rng: &mut Rng) {
        let session = self.shard.session(SessionId(id)).unwrap();
        match &model.group {
            Some(held) => {
                assert_eq!(self.shard.group(&model.client_id[1..]).unwrap().id(), SessionId(id));
                assert_eq!(
                    session.held().collect::<Vec<_>>(),
                    held.iter().map(|(at, entry)| (*at, entry)).collect::<Vec<_>>()
                );
                let holders: BTreeSet<_> = held.values().filter_map(|holder| holder.session).collect();
                assert!(session.holders().eq(holders.iter().copied()));
                for holder in holders {
                    let own =
                        held.iter().filter(|(_, entry)| entry.session == Some(holder)).map(|(at, entry)| (*at, entry));
                    assert!(session.held_by(holder).eq(own));
                }
            }
            None => assert_eq!(self.shard.session_id_by_client(&model.client_id), Some(SessionId(id))),
        }
        let waiting = model.waiting_sequences();
        assert_eq!(session.waiting().0, waiting.len() as u64);
        let waiting_bytes: u64 = waiting.iter().map(|at| entry_size_bytes(&model.queue[at])).sum();
        assert!(session.waiting().1 >= waiting_bytes && session.waiting().1 <= waiting_bytes + waiting_bytes / 1000);
        assert_eq!(session.oldest_waiting(), waiting.first().copied());
        assert_eq!(session.client_id(), &model.client_id);
        assert_eq!(session.epoch(), model.epoch);
        assert_eq!((session.attached(), session.incarnation()), (model.attached, model.incarnation));
        assert_eq!(session.expiry(), model.expiry);
        assert_eq!(session.expires(), model.expires);
        assert_eq!(session.first_unsent(), model.first_unsent);
        assert_eq!(session.certainly_sent(), if model.is_sent_exact { model.first_unsent } else { 0 });
        assert_eq!(session.will(), model.will.as_ref());
        assert_eq!(session.will_due(), model.will_due);
        assert_eq!(session.limits(), &model.limits);
        assert_eq!(session.next_sequence(), model.next_sequence);
        assert_eq!(session.received().collect::<Vec<_>>(), model.received.iter().copied().collect::<Vec<_>>());
        assert_eq!(session.inbound(), model.inbound.keys().copied().collect::<Vec<_>>());
        assert_eq!(session.inbound_digests(), model.inbound.values().copied().collect::<Vec<_>>());
        assert_eq!(session.packet_ids().collect::<BTreeMap<_, _>>(), model.packet_ids);
        if model.group.is_none() {
            assert_eq!(session.in_flight().collect::<BTreeSet<_>>(), model.in_flight);
        }
        assert_eq!(session.queued(), model.queue.len() as u64);
        let bytes: u64 = model.queue.values().map(entry_size_bytes).sum();
        assert!(session.queued_bytes() >= bytes && session.queued_bytes() <= bytes + bytes / 1000);
        let replays: BTreeMap<_, _> = session
            .subscriptions()
            .map(|(filter, subscribed)| {
                let replay = subscribed.replay.as_ref().map(|cursor| cursor.after().map(Arc::from));
                (filter.clone(), replay)
            })
            .collect();
        assert_eq!(replays, model.subscriptions);
        self.check_queue(id, model, rng);
    }

    fn check_queue(&self, id: u64, model: &NaiveSession, rng: &mut Rng) {
        let session = self.shard.session(SessionId(id)).unwrap();
        let mut wanted: BTreeMap<u64, Option<&NaiveEntry>> =
            model.queue.iter().map(|(&at, one)| (at, Some(one))).collect();
        wanted.extend(model.received.iter().map(|&sequence| (sequence, None)));
        assert_eq!(
            session.first_unfinished(),
            wanted.keys().next().copied().unwrap_or(model.next_sequence).min(model.next_sequence)
        );
        let mut from = if rng.one_in(2) { 0 } else { rng.below(model.next_sequence + 1) };
        let wanted: Vec<_> = wanted.split_off(&from).into_iter().collect();
        let (max_entries, max_bytes) = (1 + rng.below(30) as usize, 1 + rng.below(40_000) as usize);
        let mut got = Vec::new();
        while from < model.next_sequence {
            let mut out = Vec::new();
            let memory = self.shard.read_queue_from_memory(SessionId(id), from, max_entries, max_bytes, &mut out);
            let mut same = Vec::new();
            let next =
                self.shard.read_queue(&self.tables, SessionId(id), from, max_entries, max_bytes, &mut same).unwrap();
            assert!(next > from && same.len() <= max_entries);
            if let Some(memory) = memory {
                assert_eq!((memory, &out), (next, &same));
            }
            from = next;
            got.extend(same);
        }
        assert_eq!(got.len(), wanted.len());
        for (entry, (sequence, wanted)) in got.iter().zip(&wanted) {
            assert_eq!(entry.sequence, *sequence);
            assert_entry_matches_model(entry, *wanted);
        }
    }

    fn check_retained(&self, model: &NaiveShard, rng: &mut Rng) {
        assert_eq!(self.shard.retained_count(), model.retained.len());
        let sizes: u64 = model.retained.values().map(|(message, _)| message.size() as u64).sum();
        assert_eq!(self.shard.retained_bytes(), sizes);
        for filter in FILTERS {
            let mut got = Vec::new();
            let mut after: Option<Arc<str>> = None;
            loop {
                let (scanned, found) = (1 + rng.below(4) as usize, 1 + rng.below(4) as usize);
                let before = got.len();
                let last =
                    self.shard.retained_page(&self.tables, filter, after.as_deref(), scanned, found, &mut got).unwrap();
                assert!(got.len() - before <= found.min(scanned));
                assert!(last.is_none() || last > after);
                after = last;
                if after.is_none() {
                    break;
                }
            }
            let wanted: Vec<(Arc<Message>, u64)> =
                model.retained.iter().filter(|(topic, _)| matches(filter, topic)).map(|(_, one)| one.clone()).collect();
            assert_eq!(got.len(), wanted.len(), "{filter}");
            for (RetainedMessage { message, present_since_index, .. }, (wanted, index)) in got.iter().zip(&wanted) {
                assert_eq!(message, wanted, "{filter}");
                assert!(present_since_index <= index, "{filter}: had since {present_since_index}, retained at {index}");
            }
        }
    }

    /// Drains all deadlines from the shard and compares them with the model's.
    pub fn drain_and_check_deadlines(&mut self, model: &NaiveShard) {
        let mut wanted = Vec::new();
        for (id, session) in &model.sessions {
            if let Some(at) = session.will_due {
                wanted.push((at, format!("0 {id}")));
            }
            if let Some(at) = session.expires.filter(|_| session.expiry != 0) {
                wanted.push((at, format!("1 {id}")));
            }
        }
        for (topic, (message, index)) in &model.retained {
            if let Some(at) = message.expires {
                wanted.push((at, format!("2 {topic} {index}")));
            }
        }
        wanted.sort();
        let mut got = Vec::new();
        while let Some(at) = self.shard.next_deadline() {
            let mut due = Vec::new();
            self.shard.due(Wall(at.0.saturating_sub(1)), &mut due);
            assert!(due.is_empty());
            self.shard.due(at, &mut due);
            assert!(!due.is_empty());
            got.extend(due.into_iter().map(|due| match due {
                Due::Will { session, .. } => (at, format!("0 {session}")),
                Due::Expired { session, expires, .. } => (expires, format!("1 {session}")),
                Due::Retained { topic, index } => (at, format!("2 {topic} {index}")),
                Due::Messages { session } => (at, format!("3 {session}")),
            }));
            got.retain(|(_, due)| !due.starts_with('3'));
        }
        got.sort();
        assert_eq!(got, wanted);
    }
}

fn assert_entry_matches_model(entry: &Entry, wanted: Option<&NaiveEntry>) {
    assert_eq!(entry.pubrec_received, wanted.is_none());
    let Some(wanted) = wanted else { return };
    assert_eq!(entry.message, wanted.message);
    assert_eq!((entry.qos, entry.retain, &entry.share), (wanted.qos, wanted.retain, &wanted.share));
    assert_eq!(entry.identifiers.as_deref().unwrap_or_default(), wanted.identifiers);
}

fn matches(filter: &str, topic: &str) -> bool {
    fn levels_match(filter: &[&str], topic: &[&str]) -> bool {
        match (filter.first(), topic.first()) {
            (Some(&"#"), _) | (None, None) => true,
            (Some(want), Some(level)) => (*want == "+" || want == level) && levels_match(&filter[1..], &topic[1..]),
            _ => false,
        }
    }
    !(topic.starts_with('$') && filter.starts_with(['+', '#']))
        && levels_match(&filter.split('/').collect::<Vec<_>>(), &topic.split('/').collect::<Vec<_>>())
}
