//! What checkpoints and snapshots need of the state of a group, be it a shard or the control group.

use crate::backup::ShardTotals;
use nightjar_base::{Change, FrozenRows};
use nightjar_control::Control;
use nightjar_shard::{Shard, Stored, Tables, TablesError};
use std::any::Any;
use std::sync::Arc;

/// A deterministic state machine whose state consists of rows: a shard, or the state of the control group.
pub trait StateMachine: Send {
    /// The index of the last applied entry.
    fn applied(&self) -> u64;
    /// Counts the entry at `index` as applied although it changes nothing.
    fn note_index(&mut self, index: u64);
    /// The net absolute changes since the last freeze.
    ///
    /// # Errors
    /// When the tables cannot be read; then nothing has changed.
    fn freeze(&mut self, tables: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError>;
    /// Makes a later freeze cheaper, by about `work` rows. Returns whether it may begin.
    fn prepare_freeze(&mut self, _work: usize) -> bool {
        true
    }
    /// Begins a freeze in steps: the net changes up to now, whatever is applied later. False if the state is frozen in one step,
    /// with the changes up to then.
    fn begin_freeze(&mut self) -> bool {
        false
    }
    /// A step of about `work` rows. Returns the changes when all are there.
    ///
    /// # Errors
    /// When the tables cannot be read. It goes on with the next call.
    fn continue_freeze(&mut self, tables: &dyn Tables, _work: usize) -> Result<Option<FrozenRows>, TablesError> {
        Ok(Some(self.freeze(tables)?.iter().cloned().collect()))
    }
    /// Called when the frozen changes are in the tables.
    fn thaw(&mut self);
    /// Approximate memory of the changes since the last freeze.
    fn overlay_bytes(&self) -> usize;

    /// The part of it that does not count towards backpressure.
    #[doc(hidden)]
    fn bounded_overlay_bytes(&self) -> usize {
        0
    }

    /// Whether an entry is applied only in part, so that no freeze may begin.
    #[doc(hidden)]
    fn is_within_entry(&self) -> bool {
        false
    }
    /// The messages that it holds, if it holds any.
    fn stored(&self) -> Stored {
        Stored::default()
    }
    /// The same with its sessions, and without what is on its way there.
    fn totals(&self) -> ShardTotals {
        ShardTotals::default()
    }
    /// Resets to the initial state.
    fn clear(&mut self);
    /// Replaces the state with what the tables contain.
    ///
    /// # Errors
    /// When they cannot be read or are damaged; then nothing has changed.
    fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError>;
    /// What reads another state of this group from the tables, which may take long: without this one being locked. Without a
    /// loader the state is reloaded, and others wait meanwhile.
    fn loader(&self) -> Option<Loader> {
        None
    }
    /// Exchanges the state with one that the loader has read.
    fn swap(&mut self, _loaded: &mut LoadedState) {}
}

/// Reads the state that the tables contain.
pub type Loader = Box<dyn Fn(&dyn Tables) -> Result<LoadedState, TablesError> + Send>;
/// A state of the type that the group has.
pub type LoadedState = Box<dyn Any + Send>;

impl StateMachine for Shard {
    fn applied(&self) -> u64 {
        Self::applied(self)
    }

    fn note_index(&mut self, index: u64) {
        Self::note_index(self, index);
    }

    fn freeze(&mut self, tables: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError> {
        Self::freeze(self, tables)
    }

    fn prepare_freeze(&mut self, work: usize) -> bool {
        Self::prepare_freeze(self, work)
    }

    fn begin_freeze(&mut self) -> bool {
        Self::begin_freeze(self);
        true
    }

    fn continue_freeze(&mut self, tables: &dyn Tables, work: usize) -> Result<Option<FrozenRows>, TablesError> {
        Self::continue_freeze(self, tables, work)
    }

    fn thaw(&mut self) {
        Self::thaw(self);
    }

    fn overlay_bytes(&self) -> usize {
        Self::overlay_bytes(self)
    }

    fn bounded_overlay_bytes(&self) -> usize {
        Self::bounded_overlay_bytes(self)
    }

    fn is_within_entry(&self) -> bool {
        self.is_within_op()
    }

    fn stored(&self) -> Stored {
        Self::stored(self)
    }

    fn totals(&self) -> ShardTotals {
        ShardTotals::of(self)
    }

    fn clear(&mut self) {
        Self::clear(self);
    }

    fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError> {
        Self::reload(self, tables)
    }

    fn loader(&self) -> Option<Loader> {
        let group = self.id();
        Some(Box::new(move |tables| Ok(Box::new(Self::load(group, tables)?))))
    }

    fn swap(&mut self, loaded: &mut LoadedState) {
        Self::swap(self, loaded.downcast_mut().expect("a loader reads states of its own type"));
    }
}

impl StateMachine for Control {
    fn applied(&self) -> u64 {
        Self::applied(self)
    }

    fn note_index(&mut self, index: u64) {
        Self::note_index(self, index);
    }

    fn freeze(&mut self, _: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError> {
        Ok(Self::freeze(self))
    }

    fn thaw(&mut self) {
        Self::thaw(self);
    }

    fn overlay_bytes(&self) -> usize {
        Self::overlay_bytes(self)
    }

    fn clear(&mut self) {
        *self = Self::new(self.group());
    }

    fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError> {
        *self = Self::load(self.group(), tables)?;
        Ok(())
    }

    fn loader(&self) -> Option<Loader> {
        let group = self.group();
        Some(Box::new(move |tables| Ok(Box::new(Self::load(group, tables)?))))
    }

    fn swap(&mut self, loaded: &mut LoadedState) {
        std::mem::swap(self, loaded.downcast_mut().expect("a loader reads states of its own type"));
    }
}
