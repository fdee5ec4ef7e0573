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
    /// The dirty flag for the generation after this one. The following freeze writes the items that have that flag.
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
    current_generation_bit: bool,
}

impl<T> Default for DirtyList<T> {
    fn default() -> Self {
        Self { items: Vec::new(), current_generation_bit: false }
    }
}

impl<T> DirtyList<T> {
    /// Marks `item` for the next freeze, and updates its `dirty` flag.
    pub(crate) fn mark_dirty(&mut self, dirty: &mut Dirty, item: T) {
        if std::mem::replace(dirty, Dirty::Changed(self.current_generation_bit))
            != Dirty::Changed(self.current_generation_bit)
        {
            self.items.push(item);
        }
    }

    /// Adds an item for the next freeze, but leaves its dirty flag unchanged, because the freeze in progress has yet to
    /// write the item.
    pub(crate) fn push_without_setting_flag(&mut self, item: T) {
        self.items.push(item);
    }

    /// Begins a new generation. Returns the items that the new freeze must write, and the dirty flag that they have
    /// until they are written.
    pub(crate) fn take_for_freeze(&mut self) -> (Vec<T>, Dirty) {
        let mark = Dirty::Changed(self.current_generation_bit);
        self.current_generation_bit = !self.current_generation_bit;
        (std::mem::take(&mut self.items), mark)
    }

    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }
}
