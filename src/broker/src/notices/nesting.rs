//! Detects an assigned mount point that contains another mount point, or lies inside one. The clients of the outer
//! mount point can then read and write the topics of the inner one.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The memory for remembered mount points. Further ones are still compared with those.
const MAX_REMEMBERED_BYTES: usize = 4 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The mount points that clients have had since the node started.
#[derive(Default)]
pub(crate) struct MountPoints {
    /// For each mount point, whether a token or the login service has assigned it.
    seen: BTreeMap<Arc<str>, bool>,
    bytes: usize,
    /// The outer and the inner mount point of the latest nested pair.
    pub(super) nested: Option<(Arc<str>, Arc<str>)>,
}

impl MountPoints {
    /// Remembers a client's mount point. Returns whether it is new and nested. An operator may nest the mount points of
    /// listeners, so at least one of a pair must be assigned.
    pub(super) fn add(&mut self, new: &Arc<str>, is_assigned: bool) -> bool {
        if self.seen.get(new).is_some_and(|was_assigned| *was_assigned || !is_assigned) {
            return false;
        }
        let counts = |(_, is_other_assigned): &(&Arc<str>, &bool)| is_assigned || **is_other_assigned;
        let outer = (1..new.len()).filter_map(|end| self.seen.get_key_value(new.get(..end)?)).find(counts);
        let later = self.seen.range::<str, _>((Excluded(&**new), Unbounded));
        let inner = later.take_while(|(other, _)| other.starts_with(&**new)).find(counts);
        let pair = outer.map(|(outer, _)| (outer, new)).or(inner.map(|(inner, _)| (new, inner)));
        let pair = pair.map(|(outer, inner)| (Arc::clone(outer), Arc::clone(inner)));
        if self.bytes < MAX_REMEMBERED_BYTES {
            self.bytes += new.len() + ENTRY_OVERHEAD_BYTES;
            self.seen.insert(Arc::clone(new), is_assigned);
        }
        pair.map(|pair| self.nested = Some(pair)).is_some()
    }
}

#[cfg(test)]
#[test]
fn nesting_is_found_in_either_order_if_a_mount_point_is_assigned() {
    for (first, second, is_assigned, expected) in [
        ("acme/", "acme/site/", true, true),
        ("acme/site/", "acme/", true, true),
        ("a", "ab", true, true),
        ("a/", "ab/", true, false),
        ("t/a/", "t/b/", true, false),
        ("a/", "a/", true, false),
        ("a/", "a/b/", false, false),
    ] {
        let mut mount_points = MountPoints::default();
        assert!(!mount_points.add(&first.into(), false));
        assert_eq!(mount_points.add(&second.into(), is_assigned), expected, "{first} {second}");
    }
}
