//! Client calls that list, describe and delete groups of every type, and find coordinators.

use super::Client;
use super::connection::RawResponse;
use super::error::ClientError;
use crate::admin::groups::{GroupListing, GroupMember};
use crate::broker::group::state_machine::GroupState;
use crate::common::config::Assignor;
use crate::common::sorted::CompactSort;
use crate::common::types::{TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::consumer_groups::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
};
use crate::wire::protocol::messages::consumer_protocol::ConsumerProtocolAssignment;
use crate::wire::protocol::messages::group_admin::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroupMember,
    ListGroupsRequest, ListGroupsResponse, ListedGroup,
};
use crate::wire::protocol::messages::groups::{FindCoordinatorRequest, FindCoordinatorResponse};
use crate::wire::protocol::messages::share_group_admin::{self, ShareGroupDescribeRequest, ShareGroupDescribeResponse};
use crate::wire::protocol::messages::streams_groups::{
    self, StreamsGroupDescribeRequest, StreamsGroupDescribeResponse,
};
use crate::wire::protocol::wire::{Field, Message, Reader};

// Kafka's names of group types. The first is also the protocol type of consumers in a classic group.
pub(super) const CONSUMER: &str = "consumer";
pub(super) const SHARE: &str = "share";
const STREAMS: &str = "streams";
/// The most groups whose coordinator one client remembers.
const COORDINATORS_MAX: usize = 64;

/// A group of any type, as far as the client may describe it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupSummary {
    /// The group's name.
    pub group: String,
    /// `consumer`, `share`, `streams`, or the protocol type of another classic group, such as `connect`.
    pub kind: String,
    /// The group's state, or `None` if the broker does not tell it to this client.
    pub state: Option<GroupState>,
    /// The number of members, or `None` if the broker does not tell it to this client.
    pub members: Option<usize>,
}

/// The state and members of a group, as far as Kafka's APIs report them.
#[derive(Debug)]
pub(crate) struct GroupStatus {
    pub(crate) state: GroupState,
    /// The epoch of a KIP-848 group that has members, or else 0.
    pub(crate) generation: u32,
    /// The assignor of a KIP-848 group that has members.
    pub(crate) assignor: Option<Assignor>,
    pub(crate) members: Vec<GroupMember>,
}

/// The members of a group, or `None` if the broker has no group of the requested type by that name.
type Members = Option<Vec<GroupMember>>;

impl Client {
    /// Returns all groups, sorted by name. A group that the client may not describe has no members.
    ///
    /// # Errors
    /// As [`group_summaries`](Self::group_summaries).
    pub fn groups(&mut self) -> Result<Vec<GroupListing>, ClientError> {
        let listing = |GroupSummary { group, kind, state, members }| GroupListing {
            group,
            state: state.unwrap_or(GroupState::Empty),
            members: members.unwrap_or(0),
            is_share_group: kind == SHARE,
        };
        Ok(self.group_summaries()?.into_iter().map(listing).collect())
    }

    /// Returns all groups, sorted by name, including those that the client may list but not describe.
    ///
    /// # Errors
    /// [`ClientError`], also if any node in the metadata is unreachable, because it may coordinate groups. Retry after
    /// [`look_elsewhere`](Self::look_elsewhere) if the error [may pass](ClientError::may_pass).
    pub fn group_summaries(&mut self) -> Result<Vec<GroupSummary>, ClientError> {
        let nodes = self.all_nodes()?;
        let mut listed = Vec::new();
        for &node in &nodes {
            if nodes.len() > 1 {
                // A probe detects a hung node sooner than a request does.
                self.probe(self.address_of(Some(node)))?;
            }
            let answer = self.request(Some(node), &ListGroupsRequest::default(), 5)?;
            let response: ListGroupsResponse<'_> = answer.read()?;
            ClientError::check(response.error_code, None, || "listing groups".into())?;
            for group in &response.groups {
                listed.push(self.summarize(node, group)?);
            }
        }
        listed.compact_sort_by(|a, b| a.group.cmp(&b.group));
        listed.dedup_by(|a, b| a.group == b.group);
        Ok(listed)
    }

    fn summarize(&mut self, node: i32, listed: &ListedGroup<'_>) -> Result<GroupSummary, ClientError> {
        use error_code::{GROUP_AUTHORIZATION_FAILED, TOPIC_AUTHORIZATION_FAILED};
        let (group, group_type) = (&*listed.group_id, listed.group_type.to_ascii_lowercase());
        // The list has states since Kafka 2.6, and types since 3.8.
        let mut state = (!listed.group_state.is_empty()).then(|| group_state(&listed.group_state));
        let members = match &*group_type {
            _ if state == Some(GroupState::Empty) => Ok(Some(Vec::new())),
            CONSUMER => self.consumer_group_members(node, group),
            SHARE => self.share_group_members(node, group),
            STREAMS => self.streams_group_members(node, group),
            _ => self.classic_group(node, group).map(|found| {
                state = found.as_ref().map(|(state, _)| *state).or(state);
                found.map(|(_, members)| members)
            }),
        };
        let members = match members {
            Err(error) if matches!(error.code(), Some(GROUP_AUTHORIZATION_FAILED | TOPIC_AUTHORIZATION_FAILED)) => None,
            members => members?.map(|members| members.len()),
        };
        let kind = match (&*group_type, &*listed.protocol_type) {
            ("" | "classic", "") => CONSUMER,
            ("" | "classic", kind) | (kind, _) => kind,
        };
        Ok(GroupSummary { group: group.into(), kind: kind.into(), state, members })
    }

    /// Returns the members of a group of any type. An unknown group has none.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, ClientError> {
        let node = self.coordinator(group)?;
        let mut members = self.classic_group(node, group)?.map(|(_, members)| members);
        for describe in [Self::share_group_members, Self::consumer_group_members, Self::streams_group_members] {
            if members.is_none() {
                members = describe(self, node, group)?;
            }
        }
        Ok(members.unwrap_or_default())
    }

    /// Returns the state and members of a group of any type. An unknown group is empty.
    pub(crate) fn group_status(&mut self, group: &str) -> Result<GroupStatus, ClientError> {
        let node = self.coordinator(group)?;
        if let Some(status) = self.consumer_group(node, group)?.filter(|status| !status.members.is_empty()) {
            return Ok(status);
        }
        let (state, members) = match self.classic_group(node, group)? {
            Some(found) => found,
            None => {
                let members = self.members(group)?;
                (if members.is_empty() { GroupState::Empty } else { GroupState::Stable }, members)
            }
        };
        Ok(GroupStatus { state, generation: 0, assignor: None, members })
    }

    /// Returns the state and members of a classic group, or `None` if there is no such classic group.
    pub(super) fn classic_group(
        &mut self,
        node: i32,
        group: &str,
    ) -> Result<Option<(GroupState, Vec<GroupMember>)>, ClientError> {
        let request = DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() };
        let answer = self.request(Some(node), &request, 5)?;
        let response: DescribeGroupsResponse<'_> = answer.read()?;
        let Some(it) = response.groups.first() else { return Ok(None) };
        let exists = exists(group, it.error_code, None)? && it.group_state != "Dead";
        // The assignments of other protocols, such as Kafka Connect's, are not partitions.
        let has_partitions = it.protocol_type == CONSUMER;
        let members = it.members.iter().map(|member| classic_member(member, has_partitions));
        Ok(exists.then(|| (group_state(&it.group_state), members.collect())))
    }

    pub(super) fn share_group_members(&mut self, node: i32, group: &str) -> Result<Members, ClientError> {
        let request = ShareGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let Some(answer) = self.request_if_supported(node, &request, 1)? else { return Ok(None) };
        let response: ShareGroupDescribeResponse<'_> = answer.read()?;
        let Some(it) = response.groups.first() else { return Ok(None) };
        let exists = exists(group, it.error_code, it.error_message.as_deref())?;
        Ok(exists.then(|| it.members.iter().map(share_group_member).collect()))
    }

    fn consumer_group_members(&mut self, node: i32, group: &str) -> Result<Members, ClientError> {
        Ok(self.consumer_group(node, group)?.map(|status| status.members))
    }

    fn consumer_group(&mut self, node: i32, group: &str) -> Result<Option<GroupStatus>, ClientError> {
        let request = ConsumerGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let Some(answer) = self.request_if_supported(node, &request, 0)? else { return Ok(None) };
        let response: ConsumerGroupDescribeResponse<'_> = answer.read()?;
        let Some(it) = response.groups.first() else { return Ok(None) };
        let exists = exists(group, it.error_code, it.error_message.as_deref())?;
        Ok(exists.then(|| GroupStatus {
            state: group_state(&it.group_state),
            generation: it.group_epoch.unsigned_abs(),
            assignor: Some(if it.assignor_name == "range" { Assignor::Range } else { Assignor::CooperativeSticky }),
            members: it.members.iter().map(consumer_group_member).collect(),
        }))
    }

    fn streams_group_members(&mut self, node: i32, group: &str) -> Result<Members, ClientError> {
        let request = StreamsGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let Some(answer) = self.request_if_supported(node, &request, 0)? else { return Ok(None) };
        let response: StreamsGroupDescribeResponse<'_> = answer.read()?;
        let Some(it) = response.groups.first() else { return Ok(None) };
        let exists = exists(group, it.error_code, it.error_message.as_deref())?;
        let graph = it.topology.as_ref().and_then(|topology| topology.subtopologies.as_deref()).unwrap_or_default();
        Ok(exists.then(|| it.members.iter().map(|member| streams_group_member(member, graph)).collect()))
    }

    /// Sends a request, or returns `None` if the broker does not have its API.
    fn request_if_supported<'a, Q: Message<'a>>(
        &mut self,
        node: i32,
        request: &Q,
        highest: i16,
    ) -> Result<Option<RawResponse>, ClientError> {
        match self.request(Some(node), request, highest) {
            Err(error) if error.is_unsupported() => Ok(None),
            answer => answer.map(Some),
        }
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
        let gone = |result: &crate::wire::protocol::messages::group_admin::DeletableGroupResult<'_>| {
            ClientError::check(result.error_code, None, || format!("group {group}"))
        };
        response.results.iter().try_for_each(gone)
    }

    /// Returns the node ID of a group's coordinator.
    pub(crate) fn coordinator(&mut self, group: &str) -> Result<i32, ClientError> {
        self.find_coordinator(0, "group", group)
    }

    /// Calls `send` with the node ID of a group's coordinator. That is looked up only if the last such call has failed.
    pub(super) fn with_coordinator<T>(
        &mut self,
        group: &str,
        mut send: impl FnMut(&mut Self, i32) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let cached = self.coordinators.remove(group).map(|node| (node, send(self, node)));
        let has_moved = |error: &ClientError| error.code() == Some(error_code::NOT_COORDINATOR);
        let (node, sent) = match cached.filter(|(_, sent)| !sent.as_ref().is_err_and(has_moved)) {
            Some(cached) => cached,
            None => self.coordinator(group).map(|node| (node, send(self, node)))?,
        };
        if sent.is_ok() && self.coordinators.len() < COORDINATORS_MAX {
            self.coordinators.insert(group.into(), node);
        }
        sent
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

/// Returns whether the error code in a group's description says that the broker has a group of the requested type.
fn exists(group: &str, code: i16, reason: Option<&str>) -> Result<bool, ClientError> {
    match code {
        // Kafka answers UNSUPPORTED_VERSION if groups of that type are disabled.
        error_code::GROUP_ID_NOT_FOUND | error_code::UNSUPPORTED_VERSION => Ok(false),
        code => ClientError::check(code, reason, || format!("group {group}")).map(|()| true),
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
    partitions.compact_sort();
    let instance = described.instance_id.as_deref().map(Into::into);
    GroupMember { id: described.member_id.to_string(), instance, partitions, idle: None, is_away: false }
}

fn share_group_member(described: &share_group_admin::Member<'_>) -> GroupMember {
    let topics = described.assignment.topic_partitions.iter();
    let mut partitions: Vec<_> = topics.flat_map(|topic| places(&topic.topic_name, &topic.partitions)).collect();
    partitions.compact_sort();
    GroupMember { id: described.member_id.to_string(), instance: None, partitions, idle: None, is_away: false }
}

/// Returns the partitions of a topic, or none if its name is invalid in Headwater.
fn places(topic: &str, partitions: &[i32]) -> Vec<TopicPartition> {
    let Ok(topic) = TopicName::new(topic) else { return Vec::new() };
    let place = |partition: &i32| TopicPartition { topic: topic.clone(), partition: partition.cast_unsigned() };
    partitions.iter().map(place).collect()
}

/// Describes a member of a streams group, which reads the source partitions of its active tasks.
fn streams_group_member(
    described: &streams_groups::Member<'_>,
    graph: &[streams_groups::Subtopology<'_>],
) -> GroupMember {
    let mut partitions = Vec::new();
    for tasks in &described.assignment.active_tasks {
        for part in graph.iter().filter(|part| part.subtopology_id == tasks.subtopology_id) {
            let topics = part.source_topics.iter().chain(part.repartition_source_topics.iter().map(|it| &it.name));
            partitions.extend(topics.flat_map(|topic| places(topic, &tasks.partitions)));
        }
    }
    partitions.compact_sort();
    let instance = described.instance_id.as_deref().map(Into::into);
    GroupMember { id: described.member_id.to_string(), instance, partitions, idle: None, is_away: false }
}

fn classic_member(described: &DescribedGroupMember<'_>, has_partitions: bool) -> GroupMember {
    let partitions = if has_partitions { assigned_partitions(&described.member_assignment) } else { Vec::new() };
    let instance = described.group_instance_id.as_deref().map(Into::into);
    GroupMember { id: described.member_id.to_string(), instance, partitions, idle: None, is_away: false }
}

/// Returns the sorted partitions in a classic consumer's assignment. One that is empty or malformed has none.
pub(super) fn assigned_partitions(assignment: &[u8]) -> Vec<TopicPartition> {
    let topics = read_payload::<ConsumerProtocolAssignment<'_>>(assignment).unwrap_or_default().assigned_partitions;
    let mut partitions: Vec<_> = topics.iter().flat_map(|topic| places(&topic.topic, &topic.partitions)).collect();
    partitions.compact_sort();
    partitions
}

/// Decodes a subscription or an assignment, which starts with its version.
pub(super) fn read_payload<'a, T: Field<'a>>(bytes: &'a [u8]) -> Option<T> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16().ok()?;
    T::read_field(&mut reader, version).ok()
}
