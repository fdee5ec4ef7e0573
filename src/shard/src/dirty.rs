//! Tracks the items that have changed in memory and that a freeze must write to the tables.

/// Whether an item has unwritten changes, and which freeze will write them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dirty {
    /// The item matches its row.
    #[default]
    Clean,
    /// The item changed in this generation. Each freeze starts a new generation. One bit suffices, because at most one
    /// freeze is in progress.
    Changed(bool),
}

impl Dirty {
    /// The mark for the freeze after this one.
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

    /// Begins a new generation. Returns the items for the new freeze to write, and the flag that they have until then.
    pub(crate) fn take(&mut self) -> (Vec<T>, Dirty) {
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
