//! What differs from its rows in the tables.

/// Since which freeze something differs from its row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dirty {
    /// It does not.
    #[default]
    Clean,
    /// Freezes take turns: only the last one may still be under way.
    Since(bool),
}

impl Dirty {
    /// The mark for the freeze after this one.
    pub(crate) fn following(self) -> Self {
        match self {
            Self::Clean => Self::Clean,
            Self::Since(turn) => Self::Since(!turn),
        }
    }
}

/// Things that differ from their rows. A freeze takes those that were noted before it began, and what changes meanwhile is
/// noted for the next one.
#[derive(Debug)]
pub(crate) struct DirtyList<T> {
    noted: Vec<T>,
    turn: bool,
}

impl<T> Default for DirtyList<T> {
    fn default() -> Self {
        Self { noted: Vec::new(), turn: false }
    }
}

impl<T> DirtyList<T> {
    /// Has the next freeze write this thing, whose mark is `dirty`.
    pub(crate) fn note(&mut self, dirty: &mut Dirty, thing: T) {
        if std::mem::replace(dirty, Dirty::Since(self.turn)) != Dirty::Since(self.turn) {
            self.noted.push(thing);
        }
    }

    /// The same for a thing that keeps its mark until the freeze under way has written it.
    pub(crate) fn note_unmarked(&mut self, thing: T) {
        self.noted.push(thing);
    }

    /// A freeze begins. Returns what it writes, and the mark that each of them has until then.
    pub(crate) fn take(&mut self) -> (Vec<T>, Dirty) {
        let mark = Dirty::Since(self.turn);
        self.turn = !self.turn;
        (std::mem::take(&mut self.noted), mark)
    }

    pub(crate) fn noted(&self) -> &[T] {
        &self.noted
    }

    pub(crate) fn len(&self) -> usize {
        self.noted.len()
    }
}
