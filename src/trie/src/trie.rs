//! The trie of topic filters, which maps filters to slots and finds the slots that match a topic.

use crate::levels::Levels;
use crate::slab::{NONE, Slab};
use crate::table::PartitionedTable;
use hashbrown::DefaultHashBuilder;
use smallvec::SmallVec;
use std::hash::BuildHasher;
use std::ops::ControlFlow;

const ROOT_NODE_NUMBER: u32 = 0;

/// The [`Node::level`] value of a `+` node. The parent links to such a node through `plus_wildcard_child`, not through
/// the edge table.
const PLUS_WILDCARD_LEVEL: u32 = u32::MAX - 1;

/// A trie node, which represents one prefix of the filters. Its links and slots are numbers, or `NONE` if absent.
struct Node {
    parent: u32,
    level: u32,
    plus_wildcard_child: u32,
    /// The number of children in the edge table, which excludes `plus_wildcard_child`.
    child_count: u32,
    /// The slot of the filter that ends here.
    exact_filter_slot: u32,
    /// The slot of the filter that is this prefix followed by `/#`.
    multi_level_slot: u32,
}

impl Default for Node {
    fn default() -> Self {
        Self {
            parent: NONE,
            level: NONE,
            plus_wildcard_child: NONE,
            child_count: 0,
            exact_filter_slot: NONE,
            multi_level_slot: NONE,
        }
    }
}

/// The position of a filter in the trie: a node, and whether the filter ends with `#`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    node: u32,
    ends_with_hash: bool,
}

impl Place {
    /// Translates the position after [`Trie::compact`], which returned `nodes`.
    #[must_use]
    pub fn moved(self, nodes: &[u32]) -> Self {
        Self { node: nodes[self.node as usize], ..self }
    }
}

impl Default for Trie {
    fn default() -> Self {
        Self::new()
    }
}

/// Maps topic filters to slot numbers.
pub struct Trie {
    nodes: Slab<Node>,
    levels: Levels,
    /// Indexes nodes by (parent, level). The table stores only node numbers, and reads the key from the node.
    edges: PartitionedTable,
    hasher: DefaultHashBuilder,
}

#[inline]
fn edge_hash(hasher: &DefaultHashBuilder, parent: u32, level: u32) -> u64 {
    hasher.hash_one(u64::from(parent) << 32 | u64::from(level))
}

/// Splits `filter` into the levels that become nodes, and whether it ends with `#`.
fn parse_filter(filter: &str) -> (impl Iterator<Item = &str>, bool) {
    let (levels, multi) = match filter.strip_suffix('#') {
        Some("") => (None, true),
        Some(rest) => rest.strip_suffix('/').map_or((Some(filter), false), |levels| (Some(levels), true)),
        None => (Some(filter), false),
    };
    (split_levels(levels), multi)
}

/// Splits `rest` into topic levels. For short strings like these, this is several times faster than `str::split`.
fn split_levels(mut rest: Option<&str>) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let text = rest.take()?;
        let end = text.bytes().position(|byte| byte == b'/').unwrap_or(text.len());
        rest = text.get(end + 1..);
        Some(&text[..end])
    })
}

impl Trie {
    /// Creates an empty trie.
    #[must_use]
    pub fn new() -> Self {
        let mut nodes = Slab::new();
        nodes.insert(Node::default());
        Self { nodes, levels: Levels::new(), edges: PartitionedTable::default(), hasher: DefaultHashBuilder::default() }
    }

    #[inline]
    fn child(&self, parent: u32, level: u32) -> Option<u32> {
        let same = |&number: &u32| self.nodes[number].parent == parent && self.nodes[number].level == level;
        self.edges.find(edge_hash(&self.hasher, parent, level), same)
    }

    /// The position of `filter`, if its nodes exist.
    #[must_use]
    pub fn find(&self, filter: &str) -> Option<Place> {
        let (levels, multi) = parse_filter(filter);
        let mut node = ROOT_NODE_NUMBER;
        for text in levels {
            node = match text {
                "+" => Some(self.nodes[node].plus_wildcard_child).filter(|&plus| plus != NONE)?,
                _ => self.child(node, self.levels.find(text)?)?,
            };
        }
        Some(Place { node, ends_with_hash: multi })
    }

    /// Returns the position of `filter`, creating its nodes if necessary. If the position has no slot, the caller must
    /// either set a slot or prune the position.
    pub fn make(&mut self, filter: &str) -> Place {
        let (levels, multi) = parse_filter(filter);
        let mut node = ROOT_NODE_NUMBER;
        for text in levels {
            node = if text == "+" { self.get_or_create_plus(node) } else { self.get_or_create_child(node, text) };
        }
        Place { node, ends_with_hash: multi }
    }

    fn get_or_create_plus(&mut self, parent: u32) -> u32 {
        if self.nodes[parent].plus_wildcard_child == NONE {
            let number = self.nodes.insert(Node { parent, level: PLUS_WILDCARD_LEVEL, ..Node::default() });
            self.nodes[parent].plus_wildcard_child = number;
        }
        self.nodes[parent].plus_wildcard_child
    }

    fn get_or_create_child(&mut self, parent: u32, text: &str) -> u32 {
        let level = self.levels.intern(text);
        if let Some(child) = self.child(parent, level) {
            return child;
        }
        self.levels.add_reference(level);
        self.nodes[parent].child_count += 1;
        let number = self.nodes.insert(Node { parent, level, ..Node::default() });
        self.add_edge(number);
        number
    }

    fn add_edge(&mut self, number: u32) {
        let (nodes, hasher) = (&self.nodes, &self.hasher);
        let hash = |&number: &u32| edge_hash(hasher, nodes[number].parent, nodes[number].level);
        self.edges.insert(number, hash);
    }

    /// The slot number that is stored for the filter at `place`, if any.
    #[must_use]
    pub fn slot(&self, place: Place) -> Option<u32> {
        let node = &self.nodes[place.node];
        Some(if place.ends_with_hash { node.multi_level_slot } else { node.exact_filter_slot })
            .filter(|&slot| slot != NONE)
    }

    /// Sets the slot at `place`.
    pub fn set_slot(&mut self, place: Place, slot: u32) {
        let node = &mut self.nodes[place.node];
        *(if place.ends_with_hash { &mut node.multi_level_slot } else { &mut node.exact_filter_slot }) = slot;
    }

    /// Clears the slot at `place`, and removes the nodes that no filter uses any more.
    pub fn prune(&mut self, place: Place) {
        self.set_slot(place, NONE);
        let mut number = place.node;
        while number != ROOT_NODE_NUMBER {
            let node = &self.nodes[number];
            if node.exact_filter_slot != NONE
                || node.multi_level_slot != NONE
                || node.plus_wildcard_child != NONE
                || node.child_count > 0
            {
                return;
            }
            let (parent, level) = (node.parent, node.level);
            if level == PLUS_WILDCARD_LEVEL {
                self.nodes[parent].plus_wildcard_child = NONE;
            } else {
                let hash = edge_hash(&self.hasher, parent, level);
                self.edges.remove(hash, number);
                self.nodes[parent].child_count -= 1;
                self.levels.drop_reference(level);
            }
            self.nodes.remove(number);
            number = parent;
        }
    }

    /// Calls `visit` with the slot of every filter that matches `topic`, shorter filters first. Stops when `visit`
    /// returns `Break`.
    ///
    /// The active nodes are the nodes whose prefix matches the topic so far. Each leads to at most two active nodes at
    /// the next level, and none is active twice, so their number never exceeds the number of distinct filter prefixes
    /// of that length.
    pub fn walk(&self, topic: &str, mut visit: impl FnMut(u32) -> ControlFlow<()>) -> ControlFlow<()> {
        let mut active: SmallVec<u32, 16> = SmallVec::inline([ROOT_NODE_NUMBER]);
        let mut next: SmallVec<u32, 16> = SmallVec::new();
        // [MQTT-4.7.2-1]: no filter that begins with a wildcard matches a topic that begins with `$`.
        let mut wildcards = !topic.starts_with('$');
        for text in split_levels(Some(topic)) {
            let mut level = None;
            for &number in &active {
                let node = &self.nodes[number];
                if wildcards && node.multi_level_slot != NONE {
                    visit(node.multi_level_slot)?;
                }
                if wildcards && node.plus_wildcard_child != NONE {
                    next.push(node.plus_wildcard_child);
                }
                if node.child_count > 0
                    && let Some(level) = *level.get_or_insert_with(|| self.levels.find(text))
                    && let Some(child) = self.child(number, level)
                {
                    next.push(child);
                }
            }
            if next.is_empty() {
                return ControlFlow::Continue(());
            }
            std::mem::swap(&mut active, &mut next);
            next.clear();
            wildcards = true;
        }
        for &number in &active {
            let node = &self.nodes[number];
            // `#` includes its parent level (section 4.7.1.2): "a/#" matches "a".
            for slot in [node.multi_level_slot, node.exact_filter_slot] {
                if slot != NONE {
                    visit(slot)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Rebuilds the text of the filter at `place`.
    #[must_use]
    pub fn filter(&self, place: Place) -> String {
        let mut levels: SmallVec<&str, 16> = SmallVec::new();
        if place.ends_with_hash {
            levels.push("#");
        }
        let mut number = place.node;
        while number != ROOT_NODE_NUMBER {
            let node = &self.nodes[number];
            levels.push(if node.level == PLUS_WILDCARD_LEVEL { "+" } else { self.levels.text(node.level) });
            number = node.parent;
        }
        levels.reverse();
        levels.join("/")
    }

    /// How many nodes there are, the root included.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.nodes.live()
    }

    /// Returns the number of nodes and levels that are in use, followed by the number that are allocated.
    #[must_use]
    pub fn fill(&self) -> (usize, usize) {
        (self.nodes.live() + self.levels.live_count(), self.nodes.occupied() + self.levels.allocated_count())
    }

    /// The approximate memory use in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.nodes.memory() + self.levels.memory_bytes() + self.edges.allocation_size()
    }

    /// Frees unused memory and renumbers the nodes. `slots` maps old slot numbers to new ones, or is empty to keep
    /// them. All existing positions become invalid, and must be translated by passing the result to [`Place::moved`].
    pub fn compact(&mut self, slots: &[u32]) -> Vec<u32> {
        let levels = self.levels.compact();
        let nodes = self.nodes.compact();
        // `NONE` and `PLUS_WILDCARD_LEVEL` are out of range for every mapping, so they stay unchanged.
        let renumber = |number: &mut u32, moved: &[u32]| {
            if let Some(&new) = moved.get(*number as usize) {
                *number = new;
            }
        };
        for node in self.nodes.iter_mut() {
            renumber(&mut node.parent, &nodes);
            renumber(&mut node.plus_wildcard_child, &nodes);
            renumber(&mut node.level, &levels);
            renumber(&mut node.exact_filter_slot, slots);
            renumber(&mut node.multi_level_slot, slots);
        }
        let live = u32::try_from(self.nodes.live()).expect("nodes are numbered by u32");
        let edges = (ROOT_NODE_NUMBER + 1..live).filter(|&number| self.nodes[number].level != PLUS_WILDCARD_LEVEL);
        let edges: Vec<u32> = edges.collect();
        self.edges = PartitionedTable::default();
        for number in edges {
            self.add_edge(number);
        }
        nodes
    }
}
