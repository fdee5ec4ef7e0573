//! The rules of the control group, one by one.
#![allow(clippy::unwrap_used, missing_docs)]

use nightjar_base::{IncarnationId, NodeId, TablesError, Wall};
use nightjar_control::{
    Bridge, BridgeOverrides, Control, ControlEffect, ControlOp, GroupRoute, MAX_NODES, MEMBER_LEVELS, Node,
    NodeRegistration, Owner, Refusal, Settings, Stage,
};
use std::collections::BTreeMap;

const NOW: Wall = Wall(5);

struct Cluster {
    control: Control,
    last_log_index: u64,
}

/// A registration. By convention, the first incarnation of node n is n, and later ones are multiples of 100.
fn registration(number: u64, incarnation: u64) -> NodeRegistration {
    let text = format!("node{number}");
    let (name, address) = (text.as_str().into(), format!("{text}:1884").into());
    NodeRegistration {
        id: NodeId(number),
        incarnation: IncarnationId(incarnation),
        name,
        address,
        client_address: None,
        version: 3,
    }
}

impl Cluster {
    fn new(nodes: u64) -> Self {
        let mut cluster = Self { control: Control::new(4), last_log_index: 0 };
        let settings = Settings { cluster: 1, shards: 4, replicas: 3 };
        let members = (1..=nodes).map(|node| registration(node, node)).collect();
        cluster.apply(ControlOp::Form { settings, protocol: 3, members, now: NOW });
        cluster
    }

    fn apply(&mut self, op: ControlOp) -> Vec<ControlEffect> {
        self.last_log_index += 1;
        let mut effects = Vec::new();
        self.control.apply(self.last_log_index, op, &mut effects);
        effects
    }

    fn apply_expecting_refusal(&mut self, op: ControlOp) -> Refusal {
        match self.apply(op).as_slice() {
            [ControlEffect::Refused(why)] => *why,
            effects => panic!("{effects:?}"),
        }
    }

    fn node(&self, id: u64) -> &Node {
        self.control.node(NodeId(id)).unwrap()
    }

    fn mark_down(&mut self, id: u64) -> Vec<ControlEffect> {
        let incarnation = self.node(id).incarnation().unwrap();
        self.apply(ControlOp::NodeDown { id: NodeId(id), incarnation, now: NOW })
    }

    fn change_routes(&mut self, incarnation: u64, added: &[&str], removed: &[&str]) -> Vec<ControlEffect> {
        let filters = |filters: &[&str]| filters.iter().map(|&filter| filter.into()).collect();
        self.apply(ControlOp::Routes {
            incarnation: IncarnationId(incarnation),
            added: filters(added),
            removed: filters(removed),
        })
    }

    fn nodes_for(&self, topic: &str) -> Vec<u64> {
        self.control.nodes_in(self.control.nodes_for(topic)).map(|node| node.id().0).collect()
    }

    fn want_bridge(&mut self, name: &str, incarnation: u64) -> Vec<ControlEffect> {
        self.apply(ControlOp::BridgeWanted { name: name.into(), incarnation: IncarnationId(incarnation) })
    }

    fn bridge_owner(&self, name: &str) -> Option<u64> {
        self.control.bridge(name).and_then(Bridge::owner).map(|owner| owner.node.0)
    }
}

#[test]
fn ops_are_refused_before_the_cluster_forms_and_it_forms_once() {
    let mut cluster = Cluster { control: Control::new(4), last_log_index: 0 };
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeJoined { start: registration(1, 1), now: NOW }),
        Refusal::NotFormed
    );
    let settings = Settings { cluster: 1, shards: 4, replicas: 3 };
    let form = |members| ControlOp::Form { settings, protocol: 3, members, now: NOW };
    assert_eq!(cluster.apply_expecting_refusal(form(vec![])), Refusal::BadSettings);
    assert_eq!(
        cluster.apply_expecting_refusal(form(vec![registration(1, 1), registration(1, 2)])),
        Refusal::BadSettings
    );
    let old = NodeRegistration { version: 2, ..registration(1, 1) };
    assert_eq!(cluster.apply_expecting_refusal(form(vec![old])), Refusal::Version { requested: 2, current: 3 });
    assert!(cluster.control.settings().is_none() && cluster.control.nodes().next().is_none());
    assert_eq!(
        cluster.apply(form(vec![registration(1, 1)])),
        [ControlEffect::SettingsChanged, ControlEffect::NodesChanged]
    );
    assert_eq!(cluster.apply_expecting_refusal(form(vec![registration(2, 2)])), Refusal::AlreadyFormed);
    assert_eq!((cluster.control.settings(), cluster.control.protocol()), (Some(&settings), 3));
}

#[test]
fn a_new_incarnation_ends_the_old_one_with_its_routes() {
    let mut cluster = Cluster::new(2);
    cluster.change_routes(1, &["a/+"], &[]);
    let effects = cluster.apply(ControlOp::NodeStarted { start: registration(1, 100), now: Wall(9) });
    let ended = ControlEffect::IncarnationDown { incarnation: IncarnationId(1), node: NodeId(1) };
    assert_eq!(effects, [ended, ControlEffect::RoutesChanged, ControlEffect::NodesChanged]);
    assert_eq!((cluster.node(1).incarnation(), cluster.node(1).since()), (Some(IncarnationId(100)), Wall(9)));
    assert!(cluster.nodes_for("a/b").is_empty());
    // Repeating the same registration does not count as a restart.
    let effects = cluster.apply(ControlOp::NodeStarted { start: registration(1, 100), now: NOW });
    assert_eq!(effects, [ControlEffect::NodesChanged]);
}

#[test]
fn a_fenced_incarnation_never_comes_back() {
    let mut cluster = Cluster::new(2);
    cluster.mark_down(1);
    assert_eq!(cluster.node(1).incarnation(), None);
    let ended = Refusal::DeadIncarnation(IncarnationId(1));
    assert_eq!(cluster.apply_expecting_refusal(ControlOp::NodeStarted { start: registration(1, 1), now: NOW }), ended);
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeUp { id: NodeId(1), incarnation: IncarnationId(1), now: NOW }),
        ended
    );
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeDown { id: NodeId(1), incarnation: IncarnationId(1), now: NOW }),
        ended
    );
    assert_eq!(cluster.change_routes(1, &["a"], &[]), [ControlEffect::Refused(ended)]);
    assert_eq!(cluster.apply_expecting_refusal(ControlOp::NodeJoined { start: registration(3, 1), now: NOW }), ended);
    let others = Refusal::DeadIncarnation(IncarnationId(2));
    assert_eq!(cluster.apply_expecting_refusal(ControlOp::NodeStarted { start: registration(1, 2), now: NOW }), others);
    cluster.apply(ControlOp::NodeStarted { start: registration(1, 100), now: NOW });
    assert!(cluster.node(1).is_serving());
}

#[test]
fn a_node_that_has_left_is_refused_for_ever_and_its_slot_is_free() {
    let mut cluster = Cluster::new(2);
    let slot = cluster.node(1).slot();
    cluster.apply(ControlOp::NodeLeft { id: NodeId(1), now: NOW });
    assert_eq!((cluster.node(1).stage(), cluster.node(1).slot()), (Stage::Gone, None));
    let has_left = Refusal::GoneNode(NodeId(1));
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeJoined { start: registration(1, 100), now: NOW }),
        has_left
    );
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeStarted { start: registration(1, 100), now: NOW }),
        has_left
    );
    cluster.apply(ControlOp::NodeJoined { start: registration(3, 3), now: NOW });
    assert_eq!((cluster.node(3).slot(), cluster.node(3).stage()), (slot, Stage::Joining));
    let unknown = Refusal::UnknownNode(NodeId(9));
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeStarted { start: registration(9, 9), now: NOW }),
        unknown
    );
    assert_eq!(cluster.apply_expecting_refusal(ControlOp::NodeLeft { id: NodeId(2), now: NOW }), Refusal::LastNode);
}

#[test]
fn a_late_op_about_a_joined_node_does_not_cancel_a_drain() {
    let mut cluster = Cluster::new(1);
    let (id, incarnation) = (NodeId(2), IncarnationId(2));
    let up = ControlOp::NodeUp { id, incarnation, now: NOW };
    let resumed = ControlOp::NodeResumed { id, incarnation, now: NOW };
    cluster.apply(ControlOp::NodeJoined { start: registration(2, 2), now: NOW });
    assert_eq!(cluster.apply(resumed.clone()), []);
    assert_eq!(cluster.node(2).stage(), Stage::Joining);
    assert_eq!(cluster.apply(up.clone()), [ControlEffect::NodesChanged]);
    cluster.apply(ControlOp::NodeDraining { id, now: NOW });
    assert_eq!(cluster.apply(up), []);
    assert_eq!(cluster.node(2).stage(), Stage::Draining);
    assert_eq!(cluster.apply(resumed), [ControlEffect::NodesChanged]);
    assert_eq!(cluster.node(2).stage(), Stage::Active);
}

#[test]
fn the_number_of_nodes_is_limited_by_the_slots() {
    let mut cluster = Cluster::new(MAX_NODES as u64);
    assert_eq!(
        cluster.apply_expecting_refusal(ControlOp::NodeJoined { start: registration(99, 99), now: NOW }),
        Refusal::Full
    );
    cluster.change_routes(64, &["a"], &[]);
    assert_eq!(cluster.nodes_for("a"), [64]);
    cluster.apply(ControlOp::NodeLeft { id: NodeId(7), now: NOW });
    assert_eq!(
        cluster.apply(ControlOp::NodeJoined { start: registration(99, 99), now: NOW }),
        [ControlEffect::NodesChanged]
    );
}

#[test]
fn the_protocol_is_raised_when_all_nodes_support_the_next_version() {
    let mut cluster = Cluster::new(2);
    let newer = |number, incarnation, version| NodeRegistration { version, ..registration(number, incarnation) };
    let started = |start| ControlOp::NodeStarted { start, now: NOW };
    cluster.apply(started(newer(1, 100, 4)));
    let not_yet = Refusal::Version { requested: 4, current: 3 };
    assert_eq!(cluster.control.next_protocol(), None);
    assert_eq!(cluster.apply_expecting_refusal(ControlOp::ProtocolRaised { to: 4 }), not_yet);
    // A node can neither skip a version nor go back.
    assert_eq!(
        cluster.apply_expecting_refusal(started(newer(2, 200, 5))),
        Refusal::Version { requested: 5, current: 3 }
    );
    assert_eq!(
        cluster.apply_expecting_refusal(started(newer(2, 200, 2))),
        Refusal::Version { requested: 2, current: 3 }
    );
    cluster.apply(started(newer(2, 200, 4)));
    assert_eq!(cluster.control.next_protocol(), Some(4));
    assert_eq!(cluster.apply(ControlOp::ProtocolRaised { to: 4 }), [ControlEffect::SettingsChanged]);
    assert_eq!(cluster.control.protocol(), 4);
    assert_eq!(
        cluster.apply_expecting_refusal(started(newer(1, 300, 3))),
        Refusal::Version { requested: 3, current: 4 }
    );
}

#[test]
fn routes_and_group_routes_are_separate() {
    let mut cluster = Cluster::new(3);
    cluster.change_routes(1, &["a/#", "$share/g/a/+", "#"], &[]);
    cluster.change_routes(2, &["a/b", "$share/g/a/+", "$share/h/a/b"], &[]);
    assert_eq!(cluster.nodes_for("a/b"), [1, 2]);
    assert_eq!(cluster.nodes_for("a"), [1]);
    // [MQTT-4.7.2-1]
    assert!(cluster.nodes_for("$SYS/uptime").is_empty());
    let mut groups = Vec::new();
    cluster.control.groups_for("a/b", &mut groups);
    let mut groups: Vec<(&str, usize)> =
        groups.iter().map(|GroupRoute { key, levels }| (&**key, levels[0].len())).collect();
    groups.sort_unstable();
    assert_eq!(groups, [("$share/g/a/+", 2), ("$share/h/a/b", 1)]);
}

#[test]
fn group_routes_have_levels_for_member_counts() {
    const SHARED_FILTER: &str = "$share/g/a";
    let mut cluster = Cluster::new(3);
    let levels = |cluster: &Cluster| {
        let mut groups = Vec::new();
        cluster.control.groups_for("a", &mut groups);
        groups.iter().flat_map(|group| &group.levels).map(|nodes| nodes.len()).collect::<Vec<_>>()
    };
    cluster.change_routes(1, &[SHARED_FILTER], &[]);
    cluster.change_routes(2, &[SHARED_FILTER; 3], &[]);
    cluster.change_routes(3, &[SHARED_FILTER; 2], &[]);
    assert_eq!(levels(&cluster), [3, 2, 1]);
    let rows = freeze_to_rows(&mut cluster);
    cluster.control = Control::load(4, &rows).unwrap();
    assert_eq!(levels(&cluster), [3, 2, 1]);
    // Repeating an op changes nothing, and the latest op replaces earlier ones.
    assert_eq!(cluster.change_routes(3, &[SHARED_FILTER; 2], &[]), []);
    assert_eq!(cluster.change_routes(2, &[SHARED_FILTER], &[]), [ControlEffect::RoutesChanged]);
    assert_eq!(levels(&cluster), [3, 1]);
    cluster.change_routes(3, &[], &[SHARED_FILTER]);
    cluster.change_routes(1, &[SHARED_FILTER; 99], &[]);
    assert_eq!(levels(&cluster), [&[2][..], &[1; MEMBER_LEVELS - 1]].concat());
}

#[test]
fn the_epoch_counts_changes_only() {
    let mut cluster = Cluster::new(2);
    assert_eq!(cluster.change_routes(1, &["a", "b", "not/#/a filter"], &["c"]), [ControlEffect::RoutesChanged]);
    assert_eq!(cluster.control.routes_epoch(), 1);
    assert_eq!(cluster.change_routes(1, &["a"], &["c"]), []);
    assert_eq!(cluster.change_routes(2, &["a"], &[]), [ControlEffect::RoutesChanged]);
    assert_eq!(cluster.change_routes(1, &[], &["a"]), [ControlEffect::RoutesChanged]);
    assert_eq!((cluster.control.routes_epoch(), cluster.nodes_for("a")), (3, vec![2]));
    // A filter that is both added and removed exists afterwards.
    cluster.change_routes(2, &["a"], &["a"]);
    assert_eq!((cluster.nodes_for("a"), cluster.control.route_count()), (vec![2], 2));
}

#[test]
fn a_bridge_is_assigned_to_the_node_with_the_fewest() {
    let mut cluster = Cluster::new(3);
    let owner = Owner { node: NodeId(2), incarnation: IncarnationId(2), since: 2 };
    let changed = |owner, release| ControlEffect::BridgesChanged { name: "one".into(), owner, release };
    assert_eq!(cluster.want_bridge("one", 2), [changed(Some(owner), false)]);
    assert_eq!(cluster.want_bridge("one", 1), []);
    cluster.want_bridge("two", 2);
    assert_eq!(cluster.bridge_owner("two"), Some(2));
    cluster.mark_down(2);
    assert_eq!((cluster.bridge_owner("one"), cluster.bridge_owner("two")), (Some(1), None));
    assert!(cluster.control.bridge("two").is_none(), "nobody wants it");
    cluster.want_bridge("three", 1);
    assert_eq!(cluster.want_bridge("four", 9), [ControlEffect::Refused(Refusal::DeadIncarnation(IncarnationId(9)))]);
}

#[test]
fn a_draining_node_releases_a_bridge_after_stopping_it() {
    let mut cluster = Cluster::new(2);
    cluster.want_bridge("one", 1);
    let drain = ControlOp::NodeDraining { id: NodeId(1), now: NOW };
    assert_eq!(cluster.apply(drain), [ControlEffect::NodesChanged]);
    assert!(!cluster.control.bridge("one").unwrap().release(), "nobody else could run it");
    cluster.want_bridge("one", 2);
    assert!(cluster.control.bridge("one").unwrap().release());
    assert_eq!(cluster.bridge_owner("one"), Some(1), "two must never run at once");
    let release =
        |incarnation| ControlOp::BridgeReleased { name: "one".into(), incarnation: IncarnationId(incarnation) };
    assert_eq!(cluster.apply(release(2)), [], "only the owner can release it");
    cluster.apply(release(1));
    assert_eq!(cluster.bridge_owner("one"), Some(2));
    // The previous owner gets the bridge back if no other node can run it.
    let effects = cluster.apply(release(2));
    let owner = Some(Owner { node: NodeId(2), incarnation: IncarnationId(2), since: cluster.last_log_index });
    assert_eq!(effects, [ControlEffect::BridgesChanged { name: "one".into(), owner, release: false }]);
}

#[test]
fn an_unwanted_bridge_is_removed_when_its_owner_releases_it() {
    let mut cluster = Cluster::new(1);
    cluster.want_bridge("one", 1);
    cluster.apply(ControlOp::BridgeUnwanted { name: "one".into(), incarnation: IncarnationId(1) });
    assert!(cluster.control.bridge("one").unwrap().release());
    let effects = cluster.apply(ControlOp::BridgeReleased { name: "one".into(), incarnation: IncarnationId(1) });
    assert_eq!(effects, [ControlEffect::BridgesChanged { name: "one".into(), owner: None, release: false }]);
    assert!(cluster.control.bridge("one").is_none());
}

#[test]
fn concurrent_changes_of_the_overrides_are_refused() {
    let mut cluster = Cluster::new(1);
    let set_overrides = |after, text: &str| ControlOp::OverlaySet { after, text: text.into() };
    assert_eq!(cluster.apply(set_overrides(0, "one")), [ControlEffect::OverlayChanged]);
    assert_eq!(cluster.apply(set_overrides(0, "another")), [ControlEffect::Refused(Refusal::Overtaken)]);
    assert_eq!(*cluster.control.overlay(), BridgeOverrides { number: 1, text: "one".into() });
    assert_eq!(cluster.apply(set_overrides(1, "")), [ControlEffect::OverlayChanged]);
    let loaded = Control::load(4, &freeze_to_rows(&mut cluster)).unwrap();
    assert_eq!(*loaded.overlay(), BridgeOverrides { number: 2, text: "".into() });
}

fn freeze_to_rows(cluster: &mut Cluster) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let changes = cluster.control.freeze();
    cluster.control.thaw();
    changes.iter().map(|change| (change.key.clone(), change.value.clone().unwrap())).collect()
}

#[test]
fn a_freeze_without_changes_is_empty() {
    let mut cluster = Cluster::new(2);
    cluster.want_bridge("one", 1);
    cluster.change_routes(1, &["a"], &[]);
    assert_eq!(freeze_to_rows(&mut cluster).len(), 1 + 2 + 1 + 1);
    assert!(cluster.control.freeze().is_empty());
    // Only changes are written.
    cluster.change_routes(1, &["b"], &[]);
    assert_eq!(freeze_to_rows(&mut cluster).len(), 1 + 1);
}

#[test]
fn damage_and_newer_formats_are_refused() {
    let mut cluster = Cluster::new(2);
    cluster.want_bridge("one", 1);
    cluster.change_routes(1, &["a/+", "$share/g/b"], &[]);
    cluster.apply(ControlOp::PlacementSet { placement: cluster.control.plan(&[].into(), &[].into()) });
    let valid = freeze_to_rows(&mut cluster);
    assert!(Control::load(4, &valid).is_ok());
    for key in valid.keys() {
        let mut newer = valid.clone();
        newer.get_mut(key).unwrap()[0] = 2;
        assert!(matches!(Control::load(4, &newer), Err(TablesError::Newer { found: 2, known: 1, .. })));
        let mut long = valid.clone();
        long.get_mut(key).unwrap().push(0);
        assert!(matches!(Control::load(4, &long), Err(TablesError::Corrupt { .. })));
        let mut empty = valid.clone();
        empty.get_mut(key).unwrap().clear();
        assert!(matches!(Control::load(4, &empty), Err(TablesError::Corrupt { .. })));
    }
    let mut without_nodes = valid.clone();
    without_nodes.retain(|key, _| key[2] != 1);
    assert!(
        matches!(Control::load(4, &without_nodes), Err(TablesError::Corrupt { .. })),
        "routes to nodes that are not there"
    );
    let mut twice = valid.clone();
    let (_, route) = valid.iter().find(|(key, _)| key[2] == 4).unwrap();
    twice.insert(vec![0, 4, 4, 0, 0, 0, 9, 0, 0], route.clone());
    assert!(matches!(Control::load(4, &twice), Err(TablesError::Corrupt { .. })));
    let mut unknown_kind = valid;
    unknown_kind.insert(vec![0, 4, 9, 0, 0], vec![1]);
    assert!(matches!(Control::load(4, &unknown_kind), Err(TablesError::Corrupt { .. })));
}
