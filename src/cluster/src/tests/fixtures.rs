//! Control states for unit tests.

use nightjar_base::{IncarnationId, NodeId, Wall};
use nightjar_control::{Control, ControlOp, NodeRegistration, Settings};

/// A cluster of the active nodes 1 to `count`. Node 1 has the name `n1` and the address `n1:1`, and so on.
pub(crate) fn formed_control(count: u64) -> Control {
    let start = |id: u64| NodeRegistration {
        id: NodeId(id),
        incarnation: IncarnationId(id),
        name: format!("n{id}").into(),
        address: format!("n{id}:1").into(),
        client_address: None,
        version: crate::PROTOCOL,
    };
    let mut control = Control::new(2);
    let settings = Settings { cluster: 1, shards: 2, replicas: 3 };
    let members = (1..=count).map(start).collect();
    apply_control_op(&mut control, ControlOp::Form { settings, protocol: crate::PROTOCOL, members, now: Wall(0) });
    control
}

pub(crate) fn apply_control_op(control: &mut Control, op: ControlOp) {
    let index = control.applied() + 1;
    control.apply(index, op, &mut Vec::new());
}
