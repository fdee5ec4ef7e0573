//! The Kafka sink: one Produce request with `acks=all` for each batch and leader.
//!
//! It uses rskafka's connections and protocol, but not its `PartitionClient`. That client sends a stored batch again
//! whenever a quota throttles the response, and cannot use the broker's sockets.

mod cluster;
mod records;

pub(crate) use records::{overhead_bytes, preview};

use crate::{Dialer, Interruption, Record, Rejection, Sink, WriteError};
use cluster::{Cluster, Connector, describe_error};
use futures_util::future::join_all;
use nightjar_base::Tick;
use nightjar_config::{Compression, KafkaTimestamp};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use rskafka::protocol::error::Error;
use rskafka::protocol::messages::{ProduceRequest, ProduceRequestPartitionData, ProduceRequestTopicData};
use rskafka::protocol::primitives::{Int16, Int32, NullableString, Records, String_};
use std::collections::BTreeMap;
use std::time::Duration;

const ACKS_ALL: Int16 = Int16(-1);
/// How long a leader waits for its replicas, as with Java's producer.
const REPLICATION_TIMEOUT_MS: i32 = 30_000;
/// Metadata and connections are renewed at this age, to find new partitions and to stay below Kafka's idle timeout.
const MAX_CONNECTION_AGE_MS: u64 = 300_000;
/// The longest throttle time that is honored, as for HTTP's `Retry-After`.
const MAX_THROTTLE_MS: u64 = 3_600_000;

/// For each partition, the indexes of its records within a batch.
type RecordsByPartition = BTreeMap<i32, Vec<usize>>;

/// A Kafka producer for one topic.
pub(crate) struct Client {
    connector: Connector,
    cluster: Cluster,
    compression: Option<Compression>,
    timestamp: KafkaTimestamp,
    ack_timeout: Duration,
    clock: Clock,
    /// When the connections must be renewed.
    reconnect_at: Tick,
    /// A quota forbids requests until this time.
    throttled_until: Tick,
}

impl Client {
    /// Connects to the topic's partition leaders. `may_create_topic` lets Kafka create a missing topic, if its
    /// configuration allows that.
    pub(crate) async fn connect(
        sink: &Sink,
        dialer: Dialer,
        may_create_topic: bool,
        clock: &Clock,
    ) -> Result<Self, String> {
        let connector = Connector::new(sink, dialer, may_create_topic)?;
        let cluster = Cluster::connect(&connector, &[]).await?;
        Ok(Self {
            connector,
            cluster,
            compression: sink.settings.compression,
            clock: clock.clone(),
            timestamp: sink.settings.kafka_timestamp,
            ack_timeout: sink.bridge.ack_timeout,
            reconnect_at: clock.tick().plus_millis(MAX_CONNECTION_AGE_MS),
            throttled_until: clock.tick(),
        })
    }

    /// Fails unless all partitions have a reachable leader.
    pub(crate) fn check_leaders_reachable(&self) -> Result<(), String> {
        self.cluster.leader_ids.iter().try_for_each(|leader| self.cluster.connection(*leader).map(drop))
    }

    pub(crate) async fn write(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        // Kafka ignores the connection during the throttle time, so an earlier request could time out.
        if let Some(delay) = self.remaining_throttle() {
            task::sleep(delay).await;
        }
        if self.clock.tick() >= self.reconnect_at {
            self.reconnect().await?;
        }
        let mut is_stored = vec![false; batch.len()];
        let mut result = self.produce(batch, &mut is_stored).await;
        // Leaders move during normal operation, so the write is retried once, without a warning or a delay.
        let may_have_moved =
            |error: &WriteError| error.rejection.is_none() && error.interruption != Some(Interruption::TimedOut);
        if result.as_ref().is_err_and(may_have_moved)
            && self.remaining_throttle().is_none()
            && self.reconnect().await.is_ok()
        {
            result = self.produce(batch, &mut is_stored).await;
        }
        result.map_err(|error| {
            if error.interruption.is_some() {
                self.reconnect_at = self.clock.tick();
            }
            WriteError {
                is_stored,
                retry_after: self.remaining_throttle().filter(|_| error.rejection.is_none()),
                ..error
            }
        })
    }

    fn remaining_throttle(&self) -> Option<Duration> {
        let now = self.clock.tick();
        (now < self.throttled_until).then(|| Duration::from_millis(self.throttled_until.since(now)))
    }

    async fn reconnect(&mut self) -> Result<(), WriteError> {
        self.cluster =
            Cluster::connect(&self.connector, &self.cluster.leader_addresses).await.map_err(WriteError::retry)?;
        self.reconnect_at = self.clock.tick().plus_millis(MAX_CONNECTION_AGE_MS);
        Ok(())
    }

    /// Sends the records that are not stored yet. A partition stores all of its records or none, which keeps their
    /// order.
    async fn produce(&mut self, batch: &[&Record], is_stored: &mut [bool]) -> Result<(), WriteError> {
        let mut by_leader: BTreeMap<i32, RecordsByPartition> = BTreeMap::new();
        for (index, record) in batch.iter().enumerate().filter(|(index, _)| !is_stored[*index]) {
            let partition = records::choose_partition(record, self.cluster.leader_ids.len());
            by_leader
                .entry(self.cluster.leader_ids[partition])
                .or_default()
                .entry(partition as i32)
                .or_default()
                .push(index);
        }
        let responses = join_all(
            by_leader.iter().map(|(leader, partitions)| self.send_produce_request(*leader, partitions, batch)),
        )
        .await;
        let mut errors = Vec::new();
        for (partitions, response) in by_leader.values().zip(responses) {
            if let Ok((_, throttled_until)) = response {
                self.throttled_until = self.throttled_until.max(throttled_until);
            }
            for (partition, indexes) in partitions {
                let failure = |why: &str| WriteError::retry(format!("partition {partition}: {why}"));
                match response.as_ref().map(|(results, _)| results.get(partition)) {
                    Ok(Some(None)) => indexes.iter().for_each(|index| is_stored[*index] = true),
                    Ok(Some(Some(error))) => errors.push(WriteError {
                        rejection: rejection_for_error(*error),
                        interruption: (*error == Error::RequestTimedOut).then_some(Interruption::TimedOut),
                        ..failure(&describe_error(*error))
                    }),
                    Ok(None) => errors.push(failure("Kafka's response omits it")),
                    Err(error) => errors.push(WriteError { interruption: error.interruption, ..failure(&error.why) }),
                }
            }
        }
        // A retryable error takes precedence, so that records are rejected only if nothing else has failed.
        errors.into_iter().min_by_key(|error| error.rejection.is_some()).map_or(Ok(()), Err)
    }

    /// Sends a Produce request to `leader`, and returns the result for each partition and the end of the throttle time.
    async fn send_produce_request(
        &self,
        leader: i32,
        partitions: &RecordsByPartition,
        batch: &[&Record],
    ) -> Result<(BTreeMap<i32, Option<Error>>, Tick), WriteError> {
        let (connection, activity) = self.cluster.connection(leader).map_err(WriteError::retry)?;
        let data = |(partition, indexes): (&i32, &Vec<usize>)| ProduceRequestPartitionData {
            index: Int32(*partition),
            records: Records(vec![records::build_record_batch(
                indexes.iter().map(|index| batch[*index]),
                self.compression,
                (self.timestamp == KafkaTimestamp::Send).then(|| self.clock.now()),
            )]),
        };
        let topic = ProduceRequestTopicData {
            name: String_(self.connector.topic.clone()),
            partition_data: partitions.iter().map(data).collect(),
        };
        let request = ProduceRequest {
            transactional_id: NullableString(None),
            acks: ACKS_ALL,
            timeout_ms: Int32(REPLICATION_TIMEOUT_MS),
            topic_data: vec![topic],
        };
        let closed = |error| {
            WriteError::interrupted(Interruption::Closed, format!("the request to broker {leader} failed: {error}"))
        };
        let response = activity
            .watch(self.ack_timeout, batch, async { connection.request(request).await.map_err(closed) })
            .await?;
        let throttle_ms = response.throttle_time_ms.and_then(|time| u64::try_from(time.0).ok()).unwrap_or(0);
        let throttled_until = self.clock.tick().plus_millis(throttle_ms.min(MAX_THROTTLE_MS));
        let results = response.responses.into_iter().flat_map(|topic| topic.partition_responses);
        Ok((results.map(|result| (result.index.0, result.error)).collect(), throttled_until))
    }
}

fn rejection_for_error(error: Error) -> Option<Rejection> {
    match error {
        Error::MessageTooLarge | Error::RecordListTooLarge => Some(Rejection::TooLarge),
        Error::InvalidRecord | Error::InvalidTimestamp => Some(Rejection::Ambiguous),
        _ => None,
    }
}
