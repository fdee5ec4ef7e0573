//! The schemas of request and response bodies, including those that have no Rust type in the product.

#![allow(dead_code, reason = "only the schemas of these types are used")]

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// The body of a request or a response.
pub(crate) trait Body {
    /// The body's schemas, by media type.
    fn content(generator: &mut SchemaGenerator) -> Value;
}

impl<T: JsonSchema> Body for T {
    fn content(generator: &mut SchemaGenerator) -> Value {
        json!({"application/json": {"schema": generator.subschema_for::<T>()}})
    }
}

/// A streamed response body with one JSON-encoded `T` per line.
pub(crate) struct Lines<T>(T);

impl<T: JsonSchema> Body for Lines<T> {
    fn content(generator: &mut SchemaGenerator) -> Value {
        json!({"application/x-ndjson": {"schema": generator.subschema_for::<T>()}})
    }
}

/// A binary file.
pub(crate) struct Binary;

impl Body for Binary {
    fn content(_: &mut SchemaGenerator) -> Value {
        json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}})
    }
}

/// The body of a page of stream messages, which is JSON, JSON Lines or CSV.
pub(crate) struct MessagePage;

impl Body for MessagePage {
    fn content(generator: &mut SchemaGenerator) -> Value {
        use crate::api::stream_messages::{StreamMessage, StreamMessages};
        json!({
            "application/json": {"schema": generator.subschema_for::<StreamMessages>()},
            "application/jsonl": {"schema": generator.subschema_for::<StreamMessage>()},
            "text/csv": {"schema": {"type": "string"}},
        })
    }
}

/// The body of `/metrics`, in the OpenMetrics or the Prometheus text format.
pub(crate) struct MetricsText;

impl Body for MetricsText {
    fn content(_: &mut SchemaGenerator) -> Value {
        let text = json!({"schema": {"type": "string"}});
        json!({"application/openmetrics-text": text, "text/plain": text})
    }
}

/// The status of a bridge or listener in a list, which with `nodes=all` comes from all nodes.
#[derive(JsonSchema)]
#[schemars(rename = "{T}AtNode")]
pub(crate) struct AtNode<T> {
    #[schemars(flatten)]
    item: T,
    /// The node that runs it; `null` if none does, and on a standalone node. Only with `nodes=all`.
    #[schemars(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

/// An event of a trace.
#[derive(JsonSchema)]
pub(crate) struct TraceEvent {
    #[schemars(flatten)]
    event: nightjar_broker::Event,
    /// The name of the node where it happened. Only with `nodes=all` or `node=`.
    #[schemars(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

/// Commands of mosquitto's dynamic security.
#[derive(JsonSchema)]
#[schemars(inline)]
pub(crate) struct Commands {
    /// The commands. They run in order, and each one succeeds or fails independently.
    commands: Vec<Map<String, Value>>,
}
