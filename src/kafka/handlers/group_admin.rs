//! Handlers for ListGroups, DescribeGroups and DeleteGroups.

use std::collections::{BTreeMap, BTreeSet};

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::state_machine::{GroupState, MemberDescription};
use crate::common::error::Error;

use super::classic_group::code;
use super::metadata::names;
use crate::kafka::authorize::{check, operations};
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::{Classic, Phase};
use crate::kafka::group::classic_adapter::{encode_assignment, encode_topics};
use crate::kafka::group::registry::{ClientGroup, ClientGroups};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::group_admin::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup, DescribedGroupMember, ListGroupsRequest, ListGroupsResponse, ListedGroup,
};

/// Handles ListGroups, listing the groups that have members or committed offsets. In a cluster, clients merge the lists
/// of all nodes, and the coordinator's list contains every group.
pub(crate) async fn list_groups(
    session: &RequestContext,
    request: ListGroupsRequest<'_>,
    _: i16,
) -> Option<ListGroupsResponse<'static>> {
    if !session.coordinates() {
        return Some(ListGroupsResponse::default());
    }
    let groups = match session.blocking(|| session.broker().groups()).await {
        Ok(groups) => groups,
        Err(error) => return Some(ListGroupsResponse { error_code: code(&error), ..Default::default() }),
    };
    let is_listed = |group: &str| {
        session.caller().may(Operation::Describe, &Resource::CLUSTER)
            || session.caller().may(Operation::Describe, &Resource::group(group))
    };
    let clients = ClientGroups::of(session).all();
    let mut listed: BTreeMap<String, ListedGroup<'static>> = BTreeMap::new();
    for group in groups.into_iter().filter(|group| is_listed(&group.group)) {
        let seen = GroupSummary::new(clients.get(&group.group).map(|group| &**group), group.state);
        listed.insert(group.group.clone(), seen.listed(group.group));
    }
    let is_asked_for = |filter: &[std::borrow::Cow<'_, str>], value: &str| {
        filter.is_empty() || filter.iter().any(|asked| asked.eq_ignore_ascii_case(value))
    };
    let groups = listed.into_values().filter(|group| {
        is_asked_for(&request.states_filter, &group.group_state)
            && is_asked_for(&request.types_filter, &group.group_type)
    });
    Some(ListGroupsResponse { groups: groups.collect(), ..Default::default() })
}

/// The summary of a group that admin requests report.
struct GroupSummary {
    protocol_type: String,
    state: &'static str,
    kind: &'static str,
}

impl GroupSummary {
    fn new(clients: Option<&ClientGroup>, state: GroupState) -> Self {
        let by_classic = |classic: &Classic| (classic.members().len() > 0).then(|| classic.phase());
        let seen = clients.map(|group| {
            group.with(|state, _| {
                let protocol_type = state.classic.protocol_type().to_owned();
                (by_classic(&state.classic), protocol_type, !state.consumer_protocol.is_empty())
            })
        });
        let (phase, protocol_type, is_modern) = seen.unwrap_or_default();
        let state = match (phase, state) {
            (Some(Phase::PreparingRebalance), _) => "PreparingRebalance",
            (Some(Phase::CompletingRebalance), _) => "CompletingRebalance",
            (Some(Phase::Stable), _) => "Stable",
            (_, GroupState::Empty) => "Empty",
            (_, GroupState::Stable) => "Stable",
            (_, GroupState::Rebalancing) if is_modern => "Reconciling",
            (_, GroupState::Rebalancing) => "PreparingRebalance",
        };
        let protocol_type = if phase.is_some() { protocol_type } else { "consumer".into() };
        Self { protocol_type, state, kind: if is_modern { "consumer" } else { "classic" } }
    }

    fn listed(self, group: String) -> ListedGroup<'static> {
        ListedGroup {
            group_id: group.into(),
            protocol_type: self.protocol_type.into(),
            group_state: self.state.into(),
            group_type: self.kind.into(),
            ..Default::default()
        }
    }
}

/// Handles DescribeGroups, including the members of every protocol.
pub(crate) async fn describe_groups(
    session: &RequestContext,
    request: DescribeGroupsRequest<'_>,
    version: i16,
) -> Option<DescribeGroupsResponse<'static>> {
    let is_asked = request.include_authorized_operations;
    let names: Vec<String> = request.groups.into_iter().map(|group| group.into_owned()).collect();
    let described =
        session.blocking(|| names.into_iter().map(|group| describe(session, group, version)).collect::<Vec<_>>());
    let groups = described.await.into_iter().map(|group| DescribedGroup {
        authorized_operations: operations(session, is_asked, &Resource::group(&*group.group_id)),
        ..group
    });
    Some(DescribeGroupsResponse { groups: groups.collect(), ..Default::default() })
}

fn describe(session: &RequestContext, group: String, version: i16) -> DescribedGroup<'static> {
    if let Err(error_code) = check(session, Operation::Describe, &Resource::group(&*group)) {
        return DescribedGroup { error_code, group_id: group.into(), ..Default::default() };
    }
    let description = match session.broker().group(&group).describe() {
        Ok(description) => description,
        Err(Error::UnknownGroup { .. }) => {
            // Before version 6, an unknown group is indicated only by its state.
            let (error_code, error_message) = match version {
                6.. => (error_code::GROUP_ID_NOT_FOUND, Some(format!("group {group} not found").into())),
                _ => (0, None),
            };
            let group_state = "Dead".into();
            return DescribedGroup {
                error_code,
                error_message,
                group_id: group.into(),
                group_state,
                ..Default::default()
            };
        }
        Err(error) => return DescribedGroup { error_code: code(&error), group_id: group.into(), ..Default::default() },
    };
    let clients = ClientGroups::of(session).find(&group);
    let seen = GroupSummary::new(clients.as_deref(), description.state);
    let mut protocol = description.assignor.map(|assignor| assignor.to_string()).unwrap_or_default();
    let mut members = Vec::new();
    let mut modern = BTreeMap::new();
    if let Some(clients) = &clients {
        clients.with(|state, _| {
            let classic = &state.classic;
            if classic.members().len() > 0 {
                classic.protocol().clone_into(&mut protocol);
            }
            members.extend(classic.members().map(|(id, member)| DescribedGroupMember {
                member_id: id.to_owned().into(),
                group_instance_id: member.instance.clone().map(Into::into),
                client_id: member.client.id.clone().into(),
                client_host: member.client.host.clone().into(),
                member_metadata: member.metadata(classic.protocol()).to_vec().into(),
                member_assignment: member.assignment.clone().into(),
                ..Default::default()
            }));
            modern.extend(
                state
                    .consumer_protocol
                    .members()
                    .map(|(id, member)| (member.membership.id(), (id.to_owned(), member.client.clone()))),
            );
        });
    }
    let names = names(session);
    let others = session.groups().live(&group).map(|live| live.describe().members).unwrap_or_default();
    let is_classic = |member: &MemberDescription| member.is_kafka_client && !modern.contains_key(&member.id);
    members.extend(others.iter().filter(|member| !is_classic(member)).map(|member| {
        let own = || {
            (
                member.id.to_string(),
                crate::kafka::group::classic::Client { id: "headwater".into(), host: "/in-process".into() },
            )
        };
        let (id, client) = modern.get(&member.id).cloned().unwrap_or_else(own);
        DescribedGroupMember {
            member_id: id.into(),
            group_instance_id: member.instance.clone().map(Into::into),
            client_id: client.id.into(),
            client_host: client.host.into(),
            member_metadata: encode_topics(member.topics.iter().filter_map(|topic| names.get(topic))).into(),
            member_assignment: encode_assignment(&member.owned.iter().copied().collect::<BTreeSet<_>>(), &names, 0)
                .into(),
            ..Default::default()
        }
    }));
    DescribedGroup {
        group_id: group.into(),
        group_state: seen.state.into(),
        protocol_type: seen.protocol_type.into(),
        protocol_data: protocol.into(),
        members,
        ..Default::default()
    }
}

/// Handles DeleteGroups. Only groups without members can be deleted.
pub(crate) async fn delete_groups(
    session: &RequestContext,
    request: DeleteGroupsRequest<'_>,
    _: i16,
) -> Option<DeleteGroupsResponse<'static>> {
    let delete = |group: &str| -> Result<(), i16> {
        check(session, Operation::Delete, &Resource::group(group))?;
        session.broker().group(group).delete().map_err(|error| match error {
            Error::GroupNotEmpty { .. } => error_code::NON_EMPTY_GROUP,
            Error::UnknownGroup { .. } => error_code::GROUP_ID_NOT_FOUND,
            error => code(&error),
        })
    };
    let result = |group: String| DeletableGroupResult {
        error_code: delete(&group).err().unwrap_or(0),
        group_id: group.into(),
        ..Default::default()
    };
    let names: Vec<String> = request.groups_names.into_iter().map(|group| group.into_owned()).collect();
    let results = session.blocking(|| names.into_iter().map(result).collect()).await;
    Some(DeleteGroupsResponse { results, ..Default::default() })
}
