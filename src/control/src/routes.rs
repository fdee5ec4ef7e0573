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

/// The maximum length of [`GroupRoute::levels`]. A node therefore counts as having at most `2^(MEMBER_LEVELS - 1)`
/// members of a shared subscription.
pub const MEMBER_LEVELS: usize = 7;

/// The route of a shared subscription that has members with transient sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRoute {
    /// `$share/group/filter`.
    pub key: Arc<str>,
    /// Element `n` holds the nodes with at least `2^n` members of the shared subscription. No element is empty.
    pub levels: Vec<NodeSet>,
}

impl GroupRoute {
    /// Puts a node into the first `count` elements of `levels`, and removes it from the rest. Returns whether that
    /// changed anything.
    fn set_level_count(&mut self, slot: NodeSlot, count: usize) -> bool {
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
    /// The filter's position in the trie. `None` if this slab entry is unused.
    trie_position: Option<Place>,
    /// The entry's row number. Valid only while `part_count` is not 0.
    pub(crate) row_number: u32,
    pub(crate) part_count: u16,
    pub(crate) nodes: NodeSet,
    /// The shared subscriptions with this filter, sorted by `$share/group/filter`.
    #[expect(clippy::box_collection, reason = "few filters have any, and there may be a million filters")]
    groups: Option<Box<Vec<GroupRoute>>>,
}

/// The routing table, which maps each topic filter to the nodes that have transient subscribers for it.
#[derive(Default)]
pub(crate) struct Routes {
    trie: Trie,
    entries: Slab<RouteEntry>,
    pub(crate) epoch: u64,
    /// The IDs of the entries that have changed, which the next checkpoint must write.
    pub(crate) dirty_entries: BTreeSet<u32>,
    /// The rows that the next checkpoint must delete, as (row number, number of parts).
    pub(crate) deleted_rows: Vec<(u32, u16)>,
    /// The row number to allocate when none is free. All row numbers in use are below it.
    pub(crate) next_row_number: u32,
    /// Unused row numbers, which are allocated before `next_row_number`.
    pub(crate) free_row_numbers: Vec<u32>,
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

    fn get_or_create_group(&mut self, key: &Arc<str>) -> &mut GroupRoute {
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
        let removed = group.set_level_count(slot, 0);
        self.drop_empty_groups();
        removed
    }

    fn remove_node(&mut self, slot: NodeSlot) -> bool {
        let mut removed = self.nodes.remove(slot);
        for group in self.groups.iter_mut().flat_map(|groups| groups.iter_mut()) {
            removed |= group.set_level_count(slot, 0);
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
    /// Adds and removes routes of a node. Returns whether anything changed. Invalid filters are ignored, because the
    /// node has already refused those subscriptions.
    pub(crate) fn change_node_routes(&mut self, slot: NodeSlot, added: &[Arc<str>], removed: &[Arc<str>]) -> bool {
        let mut changed = false;
        for text in removed {
            changed |= self.remove(text, slot);
        }
        for copies in added.chunk_by(|one, other| one == other) {
            let Ok(filter) = topic::parse_filter(&copies[0]) else { continue };
            let number = self.get_or_create_entry(filter.filter);
            let entry = &mut self.entries[number];
            let is_new = match filter.share {
                None => entry.nodes.insert(slot),
                Some(_) => entry.get_or_create_group(&copies[0]).set_level_count(slot, copies.len().min(MEMBER_LEVELS)),
            };
            if is_new {
                self.dirty_entries.insert(number);
                changed = true;
            }
        }
        self.epoch += u64::from(changed);
        changed
    }

    /// Removes all routes of a node. Returns whether it had any.
    pub(crate) fn remove_node_routes(&mut self, slot: NodeSlot) -> bool {
        let mut changed_entries = Vec::new();
        for (number, entry) in (0..).zip(self.entries.iter_mut()) {
            if entry.remove_node(slot) {
                changed_entries.push(number);
            }
        }
        for &number in &changed_entries {
            self.mark_dirty_or_remove_entry(number);
        }
        self.compact();
        self.epoch += u64::from(!changed_entries.is_empty());
        !changed_entries.is_empty()
    }

    /// Returns the ID of a filter's entry, creating the entry if necessary.
    fn get_or_create_entry(&mut self, filter: &str) -> u32 {
        let place = self.trie.make(filter);
        self.trie.slot(place).unwrap_or_else(|| {
            let number = self.entries.insert(RouteEntry { trie_position: Some(place), ..RouteEntry::default() });
            self.trie.set_slot(place, number);
            number
        })
    }

    fn remove(&mut self, text: &str, slot: NodeSlot) -> bool {
        let Ok(Filter { share, filter }) = topic::parse_filter(text) else { return false };
        let Some(number) = self.trie.find(filter).and_then(|place| self.trie.slot(place)) else { return false };
        let removed = self.entries[number].remove(share.map(|_| text), slot);
        if removed {
            self.mark_dirty_or_remove_entry(number);
            self.compact();
        }
        removed
    }

    /// Marks a changed entry to be written by the next freeze, or removes it if it has no nodes.
    fn mark_dirty_or_remove_entry(&mut self, number: u32) {
        if !self.entries[number].is_empty() {
            self.dirty_entries.insert(number);
            return;
        }
        let entry = self.entries.remove(number);
        self.dirty_entries.remove(&number);
        if entry.part_count > 0 {
            self.deleted_rows.push((entry.row_number, entry.part_count));
        }
        if let Some(place) = entry.trie_position {
            self.trie.prune(place);
        }
    }

    /// Frees the table's memory when most of it is unused. The cost is proportional to the number of removals since the
    /// last compaction, so the amortized cost per removal is constant.
    fn compact(&mut self) {
        let (live, occupied) = self.trie.fill();
        let (live, occupied) = (live + self.entries.live(), occupied + self.entries.occupied());
        if occupied <= 64 || live >= occupied / 4 {
            return;
        }
        let numbers = self.entries.compact();
        let nodes = self.trie.compact(&numbers);
        for entry in self.entries.iter_mut() {
            entry.trie_position = entry.trie_position.map(|place| place.moved(&nodes));
        }
        self.dirty_entries = self.dirty_entries.iter().map(|&number| numbers[number as usize]).collect();
    }

    fn for_each_match(&self, topic: &str, mut each: impl FnMut(&RouteEntry)) {
        let _ = self.trie.walk(topic, |number| {
            each(&self.entries[number]);
            ControlFlow::Continue(())
        });
    }

    pub(crate) fn nodes_for(&self, topic: &str) -> NodeSet {
        let mut nodes = NodeSet::default();
        self.for_each_match(topic, |entry| nodes = nodes.union(entry.nodes));
        nodes
    }

    pub(crate) fn groups_for(&self, topic: &str, out: &mut Vec<GroupRoute>) {
        self.for_each_match(topic, |entry| out.extend_from_slice(entry.groups()));
    }

    pub(crate) fn filters_of(&self, slot: NodeSlot) -> Vec<String> {
        let mut filters = Vec::new();
        for entry in self.entries.iter() {
            if entry.nodes.contains(slot) {
                filters.extend(self.filter_text(entry));
            }
            let groups = entry.groups().iter().filter(|group| group.levels[0].contains(slot));
            filters.extend(groups.map(|group| group.key.to_string()));
        }
        filters.sort_unstable();
        filters
    }

    fn filter_text(&self, entry: &RouteEntry) -> Option<String> {
        entry.trie_position.map(|place| self.trie.filter(place))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.live()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let group = |group: &GroupRoute| size_of::<GroupRoute>() + group.key.len() + 16 + size_of_val(&*group.levels);
        let groups: usize = self.entries.iter().flat_map(RouteEntry::groups).map(group).sum();
        self.trie.memory() + self.entries.memory() + groups
    }

    /// Returns the number of the row that stores an entry. Allocates a free number if the entry has never been written.
    pub(crate) fn row_or_allocate(&mut self, entry_id: u32) -> u32 {
        let entry = &self.entries[entry_id];
        if entry.part_count > 0 {
            return entry.row_number;
        }
        self.free_row_numbers.pop().unwrap_or_else(|| {
            self.next_row_number += 1;
            self.next_row_number - 1
        })
    }

    /// Returns an entry together with its filter text, for encoding the entry's row.
    pub(crate) fn entry_to_write(&mut self, number: u32) -> (&mut RouteEntry, String) {
        let filter = self.filter_text(&self.entries[number]).unwrap_or_default();
        (&mut self.entries[number], filter)
    }

    /// Restores an entry from a row. Returns false if the filter is invalid or already loaded, or the row has no nodes.
    pub(crate) fn restore_entry(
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
        let number = self.get_or_create_entry(filter);
        let entry = &mut self.entries[number];
        if !entry.is_empty() || (nodes.is_empty() && groups.is_empty()) {
            return false;
        }
        (entry.row_number, entry.part_count, entry.nodes) = (row, parts, nodes);
        for (share, nodes) in groups {
            entry.get_or_create_group(&format!("$share/{share}/{filter}").into()).levels.push(nodes);
        }
        self.next_row_number = self.next_row_number.max(row.saturating_add(1));
        true
    }
}
