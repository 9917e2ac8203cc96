//! Handlers for ListGroups, DescribeGroups and DeleteGroups.

use std::borrow::Cow;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::membership_record::{Clients, StoredGroup};
use crate::broker::group::state_machine::GroupState;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};

use super::classic_group::code;
use super::cost::distinct;
use super::metadata::names;
use super::share_group::{self, is_share_group};
use crate::kafka::authorize::{check, operations};
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Phase;
use crate::kafka::group::classic_adapter::{CONSUMER_TYPE, encode_assignment, encode_topics};
use crate::kafka::group::registry::{ClientGroups, State};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::group_admin::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup, DescribedGroupMember, ListGroupsRequest, ListGroupsResponse, ListedGroup,
};

// Kafka's names of the group types.
const CLASSIC: &str = "classic";
const CONSUMER: &str = "consumer";
const SHARE: &str = "share";

/// The summary of a group that admin requests report.
struct GroupSummary {
    protocol_type: String,
    state: &'static str,
    kind: &'static str,
}

impl GroupSummary {
    /// Summarizes a group, or returns `None` if it does not exist. `ownership` is the state that the broker's own admin
    /// API reports, which knows a group only while it has members or committed offsets.
    fn of(session: &RequestContext, name: &str, ownership: Option<GroupState>) -> Option<Self> {
        let group = ClientGroups::of(session).find(name);
        let of_clients = group.as_ref().and_then(|group| group.with(|state, _| Self::of_clients(state, ownership)));
        of_clients.or_else(|| match ownership {
            Some(GroupState::Stable) => Some(Self::classic(CONSUMER_TYPE, "Stable")),
            Some(GroupState::Rebalancing) => Some(Self::classic(CONSUMER_TYPE, "PreparingRebalance")),
            Some(GroupState::Empty) | None => {
                let stored = session.groups().store_if_loaded().and_then(|store| store.read(name, Self::of_stored));
                let has_pending_member = group.is_some_and(|group| group.with(|state, _| !state.is_empty()));
                stored
                    .flatten()
                    .or_else(|| (ownership.is_some() || has_pending_member).then(|| Self::classic("", "Empty")))
            }
        })
    }

    /// Summarizes a group that has Kafka clients as members.
    fn of_clients(state: &State, ownership: Option<GroupState>) -> Option<Self> {
        if !state.consumer_protocol.is_empty() {
            return Some(Self::consumer(
                state.consumer_protocol.state_name(ownership.unwrap_or(GroupState::Rebalancing)),
            ));
        }
        let phase = match state.classic.phase() {
            _ if state.classic.members().len() == 0 => return None,
            Phase::Empty => return None,
            Phase::PreparingRebalance => "PreparingRebalance",
            Phase::CompletingRebalance => "CompletingRebalance",
            Phase::Stable => "Stable",
        };
        Some(Self::classic(state.classic.protocol_type(), phase))
    }

    /// Summarizes an empty group that has had Kafka clients as members.
    fn of_stored(StoredGroup { clients, .. }: &StoredGroup) -> Option<Self> {
        if clients.is_consumer_group() {
            return Some(Self::consumer("Empty"));
        }
        // An empty group can be stored without a protocol type.
        let protocol_type = Some(&*clients.classic.protocol_type).filter(|name| !name.is_empty());
        (*clients != Clients::default()).then(|| Self::classic(protocol_type.unwrap_or(CONSUMER_TYPE), "Empty"))
    }

    fn classic(protocol_type: &str, state: &'static str) -> Self {
        Self { protocol_type: protocol_type.into(), state, kind: CLASSIC }
    }

    fn consumer(state: &'static str) -> Self {
        Self { protocol_type: CONSUMER_TYPE.into(), state, kind: CONSUMER }
    }
}

/// Handles ListGroups. In a cluster, clients merge the lists of all nodes, and the coordinator's list contains every
/// group.
pub(crate) async fn list_groups(
    session: &RequestContext,
    request: ListGroupsRequest<'_>,
    _: i16,
) -> Option<ListGroupsResponse<'static>> {
    if !session.coordinates() {
        // Clients merge the lists of all nodes. Without a coordinator, an empty list would hide every group.
        let error_code = if session.has_other_coordinator() { 0 } else { error_code::COORDINATOR_LOAD_IN_PROGRESS };
        return Some(ListGroupsResponse { error_code, ..Default::default() });
    }
    let summaries = match session.blocking(|| summarize_all(session)).await {
        Ok(summaries) => summaries,
        Err(error) => return Some(ListGroupsResponse { error_code: code(&error), ..Default::default() }),
    };
    let may_list_all = session.caller().may(Operation::Describe, &Resource::CLUSTER);
    let (states, kinds) = (&request.states_filter, &request.types_filter);
    let is_listed = |(name, summary): &(String, GroupSummary)| {
        (states.is_empty() || states.iter().any(|state| state.trim().eq_ignore_ascii_case(summary.state)))
            && (kinds.is_empty() || kinds.iter().any(|kind| kind.eq_ignore_ascii_case(summary.kind)))
            && (may_list_all || session.caller().may(Operation::Describe, &Resource::group(name.as_str())))
    };
    let listed = |(name, summary): (String, GroupSummary)| ListedGroup {
        group_id: name.into(),
        protocol_type: summary.protocol_type.into(),
        group_state: summary.state.into(),
        group_type: summary.kind.into(),
        ..Default::default()
    };
    let groups = summaries.into_iter().filter(is_listed).map(listed).collect();
    Some(ListGroupsResponse { groups, ..Default::default() })
}

/// Summarizes all groups, by name. May block.
fn summarize_all(session: &RequestContext) -> Result<SortedMap<String, GroupSummary>> {
    let listed = session.broker().groups()?;
    let stored = session.groups().store_if_loaded().map(|store| store.names()).unwrap_or_default();
    let others = stored.into_iter().chain(ClientGroups::of(session).all().into_keys());
    let mut states: SortedMap<String, Option<GroupState>> = others.map(|name| (name, None)).collect();
    states.extend(listed.into_iter().map(|group| (group.group, Some(group.state))));
    let summarize = |(name, state): (String, _)| GroupSummary::of(session, &name, state).map(|summary| (name, summary));
    let share = |(name, state)| (name, GroupSummary { protocol_type: SHARE.into(), state, kind: SHARE });
    let mut summaries: SortedMap<_, _> = states.into_iter().filter_map(summarize).collect();
    summaries.extend(share_group::listed(session)?.into_iter().map(share));
    Ok(summaries)
}

/// Handles DescribeGroups for classic groups. In-process consumers appear as classic members.
pub(crate) async fn describe_groups(
    session: &RequestContext,
    request: DescribeGroupsRequest<'_>,
    version: i16,
) -> Option<DescribeGroupsResponse<'static>> {
    let group = |name: &Cow<'_, str>| {
        let resource = Resource::group(&**name);
        let described = check(session, Operation::Describe, &resource)
            .and_then(|()| describe(session, name, version).map_err(|error| code(&error)));
        let mut group = described.unwrap_or_else(|error_code| DescribedGroup { error_code, ..Default::default() });
        let is_asked = request.include_authorized_operations && group.error_code == 0;
        group.authorized_operations = operations(session, is_asked, &resource);
        DescribedGroup { group_id: name.to_string().into(), ..group }
    };
    let mut groups: Vec<_> = session.blocking(|| distinct(&request.groups).map(group).collect()).await;
    groups.compact_sort_by_key(|group| group.error_code != error_code::GROUP_AUTHORIZATION_FAILED);
    Some(DescribeGroupsResponse { groups, ..Default::default() })
}

fn describe(session: &RequestContext, name: &str, version: i16) -> Result<DescribedGroup<'static>> {
    let other_type = || Ok(dead(format!("Group {name} is not a classic group."), version));
    if is_share_group(session, name) {
        return other_type();
    }
    let description = match session.broker().group(name).describe() {
        Err(Error::UnknownGroup { .. }) => None,
        description => Some(description?),
    };
    let summary = match GroupSummary::of(session, name, description.as_ref().map(|description| description.state)) {
        Some(summary) if summary.kind == CLASSIC => summary,
        Some(_) => return other_type(),
        None => return Ok(dead(format!("Group {name} not found."), version)),
    };
    let assignor = description.and_then(|description| description.assignor);
    let mut protocol = assignor.map(|assignor| assignor.to_string()).unwrap_or_default();
    let mut members = Vec::new();
    // Kafka reports the protocol and its metadata only for a stable group.
    let is_stable = summary.state == "Stable";
    if let Some(clients) = ClientGroups::of(session).find(name) {
        clients.with(|State { classic, .. }, _| {
            if classic.members().len() > 0 {
                classic.protocol().clone_into(&mut protocol);
            }
            members.extend(classic.members().map(|(id, member)| DescribedGroupMember {
                member_id: id.to_owned().into(),
                group_instance_id: member.instance.clone().map(Into::into),
                client_id: member.client.id.clone().into(),
                client_host: member.client.host.clone().into(),
                member_metadata: if is_stable { member.metadata(&protocol).to_vec().into() } else { Cow::default() },
                member_assignment: member.assignment.clone().into(),
                ..Default::default()
            }));
        });
    }
    let names = names(session);
    let all = session.groups().live(name).map(|live| live.describe().members).unwrap_or_default();
    members.extend(all.iter().filter(|member| !member.is_kafka_client).map(|member| DescribedGroupMember {
        member_id: member.id.to_string().into(),
        group_instance_id: member.instance.clone().map(Into::into),
        client_id: "headwater".into(),
        client_host: "/in-process".into(),
        member_metadata: encode_topics(member.topics.iter().filter_map(|topic| names.get(topic))).into(),
        member_assignment: encode_assignment(&member.owned.iter().copied().collect(), &names, 0).into(),
        ..Default::default()
    }));
    Ok(DescribedGroup {
        group_state: summary.state.into(),
        protocol_type: summary.protocol_type.into(),
        protocol_data: if is_stable { protocol.into() } else { Cow::default() },
        members,
        ..Default::default()
    })
}

/// Describes a name that is not that of a classic group. Before version 6, only the state tells so.
fn dead(why: String, version: i16) -> DescribedGroup<'static> {
    let dead = DescribedGroup { group_state: "Dead".into(), ..Default::default() };
    match version {
        6.. => DescribedGroup { error_code: error_code::GROUP_ID_NOT_FOUND, error_message: Some(why.into()), ..dead },
        _ => dead,
    }
}

/// Handles DeleteGroups. Only groups without members can be deleted.
pub(crate) async fn delete_groups(
    session: &RequestContext,
    request: DeleteGroupsRequest<'_>,
    _: i16,
) -> Option<DeleteGroupsResponse<'static>> {
    let delete_all = || {
        let mut seen = SortedSet::new();
        let result = |name: &Cow<'_, str>| DeletableGroupResult {
            error_code: delete(session, name).err().unwrap_or(0),
            group_id: name.to_string().into(),
            ..Default::default()
        };
        request.groups_names.iter().filter(|name| seen.insert(*name)).map(result).collect()
    };
    let mut results: Vec<_> = session.blocking(delete_all).await;
    results.compact_sort_by_key(|result| result.error_code == error_code::GROUP_AUTHORIZATION_FAILED);
    Some(DeleteGroupsResponse { results, ..Default::default() })
}

fn delete(session: &RequestContext, name: &str) -> Result<(), i16> {
    check(session, Operation::Delete, &Resource::group(name))?;
    session.groups().offsets_if_any().map_err(|error| code(&error))?;
    if is_share_group(session, name) {
        return share_group::delete(session, name);
    }
    ClientGroups::of(session).find(name).iter().for_each(|group| group.evict_expired());
    // The broker's own check misses clients that own no partitions: new members, and static ones that are away.
    let summary = GroupSummary::of(session, name, None);
    if summary.as_ref().is_some_and(|summary| summary.state != "Empty") {
        return Err(error_code::NON_EMPTY_GROUP);
    }
    match session.broker().group(name).delete() {
        Err(Error::UnknownGroup { .. }) if summary.is_none() => Err(error_code::GROUP_ID_NOT_FOUND),
        Ok(()) | Err(Error::UnknownGroup { .. }) => {
            ClientGroups::of(session).forget(name);
            Ok(())
        }
        Err(Error::GroupNotEmpty { .. }) => Err(error_code::NON_EMPTY_GROUP),
        Err(error) => Err(code(&error)),
    }
}
