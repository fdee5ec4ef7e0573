//! The handle by which the log changes what is known, and everybody else reads it.

use crate::answer::{Answers, Query, Told};
use crate::audit::Audit;
use crate::command::{Command, Refusal};
use crate::concerned::Concerned;
use crate::model::{Id, Row};
use crate::state::State;
use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// What became of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The number of the request.
    pub request: u64,
    /// What became of each command.
    pub outcomes: Vec<Result<(), Refusal>>,
    /// Whom the changes concern.
    pub concerned: Concerned,
    /// Who has asked for what.
    pub audit: Option<Audit>,
    /// The answers to [its questions](Directory::ask_within), at the node that has them.
    pub told: Vec<Result<Told, Refusal>>,
}

/// The questions of a request, in order, each with the number of commands before it.
pub(crate) type Questions = Vec<(usize, Query)>;

/// Users, groups and roles, shared. Only the state machine of the log changes them.
#[derive(Clone, Default)]
pub struct Directory(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Whether it counts, so that a broker that does without need not lock anything.
    is_on: AtomicBool,
    has_been_on: AtomicBool,
    state: RwLock<State>,
    /// Those of this node's requests that are on their way through the log.
    questions: Mutex<HashMap<u64, Questions>>,
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.read().fmt(f)
    }
}

impl Directory {
    /// Whether users, groups and roles count.
    #[inline]
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(Ordering::Acquire)
    }

    /// Whether they have ever counted.
    #[inline]
    #[must_use]
    pub fn has_been_on(&self) -> bool {
        self.0.has_been_on.load(Ordering::Acquire)
    }

    /// Everything that is known. Held briefly: the log waits for it.
    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        // A reader changes nothing, so what it has left behind is whole.
        self.0.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state: RwLockWriteGuard<'_, State> = self.0.state.write().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        self.0.has_been_on.store(state.settings().has_been_on, Ordering::Release);
        self.0.is_on.store(state.settings().is_on, Ordering::Release);
        result
    }

    /// Applies the commands of a request in order, each for itself.
    pub fn apply(&self, request: u64, commands: Vec<Command>) -> Applied {
        let (audit, questions) = (Audit::of(&commands), self.questions().remove(&request).unwrap_or_default());
        let (outcomes, concerned, told) = self.change(|state| state.apply(commands, &questions));
        Applied { request, outcomes, concerned, audit, told }
    }

    /// Has questions answered while a request is applied here, each behind so many of its commands. So the request is one entry
    /// of the log, and a question sees the changes before it and none behind it. Without any, those before are withdrawn.
    pub fn ask_within(&self, request: u64, questions: Vec<(usize, Query)>) {
        match questions.is_empty() {
            true => self.questions().remove(&request),
            false => self.questions().insert(request, questions),
        };
    }

    /// Answers the questions of a request as things are now.
    pub fn ask<'q>(&self, questions: impl Iterator<Item = &'q Query>) -> Vec<Result<Told, Refusal>> {
        let mut answers = Answers::default();
        questions.for_each(|query| answers.add(&self.read(), query));
        answers.all
    }

    fn questions(&self) -> MutexGuard<'_, HashMap<u64, Questions>> {
        self.0.questions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many rows differ from the tables.
    #[must_use]
    pub fn changed_rows(&self) -> usize {
        self.read().changed_count()
    }

    /// The rows that differ from the tables, by their numbers; `None` for those to delete. They count as written then.
    #[must_use]
    pub fn take_changed_rows(&self) -> Vec<(Id, Option<Row>)> {
        self.change(State::take_changed)
    }

    /// Takes in a row of the tables. False if it does not go with those before.
    #[must_use]
    pub fn restore(&self, id: Id, row: Row) -> bool {
        self.change(|state| state.restore(id, row))
    }

    /// Exchanges what is known with another directory, which nobody else uses. Those who hold this one see the other's.
    pub fn exchange(&self, other: &Self) {
        other.change(|other| self.change(|state| std::mem::swap(state, other)));
    }
}
