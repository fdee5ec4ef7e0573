//! Stores each node's configured limits, and applies lowered limits after their grace period.

use super::{RECORD_SHARD, dead_letters};
use crate::Broker;
use crate::core::records::{Records, StoredRecord};
use crate::history::stream_catalog::definition::{Definition, StreamLimits, StreamSettings, StreamState};
use crate::history::streams::manage::update_definition;
use serde::{Deserialize, Serialize};

/// The limits of the dead letters. They follow the same rules as those of a configured stream. This is a stored format.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct DeadLetterDefinition(Definition);

impl StoredRecord for DeadLetterDefinition {
    const KEY_PREFIX: &'static str = "retention/dead-letters";
    const KIND_NAME: &'static str = "set of dead-letter limits";
}

pub(super) fn dead_letter_definition(broker: &Broker) -> Option<Definition> {
    Records::<DeadLetterDefinition>::new(broker, RECORD_SHARD).get("").map(|stored| stored.0)
}

/// Stores this node's settings in all definitions. The responsible node also advances their grace periods. Returns
/// whether a grace period has begun or changed.
pub(super) async fn synchronize(broker: &Broker, is_responsible: bool) -> bool {
    let Some((node, members)) = broker.cluster.own_and_member_names() else { return false };
    let is_member = |other: &str| members.iter().any(|member| **member == *other);
    let update = |definition: &mut Definition, own: Option<&StreamSettings>| {
        // A witness has no clients, so its settings must not affect the limits.
        let own = own.filter(|_| !broker.cluster.is_witness());
        definition.apply_node_configuration(&node, own, is_member, broker.clock.now());
        if is_responsible {
            definition.advance_grace_period(broker.clock.now(), broker.trusted_time.running_ms());
        }
    };
    let mut has_grace_period = false;
    for (name, stream) in broker.stream_catalog.all().iter() {
        let own = stream.configured_settings.as_ref().filter(|_| !broker.cluster.is_witness());
        let change = |definition: Option<Definition>| {
            let mut definition = definition.or_else(|| own.map(|_| Definition::default()))?;
            update(&mut definition, own);
            Some(definition)
        };
        let wanted = change(stream.definition.clone());
        if wanted != stream.definition && update_definition(broker, name, |stored| Ok(change(stored))).await.is_ok() {
            log_stream_change(name, stream.definition.as_ref(), wanted.as_ref());
            has_grace_period |= wanted.is_some_and(|wanted| wanted.lowers_at.is_some());
        }
    }
    let configured = broker.limits.load().dead_letters;
    let limits =
        StreamLimits { max_age_ms: configured.max_age_ms.unwrap_or(u64::MAX), max_bytes: configured.max_bytes };
    let own = StreamSettings { topics: Vec::new(), limits };
    let change = |definition: Option<Definition>| {
        // The dead letters of an older release were kept under unknown limits.
        let mut definition = definition.unwrap_or_else(Definition::unlimited);
        let is_new = definition.limits == Definition::unlimited().limits;
        update(&mut definition, Some(&own));
        if is_new && dead_letters::total_bytes(broker) == 0 {
            definition.apply_lowered_limits();
        }
        definition
    };
    let stored = dead_letter_definition(broker);
    let wanted = change(stored.clone());
    if Some(&wanted) != stored.as_ref() {
        let records = Records::<DeadLetterDefinition>::new(broker, RECORD_SHARD);
        let wrapped = |old: Option<DeadLetterDefinition>| Ok(Some(DeadLetterDefinition(change(old.map(|old| old.0)))));
        let result: Result<_, crate::core::request_error::RequestError> = records.update("", wrapped).await;
        has_grace_period |= result.is_ok() && wanted.lowers_at.is_some();
    }
    has_grace_period
}

fn log_stream_change(stream: &str, old: Option<&Definition>, new: Option<&Definition>) {
    let (Some(old), Some(new)) = (old, new) else { return };
    if new.state == StreamState::Unconfigured && old.state != new.state {
        tracing::warn!(stream, "the stream is no longer configured: its messages are kept until it is removed");
    } else if let Some(at) = new.lowers_at.filter(|at| old.lowers_at != Some(*at)) {
        tracing::warn!(stream, at = at.to_date_time(), "the stream's lower limits will apply, and may delete messages");
    }
}
