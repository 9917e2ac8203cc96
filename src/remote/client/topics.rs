//! Client calls that create, alter and delete topics, and look up their metadata and offsets.

use std::time::Duration;

use super::Client;
use super::connection::RawResponse;
use super::error::ClientError;
use super::fetch::wire_value;
use super::leader_epochs::Claim;
use crate::common::config::Start;
use crate::common::sorted::SortedMap;
use crate::common::types::{LeaderEpoch, Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::platform::time::Deadline;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use crate::wire::protocol::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};
use crate::wire::protocol::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use crate::wire::protocol::messages::topics::{
    CreatableTopic, CreatableTopicConfig, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
};
use crate::wire::protocol::wire::Message;

/// The first version of CreateTopics in which -1 selects the broker's default partition count and replication factor.
const CREATE_DEFAULTS_FROM: i16 = 4;
/// The replication factor of a new topic on an older broker, unless the cluster has fewer nodes.
const REPLICAS: usize = 3;

/// The nodes that store a partition, by node ID.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Replicas {
    /// The leader, if the partition has one.
    pub leader: Option<i32>,
    /// All nodes with a replica.
    pub nodes: Vec<i32>,
    /// The nodes whose replica is in sync.
    pub in_sync: Vec<i32>,
}

/// The time after which a send asks for a topic's partitions again, like Kafka's `metadata.max.age.ms`.
const METADATA_AGE_MAX: Duration = Duration::from_secs(30);

/// The first version of Metadata whose leader epochs a request may repeat. Before Kafka 2.4, they are stale during a
/// reassignment, so the leader would refuse every request (`MetadataResponse.hasReliableLeaderEpochs`).
const RELIABLE_EPOCHS_FROM: i16 = 9;

/// The cached metadata of a topic.
#[derive(Clone, Debug)]
pub(crate) struct CachedTopic {
    /// The topic's ID. It is zero before Kafka 2.8.
    pub(crate) id: TopicId,
    /// The leader's node ID for each partition.
    pub(crate) leaders: Vec<i32>,
    /// The epoch of each of those leaders, if the broker tells a reliable one.
    epochs: Vec<Option<LeaderEpoch>>,
    /// The replicas of each partition.
    pub(super) replicas: Vec<Replicas>,
    /// The topic's `max.message.bytes` when it was last looked up, or 0.
    pub(super) batch_bytes: usize,
    /// The time from which a send no longer trusts the partition count.
    pub(crate) expires: Deadline,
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

    /// Returns whether each partition of a topic has a leader, from the cache if that has the topic.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn has_leaders(&mut self, topic: &TopicName) -> Result<Vec<bool>, ClientError> {
        Ok(self.topic_metadata(topic)?.leaders.iter().map(|leader| *leader >= 0).collect())
    }

    /// Returns the current replicas of each partition of a topic.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, ClientError> {
        self.topics.remove(topic);
        self.cached_replicas(topic)
    }

    /// Returns the [`replicas`](Self::replicas), from the cache if that has the topic.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn cached_replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, ClientError> {
        Ok(self.topic_metadata(topic)?.replicas.clone())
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
        self.request_creation(topic, (partitions, None), settings, false)
    }

    /// Creates a topic with a partition count and a replication factor, or only asks whether that would succeed. The
    /// broker's default applies to either number if it is `None`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn request_creation(
        &mut self,
        topic: &str,
        (partitions, replicas): (Option<PartitionId>, Option<i16>),
        settings: &[(String, String)],
        validate_only: bool,
    ) -> Result<(), ClientError> {
        let config = |(name, value): &(String, String)| CreatableTopicConfig {
            name: name.clone().into(),
            value: Some(value.clone().into()),
            ..Default::default()
        };
        let version = self.with_link(None, |link| link.version::<CreateTopicsRequest<'_>>(7))?;
        let (default_partitions, default_replicas) =
            if version >= CREATE_DEFAULTS_FROM { (-1, -1) } else { (1, self.nodes.len().min(REPLICAS) as i16) };
        let wanted = CreatableTopic {
            name: topic.into(),
            num_partitions: partitions.map_or(default_partitions, wire_count),
            replication_factor: replicas.unwrap_or(default_replicas),
            configs: settings.iter().map(config).collect(),
            ..Default::default()
        };
        let timeout_ms = self.broker_timeout_ms();
        let request = CreateTopicsRequest { topics: vec![wanted], timeout_ms, validate_only, ..Default::default() };
        self.ask_controller(&request, 7, |answer| {
            let response: CreateTopicsResponse<'_> = answer.read()?;
            response.topics.iter().try_for_each(|made| {
                ClientError::check(made.error_code, made.error_message.as_deref(), || {
                    format!("cannot create topic {topic}")
                })
            })
        })
    }

    /// Sends a request that changes topics, and passes the response to `check`. Brokers that use ZooKeeper do not
    /// forward such a request, so it is sent again to the controller if the bootstrap node refuses it.
    fn ask_controller<'a, Q: Message<'a>>(
        &mut self,
        request: &Q,
        highest: i16,
        check: impl Fn(&RawResponse) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        match check(&self.request(None, request, highest)?) {
            Err(error) if error.code() == Some(error_code::NOT_CONTROLLER) => {
                check(&self.request(self.controller, request, highest)?)
            }
            checked => checked,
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
        self.ask_controller(&request, 5, |answer| {
            let response: DeleteTopicsResponse<'_> = answer.read()?;
            response.responses.iter().try_for_each(|gone| {
                ClientError::check(gone.error_code, gone.error_message.as_deref(), || format!("topic {topic}"))
            })
        })
    }

    /// Deletes the records of a partition before `offset`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn delete_records(&mut self, partition: &TopicPartition, offset: Offset) -> Result<(), ClientError> {
        let (partition_index, offset) = (partition.partition.cast_signed(), offset.cast_signed());
        let partitions = vec![DeleteRecordsPartition { partition_index, offset, ..Default::default() }];
        let topics =
            vec![DeleteRecordsTopic { name: partition.topic.as_str().into(), partitions, ..Default::default() }];
        let request = DeleteRecordsRequest { topics, timeout_ms: self.broker_timeout_ms(), ..Default::default() };
        let leader = self.leader(partition)?;
        let answer = self.request(Some(leader), &request, 2)?;
        let response: DeleteRecordsResponse<'_> = answer.read()?;
        let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
        results.try_for_each(|result| ClientError::check(result.error_code, None, || partition.to_string()))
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
        self.ask_controller(&request, 3, |answer| {
            let response: CreatePartitionsResponse<'_> = answer.read()?;
            response.results.iter().try_for_each(|grown| {
                ClientError::check(grown.error_code, grown.error_message.as_deref(), || format!("topic {topic}"))
            })
        })
    }

    /// Resolves `place` to an offset in each partition of a topic. A timestamp after the last record gives the log end
    /// offset. An explicit offset is returned unchanged, even if it is out of range.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, ClientError> {
        let all = Vec::from_iter(0..self.topic_metadata(topic)?.leaders.len() as PartitionId);
        self.offsets_in(topic, &all, place)
    }

    /// Resolves `place` like [`offsets`](Self::offsets), in only the sorted partitions `wanted`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn offsets_in(
        &mut self,
        topic: &TopicName,
        wanted: &[PartitionId],
        place: Start,
    ) -> Result<Vec<Offset>, ClientError> {
        let time = match place {
            Start::Latest => -1,
            Start::Earliest => -2,
            Start::Timestamp(time) => time.0.max(0),
            Start::Offset(offset) => return Ok(vec![offset; wanted.len()]),
        };
        let leaders = self.topic_metadata(topic)?.leaders.clone();
        let mut by_leader: SortedMap<i32, Vec<ListOffsetsPartition<'_>>> = SortedMap::new();
        for index in wanted {
            let (partition_index, leader) = (index.cast_signed(), leaders.get(*index as usize).unwrap_or(&-1));
            let current_leader_epoch = self.leader_epoch(topic, *index).unwrap_or(-1);
            let partition =
                ListOffsetsPartition { partition_index, current_leader_epoch, timestamp: time, ..Default::default() };
            by_leader.entry(*leader).or_default().push(partition);
        }
        let mut found = vec![None; wanted.len()];
        for (leader, partitions) in by_leader {
            let topics = vec![ListOffsetsTopic { name: topic.as_str().into(), partitions, ..Default::default() }];
            let isolation_level = wire_value(self.isolation_level);
            let request = ListOffsetsRequest { replica_id: -1, isolation_level, topics, ..Default::default() };
            let answer = self.request(Some(leader), &request, 8)?;
            let response: ListOffsetsResponse<'_> = answer.read()?;
            for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
                let index = partition.partition_index;
                ClientError::check(partition.error_code, None, || format!("{topic}-{index}"))
                    .inspect_err(|error| self.forget_refuted_leader(topic, error))?;
                let slot = wanted.binary_search(&index.cast_unsigned()).ok().and_then(|index| found.get_mut(index));
                let slot = slot.ok_or_else(|| answer.unexpected(format!("unrequested {topic}-{index}")))?;
                *slot = Offset::try_from(partition.offset).ok();
            }
        }
        if found.contains(&None) && place != Start::Latest {
            let ends = self.offsets_in(topic, wanted, Start::Latest)?;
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
    pub(crate) fn leader(&mut self, place: &TopicPartition) -> Result<i32, ClientError> {
        Ok(self.topic_metadata(&place.topic)?.leaders.get(place.partition as usize).copied().unwrap_or(-1))
    }

    /// Returns the epoch of a partition's cached leader, for the `current_leader_epoch` of a request to that leader (KIP-320).
    /// A broker that knows another epoch refuses the request. Without one, a former leader serves it as a follower.
    pub(crate) fn leader_epoch(&self, topic: &TopicName, partition: PartitionId) -> Option<LeaderEpoch> {
        *self.topics.get(topic)?.epochs.get(partition as usize)?
    }

    /// Makes the next request look up the leaders of `topic` again, if `error` says that a cached one is wrong.
    pub(super) fn forget_refuted_leader(&mut self, topic: &TopicName, error: &ClientError) {
        use error_code::{FENCED_LEADER_EPOCH, NOT_LEADER_OR_FOLLOWER, UNKNOWN_LEADER_EPOCH};
        if matches!(error.code(), Some(FENCED_LEADER_EPOCH | UNKNOWN_LEADER_EPOCH | NOT_LEADER_OR_FOLLOWER)) {
            self.topics.remove(topic);
        }
    }

    /// Sends a Metadata request, and updates the client's cache of broker addresses and of the partition leaders of
    /// `topics` (all topics if `None`).
    pub(crate) fn refresh_metadata(&mut self, topics: Option<&[&TopicName]>) -> Result<(), ClientError> {
        self.request_metadata(topics, false)
    }

    /// Returns whether a broker has named another leader of `partition` than the bootstrap node.
    pub(crate) fn is_led_elsewhere(&self, partition: &TopicPartition) -> bool {
        self.nodes.len() > 1 && self.known.leaders.is_elsewhere(partition, &self.seed)
    }

    /// Returns whether the broker at `address` names a leader that has replaced a cached one.
    pub(super) fn knows_newer_leader(&mut self, address: &str) -> Result<bool, ClientError> {
        let cached = SortedMap::from_iter(
            self.topics.iter().map(|(name, it)| ((name.to_string(), it.id.0.to_be_bytes()), it.leaders.clone())),
        );
        let topics = cached
            .keys()
            .map(|(name, _)| MetadataRequestTopic { name: Some(name.as_str().into()), ..Default::default() });
        let request =
            MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() };
        let answer = self.request_at(address, &request, 12)?;
        let mut response: MetadataResponse<'_> = answer.read()?;
        for broker in &response.brokers {
            self.nodes.entry(broker.node_id).or_insert_with(|| format_address(&broker.host, broker.port));
        }
        let leaders_of = |name: Option<&str>, id| cached.get(&(name.unwrap_or_default().to_owned(), id));
        // The epochs of another topic of the same name prove nothing.
        response.topics.retain(|topic| leaders_of(topic.name.as_deref(), topic.topic_id).is_some());
        self.correct_leaders(&mut response, address);
        Ok(response.topics.iter().any(|topic| {
            let leaders = leaders_of(topic.name.as_deref(), topic.topic_id);
            topic.partitions.iter().filter(|told| told.leader_id >= 0).any(|told| {
                let known = leaders.and_then(|leaders| leaders.get(told.partition_index as usize));
                known.is_some_and(|known| *known >= 0 && *known != told.leader_id)
            })
        }))
    }

    /// Replaces the leaders in the `response` of `source` for which another broker has told a higher epoch.
    fn correct_leaders(&mut self, response: &mut MetadataResponse<'_>, source: &str) {
        for topic in &mut response.topics {
            let Ok(name) = TopicName::new(topic.name.as_deref().unwrap_or_default()) else { continue };
            let topic_id = TopicId(u128::from_be_bytes(topic.topic_id));
            for told in topic.partitions.iter_mut().filter(|it| it.leader_id >= 0 && it.leader_epoch >= 0) {
                let leader = (told.leader_id, self.address_of(Some(told.leader_id)).to_owned());
                let claim = Claim { topic_id, epoch: told.leader_epoch, leader, source: source.into() };
                let partition = TopicPartition { topic: name.clone(), partition: told.partition_index.cast_unsigned() };
                let Claim { leader: (node, address), epoch, .. } = self.known.leaders.merge(partition, claim);
                told.leader_epoch = epoch;
                if std::mem::replace(&mut told.leader_id, node) != node {
                    self.nodes.insert(node, address);
                }
            }
        }
    }

    fn request_metadata(&mut self, topics: Option<&[&TopicName]>, creates: bool) -> Result<(), ClientError> {
        let topic =
            |name: &&TopicName| MetadataRequestTopic { name: Some(name.to_string().into()), ..Default::default() };
        let topics = topics.map(|topics| topics.iter().map(topic).collect());
        let request = MetadataRequest { topics, allow_auto_topic_creation: creates, ..Default::default() };
        let answer = self.request(None, &request, 12)?;
        let mut response: MetadataResponse<'_> = answer.read()?;
        // A Kafka broker that is starting lists no brokers, and claims that no topic exists.
        if response.brokers.is_empty() && !response.topics.is_empty() {
            let reason = Some("the broker has no metadata yet");
            return ClientError::check(error_code::LEADER_NOT_AVAILABLE, reason, || self.seed.clone());
        }
        self.nodes =
            response.brokers.iter().map(|broker| (broker.node_id, format_address(&broker.host, broker.port))).collect();
        self.controller = Some(response.controller_id);
        self.cluster_id = response.cluster_id.as_deref().unwrap_or_default().into();
        // A Headwater node that is cut off names no leaders.
        if !self.is_headwater()? {
            self.correct_leaders(&mut response, &self.seed.clone());
        }
        for topic in response.topics.iter().filter(|topic| !topic.is_internal) {
            let name = topic.name.as_deref().unwrap_or_default();
            ClientError::check(topic.error_code, None, || format!("topic {name}"))?;
            let name = TopicName::new(name).map_err(|e| answer.unexpected(e.to_string()))?;
            let mut replicas = vec![Replicas::default(); topic.partitions.len()];
            for partition in &topic.partitions {
                let slot = usize::try_from(partition.partition_index).ok().and_then(|index| replicas.get_mut(index));
                *slot.ok_or_else(|| answer.unexpected(format!("{name} has gaps in its partition numbers")))? =
                    Replicas {
                        leader: Some(partition.leader_id).filter(|leader| *leader >= 0),
                        nodes: partition.replica_nodes.clone(),
                        in_sync: partition.isr_nodes.clone(),
                    };
            }
            let mut epochs = vec![None; replicas.len()];
            for told in topic.partitions.iter().filter(|_| answer.version >= RELIABLE_EPOCHS_FROM) {
                epochs[told.partition_index as usize] = Some(told.leader_epoch).filter(|epoch| *epoch >= 0);
            }
            let leaders = replicas.iter().map(|replicas| replicas.leader.unwrap_or(-1)).collect();
            let id = TopicId(u128::from_be_bytes(topic.topic_id));
            let expires = Deadline::after(METADATA_AGE_MAX);
            self.topics.insert(name, CachedTopic { id, leaders, epochs, replicas, batch_bytes: 0, expires });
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
