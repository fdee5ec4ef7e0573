//! Keeps the records about edits. A record belongs to a session or to one of its subscriptions, and is in that
//! session's shard.

use crate::Broker;
use crate::core::commit::{CommitError, check_writable, commit};
use nightjar_base::ShardId;
use nightjar_shard::{Expected, Op, Record, RecordChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

const KEY_PREFIX: &str = "edit/";
/// Separates the parts of a key. MQTT strings cannot contain it [MQTT-1.5.4-2].
const SEPARATOR: char = '\0';

/// The client ID that owns a record, and the filter of its subscription. The filter is empty for the whole session.
pub(super) type RecordOwner<'a> = (&'a str, &'a str);

/// A kind of record about edits. Its JSON is a stored format.
pub(super) trait EditRecord: Serialize + DeserializeOwned {
    const KIND: &'static str;
}

fn key_of<T: EditRecord>((client_id, filter): RecordOwner<'_>) -> Arc<str> {
    format!("{KEY_PREFIX}{}{SEPARATOR}{client_id}{SEPARATOR}{filter}", T::KIND).into()
}

fn owner_of(key: &str) -> RecordOwner<'_> {
    key.split_once(SEPARATOR).and_then(|(_, owner)| owner.rsplit_once(SEPARATOR)).unwrap_or_default()
}

fn encoded_value(broker: &Broker, key: &str) -> Option<Arc<str>> {
    let shard = broker.store.shard_of(owner_of(key).0);
    broker.store.lock(shard).record(key).map(|record| Arc::clone(&record.value))
}

fn change_op(broker: &Broker, key: Arc<str>, expected: Expected, value: Option<Arc<str>>) -> (ShardId, Op) {
    let shard = broker.store.shard_of(owner_of(&key).0);
    let change = RecordChange { key, expected, record: value.map(|value| Record { value, expires: None }) };
    (shard, Op::ChangeRecords { changes: vec![change], now: broker.clock.now() })
}

pub(super) fn get<T: EditRecord>(broker: &Broker, owner: RecordOwner<'_>) -> Option<T> {
    serde_json::from_str(&encoded_value(broker, &key_of::<T>(owner))?).ok()
}

/// All records of one kind, each with its owner's client ID and filter.
pub(super) fn list<T: EditRecord>(broker: &Broker) -> Vec<(String, String, T)> {
    let decode = |key: &Arc<str>| {
        let ((client_id, filter), value) = (owner_of(key), encoded_value(broker, key)?);
        Some((client_id.to_owned(), filter.to_owned(), serde_json::from_str(&value).ok()?))
    };
    keys_with_prefix(broker, &format!("{KEY_PREFIX}{}{SEPARATOR}", T::KIND)).iter().filter_map(decode).collect()
}

fn keys_with_prefix(broker: &Broker, prefix: &str) -> Vec<Arc<str>> {
    let mut keys = Vec::new();
    for shard in broker.shard_ids() {
        keys.extend(broker.store.lock(shard).records(prefix).map(|(key, _)| Arc::clone(key)));
    }
    keys
}

/// Sets or removes a record. Returns the operation that the caller must submit, if one is needed.
pub(super) fn set<T: EditRecord>(broker: &Broker, owner: RecordOwner<'_>, new: Option<&T>) -> Option<(ShardId, Op)> {
    let key = key_of::<T>(owner);
    let value = new.map(|new| Arc::from(serde_json::to_string(new).expect("records have only text keys")));
    (encoded_value(broker, &key) != value).then(|| change_op(broker, key, Expected::Any, value))
}

/// Commits the results of [`set`].
pub(super) async fn save<const N: usize>(broker: &Broker, ops: [Option<(ShardId, Op)>; N]) -> Result<(), CommitError> {
    commit(broker, ops.into_iter().flatten().collect()).await
}

/// Whether the owner's session and subscription still exist. Only a transient session's own node knows its
/// subscriptions, so other nodes assume that they exist.
pub(super) fn owner_exists(broker: &Broker, (client_id, filter): RecordOwner<'_>) -> bool {
    let subscriber = broker.registry.find(client_id).and_then(|client| client.subscriber.upgrade());
    if let Some(subscriber) = subscriber.filter(|_| !filter.is_empty()) {
        // A resumed session is connected before its subscriptions are loaded, so the store is checked too.
        let is_subscribed = subscriber.filters().contains_key(filter);
        if is_subscribed || subscriber.session.is_none() {
            return is_subscribed;
        }
    }
    let shard = broker.store.lock(broker.store.shard_of(client_id));
    let session = shard.session_by_client(client_id);
    session.is_some_and(|session| filter.is_empty() || session.expiry() == 0 || session.subscription(filter).is_some())
}

/// Removes the records whose session or subscription has ended.
pub(super) fn remove_orphans(broker: &Broker) {
    if check_writable(broker).is_err() {
        return;
    }
    let mut ops = Vec::new();
    for key in keys_with_prefix(broker, KEY_PREFIX).into_iter().filter(|key| !owner_exists(broker, owner_of(key))) {
        if broker.cluster.leads_shard(broker.store.shard_of(owner_of(&key).0))
            && let Some(value) = encoded_value(broker, &key)
        {
            ops.push(change_op(broker, key, Expected::Value(value), None));
        }
    }
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
}
