//! The retained replays of one connection. Replays that wait for the send window have their own list, because one
//! SUBSCRIBE can start ten thousand, and every acknowledgement checks whether one can continue.

use crate::core::outbound::retained_replay::RetainedReplay;
use std::collections::VecDeque;

/// A connection's pending replays of retained messages, in two FIFO lists: the replays that wait for the send window,
/// and all others. Most connections have no replays.
#[derive(Default)]
pub(crate) struct PendingRetainedReplays(Option<Box<[VecDeque<RetainedReplay>; 2]>>);

impl PendingRetainedReplays {
    fn list_for_replay(&mut self, replay: &RetainedReplay) -> &mut VecDeque<RetainedReplay> {
        &mut self.0.get_or_insert_default()[usize::from(!replay.waits_for_window())]
    }

    pub(crate) fn push_back(&mut self, replay: RetainedReplay) {
        self.list_for_replay(&replay).push_back(replay);
    }

    pub(crate) fn push_front(&mut self, replay: RetainedReplay) {
        self.list_for_replay(&replay).push_front(replay);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|lists| lists.iter().all(VecDeque::is_empty))
    }

    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&RetainedReplay) -> bool) {
        self.0.iter_mut().flat_map(|lists| lists.iter_mut()).for_each(|list| list.retain(&keep));
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut RetainedReplay> {
        self.0.iter_mut().flat_map(|lists| lists.iter_mut()).flatten()
    }

    /// Returns the position of the first replay for which `is_ready` is true. If `has_room` says that the send window
    /// has room, the replays that wait for the window come first.
    pub(crate) fn find_ready_position(
        &self,
        has_room: bool,
        is_ready: impl Fn(&RetainedReplay) -> bool,
    ) -> Option<(usize, usize)> {
        let mut lists = self.0.as_ref()?.iter().enumerate().skip(usize::from(!has_room));
        lists.find_map(|(list, replays)| Some((list, replays.iter().position(&is_ready)?)))
    }

    /// Removes the replay at a position that [`Self::find_ready_position`] returned.
    pub(crate) fn remove(&mut self, (list, at): (usize, usize)) -> Option<RetainedReplay> {
        self.0.as_mut()?[list].remove(at)
    }
}
