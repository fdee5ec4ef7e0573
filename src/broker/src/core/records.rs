//! Typed access to the replicated key-value table of a shard.

use crate::core::commit::{CommitError, check_writable, commit};
use crate::core::request_error::RequestError;
use crate::{Broker, SubscriptionScope};
use nightjar_base::{ShardId, Wall};
use nightjar_shard::{Expected, Op, Record, RecordChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::sync::Arc;

/// A type that is stored as a record. The default encoding is JSON, so a later release can add optional fields.
pub trait StoredRecord: Serialize + DeserializeOwned {
    /// A record's key is this prefix followed by the record's name.
    const KEY_PREFIX: &'static str;
    /// The name of this kind of record in error messages.
    const KIND_NAME: &'static str;
    /// The number of records in a shard at which [`Records::update`] creates no more.
    const MAX_RECORDS: usize = usize::MAX;

    /// Encodes the value. This is a stored format.
    fn to_record(&self, _now: Wall) -> Record {
        Record { value: serde_json::to_string(self).expect("records have only text keys").into(), expires: None }
    }

    /// Decodes a record, if this release understands it.
    #[must_use]
    fn from_record(record: &Record) -> Option<Self> {
        serde_json::from_str(&record.value).ok()
    }
}

/// The records of one kind in one shard. Reads use this node's copy, and omit expired records.
pub struct Records<'a, T> {
    broker: &'a Broker,
    shard: ShardId,
    kind: PhantomData<fn() -> T>,
}

impl<'a, T: StoredRecord> Records<'a, T> {
    pub(crate) fn new(broker: &'a Broker, shard: ShardId) -> Self {
        Self { broker, shard, kind: PhantomData }
    }

    fn key(name: &str) -> Arc<str> {
        format!("{}{name}", T::KEY_PREFIX).into()
    }

    fn is_current(&self, record: &Record) -> bool {
        record.expires.is_none_or(|at| at > self.broker.clock.now())
    }

    fn get_encoded(&self, name: &str) -> Option<Record> {
        self.broker.store.lock(self.shard).record(&Self::key(name)).filter(|record| self.is_current(record)).cloned()
    }

    /// Like [`Self::list`], but includes the records that this release cannot decode.
    pub(crate) fn list_encoded(&self, prefix: &str) -> Vec<(String, Record)> {
        let (prefix, shard) = (Self::key(prefix), self.broker.store.lock(self.shard));
        let current = shard.records(&prefix).filter(|(_, record)| self.is_current(record));
        current.map(|(key, record)| (key[T::KEY_PREFIX.len()..].to_owned(), record.clone())).collect()
    }

    /// The record with this name. A record that cannot be decoded counts as absent, and so grants no access.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<T> {
        T::from_record(&self.get_encoded(name)?)
    }

    /// The records whose names begin with `prefix`, sorted by name.
    #[must_use]
    pub fn list(&self, prefix: &str) -> Vec<(String, T)> {
        let decode = |(name, record)| Some((name, T::from_record(&record)?));
        self.list_encoded(prefix).into_iter().filter_map(decode).collect()
    }

    /// Builds the change that stores `new`, or removes the record, if `expected` holds.
    #[must_use]
    pub fn change(&self, name: &str, expected: Expected, new: Option<&T>) -> RecordChange {
        RecordChange { key: Self::key(name), expected, record: new.map(|new| new.to_record(self.broker.clock.now())) }
    }

    /// Commits groups of changes. A group is applied atomically if all its conditions hold, and is otherwise ignored.
    ///
    /// # Errors
    /// When the commit fails.
    pub async fn commit(&self, groups: Vec<Vec<RecordChange>>) -> Result<(), CommitError> {
        let op = |changes| (self.shard, Op::ChangeRecords { changes, now: self.broker.clock.now() });
        commit(self.broker, groups.into_iter().map(op).collect()).await
    }

    /// Waits until this node has the latest records.
    ///
    /// # Errors
    /// If this node cannot change them now.
    pub async fn prepare_change(&self) -> Result<(), RequestError> {
        let cluster = &self.broker.cluster;
        let is_current = cluster.read_barrier(self.shard).await && cluster.wait_for_lease().await;
        check_writable(self.broker).map_err(RequestError::NotStarted)?;
        is_current.then_some(()).ok_or(RequestError::NotStarted(CommitError::NoQuorum))
    }

    /// Creates, changes or removes a record, and returns its new value. `change` gets the latest value.
    ///
    /// # Errors
    /// When `change` or the commit fails, the limit is reached, or another change is applied first.
    pub async fn update<E: From<RequestError> + From<CommitError>>(
        &self,
        name: &str,
        change: impl FnOnce(Option<T>) -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        self.prepare_change().await?;
        let (old, kind) = (self.get_encoded(name), T::KIND_NAME);
        let unreadable = || RequestError::Conflict(format!("a newer release has defined this {kind}"));
        let new = change(old.as_ref().map(|old| T::from_record(old).ok_or_else(unreadable)).transpose()?)?;
        if old.is_none() && self.list_encoded("").len() >= T::MAX_RECORDS {
            let text = format!("the limit of {} {kind}s is reached: remove one first", T::MAX_RECORDS);
            return Err(RequestError::Conflict(text).into());
        }
        let expected = old.as_ref().map_or(Expected::Absent, |old| Expected::Value(Arc::clone(&old.value)));
        let change = self.change(name, expected, new.as_ref());
        if change.record != old {
            self.commit(vec![vec![change.clone()]]).await?;
        }
        if self.get_encoded(name) == change.record { Ok(new) } else { Err(RequestError::ConcurrentChange(kind).into()) }
    }

    /// Waits until every node with a quorum has the records that this node has.
    pub async fn replicated(&self) {
        let scope = SubscriptionScope { session: Some(self.shard), ..Default::default() };
        self.broker.cluster.subscription_barrier_for(scope).await;
    }
}
