//! Client calls that read and set the offsets of consumer groups and share groups.

use super::Client;
use super::error::{ClientError, MEMBERSHIP_ERRORS, UNKNOWN_TOPIC_ERRORS};
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{LeaderEpoch, Offset, TopicId, TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::group_offsets::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse,
};
use crate::wire::protocol::messages::share_groups::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    AlterShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsResponse,
};

/// The start of the metadata by which a group on Kafka recognises new partitions. A reset keeps it.
const NOTE_PREFIX: &str = "headwater: ";

/// A share group's position in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShareOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset of the oldest unfinished job.
    pub start: Offset,
    /// The number of unfinished jobs, if the broker reports it.
    pub lag: Option<u64>,
}

/// A consumer group's offset in one partition.
#[derive(Clone, Debug)]
pub(crate) struct CommittedOffset {
    pub(crate) partition: TopicPartition,
    /// The topic's ID, with which a commit cannot reach a topic that has been created again.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) offset: Offset,
    /// The leader epoch of the record before the offset, if it is known.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) metadata: String,
}

impl CommittedOffset {
    pub(super) fn all(places: &[(TopicPartition, Offset)], metadata: &str) -> Vec<Self> {
        let one = |(partition, offset): (_, _)| Self {
            partition,
            topic_id: None,
            offset,
            leader_epoch: None,
            metadata: metadata.into(),
        };
        places.iter().cloned().map(one).collect()
    }
}

impl Client {
    /// Returns the positions of a share group, sorted by topic and partition, or `None` if `group` is not one.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, ClientError> {
        let node = self.coordinator(group)?;
        // The share APIs also describe a queue that is not a share group, but DescribeGroups reports that as alive.
        if self.share_group_members(node, group)?.is_none() || self.classic_group(node, group)?.is_some() {
            return Ok(None);
        }
        let all = DescribeShareGroupOffsetsRequestGroup { group_id: group.into(), topics: None, ..Default::default() };
        let request = DescribeShareGroupOffsetsRequest { groups: vec![all], ..Default::default() };
        let answer = self.request(Some(node), &request, 1)?;
        let response: DescribeShareGroupOffsetsResponse<'_> = answer.read()?;
        let mut offsets = Vec::new();
        for described in &response.groups {
            ClientError::check(described.error_code, described.error_message.as_deref(), || format!("group {group}"))?;
            for topic in &described.topics {
                let name = TopicName::new(&topic.topic_name).map_err(|e| answer.unexpected(e.to_string()))?;
                for it in &topic.partitions {
                    let partition =
                        TopicPartition { topic: name.clone(), partition: it.partition_index.cast_unsigned() };
                    let place = || format!("group {group} at {partition}");
                    ClientError::check(it.error_code, it.error_message.as_deref(), place)?;
                    if let Ok(start) = Offset::try_from(it.start_offset) {
                        offsets.push(ShareOffset { partition, start, lag: u64::try_from(it.lag).ok() });
                    }
                }
            }
        }
        offsets.compact_sort_by(|a, b| a.partition.cmp(&b.partition));
        Ok(Some(offsets))
    }

    /// Sets the start offsets of a share group that has no members, and discards its acknowledgements in those
    /// partitions. An unused name, or that of a queue, becomes a share group.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_share_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        let node = self.coordinator(group)?;
        let partition = |(place, offset): &(TopicPartition, Offset)| AlterShareGroupOffsetsRequestPartition {
            partition_index: place.partition.cast_signed(),
            start_offset: offset.cast_signed(),
            ..Default::default()
        };
        let topic = |places: &[(TopicPartition, Offset)]| AlterShareGroupOffsetsRequestTopic {
            topic_name: places[0].0.topic.to_string().into(),
            partitions: places.iter().map(partition).collect(),
            ..Default::default()
        };
        let topics = places.chunk_by(|(one, _), (next, _)| one.topic == next.topic).map(topic).collect();
        let request = AlterShareGroupOffsetsRequest { group_id: group.into(), topics, ..Default::default() };
        let answer = self.request(Some(node), &request, 0)?;
        let response: AlterShareGroupOffsetsResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || format!("group {group}"))?;
        for topic in &response.responses {
            for partition in &topic.partitions {
                let place = || format!("group {group} at {}-{}", topic.topic_name, partition.partition_index);
                ClientError::check(partition.error_code, partition.error_message.as_deref(), place)?;
            }
        }
        Ok(())
    }

    /// Returns a group's committed offsets, sorted by topic and partition.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, ClientError> {
        let committed = self.committed_with_metadata(group, None)?;
        Ok(committed.into_iter().map(|(place, offset, _)| (place, offset)).collect())
    }

    /// Returns a group's committed offsets in `places`, which are sorted. Like Kafka's consumer, this fails with a
    /// retriable error while a transaction is changing one of them.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn committed_in(
        &mut self,
        group: &str,
        places: &[TopicPartition],
    ) -> Result<Vec<(TopicPartition, Offset)>, ClientError> {
        Ok(self.fetch_offsets(group, Some(places))?.into_iter().map(|it| (it.partition, it.offset)).collect())
    }

    /// Returns a group's committed offsets with their metadata, sorted by topic and partition. A call for `only` one
    /// partition fails with a retriable error while a transaction is changing its offset.
    pub(crate) fn committed_with_metadata(
        &mut self,
        group: &str,
        only: Option<&TopicPartition>,
    ) -> Result<Vec<(TopicPartition, Offset, String)>, ClientError> {
        let committed = self.fetch_offsets(group, only.map(std::slice::from_ref))?;
        Ok(committed.into_iter().map(|it| (it.partition, it.offset, it.metadata)).collect())
    }

    /// Returns a group's offsets in the sorted partitions `only`, or in all.
    pub(crate) fn fetch_offsets(
        &mut self,
        group: &str,
        only: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, ClientError> {
        self.with_coordinator(group, |client, node| client.fetch_offsets_from(node, group, only))
    }

    fn fetch_offsets_from(
        &mut self,
        node: i32,
        group: &str,
        only: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, ClientError> {
        let topic = |places: &[TopicPartition]| OffsetFetchRequestTopic {
            name: places[0].topic.to_string().into(),
            partition_indexes: places.iter().map(|place| place.partition.cast_signed()).collect(),
            ..Default::default()
        };
        let topics = only.map(|places| places.chunk_by(|one, next| one.topic == next.topic).map(topic).collect());
        let require_stable = only.is_some();
        // Version 7 is the last with a single group, and every broker supports it or an earlier one.
        let request = OffsetFetchRequest { group_id: group.into(), topics, require_stable, ..Default::default() };
        let answer = self.request(Some(node), &request, 7)?;
        let response: OffsetFetchResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, None, || format!("group {group}"))?;
        let mut committed = Vec::new();
        for topic in response.topics {
            let name = TopicName::new(&topic.name).map_err(|e| answer.unexpected(e.to_string()))?;
            for partition in topic.partitions {
                let place =
                    TopicPartition { topic: name.clone(), partition: partition.partition_index.cast_unsigned() };
                ClientError::check(partition.error_code, None, || format!("group {group} at {place}"))?;
                if let Ok(offset) = Offset::try_from(partition.committed_offset) {
                    let leader_epoch = Some(partition.committed_leader_epoch).filter(|epoch| *epoch >= 0);
                    let metadata = partition.metadata.unwrap_or_default().into_owned();
                    committed.push(CommittedOffset {
                        partition: place,
                        topic_id: None,
                        offset,
                        leader_epoch,
                        metadata,
                    });
                }
            }
        }
        committed.compact_sort_by(|one, other| one.partition.cmp(&other.partition));
        Ok(committed)
    }

    /// Sets the committed offsets of a group that has no members.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        self.set_offsets_with_metadata(group, places, "")
    }

    /// Sets offsets like [`set_offsets`](Self::set_offsets), and stores `metadata` with each.
    pub(crate) fn set_offsets_with_metadata(
        &mut self,
        group: &str,
        places: &[(TopicPartition, Offset)],
        metadata: &str,
    ) -> Result<(), ClientError> {
        let mut offsets = CommittedOffset::all(places, metadata);
        if metadata.is_empty() && !self.is_headwater()? {
            let earlier = self
                .fetch_offsets(group, None)
                .or_else(|error| if error.may_pass() { Err(error) } else { Ok(Vec::new()) })?;
            let notes = earlier.into_iter().filter(|it| it.metadata.starts_with(NOTE_PREFIX));
            let mut notes = SortedMap::from_iter(notes.map(|it| (it.partition, it.metadata)));
            offsets.iter_mut().for_each(|it| it.metadata = notes.remove(&it.partition).unwrap_or_default());
        }
        self.commit_as(group, ("", -1), &offsets).map_err(|error| match error {
            // The coordinator refuses a commit from outside with one of these codes while the group has members.
            ClientError::Refused { code, .. } if MEMBERSHIP_ERRORS.contains(&code.0) => {
                ClientError::refused(error_code::NON_EMPTY_GROUP, None, format!("group {group}"))
            }
            error => error,
        })
    }

    /// Commits offsets for a consumer group on behalf of the member with the given ID and epoch. An empty ID with epoch
    /// -1 commits as a non-member, as admin tools do.
    pub(super) fn commit_as(
        &mut self,
        group: &str,
        member: (&str, i32),
        places: &[CommittedOffset],
    ) -> Result<(), ClientError> {
        self.with_coordinator(group, |client, node| client.commit_at(node, group, member, places))
    }

    fn commit_at(
        &mut self,
        node: i32,
        group: &str,
        (member, epoch): (&str, i32),
        places: &[CommittedOffset],
    ) -> Result<(), ClientError> {
        let partition = |it: &CommittedOffset| OffsetCommitRequestPartition {
            partition_index: it.partition.partition.cast_signed(),
            committed_offset: it.offset.cast_signed(),
            committed_leader_epoch: it.leader_epoch.unwrap_or(-1),
            committed_metadata: Some(it.metadata.clone().into()),
            ..Default::default()
        };
        let wire_id = |it: &CommittedOffset| it.topic_id.map_or([0; 16], |id| id.0.to_be_bytes());
        let topic = |places: &[CommittedOffset]| OffsetCommitRequestTopic {
            name: places[0].partition.topic.to_string().into(),
            topic_id: wire_id(&places[0]),
            partitions: places.iter().map(partition).collect(),
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: group.into(),
            generation_id_or_member_epoch: epoch,
            member_id: member.into(),
            topics: places.chunk_by(|one, next| one.partition.topic == next.partition.topic).map(topic).collect(),
            ..Default::default()
        };
        // Version 10, from Kafka 4.2 on, has IDs instead of names.
        let version = if places.iter().all(|it| it.topic_id.is_some()) { 10 } else { 9 };
        let answer = self.request(Some(node), &request, version)?;
        let response: OffsetCommitResponse<'_> = answer.read()?;
        let results = response.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
        let mut results: Vec<_> = results.collect();
        // A deleted topic must not hide the error of another one.
        results.compact_sort_by_key(|(_, partition)| UNKNOWN_TOPIC_ERRORS.contains(&partition.error_code));
        results.iter().try_for_each(|(topic, partition)| {
            ClientError::check(partition.error_code, None, || {
                let by_id = places.iter().find(|it| topic.name.is_empty() && wire_id(it) == topic.topic_id);
                let name = by_id.map_or(&*topic.name, |it| it.partition.topic.as_str());
                format!("group {group} at {name}-{}", partition.partition_index)
            })
        })
    }

    /// Deletes a group's committed offsets in `places`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn delete_offsets(&mut self, group: &str, places: &[TopicPartition]) -> Result<(), ClientError> {
        let node = self.coordinator(group)?;
        let partition = |place: &TopicPartition| OffsetDeleteRequestPartition {
            partition_index: place.partition.cast_signed(),
            ..Default::default()
        };
        let topic = |places: &[TopicPartition]| OffsetDeleteRequestTopic {
            name: places[0].topic.to_string().into(),
            partitions: places.iter().map(partition).collect(),
            ..Default::default()
        };
        let topics = places.chunk_by(|one, next| one.topic == next.topic).map(topic).collect();
        let answer =
            self.request(Some(node), &OffsetDeleteRequest { group_id: group.into(), topics, ..Default::default() }, 0)?;
        let response: OffsetDeleteResponse<'_> = answer.read()?;
        let codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
        let mut codes = [response.error_code].into_iter().chain(codes);
        codes.try_for_each(|code| ClientError::check(code, None, || format!("group {group}")))
    }
}
