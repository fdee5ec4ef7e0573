//! A node that did not respond to a query.

use serde::{Deserialize, Serialize};

/// A node that did not respond.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Missing {
    /// The name of the node.
    pub(crate) node: String,
    /// The reason, as a phrase that follows the node's name.
    pub(crate) why: String,
}
