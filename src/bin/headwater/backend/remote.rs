//! The `--broker` backend: talks to a running broker over the Kafka protocol.
//!
//! Every operation is retried during a node failure or leader election. The usual errors are converted to those of an
//! in-process broker, so that a command says the same as with `--dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use headwater::client::{
    Client, ClientError, GroupSummary, Positions, QueueCommand, QueueReply, QueueRequest, Replicas, Sending,
    ShareOffset, TopicSetting, TransactionDescription,
};
use headwater::fault::ErrorCode;
use headwater::{
    Acks, Acl, Broker, ClusterClientBuilder, ConsumerBuilder, Error, GroupMember, InvalidName, IsolationLevel, Offset,
    PartitionId, Quota, QuotaEntity, Record, RecordMetadata, Start, TopicConfig, TopicName, TopicPartition, User,
};

use crate::backend::reader::{ConsumerReader, of_partitions, without_group};
use crate::backend::retry::{RETRY_TIMEOUT, Retry, quorum_down, retrying, retrying_change};
use crate::backend::{Backend, KnownRange, PartialSend, ReadBackend, Reader, Settings, UnknownRange, invalid_replicas};
use crate::exit::{Exit, Failure, print_stderr, warn};

/// The limits of one poll in records and bytes. They are large, because a group commits after each poll.
const POLL_SIZE: (usize, usize) = (50_000, 4 << 20);
/// How long a group waits for a member whose output blocks, when it needs that member's partitions.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The `--broker` implementation of the commands' operations: it sends Kafka requests to a running broker.
pub(crate) struct Remote {
    client: Client,
    builder: ClusterClientBuilder,
    /// The handle through which records are read, from the first reader on.
    broker: Option<Broker>,
    isolation_level: IsolationLevel,
    /// The partitions that the command has skipped, because they have no leader.
    skipped: BTreeSet<TopicPartition>,
    /// Whether the command has waited in vain for the leaders of a topic. It does that only once.
    has_waited: bool,
}

impl Remote {
    pub(crate) fn new(mut client: Client, builder: ClusterClientBuilder) -> Self {
        client.set_isolation_level(IsolationLevel::ReadUncommitted);
        Self {
            client,
            builder,
            broker: None,
            isolation_level: IsolationLevel::ReadUncommitted,
            skipped: BTreeSet::new(),
            has_waited: false,
        }
    }

    fn has_leaders(&mut self, topic: &TopicName) -> Result<Vec<bool>, Failure> {
        retrying(&mut self.client, |client| client.has_leaders(topic)).map_err(about(topic))
    }

    /// Makes one attempt to fill in the unknown `ranges` of `topic`. Fails unless the shards of those that remain have lost their
    /// quorum, so that no attempt can succeed.
    fn look_up_ranges(&mut self, topic: &TopicName, ranges: &mut [KnownRange]) -> Result<(), ClientError> {
        let client = &mut self.client;
        let mut by_nodes = BTreeMap::<_, Vec<PartitionId>>::new();
        for ((partition, replicas), range) in (0..).zip(client.cached_replicas(topic)?).zip(&*ranges) {
            if range.is_err() {
                by_nodes.entry((replicas.leader, replicas.nodes)).or_default().push(partition);
            }
        }
        let mut outcome = Ok(());
        for ((_, nodes), partitions) in by_nodes {
            let starts = client.offsets_in(topic, &partitions, Start::Earliest);
            match starts.and_then(|starts| Ok((starts, client.offsets_in(topic, &partitions, Start::Latest)?))) {
                Ok((starts, ends)) => {
                    for ((partition, start), end) in partitions.into_iter().zip(starts).zip(ends) {
                        ranges[partition as usize] = Ok(start..end.max(start));
                    }
                }
                Err(error) if !error.may_pass() => return Err(error),
                Err(_) if client.is_majority_down(&nodes) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    fn open_reader(
        &mut self,
        starts: Positions,
        consumer: impl FnOnce(&Broker, &Positions) -> ConsumerBuilder,
    ) -> Result<Box<dyn Reader>, Failure> {
        let broker = match &mut self.broker {
            Some(open) => open,
            closed => {
                closed.insert(self.builder.clone().request_timeout(RETRY_TIMEOUT).open().map_err(Failure::remote)?)
            }
        };
        let builder = consumer(broker, &starts).max_poll_records(POLL_SIZE.0).max_poll_bytes(POLL_SIZE.1);
        let (alerts, built) = (broker.alerts()?, builder.isolation_level(self.isolation_level).build());
        built.and_then(|consumer| ConsumerReader::open(consumer, starts, Some(alerts))).map_err(Failure::remote)
    }

    /// Explains a failed send. A broker has one error code for a missing topic and a missing partition.
    fn about_send(&mut self, topic: &TopicName, sending: &Sending<'_>, failure: Failure) -> Failure {
        let (Failure::Error { kind: "unknown_topic", .. }, Some(partition)) = (&failure, sending.highest_partition())
        else {
            return about(topic)(failure);
        };
        match self.partitions(topic) {
            Ok(partitions) if partition >= partitions => {
                Error::UnknownPartition { topic: topic.to_string(), partition, partitions }.into()
            }
            _ => about(topic)(failure),
        }
    }
}

/// Returns a function that words a failure that concerns `topic` as `--dir` does.
fn about(topic: &TopicName) -> impl Fn(Failure) -> Failure {
    move |failure| match failure {
        Failure::Error { kind: "unknown_topic" | "invalid_name", .. }
            if topic.is_internal() && !topic.as_str().starts_with("__headwater") =>
        {
            let reason = "it is reserved for one of the broker's own topics";
            Error::from(InvalidName { what: "topic name", name: topic.to_string(), reason }).into()
        }
        Failure::Error { kind: "unknown_topic", .. } => Error::UnknownTopic { topic: topic.to_string() }.into(),
        Failure::Error { kind: "topic_exists", .. } => Error::TopicExists { topic: topic.to_string() }.into(),
        Failure::Error { kind: "invalid_config", ref message, .. } => {
            // The library's error for an unknown setting lists the known ones.
            let unknown = message.strip_prefix("Unknown topic config name: ");
            unknown.and_then(|name| TopicConfig::default().unset(name).err()).map_or(failure, Failure::from)
        }
        failure => failure,
    }
}

/// Returns all committed offsets of a group. Some brokers, such as librdkafka's mock cluster, send a malformed response
/// unless the request names the partitions.
fn committed(client: &mut Client, group: &str) -> Result<Vec<(TopicPartition, Offset)>, ClientError> {
    match client.committed(group) {
        Err(ClientError::Strange { .. }) => {
            let mut places = Vec::new();
            for topic in client.topics()? {
                let partitions = 0..client.partitions(&topic)?;
                places.extend(partitions.map(|partition| TopicPartition { topic: topic.clone(), partition }));
            }
            client.committed_in(group, &places)
        }
        committed => committed,
    }
}

impl ReadBackend for Remote {
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure> {
        retrying(&mut self.client, Client::topics)
    }

    fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        retrying(&mut self.client, |client| client.partitions(topic)).map_err(about(topic))
    }

    fn cached_partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        Ok(self.has_leaders(topic)?.len() as PartitionId)
    }

    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure> {
        retrying(&mut self.client, |client| client.topic_config(topic)).map_err(about(topic))
    }

    fn settings(&mut self, topic: &TopicName) -> Result<Vec<TopicSetting>, Failure> {
        retrying(&mut self.client, |client| client.describe_settings(topic.as_str())).map_err(about(topic))
    }

    fn replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, Failure> {
        retrying(&mut self.client, |client| client.replicas(topic)).map_err(about(topic))
    }

    fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, Failure> {
        retrying(&mut self.client, |client| client.offsets(topic, place)).map_err(about(topic))
    }

    fn offsets_in(
        &mut self,
        topic: &TopicName,
        partitions: &[PartitionId],
        place: Start,
    ) -> Result<Vec<Offset>, Failure> {
        retrying(&mut self.client, |client| client.offsets_in(topic, partitions, place)).map_err(about(topic))
    }

    fn known_ranges(&mut self, topic: &TopicName) -> Result<Vec<KnownRange>, Failure> {
        let mut ranges = vec![Err(UnknownRange::NoLeader); self.cached_partitions(topic)? as usize];
        let mut retry = Retry::new(&self.client);
        while let Err(error) = self.look_up_ranges(topic, &mut ranges) {
            if self.has_waited && error.may_pass() {
                break;
            }
            match retry.back_off(&mut self.client, error) {
                Err(Failure::Error { kind: "unreachable", .. }) => self.has_waited = true,
                paused => paused.map_err(about(topic))?,
            }
        }
        Ok(ranges)
    }

    fn begin_view(&mut self) -> Result<(), Failure> {
        retrying(&mut self.client, Client::probe_quickly)
    }

    fn check_quorum(&mut self) -> Result<(), Failure> {
        if self.staleness().is_some() && self.client.is_quorum_down() { Err(quorum_down()) } else { Ok(()) }
    }

    fn staleness(&mut self) -> Option<String> {
        self.client.staleness()
    }

    fn select_reachable(&mut self, topic: &TopicName, chosen: &[PartitionId]) -> Result<Vec<PartitionId>, Failure> {
        let mut selected = self.select_partitions(topic, chosen)?;
        let lacks_leader = |has_leaders: &[bool], at: PartitionId| has_leaders.get(at as usize) == Some(&false);
        let mut has_leaders = self.has_leaders(topic)?;
        if self.client.probes_quickly() {
            has_leaders = self.known_ranges(topic)?.iter().map(Result::is_ok).collect();
        } else if self.skipped.is_empty() && selected.iter().any(|at| lacks_leader(&has_leaders, *at)) {
            // A lookup waits for an election, which a command does only once.
            match self.offsets_in(topic, &selected, Start::Earliest) {
                Err(Failure::Error { kind: "unreachable", .. }) => has_leaders = self.has_leaders(topic)?,
                found => return found.map(|_| selected),
            }
        }
        for partition in selected.extract_if(.., |at| lacks_leader(&has_leaders, *at)) {
            if self.skipped.insert(TopicPartition { topic: topic.clone(), partition }) {
                print_stderr(format_args!("warning: skipping {topic}-{partition}, which has no leader"));
            }
        }
        Ok(selected)
    }

    fn set_isolation_level(&mut self, level: IsolationLevel) {
        self.client.set_isolation_level(level);
        self.isolation_level = level;
    }

    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        self.open_reader(from, of_partitions)
    }

    fn topic_reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        let topics = BTreeSet::from_iter(from.keys().map(|place| place.topic.to_string()));
        self.open_reader(from, |broker, _| without_group(broker).topics(topics))
    }

    fn close(mut self: Box<Self>) -> Result<(), Failure> {
        if let Some(reason) = self.staleness() {
            warn(&format!("this view may be stale: {reason}"));
        }
        let Some(first) = self.skipped.first() else { return Ok(()) };
        let message = format!(
            "the output lacks {} partition(s) without a leader, such as {first}; see `headwater topics describe {}`",
            self.skipped.len(),
            first.topic
        );
        Err(Failure::new(Exit::Unreachable, "unreachable", message))
    }
}

impl Backend for Remote {
    fn create_replicated(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        replicas: Option<i16>,
        settings: &Settings,
    ) -> Result<(), Failure> {
        let request = |client: &mut Client, validate_only| {
            client.request_creation(topic.as_str(), (partitions, replicas), settings, validate_only)
        };
        // Find out first whether the topic exists, because the response to a retry cannot tell who created it.
        let validated = retrying(&mut self.client, |client| match (request(client, true), replicas) {
            (Err(ClientError::Refused { code: ErrorCode::INVALID_REPLICATION_FACTOR, .. }), Some(replicas)) => {
                Ok(Err(invalid_replicas(replicas)))
            }
            (validated, _) => validated.map(Ok),
        });
        validated.map_err(about(topic))??;
        retrying_change(&mut self.client, ErrorCode::TOPIC_ALREADY_EXISTS, |client| request(client, false))
            .map_err(about(topic))
    }

    fn alter(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
        unset: &[String],
    ) -> Result<(), Failure> {
        // The change takes two requests, so validate the second before sending the first.
        let (name, current) = (topic.as_str(), partitions.map(|_| self.partitions(topic)).transpose()?);
        if let Some((wanted, current)) = partitions.zip(current).filter(|(wanted, current)| wanted < current) {
            let limit = format!("the partition count cannot be decreased, and {topic} has {current}");
            return Err(Error::InvalidConfig { setting: "partitions", value: wanted.to_string(), limit }.into());
        }
        let partitions = partitions.filter(|_| partitions != current);
        if let Some(partitions) = partitions {
            retrying(&mut self.client, |client| client.validate_partitions(name, partitions))?;
        }
        let has_settings = !settings.is_empty() || !unset.is_empty();
        if has_settings {
            retrying(&mut self.client, |client| client.change_settings(name, settings, unset)).map_err(about(topic))?;
        }
        let Some(count) = partitions else { return Ok(()) };
        match retrying_change(&mut self.client, ErrorCode::INVALID_PARTITIONS, |client| {
            client.add_partitions(name, count)
        }) {
            Err(failure) if has_settings => Err(failure.with_detail("the settings were changed")),
            added => added,
        }
    }

    fn delete(&mut self, topic: &TopicName) -> Result<(), Failure> {
        // Find out first whether the topic exists, because the response to a retry cannot tell. A topic that cannot be
        // described, for example on a full disk, may still be deleted.
        if let Err(failure @ Failure::Error { kind: "unknown_topic", .. }) = self.partitions(topic) {
            return Err(failure);
        }
        let delete = |client: &mut Client| client.delete_topic(topic.as_str());
        retrying_change(&mut self.client, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, delete).map_err(about(topic))
    }

    fn delete_records(&mut self, partition: &TopicPartition, offset: Offset) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.delete_records(partition, offset)).map_err(about(&partition.topic))
    }

    fn send_tracked(
        &mut self,
        topic: &TopicName,
        acks: Acks,
        records: &[Record<'_>],
    ) -> Result<Vec<RecordMetadata>, PartialSend> {
        let mut sending = Sending::new(topic, acks, records);
        match retrying(&mut self.client, |client| client.send(&mut sending)) {
            Ok(()) => Ok(sending.into_metadata()),
            Err(failure) => Err(PartialSend {
                failure: self.about_send(topic, &sending, failure),
                stored: sending.acknowledged(),
                is_certain: sending.is_settled(),
            }),
        }
    }

    fn join(&mut self, group: &str, topics: &[TopicName], start: Start) -> Result<Box<dyn Reader + '_>, Failure> {
        // A consumer has one start offset for all partitions, so the reader seeks to the clamped ones.
        let (mut starts, is_offset) = (Positions::new(), matches!(start, Start::Offset(_)));
        for topic in topics.iter().filter(|_| is_offset) {
            starts.extend(self.positions(topic, start)?);
        }
        self.open_reader(starts, |broker, _| {
            let member = broker.consumer(group, if is_offset { Start::Earliest } else { start });
            member.topics(topics.iter().map(TopicName::as_str)).rebalance_timeout(REBALANCE_TIMEOUT)
        })
    }

    fn groups(&mut self) -> Result<Vec<GroupSummary>, Failure> {
        retrying(&mut self.client, Client::group_summaries)
    }

    fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, Failure> {
        retrying(&mut self.client, |client| client.members(group))
    }

    fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, Failure> {
        match retrying(&mut self.client, |client| committed(client, group)) {
            Err(Failure::Error { kind: "unknown_group", .. }) => Ok(Vec::new()),
            committed => committed,
        }
    }

    fn count_unreadable(&mut self, group: &str) -> Result<BTreeMap<TopicPartition, u64>, Failure> {
        let committed = self.committed(group)?.into_iter();
        // Counting needs the Read permission, which describing a group does not, so skip partitions that fail.
        let count = |(place, offset)| self.client.count_unreadable(&place, offset).ok().map(|count| (place, count));
        Ok(committed.filter_map(count).collect())
    }

    fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, Failure> {
        retrying(&mut self.client, |client| client.share_offsets(group))
    }

    fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), Failure> {
        let set = if self.share_offsets(group)?.is_some() { Client::set_share_offsets } else { Client::set_offsets };
        retrying(&mut self.client, |client| set(client, group, places))
    }

    fn delete_group(&mut self, group: &str) -> Result<(), Failure> {
        match retrying_change(&mut self.client, ErrorCode::GROUP_ID_NOT_FOUND, |client| client.delete_group(group)) {
            Err(Failure::Error { kind: "unknown_group", .. }) => {
                Err(Error::UnknownGroup { group: group.into() }.into())
            }
            deleted => deleted,
        }
    }

    fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.delete_offsets(group, partitions))
    }

    fn queue_admin(&mut self, request: &QueueRequest) -> Result<QueueReply, Failure> {
        match request {
            // A repeated change would also affect jobs that the first attempt has left alone.
            QueueRequest::Queue(_, QueueCommand::Redrive(_) | QueueCommand::Purge(_)) => {
                Ok(self.client.queue_admin(request)?)
            }
            QueueRequest::Steer(_, steering) if !steering.may_repeat() => Ok(self.client.queue_admin(request)?),
            _ => retrying(&mut self.client, |client| client.queue_admin(request)),
        }
    }

    fn transactions(&mut self) -> Result<Vec<TransactionDescription>, Failure> {
        retrying(&mut self.client, Client::transactions)
    }

    fn transaction(&mut self, id: &str) -> Result<Option<TransactionDescription>, Failure> {
        retrying(&mut self.client, |client| client.transaction(id))
    }

    fn abort_transaction(&mut self, open: &TransactionDescription) -> Result<bool, Failure> {
        retrying(&mut self.client, |client| client.abort_transaction(open))
    }

    fn acls(&mut self) -> Result<Vec<Acl>, Failure> {
        retrying(&mut self.client, Client::acls)
    }

    fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.add_acls(acls))
    }

    fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.remove_acls(acls))
    }

    fn users(&mut self) -> Result<Vec<User>, Failure> {
        retrying(&mut self.client, Client::users)
    }

    fn set_password(&mut self, user: &str, password: &str) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.set_password(user, password))
    }

    fn remove_user(&mut self, user: &str) -> Result<bool, Failure> {
        // Find out first whether the user exists, because a retry cannot tell.
        let exists = self.users()?.iter().any(|known| known.name == user);
        retrying(&mut self.client, |client| client.remove_user(user)).map(|was_there| was_there || exists)
    }

    fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, Failure> {
        retrying(&mut self.client, Client::quotas)
    }

    fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), Failure> {
        retrying(&mut self.client, |client| client.set_quota(entity, quota))
    }
}
