//! Handlers for ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::state_machine::MemberDescription;
use crate::broker::group::store::not_coordinator;
use crate::common::error::Error;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};

use super::classic_group::{client, code, fresh_id, prepare_join};
use super::cost::distinct;
use super::metadata::may_describe;
use super::share_group::is_share_group;
use crate::kafka::authorize::{check, operations};
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Client;
use crate::kafka::group::classic::ENTRY_BYTES;
use crate::kafka::group::classic_adapter::Subscription;
use crate::kafka::group::consumer_protocol::{ASSIGNORS, AWAY, HeartbeatResult, Matches, MemberError, MemberHeartbeat};
use crate::kafka::group::registry::{ClientGroup, ClientGroups, State};
use crate::kafka::pattern::Pattern;
use crate::wire::protocol::api_error::{ApiError, denied};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::consumer_groups::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use crate::wire::protocol::messages::groups::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

/// Member epoch with which a member leaves permanently. A static member that will return sends [`AWAY`].
const LEAVES: i32 = -1;
/// Heartbeat interval of a group without the setting `consumer.heartbeat.interval.ms`. It is shorter than Kafka's 5
/// seconds, so that released partitions move sooner.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Handles ConsumerGroupHeartbeat, with which a member joins, stays in or leaves a group and receives its assignment.
pub(crate) async fn consumer_group_heartbeat(
    session: &RequestContext,
    request: ConsumerGroupHeartbeatRequest<'_>,
    version: i16,
) -> Option<ConsumerGroupHeartbeatResponse<'static>> {
    let answered = async {
        check(session, Operation::Read, &Resource::group(&*request.group_id)).map_err(denied)?;
        for name in request.subscribed_topic_names.iter().flatten() {
            check(session, Operation::Describe, &Resource::topic(&**name)).map_err(denied)?;
        }
        validate(&request, version)?;
        if !prepare_join(session, &request.group_id).await.map_err(unavailable)? {
            return Err(not_consumer_group(&request.group_id));
        }
        if request.member_epoch < 0 { leave(session, request).await } else { heartbeat(session, request).await }
    };
    Some(answered.await.unwrap_or_else(|ApiError { code, message }| ConsumerGroupHeartbeatResponse {
        error_code: code,
        error_message: Some(message.into()),
        ..Default::default()
    }))
}

/// Checks the fields of a heartbeat, in Kafka's order.
fn validate(request: &ConsumerGroupHeartbeatRequest<'_>, version: i16) -> Result<(), ApiError> {
    let is_blank = |text: &str| text.trim().is_empty();
    let (epoch, joins) = (request.member_epoch, request.member_epoch == 0);
    let has_subscription = request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let faults = [
        ((version >= 1 || epoch > 0 || epoch == LEAVES) && is_blank(&request.member_id), "the member ID is empty"),
        (is_blank(&request.group_id), "the group ID is empty"),
        (request.instance_id.as_deref().is_some_and(is_blank), "the instance ID is empty"),
        (request.rack_id.as_deref().is_some_and(is_blank), "the rack ID is empty"),
        (joins && request.rebalance_timeout_ms == -1, "a joining member must send its rebalance timeout"),
        (
            joins && request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()),
            "a joining member must send an empty list of owned partitions",
        ),
        (joins && !has_subscription, "a joining member must send topic names or a regular expression"),
        (epoch == AWAY && request.instance_id.is_none(), "only a static member can leave with epoch -2"),
        (epoch < AWAY, "the member epoch is below -2"),
    ];
    if let Some((_, fault)) = faults.into_iter().find(|(is_present, _)| *is_present) {
        return Err(ApiError::new(error_code::INVALID_REQUEST, fault));
    }
    match request.server_assignor.as_deref() {
        Some(asked) if ASSIGNORS.iter().all(|(name, _)| *name != asked) => {
            Err(ApiError::new(error_code::UNSUPPORTED_ASSIGNOR, "unknown assignor; use `uniform` or `range`"))
        }
        _ => Ok(()),
    }
}

async fn leave(
    session: &RequestContext,
    request: ConsumerGroupHeartbeatRequest<'_>,
) -> Result<ConsumerGroupHeartbeatResponse<'static>, ApiError> {
    let (member, instance, epoch) = (&request.member_id, request.instance_id.as_deref(), request.member_epoch);
    let group = existing_group(session, &request.group_id)?;
    let left = group.request(|state, _| state.consumer_protocol.leave(member, instance, epoch == LEAVES));
    left.map_err(unavailable)?.map_err(rejected)?;
    // The member has left even if this fails. At worst a restart restores it for one session timeout.
    let _ = group.persist().await;
    let member_id = Some(member.to_string().into());
    Ok(ConsumerGroupHeartbeatResponse { member_id, member_epoch: epoch, ..Default::default() })
}

async fn heartbeat(
    session: &RequestContext,
    request: ConsumerGroupHeartbeatRequest<'_>,
) -> Result<ConsumerGroupHeartbeatResponse<'static>, ApiError> {
    let (name, groups) = (&*request.group_id, ClientGroups::of(session));
    let config = session.broker().group_config(name);
    let member = match &*request.member_id {
        "" => fresh_id(session, None),
        id => id.to_owned(),
    };
    let rebalance_timeout = Some(request.rebalance_timeout_ms).filter(|ms| *ms != -1);
    let mut beat = MemberHeartbeat {
        member: member.clone(),
        epoch: request.member_epoch,
        instance: request.instance_id.map(Cow::into_owned),
        client: client(session),
        session_timeout: config.consumer_session_timeout,
        rebalance_timeout: rebalance_timeout.map(|ms| Duration::from_millis(u64::try_from(ms).unwrap_or(0))),
        topics: request.subscribed_topic_names.map(|names| names.into_iter().map(Cow::into_owned).collect()),
        pattern: request.subscribed_topic_regex.map(Cow::into_owned),
        matches: None,
        rack: request.rack_id.map(Cow::into_owned),
        assignor: request.server_assignor.map(Cow::into_owned),
        owned: request.topic_partitions.map(|owned| owned.iter().flat_map(places).collect()),
    };
    if beat.has_subscription() || beat.rack.is_some() {
        let why = "the memory limit for group members is reached; retry later";
        let bytes = beat.topics.iter().flatten().chain(&beat.rack).map(|name| name.len() + ENTRY_BYTES).sum();
        groups.check_room(bytes, session.peer()).map_err(|rejection| ApiError::new(rejection.code(), why))?;
    }
    let group = match beat.epoch {
        0 => groups.find_or_make(name).map_err(unavailable)?,
        _ => existing_group(session, name)?,
    };
    let versions = (session.registry().version(), session.caller().version());
    if let Some(pattern) = group.with(|state, _| state.consumer_protocol.outdated_pattern(&beat, versions)) {
        let topics = session.blocking(|| matching_topics(session, &pattern)).await?;
        beat.matches = Some(Matches { versions, topics });
    }
    let heard = group.heartbeat_durably(beat).await.map_err(|error| match error {
        Error::GroupInUse { .. } => not_consumer_group(name),
        error => unavailable(error),
    });
    let HeartbeatResult { epoch, share } = heard?.map_err(rejected)?;
    let interval = config.consumer_heartbeat_interval.unwrap_or(HEARTBEAT_INTERVAL);
    Ok(ConsumerGroupHeartbeatResponse {
        member_id: Some(member.into()),
        member_epoch: epoch,
        heartbeat_interval_ms: i32::try_from(interval.as_millis()).unwrap_or(i32::MAX),
        assignment: share.map(|share| Assignment { topic_partitions: by_topic(&share), ..Default::default() }),
        ..Default::default()
    })
}

/// Returns the topics whose whole name matches `pattern`, and that the client may describe.
fn matching_topics(session: &RequestContext, pattern: &str) -> Result<SortedSet<TopicId>, ApiError> {
    let pattern = Pattern::new(pattern).map_err(|why| ApiError::new(error_code::INVALID_REGULAR_EXPRESSION, why))?;
    let topics = session.registry().names_with_ids().into_iter().filter(|(name, _)| !name.is_internal());
    let matching = topics.filter(|(name, _)| pattern.matches(name.as_str()) && may_describe(session, name.as_str()));
    Ok(matching.map(|(_, id)| id).collect())
}

/// Returns the group for a heartbeat of a client that takes itself for a member. The store must be loaded.
fn existing_group(session: &RequestContext, name: &str) -> Result<Arc<ClientGroup>, ApiError> {
    let store = session.groups().store_if_loaded().ok_or_else(|| unavailable(not_coordinator()))?;
    let group = ClientGroups::of(session).find(name);
    let group = group.filter(|group| group.with(|state, _| !state.consumer_protocol.is_empty()));
    // An empty group may be stored without a type.
    let may_rejoin = || {
        store.read(name, |stored| stored.clients.is_consumer_group() || stored.clients.classic.protocol_type.is_empty())
    };
    match group {
        Some(group) => Ok(group),
        None => {
            let is_known = may_rejoin().unwrap_or_else(|| may_have_unstored_members(session, name));
            store.check_open().map_err(unavailable)?;
            Err(if is_known { rejected(MemberError::UnknownMember) } else { not_consumer_group(name) })
        }
    }
}

/// Returns whether a group that the store lacks may have had members that were never stored. They
/// must be told to rejoin, because clients stop for good at `GROUP_ID_NOT_FOUND`.
fn may_have_unstored_members(session: &RequestContext, name: &str) -> bool {
    session.groups().offsets_if_open().is_some_and(|offsets| offsets.has_group(name))
}

fn not_consumer_group(name: &str) -> ApiError {
    ApiError::new(error_code::GROUP_ID_NOT_FOUND, format!("Group {name} is not a consumer group."))
}

fn unavailable(error: Error) -> ApiError {
    ApiError::new(code(&error), error.to_string())
}

fn rejected(rejection: MemberError) -> ApiError {
    let (code, why) = match rejection {
        MemberError::UnknownMember => (error_code::UNKNOWN_MEMBER_ID, "unknown member ID; rejoin the group"),
        MemberError::Epoch => (error_code::FENCED_MEMBER_EPOCH, "stale member epoch; rejoin the group"),
        MemberError::InstanceInUse => {
            (error_code::UNRELEASED_INSTANCE_ID, "another member is still using this group.instance.id")
        }
        MemberError::FencedInstance => {
            (error_code::FENCED_INSTANCE_ID, "another member has taken over this group.instance.id")
        }
        MemberError::NotConsumerGroup => (
            error_code::GROUP_ID_NOT_FOUND,
            "cannot upgrade the classic group: its members are not consumers, or their assignor needs user data",
        ),
        MemberError::Full => (error_code::GROUP_MAX_SIZE_REACHED, "the group is at its maximum size"),
    };
    ApiError::new(code, why)
}

fn places(topic: &TopicPartitions<'_>) -> impl Iterator<Item = TopicIdPartition> {
    let id = TopicId(u128::from_be_bytes(topic.topic_id));
    let partitions: Vec<_> = topic.partitions.iter().filter_map(|partition| u32::try_from(*partition).ok()).collect();
    partitions.into_iter().map(move |partition| (id, partition))
}

fn by_topic(share: &SortedSet<TopicIdPartition>) -> Vec<TopicPartitions<'static>> {
    let topic = |(id, partitions): (TopicId, Vec<i32>)| TopicPartitions {
        topic_id: id.0.to_be_bytes(),
        partitions,
        ..Default::default()
    };
    grouped(share).into_iter().map(topic).collect()
}

fn grouped<'a>(places: impl IntoIterator<Item = &'a TopicIdPartition>) -> SortedMap<TopicId, Vec<i32>> {
    let mut topics: SortedMap<TopicId, Vec<i32>> = SortedMap::new();
    for (topic, partition) in places {
        topics.entry(*topic).or_default().extend(i32::try_from(*partition));
    }
    topics
}

/// Handles ConsumerGroupDescribe for KIP-848 groups. Clients fall back to DescribeGroups for other groups.
pub(crate) async fn consumer_group_describe(
    session: &RequestContext,
    request: ConsumerGroupDescribeRequest<'_>,
    _: i16,
) -> Option<ConsumerGroupDescribeResponse<'static>> {
    let is_asked = request.include_authorized_operations;
    let loaded = ClientGroups::loaded(session).await.map_err(unavailable);
    let names = session.registry().names_with_ids().into_iter().map(|(name, id)| (id, name.to_string())).collect();
    let group = |name: Cow<'_, str>| {
        let resource = Resource::group(&*name);
        let allowed = check(session, Operation::Describe, &resource).map_err(denied);
        let described = match allowed.and_then(|()| describe(session, &loaded.clone()?, &name, &names)) {
            Ok(group) => DescribedGroup { authorized_operations: operations(session, is_asked, &resource), ..group },
            Err(ApiError { code, message }) => {
                DescribedGroup { error_code: code, error_message: Some(message.into()), ..Default::default() }
            }
        };
        DescribedGroup { group_id: name.to_string().into(), ..described }
    };
    let mut groups: Vec<_> = session.blocking(|| distinct(request.group_ids).map(group).collect()).await;
    groups.compact_sort_by_key(|group| group.error_code != error_code::GROUP_AUTHORIZATION_FAILED);
    Some(ConsumerGroupDescribeResponse { groups, ..Default::default() })
}

fn describe(
    session: &RequestContext,
    groups: &Arc<ClientGroups>,
    name: &str,
    names: &SortedMap<TopicId, String>,
) -> Result<DescribedGroup<'static>, ApiError> {
    if name.is_empty() {
        return Err(ApiError::new(error_code::INVALID_GROUP_ID, "the group ID is empty"));
    }
    let described = groups.find(name).and_then(|group| {
        group.with(|state, _| {
            let live = session.groups().live(name).filter(|_| !state.consumer_protocol.is_empty())?.describe();
            Some(DescribedGroup {
                group_state: state.consumer_protocol.state_name(live.state).into(),
                group_epoch: epoch(live.generation),
                assignment_epoch: epoch(live.generation),
                assignor_name: state.consumer_protocol.assignor().0.into(),
                members: describe_members(state, &live.members, names),
                ..Default::default()
            })
        })
    });
    let Some(mut described) = described else { return describe_empty(session, name) };
    let assignments = described.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
    if assignments.flat_map(|of| &of.topic_partitions).any(|topic| !may_describe(session, &topic.topic_name)) {
        let why = "the group is assigned a topic that the client may not describe";
        return Err(ApiError::new(error_code::TOPIC_AUTHORIZATION_FAILED, why));
    }
    for member in &mut described.members {
        member.subscribed_topic_names.retain(|topic| may_describe(session, topic));
    }
    Ok(described)
}

/// Describes a KIP-848 group that has no members any more.
fn describe_empty(session: &RequestContext, name: &str) -> Result<DescribedGroup<'static>, ApiError> {
    let is_empty = session.groups().live(name).is_none_or(|live| live.describe().members.is_empty());
    let store = session.groups().store_if_loaded().filter(|_| is_empty && !is_share_group(session, name));
    let stored = store.and_then(|store| {
        store.read(name, |stored| stored.clients.is_consumer_group().then_some(stored.ownership.generation))
    });
    let epoch = epoch(stored.flatten().ok_or_else(|| not_consumer_group(name))?);
    Ok(DescribedGroup {
        group_state: "Empty".into(),
        group_epoch: epoch,
        assignment_epoch: epoch,
        assignor_name: ASSIGNORS[0].0.into(),
        ..Default::default()
    })
}

fn epoch(generation: u32) -> i32 {
    i32::try_from(generation).unwrap_or(i32::MAX).saturating_add(1)
}

fn describe_members(
    state: &State,
    members: &[MemberDescription],
    names: &SortedMap<TopicId, String>,
) -> Vec<consumer_groups::Member<'static>> {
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
    let modern = state.consumer_protocol.members().map(|(id, member)| (member.membership.id(), (id, member)));
    let classic = state.classic.members().filter_map(|(id, member)| Some((state.owner(member)?, (id, member))));
    let (modern, classic): (SortedMap<_, _>, SortedMap<_, _>) = (modern.collect(), classic.collect());
    let describe = |described: &MemberDescription| {
        let subscribed = described.topics.iter().filter_map(|topic| names.get(topic)).cloned().map(Into::into);
        // A static member that is away keeps its partitions.
        let owned = if described.last_poll.is_some() { &described.owned } else { &described.target };
        let member = consumer_groups::Member {
            member_id: described.id.to_string().into(),
            instance_id: described.instance.clone().map(Into::into),
            member_epoch: epoch(described.generation),
            subscribed_topic_names: subscribed.collect(),
            assignment: assignment(owned),
            target_assignment: assignment(&described.target),
            member_type: 0,
            ..Default::default()
        };
        let of_client =
            |id: &str, client: &Client, topics: &SortedSet<String>, rack: Option<String>| consumer_groups::Member {
                member_id: id.to_owned().into(),
                client_id: client.id.clone().into(),
                client_host: client.host.clone().into(),
                rack_id: rack.map(Into::into),
                subscribed_topic_names: topics.iter().cloned().map(Into::into).collect(),
                ..member.clone()
            };
        if let Some((id, modern)) = modern.get(&described.id) {
            let subscription = &modern.subscription;
            consumer_groups::Member {
                member_epoch: modern.epoch,
                subscribed_topic_regex: Some(subscription.pattern.clone().unwrap_or_default().into()),
                member_type: 1,
                ..of_client(id, &modern.client, &subscription.topics, subscription.rack.clone())
            }
        } else if let Some((id, classic)) = classic.get(&described.id) {
            let rack = Subscription::of(&classic.protocols).and_then(|subscription| subscription.rack);
            of_client(id, &classic.client, &classic.topics, rack)
        } else {
            member
        }
    };
    members.iter().map(describe).collect()
}
