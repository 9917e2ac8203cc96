//! Handlers for ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::state_machine::{GroupState, MemberDescription};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::config::Assignor;
use crate::common::types::TopicId;

use super::classic_group::{client, code, find_group, fresh_id};
use super::metadata::{may_describe, names};
use crate::kafka::authorize::{check, operations};
use crate::kafka::context::RequestContext;
use crate::kafka::group::consumer_protocol::{HeartbeatResult, MemberError, MemberHeartbeat};
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::consumer_groups::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use crate::kafka::protocol::messages::groups::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

/// Handles ConsumerGroupHeartbeat, with which a member joins, stays in or leaves a group and receives its assignment.
pub(crate) async fn consumer_group_heartbeat(
    session: &RequestContext,
    request: ConsumerGroupHeartbeatRequest<'_>,
    _: i16,
) -> Option<ConsumerGroupHeartbeatResponse<'static>> {
    let refused = |error_code, why: &str| {
        let error_message = Some(why.to_owned().into());
        Some(ConsumerGroupHeartbeatResponse { error_code, error_message, ..Default::default() })
    };
    if let Err(code) = check(session, Operation::Read, &Resource::group(&*request.group_id)) {
        return refused(code, "the client lacks the Read permission on this group");
    }
    let mut named = request.subscribed_topic_names.iter().flatten();
    if let Some(code) = named.find_map(|name| check(session, Operation::Describe, &Resource::topic(&**name)).err()) {
        return refused(code, "the client lacks the Describe permission on a subscribed topic");
    }
    if request.group_id.is_empty() {
        return refused(error_code::INVALID_GROUP_ID, "the group ID must not be empty");
    }
    let epoch = request.member_epoch;
    let groups = ClientGroups::of(session);
    if epoch < 0 {
        let leave = |state: &mut crate::kafka::group::registry::State, _| {
            state.consumer_protocol.leave(&request.member_id, epoch == LEAVES)
        };
        let left = async {
            let group = find_group(session, &request.group_id).await?;
            group.request(leave).map_err(|error| code(&error))?.map_err(|_| error_code::UNKNOWN_MEMBER_ID)?;
            // The member has left even if this fails. At worst a restart restores it for one session timeout.
            let _ = group.persist().await;
            Ok(())
        };
        return match left.await {
            Ok(()) => Some(ConsumerGroupHeartbeatResponse {
                member_id: Some(request.member_id.into_owned().into()),
                member_epoch: epoch,
                ..Default::default()
            }),
            Err(code @ error_code::UNKNOWN_MEMBER_ID) => refused(code, "the member ID is not in this group"),
            Err(code) => refused(code, "the group coordinator is unavailable; retry"),
        };
    }
    if request.subscribed_topic_regex.is_some_and(|pattern| !pattern.is_empty()) {
        return refused(
            error_code::INVALID_REGULAR_EXPRESSION,
            "regex subscriptions are not supported; list the topics",
        );
    }
    let assignor = match request.server_assignor.as_deref() {
        None => None,
        Some("uniform") => Some(Assignor::CooperativeSticky),
        Some("range") => Some(Assignor::Range),
        Some(_) => return refused(error_code::UNSUPPORTED_ASSIGNOR, "unknown assignor; use `uniform` or `range`"),
    };
    let member = match &*request.member_id {
        "" => fresh_id(session, None),
        id => id.to_owned(),
    };
    let beat = MemberHeartbeat {
        member: member.clone(),
        epoch,
        instance: request.instance_id.map(Cow::into_owned),
        client: client(session),
        rebalance_timeout: u64::try_from(request.rebalance_timeout_ms).ok().map(Duration::from_millis),
        topics: request.subscribed_topic_names.map(|names| names.into_iter().map(Cow::into_owned).collect()),
        assignor,
        owned: request.topic_partitions.map(|owned| owned.iter().flat_map(places).collect()),
    };
    // The first request loads the group state from disk.
    if let Err(error) = session.blocking(|| session.groups().prepare_store()).await {
        return refused(code(&error), &error.to_string());
    }
    if let Err(rejection) = groups.check_room()
        && beat.topics.is_some()
    {
        return refused(rejection.code(), "the memory limit for group members is reached; retry later");
    }
    match async { groups.find_or_make(&request.group_id)?.heartbeat_durably(beat).await }.await {
        Ok(Ok(HeartbeatResult { epoch, share })) => Some(ConsumerGroupHeartbeatResponse {
            member_id: Some(member.into()),
            member_epoch: epoch,
            heartbeat_interval_ms: INTERVAL_MS,
            assignment: share.map(|share| Assignment { topic_partitions: by_topic(&share), ..Default::default() }),
            ..Default::default()
        }),
        Ok(Err(MemberError::UnknownMember)) => {
            refused(error_code::UNKNOWN_MEMBER_ID, "unknown member ID; rejoin the group")
        }
        Ok(Err(MemberError::Epoch)) => refused(error_code::FENCED_MEMBER_EPOCH, "stale member epoch; rejoin the group"),
        Ok(Err(MemberError::InstanceInUse)) => {
            refused(error_code::UNRELEASED_INSTANCE_ID, "another member is still using this group.instance.id")
        }
        Ok(Err(MemberError::Full)) => refused(error_code::GROUP_MAX_SIZE_REACHED, "the group is at its maximum size"),
        Ok(Err(MemberError::Incomplete)) => {
            refused(error_code::INVALID_REQUEST, "a joining member must send its topics and a rebalance timeout")
        }
        Err(error) => refused(code(&error), &error.to_string()),
    }
}

/// Member epoch with which a member leaves permanently. A static member that will return sends -2.
const LEAVES: i32 = -1;
/// Heartbeat interval given to clients. It is shorter than Kafka's 5 seconds, so that released partitions move sooner.
const INTERVAL_MS: i32 = 1_000;

fn places(topic: &TopicPartitions<'_>) -> impl Iterator<Item = TopicIdPartition> {
    let id = TopicId(u128::from_be_bytes(topic.topic_id));
    let partitions: Vec<_> = topic.partitions.iter().filter_map(|partition| u32::try_from(*partition).ok()).collect();
    partitions.into_iter().map(move |partition| (id, partition))
}

fn by_topic(share: &BTreeSet<TopicIdPartition>) -> Vec<TopicPartitions<'static>> {
    let topic = |(id, partitions): (TopicId, Vec<i32>)| TopicPartitions {
        topic_id: id.0.to_be_bytes(),
        partitions,
        ..Default::default()
    };
    grouped(share).into_iter().map(topic).collect()
}

fn grouped<'a>(places: impl IntoIterator<Item = &'a TopicIdPartition>) -> BTreeMap<TopicId, Vec<i32>> {
    let mut topics: BTreeMap<TopicId, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in places {
        topics.entry(*topic).or_default().extend(i32::try_from(*partition));
    }
    topics
}

/// Handles ConsumerGroupDescribe for groups with a KIP-848 member. Clients fall back to DescribeGroups for other
/// groups.
pub(crate) async fn consumer_group_describe(
    session: &RequestContext,
    request: ConsumerGroupDescribeRequest<'_>,
    _: i16,
) -> Option<ConsumerGroupDescribeResponse<'static>> {
    let is_asked = request.include_authorized_operations;
    let loaded = ClientGroups::loaded(session).await.map_err(|error| code(&error));
    let groups = request.group_ids.into_iter().map(|group| DescribedGroup {
        authorized_operations: operations(session, is_asked, &Resource::group(&*group)),
        ..describe(session, loaded.as_ref().err().copied(), group.to_string())
    });
    Some(ConsumerGroupDescribeResponse { groups: groups.collect(), ..Default::default() })
}

fn describe(session: &RequestContext, load_error: Option<i16>, group_id: String) -> DescribedGroup<'static> {
    if let Some(error_code) = check(session, Operation::Describe, &Resource::group(&*group_id)).err().or(load_error) {
        return DescribedGroup { error_code, group_id: group_id.into(), ..Default::default() };
    }
    let client_group = ClientGroups::of(session).find(&group_id);
    let client_group = client_group.filter(|group| group.with(|state, _| !state.consumer_protocol.is_empty()));
    let live = session.groups().live(&group_id).map(|live| live.describe());
    let (Some(client_group), Some(live)) = (client_group, live) else {
        return DescribedGroup {
            error_code: error_code::GROUP_ID_NOT_FOUND,
            error_message: Some(format!("group {group_id} is not a consumer group").into()),
            group_id: group_id.into(),
            group_state: "Dead".into(),
            ..Default::default()
        };
    };
    let names = names(session);
    let assignment = |places: &[TopicIdPartition]| {
        let topic = |(id, partitions): (TopicId, Vec<i32>)| {
            Some(consumer_groups::TopicPartitions {
                topic_id: id.0.to_be_bytes(),
                topic_name: names.get(&id)?.clone().into(),
                partitions,
                ..Default::default()
            })
        };
        let topic_partitions = grouped(places).into_iter().filter_map(topic).collect();
        consumer_groups::Assignment { topic_partitions, ..Default::default() }
    };
    let describe = |state: &mut crate::kafka::group::registry::State, _| {
        let member = |described: &MemberDescription| {
            let modern = state.consumer_protocol.members().find(|(_, member)| member.membership.id() == described.id);
            let subscribed = described.topics.iter().filter_map(|topic| names.get(topic)).cloned().map(Into::into);
            let member = consumer_groups::Member {
                member_id: described.id.to_string().into(),
                instance_id: described.instance.clone().map(Into::into),
                member_epoch: i32::try_from(described.generation).unwrap_or(i32::MAX).saturating_add(1),
                subscribed_topic_names: subscribed.collect(),
                assignment: assignment(&described.owned),
                target_assignment: assignment(&described.target),
                member_type: 0,
                ..Default::default()
            };
            match modern {
                Some((id, modern)) => consumer_groups::Member {
                    member_id: id.to_owned().into(),
                    client_id: modern.client.id.clone().into(),
                    client_host: modern.client.host.clone().into(),
                    member_epoch: modern.epoch,
                    subscribed_topic_names: modern
                        .topics
                        .iter()
                        .filter(|name| may_describe(session, name.as_str()))
                        .cloned()
                        .map(Into::into)
                        .collect(),
                    member_type: 1,
                    ..member
                },
                None => member,
            }
        };
        live.members.iter().map(member).collect()
    };
    let members = client_group.with(describe);
    let epoch = i32::try_from(live.generation).unwrap_or(i32::MAX).saturating_add(1);
    DescribedGroup {
        group_id: group_id.into(),
        group_state: match live.state {
            GroupState::Empty => "Empty",
            GroupState::Rebalancing => "Reconciling",
            GroupState::Stable => "Stable",
        }
        .into(),
        group_epoch: epoch,
        assignment_epoch: epoch,
        assignor_name: if live.assignor == Some(Assignor::Range) { "range" } else { "uniform" }.into(),
        members,
        ..Default::default()
    }
}
