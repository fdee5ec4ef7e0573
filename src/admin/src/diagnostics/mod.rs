//! Alerts and `explain`, as pure functions of the nodes' reports.
//!
//! | file | contents |
//! | --- | --- |
//! | `alerts` | the kinds of alerts, and the headline |
//! | `trends` | whether a counter is still rising, and since when a bridge is down |
//! | `node_alerts`, `cluster_alerts` | the alerts of one node, and of all nodes together |
//! | `disk_alerts` | a disk that is filling up, and what uses it |
//! | `queue_alerts` | dead letters, nearly full queues, and queues without their bridge |
//! | `edit_alerts` | edits that stop a destination or a stream reader |
//! | `stream_alerts`, `topic_alerts`, `drift` | streams; suspicious topics; configurations that differ |
//! | `retention_alerts` | early and pending deletions, and clocks that are not trusted |
//! | `notices`, `webhook` | when alerts are announced, and the requests that announce them |
//! | `explain` | merges the nodes' findings about a subject, and selects the verdict |
//! | `checklist` | whether a client would receive a message on a topic |

pub(crate) mod alerts;
pub(crate) mod checklist;
pub(crate) mod cluster_alerts;
mod disk_alerts;
pub(crate) mod drift;
mod edit_alerts;
pub(crate) mod explain;
pub(crate) mod node_alerts;
pub(crate) mod notices;
pub(crate) mod queue_alerts;
mod retention_alerts;
mod stream_alerts;
mod topic_alerts;
pub(crate) mod trends;
pub(crate) mod webhook;
