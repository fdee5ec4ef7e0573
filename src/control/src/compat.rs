//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Control, Placement};
use nightjar_base::NodeId;
use std::collections::BTreeSet;

impl Control {
    /// [`Self::plan_with_witnesses`] for a cluster without witnesses or offline nodes.
    #[must_use]
    pub fn plan(&self) -> Placement {
        self.plan_without(&BTreeSet::new())
    }

    /// [`Self::plan_with_witnesses`] for a cluster without witnesses.
    #[must_use]
    pub fn plan_without(&self, away: &BTreeSet<NodeId>) -> Placement {
        self.plan_with_witnesses(away, &BTreeSet::new())
    }
}
