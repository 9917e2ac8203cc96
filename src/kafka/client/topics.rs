//! Client calls that create, alter and delete topics, and look up their metadata and offsets.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::Client;
use super::error::ClientError;
use super::isolation::wire_value;
use crate::common::config::topic_settings::Setting;
use crate::common::config::{Start, TopicConfig};
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse, IncrementalAlterableConfig,
};
use crate::kafka::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use crate::kafka::protocol::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use crate::kafka::protocol::messages::topics::{
    CreatableTopic, CreatableTopicConfig, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
};

/// Kafka's resource type code for topics in the config APIs.
const TOPIC: i8 = 2;
/// Kafka's code for the operation that removes a topic's own value.
const DELETE: i8 = 1;
/// Kafka's code for the source of a value that a topic overrides.
const SET_ON_TOPIC: i8 = 1;
/// The first version of CreateTopics in which -1 selects the broker's default partition count and replication factor.
const CREATE_DEFAULTS_FROM: i16 = 4;
/// The replication factor of a new topic on an older broker, unless the cluster has fewer nodes.
const REPLICAS: usize = 3;
/// The error code of a node that cannot create topics. Brokers that use ZooKeeper do not forward the request.
const NOT_CONTROLLER: i16 = 41;

/// The cached metadata of a topic.
#[derive(Clone, Debug)]
pub(crate) struct CachedTopic {
    /// The topic's ID. It is zero before Kafka 2.8.
    pub(crate) id: TopicId,
    /// The leader's node ID for each partition.
    pub(crate) leaders: Vec<i32>,
    /// The node ID and in-sync flag of every replica of every partition.
    pub(super) replicas: Vec<(i32, bool)>,
    /// The topic's `max.message.bytes` when it was last looked up, or 0.
    pub(super) batch_bytes: usize,
}

impl Client {
    /// Returns the names of all topics except the internal ones.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn topics(&mut self) -> Result<Vec<TopicName>, ClientError> {
        self.topics.clear();
        self.refresh_metadata(None)?;
        Ok(self.topics.keys().cloned().collect())
    }

    /// Returns a topic's current number of partitions.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, ClientError> {
        self.topics.remove(topic);
        Ok(self.topic_metadata(topic)?.leaders.len() as PartitionId)
    }

    /// Creates a topic. If `partitions` is `None`, the broker's default applies.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn create_topic(
        &mut self,
        topic: &str,
        partitions: Option<PartitionId>,
        settings: &[(String, String)],
    ) -> Result<(), ClientError> {
        self.request_topic(topic, partitions, settings, false)
    }

    /// Asks whether [`create_topic`](Self::create_topic) would succeed, without creating the topic.
    ///
    /// # Errors
    /// The [`ClientError`] that creating the topic would give.
    pub fn validate_topic(
        &mut self,
        topic: &str,
        partitions: Option<PartitionId>,
        settings: &[(String, String)],
    ) -> Result<(), ClientError> {
        self.request_topic(topic, partitions, settings, true)
    }

    fn request_topic(
        &mut self,
        topic: &str,
        partitions: Option<PartitionId>,
        settings: &[(String, String)],
        validate_only: bool,
    ) -> Result<(), ClientError> {
        let config = |(name, value): &(String, String)| CreatableTopicConfig {
            name: name.clone().into(),
            value: Some(value.clone().into()),
            ..Default::default()
        };
        let version = self.with_link(None, |link| link.version::<CreateTopicsRequest<'_>>(7))?;
        let (default_partitions, replication_factor) =
            if version >= CREATE_DEFAULTS_FROM { (-1, -1) } else { (1, self.nodes.len().min(REPLICAS) as i16) };
        let wanted = CreatableTopic {
            name: topic.into(),
            num_partitions: partitions.map_or(default_partitions, wire_count),
            replication_factor,
            configs: settings.iter().map(config).collect(),
            ..Default::default()
        };
        let (timeout_ms, controller) = (self.broker_timeout_ms(), self.controller);
        let request = CreateTopicsRequest { topics: vec![wanted], timeout_ms, validate_only, ..Default::default() };
        let mut create = |node: Option<i32>| {
            let answer = self.request(node, &request, 7)?;
            let response: CreateTopicsResponse<'_> = answer.read()?;
            response.topics.iter().try_for_each(|made| {
                ClientError::check(made.error_code, made.error_message.as_deref(), || {
                    format!("cannot create topic {topic}")
                })
            })
        };
        match create(None) {
            Err(error) if error.code() == Some(NOT_CONTROLLER) => create(controller),
            created => created,
        }
    }

    /// Asks for a topic's metadata in the way that makes a broker with `auto.create.topics.enable` create it.
    ///
    /// # Errors
    /// [`ClientError`], also while the new topic has no leaders.
    pub(crate) fn auto_create_topic(&mut self, topic: &TopicName) -> Result<(), ClientError> {
        self.request_metadata(Some(&[topic]), true)
    }

    /// Deletes a topic and its records.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn delete_topic(&mut self, topic: &str) -> Result<(), ClientError> {
        let request = DeleteTopicsRequest {
            topic_names: vec![topic.into()],
            timeout_ms: self.broker_timeout_ms(),
            ..Default::default()
        };
        let answer = self.request(None, &request, 5)?;
        let response: DeleteTopicsResponse<'_> = answer.read()?;
        response.responses.iter().try_for_each(|gone| {
            ClientError::check(gone.error_code, gone.error_message.as_deref(), || format!("topic {topic}"))
        })
    }

    /// Increases a topic's partition count to `partitions`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn add_partitions(&mut self, topic: &str, partitions: PartitionId) -> Result<(), ClientError> {
        self.request_partitions(topic, partitions, false)
    }

    /// Asks whether [`add_partitions`](Self::add_partitions) would succeed, without changing the topic.
    ///
    /// # Errors
    /// The [`ClientError`] that adding the partitions would give.
    pub fn validate_partitions(&mut self, topic: &str, partitions: PartitionId) -> Result<(), ClientError> {
        self.request_partitions(topic, partitions, true)
    }

    fn request_partitions(
        &mut self,
        topic: &str,
        partitions: PartitionId,
        validate_only: bool,
    ) -> Result<(), ClientError> {
        let count = wire_count(partitions);
        let topics = vec![CreatePartitionsTopic { name: topic.into(), count, assignments: None, ..Default::default() }];
        let request = CreatePartitionsRequest {
            topics,
            timeout_ms: self.broker_timeout_ms(),
            validate_only,
            ..Default::default()
        };
        let answer = self.request(None, &request, 3)?;
        let response: CreatePartitionsResponse<'_> = answer.read()?;
        response.results.iter().try_for_each(|grown| {
            ClientError::check(grown.error_code, grown.error_message.as_deref(), || format!("topic {topic}"))
        })
    }

    /// Returns a topic's configuration, with Kafka's setting names and value formats.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn settings(&mut self, topic: &str) -> Result<Vec<(String, String)>, ClientError> {
        Ok(self.describe_settings(topic)?.into_iter().map(|(name, value, _)| (name, value)).collect())
    }

    /// Returns a topic's partition count and settings. Leaves out the settings and values that Headwater does not know,
    /// which Apache Kafka may report.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn topic_config(&mut self, topic: &TopicName) -> Result<TopicConfig, ClientError> {
        let mut config = TopicConfig { partitions: self.partitions(topic)?, ..TopicConfig::default() };
        for (name, value, is_own) in self.describe_settings(topic.as_str())? {
            if let Some(setting) = Setting::find(&name).filter(|setting| is_own || setting.default_value() != value) {
                let _ = setting.set(&mut config, &value);
            }
        }
        Ok(config)
    }

    /// Returns the name and value of each setting of a topic, and whether the topic overrides it.
    fn describe_settings(&mut self, topic: &str) -> Result<Vec<(String, String, bool)>, ClientError> {
        let resource = DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.into(),
            configuration_keys: None,
            ..Default::default()
        };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let answer = self.request(None, &request, 4)?;
        let response: DescribeConfigsResponse<'_> = answer.read()?;
        let mut settings = Vec::new();
        for described in response.results {
            let reason = described.error_message.as_deref();
            ClientError::check(described.error_code, reason, || format!("topic {topic}"))?;
            let entry = |config: crate::kafka::protocol::messages::configs::DescribeConfigsResourceResult<'_>| {
                let is_own = config.config_source == SET_ON_TOPIC;
                (config.name.into_owned(), config.value.map_or_else(String::new, Cow::into_owned), is_own)
            };
            settings.extend(described.configs.into_iter().map(entry));
        }
        Ok(settings)
    }

    /// Changes some of a topic's settings.
    ///
    /// # Errors
    /// [`ClientError`]: nothing was changed.
    pub fn alter_settings(&mut self, topic: &str, settings: &[(String, String)]) -> Result<(), ClientError> {
        self.change_settings(topic, settings, &[])
    }

    /// Changes `settings` of a topic and returns those named in `unset` to their defaults, all or nothing.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn change_settings(
        &mut self,
        topic: &str,
        settings: &[(String, String)],
        unset: &[String],
    ) -> Result<(), ClientError> {
        let deletion = |name: &String| IncrementalAlterableConfig {
            name: name.clone().into(),
            config_operation: DELETE,
            value: None,
            ..Default::default()
        };
        // The default `config_operation`, 0, means SET.
        let config = |(name, value): &(String, String)| IncrementalAlterableConfig {
            name: name.clone().into(),
            value: Some(value.clone().into()),
            ..Default::default()
        };
        let resource = IncrementalAlterConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.into(),
            configs: settings.iter().map(config).chain(unset.iter().map(deletion)).collect(),
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let answer = self.request(None, &request, 1)?;
        let response: IncrementalAlterConfigsResponse<'_> = answer.read()?;
        response.responses.iter().try_for_each(|altered| {
            ClientError::check(altered.error_code, altered.error_message.as_deref(), || format!("topic {topic}"))
        })
    }

    /// Resolves `place` to an offset in each partition of a topic. A timestamp after the last record gives the log end
    /// offset. An explicit offset is returned unchanged, even if it is out of range.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, ClientError> {
        let time = match place {
            Start::Latest => -1,
            Start::Earliest => -2,
            Start::Timestamp(time) => time.0.max(0),
            Start::Offset(offset) => return Ok(vec![offset; self.topic_metadata(topic)?.leaders.len()]),
        };
        let leaders = self.topic_metadata(topic)?.leaders.clone();
        let mut by_leader: BTreeMap<i32, Vec<ListOffsetsPartition<'_>>> = BTreeMap::new();
        for (partition_index, leader) in (0..).zip(&leaders) {
            let partition = ListOffsetsPartition { partition_index, timestamp: time, ..Default::default() };
            by_leader.entry(*leader).or_default().push(partition);
        }
        let mut found = vec![None; leaders.len()];
        for (leader, partitions) in by_leader {
            let topics = vec![ListOffsetsTopic { name: topic.as_str().into(), partitions, ..Default::default() }];
            let isolation_level = wire_value(self.isolation_level);
            let request = ListOffsetsRequest { replica_id: -1, isolation_level, topics, ..Default::default() };
            let answer = self.request(Some(leader), &request, 8)?;
            let response: ListOffsetsResponse<'_> = answer.read()?;
            for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
                let index = partition.partition_index;
                ClientError::check(partition.error_code, None, || format!("{topic}-{index}"))?;
                let slot = usize::try_from(index).ok().and_then(|index| found.get_mut(index));
                let slot = slot.ok_or_else(|| answer.unexpected(format!("unrequested {topic}-{index}")))?;
                *slot = Offset::try_from(partition.offset).ok();
            }
        }
        if found.contains(&None) && place != Start::Latest {
            let ends = self.offsets(topic, Start::Latest)?;
            return Ok(found.into_iter().zip(ends).map(|(found, end)| found.unwrap_or(end)).collect());
        }
        Ok(found.into_iter().map(Option::unwrap_or_default).collect())
    }

    /// Returns a topic's cached metadata, fetching it first if needed.
    pub(crate) fn topic_metadata(&mut self, topic: &TopicName) -> Result<&mut CachedTopic, ClientError> {
        if !self.topics.contains_key(topic) {
            self.refresh_metadata(Some(&[topic]))?;
        }
        let missing = || ClientError::refused(error_code::UNKNOWN_TOPIC_OR_PARTITION, None, format!("topic {topic}"));
        self.topics.get_mut(topic).ok_or_else(missing)
    }

    /// Returns the node ID of a partition's leader, or -1 if it has none or does not exist.
    pub(super) fn leader(&mut self, place: &TopicPartition) -> Result<i32, ClientError> {
        Ok(self.topic_metadata(&place.topic)?.leaders.get(place.partition as usize).copied().unwrap_or(-1))
    }

    /// Returns one setting of a topic, or `None` if the broker does not tell it to this client.
    ///
    /// # Errors
    /// A retriable [`ClientError`].
    pub(crate) fn setting(&mut self, topic: &TopicName, name: &str) -> Result<Option<String>, ClientError> {
        match self.settings(topic.as_str()) {
            Ok(settings) => Ok(settings.into_iter().find(|(setting, _)| setting == name).map(|(_, value)| value)),
            Err(error) if error.is_retriable() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Sends a Metadata request, and updates the client's cache of broker addresses and of the partition leaders of
    /// `topics` (all topics if `None`).
    pub(crate) fn refresh_metadata(&mut self, topics: Option<&[&TopicName]>) -> Result<(), ClientError> {
        self.request_metadata(topics, false)
    }

    fn request_metadata(&mut self, topics: Option<&[&TopicName]>, creates: bool) -> Result<(), ClientError> {
        let topic =
            |name: &&TopicName| MetadataRequestTopic { name: Some(name.to_string().into()), ..Default::default() };
        let topics = topics.map(|topics| topics.iter().map(topic).collect());
        let request = MetadataRequest { topics, allow_auto_topic_creation: creates, ..Default::default() };
        let answer = self.request(None, &request, 12)?;
        let response: MetadataResponse<'_> = answer.read()?;
        // A Kafka broker that is starting lists no brokers, and claims that no topic exists.
        if response.brokers.is_empty() && !response.topics.is_empty() {
            let reason = Some("the broker has no metadata yet");
            return ClientError::check(error_code::LEADER_NOT_AVAILABLE, reason, || self.seed.clone());
        }
        self.nodes =
            response.brokers.iter().map(|broker| (broker.node_id, format_address(&broker.host, broker.port))).collect();
        self.controller = Some(response.controller_id);
        for topic in response.topics.iter().filter(|topic| !topic.is_internal) {
            let name = topic.name.as_deref().unwrap_or_default();
            ClientError::check(topic.error_code, None, || format!("topic {name}"))?;
            let name = TopicName::new(name).map_err(|e| answer.unexpected(e.to_string()))?;
            let (mut leaders, mut replicas) = (vec![-1; topic.partitions.len()], Vec::new());
            for partition in &topic.partitions {
                let slot = usize::try_from(partition.partition_index).ok().and_then(|index| leaders.get_mut(index));
                *slot.ok_or_else(|| answer.unexpected(format!("{name} has gaps in its partition numbers")))? =
                    partition.leader_id;
                replicas.extend(partition.replica_nodes.iter().map(|node| (*node, partition.isr_nodes.contains(node))));
            }
            let id = TopicId(u128::from_be_bytes(topic.topic_id));
            self.topics.insert(name, CachedTopic { id, leaders, replicas, batch_bytes: 0 });
        }
        Ok(())
    }
}

/// Formats a host and port as an address, with brackets around an IPv6 host.
pub(super) fn format_address(host: &str, port: i32) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Converts a partition count to the `i32` of a Kafka request. A count that does not fit saturates, and the broker
/// rejects it.
fn wire_count(partitions: PartitionId) -> i32 {
    i32::try_from(partitions).unwrap_or(i32::MAX)
}
