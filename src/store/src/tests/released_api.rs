//! Tests the store through the operations and the effect handler of its released API.
#![allow(deprecated)]

use super::{RecordingHandler, attach_op, retain_topic_op, retained_payload, small_config};
use crate::{Durability, EffectHandler, Store, internal};
use nightjar_base::{Position, ShardId};
use nightjar_shard::{Effect, Op};
use parking_lot::Mutex;
use std::sync::Arc;

fn to_released_ops((shard, op): (ShardId, nightjar_shard::internal::Op)) -> Vec<(ShardId, Op)> {
    vec![(shard, Op::from_internal(op).unwrap())]
}

/// An embedding program's effect handler, which records the effects and passes them to the broker's handler.
struct ObservingEffectHandler {
    recorded_effects: Arc<Mutex<Vec<Effect>>>,
    inner: Box<dyn EffectHandler>,
}

impl EffectHandler for ObservingEffectHandler {
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>) {
        self.recorded_effects.lock().extend_from_slice(effects);
        self.inner.effects(shard, effects);
    }

    fn applied(&mut self, position: Position) {
        self.inner.applied(position);
    }
}

#[test]
fn released_operations_are_applied_and_reach_both_kinds_of_handler() {
    for is_observed in [false, true] {
        let recorded = Arc::default();
        let seen = Arc::default();
        let handler: Box<dyn internal::EffectHandler> = Box::new(RecordingHandler(Arc::clone(&recorded)));
        let mut handler = handler.into_released();
        if is_observed {
            handler = Box::new(ObservingEffectHandler { recorded_effects: Arc::clone(&seen), inner: handler });
        }
        let store = Store::open(small_config(Durability::Memory)).unwrap().start(handler).unwrap();

        let mut ops = to_released_ops(retain_topic_op(&store, "synced", b"1"));
        store.submit(&mut ops, None);
        assert!(ops.is_empty(), "callers reuse the vector");
        store.submit_unsynced(&mut to_released_ops(retain_topic_op(&store, "unsynced", b"1")));
        store.submit_deferred(&mut to_released_ops(retain_topic_op(&store, "deferred", b"1")));
        store.submit_after_pending(to_released_ops(retain_topic_op(&store, "later", b"1")));
        store.apply_blocking(&mut to_released_ops(attach_op(&store, "client"))).unwrap();
        store.apply_blocking(&mut Vec::new()).unwrap();
        for topic in ["synced", "unsynced", "deferred", "later"] {
            assert_eq!(retained_payload(&store, topic).as_deref(), Some(&b"1"[..]), "{topic}");
        }
        store.stop();

        assert_eq!(matches!(seen.lock()[..], [Effect::Attached { .. }]), is_observed);
        let recorded = recorded.lock();
        assert!(matches!(recorded.effects[..], [(_, nightjar_shard::internal::Effect::Attached { .. })]));
        assert!(!recorded.applied_positions.is_empty());
    }
}
