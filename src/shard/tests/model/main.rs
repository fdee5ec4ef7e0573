//! Applies random batches to two replicas of a shard, interleaved with checkpoints (at once or in steps) and crashes,
//! and compares both replicas with a naive model.
#![allow(clippy::unwrap_used, unreachable_pub, missing_docs)]

mod checks;
mod naive;
mod random;
mod replica;
mod session;

use naive::{Batch, NaiveShard};
use nightjar_base::{SessionId, Wall};
use nightjar_shard::{BatchOutcome, Op, STANDALONE};
use proptest::prelude::*;
use random::Rng;
use replica::{Replica, SHARD_ID};

/// The model, and two replicas of a shard that apply the same log entries but take checkpoints at different times.
struct Fixture {
    rng: Rng,
    replicas: [Replica; 2],
    model: NaiveShard,
    log_index: u64,
    now: u64,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let replicas = [Replica::new(), Replica::new()];
        Self { rng: Rng(seed | 1), replicas, model: NaiveShard::default(), log_index: 0, now: 1_000 }
    }

    fn run_random_step(&mut self) {
        self.now += self.rng.below(300);
        let replica = &mut self.replicas[self.rng.below(2) as usize];
        match self.rng.below(60) {
            0 | 1 => replica.freeze(),
            2 | 3 => replica.write(),
            4 if self.rng.one_in(3) => replica.crash(&self.model, &mut self.rng),
            5 => replica.check_random_session_and_retained(&self.model, &mut self.rng),
            6..=12 => replica.run_freeze_step(1 + self.rng.below(40) as usize),
            _ => {
                let batch = random::random_batch(&mut self.rng, &self.model, Wall(self.now));
                self.log_index += 1;
                let outcome = self.model.apply_batch(self.log_index, &batch);
                assert_eq!(self.apply_to_both_replicas(&batch), outcome);
            }
        }
    }

    /// Applies the batch to both replicas, and asserts that their results are equal.
    fn apply_to_both_replicas(&mut self, batch: &Batch) -> BatchOutcome {
        let [one, other] = self.replicas.each_mut().map(|replica| replica.apply(self.log_index, batch));
        assert_eq!(one, other);
        one.0
    }

    fn check_all_replicas(&mut self) {
        for replica in &self.replicas {
            replica.check_all(&self.model, &mut self.rng);
        }
    }

    fn check_crash_and_recheck(mut self) {
        self.check_all_replicas();
        for replica in &mut self.replicas {
            replica.crash(&self.model, &mut self.rng);
        }
        self.check_all_replicas();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn short_runs_match_the_model(seed in any::<u64>(), steps in 20_usize..120) {
        let mut fixture = Fixture::new(seed);
        for _ in 0..steps {
            fixture.run_random_step();
        }
        fixture.check_crash_and_recheck();
    }

    /// A batch that is resent, early or late is applied exactly once. The model receives each batch once, in order.
    #[test]
    fn repeated_batches_are_applied_once(seed in any::<u64>(), steps in 20_usize..120) {
        let mut fixture = Fixture::new(seed);
        let mut proposers = [(7, 0, Vec::new()), (u64::MAX, 0, Vec::new()), (1 << 40, 0, Vec::new())];
        for _ in 0..steps {
            fixture.now += fixture.rng.below(300);
            fixture.log_index += 1;
            let (incarnation, applied, made) = &mut proposers[fixture.rng.below(3) as usize];
            if made.len() < *applied + 3 {
                let mut ops = random::random_batch(&mut fixture.rng, &fixture.model, Wall(fixture.now)).ops;
                ops.retain(|op| !matches!(op, Op::DetachIncarnation { .. }));
                made.push(ops);
            }
            let near = applied.saturating_sub(2);
            let at = near + fixture.rng.below((made.len() - near) as u64) as usize;
            let batch = Batch { incarnation: *incarnation, sequence: at as u64 + 1, ops: made[at].clone() };
            let next = at == *applied;
            if next {
                *applied += 1;
                made[at].iter().for_each(|op| fixture.model.apply(fixture.log_index, op));
                fixture.model.last_batch_sequences.insert(*incarnation, batch.sequence);
            }
            prop_assert_eq!(fixture.apply_to_both_replicas(&batch) == BatchOutcome::Applied, next);
            let replica = &mut fixture.replicas[fixture.rng.below(2) as usize];
            match fixture.rng.below(20) {
                0 => replica.freeze(),
                1 => replica.write(),
                2 => replica.crash(&fixture.model, &mut fixture.rng),
                3..=6 => replica.run_freeze_step(1 + fixture.rng.below(40) as usize),
                _ => {}
            }
        }
        fixture.check_crash_and_recheck();
    }
}

#[test]
fn a_long_run_matches_the_model() {
    let mut fixture = Fixture::new(0x5eed);
    for _ in 0..180_000 {
        fixture.run_random_step();
    }
    assert_eq!(fixture.model.fenced.len(), 1000, "it is long enough for some to be forgotten");
    fixture.check_crash_and_recheck();
}

/// After all sessions and retained messages are removed, only the shard's metadata row and its records of fenced broker
/// processes (incarnations) remain.
#[test]
fn removing_all_state_leaves_only_meta_and_fencing_rows() {
    let mut fixture = Fixture::new(77);
    for _ in 0..20_000 {
        fixture.run_random_step();
    }
    let mut ops: Vec<Op> = fixture.model.sessions.keys().map(|&id| Op::End { session: SessionId(id) }).collect();
    ops.extend(
        fixture
            .model
            .retained
            .iter()
            .map(|(topic, &(_, index))| Op::RemoveRetained { topic: topic.as_str().into(), index }),
    );
    let publishers = fixture.model.publications.keys().map(|(id, _)| id.session);
    ops.extend(publishers.map(|session| Op::ForgetPublications { session, numbers: vec![] }));
    ops.extend(
        fixture
            .model
            .last_batch_sequences
            .keys()
            .map(|&incarnation| Op::DetachIncarnation { incarnation, now: Wall(fixture.now) }),
    );
    let incarnations = fixture.model.fenced.len() + fixture.model.last_batch_sequences.len();
    fixture.log_index += 1;
    let _ = fixture.apply_to_both_replicas(&Batch { incarnation: STANDALONE, sequence: 0, ops });
    for replica in &mut fixture.replicas {
        replica.freeze();
        replica.write();
        let left = replica.tables.keys().filter(|key| key.starts_with(&SHARD_ID.0.to_be_bytes())).count();
        assert_eq!(left, 1 + incarnations.min(1000));
        let shard = &replica.shard;
        assert_eq!((shard.queued_messages(), shard.queued_bytes()), (0, 0));
        assert_eq!((shard.retained_count(), shard.retained_bytes()), (0, 0));
        assert_eq!((shard.proposer_count(), shard.publication_count()), (0, 0));
        assert_eq!((shard.overlay_bytes(), shard.next_deadline()), (0, None));
    }
}
