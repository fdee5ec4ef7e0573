//! Generates random ops, most of which are valid for the current state.

use nightjar_base::{IncarnationId, NodeId, Wall};
use nightjar_control::{Control, ControlOp, Node, NodeRegistration, Placement, Settings};
use std::iter::repeat_n;
use std::sync::Arc;

/// A small random generator, so that a seed reproduces a run.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    pub fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    fn pick<'a>(&mut self, texts: &[&'a str]) -> &'a str {
        texts[self.below(texts.len() as u64) as usize]
    }
}

const TOPIC_LEVELS: [&str; 6] = ["a", "b", "c", "", "$SYS", "long"];
const BRIDGE_NAMES: [&str; 4] = ["east", "west", "cloud", "lab"];

pub fn topic(rng: &mut Rng) -> String {
    let levels: Vec<&str> = (0..=rng.below(3)).map(|_| rng.pick(&TOPIC_LEVELS)).collect();
    let topic = levels.join("/");
    if topic.is_empty() { "/".to_owned() } else { topic }
}

fn random_filter(rng: &mut Rng) -> Arc<str> {
    let mut levels: Vec<&str> =
        (0..=rng.below(3)).map(|_| if rng.one_in(4) { "+" } else { rng.pick(&TOPIC_LEVELS) }).collect();
    if rng.one_in(4) {
        levels.push("#");
    }
    // Some filters are too long for one part of a row, and some are invalid.
    let long = "long".repeat(4_000);
    let filter = levels.join("/").replace("long", if rng.one_in(10) { &long } else { "long" });
    match rng.below(8) {
        0 => format!("$share/g/{filter}").into(),
        1 => format!("$share/h/{filter}").into(),
        2 if rng.one_in(10) => "not/#/a filter".into(),
        _ => filter.into(),
    }
}

fn random_node(rng: &mut Rng, state: &Control) -> (NodeId, IncarnationId) {
    // Occasionally pick a node that has left, or an unknown node.
    let include_left = rng.one_in(20);
    let candidates: Vec<&Node> = if include_left { state.nodes().collect() } else { state.members().collect() };
    let at = rng.below(candidates.len() as u64 + u64::from(include_left)) as usize;
    let Some(node) = candidates.get(at) else { return (NodeId(rng.below(9)), IncarnationId(rng.below(9))) };
    (node.id(), node.incarnation().filter(|_| !rng.one_in(20)).unwrap_or_else(|| IncarnationId(rng.below(9))))
}

fn random_registration(rng: &mut Rng, id: NodeId, incarnation: IncarnationId, state: &Control) -> NodeRegistration {
    let text = format!("node{id}-{}", rng.below(3));
    let version = (state.protocol() + rng.below(3) as u16).saturating_sub(u16::from(rng.one_in(9)));
    NodeRegistration {
        id,
        incarnation,
        name: text.as_str().into(),
        address: text.into(),
        client_address: rng.one_in(2).then(|| "use me".into()),
        version,
    }
}

fn form_op(rng: &mut Rng, now: Wall, state: &Control) -> ControlOp {
    let settings = Settings { cluster: 9, shards: 1 + rng.below(8) as u16, replicas: 3 };
    let members = 1 + rng.below(4);
    let members = (0..members)
        .map(|n| NodeRegistration { version: 1, ..random_registration(rng, NodeId(n), IncarnationId(n), state) })
        .collect();
    ControlOp::Form { settings, protocol: 1, members, now }
}

/// A random op with the timestamp `now`.
pub fn op(rng: &mut Rng, state: &Control, now: Wall) -> ControlOp {
    if state.settings().is_none() || rng.one_in(500) {
        return form_op(rng, now, state);
    }
    let (id, incarnation) = random_node(rng, state);
    let many = state.members().count() > 3;
    let fresh = IncarnationId(rng.below(u64::MAX));
    match rng.below(60) {
        0 if state.members().count() < 7 || rng.one_in(20) => {
            let id = if rng.one_in(5) { id } else { NodeId(rng.below(u64::MAX)) };
            ControlOp::NodeJoined { start: random_registration(rng, id, fresh, state), now }
        }
        1 | 2 => {
            let incarnation = if rng.one_in(3) { incarnation } else { fresh };
            ControlOp::NodeStarted { start: random_registration(rng, id, incarnation, state), now }
        }
        3 => ControlOp::NodeUp { id, incarnation, now },
        4 => ControlOp::NodeResumed { id, incarnation, now },
        5 => ControlOp::NodeDown { id, incarnation, now },
        6 => ControlOp::NodeDraining { id, now },
        7 if many || rng.one_in(20) => ControlOp::NodeLeft { id, now },
        8 if many || rng.one_in(20) => ControlOp::NodeReplaced { old: id, new: random_node(rng, state).0, now },
        9 | 10 => ControlOp::PlacementSet { placement: state.plan(&[].into(), &[].into()) },
        11 => ControlOp::PlacementSet { placement: Placement { shards: vec![vec![id]], control: vec![id] } },
        12 => ControlOp::ReplicasSet { replicas: rng.below(6) as u8 },
        13 => ControlOp::ProtocolRaised { to: state.protocol() + rng.below(3) as u16 },
        14 => {
            let after = state.overlay().number.saturating_sub(u64::from(rng.one_in(4)));
            ControlOp::OverlaySet { after, text: "x".repeat(rng.below(40_000) as usize).into() }
        }
        15..=19 => ControlOp::BridgeWanted { name: rng.pick(&BRIDGE_NAMES).into(), incarnation },
        20 | 21 => ControlOp::BridgeUnwanted { name: rng.pick(&BRIDGE_NAMES).into(), incarnation },
        22..=24 => {
            let releasing = state.bridges().find(|(_, bridge)| bridge.release());
            let name = releasing.map_or_else(|| rng.pick(&BRIDGE_NAMES).into(), |(name, _)| name.clone());
            let owner = state.bridge(&name).and_then(nightjar_control::Bridge::owner);
            ControlOp::BridgeReleased { name, incarnation: owner.map_or(incarnation, |owner| owner.incarnation) }
        }
        25..=27 => {
            let slot = state.node_of(incarnation).and_then(Node::slot);
            let all = slot.map(|slot| state.routes_of(slot)).unwrap_or_default();
            let removed = all.into_iter().filter(|_| rng.one_in(2)).map(Arc::from).collect();
            ControlOp::Routes { incarnation, added: vec![], removed }
        }
        _ => {
            let mut filters = |limit| (0..rng.below(limit)).map(|_| random_filter(rng)).collect::<Vec<_>>();
            let (added, removed) = (filters(6), filters(4));
            // Repeat filters, which is how an op reports several members of a shared subscription.
            let added = added.into_iter().flat_map(|filter| repeat_n(filter, 1 + rng.below(4) as usize)).collect();
            ControlOp::Routes { incarnation, added, removed }
        }
    }
}
