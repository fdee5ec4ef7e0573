//! The result of `explain` for a client and a topic: the checks that decide whether a message is delivered.

use crate::diagnostics::explain::Answer;
use crate::model::Missing;
use nightjar_broker::inspect::DroppedRun;
use nightjar_diagnostics::{Category, Check, Delivery, caveat_summary};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Whether a client would receive a message on a topic.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Explanation"))]
pub(crate) struct Checklist {
    /// Whether the client would receive the message, immediately or after it reconnects.
    receives: bool,
    /// The verdict in one line.
    summary: String,
    /// The checks, in the order in which a message meets them.
    steps: Vec<Step>,
    /// Messages for the client that were dropped recently.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<DroppedRun>"))]
    drops: Value,
}

/// One check between a topic and a client.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Step {
    /// The name of the check.
    what: String,
    /// Whether a message passes; `null` if that depends on the message.
    ok: Option<bool>,
    /// The result in English.
    detail: String,
}

impl Step {
    fn node_step(ok: Option<bool>, detail: String) -> Self {
        Self { what: "node".into(), ok, detail }
    }
}

impl Checklist {
    pub(crate) fn new(delivery: &Delivery, drops: &[DroppedRun]) -> Self {
        let step = |check: &Check| Step { what: check.name().into(), ok: check.passes(), detail: check.to_string() };
        let steps = delivery.checks.iter().map(step).collect();
        Self { receives: delivery.failure().is_none(), summary: delivery.summary(), steps, drops: json!(drops) }
    }

    /// Creates the checklist for a client whose node did not respond.
    pub(crate) fn for_unresponsive_node(Missing { node, why }: &Missing) -> Self {
        let mut checklist = Self::new(&Delivery::default(), &[]);
        checklist.record_node_failure(format!("the client is connected to node {node}, which {why}"));
        checklist
    }

    pub(crate) fn add_lost_quorum(&mut self, node: &str) {
        self.record_node_failure(format!("node {node} has no quorum, so only its own QoS 0 messages are delivered"));
    }

    /// Records a problem with the client's node as the reason for non-delivery, unless another check has already
    /// failed.
    fn record_node_failure(&mut self, detail: String) {
        if std::mem::take(&mut self.receives) {
            self.summary.clone_from(&detail);
            self.steps.push(Step::node_step(Some(false), detail));
        }
    }

    /// Adds a first step that names the other node to which the client is connected.
    pub(crate) fn add_remote_node(&mut self, node: &str) {
        self.steps.insert(0, Step::node_step(Some(true), format!("connected to node {node}")));
    }

    pub(crate) fn add_missing_node(&mut self, Missing { node, why }: &Missing) {
        self.steps.push(Step::node_step(None, format!("{node} {why}, so this result may be incomplete")));
    }

    /// Adds a step about the topic's last publisher, because a subscriber also receives nothing if the broker refuses
    /// the publisher.
    pub(crate) fn add_publisher(&mut self, topic: &Answer) {
        let published =
            topic.latest_finding(Category::Published).and_then(|last| Some((&last.text, last.at.as_ref()?)));
        let (ok, detail) = match (topic.last_refused_publish(), published) {
            (Some(refused), _) => (None, refused.text.clone()),
            (None, Some((text, at))) => (Some(true), format!("{text} (at {at})")),
            (None, None) => return,
        };
        if ok.is_none() && self.receives {
            self.summary = caveat_summary("publishers", &detail);
        }
        self.steps.push(Step { what: "publishers".into(), ok, detail });
    }
}
