//! The routes: which nodes have transient subscribers for which filters.
//!
//! Each filter has one entry in the trie, which holds the nodes with a plain subscription and the nodes of each share
//! group. An entry gets its row number when it is first written. The filter's text is stored only in the trie, and is
//! rebuilt from it for writing.

use crate::node::{NodeSet, NodeSlot};
use nightjar_mqtt::topic::{self, Filter};
use nightjar_trie::{Place, Slab, Trie};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Levels of member counts: a node counts as at most `2^(MEMBER_LEVELS - 1)` members.
pub const MEMBER_LEVELS: usize = 7;

/// A shared subscription with transient members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRoute {
    /// `$share/group/filter`.
    pub key: Arc<str>,
    /// The nodes with members, then those with at least two, at least four, and so on. No level is empty.
    pub levels: Vec<NodeSet>,
}

impl GroupRoute {
    /// Puts a node into exactly the first `count` levels. Returns whether that changed anything.
    fn set(&mut self, slot: NodeSlot, count: usize) -> bool {
        self.levels.resize(self.levels.len().max(count), NodeSet::default());
        let mut changed = false;
        for (level, nodes) in self.levels.iter_mut().enumerate() {
            changed |= if level < count { nodes.insert(slot) } else { nodes.remove(slot) };
        }
        self.levels.retain(|nodes| !nodes.is_empty());
        changed
    }
}

/// The routes of a filter.
#[derive(Default)]
pub(crate) struct RouteEntry {
    /// `None` in an unused entry.
    location: Option<Place>,
    /// The entry's row number. Valid only while `parts` is not 0.
    pub(crate) row: u32,
    pub(crate) parts: u16,
    pub(crate) nodes: NodeSet,
    /// Sorted by key.
    #[expect(clippy::box_collection, reason = "few filters have any, and there may be a million filters")]
    groups: Option<Box<Vec<GroupRoute>>>,
}

/// All routes.
#[derive(Default)]
pub(crate) struct Routes {
    trie: Trie,
    entries: Slab<RouteEntry>,
    pub(crate) epoch: u64,
    /// Entries that the next freeze writes.
    pub(crate) dirty: BTreeSet<u32>,
    /// Rows, with their number of parts, that the next freeze deletes.
    pub(crate) deleted_rows: Vec<(u32, u16)>,
    /// All used row numbers are below this.
    pub(crate) next_row: u32,
    /// Free row numbers.
    pub(crate) free_rows: Vec<u32>,
}

/// Shows only counts, since there may be a million filters.
impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes").field("filters", &self.len()).field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl RouteEntry {
    pub(crate) fn groups(&self) -> &[GroupRoute] {
        self.groups.as_ref().map_or(&[], |groups| groups.as_slice())
    }

    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.groups.is_none()
    }

    fn group(&mut self, key: &Arc<str>) -> &mut GroupRoute {
        let groups = self.groups.get_or_insert_default();
        let at = groups.binary_search_by(|group| group.key.cmp(key)).unwrap_or_else(|at| {
            groups.insert(at, GroupRoute { key: Arc::clone(key), levels: Vec::new() });
            at
        });
        &mut groups[at]
    }

    fn remove(&mut self, key: Option<&str>, slot: NodeSlot) -> bool {
        let Some(key) = key else { return self.nodes.remove(slot) };
        let Some(groups) = &mut self.groups else { return false };
        let Some(group) = groups.iter_mut().find(|group| *group.key == *key) else { return false };
        let removed = group.set(slot, 0);
        self.drop_empty_groups();
        removed
    }

    fn remove_everywhere(&mut self, slot: NodeSlot) -> bool {
        let mut removed = self.nodes.remove(slot);
        for group in self.groups.iter_mut().flat_map(|groups| groups.iter_mut()) {
            removed |= group.set(slot, 0);
        }
        self.drop_empty_groups();
        removed
    }

    fn drop_empty_groups(&mut self) {
        let Some(groups) = &mut self.groups else { return };
        groups.retain(|group| !group.levels.is_empty());
        if groups.is_empty() {
            self.groups = None;
        }
    }
}

impl Routes {
    /// Changes the routes of a node. Returns whether that changed anything. Invalid filters are ignored; the node has
    /// refused them already.
    pub(crate) fn change(&mut self, slot: NodeSlot, added: &[Arc<str>], removed: &[Arc<str>]) -> bool {
        let mut changed = false;
        for text in removed {
            changed |= self.remove(text, slot);
        }
        for copies in added.chunk_by(|one, other| one == other) {
            let Ok(filter) = topic::parse_filter(&copies[0]) else { continue };
            let number = self.entry_for(filter.filter);
            let entry = &mut self.entries[number];
            let is_new = match filter.share {
                None => entry.nodes.insert(slot),
                Some(_) => entry.group(&copies[0]).set(slot, copies.len().min(MEMBER_LEVELS)),
            };
            if is_new {
                self.dirty.insert(number);
                changed = true;
            }
        }
        self.epoch += u64::from(changed);
        changed
    }

    /// Removes all routes of a node. Returns whether it had any.
    pub(crate) fn clear(&mut self, slot: NodeSlot) -> bool {
        let mut changed_entries = Vec::new();
        for (number, entry) in (0..).zip(self.entries.iter_mut()) {
            if entry.remove_everywhere(slot) {
                changed_entries.push(number);
            }
        }
        for &number in &changed_entries {
            self.update_entry(number);
        }
        self.compact();
        self.epoch += u64::from(!changed_entries.is_empty());
        !changed_entries.is_empty()
    }

    /// The entry of a filter, created if necessary.
    fn entry_for(&mut self, filter: &str) -> u32 {
        let place = self.trie.make(filter);
        self.trie.slot(place).unwrap_or_else(|| {
            let number = self.entries.insert(RouteEntry { location: Some(place), ..RouteEntry::default() });
            self.trie.set_slot(place, number);
            number
        })
    }

    fn remove(&mut self, text: &str, slot: NodeSlot) -> bool {
        let Ok(Filter { share, filter }) = topic::parse_filter(text) else { return false };
        let Some(number) = self.trie.find(filter).and_then(|place| self.trie.slot(place)) else { return false };
        let removed = self.entries[number].remove(share.map(|_| text), slot);
        if removed {
            self.update_entry(number);
            self.compact();
        }
        removed
    }

    /// Marks a changed entry to be written by the next freeze, or removes it if it has no nodes.
    fn update_entry(&mut self, number: u32) {
        if !self.entries[number].is_empty() {
            self.dirty.insert(number);
            return;
        }
        let entry = self.entries.remove(number);
        self.dirty.remove(&number);
        if entry.parts > 0 {
            self.deleted_rows.push((entry.row, entry.parts));
        }
        if let Some(place) = entry.location {
            self.trie.prune(place);
        }
    }

    /// Frees memory when most of it is unused. The cost is proportional to the removals since the last compaction, so
    /// it is amortized constant.
    fn compact(&mut self) {
        let (live, occupied) = self.trie.fill();
        let (live, occupied) = (live + self.entries.live(), occupied + self.entries.occupied());
        if occupied <= 64 || live >= occupied / 4 {
            return;
        }
        let numbers = self.entries.compact();
        let nodes = self.trie.compact(&numbers);
        for entry in self.entries.iter_mut() {
            entry.location = entry.location.map(|place| place.moved(&nodes));
        }
        self.dirty = self.dirty.iter().map(|&number| numbers[number as usize]).collect();
    }

    fn visit(&self, topic: &str, mut each: impl FnMut(&RouteEntry)) {
        let _ = self.trie.walk(topic, |number| {
            each(&self.entries[number]);
            ControlFlow::Continue(())
        });
    }

    pub(crate) fn nodes_for(&self, topic: &str) -> NodeSet {
        let mut nodes = NodeSet::default();
        self.visit(topic, |entry| nodes = nodes.union(entry.nodes));
        nodes
    }

    pub(crate) fn groups_for(&self, topic: &str, out: &mut Vec<GroupRoute>) {
        self.visit(topic, |entry| out.extend_from_slice(entry.groups()));
    }

    pub(crate) fn filters_of(&self, slot: NodeSlot) -> Vec<String> {
        let mut filters = Vec::new();
        for entry in self.entries.iter() {
            if entry.nodes.contains(slot) {
                filters.extend(self.filter(entry));
            }
            let groups = entry.groups().iter().filter(|group| group.levels[0].contains(slot));
            filters.extend(groups.map(|group| group.key.to_string()));
        }
        filters.sort_unstable();
        filters
    }

    fn filter(&self, entry: &RouteEntry) -> Option<String> {
        entry.location.map(|place| self.trie.filter(place))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.live()
    }

    pub(crate) fn memory(&self) -> usize {
        let group = |group: &GroupRoute| size_of::<GroupRoute>() + group.key.len() + 16 + size_of_val(&*group.levels);
        let groups: usize = self.entries.iter().flat_map(RouteEntry::groups).map(group).sum();
        self.trie.memory() + self.entries.memory() + groups
    }

    /// The row of an entry, assigned if it has none.
    pub(crate) fn row(&mut self, number: u32) -> u32 {
        let entry = &self.entries[number];
        if entry.parts > 0 {
            return entry.row;
        }
        self.free_rows.pop().unwrap_or_else(|| {
            self.next_row += 1;
            self.next_row - 1
        })
    }

    /// The entry of a number in `dirty` and its filter, for writing.
    pub(crate) fn entry_to_write(&mut self, number: u32) -> (&mut RouteEntry, String) {
        let filter = self.filter(&self.entries[number]).unwrap_or_default();
        (&mut self.entries[number], filter)
    }

    /// Restores an entry from a row. `false` if its filter is invalid or has a row already.
    pub(crate) fn restore(
        &mut self,
        row: u32,
        parts: u16,
        filter: &str,
        nodes: NodeSet,
        groups: Vec<(String, NodeSet)>,
    ) -> bool {
        if topic::validate_filter(filter).is_err() {
            return false;
        }
        let number = self.entry_for(filter);
        let entry = &mut self.entries[number];
        if !entry.is_empty() || (nodes.is_empty() && groups.is_empty()) {
            return false;
        }
        (entry.row, entry.parts, entry.nodes) = (row, parts, nodes);
        for (share, nodes) in groups {
            entry.group(&format!("$share/{share}/{filter}").into()).levels.push(nodes);
        }
        self.next_row = self.next_row.max(row.saturating_add(1));
        true
    }
}
