//! The shared handle to the dynamic security state. Only the replicated log's state machine writes through it.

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

/// The result of applying a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The ID of the request.
    pub request: u64,
    /// The outcome of each command.
    pub outcomes: Vec<Result<(), Refusal>>,
    /// The clients that the changes affect.
    pub concerned: Concerned,
    /// The audit record, if the request names its sender.
    pub audit: Option<Audit>,
    /// The results of the request's [queries](Directory::ask_within). Empty except on the node that registered them.
    pub told: Vec<Result<Told, Refusal>>,
}

/// The queries of a request, in order, each with the number of commands before it.
pub(crate) type PositionedQueries = Vec<(usize, Query)>;

/// A shared handle to the users, groups and roles. Only the log's state machine changes them.
#[derive(Clone, Default)]
pub struct Directory(Arc<DirectoryInner>);

#[derive(Default)]
struct DirectoryInner {
    /// A copy of `state.settings.is_on`, so that a broker without dynamic security never takes the lock.
    is_enabled: AtomicBool,
    has_been_on: AtomicBool,
    state: RwLock<State>,
    /// The queries of this node's requests that are proposed but not yet applied, by request ID.
    pending_queries: Mutex<HashMap<u64, PositionedQueries>>,
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.read().fmt(f)
    }
}

impl Directory {
    /// Whether dynamic security is enabled.
    #[inline]
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.is_enabled.load(Ordering::Acquire)
    }

    /// Whether dynamic security has ever been enabled.
    #[inline]
    #[must_use]
    pub fn has_been_on(&self) -> bool {
        self.0.has_been_on.load(Ordering::Acquire)
    }

    /// Locks the state for reading. Hold the guard briefly, because log entries cannot be applied meanwhile.
    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        // Ignore lock poisoning, because a reader cannot leave the state inconsistent.
        self.0.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn modify_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state: RwLockWriteGuard<'_, State> = self.0.state.write().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        self.0.has_been_on.store(state.settings().has_been_on, Ordering::Release);
        self.0.is_enabled.store(state.settings().is_on, Ordering::Release);
        result
    }

    /// Applies the commands of a request in order. Each succeeds or fails independently.
    pub fn apply(&self, request: u64, commands: Vec<Command>) -> Applied {
        let (audit, queries) =
            (Audit::from_request(&commands), self.lock_pending_queries().remove(&request).unwrap_or_default());
        let (outcomes, concerned, told) = self.modify_state(|state| state.apply_commands(commands, &queries));
        Applied { request, outcomes, concerned, audit, told }
    }

    /// Like [`Self::apply`], but refuses all commands if any of the new users cannot be created.
    pub fn add_users(&self, request: u64, commands: Vec<Command>) -> Applied {
        let checked = commands.iter().try_for_each(|command| match command {
            Command::CreateUser(name, details) => self.read().check_new_user(name, details),
            _ => Ok(()),
        });
        let Err(refusal) = checked else { return self.apply(request, commands) };
        let (audit, mut outcomes) = (Audit::from_request(&commands), vec![Err(refusal); commands.len()]);
        // The first command names the sender.
        outcomes[0] = Ok(());
        Applied { request, outcomes, concerned: Concerned::default(), audit, told: Vec::new() }
    }

    /// Registers queries to answer when this node applies `request`, each after the given number of commands. The
    /// request thus needs only one log entry, and each query sees exactly the changes before it. An empty list cancels
    /// the registration.
    pub fn ask_within(&self, request: u64, queries: Vec<(usize, Query)>) {
        match queries.is_empty() {
            true => self.lock_pending_queries().remove(&request),
            false => self.lock_pending_queries().insert(request, queries),
        };
    }

    /// Answers the queries of a request from the current state.
    pub fn ask<'q>(&self, queries: impl Iterator<Item = &'q Query>) -> Vec<Result<Told, Refusal>> {
        let mut answers = Answers::default();
        queries.for_each(|query| answers.answer_query(&self.read(), query));
        answers.results
    }

    fn lock_pending_queries(&self) -> MutexGuard<'_, HashMap<u64, PositionedQueries>> {
        self.0.pending_queries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of rows that have changed since they were last written to the database.
    #[must_use]
    pub fn changed_rows(&self) -> usize {
        self.read().dirty_row_count()
    }

    /// Takes the changed rows by ID, and marks them as written. `None` means that the row must be deleted.
    #[must_use]
    pub fn take_changed_rows(&self) -> Vec<(Id, Option<Row>)> {
        self.modify_state(State::take_dirty_rows)
    }

    /// Loads a row from the database. Returns false if it conflicts with the rows loaded before.
    #[must_use]
    pub fn restore(&self, id: Id, row: Row) -> bool {
        self.modify_state(|state| state.restore_row(id, row))
    }

    /// Swaps the state with that of `other`, which must not be in use. All clones of this handle then see the new
    /// state.
    pub fn exchange(&self, other: &Self) {
        other.modify_state(|other| self.modify_state(|state| std::mem::swap(state, other)));
    }
}
