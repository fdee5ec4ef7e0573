//! The interface through which checkpoints and snapshots access the state of a shard or of the control group.

use crate::backup::ShardTotals;
use nightjar_base::{Change, FrozenRows};
use nightjar_control::Control;
use nightjar_shard::{FreezeTask, Shard, Stored, Tables, TablesError};
use std::any::Any;
use std::sync::Arc;

/// A deterministic state machine whose state consists of rows: a shard, or the state of the control group.
pub trait StateMachine: Send {
    /// The index of the last applied entry.
    fn applied(&self) -> u64;
    /// Marks the log entry at `index` as applied, without changing the state.
    fn note_index(&mut self, index: u64);
    /// Captures ("freezes") the net changes since the last checkpoint, and returns them as complete row values.
    ///
    /// # Errors
    /// When the tables cannot be read. The state is then unchanged.
    fn freeze(&mut self, tables: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError>;
    /// Prepares the next checkpoint, processing about `work` rows. Returns true when [`Self::begin_freeze`] may be
    /// called.
    fn prepare_freeze(&mut self, _work: usize) -> bool {
        true
    }
    /// Starts capturing the changes for a checkpoint in several steps. The checkpoint then contains the net changes up
    /// to this call, and no later ones. Returns false if this state machine instead captures its changes in a single
    /// call of [`Self::continue_freeze`], which includes all changes up to that call.
    fn begin_freeze(&mut self) -> bool {
        false
    }
    /// Captures about `work` more rows for the checkpoint. Returns the changes once all of them are captured.
    ///
    /// # Errors
    /// When the tables cannot be read. The next call resumes the freeze.
    fn continue_freeze(&mut self, tables: &dyn Tables, _work: usize) -> Result<Option<FrozenRows>, TablesError> {
        Ok(Some(self.freeze(tables)?.iter().cloned().collect()))
    }
    /// Work that the caller should do without the lock, before it continues the freeze.
    fn freeze_task(&self) -> Option<Arc<FreezeTask>> {
        None
    }
    /// Releases the changes captured for a checkpoint. Called once they are written to the tables.
    fn thaw(&mut self);
    /// The approximate memory in bytes used by the changes that no checkpoint has captured yet.
    fn overlay_bytes(&self) -> usize;

    /// The part of [`Self::overlay_bytes`] that does not count towards backpressure.
    fn bounded_overlay_bytes(&self) -> usize {
        0
    }

    /// Whether a log entry is only partly applied. A checkpoint must not start until the entry is complete.
    fn is_within_entry(&self) -> bool {
        false
    }
    /// The protocol version that this state records, or 0 if it records none.
    fn protocol(&self) -> u16 {
        0
    }
    /// The totals of the stored messages, including reservations.
    fn stored(&self) -> Stored {
        Stored::default()
    }
    /// The totals of the sessions, messages and users, excluding reservations.
    fn totals(&self) -> ShardTotals {
        ShardTotals::default()
    }
    /// Resets to the initial state.
    fn clear(&mut self);
    /// Replaces the state with what the tables contain.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged. The state is then unchanged.
    fn reload(&mut self, tables: &dyn Tables) -> Result<(), TablesError>;
    /// Returns a function that loads a new state from the tables without locking this one, because loading can be slow.
    /// Without a loader, [`Self::reload`] runs under the lock.
    fn loader(&self) -> Option<Loader> {
        None
    }
    /// Exchanges the current state with `loaded`, which a [`Loader`] has read from the tables.
    fn swap(&mut self, _loaded: &mut LoadedState) {}
}

/// A function that builds a state machine's state from the tables.
pub type Loader = Box<dyn Fn(&dyn Tables) -> Result<LoadedState, TablesError> + Send>;
/// A type-erased state returned by a [`Loader`].
pub(crate) type LoadedState = Box<dyn Any + Send>;

impl StateMachine for Shard {
    fn protocol(&self) -> u16 {
        Self::protocol(self)
    }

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

    fn freeze_task(&self) -> Option<Arc<FreezeTask>> {
        Self::freeze_task(self)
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
        ShardTotals::from_shard(self)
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
    fn protocol(&self) -> u16 {
        Self::protocol(self)
    }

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
