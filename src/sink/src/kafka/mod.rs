//! The Kafka sink: one Produce request with `acks=all` for each batch and leader.
//!
//! It uses rskafka's connections and protocol, but not its `PartitionClient`. That client sends a stored batch again
//! whenever a quota throttles the response, and cannot use the broker's sockets.

mod cluster;
mod records;

pub(crate) use records::{overhead_bytes, preview};

use crate::{Dialer, Record, Rejection, Sink, WriteError};
use cluster::{Cluster, Connector, describe_error};
use futures_util::future::join_all;
use nightjar_base::Tick;
use nightjar_config::internal::Compression;
use nightjar_platform::clock::Clock;
use rskafka::protocol::error::Error;
use rskafka::protocol::messages::{ProduceRequest, ProduceRequestPartitionData, ProduceRequestTopicData};
use rskafka::protocol::primitives::{Int16, Int32, NullableString, Records, String_};
use std::collections::BTreeMap;

const ACKS_ALL: Int16 = Int16(-1);
/// How long a leader waits for its replicas, as with Java's producer.
const REPLICATION_TIMEOUT_MS: i32 = 30_000;
/// Metadata and connections are renewed at this age, to find new partitions and to stay below Kafka's idle timeout.
const MAX_CONNECTION_AGE_MS: u64 = 300_000;

/// For each partition, the indexes of its records within a batch.
type RecordsByPartition = BTreeMap<i32, Vec<usize>>;

/// A Kafka producer for one topic.
pub(crate) struct Client {
    connector: Connector,
    cluster: Cluster,
    compression: Option<Compression>,
    clock: Clock,
    connected_at: Tick,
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
            connected_at: clock.tick(),
        })
    }

    /// Fails unless all partitions have a reachable leader.
    pub(crate) fn check_leaders_reachable(&self) -> Result<(), String> {
        self.cluster.leader_ids.iter().try_for_each(|leader| self.cluster.connection(*leader).map(drop))
    }

    pub(crate) async fn write(&mut self, batch: &[&Record]) -> Result<(), WriteError> {
        if self.clock.tick().since(self.connected_at) >= MAX_CONNECTION_AGE_MS {
            self.reconnect().await?;
        }
        let mut is_stored = vec![false; batch.len()];
        let mut result = self.produce(batch, &mut is_stored).await;
        // Leaders move during normal operation, so the write is retried once, without a warning or a delay.
        if result.as_ref().is_err_and(|error| error.rejection.is_none()) && self.reconnect().await.is_ok() {
            result = self.produce(batch, &mut is_stored).await;
        }
        result.map_err(|error| WriteError { is_stored, ..error })
    }

    async fn reconnect(&mut self) -> Result<(), WriteError> {
        self.cluster =
            Cluster::connect(&self.connector, &self.cluster.leader_addresses).await.map_err(WriteError::retry)?;
        self.connected_at = self.clock.tick();
        Ok(())
    }

    /// Sends the records that are not stored yet. A partition stores all of its records or none, which keeps their
    /// order.
    async fn produce(&self, batch: &[&Record], is_stored: &mut [bool]) -> Result<(), WriteError> {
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
            for (partition, indexes) in partitions {
                let failure = |why: &str| WriteError::retry(format!("partition {partition}: {why}"));
                match response.as_ref().map(|results| results.get(partition)) {
                    Ok(Some(None)) => indexes.iter().for_each(|index| is_stored[*index] = true),
                    Ok(Some(Some(error))) => errors.push(WriteError {
                        rejection: rejection_for_error(*error),
                        ..failure(&describe_error(*error))
                    }),
                    Ok(None) => errors.push(failure("Kafka's response omits it")),
                    Err(why) => errors.push(failure(why)),
                }
            }
        }
        // A retryable error takes precedence, so that records are rejected only if nothing else has failed.
        errors.into_iter().min_by_key(|error| error.rejection.is_some()).map_or(Ok(()), Err)
    }

    /// Sends a Produce request to `leader`, and returns the result for each partition. A throttled response needs no
    /// handling: Kafka delays the next request.
    async fn send_produce_request(
        &self,
        leader: i32,
        partitions: &RecordsByPartition,
        batch: &[&Record],
    ) -> Result<BTreeMap<i32, Option<Error>>, String> {
        let connection = self.cluster.connection(leader)?;
        let data = |(partition, indexes): (&i32, &Vec<usize>)| ProduceRequestPartitionData {
            index: Int32(*partition),
            records: Records(vec![records::build_record_batch(
                indexes.iter().map(|index| batch[*index]),
                self.compression,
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
        let response = connection
            .request(request)
            .await
            .map_err(|error| format!("the request to broker {leader} failed: {error}"))?;
        let results = response.responses.into_iter().flat_map(|topic| topic.partition_responses);
        Ok(results.map(|result| (result.index.0, result.error)).collect())
    }
}

fn rejection_for_error(error: Error) -> Option<Rejection> {
    match error {
        Error::MessageTooLarge | Error::RecordListTooLarge => Some(Rejection::TooLarge),
        Error::InvalidRecord | Error::InvalidTimestamp => Some(Rejection::Invalid),
        _ => None,
    }
}
