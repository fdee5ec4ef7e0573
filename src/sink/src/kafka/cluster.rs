//! Finds the leaders of a topic's partitions, and connects to them.

use crate::activity::Activity;
use crate::stream::Stream;
use crate::{Dialer, Sink, load_password, one_line_excerpt};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use nightjar_config::SaslMechanism;
use nightjar_platform::task;
use nightjar_transport::dial;
use rskafka::SaslError;
use rskafka::client::{Credentials, SaslConfig};
use rskafka::messenger::Messenger;
use rskafka::protocol::error::Error;
use rskafka::protocol::messages::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use rskafka::protocol::primitives::{Boolean, String_};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// How many times to ask again for a new topic's metadata. Kafka creates a topic asynchronously, and reports it as
/// unknown meanwhile.
const MAX_TOPIC_CREATION_POLLS: usize = 10;
const CREATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
const NO_LEADER: i32 = -1;

type BrokerAddress = (String, u16);
type Connection = (Messenger<Stream>, Activity);

/// The settings that every connection of a sink needs.
pub(super) struct Connector {
    pub(super) topic: String,
    bootstrap_addresses: Vec<BrokerAddress>,
    dialer: Dialer,
    sasl: Option<SaslConfig>,
    client_id: Arc<str>,
    may_create_topic: bool,
    /// The timeout for connecting to one broker or reading its metadata, so that an unreachable broker leaves time for
    /// the others.
    step_timeout: Duration,
}

impl Connector {
    pub(super) fn new(sink: &Sink, dialer: Dialer, may_create_topic: bool) -> Result<Self, String> {
        let (bridge, address) = (&sink.bridge, &sink.settings.address);
        let password = load_password(bridge).map_err(|(_, problem)| problem)?.unwrap_or_default();
        let credentials = Credentials::new(bridge.username.clone().unwrap_or_default(), password);
        let sasl = sink.settings.sasl_mechanism.map(|mechanism| match mechanism {
            SaslMechanism::Plain => SaslConfig::Plain(credentials),
            SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
            SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
        });
        Ok(Self {
            topic: address.resource.clone(),
            bootstrap_addresses: address.hosts(),
            dialer,
            sasl,
            client_id: format!("nightjar-{}", bridge.name).into(),
            may_create_topic,
            step_timeout: bridge.connect_timeout / 2,
        })
    }

    async fn open(&self, (host, port): &BrokerAddress) -> Result<Connection, String> {
        let socket = dial(&self.dialer.target(host, *port)).await.map_err(|error| match error {
            nightjar_transport::DialError::Closed => format!("{error}: use kafka:// for a listener without TLS"),
            error => error.to_string(),
        })?;
        let activity = Activity::default();
        let mut connection =
            Messenger::new(Stream(socket, activity.clone()), MAX_RESPONSE_BYTES, Arc::clone(&self.client_id));
        connection.sync_versions().await.map_err(|error| {
            format!("no Kafka response (check the port, and whether it needs kafkas:// or a certificate): {error}")
        })?;
        if let Some(sasl) = &self.sasl {
            connection.do_sasl(sasl.clone()).await.map_err(|error| match error {
                SaslError::ApiError(error) => describe_error(error),
                error => format!("SASL failed: {error}"),
            })?;
        }
        Ok((connection, activity))
    }

    /// Runs `work` for one broker with the timeout, and adds the broker's address to its error.
    async fn run_with_timeout<T>(
        &self,
        (host, port): &BrokerAddress,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let result =
            task::timeout(self.step_timeout, work).await.unwrap_or_else(|_| Err("connection timed out".to_owned()));
        result.map_err(|why| one_line_excerpt(&format!("{host}:{port}: {why}")))
    }

    async fn fetch_metadata(&self, address: &BrokerAddress) -> Result<MetadataResponse, String> {
        let (connection, _) = self.open(address).await?;
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: String_(self.topic.clone()) }]),
            allow_auto_topic_creation: Some(Boolean(self.may_create_topic)),
        };
        let advice = if self.sasl.is_none() { " (if the listener requires SASL, set sasl_mechanism)" } else { "" };
        let mut polls = if self.may_create_topic { MAX_TOPIC_CREATION_POLLS } else { 0 };
        loop {
            let response = connection
                .request(&request)
                .await
                .map_err(|error| format!("cannot read the metadata{advice}: {error}"))?;
            match response.topics.first().and_then(|topic| topic.error) {
                None => return Ok(response),
                Some(Error::UnknownTopicOrPartition | Error::LeaderNotAvailable) if polls > 0 => polls -= 1,
                Some(error @ Error::UnknownTopicOrPartition) if !self.may_create_topic => {
                    return Err(describe_error(error) + "; Kafka may create it automatically once a message is sent");
                }
                Some(error) => return Err(describe_error(error)),
            }
            task::sleep(CREATION_POLL_INTERVAL).await;
        }
    }
}

/// A snapshot of the topic's partition leaders, with a connection to each.
pub(super) struct Cluster {
    /// The broker ID of each partition's leader. There is at least one partition.
    pub(super) leader_ids: Vec<i32>,
    /// The advertised addresses of the leaders.
    pub(super) leader_addresses: Vec<BrokerAddress>,
    connections: BTreeMap<i32, Result<Connection, String>>,
}

impl Cluster {
    /// Connects to the partition leaders. Asks the configured and the `known` brokers for the metadata concurrently,
    /// and uses the first successful answer.
    pub(super) async fn connect(connector: &Connector, known: &[BrokerAddress]) -> Result<Self, String> {
        let addresses: BTreeSet<&BrokerAddress> = connector.bootstrap_addresses.iter().chain(known).collect();
        let fetch_metadata = |address| connector.run_with_timeout(address, connector.fetch_metadata(address));
        let mut answers: FuturesUnordered<_> = addresses.into_iter().map(fetch_metadata).collect();
        let mut errors = BTreeSet::new();
        let metadata = loop {
            match answers.next().await {
                Some(Ok(metadata)) => break metadata,
                Some(Err(why)) => errors.insert(why),
                None => return Err(Vec::from_iter(errors).join("; ")),
            };
        };
        drop(answers);
        let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
        let by_index: BTreeMap<i32, i32> = partitions.map(|one| (one.partition_index.0, one.leader_id.0)).collect();
        let leaders: Vec<i32> =
            (0..).take(by_index.len().max(1)).map(|index| by_index.get(&index).copied().unwrap_or(NO_LEADER)).collect();
        let (ids, brokers): (Vec<i32>, Vec<BrokerAddress>) = metadata
            .brokers
            .into_iter()
            .filter(|broker| leaders.contains(&broker.node_id.0))
            .map(|broker| (broker.node_id.0, (broker.host.0, u16::try_from(broker.port.0).unwrap_or(0))))
            .unzip();
        let connections =
            join_all(brokers.iter().map(|address| connector.run_with_timeout(address, connector.open(address)))).await;
        Ok(Self {
            leader_ids: leaders,
            leader_addresses: brokers,
            connections: ids.into_iter().zip(connections).collect(),
        })
    }

    pub(super) fn connection(&self, leader: i32) -> Result<&Connection, String> {
        let connection = self.connections.get(&leader).ok_or_else(|| describe_error(Error::LeaderNotAvailable))?;
        connection
            .as_ref()
            .map_err(|why| format!("cannot reach broker {leader} at the address in its advertised.listeners: {why}"))
    }
}

pub(super) fn describe_error(error: Error) -> String {
    let advice = match error {
        Error::UnknownTopicOrPartition => " (create the topic, or check address)",
        Error::TopicAuthorizationFailed => " (allow this user to write to the topic)",
        Error::SaslAuthenticationFailed => " (check username, the password and sasl_mechanism)",
        Error::UnsupportedSaslMechanism | Error::IllegalSaslState => {
            " (the listener does not offer this sasl_mechanism)"
        }
        Error::MessageTooLarge => " (raise the topic's max.message.bytes)",
        Error::InvalidTimestamp => {
            " (the time is outside the range that the topic allows: check the clocks, or set kafka_timestamp = \"send\")"
        }
        Error::InvalidRecord => " (a compacted topic requires a key, for example)",
        _ => "",
    };
    format!("Kafka error {error:?}{advice}")
}
