//! The last messages that were dropped for one client, and why, so that an operator can find out.

use crate::drop_reason::DropReason;
use crate::stats;
use crate::time::streak::Streak;
use nightjar_base::Wall;
use nightjar_platform::clock;
use std::collections::VecDeque;

/// Runs of drops that are remembered of one connection.
const REMEMBERED: usize = 8;

/// Drops in a row on one topic for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DropRun {
    /// When it began.
    pub(crate) since: Wall,
    /// Empty where it is not known any more.
    pub(crate) topic: String,
    pub(crate) reason: DropReason,
    pub(crate) count: u64,
    /// Those of them that are not among the [incidents](crate::incidents) yet.
    pub(crate) new: Option<Streak>,
}

/// The last runs of one connection; nothing is held until something was dropped.
#[derive(Debug, Default)]
pub(crate) struct Drops(Option<Box<Runs>>);

#[derive(Debug, Default)]
struct Runs {
    last: VecDeque<DropRun>,
    /// What was new of older runs: one for each reason, without a topic.
    older: Vec<DropRun>,
}

impl DropRun {
    fn add_new(&mut self, more: Streak) {
        match &mut self.new {
            Some(new) => new.add(more),
            None => self.new = Some(more),
        }
    }
}

impl Drops {
    /// Counts and remembers one. A client that is slow loses many in a row: they cost a comparison each, and no lock that
    /// others need.
    pub(crate) fn note(&mut self, reason: DropReason, topic: &[u8]) {
        stats::dropped(reason);
        let (runs, now) = (self.0.get_or_insert_default(), clock::wall());
        if !runs.last.back().is_some_and(|last| last.reason == reason && last.topic.as_bytes() == topic) {
            let mut text = runs.make_room();
            text.push_str(std::str::from_utf8(topic).unwrap_or_default());
            runs.last.push_back(DropRun { since: now, topic: text, reason, count: 0, new: None });
        }
        let Some(run) = runs.last.back_mut() else { return };
        run.count += 1;
        // Only a queue in the store drops without a topic, and that is an incident where it is applied.
        if !topic.is_empty() {
            run.add_new(Streak::new(1, now));
        }
    }

    /// Whether nothing was ever dropped.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The runs, oldest first.
    pub(crate) fn runs(&self) -> Vec<DropRun> {
        self.0.as_ref().map(|runs| runs.last.iter().cloned().collect()).unwrap_or_default()
    }

    /// The runs with something new, which is then new no more.
    pub(crate) fn take_new(&mut self) -> Vec<DropRun> {
        let Some(runs) = &mut self.0 else { return Vec::new() };
        let mut found = std::mem::take(&mut runs.older);
        for run in runs.last.iter_mut().filter(|run| run.new.is_some()) {
            found.push(run.clone());
            run.new = None;
        }
        found
    }
}

impl Runs {
    /// Forgets the oldest run if there are enough. Returns memory for the topic of the next.
    fn make_room(&mut self) -> String {
        let is_full = self.last.len() >= REMEMBERED;
        let Some(mut oldest) = self.last.pop_front_if(|_| is_full) else { return String::new() };
        let mut text = std::mem::take(&mut oldest.topic);
        text.clear();
        match (oldest.new, self.older.iter_mut().find(|run| run.reason == oldest.reason)) {
            (Some(new), Some(older)) => older.add_new(new),
            (Some(_), None) => self.older.push(oldest),
            (None, _) => {}
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_runs_are_remembered() {
        let mut drops = Drops::default();
        assert!(drops.runs().is_empty());
        for number in 0..20 {
            let topic = format!("t/{}", number / 2);
            drops.note(DropReason::Slow, topic.as_bytes());
        }
        drops.note(DropReason::Expired, b"t/9");
        let runs = drops.runs();
        assert_eq!(runs.len(), REMEMBERED);
        assert_eq!((runs[0].topic.as_str(), runs[0].count), ("t/3", 2));
        assert_eq!((runs[7].reason, runs[7].topic.as_str(), runs[7].count), (DropReason::Expired, "t/9", 1));
        let new =
            |drops: &mut Drops| drops.take_new().iter().filter_map(|run| run.new).map(|new| new.count).sum::<u64>();
        assert_eq!((new(&mut drops), new(&mut drops)), (21, 0), "each is taken once, also of runs that are forgotten");
    }
}
