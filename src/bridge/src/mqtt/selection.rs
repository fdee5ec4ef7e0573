//! Applies `exclude` and `filter` to the messages of an MQTT bridge.

use crate::sink::find_stamp;
use nightjar_base::Wall;
use nightjar_expression::{Input, Selector};
use nightjar_mqtt::Message;
use nightjar_policy::Direction;
use nightjar_sink::Origin;

/// Why `exclude` or `filter` removes a message with the local topic `topic`. `None` if the message is forwarded.
pub(crate) fn exclusion_reason(
    selector: Option<&Selector>,
    direction: Direction,
    topic: &str,
    message: &Message,
    now: Wall,
) -> Result<Option<&'static str>, String> {
    let Some(selector) = selector else { return Ok(None) };
    let (payload, properties, retain) = (message.payload(), message.properties(), message.retain);
    let arrival_ns =
        Origin::new((0, 0), None, find_stamp(properties)).time_ns(now).unwrap_or(now.0.saturating_mul(1_000_000));
    selector.check(Input { topic, payload, properties, retain, arrival_ns, direction })
}
