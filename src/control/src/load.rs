//! Loads the state with one scan of the group's rows.

use crate::bridges::Bridge;
use crate::codec::{self, BridgeV1, MetaV1, NodeV1, RouteV1};
use crate::control::Control;
use crate::keys::{self, RowKind};
use crate::node::{MAX_NODES, Node, NodeSet, NodeSlot, Stage};
use crate::placement::Placement;
use nightjar_base::{NodeId, Tables, TablesError, parts};

impl Control {
    /// Loads the state from the tables with one scan.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn load(group: u16, tables: &dyn Tables) -> Result<Self, TablesError> {
        let mut control = Self::new(group);
        let (from, to) = keys::key_range(group);
        parts::scan(tables, &from, &to, &mut |base, value, parts| control.restore_row(base, value, parts))?;
        Ok(control)
    }

    fn restore_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let kind = base.get(2).and_then(|&kind| RowKind::from_u8(kind));
        let Some(kind) = kind.filter(|kind| kind.key_length_without_part() == base.len()) else {
            return Err(TablesError::corrupt(base, "unknown key"));
        };
        match kind {
            RowKind::Meta => self.restore_meta(codec::decode(base, value)?),
            RowKind::Node => self.restore_node(base, codec::decode(base, value)?, parts)?,
            RowKind::Placement => {
                let placement: Placement = codec::decode(base, value)?;
                (self.placement, self.dirty_rows.placement_part_count) = (placement, parts);
            }
            RowKind::Overlay => {
                (self.overrides, self.dirty_rows.overrides_part_count) = (codec::decode(base, value)?, parts)
            }
            RowKind::Bridges => self.restore_bridges(base, codec::decode(base, value)?, parts)?,
            RowKind::Route => self.restore_route(base, codec::decode(base, value)?, parts)?,
        }
        Ok(())
    }

    fn restore_meta(&mut self, meta: MetaV1) {
        (self.applied_index, self.dirty_rows.last_frozen_index) = (meta.applied, meta.applied);
        (self.settings, self.protocol_version) = (meta.settings, meta.protocol);
        self.routes.epoch = meta.routes_epoch;
    }

    fn restore_node(&mut self, base: &[u8], row: NodeV1, parts: u16) -> Result<(), TablesError> {
        let id = NodeId(keys::trailing_number(base));
        let stage = match row.stage {
            0 => Stage::Joining,
            1 => Stage::Active,
            2 => Stage::Draining,
            3 => Stage::Gone,
            stage => return Err(TablesError::corrupt(base, format_args!("unknown stage {stage}"))),
        };
        let slot = row.slot.map(NodeSlot);
        if slot.is_some_and(|slot| usize::from(slot.0) >= MAX_NODES || self.node_at(slot).is_some()) {
            return Err(TablesError::corrupt(base, "another node has the same slot"));
        }
        if slot.is_some() == (stage == Stage::Gone) {
            return Err(TablesError::corrupt(base, "a node must have a slot unless it has left"));
        }
        let node = Node {
            id,
            slot,
            stage,
            incarnation: row.incarnation,
            changed_at: row.since,
            name: row.name,
            address: row.address,
            client_address: row.client_address,
            version: row.version,
            past_incarnations: row.past_incarnations,
        };
        self.nodes.insert(id, node);
        self.dirty_rows.node_part_counts.insert(id, parts);
        Ok(())
    }

    fn restore_bridges(&mut self, base: &[u8], rows: Vec<BridgeV1>, parts: u16) -> Result<(), TablesError> {
        for row in rows {
            let bridge = Bridge {
                wanted_by: self.decode_node_set(base, row.wanted)?,
                owner: row.owner,
                must_release: row.release,
            };
            self.bridges.insert(row.name, bridge);
        }
        self.dirty_rows.bridges_part_count = parts;
        Ok(())
    }

    fn restore_route(&mut self, base: &[u8], row: RouteV1, parts: u16) -> Result<(), TablesError> {
        let nodes = self.decode_node_set(base, row.nodes)?;
        let mut groups = Vec::with_capacity(row.groups.len());
        for (share, nodes) in row.groups {
            groups.push((share, self.decode_node_set(base, nodes)?));
        }
        let number = u32::try_from(keys::trailing_number(base)).expect("the key of a route ends with 32 bits");
        if !self.routes.restore_entry(number, parts, &row.filter, nodes, groups) {
            return Err(TablesError::corrupt(base, "its filter is invalid, has another row, or has no nodes"));
        }
        Ok(())
    }

    /// Decodes a set of nodes, all of which must exist.
    fn decode_node_set(&self, base: &[u8], bits: u64) -> Result<NodeSet, TablesError> {
        let set = NodeSet(bits);
        if set.intersection(self.slots()) != set {
            return Err(TablesError::corrupt(base, "it names a node that does not exist"));
        }
        Ok(set)
    }
}
