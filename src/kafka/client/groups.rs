//! Client calls that list, describe, reset and delete consumer groups and share groups.

use super::Client;
use super::error::ClientError;
use crate::broker::group::state_machine::GroupState;
use crate::clients::admin::{GroupListing, GroupMember};
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::consumer_groups::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
};
use crate::kafka::protocol::messages::consumer_protocol::ConsumerProtocolAssignment;
use crate::kafka::protocol::messages::group_admin::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup,
    DescribedGroupMember, ListGroupsRequest, ListGroupsResponse,
};
use crate::kafka::protocol::messages::group_offsets::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse,
};
use crate::kafka::protocol::messages::groups::{FindCoordinatorRequest, FindCoordinatorResponse};
use crate::kafka::protocol::messages::share_group_admin::{
    self, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use crate::kafka::protocol::messages::share_groups::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    AlterShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsResponse,
};
use crate::kafka::protocol::wire::{Field, Reader, WireError};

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

impl Client {
    /// Returns all groups, sorted by name.
    ///
    /// # Errors
    /// [`ClientError`], also if any node in the metadata is unreachable, because it may coordinate groups. Retry after
    /// [`look_elsewhere`](Self::look_elsewhere) if the error [may pass](ClientError::may_pass).
    pub fn groups(&mut self) -> Result<Vec<GroupListing>, ClientError> {
        let nodes: Vec<i32> = self.nodes.keys().copied().collect();
        let mut listed = Vec::new();
        for &node in &nodes {
            if nodes.len() > 1 {
                // A probe detects a hung node sooner than a request does.
                self.probe(self.address_of(Some(node)))?;
            }
            let answer = self.request(Some(node), &ListGroupsRequest::default(), 5)?;
            let response: ListGroupsResponse<'_> = answer.read()?;
            ClientError::check(response.error_code, None, || "listing groups".into())?;
            let is_classic = |kind: &str| kind.is_empty() || kind.eq_ignore_ascii_case("classic");
            let (classic, modern): (Vec<_>, Vec<_>) =
                response.groups.iter().partition(|group| is_classic(&group.group_type));
            let names: Vec<String> = classic.into_iter().map(|group| group.group_id.to_string()).collect();
            for (group, state, members) in self.describe_on(node, &names)? {
                let (state, members) = (group_state(&state), members.len());
                listed.push(GroupListing { group, state, members, is_share_group: false });
            }
            for group in modern {
                let is_share_group = group.group_type.eq_ignore_ascii_case("share");
                let members = match is_share_group {
                    true => self.share_group_members(node, &group.group_id).map(Option::unwrap_or_default),
                    false => self.consumer_group_members(node, &group.group_id),
                };
                let members = match members {
                    // The members are hidden from a client that may not describe their topics.
                    Err(error) if error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) => 0,
                    members => members?.len(),
                };
                listed.push(GroupListing {
                    group: group.group_id.to_string(),
                    state: group_state(&group.group_state),
                    members,
                    is_share_group,
                });
            }
        }
        listed.sort_by(|a, b| a.group.cmp(&b.group));
        Ok(listed)
    }

    /// Returns the members of a group. An unknown group has none.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, ClientError> {
        let node = self.coordinator(group)?;
        match self.describe_on(node, &[group.to_owned()])?.pop() {
            Some((_, state, members)) if state != "Dead" => Ok(members),
            _ => match self.share_group_members(node, group)? {
                Some(members) => Ok(members),
                None => self.consumer_group_members(node, group),
            },
        }
    }

    /// Returns the members of a share group, or `None` if there is no such share group.
    fn share_group_members(&mut self, node: i32, group: &str) -> Result<Option<Vec<GroupMember>>, ClientError> {
        let request = ShareGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let answer = match self.request(Some(node), &request, 1) {
            Err(error) if error.code() == Some(error_code::UNSUPPORTED_VERSION) => return Ok(None),
            answer => answer?,
        };
        let response: ShareGroupDescribeResponse<'_> = answer.read()?;
        // Kafka answers UNSUPPORTED_VERSION if share groups are disabled.
        let absent = [error_code::GROUP_ID_NOT_FOUND, error_code::UNSUPPORTED_VERSION];
        let Some(described) = response.groups.iter().find(|it| !absent.contains(&it.error_code)) else {
            return Ok(None);
        };
        ClientError::check(described.error_code, described.error_message.as_deref(), || format!("group {group}"))?;
        Ok(Some(described.members.iter().map(share_group_member).collect()))
    }

    /// Returns the positions of a share group, sorted by topic and partition, or `None` if `group` is not one.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, ClientError> {
        let node = self.coordinator(group)?;
        // The share APIs also describe a queue that is not a share group, but DescribeGroups reports that as alive.
        let is_classic = self.describe_on(node, &[group.to_owned()])?.iter().any(|(_, state, _)| state != "Dead");
        if is_classic || self.share_group_members(node, group)?.is_none() {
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
        offsets.sort_by(|a, b| a.partition.cmp(&b.partition));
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

    /// Returns the members of a KIP-848 group, which DescribeGroups reports as dead. Any other group has none.
    fn consumer_group_members(&mut self, node: i32, group: &str) -> Result<Vec<GroupMember>, ClientError> {
        let request = ConsumerGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let answer = self.request(Some(node), &request, 0)?;
        let response: ConsumerGroupDescribeResponse<'_> = answer.read()?;
        let mut members = Vec::new();
        for described in response.groups.iter().filter(|group| group.error_code != error_code::GROUP_ID_NOT_FOUND) {
            ClientError::check(described.error_code, described.error_message.as_deref(), || format!("group {group}"))?;
            members.extend(described.members.iter().map(consumer_group_member));
        }
        Ok(members)
    }

    fn describe_on(
        &mut self,
        node: i32,
        groups: &[String],
    ) -> Result<Vec<(String, String, Vec<GroupMember>)>, ClientError> {
        if groups.is_empty() {
            return Ok(Vec::new());
        }
        let groups = groups.iter().map(|group| group.as_str().into()).collect();
        let answer = self.request(Some(node), &DescribeGroupsRequest { groups, ..Default::default() }, 5)?;
        let response: DescribeGroupsResponse<'_> = answer.read()?;
        let mut described = Vec::new();
        for DescribedGroup { error_code, group_id, group_state, members, .. } in response.groups {
            ClientError::check(error_code, None, || format!("group {group_id}"))?;
            let state = group_state.into_owned();
            let members = members.iter().map(member).collect::<Result<_, _>>();
            described.push((group_id.into_owned(), state, members.map_err(|e| answer.unexpected(e.to_string()))?));
        }
        Ok(described)
    }

    /// Returns a group's committed offsets, sorted by topic and partition.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, ClientError> {
        let committed = self.committed_with_metadata(group, None)?;
        Ok(committed.into_iter().map(|(place, offset, _)| (place, offset)).collect())
    }

    /// Returns a group's committed offsets with their metadata, sorted by topic and partition. A call for `only` one
    /// partition fails with a retriable error while a transaction is changing its offset.
    pub(crate) fn committed_with_metadata(
        &mut self,
        group: &str,
        only: Option<&TopicPartition>,
    ) -> Result<Vec<(TopicPartition, Offset, String)>, ClientError> {
        let node = self.coordinator(group)?;
        let topic = |place: &TopicPartition| OffsetFetchRequestTopic {
            name: place.topic.to_string().into(),
            partition_indexes: vec![place.partition.cast_signed()],
            ..Default::default()
        };
        let (topics, require_stable) = (only.map(|place| vec![topic(place)]), only.is_some());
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
                    committed.push((place, offset, partition.metadata.unwrap_or_default().into_owned()));
                }
            }
        }
        committed.sort();
        Ok(committed)
    }

    /// Sets the committed offsets of a group that has no members.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        self.commit_as(group, ("", -1), places)
    }

    /// Commits offsets for a consumer group on behalf of the member with the given ID and epoch. An empty ID with epoch
    /// -1 commits as a non-member, as admin tools do.
    pub(super) fn commit_as(
        &mut self,
        group: &str,
        (member, epoch): (&str, i32),
        places: &[(TopicPartition, Offset)],
    ) -> Result<(), ClientError> {
        let node = self.coordinator(group)?;
        let partition = |(place, offset): &(TopicPartition, Offset)| OffsetCommitRequestPartition {
            partition_index: place.partition.cast_signed(),
            committed_offset: offset.cast_signed(),
            ..Default::default()
        };
        let topic = |places: &[(TopicPartition, Offset)]| OffsetCommitRequestTopic {
            name: places[0].0.topic.to_string().into(),
            partitions: places.iter().map(partition).collect(),
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: group.into(),
            generation_id_or_member_epoch: epoch,
            member_id: member.into(),
            topics: places.chunk_by(|(one, _), (next, _)| one.topic == next.topic).map(topic).collect(),
            ..Default::default()
        };
        let answer = self.request(Some(node), &request, 9)?;
        let response: OffsetCommitResponse<'_> = answer.read()?;
        for topic in response.topics {
            for partition in topic.partitions {
                let place = || format!("group {group} at {}-{}", topic.name, partition.partition_index);
                ClientError::check(partition.error_code, None, place)?;
            }
        }
        Ok(())
    }

    /// Deletes a group that has no members, with its committed offsets.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn delete_group(&mut self, group: &str) -> Result<(), ClientError> {
        let node = self.coordinator(group)?;
        let request = DeleteGroupsRequest { groups_names: vec![group.into()], ..Default::default() };
        let answer = self.request(Some(node), &request, 2)?;
        let response: DeleteGroupsResponse<'_> = answer.read()?;
        let gone = |result: &crate::kafka::protocol::messages::group_admin::DeletableGroupResult<'_>| {
            ClientError::check(result.error_code, None, || format!("group {group}"))
        };
        response.results.iter().try_for_each(gone)
    }

    /// Returns the node ID of a group's coordinator.
    pub(crate) fn coordinator(&mut self, group: &str) -> Result<i32, ClientError> {
        self.find_coordinator(0, "group", group)
    }

    /// Returns the node ID of a transactional ID's coordinator.
    pub(crate) fn transaction_coordinator(&mut self, transactional_id: &str) -> Result<i32, ClientError> {
        self.find_coordinator(1, "transactional ID", transactional_id)
    }

    fn find_coordinator(&mut self, key_type: i8, kind: &str, key: &str) -> Result<i32, ClientError> {
        // Version 3 is the last with a single key, and every broker supports it or an earlier one.
        let request = FindCoordinatorRequest { key: key.into(), key_type, ..Default::default() };
        let answer = self.request(None, &request, 3)?;
        let found: FindCoordinatorResponse<'_> = answer.read()?;
        ClientError::check(found.error_code, found.error_message.as_deref(), || format!("{kind} {key}"))?;
        if !self.nodes.contains_key(&found.node_id) {
            self.refresh_metadata(Some(&[]))?;
        }
        Ok(found.node_id)
    }
}

fn group_state(name: &str) -> GroupState {
    match name {
        "Empty" | "Dead" => GroupState::Empty,
        "Stable" => GroupState::Stable,
        _ => GroupState::Rebalancing,
    }
}

fn consumer_group_member(described: &consumer_groups::Member<'_>) -> GroupMember {
    let topics = described.assignment.topic_partitions.iter();
    let mut partitions: Vec<_> = topics.flat_map(|topic| places(&topic.topic_name, &topic.partitions)).collect();
    partitions.sort();
    let instance = described.instance_id.as_deref().map(Into::into);
    GroupMember { id: described.member_id.to_string(), instance, partitions, idle: None }
}

fn share_group_member(described: &share_group_admin::Member<'_>) -> GroupMember {
    let topics = described.assignment.topic_partitions.iter();
    let mut partitions: Vec<_> = topics.flat_map(|topic| places(&topic.topic_name, &topic.partitions)).collect();
    partitions.sort();
    GroupMember { id: described.member_id.to_string(), instance: None, partitions, idle: None }
}

/// Returns the partitions of a topic, or none if its name is invalid in Headwater.
fn places(topic: &str, partitions: &[i32]) -> Vec<TopicPartition> {
    let Ok(topic) = TopicName::new(topic) else { return Vec::new() };
    let place = |partition: &i32| TopicPartition { topic: topic.clone(), partition: partition.cast_unsigned() };
    partitions.iter().map(place).collect()
}

fn member(described: &DescribedGroupMember<'_>) -> Result<GroupMember, WireError> {
    let mut partitions = Vec::new();
    if !described.member_assignment.is_empty() {
        let mut reader = Reader::new(&described.member_assignment);
        let version = reader.i16()?;
        for topic in ConsumerProtocolAssignment::read_field(&mut reader, version)?.assigned_partitions {
            partitions.extend(places(&topic.topic, &topic.partitions));
        }
    }
    partitions.sort();
    let instance = described.group_instance_id.as_deref().map(Into::into);
    Ok(GroupMember { id: described.member_id.to_string(), instance, partitions, idle: None })
}
