//! A member of a share group (KIP-932): joins, acquires records and acknowledges them. It needs Kafka 4.1 or later.

use std::time::Duration;

use super::Client;
use super::error::{ClientError, MEMBERSHIP_ERRORS};
use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicName, TopicPartition};
use crate::platform::time::Deadline;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::job_store::encode_copy;
use crate::wire::protocol::error_code;
use crate::wire::protocol::fetch_session::next_epoch;
use crate::wire::protocol::messages::configs::{
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse,
    IncrementalAlterableConfig,
};
use crate::wire::protocol::messages::share_fetch::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic,
    PartitionData, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
};
use crate::wire::protocol::messages::share_groups::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

/// Kafka's resource type code for groups in the config APIs.
const GROUP: i8 = 32;
/// The epoch with which a member leaves its group, or closes a share session.
const FINAL_EPOCH: i32 = -1;
/// The `share_acquire_mode` in which a fetch acquires no more than it asks for. Kafka 4.1 acquires whole batches.
const RECORD_LIMIT_MODE: i8 = 1;
const FETCH_BYTES: i32 = 16 << 20;
/// The interval between heartbeats while the member has no partitions.
const UNASSIGNED_INTERVAL: Duration = Duration::from_millis(200);

/// A topic's ID on the wire, and a partition.
type WirePartition = ([u8; 16], i32);

/// Kafka's acknowledgement types.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Acknowledge {
    /// The offset has no record.
    Gap = 0,
    Accept = 1,
    Release = 2,
    Reject = 3,
    Renew = 4,
}

/// The lock on an acquired record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RecordLock {
    /// The node that has granted the lock, and the number of the share session with it.
    pub(crate) session: (i32, u64),
    partition: WirePartition,
    offset: Offset,
}

impl RecordLock {
    /// Returns whether one request can acknowledge both records, all or nothing.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        (self.session, self.partition) == (other.session, other.partition)
    }
}

pub(crate) struct AcquiredRecord {
    pub(crate) lock: RecordLock,
    pub(crate) expires: Deadline,
    pub(crate) partition: TopicPartition,
    pub(crate) record: JobRecord,
    pub(crate) delivery: u32,
}

struct ShareSession {
    number: u64,
    /// The epoch of the next request.
    epoch: i32,
    partitions: SortedSet<WirePartition>,
}

pub(crate) struct ShareMember {
    group: String,
    id: String,
    topics: Vec<TopicName>,
    /// The topics that are deleted or denied, with their errors. Each heartbeat asks for them again.
    unavailable: SortedMap<TopicName, ClientError>,
    /// The topics whose denial has been [reported](Self::take_denial), and has lasted since.
    reported: SortedSet<TopicName>,
    epoch: i32,
    next_heartbeat: Deadline,
    assignment: SortedSet<WirePartition>,
    sessions: SortedMap<i32, ShareSession>,
    sessions_opened: u64,
    /// The number of fetches, which selects the node that is asked first.
    fetches: usize,
    /// The duration of a lock, as the broker has last reported it.
    pub(crate) lock_duration: Duration,
}

impl ShareMember {
    pub(crate) fn new(group: &str, id: String, topics: Vec<TopicName>) -> Self {
        Self {
            group: group.into(),
            id,
            topics,
            unavailable: SortedMap::new(),
            reported: SortedSet::new(),
            epoch: 0,
            next_heartbeat: Deadline::after(Duration::ZERO),
            assignment: SortedSet::new(),
            sessions: SortedMap::new(),
            sessions_opened: 0,
            fetches: 0,
            lock_duration: Duration::ZERO,
        }
    }

    /// Returns whether the broker has share groups.
    pub(crate) fn is_supported(client: &mut Client) -> Result<bool, ClientError> {
        client.with_link(None, |link| Ok(link.version::<ShareFetchRequest<'_>>(2).is_ok()))
    }

    pub(crate) fn has_partitions(&self) -> bool {
        !self.assignment.is_empty()
    }

    pub(crate) fn next_heartbeat(&self) -> Deadline {
        self.next_heartbeat
    }

    /// Returns whether the share session that has granted `lock` is still open.
    pub(crate) fn has_session_of(&self, lock: &RecordLock) -> bool {
        self.sessions.get(&lock.session.0).is_some_and(|session| session.number == lock.session.1)
    }

    /// Returns a topic that is denied and has not been reported, with its error.
    pub(crate) fn new_denial(&self) -> Option<(&TopicName, &ClientError)> {
        self.unavailable.iter().find(|(topic, error)| error.is_denied_topic() && !self.reported.contains(*topic))
    }

    /// Returns the error of a [new denial](Self::new_denial), which then counts as reported.
    pub(crate) fn take_denial(&mut self) -> Option<ClientError> {
        let (topic, error) = self.new_denial().map(|(topic, error)| (topic.clone(), error.duplicate()))?;
        self.reported.insert(topic);
        Some(error)
    }

    /// Makes a group that does not exist yet start at the first record, and skip aborted transactions.
    pub(crate) fn configure_if_new(&self, client: &mut Client) -> Result<(), ClientError> {
        let coordinator = client.coordinator(&self.group)?;
        if client.share_group_members(coordinator, &self.group)?.is_some() {
            return Ok(());
        }
        let config = |(name, value): (&'static str, &'static str)| IncrementalAlterableConfig {
            name: name.into(),
            value: Some(value.into()),
            ..Default::default()
        };
        let configs = [("share.auto.offset.reset", "earliest"), ("share.isolation.level", "read_committed")];
        let resource = IncrementalAlterConfigsResource {
            resource_type: GROUP,
            resource_name: self.group.as_str().into(),
            configs: configs.map(config).into(),
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let answer = client.request(None, &request, 1)?;
        let response: IncrementalAlterConfigsResponse<'_> = answer.read()?;
        let what = || format!("setting share.auto.offset.reset of the new group {}", self.group);
        response
            .responses
            .iter()
            .try_for_each(|it| ClientError::check(it.error_code, it.error_message.as_deref(), what))
    }

    /// Joins the group or stays in it, if a heartbeat is due.
    pub(crate) fn heartbeat(&mut self, client: &mut Client) -> Result<(), ClientError> {
        if self.next_heartbeat.left().is_some() {
            return Ok(());
        }
        self.reported.retain(|topic| self.unavailable.get(topic).is_some_and(ClientError::is_denied_topic));
        self.unavailable.clear();
        match client.refresh_metadata(Some(&Vec::from_iter(&self.topics))) {
            Err(error) if error.is_unknown_topic() || error.is_denied_topic() => client.forget_leaders(),
            refreshed => refreshed?,
        }
        self.look_up_topics(client)?;
        self.send_heartbeat(client).inspect_err(|error| {
            if error.code().is_some_and(|code| MEMBERSHIP_ERRORS.contains(&code)) {
                self.epoch = 0;
            }
        })
    }

    /// Asks for the metadata that `client` lacks, one topic at a time, and notes the topics that are unavailable.
    ///
    /// # Errors
    /// The error of such a topic, if no other is left.
    fn look_up_topics(&mut self, client: &mut Client) -> Result<(), ClientError> {
        for topic in &self.topics {
            match (!self.unavailable.contains_key(topic)).then(|| client.topic_metadata(topic)) {
                Some(Err(error)) if error.is_unknown_topic() || error.is_denied_topic() => {
                    self.unavailable.insert(topic.clone(), error);
                }
                found => _ = found.transpose()?,
            }
        }
        self.check_topics_remain()
    }

    /// Fails with the error of a topic if all are unavailable. The next call then asks the broker for all of them again.
    fn check_topics_remain(&mut self) -> Result<(), ClientError> {
        if self.topics.iter().any(|topic| !self.unavailable.contains_key(topic)) {
            return Ok(());
        }
        std::mem::take(&mut self.unavailable).into_values().next().map_or(Ok(()), Err)
    }

    fn send_heartbeat(&mut self, client: &mut Client) -> Result<(), ClientError> {
        // Kafka refuses the whole heartbeat for one denied topic.
        let topics =
            self.topics.iter().filter(|topic| !self.unavailable.get(*topic).is_some_and(ClientError::is_denied_topic));
        let request = ShareGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.id.as_str().into(),
            member_epoch: self.epoch,
            // With the full subscription, the response has the assignment even if an earlier one was lost.
            subscribed_topic_names: Some(topics.map(|topic| topic.as_str().into()).collect()),
            ..Default::default()
        };
        let coordinator = client.coordinator(&self.group)?;
        let answer = client.request(Some(coordinator), &request, 1)?;
        let response: ShareGroupHeartbeatResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || format!("group {}", self.group))?;
        if let Some(assignment) = &response.assignment {
            let topics = assignment.topic_partitions.iter();
            self.assignment = topics.flat_map(|it| it.partitions.iter().map(|index| (it.topic_id, *index))).collect();
        }
        let interval = millis(response.heartbeat_interval_ms).max(UNASSIGNED_INTERVAL);
        self.next_heartbeat = Deadline::after(if self.assignment.is_empty() { UNASSIGNED_INTERVAL } else { interval });
        self.epoch = response.member_epoch;
        Ok(())
    }

    /// Asks the leaders in turn for up to `max` records, until one has some. Together they wait up to `wait`. Returns
    /// `None` if the member has no partitions.
    ///
    /// # Errors
    /// The first error, unless another leader has records. A deleted or denied topic is an error only if no other is left.
    pub(crate) fn fetch(
        &mut self,
        client: &mut Client,
        max: usize,
        wait: Duration,
    ) -> Result<Option<Vec<AcquiredRecord>>, ClientError> {
        self.look_up_topics(client)?;
        let (mut by_leader, mut names) = (SortedMap::<_, SortedSet<_>>::new(), SortedMap::new());
        let mut problem = None;
        for topic in self.topics.iter().filter(|topic| !self.unavailable.contains_key(*topic)) {
            let metadata = client.topic_metadata(topic)?;
            let id = metadata.id.0.to_be_bytes();
            names.insert(id, topic.clone());
            for (index, leader) in (0..).zip(&metadata.leaders).filter(|(at, _)| self.assignment.contains(&(id, *at))) {
                if *leader < 0 {
                    problem = Some(ClientError::refused(error_code::LEADER_NOT_AVAILABLE, None, topic.to_string()));
                } else {
                    by_leader.entry(*leader).or_default().insert((id, index));
                }
            }
        }
        let mut leaders = Vec::from_iter(by_leader);
        let count = leaders.len().max(1);
        self.fetches = self.fetches.wrapping_add(1);
        leaders.rotate_left(self.fetches % count);
        let is_assigned = !leaders.is_empty();
        for (leader, partitions) in leaders {
            match self.fetch_from(client, leader, partitions, &names, max, wait / count as u32) {
                Ok(records) if records.is_empty() => {}
                Ok(records) => return Ok(Some(records)),
                Err(error) => problem = problem.or(Some(error)),
            }
        }
        self.check_topics_remain()?;
        problem.map_or(Ok(is_assigned.then(Vec::new)), Err)
    }

    fn fetch_from(
        &mut self,
        client: &mut Client,
        leader: i32,
        partitions: SortedSet<WirePartition>,
        names: &SortedMap<[u8; 16], TopicName>,
        max: usize,
        wait: Duration,
    ) -> Result<Vec<AcquiredRecord>, ClientError> {
        // The session is put back only after a response, because its epoch is unknown otherwise.
        let session = self.sessions.remove(&leader).unwrap_or_else(|| {
            self.sessions_opened += 1;
            ShareSession { number: self.sessions_opened, epoch: 0, partitions: SortedSet::new() }
        });
        let topic = |added: &[&WirePartition]| {
            let partition = |it: &&WirePartition| FetchPartition { partition_index: it.1, ..Default::default() };
            FetchTopic { topic_id: added[0].0, partitions: added.iter().map(partition).collect(), ..Default::default() }
        };
        let forgotten = |gone: &[&WirePartition]| ForgottenTopic {
            topic_id: gone[0].0,
            partitions: gone.iter().map(|it| it.1).collect(),
            ..Default::default()
        };
        let added = Vec::from_iter(partitions.difference(&session.partitions));
        let gone = Vec::from_iter(session.partitions.difference(&partitions));
        let max_records = i32::try_from(max).unwrap_or(i32::MAX);
        let request = ShareFetchRequest {
            group_id: Some(self.group.as_str().into()),
            member_id: Some(self.id.as_str().into()),
            share_session_epoch: session.epoch,
            max_wait_ms: i32::try_from(wait.as_millis()).unwrap_or(i32::MAX),
            min_bytes: 1,
            max_bytes: FETCH_BYTES,
            max_records,
            batch_size: max_records,
            share_acquire_mode: RECORD_LIMIT_MODE,
            topics: added.chunk_by(|one, next| one.0 == next.0).map(topic).collect(),
            forgotten_topics_data: gone.chunk_by(|one, next| one.0 == next.0).map(forgotten).collect(),
            ..Default::default()
        };
        let answer = client.request(Some(leader), &request, 2)?;
        let response: ShareFetchResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || format!("group {}", self.group))?;
        self.sessions.insert(leader, ShareSession { epoch: next_epoch(session.epoch), partitions, ..session });
        self.lock_duration = millis(response.acquisition_lock_timeout_ms);
        let (expires, mut records, mut problem) = (Deadline::after(self.lock_duration), Vec::new(), None);
        for (topic, data) in response.responses.iter().flat_map(|it| it.partitions.iter().map(move |data| (it, data))) {
            let Some(name) = names.get(&topic.topic_id) else { continue };
            let partition = TopicPartition { topic: name.clone(), partition: data.partition_index as PartitionId };
            let checked = ClientError::check(data.error_code, data.error_message.as_deref(), || partition.to_string());
            let unreadable = |error: BatchError| {
                ClientError::refused(error_code::CORRUPT_MESSAGE, Some(&error.to_string()), partition.to_string())
            };
            let found = match checked.and_then(|()| acquired_records(data).map_err(unreadable)) {
                Ok(found) => found,
                Err(error) if error.is_unknown_topic() => {
                    client.forget_leaders();
                    continue;
                }
                // Metadata needs only the permission Describe, so it may not show this denial.
                Err(error) if error.is_denied_topic() => {
                    let (reason, what) = (data.error_message.as_deref(), format!("topic {name}"));
                    self.unavailable.insert(name.clone(), ClientError::refused(data.error_code, reason, what));
                    continue;
                }
                Err(error) => {
                    problem = problem.or(Some(error));
                    continue;
                }
            };
            let wire = (topic.topic_id, data.partition_index);
            let lock = |offset| RecordLock { session: (leader, session.number), partition: wire, offset };
            let gaps = gaps(data, &found);
            if !gaps.is_empty() {
                // If this fails, the offsets are acquired again.
                let _ = self.send_acknowledgements(client, lock(0), gaps, false);
            }
            records.extend(found.into_iter().map(|(record, delivery)| AcquiredRecord {
                lock: lock(record.offset()),
                expires,
                partition: partition.clone(),
                record,
                delivery,
            }));
        }
        if problem.is_some() {
            client.forget_leaders();
        }
        problem.filter(|_| records.is_empty()).map_or(Ok(records), Err)
    }

    /// Acknowledges records, all or none. They must be sorted, and [beside](RecordLock::is_beside) each other.
    ///
    /// # Errors
    /// `INVALID_RECORD_STATE` if the member does not hold one of them.
    pub(crate) fn acknowledge(
        &mut self,
        client: &mut Client,
        records: &[(RecordLock, Acknowledge)],
    ) -> Result<(), ClientError> {
        let Some((first, _)) = records.first() else { return Ok(()) };
        let batches =
            records.iter().map(|(lock, kind)| batch(lock.offset.cast_signed(), lock.offset.cast_signed(), *kind));
        let renews = records.iter().any(|(_, kind)| *kind == Acknowledge::Renew);
        self.send_acknowledgements(client, *first, batches.collect(), renews)
    }

    fn send_acknowledgements(
        &mut self,
        client: &mut Client,
        lock: RecordLock,
        acknowledgement_batches: Vec<AcknowledgementBatch<'static>>,
        is_renew_ack: bool,
    ) -> Result<(), ClientError> {
        let (node, (topic_id, partition_index), what) =
            (lock.session.0, lock.partition, format!("group {}", self.group));
        if is_renew_ack && client.with_link(Some(node), |link| link.version::<ShareAcknowledgeRequest<'_>>(2))? < 2 {
            let reason = Some("extending a delivery needs Apache Kafka 4.2 or later");
            return Err(ClientError::refused(error_code::UNSUPPORTED_VERSION, reason, what));
        }
        let Some(session) = self.has_session_of(&lock).then(|| self.sessions.remove(&node)).flatten() else {
            return Err(ClientError::refused(error_code::INVALID_RECORD_STATE, None, what));
        };
        let partitions = vec![AcknowledgePartition { partition_index, acknowledgement_batches, ..Default::default() }];
        let topics = vec![AcknowledgeTopic { topic_id, partitions, ..Default::default() }];
        let request = ShareAcknowledgeRequest { is_renew_ack, topics, ..self.acknowledge_request(session.epoch) };
        let answer = client.request(Some(node), &request, 2)?;
        let response: ShareAcknowledgeResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || what.clone())?;
        self.sessions.insert(node, ShareSession { epoch: next_epoch(session.epoch), ..session });
        let result = response.responses.iter().flat_map(|topic| &topic.partitions).next();
        let result = result.ok_or_else(|| answer.unexpected("no result for an acknowledgement".into()))?;
        ClientError::check(result.error_code, result.error_message.as_deref(), || what)
    }

    fn acknowledge_request(&self, share_session_epoch: i32) -> ShareAcknowledgeRequest<'_> {
        let (group_id, member_id) = (Some(self.group.as_str().into()), Some(self.id.as_str().into()));
        ShareAcknowledgeRequest { group_id, member_id, share_session_epoch, ..Default::default() }
    }

    /// Closes the share sessions, which releases their records, and leaves the group. After a failure, both time out. The
    /// next heartbeat joins again.
    pub(crate) fn leave(&mut self, client: &mut Client) {
        for node in std::mem::take(&mut self.sessions).into_keys() {
            let _ = client.request(Some(node), &self.acknowledge_request(FINAL_EPOCH), 2);
        }
        self.epoch = FINAL_EPOCH;
        let _ = self.send_heartbeat(client);
        (self.epoch, self.assignment, self.next_heartbeat) = (0, SortedSet::new(), Deadline::after(Duration::ZERO));
    }
}

fn millis(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}

fn batch(first_offset: i64, last_offset: i64, kind: Acknowledge) -> AcknowledgementBatch<'static> {
    AcknowledgementBatch { first_offset, last_offset, acknowledge_types: vec![kind as i8], ..Default::default() }
}

/// Returns the acquired records of a partition in their order, each with its delivery count. The batches may hold others.
fn acquired_records(data: &PartitionData<'_>) -> Result<Vec<(JobRecord, u32)>, BatchError> {
    // The decoder puts all batches of a partition into one piece.
    let (mut bytes, mut found) = (data.records.iter().next().unwrap_or_default(), Vec::new());
    let ranges = &data.acquired_records;
    while !bytes.is_empty() {
        let batch = match BatchView::parse(bytes) {
            // The last batch may be truncated, and is not acquired then.
            Err(BatchError::Truncated { .. }) => break,
            batch => batch?,
        };
        bytes = &bytes[batch.bytes().len()..];
        if batch.header().is_control() {
            continue;
        }
        batch.verify()?;
        let is_plain = batch.header().compression() == Compression::None;
        let inflated = (!is_plain).then(|| compression::inflate(&batch)).transpose()?;
        for record in inflated.as_deref().map_or(Ok(batch), BatchView::parse)?.records() {
            let record = record?;
            let offset = record.offset().cast_signed();
            let range = ranges.get(ranges.partition_point(|range| range.last_offset < offset));
            let Some(range) = range.filter(|range| range.first_offset <= offset) else { continue };
            let copy = encode_copy(&record).ok().and_then(JobRecord::of_single_batch);
            let copy = copy.expect("a record that was decoded from a batch fits into a batch of its own");
            found.push((copy, u32::try_from(range.delivery_count).unwrap_or(1)));
        }
    }
    Ok(found)
}

/// Returns the acknowledgements for the acquired offsets that have no record in `found`, such as transaction markers.
fn gaps(data: &PartitionData<'_>, found: &[(JobRecord, u32)]) -> Vec<AcknowledgementBatch<'static>> {
    let (mut offsets, mut gaps) =
        (found.iter().map(|(record, _)| record.offset().cast_signed()).peekable(), Vec::new());
    for range in &data.acquired_records {
        let mut next = range.first_offset;
        while let Some(offset) = offsets.next_if(|offset| *offset <= range.last_offset) {
            gaps.extend((next < offset).then(|| batch(next, offset - 1, Acknowledge::Gap)));
            next = offset.saturating_add(1);
        }
        gaps.extend((next <= range.last_offset).then(|| batch(next, range.last_offset, Acknowledge::Gap)));
    }
    gaps
}
