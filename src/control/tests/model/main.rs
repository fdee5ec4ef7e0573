//! Applies random ops to replicas that freeze, crash and reload at random times, and compares them with each other and
//! with a simple model of the routes.
#![allow(clippy::unwrap_used, unreachable_pub, missing_docs)]

mod random;

use nightjar_base::{Change, IncarnationId, NodeId, Wall};
use nightjar_control::{
    Bridge, BridgeOverrides, Control, ControlEffect, ControlOp, GroupRoute, Node, Owner, Placement, Settings,
};
use nightjar_mqtt::topic;
use proptest::prelude::*;
use random::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const CONTROL_GROUP_NUMBER: u16 = 16;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The control state that is observable through the public API, for comparing replicas.
#[derive(Debug, PartialEq)]
struct ObservableState {
    applied_index: u64,
    settings: Option<Settings>,
    protocol: u16,
    nodes: Vec<Node>,
    placement: Placement,
    plan: Placement,
    bridges: Vec<(Arc<str>, Bridge)>,
    overlay: BridgeOverrides,
    routes_epoch: u64,
    routes: BTreeMap<IncarnationId, Vec<String>>,
    filter_count: usize,
}

fn observable_state(control: &Control) -> ObservableState {
    let routes = |node: &Node| Some((node.incarnation()?, control.routes_of(node.slot()?)));
    ObservableState {
        applied_index: control.applied(),
        settings: control.settings().copied(),
        protocol: control.protocol(),
        nodes: control.nodes().cloned().collect(),
        placement: control.placement().clone(),
        plan: control.plan(&[].into(), &[].into()),
        bridges: control.bridges().map(|(name, bridge)| (name.clone(), *bridge)).collect(),
        overlay: control.overlay().clone(),
        routes_epoch: control.routes_epoch(),
        routes: control.nodes().filter_map(routes).collect(),
        filter_count: control.route_count(),
    }
}

/// A replica with its tables and the ops since its last checkpoint.
struct Replica {
    control: Control,
    tables: Rows,
    unwritten_changes: Arc<Vec<Change>>,
    has_merged_freezes: bool,
    journal: Vec<(u64, ControlOp)>,
}

impl Replica {
    fn new() -> Self {
        let mut tables = Rows::new();
        // Add rows of other Raft groups with adjacent keys. Loading must never read them.
        tables.insert(vec![0, 15, 1, 0, 0], vec![99]);
        tables.insert(vec![0, 17], vec![99]);
        Self {
            control: Control::new(CONTROL_GROUP_NUMBER),
            tables,
            unwritten_changes: Arc::default(),
            has_merged_freezes: false,
            journal: Vec::new(),
        }
    }

    fn apply(&mut self, index: u64, op: ControlOp) -> Vec<ControlEffect> {
        let mut effects = Vec::new();
        self.journal.push((index, op.clone()));
        self.control.apply(index, op, &mut effects);
        effects
    }

    fn freeze(&mut self) {
        self.has_merged_freezes = !self.unwritten_changes.is_empty();
        self.unwritten_changes = self.control.freeze();
        self.journal.clear();
    }

    /// Writes the frozen changes to the tables, which completes the checkpoint.
    fn write_checkpoint(&mut self) {
        for change in self.unwritten_changes.iter() {
            assert!(change.key.starts_with(&CONTROL_GROUP_NUMBER.to_be_bytes()));
            match &change.value {
                Some(value) => {
                    assert!(value.len() <= 16 * 1024);
                    self.tables.insert(change.key.clone(), value.clone());
                }
                None => {
                    let existed = self.tables.remove(&change.key).is_some();
                    assert!(existed || self.has_merged_freezes, "only rows that are there are removed");
                }
            }
        }
        self.unwritten_changes = Arc::default();
        self.control.thaw();
    }

    /// Simulates a crash and recovery. Recovery first completes any checkpoint that was already durable.
    fn crash_and_recover(&mut self) {
        self.write_checkpoint();
        self.control = Control::load(CONTROL_GROUP_NUMBER, &self.tables).unwrap();
        for (index, op) in &self.journal {
            self.control.apply(*index, op.clone(), &mut Vec::new());
        }
    }
}

struct Harness {
    rng: Rng,
    replicas: [Replica; 3],
    last_log_index: u64,
    now_ms: u64,
    /// The expected filters of each running process.
    routes: BTreeMap<IncarnationId, BTreeSet<Arc<str>>>,
    bridge_owners: BTreeMap<Arc<str>, Owner>,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let replicas = std::array::from_fn(|_| Replica::new());
        Self {
            rng: Rng(seed | 1),
            replicas,
            last_log_index: 0,
            now_ms: 0,
            routes: BTreeMap::new(),
            bridge_owners: BTreeMap::new(),
        }
    }

    fn random_step(&mut self) {
        // Pick the second or third replica, because the first one is the reference and never freezes.
        let which = 1 + self.rng.below(2) as usize;
        match self.rng.below(40) {
            0 => self.replicas[which].freeze(),
            1 => self.replicas[which].write_checkpoint(),
            2 if self.rng.one_in(3) => self.replicas[which].crash_and_recover(),
            3 => self.check_topic_routing(),
            _ => self.apply(),
        }
    }

    fn apply(&mut self) {
        self.last_log_index += 1;
        self.now_ms += self.rng.below(300);
        let op = random::op(&mut self.rng, &self.replicas[0].control, Wall(self.now_ms));
        assert_eq!(ControlOp::decode(&op.encode().unwrap()).as_ref(), Ok(&op));
        let epoch = self.replicas[0].control.routes_epoch();
        let effects = self.replicas[0].apply(self.last_log_index, op.clone());
        for other in &mut self.replicas[1..] {
            assert_eq!(other.apply(self.last_log_index, op.clone()), effects);
        }
        let changed = effects.contains(&ControlEffect::RoutesChanged);
        assert_eq!(self.replicas[0].control.routes_epoch() > epoch, changed);
        self.update_expected_routes(&op, &effects);
        self.check_bridges(&op, &effects);
    }

    fn update_expected_routes(&mut self, op: &ControlOp, effects: &[ControlEffect]) {
        for effect in effects {
            if let ControlEffect::IncarnationDown { incarnation, .. } = effect {
                self.routes.remove(incarnation);
            }
        }
        let ControlOp::Routes { incarnation, added, removed } = op else { return };
        if self.replicas[0].control.node_of(*incarnation).is_none() {
            return;
        }
        let filters = self.routes.entry(*incarnation).or_default();
        filters.retain(|filter| !removed.contains(filter));
        filters.extend(added.iter().filter(|filter| topic::parse_filter(filter).is_ok()).cloned());
    }

    /// Asserts that a bridge changes its owner only after the owner's process has ended or has released the bridge.
    fn check_bridges(&mut self, op: &ControlOp, effects: &[ControlEffect]) {
        for effect in effects {
            let ControlEffect::BridgesChanged { name, owner, .. } = effect else { continue };
            if let Some(old) = self.bridge_owners.get(name).filter(|old| Some(**old) != *owner) {
                let over = ControlEffect::IncarnationDown { incarnation: old.incarnation, node: old.node };
                let released = ControlOp::BridgeReleased { name: name.clone(), incarnation: old.incarnation };
                assert!(effects.contains(&over) || *op == released, "{old:?} lost {name} by {op:?}");
            }
            match owner {
                Some(owner) => drop(self.bridge_owners.insert(name.clone(), *owner)),
                None => drop(self.bridge_owners.remove(name)),
            }
        }
        let control = &self.replicas[0].control;
        let owned = control.bridges().filter_map(|(name, bridge)| Some((name.clone(), bridge.owner()?)));
        assert_eq!(owned.collect::<BTreeMap<_, _>>(), self.bridge_owners);
        for (name, bridge) in control.bridges() {
            let can_run = control.nodes_in(bridge.wanted()).any(Node::is_serving);
            assert!(!can_run || bridge.owner().is_some(), "{name} could run");
        }
    }

    fn check_topic_routing(&mut self) {
        let control = &self.replicas[self.rng.below(3) as usize].control;
        for _ in 0..5 {
            let topic = random::topic(&mut self.rng);
            let mut nodes = BTreeSet::new();
            let mut groups: BTreeMap<Arc<str>, BTreeSet<NodeId>> = BTreeMap::new();
            for (incarnation, filters) in &self.routes {
                let id = control.node_of(*incarnation).unwrap().id();
                for text in filters {
                    let filter = topic::parse_filter(text).unwrap();
                    if !topic::matches(filter.filter, &topic) {
                    } else if filter.share.is_some() {
                        groups.entry(text.clone()).or_default().insert(id);
                    } else {
                        nodes.insert(id);
                    }
                }
            }
            let ids = |set| control.nodes_in(set).map(Node::id).collect::<BTreeSet<_>>();
            assert_eq!(ids(control.nodes_for(&topic)), nodes, "{topic}");
            let mut found = Vec::new();
            control.groups_for(&topic, &mut found);
            let count = found.len();
            let found: BTreeMap<_, _> =
                found.into_iter().map(|GroupRoute { key, levels }| (key, ids(levels[0]))).collect();
            assert_eq!((found.len(), found), (count, groups), "{topic}");
        }
    }

    fn check_all_replicas(&mut self) {
        self.check_topic_routing();
        let first = observable_state(&self.replicas[0].control);
        for other in &self.replicas[1..] {
            assert_eq!(observable_state(&other.control), first);
        }
        for (incarnation, filters) in &first.routes {
            let wanted: Vec<String> =
                self.routes.get(incarnation).into_iter().flatten().map(ToString::to_string).collect();
            assert_eq!(*filters, wanted);
        }
        assert!(self.routes.keys().all(|incarnation| first.routes.contains_key(incarnation)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn short_runs_agree(seed in any::<u64>(), steps in 20_usize..200) {
        let mut harness = Harness::new(seed);
        for _ in 0..steps {
            harness.random_step();
        }
        harness.check_all_replicas();
        harness.replicas[1].crash_and_recover();
        harness.replicas[2].crash_and_recover();
        harness.check_all_replicas();
    }
}

#[test]
fn a_long_run_agrees() {
    let mut harness = Harness::new(0x5eed);
    for _ in 0..30_000 {
        harness.random_step();
    }
    harness.replicas[1].crash_and_recover();
    harness.check_all_replicas();
}

/// When all incarnations have ended, no route row is left.
#[test]
fn ending_all_incarnations_leaves_no_route_rows() {
    let mut harness = Harness::new(77);
    for _ in 0..3_000 {
        harness.random_step();
    }
    let incarnations: Vec<(NodeId, IncarnationId)> =
        harness.replicas[0].control.nodes().filter_map(|node| Some((node.id(), node.incarnation()?))).collect();
    let replica = &mut harness.replicas[1];
    for (id, incarnation) in incarnations {
        harness.last_log_index += 1;
        replica.apply(harness.last_log_index, ControlOp::NodeDown { id, incarnation, now: Wall(0) });
    }
    replica.freeze();
    replica.write_checkpoint();
    let routes = replica.tables.keys().filter(|key| key.starts_with(&[0, 16, 4])).count();
    assert_eq!((routes, replica.control.route_count(), replica.control.overlay_bytes()), (0, 0, 0));
    let known: BTreeMap<_, _> = replica.control.nodes().map(|node| (node.id(), node.incarnation())).collect();
    assert!(known.values().all(Option::is_none));
}
