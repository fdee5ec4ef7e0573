//! Freezing: converts the net result of the applied ops into row changes for a checkpoint.

use crate::codec::{self, BridgeV1, MetaV1, NodeV1, RouteV1};
use crate::control::Control;
use crate::keys::{self, RowKind};
use crate::node::{Node, Stage};
use crate::routes::{GroupRoute, RouteEntry, Routes};
use nightjar_base::{Change, NodeId, parts};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The rows that the next freeze must write, and bookkeeping about the stored rows.
#[derive(Debug, Default)]
pub(crate) struct DirtyRows {
    pub(crate) changed_nodes: BTreeSet<NodeId>,
    pub(crate) placement_changed: bool,
    pub(crate) bridges_changed: bool,
    pub(crate) overrides_changed: bool,
    /// The number of parts in which each node's row is stored.
    pub(crate) node_part_counts: BTreeMap<NodeId, u16>,
    pub(crate) placement_part_count: u16,
    pub(crate) bridges_part_count: u16,
    pub(crate) overrides_part_count: u16,
    /// The applied log index that the last freeze captured for a checkpoint.
    pub(crate) last_frozen_index: u64,
    /// The row changes that were captured for a checkpoint and are not yet known to be written, sorted by key.
    frozen_changes: Arc<Vec<Change>>,
}

impl Control {
    /// Whether any log entry was applied since the state was last frozen for a checkpoint.
    #[must_use]
    pub(crate) fn is_dirty(&self) -> bool {
        self.applied_index != self.dirty_rows.last_frozen_index
    }

    /// The approximate size in bytes of the row changes that the next checkpoint must write.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        (self.dirty_rows.changed_nodes.len() + self.routes.dirty_entries.len() + self.routes.deleted_rows.len()) * 128
    }

    /// Captures the state for a checkpoint. Returns the rows to write or delete since the last freeze, sorted by key.
    /// One of the rows stores the applied index.
    ///
    /// Until [`thaw`](Self::thaw) is called, each further freeze also returns the changes of the previous one.
    pub fn freeze(&mut self) -> Arc<Vec<Change>> {
        if !self.is_dirty() {
            return self.dirty_rows.frozen_changes.clone();
        }
        let mut changes = Vec::new();
        let meta = MetaV1 {
            applied: self.applied_index,
            settings: self.settings,
            protocol: self.protocol_version,
            routes_epoch: self.routes.epoch,
        };
        parts::put(&mut changes, &keys::single_row_key(self.group_number, RowKind::Meta), codec::encode(&meta), 1);
        self.freeze_nodes(&mut changes);
        self.freeze_placement(&mut changes);
        self.freeze_bridges(&mut changes);
        self.freeze_overrides(&mut changes);
        freeze_routes(self.group_number, &mut self.routes, &mut changes);
        self.dirty_rows.last_frozen_index = self.applied_index;

        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        debug_assert!(changes.windows(2).all(|pair| pair[0].key < pair[1].key), "each row changes at most once");
        self.dirty_rows.frozen_changes = Arc::new(Change::overlay(&self.dirty_rows.frozen_changes, changes));
        self.dirty_rows.frozen_changes.clone()
    }

    /// Discards the changes that [`freeze`](Self::freeze) captured. Call this once they are written to the tables.
    pub fn thaw(&mut self) {
        self.dirty_rows.frozen_changes = Arc::default();
    }

    fn freeze_nodes(&mut self, changes: &mut Vec<Change>) {
        for id in std::mem::take(&mut self.dirty_rows.changed_nodes) {
            let Some(node) = self.nodes.get(&id) else { continue };
            let old = self.dirty_rows.node_part_counts.entry(id).or_default();
            *old = parts::put(changes, &keys::node_key(self.group_number, id), codec::encode(&node_row(node)), *old);
        }
    }

    fn freeze_placement(&mut self, changes: &mut Vec<Change>) {
        if std::mem::take(&mut self.dirty_rows.placement_changed) {
            let base = keys::single_row_key(self.group_number, RowKind::Placement);
            let old = &mut self.dirty_rows.placement_part_count;
            *old = parts::put(changes, &base, codec::encode(&self.placement), *old);
        }
    }

    /// Writes all bridges into one row, since there are few.
    fn freeze_bridges(&mut self, changes: &mut Vec<Change>) {
        if std::mem::take(&mut self.dirty_rows.bridges_changed) {
            let row = |(name, bridge): (&Arc<str>, &crate::Bridge)| BridgeV1 {
                name: name.clone(),
                wanted: bridge.wanted_by.0,
                owner: bridge.owner,
                release: bridge.must_release,
            };
            let bridges: Vec<BridgeV1> = self.bridges.iter().map(row).collect();
            let base = keys::single_row_key(self.group_number, RowKind::Bridges);
            let old = &mut self.dirty_rows.bridges_part_count;
            *old = parts::put(changes, &base, codec::encode(&bridges), *old);
        }
    }

    fn freeze_overrides(&mut self, changes: &mut Vec<Change>) {
        if std::mem::take(&mut self.dirty_rows.overrides_changed) {
            let base = keys::single_row_key(self.group_number, RowKind::Overlay);
            let old = &mut self.dirty_rows.overrides_part_count;
            *old = parts::put(changes, &base, codec::encode(&self.overrides), *old);
        }
    }
}

fn node_row(node: &Node) -> NodeV1 {
    NodeV1 {
        slot: node.slot.map(|slot| slot.0),
        stage: match node.stage {
            Stage::Joining => 0,
            Stage::Active => 1,
            Stage::Draining => 2,
            Stage::Gone => 3,
        },
        incarnation: node.incarnation,
        since: node.changed_at,
        name: node.name.clone(),
        address: node.address.clone(),
        client_address: node.client_address.clone(),
        version: node.version,
        past_incarnations: node.past_incarnations.clone(),
    }
}

fn freeze_routes(group: u16, routes: &mut Routes, changes: &mut Vec<Change>) {
    for number in std::mem::take(&mut routes.dirty_entries) {
        let row = routes.row_or_allocate(number);
        let (entry, filter) = routes.entry_to_write(number);
        let value = codec::encode(&route_row(entry, filter));
        entry.row_number = row;
        entry.part_count = parts::put(changes, &keys::route_key(group, row), value, entry.part_count);
    }
    // Free the numbers of deleted rows last, so that this freeze cannot reuse them. A row may change only once per
    // freeze.
    for (row, count) in std::mem::take(&mut routes.deleted_rows) {
        parts::remove(changes, &keys::route_key(group, row), count);
        routes.free_row_numbers.push(row);
    }
}

fn route_row(entry: &RouteEntry, filter: String) -> RouteV1 {
    let share = |key: &str| {
        let rest = key.trim_prefix("$share/");
        rest.split_once('/').map_or(rest, |(share, _)| share).to_owned()
    };
    let levels = |group: &GroupRoute| group.levels.iter().map(|nodes| (share(&group.key), nodes.0)).collect::<Vec<_>>();
    let groups = entry.groups().iter().flat_map(levels).collect();
    RouteV1 { filter, nodes: entry.nodes.0, groups }
}
