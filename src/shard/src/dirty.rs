//! Tracks the items that have changed in memory and that a freeze must write to the tables.

/// Whether an item has unwritten changes, and which freeze will write them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dirty {
    /// The item has no unwritten changes.
    #[default]
    Clean,
    /// The item has changed. The value is the generation of the change, and each freeze starts a new generation. One
    /// bit suffices, because at most one freeze is in progress.
    Changed(bool),
}

impl Dirty {
    /// The flag of an item that changed one generation later, and that the following freeze therefore writes.
    pub(crate) fn next_generation(self) -> Self {
        match self {
            Self::Clean => Self::Clean,
            Self::Changed(generation) => Self::Changed(!generation),
        }
    }
}

/// The items with unwritten changes. A freeze takes the items that were marked before it began. Later changes are left
/// to the next freeze.
#[derive(Debug)]
pub(crate) struct DirtyList<T> {
    items: Vec<T>,
    generation: bool,
}

impl<T> Default for DirtyList<T> {
    fn default() -> Self {
        Self { items: Vec::new(), generation: false }
    }
}

impl<T> DirtyList<T> {
    /// Marks `item` for the next freeze, and updates its `dirty` flag.
    pub(crate) fn mark(&mut self, dirty: &mut Dirty, item: T) {
        if std::mem::replace(dirty, Dirty::Changed(self.generation)) != Dirty::Changed(self.generation) {
            self.items.push(item);
        }
    }

    /// Adds an item for the next freeze without updating its flag, because the freeze in progress has yet to write it.
    pub(crate) fn push_unmarked(&mut self, item: T) {
        self.items.push(item);
    }

    /// Begins a new generation. Returns the items that the new freeze must write, and the dirty flag that they have
    /// until they are written.
    pub(crate) fn take_for_freeze(&mut self) -> (Vec<T>, Dirty) {
        let mark = Dirty::Changed(self.generation);
        self.generation = !self.generation;
        (std::mem::take(&mut self.items), mark)
    }

    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }
}
